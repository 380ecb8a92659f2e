"""
Closing the cluster objects of a Celery worker when it stops. `atexit` alone is not enough, for two reasons:

* The worker's child processes exit without calling it.
* After SIGHUP, an exit handler of Celery closes every file descriptor and restarts the program. If libzmq is still
  running at that point, it can abort the process.
"""

from __future__ import annotations

import atexit

from celery import signals

from coordlib.system.shutdown import close_all

__all__ = ["watch_worker"]


def watch_worker() -> None:
    """Connect to the signals that Celery sends when a worker or one of its child processes stops."""
    signals.worker_process_shutdown.connect(_close)
    signals.worker_shutdown.connect(_close_before_other_exit_handlers)


def _close(**_: object) -> None:
    close_all()


def _close_before_other_exit_handlers(**_: object) -> None:
    # Do not close yet: later receivers of the signal, or a program that embeds the worker, may still use the cluster.
    # Exit handlers run in reverse order, so one that is registered this late runs before Celery's.
    atexit.register(close_all)
