"""
Threads for simulated applications. They are real threads, but run one at a time and in virtual time.

If the operating system scheduled an application's threads, a run could not be repeated from its seed. Instead, the
simulation's *main thread*, which runs the test and the `World`, hands control to one simulated thread at a time. That
thread runs until it waits or finishes, and the world then continues until an event wakes a thread again. The seed
determines which of several runnable threads goes first, and after what delay.

`stdlib.py` makes the standard library's sleeps, locks and joins wait here, and `application.py` defines what the
threads run.
"""

from __future__ import annotations

import _thread
import math
import sys
import threading
import traceback
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from hashlib import blake2b
from typing import Any, Final, Protocol

from coordlib.testing.simulation.world import World

__all__ = ["SimulatedThread", "SimulationOver", "Stalled", "ThreadHost", "ThreadQueue", "ThreadScheduler"]

# The originals, before `stdlib.py` replaces them.
allocate_lock = _thread.allocate_lock
get_ident = _thread.get_ident
start_thread = threading.Thread.start
join_thread = threading.Thread.join

UNWIND_SECONDS: Final = 5.0  # real seconds for a thread to end after its simulation
UNWINDINGS_MAX: Final = 1000  # exceptions to raise in a thread that catches them all, before it is abandoned
# A runnable thread usually runs at once. With these probabilities it is delayed first, as on a busy machine.
LATE_CHANCE: Final = 0.1
LATE_MS_MAX: Final = 3
VERY_LATE_CHANCE: Final = 0.005
VERY_LATE_MS_MAX: Final = 50


class NotSimulated(NotImplementedError):
    """
    Raised when a simulated application attempts something that cannot be simulated, such as opening a socket.

    `restart_on` never applies to it. If the attempt was to use a real cluster, the simulation fails even if the
    application catches this error.
    """


class SimulationOver(BaseException):
    """Raised in waiting threads to unwind them when a simulation finishes. It bypasses `except Exception` clauses."""


class Stalled(RuntimeError):
    """Raised when application code fails to yield control, usually because it is waiting for something unsimulated."""


class ThreadHost(Protocol):
    """The interface to the simulated process that owns a thread. A restarted process has a new host object."""

    name: str

    @property
    def is_running(self) -> bool: ...

    @property
    def is_paused(self) -> bool: ...

    def clock(self) -> int:
        """Return the reading of the process's monotonic clock, in milliseconds."""

    def wall_clock(self) -> int:
        """Return the reading of the process's wall clock, in milliseconds since 1970."""

    def world_time(self, clock_ms: int) -> int:
        """Return the simulation's true time at which the process's monotonic clock reads `clock_ms`."""

    def thread_failed(self, error: BaseException) -> BaseException | None:
        """Handle a thread's uncaught exception. Return the error that ends the simulation, or None to continue."""


class SimulatedThread:
    """
    A thread of a simulated process.

    Control passes back and forth through two real locks. The scheduler releases `resume_lock` to let the thread run,
    and then blocks on `yield_lock`, which the thread releases when it waits or finishes.
    """

    __slots__ = (
        "host",
        "ident",
        "is_finished",
        "is_waiting",
        "joiners",
        "name",
        "queue",
        "real",
        "resume_lock",
        "run",
        "unwindings",
        "wait_count",
        "was_woken",
        "yield_lock",
    )

    def __init__(self, host: ThreadHost, name: str, run: Callable[[], Any], real: threading.Thread) -> None:
        self.host = host
        self.name = name
        self.run = run
        self.real = real
        self.ident = 0  # the real thread's identifier, once it has started
        self.resume_lock = allocate_lock()
        self.resume_lock.acquire()
        # The threads do not share one `yield_lock`. If they did, a thread that the scheduler has given up on (see
        # `Stalled`) could release it later, and the scheduler would think that the current thread had yielded.
        self.yield_lock = allocate_lock()
        self.yield_lock.acquire()
        self.wait_count = 0  # identifies its current wait, so that the timer of an earlier wait has no effect
        self.is_waiting = False
        self.was_woken = False  # whether `wake` ended its last wait, rather than a timeout
        self.is_finished = False
        self.joiners: ThreadQueue = {}  # the threads that wait for this one to finish
        # The queue in which the thread is waiting, so that it can be removed after a timeout.
        self.queue: ThreadQueue | None = None
        self.unwindings = 0  # the number of times that `SimulationOver` has been raised in it


ThreadQueue = dict[SimulatedThread, None]
"""A set of threads that keeps its order, as repeatable runs require. The values are always None."""


class ThreadScheduler:
    """A scheduler that runs simulated threads one at a time, and lets virtual time pass only while they all wait."""

    def __init__(self, world: World, *, stall_seconds: float) -> None:
        self.world = world
        self.stall_seconds = stall_seconds  # how long a thread may run without waiting, in real time
        self.unwind_seconds = UNWIND_SECONDS
        self.current: SimulatedThread | None = None  # the thread that has control, or None if the main thread has
        self.is_over = False  # whether `unwind_threads` has been called
        self.is_running_world = False  # False while the main thread runs the test's own code
        self._real_lock_idents: list[int] = []  # the threads that are inside `real_locks`
        self.main_ident = get_ident()  # the simulation's main thread, which runs the world and the test
        # The process whose callbacks are currently running on the simulation's main thread.
        self.callback_host: ThreadHost | None = None
        self.threads: ThreadQueue = {}
        self.parked: ThreadQueue = {}  # runnable threads of paused processes
        self.loops: list[tuple[ThreadHost, Any]] = []  # all event loops of the simulation
        self.random = world.choices.stream("application")
        self.failure: BaseException | None = None  # an exception of a thread, for the main thread to raise
        self._trace = blake2b(digest_size=16)  # see `digest`
        self._thread_counts: dict[str, int] = {}  # the number of threads created so far, by host name

    # -- the calling process -------------------------------------------------------------------------------------

    def calling_host(self) -> ThreadHost | None:
        """Return the simulated process in which the caller is running, or None if it is not running in one."""
        current = self.current
        ident = get_ident()
        if current is not None:
            return current.host if current.ident == ident else None
        return self.callback_host if ident == self.main_ident else None

    def calling_thread(self) -> SimulatedThread | None:
        """Return the calling thread, or None if it is not a simulated thread."""
        current = self.current
        return current if current is not None and current.ident == get_ident() else None

    def should_simulate_lock(self) -> bool:
        """
        Return True if a lock created by the caller should be a simulated lock.

        This is the case for code in a simulated process. It is also the case for the test's own code, so that the test
        can create a lock or an event and pass it to an application.
        """
        if get_ident() in self._real_lock_idents:
            return False
        if self.calling_host() is not None:
            return True
        return get_ident() == self.main_ident and not self.is_running_world and not self.is_over

    @contextmanager
    def real_locks(self) -> Iterator[None]:
        """Make all locks that the calling thread creates in the block real."""
        self._real_lock_idents.append(get_ident())
        try:
            yield
        finally:
            self._real_lock_idents.remove(get_ident())

    def digest(self) -> bytes:
        """Return a checksum of the order in which threads ran."""
        return self._trace.digest()

    # -- the life of a thread ------------------------------------------------------------------------------------

    def spawn(self, host: ThreadHost, run: Callable[[], Any], real: threading.Thread | None = None) -> SimulatedThread:
        """
        Create a simulated thread that calls `run` in the process `host`.

        `real` is the `threading.Thread` to run it on, which must not have been started. By default, a new one is
        created.
        """
        count = self._thread_counts.get(host.name, 0) + 1
        self._thread_counts[host.name] = count
        name = f"{host.name}/{count}"
        with self.real_locks():
            if real is None:
                real = threading.Thread(name=name)
            thread = SimulatedThread(host, name, run, real)
            self.threads[thread] = None
            real.run = lambda: self._thread_main(thread)  # type: ignore[method-assign]  # run it when it is scheduled
            real._daemonic = True  # type: ignore[attr-defined]  # a stalled thread must not keep the interpreter alive
            real._started = threading.Event()  # type: ignore[attr-defined]  # a real event: the start takes no simulated time
            start_thread(real)
        assert real.ident is not None
        thread.ident = real.ident
        self._make_runnable(thread)
        return thread

    def _thread_main(self, thread: SimulatedThread) -> None:
        """Run on the real thread: wait to be scheduled, call the thread's function, and then give control back."""
        thread.resume_lock.acquire()
        try:
            if not self.is_over:
                thread.run()
        except SimulationOver, SystemExit:
            pass
        except BaseException as error:
            self.report_error(thread.host, error)
        thread.is_finished = True
        for joiner in list(thread.joiners):
            self.wake(joiner)
        thread.yield_lock.release()

    def report_error(self, host: ThreadHost, error: BaseException) -> None:
        """Treat `error` as an uncaught exception in the process `host`, unless the simulation has already failed."""
        if not self.is_over and self.failure is None:
            self.failure = host.thread_failed(error)

    def raise_failure(self) -> None:
        """Raise the failure that `report_error` has recorded, if there is one. Call this on the main thread."""
        if self.failure is not None:
            failure, self.failure = self.failure, None
            raise failure

    def join(self, thread: SimulatedThread, timeout_seconds: float | None) -> None:
        if not thread.is_finished:
            self.wait(timeout_seconds, thread.joiners)

    # -- waiting -------------------------------------------------------------------------------------------------

    def wait(self, timeout_seconds: float | None, queue: ThreadQueue | None = None) -> bool:
        """
        Block the calling simulated thread.

        Return True if it was woken by `wake`, or False if the timeout expired. While it waits, the thread is listed in
        `queue`, such as the waiters of a lock, so that the queue's owner can find it and wake it.
        """
        thread = self.calling_thread()
        assert thread is not None, "only a simulated thread can wait"
        if self.is_over:
            self._raise_simulation_over(thread)
        thread.wait_count += 1
        thread.is_waiting = True
        thread.was_woken = False
        thread.queue = queue
        if queue is not None:
            queue[thread] = None
        if timeout_seconds is not None:
            # Wait at least a millisecond, the unit of virtual time, so that a loop of zero-length waits cannot freeze
            # time. `round` removes floating-point error, which `ceil` would turn into an extra millisecond.
            timeout_ms = max(1, math.ceil(round(timeout_seconds * 1000, 6)))
            self._set_timeout(thread, thread.host.clock() + timeout_ms)
        # Give control to the main thread, and block until it hands control back.
        thread.yield_lock.release()
        thread.resume_lock.acquire()
        if self.is_over:
            self._raise_simulation_over(thread)
        return thread.was_woken

    def _raise_simulation_over(self, thread: SimulatedThread) -> None:
        """Raise `SimulationOver` in the calling thread. If it keeps catching that, block it permanently instead."""
        thread.unwindings += 1
        while thread.unwindings > UNWINDINGS_MAX:
            thread.resume_lock.acquire()  # blocks without yielding control, so the thread is reported as stuck
        raise SimulationOver

    def _set_timeout(self, thread: SimulatedThread, deadline_ms: int) -> None:
        """Stop the thread's current wait when the clock of its process reaches `deadline_ms`."""
        wait_count = thread.wait_count

        def on_timer() -> None:
            if thread.wait_count != wait_count or not thread.is_waiting or not thread.host.is_running:
                return
            if thread.host.clock() < deadline_ms:  # the process's clock has been slowed down since
                self.world.at(max(self.world.now + 1, thread.host.world_time(deadline_ms)), on_timer)
                return
            self._stop_waiting(thread)
            self._make_runnable(thread)

        self.world.at(max(self.world.now + 1, thread.host.world_time(deadline_ms)), on_timer)

    def _stop_waiting(self, thread: SimulatedThread) -> None:
        thread.is_waiting = False
        if thread.queue is not None:
            thread.queue.pop(thread, None)
            thread.queue = None

    def wake(self, thread: SimulatedThread) -> bool:
        """Wake a waiting thread. Return False if the thread is not waiting or its process has stopped."""
        if not thread.is_waiting or not thread.host.is_running:
            return False
        self._stop_waiting(thread)
        thread.was_woken = True
        self._make_runnable(thread)
        return True

    # -- running -------------------------------------------------------------------------------------------------

    def _make_runnable(self, thread: SimulatedThread) -> None:
        """Schedule the thread to run, now or after a small random delay."""
        # One random number decides both whether the thread is late and by how much.
        drawn = self.random.random()
        late_ms = 0
        if drawn < VERY_LATE_CHANCE:
            late_ms = round(drawn / VERY_LATE_CHANCE * VERY_LATE_MS_MAX)
        elif drawn < LATE_CHANCE:
            late_ms = round(drawn / LATE_CHANCE * LATE_MS_MAX)
        self.world.after(late_ms, self._run_or_park, thread)

    def unpark(self, host: ThreadHost) -> None:
        """Reschedule the threads that became runnable while the process `host` was paused."""
        for thread in [thread for thread in self.parked if thread.host is host]:
            del self.parked[thread]
            self._make_runnable(thread)

    def _run_or_park(self, thread: SimulatedThread) -> None:
        """Run a runnable thread, or park it if its process is paused. The world calls this on the main thread."""
        host = thread.host
        if not host.is_running:
            return  # a crashed process runs no more code, not even a `finally`
        if host.is_paused:
            self.parked[thread] = None
            return
        self._trace.update(b"%d %s %d;" % (self.world.now, thread.name.encode(), thread.wait_count))
        self._hand_over(thread, self.stall_seconds)
        if thread.is_finished:
            del self.threads[thread]
        self.raise_failure()

    def _hand_over(self, thread: SimulatedThread, timeout_seconds: float) -> None:
        """Let `thread` run until it waits or finishes. Raise `Stalled` if that takes too long in real time."""
        self.current = thread
        thread.resume_lock.release()
        if not thread.yield_lock.acquire(timeout=timeout_seconds):
            frame = sys._current_frames().get(thread.ident)
            where = "".join(traceback.format_stack(frame)[-4:]) if frame is not None else ""
            raise Stalled(
                f"{thread.name} did not return control within {timeout_seconds:g} real seconds. Either it "
                "is waiting for something outside the simulation (a lock from before the simulation, a "
                "real socket, a loop that never sleeps), or its computation really takes that long, in "
                f"which case raise `stall_seconds`. It is here:\n{where}"
            )
        self.current = None

    def unwind_threads(self) -> list[str]:
        """
        Finish the simulation by raising `SimulationOver` in each remaining thread, so that its real thread exits.

        Return the names of any threads that could not be stopped. The threads' `finally` and `except BaseException`
        blocks run after the simulation is over.
        """
        self.is_over = True
        stalled = self.current  # only set if a thread never gave control back; see `_hand_over`
        stuck = []
        for thread in list(self.threads):
            if thread is stalled:
                stuck.append(thread.name)
                continue
            try:
                self._hand_over(thread, self.unwind_seconds)
            except Stalled:
                stuck.append(thread.name)
        self.current = None
        for thread in self.threads:
            if thread.is_finished:
                join_thread(thread.real, UNWIND_SECONDS)
        self.threads.clear()
        return stuck
