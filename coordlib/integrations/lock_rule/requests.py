"""
Noticing that a thread has finished one web request or Celery task, and begins another.

A lock from `acquire()` can outlive its request, because it is handed to another thread or left to expire. It must not
count as a lock around the thread's next request. Neither signal shows that alone: a job may use a test client under its
lock, and a middleware may take one before the request begins. With ASGI, each request has its own task anyway.
"""

from __future__ import annotations

import sys
from typing import Any, Final
from weakref import WeakSet

from coordlib.api.locks.holds import Hold, context_holds

__all__ = ["watch_celery", "watch_django", "watch_flask"]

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


def _note_end(*_: object, **__: object) -> None:
    _open_at_an_end.update(context_holds())


def _note_start(*_: object, **__: object) -> None:
    for hold in context_holds():
        hold.has_outlived_request = hold in _open_at_an_end and not hold.is_block


def _note_task_start(task: Any, **_: object) -> None:
    if not task.request.is_eager:  # an eager task is only a part of its caller's work
        _note_start()
