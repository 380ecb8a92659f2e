"""
The node behind a `Cluster` or an `AsyncCluster`: settings that last, and a runtime that can be replaced.

`ClusterNode` keeps the settings, what earlier clients have learnt, and the registrations. The `_Runtime` has the client and
all that depends on its session. A forked child makes a new runtime at its first use, and so does `start()` after `close()`.

This module imports only the code that the first lock needs. It imports the rest where it is used.
"""

from __future__ import annotations

import atexit
import logging
import sys
import threading
from collections import OrderedDict
from collections.abc import Awaitable, Callable
from contextlib import ExitStack
from functools import cache, partial
from typing import TYPE_CHECKING, Any, Final, NoReturn, TypeVar, cast

from coordlib import fork
from coordlib.api.cluster.registrations import Registrar
from coordlib.api.core.base import (
    NOT_GIVEN,
    AnyComponent,
    Background,
    Component,
    Node,
    NodeDriver,
    PersistentComponent,
)
from coordlib.api.core.routing import Router, sender
from coordlib.api.locks.grants import Grant, GrantCallbacks
from coordlib.config import ClientSettings, Timing, milliseconds
from coordlib.errors import (
    ClusterClosed,
    CoordError,
    FatalError,
    ForkedError,
    NoQuorum,
    UsageError,
)
from coordlib.node.client.driver import ClientDriver
from coordlib.node.common.driver import monotonic_ms
from coordlib.ops.request import (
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

    from coordlib.node.client.copies import CopiedMaps

__all__ = ["ClusterNode"]

T = TypeVar("T")
L = TypeVar("L", bound=PersistentComponent)
log = logging.getLogger("coordlib")
_CLOSED: Final = "this handle was closed, or this process is ending; call start() if it goes on"
CLOSE_TIMEOUT_SECONDS: Final = 5.0
NO_LIMIT_SECONDS: Final = 365 * 86400.0
DRAIN_SECONDS: Final = 25.0
"""How long `close` waits for the work of services. With the time above, it fits the 30 s of gunicorn and Kubernetes."""

DRAIN_SHARE: Final = 0.8
"""The same, as a share of a timeout that the application gives."""

PART_TIMEOUT_SECONDS: Final = 1.0
"""How long each part may take to close. Anything that it still holds then expires in the cluster."""


class _Runtime:
    """
    What one process has of a handle, from its first use until `close()`.

    Attributes:
        last_driver: The one that was made last, also after its start has failed.
        paused: Background work that has yet to go on with the present driver.
    """

    def __init__(self, registrar: Registrar, *, is_forked: bool = False) -> None:
        self.process = fork.process()
        self.is_forked = is_forked
        self.driver: NodeDriver | None = None
        self.last_driver: NodeDriver | None = None
        self.lock = threading.RLock()  # a part may need another part
        self.parts: dict[object, Any] = {}
        self.kept_locks: OrderedDict[Any, Any] = OrderedDict()
        self.callbacks = GrantCallbacks()
        self.loop: AbstractEventLoop | None = None
        self.forget_exit: Callable[[], object] | None = None
        self.registrar = registrar
        self.paused: dict[Background, None] = {}
        self.is_closed = self.has_stopped = False


def _pass_on_writes(failed: NodeDriver, new: NodeDriver) -> None:
    """Writes to eventual maps need no start, so they outlast a failed one. But they do not outlast a restore."""
    if failed.replica.written and not isinstance(failed.fatal or failed.start_error, FatalError):
        new.replica = failed.replica


class ClusterNode:
    """See the module's docstring. Thread-safe. The first use in a process starts it."""

    def __init__(
        self,
        make_driver: Callable[[bool], NodeDriver],
        timing: Timing,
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
            make_driver: Its argument says whether this process has inherited the handle, and has not closed it since.
            name: For people: the cluster, and what this node is in it.
            journal_directory: For the journal of hosted services. None: in memory. "": there is no directory.
            is_local: The cluster exists only in this process: after the start, a forked child cannot use it.
            observer_settings: How the status page reaches the members.
            shard_count: 0: the driver learns it. This node talks to shard 0: see `coordlib.api.core.routing`.
            make_shard: Makes the node of another shard, from its index and the number of shards.
        """
        self._shard_count = shard_count
        self._make_shard = make_shard
        self._other_shards: dict[int, ClusterNode] = {}
        self._is_root = True
        self.name = name
        self.observer_settings = observer_settings
        self.instruments: dict[type, Instrument] = {}  # one of each class; forked children keep them
        self.request_timeout_ms = timing.request_timeout_ms
        self.drift_percent = timing.drift_percent
        self.journal_directory = journal_directory
        self.clock: Callable[[], int] = monotonic_ms
        self._make_driver = make_driver
        self._is_local = is_local
        self._persistent_components: dict[object, Any] = {}
        self.background: dict[Background, None] = {}
        self._runtime = _Runtime(Registrar())
        self._forked_runtimes = fork.PerProcess(self._make_forked_runtime)

    def _make_forked_runtime(self) -> _Runtime:
        runtime = _Runtime(self._runtime.registrar.successor(), is_forked=True)
        runtime.is_closed = runtime.has_stopped = self._runtime.is_closed
        return runtime

    def _current(self, *, may_raise: bool = True) -> _Runtime:
        """
        The runtime of this process.

        Raises:
            ForkedError: Only the parent can use this handle.
        """
        runtime = self._runtime
        if runtime.process is not fork.process():
            if may_raise and self._is_local and runtime.driver is not None and not runtime.is_closed:
                raise ForkedError(
                    "this cluster exists only in the parent process: start it after the fork, or give it a data_dir, "
                    "which all processes of a host can share"
                )
            runtime = self._runtime = self._forked_runtimes.get()
        return runtime

    @property
    def _driver(self) -> NodeDriver | None:
        """That of this process, if it has been made."""
        runtime = self._runtime
        return runtime.driver if runtime.process is fork.process() else None

    def __reduce__(self) -> NoReturn:
        raise UsageError(
            "a handle of a cluster, a map, a lock or the like cannot be pickled or deep-copied: make one in each process"
        )

    # -- for handles, see `Node`

    @property
    def driver(self) -> NodeDriver:
        runtime = self._runtime
        driver = runtime.driver
        if driver is None or runtime.is_closed or runtime.process is not fork.process() or driver.start_error:
            driver = self.launch()
        return driver

    @property
    def kept_locks(self) -> OrderedDict[Any, Any]:
        return self._runtime.kept_locks

    @property
    def maps(self) -> CopiedMaps:
        return self.driver.maps

    @property
    def fresh_ms(self) -> int | None:
        return self.driver.fresh_ms

    def grant_ended(self, grant: Grant) -> None:
        self._runtime.callbacks.ended(grant)

    def submit(self, request: Request) -> None:
        driver = self._driver
        if driver is not None:
            driver.submit(request)

    def count_transaction(self, *, is_committed: bool) -> None:
        driver = self._driver
        if driver is not None and (view := driver.view).session_id:
            view.commits += is_committed
            view.aborts += not is_committed

    # -- shards

    @property
    def shard_count(self) -> int:
        if not self._shard_count and (learnt := getattr(self._runtime.driver, "shard_count", 0)):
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
            if self._runtime.is_closed:
                found.close(0)
        return found

    def send(self, request: Request) -> None:
        driver = self._driver
        if driver is None or driver.start_error:
            try:
                driver = self.launch()
            except CoordError as error:
                request.error = error
                wake_all([request])
                return
        driver.submit(request)

    # -- more for handles

    def run(self, operation: OpGen[T]) -> T:
        driver = self.driver if self._shard_count == 1 else sender(self)  # saves three calls
        return run(driver, self.measured(operation))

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
        driver = self.driver if self._shard_count == 1 else sender(self)
        self.enter_loop()
        return await _task_runner()(driver, self.measured(operation))

    def enter_loop(self) -> None:
        """Note the running event loop, if there is one: for the services, and for background work that needs it."""
        runtime = self._current()
        if runtime.loop is None or runtime.loop.is_closed() or runtime.paused:
            from asyncio import _get_running_loop

            if runtime.loop is None or runtime.loop.is_closed():
                runtime.loop = _get_running_loop()
                runtime.paused.update({work: None for work in list(self.background) if work._was_cancelled})
            self._resume(runtime, has_loop=_get_running_loop() is not None)

    def _resume(self, runtime: _Runtime, *, has_loop: bool) -> None:
        for work in list(runtime.paused):
            if (has_loop or not work.needs_loop) and runtime.paused.pop(work, False) is None:
                work.resume()

    @property
    def loop(self) -> AbstractEventLoop:
        loop = self._runtime.loop
        if loop is None:
            raise UsageError("no event loop has used this AsyncCluster yet: start it within one")
        return loop

    def run_in_background(self, operation: OpGen[None]) -> None:
        start(sender(self), operation)

    def component(self, kind: Callable[[Node], AnyComponent]) -> AnyComponent:
        runtime = self._current()
        found: AnyComponent | None = runtime.parts.get(kind)
        return self._add_part(runtime, runtime.parts, kind) if found is None else found

    def persistent_component(self, kind: Callable[[Node], L]) -> L:
        """The handle's one object of this class. The first call makes it."""
        found: L | None = self._persistent_components.get(kind)
        return self._add_part(self._current(), self._persistent_components, kind) if found is None else found

    def _add_part(
        self, runtime: _Runtime, parts: dict[object, Any], kind: Callable[[Node], AnyComponent]
    ) -> AnyComponent:
        with runtime.lock:
            if kind not in parts:
                parts.setdefault(kind, kind(self))  # a signal handler may have made another one meanwhile
                if runtime.is_closed:
                    parts[kind].close(lambda operation: operation.close(), 0.0)
        found: AnyComponent = parts[kind]
        return found

    @property
    def registrar(self) -> Registrar:
        runtime = self._current()
        if runtime.is_closed:
            raise ClusterClosed(_CLOSED)
        return runtime.registrar

    def register_now(self, what: object) -> None:
        self._current().registrar.register_now(what)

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

    def begin_start(self) -> NodeDriver:
        """`launch`, because the application has asked for it: also after `close`."""
        runtime = self._current()
        if runtime.is_closed:
            self.close()  # the first one may have been interrupted
            with runtime.lock:
                if self._runtime is runtime:
                    for shard in reversed(self.shards):
                        shard._runtime = _Runtime(shard._runtime.registrar.successor())
                    for part in list(self._persistent_components.values()):
                        part.restart()
        return self.launch()

    def launch(self) -> NodeDriver:
        """
        The node's driver. The first call makes it, and lets it begin; so does a call after a failed start.

        Raises:
            ForkedError, ClusterClosed: It cannot be used (any more).
        """
        runtime = self._current()
        with runtime.lock:
            if runtime.is_closed:
                raise ClusterClosed(_CLOSED)
            driver = before = runtime.driver
            if driver is None or driver.start_error:
                if driver is not None:
                    driver.stop(0)  # its member may still be stopping
                driver = self._make_driver(runtime.is_forked)
                if (last := runtime.last_driver) is not None:
                    _pass_on_writes(last, driver)
                driver.add_listener(runtime.callbacks.session_changed)
                paused = self.background.copy()
                if runtime.driver is not before:  # a signal handler has used the handle meanwhile
                    driver.stop(0)
                    return self.launch()
                # No call between that check and these lines: signal handlers run at calls.
                self.clock, runtime.paused = driver.clock, paused
                runtime.driver = runtime.last_driver = driver  # from here on, close() stops it
                if runtime.is_closed:  # meanwhile, by another thread or a signal handler
                    driver.stop(0)
                    raise ClusterClosed("this handle was closed while it started")
                try:
                    if runtime.forget_exit is None and self._is_root:
                        runtime.forget_exit = _at_exit(self.close)
                    driver.begin()
                    for shard in self.shards[1:]:  # the others may need each of them for a quorum
                        shard.launch()
                    runtime.registrar.attach(driver)
                    self._resume(runtime, has_loop=False)
                except BaseException:  # a signal handler may raise, and there may be no free thread
                    self.start_failed(driver)  # the next use makes another one
                    raise
            return driver

    def wait_for_start(self, driver: NodeDriver) -> None:
        """Wait until this driver has started, and then those of the other shards. Raises as `Cluster.start`."""
        others = [shard.launch() for shard in self.shards[1:]]
        if others and isinstance(driver, ClientDriver):
            driver.start(tuple(other for other in others if isinstance(other, ClientDriver)))
        else:
            driver.start()
            others = [shard.launch() for shard in self.shards[1:]]  # a client knows them only now
        for other in others:
            other.start()

    def stop(self, driver: NodeDriver, timeout_seconds: float = 0) -> None:
        """Stop this driver and those of the other shards, all at once."""
        others = [shard._driver for shard in list(self._other_shards.values()) if shard._driver is not None]
        for other in others:
            if isinstance(other, ClientDriver):
                other.begin_stop(timeout_seconds)
        for each in (driver, *others):
            each.stop(timeout_seconds)

    def start_failed(self, driver: NodeDriver) -> None:
        self.stop(driver)
        with self._runtime.lock:
            if self._driver is driver:
                self._runtime.registrar.detach()
                for shard in self.shards:
                    shard._runtime.driver = None

    def is_alive(self) -> bool:
        """False if only a restart of the process brings the node back. Does not start it."""
        drivers = [driver for shard in self.shards if isinstance(driver := shard._driver, ClientDriver)]
        return not self._runtime.is_closed and not any(
            driver.fatal or (driver.supervisor and driver.supervisor.final_problem) for driver in drivers
        )

    def is_ready(self) -> bool:
        try:
            return {shard.driver.view.state for shard in self.shards} == {SessionState.CONNECTED}
        except CoordError as error:
            log.warning("not ready: %s", error, extra={"event": "node.not-ready"})
            return False

    def close(self, timeout: float | None = NOT_GIVEN) -> None:
        """Drain and close all parts, within the timeout, and stop the node. After an interrupt, another call does the rest."""
        is_given = timeout is not NOT_GIVEN
        seconds = NO_LIMIT_SECONDS if timeout is None else timeout if is_given else CLOSE_TIMEOUT_SECONDS
        timeout_ms = round(seconds * 1000) if timeout is None else milliseconds(seconds, "timeout", low=0)
        runtime = self._current(may_raise=False)  # the parent closes its own
        drained_ms = self._drain(runtime, DRAIN_SHARE * seconds if is_given else DRAIN_SECONDS)
        driver = runtime.driver
        if driver is not None and not runtime.has_stopped:
            deadline_ms = self.clock() + timeout_ms - (drained_ms if is_given else 0)

            router = Router(self, lambda: self)

            def seconds_left() -> float:
                return max(0, deadline_ms - self.clock()) / 1000

            with ExitStack() as stack:
                for shard in (self, *self._other_shards.values()):
                    if isinstance(shard._driver, ClientDriver):
                        stack.enter_context(shard._driver.replica_unlocked())
                stack.callback(lambda: self.stop(driver, seconds_left()))
                for part in cast(
                    list[Component], [*self._persistent_components.values(), *runtime.parts.values()]
                ):
                    part.close(partial(run, router), min(PART_TIMEOUT_SECONDS, seconds_left()))
            runtime.has_stopped = True
        for shard in list(self._other_shards.values()):
            shard.close(0)
        runtime.callbacks.close()
        if runtime.forget_exit is not None:
            runtime.forget_exit()

    def _drain(self, runtime: _Runtime, timeout_seconds: float) -> int:
        """Let hosted services finish their work, for which they need the handle. Then close it. Returns the ms it took."""
        began_ms = self.clock()
        try:
            for part in list(runtime.parts.values()):
                if hasattr(part, "drain") and not runtime.is_closed:
                    part.drain(timeout_seconds)
        finally:
            runtime.is_closed = True
            runtime.registrar.detach()
        return self.clock() - began_ms


def _at_exit(close: Callable[[], None]) -> Callable[[], object]:
    """Let this process call `close` at its end. The returned function takes that back."""
    process = sys.modules.get("multiprocessing.process")
    if process is None or process.parent_process() is None:
        atexit.register(close)
        return partial(atexit.unregister, close)
    from multiprocessing.util import Finalize  # a child of it does not call the functions of `atexit`

    def close_after_threads() -> None:
        # Older Pythons wait for the application's threads only after the finalizers, with this same call.
        threading._shutdown()  # type: ignore[attr-defined]
        close()

    return Finalize(None, close_after_threads, exitpriority=-1).cancel


@cache
def _task_runner() -> Callable[[RequestDriver, OpGen[T]], Awaitable[T]]:
    from coordlib.ops.tasks import arun  # a program without tasks does not load it

    return arun
