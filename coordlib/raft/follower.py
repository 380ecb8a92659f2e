"""
The follower's side of replication, which accepts entries from the leader and acknowledges them once they are durable.

`RawNode` has already checked that each message comes from the leader of the current term. A reply is sent only after
the entries that it acknowledges are durable. Committed entries are never truncated.

Each reply echoes the message's `round`, so that the leader can tell how recently this node still followed it (see
`reads`). A rejection's *hint* is the last index at which the two logs may still match, and tells the leader where to
try next.

Votes, timers and the choice of a leader do not belong in this module.
"""

from __future__ import annotations

from collections import Counter

from coordlib.raft.log import RaftLog
from coordlib.raft.messages import (
    AppendEntries,
    AppendReply,
    EntryKind,
    Heartbeat,
    HeartbeatReply,
    InstallSnapshot,
    RaftMessage,
)

__all__ = ["FollowerState"]

_CONFIGURATION = int(EntryKind.CONFIGURATION)


class FollowerState:
    """
    The part of a Raft node that processes messages from the leader.

    Args:
        after_write: The list to which replies are added. They are sent once all state changes so far are durable.
    """

    def __init__(self, log: RaftLog, counters: Counter[str], after_write: list[tuple[str, RaftMessage]]) -> None:
        self._log = log
        self._counters = counters
        self._after_write = after_write
        # True if the leader should report each commit immediately, instead of with its next entries or heartbeat.
        self.wants_commits = False
        # This node's log is *verified* up to `_verified_index`: messages that it has received from the leader of
        # `_verified_term` since it started show that their logs match that far. See `handle_heartbeat` for the purpose.
        self._verified_index = 0
        self._verified_term = 0

    def can_append(self, message: AppendEntries) -> bool:
        """Return True if `message` is well formed: its entries are consecutive and this node can decode them."""
        term, prev_index, prev_term, commit, round_number, entries = message
        if prev_index < 0 or commit < 0 or round_number < 0:
            return False
        if not 0 <= prev_term <= term:
            return False
        for entry in entries:
            if entry.index != prev_index + 1 or not prev_term <= entry.term <= term:
                return False
            prev_index = entry.index
            prev_term = entry.term
            if entry.kind == _CONFIGURATION:
                try:
                    self._log.decode_configuration(entry.data)
                except Exception:  # the data comes from a peer, so any error means that it is malformed
                    return False
        return True

    def handle_append(self, leader: str, message: AppendEntries) -> None:
        """Add the leader's entries and acknowledge them, or reject them if the log lacks the entry before them."""
        log = self._log
        prev_index = message.prev_index
        prev_term = message.prev_term
        entries = message.entries
        # The leader has every entry that is committed here (Leader Completeness), so there is no need to compare
        # entries below the commit index.
        if prev_index >= log.commit_index and log.term_at(prev_index) != prev_term:
            self._reject(leader, message)
        elif log.merge(entries):  # if an entry contradicts a committed one, the message is dropped without a reply
            # Find the last position at which the two logs are now known to match.
            if entries:
                index = entries[-1].index
                term = entries[-1].term
            else:
                index = prev_index
                term = prev_term
            self._acknowledge(leader, message.term, message.round, prev_index, index, term)
            # Commit only the entries that this message has shown to match (Raft Fig. 2, step 5).
            log.commit_to(min(message.commit, index))

    def _reject(self, leader: str, message: AppendEntries) -> None:
        """
        Reject `message`, with a hint that gives the last index at which the two logs may still match.

        The hint lets the leader skip all entries with terms later than `message.prev_term` in one step.
        """
        log = self._log
        hint = log.last_with_term_at_most(message.prev_index, message.prev_term)
        # The committed prefix is shared with every leader, so the search never needs to go below it.
        hint = max(hint, log.commit_index)
        reply = AppendReply(
            term=message.term,
            round=message.round,
            is_success=False,
            prev_index=message.prev_index,
            match_index=hint,
            match_term=log.term_at(hint),
            last_index=log.last_index,
        )
        self._after_write.append((leader, reply))

    def _acknowledge(
        self, leader: str, term: int, round_number: int, prev_index: int, index: int, index_term: int
    ) -> None:
        """
        Queue a reply that tells the leader that this node's log matches its own up to `index`.

        Later entries are not acknowledged, because they may differ from the leader's (CCF #6016). The exception is
        committed entries, which are always known to match.

        Args:
            term, round_number, prev_index: The values from the leader's message, which the reply echoes.
            index, index_term: The index and the term of the last entry that is known to match.
        """
        log = self._log
        after_write = self._after_write
        if index < log.commit_index:
            index = log.commit_index
            index_term = log.term_at(log.commit_index)
        if term == self._verified_term:
            # Keep what was verified earlier, except for any entries that this message has truncated.
            self._verified_index = max(min(self._verified_index, log.last_index), index)
        else:
            self._verified_term = term
            self._verified_index = index
        if after_write:
            # If the newest unsent message acknowledges no more than this reply does, to the same leader in the same
            # term, it is redundant. Replace it, and keep the newer of the two rounds.
            receiver, queued = after_write[-1]
            if (
                receiver == leader
                and type(queued) is AppendReply
                and queued.is_success
                and queued.term == term
                and queued.match_index <= index
            ):
                after_write.pop()
                round_number = max(round_number, queued.round)
        reply = AppendReply(term, round_number, True, prev_index, index, index_term, log.last_index, self.wants_commits)
        after_write.append((leader, reply))

    def handle_heartbeat(self, leader: str, message: Heartbeat) -> None:
        """Advance the commit index as far as the heartbeat allows, and reply if the leader wants an answer."""
        log = self._log
        # A heartbeat does not prove that the logs match. The leader limits `message.commit` to what this node has
        # acknowledged, but that may have been before a restart. If the disk has since lost those entries and holds
        # older ones in their place, committing them would be wrong. Therefore, commit only verified entries.
        if message.term == self._verified_term:
            log.commit_to(min(message.commit, self._verified_index))
        if message.commit > log.last_index:
            self._counters["acknowledged_entries_lost"] += 1
        if message.wants_answer:
            self._after_write.append((leader, HeartbeatReply(message.term, message.round, self.wants_commits)))

    def handle_install_snapshot(self, leader: str, message: InstallSnapshot) -> None:
        """
        Bring the log up to date with a snapshot from the leader, and acknowledge the snapshot.

        The snapshot's file must already be complete and durable.
        """
        log = self._log
        meta = message.meta
        if meta.index <= log.commit_index:
            self._counters["snapshots_ignored"] += 1
        elif log.term_at(meta.index) == meta.term:
            # The log already has all the entries that the snapshot covers, so keep it, including its suffix (Raft §7).
            log.commit_to(meta.index)
        else:
            self._counters["snapshots_installed"] += 1
            log.restore(meta)
        # A snapshot belongs to no round of heartbeats, so the reply echoes round 0, which confirms nothing.
        self._acknowledge(leader, message.term, 0, meta.index, meta.index, meta.term)
