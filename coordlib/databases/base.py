"""
The base classes and helpers that the adapters for PostgreSQL, MariaDB, SQLite and the ORMs share.

A *resource* is a database that can take part in transactions, and a *branch* is one transaction's work in it. A branch
is named by the id of its transaction (`gtid`) and an id of its own (`bqual`). In a two-phase commit, each branch first
*prepares*, and is then *finished*, which means committed or rolled back. If its own process cannot finish it, a
background task called *recovery* does. `coordlib.txn.branches` defines the interfaces, and this module adds what most
implementations need. It has four parts:

* Flows. A *flow* is code that is written once for both the blocking and the asynchronous version of a driver. It is a
  generator that yields whatever the driver's methods return, and `PostgreSQLBase.run` or `arun` runs it.
* Errors: helpers that inspect or explain them, and `Failures`, which remembers a failed statement.
* Resources and branches. `ResourceBase` and `BranchBase` are the roots. `AdapterBranch` adds what an ORM needs from the
  branch of a blocking driver, and `LoopBranch` lets other threads finish the branch of an asynchronous driver.
* Pools. `IdleConnections` keeps connections for reuse, and `PooledResource` opens and limits them for a server.

The *watchdog* is a timer thread that shuts down the socket of a server that has not answered in time.
"""

from __future__ import annotations

import asyncio
import inspect
import logging
import math
import threading
import time
from abc import abstractmethod
from asyncio import AbstractEventLoop
from collections.abc import Awaitable, Callable, Coroutine, Generator, Mapping
from enum import Enum
from typing import Any, ClassVar, Final, Generic, TypeVar

from coordlib.databases.connection_limit import ConnectionLimit, Release
from coordlib.databases.watchdog import GRACE_SECONDS, connect_in_time, watchdog, watching
from coordlib.errors import ConfigError, FlavourError, UsageError, invariant
from coordlib.operations.parallel import Stages
from coordlib.operations.tasks import wait_in_loop
from coordlib.sql.statements import Dialect, read_savepoint
from coordlib.system import fork
from coordlib.txn.aborts import text_of_error
from coordlib.txn.branches import (
    AsyncBranch,
    Branch,
    BranchHeuristic,
    BranchUnknown,
    Finish,
    Resource,
    ResourceBusy,
    StagedBranch,
    Vote,
)
from coordlib.txn.gtid import BranchName, text_of

__all__ = [
    "ANSWER_S",
    "CONNECTIONS_MAX",
    "CONNECT_S",
    "AdapterBranch",
    "BranchBase",
    "Failures",
    "Flow",
    "IdleConnections",
    "LoopBranch",
    "Phase",
    "PooledResource",
    "ResourceBase",
    "Rows",
    "arun",
    "check_configure",
    "cleaning_up",
    "error_of",
    "explain_repeatable_read",
    "missing_driver",
    "sqlstate_of",
    "stages_of",
    "unwrap",
]

log = logging.getLogger("coordlib")

CONNECTIONS_MAX: Final = 16
"""The default limit on the connections that a resource lends to transactions at the same time."""

_FINISHING_MAX: Final = 8
"""
The limit on the additional connections that finish or list prepared branches.

It is separate from `CONNECTIONS_MAX`, so that this work never waits for a transaction to return its connection.
"""

CONNECT_S: Final = 5
"""The timeout for connecting, unless the application has set its own."""

ANSWER_S: Final = 5.0
"""The timeout for work outside a transaction, such as listing or finishing prepared branches."""

_LOOP_GRACE_S: Final = 10.0
"""How long past the transaction's timeout another thread waits for the event loop of an asynchronous branch."""

_SERVER_TIMEOUT_MS_MAX: Final = 2**31 - 1
"""The longest timeout that we pass to a database, because PostgreSQL and SQLite store it as a 32-bit integer."""

T = TypeVar("T")
C = TypeVar("C")
B = TypeVar("B", bound="AdapterBranch[Any, Any]", covariant=True)
R = TypeVar("R", bound="ResourceBase[Any]")
E = TypeVar("E", bound=BaseException)

Flow = Generator[Any, Any, T]
"""A generator that yields what a driver's methods return: results if the driver blocks, and awaitables otherwise."""

Rows = list[list[str]]
"""The result of a query as text. NULL is the empty string."""


# --- flows ------------------------------------------------------------------------------------------------


def stages_of(flow: Flow[Any]) -> Stages:
    """
    Wrap a flow on a blocking driver so that it can be advanced one operation, or *stage*, at a time.

    This lets one thread interleave the work of several databases. A blocking call has already completed when the flow
    yields its result, so that result is simply sent back. The wrapper returns the result of `flow`.
    """
    value = None
    while True:
        try:
            value = flow.send(value)
        except StopIteration as stop:
            return stop.value
        yield


async def arun(flow: Flow[T]) -> T:
    """Run a generator of asynchronous database operations (a `Flow`), awaiting each one, and return its result."""
    resume: Callable[[Any], Awaitable[Any]] = flow.send
    value = None
    while True:
        try:
            awaitable = resume(value)
        except StopIteration as stop:
            result: T = stop.value
            return result
        try:
            value = await awaitable
            resume = flow.send
        except BaseException as error:
            # Pass on every error, including a cancellation, so that the flow can clean up.
            resume = flow.throw
            value = error


# --- errors -----------------------------------------------------------------------------------------------


def missing_driver(module: str, needs: str, extra: str) -> ImportError:
    return ImportError(f"{module} needs {needs}, which is not installed: pip install 'coordlib[{extra}]'")


def check_configure(name: str, configure: object) -> None:
    """Raise `FlavourError` if `configure` is an `async def`, which would never be awaited."""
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


class Failures:
    """
    A record of whether a transaction contains a failed statement, for databases that continue after such a failure.

    A failure is cleared by rolling back to a savepoint that was set before it.
    """

    def __init__(self, dialect: Dialect = Dialect.OTHER) -> None:
        self.error: Exception | None = None
        self._dialect = dialect
        self._savepoints: list[str] = []  # their names, oldest first
        self._savepoints_at_failure = 0  # how many of them were set before the statement failed

    def note(self, error: Exception) -> None:
        """Record that a statement failed with `error`. Only the first failure is kept."""
        if self.error is None:
            savepoint_count = len(self._savepoints)
            self.error = error
            self._savepoints_at_failure = savepoint_count

    def statement(self, sql: str) -> None:
        """
        Update the list of savepoints after the statement `sql` has succeeded.

        Rolling back to a savepoint clears a failure that occurred after the savepoint was set.
        """
        command = read_savepoint(sql, self._dialect)
        if command is None:
            return
        verb, name = command
        if verb == "savepoint":
            self._savepoints.append(name)
            return
        if name not in self._savepoints:
            return
        # The statement affects the newest savepoint with this name, and all later savepoints.
        later_count = self._savepoints[::-1].index(name)
        position = len(self._savepoints) - 1 - later_count
        if verb == "release":
            del self._savepoints[position:]
            self._savepoints_at_failure = min(self._savepoints_at_failure, position)
            return
        del self._savepoints[position + 1 :]  # a rollback keeps the savepoint itself
        if self.error is not None and position < self._savepoints_at_failure:
            self.error = None

    def problem(self) -> str | None:
        """Return the reason why the transaction must not commit, or None."""
        if self.error is None:
            return None
        return (
            f"a statement failed in it ({text_of_error(self.error)}), and the application continued. To ignore an "
            "error, run the statement in a savepoint and roll back to it"
        )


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
    """

    resource: R

    OPTIONS: ClassVar[tuple[str, ...]] = ()
    """
    The connection attributes that the application may change.

    They are reset before a pooled connection is reused.
    """

    def __init__(self, resource: R, connection: C, gtid: bytes, bqual: bytes, remaining_s: Callable[[], float]) -> None:
        super().__init__(resource, bqual, connection)
        self.gtid = gtid
        self.phase = Phase.ACTIVE
        self._remaining_s = remaining_s  # the number of seconds until the transaction's timeout
        # The number of the branch's timer in the watchdog. No timer has the number 0, so cancelling that is harmless.
        self._watched = 0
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
        """Make the watchdog shut the socket down if the branch is still open shortly after the timeout."""
        self._watched = watchdog.get().watch(descriptor, self._remaining_s() + GRACE_SECONDS)

    def _unwatch(self) -> None:
        watchdog.get().unwatch(self._watched)

    def _restore_options(self) -> None:
        for name, value in self._options.items():
            setattr(self.connection, name, value)

    @abstractmethod
    def _release(self) -> None:
        """Make the connection ready for its next user."""

    def _end(self) -> None:
        """Mark the branch as ended, and release its connection and its permit."""
        self.phase = Phase.ENDED
        with cleaning_up(self.resource.name):
            self._release()
        self._release_permit()
        # `_remaining_s` refers to the transaction, which refers to this branch. Break that cycle, so that both are
        # freed without waiting for the garbage collector.
        self._remaining_s = lambda: 0.0

    def _end_as(self, finish: Finish, commit: bool) -> None:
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

    def _unknown(self, reason: str) -> BranchUnknown:
        return BranchUnknown(f"COMMIT in {self.resource.name!r} may or may not have taken effect: {reason}")


class AdapterBranch(BranchBase[R, C], StagedBranch[C]):
    """A blocking branch of a `PooledResource`, with the methods that an ORM needs to run it on its own connection."""

    @property
    @abstractmethod
    def is_connected(self) -> bool: ...

    @abstractmethod
    def keep_advisory_locks(self) -> bool:
        """
        Hold the connection's advisory locks until the branch has finished. Return False if that is impossible.

        This is called when the application unlocks before the commit, which would let the next holder read stale rows.
        """

    def can_drop_row_locks(self) -> bool:
        """
        Return True if the branch would prepare only because of row locks, and can safely be rolled back instead.

        Writes that a rollback to a savepoint has undone are not taken into account.

        Raises:
            BranchFailed: The branch could not have committed, and has been rolled back.
        """
        return False

    @abstractmethod
    def detach(self) -> bool:
        """
        Stop sharing the connection of this prepared branch. Return True if the application can still use it.

        An ORM calls this after a callee's vote, so that it can serve other requests until the decision arrives.
        """


class LoopBranch(AsyncBranch[Any]):
    """
    A mixin that adds blocking methods to a branch whose connection belongs to an event loop.

    Other threads call these methods, for example to finish a service's branches, and wait while the event loop does the
    work. If the loop has stopped, recovery finishes the branch instead.
    """

    _loop: AbstractEventLoop
    _remaining_s: Callable[[], float]

    def has_snapshot(self) -> bool:
        return self._wait(self.ahas_snapshot)

    def prepare(self) -> Vote:
        return self._wait(self.aprepare)

    def commit_one_phase(self) -> None:
        self._wait(self.acommit_one_phase)

    def commit(self) -> None:
        self._wait(self.acommit)

    def rollback(self) -> None:
        self._wait(self.arollback)

    def _wait(self, method: Callable[[], Coroutine[Any, Any, T]]) -> T:
        if asyncio._get_running_loop() is not None:
            raise FlavourError(f"the connection of {self!r} is asynchronous: await {method.__name__}()")
        # The wait needs a limit, because a loop may stop running without being closed.
        return wait_in_loop(method(), self._loop, self._remaining_s() + _LOOP_GRACE_S)


# --- pools ------------------------------------------------------------------------------------------------


_IdleList = list[tuple[AbstractEventLoop | None, C]]
"""Idle connections, oldest first. Each comes with its event loop, or with None if it is a blocking connection."""


class IdleConnections(Generic[C]):
    """
    A thread-safe, last-in-first-out pool that keeps up to `idle_max` idle connections, closing the oldest first.

    The pool is empty in a forked child, because a connection belongs to the process that opened it. An asynchronous
    connection is reserved for its own event loop until that loop is closed.
    """

    def __init__(self, idle_max: int, close: Callable[[C], object]) -> None:
        self._idle_max = idle_max
        self._close: Final = close
        self._pool: fork.PerProcess[tuple[threading.RLock, _IdleList[C]]]
        self._pool = fork.PerProcess(lambda: (threading.RLock(), []))

    def take(self, loop: AbstractEventLoop | None = None) -> C | None:
        """Remove and return the newest connection that `loop` may use, if any. Blocking callers pass no loop."""
        lock, idle = self._pool.get()
        with lock:
            for entry in reversed(idle):
                its_loop, connection = entry
                if its_loop is loop or (its_loop is not None and its_loop.is_closed()):
                    idle.remove(entry)
                    return connection
        return None

    def give(self, connection: C, loop: AbstractEventLoop | None = None) -> None:
        lock, idle = self._pool.get()
        with lock:
            idle.append((loop, connection))
        if len(idle) > self._idle_max:
            self._close_oldest(self._idle_max)

    def clear(self) -> None:
        self._close_oldest(0)

    def _close_oldest(self, kept_count: int) -> None:
        lock, idle = self._pool.get()
        with lock:
            surplus = idle[:-kept_count] if kept_count else idle[:]
            del idle[: len(surplus)]
        for _, oldest in surplus:
            self._close(oldest)


class PooledResource(ResourceBase[C], Generic[C, B]):
    """
    The base class of resources that connect to a database server and keep their own pool of idle connections.

    A transaction waits while `connections_max` others have a connection. The connections that list and finish prepared
    branches have a separate limit. With a shared limit, transactions that are waiting for the rows of a prepared branch
    could take all the connections, and leave none with which to finish that branch.

    Work gets a connection in one of three ways:

    * `begin` starts a branch on a pooled connection, within the first limit.
    * `enlist` starts a branch on the application's own connection, to which no limit applies.
    * `_with_connection` lends a pooled connection for work outside a transaction, within the second limit.

    Args:
        lost: The exception class that the driver raises when a connection is lost or cannot be opened.
    """

    def __init__(self, name: str, lost: type[Exception], idle_max: int, connections_max: int) -> None:
        super().__init__(name)
        if type(connections_max) is not int or connections_max < 1:
            raise ConfigError(f"connections_max must be a whole number, at least 1; got {connections_max!r}")
        exhausted = f"all {connections_max} connections to {name!r} (connections_max) were in use until the timeout"
        overloaded = f"all {_FINISHING_MAX} connections that finish branches in {name!r} are waiting for the server"
        self._branch_limit = fork.PerProcess(lambda: ConnectionLimit(connections_max, exhausted))
        self._finishing_limit = fork.PerProcess(lambda: ConnectionLimit(_FINISHING_MAX, overloaded))
        self._connections_max = connections_max
        self._lost = lost
        self._idle: IdleConnections[C] = IdleConnections(idle_max, self._close)

    @abstractmethod
    def _connect(self) -> C: ...

    @abstractmethod
    def _close(self, connection: C) -> None: ...

    @abstractmethod
    def fileno(self, connection: C) -> int: ...

    def _begin_on(self, connection: C, gtid: bytes, bqual: bytes, remaining_s: Callable[[], float]) -> B:
        """Begin a branch that returns the connection to `_idle` when it ends."""
        raise UsageError(f"{self!r} works only on the connections of an ORM")

    @abstractmethod
    def enlist(self, connection: C, gtid: bytes, bqual: bytes, remaining_s: Callable[[], float]) -> B:
        """Begin a branch on a connection of the application or its ORM."""

    def close(self) -> None:
        """Close the idle connections. Connections that are in use by a branch stay open."""
        self._idle.clear()

    def capacity(self) -> int:
        return self._connections_max

    def extend_pool(self) -> Release:
        return self._branch_limit.get().extend()

    def begin(self, gtid: bytes, bqual: bytes, remaining_s: Callable[[], float]) -> B:
        """
        Begin a branch on one of the resource's own connections.

        Args:
            remaining_s: Returns the number of seconds until the transaction's timeout.

        Raises:
            ConfigError: A setting of the server is wrong. The message names it.
            WaitTimeout: All connections were in use until the transaction's timeout.
            Exception: The driver's error if the server cannot be reached.
        """
        self.check_bqual(bqual)
        release = self._branch_limit.get().acquire(remaining_s())
        try:
            branch = self._attempt(lambda connection: self._begin_on(connection, gtid, bqual, remaining_s), remaining_s)
        except BaseException:
            release()
            raise
        branch.hold_permit(release)
        return branch

    def _with_connection(self, work: Callable[[C], T]) -> T:
        """
        Call `work` with a pooled connection, and return its result.

        If the server does not answer within `ANSWER_S` seconds, the driver raises its error for a lost connection.
        """

        def watched(connection: C) -> T:
            with watching(self.fileno(connection), ANSWER_S):
                result = work(connection)
            self._idle.give(connection)
            return result

        deadline = time.monotonic() + ANSWER_S
        release = self._finishing_limit.get().acquire(ANSWER_S)
        try:
            return self._attempt(watched, lambda: deadline - time.monotonic())
        finally:
            release()

    def _attempt(self, use: Callable[[C], T], remaining_s: Callable[[], float]) -> T:
        """
        Call `use` with an idle connection, or with a new connection if none is idle.

        If the idle connection turns out to be broken and there is time left, retry once with a new connection.
        """
        if (idle := self._idle.take()) is not None:
            try:
                return self._use(idle, use)
            except self._lost:
                # The other idle connections are older, so they are probably broken too. Trying each one in turn could
                # take a long time.
                self._idle.clear()
                if remaining_s() <= 0:
                    raise
            except UsageError:
                # The connection was not really idle, because the application used it after its transaction had ended.
                # `_use` has closed it, so continue with a new one.
                pass
        with fork.connecting():
            connection = self._connect()
        return self._use(connection, use)

    def _use(self, connection: C, use: Callable[[C], T]) -> T:
        """Call `use`, which takes over the connection. If it raises, close the connection or return it to the pool."""
        try:
            return use(connection)
        except ResourceBusy:
            # The branch cannot be finished yet, but the connection is healthy. Keep it, because recovery may find many
            # such branches, and reconnecting for each would be slow.
            self._idle.give(connection)
            raise
        except BaseException:
            self._close(connection)
            raise

    def _check_parameters(self, connect: object, parameters: Mapping[str, object]) -> None:
        """Raise `UsageError` if `parameters` contains a connection parameter that would be ignored."""
        if "autocommit" in parameters:
            raise UsageError(f"{self.name!r} does not take 'autocommit': the resource begins transactions itself")
        if connect is None:
            return
        ignored = ", ".join(sorted(parameters.keys() - {"connect_timeout"}))
        if ignored:
            raise UsageError(f"{self.name!r} has connect=..., so it does not take {ignored}: set that in the function")

    def _call_connect(self, connect: Callable[[], C], parameters: Mapping[str, Any]) -> C:
        """Call the application's `connect` function, enforcing `connect_timeout` in case it has none of its own."""
        seconds = parameters.get("connect_timeout", CONNECT_S)
        try:
            return connect_in_time(connect, self._close, seconds or None)  # 0 means no timeout
        except TimeoutError as error:
            raise self._lost(f"connecting to {self.name!r} timed out (connect_timeout={seconds})") from error
