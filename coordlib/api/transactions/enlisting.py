"""
Adding a database to a transaction, which is called *enlisting* it.

A *resource* is a database that is registered with the cluster object, and a *branch* is one transaction's work in it.
The application enlists a resource with `Transaction.enlist`, and an ORM does so automatically through an
`AutoEnlister`. Either way, the first use opens a branch, and later uses get the same one.

Most functions here take these two parameters:

* `scope` is the state that all the code in one transaction shares in this process. `scope.work` has the transaction's
  global id (*gtid*), deadline and branches, and `scope.buffer` has its reads and writes of maps, counters and streams.
* `using` is the application's own connection, or `...` if the resource should provide one. None is refused, because it
  is what Django has in place of a connection that is not open.

A *callee* is a process that has joined another application's transaction. If it cannot enlist a resource, that also
prevents the commit (`refusing_if_callee`), because its caller might never see the exception.

The module begins with `install_patches`, which runs before every transaction. The entry points for applications and for
ORMs follow, and then their shared helpers.
"""

from __future__ import annotations

from collections.abc import Callable
from contextvars import Context
from dataclasses import dataclass
from functools import cache, partial
from typing import Any, TypeVar, cast

from coordlib import patches
from coordlib.api.base import Node, ensure_running
from coordlib.api.context.hooks import Hook
from coordlib.api.context.lookup import current_scope, innermost_scope
from coordlib.api.context.scope import Scope, ScopeRole, current_context
from coordlib.api.transactions.coordinator import Coordinator
from coordlib.errors import RefusalReason, UsageError
from coordlib.operations.aio import asyncio, running_loop
from coordlib.operations.pool import start_thread
from coordlib.operations.request import Do, OpGen, Together
from coordlib.patches.thread_pools import guard_thread_pools
from coordlib.sql.statements import Statement
from coordlib.system import triggers
from coordlib.txn.advisory import RELEASED_EARLY
from coordlib.txn.branches import AsyncBranch, AsyncResource, Branch, Recoverable, Resource
from coordlib.txn.frameworks import FrameworkBranch, InThread, Origin, OrmSessions
from coordlib.txn.participants import LocalParticipant, check_can_prepare

__all__ = ["AutoEnlister", "AutoEnlisterFinder", "aenlist", "enlist", "install_patches"]

S = TypeVar("S", bound=OrmSessions)


def install_patches() -> None:
    """
    Patch the libraries that have been imported by now, so that they cannot write outside the transaction unnoticed.

    For example, a job in a thread pool does not inherit the transaction that submitted it.

    Raises:
        ConfigError: A patch that safety depends on does not fit the installed version of its library. This is raised by
            every call, not only by the one that tried to install the patch.
    """
    _guard_thread_pools()
    triggers.TRANSACTION.fire()
    patches.check()


@cache
def _guard_thread_pools() -> None:
    """Patch the thread pools. The cache makes later calls do nothing."""
    guard_thread_pools(_find_submitter)


def _find_submitter() -> Scope | None:
    """Return the transaction of a caller that is submitting a job to a thread pool, or None."""
    block = current_context.get().block
    # `innermost_scope` raises if the application has dropped its transaction without ending it. That error should come
    # from the application's next use of the cluster, and not from the pool's `submit()`.
    if block is None or block.is_dropped:
        return None
    return innermost_scope()


def enlist(scope: Scope, resource: Resource[Any] | Branch[Any], using: object) -> object:
    """Add `resource` to the transaction, and return its connection or session. This implements `Transaction.enlist`."""
    with scope.refusing_if_callee():
        if not isinstance(resource, Resource):
            return scope.node.run(_adopt_gen(scope, resource, using))
        if (branch := _find_enlisted(scope, resource, using)) is None:
            branch = _open_branch(scope, resource, using)
        return _connection_of(scope, branch)


async def aenlist(scope: Scope, resource: Resource[Any] | Branch[Any], using: object) -> object:
    """
    Add `resource` to the transaction, and return its connection or session.

    This implements `AsyncTransaction.enlist`.
    """
    with scope.refusing_if_callee():
        if not isinstance(resource, Resource):
            return await scope.node.arun(_adopt_gen(scope, resource, using))
        if (branch := _find_enlisted(scope, resource, using)) is None:
            branch = await _aopen_branch(scope, resource, using)
        return _connection_of(scope, branch)


def _open_branch(scope: Scope, resource: Resource[Any], using: object) -> Branch[Any]:
    """Begin a branch in `resource` and add it to the transaction. Return it, or the one that another thread added."""
    coordinator = scope.node.component(Coordinator)
    if not scope.work.gtid:
        scope.node.run(coordinator.ensure_gtid_gen(scope))
    arguments = _begin_arguments(coordinator, scope, resource)
    if running_loop() is not None:
        scope.has_blocked_loop = True  # this function blocks, and it was called on an event loop's thread
    if using is ... and coordinator.admission.applies_to(scope):
        # The connection will come from the resource's pool, so wait until the pool can serve another transaction.
        scope.node.run(coordinator.admission.admit_late_gen(scope, resource))
    branch = resource.begin(*arguments) if using is ... else resource.enlist(using, *arguments)
    _check_is_branch(resource, branch)
    added = None
    try:
        added = _add(scope, branch)
        return added
    finally:
        if added is not branch:  # `_add` has raised, or another thread has enlisted the resource first
            branch.rollback()


async def _aopen_branch(scope: Scope, resource: Resource[Any], using: object) -> Branch[Any]:
    """Do what `_open_branch` does, but without blocking the event loop."""
    coordinator = scope.node.component(Coordinator)
    if not scope.work.gtid:
        await scope.node.arun(coordinator.ensure_gtid_gen(scope))
    arguments = _begin_arguments(coordinator, scope, resource)
    if using is ...:
        await scope.node.arun(coordinator.admission.admit_late_gen(scope, resource))
    branch: Branch[Any]
    if isinstance(resource, AsyncResource):
        if using is ...:
            branch = await resource.abegin(*arguments)
        else:
            branch = await resource.aenlist(using, *arguments)
    elif using is ...:
        branch = await _open_in_thread(scope, partial(resource.begin, *arguments))
    else:
        branch = await scope.node.arun(_open_on_own_connection_gen(partial(resource.enlist, using, *arguments)))
    _check_is_branch(resource, branch)
    added = None
    try:
        added = _add(scope, branch)
        return added
    finally:
        if added is not branch:  # `_add` has raised, or another task has enlisted the resource first
            if isinstance(branch, AsyncBranch):
                await branch.arollback()
            else:
                await asyncio.to_thread(branch.rollback)


@dataclass(frozen=True)
class AutoEnlisterFinder:
    """
    The object through which an ORM's adapter finds the caller's transaction on the cluster object of `node`.

    It implements `txn.frameworks.TransactionFinder`, which documents the methods.
    """

    node: Node

    @staticmethod
    def peek() -> object:
        return current_context.get().block

    def __call__(self) -> AutoEnlister | None:
        return AutoEnlister.of(current_scope(self.node))

    @staticmethod
    def innermost() -> AutoEnlister | None:
        return None if current_context.get().block is None else AutoEnlister.of(innermost_scope())

    def owns(self, transaction: object) -> bool:
        return isinstance(transaction, AutoEnlister) and transaction.scope.node is self.node


@dataclass(frozen=True)
class AutoEnlister:
    """
    An adapter through which an ORM automatically enlists in the current transaction.

    It gives the adapters in `coordlib.databases` a narrow view of a `Scope`. It implements
    `txn.frameworks.CurrentTransaction`, which documents the properties and methods.
    """

    scope: Scope

    @classmethod
    def of(cls, scope: Scope | None) -> AutoEnlister | None:
        """Wrap `scope`. Return None if there is no transaction, or if it belongs to the parent of a forked process."""
        return None if scope is None or scope.is_inherited else cls(scope)

    @property
    def gtid(self) -> bytes:
        return self.scope.work.gtid

    @property
    def is_open(self) -> bool:
        return self.scope.is_open

    @property
    def has_committed(self) -> bool | None:
        return self.scope.work.has_committed

    @property
    def written_databases(self) -> dict[object, object]:
        return self.scope.work.written_databases

    @property
    def is_current_request(self) -> bool:
        return self.scope.is_current_request

    @property
    def has_independent_calls(self) -> bool:
        return current_context.get().independent_calls_id is not None

    @property
    def is_callee(self) -> bool:
        return self.scope.role is not ScopeRole.INITIATOR

    @property
    def is_service(self) -> bool:
        return self.scope.role is ScopeRole.SERVICE

    @property
    def blocks_event_loop(self) -> bool:
        return self.scope.blocks_event_loop

    def check_open(self) -> None:
        try:
            self.scope.check_active()
        except UsageError as error:
            # Log the error too. A task that has outlived its transaction is rarely awaited, so it could go unnoticed.
            self.scope.work.log_refusal(str(error))
            raise

    def refuse(self, reason: RefusalReason, why: str) -> Exception:
        return self.scope.refuse(reason, why)

    def find_branch(self, resource: Resource[Any]) -> Branch[Any] | None:
        return _branch_of(self.scope, resource)

    def branch_in(self, resource: Resource[Any]) -> Branch[Any]:
        if running_loop() is not None:
            self.scope.has_blocked_loop = True
        self.check_open()
        if (branch := _branch_of(self.scope, resource)) is not None:
            return branch
        with self.scope.refusing_if_callee():
            return _open_branch(self.scope, resource, using=...)

    async def abranch_in(self, resource: Resource[Any]) -> Branch[Any]:
        self.check_open()
        if (branch := _branch_of(self.scope, resource)) is not None:
            return branch
        with self.scope.refusing_if_callee():
            return await _aopen_branch(self.scope, resource, using=...)

    def sessions(self, create: Callable[[], S]) -> S:
        with self.scope.enlisting:
            if self.scope.sessions is None:
                sessions = create()
                self.scope.sessions = sessions
                self.scope.work.observers.append(sessions.note_outcome)
            return cast(S, self.scope.sessions)

    def before_lock_statement(self, statement: Statement, connection: object) -> None:
        """Keep the database's advisory locks that `statement` is about to release, or else prevent the commit."""
        work = self.scope.work
        if not self.is_open:
            return
        may_commit = work.advisory_locks.protect(statement, connection, work.participants)
        if may_commit:
            return
        if self.scope.node.clock() < work.expires_ms:  # otherwise the timeout is the reason for the abort
            work.refuse(RELEASED_EARLY)

    def capture_origin(self) -> Origin:
        return self.scope.capture_origin()

    def on_commit(self, hook: Hook, in_thread: InThread, origin: Origin | None) -> None:
        self.scope.add_hook("on_commit", hook, in_thread, origin)


def _adopt_gen(scope: Scope, branch: object, using: object) -> OpGen[Branch[Any]]:
    """Add a branch that the application has begun itself, and return it."""
    if not isinstance(branch, Branch):
        raise UsageError(
            "enlist() takes a resource that was given to cluster.resource(...), or a coordlib.databases.Branch; got "
            f"{type(branch).__name__}. Pass your own connection as `using`"
        )
    if using is not ...:
        raise UsageError("a branch already has its connection: enlist it without using=...")
    yield from scope.node.component(Coordinator).ensure_gtid_gen(scope)
    if _branch_of(scope, branch) is None:
        scope.work.enlist(branch)
    return branch


def _check_is_branch(resource: Resource[Any], branch: object) -> None:
    if not isinstance(branch, Branch):
        raise UsageError(f"{resource!r} began a {type(branch).__name__}: derive it from coordlib.databases.Branch")


def _find_enlisted(scope: Scope, resource: Resource[Any], using: object) -> Branch[Any] | None:
    """Check `using`, and return the branch of `resource` if it is already enlisted."""
    ensure_running(scope.node)  # the cluster object may have been closed during the block
    if using is None:
        raise UsageError(
            "`using` is None: give an open connection, or leave it out. For Django's ORM, register "
            "coordlib.databases.Django instead"
        )
    branch = _branch_of(scope, resource)
    if branch is not None and using is not ... and using is not _connection_of(scope, branch):
        raise UsageError(f"{resource!r} is already enlisted, on another connection")
    return branch


def _branch_of(scope: Scope, resource: Recoverable | Branch[Any]) -> Branch[Any] | None:
    for participant in scope.work.participants:
        if isinstance(participant, LocalParticipant):
            branch = participant.branch
            if branch is resource or branch.resource is resource:
                return branch
    return None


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

    def remaining_seconds() -> float:
        return max(0, work.expires_ms - clock()) / 1000

    return work.gtid, work.name_branch(resource.tag), remaining_seconds


def _add(scope: Scope, branch: Branch[Any]) -> Branch[Any]:
    """
    Add `branch` to the transaction and return it.

    If another thread or task has already enlisted the same resource, return the existing branch instead.
    """
    with scope.enlisting:
        scope.check_active()  # the transaction may have ended while the branch was being opened
        if (earlier := _branch_of(scope, branch.resource)) is not None:
            return earlier
        # Using both a database and maps, counters or streams takes a two-phase commit, which a resource such as SQLite
        # cannot prepare for. Raise now if they have been used, and through `refuse_use` below if they are used later.
        if not branch.resource.can_prepare and scope.buffer.is_used:
            check_can_prepare(branch.resource)
        scope.work.enlist(branch)
        if isinstance(branch, FrameworkBranch):  # the branch of an ORM
            branch.is_callee = scope.role is not ScopeRole.INITIATOR
            # A rollback does not restore an ORM's objects, so `@transactional` must not run its function again unasked.
            scope.work.has_orm = True
            scope.buffer.forbid_restart()
        if not branch.resource.can_prepare:
            scope.buffer.refuse_use = partial(check_can_prepare, branch.resource)
        return branch


def _open_on_own_connection_gen(open_branch: Callable[[], Branch[Any]]) -> OpGen[Branch[Any]]:
    """
    Open a branch on the application's own connection, in a worker thread.

    If the task is cancelled, this waits for the rollback, because the application may reuse the connection immediately.
    """
    opened: list[Branch[Any]] = []
    try:
        yield Do(lambda: opened.append(open_branch()))
    except asyncio.CancelledError:
        if opened:
            # `Together` returns errors instead of raising them, so a failed rollback cannot hide the cancellation.
            yield Together([Do(opened[0].rollback)])
        raise
    return opened[0]


async def _open_in_thread(scope: Scope, open_branch: Callable[[], Branch[Any]]) -> Branch[Any]:
    """Open a branch on a thread. If the task is cancelled, the branch is rolled back as soon as it is open."""
    agent = scope.node.component(Coordinator).agent

    def roll_back(opened: asyncio.Future[Branch[Any]]) -> None:
        if not opened.cancelled() and opened.exception() is None:
            agent.call_later(opened.result().rollback)

    # Opening may wait for a connection, whose current user may need the loop's thread pool in order to return it. So
    # start a new thread instead of occupying one of that pool.
    future = asyncio.wrap_future(Context().run(start_thread, open_branch, "coordlib-io"))
    try:
        return await asyncio.shield(future)
    except asyncio.CancelledError:
        future.add_done_callback(roll_back)
        raise


def _connection_of(scope: Scope, branch: Branch[Any]) -> object:
    """Return the connection or session that the application works with."""
    if isinstance(branch, FrameworkBranch):
        return branch.session_for(AutoEnlister(scope))
    return branch.connection
