"""
The types of events that a consumer group handles, which keep a rolling deployment from losing events.

All workers of a group share one position in each partition. A worker without a handler for "Refunded" would move it
past those events, and no other worker would get them. So each worker adds its types to a record that outlives it, and
every worker reads the events of all recorded types. If it lacks the handler for one, it holds that stream (see
`held_streams`). A type stays in the record until it is *retired*.

Invariant: a worker cannot move a position if the record has changed since it read it. An event that is appended after
its type was recorded is therefore never passed by a worker that did not know of the type.
"""

from __future__ import annotations

from collections.abc import Iterable, Set
from typing import Any, NamedTuple

from coordlib.api.consumers.group_state import TYPES, WORKER_PREFIX, GroupKeys, GroupSpec
from coordlib.api.encoding.codec import decode_value, encode_value
from coordlib.api.recipes.prefixes import Items
from coordlib.api.streams.selection import Selection, split_label
from coordlib.errors import ConditionFailed, UsageError
from coordlib.operations.request import OpGen

__all__ = ["HandledType", "WorkerTypes", "covers", "decode_types", "encode_types", "retire_gen", "types_by_worker"]


class HandledType(NamedTuple):
    """The events that are stored under one name, in the streams of one category or, if that is None, in all streams."""

    name: str
    category: str | None

    def __str__(self) -> str:
        return repr(self.name) if self.category is None else f"{self.name!r} in the category {self.category!r}"


def encode_types(types: Iterable[HandledType]) -> bytes:
    return encode_value([list(each) for each in sorted(types, key=str)])


def decode_types(stored: bytes | None) -> frozenset[HandledType]:
    """Decode the record or a worker's key. A worker whose key has another format cannot hold streams, and has none."""
    types = [] if stored is None else decode_value(stored)
    return frozenset(map(HandledType._make, types) if isinstance(types, list) else ())


def types_by_worker(items: Items) -> dict[str, frozenset[HandledType]]:
    """Return the types of each running worker, given the items under `GroupKeys.claims`."""
    return {item: decode_types(value) for item, value in items.items() if item.startswith(WORKER_PREFIX)}


def covers(types: Set[HandledType], name: str, stream: str | None) -> bool:
    """Return True if `types` include events of type `name` in `stream`, or in all streams if that is None."""
    category = None if stream is None else stream.partition("-")[0]
    return HandledType(name, None) in types or HandledType(name, category) in types


class WorkerTypes:
    """
    The types that one worker handles, and those that it lacks.

    Attributes:
        own: The types for which the worker has a handler.
        missing: The recorded types for which it has none.
    """

    def __init__(self, group: GroupSpec) -> None:
        self._group = group
        self._selection = Selection[bool](group.keys.node.stored_names, is_confined=group.category is not None)
        for kind in group.handlers.types:
            self._selection.add(kind, True)
        self.own = frozenset(self._find_own())
        self.missing: frozenset[HandledType] = frozenset()

    def _find_own(self) -> Iterable[HandledType]:
        category = self._group.category
        names = self._selection.names
        if category is not None:
            return (HandledType(name, category) for name in names if self.handles(name, category))
        labels = self._selection.labels
        return (HandledType(label, None) if label in names else HandledType(*split_label(label)) for label in labels)

    def compare(self, recorded: Set[HandledType]) -> None:
        """Find out which of the `recorded` types are `missing`."""
        self.missing = frozenset(each for each in recorded if not covers(self.own, *each))

    @property
    def to_read(self) -> list[Any]:
        """The types that the worker has to read. Its own come last, so that their classes decode the events."""
        return [*sorted({each.name for each in self.missing}), *self._group.handlers.types]

    @property
    def category_to_read(self) -> str | None:
        category = self._group.category
        return category if all(each.category == category for each in self.missing) else None

    def handles(self, name: str, stream: str) -> bool:
        """Return True if the worker has a handler for events of type `name` in `stream`."""
        is_in_category = self._group.category in (None, stream.partition("-")[0])
        return is_in_category and self._selection.find(name, stream) is not None

    def lacks(self, name: str, stream: str) -> bool:
        """Return True if events of type `name` in `stream` have to wait for another worker."""
        return covers(self.missing, name, stream) and not self.handles(name, stream)


def retire_gen(keys: GroupKeys, name: str) -> OpGen[bool]:
    """Remove a type from a group's record, and return False if it was not there. See `Admin.retire_event_type`."""
    if not isinstance(name, str):
        raise UsageError(f"type must be the name under which the events are stored; got {name!r}")
    while True:
        _revision, items = yield from keys.claims.read_gen()
        recorded = decode_types(items.get(TYPES))
        retired = {each for each in recorded if each.name == name}
        if not retired:
            return False
        retired = retired.difference(*types_by_worker(items).values())
        if not retired:
            raise ConditionFailed(
                f"a running worker of consumer group {keys.name!r} has a handler for {name!r}, so nothing was retired. "
                "Stop that worker first"
            )
        is_unchanged = keys.claims.has(TYPES, items[TYPES])
        is_written = yield from keys.claims.write_gen({TYPES: encode_types(recorded - retired)}, [is_unchanged])
        if is_written:
            return True
