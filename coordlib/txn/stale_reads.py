"""
Detecting that a callee has read a key, counter or stream that the transaction had already changed.

A caller's changes to the replicated state stay in its buffer until the commit, so a callee reads the old values. Each
callee therefore reports what it and its own callees have read, and the caller compares that with the changes that it
had made before the call. `callee_events` compares the same reports with the events of earlier calls.

A report consists of *fingerprints*, because an HTTP vote is not encrypted. Each is text with up to four parts::

    a NUL character | a letter for the kind of object | a hash of the object's name | a hash of the key, in a map

It stands for everything whose fingerprint begins with it. So a scan omits the key and counts as the whole map, and a
report that is too long is shortened by cutting parts off. That can refuse a harmless call, but never hides a stale
read. The NUL sets fingerprints apart from the names of databases, with which they share a list in the vote.

The hashes are keyed with the cluster's secret and the gtid, so they can neither be guessed nor compared between
transactions. While the secret is being rotated, a report has a fingerprint for each of the callee's secrets.
"""

from __future__ import annotations

import base64
from collections import Counter
from collections.abc import Collection, Iterable, Sequence
from typing import Final, NamedTuple

from coordlib.cbor import encode
from coordlib.machine.commands import Part
from coordlib.machine.counters import Counters
from coordlib.machine.maps import Maps
from coordlib.machine.streams import Streams
from coordlib.wire.cose import MACKey

__all__ = ["FINGERPRINT_LENGTH", "Fingerprints", "is_fingerprint", "shorten"]

_MARKER: Final = "\0"
_HASH_LENGTH: Final = 6  # in characters of base64, so 36 bits
_KIND_LENGTH: Final = len(_MARKER) + 1
_OBJECT_LENGTH: Final = _KIND_LENGTH + _HASH_LENGTH

FINGERPRINT_LENGTH: Final = _OBJECT_LENGTH + _HASH_LENGTH
"""The length of the longest fingerprints, which are those of keys."""


class _Subject(NamedTuple):
    """What a condition checks or a write changes. `key` is None unless that is a single key of a map."""

    kind: str
    name: bytes
    key: bytes | None = None

    def __str__(self) -> str:
        return f"{self.kind} {self.name.decode(errors='backslashreplace')!r}"

    @classmethod
    def of_condition(cls, condition: Part) -> _Subject:
        number, name, *arguments = condition
        if number == Maps.key_is_at.number:
            return cls("map", name, arguments[0])
        if number == Maps.range_is_at.number:
            return cls("map", name)
        return cls("counter" if number == Counters.equals.number else "stream", name)

    @classmethod
    def of_write(cls, write: Part) -> _Subject:
        number, name, *arguments = write
        if number in (Maps.put_key.number, Maps.delete_key.number):
            return cls("map", name, arguments[0])
        is_counter = number in (Counters.increase.number, Counters.replace.number)
        return cls("counter" if is_counter else "stream", name)


class Fingerprints:
    """The fingerprints of the transaction `gtid`. `keys` has one key for each of this process's secrets."""

    def __init__(self, keys: Sequence[MACKey], gtid: bytes) -> None:
        self._keys = keys
        self._gtid = gtid
        self._of_objects: dict[tuple[MACKey, str, bytes], str] = {}

    def of_reads(self, conditions: Iterable[Part]) -> set[str]:
        """Return the fingerprints of the reads that have these `conditions` (see `StateChange`)."""
        # Looking up the receipt of an append reveals nothing about the rest of its stream.
        subjects = [_Subject.of_condition(each) for each in conditions if each[0] != Streams.has_receipt.number]
        return {self._fingerprint(mac_key, subject) for subject in subjects for mac_key in self._keys}

    def describe_overlap(self, writes: Iterable[Part], reads: Collection[str]) -> str:
        """Describe an object in which one of the `writes` has changed one of the `reads`, or return "" if none has."""
        for subject in map(_Subject.of_write, writes):
            for mac_key in self._keys:
                fingerprint = self._fingerprint(mac_key, subject)
                if fingerprint in reads:
                    return str(subject) if subject.key is None else f"a key of {subject}"
                if fingerprint[:_OBJECT_LENGTH] in reads:
                    return f"{subject} (a scan, or a read of many keys, counts as the whole map)"
                if fingerprint[:_KIND_LENGTH] in reads:
                    return f"too many {subject.kind}s to list, which may include {subject}"
        return ""

    def _fingerprint(self, mac_key: MACKey, subject: _Subject) -> str:
        kind, name, key = subject
        of_object = self._of_objects.get((mac_key, kind, name))
        if of_object is None:
            of_object = _MARKER + kind[0] + self._hash(mac_key, _Subject(kind, name))
            self._of_objects[mac_key, kind, name] = of_object
        return of_object if key is None else of_object + self._hash(mac_key, subject)

    def _hash(self, mac_key: MACKey, subject: _Subject) -> str:
        # The same keys sign headers and votes, whose signed data begins with a number.
        digest = mac_key.mac(encode(("read", self._gtid, *subject)))
        return base64.b64encode(digest)[:_HASH_LENGTH].decode()


def is_fingerprint(name: str) -> bool:
    return name.startswith(_MARKER)


def shorten(fingerprints: Collection[str], count_max: int) -> list[str]:
    """
    Return at most `count_max` fingerprints that stand for all of the given ones, but at least one for each kind.

    Keys are replaced by their maps, and then objects by their kinds. The largest groups are replaced first.
    """
    remaining = set(fingerprints)
    for length in (_OBJECT_LENGTH, _KIND_LENGTH):
        excess = len(remaining) - count_max
        group_sizes = Counter(fingerprint[:length] for fingerprint in sorted(remaining))
        replaced = set()
        for prefix, size in group_sizes.most_common():
            if excess <= 0 or size == 1:
                break
            replaced.add(prefix)
            excess -= size - 1
        remaining = replaced | {fingerprint for fingerprint in remaining if fingerprint[:length] not in replaced}
    return sorted(remaining)
