"""A registered SQLAlchemy engine on SQLite, whose transactions the test begins and ends by hand, without a cluster."""

from __future__ import annotations

import sqlite3
from collections.abc import Callable, Iterator
from contextlib import closing, contextmanager, nullcontext
from pathlib import Path
from typing import Any, ClassVar, cast

from sqlalchemy import create_engine

from coordlib.databases.sqlalchemy.pool import Checkout
from coordlib.databases.sqlalchemy.registered import RegisteredEngine
from coordlib.databases.sqlalchemy.sharing import SharedConnection
from coordlib.errors import UsageError
from coordlib.sql.statements import Impact, Statement
from coordlib.txn.effects import Effects
from coordlib.txn.savepoints import Savepoints


class SQLiteSavepoint:
    """A `Savepoint` that knows nothing about settings."""

    EXCLUSIVE: ClassVar[Impact] = Impact.NONE
    is_in_transaction = is_autocommit = False

    def __init__(self, connection: sqlite3.Connection) -> None:
        self._connection = connection
        self._is_set = False

    def inspect(self, impact: Impact) -> Impact:
        return impact

    def adopt(self, impact: Impact) -> None:
        pass

    def before(self, statement: Statement) -> None:
        if not self._is_set:
            self._connection.execute("BEGIN")
            self._is_set = True
            self.commit(Impact.NONE, keeps_settings=False)

    def has_new_writes(self) -> bool:
        return True

    def has_repeatable_reads(self) -> bool:
        return False

    def commit(self, impact: Impact, *, keeps_settings: bool) -> None:
        if self._is_set:
            self._connection.execute("SAVEPOINT coordlib")  # it hides the earlier one

    def rollback(self, *, is_urgent: bool) -> None:
        if self._is_set:
            self._connection.execute("ROLLBACK TO coordlib")

    def before_vote(self) -> None:
        pass

    def is_reusable(self, *, is_rolled_back: bool) -> bool:
        return True


class ManualTransaction:
    """The parts of `CurrentTransaction` that sessions and checkouts use."""

    is_callee = is_current_request = False

    def __init__(self, shared: SharedConnection) -> None:
        self.shared = shared
        self.is_open = True
        self.has_committed: bool | None = None
        self.written_databases: dict[object, object] = {}
        self.refusals: list[object] = []
        self.used_sessions: Any = None
        self.savepoints = Savepoints(Effects(lambda: None), self.refusals.append, lambda: True)

    def check_open(self) -> None:
        if not self.is_open:
            raise UsageError("the transaction has ended")

    def refuse(self, reason: object, why: object) -> Exception:
        self.refusals.append(why)
        return UsageError(str(why))

    def note_connected(self, awaited: str, waited_s: float) -> None:
        pass

    def sessions(self, create: Callable[[], Any]) -> Any:
        self.used_sessions = self.used_sessions or create()
        return self.used_sessions

    def end(self, *, commit: bool) -> None:
        """End the transaction as a branch would. It is rolled back unless `commit` is true and it is able to commit."""
        self.is_open = False
        self.shared.before_vote()
        self.has_committed = commit and self.shared.failure is None
        if (pooled := self.shared.pooled) is not None:
            driver: Any = pooled.dbapi_connection
            (driver.commit if self.has_committed else driver.rollback)()
        self.shared.release(is_usable=True, is_rolled_back=not self.has_committed)


class Database:
    """A database with the table `note`. It also acts as the engine's resource and its `TransactionFinder`."""

    name = "notes"

    def __init__(self, folder: Path) -> None:
        self._path = folder / "notes.db"
        self._current: ManualTransaction | None = None
        with closing(sqlite3.connect(self._path)) as connection:
            connection.execute("CREATE TABLE note (id integer PRIMARY KEY, body text)")
        self.engine = create_engine(f"sqlite:///{self._path}")
        self.check_out_unshared = self.engine.pool.connect
        self.check_out_unshared().close()  # this initialises the dialect
        RegisteredEngine(self.engine, cast(Any, self)).add(cast(Any, self), cast(Any, self))

    def begin(self) -> Any:
        """Return a new `ManualTransaction`, which is not the current one."""
        savepoint_on: Any = SQLiteSavepoint
        return ManualTransaction(SharedConnection(self.engine, nullcontext, savepoint_on, lambda *_: object()))

    @contextmanager
    def inside(self, transaction: ManualTransaction) -> Iterator[None]:
        earlier, self._current = self._current, transaction
        try:
            yield
        finally:
            self._current = earlier

    def check_out(self) -> Checkout:
        return cast(Checkout, self.engine.raw_connection())

    def committed_notes(self) -> list[str]:
        with closing(sqlite3.connect(self._path)) as connection:
            return [body for (body,) in connection.execute("SELECT body FROM note ORDER BY id")]

    def innermost(self) -> ManualTransaction | None:
        return self._current

    peek = innermost

    def owns(self, transaction: object) -> bool:
        return True

    def connection_in(self, transaction: ManualTransaction) -> SharedConnection:
        return transaction.shared
