"""Tests of the fingerprints with which a callee reports its reads."""

from __future__ import annotations

import pytest

from coordlib.machine.maps import Maps
from coordlib.txn.stale_reads import Fingerprints, shorten
from coordlib.wire.cose import MACKey

OLD, NEW = MACKey(b"old"), MACKey(b"new")
GTID = bytes(16)


def is_stale(caller: list[MACKey], reads: list[str] | set[str], name: bytes, key: bytes) -> bool:
    return bool(Fingerprints(caller, GTID).describe_overlap([Maps.delete_key.part(name, key)], reads))


@pytest.mark.parametrize(
    ("caller", "callee", "is_found"),
    [
        ([OLD], [NEW, OLD], True),
        ([NEW, OLD], [OLD], True),
        ([NEW], [NEW, OLD], True),
        ([NEW, OLD], [NEW], True),
        ([NEW], [OLD], False),
    ],
)
def test_a_read_is_recognised_only_with_a_shared_secret(
    caller: list[MACKey], callee: list[MACKey], is_found: bool
) -> None:
    reads = Fingerprints(callee, GTID).of_reads([Maps.key_is_at.part(b"prices", b"tea", 0)])
    assert is_stale(caller, reads, b"prices", b"tea") == is_found


@pytest.mark.parametrize("count_max", [0, 1, 5, 6, 12, 14, 15])
def test_a_shortened_report_still_covers_every_read(count_max: int) -> None:
    places = [(b"map %d" % size, b"key %d" % number) for size in range(1, 6) for number in range(size)]
    reads = Fingerprints([NEW], GTID).of_reads(Maps.key_is_at.part(name, key, 0) for name, key in places)
    shortened = shorten(reads, count_max)
    assert len(shortened) <= max(count_max, 1)
    assert all(is_stale([NEW], shortened, name, key) for name, key in places)
    assert is_stale([NEW], shortened, b"map 5", b"unread") == (count_max < 15)
    assert is_stale([NEW], shortened, b"map 1", b"unread") == (count_max < 5)
