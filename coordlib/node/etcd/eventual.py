"""
Keeps the eventual maps in etcd, so that they outlive all members. Sans-I/O.

Members still exchange their changes by `Gossip`. The leader adds those of its replica to an `Archive`. Each new member, and
each new leader, first merges the archive into its replica.
"""

from __future__ import annotations

from collections.abc import Iterator
from typing import Final

from coordlib import cbor
from coordlib.eventual.clock import milliseconds_of
from coordlib.eventual.log import Place
from coordlib.eventual.strategies import STRATEGIES
from coordlib.node.etcd.layout import Archive, EtcdGen
from coordlib.node.etcd.requests import Equals
from coordlib.node.gossip import REPLY_SIZE_BYTES, Gossip

__all__ = ["StoredMaps"]

ADDED_PIECES_MIN: Final = 100
"""The archive is written anew when it has doubled, and has grown by so many pieces."""

_ETCD: Final = Place(1, 1)  # the source of changes from the archive


class StoredMaps:
    """
    Attributes:
        is_loaded: The replica has had everything of the archive once.
        saved: The archive has all changes of the replica up to this number.
    """

    def __init__(self, archive: Archive, gossip: Gossip) -> None:
        self.archive = archive
        self.replica = gossip.replica
        self.is_loaded = False
        self.saved = 0
        self._gossip = gossip
        self._label = b""  # of the archive, when the replica last had all of it
        self._written: tuple[Equals, bytes, int] | None = None  # guard, label and horizon of the last write
        self._count_max = 0
        gossip.saved_elsewhere(0)

    @property
    def is_current(self) -> bool:
        """Whether the archive and the replica have all changes of each other."""
        return self._label == self.archive.label and self.saved == self.replica.log.last

    def load_gen(self) -> EtcdGen[bool]:
        """Returns False if the archive was replaced meanwhile."""
        label, replica = self.archive.label, self.replica
        if label != self._label:
            (horizon_ms,) = self.archive.notes
            if not replica.log.last:
                replica.horizon_ms = max(replica.horizon_ms, horizon_ms)
            if not (yield from self.archive.read_gen(lambda block: self._merge(block, horizon_ms))):
                return False
        self._label, self.is_loaded = label, True
        return True

    def _merge(self, block: bytes, horizon_ms: int) -> None:
        replica, rows = self.replica, cbor.decode(block)
        if horizon_ms < replica.horizon_ms:
            # The replica may have forgotten that older keys were deleted.
            rows = [
                (id, key, state)
                for id, key, state in rows
                if id[0] in STRATEGIES
                and milliseconds_of(STRATEGIES[id[0]].time(state)) >= replica.horizon_ms
            ]
        replica.merge(rows, _ETCD)
        replica.has_news = True

    def save_gen(self, guard: Equals) -> EtcdGen[bool]:
        """Returns False if the guard or the archive has changed."""
        archive = self.archive
        if not (yield from self.load_gen()) or self._label != archive.label:
            return False
        last, horizon_ms = self.replica.log.last, self.replica.horizon_ms
        is_added = self._written == (guard, archive.label, horizon_ms) and archive.count < self._count_max
        blocks = self._blocks(self.saved if is_added else 0)
        if not (yield from archive.write_gen(guard, blocks, [horizon_ms], is_added=is_added)):
            return False
        if not is_added:
            self._count_max = 2 * archive.count + ADDED_PIECES_MIN
        self.saved, self._label, self._written = last, archive.label, (guard, archive.label, horizon_ms)
        self._gossip.saved_elsewhere(last)
        return True

    def _blocks(self, since: int) -> Iterator[bytes]:
        is_complete = False
        while not is_complete:
            rows, since, is_complete = self.replica.changes(since, REPLY_SIZE_BYTES)
            yield cbor.encode(rows)
