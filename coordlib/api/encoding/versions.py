"""
Support for values that were written by another version of their class, as happens in every rolling deployment.

If a newer version of the application has added a field, an older one that reads and rewrites the value must not erase
it. Maps with a `value_type` therefore call `merge` before they write, and `is_equal` to compare with an expected value.

Unless `shapes` shows that a stored value has exactly the declared fields, this module decodes it and encodes it again,
which gives the *known* part of the value. Anything else in the stored value is *unknown*. This rule works for
dataclasses, pydantic and msgspec, at any depth, and whatever code they run.

A write is a three-way merge of the stored value, its known part and the new value. For example, if the stored value is
`{"qty": 1, "note": "x"}` and this version's class has no `note`, the known part is `{"qty": 1}`. Writing `{"qty": 2}`
then stores `{"qty": 2, "note": "x"}`. If an unknown field cannot be kept with its object, the write is refused.

The merge costs a read before each write. Protocol Buffers keep unknown fields on the object instead, but here
constructors and `dataclasses.replace` would drop them. The state machine cannot merge, because it knows no classes.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Mapping, Sequence
from itertools import chain
from typing import Any

from coordlib.api.encoding.codec import decode_value, encode_value
from coordlib.api.encoding.texts import parse_key
from coordlib.api.encoding.unfit import Unfit
from coordlib.api.encoding.value_types import TypedCodec
from coordlib.cbor import CBORError
from coordlib.errors import UsageError

__all__ = ["is_equal", "merge", "merge_all"]


def is_equal(codec: TypedCodec, stored: bytes, expected: bytes) -> bool:
    """Return True if the encoded values `stored` and `expected` are equal when read with this process's value class."""
    if stored == expected:
        return True
    known = _known_part(codec, stored)
    if known is None:
        return False
    if known == expected:
        return True
    # If `stored` lacks a field whose default varies, such as a new id or the current time, no expected value would ever
    # equal it. Decode it a second time to find such fields, and leave them out of the comparison.
    known_again = _known_part(codec, stored)
    if known_again is None or known_again == known:
        return False
    return _matches_stable_parts(decode_value(expected), decode_value(known), decode_value(known_again))


def _matches_stable_parts(expected: Any, first: Any, second: Any) -> bool:
    """
    Return True if `expected` matches two decodings of one value, ignoring the parts in which those two differ.

    If they are `{"qty": 1, "id": 7}` and `{"qty": 1, "id": 8}`, then `expected` needs a `qty` of 1, and any `id`.
    """
    if _is_same(first, second):
        return _is_same(expected, first)
    have_same_type = type(expected) is type(first) is type(second)
    if have_same_type and type(first) is dict:
        if expected.keys() != first.keys():
            return False
        return all(_matches_stable_parts(expected[name], first[name], second.get(name)) for name in first)
    if have_same_type and type(first) in (list, tuple):
        return len(expected) == len(first) and all(map(_matches_stable_parts, expected, first, second, strict=False))
    return True  # this part varies, so anything matches it


def merge(codec: TypedCodec, stored: bytes, new: bytes) -> bytes:
    """
    Copy the fields of `stored` that this process's value class does not declare into `new`, and return the result.

    Raises:
        Unfit: Those fields cannot be preserved.
    """
    if codec.keeps_everything(stored):
        return new
    known = _known_part(codec, stored)
    if known == stored:  # nothing is unknown
        return new
    if known is None:  # this version cannot read the stored value at all
        _check_replaceable(stored, [new])
        return new
    old_object = codec.decode(stored)
    new_object = codec.decode(new)
    new_form = decode_value(new)
    # An alias from which a field was read is not in the stored form, so it does not count as unknown, and is dropped.
    combined = _merge_value(codec.stored_form(stored), decode_value(known), new_form, old_object, new_object)
    has_own_order = encode_value(new_form) != new  # because of an `OrderedDict`
    merged = encode_value(combined, keeps_order=has_own_order)
    # Reading the merged value back must give what the application has written.
    if not is_equal(codec, merged, (has_own_order and _known_part(codec, new)) or new):
        raise Unfit("it has fields that this version does not know, and they would change the new value")
    return merged


def merge_all(codec: TypedCodec, stored: Sequence[bytes], new: Sequence[bytes]) -> list[bytes]:
    """Preserve unknown fields like `merge`, but for a key that holds several values."""
    known_parts: dict[bytes, bytes] = {}  # each stored value that can be decoded, with its known part
    for data in stored:
        known = _known_part(codec, data)
        if known is not None:
            known_parts[data] = known
    for data in stored:
        if data not in known_parts:
            _check_replaceable(data, new)
    merged = _merge_items(
        stored=[codec.stored_form(data) for data in known_parts],
        known=[decode_value(data) for data in known_parts.values()],
        new=[decode_value(data) for data in new],
    )
    return [encode_value(item, keeps_order=True) for item in merged]


def _check_replaceable(unreadable: bytes, new: Sequence[bytes]) -> None:
    """
    Check that a stored value that cannot be decoded can be overwritten without dropping any of its fields.

    Raise `Unfit` unless one of the `new` values has all the fields and items of `unreadable`.
    """
    stored = _decode_or_none(unreadable)
    # Writing no values at all is checked like writing None, because neither keeps any field.
    replacements = [decode_value(data) for data in new] or [None]
    lost_paths = [_first_lost_path(stored, replacement) for replacement in replacements]
    if all(lost_paths):  # every replacement would lose something
        raise Unfit(f"it cannot be read, and the write would erase {lost_paths[0]}")


def _first_lost_path(stored: Any, new: Any) -> str:
    """Return the path of a field or item that is in `stored` but not in `new`, or "" if there is none."""
    new_parts = _parts(new)
    for name, part in _parts(stored).items():
        if name not in new_parts:
            return f"[{name!r:.50}]"
        if lost := _first_lost_path(part, new_parts[name]):
            return f"[{name!r:.50}]{lost}"
    return ""


def _parts(value: Any) -> dict[Any, Any]:
    """Return the fields of a dict by name, or the items of a list by index. Other values have no parts."""
    if type(value) in (list, tuple):
        return dict(enumerate(value))
    return value if type(value) is dict else {}


def _merge_value(stored: Any, known: Any, new: Any, old_object: Any, new_object: Any) -> Any:
    """
    Return `new` with the unknown fields of `stored` added, at any depth. `known` is the known part of `stored`.

    Those three are plain values, in which objects are dicts. `old_object` and `new_object` are the application's
    objects for `stored` and `new`, which show whether a dict still stands for the same class.
    """
    if type(stored) is type(known) is type(new) is dict:
        if type(old_object) is not type(new_object):
            return new  # a different class of a union, so the old fields do not apply
        unknown = {name: part for name, part in stored.items() if name not in known}
        merged = unknown | new
        for name in new:
            if name in stored and name in known:
                old_field = _field_of(old_object, name)
                new_field = _field_of(new_object, name)
                try:
                    merged[name] = _merge_value(stored[name], known[name], new[name], old_field, new_field)
                except Unfit as unfit:
                    unfit.path.append(f"[{name!r:.50}]")
                    raise
        return merged
    if all(type(value) in (list, tuple) for value in (stored, known, new)):
        return type(new)(_merge_items(stored, known, new))
    # Keep the stored value if the application has not changed it. For example, an Enum may read a member that it does
    # not know as a fallback member, and writing that back would replace the real one.
    return stored if _is_same(known, new) else new


def _merge_items(stored: Sequence[Any], known: Sequence[Any], new: Sequence[Any]) -> Sequence[Any]:
    """
    Return the items of the list `new`, with the undeclared fields of the matching `stored` items restored.

    `known` is `stored` without the fields that the class does not declare. List items have no names, so only unchanged
    items can be matched. If `[{"qty": 1, "note": "x"}]` is stored, a new `{"qty": 1}` gets its note back at any index,
    but writing `[{"qty": 2}]` is refused.
    """
    if not _has_unknown_parts(stored, known):
        return new
    if len(stored) != len(known):
        raise Unfit("it has items that this version does not know, and the write would erase them")
    # The (stored item, known part) pairs that no new item has matched yet, by the encoding of the known part.
    unmatched: dict[bytes, deque[tuple[Any, Any]]] = {}
    for stored_item, known_item in zip(stored, known, strict=True):
        unmatched.setdefault(encode_value(known_item), deque()).append((stored_item, known_item))
    merged = []
    has_new_items = False
    for item in new:
        candidates = unmatched.get(encode_value(item))
        if candidates:
            stored_item, _ = candidates.popleft()
            merged.append(stored_item)
        else:
            has_new_items = True
            merged.append(item)
    if has_new_items:
        # A stored item without a match may have been removed, but it may also have been changed into a new item.
        for stored_item, known_item in chain.from_iterable(unmatched.values()):
            if _has_unknown_parts(stored_item, known_item):
                raise Unfit("the write changes an item that has fields which this version does not know")
    return merged


def _has_unknown_parts(stored: Any, known: Any) -> bool:
    """Return True if `stored` has a field or item, at any depth, that is missing from its known part."""
    if type(stored) is type(known) is dict:
        return any(name not in known or _has_unknown_parts(part, known[name]) for name, part in stored.items())
    if type(stored) in (list, tuple) and type(known) in (list, tuple):
        return len(stored) > len(known) or any(map(_has_unknown_parts, stored, known, strict=False))
    return False


def _known_part(codec: TypedCodec, stored: bytes) -> bytes | None:
    """Decode and re-encode `stored`, which drops any undeclared fields. Return None if it cannot be decoded."""
    try:
        return codec.encode(codec.decode(stored), source=stored)
    except Unfit, CBORError, UsageError:
        return None


def _decode_or_none(stored: bytes) -> Any:
    try:
        return decode_value(stored)
    except CBORError:  # written with another codec
        return None


def _field_of(whole: Any, name: str) -> Any:
    """Return the field or dict entry of `whole` that is stored under `name`, or None if there is none."""
    if isinstance(whole, Mapping):
        keys = chain([name], parse_key(name))  # other keys are stored as strings too
        return next((whole[key] for key in keys if key in whole), None)
    if name in getattr(whole, "__struct_encode_fields__", ()):  # msgspec can rename fields
        name = whole.__struct_fields__[whole.__struct_encode_fields__.index(name)]
    return getattr(whole, name, None)


def _is_same(a: Any, b: Any) -> bool:
    """Return True if `a` and `b` have the same encoding. Unlike `==`, this distinguishes 1 from 1.0 and from True."""
    return encode_value(a) == encode_value(b)
