"""
The interface between transactions and ORMs, whose connections and sessions outlive a transaction.

An ORM joins the current transaction automatically, so its adapter in `coordlib.databases` and the transaction in
`coordlib.api` need to call each other. This module declares both directions:

* The adapter implements `FrameworkResource`, `FrameworkBranch` and `OrmSessions`.
* The transaction's side implements `TransactionFinder` and `CurrentTransaction`.

A *hook* is a function that the application registers to run after the outcome. It may run on another thread, so
`HookState` and `Origin` carry values such as the current tenant from its registration to its execution.
"""

from __future__ import annotations

import itertools
from abc import abstractmethod
from collections.abc import Awaitable, Callable, Iterator
from contextlib import ExitStack, contextmanager
from typing import Any, Final, Protocol, TypeVar

from coordlib.errors import RefusalReason
from coordlib.frameworks import HookContext
from coordlib.operations.request import Do
from coordlib.sql.statements import Statement
from coordlib.txn.branches import Branch, Recoverable, Resource

__all__ = [
    "UNCOMMITTED",
    "CurrentTransaction",
    "FrameworkBranch",
    "FrameworkResource",
    "HookState",
    "InThread",
    "Origin",
    "OrmSessions",
    "TransactionFinder",
    "process_hook_states",
]

C = TypeVar("C")

S = TypeVar("S", bound="OrmSessions")

UNCOMMITTED: Final = (
    "a session still had uncommitted changes at the end of the block or call. "
    "Commit it, roll it back or close it before then"
)

InThread = Callable[[Callable[[], object]], Awaitable[object]]
"""A function like `asyncio.to_thread`."""


class HookState(Protocol):
    """A store of per-request values, such as the tenant. Hooks receive the values that the application has declared."""

    def capture(self) -> HookContext:
        """Record the caller's declared values."""

    def explain_undeclared(self) -> str:
        """
        Return an error message if nothing is declared, but version 0.3 would have copied one of the caller's values.

        Otherwise return "". This keeps an upgrade from losing a tenant silently, and can be removed after version 0.4.
        """


process_hook_states: Final[set[HookState]] = set()
"""The stores that every transaction of this process copies from. A request can add its own to its scope."""


class Origin:
    """
    The context in which a hook was registered.

    Attributes:
        number: Orders the hooks, including those that a framework collects and only hands over at the end.
    """

    _numbers = itertools.count()

    def __init__(self, *parts: HookContext) -> None:
        self.number = next(self._numbers)
        self._parts = parts

    @contextmanager
    def restored(self) -> Iterator[None]:
        """Run the block with the values that were captured when the hook was registered."""
        with ExitStack() as stack:
            for part in self._parts:
                stack.enter_context(part())
            yield


class OrmSessions(Protocol):
    """The ORM sessions that one transaction has used, which hold objects in memory and may outlive the transaction."""

    def owned(self) -> list[Any]:
        """Return the sessions that have neither been closed nor passed to another user."""

    def has_pending_changes(self) -> bool:
        """Return True if a session has changes that it has not sent to its database."""

    def undo_flushes(self) -> None:
        """
        Correct the objects that the sessions have saved, because their rows have been rolled back.

        This does no I/O.
        """

    def expire_objects(self) -> None:
        """Leave the sessions to their next users, which must read the objects again."""

    def note_outcome(self) -> None:
        """Make the sessions that others have used in the meantime read their objects again. This does no I/O."""

    def reset_steps(self) -> list[Do]:
        """Return steps that roll the sessions back and expire their objects. The steps log their errors."""


class CurrentTransaction(Protocol):
    """
    The interface through which an ORM resource uses the caller's transaction.

    See `api.transactions.enlisting.AutoEnlister`.
    """

    @property
    def gtid(self) -> bytes: ...

    @property
    def is_open(self) -> bool:
        """Whether the transaction still accepts work."""

    @property
    def has_committed(self) -> bool | None:
        """Whether the transaction is known to have committed, or None until this process has finished its share."""

    @property
    def written_databases(self) -> dict[object, object]:
        """The engines and aliases through which the transaction may have written, with their addresses if known."""

    @property
    def is_current_request(self) -> bool:
        """Whether the caller is the rest of the request that has voted, such as a streamed body."""

    @property
    def has_independent_calls(self) -> bool:
        """Whether the caller is in an `independent_calls()` block."""

    @property
    def is_callee(self) -> bool:
        """Whether another application has begun the transaction, and will decide its outcome."""

    @property
    def is_service(self) -> bool:
        """Whether the caller is a method of a hosted service, whose calls run on any of coordlib's threads."""

    @property
    def blocks_event_loop(self) -> bool:
        """True if the commit will block an event loop, because a coroutine used `with` instead of `async with`."""

    def check_open(self) -> None:
        """Raise `UsageError` if the transaction has ended."""

    def refuse(self, reason: RefusalReason, why: str) -> Exception:
        """Prevent the transaction from committing, and return the error to raise."""

    def find_branch(self, resource: Resource[Any]) -> Branch[Any] | None:
        """Return the branch of a resource, or None if it is not enlisted."""

    def branch_in(self, resource: Resource[Any]) -> Branch[Any]:
        """Enlist a resource if necessary, and return its branch."""

    async def abranch_in(self, resource: Resource[Any]) -> Branch[Any]:
        """The asynchronous version of `branch_in`."""

    def sessions(self, create: Callable[[], S]) -> S:
        """Return the transaction's record of ORM sessions, which is created on first use."""

    def before_lock_statement(self, statement: Statement, connection: object) -> None:
        """Keep the advisory locks that `statement` is about to release on `connection`, or else prevent the commit."""

    def capture_origin(self) -> Origin:
        """Record the caller's context, for a hook that is passed to `on_commit` later."""

    def on_commit(self, hook: Callable[[], object], in_thread: InThread, origin: Origin | None) -> None:
        """Register `hook` to be called after the commit. A coroutine awaits `in_thread(hook)` instead."""


class TransactionFinder(Protocol):
    """The means by which a resource finds the transactions of the cluster object that it is registered with."""

    def __call__(self) -> CurrentTransaction | None:
        """Return the caller's innermost transaction on this cluster object."""

    def innermost(self) -> CurrentTransaction | None:
        """Return the caller's innermost transaction on any cluster object."""

    def peek(self) -> object:
        """Return None only if `innermost` would too. This is a much faster test, for plain requests."""

    def owns(self, transaction: CurrentTransaction) -> bool:
        """Return True if `transaction` belongs to this cluster object."""


class FrameworkResource(Resource[C]):
    """A resource that an ORM enlists automatically. It is not part of the public contract."""

    @abstractmethod
    def attach(self, finder: TransactionFinder) -> None:
        """Make the ORM join the transactions of `finder`. `Cluster.resource` calls this."""

    def rely_on(self, successor: Recoverable) -> bool:
        """Leave recovery to the resource that has replaced this one. Return False if it may be for another database."""
        return False


class FrameworkBranch(Branch[Any]):
    """
    A branch whose work involves ORM objects, so that `@transactional` does not retry its function by default.

    Attributes:
        is_callee: Whether another application will decide the outcome.
        has_request_failed: Whether the request has failed, so that row locks alone are no reason to prepare.
    """

    is_callee = False
    has_request_failed = False

    def session_for(self, transaction: CurrentTransaction) -> object:
        """Return the result of `Transaction.enlist` in `transaction`."""
        return self.connection

    @property
    def has_unfinished_work(self) -> bool:
        """Whether the application still has to commit or roll back something in the branch."""
        return False

    @property
    def has_only_read(self) -> bool:
        """True if the text of the branch's statements shows that they have changed nothing. Row locks do not count."""
        return False

    def flush_step(self) -> Do | None:
        """
        Return a step that runs application code before the vote, or None if there is nothing left to run.

        The step runs at the end of the block or of each call of a service, in the caller's context and inside the
        transaction. If it raises an exception, the transaction is aborted and the caller receives that exception.
        """
        return None

    def note_advisory_lock(self) -> None:
        """Record that the application is about to take a session-level advisory lock on the branch's connection."""

    def keep_advisory_locks(self) -> bool:
        """
        Hold the connection's advisory locks until the branch has finished.

        Return False if that cannot protect its work.
        """
        return False
