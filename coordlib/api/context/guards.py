"""
Guarded writes, as in `map.put(key, value, guard=grant)`, which the cluster refuses unless a lock is still held.

A guarded write carries the lock's name and the grant's fencing token, and the cluster compares them with the lock's
current holder. So a process that has lost the lock without noticing cannot write.

This module checks the `guard` argument of such a write, and extracts the name and the token before anything is sent.
"""

from __future__ import annotations

from typing import Protocol

from coordlib.api.base import NOT_GIVEN, Fence, Node
from coordlib.api.routing import root_of, together
from coordlib.errors import ClusterClosed, StaleGrant, UsageError

__all__ = ["EncodedGuard", "Guard", "fence_of", "guard_of"]

EncodedGuard = tuple[bytes, int] | None  # the lock's name and the fencing token, or None for an unguarded write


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
        # The grant comes from another cluster object. That is allowed if both objects use the same cluster.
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
    """
    Encode the guard of a write as (lock, token), or return None if the application has left the argument out.

    An explicit `guard=None` is an error, because it may be the result of a failed acquisition. See `fence_of`.
    """
    if guard is NOT_GIVEN:
        return None
    fence = fence_of(guard, node)
    return fence.key, fence.token
