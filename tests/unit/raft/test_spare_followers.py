"""A follower that commits do not need gets its entries in batches. Idle followers get fewer heartbeats."""

from __future__ import annotations

from itertools import pairwise
from typing import Any

from tests.unit.raft.harness import drain, make_node

BATCH_TICKS = 10


class Trio:
    """A leader "a". Its follower "b" always answers before "c"."""

    def __init__(self, **config: Any) -> None:
        self.nodes = {name: make_node(name, "abc", spare_batch_ticks=BATCH_TICKS, **config) for name in "abc"}
        self.leader = self.nodes["a"]
        self.heard: list[int] = []  # when "c" got a message
        while not self.leader.commit_index:
            self.tick()

    def tick(self) -> None:
        now = self.leader.now + 1
        for node in self.nodes.values():
            if now >= node.deadline or node is self.leader:
                node.tick(now)
            self.deliver()

    def deliver(self) -> None:
        while sent := [(name, *item) for name, node in self.nodes.items() for item in drain(node)]:
            for sender, receiver, message in sent:
                if receiver == "c":
                    self.heard.append(self.leader.now)
                if receiver in self.nodes:
                    self.nodes[receiver].step(sender, message)

    def write(self) -> int:
        """Propose an entry in the next tick. Returns the ticks until its commit."""
        self.tick()
        began, index = self.leader.now, self.leader.propose(b"").index
        self.deliver()
        while self.leader.commit_index < index:
            self.tick()
        return self.leader.now - began


def test_no_write_waits_for_a_batch() -> None:
    trio = Trio()
    trio.heard.clear()
    assert not any(trio.write() for _ in range(100))
    assert len(trio.heard) <= 100 // BATCH_TICKS + 2
    for _ in range(BATCH_TICKS):
        trio.tick()
    assert trio.leader.last_index == trio.nodes["c"].last_index


def test_a_spare_follower_replaces_one_that_stalls() -> None:
    """One write waits for one batch."""
    trio = Trio()
    trio.write()
    del trio.nodes["b"]
    assert 0 < trio.write() <= BATCH_TICKS
    assert not any(trio.write() for _ in range(20))


def test_a_follower_with_watches_gets_every_entry_at_once() -> None:
    trio = Trio()
    trio.nodes["c"].wants_commits = True
    for _ in range(BATCH_TICKS + 2):
        trio.write()
    for _ in range(20):
        trio.write()
        assert trio.leader.commit_index == trio.nodes["c"].commit_index


def test_no_follower_waits_longer_than_the_idle_interval() -> None:
    """A write comes at every moment of an interval."""
    trio = Trio(heartbeat_ticks=5, idle_heartbeat_ticks=10)
    for pause in range(40, 60):
        trio.write()
        for _ in range(pause):
            trio.tick()
    gaps = [later - earlier for earlier, later in pairwise(trio.heard)]
    assert max(gaps) == gaps[-1] == 10
