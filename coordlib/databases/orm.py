"""
The base classes with which Django and SQLAlchemy take part in two-phase commit on their own connections.

An ORM's branch runs on the connection that the ORM would have used anyway, and begins when the ORM takes that
connection. The SQL for two-phase commit comes from an *adapter*, which is the PostgreSQL or MariaDB resource for the
ORM's driver. So `OrmResource` forwards to an adapter, and `OrmBranch` to a branch of that adapter. The functions at the
end of the module create the adapter and its connections.

What `OrmBranch` adds is giving the connection back to the ORM at the right time. The initiator keeps the connection
until the commit has finished, as it would without coordlib. A callee must serve other requests while it waits for the
decision. It therefore gives the connection back when it votes.

An ORM cannot join MySQL or MariaDB at REPEATABLE READ, because the snapshot would outlast a provisional commit. The
queries that this would affect cannot be recognised reliably from their text. coordlib does not reset the level, because
that could silently weaken a request for SERIALIZABLE.
"""

from __future__ import annotations

import os
from abc import abstractmethod
from collections.abc import Callable, Collection, Iterator
from contextlib import AbstractContextManager, contextmanager, nullcontext
from enum import Enum, auto
from functools import partial
from typing import Any, Final, Generic, TypeAlias, TypeVar

from coordlib.databases.base import AdapterBranch, Phase, ResourceBase, cleaning_up, sqlstate_of
from coordlib.databases.pools import CONNECT_S, PooledResource, default_connect_s
from coordlib.databases.watchdog import watching
from coordlib.operations.parallel import Stages
from coordlib.operations.request import Do
from coordlib.sql.statements import Impact
from coordlib.system import fork
from coordlib.txn.branches import BranchFailed, RowLock, StagedBranch, Vote
from coordlib.txn.gtid import text_of
from coordlib.txn.orms import FrameworkBranch, FrameworkResource

__all__ = [
    "Adapter",
    "Ending",
    "OrmBranch",
    "OrmResource",
    "check_driver",
    "connect_within",
    "make_adapter",
    "watching_if_open",
]

Adapter: TypeAlias = PooledResource[Any, AdapterBranch[Any, Any]]
"""The resource of a database driver, to which an ORM's resource forwards its work."""

# The first two characters of every SQLSTATE that reports a violated constraint.
_INTEGRITY_VIOLATION: Final = "23"

C = TypeVar("C")
R = TypeVar("R", bound=ResourceBase[Any])


class OrmResource(ResourceBase[C], FrameworkResource[C]):
    """The base class for resources that use an ORM's connections."""

    _adapter: Adapter | None = None

    def close(self) -> None:
        """Close the resource's own connections. Those of the ORM are left alone."""
        if self._adapter is not None:
            self._adapter.close()

    def predates_failover(self, bqual: bytes) -> bool:
        """Return True if the database is known to have failed over since a branch was prepared."""
        return self._adapter is not None and self._adapter.predates_failover(bqual)

    def is_any_unrelated(self, bquals: Collection[bytes]) -> bool:
        """Return True if any of these branches is known to have been prepared on an unrelated server."""
        return self._adapter is not None and self._adapter.is_any_unrelated(bquals)

    def is_timeout(self, error: BaseException) -> bool:
        """Return True if `error` is one that a transaction's timeout can cause in the driver."""
        return self._adapter is not None and self._adapter.is_timeout(error)

    def is_conflict(self, error: BaseException) -> bool:
        """Return True if `error`, or the driver error that it wraps, is a conflict after which a retry may succeed."""
        return self._adapter is not None and self._adapter.is_conflict(error)


class Ending(Enum):
    """The state that a branch is in when it returns its connection to the ORM."""

    COMMITTED = auto()
    ROLLED_BACK = auto()  # or abandoned, so that background recovery finishes it
    PREPARED = auto()


class OrmBranch(FrameworkBranch, StagedBranch[Any], Generic[R]):
    """The base class for branches that run on an ORM's connection."""

    resource: R

    def __init__(
        self, resource: R, connection: object, gtid: bytes, bqual: bytes, remaining_s: Callable[[], float]
    ) -> None:
        super().__init__(resource, resource.check_bqual(bqual), connection)
        self.gtid = gtid
        self._remaining_s = remaining_s
        # The adapter's branch, which does the work. It is None until the ORM has a connection.
        self._branch: AdapterBranch[Any, Any] | None = None
        self._is_released = False  # whether the connection has been given back to the ORM
        self._has_used_advisory_locks = False
        self._is_checked = False  # whether `_check` has passed

    def __repr__(self) -> str:
        return f"<branch of {text_of(self.gtid)} in {self.resource.name!r}>"

    # -- implemented by each ORM

    @property
    @abstractmethod
    def _history(self) -> Impact:
        """Flags for what the application's statements in the branch have done, even if they were rolled back."""

    @abstractmethod
    def _check(self) -> None:
        """Raise `BranchFailed` if the ORM's transaction cannot commit, for example if it is marked for rollback."""

    @abstractmethod
    def _integrity_error(self, cause: BaseException) -> Exception:
        """Return the exception that the ORM's own commit would raise when a deferred constraint is violated."""

    @abstractmethod
    def _give_back(self, ending: Ending, *, is_usable: bool) -> None:
        """
        Return the connection to the ORM, outside any transaction.

        If `is_usable` is false, make the ORM discard it.
        """

    # -- advisory locks: the database's named locks, which belong to a connection and can outlive its transaction

    def has_written(self) -> bool:
        return self._branch is not None and self._branch.has_written()

    def note_advisory_lock(self) -> None:
        self._has_used_advisory_locks = True

    def keep_advisory_locks(self) -> bool:
        """Hold the connection's advisory locks until the branch has finished. Return False if that is impossible."""
        return self._branch is not None and self._branch.keep_advisory_locks()

    # -- the commit protocol

    def has_snapshot(self) -> bool:
        return self._branch is not None and self._branch.has_snapshot()

    def wait_step(self, locks: Collection[RowLock]) -> Do | None:
        return None if self._branch is None else self._branch.wait_step(locks)

    def secure_step(self, locks: Collection[RowLock]) -> Do:
        return Do(partial(self._secure, locks))

    def _secure(self, locks: Collection[RowLock]) -> bool:
        with self._voting():
            return self._branch is None or bool(self._branch.secure_step(locks).run())

    def prepare(self) -> Vote:
        with self._voting():
            if self._branch is None:
                vote = Vote.READ_ONLY
            elif self.has_only_undone_writes or (
                self._has_failed_with_only_locks and self._branch.can_drop_row_locks()
            ):
                # There is nothing to commit, so unlock the rows now, before the decision.
                self._branch.rollback()
                self._release(Ending.ROLLED_BACK)
                return Vote.READ_ONLY
            else:
                vote = self._branch.prepare()
        return self._voted(vote)

    def commit_one_phase(self) -> None:
        with self._voting():
            if self._branch is not None:
                self._branch.commit_one_phase()
        self._release(Ending.COMMITTED)

    def commit(self) -> None:
        with self._finishing(Ending.COMMITTED):
            if self._branch is not None:
                self._branch.commit()

    def rollback(self) -> None:
        with self._finishing(Ending.ROLLED_BACK):
            if self._branch is not None:
                self._branch.rollback()

    # The next two methods return `prepare` and `commit` as generators that pause after each message to the server,
    # so that one thread can drive several branches at once. None means that the plain method must be called instead.

    def prepare_stages(self) -> Stages | None:
        if self._branch is None or self.has_only_undone_writes or self._has_failed_with_only_locks:
            return None  # `prepare` handles these cases
        stages = self._branch.prepare_stages()
        return None if stages is None else self._prepare_stages(stages)

    def commit_stages(self) -> Stages | None:
        if self._branch is None:
            return None
        stages = self._branch.commit_stages()
        return None if stages is None else self._commit_stages(stages)

    @property
    def has_only_read(self) -> bool:
        return not self._history & Impact.CHANGES

    @property
    def _has_failed_with_only_locks(self) -> bool:
        """Whether the HTTP request has failed, and the text of its statements shows row locks but no changes."""
        return self.has_request_failed and Impact.LOCKS_ROWS in self._history and self.has_only_read

    def _prepare_stages(self, prepare: Stages) -> Stages:
        with self._voting():
            vote = yield from prepare
        return self._voted(vote)

    def _commit_stages(self, commit: Stages) -> Stages:
        with self._finishing(Ending.COMMITTED):
            yield from commit

    @contextmanager
    def _voting(self) -> Iterator[None]:
        """Wrap a prepare or a one-phase commit. Check the ORM's state first, and give up the branch after an error."""
        try:
            if not self._is_checked:  # as it is after `secure_step`
                self._check()
                self._is_checked = True
            if self._branch is not None:
                self._branch.has_notified |= Impact.NOTIFIES in self._history
                self._branch.has_only_read = self.has_only_read
            if self.is_callee and self._has_used_advisory_locks:
                # A callee gives its connection back when it votes, so the next request would inherit any advisory lock
                # that is still held. This call makes the prepare fail in that case: it takes each such lock for the
                # transaction too, and PostgreSQL refuses to prepare if a lock is held in both ways.
                self.keep_advisory_locks()
            yield
        except BaseException as error:
            cause = error.__cause__
            if isinstance(error, BranchFailed) and cause and sqlstate_of(cause).startswith(_INTEGRITY_VIOLATION):
                # A deferred constraint has failed. Let the application catch the ORM's usual exception for that.
                error.for_caller = self._integrity_error(cause)
                error.for_caller.__cause__ = cause
            if self._branch is not None and self._branch.phase is Phase.ACTIVE:
                self._branch.rollback()
            self._release(Ending.ROLLED_BACK)
            raise
        finally:
            if self._branch is not None:
                # Preparing may have extended the branch's id with data from which recovery can tell how it ended.
                self.bqual = self._branch.bqual

    def _voted(self, vote: Vote) -> Vote:
        """Give the connection back if the branch no longer needs it after this vote, and return the vote."""
        if vote is Vote.READ_ONLY:
            self._release(Ending.COMMITTED)
        elif self.is_callee:
            self._release(Ending.PREPARED)
        return vote

    @contextmanager
    def _finishing(self, ending: Ending) -> Iterator[None]:
        """Wrap a commit or a rollback, and give the connection back if the branch has ended."""
        try:
            yield
        finally:
            # If an error has kept the branch from ending, the commit or rollback is tried again later. The branch keeps
            # the connection until then, or until it is abandoned.
            if self._branch is None or self._branch.phase is Phase.ENDED:
                self._release(ending)

    def _release(self, ending: Ending) -> None:
        """Give the connection back to the ORM, only once, and tell the ORM whether it can still be used."""
        if self._is_released:
            return
        self._is_released = True
        branch = self._branch
        if branch is None:
            is_usable = True
        elif ending is Ending.PREPARED:
            is_usable = branch.detach()  # False on MariaDB, where a prepared branch has to keep the socket
        else:
            branch.abandon()  # this closes the connection of a branch that has not ended
            is_usable = branch.is_connected
        if ending is Ending.ROLLED_BACK and self.is_callee and self._has_used_advisory_locks:
            # The application may have left the unlock to an on-commit hook, which will now never run. Closing the
            # connection frees its advisory locks.
            is_usable = False
        with cleaning_up(self.resource.name):
            self._give_back(ending, is_usable=is_usable)


def check_driver(driver: str) -> None:
    """
    Check, without connecting, that the methods which coordlib replaces exist in the installed version of `driver`.

    A mismatch is only recorded here. `coordlib.patches.check` raises the error.
    """
    with fork.importing:
        if driver == "psycopg":
            from coordlib.databases.postgresql import psycopg_internals

            psycopg_internals.check_patches()
        elif driver.lower() in ("pymysql", "mysqldb"):
            from coordlib.databases.mariadb import drivers

            drivers.check_patches(_mysql_module(driver))


def _mysql_module(driver: str) -> str:
    """Return the module name of a driver for MySQL and MariaDB. SQLAlchemy writes "MySQLdb" in lower case."""
    return "pymysql" if driver == "pymysql" else "MySQLdb"


def make_adapter(driver: str, name: str, connect: Callable[[], Any], isolation_remedy: str, **options: Any) -> Adapter:
    """
    Create the adapter for a blocking driver, without importing any other driver.

    Args:
        driver: "psycopg", "psycopg2", or a driver for MySQL and MariaDB.
        connect: Opens a connection outside the ORM's pool. It must have a timeout of its own.
        isolation_remedy: A sentence for error messages that says how to select READ COMMITTED in this ORM.
    """
    with fork.importing:
        if driver == "psycopg":
            from coordlib.databases.postgresql.resource import PostgreSQL

            return PostgreSQL(name, connect=connect, connect_timeout=None, **options)
        if driver == "psycopg2":
            from coordlib.databases.postgresql.psycopg2 import Psycopg2PostgreSQL

            return Psycopg2PostgreSQL(name, connect, **options)
        from coordlib.databases.mariadb.resource import OrmMariaDB

        return OrmMariaDB(name, isolation_remedy, connect=connect, connect_timeout=None, **options)


def connect_within(seconds: int | None, driver: str, connect: Callable[..., Any], /, **parameters: Any) -> Any:
    """
    Call the `connect` function of the package named `driver`, adding a timeout unless the application set one.

    If `seconds` is None, the timeout is the default for these parameters.
    """
    if driver.lower() in ("pymysql", "mysqldb"):
        from coordlib.databases.mariadb import drivers

        return drivers.connect(
            _mysql_module(driver), connect, **{"connect_timeout": seconds or CONNECT_S, **parameters}
        )
    if driver == "asyncpg":
        parameters.setdefault("timeout", seconds or CONNECT_S)
    elif not os.environ.get("PGCONNECT_TIMEOUT"):
        parameters.setdefault("connect_timeout", seconds or default_connect_s(parameters))
    return connect(**parameters)


def watching_if_open(fileno: Callable[[], int], seconds: float) -> AbstractContextManager[None]:
    """
    Return a context manager that shuts down a socket if the block takes longer than `seconds`.

    `fileno` returns the socket's file descriptor. If the socket is already closed, the context manager does nothing.
    """
    try:
        return watching(fileno(), seconds)
    except Exception:
        return nullcontext()
