"""
The selection of events by type, for the `types` of a reader and for the handlers of a consumer.

The application names a type by an event class, by an aggregate's event method such as `Order.cancelled`, or by a
string. A stored event only has the *stored name* of its type, and the name of its stream. A `Selection` finds the
decoder or handler for those two names.

Normally, a type selects every event that is stored under one of its names, current or former, in any stream.

Inherited event methods are the exception. If `Order` and `Invoice` both inherit `cancelled` from `Document`, both store
it as "Document.cancelled". Selecting `Order.cancelled` therefore also requires the stream to belong to `Order` or to
one of its subclasses. The stream's class is known from its category. If both `Order.cancelled` and `Document.cancelled`
are selected, the type from the class nearest to the stream's class wins.

A reader that names its stream or category is trusted to know what it contains. If no known aggregate has that category,
the reader receives an inherited event anyway, provided that it has selected the event through only one class.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence
from typing import Any, Generic, NamedTuple, TypeVar

from coordlib.api.encoding.codec import decode_value
from coordlib.api.stored_names import NameUse, StoredNames, is_same_class
from coordlib.api.streams.aggregates import category_use, classes_of_stream
from coordlib.api.streams.event_methods import EventMethod
from coordlib.api.streams.event_types import category_of, type_of
from coordlib.api.streams.events import RecordedEvent
from coordlib.config.model import plain_name

__all__ = ["Selection", "label_of", "names_and_decoder_of", "split_label"]

T = TypeVar("T")


def _categories_of(kind: type[object]) -> Iterator[str]:
    """Yield the categories of an aggregate class and of its subclasses."""
    yield category_of(kind)
    for subclass in kind.__subclasses__():
        yield from _categories_of(subclass)


def label_of(name: str, category: str) -> str:
    """Return the label of the inherited event `name` in the streams of one category. Projections store labels."""
    return f"{name} in {category}"


def split_label(label: str) -> tuple[str, str]:
    """Return the name and the category that `label_of` has joined."""
    name, _, category = label.rpartition(" in ")
    return name, category


class _ThroughClass(NamedTuple, Generic[T]):
    aggregate_class: type  # the class through which an inherited method was selected: `Order` for `Order.cancelled`
    value: T


class Selection(Generic[T]):
    """
    A mapping from each selected event type (a `kind`) to its `value`, which is a decoder or a handler.

    Args:
        stored_names: The cluster object's record of which class uses each stored name. Each selected type is added to
            it, so that two classes with the same name are detected.
        is_confined: True if the events come from only one stream or category.
    """

    def __init__(self, stored_names: StoredNames, *, is_confined: bool) -> None:
        self._stored_names = stored_names
        self._is_confined = is_confined
        self._in_any_stream: dict[str, T] = {}  # the decoders or handlers of the normal types, by stored name
        # The same for inherited methods, by stored name and then by category, such as "Document.cancelled" and "Order".
        self._inherited: dict[str, dict[str, _ThroughClass[T]]] = {}

    @property
    def names(self) -> list[str]:
        """The stored names of the selected types."""
        return list({**self._in_any_stream, **self._inherited})

    @property
    def labels(self) -> list[str]:
        """The stored names, with the categories of each inherited event, as in "Document.cancelled in Order"."""
        labels = list(self._in_any_stream)
        for name, by_category in self._inherited.items():
            if name in self._in_any_stream:
                continue
            for selected_class, _ in by_category.values():
                labels += [label_of(name, category) for category in _categories_of(selected_class)]
        return labels

    @property
    def depends_on_stream(self) -> bool:
        """True if the name of an event is not always enough to select it."""
        return bool(self._inherited)

    def add(self, kind: Any, value: T) -> dict[str, T]:
        """
        Select an event class, an event method or a type name. Return the values that this replaces, by stored name.

        Raises:
            UsageError: The cluster object has used another class with the same default name.
        """
        self._stored_names.add(self._uses_of(kind))
        replaced = {}
        names, _ = names_and_decoder_of(kind)
        for name in names:
            if isinstance(kind, EventMethod) and kind.is_shared(name):  # other classes store events under this name too
                earlier = self._add_inherited(name, _ThroughClass(kind.reached_through, value))
                if earlier is not None:
                    replaced[name] = earlier.value
            else:
                if name in self._in_any_stream:
                    replaced[name] = self._in_any_stream[name]
                self._in_any_stream[name] = value
        return replaced

    def _add_inherited(self, name: str, selected: _ThroughClass[T]) -> _ThroughClass[T] | None:
        """Select the events called `name` in the streams of one class. Return the entry that this replaces, if any."""
        self._stored_names.add([category_use(selected.aggregate_class)])
        category = category_of(selected.aggregate_class)
        by_category = self._inherited.setdefault(name, {})
        earlier = by_category.get(category)
        by_category[category] = selected
        return earlier

    def _uses_of(self, kind: Any) -> Iterator[NameUse]:
        """
        Yield the stored names of `kind`, in the form in which `StoredNames` checks them for clashes.

        A use is *confined* if it applies only to some streams. If two classes have the same name but both uses are
        confined, they may never meet, so `StoredNames` only warns instead of raising.
        """
        if isinstance(kind, str):
            return
        is_method = isinstance(kind, EventMethod)
        event_type = kind.type if is_method else type_of(kind)
        for use in event_type.uses:
            if is_method and kind.is_shared(use.name):
                is_confined = True  # an inherited method applies only to the streams of its class
            elif use.name in self._in_any_stream:
                is_confined = False  # two types with this name would meet in this selection, even in a single stream
            else:
                is_confined = self._is_confined
            yield use._replace(is_confined=is_confined)

    def find(self, name: str, stream: str) -> T | None:
        """Return the value for an event of type `name` in `stream`, or None if that event is not selected."""
        if name not in self._inherited:
            return self._in_any_stream.get(name)
        by_category = self._inherited[name]
        stream_classes = classes_of_stream(stream)  # the aggregate classes with the stream's category, newest first
        trusts_reader = self._is_confined and not stream_classes  # the reader named this stream or category
        if trusts_reader and len(by_category) == 1:
            ((_, only_value),) = by_category.values()
            return self._in_any_stream.get(name, only_value)
        for stream_class in stream_classes:
            for base in stream_class.__mro__:  # the class itself, and then its bases, nearest first
                selected = by_category.get(category_of(base))
                if selected is None:
                    continue
                selected_class, value = selected
                # A base class may have the same category as the selected class by coincidence, so compare the classes.
                if base is stream_class or is_same_class(base, selected_class):
                    return value
        return self._in_any_stream.get(name)


def names_and_decoder_of(kind: Any) -> tuple[Sequence[str], Callable[[RecordedEvent], Any]]:
    """
    Return the stored names of an event type, and a function that decodes the data of such an event.

    Args:
        kind: An event class, an aggregate's event method, or a type name. If it is a name, events are decoded as dicts.
    """
    if isinstance(kind, str):
        return (plain_name(kind),), lambda event: decode_value(event.data)
    event_type = kind.type if isinstance(kind, EventMethod) else type_of(kind)
    return event_type.names, event_type.decode
