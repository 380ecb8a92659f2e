"""
Linearizable reads that need no log entry: the queue of reads waiting for a quorum, and the leader's lease.

Before a leader answers a read, it must make sure that no other leader has replaced it. This *confirms* the read, and
gives it a *read index*, which is a commit index that the state machine must reach before the read is answered. There
are two ways to confirm a read. Either a quorum answers a new round of heartbeats, or the leader holds a lease, during
which a quorum has promised not to elect another leader.

The round increases with every broadcast, and members echo the newest round that they have seen. An echo of round r in
the current term proves that the member still followed this leader after round r started. A round may therefore only
confirm reads that were requested before it started. For the same reason, a round's number is never reused, or a late
echo could confirm a newer read (etcd #20418).

Quorums and messages do not belong in this module. `LeaderState` reports which round a quorum has echoed.

Source: Thesis §6.4 (ReadIndex), §6.4.1 (leases).
"""

from __future__ import annotations

from collections import deque

__all__ = ["ReadLease", "ReadQueue"]


class ReadQueue:
    """
    A queue that tracks each linearizable read until it is confirmed or fails.

    A read is identified by its *context*, which is any object that the caller chooses. It moves from one of the two
    waiting lists to `rounds`, and then to `confirmed` or `failed`, from which `RawNode.ready` collects it. A read that
    the lease confirms skips `rounds`.
    """

    def __init__(self) -> None:
        self.waiting: list[object] = []  # the reads for which no round has begun yet
        self.waiting_for_quorum: list[object] = []  # like `waiting`, but the lease must not confirm these reads
        self.is_round_due = False  # at least one of these two lists is not empty
        # The unconfirmed rounds, oldest first, as (round number, read index, contexts).
        self.rounds: deque[tuple[int, int, list[object]]] = deque()
        self.confirmed: list[tuple[object, int]] = []  # (context, read index)
        self.failed: list[object] = []
        self.pending_count = 0  # the reads that are neither confirmed nor failed

    def ask(self, context: object, *, by_quorum: bool) -> None:
        """Queue a read for the next round. If `by_quorum` is True, a lease cannot confirm it."""
        if by_quorum:
            self.waiting_for_quorum.append(context)
        else:
            self.waiting.append(context)
        self.is_round_due = True
        self.pending_count += 1

    def _take_waiting(self) -> list[object]:
        waiting = self.waiting + self.waiting_for_quorum
        self.waiting = []
        self.waiting_for_quorum = []
        self.is_round_due = False
        return waiting

    def begin(self, round_number: int, index: int) -> None:
        """Assign all waiting reads to a round of heartbeats. `index` is the commit index at the start of that round."""
        self.rounds.append((round_number, index, self._take_waiting()))

    def confirm(self, round_number: int) -> None:
        """Confirm the reads of all heartbeat rounds up to `round_number`, which a quorum has acknowledged."""
        rounds = self.rounds
        while rounds:
            oldest_round, index, contexts = rounds[0]
            if oldest_round > round_number:
                break
            rounds.popleft()
            self.confirmed.extend([(context, index) for context in contexts])
            self.pending_count -= len(contexts)

    def confirm_by_lease(self, index: int) -> None:
        """Confirm the waiting reads immediately at the read index `index`, except those that require a quorum."""
        self.confirmed.extend([(context, index) for context in self.waiting])
        self.pending_count -= len(self.waiting)
        self.waiting = []
        self.is_round_due = bool(self.waiting_for_quorum)

    def fail_all(self) -> None:
        """
        Fail all pending reads, because leadership has been lost.

        Reads that are already confirmed are not affected.
        """
        for _, _, contexts in self.rounds:
            self.failed.extend(contexts)
        self.rounds.clear()
        self.failed.extend(self._take_waiting())
        self.pending_count = 0


class ReadLease:
    """
    The period during which a quorum has promised not to vote for another leader. Each term has a new lease.

    The lease is measured from the *start* of a heartbeat round on the leader's clock. This is safe because each
    member's promise starts later, when it receives the heartbeat.
    """

    # The number of rounds to remember. Beyond it, the oldest is dropped, which can only shorten the lease.
    ROUNDS_MAX = 4096

    def __init__(self, ticks: int) -> None:
        self.ticks = ticks
        # True once the leader has asked a successor to campaign, which ends the lease for the rest of the term. That
        # request may arrive at any later time, and voters take part in such an election despite their promise.
        self.is_void = False
        # The recent rounds, oldest first, as (round number, tick at which it started).
        self._begun: deque[tuple[int, int]] = deque(maxlen=self.ROUNDS_MAX)

    def begin(self, round_number: int, now: int) -> None:
        self._begun.append((round_number, now))

    def is_valid(self, round_echoed: int, now: int) -> bool:
        """Return True if the lease still holds at `now`, given the newest heartbeat round acknowledged by a quorum."""
        begun = self._begun
        # Drop old rounds until the first is the newest one that a quorum has acknowledged.
        while len(begun) > 1:
            next_round, _ = begun[1]
            if next_round > round_echoed:
                break
            begun.popleft()
        if self.is_void or not begun:
            return False
        round_number, started_at = begun[0]
        return round_number <= round_echoed and now < started_at + self.ticks
