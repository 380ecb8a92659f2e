"""
The jobs that a transaction has submitted to thread pools.

A job runs outside the transaction, so `coordlib.patches.thread_pools` only lets it write after the commit. That module
records each job here, and a job that is too late to prevent the commit waits here for the outcome.
"""

from __future__ import annotations

import threading
from typing import TYPE_CHECKING, Any, Final

from coordlib.api.base import Node
from coordlib.txn.work import Work

if TYPE_CHECKING:
    from concurrent.futures import Future

__all__ = ["SubmittedJobs"]

_LATE_OUTCOME_SECONDS: Final = 10.0
"""How long after the deadline a callee may need to learn an outcome whose message was lost."""


class SubmittedJobs:
    """The unfinished jobs of one transaction scope. Any thread may use this object."""

    def __init__(self, node: Node, work: Work) -> None:
        self._node = node
        self._work = work
        self._futures: set[Future[Any]] = set()

    def add(self, future: Future[Any]) -> None:
        """Remember a job until it finishes."""
        self._futures.add(future)
        future.add_done_callback(self._futures.discard)

    @property
    def are_running(self) -> bool:
        """True if any job is still running or waiting for a thread."""
        return not all(future.done() for future in self._futures.copy())  # the pool's threads remove finished jobs

    def wait_for_commit(self) -> bool:
        """Wait for the outcome until shortly after the deadline, and return True if the transaction has committed."""
        work = self._work
        if work.has_committed is None:
            has_outcome = threading.Event()
            work.observers.append(has_outcome.set)
            if work.has_committed is None:  # the outcome may have arrived before the observer was added
                has_outcome.wait(self.outcome_timeout_seconds)
        return bool(work.has_committed)

    @property
    def outcome_timeout_seconds(self) -> float:
        """The time within which the outcome will be known, unless the cluster is unavailable."""
        return max(0, self._work.expires_ms - self._node.clock()) / 1000 + _LATE_OUTCOME_SECONDS
