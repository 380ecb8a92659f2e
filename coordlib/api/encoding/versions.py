"""
Support for values that were written by another version of their class, as happens in every rolling deployment.

This module does not inspect class declarations. Instead, it decodes a stored value and encodes it again, which gives
the *known* part of the value. Anything else in the stored value is *unknown*. The same rule therefore works for
dataclasses, pydantic and msgspec, at any depth.

A write is a three-way merge of the stored value, its known part and the new value. An unknown field stays with its
object.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Mapping, Sequence
from typing import Any

from coordlib.api.encoding.codec import Unfit, decode_value, encode_value
from coordlib.api.encoding.value_types import TypedCodec
from coordlib.cbor import CBORError
from coordlib.errors import UsageError

__all__ = ["is_equal", "merge", "merge_all"]


def is_equal(codec: TypedCodec, stored: bytes, expected: bytes) -> bool:
    """Return True if the encoded values `stored` and `expected` are equal when read with this process's value class."""
    if stored == expected:
        return True
    known = _known_part(codec, stored)
    if known is None or known == expected:
        return known is not None
    again = _known_part(codec, stored) or known
    return again != known and _agrees(*map(decode_value, (expected, known, again)))


def _agrees(expected: Any, first: Any, second: Any) -> bool:
    """
    Return True if `expected` matches two decodings of the same value, ignoring the parts in which the decodings differ.

    They differ where a missing field has a varying default, such as a new id or the current time.
    """
    if _is_same(first, second):
        return _is_same(expected, first)
    if type(expected) is type(first) is type(second) is dict:
        keys = first.keys()
        return expected.keys() == keys and all(_agrees(expected[k], first[k], second.get(k)) for k in keys)
    if type(first) in (list, tuple) and type(expected) is type(first) is type(second):
        return len(expected) == len(first) and all(map(_agrees, expected, first, second))
    return True


def merge(codec: TypedCodec, stored: bytes, new: bytes) -> bytes:
    """
    Copy the fields of `stored` that this process's value class does not declare into `new`, and return the result.

    Raises:
        Unfit: Those fields cannot be preserved.
    """
    known = _known_part(codec, stored)
    if known == stored:
        return new
    if known is None:
        _check_replaceable(stored, [new])
        return new
    objects = codec.decode(stored), codec.decode(new)
    merged = encode_value(_merge(decode_value(stored), decode_value(known), decode_value(new), *objects))
    if not is_equal(codec, merged, new):
        raise Unfit("it has fields that this version does not know, and they would change the new value")
    return merged


def merge_all(codec: TypedCodec, stored: Sequence[bytes], new: Sequence[bytes]) -> list[bytes]:
    """Preserve unknown fields like `merge`, but for a key that holds several values."""
    readable = {each: known for each in stored if (known := _known_part(codec, each)) is not None}
    for each in stored:
        if each not in readable:
            _check_replaceable(each, new)
    items = [list(map(decode_value, values)) for values in (readable, readable.values(), new)]
    return list(map(encode_value, _merge_items(*items)))


def _check_replaceable(unreadable: bytes, new: Sequence[bytes]) -> None:
    """
    Check that a stored value that cannot be decoded can be overwritten without dropping any of its fields.

    Raise `Unfit` unless one of the `new` values has all the fields and items of `unreadable`.
    """
    stored = _plain(unreadable)
    lost = [_lost_part(stored, each) for each in list(map(decode_value, new)) or [None]]
    if all(lost):
        raise Unfit(f"it cannot be read, and the write would erase {lost[0]}")


def _lost_part(stored: Any, new: Any) -> str:
    """Return the path of a field or item that is in `stored` but not in `new`, or "" if there is none."""
    new_parts = _parts(new)
    for name, part in _parts(stored).items():
        if name not in new_parts:
            return f"[{name!r:.50}]"
        if lost := _lost_part(part, new_parts[name]):
            return f"[{name!r:.50}]{lost}"
    return ""


def _parts(value: Any) -> dict[Any, Any]:
    if type(value) in (list, tuple):
        return dict(enumerate(value))
    return value if type(value) is dict else {}


def _merge(stored: Any, known: Any, new: Any, old_object: Any, new_object: Any) -> Any:
    if type(stored) is type(known) is type(new) is dict:
        if type(old_object) is not type(new_object):
            return new  # a different class of a union, so the old fields do not apply
        merged = {name: part for name, part in stored.items() if name not in known} | new
        for name in new:
            if name in stored and name in known:
                objects = _part(old_object, name), _part(new_object, name)
                try:
                    merged[name] = _merge(stored[name], known[name], new[name], *objects)
                except Unfit as unfit:
                    unfit.path.append(f"[{name!r:.50}]")
                    raise
        return merged
    if all(type(each) in (list, tuple) for each in (stored, known, new)):
        return type(new)(_merge_items(stored, known, new))
    return stored if _is_same(known, new) else new  # an Enum may read a new member as a default


def _merge_items(stored: Sequence[Any], known: Sequence[Any], new: Sequence[Any]) -> Sequence[Any]:
    """
    Return the items of the list `new`, with the undeclared fields of the matching `stored` items restored.

    `known` is `stored` without the fields that the class does not declare. List items have no names, so only unchanged
    items can be matched.
    """
    if not _has_unknown(stored, known):
        return new
    if len(stored) != len(known):
        raise Unfit("it has items that this version does not know, and the write would erase them")
    left: dict[bytes, deque[tuple[Any, Any]]] = {}
    for pair in zip(stored, known, strict=True):
        left.setdefault(encode_value(pair[1]), deque()).append(pair)
    merged = []
    has_others = False
    for item in new:
        pairs = left.get(encode_value(item))
        has_others |= not pairs
        merged.append(pairs.popleft()[0] if pairs else item)
    if has_others and any(_has_unknown(*pair) for pairs in left.values() for pair in pairs):
        raise Unfit("the write changes an item that has fields which this version does not know")
    return merged


def _has_unknown(stored: Any, known: Any) -> bool:
    if type(stored) is type(known) is dict:
        return any(name not in known or _has_unknown(part, known[name]) for name, part in stored.items())
    if type(stored) in (list, tuple) and type(known) in (list, tuple):
        return len(stored) > len(known) or any(map(_has_unknown, stored, known))
    return False


def _known_part(codec: TypedCodec, stored: bytes) -> bytes | None:
    """Decode and re-encode `stored`, which drops any undeclared fields. Return None if it cannot be decoded."""
    try:
        return codec.encode(codec.decode(stored), source=stored)
    except (Unfit, CBORError, UsageError):
        return None


def _plain(stored: bytes) -> Any:
    try:
        return decode_value(stored)
    except CBORError:  # written with another codec
        return None


def _part(whole: Any, name: str) -> Any:
    """Return the field or dict entry of `whole` that is stored under `name`, or None if there is none."""
    if isinstance(whole, Mapping):
        return whole.get(int(name) if name not in whole and name.isdecimal() else name)
    if name in getattr(whole, "__struct_encode_fields__", ()):  # msgspec can rename fields
        name = whole.__struct_fields__[whole.__struct_encode_fields__.index(name)]
    return getattr(whole, name, None)


def _is_same(a: Any, b: Any) -> bool:
    """Return True if `a` and `b` have the same encoding. Unlike `==`, this distinguishes 1 from 1.0 and from True."""
    return encode_value(a) == encode_value(b)
