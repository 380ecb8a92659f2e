"""
Stores the eventual maps in etcd, so that they survive the loss of all members. This module performs no I/O.

The members exchange the changes to their replicas directly, by gossip. A replica numbers its changes in order, and
`replica.log.last` is the latest *change number*.

In addition, the leader's `EtcdLog` saves its replica to an `Archive` in etcd. Every new member, and every new leader,
first merges the archive into its own replica.

A deletion must be remembered for days, so that a stale copy of the key cannot bring the key back. The horizon and the
checkpoints show which deletions have become old enough to forget (see `gossip.horizon`). A member may live for only
minutes, so the archive carries the horizon and the checkpoints from one member to the next.

Invariant: no replica has a higher horizon than the archive. Otherwise, if all members were replaced, the new members
would start with a lower horizon than a client that is still running. That client would then refuse all their changes,
because a replica accepts none from a peer with a lower horizon.
"""

from __future__ import annotations

from collections.abc import Generator, Iterable, Iterator
from functools import partial
from typing import Final, NamedTuple

from coordlib import cbor
from coordlib.eventual.log import Place
from coordlib.eventual.replica import PeerStates
from coordlib.node.etcd_log.layout import Archive, EtcdGen
from coordlib.node.etcd_log.requests import Compare
from coordlib.node.gossip.exchange import REPLY_SIZE_BYTES
from coordlib.node.gossip.member import MemberGossip
from coordlib.wire.layout import INT_MAX

__all__ = ["StoredMaps", "rows_of"]

ADDED_PIECES_MIN: Final = 100
"""An archive that was written with n pieces is rewritten once appends have grown it to 2 * n + this many pieces."""

# `replica.merge` needs the peer that the changes came from, to avoid sending them back. This made-up peer is etcd.
_ETCD: Final = Place(run=1, number=1)


def rows_of(block: bytes) -> list[list[bytes]]:
    """Return the [map, key, state] rows in a block of the archive, or an empty list if the block is a checkpoint."""
    content = cbor.decode(block)
    return content if isinstance(content, list) else []


class _Write(NamedTuple):
    """A write to the archive. The next write can be an append only if all these fields are still the same."""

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
        gossip.expect_maps_from_etcd()

    @property
    def is_current(self) -> bool:
        """True if there is nothing to load from the archive or to save to it."""
        replica = self.replica
        if self._merged_label != self.archive.label:
            return False  # the archive has changes to load
        if self.saved != replica.log.last:
            return False  # the replica has changes to save
        if self._gossip.wanted_horizon_ms > replica.horizon_ms:
            return False  # a higher horizon is due, and must be saved before the replica may adopt it
        if not self.saved or self._last_write is None:
            return True  # this member has saved no changes, so it has no checkpoints to save either
        return self._last_write.checkpoints == self._gossip.horizon.checkpoints

    def load_gen(self) -> EtcdGen[bool]:
        """Merge the archive into the replica. Return False if the archive was replaced while it was being read."""
        label = self.archive.label
        replica = self.replica
        # `save_gen` stores the archive's horizon in the label's `notes`, which are empty if there is no archive yet.
        (horizon_ms,) = self.archive.notes or [0]

        # A replica that is behind the archive's horizon may have writes whose deletion the archive has forgotten.
        is_resync = horizon_ms > replica.horizon_ms
        if label != self._merged_label or is_resync:
            checkpoints: list[tuple[int, int]] = []
            states: PeerStates = {}
            merge_block = partial(self._merge_block, checkpoints=checkpoints, states=states if is_resync else None)
            is_complete = yield from self.archive.read_gen(merge_block)
            if not is_complete:
                return False
            if is_resync:
                self._gossip.horizon.finish_resync(states, horizon_ms)
            if not self.is_loaded:
                self._gossip.horizon.inherit(checkpoints)
            self._gossip.reschedule()  # makes gossip recompute when its next work is due
        self._merged_label = label
        if not self.is_loaded:
            self.is_loaded = True
            self._gossip.loaded_from_etcd()
        return True

    def _merge_block(self, block: bytes, *, checkpoints: list[tuple[int, int]], states: PeerStates | None) -> None:
        """Merge a block of rows into the replica or, if the block is a checkpoint, append it to `checkpoints`."""
        content = cbor.decode(block)
        if isinstance(content, int):  # the time of a checkpoint, which covers everything merged so far
            checkpoints.append((content, self.replica.log.last))
        else:
            self.replica.merge(content, _ETCD, peer_states=states)
            # Make gossip pass the merged changes on to the peers.
            self.replica.has_news = True
            self._gossip.reschedule()

    def save_gen(self, guard: Compare) -> EtcdGen[bool]:
        """
        Write the replica's unsaved changes to the archive in etcd.

        Return False if the condition `guard` no longer holds, or if another member has changed the archive.
        """
        archive = self.archive
        replica = self.replica
        gossip = self._gossip
        # Merge first what an earlier leader has saved, because this write may replace the whole archive.
        is_merged = yield from self.load_gen()
        if not is_merged or self._merged_label != archive.label:
            return False

        last_change = replica.log.last
        checkpoints = gossip.horizon.checkpoints
        horizon_ms = max(replica.horizon_ms, gossip.wanted_horizon_ms)
        # Append only if this leader made the last write, and the horizon and the checkpoints are still the same.
        # Otherwise, or if the archive has grown too long, rewrite it, which also drops the outdated states.
        continues_last_write = self._last_write == _Write(guard, archive.label, horizon_ms, checkpoints)
        is_append = continues_last_write and archive.count < self._pieces_max
        if is_append:
            blocks = self._blocks(since=self.saved, checkpoints=())
        else:
            blocks = self._blocks(since=0, checkpoints=checkpoints)
        is_written = yield from archive.write_gen(guard, blocks, notes=[horizon_ms], is_append=is_append)
        if not is_written:
            return False

        if not is_append:
            self._pieces_max = 2 * archive.count + ADDED_PIECES_MIN
        self.saved = last_change
        self._merged_label = archive.label
        self._last_write = _Write(guard, archive.label, horizon_ms, checkpoints)
        replica.horizon_ms = max(replica.horizon_ms, horizon_ms)
        gossip.saved_in_etcd(last_change)
        return True

    def _blocks(self, since: int, checkpoints: Iterable[tuple[int, int]]) -> Iterator[bytes]:
        """
        Encode the replica's changes after change number `since`, and its `checkpoints`, as blocks for the archive.

        A block is either a list of [map, key, state] rows, or the time of a checkpoint that covers all earlier blocks.
        This format is stored in etcd, so it must not change.
        """
        encoded_up_to = since
        for time_ms, last_covered_change in checkpoints:
            encoded_up_to = yield from self._row_blocks(encoded_up_to, last_covered_change)
            yield cbor.encode(time_ms)
        yield from self._row_blocks(encoded_up_to, INT_MAX)  # all the remaining changes

    def _row_blocks(self, since: int, end: int) -> Generator[bytes, None, int]:
        """Yield blocks with the changes after number `since`, up to and including `end`. Return the number reached."""
        reached = since
        is_exhausted = False
        while reached < end and not is_exhausted:
            rows, read_up_to, is_exhausted = self.replica.unsaved(reached, REPLY_SIZE_BYTES)
            reached = min(read_up_to, end)
            yield cbor.encode([(map_id, key, state) for map_id, key, number, state in rows if number <= end])
        return reached
