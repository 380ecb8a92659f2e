"""
How up to date a client's local reads are, judged by the log indexes that the leader reports.

The leader answers a keep-alive, or the opening of a session, with the index that it has applied. Suppose that a
keep-alive sent at 12:00:00 is answered with index 500. Every change committed before 12:00:00 is then at or below 500,
so this process's copy of the sequential maps is complete up to that time as soon as it reaches index 500. Such a pair
of an index and a time is a *mark*.
"""

from collections import deque
from typing import Final

__all__ = ["Freshness"]

MARKS_MAX: Final = 16
"""The maximum number of marks that are kept while the copy lags behind. Further ones are ignored."""


class Freshness:
    """
    The leader's latest log indexes, and the time up to which the copy of the sequential maps is complete.

    Attributes:
        leader_indexes: The indexes in the leader's last two answers, the older one first.
        marks: The (log index, time) pairs that the copy has yet to reach.
        fresh_ms: Every change committed before this time is in the copy. None until the copy has reached a mark.
    """

    def __init__(self) -> None:
        self.leader_indexes: deque[int] = deque(maxlen=2)
        self.marks: deque[tuple[int, int]] = deque()
        self.fresh_ms: int | None = None

    def note_leader_index(self, index: int, sent_ms: int) -> None:
        """Record that the leader has answered a request sent at `sent_ms` with its applied log index `index`."""
        self.leader_indexes.append(index)
        if len(self.marks) < MARKS_MAX:
            self.marks.append((index, sent_ms))

    def is_current(self, index: int) -> bool:
        """Return True if a member at log index `index` has everything that the leader had one keep-alive ago."""
        leader_indexes = self.leader_indexes.copy()  # other threads than the node thread call this too
        return bool(leader_indexes) and index >= leader_indexes[0]

    def note_copy_index(self, index: int) -> None:
        """Record that the copy includes everything up to log index `index`, and advance `fresh_ms`."""
        marks = self.marks
        while marks:
            marked_index, marked_ms = marks[0]
            if marked_index > index:
                break
            marks.popleft()
            self.fresh_ms = max(self.fresh_ms or 0, marked_ms)
