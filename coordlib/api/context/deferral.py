"""Holding back messages, such as tasks and mail, until the caller's transaction has committed."""

from __future__ import annotations

import logging
from collections.abc import Callable, Iterable
from functools import partial

from coordlib.api.context.scope import innermost_scope
from coordlib.operations.aio import asyncio

__all__ = ["check_not_deferred", "defer", "is_deferring"]

log = logging.getLogger("coordlib")


def is_deferring() -> bool:
    """Return True if a message that the caller sends now has to go through `defer`."""
    return innermost_scope() is not None


def defer(name: str, publish: Callable[[], object], ids: Iterable[str] = ()) -> None:
    """Call the blocking function `publish` after the commit."""
    scope = innermost_scope()
    assert scope is not None

    def hook() -> None:
        try:
            publish()
        except Exception:
            log.exception("%s could not be published", name, extra={"event": "transaction.publish-failed"})

    scope.add_hook("on_commit", hook, partial(asyncio.to_thread, hook) if scope.is_async else None)
    scope.deferred_ids.update(ids)


def check_not_deferred(task_id: str) -> None:
    """Raise `UsageError` if the caller's transaction is holding back the task `task_id`."""
    if (scope := innermost_scope()) is not None and task_id in scope.deferred_ids:
        raise scope.refuse(
            f"task {task_id} is only published after the commit, so waiting for its result would never end. Wait after "
            "the transaction, or queue the task in `with coordlib.independent():` to send it at once"
        )
