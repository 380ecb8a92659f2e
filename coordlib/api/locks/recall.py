"""How a process that does not wait for a lock finds out whether another process uses it, or only keeps it (see `cache`)."""

from __future__ import annotations

from typing import Final

from coordlib.api.core.base import Node, ask_gen
from coordlib.machine.locks import Locks
from coordlib.ops.request import OpGen, Pause
from coordlib.wire.messages import RequestKind

__all__ = ["RECALL_MS", "is_taken_gen"]

RECALL_MS: Final = 500
"""A process that keeps an idle lock has so long to give it back. After that the lock counts as taken."""

POLL_MS: Final = 2


def is_taken_gen(node: Node, names: list[bytes], permits: int) -> OpGen[bool]:
    """Whether an acquisition with these permits would have to wait. Kept locks are recalled first."""
    query = Locks.is_taken.encode(names, permits)
    is_taken, kept = yield from ask_gen(node, RequestKind.QUERY, query)
    for name, _ in kept:
        yield from ask_gen(node, RequestKind.COMMAND, Locks.recall.encode(name))
    start, recalled = node.clock(), kept
    while any(each in recalled for each in kept) and (spent_ms := node.clock() - start) < RECALL_MS:
        yield Pause(min(POLL_MS + spent_ms, RECALL_MS - spent_ms) / 1000)
        is_taken, kept = yield from ask_gen(node, RequestKind.QUERY, query)
    return bool(is_taken)
