"""The parts of COSE that coordlib uses (RFC 9052): Encrypt0 with AES-GCM and Mac0 with HMAC-SHA256, untagged.

Each key has exactly one algorithm. A message with another algorithm is refused, so a sender cannot choose
one. Functions that verify return the authenticated data or raise; none returns a bool. keys.py derives the
keys, channel.py decides on the external AAD.

`Encrypt0Seal` and `Encrypt0Opener` are one direction of a session, and prepare everything that is the same in
all its messages. `make_mac0` and `open_mac0` are for handshakes, and accept any headers.

Wire: a sealed message of a session. Only the length of the ciphertext varies::

    83                                  array(3)
       4f a3 01 03  04 44 kid:4  06 44 partial-iv:4      protected: alg A256GCM, kid, Partial IV
       a0                               unprotected: empty
       bstr(ciphertext | tag:16)

    nonce = iv XOR (8 zero bytes | partial-iv)           RFC 9052 §3.1, Partial IV
    AAD   = 83 68 "Encrypt0" bstr(protected) bstr(external_aad)      RFC 9052 §5.3
"""

from __future__ import annotations

import hmac
from typing import TYPE_CHECKING, Any, Final

from coordlib import cbor
from coordlib.errors import LocalProtocolError, RemoteProtocolError
from coordlib.wire.faults import MalformedFrame, ReplayedFrame, SealBroken

if TYPE_CHECKING:
    from cryptography.hazmat.primitives.ciphers.aead import AESGCM

__all__ = [
    "COUNTER_MAX",
    "SEALED_OVERHEAD_MAX",
    "Encrypt0Opener",
    "Encrypt0Seal",
    "MACKey",
    "aes_gcm",
    "make_mac0",
    "open_mac0",
    "peek_mac0",
    "session_kid",
]

LABEL_ALG: Final = 1
LABEL_KID: Final = 4

ALG_HMAC_256_256: Final = 5

TAG_SIZE: Final = 16
KID_SIZE: Final = 4
COUNTER_MAX: Final = 2**32 - 1  # the Partial IV has four bytes
SEALED_OVERHEAD_MAX: Final = 18 + 5 + TAG_SIZE


def aes_gcm(key: bytes) -> AESGCM:
    """The cipher of Encrypt0. Its import takes 25 modules, which only connections need."""
    from cryptography.hazmat.primitives.ciphers.aead import AESGCM

    return AESGCM(key)


def _invalid_tag() -> type[Exception]:
    from cryptography.exceptions import InvalidTag

    return InvalidTag


class MACKey:
    """A key for Mac0 with HMAC 256/256. The key schedule is computed once."""

    __slots__ = ("_keyed",)

    def __init__(self, key: bytes) -> None:
        self._keyed = hmac.new(key, digestmod="sha256")

    def mac(self, data: bytes) -> bytes:
        # Not the one-shot hmac.digest(): it releases the GIL for every size, and getting it back can take 5 ms.
        keyed = self._keyed.copy()
        keyed.update(data)
        return keyed.digest()


def _bstr(data: bytes) -> bytes:
    return _bstr_head(len(data)) + data


def _bstr_head(size: int) -> bytes:
    """Head of a CBOR byte string, in its shortest form."""
    if size < 24:
        return bytes((0x40 | size,))
    if size < 0x100:
        return bytes((0x58, size))
    if size < 0x10000:
        return b"\x59" + size.to_bytes(2, "big")
    return b"\x5a" + size.to_bytes(4, "big")


def _read_headers(protected: object, unprotected: object) -> tuple[bytes, dict[Any, Any]]:
    """
    Return the protected bytes as they are authenticated, and both header maps as one.

    Source: RFC 9052 §3 (a label is in one of the two maps only; an empty map counts as a zero-length string).
    """
    if type(protected) is not bytes or type(unprotected) is not dict:
        raise MalformedFrame("COSE: headers of the wrong type")
    headers: object = cbor.decode(protected) if protected else {}
    if type(headers) is not dict:
        raise MalformedFrame("COSE: protected headers are not a map")
    if not headers:
        protected = b""
    if headers.keys() & unprotected.keys():
        raise MalformedFrame("COSE: a label is in both header maps")
    return protected, headers | unprotected


def _decode_array(data: bytes, size: int) -> list[Any]:
    try:
        parts = cbor.decode(data)
    except RemoteProtocolError as exc:
        raise MalformedFrame(f"COSE: {exc.message}") from exc
    if type(parts) is not list or len(parts) != size:
        raise MalformedFrame(f"COSE: not an array of {size}")
    return parts


def _check_headers(protected: object, unprotected: object) -> tuple[bytes, dict[Any, Any]]:
    try:
        raw, headers = _read_headers(protected, unprotected)
    except cbor.CBORError as exc:
        raise MalformedFrame(f"COSE: protected headers: {exc.message}") from exc
    found = headers.get(LABEL_ALG)
    if type(found) is not int or found != ALG_HMAC_256_256:
        raise MalformedFrame(f"COSE: algorithm {found!r} instead of {ALG_HMAC_256_256}")
    return raw, headers


def make_mac0(key: MACKey, payload: bytes, external_aad: bytes = b"", *, kid: bytes | None = None) -> bytes:
    """Authenticate `payload` as an untagged COSE_Mac0."""
    headers: dict[int, object] = {LABEL_ALG: ALG_HMAC_256_256}
    if kid is not None:
        headers[LABEL_KID] = kid
    protected = cbor.encode_canonical(headers)
    return cbor.encode((protected, {}, payload, key.mac(_mac_structure(protected, external_aad, payload))))


def open_mac0(key: MACKey, data: bytes, external_aad: bytes = b"") -> bytes:
    """
    Return the payload of an untagged COSE_Mac0.

    Raises:
        MalformedFrame: It is no Mac0, or has another algorithm.
        SealBroken: It was not made with this key, these headers and this external AAD.
    """
    raw_protected, unprotected, payload, tag = _decode_array(data, 4)
    protected, _ = _check_headers(raw_protected, unprotected)
    if type(payload) is not bytes or type(tag) is not bytes:
        raise MalformedFrame("COSE: no payload, or no tag")
    if not hmac.compare_digest(tag, key.mac(_mac_structure(protected, external_aad, payload))):
        raise SealBroken("COSE: authentication failed")
    return payload


def peek_mac0(data: bytes) -> tuple[bytes | None, bytes]:
    """
    Return (kid, payload) of a Mac0 *without authentication*, to choose a key or to explain a refusal.

    Raises:
        MalformedFrame: It is no Mac0.
    """
    raw_protected, unprotected, payload, _ = _decode_array(data, 4)
    _, headers = _check_headers(raw_protected, unprotected)
    kid = headers.get(LABEL_KID)
    if type(payload) is not bytes or not (kid is None or type(kid) is bytes):
        raise MalformedFrame("COSE: no payload, or a key id of the wrong type")
    return kid, payload


def _mac_structure(protected: bytes, external_aad: bytes, payload: bytes) -> bytes:
    return b"\x84\x64MAC0" + _bstr(protected) + _bstr(external_aad) + _bstr(payload)


# Wire: the fixed parts of a sealed message; see the module's docstring.
_BEFORE_KID = b"\x83\x4f\xa3\x01\x03\x04\x44"
_AFTER_KID = b"\x06\x44"
_KID_AT = len(_BEFORE_KID)
_COUNTER_AT = _KID_AT + KID_SIZE + len(_AFTER_KID)
_BODY_AT = _COUNTER_AT + 5  # after the counter and the empty unprotected map
_STRUCTURE_HEAD = b"\x83\x68Encrypt0"


def session_kid(frame: bytes, offset: int) -> bytes:
    """
    Return the key id of the sealed message that begins at `offset` of `frame`.

    Raises:
        MalformedFrame: It does not have the layout of a sealed message.
    """
    kid_at = offset + _KID_AT
    counter_at = offset + _COUNTER_AT
    if (
        frame[offset:kid_at] != _BEFORE_KID
        or frame[kid_at + KID_SIZE : counter_at] != _AFTER_KID
        or frame[counter_at + 4 : counter_at + 5] != b"\xa0"
    ):
        raise MalformedFrame("not a sealed message")
    return frame[kid_at : kid_at + KID_SIZE]


class Encrypt0Seal:
    """
    Seals the messages of one direction of a session.

    Invariant: `counter` only rises, is never stored, and belongs to one key. So no nonce is used twice.
    """

    __slots__ = ("_aad_head", "_aad_tail", "_encrypt", "_iv", "_prefix", "counter", "kid")

    def __init__(
        self, key: bytes, iv: bytes, kid: bytes, external_aad: bytes, *, prefix: bytes = b""
    ) -> None:
        self.counter = 0  # of the next message
        self.kid = kid
        self._encrypt = aes_gcm(key).encrypt
        self._iv = int.from_bytes(iv, "big")
        layout = _BEFORE_KID + kid + _AFTER_KID
        self._prefix = prefix + layout
        self._aad_head = _STRUCTURE_HEAD + layout[1:]
        self._aad_tail = _bstr(external_aad)

    def seal(self, plaintext: bytes) -> bytes:
        """
        Return `prefix` and the sealed message.

        Raises:
            LocalProtocolError: The counter has reached COUNTER_MAX. Sessions get new keys long before.
        """
        counter = self.counter
        try:
            partial_iv = counter.to_bytes(4, "big")
        except OverflowError:
            raise LocalProtocolError(f"{counter} messages were sealed with this key: re-key first") from None
        self.counter = counter + 1
        body = self._encrypt(
            (self._iv ^ counter).to_bytes(12, "big"), plaintext, self._aad_head + partial_iv + self._aad_tail
        )
        return b"".join((self._prefix, partial_iv, b"\xa0", _bstr_head(len(body)), body))


class Encrypt0Opener:
    """
    Opens the messages of one direction of a session, with a replay window of 64 messages.

    Source: the window is that of RFC 4303 §3.4.3 (appendix A2), as in RFC 8613 §7.4.
    """

    __slots__ = ("_aad_head", "_aad_tail", "_decrypt", "_iv", "highest", "window")

    WINDOW: Final = 64

    def __init__(self, key: bytes, iv: bytes, kid: bytes, external_aad: bytes) -> None:
        self.highest = -1  # counter of the newest message opened
        self.window = 0  # bit n is set: the message with counter highest - n was opened
        self._decrypt = aes_gcm(key).decrypt
        self._iv = int.from_bytes(iv, "big")
        self._aad_head = _STRUCTURE_HEAD + (_BEFORE_KID + kid + _AFTER_KID)[1:]
        self._aad_tail = _bstr(external_aad)

    def open(self, frame: bytes, offset: int) -> bytes:
        """
        Return the plaintext of the message from `offset` to the end of the frame.

        Call `session_kid` first: the frame must belong to this session. After an error nothing has changed.

        Raises:
            MalformedFrame: A length is wrong.
            ReplayedFrame: The message was opened before, or is too old to tell.
            SealBroken: The message was changed, or sealed for another receiver.
        """
        counter_at = offset + _COUNTER_AT
        body_at = offset + _BODY_AT
        size = len(frame)
        # The byte string must have the shortest head, and end where the frame ends.
        head = frame[body_at] if body_at < size else 0
        if head == 0x58:
            body_at += 2
            is_exact = body_at <= size and frame[body_at - 1] == size - body_at >= 24
        elif head == 0x59:
            body_at += 3
            is_exact = int.from_bytes(frame[body_at - 2 : body_at], "big") == size - body_at >= 0x100
        elif head == 0x5A:
            body_at += 5
            is_exact = int.from_bytes(frame[body_at - 4 : body_at], "big") == size - body_at >= 0x10000
        else:
            body_at += 1
            is_exact = 0x40 + TAG_SIZE <= head < 0x58 and head - 0x40 == size - body_at
        if not is_exact:
            raise MalformedFrame("sealed message of the wrong length")
        partial_iv = frame[counter_at : counter_at + 4]
        counter = int.from_bytes(partial_iv, "big")
        ahead = counter - self.highest
        if ahead <= 0 and (ahead <= -self.WINDOW or self.window >> -ahead & 1):
            raise ReplayedFrame(f"message {counter} was received before (newest is {self.highest})")
        try:
            plaintext = self._decrypt(
                (self._iv ^ counter).to_bytes(12, "big"),
                frame[body_at:] if size < 4096 else memoryview(frame)[body_at:],
                self._aad_head + partial_iv + self._aad_tail,
            )
        except _invalid_tag() as exc:
            raise SealBroken("authentication failed") from exc
        if ahead > 0:
            self.highest = counter
            self.window = (self.window << ahead | 1) & 0xFFFF_FFFF_FFFF_FFFF if ahead < self.WINDOW else 1
        else:
            self.window |= 1 << -ahead
        return plaintext
