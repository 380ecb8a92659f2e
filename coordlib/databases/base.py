"""
The base classes and helpers that the adapters for PostgreSQL, MariaDB, SQLite and the ORMs share.

`coordlib.txn.branches` defines the interfaces, and this module adds what most implementations need.
"""

from __future__ import annotations

import asyncio
import inspect
import logging
import math
from abc import abstractmethod
from asyncio import AbstractEventLoop
from collections.abc import Callable, Coroutine
from enum import Enum
from functools import partial
from typing import Any, ClassVar, Final, Generic, TypeVar

from coordlib.databases.connection_limit import Release
from coordlib.databases.watchdog import GRACE_SECONDS, watchdog
from coordlib.errors import FlavourError, invariant
from coordlib.operations.request import Do
from coordlib.operations.tasks import wait_in_loop
from coordlib.txn.branches import (
    AsyncBranch,
    Branch,
    BranchHeuristic,
    BranchUnknown,
    Finish,
    LockAwareBranch,
    Resource,
    StagedBranch,
    Vote,
)
from coordlib.txn.gtid import BranchName, text_of
from coordlib.txn.orms import DatabaseName

__all__ = [
    "AdapterBranch",
    "BranchBase",
    "LoopBranch",
    "Phase",
    "ResourceBase",
    "check_configure",
    "cleaning_up",
    "error_of",
    "explain_repeatable_read",
    "missing_driver",
    "sqlstate_of",
    "unwrap",
]

log = logging.getLogger("coordlib")

_LOOP_GRACE_S: Final = 10.0
"""How long past the transaction's timeout another thread waits for the event loop of an asynchronous branch."""

_SERVER_TIMEOUT_MS_MAX: Final = 2**31 - 1
"""The longest timeout that we pass to a database, because PostgreSQL and SQLite store it as a 32-bit integer."""

_NO_TIMER: Final = 0
"""A number that the watchdog never gives to a timer, so that cancelling it is harmless."""

T = TypeVar("T")
C = TypeVar("C")
R = TypeVar("R", bound="ResourceBase[Any]")
E = TypeVar("E", bound=BaseException)


# --- errors -----------------------------------------------------------------------------------------------


def missing_driver(module: str, needs: str, extra: str) -> ImportError:
    return ImportError(f"{module} needs {needs}, which is not installed: pip install 'coordlib[{extra}]'")


def check_configure(name: str, configure: object) -> None:
    """Raise `FlavourError` if a resource's `configure` argument is an `async def`, which would never be awaited."""
    if inspect.iscoroutinefunction(configure):
        raise FlavourError(f"configure of {name!r} is for blocking connections, and cannot be an `async def`")


def explain_repeatable_read(name: str, remedy: str) -> str:
    return (
        f"{name!r} cannot join a transaction at REPEATABLE READ. On MySQL and MariaDB, the snapshot would outlast the "
        f"ORM's commits and rollbacks, so that a get-or-create could miss an existing row. {remedy}"
    )


def error_of(kind: type[E], error: BaseException) -> E | None:
    """Return the first exception of type `kind` among `error` and its chain of causes, or None if there is none."""
    cause: BaseException | None = error
    while cause is not None and not isinstance(cause, kind):
        cause = cause.__cause__
    return cause


def sqlstate_of(error: BaseException) -> str:
    """Return the SQLSTATE of an exception from psycopg, psycopg2 or asyncpg, or "" if it has none."""
    return getattr(error, "sqlstate", None) or getattr(error, "pgcode", None) or ""


class cleaning_up:
    """
    A context manager that logs and suppresses any error while cleaning up after a branch in the resource `name`.

    Raising the error would make the outcome look uncertain to the caller, although it is already known.
    """

    def __init__(self, name: str) -> None:
        self._name = name

    def __enter__(self) -> None:
        pass

    def __exit__(self, kind: object, error: BaseException | None, trace: object) -> bool:
        if not isinstance(error, Exception):
            return False
        extra = {"event": "transaction.cleanup-failed"}
        log.error("a branch in %r has ended, but cleaning up after it failed", self._name, exc_info=error, extra=extra)
        return True


# --- resources and branches -------------------------------------------------------------------------------


def unwrap(connection: C) -> C:
    """Return the driver's own connection, without the proxies that tracing libraries put around it."""
    while (inner := getattr(connection, "__wrapped__", None)) is not None:
        connection = inner
    return connection


class ResourceBase(Resource[C]):
    """The base class of coordlib's own database resources."""

    def is_mine(self, bqual: bytes) -> bool:
        """Return True if the branch named `bqual` belongs to this resource, whose `tag` is a hash of its name."""
        name = BranchName.unpack(bqual)
        return name is not None and name.resource_tag == self.tag

    def check_bqual(self, bqual: bytes) -> bytes:
        """Check that `bqual` was made for this resource, and return it."""
        invariant(bqual.startswith(self.tag), "the bqual %r is not of resource %r", bqual, self.name)
        return bqual

    def note_branch(self) -> None:
        """Record that the application has begun a branch, on any connection."""


class Phase(Enum):
    """The stages in the life cycle of a database branch."""

    ACTIVE = "active"
    PREPARING = "preparing"  # PREPARE was sent, but its answer has not been read
    PREPARED = "prepared"
    ENDED = "ended"


class BranchBase(Branch[C], Generic[R, C]):
    """
    The base class of transaction branches that run on a single database connection.

    Attributes:
        connection: The connection for the application's statements.
        database: The database that a server has reported when the branch began.
        has_notified: Whether the text of a statement has shown a NOTIFY. Only PostgreSQL has that.
        has_only_read: Whether an ORM has seen from the text of all statements that they change nothing.
        has_statements: Whether the application is known to have run a statement. Only PostgreSQL needs this.
    """

    resource: R
    database: DatabaseName
    has_notified = False
    has_only_read = False
    has_statements = False

    OPTIONS: ClassVar[tuple[str, ...]] = ()
    """
    The connection attributes that the application may change.

    They are reset before a pooled connection is reused.
    """

    def __init__(self, resource: R, connection: C, gtid: bytes, bqual: bytes, remaining_s: Callable[[], float]) -> None:
        super().__init__(resource, bqual, connection)
        resource.note_branch()
        self.gtid = gtid
        self.phase = Phase.ACTIVE
        self._remaining_s = remaining_s  # the number of seconds until the transaction's timeout
        self._timer_number = _NO_TIMER
        self._release_permit: Release = lambda: None  # see `hold_permit`
        self._options = {name: getattr(connection, name) for name in self.OPTIONS if hasattr(connection, name)}

    def __repr__(self) -> str:
        return f"<branch of {text_of(self.gtid)} in {self.resource.name!r}, {self.phase.value}>"

    def hold_permit(self, release: Release) -> None:
        """Keep a permit of the resource's `ConnectionLimit` until the branch has ended."""
        self._release_permit = release

    def _remaining_ms(self) -> int:
        """
        Return the number of milliseconds until the transaction times out.

        The result is at least 1, because databases treat a timeout of 0 as unlimited.
        """
        return max(1, min(math.ceil(self._remaining_s() * 1000), _SERVER_TIMEOUT_MS_MAX))

    def _watch_socket(self, descriptor: int) -> None:
        """Have the watchdog thread shut the socket down just after the timeout, unless `_cancel_timer` comes first."""
        self._timer_number = watchdog.get().watch(descriptor, self._remaining_s() + GRACE_SECONDS)

    def _cancel_timer(self) -> None:
        watchdog.get().unwatch(self._timer_number)

    def _restore_options(self) -> None:
        for name, value in self._options.items():
            setattr(self.connection, name, value)

    @abstractmethod
    def _release_connection(self) -> None:
        """Make the connection ready for its next user."""

    def _end(self) -> None:
        """Mark the branch as ended, and release its connection and its permit."""
        self.phase = Phase.ENDED
        with cleaning_up(self.resource.name):
            self._release_connection()
        self._release_permit()
        # `_remaining_s` refers to the transaction, which refers to this branch. Break that cycle, so that both are
        # freed without waiting for the garbage collector.
        self._remaining_s = lambda: 0.0

    def _end_and_check_outcome(self, finish: Finish, commit: bool) -> None:
        """
        Mark the branch as ended after the second phase of the commit, and release its connection.

        Raise `BranchHeuristic` if the actual result, `finish`, contradicts the decision `commit` or is unknown.
        """
        # HAZARD means that the server has no trace of the branch. That is normally alarming, but if the answer to
        # PREPARE was lost, it only shows that the branch was never prepared.
        was_never_prepared = self.phase is Phase.PREPARING and finish is Finish.HAZARD
        self._end()
        if finish not in (Finish.DONE, Finish.ALREADY) and not was_never_prepared:
            outcome = "commit" if commit else "rollback"
            raise BranchHeuristic(finish, f"{self!r}: the decision is {outcome}, found {finish.value}")

    def _unknown_commit_error(self, reason: str) -> BranchUnknown:
        return BranchUnknown(f"COMMIT in {self.resource.name!r} may or may not have taken effect: {reason}")


class AdapterBranch(BranchBase[R, C], StagedBranch[C], LockAwareBranch[C]):
    """
    A blocking branch of a `PooledResource`, with the methods that an ORM needs to run it on its own connection.

    Attributes:
        had_written: False if the server reported no write at the latest provisional commit. Only PostgreSQL reports it.
    """

    had_written = True

    @property
    @abstractmethod
    def is_connected(self) -> bool:
        """False if the connection is known to be closed or lost. This does not contact the server."""

    @abstractmethod
    def keep_advisory_locks(self) -> bool:
        """
        Hold the connection's advisory locks until the branch has finished. Return False if that is impossible.

        This is called when the application unlocks before the commit, which would let the next holder read stale rows.
        """

    def can_drop_row_locks(self) -> bool:
        """
        Return True if the branch has only read and locked rows, so that it can be rolled back instead of prepared.

        A write that was undone by a rollback to a savepoint does not count as a write.

        Raises:
            BranchFailed: The branch could not have committed, and has been rolled back.
        """
        return False

    @abstractmethod
    def detach(self) -> bool:
        """
        Separate this prepared branch from the application's connection. Return True if that connection remains usable.

        An ORM calls this when it needs the connection for other requests before the transaction's outcome is known.
        """


class LoopBranch(AsyncBranch[Any]):
    """
    A mixin that adds blocking methods to a branch whose connection belongs to an event loop.

    Other threads call these methods, for example to finish a service's branches, and wait while the event loop does the
    work. If the loop has stopped, background recovery finishes the branch instead.
    """

    _loop: AbstractEventLoop
    _remaining_s: Callable[[], float]

    def has_snapshot(self) -> bool:
        return self._run_in_loop(self.ahas_snapshot)

    def prepare(self) -> Vote:
        return self._run_in_loop(self.aprepare)

    def commit_one_phase(self) -> None:
        self._run_in_loop(self.acommit_one_phase)

    def commit(self) -> None:
        self._run_in_loop(self.acommit)

    def rollback(self) -> None:
        self._run_in_loop(self.arollback)

    def _loop_step(self, method: Callable[[], Coroutine[Any, Any, object]]) -> Do:
        """Return a step that runs `method` in the event loop, whether a task or another thread performs the step."""
        return Do(partial(self._run_in_loop, method), method)

    def _run_in_loop(self, method: Callable[[], Coroutine[Any, Any, T]]) -> T:
        if asyncio._get_running_loop() is not None:
            raise FlavourError(f"the connection of {self!r} is asynchronous: await {method.__name__}()")
        # The wait needs a limit, because a loop may stop running without being closed.
        return wait_in_loop(method(), self._loop, self._remaining_s() + _LOOP_GRACE_S)
