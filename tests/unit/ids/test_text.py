"""Tests of the text forms of ids, which sort like the numbers and allow no other spellings than another case."""

from __future__ import annotations

from collections.abc import Callable
from typing import NamedTuple

import pytest
from hypothesis import given
from hypothesis import strategies as st

from coordlib.errors import UsageError
from coordlib.ids import from_base32, from_base62, from_hex, to_base32, to_base62, to_hex

LAST = 2**63 - 1
ids = st.integers(0, LAST)


class Form(NamedTuple):
    write: Callable[[int], str]
    read: Callable[[str], int]
    length: int
    last: str
    too_large: str


FORMS = {
    "base32": Form(to_base32, from_base32, 13, "7ZZZZZZZZZZZZ", "8000000000000"),
    "base62": Form(to_base62, from_base62, 11, "AzL8n0Y58m7", "AzL8n0Y58m8"),
    "hex": Form(to_hex, from_hex, 16, "7fffffffffffffff", "8000000000000000"),
}
each_form = pytest.mark.parametrize("form", FORMS.values(), ids=FORMS)


@each_form
@given(number=ids)
def test_every_id_survives_a_round_trip(form: Form, number: int) -> None:
    text = form.write(number)
    assert len(text) == form.length
    assert form.read(text) == number


@pytest.mark.slow
@each_form
@given(numbers=st.lists(ids, max_size=20))
def test_texts_sort_like_the_numbers(form: Form, numbers: list[int]) -> None:
    assert [form.write(n) for n in sorted(numbers)] == sorted(form.write(n) for n in numbers)


@each_form
@given(text=st.text(max_size=20) | st.text(alphabet="0123456789abcdefXYZxyzilouILOU-", min_size=11, max_size=16))
def test_the_texts_of_an_id_differ_only_in_case(form: Form, text: str) -> None:
    try:
        number = form.read(text)
    except UsageError:
        return
    assert form.write(number).lower() == text.lower()


@given(number=ids)
def test_case_is_ignored_in_base32_and_hex(number: int) -> None:
    assert from_base32(to_base32(number).lower()) == number
    assert from_hex(to_hex(number).upper()) == number


def test_case_matters_in_base62() -> None:
    assert (from_base62("0000000000A"), from_base62("0000000000a")) == (10, 36)


@each_form
def test_the_smallest_and_largest_ids_are_accepted_and_nothing_beyond_them(form: Form) -> None:
    assert form.write(0) == "0" * form.length
    assert form.write(LAST) == form.last
    assert form.read(form.last) == LAST
    with pytest.raises(UsageError, match=r"2\*\*63 - 1"):
        form.read(form.too_large)
    for wrong in (-1, LAST + 1, True, 1.5):
        with pytest.raises(UsageError):
            form.write(wrong)  # type: ignore[arg-type]


def test_digits_have_their_standard_values() -> None:
    assert to_base32(32 * 17 + 31) == "00000000000HZ"  # Crockford: H is 17, Z is 31
    assert to_base62(62 * 10 + 61) == "000000000Az"
    assert to_hex(175928847299117063) == format(175928847299117063, "016x")


@pytest.mark.parametrize(
    ("read", "text", "says"),
    [
        (from_base32, "7lzzzzzzzzzzz", "'l' at place 2"),
        (from_base32, "000000000000O", "'O' at place 13"),
        (from_base32, "000000000000I", "'I' at place 13"),
        (from_base32, "000000000000U", "'U' at place 13"),
        (from_base32, "000000000000", "13 characters, not 12"),
        (from_base32, "00000-0000000", "'-' at place 6"),
        (from_base62, " 0000000000", "' ' at place 1"),
        (from_base62, "000000000_0", "'_' at place 10"),
        (from_base62, "0000000000٣", "at place 11"),
        (from_hex, "000000000000000G", "'G' at place 16"),
        (from_hex, "0x00000000000001", "'x' at place 2"),
        (from_hex, "", "16 characters, not 0"),
    ],
)
def test_the_error_says_what_is_wrong_with_the_text(read: Callable[[str], int], text: str, says: str) -> None:
    with pytest.raises(UsageError, match=says):
        read(text)


@each_form
def test_only_a_str_is_accepted(form: Form) -> None:
    with pytest.raises(UsageError, match="must be a str"):
        form.read(b"0" * form.length)  # type: ignore[arg-type]
