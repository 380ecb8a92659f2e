"""Tests of COSE encoding and decoding, using the published test vectors, and of the format of encrypted messages."""

from __future__ import annotations

import json
from pathlib import Path
from typing import Any

import pytest
from cryptography.hazmat.primitives.ciphers.aead import AESGCM
from hypothesis import given, settings
from hypothesis import strategies as st

from coordlib import cbor
from coordlib.errors import AuthenticationError, LocalProtocolError, ProtocolError, RemoteProtocolError
from coordlib.wire import cose
from coordlib.wire.faults import MalformedFrame, ReplayedFrame, SealBroken

HERE = Path(__file__).parent / "vectors"
MAC0: dict[str, Any] = json.loads((HERE / "cose_mac0.json").read_text())

fuzz = settings(max_examples=200)

KEY = bytes(range(32))
TAG = b"t" * 32
IV = bytes(range(100, 112))


def untagged(vector: dict[str, Any]) -> bytes:
    """
    Return the bytes of a test vector, without any leading COSE_Encrypt0 or COSE_Mac0 tag.

    coordlib never writes these two tags. Other tags are left in place.
    """
    data = bytes.fromhex(vector["cbor"])
    return data[1:] if data[0] in (0xD0, 0xD1) else data


def ids(vector: dict[str, Any]) -> str:
    return f"{vector['path']}: {vector['about']}"


@pytest.mark.parametrize("vector", MAC0["vectors"], ids=ids)
def test_mac0_examples_verify_or_fail_as_published(vector: dict[str, Any]) -> None:
    # The vectors come from cose-wg/Examples. coordlib refuses a 64-bit MAC, although COSE allows it.
    key = cose.MACKey(bytes.fromhex(vector["key"]))
    external = bytes.fromhex(vector["external"])
    if vector["fail"]:
        with pytest.raises((AuthenticationError, RemoteProtocolError)):
            cose.open_mac0(key, untagged(vector), external)
        return
    assert bytes.fromhex(MAC0["plaintext"]) == cose.open_mac0(key, untagged(vector), external)
    with pytest.raises(SealBroken):
        cose.open_mac0(key, untagged(vector), external + b"x")


def test_authenticated_bytes_match_the_published_example() -> None:
    vector = MAC0["vectors"][0]
    key = cose.MACKey(bytes.fromhex(vector["key"]))
    assert untagged(vector) == cose.make_mac0(key, bytes.fromhex(MAC0["plaintext"]))


@pytest.mark.parametrize(
    "parts",
    [
        pytest.param((b"", {1: 5}), id="two parts"),
        pytest.param(("", {1: 5}, b"", TAG), id="protected headers are text"),
        pytest.param((b"", [], b"", TAG), id="unprotected headers are an array"),
        pytest.param((b"\x80", {1: 5}, b"", TAG), id="protected headers hold an array"),
        pytest.param((b"\xa1\x01", {}, b"", TAG), id="protected headers are truncated"),
        pytest.param((b"\xa1\x01\x05", {1: 5}, b"", TAG), id="a label in both maps"),
        pytest.param((b"\xa1\x01\x05", {}, "text", TAG), id="payload is text"),
        pytest.param((b"\xa1\x01\x05", {}, b"", None), id="no tag"),
        pytest.param((b"\xa1\x01\x06", {}, b"", TAG), id="another algorithm"),
        pytest.param((b"\xa1\x01\xf5", {}, b"", TAG), id="algorithm is a bool"),
        pytest.param((b"\xa0", {}, b"", TAG), id="no algorithm"),
    ],
)
def test_an_invalid_mac0_is_malformed(parts: tuple[object, ...]) -> None:
    with pytest.raises(MalformedFrame):
        cose.open_mac0(cose.MACKey(KEY), cbor.encode(parts))


def test_peek_refuses_data_that_is_not_a_mac0() -> None:
    for data in (cbor.encode((b"\xa1\x01\x05", {4: "text"}, b"payload", TAG)), b"\x00"):
        with pytest.raises(MalformedFrame):
            cose.peek_mac0(data)


def test_peek_returns_the_key_id_and_the_payload() -> None:
    data = cose.make_mac0(cose.MACKey(KEY), b"payload", b"aad", kid=b"abcd")
    assert cose.peek_mac0(data) == (b"abcd", b"payload")
    assert cose.open_mac0(cose.MACKey(KEY), data, b"aad") == b"payload"


def pair(external: bytes = b"external") -> tuple[cose.Encrypt0Seal, cose.Encrypt0Opener]:
    return (
        cose.Encrypt0Seal(KEY, IV, b"kidk", external, b"\xc1\x01"),
        cose.Encrypt0Opener(KEY, IV, b"kidk", external, b"\xc1\x01"),
    )


def open_frame(opener: cose.Encrypt0Opener, frame: bytes) -> bytes:
    assert cose.session_kid(frame, 2) == b"kidk"
    return opener.open(frame)


@pytest.mark.parametrize("size", [0, 1, 200, 300_000])
def test_sealed_messages_of_all_lengths_open(size: int) -> None:
    seal, opener = pair()
    plaintext = bytes(size)
    frame = seal.seal(plaintext)
    assert len(frame) == 2 + size + 23 + cose.TAG_SIZE  # the COSE envelope takes 23 bytes
    assert plaintext == open_frame(opener, frame)


def test_a_sealed_message_is_standard_cose() -> None:
    """Generic COSE tools must be able to decode a sealed message as a COSE_Encrypt0 with a Partial IV (RFC 9052)."""
    seal, _ = pair()
    seal.counter = 0x01020304
    protected, unprotected, ciphertext = cbor.decode(seal.seal(b"hello")[2:])
    assert cbor.decode(protected) == {1: 3, 4: b"kidk", 6: bytes.fromhex("01020304")}
    assert unprotected == {}
    nonce = IV[:8] + bytes(a ^ b for a, b in zip(IV[8:], b"\x01\x02\x03\x04", strict=True))
    aad = cbor.encode(("Encrypt0", protected, b"external"))
    assert AESGCM(KEY).decrypt(nonce, ciphertext, aad) == b"hello"


def test_the_counter_never_wraps_around() -> None:
    """Wrapping around would reuse a nonce."""
    seal, opener = pair()
    seal.counter = cose.COUNTER_MAX
    assert open_frame(opener, seal.seal(b"last")) == b"last"
    for _ in range(2):
        with pytest.raises(LocalProtocolError):
            seal.seal(b"one too many")


def test_messages_open_in_any_order_within_the_window() -> None:
    seal, opener = pair()
    frames = [seal.seal(b"%d" % n) for n in range(200)]
    assert open_frame(opener, frames[100]) == b"100"
    assert open_frame(opener, frames[37]) == b"37"
    with pytest.raises(ReplayedFrame):
        open_frame(opener, frames[36])
    assert open_frame(opener, frames[99]) == b"99"
    assert open_frame(opener, frames[199]) == b"199"  # more than a window ahead
    with pytest.raises(ReplayedFrame):
        open_frame(opener, frames[100])
    assert open_frame(opener, frames[136]) == b"136"


@pytest.mark.slow
@fuzz
@given(st.lists(st.integers(0, 200), max_size=60))
def test_the_window_agrees_with_a_simple_model(order: list[int]) -> None:
    seal, opener = pair()
    frames = [seal.seal(b"") for _ in range(201)]
    seen: set[int] = set()
    for number in order:
        is_fresh = number not in seen and (not seen or number > max(seen) - 64)
        if is_fresh:
            open_frame(opener, frames[number])
            seen.add(number)
        else:
            with pytest.raises(ReplayedFrame):
                open_frame(opener, frames[number])


def test_a_forged_message_does_not_move_the_window() -> None:
    """If a forgery could advance the replay window, authentic messages would be refused as too old."""
    seal, opener = pair()
    first = seal.seal(b"first")
    seal.counter = 1_000_000
    forged = seal.seal(b"later")[:-1] + b"\x00"
    with pytest.raises(SealBroken):
        open_frame(opener, forged)
    assert open_frame(opener, first) == b"first"


@pytest.mark.parametrize("size", [0, 7, 8, 300, 70_000])
def test_a_message_changed_at_any_byte_does_not_open(size: int) -> None:
    seal, opener = pair()
    frame = seal.seal(bytes(size))
    positions = range(2, len(frame)) if size < 1000 else [*range(2, 60), len(frame) - 1]
    for position in positions:
        changed = bytearray(frame)
        changed[position] ^= 0x01
        with pytest.raises(ProtocolError):
            if cose.session_kid(bytes(changed), 2) != b"kidk":
                raise MalformedFrame("another session")
            opener.open(bytes(changed))
    assert open_frame(opener, frame) == bytes(size)


@pytest.mark.parametrize("size", [0, 8, 300])
def test_a_truncated_or_extended_message_does_not_open(size: int) -> None:
    seal, opener = pair()
    frame = seal.seal(bytes(size))
    for end in range(len(frame)):
        with pytest.raises(ProtocolError):
            cose.session_kid(frame[:end], 2)
            opener.open(frame[:end])
    with pytest.raises(MalformedFrame):
        opener.open(frame + b"\x00")
    assert open_frame(opener, frame) == bytes(size)


def test_the_length_of_the_ciphertext_has_one_encoding() -> None:
    seal, opener = pair()
    frame = seal.seal(bytes(100))
    assert frame[19:25] == b"\xa0\x5a\0\0\0\x74"
    for head in (b"\x58", b"\x59\x00", b"\x5b" + bytes(7)):
        with pytest.raises(MalformedFrame):
            opener.open(frame[:20] + head + frame[24:])
