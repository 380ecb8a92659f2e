"""
The objects through which an ORM finds the caller's transaction, and adds its database to that transaction.

The application does not call `Transaction.enlist` for an ORM. Instead, the ORM's adapter in `coordlib.databases` asks
an `AutoEnlisterFinder` for the current transaction. The resulting `AutoEnlister` gives it a branch.

A scope's `work` lists the transaction's participants and records the outcome.
"""

from __future__ import annotations

from collections.abc import Callable, Collection
from dataclasses import dataclass
from typing import Any, TypeVar, cast

from coordlib.api.base import Node
from coordlib.api.context.hooks import Hook
from coordlib.api.context.lookup import current_scope, innermost_scope
from coordlib.api.context.scope import Scope, ScopeRole, current_context
from coordlib.api.on_commit.hook_registrar import HookRegistrar
from coordlib.api.transactions.opening import aopen_branch, branch_of, late_connection_error, open_branch
from coordlib.errors import RefusalReason, UsageError
from coordlib.operations.aio import running_loop
from coordlib.sql.statements import Statement
from coordlib.txn.advisory import RELEASED_EARLY
from coordlib.txn.branches import Branch, Resource
from coordlib.txn.orms import DatabaseName, InThread, Origin, OrmSessions
from coordlib.txn.savepoints import Savepoints

__all__ = ["AutoEnlister", "AutoEnlisterFinder"]

S = TypeVar("S", bound=OrmSessions)


@dataclass(frozen=True)
class AutoEnlisterFinder:
    """The `txn.orms.TransactionFinder` of the cluster object that `node` belongs to."""

    node: Node

    @staticmethod
    def peek() -> object:
        """Check cheaply for a transaction. None means that the caller is in none, and anything else that it may be."""
        return current_context.get().block

    def __call__(self) -> AutoEnlister | None:
        """Return the caller's innermost transaction on this cluster object."""
        return AutoEnlister.of(current_scope(self.node))

    @staticmethod
    def innermost() -> AutoEnlister | None:
        """Return the caller's innermost transaction on any cluster object."""
        return None if current_context.get().block is None else AutoEnlister.of(innermost_scope())

    def owns(self, transaction: object) -> bool:
        return isinstance(transaction, AutoEnlister) and transaction.scope.node is self.node


@dataclass(frozen=True)
class AutoEnlister:
    """
    An adapter through which an ORM automatically enlists in the current transaction.

    It gives the adapters in `coordlib.databases` a narrow view of a `Scope`. It implements
    `txn.orms.CurrentTransaction`, which documents the properties and methods.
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

    def has_committed_writes(self, database: DatabaseName) -> bool:
        return self.scope.has_committed_writes(database)

    @property
    def savepoints(self) -> Savepoints:
        return self.scope.savepoints

    @property
    def inner_blocks(self) -> Collection[object]:
        return self.scope.inner_blocks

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

    def note_connected(self, awaited: str, waited_s: float) -> None:
        waited_ms = round(waited_s * 1000)
        if self.scope.node.clock() >= self.scope.work.expires_ms:
            raise late_connection_error(self.scope, awaited, waited_ms)
        self.scope.work.note_wait(awaited, waited_ms)

    def find_branch(self, resource: Resource[Any]) -> Branch[Any] | None:
        return branch_of(self.scope, resource)

    def branch_in(self, resource: Resource[Any]) -> Branch[Any]:
        """Return the transaction's branch in `resource`, and begin one if there is none. This may block."""
        if running_loop() is not None:  # a blocking ORM is being used on the thread of an event loop
            self.scope.has_blocked_loop = True
        self.check_open()
        if (branch := branch_of(self.scope, resource)) is not None:
            return branch
        with self.scope.refusing_if_callee():
            return open_branch(self.scope, resource, using=...)  # `...` lets the resource provide the connection

    async def abranch_in(self, resource: Resource[Any]) -> Branch[Any]:
        self.check_open()
        if (branch := branch_of(self.scope, resource)) is not None:
            return branch
        with self.scope.refusing_if_callee():
            return await aopen_branch(self.scope, resource, using=...)

    def sessions(self, create: Callable[[], S]) -> S:
        """Return the transaction's record of ORM sessions, which `create` makes on first use."""
        with self.scope.enlisting:
            if self.scope.sessions is None:
                sessions = create()
                self.scope.sessions = sessions
                self.scope.work.observers.append(sessions.note_outcome)
            return cast(S, self.scope.sessions)

    def before_lock_statement(self, statement: Statement, connection: object) -> None:
        """
        Prepare for a `statement` that takes or releases an advisory lock, such as `pg_advisory_lock`.

        If the lock were released before the real commit, its next holder would not see the rows written under it. So
        either the branch holds on to the lock until it has finished, or the transaction is made to abort.
        """
        work = self.scope.work
        if not self.is_open:
            return
        may_commit = work.advisory_locks.protect(statement, connection, work.participants)
        if may_commit:
            return
        if self.scope.node.clock() < work.expires_ms:  # otherwise the timeout is the reason for the abort
            work.refuse(RELEASED_EARLY)

    def capture_origin(self) -> Origin:
        return HookRegistrar(self.scope).capture_origin()

    def on_commit(self, hook: Hook, in_thread: InThread, origin: Origin | None, *, is_robust: bool) -> None:
        HookRegistrar(self.scope).add("on_commit", hook, in_thread, origin, library="Django", is_robust=is_robust)
