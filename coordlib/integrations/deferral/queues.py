"""
What the adapters for Celery, Dramatiq, huey and RQ have in common.

A task that is sent inside a transaction would normally be published at once, and so would survive an abort. Instead, it
is *deferred*, which means that it waits for the commit:

* always in a callee, whose own commit is only provisional (see `callees`);
* in an initiator, if the application has passed the library to `coordlib.defer_until_commit`.

With `coordlib.independent`, the application marks a queue or a class of queues whose tasks are sent at once on purpose.
This module records those choices, and the adapters ask `should_defer` about each task.

An *eager* task runs at once in the sender's process, as is usual in tests. It is not deferred, but its sender is
refused whatever it would be refused with a real queue.
"""

from __future__ import annotations

import logging
import sys
from collections.abc import Iterable, Iterator
from contextlib import AbstractContextManager, contextmanager
from contextvars import ContextVar
from typing import Final, TypeVar

from coordlib.api.context.scope import Scope, ScopeRole
from coordlib.api.on_commit.deferral import check_not_deferred, deferring_scope

__all__ = [
    "check_poll",
    "defer_in_initiators",
    "is_in_eager_task",
    "mark_as_independent",
    "refuse_waits_for",
    "running_eagerly",
    "scope_deferring",
    "setting",
    "should_defer",
    "warn_of_commit_hooks",
    "warn_of_early_step",
]

T = TypeVar("T")

log = logging.getLogger("coordlib")

_QUEUE_CLASSES: Final = {"celery": "Celery", "dramatiq": "Broker", "huey": "Huey", "rq": "Queue"}
"""For each library, the class whose instances and subclasses `coordlib.independent` can mark."""

# The attribute that marks a queue or a class as independent. We do not keep a set of marked objects, because instances
# must inherit the mark of their class, and because a set would confuse two RQ queues that have the same name.
_MARK: Final = "_coordlib_is_independent"

_deferred_in_initiators: Final[set[str]] = set()  # the libraries that were passed to `defer_until_commit`
_early_steps: Final[set[str]] = set()  # the methods that `warn_of_early_step` has already reported
_is_eager: Final = ContextVar("coordlib_eager_task", default=False)


def defer_in_initiators(library: str) -> None:
    _deferred_in_initiators.add(library)


def mark_as_independent(target: object) -> bool:
    """Mark a queue or a class of queues, so that its tasks are never deferred. Return False if `target` is neither."""
    for library, class_name in _QUEUE_CLASSES.items():
        # If the library has not been imported, `base` is an empty tuple, which no class or instance matches.
        base = getattr(sys.modules.get(library), class_name, ())
        is_subclass = isinstance(target, type) and issubclass(target, base)
        if is_subclass or isinstance(target, base):
            setattr(target, _MARK, True)
            return True
    return False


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


def scope_deferring(library: str) -> Scope | None:
    """Return the transaction whose commit the caller's messages for `library` have to wait for, if there is one."""
    scope = deferring_scope()
    if scope is None or (scope.role is ScopeRole.INITIATOR and library not in _deferred_in_initiators):
        return None
    return scope


def should_defer(library: str, queue: object) -> bool:
    """Return True if a task that is sent to `queue` of `library` now has to wait for a commit."""
    return scope_deferring(library) is not None and not getattr(queue, _MARK, False)


def running_eagerly() -> AbstractContextManager[None]:
    """Return a context manager for a block in which a library runs an eager task."""
    return setting(_is_eager, True)


def is_in_eager_task() -> bool:
    """Return True if the caller would really run in a worker, where it could wait for the tasks that it sends."""
    return _is_eager.get()


def refuse_waits_for(eager_task_ids: Iterable[str]) -> None:
    """Refuse to let the transaction wait for these eager tasks, as if they had been deferred."""
    scope = deferring_scope()
    if scope is not None and not is_in_eager_task():
        scope.hooks.task_ids.update(eager_task_ids)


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
