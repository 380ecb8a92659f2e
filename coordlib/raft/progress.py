"""
The leader's record of each member's log, and of how far a quorum of the members has got.

`LeaderState` uses it to decide what to send to each follower, and what is committed. Messages and the leader's own log
do not belong in this module.

Each follower is in one of three states:

* PROBE: the leader does not know where the follower's log stops matching its own. It sends one AppendEntries, called a
  *probe*, and waits for a reply to it or to a heartbeat before it sends another.
* REPLICATE: the logs match, so the leader sends entries without waiting for replies. The unanswered messages are *in
  flight*, and form the *window*, whose size is limited in both messages and bytes.
* SNAPSHOT: the leader's log no longer has the entries that the follower needs, so the leader waits for a snapshot to
  be transferred.

In this diagram, a *success* is a reply in which the follower confirms that its log matches up to some index::

                   rejected, unreachable, message lost
        +--------------------------------------------------+
        v                                                  |
      PROBE -- success --------------------------------> REPLICATE
        |  ^                                               ^
        |  | transfer failed, or ended                     | success, and it needs no discarded entry
        v  |                                               |
      SNAPSHOT --------------------------------------------+
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable
from enum import IntEnum
from itertools import pairwise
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
    """A record of an AppendEntries message that has not been answered yet."""

    last_index: int  # the index of the last entry in the message
    size_bytes: int
    round: int  # the leader numbers its rounds of heartbeats, and this was the newest when it sent the message
    sent_at: int


class ProgressView(NamedTuple):
    """A read-only summary of a member's replication progress, for status reports and tests."""

    match: int
    next: int
    state: ProgressState
    is_recent: bool  # it answered within election_ticks_max


class Progress:
    """
    The leader's replication state for one member.

    The member's durable log is known to match the leader's log up to the index `match`.
    """

    def __init__(self, node_id: str, next_index: int, now: int) -> None:
        self.node_id = node_id
        self.is_voter = False

        # The member's log, and the entries on their way to it.
        self.match = 0
        self.next = next_index  # the next entry to send. Invariant: next > match
        self.state = ProgressState.PROBE
        self.is_awaiting_reply = False  # PROBE only: the next probe waits for a reply to a probe or a heartbeat
        self.inflight: deque[Inflight] = deque()  # REPLICATE only: the window, oldest first
        self.inflight_bytes = 0
        self.pending_snapshot = 0  # SNAPSHOT only: index of the snapshot that is being sent
        # True if the member is slower than the quorum: its last acknowledgement was for an entry that was already
        # committed. Commits do not wait for such a member, so the leader may save messages by batching its entries.
        self.is_spare = False

        # Contact with the member.
        self.round_echoed = 0  # the newest round of heartbeats that it has answered
        # A reply only sets `is_heard`. The next tick clears that flag, and stores its own time in `heard_at`.
        self.is_heard = False
        self.heard_at = now
        self.sent_at = now  # when it was last sent a message that it must answer
        self.is_heartbeat_due = False

        # What the member knows about commits.
        self.commit_sent = 0  # the highest commit index that it has been sent
        self.wants_commits = False  # it has asked to be told about each commit immediately
        self.is_notice_due = False  # it must be sent the commit index, even if there is nothing else to send

    def become_probe(self) -> None:
        """
        Switch to sending one message at a time, starting after the last entry that is known to match.

        After a snapshot transfer, start after the snapshot instead. If the transfer has failed, the caller must
        therefore clear `pending_snapshot` first.
        """
        if self.state is ProgressState.SNAPSHOT:
            self.next = max(self.match, self.pending_snapshot) + 1
        else:
            self.next = self.match + 1
        self.state = ProgressState.PROBE
        self.is_awaiting_reply = False
        self.pending_snapshot = 0
        self.inflight.clear()
        self.inflight_bytes = 0

    def become_replicate(self) -> None:
        self.state = ProgressState.REPLICATE
        self.next = self.match + 1
        self.is_awaiting_reply = False
        self.pending_snapshot = 0
        self.inflight.clear()
        self.inflight_bytes = 0

    def become_snapshot(self, index: int) -> None:
        self.state = ProgressState.SNAPSHOT
        self.pending_snapshot = index
        self.is_awaiting_reply = False
        self.inflight.clear()
        self.inflight_bytes = 0

    def free_to(self, index: int) -> None:
        """Remove the in-flight messages that end at or before `index`, because they have been acknowledged."""
        inflight = self.inflight
        while inflight and inflight[0].last_index <= index:
            self.inflight_bytes -= inflight.popleft().size_bytes

    def check_invariants(self, last_index: int) -> None:
        invariant(self.next > self.match, "%s: next %d, match %d", self.node_id, self.next, self.match)
        invariant(self.match <= last_index, "%s matches past the leader's log", self.node_id)
        invariant(not self.inflight or self.state is ProgressState.REPLICATE, "window outside of REPLICATE")
        total = sum(item.size_bytes for item in self.inflight)
        invariant(self.inflight_bytes == total, "%s: window counts %d", self.node_id, self.inflight_bytes)
        is_ordered = all(earlier.last_index < later.last_index for earlier, later in pairwise(self.inflight))
        invariant(is_ordered, "%s: window out of order", self.node_id)


class ProgressTracker:
    """
    The replication progress of all members, including the leader's progress in writing to its own disk.

    Attributes:
        own: The leader's own progress. It is set by `configure`.
        is_alone: True if the leader is the only voter. It is set by `configure`.
    """

    def __init__(self) -> None:
        self.by_name: dict[str, Progress] = {}
        self.peers: list[Progress] = []  # all but the leader
        self._voters: list[Progress] = []
        self._outgoing: list[Progress] = []  # the old voters during a change of voters (joint consensus)
        self._heard: list[Progress] = []  # the members that have replied since the last tick

    def configure(self, node_id: str, configuration: Configuration, last_index: int, now: int) -> None:
        """Switch to a new configuration, keeping the progress of only those members that are still in it."""
        known, self.by_name = self.by_name, {}
        for name in members(configuration):
            progress = known.get(name)
            if progress is None:
                # Start probing with the last entry of the log. That is either the empty entry with which the leader
                # began its term, or the configuration that adds this member.
                progress = Progress(name, last_index, now)
                self.note_answer(progress)  # so that the member's time to reply counts from the next tick
            progress.is_voter = is_voter(configuration, name)
            self.by_name[name] = progress
        # A leader that is being removed still has a progress record, but no vote (Thesis §4.2.2).
        self.own = self.by_name.get(node_id) or Progress(node_id, last_index, now)
        self.own.state = ProgressState.REPLICATE
        self.is_alone = is_alone(configuration, node_id)
        self.peers = [progress for progress in self.by_name.values() if progress is not self.own]
        self._voters = [self.by_name[name] for name in configuration.voters]
        self._outgoing = [self.by_name[name] for name in configuration.outgoing]

    def reached(self, value_of: Callable[[Progress], int]) -> int:
        """
        Return the highest value of `value_of(progress)` that a quorum of voters has reached.

        During joint consensus, this requires a majority of both the old and the new voters (Thesis §4.3).
        """
        value = value_reached([*map(value_of, self._voters)])
        if self._outgoing:
            value = min(value, value_reached([*map(value_of, self._outgoing)]))
        return value

    def note_answer(self, progress: Progress) -> None:
        """Record that a member has replied. Its `heard_at` time is updated at the next tick."""
        if not progress.is_heard:
            progress.is_heard = True
            self._heard.append(progress)

    def tick(self, now: int) -> None:
        """Set `heard_at` to `now` for the members that have replied since the previous tick."""
        for progress in self._heard:
            progress.is_heard = False
            progress.heard_at = now
        self._heard.clear()
