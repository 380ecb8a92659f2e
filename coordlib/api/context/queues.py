"""The application's choice for each task queue: either its tasks wait for the commit, or they are independent."""

from __future__ import annotations

import logging
import sys
from typing import Final

__all__ = [
    "has_choice",
    "is_deferred",
    "is_independent",
    "mark_as_independent",
    "record_choice",
    "warn_of_undecided_queues",
]

log = logging.getLogger("coordlib")

QUEUE_CLASSES: Final = {"celery": "Celery", "dramatiq": "Broker", "huey": "Huey", "rq": "Queue"}

# The mark is an attribute, so that instances inherit it, and because RQ's queues compare equal by name.
_MARK: Final = "_coordlib_is_independent"

_undecided: Final = dict.fromkeys(QUEUE_CLASSES, True)
_decided: Final[dict[str, bool]] = {}  # True if the library's adapter is installed


def record_choice(library: str, *, defers: bool) -> None:
    _undecided.pop(library, None)
    _decided[library] = defers or is_deferred(library)


def is_deferred(library: str) -> bool:
    return _decided.get(library, False)


def has_choice(library: str) -> bool:
    return library in _decided


def mark_as_independent(target: object) -> bool:
    """Mark a queue or a class of queues. Return False if `target` is neither."""
    for library, class_name in QUEUE_CLASSES.items():
        base = getattr(sys.modules.get(library), class_name, ())
        if isinstance(target, base) or (isinstance(target, type) and issubclass(target, base)):
            setattr(target, _MARK, True)
            record_choice(library, defers=False)
            return True
    return False


def is_independent(queue: object) -> bool:
    return getattr(queue, _MARK, False)


def warn_of_undecided_queues() -> None:
    """Log one warning for each library that the application has imported without making a choice."""
    for library, class_name in QUEUE_CLASSES.items():
        if sys.modules.get(library) is not None and _undecided.pop(library, False):
            log.warning(
                "this process joins transactions and has imported %(library)s, whose tasks are sent before the commit "
                'and survive an abort. Call coordlib.defer_until_commit("%(library)s") at start-up to hold them back, '
                "or coordlib.independent(%(library)s.%(class)s) if that is intended",
                {"library": library, "class": class_name},
                extra={"event": "transaction.undeferred-queue"},
            )
