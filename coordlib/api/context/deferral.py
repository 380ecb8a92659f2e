"""
Holding back messages, such as tasks and mail, until the caller's transaction has committed.

The adapters for task queues and mail ask `is_deferring`, and pass the sending of a message to `defer`. That registers
it as an on-commit hook, so the message is sent if the transaction commits, and dropped otherwise.

This also applies to code that works for the transaction without being inside its block: a job in a thread pool, a task
that has outlived the block, and the part of an ASGI request that runs after the callee has voted. Under WSGI and
Django, however, a streamed body runs outside the transaction, so neither its rows nor its messages wait for the commit.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable
from functools import partial

from coordlib.api.base import Node
from coordlib.api.context.hooks import Hook, check_hook
from coordlib.api.context.independence import IndependentBlock
from coordlib.api.context.scope import (
    Scope,
    check_for_escape,
    current_context,
    current_scope,
    innermost_scope,
    scope_of_other_object,
)
from coordlib.errors import UsageError
from coordlib.operations.aio import asyncio
from coordlib.patches.thread_pools import running_job

__all__ = ["check_not_deferred", "defer", "defer_hook", "deferring_scope", "is_deferring"]


def deferring_scope() -> Scope | None:
    """Return the transaction that the caller's messages depend on, unless there is none or it has committed."""
    scope = _originating_scope()
    if scope is None or scope.is_inherited or scope.work.has_committed:
        return None
    return scope


def _originating_scope() -> Scope | None:
    """Return the transaction on whose behalf the caller runs, even if the caller is no longer inside its block."""
    if (scope := innermost_scope()) is not None:
        return scope
    if (job := running_job()) is not None:
        assert isinstance(job.submitter, Scope)
        return job.submitter
    return current_context.get().request  # what remains of a request after its vote, such as a streamed body


def is_deferring() -> bool:
    """Return True if a message that the caller sends now has to go through `defer`."""
    return deferring_scope() is not None


def defer(name: str, publish: Callable[[], object], ids: Iterable[str] = (), *, is_self_contained: bool = True) -> None:
    """
    Call the blocking function `publish` after the commit, and log its failure under `name`.

    Args:
        ids: The tasks whose results depend on the message. See `check_not_deferred`.
        is_self_contained: Pass False if `publish` may run code that looks for the application's tenant.

    Raises:
        UsageError: The transaction has already ended without a commit.
    """
    scope = deferring_scope()
    if scope is not None and scope.defer(partial(_publish, publish), message=name, is_self_contained=is_self_contained):
        scope.hooks.task_ids.update(ids)
    else:
        _publish(publish)  # the transaction has committed in the meantime


def _publish(publish: Callable[[], object]) -> None:
    with IndependentBlock():  # the hooks of an inner transaction run in the outer one
        publish()


def check_not_deferred(task_id: str, timeout_error: type[UsageError] | None = None) -> None:
    """
    Raise `TransactionRefused` if the caller's transaction is holding back the task `task_id`.

    A refusal prevents the commit. If `timeout_error` is given, raise that instead, which leaves the transaction able to
    commit, so that a caller that expects a timeout can continue.
    """
    scope = deferring_scope()
    if scope is None or task_id not in scope.hooks.task_ids:
        return
    why = (
        f"task {task_id} is only published after the commit, so its result cannot arrive before that. Wait after "
        "the transaction, or queue the task in `with coordlib.independent():` to send it at once"
    )
    if timeout_error is not None:
        raise timeout_error(why)
    raise scope.refuse("needs-commit", why)


def defer_hook(node: Node, hook: Hook, *, is_async: bool) -> bool:
    """Add an on-commit hook to the caller's transaction. Return False if there is no transaction."""
    check_hook("on_commit", hook, is_async=is_async)
    other_scope = scope_of_other_object(node)
    if other_scope is not None:
        # The caller's transaction belongs to another cluster object, which may be of the other flavour.
        if is_async and not other_scope.is_async:  # there is no event loop for the hook
            check_for_escape(node, "on_commit()")
        may_block_loop = other_scope.is_async and not is_async
        in_thread = asyncio.to_thread if may_block_loop else None
        other_scope.add_hook("on_commit", hook, in_thread)
        return True
    scope = current_scope(node)
    if scope is None or scope.is_inherited:
        check_for_escape(node, "on_commit()")
        voted_scope = deferring_scope()  # the rest of a request runs after its vote, but possibly before the decision
        if voted_scope is None or voted_scope.node is not node:
            return False
        return voted_scope.defer(hook)
    scope.add_hook("on_commit", hook)
    return True
