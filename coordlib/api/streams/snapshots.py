"""
Snapshots of aggregates, which save a repository from replaying a long stream of events.

A *snapshot* is a special event in an aggregate's stream which holds the state so far. `repositories` decides when to
write one, and when to load one.

A snapshot is only used if it reproduces exactly the state that replaying the events would. The state is encoded like a
typed map value (see `value_types`), which only guarantees an *equal* value after decoding. That is not enough, because
later events could tell equal states apart: two equal dicts may iterate in different orders, and two fields may or may
not share one list. A snapshot therefore also records the key order of each dict, and no snapshot is taken of a state
that would still be restored differently.

A snapshot is stored on disk as a dict, whose format must not change:

* "class" is a hash of the structure of the aggregate's class.
* "state" is the encoded state.
* "orders" has one list for each dict in the state, in the order of `_walk`. If the keys b, c, a are decoded in the
  order a, b, c, the list is [1, 2, 0]. The list is empty for a dict that is decoded in the right order, and "orders"
  itself is empty if all of them are.

The hash omits the code of methods, because every refactoring would then void the snapshots, and with them any aggregate
whose early events have been dropped. Pickle is not used because any client that can append could then run code.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from functools import cached_property
from hashlib import blake2b
from typing import Any

from coordlib.api.encoding.codec import decode_value, encode_value
from coordlib.api.encoding.descriptions import describe
from coordlib.api.encoding.hints import field_names
from coordlib.api.encoding.unfit import Unfit
from coordlib.api.encoding.value_types import TypedCodec
from coordlib.api.streams.aggregates import SNAPSHOT
from coordlib.api.streams.event_methods import EventMethod
from coordlib.api.streams.events import NewEvent, RecordedEvent
from coordlib.cbor import CBORError
from coordlib.errors import UsageError

__all__ = ["Snapshots"]


class Snapshots:
    """
    The encoder and decoder for the snapshots of one aggregate class.

    Args:
        kind: The aggregate class.
        schema: The version number that the application has given the class, or None, which is stored as 1. Snapshots of
            other versions are ignored.
        methods: The methods of the class that apply events, by the name of the event's type.
    """

    def __init__(self, kind: type, schema: int | None, methods: Mapping[str, EventMethod[Any]]) -> None:
        self._kind = kind
        self._schema = 1 if schema is None else schema
        self._methods = methods
        self._codec = TypedCodec(kind)

    @cached_property
    def _class_hash(self) -> bytes:
        """A hash of everything that affects the result of replaying old events, apart from the code of the methods."""
        # An event type whose schema is above 1 has upcasters, which convert its older events before they are applied.
        upcast = sorted((name, method.type.schema) for name, method in self._methods.items() if method.type.schema > 1)
        return blake2b(ascii((describe(self._kind), upcast)).encode(), digest_size=16).digest()

    def write(self, aggregate: object) -> NewEvent:
        """
        Encode the state of `aggregate` as a snapshot event.

        Raises:
            UsageError: The state cannot be stored, is too large, or would not be restored exactly.
        """
        state = self._codec.encode(aggregate)
        decoded = self._codec.decode(state)
        orders: list[list[int]] = []
        mutable_ids: set[int] = set()
        # Compare each part of the state with the part that a reader of the snapshot would get.
        for (place, original), (_, restored) in zip(_walk(aggregate), _walk(decoded), strict=True):
            if _outline(original) != _outline(restored):
                raise UsageError(f"{place} is {original!r:.50}, and would come back as {restored!r:.50}")
            if _is_mutable(original):
                if id(original) in mutable_ids:
                    raise UsageError(f"{place} has an object that is also elsewhere, and would come back as a copy")
                mutable_ids.add(id(original))
            if isinstance(original, dict):
                order = _key_order(original, restored)
                orders.append(order)
                _reorder(restored, order)  # so that both walks visit the items in the same order
        if not any(orders):
            orders = []
        data = encode_value({"class": self._class_hash, "state": state, "orders": orders})
        return NewEvent(SNAPSHOT, data, self._schema)

    def read(self, event: RecordedEvent) -> Any:
        """Return the aggregate stored in a snapshot event, or None if another version of the class wrote it."""
        stored = decode_value(event.data)
        if event.schema != self._schema or stored.get("class") != self._class_hash:
            return None
        state = stored["state"]
        try:
            aggregate = self._codec.decode(state)
            is_exact = self._codec.encode(aggregate, source=state) == state
        except Unfit, CBORError, UsageError:
            is_exact = False
        if not is_exact:
            return None  # the class now rejects or alters the stored values, for example through a new validator
        dicts = (part for _, part in _walk(aggregate) if isinstance(part, dict))
        for order, part in zip(stored["orders"], dicts, strict=False):  # "orders" may be empty
            _reorder(part, order)
        return aggregate


def _walk(value: Any, place: str = "the state") -> Iterator[tuple[str, Any]]:
    """
    Yield (place, object) for `value` and everything nested in it, parents first.

    The place is the name of the nearest enclosing attribute, for error messages. A dict is yielded before its items are
    visited, so the caller may reorder it at that point.
    """
    yield place, value
    if isinstance(value, dict):
        for key, item in value.items():
            yield from _walk(key, place)
            yield from _walk(item, place)
    elif isinstance(value, list | tuple):
        for item in value:
            yield from _walk(item, place)
    else:
        for name in _attributes(value) or ():
            yield from _walk(getattr(value, name, None), name)


def _attributes(value: Any) -> list[str] | None:
    """Return the names of the attributes of `value`, including undeclared ones, or None if its type has no fields."""
    names = field_names(type(value))
    if names is None:
        return None
    # pydantic keeps a model's private attributes and undeclared fields outside its `__dict__`.
    hidden = [name for name in ("__pydantic_private__", "__pydantic_extra__") if hasattr(value, name)]
    return sorted({*names, *getattr(value, "__dict__", ()), *hidden})


def _outline(value: Any) -> tuple[type, object]:
    """Return a shallow description of `value` for comparisons, leaving out the nested objects that `_walk` yields."""
    if isinstance(value, dict | list | tuple):
        return type(value), len(value)
    if isinstance(value, set | frozenset):
        return type(value), sorted(map(repr, value))
    names = _attributes(value)
    if names is None:
        return type(value), repr(value)
    return type(value), names


def _is_mutable(value: Any) -> bool:
    """Return True if `value` may be mutable, judging by whether it is unhashable or hashed by its identity."""
    if value is None:
        return False
    hash_method = getattr(type(value), "__hash__", None)
    return hash_method in (None, object.__hash__)


def _key_order(original: dict[Any, Any], restored: dict[Any, Any]) -> list[int]:
    """Return the index in `restored` of each key of `original`, or an empty list if their orders are the same."""
    indexes = {key: index for index, key in enumerate(restored)}
    if list(original) == list(restored):
        return []
    return [indexes[key] for key in original]


def _reorder(items: dict[Any, Any], order: list[int]) -> None:
    """Restore the order that `_key_order` has recorded, by moving each key to the end in turn."""
    keys = list(items)
    for index in order:
        key = keys[index]
        items[key] = items.pop(key)
