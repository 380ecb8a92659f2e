"""
Recognising the tasks of Celery, Dramatiq and huey, whose workers would bypass a decorator that is put above them.

RQ's `@job` is different. Its worker imports the function by name, and so calls it through every decorator.
"""

from __future__ import annotations

import sys
from types import FunctionType
from typing import Final

__all__ = ["is_task"]

_TASK_CLASSES: Final = (
    ("celery.app.task", "Task"),
    ("celery.local", "Proxy"),  # from @shared_task, and from @app.task until the application is finalised
    ("dramatiq", "Actor"),
    ("dramatiq", "GenericActor"),
    ("huey.api", "TaskWrapper"),
)


def is_task(target: object) -> bool:
    """Return True if `target` is the result of a task's decorator. This imports nothing, and resolves no proxy."""
    kind = type(target)  # isinstance() would finalise a Celery application
    if kind is FunctionType:
        return hasattr(target, "call_local")  # huey's @on_commit_task for Django
    for module, name in _TASK_CLASSES:
        task_class = getattr(sys.modules.get(module), name, None)  # None unless the application has imported it
        if task_class in kind.__mro__:
            return True
    return False
