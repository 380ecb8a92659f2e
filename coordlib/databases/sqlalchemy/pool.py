"""
The objects that the pool of a registered engine hands out.

Every session and connection gets a `Checkout`. Outside a transaction, it forwards everything to a pooled connection of
its own. Inside one, it borrows the connection of the transaction's branch. A checkout can pass from one state to the
other, because a session often lives longer than a transaction.

Invariant: a checkout uses a branch's connection only under its lock, and only while the transaction is open. So once
the commit protocol has acquired that lock, it has the connection to itself.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from functools import cached_property, partial
from typing import Any, Final, NamedTuple, Protocol, Self

from coordlib.databases.orm import CurrentTransaction, TransactionFinder
from coordlib.databases.sqlalchemy import internals
from coordlib.databases.sqlalchemy.sharing import UNFINISHED, Borrower, SharedConnection
from coordlib.errors import UsageError
from coordlib.sql.statements import OPAQUE, Dialect, Effect, Statement, describe

# isort: split
from sqlalchemy import event
from sqlalchemy.engine import Connection, Engine
from sqlalchemy.pool import PoolProxiedConnection

__all__ = ["ANOTHER_TRANSACTION", "Checkout", "RegisteredEngine", "checkout_of"]

ANOTHER_TRANSACTION: Final = (
    "this session is in use by another transaction. Give each transaction a session of its own, including one with "
    "propagation='requires_new'"
)
_LOST: Final = (
    "this session had uncommitted changes, locks or settings, which ended with the distributed transaction. Roll it "
    "back or close it before you use it again"
)
_DRIVER_ACCESS: Final = Statement(Effect.READS | Effect.UNOBSERVED)
_OPAQUE_CURSOR_METHODS: Final = ("callproc", "copy", "copy_expert", "copy_from", "copy_to", "stream")


class _Resource(internals.Connector, Protocol):
    early_listeners: bool

    def connection_in(self, transaction: CurrentTransaction) -> SharedConnection: ...


class RegisteredEngine:
    """The hooks on one engine, which serve all the cluster objects that it is registered with."""

    def __init__(self, engine: Engine, finder: TransactionFinder) -> None:
        self.engine = engine
        self.find_transaction = finder.innermost
        self._resources: dict[TransactionFinder, _Resource] = {}
        vars(engine.dialect)["_coordlib"] = self  # the copies that `execution_options()` makes share the dialect
        internals.intercept_options(engine.dialect, _set_options)
        internals.intercept_connecting(engine)
        self._wrap_pool(engine)
        event.listen(engine, "engine_disposed", self._wrap_pool)
        event.listen(engine, "begin_twophase", self._refuse_twophase)

    @staticmethod
    def of(bind: Engine | Connection) -> RegisteredEngine | None:
        return getattr(bind.dialect, "_coordlib", None)

    def add(self, finder: TransactionFinder, resource: _Resource) -> None:
        self._resources = {**self._resources, finder: resource}

    def resource_in(self, transaction: CurrentTransaction) -> _Resource | None:
        """Return the resource through which the engine takes part in `transaction`, if there is one."""
        return next((each for finder, each in self._resources.items() if finder.owns(transaction)), None)

    def _wrap_pool(self, engine: Engine) -> None:
        vars(engine.pool)["connect"] = partial(Checkout, self, engine.pool.connect)

    def _refuse_twophase(self, *_: object) -> None:
        if (transaction := self.find_transaction()) is not None:
            raise transaction.refuse("a session with twophase=True would commit independently: remove that option")


def _set_options(connection: Connection, options: dict[str, Any]) -> bool:
    if (checkout := checkout_of(connection)) is not None:
        checkout.set_options(options)
    return checkout is not None


def checkout_of(connection: Connection) -> Checkout | None:
    """Return the `Checkout` underneath `connection`, or None if it has an ordinary pooled connection or none at all."""
    pooled: object = None if connection.closed or connection.invalidated else connection.connection
    return pooled if isinstance(pooled, Checkout) else None


class _Membership(NamedTuple):
    transaction: CurrentTransaction
    shared: SharedConnection


class Checkout:
    """
    A substitute for SQLAlchemy's `PoolProxiedConnection` that takes part in the caller's transaction, if there is one.

    Attributes:
        on_join: Called with each transaction that the checkout joins after it was created.
    """

    def __init__(self, registered: RegisteredEngine, check_out: Callable[[], PoolProxiedConnection]) -> None:
        self.on_join: Callable[[CurrentTransaction], object] = lambda _: None
        self.sql_dialect = Dialect.named(registered.engine.dialect.name)
        self._registered = registered
        self._check_out = check_out
        self._borrower = Borrower()
        self._membership: _Membership | None = None
        self._lost = Effect.NONE  # the uncommitted effects that ended with its last transaction
        self._is_closed = False
        if self._follow_caller() is None:
            self._pooled()

    # -- joining and leaving transactions

    @property
    def is_shared(self) -> bool:
        return self._current_membership() is not None

    @property
    def has_changes(self) -> bool:
        return bool(self._borrower.effects & Effect.CHANGES)

    def mark_as_enlisted(self) -> None:
        """Record that this checkout belongs to the session from `Transaction.enlist`."""
        self._borrower.is_enlisted = True

    def _current_membership(self) -> _Membership | None:
        if self._membership is not None and not self._membership.transaction.is_open:
            former, self._membership = self._borrower, None
            former.has_left = True
            connection, former.connection = former.connection, None
            self._lost = former.effects & UNFINISHED
            if connection is None:
                self._lost |= former.history & Effect.SETS_SESSION
            history = Effect.NONE if connection is None else former.history
            self._borrower = Borrower(history=history, options=former.options, connection=connection)
        return self._membership

    def _follow_caller(self) -> _Membership | None:
        """Join the caller's transaction if it has one that the engine can take part in."""
        membership, transaction = self._current_membership(), self._registered.find_transaction()
        if self._lost:
            raise UsageError(_LOST)
        if transaction is not None and membership is None:
            self.join(transaction)
        elif transaction is not None and membership is not None and transaction != membership.transaction:
            raise transaction.refuse(ANOTHER_TRANSACTION)
        return self._membership

    def join(self, transaction: CurrentTransaction) -> None:
        """Borrow the connection of `transaction`, unless it has ended or belongs to an unrelated cluster object."""
        resource = self._registered.resource_in(transaction)
        if resource is None or not transaction.is_open:
            return
        self._check_open()
        shared = resource.connection_in(transaction)
        with shared.lock(), internals.connecting_through(resource):
            transaction.check_open()
            needs_listeners = shared.admit(self._borrower, self._check_out)
            self._membership = _Membership(transaction, shared)
        self.on_join(transaction)
        if needs_listeners:
            try:
                internals.replay_checkout(self._registered.engine.pool, self)
            except BaseException:
                self.close()
                raise

    def _check_open(self) -> None:
        if self._is_closed:
            raise UsageError("this connection has been closed")

    def _existing(self) -> PoolProxiedConnection | None:
        membership = self._current_membership()
        return self._borrower.connection if membership is None else membership.shared.pooled

    def _pooled(self) -> Any:
        """Return the pooled connection in use. After a transaction has ended, that may require another checkout."""
        if (pooled := self._existing()) is None:
            self._check_open()
            pooled = self._borrower.connection = self._check_out()
            internals.apply_options(self._registered.engine.dialect, pooled, self._borrower.options)
        return pooled

    def set_options(self, options: dict[str, Any]) -> None:
        """Set options such as the isolation level. On a shared connection, they take effect at the next statement."""
        if not self.is_shared:
            internals.apply_options(self._registered.engine.dialect, self._pooled(), options)
        self._borrower.options.update(options)

    # -- statements

    def cursor(self, *arguments: Any, **options: Any) -> Any:
        is_server_side = bool(arguments or options.get("name") or options.get("server_side"))
        effects = Effect.STREAMS if is_server_side else Effect.NONE
        if self._is_independent:
            self._borrower.note(effects)
            return self._pooled().cursor(*arguments, **options)

        def open_cursor() -> tuple[object, Any]:
            if (membership := self._follow_caller()) is not None:
                membership.shared.check_usable()
            return self._borrower, self._pooled().cursor(*arguments, **options)

        return _Cursor(self, open_cursor, effects)

    @property
    def _is_independent(self) -> bool:
        return not self.is_shared and not self._lost and self._registered.find_transaction() is None

    def observe(self, sql: str, parameters: object) -> None:
        """Record a statement run outside a transaction, because it decides whether the checkout can join one later."""
        self._borrower.note(describe(sql, self.sql_dialect, parameters).effects)

    @contextmanager
    def running(self, statement: Statement, opened_by: object = None) -> Iterator[None]:
        """
        Return a context manager in which the driver may run `statement`, or raise `UsageError` if it must not.

        Args:
            opened_by: The borrower for which the statement's cursor was opened.
        """
        membership = self._follow_caller()
        self._check_open()
        self.check_cursor(opened_by)
        if membership is None:
            self._check_outside(statement.effects)
            self._borrower.note(statement.effects)
            yield
            return
        transaction, shared = membership
        with shared.lock():
            transaction.check_open()
            shared.before(self._borrower, statement)
            if statement.effects & Effect.ANY_ADVISORY:
                transaction.before_lock_statement(statement, shared)
            try:
                yield
            except Exception as error:
                shared.note_error(error)
                raise

    def check_cursor(self, opened_by: object) -> None:
        self._current_membership()
        if opened_by not in (None, self._borrower):
            raise UsageError("this cursor or result belongs to a transaction that has ended: run the statement again")

    def _check_outside(self, effects: Effect) -> None:
        """Allow only reads if the caller is in a transaction that this checkout could not join."""
        if effects & Effect.CHANGES and (transaction := self._registered.find_transaction()) is not None:
            transaction.check_open()
            raise transaction.refuse(
                "this engine is registered with another cluster object than that of the current transaction, so the "
                "statement would commit independently. Use one cluster object for both"
            )

    # -- the driver's connection

    def _expose(self) -> Any:
        """Return the pooled connection for a use that cannot be observed, such as asyncpg's `copy_records_to_table`."""
        if self._is_closed or self._is_independent:
            return self._pooled()
        if internals.can_block(self._registered.engine):
            with self.running(_DRIVER_ACCESS):
                return self._pooled()
        if self._membership is None or not self._membership.shared.is_held_by(self._borrower):
            raise UsageError(
                "inside a transaction, run a statement through SQLAlchemy before you use the driver's connection, so "
                "that the database transaction has begun"
            )
        self._borrower.note(_DRIVER_ACCESS.effects)
        return self._pooled()

    @property
    def dbapi_connection(self) -> Any:
        return self._expose().dbapi_connection

    @property
    def driver_connection(self) -> Any:
        return self._expose().driver_connection

    @property
    def autocommit(self) -> Any:
        return self._pooled().autocommit

    @autocommit.setter
    def autocommit(self, value: bool) -> None:
        if value and (membership := self._current_membership()) is not None:
            raise membership.shared.refuse("a connection cannot switch to autocommit inside a transaction")
        self._pooled().autocommit = value

    def __getattr__(self, name: str) -> Any:
        found = getattr(self._pooled(), name)
        if self._is_independent or not callable(found):
            return found
        return self.cursor().execute if name == "execute" else getattr(self._expose(), name)

    # -- commits and rollbacks

    def commit(self) -> None:
        try:
            if not self.is_shared and self._lost & Effect.CHANGES:
                raise UsageError(_LOST)
            if self._existing() is not None and not self._lost:
                self._follow_caller()  # this refuses to commit earlier writes in the middle of a transaction
        except Exception:
            self.rollback()  # SQLAlchemy assumes that a failed commit has ended the database transaction
            raise
        self._end(is_commit=True)

    def rollback(self) -> None:
        self._end(is_commit=False)

    def _end(self, *, is_commit: bool) -> None:
        membership, borrower = self._current_membership(), self._borrower
        self._lost = Effect.NONE
        if membership is None:
            borrower.effects = Effect.NONE
            if borrower.connection is not None:
                (borrower.connection.commit if is_commit else borrower.connection.rollback)()
            return
        transaction, shared = membership
        with shared.lock():
            transaction.check_open()
            try:
                (shared.commit if is_commit else shared.rollback)(borrower)
            finally:
                borrower.effects = Effect.NONE
            if borrower.history & Effect.UNOBSERVED and shared.failure is None and not borrower.is_enlisted:
                with suppress(UsageError):  # it is kept as the branch's failure
                    shared.before(borrower, _DRIVER_ACCESS)  # the next statement may come without notice

    # -- closing

    @property
    def is_valid(self) -> bool:
        return not self._is_closed and ((pooled := self._existing()) is None or pooled.is_valid)

    def invalidate(self, e: BaseException | None = None, soft: bool = False) -> None:
        if not soft and (membership := self._current_membership()) is not None:
            membership.shared.refuse(f"its connection was lost, or a statement was interrupted ({e!r})")
        if (pooled := self._existing()) is not None and pooled.is_valid:
            pooled.invalidate(e, soft)
        self._is_closed |= not soft

    def detach(self) -> None:
        if self.is_shared:
            raise UsageError("the connection of a transaction cannot be detached from its pool")
        self._pooled().detach()

    def close(self) -> None:
        self._close_special()

    def _close_special(self, transaction_reset: bool = False) -> None:
        """Close the checkout. SQLAlchemy calls this instead of `close` if it has just rolled back."""
        if self._is_closed:
            return
        self._is_closed = True
        if self.is_shared:
            self._borrower.history &= ~Effect.UNOBSERVED
            self.rollback()
            self._borrower.has_left = True
        elif self._borrower.connection is not None:
            internals.close(self._borrower.connection, is_rolled_back=transaction_reset)


class _Cursor:
    """
    A DB-API cursor whose statements pass through `Checkout.running`.

    The driver's cursor is opened on first use, because SQLAlchemy would turn an earlier refusal into a
    `StatementError`.
    """

    def __init__(self, checkout: Checkout, open_cursor: Callable[[], tuple[object, Any]], effects: Effect) -> None:
        self._checkout = checkout
        self._open_cursor = open_cursor
        self._effects = effects
        self._opened_by: object = None

    @cached_property
    def _driver_cursor(self) -> Any:
        self._opened_by, cursor = self._open_cursor()
        return cursor

    def execute(self, sql: Any, *arguments: Any, **options: Any) -> Any:
        return self._run(
            "execute", describe(sql, self._checkout.sql_dialect, *arguments[:1]), sql, *arguments, **options
        )

    def executemany(self, sql: Any, *arguments: Any, **options: Any) -> Any:
        return self._run("executemany", describe(sql, self._checkout.sql_dialect), sql, *arguments, **options)

    def _run(self, method: str, statement: Statement, /, *arguments: Any, **options: Any) -> Any:
        cursor = self._driver_cursor
        statement = Statement(statement.effects | self._effects, statement.settings)
        with self._checkout.running(statement, self._opened_by):
            result = getattr(cursor, method)(*arguments, **options)
        return self if result is cursor else result

    def close(self) -> None:
        if self._opened_by is not None:
            self._driver_cursor.close()

    def __getattr__(self, name: str) -> Any:
        found = getattr(self._driver_cursor, name)
        if self._effects & Effect.STREAMS and name.startswith("fetch"):
            self._checkout.check_cursor(self._opened_by)
        return partial(self._run, name, OPAQUE) if name in _OPAQUE_CURSOR_METHODS else found

    def __setattr__(self, name: str, value: object) -> None:
        if name.startswith("_"):
            super().__setattr__(name, value)
        else:
            setattr(self._driver_cursor, name, value)

    def __iter__(self) -> Iterator[Any]:
        yield from self._driver_cursor

    def __next__(self) -> Any:
        return next(self._driver_cursor)

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()
