"""Linearizable reads without log entries: the reads that wait for a quorum, and the leader's lease.

A *round* is a number that rises with every broadcast of heartbeats. Members echo the newest round that they
have seen. An echo of round r in this term says: after round r began, I still followed this leader. So a round
may answer the reads that were asked before it began, and no others (etcd #20418: a retry under the same number
lets an old confirmation answer a new read).

What must not live here: quorums, messages. The caller says which round a quorum has echoed.

Source: Thesis §6.4 (ReadIndex), §6.4.1 (leases).
"""

from __future__ import annotations

from collections import deque

__all__ = ["ReadLease", "ReadQueue"]


class ReadQueue:
    """Reads from asked to confirmed or failed. Contexts are opaque."""

    def __init__(self) -> None:
        self.waiting: list[object] = []  # no round has begun for them yet
        self.waiting_for_quorum: list[object] = []  # the same, but a lease must not confirm them
        self.is_round_due = False  # one of these two is not empty
        self.rounds: deque[tuple[int, int, list[object]]] = deque()  # number, read index, contexts; ascending
        self.confirmed: list[tuple[object, int]] = []
        self.failed: list[object] = []
        self.pending_count = 0

    def ask(self, context: object, *, by_quorum: bool) -> None:
        (self.waiting_for_quorum if by_quorum else self.waiting).append(context)
        self.is_round_due = True
        self.pending_count += 1

    def _take_waiting(self) -> list[object]:
        waiting = self.waiting + self.waiting_for_quorum
        self.waiting, self.waiting_for_quorum = [], []
        self.is_round_due = False
        return waiting

    def begin(self, round_number: int, index: int) -> None:
        """Let this round answer all waiting reads, with the commit index of its beginning."""
        self.rounds.append((round_number, index, self._take_waiting()))

    def confirm(self, round_number: int) -> None:
        """Note that a quorum has echoed `round_number`: it and all older rounds are confirmed."""
        rounds = self.rounds
        while rounds and rounds[0][0] <= round_number:
            _, index, contexts = rounds.popleft()
            self.confirmed.extend([(context, index) for context in contexts])
            self.pending_count -= len(contexts)

    def confirm_by_lease(self, index: int) -> None:
        """Confirm the waiting reads at once, except those that asked for a quorum."""
        self.confirmed.extend([(context, index) for context in self.waiting])
        self.pending_count -= len(self.waiting)
        self.waiting = []
        self.is_round_due = bool(self.waiting_for_quorum)

    def fail_all(self) -> None:
        """Leadership is lost, so no pending read can be confirmed. Confirmed reads stay confirmed."""
        for _, _, contexts in self.rounds:
            self.failed.extend(contexts)
        self.rounds.clear()
        self.failed.extend(self._take_waiting())
        self.pending_count = 0


class ReadLease:
    """
    Until when a quorum has promised this leader not to vote for another. Each term has a new one.

    It runs from the *beginning* of a round, on the leader's clock. The members' promise runs from when they
    heard of the round, which is later.
    """

    ROUNDS_MAX = 4096  # kept without an echo; forgetting the oldest only shortens the lease

    def __init__(self, ticks: int) -> None:
        self.ticks = ticks
        # Set once another node was told to campaign. That message may arrive at any time in this term, and
        # voters do not wait for the leader's silence in such a campaign.
        self.is_void = False
        self._begun: deque[tuple[int, int]] = deque(maxlen=self.ROUNDS_MAX)  # (round, tick of its beginning)

    def begin(self, round_number: int, now: int) -> None:
        self._begun.append((round_number, now))

    def is_valid(self, round_echoed: int, now: int) -> bool:
        """Whether the promise made with the newest round that a quorum echoed still holds at `now`."""
        begun = self._begun
        while len(begun) > 1 and begun[1][0] <= round_echoed:
            begun.popleft()
        if self.is_void or not begun or begun[0][0] > round_echoed:
            return False
        return now < begun[0][1] + self.ticks
