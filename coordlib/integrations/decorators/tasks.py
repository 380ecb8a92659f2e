"""
Recognising the tasks of Celery, Dramatiq and huey, so that coordlib's decorators can refuse to wrap them.

If such a decorator is written above `@app.task`, it wraps the task object, but a worker calls the function inside that
object. The decorator would silently have no effect in the worker.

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
    # Do not use isinstance(). It would make Celery's proxy look up its task, which finalises the application.
    kind = type(target)
    if kind is FunctionType:
        return hasattr(target, "call_local")  # huey's @on_commit_task for Django returns a function that has this
    for module, name in _TASK_CLASSES:
        task_class = getattr(sys.modules.get(module), name, None)  # None unless the application has imported it
        if task_class in kind.__mro__:
            return True
    return False
