"""Guarded writes: the cluster refuses them unless a lock still has the fencing token of their grant."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any, Protocol

from coordlib.api.core.base import Node, ask_gen
from coordlib.api.core.routing import root_of, together
from coordlib.errors import ClusterClosed, StaleGrant, UsageError
from coordlib.ops.request import OpGen
from coordlib.wire.messages import RequestKind

__all__ = ["EncodedGuard", "Guard", "OpenGuard", "guard_of", "write_gen"]

EncodedGuard = tuple[bytes, int] | None


class Guard(Protocol):
    """A grant of a lock of the same cluster."""

    @property
    def token(self) -> int: ...

    def _guard(self) -> EncodedGuard: ...

    @property
    def _node(self) -> Node: ...


def guard_of(guard: Guard | None, node: Node) -> EncodedGuard:
    """
    Encode the guard of a write: (lock, token). The write is refused unless the lock still has this token.

    Raises:
        UsageError: It is no grant, or one of another cluster, whose locks may have the same names and tokens.
        StaleGrant: Its handle was closed.
        NoQuorum: It is a grant of another handle, and this one does not know its cluster yet.
    """
    if guard is None:
        return None
    try:
        encoded = guard._guard()
        other = guard._node
    except AttributeError:
        raise UsageError(f"guard must be the grant of a lock; got {type(guard).__name__}") from None
    if root_of(other) is not root_of(node):
        try:
            theirs = other.cluster_uuid
        except ClusterClosed as error:
            message = "the handle that held the lock was closed, which released it"
            raise StaleGrant(message, token=guard.token) from error
        if theirs != node.cluster_uuid:
            raise UsageError("guard is a grant of another cluster: its lock protects nothing here")
    together(node, other)  # raises if the lock may be on another shard
    return encoded


class OpenGuard(tuple[bytes, int]):
    """The guard of a kept lock. Its process lends the lock again only if `resolve` was called."""

    resolve: Callable[[], object]


def write_gen(node: Node, body: bytes, guard: EncodedGuard) -> OpGen[list[Any]]:
    """Send the only command that has this guard. Returns the fields of the reply."""
    results = yield from ask_gen(node, RequestKind.COMMAND, body)
    if isinstance(guard, OpenGuard):
        guard.resolve()
    return results
