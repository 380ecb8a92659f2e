"""
A guard against writes that escape from a transaction because the application makes them in a thread pool.

`ThreadPoolExecutor.submit` and `loop.run_in_executor` do not pass context variables on, and the current transaction is
kept in one. A *job*, which is a function given to such a pool, therefore runs outside the transaction, and an abort
would not undo its writes. We cannot simply add the job to the transaction, because we do not know whether the
application will wait for it.

Instead, `guard_thread_pools` patches the pool so that each such job runs as a `PoolJob`, which remembers its
*submitter*, the transaction that submitted it. Code that is about to write outside any transaction, such as a database
adapter, calls `running_job`. If that returns a job, the job's `check` or `refuse` method stops the write.

Invariant: a job writes only after the transaction that submitted it has committed. An earlier attempt is refused, and
aborts the transaction. If it is too late to abort, the job waits for the outcome.

A job that is given the transaction's context, as by `asyncio.to_thread`, is inside the transaction and may write. It
can still be left half done, because a timeout ends only the wait for it. So every job is also tracked as a `ThreadJob`,
by which the transaction can tell whether one that has written is still running.
"""

from __future__ import annotations

import threading
from collections.abc import Callable
from contextvars import Context, ContextVar
from functools import partial
from typing import TYPE_CHECKING, Any, ClassVar, Final, Protocol
from weakref import WeakSet

from coordlib.errors import RefusalReason
from coordlib.patches.patch import PYTHON, Function, Patch, When

if TYPE_CHECKING:
    from concurrent.futures import Executor, Future

__all__ = [
    "PoolJob",
    "Submitter",
    "ThreadJob",
    "current_job",
    "guard_thread_pools",
    "independent_executors",
    "jobs_of_thread",
    "leave_voted_request",
    "running_job",
    "track_job",
]

EXECUTOR_SUBMIT: Final = Patch(
    PYTHON,
    "concurrent.futures",
    "ThreadPoolExecutor.submit",
    When.TRANSACTION,
    "Marks the jobs that a transaction submits, so that their writes can be refused.",
)
FUTURE_CALLBACK: Final = Patch(
    PYTHON,
    "concurrent.futures",
    "Future.add_done_callback",
    When.TRANSACTION,
    "Does the same for their callbacks.",
)

_REMEDY: Final = "submit it in `with coordlib.independent():`, or mark the whole pool with coordlib.independent(pool)"

independent_executors: Final[WeakSet[Executor]] = WeakSet()  # the pools that `coordlib.independent` has marked
_watched: Final[WeakSet[Future[Any]]] = WeakSet()  # futures of a transaction's jobs, whose callbacks are guarded too


class _Jobs(Protocol):
    """The jobs of one transaction. `api.context.jobs.SubmittedJobs` implements this protocol."""

    def add(self, future: Future[Any]) -> None:
        """Remember a job until it finishes, so that the transaction can tell whether any is still running."""

    def wait_for_commit(self) -> bool:
        """Wait for the outcome until shortly after the deadline, and return True if the transaction has committed."""


class Submitter(Protocol):
    """The transaction that has submitted a job. `api.context.scope.Scope` implements this protocol."""

    @property
    def jobs(self) -> _Jobs:
        """The jobs that the transaction has submitted."""

    @property
    def is_open(self) -> bool:
        """True while work can still be added, which is until just before the commit or the rollback."""

    @property
    def is_inherited(self) -> bool:
        """True if this process is a forked child and the transaction belongs to its parent."""

    @property
    def written_databases(self) -> dict[object, object]:
        """The engines and aliases through which an ORM may have written, each with its address if that is known."""

    def has_committed_writes(self, database: Any) -> bool:
        """Return True if the application has provisionally committed a write to the database with this name."""

    def refuse(self, reason: RefusalReason, why: str) -> Exception:
        """Log that an operation is refused, prevent the commit if it is not too late, and return the error to raise."""


class PoolJob:
    """
    A function that a transaction has submitted to a thread pool.

    Attributes:
        is_after_vote: True for the subclass in `contrib.web.after_vote`, which stands for the code of a request that
            runs after its vote. That code never waits for the outcome: it may always read, and never write.
        has_begun: Whether the job's rules apply yet. Only that subclass is put in a context in advance.
    """

    is_after_vote: ClassVar[bool] = False

    def __init__(self, submitter: Submitter, *, has_begun: bool = True) -> None:
        self.submitter = submitter
        self.has_begun = has_begun
        self.has_finished = False

    def run(self, function: Callable[..., object], /, *arguments: object, **options: object) -> object:
        """Call `function`, during which `running_job` returns this job."""
        token = current_job.set(self)
        try:
            return function(*arguments, **options)
        finally:
            current_job.reset(token)
            self.has_finished = True

    def check(self, action: str, *, may_write: bool = True) -> None:
        """
        Raise an error unless the transaction has committed. If its commit has begun, wait for the outcome first.

        Args:
            action: A description of what the job is about to do, for the error message.
            may_write: False if the action changes nothing by itself. It could still miss the transaction's writes.
        """
        if self.submitter.is_open:
            error = self.refuse(action)
            # Another thread may have begun the commit just before the refusal was recorded. The transaction may then
            # still commit, so in that case wait for the outcome below instead of raising.
            if self.submitter.is_open:
                raise error
        if not self.submitter.jobs.wait_for_commit():
            raise self.submitter.refuse(
                "wrong-context",
                f"{action} comes from a job in a thread pool, and the transaction that submitted that job has not "
                f"committed. If the job also serves other requests, or must run regardless, {_REMEDY}",
            )

    def refuse(self, action: str) -> Exception:
        """Make the transaction fail because this job has attempted `action`, and return the error to raise."""
        return self.submitter.refuse(
            "wrong-context",
            f"{action} was handed to a thread pool, where it is outside the transaction. To include it, use "
            "asyncio.to_thread(f) or pool.submit(contextvars.copy_context().run, f). To run it after the commit, use "
            f"cluster.on_commit(). Otherwise, {_REMEDY}",
        )


current_job: Final[ContextVar[PoolJob | None]] = ContextVar("coordlib_job", default=None)
"""
The job that the calling code runs in.

None reliably means that there is no job. Any other value may be out of date, so use `running_job` to get the job.
"""


def running_job() -> PoolJob | None:
    """Return the job that the caller belongs to, if any. It only matters if the caller has no transaction."""
    job = current_job.get()
    # A finished job can still be set, because asgiref copies a job's variables back to the thread that submitted it.
    # A forked child also inherits the variable, although the transaction belongs to its parent.
    if job is not None and (job.has_finished or job.submitter.is_inherited):
        current_job.set(None)
        return None
    return job if job is not None and job.has_begun else None


def leave_voted_request() -> None:
    """Stop treating the caller as a part of a request that has voted, because it now does other work."""
    job = current_job.get()
    if job is not None and job.is_after_vote and not job.submitter.is_open:
        current_job.set(None)


class ThreadJob:
    """
    A function that a transaction has passed to another thread, with or without its context.

    It is found through its thread, because the library that runs it has already chosen its context.
    """

    def __init__(self, owner: _Jobs) -> None:
        self.owner = owner
        self.has_finished = False
        self._submitting_jobs = jobs_of_thread()

    def run(self, function: Function, /, *arguments: object, **options: object) -> object:
        """Call `function`. The job counts as finished before any other thread can see its result."""
        enclosing_jobs = jobs_of_thread()  # asgiref runs jobs on a thread that is waiting in `async_to_sync`
        unfinished = [job for job in (*enclosing_jobs, *self._submitting_jobs) if not job.has_finished]
        self._submitting_jobs = ()  # or a job that submits its successor would keep all its predecessors alive
        _thread.jobs = (self, *unfinished)
        try:
            return function(*arguments, **options)
        finally:
            _thread.jobs = enclosing_jobs
            self.has_finished = True


class _ThreadState(threading.local):
    jobs: tuple[ThreadJob, ...] = ()


_thread: Final = _ThreadState()


def jobs_of_thread() -> tuple[ThreadJob, ...]:
    """Return the job that the current thread is running, and the jobs on whose behalf that one runs."""
    return _thread.jobs


def track_job(submitter: Submitter | None, function: Function) -> Function:
    """Return a function that calls `function` as a `ThreadJob` of `submitter`, if that is an open transaction."""
    if submitter is None or not submitter.is_open:
        return function
    return partial(ThreadJob(submitter.jobs).run, function)


def guard_thread_pools(find_transaction: Callable[[], Submitter | None]) -> None:
    """Run the functions and callbacks that a transaction gives to a thread pool as `PoolJob`s."""

    def find_submitter() -> Submitter | None:
        transaction = find_transaction()
        if transaction is not None:
            return transaction
        outer_job = running_job()  # a job may submit further jobs on behalf of its transaction
        return None if outer_job is None else outer_job.submitter

    def wrap_submit(submit: Function) -> Function:
        def submit_job(pool: Executor, function: Function, /, *arguments: Any, **options: Any) -> Any:
            submitter = find_submitter()
            if submitter is None:
                return submit(pool, function, *arguments, **options)
            tracked = track_job(submitter, function)
            if pool in independent_executors:
                return submit(pool, tracked, *arguments, **options)
            outer_job = running_job()
            if outer_job is not None and outer_job.is_after_vote and outer_job.submitter is submitter:
                return submit(pool, partial(outer_job.run, function), *arguments, **options)
            if _has_own_context(function):
                # The function runs in the context that the application chose, which can include the transaction.
                future = submit(pool, tracked, *arguments, **options)
            else:
                future = submit(pool, partial(PoolJob(submitter).run, tracked), *arguments, **options)
                submitter.jobs.add(future)
            _watched.add(future)
            return future

        return submit_job

    def wrap_add_callback(add: Function) -> Function:
        def add_done_callback(future: Future[Any], /, fn: Function, *arguments: Any, **options: Any) -> Any:
            submitter = find_submitter() if future in _watched else None
            if submitter is not None:
                fn = partial(PoolJob(submitter).run, fn)
            return add(future, fn, *arguments, **options)

        return add_done_callback

    EXECUTOR_SUBMIT.install(wrap_submit)
    FUTURE_CALLBACK.install(wrap_add_callback)


def _has_own_context(function: object) -> bool:
    """Return True if `function` is a context's `run` method, as from `asyncio.to_thread`, or a partial of one."""
    # `coordlib.testing.effects` also patches the pool, and may have put a wrapper around the function.
    function = getattr(function, "__wrapped__", function)
    method = function.func if isinstance(function, partial) else function
    return isinstance(getattr(method, "__self__", None), Context)
