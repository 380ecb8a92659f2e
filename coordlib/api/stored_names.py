"""
The stored names of the event types and aggregates that a cluster object has used.

Events are stored under the name of their type, in streams that are named after the category of their aggregate. By
default, these names omit the module of the class, so two classes can get the same one by accident.

Invariant: a cluster object never uses two classes under one name without an error or a warning, unless their
declarations show that this is intended. See docs/internals/adr/0074-names-of-events.md.
"""

from __future__ import annotations

import logging
import os
import sys
import threading
from collections.abc import Iterable
from typing import Final, Literal, NamedTuple

from coordlib.errors import UsageError
from coordlib.system import fork

__all__ = ["NameUse", "StoredNames", "is_same_class"]

log = logging.getLogger("coordlib")

_HOW_TO_NAME: Final = {
    "event type": '`@coordlib.event("{prefix}.{name}")`',
    "category": '`class {kind}(..., category="{prefix}.{name}")`',
}


class NameUse(NamedTuple):
    """The use of a stored name by a class, or by one of its event methods."""

    what: Literal["event type", "category"]
    name: str
    kind: type
    is_explicit: bool  # the application chose the name
    category: str = ""  # of the aggregate, if an event method introduces the name
    # True if the name is only used in the streams of an aggregate, or by a reader that names its stream or category.
    is_confined: bool = False
    renamed_to: str = ""  # the current name, if this is a former one

    @property
    def class_name(self) -> str:
        return f"{self.kind.__module__}.{self.kind.__qualname__}"

    @property
    def prefix(self) -> str:
        """The prefix to suggest for a unique name: the enclosing class if there is one, and otherwise the module."""
        _, _, without_function = self.kind.__qualname__.rpartition("<locals>.")
        enclosing_class, _, _ = without_function.rpartition(".")
        return enclosing_class or self.kind.__module__


class StoredNames:
    """A thread-safe record of the classes that use each stored name. It grows only with the number of classes."""

    def __init__(self) -> None:
        self._accepted: set[NameUse] = set()
        self._by_name: dict[tuple[str, str], list[NameUse]] = {}  # keyed by `what` and `name`
        self._reported: set[tuple[str, frozenset[str]]] = set()  # a name, and two classes that share it
        self._lock = fork.PerProcess(threading.RLock)

    def add(self, uses: Iterable[NameUse]) -> None:
        """
        Record `uses`, and warn once about each pair of classes that may share a name by accident.

        Raises:
            UsageError: Two unrelated classes have the same default name, and one of their uses is not confined.
        """
        for use in uses:
            if use not in self._accepted:
                self._add_new(use)

    def uses(self) -> frozenset[NameUse]:
        with self._lock.get():
            return frozenset(self._accepted)

    def reset(self, kept: Iterable[NameUse]) -> None:
        """Forget all uses except `kept`, which must come from `uses`."""
        with self._lock.get():
            self._accepted = set(kept)
            self._by_name = {}
            for use in self._accepted:
                self._by_name.setdefault((use.what, use.name), []).append(use)

    def _add_new(self, use: NameUse) -> None:
        key = (use.what, use.name)
        with self._lock.get():
            earlier = self._by_name.setdefault(key, [])
            for other in earlier:
                if is_same_class(other.kind, use.kind):
                    continue
                warning = _check_sharing(other, use)
                clash = (use.name, frozenset([other.class_name, use.class_name]))
                if warning and clash not in self._reported:
                    self._reported.add(clash)
                    log.warning("%s", warning, extra={"event": "events.shared-name"})
            earlier.append(use)
            self._accepted.add(use)


def _check_sharing(first: NameUse, second: NameUse) -> str:
    """Return a warning about two classes with one name, or "" if it is intended. Raise `UsageError` for an accident."""
    clash = (
        f"{first.class_name} and {second.class_name} both use the {second.what} {second.name!r}, so their events "
        "cannot be told apart"
    )
    if first.renamed_to and second.renamed_to and first.renamed_to != second.renamed_to:
        return f"{clash} if they were stored under that former name. Check `event.stream` in their handlers"
    is_related = _inherits(first.kind, second.kind) or _inherits(second.kind, first.kind)
    # Two signs show that the name is shared on purpose. One sign gives a warning, and none may be an error.
    signs_of_intent = [first.is_explicit, second.is_explicit, is_related].count(True)
    are_in_different_aggregates = first.category and second.category and first.category != second.category
    if are_in_different_aggregates and not is_related:
        signs_of_intent = min(signs_of_intent, 1)  # a name such as "Closed" looks local to its aggregate
        how_to_share = "let both methods take the same event class"
    else:
        how_to_share = f"declare {second.name!r} explicitly for both"
    if signs_of_intent >= 2:
        return ""
    example = _HOW_TO_NAME[second.what].format(prefix=second.prefix, kind=second.kind.__name__, name=second.name)
    message = (
        f"{clash}. Give one of them another name, as in {example}, but note that it will no longer find the events "
        f"that it has already stored. To share the name on purpose, {how_to_share}"
    )
    are_both_confined = first.is_confined and second.is_confined
    if signs_of_intent == 0 and not are_both_confined:
        raise UsageError(message)
    return message


def _inherits(kind: type, base: type) -> bool:
    return any(is_same_class(ancestor, base) for ancestor in kind.__mro__)


def is_same_class(first: type, second: type) -> bool:
    """
    Return True if two classes are the same, or one is a redefinition of the other.

    A notebook or a reload redefines classes, and so does importing the file that is running as `__main__`.
    """
    if first.__qualname__ != second.__qualname__:
        return False
    return first.__module__ == second.__module__ or _source_of(first) == _source_of(second)


def _source_of(kind: type) -> str:
    path: str | None = getattr(sys.modules.get(kind.__module__), "__file__", None)
    return os.path.realpath(path) if path else kind.__module__
