"""
Check that the leader avoids sending unnecessary messages to its followers.

A follower is "spare" if the leader can reach a quorum without it. Spare followers receive their entries in batches. The
leader also sends heartbeats less often while the cluster is idle.
"""

from __future__ import annotations

from collections import deque
from itertools import pairwise
from typing import Any

import pytest

from tests.support.harnesses.raft import drain, make_node

BATCH_TICKS = 20
HEDGE_TICKS = 4


class RaftGroup:
    """Three Raft nodes led by "a". Unless `delays` are set, follower "b" always answers before "c"."""

    def __init__(self, **config: Any) -> None:
        self.nodes = {
            name: make_node(name, "abc", spare_batch_ticks=BATCH_TICKS, hedge_ticks=HEDGE_TICKS, **config)
            for name in "abc"
        }
        self.leader = self.nodes["a"]
        self.arrival_ticks: list[int] = []  # the ticks at which "c" received a message
        self.delays = dict.fromkeys("abc", 0)  # the ticks that a message takes to reach each node
        self.inboxes: dict[str, deque[tuple[int, str, Any]]] = {name: deque() for name in "abc"}
        while not self.leader.commit_index:
            self.tick()
        self.write()  # the followers race for the first entry

    def tick(self) -> None:
        now = self.leader.now + 1
        for node in self.nodes.values():
            if now >= node.deadline or node is self.leader:
                node.tick(now)
            self.deliver()

    def deliver(self) -> None:
        now, is_quiet = self.leader.now, False
        while not is_quiet:
            is_quiet = True
            for sender, node in self.nodes.items():
                for receiver, message in drain(node):
                    self.inboxes[receiver].append((now, sender, message))
            for receiver, node in self.nodes.items():
                inbox = self.inboxes[receiver]
                while inbox and inbox[0][0] + self.delays[receiver] <= now:
                    is_quiet = False
                    if receiver == "c":
                        self.arrival_ticks.append(now)
                    node.step(*inbox.popleft()[1:])

    def write(self) -> int:
        """Propose an entry in the next tick, and return the number of ticks that it takes to commit."""
        self.tick()
        began, index = self.leader.now, self.leader.propose(b"").index
        self.deliver()
        while self.leader.commit_index < index:
            self.tick()
        return self.leader.now - began


def test_no_write_waits_for_a_batch() -> None:
    group = RaftGroup()
    group.arrival_ticks.clear()
    assert not any(group.write() for _ in range(100))
    assert len(group.arrival_ticks) <= 100 // BATCH_TICKS + 2
    for _ in range(BATCH_TICKS):
        group.tick()
    assert group.leader.last_index == group.nodes["c"].last_index


def test_a_spare_follower_replaces_one_that_stalls() -> None:
    group = RaftGroup()
    group.write()
    del group.nodes["b"]
    assert group.write() == HEDGE_TICKS
    assert not any(group.write() for _ in range(20))


@pytest.mark.parametrize("pause", [0, 1, 4, 30])
def test_the_faster_follower_takes_over_again_after_a_hiccup(pause: int) -> None:
    group = RaftGroup()
    group.delays.update(b=2 * BATCH_TICKS, c=3)
    while group.leader.now < 50 * BATCH_TICKS:
        group.write()
    assert group.write() == 3
    group.delays["b"], recovered_at = 1, group.leader.now
    while group.leader.now < recovered_at + 8 * BATCH_TICKS:
        group.write()
        for _ in range(pause):
            group.tick()
    assert {group.write() for _ in range(100)} == {1}


def test_a_follower_with_watches_gets_every_entry_at_once() -> None:
    group = RaftGroup()
    group.nodes["c"].wants_commits = True
    for _ in range(BATCH_TICKS + 2):
        group.write()
    for _ in range(20):
        group.write()
        assert group.leader.commit_index == group.nodes["c"].commit_index


def test_the_delay_of_a_batch_is_measured_from_its_first_entry() -> None:
    """If the delay counted from the previous batch, the first write after an idle period would never be batched."""
    group = RaftGroup()
    for _ in range(3 * BATCH_TICKS):
        group.tick()
    group.write()
    for _ in range(BATCH_TICKS):
        assert group.nodes["c"].last_index < group.leader.last_index
        group.tick()
    assert group.nodes["c"].last_index == group.leader.last_index


def test_a_spare_follower_is_never_a_whole_batch_behind() -> None:
    group = RaftGroup(spare_batch_entries=5)
    for _ in range(30):
        group.write()
        assert group.leader.last_index - group.nodes["c"].last_index < 5


def test_a_spare_follower_catches_up_at_once_when_it_gets_a_watch() -> None:
    group = RaftGroup()
    group.write()
    group.nodes["c"].wants_commits = True
    group.deliver()
    assert group.nodes["c"].commit_index == group.leader.last_index


def test_a_transfer_of_the_leadership_does_not_wait_for_a_batch() -> None:
    group = RaftGroup()
    group.write()
    group.leader.transfer_leadership("c")
    group.deliver()
    assert group.nodes["c"].is_leader


def test_followers_without_watches_learn_of_a_commit_within_two_heartbeats() -> None:
    group = RaftGroup(heartbeat_ticks=BATCH_TICKS, idle_heartbeat_ticks=2 * BATCH_TICKS)
    for pause in range(2 * BATCH_TICKS, 5 * BATCH_TICKS):
        group.write()
        for tick in range(1, pause + 1):
            group.tick()
            if tick == 2 * BATCH_TICKS:
                assert {node.commit_index for node in group.nodes.values()} == {group.leader.last_index}


def test_no_follower_waits_longer_than_the_idle_interval() -> None:
    group = RaftGroup(heartbeat_ticks=5, idle_heartbeat_ticks=10)
    # Vary the time between writes, to cover every possible offset from the last heartbeat.
    for pause in range(40, 60):
        group.write()
        for _ in range(pause):
            group.tick()
    gaps = [later - earlier for earlier, later in pairwise(group.arrival_ticks)]
    assert max(gaps) == gaps[-1] == 10
