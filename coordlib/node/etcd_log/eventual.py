"""
Stores the eventual maps in etcd, so that they survive the loss of all members. This module performs no I/O.

Each member has its own copy of the maps, called its *replica*, and the members exchange their changes directly, by
gossip. In addition, the leader's `EtcdLog` saves its replica to an `Archive`, which is a list of blocks in etcd. The
archive's *label* is a single value that changes with every write. Every new member, and every new leader, first merges
the archive into its own replica.

A deletion must be remembered for days, so that a stale copy of the key cannot bring the key back. The *horizon* is the
time before which deletions may have been forgotten. A *checkpoint* records which changes existed at a certain time, and
so shows which deletions have become old enough. A member may live for only minutes, so the archive carries the horizon
and the checkpoints from one member to the next.

Invariant: no replica has a higher horizon than the archive. A replica refuses changes from a peer with a lower horizon,
so a client that outlives all the members would otherwise refuse those of their replacements.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from typing import Final, NamedTuple

from coordlib import cbor
from coordlib.eventual.log import Place
from coordlib.node.etcd_log.layout import Archive, EtcdGen
from coordlib.node.etcd_log.requests import Compare
from coordlib.node.gossip.exchange import REPLY_SIZE_BYTES
from coordlib.node.gossip.member import MemberGossip
from coordlib.wire.layout import INT_MAX

__all__ = ["StoredMaps", "rows_of"]

ADDED_PIECES_MIN: Final = 100
"""The archive is rewritten from scratch once it has grown to twice its size plus this number of pieces."""

# A replica records the place in a peer's changes from which each change came. This made-up place stands for etcd.
_ETCD: Final = Place(1, 1)


def rows_of(block: bytes) -> list[list[bytes]]:
    """Return the [map, key, state] rows in a block of the archive, or an empty list if the block is a checkpoint."""
    content = cbor.decode(block)
    return content if isinstance(content, list) else []


class _Write(NamedTuple):
    """The circumstances of a write to the archive. While they stay the same, further changes can be appended."""

    guard: Compare  # the condition that this member is the leader, which differs for each term
    label: bytes  # the archive's label after the write
    horizon_ms: int
    checkpoints: tuple[tuple[int, int], ...]


class StoredMaps:
    """
    Keeps a member's replica of the eventual maps in sync with their archive in etcd.

    Attributes:
        is_loaded: True once the whole archive has been merged into the replica.
        saved: The number of the replica's last change that has been saved to the archive.
    """

    def __init__(self, archive: Archive, gossip: MemberGossip) -> None:
        self.archive = archive
        self.replica = gossip.replica
        self.is_loaded = False
        self.saved = 0
        self._gossip = gossip
        self._merged_label = b""  # the archive's label when the replica last contained all of it
        self._last_write: _Write | None = None
        self._pieces_max = 0  # the number of pieces at which the archive is rewritten
        gossip.saved_in_etcd(0)  # nothing is saved yet, but `gossip` must know that it saves to etcd

    @property
    def is_current(self) -> bool:
        """True if there is nothing to load from the archive or to save to it."""
        replica = self.replica
        if self._merged_label != self.archive.label or self.saved != replica.log.last:
            return False
        if self._gossip.wanted_horizon_ms > replica.horizon_ms:
            return False  # the new horizon must be saved before the replica may adopt it
        if not self.saved or self._last_write is None:
            return True  # no changes were saved, so no checkpoints are needed
        return self._last_write.checkpoints == self._gossip.horizon.checkpoints

    def load_gen(self) -> EtcdGen[bool]:
        """Merge the archive into the replica. Return False if the archive was replaced while it was being read."""
        label = self.archive.label
        replica = self.replica
        last_before_load = self.replica.log.last
        (horizon_ms,) = self.archive.notes or [0]  # the label's only note; 0 if there is no archive yet
        if not last_before_load:  # an empty replica has missed no deletions
            replica.horizon_ms = max(replica.horizon_ms, horizon_ms)
        # A replica that is behind the archive's horizon may have keys whose deletion the archive has forgotten. To find
        # them, a full reload gives every key in the archive a new change number, even if the key is unchanged.
        is_full_reload = horizon_ms > replica.horizon_ms
        checkpoints: list[tuple[int, int]] = []

        def merge_block(block: bytes) -> None:
            content = cbor.decode(block)
            if isinstance(content, int):  # the time of a checkpoint, which covers everything merged so far
                checkpoints.append((content, replica.log.last))
            else:
                replica.merge(content, _ETCD, is_resync=is_full_reload)
                replica.has_news = True
                self._gossip.reschedule()

        if label != self._merged_label or is_full_reload:
            is_complete = yield from self.archive.read_gen(merge_block)
            if not is_complete:
                return False
            if is_full_reload:
                # Delete the keys that the archive did not contain and that were written before its horizon.
                replica.sweep(last_before_load, horizon_ms)
                replica.horizon_ms = max(replica.horizon_ms, horizon_ms)
            if not self.is_loaded:
                self._gossip.horizon.inherit(checkpoints)
            self._gossip.reschedule()
        self._merged_label = label
        self.is_loaded = True
        return True

    def save_gen(self, guard: Compare) -> EtcdGen[bool]:
        """
        Write the replica's unsaved changes to the archive in etcd.

        Return False if the condition `guard` no longer holds, or if another member has changed the archive.
        """
        archive = self.archive
        replica = self.replica
        gossip = self._gossip
        # Merge first what an earlier leader has saved, because this write may replace the whole archive.
        is_loaded = yield from self.load_gen()
        if not is_loaded or self._merged_label != archive.label:
            return False
        last = replica.log.last
        checkpoints = gossip.horizon.checkpoints
        horizon_ms = max(replica.horizon_ms, gossip.wanted_horizon_ms)
        # Append only if this leader made the last write, and the horizon and the checkpoints are still the same.
        # Otherwise, or if the archive has grown too long, rewrite it, which also drops the outdated states.
        is_unchanged = self._last_write == _Write(guard, archive.label, horizon_ms, checkpoints)
        is_append = is_unchanged and archive.count < self._pieces_max
        if is_append:
            blocks = self._blocks(since=self.saved, checkpoints=())
        else:
            blocks = self._blocks(since=0, checkpoints=checkpoints)
        is_written = yield from archive.write_gen(guard, blocks, notes=[horizon_ms], is_append=is_append)
        if not is_written:
            return False
        if not is_append:
            self._pieces_max = 2 * archive.count + ADDED_PIECES_MIN
        self.saved = last
        self._merged_label = archive.label
        self._last_write = _Write(guard, archive.label, horizon_ms, checkpoints)
        replica.horizon_ms = max(replica.horizon_ms, horizon_ms)
        gossip.saved_in_etcd(last)
        return True

    def _blocks(self, since: int, checkpoints: Iterable[tuple[int, int]]) -> Iterator[bytes]:
        """
        Encode the replica's changes after change number `since`, and its `checkpoints`, as blocks for the archive.

        A block is either a list of [map, key, state] rows, or the time of a checkpoint that covers all earlier blocks.
        This format is stored in etcd, so it must not change.
        """
        # A checkpoint is a time and the last change that it covers. For each checkpoint, yield those changes and then
        # the time. A final pair without a time yields the changes after the last checkpoint.
        for time_ms, end in (*checkpoints, (None, INT_MAX)):
            is_complete = False
            while since < end and not is_complete:
                rows, up_to, is_complete = self.replica.unsaved(since, REPLY_SIZE_BYTES)
                since = min(up_to, end)
                yield cbor.encode([(map_id, key, state) for map_id, key, number, state in rows if number <= end])
            if time_ms is not None:
                yield cbor.encode(time_ms)
