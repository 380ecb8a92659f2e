"""
Keeping the jobs that a transaction gives to a thread pool from writing outside that transaction unnoticed.

`ThreadPoolExecutor.submit` and `loop.run_in_executor` do not pass the context on, so their jobs are outside the
transaction, and an abort would not undo their writes. We cannot simply add a job to the transaction, because we do not
know whether the application will wait for it. Instead, we patch the pool so that each such job runs as a `PoolJob`,
which remembers its transaction. Code that is about to write calls `running_job`, and checks the job that it returns.

Invariant: a job writes only after the transaction that submitted it has committed. An earlier attempt is refused, and
aborts the transaction. If it is too late to abort, the job waits for the outcome.
"""

from __future__ import annotations

from collections.abc import Callable
from contextvars import Context, ContextVar
from functools import partial
from typing import TYPE_CHECKING, Any, Final, Protocol
from weakref import WeakSet

from coordlib.errors import RefusalReason
from coordlib.patches.patch import PYTHON, Function, Patch, When

if TYPE_CHECKING:
    from concurrent.futures import Executor, Future

__all__ = ["PoolJob", "Submitter", "current_job", "guard_thread_pools", "independent_executors", "running_job"]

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
_watched: Final[WeakSet[Future[Any]]] = WeakSet()  # the futures whose callbacks also run as a `PoolJob`


class Submitter(Protocol):
    """The transaction that has submitted a job. `api.context.scope.Scope` implements and documents these members."""

    @property
    def is_open(self) -> bool: ...

    @property
    def is_inherited(self) -> bool: ...

    @property
    def written_databases(self) -> dict[object, object]: ...

    def refuse(self, reason: RefusalReason, why: str) -> Exception: ...

    def add_job(self, future: Future[Any]) -> None: ...

    def wait_for_commit(self) -> bool: ...


class PoolJob:
    """A function that a transaction has submitted to a thread pool."""

    def __init__(self, submitter: Submitter) -> None:
        self.submitter = submitter
        self.has_finished = False

    def run(self, function: Callable[..., object], /, *arguments: object, **options: object) -> object:
        """Call `function`, during which `running_job` returns this job."""
        token = current_job.set(self)
        try:
            return function(*arguments, **options)
        finally:
            current_job.reset(token)
            self.has_finished = True

    def check(self, action: str) -> None:
        """Refuse `action` unless the transaction has committed. If it is being decided, wait for that first."""
        if self.submitter.is_open:
            error = self.refuse(action)
            # Check again, because the commit may have begun in the meantime without noticing the refusal.
            if self.submitter.is_open:
                raise error
        if not self.submitter.wait_for_commit():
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
"""The job that the caller belongs to. It may be stale, so use `running_job` except to test for None."""


def running_job() -> PoolJob | None:
    """Return the job that the caller belongs to, if any. It only matters if the caller has no transaction."""
    job = current_job.get()
    # A finished job can still be set, because asgiref copies a job's variables back to the thread that submitted it.
    if job is not None and (job.has_finished or job.submitter.is_inherited):
        current_job.set(None)
        return None
    return job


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
            if submitter is None or pool in independent_executors:
                return submit(pool, function, *arguments, **options)
            if _has_own_context(function):
                future = submit(pool, function, *arguments, **options)
            else:
                future = submit(pool, partial(PoolJob(submitter).run, function), *arguments, **options)
                submitter.add_job(future)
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
    function = getattr(function, "__wrapped__", function)  # the check for side effects may have wrapped it
    method = function.func if isinstance(function, partial) else function
    return isinstance(getattr(method, "__self__", None), Context)
