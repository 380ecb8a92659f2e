"""
The hooks on a registered engine, which is one whose resource has been passed to `Cluster.resource`.

They make the engine's pool hand out `Checkout` objects (see `pool`), and report to each checkout what SQLAlchemy does
with it.

Some hooks are SQLAlchemy's events. The others replace a method of one object, and are declared in `catalogue`:
`PATCH.wrap(target, make)` replaces the declared method of `target` with `make(original_method)`.
"""

from __future__ import annotations

from collections.abc import Callable
from functools import partial
from typing import Any

from coordlib.databases.connection_limit import ExtraConnections
from coordlib.databases.cursors import GuardedCursor
from coordlib.databases.sqlalchemy import catalogue, internals
from coordlib.databases.sqlalchemy.pool import Checkout, JoiningResource, checkout_of
from coordlib.databases.sqlalchemy.unregistered import independent_dialects
from coordlib.errors import UsageError
from coordlib.sql.statements import PLAIN_READ, Dialect, describe
from coordlib.txn.orms import CurrentTransaction, TransactionFinder

# isort: split
from sqlalchemy import event
from sqlalchemy.engine import Connection, Engine
from sqlalchemy.pool import Pool

__all__ = ["RegisteredEngine"]


class RegisteredEngine:
    """
    The hooks on one engine, which serve all the cluster objects that it is registered with.

    Attributes:
        address: The host, port and name of the database, by which two engines for one database are recognised. It is
            None if the engine's URL names no database.
        find_transaction: Returns the caller's transaction on any cluster object, or None.
        peek: A fast first check. It returns None if the caller is certainly in no transaction.
        extras: The source of connections beyond the pool's limit, once `allow_extras` has been called.
    """

    def __init__(self, engine: Engine, finder: TransactionFinder) -> None:
        if engine.dialect in independent_dialects:
            raise UsageError("this engine cannot be registered, because it was passed to coordlib.independent()")
        internals.require_private_names()
        self.engine = engine
        url = engine.url
        host = url.host or url.query.get("host")
        self.address: object = (host, url.port, url.database) if url.database else None
        self.sql_dialect = Dialect.named(engine.dialect.name)
        self.find_transaction: Callable[[], CurrentTransaction | None] = finder.innermost
        self.peek: Callable[[], object] = finder.peek
        self.extras: ExtraConnections | None = None
        self._resources: dict[TransactionFinder, JoiningResource] = {}  # each cluster object has a finder of its own
        # Store this object on the dialect, because the copies of the engine that `execution_options()` makes share it.
        vars(engine.dialect)["_coordlib"] = self
        internals.intercept_options(engine.dialect, _set_options)
        internals.intercept_connecting(engine)
        # A listener for any event of `Connection` would slow down every query, so only patches and the cheap events of
        # the dialect are used.
        self._wrap_pool(engine.pool)
        catalogue.SQLALCHEMY_TWOPHASE.wrap(engine.dialect, lambda begin: partial(self._begin_twophase, begin))
        event.listen(engine, "do_execute", self._note_statement)
        event.listen(engine, "do_executemany", self._note_statement)
        event.listen(
            engine,
            "do_execute_no_params",
            lambda cursor, sql, context: self._note_statement(cursor, sql, None, context),
        )

    @staticmethod
    def of(bind: Engine | Connection) -> RegisteredEngine | None:
        """Return the hooks on the engine of `bind`, or None if that engine is not registered."""
        return getattr(bind.dialect, "_coordlib", None)

    def add(self, finder: TransactionFinder, resource: JoiningResource) -> None:
        self._resources = {**self._resources, finder: resource}  # a copy, because another thread may be iterating

    def resource_in(self, transaction: CurrentTransaction) -> JoiningResource | None:
        """Return the resource through which the engine takes part in `transaction`, if there is one."""
        for finder, resource in self._resources.items():
            if finder.owns(transaction):
                return resource
        return None

    def allow_extras(self) -> ExtraConnections | None:
        """Return `extras`, creating it if necessary. Return None if the pool has no limit."""
        self.extras = self.extras or internals.extras_for(self.engine.pool)
        return self.extras

    def _wrap_pool(self, pool: Pool) -> Pool:
        """Make `pool`, and any pool that later replaces it, hand out `Checkout` objects."""
        self.extras = None  # they belonged to the previous pool
        # From now on, `pool.connect()` returns `Checkout(self, connect)`, where `connect` is the original method.
        catalogue.SQLALCHEMY_CHECKOUT.wrap(pool, lambda connect: partial(Checkout, self, connect))
        catalogue.SQLALCHEMY_RECREATE.wrap(pool, lambda recreate: partial(self._recreate_pool, recreate))
        return pool

    def _recreate_pool(self, recreate: Callable[..., Pool], /, *arguments: object, **options: object) -> Pool:
        return self._wrap_pool(recreate(*arguments, **options))

    def _begin_twophase(self, begin: Callable[..., None], *arguments: object) -> None:
        if (transaction := self.find_transaction()) is not None:
            raise transaction.refuse(
                "configuration", "a session with twophase=True would commit independently: remove that option"
            )
        begin(*arguments)

    def _note_statement(self, cursor: object, sql: str, parameters: object, context: Any) -> None:
        """
        Report to the checkout a statement that SQLAlchemy is about to run on the driver's own cursor.

        Such cursors are only used outside transactions. The checkout still needs to know, because it cannot join a
        transaction later if it has uncommitted writes or locks.
        """
        checkout = context.root_connection.connection
        if not isinstance(checkout, Checkout):
            return
        if internals.is_server_side(context):
            checkout.note_stream(context)
        if isinstance(cursor, GuardedCursor):  # it records its own statements
            return
        checkout.has_raw_cursor = False  # the latest cursor was SQLAlchemy's, and not opened by the application
        statement = describe(sql, self.sql_dialect, parameters)
        if statement is not PLAIN_READ:
            checkout.note_own_statement(statement)


def _set_options(connection: Connection, options: dict[str, Any]) -> bool:
    """Pass execution options to the `Checkout` underneath `connection`. Return False if there is none."""
    checkout = checkout_of(connection)
    if checkout is None:
        return False
    checkout.set_options(options)
    return True
