"""
The connections that coordlib opens itself for a resource.

`IdleConnections` keeps connections for reuse. `PooledResource` builds on it for a database server: it opens the
connections, limits their number, and replaces those that are broken.

A prepared branch keeps its rows locked until it is finished, so these connections follow one rule: they must lead to
the writable primary when they are used, and not only when they were opened. One that is lost, has been idle for too
long, or turns out to lead to a read-only server is replaced.
"""

from __future__ import annotations

import math
import os
import threading
import time
from abc import abstractmethod
from asyncio import AbstractEventLoop
from collections.abc import Callable, Mapping
from functools import partial
from typing import Any, Final, Generic, NamedTuple, Self, TypeVar

from coordlib.databases.base import AdapterBranch, ResourceBase
from coordlib.databases.connection_limit import ConnectionLimit, Release
from coordlib.databases.watchdog import connect_in_time, watching
from coordlib.errors import ConfigError, UsageError
from coordlib.system import fork
from coordlib.txn.branches import ConnectedTooLate, ResourceBusy

__all__ = [
    "ANSWER_S",
    "CONNECTIONS_MAX",
    "CONNECT_S",
    "IDLE_S_MAX",
    "IdleConnections",
    "PooledResource",
    "ReadOnlyServer",
    "UnrelatedServer",
    "default_connect_s",
]

CONNECTIONS_MAX: Final = 16
"""The default limit on the connections that a resource lends to transactions at the same time."""

_FINISHING_MAX: Final = 8
"""
The limit on the additional connections that finish or list prepared branches.

It is separate from `CONNECTIONS_MAX`, so that this work never waits for a transaction to return its connection.
"""

CONNECT_S: Final = 5
"""The timeout for connecting, unless the application has set its own."""

_CONNECT_EACH_HOST_S: Final = 2
"""The same for each of several PostgreSQL hosts, so that a silent one does not use up a transaction's time."""

ANSWER_S: Final = 5.0
"""The timeout for work outside a transaction, such as listing or finishing prepared branches."""

IDLE_S_MAX: Final = 60.0
"""How long a connection to a server may be idle. After a few minutes, a NAT may drop it without telling either end."""

T = TypeVar("T")
C = TypeVar("C")
B = TypeVar("B", bound="AdapterBranch[Any, Any]", covariant=True)


class ReadOnlyServer(ConfigError):
    """A connection leads to a standby or a read-only server, which must neither list nor finish prepared branches."""


class UnrelatedServer(ConfigError):
    """A connection leads to a server that is neither the one on which a branch was prepared, nor its replica."""

    def __init__(self, message: str = "the branch was prepared on another server with the same resource name") -> None:
        super().__init__(message)


class _Idle(NamedTuple, Generic[C]):
    connection: C
    loop: AbstractEventLoop | None  # None for a blocking connection
    expires: float  # on the monotonic clock


def default_connect_s(parameters: Mapping[str, Any]) -> int:
    """Return the default `connect_timeout` for these parameters of psycopg or psycopg2, which apply it to each host."""
    hosts = parameters.get("hostaddr") or parameters.get("host") or os.environ.get("PGHOST")
    return _CONNECT_EACH_HOST_S if "," in str(hosts) else CONNECT_S


class IdleConnections(Generic[C]):
    """
    A thread-safe, last-in-first-out pool that keeps up to `idle_max` idle connections, closing the oldest first.

    The pool is empty in a forked child, because a connection belongs to the process that opened it. An asynchronous
    connection is reserved for its own event loop until that loop is closed. A connection that has been idle for
    `idle_s_max` seconds is closed instead of being used again.
    """

    def __init__(self, idle_max: int, close: Callable[[C], object], idle_s_max: float = math.inf) -> None:
        self._idle_max = idle_max
        self._idle_s_max = idle_s_max
        self._close: Final = close
        self._pool: fork.PerProcess[tuple[threading.RLock, list[_Idle[C]]]]  # the oldest connection comes first
        self._pool = fork.PerProcess(lambda: (threading.RLock(), []))

    def take(self, loop: AbstractEventLoop | None = None) -> C | None:
        """Remove and return the newest connection that `loop` may use, if any. Blocking callers pass no loop."""
        self._close_expired()
        lock, idle = self._pool.get()
        with lock:
            for entry in reversed(idle):
                if entry.loop is loop or (entry.loop is not None and entry.loop.is_closed()):
                    idle.remove(entry)
                    return entry.connection
        return None

    def give(self, connection: C, loop: AbstractEventLoop | None = None) -> None:
        lock, idle = self._pool.get()
        with lock:
            idle.append(_Idle(connection, loop, time.monotonic() + self._idle_s_max))
        if len(idle) > self._idle_max:
            self._close_oldest(self._idle_max)

    def clear(self) -> None:
        self._close_oldest(0)

    def _close_oldest(self, kept_count: int) -> None:
        lock, idle = self._pool.get()
        with lock:
            surplus = idle[:-kept_count] if kept_count else idle[:]
            del idle[: len(surplus)]
        for entry in surplus:
            self._close(entry.connection)

    def _close_expired(self) -> None:
        lock, idle = self._pool.get()
        now = time.monotonic()
        expired = []
        with lock:
            while idle and idle[0].expires <= now:
                expired.append(idle.pop(0))
        for entry in expired:
            self._close(entry.connection)


class PooledResource(ResourceBase[C], Generic[C, B]):
    """
    The base class of resources that connect to a database server and keep their own pool of idle connections.

    A transaction waits while `connections_max` others have a connection. The connections that list and finish prepared
    branches have a separate limit. With a shared limit, transactions that are waiting for the rows of a prepared branch
    could take all the connections, and leave none with which to finish that branch.

    Work gets a connection in one of three ways:

    * `begin` starts a branch on a pooled connection, within `connections_max`.
    * `enlist` starts a branch on the application's own connection, to which no limit applies.
    * `_with_connection` lends a pooled connection for work outside a transaction, within `_FINISHING_MAX`.

    Args:
        lost: The exception class that the driver raises when a connection is lost or cannot be opened.
    """

    def __init__(self, name: str, lost: type[Exception], idle_max: int, connections_max: int) -> None:
        super().__init__(name)
        if type(connections_max) is not int or connections_max < 1:
            raise ConfigError(f"connections_max must be a whole number, at least 1; got {connections_max!r}")
        branch_limit_message = (
            f"all {connections_max} connections to {name!r} (connections_max) were in use until the timeout"
        )
        finishing_limit_message = (
            f"all {_FINISHING_MAX} connections that finish branches in {name!r} are waiting for the server"
        )
        self._branch_limit = fork.PerProcess(lambda: ConnectionLimit(connections_max, branch_limit_message))
        self._finishing_limit = fork.PerProcess(lambda: ConnectionLimit(_FINISHING_MAX, finishing_limit_message))
        self._connections_max = connections_max
        self._lost_error_class = lost
        self._has_connected = False
        self._is_closed = False  # from `close` until the application begins another branch
        self._idle: IdleConnections[C] = IdleConnections(idle_max, self._close, IDLE_S_MAX)

    @abstractmethod
    def _connect(self) -> C: ...

    @abstractmethod
    def _close(self, connection: C) -> None: ...

    @abstractmethod
    def fileno(self, connection: C) -> int:
        """Return the file descriptor of the connection's socket."""

    def _begin_on(self, connection: C, gtid: bytes, bqual: bytes, remaining_s: Callable[[], float]) -> B:
        """Begin a branch that returns the connection to `_idle` when it ends."""
        raise UsageError(f"{self!r} works only on the connections of an ORM")

    def _begin_on_new(self, connection: C, gtid: bytes, bqual: bytes, remaining_s: Callable[[], float]) -> B:
        """Like `_begin_on`, for a connection that has just been opened, so that another would not be any better."""
        return self._begin_on(connection, gtid, bqual, remaining_s)

    @abstractmethod
    def enlist(self, connection: C, gtid: bytes, bqual: bytes, remaining_s: Callable[[], float]) -> B:
        """Begin a branch on a connection of the application or its ORM."""

    def finish_via(self, second: Self) -> None:
        """Finish and recover prepared branches on the connections of `second`. Only PostgreSQL implements this."""
        raise NotImplementedError

    def close(self) -> None:
        """Close the idle connections. Connections that are in use by a branch stay open."""
        self._is_closed = True
        self._idle.clear()

    def note_branch(self) -> None:
        self._is_closed = False

    def capacity(self) -> int:
        """Return the number of connections that transactions can use at the same time."""
        return self._connections_max

    def extend_pool(self) -> Release:
        """Allow one connection beyond `capacity`, and return a function that undoes this."""
        return self._branch_limit.get().extend()

    def begin(self, gtid: bytes, bqual: bytes, remaining_s: Callable[[], float]) -> B:
        """
        Begin a branch on one of the resource's own connections.

        Args:
            remaining_s: Returns the number of seconds until the transaction's timeout.

        Raises:
            ConfigError: A setting of the server is wrong. The message names it.
            WaitTimeout: All connections were in use until the transaction's timeout.
            ConnectedTooLate: The transaction had timed out by the time that it got a connection.
            Exception: The driver's error if the server cannot be reached.
        """

        def begin_on(connection: C, is_new: bool = False) -> B:
            if remaining_s() <= 0:
                raise ConnectedTooLate
            begin = self._begin_on_new if is_new else self._begin_on
            return begin(connection, gtid, bqual, remaining_s)

        self.check_bqual(bqual)
        release = self._branch_limit.get().acquire(remaining_s())
        try:
            branch = self._use_idle_or_new(begin_on, remaining_s, partial(begin_on, is_new=True))
        except BaseException:
            release()
            raise
        branch.hold_permit(release)  # the branch calls `release` when it ends
        return branch

    def check_login(self) -> None:
        """Open a connection unless one has ever been opened, and raise the driver's error if that fails."""
        if not self._has_connected:
            self._with_connection(lambda _: None)

    def _with_connection(self, work: Callable[[C], T]) -> T:
        """
        Call `work` with a pooled connection, and return its result.

        If the server does not answer within `ANSWER_S` seconds, the driver raises its error for a lost connection.
        """

        def work_with_timeout(connection: C) -> T:
            with watching(self.fileno(connection), ANSWER_S):
                result = work(connection)
            self._idle.give(connection)
            return result

        deadline = time.monotonic() + ANSWER_S
        release = self._finishing_limit.get().acquire(ANSWER_S)
        try:
            return self._use_idle_or_new(work_with_timeout, lambda: deadline - time.monotonic())
        finally:
            release()
            if self._is_closed:  # recovery runs until its cluster object is closed, and must not refill the pool
                self._idle.clear()

    def _use_idle_or_new(
        self, use: Callable[[C], T], remaining_s: Callable[[], float], use_new: Callable[[C], T] | None = None
    ) -> T:
        """
        Call `use` with an idle connection, or with a new connection if none is idle.

        If the idle connection turns out to be broken or to lead to a replica, retry once with a new connection,
        provided that there is time left. If `use_new` is given, it takes the place of `use` for a new connection.
        """
        if (idle := self._idle.take()) is not None:
            try:
                return self._hand_over(idle, use)
            except self._lost_error_class, ReadOnlyServer:
                # The other idle connections are older, so they probably have the same problem. Trying each one in turn
                # could take a long time.
                self._idle.clear()
                if remaining_s() <= 0:
                    raise
            except UsageError:
                # The connection was not really idle, because the application used it after its transaction had ended.
                # `_hand_over` has closed it, so continue with a new one.
                pass
        with fork.connecting():  # delays any fork, because the child would inherit the locks that the driver holds
            connection = self._connect()
        self._has_connected = True
        return self._hand_over(connection, use_new or use)

    def _hand_over(self, connection: C, use: Callable[[C], T]) -> T:
        """Call `use`, which takes over the connection. If it raises, close the connection or return it to the pool."""
        try:
            return use(connection)
        except ResourceBusy, ConnectedTooLate:
            # The connection is healthy. Keep it, because opening another one may be slow.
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
            raise self._lost_error_class(
                f"connecting to {self.name!r} timed out (connect_timeout={seconds})"
            ) from error
