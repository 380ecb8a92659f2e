"""
Compares the members' states at one log index, for `coordlib doctor --state`. This module performs no I/O.

Each member is asked for a digest of its state at that index (see `node.member.digests`). It can only provide one if the
query arrives before it has applied any later entry, so finding an index may take several attempts:

1. The first attempt uses the latest applied index, which works if the log is idle.
2. If a member has already passed the index, the next attempt aims ahead, by twice the distance that the log has moved.
3. If the log does not get that far in time, the next attempt uses the latest index again.

Invariant: only digests of the same index are compared, so timing can prevent a result but cannot falsify it.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Final

from coordlib.monitoring.health import Status, Survey
from coordlib.wire.messages import DigestStage

__all__ = ["StateComparison"]

ATTEMPTS_MAX: Final = 30

REACH_MS_MAX: Final = 7000
"""How long an attempt waits for the log to reach its index. This allows for two slow rounds of queries."""

STUCK_MS_MAX: Final = 15_000
"""How long an attempt waits for a member that makes no progress with its digest, before it leaves that member out."""

_NO_ANSWER: Final = "it does not answer"
# Why a member is left out, by the stage at which it is stuck.
_REASONS: Final = {
    DigestStage.WAITING: "it is too far behind",
    DigestStage.HASHING: "it has restarted or stalled",
    DigestStage.BUSY: "it is busy with other comparisons",
}


class StateComparison:
    """
    A comparison of the members' states in one shard.

    The caller, `MonitoringClient.compare_states`, works in rounds. It asks the members in `pending` for their digests
    at `index`, and passes the replies to `receive`. Once `pending` is empty, `groups` has the result.

    Args:
        survey: The members' statuses, which show which members can take part and how far the log has been applied.
        now: The monotonic time in milliseconds.

    Attributes:
        index: The log index of the current attempt.
        digests: The digests at that index, by member.
        older: The members whose version of coordlib is too old to compute a digest. They are never asked.
        failures: For each other member that was left out, the reason.
    """

    def __init__(self, survey: Survey, now: int) -> None:
        self.older: list[str] = []
        self.failures: dict[str, str] = {}
        self._members = list(survey.endpoints)
        for name in self._members:
            if name not in survey.statuses:
                self.failures[name] = _NO_ANSWER
            elif "applied_index" not in survey.statuses[name]:
                self.failures[name] = "it has not joined the cluster yet"
            elif not survey.statuses[name].get("has_digests"):
                self.older.append(name)
        self._latest_index: int = survey.newest.get("applied_index", 0)  # the highest that any member has reported
        self._attempts = 0
        self._begin_attempt(now, entries_ahead=0)

    @property
    def pending(self) -> list[str]:
        """The members whose digests are still expected."""
        settled = {*self.digests, *self.older, *self.failures}
        return [name for name in self._members if name not in settled]

    @property
    def groups(self) -> list[list[str]]:
        """The members that were compared, grouped by equal states."""
        groups: dict[bytes, list[str]] = {}
        for name, digest in sorted(self.digests.items()):
            groups.setdefault(digest, []).append(name)
        return list(groups.values())

    @property
    def majority(self) -> list[str]:
        """The group with more than half of all members, including those that were left out. Empty if there is none."""
        for group in self.groups:
            if 2 * len(group) > len(self._members):
                return group
        return []

    def receive(self, replies: Mapping[str, Status], now: int) -> None:
        """Handle the replies to one round of queries. Members that did not answer are omitted."""
        for reply in replies.values():
            self._latest_index = max(self._latest_index, reply["applied_index"])
        if any(reply["stage"] == DigestStage.MISSED for reply in replies.values()):
            # A member has already passed the index. Aim ahead, so that the next queries arrive before the log does.
            entries_moved = self._latest_index - self._begin_index
            self._begin_attempt(now, entries_ahead=2 * entries_moved)
        elif self._latest_index < self.index and now - self._begin_ms > REACH_MS_MAX:
            # The attempt has aimed ahead, but the log has slowed down and no member has reached the index.
            self._begin_attempt(now, entries_ahead=0)
        else:
            for name in self.pending:
                self._note_progress(name, replies.get(name, {}), now)

    def _begin_attempt(self, now: int, *, entries_ahead: int) -> None:
        """Discard the digests, and aim `entries_ahead` past the latest index. Give up after `ATTEMPTS_MAX` attempts."""
        self.index: int = self._latest_index + entries_ahead
        self.digests: dict[str, bytes] = {}
        self._begin_index: int = self._latest_index
        self._begin_ms: int = now
        self._hashed_bytes = dict.fromkeys(self._members, 0)
        self._progress_ms = dict.fromkeys(self._members, now)  # when each member last made progress
        self._attempts += 1
        if self._attempts > ATTEMPTS_MAX:
            self.failures |= dict.fromkeys(self.pending, "no common position of the log was found. Try again")

    def _note_progress(self, name: str, reply: Status, now: int) -> None:
        """
        Record the member's digest or its progress, or give up on the member if it is stuck.

        `reply` is empty if the member has not answered in this round.
        """
        if reply.get("stage") == DigestStage.DONE:
            self.digests[name] = reply["digest"]
        elif reply.get("hashed_bytes", 0) > self._hashed_bytes[name]:
            self._hashed_bytes[name] = reply["hashed_bytes"]
            self._progress_ms[name] = now
        elif now - self._progress_ms[name] > STUCK_MS_MAX:
            self.failures[name] = _REASONS[reply["stage"]] if reply else _NO_ANSWER
