"""Nodes of the core, for tests. The test is their clock, their disk and their network."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import Any

from coordlib.cbor import decode, encode
from coordlib.raft.config import RaftConfig
from coordlib.raft.messages import AppendReply, Configuration, Entry, HardState, RaftMessage, SnapshotMeta, VoteReply
from coordlib.raft.rawnode import RawNode


def encode_configuration(configuration: Configuration) -> bytes:
    return encode([list(names) for names in configuration])


def decode_configuration(data: bytes) -> Configuration:
    voters, learners, outgoing = decode(data)
    return Configuration(tuple(voters), tuple(learners), tuple(outgoing))


def make_node(
    node_id: str,
    voters: Sequence[str],
    *,
    term: int = 0,
    vote: str = "",
    entries: Sequence[Entry] = (),
    snapshot: SnapshotMeta | None = None,
    learners: Sequence[str] = (),
    now: int = 0,
    random_ticks: Callable[[int, int], int] | None = None,
    **settings: Any,
) -> RawNode:
    """A node that starts at tick `now` with what its disk holds."""
    configuration = Configuration(tuple(voters), tuple(learners))
    return RawNode(
        RaftConfig(node_id=node_id, **settings),
        hard_state=HardState(term, vote),
        snapshot=snapshot or SnapshotMeta(0, 0, configuration),
        entries=entries,
        random_ticks=random_ticks or (lambda low, high: low),
        now=now,
        decode_configuration=decode_configuration,
    )


def log_of(*terms: int, start: int = 0) -> list[Entry]:
    """Entries with these terms at consecutive indexes."""
    return [Entry(term, start + position, 1, b"") for position, term in enumerate(terms, 1)]


def drain(node: RawNode) -> list[tuple[str, RaftMessage]]:
    """Let the disk do everything at once; return all messages in the order in which they may leave."""
    messages: list[tuple[str, RaftMessage]] = []
    while node.has_ready():
        ready = node.ready()
        messages += ready.messages
        messages += node.persisted(ready)
        node.check_invariants()
    return messages


def campaign(node: RawNode, *supporters: str) -> None:
    """Let the election timeout end, and grant the pre-votes. The node then asks for votes in its next term."""
    node.tick(node.deadline)
    drain(node)
    term = node.term + 1
    for name in supporters:
        node.step(name, VoteReply(term, term, True, True))
    drain(node)


def elect(node: RawNode, *voters: str) -> RawNode:
    """Make the node the leader of its next term. With several voters, its no-op is neither written nor sent yet."""
    campaign(node, *voters)
    for name in voters:
        node.step(name, VoteReply(node.term, node.term, True, False))
    assert node.is_leader
    return node


def acknowledge(node: RawNode, follower: str, index: int) -> None:
    """`follower` has everything up to `index` on its disk."""
    node.step(follower, AppendReply(node.term, 0, True, index, index, node.log.term_at(index), index))
