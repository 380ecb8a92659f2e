"""Guarded writes, which the cluster refuses unless a lock is still held with the fencing token of their grant."""

from __future__ import annotations

from typing import Protocol

from coordlib.api.base import NOT_GIVEN, Fence, Node
from coordlib.api.routing import root_of, together
from coordlib.errors import ClusterClosed, StaleGrant, UsageError

__all__ = ["EncodedGuard", "Guard", "fence_of", "guard_of"]

EncodedGuard = tuple[bytes, int] | None


class Guard(Protocol):
    """The interface of a lock's grant, which can guard a write in the same cluster."""

    def fence(self) -> Fence: ...


def fence_of(guard: Guard | None, node: Node) -> Fence:
    """
    Check that a lock's grant can guard a write on `node`, and return the lock name and token to verify.

    Raises:
        UsageError: `guard` is not a grant, or comes from another shard or cluster, where its token has a different
            meaning.
        StaleGrant: The grant's cluster object has been closed, or the grant is known to be lost.
        NoQuorum: The grant comes from another cluster object, and one of the two does not know its cluster's identity
            yet.
    """
    if guard is None:
        raise UsageError(
            "guard is None, so nothing was written: the lock or leadership was never acquired, or is no longer held. "
            "Pass the grant that `with`, acquire() or campaign() returned, or leave the guard out to write without one"
        )
    if not hasattr(guard, "fence"):
        raise UsageError(f"guard must be the grant of a lock; got {type(guard).__name__}")
    fence = guard.fence()
    if root_of(fence.node) is not root_of(node):
        try:
            theirs = fence.node.cluster_uuid
        except ClusterClosed as error:
            raise StaleGrant(
                "the lock was released because its cluster object was closed", token=fence.token
            ) from error
        if theirs != node.cluster_uuid:
            raise UsageError("guard is a grant of another cluster: its lock protects nothing here")
    together(node, fence.node)  # raises if the lock may be on another shard
    return fence


def guard_of(guard: Guard, node: Node) -> EncodedGuard:
    """Encode the optional guard of a write as (lock, token). See `fence_of` for possible errors."""
    if guard is NOT_GIVEN:
        return None
    fence = fence_of(guard, node)
    return fence.key, fence.token
