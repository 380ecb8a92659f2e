"""Helpers that drive a Raft `RawNode`, with the test acting as its clock, disk and network."""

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
    """Return a node that starts at tick `now` with the given persistent state."""
    configuration = Configuration(tuple(voters), tuple(learners))
    return RawNode(
        RaftConfig(node_id=node_id, **{"tail_size_bytes": 1 << 40, **settings}),
        hard_state=HardState(term, vote),
        snapshot=snapshot or SnapshotMeta(0, 0, configuration),
        entries=entries,
        read_entries=lambda after: [entry for entry in entries if entry.index > after],
        random_ticks=random_ticks or (lambda low, high: low),
        now=now,
        decode_configuration=decode_configuration,
    )


def log_of(*terms: int, start: int = 0) -> list[Entry]:
    """Return one entry for each of `terms`, at consecutive indexes from `start + 1`."""
    return [Entry(term, start + position, 1, b"") for position, term in enumerate(terms, 1)]


def drain(node: RawNode) -> list[tuple[str, RaftMessage]]:
    """Complete all of the node's disk writes, and return its outgoing messages in order."""
    messages: list[tuple[str, RaftMessage]] = []
    while node.has_ready():
        ready = node.ready()
        messages += ready.messages
        messages += node.persisted(ready)
        node.check_invariants()
    return messages


def campaign(node: RawNode, *supporters: str) -> None:
    """Make `node` a candidate, by expiring its election timeout and giving it the pre-votes of `supporters`."""
    node.tick(node.deadline)
    drain(node)
    term = node.term + 1
    for name in supporters:
        node.step(name, VoteReply(term, term, True, True))
    drain(node)


def elect(node: RawNode, *voters: str) -> RawNode:
    """
    Make `node` the leader by giving it the votes of `voters`. Return the node.

    A new leader appends a no-op entry to its log. Unless the node is the only voter, this function returns before that
    entry is persisted or sent.
    """
    campaign(node, *voters)
    for name in voters:
        node.step(name, VoteReply(node.term, node.term, True, False))
    assert node.is_leader
    return node


def acknowledge(node: RawNode, follower: str, index: int) -> None:
    """Report to the leader `node` that `follower` has persisted all entries up to `index`."""
    node.step(follower, AppendReply(node.term, 0, True, index, index, node.log.term_at(index), index))
