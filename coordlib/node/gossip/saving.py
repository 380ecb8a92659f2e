"""
Tracks which changes to eventual maps a member has saved, and prepares batches for the driver to write to disk.

The member's replica numbers its changes in order, and keeps only the latest change of each key. `MemberGossip` owns the
`SaveProgress`. When `deadline` arrives, it calls `begin` for a batch, and it calls `finish` once that batch has been
written. A large backlog takes several batches, all but the last of them *partial*.

A replica remembers a deleted key for a few days, and then forgets the deletion (see `horizon`). The next batch then
removes that key from the disk too.

Each batch is saved together with *notes*, from which the member resumes its exchange with its peers after a restart.
They are encoded as ``[runs, peer notes]``:

* `runs` lists the last saved change of this run and of earlier ones, so that a peer that was reading an earlier run
  need not start from the beginning.
* The peer notes are an encoded `_PeerNotes`, or empty. Above all they hold the cursors for the other members.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import Final, NamedTuple

from coordlib import cbor
from coordlib.eventual.log import Place
from coordlib.eventual.replica import NumberedState, Replica
from coordlib.node.actions import SaveStates
from coordlib.node.gossip.horizon import Horizon
from coordlib.node.timers import NEVER

__all__ = ["SAVE_MS", "SaveProgress", "SavedMaps"]

SAVE_MS: Final = 200
"""The interval between two saves, unless a peer is waiting for its changes to be saved."""

SAVE_AGAIN_MS: Final = 5000
"""The delay after a failed save."""

SAVE_SIZE_BYTES: Final = 1 << 20
"""The size of one batch."""

PAST_RUNS_MAX: Final = 16
"""The number of earlier runs of a member whose last saved change is remembered, so that peers can resume from there."""


class SavedMaps(NamedTuple):
    """The eventual maps as they were read from the disk. See `SaveStates`."""

    states: Sequence[NumberedState]
    notes: bytes  # empty if nothing was ever saved

    @staticmethod
    def first_notes() -> bytes:
        """Return the initial notes to store with eventual maps that were restored from a backup."""
        return cbor.encode([[], b""])


class _PeerNotes(NamedTuple):
    """What a member knows about its peers. This is stored on disk, so the order of the fields must not change."""

    horizon_ms: int  # the time before which deletions may have been forgotten
    synced_ms: int  # the latest time up to which this member has every change that a majority had
    cursors: Sequence[tuple[str, int, int]]  # a member's name, then the run and number of our cursor in its changes
    checkpoints: Sequence[tuple[int, int]]  # a time, and the last of our changes that a majority had by then


class SaveProgress:
    """
    Tracks how much of a member's replica has been saved, and when the next save is due.

    Attributes:
        up_to: The number of the last change that has been saved.
        past_runs: The last saved change of each earlier run of the process, newest first.
    """

    def __init__(self, replica: Replica, horizon: Horizon, *, has_disk: bool) -> None:
        self.up_to = 0
        self.past_runs: list[Place] = []
        self._replica = replica
        self._horizon = horizon
        self._has_disk = has_disk
        self._partial_up_to = 0  # the last change in the latest partial batch
        self._peer_notes = b""  # the encoded `_PeerNotes`, as of the last batch that was not partial
        self._are_notes_stale = False
        self._forgotten: list[tuple[bytes, bytes]] = []  # the (map, key) of forgotten deletions still on disk
        self._is_saving = False
        self._next_save_ms = 0
        self._retry_ms = 0  # after a failed save, even an urgent one waits until this time

    def restore(self, saved: SavedMaps) -> dict[str, Place]:
        """
        Load the saved maps and their notes into the replica.

        Return the position from which to resume reading each member's changes.
        """
        runs, self._peer_notes = cbor.decode(saved.notes)
        self.past_runs = [Place(run, number) for run, number in runs]
        self._replica.restore(saved.states, dict(self.past_runs))
        self.up_to = self._replica.log.last
        if not self._peer_notes:
            return {}
        notes = _PeerNotes(*cbor.decode(self._peer_notes))
        self._replica.horizon_ms = notes.horizon_ms
        self._horizon.note_synced(notes.synced_ms)
        # Unsaved changes were lost in the restart, and new changes will reuse their numbers. Cap each checkpoint, or it
        # would claim that a majority already has those new changes.
        self._horizon.checkpoints = tuple((time, min(number, self.up_to)) for time, number in notes.checkpoints)
        return {name: Place(run, number) for name, run, number in notes.cursors}

    @property
    def safe(self) -> int:
        """
        The change number up to which the member may tell its peers that every write is on its disk, or 0 for none.

        After a partial batch, `up_to` would promise too much. If change 1 writes a key and change 90 overwrites it, the
        replica keeps only change 90. A batch that ends at change 50 then saves neither value.
        """
        if self.up_to <= self._partial_up_to:
            return 0
        return self.up_to

    def mark_notes_stale(self) -> None:
        """Record that the notes have changed, so that they are saved even if no key has changed."""
        self._are_notes_stale = True

    def add_forgotten(self, deletions: list[tuple[bytes, bytes]]) -> None:
        """Record that the deletions of these (map, key) pairs were forgotten, so that a later batch removes them."""
        if self._has_disk:
            self._forgotten += deletions

    def deadline(self, *, is_urgent: bool) -> int:
        """
        Return the time at which `begin` should next be called, or NEVER if no save is needed or possible.

        `is_urgent` means that a peer is waiting for the save. The save is then due at once, unless the last one failed
        recently.
        """
        has_unsaved = self._replica.log.last > self.up_to or self._forgotten or self._are_notes_stale
        if not self._has_disk or self._is_saving or not has_unsaved:
            return NEVER
        return self._retry_ms if is_urgent else self._next_save_ms

    def begin(self, cursors: Mapping[str, Place], now: int) -> SaveStates:
        """Return the next batch to write. No other batch is due until `finish` is called."""
        self._is_saving = True
        self._next_save_ms = now + SAVE_MS
        return self.take_batch(cursors, SAVE_SIZE_BYTES)

    def finish(self, batch: SaveStates, is_durable: bool, now: int) -> None:
        """Record that a batch from `begin` was written, or schedule another attempt if the write failed."""
        self._is_saving = False
        if is_durable:
            self.up_to = batch.up_to
        else:
            self._forgotten += batch.gone  # `gone` has the forgotten keys, which the next batch must now remove
            self._retry_ms = now + SAVE_AGAIN_MS
            self._next_save_ms = self._retry_ms

    def take_batch(self, cursors: Mapping[str, Place], size_bytes_max: int) -> SaveStates:
        """Return a batch of up to `size_bytes_max` bytes of unsaved changes, together with the notes."""
        replica = self._replica
        horizon = self._horizon
        states, up_to, is_complete = replica.unsaved(self.up_to, size_bytes_max)
        if is_complete:
            # A partial batch keeps the old cursors. The current ones also cover received changes that are not saved
            # yet, so after a crash this member would never ask its peers for those changes again.
            places = [(name, place.run, place.number) for name, place in cursors.items()]
            self._peer_notes = cbor.encode(
                _PeerNotes(replica.horizon_ms, horizon.synced_ms(), places, horizon.checkpoints)
            )
        else:
            self._partial_up_to = up_to
        runs = [Place(replica.run, up_to), *self.past_runs[: PAST_RUNS_MAX - 1]]
        forgotten, self._forgotten = self._forgotten, []
        self._are_notes_stale = False
        return SaveStates(states, forgotten, cbor.encode([runs, self._peer_notes]), up_to)
