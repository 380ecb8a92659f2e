"""The lock with which `stdlib.py` replaces `threading.Lock` in a simulation."""

from __future__ import annotations

from coordlib.testing.simulation.threads import ThreadQueue, ThreadScheduler, allocate_lock, get_ident

__all__ = ["SimulatedLock"]


class SimulatedLock:
    """
    A `threading.Lock` for which simulated threads wait in virtual time.

    Waiters acquire the lock in the order in which they asked for it. Outside a simulation, it behaves like a normal
    lock.
    """

    __slots__ = ("__weakref__", "_real", "_scheduler", "_waiters")

    def __init__(self, scheduler: ThreadScheduler) -> None:
        self._real = allocate_lock()
        self._scheduler = scheduler
        self._waiters: ThreadQueue = {}

    def __repr__(self) -> str:
        return f"<{'locked' if self._real.locked() else 'unlocked'} SimulatedLock>"

    def acquire(self, blocking: bool = True, timeout: float = -1) -> bool:
        if self._real.acquire(False):
            return True
        if not blocking:
            return False
        scheduler = self._scheduler
        if scheduler.calling_thread() is not None:
            timeout_seconds = None if timeout < 0 else timeout
            return scheduler.wait(timeout_seconds, self._waiters)
        if get_ident() == scheduler.main_ident and not scheduler.is_over:
            raise RuntimeError(
                "a test cannot wait here, because simulated time would stand still: let time pass with "
                "sim.run() or sim.run_until(), or wait in an application"
            )
        return self._real.acquire(True, timeout)

    def release(self) -> None:
        if not self._real.locked():
            raise RuntimeError("release unlocked lock")
        while self._waiters:
            thread = next(iter(self._waiters))
            del self._waiters[thread]
            # Waking fails if the waiter's process has stopped. In that case, try the next waiter.
            if self._scheduler.wake(thread):
                return  # ownership passes directly to that thread, so the real lock stays locked
        self._real.release()

    def locked(self) -> bool:
        return self._real.locked()

    def __enter__(self) -> bool:
        return self.acquire()

    def __exit__(self, *_: object) -> None:
        self.release()

    def _at_fork_reinit(self) -> None:
        """Reset the lock in a forked child. The standard library expects every lock to have this method."""
        self._real = allocate_lock()
        self._waiters.clear()
