"""
Decides when a replica of the eventual maps may forget that a key was deleted. Each node's `Gossip` owns a `Horizon`.

A replica remembers a deletion for `eventual_memory_ms`, which is a few days. A replica that was away for longer may
still have the key, and must not bring it back. A *checkpoint* is a time, together with the number of the replica's last
change that a majority had by then.

The horizon advances in two ways:

* A member raises its horizon to the time of a checkpoint that is older than `eventual_memory_ms`. It then forgets the
  deletions that the checkpoint covers, except those whose own timestamps are not before the horizon.
* A replica adopts a member's higher horizon if it has been in sync since that time, because it has then received all of
  the forgotten deletions. Otherwise it resyncs: it reads everything the member has, and then deletes each value,
  element or tally that is older than the horizon and that the member does not have.

Invariant: a replica only accepts changes from a peer that has received every deletion that the replica has forgotten.
Any other peer could bring a deleted key back. Two kinds of peer qualify:

* A peer whose horizon is at least as high as the replica's.
* A member that has been in sync since the replica's horizon. This matters if a member passes a new horizon to a client
  and then dies. All the remaining members have a lower horizon than the client, which must still be able to use them.

It follows that a write whose deletion was forgotten never returns to a replica that has passed the horizon, provided
that no replica claims too much. A stale replica therefore keeps its old horizon, and the old time at which it was in
sync, until its resync is complete, whichever other peers it reads in the meantime. A new member counts as stale.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable
from typing import Final

from coordlib.eventual.replica import PeerStates, Replica

__all__ = ["Horizon"]

CHECKPOINTS: Final = 8
"""The number of checkpoints taken during the time for which deletions are remembered."""

ABSENCE_DIVISOR: Final = 64
"""A replica counts as cut off once it has been out of sync for this fraction of that time, which is about an hour."""

FIRST_CHECKPOINT_MS: Final = 5000
"""The delay of the first checkpoint after `Horizon.inherit`. A new member is in sync by then."""


class Horizon:
    """
    Decides when a replica of the eventual maps may discard its records of deleted keys.

    To do so, it tracks when the replica was last in sync with a majority of the members, and which of the replica's
    changes a majority has received.

    The owner calls `add_checkpoint` whenever it is due. A member then asks `propose` for a new horizon. Once
    `Replica.horizon_ms` has been raised, `release_checkpoints` works out which deletions have become old enough, and
    `forget` discards them in batches.

    Times are on the replica's wall clock, except for `monotonic_ms` and `next_checkpoint_ms`.

    Args:
        memory_ms: How long deletions are remembered.
        quorum: Returns the number of replicas, including this one, that count as a majority.

    Attributes:
        checkpoints: Pairs of a time and the number of the last change that a majority had at that time, oldest first.
            Once `Replica.horizon_ms` passes a checkpoint, the deletions up to its change can be forgotten.
        next_checkpoint_ms: When `add_checkpoint` is due, on the node's monotonic clock.
        is_forgetting: True while `forget` may have more to do.
    """

    def __init__(self, replica: Replica, memory_ms: int, quorum: Callable[[], int]) -> None:
        self.checkpoints: tuple[tuple[int, int], ...] = ()
        self.next_checkpoint_ms = 0
        self.is_forgetting = False
        self._replica = replica
        self._memory_ms = memory_ms
        self._interval_ms = memory_ms // CHECKPOINTS
        self._absence_ms = memory_ms // ABSENCE_DIVISOR
        self._quorum = quorum
        self._caught_up_ms: dict[str, int] = {}  # by member: the latest time up to which we have all of its changes
        self._synced_ms = 0  # a time at which this replica is known to have been in sync
        self._forget_up_to_change = 0  # deletions up to this change number may be forgotten

    def note_caught_up(self, member: str, time_ms: int) -> None:
        """Record that this replica has every change that `member` had at `time_ms`."""
        self._caught_up_ms[member] = time_ms

    @property
    def caught_up_members(self) -> Iterable[str]:
        return self._caught_up_ms.keys()

    def note_synced(self, time_ms: int) -> None:
        """Record that this replica has every change that a majority had at `time_ms`."""
        if time_ms > self._synced_ms:
            self._synced_ms = time_ms
            self._replica.absent_from_ms = time_ms + self._absence_ms

    def finish_resync(self, peer_states: PeerStates, horizon_ms: int) -> None:
        """Delete the old writes that are not among all the states of a peer, and adopt that peer's horizon."""
        replica = self._replica
        replica.sweep(peer_states, horizon_ms, self._absence_ms)
        replica.horizon_ms = max(replica.horizon_ms, horizon_ms)

    def remove_member(self, member: str) -> None:
        self._caught_up_ms.pop(member, None)

    def synced_ms(self) -> int:
        """Return the latest time at which this replica is known to have been in sync with a majority of the members."""
        now_ms = self._replica.clock.now_ms()
        return max(self._synced_ms, self._reached_by_quorum(self._caught_up_ms.values(), own=now_ms))

    def has_deletions_before(self, horizon_ms: int, now_ms: int) -> bool:
        """Return True if this replica has received all deletions made before `horizon_ms`, allowing for clock skew."""
        # For a safety margin, the replica must have been in sync at least halfway from the horizon to the present.
        return self.synced_ms() > (horizon_ms + now_ms) // 2

    def shift_clock(self, error_ms: int) -> None:
        """
        Shift the replica's clock by `error_ms`.

        A large shift also discards the checkpoints, because their timestamps are no longer meaningful.
        """
        self._replica.clock.shift(error_ms)
        if abs(error_ms) > self._interval_ms:
            self.checkpoints = ()

    def add_checkpoint(self, monotonic_ms: int, acknowledged: Iterable[int]) -> bool:
        """
        Record the current time together with the last local change that a majority of the members has received.

        `acknowledged` holds the number of the last change that each of the other members has acknowledged.

        Returns:
            False if nothing was recorded because the clock has been set back to before the horizon. Such a checkpoint
            would be released at once, so that new deletions would be forgotten too early.
        """
        self.next_checkpoint_ms = monotonic_ms + self._interval_ms
        replica = self._replica
        now_ms = replica.clock.now_ms()
        if now_ms <= replica.horizon_ms:
            return False
        number = self._reached_by_quorum(acknowledged, own=replica.log.last)
        self.checkpoints = (*self.checkpoints, (now_ms, number))
        return True

    def inherit(self, checkpoints: Iterable[tuple[int, int]]) -> None:
        """
        Load the checkpoints that earlier members saved in etcd.

        The next checkpoint is scheduled early, because this member may not run for a full checkpoint interval.
        """
        clock = self._replica.clock
        # Each short-lived member adds a checkpoint, so keep only the newest one of each interval.
        one_per_interval = {time // self._interval_ms: (time, number) for time, number in checkpoints}
        self.checkpoints = tuple(one_per_interval.values())
        self.next_checkpoint_ms = clock.monotonic(clock.now_ms()) + min(self._interval_ms, FIRST_CHECKPOINT_MS)

    def propose(self) -> int | None:
        """
        Return a time before which deletions may now be forgotten, or None if there is no such time.

        This is the time of the newest checkpoint that is older than the retention period for deletions, provided that
        this replica has received all deletions before it.
        """
        now_ms = self._replica.clock.now_ms()
        old_times = [time_ms for time_ms, _ in self.checkpoints if time_ms <= now_ms - self._memory_ms]
        if old_times and self.has_deletions_before(old_times[-1], now_ms):
            return old_times[-1]
        return None

    def release_checkpoints(self) -> None:
        """Remove the checkpoints up to `Replica.horizon_ms`, and let `forget` discard the deletions that they cover."""
        while self.checkpoints:
            time_ms, number = self.checkpoints[0]
            if time_ms > self._replica.horizon_ms:
                break
            self._forget_up_to_change = max(self._forget_up_to_change, number)
            self.checkpoints = self.checkpoints[1:]
            self.is_forgetting = True

    def forget(self) -> list[tuple[bytes, bytes]]:
        """Discard one batch of old deletion records, and return the map and key of each."""
        forgotten = self._replica.forget(self._forget_up_to_change)
        if not forgotten:
            # All the old deletions are gone, so reset the limit. An expiry is filed under the latest change number
            # instead of a new one. On an idle replica, a key that expires later would otherwise count as long deleted.
            self._forget_up_to_change = 0
        forgotten += self._replica.forget_expired()
        self.is_forgetting = bool(forgotten)
        return forgotten

    def _reached_by_quorum(self, others: Iterable[int], *, own: int) -> int:
        """
        Return the highest value that a majority of the replicas has reached, given the values of the `others`.

        This replica always counts towards the majority. If it forms a majority alone, the result is `own`. If too few
        `others` are known to form a majority, the result is 0.
        """
        needed = self._quorum() - 1  # the number of other replicas in a majority
        if not needed:
            return own
        ranked = sorted(others, reverse=True)
        return ranked[needed - 1] if len(ranked) >= needed else 0
