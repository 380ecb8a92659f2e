"""
The interface between transactions and ORMs, whose connections and sessions outlive a transaction.

An ORM joins the current transaction automatically, so its adapter in `coordlib.databases` and the transaction in
`coordlib.api` need to call each other. This module declares both directions:

* The adapter implements `FrameworkResource`, `FrameworkBranch` and `OrmSessions`.
* The transaction's side implements `TransactionFinder` and `CurrentTransaction`.

A *session* is an ORM's session here, such as SQLAlchemy's. One transaction at a time *owns* it, and another may use it
next.

A hook may run on another thread, so `HookState` and `Origin` carry values such as the current tenant from its
registration to its execution.
"""

from __future__ import annotations

import itertools
from abc import abstractmethod
from collections.abc import Awaitable, Callable, Collection, Iterator
from contextlib import ExitStack, contextmanager
from typing import Any, Final, NamedTuple, Protocol, TypeVar

from coordlib.errors import RefusalReason
from coordlib.frameworks import HookContext
from coordlib.operations.request import Do
from coordlib.sql.statements import Dialect, Statement
from coordlib.txn.branches import Branch, LockAwareBranch, Recoverable, Resource
from coordlib.txn.savepoints import Savepoints

__all__ = [
    "UNCOMMITTED",
    "CurrentTransaction",
    "DatabaseName",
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
"""The reason why a transaction cannot commit if the application has left work unfinished in a session."""

InThread = Callable[[Callable[[], object]], Awaitable[object]]
"""A function like `asyncio.to_thread`."""


class DatabaseName(NamedTuple):
    """A database as its server reports it. `shard` tells writable namesakes apart, and is None if it is read-only."""

    dialect: Dialect
    name: str
    shard: str | None

    def stands_for(self, primary: DatabaseName) -> bool:
        """Return True if this is `primary` or may be its replica, as opposed to another shard with the same name."""
        return self in (primary, primary._replace(shard=None))


class HookState(Protocol):
    """
    A store of per-request values such as the tenant, for example Flask's `g` or a Django project's thread-locals.

    A hook receives only the values that the application has *declared*, by listing them in a setting such as `flask_g`.
    """

    def capture(self) -> HookContext:
        """Record the current declared values, and return a function whose context manager restores them."""

    def explain_undeclared(self) -> str:
        """
        Return an error message if the store holds values but the application has declared none, and otherwise "".

        Without this check, a hook would silently run without its tenant.
        """


process_hook_states: Final[set[HookState]] = set()
"""The stores that all hooks of this process get values from. A request can add one more, `Hooks.request_state`."""


class Origin:
    """
    The context in which a hook was registered.

    Attributes:
        number: The position of the hook in the order of registration. A framework may collect its own hooks and only
            hand them over at the end, and this number still puts them in the right order.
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
        """Return the sessions that have neither been closed nor taken over by code outside the transaction."""

    def has_pending_changes(self) -> bool:
        """Return True if a session has changes that it has not sent to its database."""

    def undo_flushes(self) -> None:
        """
        Correct the objects that the sessions have saved, because their rows have been rolled back.

        This does no I/O.
        """

    def expire_objects(self) -> None:
        """Give up the sessions after a callee's vote, and expire the objects whose values may yet be rolled back."""

    def note_outcome(self) -> None:
        """
        Expire the objects of the sessions that other code has taken over, now that this transaction has an outcome.

        For example, a later request may have reused a session, and loaded a row before this transaction's change to
        that row was committed. The object would keep the old value. This does no I/O.
        """

    def reset_steps(self) -> list[Do]:
        """Return steps that roll the sessions back and expire their objects. The steps log their errors."""


class CurrentTransaction(Protocol):
    """
    The interface through which an ORM resource uses the transaction that the calling code is in.

    `api.transactions.auto_enlisting.AutoEnlister` implements it.
    """

    @property
    def gtid(self) -> bytes: ...

    @property
    def is_open(self) -> bool:
        """Whether the transaction still accepts work."""

    @property
    def has_committed(self) -> bool | None:
        """None while this process still works on the transaction. Then True if it is known to have committed."""

    @property
    def written_databases(self) -> dict[object, object]:
        """
        The databases to which an ORM may have written in this transaction. The adapters add to this dict.

        A key stands for a SQLAlchemy engine or a Django alias. Its value is the database's address, if that is known.
        """

    def has_committed_writes(self, database: DatabaseName) -> bool:
        """Return True if the application has provisionally committed a write to `database`."""

    @property
    def savepoints(self) -> Savepoints:
        """The object to which the adapter reports its statements, savepoints and rollbacks."""

    @property
    def inner_blocks(self) -> Collection[object]:
        """A live view of the `cluster.transaction()` blocks that have joined the transaction and are still running."""

    @property
    def is_current_request(self) -> bool:
        """
        Whether the transaction accepts no more work, but the caller is still serving the HTTP request that joined it.

        This is the case in code that streams the body of the response.
        """

    @property
    def has_independent_calls(self) -> bool:
        """Whether the caller is in `independent_calls()`, whose calls need not see each other's writes."""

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

    def note_connected(self, awaited: str, waited_s: float) -> None:
        """
        Record a finished wait for a connection, and raise `TransactionAborted` if the deadline has passed.

        The caller must then begin no branch, because its timeouts would make the server close the connection at once.
        """

    def find_branch(self, resource: Resource[Any]) -> Branch[Any] | None:
        """Return the branch of a resource, or None if it is not enlisted."""

    def branch_in(self, resource: Resource[Any]) -> Branch[Any]:
        """Enlist a resource if necessary, and return its branch."""

    async def abranch_in(self, resource: Resource[Any]) -> Branch[Any]:
        """The asynchronous version of `branch_in`."""

    def sessions(self, create: Callable[[], S]) -> S:
        """Return the transaction's record of ORM sessions, which is created on first use."""

    def before_lock_statement(self, statement: Statement, connection: object) -> None:
        """
        Keep the advisory locks that `statement` is about to release on `connection`, or else prevent the commit.

        An advisory lock, such as `pg_advisory_lock`, is a database lock that the application takes and releases itself.
        If it were released before the real commit, its next holder would not see the rows that were written under it.
        """

    def capture_origin(self) -> Origin:
        """Record the caller's context, for a hook that is passed to `on_commit` later."""

    def on_commit(
        self, hook: Callable[[], object], in_thread: InThread, origin: Origin | None, *, is_robust: bool
    ) -> None:
        """
        Register `hook` to be called after the commit.

        Args:
            in_thread: Used to call the hook if a coroutine runs the hooks, because the hook may block.
            origin: The context to restore for the hook. None means the caller's current context.
            is_robust: Django's option `robust`. Without it, the hook's exception is raised in an initiator.
        """


class TransactionFinder(Protocol):
    """The means by which a resource finds the transactions of the cluster object that it is registered with."""

    def __call__(self) -> CurrentTransaction | None:
        """Return the caller's innermost transaction on this cluster object."""

    def innermost(self) -> CurrentTransaction | None:
        """Return the caller's innermost transaction on any cluster object."""

    def peek(self) -> object:
        """
        Return None if the caller is certainly in no transaction. Any other result means that it may be in one.

        This is much faster than `innermost`, so that code outside transactions pays very little for the check.
        """

    def owns(self, transaction: CurrentTransaction) -> bool:
        """Return True if `transaction` belongs to this cluster object."""


class FrameworkResource(Resource[C]):
    """A resource that an ORM enlists automatically. It is not part of the public contract."""

    @abstractmethod
    def attach(self, finder: TransactionFinder) -> None:
        """Make the ORM join the transactions of `finder`. `Cluster.resource` calls this."""

    def rely_on(self, successor: Recoverable) -> bool:
        """
        Return True if this resource can still be used, now that `successor` has been registered under its name.

        After a crash, recovery looks for prepared branches only through `successor`, and would never find those in
        another database. So return True only if both resources certainly connect to the same database.
        """
        return False


class FrameworkBranch(LockAwareBranch[Any]):
    """
    A branch on an ORM's connection.

    A rollback does not restore an ORM's objects, so by default `@transactional` does not retry a function that has used
    such a branch.

    Attributes:
        is_callee: Whether another application will decide the outcome.
        has_request_failed: Whether the web request has failed. A branch that has locked rows without changing any
            normally prepares, to keep the locks until the outcome. After a failure, it may roll back and vote READ_ONLY
            instead.
        has_only_undone_writes: If this is set, the branch rolls back and votes READ_ONLY. Its database would still
            count it as having written.
    """

    is_callee = False
    has_request_failed = False
    has_only_undone_writes = False

    def session_for(self, transaction: CurrentTransaction) -> object:
        """Return the object that the application gets from `Transaction.enlist`. By default, this is the connection."""
        return self.connection

    @property
    def has_unfinished_work(self) -> bool:
        """Whether the application still has to commit or roll back something in the branch."""
        return False

    @property
    def has_failed(self) -> bool:
        """Whether the branch is certain to vote no, with a reason of its own."""
        return False

    @property
    def has_only_read(self) -> bool:
        """True if the text of the branch's statements shows that they have changed nothing. Row locks do not count."""
        return False

    def has_committed_writes(self, database: DatabaseName) -> bool:
        """Return True if the branch is in `database`, and has a write that the application believes to be committed."""
        return False

    def flush_step(self) -> Do | None:
        """
        Return a step that completes the ORM's pending work before the vote, or None if there is none left.

        For example, the step flushes a SQLAlchemy session, or collects Django's `on_commit` hooks. That can run the
        application's code, so the step runs in the caller's context and inside the transaction, at the end of the block
        or of each call of a service. If it raises an exception, the transaction is aborted and the caller receives that
        exception.
        """
        return None

    def note_advisory_lock(self) -> None:
        """Record that the application is about to take a session-level advisory lock on the branch's connection."""

    def keep_advisory_locks(self) -> bool:
        """
        Hold the connection's advisory locks until the branch has finished.

        Return False if that is impossible, or if the locks would not protect the branch's work even so.
        """
        return False
