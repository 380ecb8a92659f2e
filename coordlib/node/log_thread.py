"""
The "coordlib" logger, and the protection of coordlib's threads from the application's log handlers.

A handler may block, for example on a full pipe, and a blocked node thread can cost a member its leadership or a client
its session. A `NodeThread` therefore passes its records to a logging thread. Importing this module installs that
behaviour on the logger, along with a filter that escapes control characters.
"""

from __future__ import annotations

import logging
import threading
from collections import deque
from collections.abc import Callable
from functools import partial
from typing import Final

from coordlib.escaping import escape_record
from coordlib.node.flag import Flag
from coordlib.operations.pool import WorkerPool
from coordlib.system.threads import CriticalThread

__all__ = ["NodeThread", "log"]

log = logging.getLogger("coordlib")

LOG_WAIT_SECONDS: Final = 0.1  # the longest that a node thread waits for the logging thread
LOG_IDLE_SECONDS: Final = 1.0  # the logging thread exits after being idle for this long
LOG_BACKLOG_MAX: Final = 1000  # records waiting for slow handlers; older ones are dropped


def _handle(record: logging.LogRecord) -> None:
    """
    Pass a log record to the application's handlers, protecting coordlib's threads from slow or failing handlers.

    This function replaces `Logger.handle` on the "coordlib" logger.
    """
    thread = threading.current_thread()
    if isinstance(thread, NodeThread):
        thread.log(record)
        return
    try:
        logging.Logger.handle(log, record)
    except BaseException:
        # The application's own threads get the handler's error as usual, but it must not kill one of coordlib's.
        if not thread.name.startswith("coordlib-"):
            raise
        logging.Handler().handleError(record)  # prints to standard error


log.handle = _handle  # type: ignore[method-assign]
log.addFilter(escape_record)


class NodeThread(CriticalThread):
    """A thread whose log records are handled on another one, so that a hanging log file cannot delay session timers."""

    def __init__(self, target: Callable[[], None], name: str) -> None:
        super().__init__(target, name=name)
        self._records: deque[logging.LogRecord] = deque(maxlen=LOG_BACKLOG_MAX)
        self._writer = WorkerPool("coordlib-log", 1, idle_seconds=LOG_IDLE_SECONDS)
        self._written = Flag()  # set when the latest *job*, a call of `_write_records`, has finished
        self._written.set()

    def close_log(self) -> None:
        """Shut down the logging thread after the last record, without waiting for a handler that hangs."""
        self._writer.close(LOG_WAIT_SECONDS, drain=True)

    def log(self, record: logging.LogRecord) -> None:
        """
        Queue a record for the logging thread.

        If that thread was idle, wait briefly, so that the record is normally written before the node's next action. If
        it is still busy with earlier records, a handler may be hanging, so do not wait.
        """
        self._records.append(record)
        has_queued_job = self._writer.backlog > 1  # the backlog includes the job that is running
        if has_queued_job:
            return  # that job will write this record too
        was_idle = self._written.is_set()
        job_done = Flag()
        try:
            self._writer.submit(partial(self._write_records, job_done))
        except RuntimeError:  # no thread is available, or the interpreter is shutting down
            logging.Logger.handle(log, self._records.pop())
            return
        self._written = job_done
        if was_idle:
            job_done.wait(LOG_WAIT_SECONDS)

    def _write_records(self, job_done: Flag) -> None:
        while self._records:
            _handle(self._records.popleft())
        job_done.set()
