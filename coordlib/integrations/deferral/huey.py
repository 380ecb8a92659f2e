"""
Holding back huey's tasks until the transaction that sends them commits. `queues` says in which transactions.

Such a task is deferred: it is written to huey's storage after the commit, and dropped after an abort. huey still
serialises it when the application sends it. The storage sees nothing but bytes, so one patch notes which task is being
sent, and another defers the write.

Further patches defer the revoking and restoring of tasks. Others refuse to wait for the result of a deferred task,
because the task cannot start before the commit, and the commit cannot happen while the caller waits.

Each `_wrap_*` function receives one of huey's methods, and returns its replacement.
"""

from __future__ import annotations

from collections.abc import Iterator
from contextvars import ContextVar
from functools import partial
from typing import Any, Final

from huey.api import Huey, Result, ResultGroup, Task

from coordlib.api.on_commit.deferral import check_not_deferred, defer, is_deferring
from coordlib.integrations.deferral.queues import check_poll, refuse_waits_for, running_eagerly, setting, should_defer
from coordlib.patches import Function, Library, PatchSet, When

__all__ = ["DEFERRAL"]

_NAME: Final = "huey"
DEFERRAL: Final = PatchSet(Library("huey", "2.5 to 3.6"), When.DEFERRAL)

_sending: Final[ContextVar[Task | None]] = ContextVar("coordlib_huey_task", default=None)
"""The task that is being sent, if it has to wait for the commit."""


@DEFERRAL.wrapper("huey.api", "Huey.enqueue", "Huey.add_schedule", reason="Notes which task is being sent.")
def _wrap_send(send: Function) -> Function:
    def send_task(huey: Huey, /, task: Task, *arguments: Any, **options: Any) -> Any:
        deferred_task = task if should_defer(_NAME, huey) else None
        with setting(_sending, deferred_task):
            # For a group or a chord, huey calls this method again with each task.
            if not huey.immediate or not isinstance(deferred_task, Task):
                return send(huey, task, *arguments, **options)
            with running_eagerly():
                result = send(huey, task, *arguments, **options)
            refuse_waits_for(_task_ids(task))
            return result

    return send_task


@DEFERRAL.wrapper(
    "huey.storage",
    "BaseStorage.enqueue",
    "BaseStorage.add_to_schedule",
    reason="Defers that task, in every subclass.",
    in_subclasses=True,
)
def _wrap_store(store: Function) -> Function:
    def store_or_defer(*arguments: Any, **options: Any) -> Any:
        task = _sending.get()
        if task is None or not is_deferring():
            return store(*arguments, **options)
        defer(task.name, partial(store, *arguments, **options), list(_task_ids(task)), library=_NAME)
        return None

    return store_or_defer


def _task_ids(task: Task) -> Iterator[str]:
    """Yield the id of `task`, and those of the tasks that follow it, whose results also depend on the commit."""
    yield task.id
    chord = getattr(task, "chord_config", None)  # huey 2 has no chords
    chord_callback = None if chord is None else chord.callback
    for following in (task.on_complete, task.on_error, chord_callback):
        if following is not None:
            yield from _task_ids(following)


@DEFERRAL.wrapper("huey.api", "Huey.revoke", "Huey.revoke_all", reason="Defers the change until the commit.")
def _wrap_revoke(revoke: Function) -> Function:
    def revoke_or_defer(huey: Huey, /, *arguments: Any, **options: Any) -> None:
        # In immediate mode, huey runs a task as soon as it is sent, so a revocation has to apply at once too.
        if should_defer(_NAME, huey) and not huey.immediate:
            defer("huey.revoke", partial(revoke, huey, *arguments, **options), library=_NAME)
        else:
            revoke(huey, *arguments, **options)

    return revoke_or_defer


@DEFERRAL.wrapper("huey.api", "Huey.restore", "Huey.restore_all", reason="Defers the change until the commit.")
def _wrap_restore(restore: Function) -> Function:
    def restore_or_defer(huey: Huey, /, *arguments: Any, **options: Any) -> Any:
        if not should_defer(_NAME, huey) or huey.immediate:
            return restore(huey, *arguments, **options)
        defer("huey.restore", partial(restore, huey, *arguments, **options), library=_NAME)
        # huey's own method returns whether there was a revocation to remove, so work that out in advance. The argument
        # is passed by position, because `restore` and `restore_all` have different names for it.
        return huey.is_revoked(*arguments, *options.values())

    return restore_or_defer


@DEFERRAL.wrapper("huey.api", "Result.get_raw_result", reason="Refuses to wait for a deferred task.")
def _wrap_get(get: Function) -> Function:
    def get_raw_result(result: Result, /, blocking: bool = False, *arguments: Any, **options: Any) -> Any:
        if blocking:
            check_not_deferred(result.id)
        return get(result, blocking, *arguments, **options)

    return get_raw_result


@DEFERRAL.wrapper("huey.api", "ResultGroup.as_completed", reason="Refuses to wait for a deferred task.")
def _wrap_as_completed(iterate: Function) -> Function:
    def as_completed(results: ResultGroup, /, *arguments: Any, **options: Any) -> Any:
        for result in results:
            check_not_deferred(result.id)
        return iterate(results, *arguments, **options)

    return as_completed


@DEFERRAL.wrapper(
    "huey.api", "Result._get", reason="Ends a loop that polls for a deferred task, at the transaction's deadline."
)
def _wrap_poll(poll: Function) -> Function:
    def check_and_poll(result: Result, /, *arguments: Any, **options: Any) -> Any:
        check_poll(result.id)
        return poll(result, *arguments, **options)

    return check_and_poll
