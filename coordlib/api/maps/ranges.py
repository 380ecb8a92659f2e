"""The arguments that select a range or a list of keys from any kind of map."""

from __future__ import annotations

from collections.abc import Iterable
from typing import Any, Generic, TypedDict

from coordlib.api.base import K
from coordlib.api.encoding.codec import Span, encode_key, key_range
from coordlib.errors import UsageError

__all__ = ["KeyRange", "encode_keys", "encode_range"]


class KeyRange(TypedDict, Generic[K], total=False):
    """
    The keyword arguments that select a range of items from a map.

    The items are all read at the same revision and are returned in key order::

        users.items(prefix="user/")
        jobs.keys(start=last + 1, limit=100)  # the next page

    Keys are str, bytes or int. A range contains keys of a single type, sorted as Python sorts them. If no range is
    given, int keys come first, followed by bytes and then str.

    Attributes:
        prefix: Select the keys that start with this str or bytes.
        start: The lower bound of the keys (inclusive).
        stop: The upper bound of the keys (exclusive).
        limit: The maximum number of items to return. Items beyond the limit are not read.
    """

    prefix: str | bytes | None
    start: K | None
    stop: K | None
    limit: int | None


def encode_keys(keys: Iterable[K]) -> dict[bytes, K]:
    """Validate the argument of `get_many`, and return each distinct key under its encoding."""
    if isinstance(keys, str | bytes | bytearray | memoryview) or not isinstance(keys, Iterable):
        raise UsageError(
            f"get_many() takes a list or another iterable of keys; got {keys!r:.50}. For one key, use get()"
        )
    return {encode_key(key): key for key in keys}


def encode_range(
    prefix: Any = None, start: Any = None, stop: Any = None, limit: int | None = None
) -> tuple[Span, int | None]:
    """Validate the arguments described by `KeyRange`, and return the range of encoded keys and the limit."""
    if limit is not None and (type(limit) is not int or limit < 0):
        raise UsageError(f"limit must be a non-negative integer; got {limit!r}")
    return key_range(prefix, start, stop), limit
