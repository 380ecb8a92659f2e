"""
The node behind a `Cluster` or an `AsyncCluster`: from before its start until after its end, and in forked children.

This module imports only the code that the first lock needs. It imports the rest where it is used.
"""

from __future__ import annotations

import atexit
import logging
import os
import sys
import threading
import time
from collections import OrderedDict
from collections.abc import Awaitable, Callable
from functools import cache, partial
from typing import TYPE_CHECKING, Any, Final, NoReturn, TypeVar, cast

from coordlib import fork
from coordlib.api.base import AnyPart, NodeDriver, Part, Runner
from coordlib.api.grants import Grant, GrantCallbacks
from coordlib.config import ClientSettings, milliseconds
from coordlib.errors import ClusterClosed, CoordError, ForkedError, NoQuorum, StorageFailed, UsageError
from coordlib.node.driver import Driver, monotonic_ms
from coordlib.node.request import (
    Instrument,
    OpGen,
    Request,
    RequestDriver,
    SessionState,
    run,
    start,
    wake_all,
)

if TYPE_CHECKING:
    from asyncio import AbstractEventLoop

    from coordlib.machine.maps import Maps

__all__ = ["ClusterNode"]

T = TypeVar("T")
log = logging.getLogger("coordlib")
_CLOSED: Final = "this handle was closed, or this process is ending; make a new handle if it goes on"
_entering = threading.RLock()  # held only by the first use of a handle in a forked child
CLOSE_TIMEOUT_SECONDS: Final = 5.0
REGISTER_SECONDS: Final = 0.1
"""So often a thread looks whether there is a session for the registrations that wait for one."""

REGISTER_SECONDS_MAX: Final = 1.0
"""The pause between attempts doubles up to this time, for example while a database is down."""

PART_TIMEOUT_SECONDS: Final = 1.0
"""How long each part may take to close. Anything that it still holds then expires in the cluster."""


class _Registration:
    """A resource or a service, and the function that registers it in this process."""

    def __init__(self, what: object, register: Callable[[], None]) -> None:
        self.what = what
        self.register = register
        self.problem = ""


class ClusterNode:
    """
    The node of one handle: a member or a client, from before its start until after its end. Thread-safe.

    The first use in a process starts it. So a forked child gets a node of its own, and new parts.
    """

    def __init__(
        self,
        make_driver: Callable[[], NodeDriver],
        request_timeout_ms: int,
        *,
        name: str = "",
        journal_directory: str | None = "",
        is_local: bool = False,
        observer_settings: ClientSettings | None = None,
        shard_count: int = 1,
        make_shard: Callable[[int, int], ClusterNode] | None = None,
    ) -> None:
        """
        Args:
            name: For people: the cluster, and what this node is in it.
            journal_directory: For the journal of hosted services. None: in memory. "": there is no directory.
            is_local: The cluster exists only in this process: after the start, a forked child cannot use it.
            observer_settings: How the status page reaches the members.
            shard_count: 0: the driver learns it. This node talks to shard 0: see `coordlib.api.shards`.
            make_shard: Makes the node of another shard, from its index and the number of shards.
        """
        self._shard_count = shard_count
        self._make_shard = make_shard
        self._other_shards: dict[int, ClusterNode] = {}
        self._is_root = True
        self.name = name
        self.observer_settings = observer_settings
        self.instruments: dict[type, Instrument] = {}  # one of each class; forked children keep them
        self.request_timeout_ms = request_timeout_ms
        self.journal_directory = journal_directory
        self.clock: Callable[[], int] = monotonic_ms
        self._make_driver = make_driver
        self._is_local = is_local
        self._is_closed = False
        self._has_stopped = False
        self._registrations: list[_Registration] = []
        self.sequential_maps: set[bytes] = set()
        self._enter_process()

    def _enter_process(self) -> None:
        self._pid = os.getpid()
        self._driver: NodeDriver | None = None
        self._lock = threading.RLock()  # a part may need another part
        self._parts: dict[object, Any] = {}
        self.kept_locks: OrderedDict[Any, Any] = OrderedDict()
        self._callbacks = GrantCallbacks()
        self._loop: AbstractEventLoop | None = None
        self._forget_exit: Callable[[], object] | None = None
        self._due = self._registrations.copy()
        self._registering = threading.RLock()

    def __reduce__(self) -> NoReturn:
        raise UsageError(
            "a handle of a cluster, a map, a lock or the like cannot be pickled or deep-copied: make one in each process"
        )

    # -- for handles, see `Runner`

    @property
    def driver(self) -> NodeDriver:
        driver = self._driver
        if driver is None or self._is_closed or driver.pid != os.getpid():
            driver = self.launch()
        return driver

    @property
    def maps(self) -> Maps:
        return self.driver.maps

    @property
    def fresh_ms(self) -> int | None:
        return self.driver.fresh_ms

    @property
    def is_worker(self) -> bool:
        return isinstance(self._driver, Driver) and fork.is_worker()  # a simulated process is none

    def grant_ended(self, grant: Grant) -> None:
        self._callbacks.ended(grant)

    def submit(self, request: Request) -> None:
        driver = self._driver
        if driver is not None and driver.pid == os.getpid():
            driver.submit(request)

    # -- shards

    @property
    def shard_count(self) -> int:
        """0 until a client has learnt it. Then it never changes."""
        if not self._shard_count and (learnt := getattr(self._driver, "shard_count", 0)):
            self._shard_count = learnt
        return self._shard_count

    @property
    def shards(self) -> list[ClusterNode]:
        """The nodes of all shards, as far as they are known. This one is the first."""
        return [self.shard(index) for index in range(self.shard_count or 1)]

    def shard(self, index: int) -> ClusterNode:
        found = self._other_shards.get(index) if index else self
        if found is None:
            assert self._make_shard is not None
            made = self._make_shard(index, self.shard_count)
            made._is_root = False
            found = self._other_shards.setdefault(index, made)
            if self._is_closed:
                found.close(0)
        return found

    def send(self, request: Request) -> None:
        """Send a request, also while the handle closes. It never raises: the request ends with the error."""
        driver = self._driver
        if driver is None or driver.pid != os.getpid():
            try:
                driver = self.launch()
            except CoordError as error:
                request.error = error
                wake_all([request])
                return
        driver.submit(request)

    # -- more for handles

    def check_process(self) -> None:
        """
        In a forked child, forget the parent's node.

        Raises:
            ForkedError: Only the parent can use it.
        """
        if self._pid != os.getpid():
            with _entering:
                if self._pid != os.getpid():
                    if self._is_local and self._driver is not None:
                        raise ForkedError(
                            "this cluster exists only in the parent process: start it after the fork, or give it a "
                            "data_dir, which all processes of a host can share"
                        )
                    self._enter_process()

    def run(self, operation: OpGen[T]) -> T:
        return run(self.driver, self.measured(operation))

    def measured(self, operation: OpGen[T]) -> OpGen[T]:
        return self._measure_gen(operation) if self.instruments else operation

    def _measure_gen(self, operation: OpGen[T]) -> OpGen[T]:
        ends = [instrument(operation) for instrument in list(self.instruments.values())]
        try:
            result = yield from operation
        except BaseException as error:
            for end in ends:
                end(error)
            raise
        for end in ends:
            end(None)
        return result

    async def arun(self, operation: OpGen[T]) -> T:
        self.enter_loop()
        return await _task_runner()(self.driver, self.measured(operation))

    def enter_loop(self) -> None:
        """Note the running event loop, if there is one, for the services."""
        if self._loop is None or self._loop.is_closed():
            from asyncio import _get_running_loop

            self._loop = _get_running_loop()

    @property
    def loop(self) -> AbstractEventLoop:
        if self._loop is None:
            raise UsageError("no event loop has used this AsyncCluster yet: start it within one")
        return self._loop

    def begin(self, operation: OpGen[None]) -> None:
        start(self.driver, operation)

    def part(self, kind: Callable[[Runner], AnyPart]) -> AnyPart:
        self.check_process()
        found: AnyPart | None = self._parts.get(kind)
        if found is None:
            with self._lock:
                found = self._parts.get(kind)
                if found is None:
                    # A signal handler may have made another one meanwhile.
                    found = self._parts.setdefault(kind, kind(self))
                    if self._is_closed:
                        found.close(lambda operation: operation.close(), 0.0)
        return found

    def register(self, what: object, register: Callable[[], None]) -> None:
        """
        Register a resource or a service, in this process and in each forked child that uses this node.

        With a session, this happens now, and raises as `register` does. Otherwise it happens as soon as there is one; and if
        another process has the journal of the service, as soon as that one has ended. It does not start the node.
        """
        self.check_process()
        if self._is_closed:
            raise ClusterClosed(_CLOSED)
        registration = _Registration(what, register)
        driver = self._driver
        is_due = driver is None or not driver.view.session_id
        if not is_due:
            try:
                register()
            except StorageFailed:
                is_due = True
        if is_due:
            self._due.append(registration)
            if len(self._due) == 1:  # otherwise a thread looks already
                self._register_later()
        self._registrations.append(registration)

    def register_now(self, what: object) -> None:
        for registration in self._due.copy():
            if registration.what is what:
                self._do(registration)

    def _do(self, registration: _Registration) -> None:
        with self._registering:
            if registration in self._due:  # no other thread has done it meanwhile
                registration.register()
                self._due.remove(registration)

    def register_due(self) -> None:
        """Do all registrations that are due. Those that fail stay due, and are tried again in the background."""
        for registration in self._due.copy():
            try:
                self._do(registration)
            except Exception as error:
                if registration.problem != str(error):
                    registration.problem = str(error)
                    log.warning(
                        "%s is not registered yet: %s",
                        registration.what,
                        error,
                        extra={"event": "node.not-registered"},
                    )

    def _register_later(self) -> None:
        driver = self._driver
        if driver is None or not self._due:
            return

        def work() -> None:
            pause_seconds = REGISTER_SECONDS
            while self._due:
                time.sleep(pause_seconds)
                if driver is not self._driver or driver.pid != self._pid or self._is_closed:
                    return
                if driver.view.session_id:
                    self.register_due()
                    pause_seconds = min(2 * pause_seconds, REGISTER_SECONDS_MAX)

        threading.Thread(target=work, name="coordlib-registrations", daemon=True).start()

    @property
    def cluster_uuid(self) -> bytes:
        """
        Raises:
            NoQuorum: It is not known yet.
        """
        found = self.driver.cluster_uuid
        if not found:
            raise NoQuorum("the identity of the cluster is not known yet; try again")
        return found

    # -- life

    def launch(self) -> NodeDriver:
        """
        The node's driver. The first call makes it, and lets it begin; so does a call after a failed start.

        Raises:
            ForkedError, ClusterClosed: It cannot be used (any more).
        """
        self.check_process()
        with self._lock:
            if self._is_closed:
                raise ClusterClosed(_CLOSED)
            driver = before = self._driver
            if driver is None or driver.pid != self._pid:
                driver = self._make_driver()
                driver.add_listener(self._callbacks.session_changed)
                if self._driver is not before:  # a signal handler has used the handle meanwhile
                    driver.stop(0)
                    return self.launch()
                self.clock = driver.clock
                self._driver = driver  # from here on, close() stops it
                if self._is_closed:  # meanwhile, by another thread or a signal handler
                    driver.stop(0)
                    raise ClusterClosed("this handle was closed while it started")
                try:
                    if self._forget_exit is None and self._is_root:
                        self._forget_exit = _at_exit(self.close)
                    driver.begin()
                    for shard in self.shards[1:]:  # the others may need each of them for a quorum
                        shard.launch()
                    self._register_later()
                except BaseException:  # a signal handler may raise, and there may be no free thread
                    self.start_failed(driver)  # the next use makes another one
                    raise
            return driver

    def wait_for_start(self, driver: NodeDriver) -> None:
        """Wait until this driver has started, and then those of the other shards. Raises as `Cluster.start`."""
        others = [shard.launch() for shard in self.shards[1:]]
        if others and isinstance(driver, Driver):
            driver.start(tuple(other for other in others if isinstance(other, Driver)))
        else:
            driver.start()
            others = [shard.launch() for shard in self.shards[1:]]  # a client knows them only now
        for other in others:
            other.start()

    def stop(self, driver: NodeDriver, timeout_seconds: float = 0) -> None:
        """Stop this driver and those of the other shards, all at once."""
        shards = [shard for shard in list(self._other_shards.values()) if shard._pid == os.getpid()]
        others = [shard._driver for shard in shards if shard._driver is not None]
        for other in others:
            if isinstance(other, Driver):
                other.begin_stop(timeout_seconds)
        for each in (driver, *others):
            each.stop(timeout_seconds)

    def start_failed(self, driver: NodeDriver) -> None:
        self.stop(driver)
        with self._lock:
            if self._driver is driver:
                for shard in self.shards:
                    shard._driver = None

    def is_alive(self) -> bool:
        """False if only a restart of the process brings the node back. Does not start it."""
        drivers = [shard._driver for shard in self.shards]
        return not self._is_closed and not any(
            isinstance(driver, Driver) and driver.fatal for driver in drivers
        )

    def is_ready(self) -> bool:
        try:
            return {shard.driver.view.state for shard in self.shards} == {SessionState.CONNECTED}
        except CoordError as error:
            log.warning("not ready: %s", error, extra={"event": "node.not-ready"})
            return False

    def close(self, timeout: float | None) -> None:
        """Close all parts, within the timeout, and then stop the node. After an interrupt, another call does the rest."""
        timeout_ms = milliseconds(CLOSE_TIMEOUT_SECONDS if timeout is None else timeout, "timeout", low=0)
        if self._pid != os.getpid():
            self._enter_process()  # the parent closes its own node
        self._is_closed = True
        driver = self._driver
        if driver is not None and not self._has_stopped:
            deadline_ms = self.clock() + timeout_ms

            def seconds_left() -> float:
                return max(0, deadline_ms - self.clock()) / 1000

            try:
                for part in cast(list[Part], list(self._parts.values())):
                    part.close(
                        lambda operation: run(driver, operation), min(PART_TIMEOUT_SECONDS, seconds_left())
                    )
            finally:
                self.stop(driver, seconds_left())
            for shard in self.shards:
                if self.shard_count > 1 and (wait := getattr(shard._driver, "wait_for_member", None)):
                    wait(seconds_left())
            self._has_stopped = True
        for shard in list(self._other_shards.values()):
            shard.close(0)
        self._callbacks.close()
        if self._forget_exit is not None:
            self._forget_exit()


def _at_exit(close: Callable[[None], None]) -> Callable[[], object]:
    """Let this process call `close` at its end. The returned function takes that back."""
    process = sys.modules.get("multiprocessing.process")
    if process is None or process.parent_process() is None:
        atexit.register(close, None)
        return partial(atexit.unregister, close)
    from multiprocessing.util import Finalize  # a child of it does not call the functions of `atexit`

    return Finalize(None, close, (None,), exitpriority=-1).cancel


@cache
def _task_runner() -> Callable[[RequestDriver, OpGen[T]], Awaitable[T]]:
    from coordlib.node.tasks import arun  # a program without tasks does not load it

    return arun
