"""
The objects that the pool of a registered engine hands out, through which sessions join transactions automatically.

Once an engine is registered (see `registered`), every session and connection gets a `Checkout` instead of a pooled
connection. Outside a transaction, a checkout forwards everything to a pooled connection of its own. Inside one, it
borrows the `SharedConnection` that all sessions of that transaction use. It can pass from one mode to the other,
because a session often outlives a transaction.

Here, a *transaction* is one of coordlib's. A *database transaction* is what a session believes it has, from its first
statement to its commit or rollback. The *caller* is the current transaction of the running code, or None.

The sessions of a transaction take *turns* on the shared connection. A turn lasts from a session's first statement to
its commit or rollback. Both are provisional.
"""

from __future__ import annotations

import time
from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager, contextmanager, suppress
from enum import Enum, auto
from functools import partial
from operator import methodcaller
from typing import Any, Final, NamedTuple, Protocol, Self

from coordlib.databases.connection_limit import ExtraConnections
from coordlib.databases.cursors import STATEMENT_METHODS, GuardedCursor
from coordlib.databases.outside import OutsideConnection, beside_batch, note_statement, refusal
from coordlib.databases.reporting import is_duplicate_key, reporting
from coordlib.databases.sqlalchemy import internals
from coordlib.databases.sqlalchemy.borrowers import UNFINISHED, Borrower
from coordlib.databases.sqlalchemy.sharing import SharedConnection
from coordlib.databases.view_batches import running_batch
from coordlib.errors import UsageError
from coordlib.patches.thread_pools import current_job
from coordlib.sql.settings import UNKNOWN_SETTING
from coordlib.sql.statements import DRIVER_ACCESS, Dialect, Impact, Statement
from coordlib.txn.aborts import quote_error
from coordlib.txn.orms import CurrentTransaction
from coordlib.txn.participants import label_of

# isort: split
from sqlalchemy.engine import Connection, Engine
from sqlalchemy.pool import PoolProxiedConnection

__all__ = ["IN_USE", "Checkout", "JoiningResource", "checkout_of"]

IN_USE: Final = (
    "this session is in use by another transaction, which has not finished its work in it. Give each request and each "
    "transaction a session of its own. In a thread that belongs to that transaction, pass the context along with "
    "asyncio.to_thread() or contextvars.copy_context().run()"
)
_WORK_LOST: Final = (
    "this session had uncommitted changes, locks or settings, which ended with the distributed transaction. Roll it "
    "back or close it before you use it again"
)


class JoiningResource(internals.Connector, Protocol):
    """What the pool and the sessions need from a `SQLAlchemy` or `AsyncSQLAlchemy` resource."""

    name: str
    early_listeners: bool

    def connection_in(self, transaction: CurrentTransaction) -> SharedConnection: ...


class _Registered(Protocol):
    """What a checkout needs from its `RegisteredEngine`, where these members are described."""

    engine: Engine
    address: object
    sql_dialect: Dialect
    extras: ExtraConnections | None
    find_transaction: Callable[[], CurrentTransaction | None]
    peek: Callable[[], object]

    def resource_in(self, transaction: CurrentTransaction) -> JoiningResource | None: ...


def checkout_of(connection: Connection) -> Checkout | None:
    """Return the `Checkout` underneath `connection`, or None if it has an ordinary pooled connection or none at all."""
    if connection.closed or connection.invalidated:
        return None
    pooled: object = connection.connection
    return pooled if isinstance(pooled, Checkout) else None


class _Membership(NamedTuple):
    """The transaction that a checkout has joined, and the connection and the label of its branch."""

    transaction: CurrentTransaction
    shared: SharedConnection
    label: str


class _State(Enum):
    """
    Whether a checkout is in a transaction, or has lost work by leaving one.

    ::

        PLAIN ◀──▶ SHARED ──▶ LOST_WRITES or LOST_CONTEXT
          ▲                                │
          └────── commit or rollback ──────┘

    A transaction often ends on another thread, and does not notify its checkouts. Each one leaves SHARED when it is
    next used. If its session had unfinished work, such as uncommitted writes or row locks, that work has ended with the
    transaction, although the session believes otherwise. The next statement would silently run without that work, so
    statements are refused until the session has ended its database transaction.

    A checkout can be closed in any state. It then never joins again, but still leaves its transaction in this way.
    """

    PLAIN = auto()  # it uses a pooled connection of its own, which it checks out when it needs one
    SHARED = auto()  # it uses the connection of a branch
    LOST_WRITES = auto()  # uncommitted writes were lost, so commit() fails instead of acknowledging them
    LOST_CONTEXT = auto()  # only locks, settings or a savepoint were lost, so commit() succeeds

    @staticmethod
    def after_leaving(borrower: Borrower) -> _State:
        """Return the state of a checkout that leaves its transaction, given what it has done there."""
        if borrower.impact & Impact.CHANGES:
            return _State.LOST_WRITES
        # A setting made by a plain `SET` outlasts commits, but belongs to the connection. It is lost unless the branch,
        # when it finished, gave its connection to this borrower instead of returning it to the pool.
        has_inherited_connection = borrower.connection is not None
        has_lost_settings = not has_inherited_connection and borrower.history & Impact.SETS_SESSION
        if borrower.impact & UNFINISHED or has_lost_settings:
            return _State.LOST_CONTEXT
        return _State.PLAIN


class Checkout:
    """
    A substitute for SQLAlchemy's `PoolProxiedConnection` that takes part in the caller's transaction, if any.

    SQLAlchemy calls the methods of a pooled connection: `cursor`, `commit`, `rollback`, `close` and so on. The modules
    `enlisted` and `ownership` call `enlist` and `hand_to`, and ask about unfinished work.

    Before each statement, a checkout *follows the caller*: it leaves any other transaction, and joins the caller's. If
    that would be unsafe, it raises a *refusal*: a `UsageError` that prevents the transaction from committing even if it
    is caught.

    Its `Borrower` records what it has done, as `Impact` flags such as writes, locks and settings. `borrower.impact`
    covers the statements since the last commit or rollback, and `borrower.history` covers all of them.

    Invariants:

    * Uncommitted work never crosses into or out of a transaction, and its loss never goes unnoticed.
    * A checkout uses a branch's connection only under that connection's lock, and only while the transaction is open.
      So once the commit protocol has acquired that lock, it has the connection to itself.

    Attributes:
        has_raw_cursor: Whether the application may have run statements that coordlib has not seen. `cursor` sets this
            when it returns the driver's own cursor, because it cannot tell who is asking. If SQLAlchemy then runs a
            statement, the cursor was SQLAlchemy's, and `RegisteredEngine` clears the flag.
        setting_names: The names of the database settings that it has changed in a transaction, such as `search_path`.
            It includes `UNKNOWN_SETTING` if a statement may have changed a setting without naming it.
    """

    _state = _State.PLAIN
    _membership: _Membership | None = None  # set only in the state SHARED
    _is_closed = False
    _implicitly_locked_table: str | None = None  # set only in `locking_implicitly`
    has_raw_cursor = False
    setting_names: frozenset[str] = frozenset()

    def __init__(self, registered: _Registered, check_out: Callable[[], PoolProxiedConnection]) -> None:
        self._registered = registered
        # `check_out` is the pool's original `connect`. `extras` can open another connection if the pool is exhausted.
        self._check_out = check_out if registered.extras is None else partial(registered.extras.check_out, check_out)
        self._borrower = Borrower()
        if registered.peek() is not None:  # the running code may be in a transaction
            self._follow_caller()
        if self._membership is None:
            self._borrower.connection = self._check_out()

    # -- the state

    @property
    def is_shared(self) -> bool:
        return self._refresh_state() is _State.SHARED

    @property
    def has_changes(self) -> bool:
        return bool(self._borrower.impact & Impact.CHANGES)

    @property
    def has_own_writes(self) -> bool:
        """Whether it has certainly written since its last commit or rollback, outside coordlib's transactions."""
        return not self.is_shared and Impact.WRITES in self._borrower.impact

    @property
    def has_unfinished_work(self) -> bool:
        """Whether it has unfinished work, which would be lost or misplaced if its session passed to another caller."""
        if self.is_shared:
            return self._borrower.is_busy
        unfinished = self._borrower.impact & (Impact.CHANGES | Impact.LOCKS_ROWS | Impact.SAVEPOINT)
        return bool(unfinished or self._borrower.open_streams())

    def explain_earlier_work(self) -> str:
        return self._borrower.explain_earlier_work()

    @property
    def needs_rollback(self) -> bool:
        """Whether it refuses statements, because its unfinished work has ended with a transaction."""
        return self._refresh_state() in (_State.LOST_WRITES, _State.LOST_CONTEXT)

    # -- joining and leaving transactions

    def enlist(self, transaction: CurrentTransaction) -> None:
        """Join `transaction` on behalf of the session from `Transaction.enlist`, which any thread may use."""
        self._borrower.is_enlisted = True
        if self._refresh_state() is _State.PLAIN:
            transaction.check_open()
            self._join(transaction)

    def hand_to(self, caller: CurrentTransaction | None) -> None:
        """
        Prepare for the session to pass to `caller`. Raise `UsageError` if its unfinished work cannot pass with it.

        A checkout without unfinished work does nothing yet, and follows the caller at its next statement.
        """
        self._note_raw_cursor()
        # Joining may run SQL to inspect that work, which an asynchronous engine cannot do outside `greenlet_spawn`.
        if self.has_unfinished_work and not self.is_shared and not internals.can_block(self._registered.engine):
            raise refusal(caller, self.explain_earlier_work())
        if self.has_unfinished_work:
            self._follow_caller()

    def _refresh_state(self) -> _State:
        """Leave the transaction if it has ended, and return the resulting state."""
        if self._membership is not None and not self._membership.transaction.is_open:
            self._leave()
        return self._state

    def _refresh_membership(self) -> _Membership | None:
        """Leave the transaction if it has ended, and return the membership if there still is one."""
        return self._membership if self._refresh_state() is _State.SHARED else None

    def _leave(self) -> None:
        """Stop using the branch's connection, and continue with a new `Borrower`."""
        former = self._borrower
        self._membership = None
        self._state = _State.after_leaving(former)
        self._borrower = former.leave()

    def _belongs_to_another(self, caller: CurrentTransaction | None) -> bool:
        """Return True if the checkout is in an open transaction that is not the caller's."""
        membership = self._refresh_membership()
        if membership is None:
            return False
        if caller is None and self._borrower.is_enlisted:  # any thread may use the session from `enlist`
            return False
        return caller != membership.transaction

    def _follow_caller(self) -> _Membership | None:
        """
        Leave any other transaction, and join the caller's if it has one that the engine can take part in.

        Return the resulting membership, or None if the checkout stays outside. Raise `UsageError` if another
        transaction still needs the checkout, or if it has lost work.
        """
        caller = self._registered.find_transaction()
        if self._belongs_to_another(caller):
            if self._borrower.is_busy or self._borrower.is_enlisted:
                raise refusal(caller, IN_USE)
            self._leave()
        if self._state in (_State.LOST_WRITES, _State.LOST_CONTEXT):
            raise refusal(caller, _WORK_LOST, "discarded-work")
        if caller is not None and self._state is _State.PLAIN:
            self._join(caller)
        return self._membership

    def _join(self, transaction: CurrentTransaction) -> None:
        """Borrow the connection of `transaction`, unless it has ended or belongs to an unrelated cluster object."""
        resource = self._registered.resource_in(transaction)
        if resource is None or not transaction.is_open:
            return
        self._check_not_closed()
        if self._borrower.connection is not None:
            self._note_raw_cursor()
        shared = resource.connection_in(transaction)
        with shared.lock(), internals.connecting_through(resource):
            transaction.check_open()
            check_out = partial(self._check_out_in_time, transaction, resource)
            needs_listeners = shared.admit(self._borrower, check_out, transaction.refuse)
            membership = _Membership(transaction, shared, label_of(resource.name))
            self._state = _State.SHARED
            self._membership = membership
        # The application may set up each connection in a listener for the pool's `checkout` event, for example to
        # select a tenant. Borrowing bypasses the pool, so run those listeners on the shared connection.
        if needs_listeners:
            try:
                internals.replay_checkout(self._registered.engine.pool, self)
            except BaseException:
                self.close()
                raise

    def _check_out_in_time(self, transaction: CurrentTransaction, resource: JoiningResource) -> PoolProxiedConnection:
        """Take a connection from the pool. If it comes after the deadline, return it and raise `TransactionAborted`."""
        awaited = f"a free or new connection from SQLAlchemy's pool for {resource.name!r}"
        began = time.monotonic()
        pooled = self._check_out()
        try:
            transaction.note_connected(awaited, time.monotonic() - began)
        except BaseException:
            pooled.close()
            raise
        return pooled

    def _check_not_closed(self) -> None:
        if self._is_closed:
            raise UsageError("this connection has been closed")

    # -- the pooled connection

    def _pooled_if_any(self) -> PoolProxiedConnection | None:
        """Return the pooled connection in use, shared or not, or None if one would have to be checked out."""
        membership = self._refresh_membership()
        return self._borrower.connection if membership is None else membership.shared.pooled

    def _pooled_or_check_out(self) -> Any:
        """Return the pooled connection in use. After a transaction has ended, that may require another checkout."""
        pooled = self._pooled_if_any()
        if pooled is None:
            self._check_not_closed()
            pooled = self._check_out()
            self._borrower.connection = pooled
            internals.apply_options(self._registered.engine.dialect, pooled, self._borrower.options)
        return pooled

    def set_options(self, options: dict[str, Any]) -> None:
        """Set options such as the isolation level. On a shared connection, they take effect at the next statement."""
        if not self.is_shared:
            internals.apply_options(self._registered.engine.dialect, self._pooled_or_check_out(), options)
        self._borrower.options.update(options)

    # -- statements

    def cursor(self, *arguments: Any, **options: Any) -> Any:
        """Return the driver's own cursor if nothing needs checking, and otherwise one that checks each statement."""
        # A server-side cursor is requested by a name in PostgreSQL, and by a class in MySQL. Either can be positional.
        is_server_side = arguments or (options and (options.get("name") or options.get("server_side")))
        # While a projection applies a batch of events, writes on connections other than its own must be refused.
        if self._can_pass_through() and running_batch() is None:
            if is_server_side:
                self.note(Impact.STREAMS)
            self._note_raw_cursor()  # for the previous cursor
            self.has_raw_cursor = True  # until `RegisteredEngine` sees SQLAlchemy use the new one
            pooled: Any = self._borrower.connection or self._pooled_or_check_out()
            return pooled.dbapi_connection.cursor(*arguments, **options)
        return self._guarded_cursor(methodcaller("cursor", *arguments, **options), bool(is_server_side))

    def _guarded_cursor(self, open_driver_cursor: Callable[[object], Any], is_server_side: bool) -> GuardedCursor:
        """Return a cursor that follows the caller, and that stops working if the checkout leaves its transaction."""
        borrower_at_opening: Borrower | None = None

        def open_cursor() -> Any:
            nonlocal borrower_at_opening
            if (membership := self._follow_caller()) is not None:
                membership.shared.check_usable()
            borrower_at_opening = self._borrower
            return open_driver_cursor(self._pooled_or_check_out().dbapi_connection)

        def check_same_borrower() -> None:
            self._refresh_state()  # this replaces the borrower if the transaction has ended
            if borrower_at_opening is not self._borrower:
                raise UsageError("this cursor or result belongs to a transaction that has ended: run the query again")

        def guard(statement: Statement) -> AbstractContextManager[None]:
            self._follow_caller()
            check_same_borrower()
            if is_server_side:
                statement = statement._replace(impact=statement.impact | Impact.STREAMS)
            return self._running_statement(statement)

        check_fetch = check_same_borrower if is_server_side else None  # any other cursor already has its rows
        return GuardedCursor(self, self._registered.sql_dialect, open_cursor, guard, check_fetch)

    def _can_pass_through(self) -> bool:
        """
        Return True if calls can go to the driver unchecked, because no transaction is involved.

        The checkout must be PLAIN, and the running code must be neither in a transaction nor in a job that a
        transaction has submitted to a thread pool.
        """
        return self._refresh_state() is _State.PLAIN and self._registered.peek() is None and current_job.get() is None

    def note(self, impact: Impact) -> None:
        self._borrower.note(impact)

    def note_own_statement(self, statement: Statement) -> None:
        self._borrower.note_own_statement(statement)

    def note_stream(self, context: object) -> None:
        """Record a result that is about to be streamed, unless it will belong to a transaction."""
        if not self.is_shared and self._registered.find_transaction() is None:
            self._borrower.note_stream(context)

    @contextmanager
    def locking_implicitly(self, table: str) -> Iterator[None]:
        """
        Mark the block's row locks in `table` as taken by coordlib, for the option `locked_tables`.

        Unlike the locks that the application asks for, these do not keep the transaction's other sessions out.
        """
        self._implicitly_locked_table = table
        try:
            yield
        finally:
            self._implicitly_locked_table = None
        if not self.is_shared:
            self._borrower.locked_table = table  # so that the error can name it, if these locks prevent a later join

    def _note_raw_cursor(self) -> None:
        """Count a cursor that the application has opened outside a transaction as a use of the driver's connection."""
        if self.has_raw_cursor:
            self.has_raw_cursor = False
            self.note(DRIVER_ACCESS.impact)

    @contextmanager
    def _running_statement(self, statement: Statement) -> Iterator[None]:
        """Let the driver run `statement` in the block, or raise `UsageError`. Call `_follow_caller` first."""
        self._check_not_closed()
        if self._membership is None:
            # No abort could undo this statement. So refuse a write on behalf of a transaction or a projection's batch.
            outside = self._as_outside_connection()
            with (
                outside.running(statement, self._registered.find_transaction()),
                beside_batch(outside.dbapi_connection, outside.dialect, statement),
            ):
                self.note_own_statement(statement)
                yield
            return
        transaction, shared, label = self._membership
        with shared.lock():
            transaction.check_open()
            # This refuses the statement if the transaction has written to the same database through another engine.
            note_statement(transaction, self._registered.engine.dialect, self._registered.address, statement)
            # This begins our turn, or refuses the statement if another borrower has unfinished work.
            if self._implicitly_locked_table is None:
                shared.before_statement(self._borrower, statement)
            else:
                shared.before_statement(
                    self._borrower, statement._replace(impact=statement.impact & ~Impact.LOCKS_ROWS)
                )
                shared.note_implicit_lock(self._borrower, self._implicitly_locked_table)
            for setting in statement.settings:
                self.setting_names |= {setting.name}
            # A bare call such as `SELECT f()` may change any setting, for example to select a tenant.
            if statement.impact & Impact.MAY_WRITE and not statement.is_table_query:
                self.setting_names |= {UNKNOWN_SETTING}
            if statement.impact & Impact.ANY_ADVISORY:
                transaction.before_lock_statement(statement, shared)
            try:
                with reporting(transaction.savepoints, self._borrower, label, statement):
                    yield
            except Exception as error:
                shared.note_error(error)
                raise

    def _as_outside_connection(self) -> OutsideConnection:
        """Describe the checkout as a connection that is not part of the caller's transaction. See `outside`."""
        return OutsideConnection(
            self._pooled_or_check_out().dbapi_connection,
            self._registered.sql_dialect,
            self._registered.engine.dialect,
            "this engine is registered with another cluster object than that of the current transaction",
            "Use one cluster object for both",
        )

    # -- the driver's connection

    def _expose_pooled(self) -> Any:
        """Return the pooled connection for a use that cannot be observed, such as asyncpg's `copy_records_to_table`."""
        if self._is_closed or self._can_pass_through():
            self.note(DRIVER_ACCESS.impact)
            return self._pooled_or_check_out()
        if internals.can_block(self._registered.engine):
            self._follow_caller()
            with self._running_statement(DRIVER_ACCESS):
                return self._pooled_or_check_out()
        return self._expose_in_current_turn()

    def _expose_in_current_turn(self) -> Any:
        """
        Return the pooled connection if an earlier statement has begun the borrower's turn, and refuse otherwise.

        Beginning a turn may take SQL, which an asynchronous engine cannot run outside `greenlet_spawn`.
        """
        caller = self._registered.find_transaction()
        if self._belongs_to_another(caller):
            raise refusal(caller, IN_USE)
        if self._membership is None or not self._membership.shared.is_held_by(self._borrower):
            raise refusal(
                caller,
                "inside a transaction, run a statement through SQLAlchemy before you use the driver's connection, so "
                "that the database transaction has begun",
                "unsupported",
            )
        self._borrower.note(DRIVER_ACCESS.impact)
        self._membership.shared.history |= DRIVER_ACCESS.impact
        return self._pooled_or_check_out()

    @property
    def dbapi_connection(self) -> Any:
        return self._expose_pooled().dbapi_connection

    connection = dbapi_connection  # its name before SQLAlchemy 1.4

    @property
    def driver_connection(self) -> Any:
        return self._expose_pooled().driver_connection

    @property
    def autocommit(self) -> Any:
        # In the drivers for MySQL, this is a method, so it needs the checks that `__getattr__` applies to methods.
        return self.__getattr__("autocommit")

    @autocommit.setter
    def autocommit(self, value: bool) -> None:
        membership = self._refresh_membership() if value else None
        if membership is not None:
            raise membership.shared.refuse(
                "unsupported", "a connection cannot switch to autocommit inside a transaction"
            )
        self._pooled_or_check_out().autocommit = value

    def __getattr__(self, name: str) -> Any:
        """Forward to the pooled connection, without letting any of its methods run a statement unnoticed."""
        attribute = getattr(self._pooled_or_check_out(), name)
        is_statement_method = name in STATEMENT_METHODS  # a shortcut such as psycopg's `Connection.execute`
        # While a projection applies a batch of events, statements are checked even outside transactions.
        if is_statement_method and running_batch() is not None:
            return getattr(self.cursor(), name)
        if not callable(attribute) or self._can_pass_through():
            return attribute
        # A transaction is involved. A cursor can check a statement, but any other method may run SQL unobserved.
        if is_statement_method:
            return getattr(self.cursor(), name)
        return getattr(self._expose_pooled(), name)

    # -- commits and rollbacks

    def commit(self) -> None:
        """
        Commit for real outside a transaction, and provisionally inside one.

        The code that commits need not be the code that ran the statements. So a commit follows the caller, just as a
        statement does. That refuses a commit of another transaction's work, and of writes that were made before the
        caller's transaction began.
        """
        try:
            match self._refresh_state():
                case _State.LOST_WRITES:
                    raise refusal(self._registered.find_transaction(), _WORK_LOST, "discarded-work")
                case _State.SHARED:
                    self._follow_caller()
                case _State.PLAIN if self._borrower.connection is not None and not self._can_pass_through():
                    # Its own connection may have writes from before the caller's transaction began.
                    self._follow_caller()
        except Exception:
            self.rollback()  # SQLAlchemy assumes that a failed commit has ended the database transaction
            raise
        self._commit_or_roll_back(is_commit=True)

    def rollback(self) -> None:
        """Roll back provisionally inside a transaction, and for real outside one."""
        membership = self._membership
        if membership is not None and self._belongs_to_another(self._registered.find_transaction()):
            if self._borrower.is_busy:
                # The other transaction is losing work, so it must not commit. `refuse` sees to that, and returns an
                # error. We do not raise it, so that the rollback succeeds.
                membership.shared.refuse(
                    "discarded-work", "code outside the transaction has rolled back one of its connections"
                )
            self._leave()
        self._commit_or_roll_back(is_commit=False)

    def _commit_or_roll_back(self, *, is_commit: bool) -> None:
        """End the session's database transaction: for real on its own connection, or provisionally on a shared one."""
        membership = self._refresh_membership()
        borrower = self._borrower
        if membership is not None:
            self._end_turn(membership, borrower, is_commit=is_commit)
            return
        self._state = _State.PLAIN  # this ends LOST_WRITES and LOST_CONTEXT
        borrower.impact = Impact.NONE
        borrower.locked_table = ""
        borrower.streams.clear()
        if borrower.connection is not None:
            driver: Any = borrower.connection.dbapi_connection
            if is_commit:
                driver.commit()
            else:
                driver.rollback()

    @staticmethod
    def _end_turn(membership: _Membership, borrower: Borrower, *, is_commit: bool) -> None:
        """Commit or roll back provisionally on the shared connection."""
        transaction, shared, _ = membership
        effects = transaction.savepoints.effects
        with shared.lock():
            transaction.check_open()
            try:
                if is_commit:
                    shared.commit(borrower)
                    effects.commit(borrower)
                else:
                    if effects.has_only_uncertain_writes(borrower) and shared.has_evidence_of_writes(borrower):
                        effects.confirm_writes(borrower)
                    shared.rollback(borrower)
            except Exception as error:
                effects.note_failed_commit(borrower, is_duplicate=is_duplicate_key(error))
                raise
            finally:
                effects.roll_back(borrower)  # a commit that has failed has rolled back too
                transaction.savepoints.release_all(borrower)
                borrower.impact = Impact.NONE
                borrower.apparent = None  # the record of the database transaction that has just ended
            if borrower.history & Impact.UNOBSERVED and shared.failure is None and not borrower.is_enlisted:
                # The application has the driver's connection and can use it without notice, so begin its next turn now.
                with suppress(UsageError):  # a refusal is kept as the branch's failure
                    shared.before_statement(borrower, DRIVER_ACCESS)

    # -- closing

    @property
    def is_valid(self) -> bool:
        pooled = self._borrower.connection or self._pooled_if_any()
        return not self._is_closed and (pooled is None or pooled.dbapi_connection is not None)

    def invalidate(self, e: BaseException | None = None, soft: bool = False) -> None:
        """Make the pool discard the connection. Unless `soft`, also close the checkout and fail its branch."""
        membership = None if soft else self._refresh_membership()
        if membership is not None:
            detail = "" if e is None else f" ({quote_error(e)})"
            membership.shared.fail(UsageError(f"its connection was lost, or a statement was interrupted{detail}"))
        pooled = self._pooled_if_any()
        if pooled is not None and pooled.is_valid:
            pooled.invalidate(e, soft)
        if not soft:
            self._is_closed = True

    def detach(self) -> None:
        if self.is_shared:
            raise UsageError("the connection of a transaction cannot be detached from its pool")
        self._pooled_or_check_out().detach()

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()

    def close(self, transaction_reset: bool = False) -> None:
        if self._is_closed:
            return
        self._is_closed = True
        if self._refresh_state() is _State.SHARED:
            # With this flag, `_end_turn` would begin another turn, which a closed checkout does not need.
            self._borrower.history &= ~Impact.UNOBSERVED
            self.rollback()
            self._borrower.has_left = True
        elif self._borrower.connection is not None:
            pooled: Any = self._borrower.connection
            pooled._close_special(transaction_reset)

    # SQLAlchemy closes through this name, with `transaction_reset=True`, if it has just rolled back. The pool then
    # skips its own rollback.
    _close_special = close
