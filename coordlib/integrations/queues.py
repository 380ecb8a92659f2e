"""
What the adapters for Celery, Dramatiq, huey and RQ have in common.

A task that is sent inside a transaction would normally be published at once, and so would survive an abort. The
application makes a *choice* about that for each library:

* With `coordlib.defer_until_commit`, the library's tasks are *deferred*, which means that they wait for the commit.
* With `coordlib.independent`, it marks a queue or a class of queues, whose tasks are then sent at once on purpose.

This module records those choices, and the adapters ask `should_defer` about each task. It also warns if a process joins
other processes' transactions without having made a choice.

No library is deferred by default, because that would patch libraries that the application has not named.
"""

from __future__ import annotations

import logging
import sys
from collections.abc import Iterator
from contextlib import contextmanager
from contextvars import ContextVar
from typing import Final, TypeVar

from coordlib.api.context.deferral import check_not_deferred, deferring_scope, is_deferring

__all__ = [
    "QUEUE_CLASSES",
    "check_poll",
    "has_choice",
    "is_deferred",
    "mark_as_independent",
    "record_choice",
    "setting",
    "should_defer",
    "warn_if_undecided",
    "warn_of_commit_hooks",
    "warn_of_early_step",
]

T = TypeVar("T")

log = logging.getLogger("coordlib")

QUEUE_CLASSES: Final = {"celery": "Celery", "dramatiq": "Broker", "huey": "Huey", "rq": "Queue"}
"""For each library, the class whose instances and subclasses `coordlib.independent` can mark."""

# The attribute that marks a queue or a class as independent. We do not keep a set of marked objects, because instances
# must inherit the mark of their class, and because a set would confuse two RQ queues that have the same name.
_MARK: Final = "_coordlib_is_independent"

_defers_by_library: Final[dict[str, bool]] = {}  # has an entry for each library with a choice
_early_steps: Final[set[str]] = set()  # the methods that `warn_of_early_step` has already reported


def record_choice(library: str, *, defers: bool) -> None:
    """Record the application's choice for `library`. Marking one queue as independent does not undo a deferral."""
    _defers_by_library[library] = defers or is_deferred(library)


def is_deferred(library: str) -> bool:
    """Return True if the application has passed `library` to `coordlib.defer_until_commit`."""
    return _defers_by_library.get(library, False)


def has_choice(library: str) -> bool:
    return library in _defers_by_library


def mark_as_independent(target: object) -> bool:
    """Mark a queue or a class of queues, so that its tasks are never deferred. Return False if `target` is neither."""
    for library, class_name in QUEUE_CLASSES.items():
        # If the library has not been imported, `base` is an empty tuple, which no class or instance matches.
        base = getattr(sys.modules.get(library), class_name, ())
        is_subclass = isinstance(target, type) and issubclass(target, base)
        if is_subclass or isinstance(target, base):
            setattr(target, _MARK, True)
            record_choice(library, defers=False)
            return True
    return False


def warn_if_undecided(library: str) -> None:
    if not has_choice(library):
        log.warning(
            "this process joins transactions and has imported %(library)s, whose tasks are sent before the commit "
            'and survive an abort. Call coordlib.defer_until_commit("%(library)s") at start-up to hold them back, '
            "or coordlib.independent(%(library)s.%(class)s) if that is intended",
            {"library": library, "class": QUEUE_CLASSES[library]},
            extra={"event": "transaction.undeferred-queue"},
        )


def warn_of_commit_hooks() -> None:
    """Warn that the hooks of Zope's `transaction` package do not wait for a distributed transaction."""
    log.warning(
        "this process joins transactions and has imported transaction, the package behind pyramid_tm. Its after-commit "
        "hooks, and data managers such as pyramid_mailer's, run before the real commit and are told of a success even "
        "if the caller aborts. In an endpoint that joins, use cluster.on_commit() instead",
        extra={"event": "transaction.undeferred-queue"},
    )


def warn_of_early_step(owner: type, method: str, task_name: str) -> None:
    """
    Warn, once for each method, of an *early step* in the sending of a deferred task.

    That is a method of the class `owner`, such as an override of Celery's `apply_async`, which runs at once although an
    abort may still drop the task.
    """
    step = f"{owner.__module__}.{owner.__qualname__}.{method}"
    if step not in _early_steps:
        _early_steps.add(step)
        log.warning(
            "the task %(task)s waits for the commit, but %(step)s() runs at once, and an abort does not undo it. That "
            "is harmless if it only changes the message, for example by adding a header. If it takes a lock or records "
            "the task as queued, send such tasks from cluster.on_commit()",
            {"task": task_name, "step": step},
            extra={"event": "transaction.undeferred-step"},
        )


def should_defer(queue: object) -> bool:
    """Return True if a task that is sent to `queue` now has to wait for a commit."""
    return is_deferring() and not getattr(queue, _MARK, False)


def check_poll(task_id: str) -> None:
    """
    Refuse a query for the state of a deferred task once the transaction has timed out.

    A single query is harmless, so it is allowed until then. But a loop that polls until the task has finished would
    never end, because the task only starts after the commit.
    """
    scope = deferring_scope()
    if scope is not None and scope.node.clock() >= scope.work.expires_ms:
        check_not_deferred(task_id)


@contextmanager
def setting(variable: ContextVar[T], value: T) -> Iterator[None]:
    """Set a context variable to `value` for the duration of the block."""
    token = variable.set(value)
    try:
        yield
    finally:
        variable.reset(token)
