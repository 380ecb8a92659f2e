"""Test the CBOR codec with the examples in RFC 8949 Appendix A, and with input that it must refuse."""

from __future__ import annotations

import json
import sys
from itertools import product
from pathlib import Path
from typing import Any

import cbor2
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from coordlib import cbor
from coordlib.api.encoding.codec import decode_value, encode_value
from coordlib.errors import ProtocolError, RemoteProtocolError
from coordlib.machine.commands import decode_query
from coordlib.machine.limits import Limits
from coordlib.machine.locks import Locks

VECTORS: dict[str, Any] = json.loads((Path(__file__).parent / "wire/vectors/cbor_appendix_a.json").read_text())

fuzz = settings(max_examples=150)


def same(left: object, right: object) -> bool:
    """Return True if the values are equal and have the same type, distinguishing 0.0 from -0.0."""
    return repr(left) == repr(right)


@pytest.mark.parametrize(("encoded", "value"), VECTORS["values"])
def test_appendix_a_values_are_read_and_written_back_to_the_same_bytes(encoded: str, value: object) -> None:
    decoded = cbor.decode(bytes.fromhex(encoded))
    assert same(value, decoded)
    assert encoded == cbor.encode_canonical(decoded).hex()


@pytest.mark.parametrize(("encoded", "value"), VECTORS["special_floats"])
def test_appendix_a_infinities_and_nans_are_read(encoded: str, value: str) -> None:
    assert same(float(value), cbor.decode(bytes.fromhex(encoded)))


@pytest.mark.parametrize(("encoded", "value"), VECTORS["byte_strings"])
def test_appendix_a_byte_strings_are_read_and_written(encoded: str, value: str) -> None:
    assert cbor.decode(bytes.fromhex(encoded)) == bytes.fromhex(value)
    assert encoded == cbor.encode(bytes.fromhex(value)).hex()


@pytest.mark.parametrize("encoded", VECTORS["integer_keys"])
def test_appendix_a_integer_keys_are_read(encoded: str) -> None:
    """The decoder must accept integer map keys because COSE headers use them."""
    assert cbor.decode(bytes.fromhex(encoded)) == {1: 2, 3: 4}


@pytest.mark.parametrize("encoded", VECTORS["tags"] + VECTORS["indefinite"])
def test_appendix_a_tags_and_indefinite_lengths_are_refused(encoded: str) -> None:
    """Tags and indefinite lengths are well-formed CBOR, but nodes do not use them in messages."""
    with pytest.raises(cbor.CBORError):
        cbor.decode(bytes.fromhex(encoded))


@pytest.mark.parametrize("encoded", VECTORS["simple_values"])
def test_simple_values_are_decoded_to_types_that_no_schema_allows(encoded: str) -> None:
    value = cbor.decode(bytes.fromhex(encoded))
    assert type(value) in (cbor2.CBORSimpleValue, type(cbor2.undefined))


def tag_head(tag: int) -> bytes:
    return cbor2.dumps(cbor2.CBORTag(tag, 0))[:-1]


@pytest.mark.slow
def test_no_tag_up_to_70000_is_accepted() -> None:
    """A failure means that the installed cbor2 decodes a tag that is missing from `_BUILTIN_TAGS`."""
    decode = cbor.decode
    accepted = []
    for tag in range(70_001):
        try:
            decode(tag_head(tag) + b"\x00")
        except cbor.CBORError:
            continue
        accepted.append(tag)
    assert accepted == []


@pytest.mark.parametrize("tag", cbor._BUILTIN_TAGS)
def test_tags_that_cbor2_decodes_are_refused_with_any_content(tag: int) -> None:
    contents = ("00", "6161", "4101", "80", "820101", "a0", "f6", "c000")
    for wrapped, content in product((b"", b"\x81", b"\xa1\x00"), contents):
        with pytest.raises(cbor.CBORError, match="semantic tag"):
            cbor.decode(wrapped + tag_head(tag) + bytes.fromhex(content))


@pytest.mark.parametrize(
    ("data", "why"),
    [
        ("", "empty"),
        ("0102", "trailing byte"),
        ("a2010201f6", "duplicate integer key"),
        ("a2616101616102", "duplicate text key"),
        ("62c328", "not UTF-8"),
        ("1c", "reserved additional information"),
        ("ff", "break without a beginning"),
        ("5bffffffffffffffff00", "declared length of 16 EiB"),
        ("9bffffffffffffffff00", "declared array of 16 EiB"),
        ("bbffffffffffffffff00", "declared map of 16 EiB"),
        ("44010203", "truncated"),
        ("f818", "simple(24), which RFC 7049 listed and RFC 8949 calls ill-formed"),
        ("81" * 17 + "00", "17 arrays deep"),
        ("81" * 5000 + "00", "5000 arrays deep"),
        ("a100" * 3000 + "00", "3000 maps deep"),
    ],
)
def test_malformed_items_are_refused(data: str, why: str) -> None:
    with pytest.raises(cbor.CBORError) as caught:
        cbor.decode(bytes.fromhex(data))
    assert isinstance(caught.value, RemoteProtocolError), why
    assert caught.value.code == "cbor"


def test_sixteen_levels_of_nesting_are_accepted() -> None:
    value = cbor.decode(bytes.fromhex("81" * 16 + "00"))
    for _ in range(16):
        (value,) = value
    assert value == 0


@fuzz
@given(st.binary(max_size=64))
def test_arbitrary_bytes_decode_or_raise_a_protocol_error(data: bytes) -> None:
    try:
        cbor.decode(data)
    except ProtocolError:
        pass


values = st.recursive(
    st.none()
    | st.booleans()
    | st.integers(-(2**64), 2**64 - 1)
    | st.floats(allow_nan=False)
    | st.text(max_size=8)
    | st.binary(max_size=8),
    lambda inner: st.lists(inner, max_size=4) | st.dictionaries(st.text(max_size=4), inner, max_size=4),
    max_leaves=12,
)


@pytest.mark.slow
@fuzz
@given(values)
def test_encoded_values_are_decoded_unchanged(value: object) -> None:
    assert value == cbor.decode(cbor.encode(value))
    assert value == cbor.decode(cbor.encode_canonical(value))


def test_a_request_is_encoded_without_a_call_that_would_swallow_ctrl_c() -> None:
    called: list[str] = []
    sys.setprofile(lambda frame, *_: called.append(frame.f_code.co_name))
    try:
        bodies = {Locks.obstacle.encode([b"a"], 1), Locks.revoke.encode_guarded((b"a", 1), b"a")}
        encode_value([1, {"a": [0.5], "b": 2}])
    finally:
        sys.setprofile(None)
    assert "__instancecheck__" not in called
    assert cbor2.dumps(Locks.obstacle.part([b"a"], 1)) in bodies


@pytest.mark.parametrize("key", [2**61, -1, 1.5, (1, 2), None, cbor2.CBORTag(37, bytes(16))], ids=repr)
def test_large_untrusted_data_may_have_only_strings_as_keys(key: object) -> None:
    """The hashes of non-string keys are predictable, so a crafted map could take quadratic time to build."""
    padding = "x" * cbor.UNCHECKED_SIZE_BYTES_MAX
    data = cbor.encode([padding, [], {"a": [1.5, 2**40, cbor2.CBORTag(4, [{"b": {}, key: 0}])]}])
    with pytest.raises(cbor.CBORError, match=r"string|tag 37"):
        cbor.decode_untrusted(data)
    with pytest.raises(cbor.CBORError, match=r"string|tag 37"):
        decode_value(data)
    with pytest.raises(RemoteProtocolError, match=r"string|tag 37"):
        decode_query(data, Limits())


@pytest.mark.slow
@fuzz
@given(
    st.recursive(
        st.none() | st.integers() | st.floats() | st.text() | st.binary(),
        lambda items: st.lists(items) | st.dictionaries(st.text() | st.binary(), items),
        max_leaves=15,
    )
)
def test_measuring_counts_the_items_of_any_value(value: object) -> None:
    data = cbor.encode([value, {0: 0}])
    shape = cbor.measure(data + b"trailing", len(data), len(data))
    assert shape.items == len(list(cbor.heads(data)))


def test_a_small_stored_value_is_read_whatever_its_keys_are() -> None:
    """An application's own codec can have written it."""
    value = {1: "a", None: {2.5: "b", (1, 2): "c"}}
    assert decode_value(cbor2.dumps(value)) == value
