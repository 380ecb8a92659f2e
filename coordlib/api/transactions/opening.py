"""
Opening a transaction's branch in a resource.

`enlisting` and `auto_enlisting` call this module when a transaction first uses a resource. Two threads or tasks may do
so at once. Both then open a branch, but only the first one is added to the transaction, and the other is rolled back.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator
from contextlib import contextmanager
from contextvars import Context
from functools import partial
from typing import Any

from coordlib.api.context.scope import Scope, ScopeRole
from coordlib.api.transactions.coordinator import Coordinator
from coordlib.errors import TransactionAborted, UsageError
from coordlib.operations.aio import asyncio, running_loop
from coordlib.operations.pool import start_thread
from coordlib.operations.request import Do, OpGen, Together
from coordlib.txn.branches import AsyncBranch, AsyncResource, Branch, ConnectedTooLate, Recoverable, Resource
from coordlib.txn.orms import FrameworkBranch
from coordlib.txn.participants import LocalParticipant, check_can_prepare
from coordlib.txn.work import BranchContext

__all__ = ["aopen_branch", "branch_of", "late_connection_error", "open_branch"]


def branch_of(scope: Scope, resource: Recoverable | Branch[Any]) -> Branch[Any] | None:
    """Return the transaction's branch in `resource`, if any. Given a branch, return it if it is enlisted."""
    for participant in scope.work.participants:
        if isinstance(participant, LocalParticipant):
            branch = participant.branch
            if branch is resource or branch.resource is resource:
                return branch
    return None


def open_branch(scope: Scope, resource: Resource[Any], using: object) -> Branch[Any]:
    """
    Begin a branch in `resource` and add it to the transaction. Return it, or the one that another thread added.

    `using` is the application's own connection, or `...` to take one from the resource's pool. In that case, this may
    first wait for *admission*, which limits the number of transactions to what the pool can serve (see `admission`).
    """
    uses_pool = using is ...
    coordinator = scope.node.component(Coordinator)
    if not scope.work.gtid:  # the transaction has no id yet
        scope.node.run(coordinator.ensure_gtid_gen(scope))
    arguments = _begin_arguments(coordinator, scope, resource)
    if running_loop() is not None:
        scope.has_blocked_loop = True  # this function blocks, and it was called on an event loop's thread
    # `admit_late_gen` checks `applies_to` itself. Checking it here only saves running the generator.
    if uses_pool and coordinator.admission.applies_to(scope):
        scope.node.run(coordinator.admission.admit_late_gen(scope, resource))
    with _aborting_if_late(scope, resource):
        branch = resource.begin(*arguments) if uses_pool else resource.enlist(using, *arguments)
    _check_is_branch(resource, branch)
    added = None
    try:
        added = _add_unless_enlisted(scope, branch)
        return added
    finally:
        if added is not branch:  # it could not be added, or another thread has enlisted the resource first
            branch.rollback()


async def aopen_branch(scope: Scope, resource: Resource[Any], using: object) -> Branch[Any]:
    """Do what `open_branch` does, but without blocking the event loop."""
    uses_pool = using is ...
    coordinator = scope.node.component(Coordinator)
    if not scope.work.gtid:
        await scope.node.arun(coordinator.ensure_gtid_gen(scope))
    arguments = _begin_arguments(coordinator, scope, resource)
    if uses_pool:
        await scope.node.arun(coordinator.admission.admit_late_gen(scope, resource))
    branch: Branch[Any]
    with _aborting_if_late(scope, resource):
        if isinstance(resource, AsyncResource):
            if uses_pool:
                branch = await resource.abegin(*arguments)
            else:
                branch = await resource.aenlist(using, *arguments)
        elif uses_pool:
            branch = await _open_in_thread(scope, partial(resource.begin, *arguments))
        else:
            branch = await scope.node.arun(_open_on_own_connection_gen(partial(resource.enlist, using, *arguments)))
    _check_is_branch(resource, branch)
    added = None
    try:
        added = _add_unless_enlisted(scope, branch)
        return added
    finally:
        if added is not branch:  # it could not be added, or another task has enlisted the resource first
            if isinstance(branch, AsyncBranch):
                await branch.arollback()
            else:
                await asyncio.to_thread(branch.rollback)


def late_connection_error(scope: Scope, awaited: str, waited_ms: int) -> TransactionAborted:
    """Record that the connection `awaited` has arrived after the deadline, and return the error to raise."""
    now_ms = scope.node.clock()
    began_ms = now_ms - waited_ms
    if began_ms >= scope.work.expires_ms:  # the wait is not the cause
        return scope.work.error_for(scope.work.note_expiry(), now_ms)
    why = f"the time ran out during a wait of {waited_ms / 1000:.2f} s for {awaited}"
    return scope.work.abort_later("deadline", why, now_ms, since_ms=began_ms)


@contextmanager
def _aborting_if_late(scope: Scope, resource: Resource[Any]) -> Iterator[None]:
    began_ms = scope.node.clock()
    try:
        yield
    except ConnectedTooLate:
        waited_ms = scope.node.clock() - began_ms
        raise late_connection_error(scope, f"a connection to {resource.name!r}", waited_ms) from None


def _begin_arguments(
    coordinator: Coordinator, scope: Scope, resource: Resource[Any]
) -> tuple[bytes, bytes, Callable[[], float]]:
    """
    Check that `resource` can join the transaction, and return the arguments for `Resource.begin`.

    These are the gtid, the name of the new branch, and a function that returns the seconds left until the deadline.
    """
    work = scope.work
    clock = scope.node.clock
    coordinator.agent.check_registered(resource)
    work.check_can_enlist(resource)
    if clock() >= work.expires_ms:
        # The resource is about to fail for lack of time. Record the true cause first, so that it is not blamed.
        work.note_expiry(f"the time ran out before the application had reached resource {resource.name!r}")

    return work.gtid, work.name_branch(resource.tag), BranchContext(work, clock)


def _check_is_branch(resource: Resource[Any], branch: object) -> None:
    if not isinstance(branch, Branch):
        raise UsageError(f"{resource!r} began a {type(branch).__name__}: derive it from coordlib.databases.Branch")


def _add_unless_enlisted(scope: Scope, branch: Branch[Any]) -> Branch[Any]:
    """
    Add `branch` to the transaction and return it.

    If another thread or task has already enlisted the same resource, return the existing branch instead.
    """
    with scope.enlisting:
        scope.check_active()  # the transaction may have ended while the branch was being opened
        if (earlier := branch_of(scope, branch.resource)) is not None:
            return earlier
        # `scope.buffer` has the transaction's use of maps, counters and streams. Combining those with a database takes
        # a two-phase commit, which a resource such as SQLite does not support. Raise now if they have been used.
        if not branch.resource.can_prepare and scope.buffer.is_used:
            check_can_prepare(branch.resource)
        scope.work.enlist(branch)
        if isinstance(branch, FrameworkBranch):  # the branch of an ORM
            branch.is_callee = scope.role is not ScopeRole.INITIATOR
            # A rollback does not restore an ORM's objects, so `@transactional` must not run its function again unasked.
            scope.work.has_orm = True
            scope.buffer.forbid_restart()
        if not branch.resource.can_prepare:
            # Raise the same error if a map, counter or stream is used later.
            scope.buffer.refuse_use = partial(check_can_prepare, branch.resource)
        return branch


def _open_on_own_connection_gen(begin_branch: Callable[[], Branch[Any]]) -> OpGen[Branch[Any]]:
    """
    Open a branch on the application's own connection, in a worker thread.

    If the task is cancelled, this waits for the rollback, because the application may reuse the connection immediately.
    """
    opened: list[Branch[Any]] = []
    try:
        yield Do(lambda: opened.append(begin_branch()))
    except asyncio.CancelledError:
        if opened:
            # `Together` returns errors instead of raising them, so a failed rollback cannot hide the cancellation.
            yield Together([Do(opened[0].rollback)])
        raise
    return opened[0]


async def _open_in_thread(scope: Scope, begin_branch: Callable[[], Branch[Any]]) -> Branch[Any]:
    """Open a branch on a thread. If the task is cancelled, the branch is rolled back as soon as it is open."""
    agent = scope.node.component(Coordinator).agent

    def roll_back(opened: asyncio.Future[Branch[Any]]) -> None:
        if not opened.cancelled() and opened.exception() is None:
            agent.call_later(opened.result().rollback)

    # Opening may wait for a connection, whose current user may need the loop's thread pool in order to return it. So
    # start a new thread instead of occupying one of that pool. The empty `Context` keeps the thread from inheriting
    # this task's context variables, such as its current transaction.
    future = asyncio.wrap_future(Context().run(start_thread, begin_branch, "coordlib-io"))
    try:
        return await asyncio.shield(future)
    except asyncio.CancelledError:
        future.add_done_callback(roll_back)
        raise
