"""Check that keys and values of supported types survive encoding and decoding, and that other types are refused."""

from __future__ import annotations

from datetime import UTC, date, datetime, timedelta, timezone
from decimal import Decimal
from typing import Any, NamedTuple
from uuid import UUID
from zoneinfo import ZoneInfo

import pytest
from cbor2 import CBORTag
from hypothesis import given, settings
from hypothesis import strategies as st

import coordlib
from coordlib.api.base import encode_name
from coordlib.api.encoding.codec import (
    KEY_SIZE_BYTES_MAX,
    VALUE_SIZE_BYTES_MAX,
    decode_key,
    decode_value,
    encode_key,
    encode_value,
    key_range,
)
from coordlib.cbor import CBORError, encode_canonical

fuzz = settings(max_examples=150)
offsets = st.integers(-1439, 1439).map(lambda minutes: timezone(timedelta(minutes=minutes)))
scalars = (
    st.none()
    | st.booleans()
    | st.integers(-(2**63), 2**63 - 1)
    | st.floats(allow_nan=False, allow_infinity=False)
    | st.text(max_size=8)
    | st.binary(max_size=8)
    | st.datetimes(timezones=st.none() | offsets, allow_imaginary=False)
    | st.dates()
    | st.decimals(allow_nan=False, allow_infinity=False)
    | st.uuids()
)
values = st.recursive(
    scalars,
    lambda inner: (
        st.lists(inner, max_size=3)
        | st.lists(inner, max_size=3).map(tuple)
        | st.dictionaries(st.text(max_size=4), inner, max_size=3)
    ),
    max_leaves=8,
)


@pytest.mark.slow
@fuzz
@given(values)
def test_a_value_survives_a_round_trip(value: Any) -> None:
    """A decoded value must encode to the same bytes again, because `compare_and_set` compares bytes."""
    data = encode_value(value)
    restored = decode_value(data)
    assert (value, type(value)) == (restored, type(restored))
    assert data == encode_value(restored)


@pytest.mark.parametrize(
    ("value", "encoded"),
    [
        (datetime(2026, 3, 1, 14, 30, tzinfo=UTC), "c07819323032362d30332d30315431343a33303a30302b30303a3030"),
        (
            datetime(2026, 3, 1),  # noqa: DTZ001  # without a time zone
            "d81b826f707974686f6e2f6461746574696d6573323032362d30332d30315430303a30303a3030",
        ),
        (date(2026, 3, 1), "d903ec6a323032362d30332d3031"),
        (Decimal("-27.315"), "c48222396ab2"),
        (Decimal(2**64), "c48200c249010000000000000000"),
        (UUID(int=1), "d8255000000000000000000000000000000001"),
        ((1, [2]), "d81b836c707974686f6e2f7475706c65018102"),
    ],
    ids=repr,
)
def test_the_bytes_of_a_value_are_the_same_in_every_version(value: Any, encoded: str) -> None:
    """The encoding must not change between releases, because values are compared in their encoded form."""
    assert encoded == encode_value(value).hex()


@pytest.mark.parametrize("fold", [0, 1])
def test_a_time_keeps_its_zone(fold: int) -> None:
    # This local time occurs twice, at the end of daylight saving time. Python never treats such a time as equal to a
    # time in another zone, so the comparison below fails if the zone is lost.
    autumn = datetime(2026, 10, 25, 2, 30, tzinfo=ZoneInfo("Europe/Berlin"), fold=fold)
    restored = decode_value(encode_value(autumn))
    assert (restored, restored.utcoffset()) == (autumn, timedelta(hours=2 - fold))


class Point(NamedTuple):
    x: int


@pytest.mark.parametrize(
    ("value", "words"),
    [
        ("\ud800", "value cannot be stored: it is not valid text"),
        ({"lines": [0, {"name": "\ud800"}]}, r"value\['lines'\]\[1\]\['name'\] cannot .* not valid text"),
        ({"\ud800": 1}, r"value\['\\ud800'\] cannot .* not valid text"),
        ([(1, 2**63)], r"value\[0\]\[1\] cannot .* 64 bits"),
        ({"a": float("nan")}, r"value\['a'\] .* finite"),
        ([Decimal("Infinity")], r"value\[0\] .* finite"),
        ([Decimal(10**1000)], r"value\[0\] .* 1000 digits"),
        ([Decimal("1E+10001")], r"value\[0\] .* exponent"),
        ([{1: 2}], r"value\[0\] .* must be str"),
        ([Point(1)], r"value\[0\] .* its type is Point"),
        ({"x": {1}}, r"value\['x'\] .* its type is set"),
    ],
    ids=ascii,
)
def test_the_error_for_an_unsupported_value_gives_its_path(value: Any, words: str) -> None:
    with pytest.raises(coordlib.UsageError, match=words):
        encode_value(value)


@pytest.mark.slow
def test_a_value_that_is_larger_than_memory_is_refused_at_once() -> None:
    """
    The encoder must check the size as it goes, because a value can be small in memory but huge when encoded.

    This happens when a list refers to the same item many times, or when a list contains itself.
    """
    shared: list[Any] = []
    for _ in range(11):
        shared = [shared] * 60
    with pytest.raises(coordlib.UsageError, match=str(VALUE_SIZE_BYTES_MAX)):
        encode_value(shared)
    circle: list[Any] = []
    circle += [circle] * 60
    with pytest.raises(coordlib.UsageError, match="contains itself"):
        encode_value(circle)


@fuzz
@given(st.binary(max_size=24) | st.binary(max_size=24).map(lambda data: b"\xd8\x1b" + data))
def test_decoding_arbitrary_bytes_raises_only_cbor_error(data: bytes) -> None:
    try:
        decode_value(data)
    except CBORError:
        pass


@pytest.mark.parametrize("text", ["9" * 1000 + "E-10000", "-" + "9" * 1000 + "E+10000"], ids=["smallest", "largest"])
def test_the_longest_decimals_survive_a_round_trip(text: str) -> None:
    assert decode_value(encode_value(Decimal(text))).as_tuple() == Decimal(text).as_tuple()


@pytest.mark.parametrize(
    "item",
    [10**1000, -(10**1000), CBORTag(4, [0, 10**1000]), CBORTag(4, [10**9, 1]), CBORTag(4, [0, "1"])],
    ids=range(5),
)
def test_numbers_that_would_freeze_a_reader_are_refused(item: object) -> None:
    with pytest.raises(CBORError):
        decode_value(encode_canonical(item))


@pytest.mark.parametrize(
    "item", [CBORTag(0, "2020-01-01T00:00:00"), CBORTag(0, 5), CBORTag(1004, "x"), CBORTag(37, b"short")], ids=repr
)
def test_malformed_dates_and_uuids_are_refused(item: CBORTag) -> None:
    with pytest.raises(CBORError):
        decode_value(encode_canonical(item))


@pytest.mark.parametrize("encoded", ["c100", "d81c80", "d8236161", "d81b816161", "d81b00", "d9010280"])
def test_unsupported_tags_are_refused(encoded: str) -> None:
    # The cases cover numeric timestamps, shared references, regular expressions, unknown types and sets.
    with pytest.raises(CBORError):
        decode_value(bytes.fromhex(encoded))


@fuzz
@given(st.lists(st.integers(-(2**63), 2**63 - 1)) | st.lists(st.binary(max_size=3)) | st.lists(st.text(max_size=3)))
def test_encoded_keys_sort_like_the_keys(keys: list[Any]) -> None:
    encoded = [encode_key(key) for key in keys]
    assert sorted(keys) == [decode_key(data) for data in sorted(encoded)]


@fuzz
@given(st.text("a\x7f\U0010ffff", max_size=3), st.text("a\x7f\U0010ffff", max_size=3))
def test_a_prefix_is_a_range_of_encoded_keys(prefix: str, key: str) -> None:
    start, stop = key_range(prefix)
    assert stop is not None
    assert key.startswith(prefix) == (start <= encode_key(key) < stop)


def test_a_bytes_prefix_may_end_with_0xff() -> None:
    for prefix in (b"", b"\xff", b"a\xff\xff"):
        start, stop = key_range(prefix)
        assert stop is not None
        assert start <= encode_key(prefix + b"\xff" * 9) < stop
        assert not start <= encode_key("a") < stop
    with pytest.raises(coordlib.UsageError, match="str or bytes"):
        key_range(1)


@pytest.mark.parametrize(
    ("key", "words"),
    [(True, "got bool"), (None, "got NoneType"), (2**63, "64 bits"), (-(2**63) - 1, "64 bits"), ("\ud800", "encoded")],
    ids=ascii,
)
def test_unsupported_keys_are_refused(key: Any, words: str) -> None:
    with pytest.raises(coordlib.UsageError, match=words):
        encode_key(key)


def test_a_key_is_limited_to_4_kib() -> None:
    assert len(encode_key("x" * (KEY_SIZE_BYTES_MAX - 1))) == KEY_SIZE_BYTES_MAX
    with pytest.raises(coordlib.UsageError, match=str(KEY_SIZE_BYTES_MAX)):
        encode_key("x" * KEY_SIZE_BYTES_MAX)


@pytest.mark.slow
@fuzz
@given(st.dictionaries(st.text("abé", max_size=30), st.integers(0, 300) | st.just(1.5), max_size=4))
def test_a_dict_is_encoded_canonically(value: dict[str, Any]) -> None:
    assert encode_canonical([value]) == encode_value([value])


@pytest.mark.parametrize("zone", ["Mars/Olympus", "../../etc/passwd", "a/" * 5000 + "b"], ids=range(3))
def test_a_time_in_an_unknown_zone_keeps_its_offset(zone: str) -> None:
    stored = encode_canonical(CBORTag(27, ["python/datetime", "2026-01-31T00:00:00+00:00", zone]))
    assert decode_value(stored) == datetime(2026, 1, 31, tzinfo=UTC)


def test_a_dict_that_contains_itself_is_refused() -> None:
    value: dict[str, Any] = {}
    value["self"] = value
    with pytest.raises(coordlib.UsageError, match="nested"):
        encode_value(value)


def test_a_value_that_is_too_large_only_once_it_is_encoded_is_refused() -> None:
    with pytest.raises(coordlib.UsageError, match="the value"):
        encode_value("é" * 600_000)


def test_a_big_integer_that_is_not_a_byte_string_is_rejected() -> None:
    with pytest.raises(CBORError):
        decode_value(b"\xc2\x81\x01")  # tag 2 around the array [1]


def test_a_name_with_a_lone_surrogate_is_refused() -> None:
    with pytest.raises(coordlib.UsageError, match="name of a map cannot be encoded"):
        encode_name("\ud800", "map")
