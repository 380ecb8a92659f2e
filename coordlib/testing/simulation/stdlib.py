"""
Simulated versions of the standard library's clocks, sleeps, locks, threads and random numbers.

They let an unmodified application run in a simulation. `StdlibPatches`, at the end of this module, installs them in
every module that uses the originals. Each replacement checks who is calling it: code in a simulated process gets
virtual time, simulated locks and seeded random numbers, while all other code gets the original.

`threading.Condition`, `Event`, `Semaphore`, `Barrier`, `queue.Queue` and `concurrent.futures` are built on these
functions, so they work too. Sockets, child processes and forks raise `NotSimulated`.
"""

from __future__ import annotations

import asyncio
import os
import queue
import random
import socket
import subprocess
import sys
import threading
import time
from collections.abc import Callable
from typing import Any, Final, NamedTuple, NoReturn, cast

from coordlib.errors import UsageError
from coordlib.system import fork
from coordlib.testing.simulation.lock import SimulatedLock
from coordlib.testing.simulation.loop import SimulatedEventLoop
from coordlib.testing.simulation.threads import (
    NotSimulated,
    ThreadHost,
    ThreadScheduler,
    allocate_lock,
    join_thread,
    start_thread,
)

__all__ = ["StdlibPatches"]


_active_scheduler: ThreadScheduler | None = None  # None unless a simulation is running


def _calling_host() -> ThreadHost | None:
    """
    Return the simulated process in which the caller runs, or None if the caller should get the real behaviour.

    Code in a simulated process runs either on one of its simulated threads (see `threads.py`), or in a callback that
    coordlib calls on the simulation's main thread.
    """
    scheduler = _active_scheduler
    return None if scheduler is None else scheduler.calling_host()


def _refuse(what: str, instead: str) -> NoReturn:
    raise NotSimulated(f"{what} would leave the simulation, and the run would depend on more than its seed. {instead}")


# -- clocks ------------------------------------------------------------------------------------------------------

_real_time = time.time
_real_time_ns = time.time_ns
_real_monotonic = time.monotonic
_real_monotonic_ns = time.monotonic_ns
_real_perf_counter = time.perf_counter
_real_perf_counter_ns = time.perf_counter_ns
# The next two functions do not exist on Windows, where they are None and are not replaced.
_real_clock_gettime: Any = getattr(time, "clock_gettime", None)
_real_clock_gettime_ns: Callable[[int], int] = cast(Any, getattr(time, "clock_gettime_ns", None))
_real_sleep = time.sleep
WALL_CLOCKS: Final = {getattr(time, "CLOCK_REALTIME", None)}
MONOTONIC_CLOCKS: Final = {
    getattr(time, name) for name in ("CLOCK_MONOTONIC", "CLOCK_MONOTONIC_RAW", "CLOCK_BOOTTIME") if hasattr(time, name)
}


def simulated_time() -> float:
    host = _calling_host()
    return _real_time() if host is None else host.wall_clock() / 1000


def simulated_time_ns() -> int:
    host = _calling_host()
    return _real_time_ns() if host is None else host.wall_clock() * 1_000_000


def simulated_monotonic() -> float:
    host = _calling_host()
    return _real_monotonic() if host is None else host.clock() / 1000


def simulated_monotonic_ns() -> int:
    host = _calling_host()
    return _real_monotonic_ns() if host is None else host.clock() * 1_000_000


def simulated_perf_counter() -> float:
    host = _calling_host()
    return _real_perf_counter() if host is None else host.clock() / 1000


def simulated_perf_counter_ns() -> int:
    host = _calling_host()
    return _real_perf_counter_ns() if host is None else host.clock() * 1_000_000


def simulated_clock_gettime_ns(clock: int) -> int:
    host = _calling_host()
    if host is not None and clock in MONOTONIC_CLOCKS:
        return host.clock() * 1_000_000
    if host is not None and clock in WALL_CLOCKS:
        return host.wall_clock() * 1_000_000
    return _real_clock_gettime_ns(clock)


def simulated_clock_gettime(clock: int) -> float:
    return simulated_clock_gettime_ns(clock) / 1e9 if _calling_host() is not None else _real_clock_gettime(clock)


def simulated_sleep(seconds: float) -> None:
    scheduler = _active_scheduler
    if scheduler is None or scheduler.calling_host() is None:
        _real_sleep(seconds)
        return
    if seconds < 0:
        raise ValueError("sleep length must be non-negative")
    if scheduler.calling_thread() is None:
        # A callback cannot wait, because it runs on the main thread, which is the one that makes simulated time pass.
        _refuse("time.sleep() in a callback of coordlib", "Move the work to a thread of the application.")
    scheduler.wait(seconds)


# -- locks and threads -------------------------------------------------------------------------------------------


class _Lock:
    """A replacement for `threading.Lock` that creates a simulated or a real lock, depending on the caller."""

    def __new__(cls) -> Any:
        scheduler = _active_scheduler
        if scheduler is None or not scheduler.should_simulate_lock():
            return allocate_lock()
        return SimulatedLock(scheduler)


_real_rlock = threading.RLock
_portable_rlock: Any = threading._PyRLock  # type: ignore[attr-defined]


def simulated_rlock(*arguments: Any, **more: Any) -> Any:
    """Replace `threading.RLock`. A simulation gets the pure Python version, whose inner `Lock` is simulated."""
    scheduler = _active_scheduler
    if scheduler is None or not scheduler.should_simulate_lock():
        return _real_rlock(*arguments, **more)
    return _portable_rlock()


class _SimpleQueue:
    """A replacement for `queue.SimpleQueue`, whose C implementation uses a lock that cannot be simulated."""

    original: Any = queue.SimpleQueue
    portable: Any = queue._PySimpleQueue  # type: ignore[attr-defined]  # written in Python, with a Semaphore

    def __new__(cls) -> Any:
        scheduler = _active_scheduler
        is_simulated = scheduler is not None and scheduler.should_simulate_lock()
        return cls.portable() if is_simulated else cls.original()

    def __class_getitem__(cls, item: Any) -> Any:
        return cls.original[item]


_SIMULATED_THREAD_ATTRIBUTE: Final = "_coordlib_simulated"  # where a `Thread` keeps its `SimulatedThread`
_real_is_alive = threading.Thread.is_alive


def simulated_thread_start(self: threading.Thread) -> None:
    """Replace `Thread.start`. A thread that a simulated process starts is simulated, and any other is real."""
    scheduler = _active_scheduler
    if scheduler is None or scheduler.is_over:
        start_thread(self)
        return
    host = scheduler.calling_host()
    if host is None:
        # The test itself is starting a thread. `Thread.start` waits for the event `_started`, but an event that the
        # test has created contains a simulated lock, on which the test cannot wait. Replace it with a real event.
        with scheduler.real_locks():
            self._started = threading.Event()  # type: ignore[attr-defined]
        start_thread(self)
        return
    if getattr(self, _SIMULATED_THREAD_ATTRIBUTE, None) is not None:
        raise RuntimeError("threads can only be started once")
    setattr(self, _SIMULATED_THREAD_ATTRIBUTE, scheduler.spawn(host, self.run, self))


def simulated_thread_join(self: threading.Thread, timeout: float | None = None) -> None:
    simulated = getattr(self, _SIMULATED_THREAD_ATTRIBUTE, None)
    scheduler = _active_scheduler
    if simulated is None or scheduler is None or scheduler.calling_thread() is None:
        join_thread(self, timeout)
        return
    if scheduler.calling_thread() is simulated:
        raise RuntimeError("cannot join current thread")
    if timeout is not None:
        timeout = max(0.0, timeout)
    scheduler.join(simulated, timeout)


def simulated_thread_is_alive(self: threading.Thread) -> bool:
    simulated = getattr(self, _SIMULATED_THREAD_ATTRIBUTE, None)
    # The real thread exits slightly after its code finishes, so its own status would not be deterministic.
    return _real_is_alive(self) if simulated is None else not simulated.is_finished


# -- random bytes and event loops ----------------------------------------------------------------------------


_real_urandom = os.urandom
_real_new_event_loop = asyncio.new_event_loop


def simulated_urandom(size: int) -> bytes:
    scheduler = _active_scheduler
    if scheduler is None or scheduler.calling_host() is None:
        return _real_urandom(size)
    return scheduler.world.choices.stream("application's own").randbytes(size)


def simulated_event_loop() -> asyncio.AbstractEventLoop:
    scheduler = _active_scheduler
    if scheduler is None or scheduler.calling_thread() is None:
        return _real_new_event_loop()

    return SimulatedEventLoop(scheduler)


# -- calls that cannot be simulated --------------------------------------------------------------------------


_real_socket_init = socket.socket.__init__
_real_popen_init = subprocess.Popen.__init__
_real_fork: Callable[[], int] = cast(Any, getattr(os, "fork", None))  # None on Windows


def _refused_socket(self: socket.socket, *arguments: Any, **more: Any) -> None:
    if _calling_host() is not None:
        _refuse(
            "a socket in a simulated application",
            "Replace it by code that takes simulated time, for example time.sleep().",
        )
    _real_socket_init(self, *arguments, **more)


def _refused_popen(self: Any, *arguments: Any, **more: Any) -> None:
    if _calling_host() is not None:
        _refuse("a child process in a simulated application", "Call its code directly, or replace it.")
    _real_popen_init(self, *arguments, **more)


def _refused_fork() -> int:
    if _calling_host() is not None:
        _refuse("fork() in a simulated application", "Start a client for each worker instead.")
    return _real_fork()


# -- values that each process has of its own -----------------------------------------------------------------


_real_per_process_get: Callable[[Any], Any] = fork.PerProcess.get
_per_process_values: dict[tuple[ThreadHost, object], Any] = {}


def simulated_per_process_get(self: fork.PerProcess[Any]) -> Any:
    """
    Replace `PerProcess.get`, so that each simulated process has its own value.

    `PerProcess` holds an object of which coordlib needs one in each real process, such as a thread pool. If simulated
    processes shared such objects, killing one process would break the others.
    """
    host = _calling_host()
    if host is None:
        return _real_per_process_get(self)
    if (host, self) not in _per_process_values:
        _per_process_values[host, self] = self._make()
    return _per_process_values[host, self]


# -- installing the replacements -----------------------------------------------------------------------------


# Each original and its replacement. These are replaced in every module that refers to them.
FUNCTIONS: Final[list[tuple[Any, Any]]] = [
    (_real_time, simulated_time),
    (_real_time_ns, simulated_time_ns),
    (_real_monotonic, simulated_monotonic),
    (_real_monotonic_ns, simulated_monotonic_ns),
    (_real_perf_counter, simulated_perf_counter),
    (_real_perf_counter_ns, simulated_perf_counter_ns),
    (_real_clock_gettime, simulated_clock_gettime),
    (_real_clock_gettime_ns, simulated_clock_gettime_ns),
    (_real_sleep, simulated_sleep),
    (allocate_lock, _Lock),
    (threading.Lock, _Lock),
    (_real_rlock, simulated_rlock),
    (_SimpleQueue.original, _SimpleQueue),
    (_real_urandom, simulated_urandom),
    (_real_new_event_loop, simulated_event_loop),
    (_real_fork, _refused_fork),
]
# Each class, the name of its method, and the replacement.
METHODS: Final[list[tuple[Any, str, Callable[..., Any]]]] = [
    (threading.Thread, "start", simulated_thread_start),
    (threading.Thread, "join", simulated_thread_join),
    (threading.Thread, "is_alive", simulated_thread_is_alive),
    (socket.socket, "__init__", _refused_socket),
    (subprocess.Popen, "__init__", _refused_popen),
    (fork.PerProcess, "get", simulated_per_process_get),
]
# Modules that keep the originals: the interpreter's own, and those that implement the replacements with them.
UNTOUCHED: Final = frozenset(
    {
        "_thread",
        "_queue",
        "_frozen_importlib",
        "_frozen_importlib_external",
        "importlib._bootstrap",
        "importlib._bootstrap_external",
        __name__,
        "coordlib.testing.simulation.lock",
        "coordlib.testing.simulation.threads",
    }
)


class _ReplacedGlobal(NamedTuple):
    """A global variable of a module that has been replaced, with what is needed to restore it."""

    namespace: dict[str, Any]
    name: str
    original: Any
    replacement: Any


class StdlibPatches:
    """
    The set of standard library patches, which is active between `enter` and `leave`.

    Only one may be active at a time.
    """

    def __init__(self) -> None:
        self._globals: list[_ReplacedGlobal] = []
        self._methods: list[tuple[Any, str, Any]] = []  # (class, name, original method)
        self._random_state: Any = None

    def enter(self, scheduler: ThreadScheduler) -> None:
        """
        Replace the standard library's functions with their simulated versions in all loaded modules.

        Raises:
            UsageError: Another simulation is running.
        """
        global _active_scheduler
        if _active_scheduler is not None:
            raise UsageError("another simulation is running; leave it first, because simulations cannot be nested")
        # After `from time import sleep`, a module has its own reference to the function, so search the globals of all
        # modules. Compare by identity, because a global need not be hashable.
        replacements = {id(old): new for old, new in FUNCTIONS if old is not None}
        for module_name, module in list(sys.modules.items()):
            namespace = getattr(module, "__dict__", None)
            if namespace is None or module_name in UNTOUCHED:
                continue
            for name, value in list(namespace.items()):
                if id(value) in replacements:
                    replacement = replacements[id(value)]
                    namespace[name] = replacement
                    self._globals.append(_ReplacedGlobal(namespace, name, value, replacement))
        for owner, name, replacement in METHODS:
            self._methods.append((owner, name, owner.__dict__[name]))
            setattr(owner, name, replacement)
        # The functions in `random` share one generator. Seed it, so that applications get repeatable numbers.
        self._random_state = random.getstate()
        random.seed(scheduler.world.seed)
        _active_scheduler = scheduler

    def leave(self) -> None:
        """Restore everything that `enter` has replaced, except for globals that other code has reassigned since."""
        global _active_scheduler
        _active_scheduler = None
        random.setstate(self._random_state)
        for owner, name, original in reversed(self._methods):
            setattr(owner, name, original)
        for namespace, name, original, replacement in reversed(self._globals):
            if namespace.get(name) is replacement:
                namespace[name] = original
        _per_process_values.clear()
        self._methods.clear()
        self._globals.clear()
