"""The filters of reads and subscriptions, which select events by their type or by the category of their stream."""

from __future__ import annotations

import logging
from collections.abc import Callable, Sequence
from typing import Any, Final

from coordlib.api.base import Node, encode_name
from coordlib.api.streams.aggregates import classes_of_stream
from coordlib.api.streams.events import Event, RecordedEvent
from coordlib.api.streams.selection import Selection, names_and_decoder_of
from coordlib.errors import UsageError

__all__ = ["EventFilter", "encode_category"]

log = logging.getLogger("coordlib")

WARNINGS_MAX: Final = 1024  # warnings that a filter remembers; beyond this, it may repeat them


class EventFilter:
    """
    A filter that selects events by type, together with the decoder for each type.

    Args:
        types: Event classes, event methods of aggregates, or type names. If it is empty, all events are selected and
            are decoded as dicts.
        is_confined: True if the events come from only one stream or category. Selecting two unrelated classes with the
            same default name raises UsageError. If both uses are confined, they may never meet, so it only warns.

    Attributes:
        names: The stored names of the selected types, or an empty list if all events are selected.
        depends_on_stream: True if the name of an event is not enough to select it. If the aggregates `Order` and
            `Invoice` inherit an event method, they store it under one name, and only the stream tells them apart.
    """

    def __init__(self, node: Node, types: Sequence[Any], *, is_confined: bool) -> None:
        if isinstance(types, str | type):
            raise UsageError(f"types must be a list of event types; got {types!r}")
        self._decoders: Selection[Callable[[RecordedEvent], Any]] = Selection(
            node.stored_names, is_confined=is_confined
        )
        for event_type in types:
            _, decode = names_and_decoder_of(event_type)
            self._decoders.add(event_type, decode)
        # A type that is given as a string is decoded as a dict, whatever the string is.
        _, self._decode_as_dict = names_and_decoder_of("")
        self.names = self._decoders.names
        self.depends_on_stream = self._decoders.depends_on_stream
        self._warned_of: set[tuple[str, str]] = set()  # the (type, category) pairs that have had a warning

    def is_wanted(self, event: RecordedEvent) -> bool:
        """Return True if `event` is selected. Warn if a missing aggregate class makes that uncertain."""
        selects_all = not self.names
        if selects_all or self._decoders.find(event.type, event.stream):
            return True
        if event.type not in self.names:
            return False
        # The event is inherited, and was selected only for an aggregate such as `Order`. If the class of its stream has
        # not been imported, that class could be a subclass of `Order`, whose events the application expects.
        if not classes_of_stream(event.stream):
            self._warn_of_unknown_aggregate(event)
        return False

    def _warn_of_unknown_aggregate(self, event: RecordedEvent) -> None:
        """Warn once for each type and category."""
        category, _, _ = event.stream.partition("-")
        unknown = (event.type, category)
        if unknown in self._warned_of:
            return
        if len(self._warned_of) == WARNINGS_MAX:
            self._warned_of.clear()
        self._warned_of.add(unknown)
        log.warning(
            "the inherited event %r is ignored in %r and the rest of its category, because this process has not "
            "imported that aggregate's class. Import it, or select the event through the class that declares it",
            event.type,
            event.stream,
            extra={"event": "events.unknown-aggregate"},
        )

    def wrap(self, event: RecordedEvent) -> Event:
        """Wrap a selected event in the `Event` object that applications receive."""
        return Event(event, self._decoders.find(event.type, event.stream) or self._decode_as_dict)


def encode_category(category: str | None) -> bytes | None:
    """Validate and encode a category, such as "order" for the stream "order-1". None (all streams) stays None."""
    name = None if category is None else encode_name(category, "category")
    if name and b"-" in name:
        raise UsageError(f"a category is the part of a stream's name before the first '-'; got {category!r}")
    return name
