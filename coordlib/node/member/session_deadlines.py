"""
How the leader decides when sessions expire. This module performs no I/O.

The sessions' deadlines are kept only in the leader's memory, so a new leader restarts them.

To prevent frequent elections from keeping a dead session alive, the leader appends a *checkpoint* with the remaining
time of any session that has been silent for half its TTL. If a keep-alive arrives after all, another entry *clears* the
checkpoint before the keep-alive is answered.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import Final, NamedTuple

from coordlib.config.model import Timing, Tuning
from coordlib.errors import NotLeader
from coordlib.machine.machine import Machine
from coordlib.machine.sessions import Sessions
from coordlib.node.member.waiting import WaitingRequest
from coordlib.node.timers import NEVER, Timer
from coordlib.raft.messages import Entry

__all__ = ["SessionDeadlines"]

STALL_MS: Final = 1000
"""A leader that stalls for this time plus half a TTL may have missed keep-alives, so it resets every session's TTL."""

EXPIRE_AGAIN_MS: Final = 50
"""The delay before retrying if the expiry of sessions could not be appended to the log."""

SESSIONS_PER_MS: Final = 32
"""
The number of sessions for which the pause between two expiry scans grows by 1 ms.

Without the pause, a large number of clients that stop responding would keep the leader busy.
"""

_FULL_TTL: Final = -1  # the remaining time that clears a checkpoint


class _Clearing(NamedTuple):
    """An unapplied log entry that clears a session's checkpoint, and the keep-alives that are waiting for it."""

    log_index: int
    keep_alives: list[WaitingRequest]


class SessionDeadlines:
    """
    Tracks the deadline of each session, and appends the commands that expire sessions or checkpoint them.

    It also holds the keep-alives that cannot be answered until such a command has been applied.

    Args:
        counters: The counters of the `RequestService`, in which "expired" is updated.
        propose: Appends a command to the log and returns its entry, or returns None if that is not possible now.

    Attributes:
        timer: The timer for `expire_due`.
        deadlines: When each live session expires. This is empty unless this member is the leader and is ready.
        clearing: The checkpoints that are being cleared, by session.
    """

    def __init__(
        self,
        timing: Timing,
        tuning: Tuning,
        machine: Machine,
        counters: dict[str, int],
        propose: Callable[[bytes, int], Entry | None],
    ) -> None:
        self._timing = timing
        self._tuning = tuning
        self._machine = machine
        self._counters = counters
        self._propose = propose
        self.timer = Timer()
        self.reset()

    def reset(self) -> None:
        """Discard all deadlines and held keep-alives, because this member's term as the leader is over."""
        self.timer.set(NEVER)
        self.deadlines: dict[int, int] = {}
        self.clearing: dict[int, _Clearing] = {}
        self._checkpointed: set[int] = set()  # the sessions whose remaining time is in the log
        # For each session whose expiry is in the log, the keep-alives that are waiting for the outcome.
        self._expiring: dict[int, list[WaitingRequest]] = {}

    def begin_term(self, now: int) -> None:
        """Give each live session a deadline: its full TTL from now, or the remaining time in its checkpoint."""
        for session in self._machine.sessions.live():
            remaining = session.ttl_ms if session.remaining_ms is None else session.remaining_ms
            self.deadlines[session.session] = now + remaining
            if session.remaining_ms is not None:
                self._checkpointed.add(session.session)
        self.timer.set(now)

    def add(self, session: int, ttl_ms: int, now: int) -> None:
        """Start tracking a session that has just been opened."""
        deadline = now + ttl_ms
        self.deadlines[session] = deadline
        self.timer.no_later_than(deadline - ttl_ms // 2)  # when a checkpoint is due

    def remove(self, session: int) -> list[WaitingRequest]:
        """Forget a session that has ended, and return the keep-alives that were held for it."""
        self.deadlines.pop(session, None)
        self._checkpointed.discard(session)
        keep_alives = self._expiring.pop(session, [])
        if session in self.clearing:
            keep_alives += self.clearing.pop(session).keep_alives
        return keep_alives

    # -- keep-alives ---------------------------------------------------------------------------------------

    def renew(self, session: int, now: int) -> int:
        """Give a live session its full TTL again, and return that TTL in milliseconds."""
        ttl_ms = self._machine.sessions.ttl_ms(session)
        self.deadlines[session] = now + ttl_ms
        return ttl_ms

    def is_expiring(self, session: int) -> bool:
        """Return True if the expiry of `session` is in the log, but has not been applied."""
        return session in self._expiring

    def hold_if_expiring(self, keep_alive: WaitingRequest) -> bool:
        """Hold a keep-alive and return True if its session's expiry is in the log, as an answer could then be false."""
        session = keep_alive.request.session
        if session not in self._expiring:
            return False
        self._expiring[session].append(keep_alive)
        return True

    def hold_if_checkpointed(self, keep_alive: WaitingRequest, now: int) -> bool:
        """
        Hold a keep-alive and return True if its session has a checkpoint, and start to clear that checkpoint.

        The keep-alive cannot be answered yet, because the next leader would start from the remaining time in the log.

        Raises:
            NotLeader: The log accepts no entry at the moment.
        """
        session = keep_alive.request.session
        if session not in self._checkpointed:
            return False
        if session not in self.clearing:
            entry = self._propose(Sessions.checkpoint.encode([(session, _FULL_TTL)]), now)
            if entry is None:
                raise NotLeader("not now: ask again", leader_hint="")
            self.clearing[session] = _Clearing(entry.index, keep_alives=[])
        self.clearing[session].keep_alives.append(keep_alive)
        return True

    def take_cleared(self, applied_index: int) -> list[WaitingRequest]:
        """Remove and return the keep-alives whose sessions' checkpoints have now been cleared."""
        # Wait for the clearing entry itself. It is not enough that the session's `remaining_ms` is None, because that
        # is also the case while the checkpoint has not been applied yet.
        cleared = [session for session, clearing in self.clearing.items() if clearing.log_index <= applied_index]
        keep_alives: list[WaitingRequest] = []
        for session in cleared:
            self._checkpointed.discard(session)
            keep_alives += self.clearing.pop(session).keep_alives
        return keep_alives

    def held_keep_alives(self) -> list[WaitingRequest]:
        held: list[WaitingRequest] = []
        for keep_alives in self._expiring.values():
            held += keep_alives
        for clearing in self.clearing.values():
            held += clearing.keep_alives
        return held

    # -- expiry --------------------------------------------------------------------------------------------

    def expire_early(self, sessions: Sequence[int], now: int) -> None:
        """Make `sessions` expire immediately, because their processes are known to have exited."""
        for session in sessions:
            if session in self.deadlines:
                self.deadlines[session] = now
                self.timer.set(now)

    def expire_due(self, now: int, stalled_ms: int) -> None:
        """
        Expire the sessions whose TTL has run out, and checkpoint those that have been silent for half of it.

        Args:
            stalled_ms: How long this node was inactive. Keep-alives that arrived during that time may still be unread.
        """
        ttl_ms_of = self._machine.sessions.ttl_ms
        if stalled_ms > STALL_MS + self._timing.session_ttl_ms // 2:
            self.deadlines = {session: now + ttl_ms_of(session) for session in self.deadlines}
        due: list[int] = []  # the sessions to expire
        checkpoints: list[tuple[int, int]] = []  # (session, remaining ms)
        next_scan_ms = NEVER
        for session, deadline in self.deadlines.items():
            if session in self._expiring:
                continue
            if deadline <= now:
                due.append(session)
                continue
            next_check = deadline
            if session not in self._checkpointed:
                checkpoint_at = deadline - ttl_ms_of(session) // 2
                if checkpoint_at <= now:
                    checkpoints.append((session, deadline - now))
                else:
                    next_check = checkpoint_at
            next_scan_ms = min(next_scan_ms, next_check)
        self.timer.set(max(next_scan_ms, now + len(self.deadlines) // SESSIONS_PER_MS))
        if checkpoints:
            entry = self._propose(Sessions.checkpoint.encode(checkpoints), now)
            if entry is not None:
                self._checkpointed.update(session for session, _ in checkpoints)
        if due:
            self._propose_expiry(due, now)

    def _propose_expiry(self, due: list[int], now: int) -> None:
        """Append a command that expires one batch of the sessions in `due`, and set the timer for any that remain."""
        batch = due[: self._tuning.expire_batch_max]
        if self._propose(Sessions.expire.encode(batch), now) is None:
            self.timer.set(now + EXPIRE_AGAIN_MS)
            return
        self._counters["expired"] += len(batch)
        self._expiring.update((session, []) for session in batch)
        if len(due) > len(batch):
            self.timer.set(now)
