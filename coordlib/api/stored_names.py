"""
Detection of two classes whose events would be stored under the same name.

An event is stored under the name of its *type*. An aggregate keeps its events in a stream that is named after its
category. By default, both of these *stored names* come from the name of a class, without its module. `billing.Created`
and `shipping.Created` would both be stored as "Created", and the events of one could reach the handlers of the other.

Streams, aggregates and consumers therefore report each class that they use to the cluster object's `StoredNames`. When
two classes have one name, it counts the *signs of intent*: each of the two names that the application chose explicitly
is one sign, and inheritance between the classes is another.

* With two or more signs, the name is shared on purpose, and is accepted.
* With one sign, a warning is logged.
* With no sign, the second class is refused. If both uses are *confined* to particular streams, where the events of the
  other class are unlikely to appear, a warning is logged instead.

Invariant: a cluster object never uses two classes under one name without an error or a warning, unless their
declarations show that this is intended.

The record belongs to a cluster object because one for the process would refuse programs that use two clusters, and one
in the cluster would refuse a class that has moved to another module. One sign is not enough, because a new class that
takes over an old name on purpose looks just like one that reuses it by accident.
"""

from __future__ import annotations

import logging
import os
import sys
import threading
from collections.abc import Collection, Iterable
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
    """
    The use of a stored name by a class, or by an *event method*, which is an aggregate's method that defines an event.

    Attributes:
        what: Which sort of stored name this is.
        kind: The class that uses the name. For an event method, this is the class of the aggregate.
        is_explicit: True if the application chose the name, and False if it is the default.
        category: The category of the aggregate if an event method defines the name, and otherwise "".
        is_confined: True if the name is only used in the streams of an aggregate, or by a reader of one stream or
            category.
        renamed_to: The event type's current name if `name` is one that it had formerly, and otherwise "".
    """

    what: Literal["event type", "category"]
    name: str
    kind: type
    is_explicit: bool
    category: str = ""
    is_confined: bool = False
    renamed_to: str = ""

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
        self._test_modules: Collection[str] = ()  # see `reset`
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

    def reset(self, kept: Iterable[NameUse], test_modules: Collection[str]) -> None:
        """
        Isolate the next test from all uses except `kept`, which must be an earlier result of `uses()`.

        Two classes that are both defined outside `test_modules` still clash across tests, as they would in production.
        """
        with self._lock.get():
            self._accepted = set(kept)
            self._test_modules = test_modules
            for uses in self._by_name.values():
                uses[:] = {use for use in uses if use in self._accepted or use.kind.__module__ not in test_modules}

    def _add_new(self, use: NameUse) -> None:
        key = (use.what, use.name)
        with self._lock.get():
            earlier = self._by_name.setdefault(key, [])
            for other in earlier:
                if is_same_class(other.kind, use.kind):
                    continue
                if use.kind.__module__ in self._test_modules and other not in self._accepted:
                    continue  # only an earlier test has used the other class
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
    # Two different event types may both claim the same former name.
    if first.renamed_to and second.renamed_to and first.renamed_to != second.renamed_to:
        return f"{clash} if they were stored under that former name. Check `event.stream` in their handlers"
    is_related = _inherits(first.kind, second.kind) or _inherits(second.kind, first.kind)
    # The module's docstring gives the outcome for each number of signs.
    signs_of_intent = [first.is_explicit, second.is_explicit, is_related].count(True)
    are_in_different_aggregates = first.category and second.category and first.category != second.category
    if are_in_different_aggregates and not is_related:
        # If an `Account` and a `Ticket` both name an event "Closed", their authors may well assume that the name is
        # local to the aggregate. Explicit names are therefore not enough to avoid the warning.
        signs_of_intent = min(signs_of_intent, 1)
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
