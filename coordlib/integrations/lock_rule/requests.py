"""
Noticing that a thread has finished one web request or queued task, and begins another.

A lock from `acquire()` can outlive its request, because it is handed to another thread or left to expire. It must not
count as a lock around the thread's next request. With ASGI, that cannot happen, because each request has its own task.

Django, Flask and Celery signal the start and the end of a request, and we need both. The end alone is not enough,
because a job may use a test client under its lock. Nor is the start, because a middleware may take a lock before it.
"""

from __future__ import annotations

import sys
from typing import Any, Final
from weakref import WeakSet

from coordlib.api.locks.holds import Hold, context_holds
from coordlib.patches import Function, Library, PatchSet, When

__all__ = ["DRAMATIQ", "HUEY", "watch_celery", "watch_django", "watch_flask"]

DRAMATIQ: Final = PatchSet(Library("Dramatiq", "1.17 to 2.2"), When.LOCKS)
HUEY: Final = PatchSet(Library("huey", "2.5 to 3.6"), When.LOCKS)
_REASON: Final = "Notices that a worker moves on to its next task."

_open_at_an_end: Final[WeakSet[Hold]] = WeakSet()


def watch_django() -> None:
    signals = sys.modules["django.core.signals"]
    signals.request_finished.connect(_note_end)
    signals.request_started.connect(_note_start)


def watch_flask() -> None:
    signals = sys.modules["flask.signals"]
    signals.request_tearing_down.connect(_note_end)
    signals.request_started.connect(_note_start)


def watch_celery() -> None:
    signals = sys.modules["celery.signals"]
    signals.task_postrun.connect(_note_end)
    signals.task_prerun.connect(_note_task_start)


@DRAMATIQ.wrapper("dramatiq", "Broker.emit_before", reason=_REASON, is_essential=False)
def _wrap_emit(emit: Function) -> Function:
    def note_and_emit(broker: object, /, signal: str, *arguments: Any, **options: Any) -> Any:
        if signal == "process_message":
            _note_next_task()
        return emit(broker, signal, *arguments, **options)

    return note_and_emit


@HUEY.wrapper("huey.consumer", "Worker.loop", reason=_REASON, is_essential=False)
def _wrap_loop(run_next_task: Function) -> Function:
    def note_and_run(*arguments: Any, **options: Any) -> Any:
        _note_next_task()
        return run_next_task(*arguments, **options)

    return note_and_run


def _note_next_task() -> None:
    _note_end()
    _note_start()


def _note_end(*_: object, **__: object) -> None:
    _open_at_an_end.update(context_holds())


def _note_start(*_: object, **__: object) -> None:
    for hold in context_holds():
        hold.has_outlived_request = hold in _open_at_an_end and not hold.is_block


def _note_task_start(task: Any, **_: object) -> None:
    if not task.request.is_eager:  # an eager task is only a part of its caller's work
        _note_start()
