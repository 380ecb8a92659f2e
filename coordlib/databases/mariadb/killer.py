"""
The transaction's timeout on MySQL.

MySQL's statement timeout applies only to SELECT, so a write could run past the timeout and keep its rows locked. The
adapter therefore kills the branch's session from another connection.
"""

from __future__ import annotations

import threading
from collections.abc import Callable

from coordlib.databases.watchdog import watchdog
from coordlib.system.threads import DaemonThread

__all__ = ["Killer"]


class Killer:
    """
    A timer that calls `kill` at most once, to end a branch's session on MySQL when its transaction times out.

    The call runs on a new thread, because it uses the network, and the watchdog's thread must not block.
    """

    def __init__(self, kill: Callable[[], None], seconds: float) -> None:
        self._kill: Callable[[], None] | None = kill
        self._has_fired = False
        self._lock = threading.Lock()
        self._timer = watchdog.get().call_after(seconds, self.fire)

    def fire(self) -> float | None:
        """Start the call now, unless it was started or cancelled. Return None, or the seconds until another attempt."""
        with self._lock:
            if self._kill is not None:
                try:
                    DaemonThread(self._kill, name="coordlib-kill").start()
                except RuntimeError:
                    return 0.0  # no thread is available, so the watchdog should try again
                self._kill = None
                self._has_fired = True
        return None

    def cancel(self) -> bool:
        """Stop the timer. Return False if it has already fired."""
        watchdog.get().unwatch(self._timer)
        with self._lock:
            self._kill = None
            return not self._has_fired
