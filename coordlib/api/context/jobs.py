"""
The jobs that a transaction has submitted to thread pools.

A job without the transaction's context runs outside it, so `coordlib.patches.thread_pools` only lets it write after the
commit. That module records each such job here, and one that is too late to prevent the commit waits for the outcome.

A job with the context, as from `asyncio.to_thread` or `sync_to_async`, writes inside the transaction.

Invariant: the transaction commits either all of a job's writes or none. A job that has written and is still running
prevents the commit, and any other job can no longer write once that has been checked.

coordlib refuses the writes of a job without the context instead of passing the context to it. A job that is never
awaited would otherwise race with the vote, and only the writes that happened to come first would commit. The session
from `tx.enlist()` works in any thread, because it is explicitly tied to its transaction.
"""

from __future__ import annotations

import threading
from typing import TYPE_CHECKING, Any, Final

from coordlib.api.base import Node
from coordlib.errors import UsageError
from coordlib.patches.thread_pools import ThreadJob, jobs_of_thread

if TYPE_CHECKING:
    from concurrent.futures import Future

    from coordlib.txn.work import Work

__all__ = ["SubmittedJobs"]

_LATE_OUTCOME_SECONDS: Final = 10.0
"""How long after the deadline a callee may need to learn an outcome whose message was lost."""

_HALF_DONE: Final = (
    "a function that has written in the transaction is still running in a thread, so its work may be half done. "
    "A timeout or a cancellation does not stop it, so wait for it to return before the transaction ends"
)
_TOO_LATE: Final = (
    "the transaction has ended without waiting for this function, which runs in a thread, so it can no longer write. "
    "Wait for the function, or start it from cluster.on_commit()"
)


class SubmittedJobs:
    """The unfinished jobs of one transaction scope. Any thread may use this object."""

    def __init__(self, node: Node, work: Work) -> None:
        self._node = node
        self._work = work
        self._futures: set[Future[Any]] = set()
        self._lock = threading.Lock()
        self._writers: set[ThreadJob] = set()  # the jobs that have written, some of which may have finished
        self._is_sealed = False

    def note_write(self) -> None:
        """
        Record that the calling thread is about to write in the transaction. Call this before the write takes effect.

        Raises:
            UsageError: The caller is a job, and `seal` has already found the transaction's work complete.
        """
        jobs = [job for job in jobs_of_thread() if job.owner is self and not job.has_finished]
        if not jobs:
            return
        with self._lock:
            if self._is_sealed:
                raise UsageError(_TOO_LATE)
            self._writers = {job for job in (*self._writers, *jobs) if not job.has_finished}

    @property
    def are_writing(self) -> bool:
        """True if a job that has written in the transaction is still running."""
        return not all(job.has_finished for job in self._writers)

    def seal(self) -> None:
        """Prevent the commit if a job that has written is still running, and refuse the writes of jobs from now on."""
        for job in jobs_of_thread():
            if job.owner is self:
                job.has_finished = True  # it is ending the transaction itself, as in `to_thread(tx.commit)`
        with self._lock:
            self._is_sealed = True
            if self.are_writing:
                self._work.doom(_HALF_DONE)

    def add(self, future: Future[Any]) -> None:
        """Remember a job until it finishes."""
        self._futures.add(future)
        future.add_done_callback(self._futures.discard)

    @property
    def are_running(self) -> bool:
        """True if any job outside the transaction is still running or waiting for a thread."""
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
