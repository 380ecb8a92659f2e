"""
Holding back RQ's jobs until the transaction that queues them commits. `queues` says in which transactions.

A job is a record in Redis, which the application may still read and change after queueing it. Until the commit, the job
is *held*: a copy in memory stands in for that record, so that an abort leaves nothing behind.

After `_HeldJob` and its helpers, the module has three groups of patches:

1. Those that hold a new job instead of writing it to Redis.
2. Those that refuse to *withdraw* (cancel, delete or remove) a job that is in Redis, because an abort cannot undo that.
3. Those that redirect the methods of a held job to its copy.

Each `_wrap_*` function receives one of RQ's methods, and returns its replacement. A `Scope` is coordlib's state of the
caller's transaction. `Scope.refuse` prevents the commit, and returns the error to raise. `should_defer` is true in such
a transaction, unless the application has exempted the queue, or its whole class, with `coordlib.independent`.

A withdrawal is not deferred, because the job would stay visible, and "cancel it, then schedule one if there is none"
would commit with no job at all.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable
from copy import copy
from datetime import datetime
from functools import partial
from typing import Any, Final
from weakref import WeakKeyDictionary

from rq import exceptions
from rq.job import Job, JobStatus
from rq.queue import EnqueueData, Queue
from rq.utils import now

from coordlib.api.context.scope import Scope
from coordlib.api.on_commit.deferral import check_not_deferred, defer, is_deferring
from coordlib.integrations.deferral.queues import (
    check_poll,
    is_in_eager_task,
    refuse_waits_for,
    running_eagerly,
    scope_deferring,
    should_defer,
)
from coordlib.patches import Function, Library, PatchSet, PrivateName, When
from coordlib.system import fork

__all__ = ["DEFERRAL"]

_NAME: Final = "rq"
DEFERRAL: Final = PatchSet(Library("RQ", "2.0 to 3.1"), When.DEFERRAL)
COMMIT_MODE: Final = PrivateName(
    Library("django-rq", "4.2 to 4.3"),
    "django_rq.queues",
    "DjangoRQ._commit_mode",
    "Shows whether a job waits for the application's own `atomic()` block.",
)


class _HeldJob:
    """
    A job that is waiting for the commit, with the copy that stands in for its record in Redis.

    Every method but `publish` runs in place of the method of `Job` that has the same name, and receives the
    application's own object as `job`.

    Args:
        status: The status that the job reports while it is held.
        send: The function that writes the copy to Redis after the commit. `cancel` and `delete` replace it.
    """

    def __init__(self, job: Job, status: JobStatus, send: Callable[[Job], object]) -> None:
        self._saved = _snapshot(job)
        self._status = status
        self._send = send

    def publish(self) -> None:
        """Write the job to Redis, as the application has last saved it. This is called after the commit."""
        self._send(self._saved)

    def get_status(self, job: Job, refresh: bool = True) -> JobStatus:
        return self._status

    def get_meta(self, job: Job, refresh: bool = True) -> dict[str, Any]:
        if refresh:
            job.meta = _snapshot(self._saved).meta
        return job.meta

    def refresh(self, job: Job) -> None:
        vars(job).update(vars(_snapshot(self._saved)))

    def latest_result(self, job: Job, timeout: int = 0) -> None:
        # A held job has no result. With a timeout, RQ would wait for one, which cannot arrive before the commit.
        if timeout:
            check_not_deferred(job.id)  # raises for a held job

    def save(self, job: Job, *_: object, **__: object) -> None:
        self._saved = _snapshot(job)

    def save_meta(self, job: Job) -> None:
        self._saved.meta = _snapshot(job).meta

    def cancel(self, job: Job, pipeline: object = None, *arguments: Any, **options: Any) -> None:
        def save_as_cancelled(saved: Job) -> None:
            saved.save()
            saved.cancel(None, *arguments, **options)

        self._status = JobStatus.CANCELED
        self._send = save_as_cancelled

    def delete(self, job: Job, *_: object, **__: object) -> None:
        # `publish` is still called after the commit, so leave it nothing to do.
        self._send = lambda saved: None
        _held_jobs().pop(job.id, None)


_jobs_by_scope: Final[WeakKeyDictionary[Scope, dict[str, _HeldJob]]] = WeakKeyDictionary()


def _held_jobs() -> dict[str, _HeldJob]:
    """Return the jobs that the current transaction is holding, by id."""
    scope = scope_deferring(_NAME)
    if scope is None:
        return {}
    return _jobs_by_scope.setdefault(scope, {})


def _snapshot(job: Job) -> Job:
    """Return a copy of `job` whose arguments and metadata have been serialised."""
    saved = copy(job)
    # RQ computes the id and the serialised arguments on first use, so make it do that now.
    saved.id = job.id
    saved.data = job.data
    saved.meta = job.serializer.loads(job.serializer.dumps(job.meta))
    return saved


def _hold(job: Job, status: JobStatus, send: Callable[[Job], object], *, is_unique: bool) -> Job:
    """
    Hold `job`, and call `send` with its copy after the commit. Until then, the job reports `status`.

    `is_unique` is RQ's option `unique`. We check for a duplicate now, while the sender can still get the error.
    """
    if is_unique and (job.id in _held_jobs() or job.exists(job.id, job.connection)):
        raise exceptions.DuplicateJobError(f"Job with ID '{job.id}' already exists")
    held = _HeldJob(job, status, send)
    defer(str(job.func_name), held.publish, ids=[job.id], library=_NAME)
    _held_jobs()[job.id] = held
    return job


def _check_no_pipeline(pipeline: object) -> None:
    """Raise an error if a job that has to be held is being queued through a Redis pipeline."""
    if pipeline is None or is_in_eager_task():
        return
    scope = scope_deferring(_NAME)
    if scope is not None:
        raise scope.refuse(
            "needs-commit",
            "an RQ job in a Redis pipeline or a Group cannot wait for the commit, because the pipeline's other "
            "commands run at once. Use the queue's own enqueue() or enqueue_many() without a pipeline, or move this "
            "code to cluster.on_commit()",
        )


def _has_unmet_dependencies(job: Job) -> bool:
    if any(job_id in _held_jobs() for job_id in job._dependency_ids):
        return True
    return any(dependency.get_status(refresh=False) != JobStatus.FINISHED for dependency in job.fetch_dependencies())


# -- holding new jobs


@DEFERRAL.wrapper("rq.queue", "Queue.enqueue_job", reason="Defers jobs.")
def _wrap_enqueue(enqueue: Function) -> Function:
    def enqueue_job(queue: Queue, /, job: Job, pipeline: object = None, *arguments: Any, **options: Any) -> Any:
        if not should_defer(_NAME, queue):
            return enqueue(queue, job, pipeline, *arguments, **options)
        _check_no_pipeline(pipeline)
        if not queue.is_async:  # the job is eager, so there is nothing to hold
            with running_eagerly():
                job = enqueue(queue, job, pipeline, *arguments, **options)
            refuse_waits_for([job.id])
            return job
        job.origin = queue.name
        if _has_unmet_dependencies(job):
            status = JobStatus.DEFERRED  # in RQ, this means waiting for other jobs, not for the commit
        else:
            status = JobStatus.QUEUED
            job.enqueued_at = now()

        def send(saved: Job) -> None:
            enqueue(queue, saved, None, *arguments, **options)

        return _hold(job, status, send, is_unique=options.get("unique", False))

    return enqueue_job


@DEFERRAL.wrapper("rq.queue", "Queue.enqueue_many", reason="Defers jobs.")
def _wrap_enqueue_many(enqueue: Function) -> Function:
    def enqueue_many(
        queue: Queue, /, job_datas: Iterable[EnqueueData], pipeline: object = None, *arguments: Any, **options: Any
    ) -> Any:
        scope = scope_deferring(_NAME)
        if scope is None or not should_defer(_NAME, queue):
            return enqueue(queue, job_datas, pipeline, *arguments, **options)
        # `group_id` is the only further parameter that we know. It may be given by position or by name.
        group_id = arguments[0] if arguments else options.pop("group_id", None)
        if arguments[1:] or options:
            raise scope.refuse(
                "needs-commit", "coordlib cannot defer this new option of RQ's enqueue_many(): upgrade coordlib"
            )
        _check_no_pipeline(pipeline)
        # Serialise all jobs before queueing any, so that none is queued if one of them fails. As in RQ, the jobs
        # without dependencies come first.
        jobs = []
        for data in sorted(job_datas, key=lambda data: bool(data.depends_on)):
            fields = data._asdict()
            at_front = fields.pop("at_front")
            job = queue.create_job(**fields, group_id=group_id)
            jobs.append((_snapshot(job), at_front))
        # `Queue.enqueue_job` is patched above, so it holds each job.
        return [Queue.enqueue_job(queue, job, at_front=at_front) for job, at_front in jobs]

    return enqueue_many


@DEFERRAL.wrapper("rq.queue", "Queue.schedule_job", reason="Defers jobs.")
def _wrap_schedule(schedule: Function) -> Function:
    def schedule_job(
        queue: Queue, /, job: Job, datetime: datetime, pipeline: object = None, *arguments: Any, **options: Any
    ) -> Any:
        if not should_defer(_NAME, queue):
            return schedule(queue, job, datetime, pipeline, *arguments, **options)
        _check_no_pipeline(pipeline)

        def send(saved: Job) -> None:
            schedule(queue, saved, datetime, None, *arguments, **options)

        return _hold(job, JobStatus.SCHEDULED, send, is_unique=options.get("unique", False))

    return schedule_job


@DEFERRAL.wrapper("rq.registry", "BaseRegistry.requeue", reason="Defers jobs.")
def _wrap_requeue(requeue: Function) -> Function:
    def requeue_or_defer(registry: Any, /, job_or_id: Job | str, *arguments: Any, **options: Any) -> Any:
        # A registry knows only the name of its queue, so only an exemption of the whole class `Queue` can apply.
        if not should_defer(_NAME, Queue):
            return requeue(registry, job_or_id, *arguments, **options)
        job = job_or_id
        if not isinstance(job, Job):
            job = registry.job_class.fetch(job, connection=registry.connection, serializer=registry.serializer)
        if job not in registry:
            raise exceptions.InvalidJobOperation
        defer(str(job.func_name), partial(requeue, registry, job, *arguments, **options), ids=[job.id], library=_NAME)
        return job

    return requeue_or_defer


@DEFERRAL.wrapper(
    "rq.queue",
    "Queue.enqueue_call",
    "Queue.enqueue_job",
    "Queue.enqueue_at",
    reason="Keeps django-rq's subclass from postponing a job in its own way. Other classes keep their method.",
    in_subclasses=True,
)
def _wrap_postponing(enqueue: Function) -> Function:
    # Depending on its commit mode, django-rq postpones a job until the end of Django's atomic() block or of the
    # request, and returns None instead of the job. A coordlib transaction looks like an atomic() block, so in the first
    # mode the sender would always get None. In the second, the job could be sent before the outcome is known. So we
    # bypass both modes, and the patches above then hold the job.
    def enqueue_without_postponing(queue: Any, /, *arguments: Any, **options: Any) -> Any:
        if scope_deferring(_NAME) is None or _waits_for_atomic_block(queue):
            return enqueue(queue, *arguments, **options)
        if enqueue.__name__ != "enqueue_call":
            return queue.enqueue_now(enqueue.__name__, *arguments, **options)
        if hasattr(queue, "original_enqueue_call"):  # before django-rq 4.3, only `enqueue_call` postpones
            return queue.original_enqueue_call(*arguments, **options)
        return enqueue(queue, *arguments, **options)

    if enqueue.__module__ == "django_rq.queues":
        return enqueue_without_postponing
    return enqueue


def _waits_for_atomic_block(queue: Queue) -> bool:
    """
    Return True if django-rq is set to wait for `atomic()` blocks, and the application has opened such a block itself.

    django-rq would then postpone the job even without a coordlib transaction, so we let it do so.
    """
    with fork.importing:
        from django.db import connections

        from coordlib.databases.django.internals import Connection

    predates_commit_modes = "_autocommit" in vars(queue)  # only older versions of django-rq have this attribute
    if predates_commit_modes or COMMIT_MODE.read(queue) != "on_db_commit":
        return False
    connection = Connection.of(connections["default"])
    our_blocks = 0 if connection.owner is None else 1  # a transaction that owns the connection counts as one block
    return connection.atomic_depth > our_blocks


# -- withdrawing jobs


def _check_withdrawal(queue: object, job: Job | str, connection: Any, pipeline: object) -> None:
    """Refuse to cancel or remove an existing job in a transaction. `queue` is its queue, or `Queue` if unknown."""
    # RQ also calls these methods for its own housekeeping, which we must not refuse. Those calls either use a pipeline,
    # or remove the ids of jobs that no longer exist.
    if pipeline is not None:
        return
    scope = scope_deferring(_NAME)
    if scope is None or not should_defer(_NAME, queue):
        return
    job_id = job.id if isinstance(job, Job) else job
    if job_id in _held_jobs() or Job.exists(job_id, connection):
        raise scope.refuse(
            "needs-commit",
            f"the RQ job {job_id} cannot be cancelled or removed in a transaction, because an abort would not restore "
            "it. Move this code to cluster.on_commit(), or put it in `with coordlib.independent():` to run it at once",
        )


@DEFERRAL.wrapper("rq.queue", "Queue.remove", reason="Refuses the call, because an abort would lose the job.")
def _wrap_remove(remove: Function) -> Function:
    def check_and_remove(
        queue: Queue, /, job_or_id: Job | str, pipeline: object = None, *arguments: Any, **options: Any
    ) -> Any:
        _check_withdrawal(queue, job_or_id, queue.connection, pipeline)
        return remove(queue, job_or_id, pipeline, *arguments, **options)

    return check_and_remove


@DEFERRAL.wrapper("rq.registry", "BaseRegistry.remove", reason="Refuses the call, because an abort would lose the job.")
def _wrap_unregister(remove: Function) -> Function:
    def check_and_remove(
        registry: Any, /, job: Job | str, pipeline: object = None, *arguments: Any, **options: Any
    ) -> Any:
        _check_withdrawal(Queue, job, registry.connection, pipeline)
        return remove(registry, job, pipeline, *arguments, **options)

    return check_and_remove


# -- the methods of a held job


def _redirect_if_held(held_method: Function, rq_method: Function) -> Function:
    """Return a method of `Job` that calls `held_method` for a held job, and `rq_method` for any other."""

    def call(job: Job, /, *arguments: Any, **options: Any) -> Any:
        if is_deferring():
            check_poll(job.id)  # raises after the transaction's timeout, to end a loop that waits for a held job
            held = _held_jobs().get(job.id)
            if held is not None:
                return held_method(held, job, *arguments, **options)
        return rq_method(job, *arguments, **options)

    return call


def _redirect_if_held_else_refuse_wait(held_method: Function, rq_method: Function) -> Function:
    """Like `_redirect_if_held`, but also refuse to wait for a job that is eager or is being requeued."""

    def check_and_wait(job: Job, /, timeout: int = 0, *arguments: Any, **options: Any) -> Any:
        if timeout:
            check_not_deferred(job.id)
        return rq_method(job, timeout, *arguments, **options)

    return _redirect_if_held(held_method, check_and_wait)


def _redirect_if_held_else_check(held_method: Function, rq_method: Function) -> Function:
    """Like `_redirect_if_held`, but check that a job which is not held may be withdrawn."""

    def check_and_withdraw(job: Job, /, pipeline: object = None, *arguments: Any, **options: Any) -> Any:
        _check_withdrawal(Queue, job, job.connection, pipeline)
        return rq_method(job, pipeline, *arguments, **options)

    return _redirect_if_held(held_method, check_and_withdraw)


def _declare_job_methods(redirect: Function, held_methods: list[Function], *, reason: str) -> None:
    """
    For each of these methods of `_HeldJob`, declare a patch of the method of `Job` that has the same name.

    For example, `Job.save` is replaced with the result of `redirect(_HeldJob.save, Job.save)`.
    """
    for held_method in held_methods:
        declare = DEFERRAL.wrapper("rq.job", f"Job.{held_method.__name__}", reason=reason)
        declare(partial(redirect, held_method))


_declare_job_methods(
    _redirect_if_held,
    [_HeldJob.get_status, _HeldJob.get_meta, _HeldJob.refresh, _HeldJob.save, _HeldJob.save_meta],
    reason="Uses the copy in memory while the job waits for the commit.",
)
_declare_job_methods(
    _redirect_if_held_else_refuse_wait, [_HeldJob.latest_result], reason="Refuses to wait for a deferred job."
)
_declare_job_methods(
    _redirect_if_held_else_check,
    [_HeldJob.cancel, _HeldJob.delete],
    reason="Applies the change to a deferred job. Refuses it for a job that is already in Redis.",
)
