"""Check that delayed messages from earlier terms have no effect when a node becomes the leader a second time."""

from __future__ import annotations

from typing import Any

import pytest

from coordlib.raft.messages import (
    AppendEntries,
    AppendReply,
    InstallSnapshot,
    RaftMessage,
    RequestVote,
    SnapshotStatus,
    VoteReply,
)
from coordlib.raft.progress import ProgressState
from tests.support.harnesses.raft import make_node

ABC = ("a", "b", "c")
KINDS = {
    "PreVote",
    "PreVoteReply",
    "RequestVote",
    "VoteReply",
    "AppendEntries",
    "AppendReply",
    "AppendReply rejected",
    "Heartbeat",
    "HeartbeatReply",
    "InstallSnapshot",
    "TimeoutNow",
}


def kind_of(message: RaftMessage) -> str:
    name = type(message).__name__
    if isinstance(message, RequestVote | VoteReply) and message.is_pre_vote:
        return "PreVote" if isinstance(message, RequestVote) else "PreVoteReply"
    return f"{name} rejected" if isinstance(message, AppendReply) and not message.is_success else name


def is_refusal(message: RaftMessage) -> bool:
    """Return True if `message` rejects an append or a vote request."""
    if isinstance(message, AppendReply):
        return not message.is_success
    return isinstance(message, VoteReply) and not message.is_granted


def of_term(term: int, message: RaftMessage) -> RaftMessage:
    """Return a stale copy of `message` that looks as if it had been sent during `term`."""
    changes: dict[str, Any] = {"term": term}
    if isinstance(message, VoteReply):
        changes["request_term"] = term
    elif isinstance(message, RequestVote):
        changes["last_term"] = min(term - 1, message.last_term)
    elif isinstance(message, AppendEntries):
        changes["prev_term"] = min(term, message.prev_term)
        changes["entries"] = tuple(entry._replace(term=term) for entry in message.entries)
    elif isinstance(message, InstallSnapshot):
        changes["meta"] = message.meta._replace(term=term)
    return message._replace(**changes)


class ReelectedLeader:
    """
    Three Raft nodes on a network that can inject stale messages.

    Set `late_term` to a past term to turn this on. The network then makes a copy of each message and backdates it to
    that term. The copy is delivered both before and after the original.
    """

    def __init__(self) -> None:
        self.nodes = {name: make_node(name, ABC, random_ticks=max) for name in ABC}
        for node in self.nodes.values():
            node.wants_commits = True
        self.reads: list[object] = []  # the confirmed reads
        self.sent: list[tuple[str, str, RaftMessage]] = []
        self.away = ""
        self.late_term = 0
        self.effective: set[str] = set()
        self.wait(400)

    def wait(self, ticks: int) -> None:
        for node in self.nodes.values():
            node.tick(node.now + ticks)

    def run(self, name: str) -> tuple[list[RaftMessage], tuple[Any, ...]]:
        """Let a node finish its pending work, and return its outgoing messages and its observable state."""
        core = self.nodes[name]
        core.tick(core.now)
        sent = []
        while core.has_ready():
            ready = core.ready()
            sent += ready.messages + core.persisted(ready)
            self.reads += [context for context, _ in ready.reads]
        core.check_invariants()
        self.sent += [(name, receiver, message) for receiver, message in sent]
        log = [(entry.index, entry.term) for entry in core.log.slice(core.log.start_index, core.last_index)]
        state = (core.term, core.vote, core.role, core.leader, core.commit_index, core.deadline, log)
        return [message for _, message in sent], (*state, core.progress, list(self.reads))

    def deliver(self, sender: str, receiver: str, message: RaftMessage) -> None:
        core = self.nodes[receiver]
        self._deliver_late(sender, receiver, message)
        _, before = self.run(receiver)
        core.step(sender, message)
        answers, after = self.run(receiver)
        if after != before or any(isinstance(answer, VoteReply) and answer.is_granted for answer in answers):
            self.effective.add(kind_of(message))
        self._deliver_late(sender, receiver, message)

    def _deliver_late(self, sender: str, receiver: str, message: RaftMessage) -> None:
        """Deliver a stale copy of `message`, and check that the receiver ignores or rejects it."""
        if not self.late_term:
            return
        _, before = self.run(receiver)
        self.nodes[receiver].step(sender, of_term(self.late_term, message))
        answers, after = self.run(receiver)
        text = f"{kind_of(message)} of term {self.late_term}"
        assert after == before, f"{text} changes {receiver}"
        assert all(is_refusal(answer) for answer in answers), f"{receiver} accepts {text}"

    def settle(self) -> None:
        """Deliver messages until none is left in transit."""
        for name in ABC:
            self.run(name)
        while self.sent:
            sender, receiver, message = self.sent.pop(0)
            if self.away not in (sender, receiver):
                self.deliver(sender, receiver, message)


@pytest.mark.parametrize("late_term", [1, 2])
def test_messages_from_earlier_terms_have_no_effect_after_a_reelection(late_term: int) -> None:
    group = ReelectedLeader()
    a, b = group.nodes["a"], group.nodes["b"]
    # Node a leads terms 1 and 3, and b leads term 2.
    a.campaign()
    group.settle()
    a.propose(b"first")
    group.settle()
    assert a.transfer_leadership("b")
    group.settle()
    group.away = "c"
    b.propose(b"second")
    group.settle()
    a.compact(a.commit_index, 0)
    group.wait(400)
    assert (a.term, a.leader, b.term, b.leader) == (2, "b", 2, "b")

    group.away = "b"
    # From term 3 on, each message is accompanied by stale copies.
    group.late_term = late_term
    a.campaign()
    group.settle()
    assert (a.term, a.leader) == (3, "a")
    assert ProgressState.SNAPSHOT is a.progress["c"].state
    snapshot = a.log.snapshot
    group.deliver("a", "c", InstallSnapshot(3, snapshot))
    a.report_snapshot("c", SnapshotStatus(snapshot.index, True))
    group.away = ""
    a.propose(b"third")
    a.request_read("read")
    group.settle()
    assert "read" in group.reads
    assert a.transfer_leadership("c")
    group.settle()
    assert (a.term, a.leader) == (4, "c")
    # Every kind of message had an effect at least once, so its stale copy could have done harm.
    assert group.effective == KINDS
