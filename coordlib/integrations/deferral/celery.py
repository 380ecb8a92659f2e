"""
Holding back Celery's tasks until the transaction that sends them commits. `queues` says in which transactions.

Such a task is deferred: it is published after the commit, and dropped after an abort. Sending a task passes through
`Task.apply_async`, `Celery.send_task` and kombu's `Producer.publish`. We only defer the last step, in which kombu
publishes the task and its `task-sent` event. Celery still routes the task and sends its signals at once, so that their
receivers can add details of the current request, such as its trace, to the headers. Further patches defer revocations
and chords, and refuse to wait for the result of a deferred task, which cannot arrive before the commit.

An abort cannot undo what an override of `apply_async` has done before the last step. Most overrides only add headers,
so they just cause a warning. The *unique tasks* of celery-once and celery-singleton take a lock there, so we refuse
them before they do. Releasing the lock after an abort would be too late, because other requests may already have
dropped their tasks as duplicates. Deferring the whole call would hide a duplicate from the sender, and give it the id
of a task that never runs.

Each `_wrap_*` function receives a method of Celery or kombu, and returns its replacement. A `scope` is the caller's
transaction, and `scope.refuse` prevents its commit and returns the error to raise. Code in an `IndependentBlock` runs
as if there were no transaction, so whatever it sends is published at once.
"""

from __future__ import annotations

from collections.abc import Iterator
from contextvars import ContextVar
from copy import deepcopy
from functools import partial
from inspect import isfunction
from typing import Any, Final, NamedTuple

from celery import Celery, Task, exceptions
from celery.result import AsyncResult, ResultSet
from kombu.connection import Connection
from kombu.serialization import registry

from coordlib.api.context.independence import IndependentBlock
from coordlib.api.on_commit.deferral import check_not_deferred, defer, is_deferring
from coordlib.errors import UsageError
from coordlib.integrations.deferral.celery_replacement import CELERY
from coordlib.integrations.deferral.queues import (
    check_poll,
    is_in_eager_task,
    refuse_waits_for,
    running_eagerly,
    scope_deferring,
    setting,
    should_defer,
    warn_of_early_step,
)
from coordlib.patches import Function, PatchSet, When

__all__ = ["DEFERRAL"]

_NAME: Final = "celery"
DEFERRAL: Final = PatchSet(CELERY, When.DEFERRAL)


class _ResultTimeout(UsageError, exceptions.TimeoutError):  # type: ignore[misc]
    """
    The error for waiting with a timeout for a deferred task.

    It is also Celery's own timeout error, because views often wait briefly, catch that, and let the client poll.
    """


class _OutgoingTask(NamedTuple):
    """The arguments of a call of `Celery.send_task`."""

    app: Celery
    name: str
    options: dict[str, Any]


_sending: Final[ContextVar[_OutgoingTask | None]] = ContextVar("coordlib_celery_task", default=None)
"""The task that is being sent, if it has to wait for the commit."""

_UNIQUE_TASK_MODULES: Final = ("celery_once.tasks", "celery_singleton.singleton")
_REVOCATIONS: Final = ("revoke", "revoke_by_stamped_headers", "terminate")
# The keys under which a task's options or a signature may hold the ids of further tasks.
_SIGNATURE_KEYS: Final = ("options", "chain", "chord", "link", "link_error", "tasks", "header", "body")
_NO_REPLY: Final = (
    "a task is only revoked after the commit, so the workers cannot reply before that. Do not wait for them, or revoke "
    "it in `with coordlib.independent():` to do so at once"
)
_EAGER_REASON: Final = "Notes the ids of eager tasks, so that waiting for them is refused too."


# This comes before the next patch, which must find `Task.apply_async` in its final form.
@DEFERRAL.wrapper("celery.app.task", "Task.apply_async", reason=_EAGER_REASON, is_essential=False)
@DEFERRAL.wrapper(
    "celery.canvas",
    "_chain.apply_async",
    "group.apply_async",
    "_chord.apply_async",
    reason=_EAGER_REASON,
    is_essential=False,
)
def _wrap_eager_apply(apply: Function) -> Function:
    def apply_async(work: Any, /, *arguments: Any, **options: Any) -> Any:
        if not is_deferring() or not should_defer(_NAME, work.app) or not work.app.conf.task_always_eager:
            return apply(work, *arguments, **options)
        # Celery itself waits for the steps of an eager chain or chord, so record the ids only afterwards.
        with running_eagerly():
            result = apply(work, *arguments, **options)
        # With a real queue, Celery does not wait for an ignored result, so there would be nothing to refuse.
        is_ignored = isinstance(work, Task) and options.get("ignore_result", work.ignore_result)
        if not is_ignored:
            refuse_waits_for(_result_ids(result))
        return result

    return apply_async


def _result_ids(result: object) -> Iterator[str]:
    """Yield the ids of the tasks that `result` stands for, including the earlier ones of a chain."""
    if isinstance(result, ResultSet):
        for member in result.results:
            yield from _result_ids(member)
    elif isinstance(result, AsyncResult):
        yield result.id
        yield from _result_ids(result.parent)


@DEFERRAL.wrapper(
    "celery.app.task",
    "Task.apply_async",
    reason="Refuses a unique task before it takes its lock, and sends a retry at once, in subclasses that override it.",
    in_subclasses=True,
)
def _wrap_apply_async(apply: Function) -> Function:
    if apply == Task.apply_async or not isfunction(apply):
        # Only overrides need this patch. This is Celery's own method, perhaps wrapped by a tracing library, or a mock.
        return apply
    takes_lock = apply.__module__ in _UNIQUE_TASK_MODULES

    def apply_async(task: Any, /, *arguments: Any, **options: Any) -> Any:
        scope = scope_deferring(_NAME)
        if scope is None:
            return apply(task, *arguments, **options)
        if _is_retry(task, options):
            # Leave the transaction before the override runs. Otherwise the override might pass the retry to Django's
            # `on_commit`, and the abort would drop it.
            with IndependentBlock():
                return apply(task, *arguments, **options)
        if takes_lock and should_defer(_NAME, task.app) and not is_in_eager_task():
            raise scope.refuse(
                "needs-commit",
                f"the unique task {task.name} cannot be queued in a transaction, because an abort would drop the task "
                "but leave its lock, which blocks later calls. Queue it from cluster.on_commit(), or in "
                "`with coordlib.independent():` to send it at once",
            )
        return apply(task, *arguments, **options)

    return apply_async


def _is_retry(task: Any, options: dict[str, Any]) -> bool:
    """
    Return True if `task` is running in a worker, and `Task.retry` is sending its next attempt with these `options`.

    That attempt must not be deferred. `retry` then raises an exception, which would abort the transaction and drop it.
    """
    if not options.get("retries"):
        return False  # a task has no `request` while another thread is still binding it, on its first use
    request = task.request
    if request.called_directly or request.is_eager:
        return False
    return bool(options.get("retries") == request.retries + 1)


@DEFERRAL.wrapper("celery", "Celery.send_task", reason="Notes which task is being sent, and sends a retry at once.")
def _wrap_send_task(send: Function) -> Function:
    def send_task(app: Celery, /, name: str, *arguments: Any, **options: Any) -> Any:
        task = options.get("task_type")  # None if the application sends the task by its name
        if scope_deferring(_NAME) is not None and task is not None:
            if _is_retry(task, options):
                with IndependentBlock():
                    return send(app, name, *arguments, **options)
            if should_defer(_NAME, app):
                _warn_of_overrides(task)
        deferred_task = _OutgoingTask(app, name, options) if should_defer(_NAME, app) else None
        with setting(_sending, deferred_task):
            return send(app, name, *arguments, **options)

    return send_task


def _warn_of_overrides(task: Any) -> None:
    """Warn if the class of `task` overrides a method that sends it, because an abort cannot undo what that does."""
    for name in ("apply_async", "delay"):
        owner = next(cls for cls in type(task).__mro__ if name in vars(cls))
        if owner is not Task:
            warn_of_early_step(owner, name, task.name)


@DEFERRAL.wrapper("kombu", "Producer.publish", reason="Defers that task and its `task-sent` event.")
def _wrap_publish(publish: Function) -> Function:
    def publish_or_defer(producer: Any, /, body: object, *arguments: Any, **options: Any) -> Any:
        task = _sending.get()
        if task is None or not is_deferring():
            return publish(producer, body, *arguments, **options)
        # Serialise the body and copy the headers now, because the sender may change them before the commit. kombu
        # takes a body that has a content type to be serialised already.
        if not options.get("content_type"):
            serializer = options.get("serializer") or producer.serializer
            options["content_type"], options["content_encoding"], body = registry.dumps(body, serializer)
        options["headers"] = deepcopy(options.get("headers"))
        # Keep only the connection's settings. By the time of the commit, it will be closed or have another user.
        broker = producer.connection.info()

        def publish_now() -> None:
            if _is_default_broker(task.app, broker):
                with task.app.producer_or_acquire() as pooled:
                    publish(pooled, body, *arguments, **options)
            else:
                with Connection(**broker) as connection:
                    publish(task.app.amqp.Producer(connection, auto_declare=False), body, *arguments, **options)

        # Record the ids, so that waiting for their results can be refused. A `task-sent` event has no correlation id.
        task_id = options.get("correlation_id")
        ids = [task_id, *_task_ids(task.options)] if task_id else []
        defer(task.name, publish_now, ids, library=_NAME)
        return None

    return publish_or_defer


def _is_default_broker(app: Celery, broker: dict[str, Any]) -> bool:
    """Return True if the connection settings `broker` are those of the application's own pool."""

    # Publishing adds the retry policy to the options of a connection, so add it to both before comparing them.
    def with_policy(info: dict[str, Any]) -> dict[str, Any]:
        return {**info, "transport_options": {**info["transport_options"], **app.conf.task_publish_retry_policy}}

    return with_policy(broker) == with_policy(app.producer_pool.connections.connection.info())


def _task_ids(part: object) -> Iterator[str]:
    """Yield the ids in a task's options or in a signature, including those of the tasks that are to follow it."""
    if isinstance(part, list | tuple):
        for item in part:
            yield from _task_ids(item)
    elif isinstance(part, dict):
        if part.get("task_id"):
            yield part["task_id"]
        if part.get("subtask_type"):  # a chain, group or chord keeps its members among its arguments
            yield from _task_ids(part.get("kwargs"))
        for key in _SIGNATURE_KEYS:
            yield from _task_ids(part.get(key))


@DEFERRAL.wrapper("celery.app.control", "Control.broadcast", reason="Defers revocations.")
def _wrap_broadcast(broadcast: Function) -> Function:
    def broadcast_or_defer(control: Any, /, command: str, arguments: object = None, *rest: Any, **options: Any) -> Any:
        scope = scope_deferring(_NAME)
        if scope is None or command not in _REVOCATIONS or not should_defer(_NAME, control.app):
            return broadcast(control, command, arguments, *rest, **options)
        if options.get("reply"):
            raise scope.refuse("needs-commit", _NO_REPLY)
        defer(
            "celery.revoke", partial(broadcast, control, command, deepcopy(arguments), *rest, **options), library=_NAME
        )
        return None

    return broadcast_or_defer


@DEFERRAL.wrapper("celery.result", "EagerResult.revoke", reason="Refuses to wait for a revocation.", is_essential=False)
def _wrap_eager_revoke(revoke: Function) -> Function:
    def check_and_revoke(result: Any, /, *arguments: Any, **options: Any) -> Any:
        scope = scope_deferring(_NAME)
        if scope is not None and options.get("wait") and result.id in scope.hooks.task_ids:
            raise scope.refuse("needs-commit", _NO_REPLY)
        return revoke(result, *arguments, **options)

    return check_and_revoke


@DEFERRAL.wrapper(
    "celery.backends.base",
    "Backend.apply_chord",
    "Backend.set_chord_size",
    reason="Defers the record of a chord, in the subclass for Redis.",
    is_essential=False,
    in_subclasses=True,
)
def _wrap_chord(record: Function) -> Function:
    def record_or_defer(backend: Any, /, *arguments: Any, **options: Any) -> None:
        if should_defer(_NAME, backend.app):
            defer("celery.chord", partial(record, backend, *arguments, **options), library=_NAME)
        else:
            record(backend, *arguments, **options)

    # Only the Redis backend is patched. Compare its module's name, because it cannot be imported without redis-py.
    if record.__module__ == "celery.backends.redis":
        return record_or_defer
    return record


@DEFERRAL.wrapper(
    "celery.result", "AsyncResult.get", "ResultSet.iter_native", reason="Refuses to wait for a deferred task."
)
@DEFERRAL.wrapper(
    "celery.result",
    "AsyncResult.wait",
    "EagerResult.get",
    "EagerResult.wait",
    reason="Refuses to wait for a deferred task.",
    is_essential=False,
)
def _wrap_wait(wait: Function) -> Function:
    def check_and_wait(result: Any, /, *arguments: Any, **options: Any) -> Any:
        # If a task's result is ignored, Celery returns at once instead of waiting, so there is nothing to refuse.
        if is_deferring() and (isinstance(result, ResultSet) or not result.ignored):
            timeout = arguments[0] if arguments else options.get("timeout")
            _check_result(result, has_timeout=bool(timeout))
        return wait(result, *arguments, **options)

    return check_and_wait


def _check_result(result: Any, *, has_timeout: bool) -> None:
    """Raise an error if `result`, or any member of a set of results, belongs to a deferred task."""
    if isinstance(result, ResultSet):
        for member in result.results:
            _check_result(member, has_timeout=has_timeout)
    else:
        # The caller may catch `_ResultTimeout` and wait again in a loop. `check_poll` comes first so that it can end
        # such a loop at the transaction's deadline.
        check_poll(result.id)
        check_not_deferred(result.id, _ResultTimeout if has_timeout else None)


@DEFERRAL.wrapper(
    "celery.result",
    "AsyncResult._get_task_meta",
    reason="Ends a loop that polls for a deferred task, at the transaction's deadline.",
)
def _wrap_poll(poll: Function) -> Function:
    def check_and_poll(result: Any, /, *arguments: Any, **options: Any) -> Any:
        check_poll(result.id)
        return poll(result, *arguments, **options)

    return check_and_poll
