"""
`pop` and `popitem`, which must not remove a value that they cannot return.

If decoding is expected to fail now and then, as when two versions of a class share a map, they read and decode the
value first, and then remove it if it is still the same.

With the default codec, only a value that was written with another codec fails. That is not worth a read, so they remove
the value at once, and put it back if it fails. They also do that if the key keeps changing after each read.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Final

from coordlib.api.context.guards import EncodedGuard
from coordlib.api.maps.backends import MapBackend
from coordlib.errors import CoordError, ValueUnreadable
from coordlib.operations.request import OpGen

__all__ = ["pop_gen", "popitem_gen"]

ATTEMPTS_MAX: Final = 16
CHOICES_STEP: Final = 16  # each time that another caller takes the chosen item, `popitem` chooses among this many more

type Decoder[T] = Callable[[bytes, bytes], T]
"""A function that decodes a key and its value, or raises `ValueUnreadable`."""


def pop_gen[T](
    backend: MapBackend, key: bytes, guard: EncodedGuard, decode: Decoder[T], *, decodes_first: bool
) -> OpGen[T | None]:
    """Remove `key`, and return its decoded item, or None if it is missing."""
    if decodes_first:
        (value,) = yield from backend.stored_gen([key])
        for _ in range(ATTEMPTS_MAX):
            item = None if value is None else decode(key, value)
            # This is also sent for a missing key, because it checks the guard and brings a local copy up to date.
            comparison = yield from backend.compare_and_set_gen(key, value, None, guard, None)
            if comparison.is_match:
                return item
            value = comparison.actual
    value = yield from backend.pop_gen(key, guard)
    return None if value is None else (yield from _decode_or_put_back_gen(backend, key, value, decode))


def popitem_gen[T](backend: MapBackend, decode: Decoder[T], *, decodes_first: bool) -> OpGen[T | None]:
    """Remove an item and return it decoded, or return None if the map is empty."""
    if decodes_first:
        choice_count = 1
        revision = 0
        for _ in range(ATTEMPTS_MAX):
            choices = yield from backend.first_items_gen(choice_count)
            if not choices:
                return None
            # Callers that have lost the same item have received different revisions, and so now choose different ones.
            key, value = choices[revision % len(choices)]
            item = decode(key, value)
            comparison = yield from backend.compare_and_set_gen(key, value, None, None, None)
            if comparison.is_match:
                return item
            revision = comparison.revision
            choice_count += CHOICES_STEP
    removed = yield from backend.popitem_gen()
    return None if removed is None else (yield from _decode_or_put_back_gen(backend, *removed, decode))


def _decode_or_put_back_gen[T](backend: MapBackend, key: bytes, value: bytes, decode: Decoder[T]) -> OpGen[T]:
    try:
        return decode(key, value)
    except ValueUnreadable as unreadable:
        try:
            yield from backend.setdefault_gen(key, value, None)
        except CoordError as error:
            unreadable.extend_message(f"The key was removed, and putting it back has failed: {error}")
        raise
