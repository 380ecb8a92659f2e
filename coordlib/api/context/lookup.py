"""
Finding the caller's transaction, so that the application never has to pass it to maps, locks or ORM adapters.

These functions search the caller's stack of transaction blocks (see `scope`). A process may have several cluster
objects, each with its own transactions. A `node` belongs to one shard of one cluster object, and `root_of(node)`
identifies that cluster object. A transaction is *dropped* if the application has discarded it without ending it.

* `innermost_scope` finds the transaction on any cluster object.
* `request_scope` finds it only if it is open and was joined by an HTTP request.
* `current_scope` finds the transaction on one cluster object, and `current_buffer` its pending writes.
* `live_scope` finds the transaction that keeps the caller's locks.

All of these except `live_scope` raise `UsageError` when they first find that the innermost transaction was dropped.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

from coordlib.api.base import Node
from coordlib.api.context.scope import Scope, ScopeRole, current_context, innermost_block
from coordlib.api.routing import root_of
from coordlib.errors import UsageError
from coordlib.patches.thread_pools import running_job

if TYPE_CHECKING:
    from coordlib.api.buffer.write_buffer import WriteBuffer

__all__ = [
    "check_for_escape",
    "current_buffer",
    "current_scope",
    "innermost_scope",
    "live_scope",
    "request_scope",
    "scope_of_other_object",
    "unsupported_in_transaction",
]


def innermost_scope() -> Scope | None:
    """
    Return the scope of the caller's innermost transaction on any cluster object, or None if there is none.

    If the application dropped that transaction without ending it, the first call raises `UsageError`.
    """
    block = innermost_block()
    return None if block is None else block.scope


def request_scope() -> Scope | None:
    """Return the scope of the transaction that the current HTTP request has joined, or None if there is none."""
    scope = innermost_scope()
    if scope is not None and scope.role is ScopeRole.HTTP_CALLEE and scope.is_open:
        return scope
    return None


def current_scope(node: Node) -> Scope | None:
    """
    Return the scope of the caller's innermost transaction on the cluster object of `node`, or None.

    See `innermost_scope` for possible errors.
    """
    block = innermost_block()
    while block is not None and block.scope.node is not root_of(node):
        block = block.outer
    return None if block is None else block.scope


def live_scope(node: Node) -> Scope | None:
    """
    Return the scope of the transaction that keeps the caller's locks on `node` until its end, or None.

    Prefer the caller's transaction on the cluster object of `node`, and fall back to its innermost transaction on any
    other. This never raises: it skips a dropped transaction, and leaves the next operation to report it.
    """
    # Pop the stale blocks, which were exited from another context or inherited by a new thread. Stop at a dropped
    # block, for which `remove_if_stale` would raise.
    block = current_context.get().block
    while block is not None and not block.is_dropped and block.remove_if_stale():
        block = current_context.get().block

    fallback = None
    while block is not None:
        if not block.is_dropped:
            if block.scope.node is root_of(node):
                return block.scope
            fallback = fallback or block.scope
        block = block.outer
    return fallback


def current_buffer(node: Node) -> WriteBuffer | None:
    """Return the write buffer of the caller's transaction, if any, and bind that transaction to the shard of `node`."""
    scope = current_scope(node)
    if scope is None:
        return None
    scope.buffer.bind_to_shard(node)
    return scope.buffer


def scope_of_other_object(node: Node) -> Scope | None:
    """Return the caller's open transaction, if it has one but none on the cluster object of `node`."""
    scope = innermost_scope()
    if scope is not None and scope.is_open and current_scope(node) is None:
        return scope
    return None


def check_for_escape(node: Node, action: str = "a write", *, may_write: bool = True) -> None:
    """
    Refuse `action` through `node` if it would take effect regardless of the transaction that the caller works for.

    There are three such cases:

    * The caller is a job that a transaction has submitted to a thread pool. The action is refused unless that
      transaction has committed. If the commit has begun, this waits for its outcome.
    * The caller serves a request that has already voted, as a streamed body does, and `may_write` is True.
    * The caller's transaction is on a different cluster object than `node`.
    """
    job = running_job()
    if job is not None and innermost_scope() is None:
        job.check(action, may_write=may_write)
    if (scope := scope_of_other_object(node)) is not None:
        raise scope.refuse(
            "wrong-context",
            f"the current transaction belongs to another cluster object, so {action} through this one would not "
            "follow its outcome. Use the object that began or joined the transaction, or do this in "
            "`with coordlib.independent():`",
        )


def unsupported_in_transaction(why: str) -> Exception:
    """Return the error for something that cannot be done in a transaction. See `Scope.refuse_if_callee`."""
    scope = innermost_scope()
    error = UsageError(why)
    return error if scope is None else scope.refuse_if_callee("unsupported", error)
