"""What a leader knows of each member's log, and what a quorum of the members has reached.

What must not live here: messages, the leader's own log.

::

                   rejected, unreachable, window lost
        +--------------------------------------------------+
        v                                                  |
      PROBE -- success --------------------------------> REPLICATE
        |  ^                                               ^
        |  | transfer failed, or ended                     | success at or above the log's start
        v  |                                               |
      SNAPSHOT --------------------------------------------+

PROBE: one message, then wait for its answer or for a heartbeat's. REPLICATE: optimistic, up to a window
of unanswered messages and bytes. SNAPSHOT: the log no longer has the entries that the follower needs; wait.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable
from enum import IntEnum
from typing import NamedTuple

from coordlib.errors import invariant
from coordlib.raft.messages import Configuration
from coordlib.raft.quorum import is_alone, is_voter, members, value_reached

__all__ = ["Inflight", "Progress", "ProgressState", "ProgressTracker", "ProgressView"]


class ProgressState(IntEnum):
    PROBE = 0
    REPLICATE = 1
    SNAPSHOT = 2


class Inflight(NamedTuple):
    """An AppendEntries that is not answered yet."""

    last_index: int
    size_bytes: int
    round: int
    sent_at: int


class ProgressView(NamedTuple):
    """For status and tests: what the leader knows of a member."""

    match: int
    next: int
    state: ProgressState
    is_recent: bool  # it answered within election_ticks_max


class Progress:
    """One member as the leader sees it. Up to `match`, its durable log is known to equal the leader's."""

    def __init__(self, node_id: str, next_index: int, now: int) -> None:
        self.node_id = node_id
        self.match = 0
        self.next = next_index  # Invariant: next > match
        self.state = ProgressState.PROBE
        self.is_paused = False  # PROBE only: one message is on its way
        self.inflight: deque[Inflight] = deque()  # REPLICATE only: oldest first
        self.inflight_bytes = 0
        self.pending_snapshot = 0  # SNAPSHOT only: index of the snapshot that is being sent
        self.round_echoed = 0
        self.heard_at = now
        self.is_heard = False  # since the last tick
        self.sent_at = now
        self.commit_sent = 0
        self.wants_commits = False
        self.is_spare = False  # the others had committed the entry that it acknowledged last
        self.is_heartbeat_due = False
        self.is_notice_due = False  # of the commit index
        self.is_voter = False

    def become_probe(self) -> None:
        """Go back to one message at a time, from the last entry that is known to match."""
        if self.state is ProgressState.SNAPSHOT:
            self.next = max(self.match, self.pending_snapshot) + 1
        else:
            self.next = self.match + 1
        self.state = ProgressState.PROBE
        self.is_paused = False
        self.pending_snapshot = 0
        self.inflight.clear()
        self.inflight_bytes = 0

    def become_replicate(self) -> None:
        self.state = ProgressState.REPLICATE
        self.next = self.match + 1
        self.is_paused = False
        self.pending_snapshot = 0
        self.inflight.clear()
        self.inflight_bytes = 0

    def become_snapshot(self, index: int) -> None:
        self.state = ProgressState.SNAPSHOT
        self.pending_snapshot = index
        self.is_paused = False
        self.inflight.clear()
        self.inflight_bytes = 0

    def free_to(self, index: int) -> None:
        """Note that messages that end at or before `index` are answered."""
        inflight = self.inflight
        while inflight and inflight[0][0] <= index:
            self.inflight_bytes -= inflight.popleft()[1]

    def check_invariants(self, last_index: int) -> None:
        invariant(self.next > self.match, "%s: next %d, match %d", self.node_id, self.next, self.match)
        invariant(self.match <= last_index, "%s matches past the leader's log", self.node_id)
        invariant(not self.inflight or self.state is ProgressState.REPLICATE, "window outside of REPLICATE")
        total = sum(item.size_bytes for item in self.inflight)
        invariant(self.inflight_bytes == total, "%s: window counts %d", self.node_id, self.inflight_bytes)
        invariant(
            all(
                a.last_index < b.last_index
                for a, b in zip(self.inflight, list(self.inflight)[1:], strict=False)
            ),
            "%s: window out of order",
            self.node_id,
        )


class ProgressTracker:
    """The progress of all members, the leader included: its own disk counts like a follower's."""

    def __init__(self) -> None:
        self.by_name: dict[str, Progress] = {}
        self.peers: list[Progress] = []  # all but the leader
        self._voters: list[Progress] = []
        self._outgoing: list[Progress] = []
        self._heard: list[Progress] = []  # since the last tick

    def configure(self, node_id: str, configuration: Configuration, last_index: int, now: int) -> None:
        """Take over a new configuration: keep the progress of its members, and of no others."""
        known, self.by_name = self.by_name, {}
        for name in members(configuration):
            progress = known.get(name)
            if progress is None:
                # The last entry goes with the first message: a leader's no-op, or the change that adds it.
                progress = Progress(name, last_index, now)
                self.note_answer(progress)
            progress.is_voter = is_voter(configuration, name)
            self.by_name[name] = progress
        # A leader that is being removed has a progress without a vote (Thesis §4.2.2).
        self.own = self.by_name.get(node_id) or Progress(node_id, last_index, now)
        self.own.state = ProgressState.REPLICATE
        self.is_alone = is_alone(configuration, node_id)
        self.peers = [progress for progress in self.by_name.values() if progress is not self.own]
        self._voters = [self.by_name[name] for name in configuration.voters]
        self._outgoing = [self.by_name[name] for name in configuration.outgoing]

    def reached(self, value_of: Callable[[Progress], int]) -> int:
        """The highest value that a quorum has reached. In joint consensus both halves must (Thesis §4.3)."""
        value = value_reached([*map(value_of, self._voters)])
        if self._outgoing:
            value = min(value, value_reached([*map(value_of, self._outgoing)]))
        return value

    def note_answer(self, progress: Progress) -> None:
        """Note that a member was heard. Its time is that of the next tick."""
        if not progress.is_heard:
            progress.is_heard = True
            self._heard.append(progress)

    def tick(self, now: int) -> None:
        for progress in self._heard:
            progress.is_heard = False
            progress.heard_at = now
        self._heard.clear()
