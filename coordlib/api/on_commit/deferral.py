"""
Holding back messages, such as tasks and mail, until the caller's transaction has committed.

A task that was queued at once could run before the transaction's rows are visible, or even though the transaction
aborts. So the adapters for task queues and mail ask `is_deferring`, and pass the sending of a message to `defer`. That
registers it as an on-commit hook, which is dropped unless the transaction commits. The application's own hooks, from
`cluster.on_commit()`, arrive through `on_commit`.

A `Scope` is the state of one transaction in this process. The caller's messages depend on a scope in these cases:

* The caller is inside the transaction's `with` block, or is a task that was started there and has outlived the block.
* The caller is a job that the transaction has submitted to a thread pool.
* The caller is serving a joined request. Such a request votes on the commit when it responds, but its code may continue
  after that, for example to stream the body.

Messages wait in memory. An outbox would survive a crash, but needs a table and a relay, and misses
`on_commit(task.delay)`, which has no message until after the commit.
"""

from __future__ import annotations

import inspect
from collections.abc import Callable, Iterable
from contextlib import nullcontext
from functools import partial

from coordlib.api.base import Node
from coordlib.api.context.hooks import Hook, check_hook, start_hook
from coordlib.api.context.independence import IndependentBlock
from coordlib.api.context.lookup import check_for_escape, current_scope, innermost_scope, scope_of_other_object
from coordlib.api.context.scope import Scope, ScopeRole, current_context
from coordlib.api.on_commit.hook_registrar import HookRegistrar
from coordlib.api.on_commit.orm_commits import run_after_orm_commits
from coordlib.errors import FlavourError, UsageError
from coordlib.operations.aio import asyncio, running_loop
from coordlib.patches.thread_pools import running_job

__all__ = ["check_not_deferred", "check_not_retried", "defer", "deferring_scope", "is_deferring", "on_commit"]


def deferring_scope() -> Scope | None:
    """
    Return the scope of the transaction that the caller's messages depend on, or None if they can be sent at once.

    They can be sent at once if there is no transaction, if it has committed, or if this process is a forked child that
    has merely inherited the transaction from its parent.

    A request that has voted gets its scope even after the commit. It may not write, whereas a task queue may keep its
    messages in a database, so they have to pass through `defer`.
    """
    scope = _originating_scope()
    if scope is None or scope.is_inherited:
        return None
    return None if scope.work.has_committed and not _is_after_vote() else scope


def _is_after_vote() -> bool:
    job = running_job()
    return job is not None and job.is_after_vote and innermost_scope() is None


def _originating_scope() -> Scope | None:
    """Return the transaction on whose behalf the caller runs, even if the caller is no longer inside its block."""
    if (scope := innermost_scope()) is not None:
        return scope
    if (job := running_job()) is not None:
        assert isinstance(job.submitter, Scope)
        return job.submitter
    return current_context.get().request  # set while a joined HTTP request is served, even after its vote


def is_deferring() -> bool:
    """Return True if a message that the caller sends now has to go through `defer`."""
    return deferring_scope() is not None


def defer(
    name: str,
    publish: Callable[[], object],
    ids: Iterable[str] = (),
    *,
    library: str = "",
    is_self_contained: bool = True,
) -> None:
    """
    Call the blocking function `publish` after the commit, and log its failure under `name`.

    Args:
        ids: The tasks whose results depend on the message. See `check_not_deferred`.
        library: If this is given, the transaction's messages for that library keep their order even in an outage.
        is_self_contained: Pass False if `publish` may run the application's own code, such as a custom mail backend.
            That code may need values of the current request, which `HookRegistrar.capture_origin` checks for.

    Raises:
        UsageError: The transaction has already ended without a commit.
    """
    scope = deferring_scope()
    hook = partial(_publish, publish)
    if scope is not None and HookRegistrar(scope).defer(
        hook, message=name, library=library, is_self_contained=is_self_contained
    ):
        scope.hooks.task_ids.update(ids)
    else:
        _publish(publish)  # the transaction has committed since the caller asked `is_deferring`


def _publish(publish: Callable[[], object]) -> None:
    # If the transaction was nested in another one, its hooks run while that outer transaction is still open. Hide the
    # outer transaction, or the message would be deferred a second time.
    with IndependentBlock():
        publish()


def check_not_deferred(task_id: str, timeout_error: type[UsageError] | None = None) -> None:
    """
    Raise `TransactionRefused` if the caller's transaction is holding back the task `task_id`.

    This is called before a wait for the task's result, which cannot arrive until the transaction has committed.

    `TransactionRefused` also prevents the commit. If `timeout_error` is given, raise that class instead and leave the
    transaction able to commit, so that a caller that expects a timeout can continue.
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


def check_not_retried(action: str, consequence: str) -> None:
    """
    Refuse `action`, which a rollback does not undo, if `@transactional` may run the caller again.

    That is always so in a callee, which cannot know whether the application that called it will retry.

    The application never sees the rollback before a retry, so it could not make up for the `consequence`. That also
    applies to a task that has outlived its attempt, unless the attempt has committed.
    """
    scope = deferring_scope()
    if scope is None or not scope.may_run_again():
        return
    place = "a call that its caller may retry" if _serves_call(scope) else "a function that @transactional may retry"
    raise scope.refuse(
        "needs-commit",
        f"{action} is refused in {place}, because a rollback does not undo it, so {consequence}. Move it, together "
        "with the work that depends on it, to cluster.on_commit() or into `with coordlib.independent():`",
    )


def _serves_call(scope: Scope) -> bool:
    """Return True if `scope`, or a transaction around the caller, is a callee's."""
    block = current_context.get().block
    while block is not None and scope.role is ScopeRole.INITIATOR:
        scope = block.scope
        block = block.outer
    return scope.role is not ScopeRole.INITIATOR


def on_commit(node: Node, hook: Hook, *, is_async: bool) -> None:
    """
    Implement `on_commit()` of the cluster object of `node`.

    Args:
        is_async: Whether that cluster object is an `AsyncCluster`, whose hooks may be coroutines.
    """
    if _defer_hook(node, hook, is_async=is_async):
        return
    loop = running_loop() if is_async else None
    if loop is None and inspect.iscoroutinefunction(hook):
        raise FlavourError("an `async def` hook was not run: call on_commit() in the event loop")
    run_after_orm_commits(partial(_call_hook, hook, is_async=is_async), loop)


def _call_hook(hook: Hook, *, is_async: bool) -> None:
    # A request that has voted may not write, but its hook may, just as if it had been registered before the commit.
    with IndependentBlock() if _is_after_vote() else nullcontext():
        result = hook()
        if is_async and inspect.isawaitable(result):
            start_hook(result)
        elif inspect.iscoroutine(result):
            result.close()
            raise FlavourError("a hook returned a coroutine, which was not run: use an AsyncCluster")


def _defer_hook(node: Node, hook: Hook, *, is_async: bool) -> bool:
    """Add an on-commit hook to the caller's transaction. Return False if there is none to wait for."""
    check_hook("on_commit", hook, is_async=is_async)
    other_scope = scope_of_other_object(node)
    if other_scope is not None:
        _add_to_other_object(other_scope, node, hook, is_async=is_async)
        return True
    scope = current_scope(node)
    if scope is not None and not scope.is_inherited:
        HookRegistrar(scope).add("on_commit", hook)
        return True
    return _defer_outside_block(node, hook)


def _add_to_other_object(scope: Scope, node: Node, hook: Hook, *, is_async: bool) -> None:
    """Add `hook` to the transaction `scope`, which belongs to a different cluster object than `node` does."""
    if is_async and not scope.is_async:
        # Refuse the hook, because a blocking transaction could not await it. This call always raises here.
        check_for_escape(node, "on_commit()")
    may_block_loop = scope.is_async and not is_async
    in_thread = asyncio.to_thread if may_block_loop else None
    HookRegistrar(scope).add("on_commit", hook, in_thread)


def _defer_outside_block(node: Node, hook: Hook) -> bool:
    """Do the work of `_defer_hook` for a caller that is not inside a transaction's block."""
    # If the caller is a job in a thread pool, this raises unless the transaction that submitted the job commits.
    check_for_escape(node, "on_commit()", may_write=False)
    # An HTTP request that has voted has left the block, but its hook must still wait for the outcome.
    scope = deferring_scope()
    if scope is None or scope.node is not node:
        return False
    return HookRegistrar(scope).defer(hook)  # False if the transaction has committed in the meantime
