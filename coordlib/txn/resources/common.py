"""Parts that the database adapters share: resources, branches, idle connections, and flows.

A *flow* is code for a driver that has a blocking and an asynchronous flavour: a generator that yields what a driver's
method returned. `run` and `arun` run it.
"""

from __future__ import annotations

import asyncio
import inspect
import re
import threading
import time
from asyncio import AbstractEventLoop
from collections.abc import Awaitable, Callable, Generator, Iterable, Iterator
from typing import Any, ClassVar, Final, Generic, TypeVar

from coordlib import fork
from coordlib.config import plain_name
from coordlib.errors import FlavourError, UsageError, invariant
from coordlib.ops.parallel import Stages
from coordlib.ops.tasks import wait_in_loop
from coordlib.txn.branches import Vote
from coordlib.txn.gtid import BranchName, resource_tag, text_of
from coordlib.txn.resources.watchdog import watchdog

__all__ = [
    "ATTEMPT_PAUSE_S",
    "CONNECT_S",
    "HAS_ENDED",
    "BranchBase",
    "Failures",
    "Flow",
    "IdleConnections",
    "LoopBranch",
    "PooledResource",
    "ResourceBase",
    "ResourceBusy",
    "arun",
    "attempts",
    "check_configure",
    "error_of",
    "missing_driver",
    "run",
    "stages_of",
]

HAS_ENDED: Final = "this connection was lent to a transaction that has ended"
CONNECT_S: Final = 5
"""Time to connect, if the application sets none."""

ATTEMPT_PAUSE_S: Final = 0.05
_OUTCOME_S: Final = 5.0
"""Least time to search for the outcome of a one-phase commit whose connection broke."""

_RECOVERY_S: Final = 10.0
"""Time for one search in a database, or for the end of one branch."""

_LOOP_S: Final = 10.0
"""Time for the event loop of an asynchronous branch to end it, after the transaction's timeout."""

T = TypeVar("T")
C = TypeVar("C")
B = TypeVar("B")
R = TypeVar("R", bound="ResourceBase")
E = TypeVar("E", bound=BaseException)

Flow = Generator[Any, Any, T]
"""Yields what a driver's method returned: the result if the driver blocks, an awaitable if it does not."""


class ResourceBusy(Exception):
    """The branch cannot be ended now: another process is ending it, or its connection is still open. Try again later."""


# --- flows ------------------------------------------------------------------------------------------------


def run(flow: Flow[T]) -> T:
    """Run a flow with a blocking driver. The yielded values are results already."""
    value = None
    while True:
        try:
            value = flow.send(value)
        except StopIteration as stop:
            result: T = stop.value
            return result


def stages_of(flow: Flow[Any]) -> Stages:
    """Like `run`, but pause wherever the flow yields."""
    value = None
    while True:
        try:
            value = flow.send(value)
        except StopIteration as stop:
            return stop.value
        yield


async def arun(flow: Flow[T]) -> T:
    """Run a flow with an asynchronous driver. Awaits the yielded values."""
    step: Callable[[], Any] = lambda: flow.send(None)  # noqa: E731
    while True:
        try:
            awaitable: Awaitable[Any] = step()
        except StopIteration as stop:
            result: T = stop.value
            return result
        try:
            value = await awaitable
        except BaseException as exc:  # the flow handles cancellation, too
            step = lambda exc=exc: flow.throw(exc)  # type: ignore[misc]  # noqa: E731
        else:
            step = lambda value=value: flow.send(value)  # type: ignore[misc]  # noqa: E731


# --- errors -----------------------------------------------------------------------------------------------


def missing_driver(module: str, needs: str, extra: str) -> ImportError:
    return ImportError(f"{module} needs {needs}, which is not installed: pip install 'coordlib[{extra}]'")


def check_configure(name: str, configure: object) -> None:
    """
    Raises:
        FlavourError: Nobody would await it.
    """
    if inspect.iscoroutinefunction(configure):
        raise FlavourError(f"configure of {name!r} is for blocking connections, and cannot be an `async def`")


def error_of(kind: type[E], error: BaseException) -> E | None:
    """Return the first error of this kind among `error` and its causes."""
    found: BaseException | None = error
    while found is not None and not isinstance(found, kind):
        found = found.__cause__
    return found


def attempts(remaining_s: float) -> Iterator[None]:
    """
    Yield once for each attempt to find a lost outcome, for `remaining_s` or a few seconds.

    The caller pauses for `ATTEMPT_PAUSE_S` after a failed attempt.
    """
    seconds = max(_OUTCOME_S, remaining_s)
    count, until = seconds / ATTEMPT_PAUSE_S, time.monotonic() + seconds  # connecting takes time, too
    while count > 0 and time.monotonic() < until:
        count -= 1
        yield


_SAVEPOINTS: Final = re.compile(
    r"\s*(?P<verb>SAVEPOINT|ROLLBACK\s+(?:(?:WORK|TRANSACTION)\s+)?TO|RELEASE)\s+(?:SAVEPOINT\s+)?"
    r"(?P<name>`[^`]+`|\"[^\"]+\"|\[[^\]]+\]|\w+)",
    re.IGNORECASE,
)


class Failures:
    """
    The failed statements of a transaction, for databases that undo only the failed statement and go on.

    A failure no longer counts after a rollback to a savepoint that was set before it.
    """

    def __init__(self) -> None:
        self.error: Exception | None = None
        self._savepoints: list[str] = []
        self._failed_at = 0  # number of savepoints when the statement failed

    def note(self, error: Exception) -> None:
        """A statement failed."""
        if self.error is None:
            self.error, self._failed_at = error, len(self._savepoints)

    def statement(self, sql: str) -> None:
        """A statement succeeded."""
        found = _SAVEPOINTS.match(sql)
        if found is None:
            return
        verb, name = found["verb"].upper(), found["name"].strip('`"[]').lower()
        if verb == "SAVEPOINT":
            self._savepoints.append(name)
        elif name in self._savepoints:
            # The newest savepoint with this name, and all after it.
            position = len(self._savepoints) - 1 - self._savepoints[::-1].index(name)
            del self._savepoints[position + (verb != "RELEASE") :]
            if verb != "RELEASE" and self.error is not None and self._failed_at > position:
                self.error = None

    def problem(self) -> str | None:
        """Why the transaction must not commit, or None."""
        if self.error is None:
            return None
        return (
            f"a statement failed in it ({self.error}), and the application went on. To ignore an error, run the statement "
            "in a savepoint and roll back to it"
        )


# --- resources and branches -------------------------------------------------------------------------------


class ResourceBase:
    """A resource's name and tag, and the cluster that it is registered with."""

    def __init__(self, name: str) -> None:
        if not name:
            raise UsageError("a resource needs a name: the same on every node that reaches the same database")
        self._name = name = plain_name(name)
        self._tag = resource_tag(name)
        self._cluster: bytes | None = None

    def __repr__(self) -> str:
        return f"<{type(self).__name__} {self._name!r}>"

    @property
    def name(self) -> str:
        return self._name

    @property
    def tag(self) -> bytes:
        return self._tag

    @property
    def cluster(self) -> bytes:
        if self._cluster is None:
            raise UsageError(f"resource {self._name!r} is not open: register it with the cluster first")
        return self._cluster

    def is_mine(self, bqual: bytes) -> bool:
        """Whether a branch of our cluster belongs to this resource."""
        name = BranchName.unpack(bqual)
        return name is not None and name.resource_tag == self._tag

    def check_bqual(self, bqual: bytes) -> bytes:
        invariant(self.is_mine(bqual), "the bqual %s is not of resource %r", bqual.hex(), self._name)
        return bqual


class BranchBase(Generic[R, C]):
    """
    A branch on one connection.

    Attributes:
        connection: For the application's statements.
    """

    OPTIONS: ClassVar[tuple[str, ...]] = ()
    """Attributes of the connection that the application may set. The next transaction gets them as this one did."""

    def __init__(
        self, resource: R, connection: C, gtid: bytes, bqual: bytes, remaining_s: Callable[[], float]
    ) -> None:
        self.resource = resource
        self.connection = connection
        self.bqual = bqual
        self._gtid = gtid
        self._remaining_s = remaining_s  # seconds until the transaction's timeout
        self._state = "active"
        self._options = {name: getattr(connection, name) for name in self.OPTIONS}

    def _restore_options(self) -> None:
        """Undo the application's settings, before the connection goes back to the pool."""
        for name, value in self._options.items():
            setattr(self.connection, name, value)

    def __repr__(self) -> str:
        return f"<branch of {text_of(self._gtid)} in {self.resource.name!r}, {self._state}>"


class LoopBranch:
    """
    The blocking methods of a branch whose connection belongs to an event loop. Recovery finishes it if that is gone.

    Other threads call them, and wait for the event loop: a service's branches end this way.
    """

    _loop: AbstractEventLoop
    _remaining_s: Callable[[], float]

    def has_snapshot(self) -> bool:
        return bool(self._wait("ahas_snapshot"))

    def prepare(self) -> Vote:
        return Vote(self._wait("aprepare"))

    def commit_one_phase(self) -> None:
        self._wait("acommit_one_phase")

    def commit(self) -> None:
        self._wait("acommit")

    def rollback(self) -> None:
        self._wait("arollback")

    def _wait(self, method: str) -> object:
        if asyncio._get_running_loop() is not None:
            raise FlavourError(f"the connection of {self!r} is asynchronous: await {method}()")
        # With a limit, because a loop that does not run any more need not be closed.
        return wait_in_loop(getattr(self, method)(), self._loop, self._remaining_s() + _LOOP_S)


class IdleConnections(Generic[C]):
    """
    A pool of idle connections, last in, first out. The newest are kept, at most `idle_max`.

    Thread-safe. Empty in a forked child, as a connection belongs to the process that opened it. An asynchronous connection
    belongs to its event loop until that is closed.
    """

    def __init__(self, idle_max: int, close: Callable[[C], object]) -> None:
        self._idle_max = idle_max
        self._close: Final = close
        self._pool: fork.PerProcess[tuple[threading.RLock, list[tuple[AbstractEventLoop | None, C]]]] = (
            fork.PerProcess(lambda: (threading.RLock(), []))
        )

    def take(self, loop: AbstractEventLoop | None = None) -> C | None:
        lock, idle = self._pool.get()
        with lock:
            for entry in reversed(idle):
                if entry[0] is loop or (entry[0] is not None and entry[0].is_closed()):
                    idle.remove(entry)
                    return entry[1]
        return None

    def give(self, connection: C, loop: AbstractEventLoop | None = None) -> None:
        lock, idle = self._pool.get()
        with lock:
            idle.append((loop, connection))
        self._close_oldest(self._idle_max)

    def clear(self) -> None:
        self._close_oldest(0)

    def _close_oldest(self, kept_count: int) -> None:
        lock, idle = self._pool.get()
        with lock:
            surplus = idle[: -kept_count or None]
            del idle[: len(surplus)]
        for _, oldest in surplus:
            self._close(oldest)


class PooledResource(ResourceBase, Generic[C, B]):
    """
    A database server as a resource, with idle connections of its own.

    Args:
        driver: The driver's module, with the errors of PEP 249.
        begin_branch: Begins a branch: (resource, connection, gtid, bqual, remaining_s, owns_connection=...).
    """

    def __init__(self, name: str, driver: Any, begin_branch: Callable[..., B]) -> None:
        super().__init__(name)
        self._driver = driver
        self._begin_branch = begin_branch

    def _check_options(self, connect: object, parameters: Iterable[str]) -> None:
        """
        Raises:
            UsageError: An option would be ignored.
        """
        if connect is not None and (ignored := ", ".join(parameters)):
            raise UsageError(
                f"{self.name!r} has connect=..., so it does not take {ignored}: set that in the function"
            )

    def _connect(self) -> C:
        raise NotImplementedError

    def _take(self) -> C | None:
        """Return an idle connection that is fit for use."""
        raise NotImplementedError

    def _give(self, connection: C) -> None:
        """Take back a connection that is not used any more."""
        raise NotImplementedError

    def _close(self, connection: C) -> None:
        raise NotImplementedError

    def _file(self, connection: C) -> int:
        """Return the file number of the connection's socket."""
        raise NotImplementedError

    def begin(self, gtid: bytes, bqual: bytes, remaining_s: Callable[[], float]) -> B:
        """
        Begin a branch on one of the resource's own connections.

        Args:
            remaining_s: Returns the seconds until the transaction's timeout.

        Raises:
            Exception: The driver's error if it cannot connect.
        """
        self.check_bqual(bqual)
        while (connection := self._take()) is not None:
            try:
                return self._begin_branch(self, connection, gtid, bqual, remaining_s, owns_connection=True)
            except self._driver.Error:
                self._close(connection)  # the server had closed it while it was idle
            except UsageError:
                self._close(connection)  # a thread has begun a statement just as the last transaction ended
            except BaseException:
                self._close(connection)
                raise
        connection = self._connect()
        try:
            return self._begin_branch(self, connection, gtid, bqual, remaining_s, owns_connection=True)
        except BaseException:
            self._close(connection)
            raise

    def _with_connection(self, work: Callable[[C], T]) -> T:
        """Call `work` with an idle connection. If that is broken or there is none, call it with a new one."""
        idle = self._take()
        if idle is not None:
            try:
                return self._work_on(idle, work)
            except self._driver.OperationalError:
                pass
        return self._work_on(self._connect(), work)

    def _work_on(self, connection: C, work: Callable[[C], T]) -> T:
        try:
            result = self._watched(connection, work)
        except ResourceBusy:
            self._give(connection)  # a search may meet many such branches, and connecting is slow
            raise
        except BaseException:
            self._close(connection)
            raise
        self._give(connection)
        return result

    def _watched(self, connection: C, work: Callable[[C], T]) -> T:
        """Call `work`. If the server does not answer in time, the driver raises an OperationalError."""
        watched = watchdog.get().watch(self._file(connection), _RECOVERY_S)
        try:
            return work(connection)
        finally:
            watchdog.get().unwatch(watched)
