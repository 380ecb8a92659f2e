"""
The encoding of values that all kinds of map share, through their base class `HasValues`.

A map encodes its values in one of three ways:

* By default, with the `CANONICAL` codec, which accepts built-in types.
* With a `TypedCodec`, if the application has declared a `value_type` such as a dataclass. That codec raises the
  internal `Unfit` if stored data does not match the type.
* With the application's own `Codec`, which may raise anything.

`HasValues` turns the failures of all three into coordlib's public errors.
"""

from __future__ import annotations

from contextlib import suppress
from typing import Generic, Never, TypeVar

from coordlib.api.base import K, V
from coordlib.api.encoding import versions
from coordlib.api.encoding.codec import CANONICAL, Codec
from coordlib.api.encoding.renames import find_rename
from coordlib.api.encoding.unfit import Unfit, UnknownClass
from coordlib.api.encoding.value_types import TypedCodec
from coordlib.cbor import CBORError
from coordlib.config.model import plain_name
from coordlib.errors import CoordError, KeyMissing, UsageError, ValueUnreadable

__all__ = ["DefaultOrNone", "DefaultOrNothing", "HasValues"]

# The types of the `default` argument of a map's `get` and `pop`. They make overloads unnecessary: if the argument is
# left out, `get` returns `V | None` and `pop` returns `V`. mypy rejects `default: DefaultOrNone = None`, so those
# signatures need an ignore comment.
DefaultOrNone = TypeVar("DefaultOrNone", default=None)
DefaultOrNothing = TypeVar("DefaultOrNothing", default=Never)


class HasValues(Generic[K, V]):
    """The base class of all maps. It holds the name, and encodes and decodes its values with a type or a codec."""

    def __init__(self, name: str, codec: Codec | TypedCodec | None, value_type: type[V] | None) -> None:
        if value_type is not None:
            if codec is not None:
                raise UsageError("a map has a value_type or a codec, not both")
            codec = TypedCodec(value_type)
        self.name = plain_name(name)
        self._codec = codec or CANONICAL
        self._is_typed = isinstance(codec, TypedCodec)  # the map has a `value_type`
        # The values may contain the application's classes, so a write must preserve unknown fields (see `_merge`).
        self._has_classes = isinstance(codec, TypedCodec) and codec.has_classes
        self._is_builtin_codec = self._is_typed or codec in (None, CANONICAL)

    def _encode(self, value: V) -> bytes:
        try:
            data = self._codec.encode(value)
        except Exception as error:
            if isinstance(error, CoordError) or self._is_builtin_codec:
                raise  # it is either a public error already, or a bug in coordlib
            raise UsageError(f"the map's codec cannot encode the value: {error!r}. Nothing was sent") from error
        if type(data) is not bytes:
            raise UsageError(f"the map's codec must encode to bytes, not {type(data).__name__}")
        return data

    def _decode(self, key: K, data: bytes) -> V:
        try:
            value: V = self._codec.decode(data)
        except Unfit as unfit:
            advice = "Use the version that wrote it" if isinstance(unfit, UnknownClass) else "Give new fields a default"
            if isinstance(self._codec, TypedCodec) and (
                rename := find_rename(self._codec.value_type, CANONICAL.decode(data))
            ):
                advice = rename.advice("The value")
            raise self._unreadable_error(key, data, unfit, advice) from None
        except Exception as error:
            if self._is_builtin_codec and not isinstance(error, CBORError):
                raise  # bad data would have caused `CBORError`, so the stored value is not to blame
            raise ValueUnreadable(
                f"key {key!r} of map {self.name!r} cannot be decoded: {error!r}. Use the same codec everywhere",
                map=self.name,
                key=key,
                value=data,
            ) from error
        return value

    def _merge(self, key: K, stored: bytes | None, data: bytes) -> bytes:
        """
        Return the new encoded value `data`, plus any fields of `stored` that the value class does not declare.

        This keeps a write from erasing fields that another version of the application has stored. `stored` is the
        key's current encoded value, or None if the key does not exist.

        Raises:
            ValueUnreadable: Those fields cannot be preserved.
        """
        if stored is None or not isinstance(self._codec, TypedCodec) or not self._has_classes:
            return data
        try:
            return versions.merge(self._codec, stored, data)
        except Unfit as unfit:
            raise self._unreadable_error(key, stored, unfit) from None

    def _merge_all(self, key: K, stored: list[bytes], values: list[bytes]) -> list[bytes]:
        """Preserve undeclared fields like `_merge`, but for a key of an eventual map that holds several values."""
        if not stored or not isinstance(self._codec, TypedCodec):
            return values
        try:
            return versions.merge_all(self._codec, stored, values)
        except Unfit as unfit:
            raise self._unreadable_error(key, stored[0], unfit) from None

    def _is_equal(self, stored: bytes | None, expected: bytes | None) -> bool:
        """
        Return True if the encoded values are equal as Python compares them. None stands for a missing key.

        Equal values can have different encodings, as `Decimal("0.00")` and `Decimal(0)` do, or two versions of a class.
        A value that this map cannot read is equal to no other.
        """
        if stored is None or expected is None or stored == expected:
            return stored == expected
        with suppress(Exception):  # the application's codec and its `__eq__` may raise anything
            if self._codec.decode(stored) == self._codec.decode(expected):
                return True
        return isinstance(self._codec, TypedCodec) and versions.is_equal(self._codec, stored, expected)

    def _unreadable_error(
        self, key: K, data: bytes, unfit: Unfit, advice: str = "Nothing was written. Use the version that wrote it"
    ) -> ValueUnreadable:
        return ValueUnreadable(
            f"key {key!r} of map {self.name!r}: {unfit.place()} does not fit the map's value_type: {unfit.why}. "
            f"{advice}, or change the value by a map without a value_type",
            map=self.name,
            key=key,
            value=CANONICAL.decode(data),
        )

    def _missing(self, key: K) -> KeyMissing:
        return KeyMissing(f"key {key!r} is not in map {self.name!r}", key=key)
