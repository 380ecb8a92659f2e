"""
Keeps the eventual maps in etcd, so that they outlive all members. Sans-I/O.

Members still exchange their changes by gossip. The leader adds those of its replica to an `Archive`. Each new member, and
each new leader, first merges the archive into its replica.

Members may live for minutes, and deletions are remembered for days. So the archive also passes on the checkpoints of `Horizon`.

Invariant: no replica has a higher horizon than the archive. Otherwise a client that outlives all members would refuse the
changes of the new ones.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from typing import Final

from coordlib import cbor
from coordlib.eventual.log import Place
from coordlib.node.etcd.layout import Archive, EtcdGen
from coordlib.node.etcd.requests import Compare
from coordlib.node.gossip.exchange import REPLY_SIZE_BYTES
from coordlib.node.gossip.member import MemberGossip
from coordlib.wire.layout import INT_MAX

__all__ = ["StoredMaps", "rows_of"]

ADDED_PIECES_MIN: Final = 100
"""The archive is written anew when it has doubled, and has grown by so many pieces."""

_ETCD: Final = Place(1, 1)  # the source of changes from the archive


def rows_of(block: bytes) -> list[list[bytes]]:
    """Map, key and state of each change in a block of the archive."""
    content = cbor.decode(block)
    return content if isinstance(content, list) else []


class StoredMaps:
    """
    Attributes:
        is_loaded: The replica has had everything of the archive once.
        saved: The archive has all changes of the replica up to this number.
    """

    def __init__(self, archive: Archive, gossip: MemberGossip) -> None:
        self.archive = archive
        self.replica = gossip.replica
        self.is_loaded = False
        self.saved = 0
        self._gossip = gossip
        self._label = b""  # of the archive, when the replica last had all of it
        self._written: tuple[object, ...] = ()  # guard, label, horizon and checkpoints of the last write
        self._count_max = 0
        gossip.saved_in_etcd(0)

    @property
    def is_current(self) -> bool:
        """Whether there is nothing to load or to save."""
        replica = self.replica
        return (
            self._label == self.archive.label
            and self.saved == replica.log.last
            and self._gossip.wanted_horizon_ms <= replica.horizon_ms
            and (not self.saved or self._written[-1] == self._gossip.horizon.checkpoints)
        )

    def load_gen(self) -> EtcdGen[bool]:
        """Returns False if the archive was replaced meanwhile."""
        label, replica, last = self.archive.label, self.replica, self.replica.log.last
        (horizon_ms,) = self.archive.notes or [0]
        if not last:
            replica.horizon_ms = max(replica.horizon_ms, horizon_ms)
        starts_anew = horizon_ms > replica.horizon_ms
        checkpoints: list[tuple[int, int]] = []

        def take(block: bytes) -> None:
            content = cbor.decode(block)
            if isinstance(content, int):
                checkpoints.append((content, replica.log.last))
            else:
                replica.merge(content, _ETCD, is_everything=starts_anew)
                replica.has_news = True
                self._gossip.reschedule()

        if label != self._label or starts_anew:
            if not (yield from self.archive.read_gen(take)):
                return False
            if starts_anew:
                replica.sweep(last, horizon_ms)
                replica.horizon_ms = max(replica.horizon_ms, horizon_ms)
            if not self.is_loaded:
                self._gossip.horizon.inherit(checkpoints)
            self._gossip.reschedule()
        self._label, self.is_loaded = label, True
        return True

    def save_gen(self, guard: Compare) -> EtcdGen[bool]:
        """Returns False if the guard or the archive has changed."""
        archive, replica, gossip = self.archive, self.replica, self._gossip
        if not (yield from self.load_gen()) or self._label != archive.label:
            return False
        last, checkpoints = replica.log.last, gossip.horizon.checkpoints
        horizon_ms = max(replica.horizon_ms, gossip.wanted_horizon_ms)
        is_added = (
            self._written == (guard, archive.label, horizon_ms, checkpoints)
            and archive.count < self._count_max
        )
        blocks = self._blocks(self.saved, ()) if is_added else self._blocks(0, checkpoints)
        if not (yield from archive.write_gen(guard, blocks, [horizon_ms], is_added=is_added)):
            return False
        if not is_added:
            self._count_max = 2 * archive.count + ADDED_PIECES_MIN
        self.saved, self._label = last, archive.label
        self._written = (guard, archive.label, horizon_ms, checkpoints)
        replica.horizon_ms = max(replica.horizon_ms, horizon_ms)
        gossip.saved_in_etcd(last)
        return True

    def _blocks(self, since: int, checkpoints: Iterable[tuple[int, int]]) -> Iterator[bytes]:
        """Disk: a block is a list of [map, key, state], or the time of a checkpoint that covers all blocks before it."""
        for time_ms, end in (*checkpoints, (None, INT_MAX)):
            is_complete = False
            while since < end and not is_complete:
                rows, up_to, is_complete = self.replica.unsaved(since, REPLY_SIZE_BYTES)
                since = min(up_to, end)
                yield cbor.encode([(id, key, state) for id, key, number, state in rows if number <= end])
            if time_ms is not None:
                yield cbor.encode(time_ms)
