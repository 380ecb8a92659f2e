"""
Noticing the end of a web request or a Celery task, after which its thread serves unrelated work.

A lock from `acquire()` can outlive the request, because it is handed to another thread or left to expire. It must not
count as a lock around the thread's next request. An ASGI server needs none of this, as each request has its own task.
"""

from __future__ import annotations

import sys
from typing import Any

from coordlib.api.locks.holds import context_holds

__all__ = ["watch_celery", "watch_django", "watch_flask"]


def watch_django() -> None:
    sys.modules["django.core.signals"].request_finished.connect(_end_request)


def watch_flask() -> None:
    sys.modules["flask.signals"].request_tearing_down.connect(_end_request)


def watch_celery() -> None:
    sys.modules["celery.signals"].task_postrun.connect(_end_task)


def _end_request(*_: object, **__: object) -> None:
    for hold in context_holds():
        hold.has_outlived_request = not hold.is_block


def _end_task(task: Any, **_: object) -> None:
    if not task.request.is_eager:  # an eager task is only a part of its caller's work
        _end_request()
