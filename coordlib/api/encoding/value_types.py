"""
Encoding of values with a declared type, as in `cluster.map("orders", value_type=Order)`.

The type can be anything that `codec` supports, a dataclass, a named tuple, a TypedDict, a pydantic model, a msgspec
struct, an Enum, or a list, tuple, set, dict or union of these. An object is stored as a dict of its fields, which has
two consequences:

* A field that is missing from an old value gets its default. For stored fields that the class lacks, see `versions`.
* If the same map is opened without a `value_type`, its values are dicts.

`TypedCodec` turns a value into built-in types with `converters`, and encodes the result with `codec`. A part of a value
that does not match its type raises the internal `Unfit`, which records where in the value that part is.

Invariant: decoding a value gives an equal value. Each value is decoded again before it is stored, and rejected if it
differs (see `equality`), unless `shapes` proves that it cannot. If sorting the keys would change an `OrderedDict`, the
value's dicts keep their order instead.
"""

from __future__ import annotations

import re
from dataclasses import is_dataclass
from functools import cached_property, lru_cache
from typing import Any, NamedTuple

from coordlib.api.encoding.codec import decode_value, encode_value
from coordlib.api.encoding.converters import Converter, Mode, converter_for, has_classes
from coordlib.api.encoding.equality import Reordered, check_equal
from coordlib.api.encoding.fields import classes_in
from coordlib.api.encoding.marks import Marks
from coordlib.api.encoding.renames import alias_pattern, apply_aliases
from coordlib.api.encoding.shapes import Shape, fits, shape_of
from coordlib.api.encoding.unfit import Unfit
from coordlib.api.encoding.unions import check_unions, lenient_classes
from coordlib.cbor import CBORError
from coordlib.errors import UsageError

__all__ = ["TypedCodec"]


class TypedCodec:
    """
    The encoder and decoder for values of `value_type`. `root` is the name of the value in error messages.

    Attributes:
        has_classes: True if values may contain instances of the application's classes, which can exist in several
            versions.
    """

    def __init__(self, value_type: Any, root: str = "value") -> None:
        self.has_classes = has_classes(value_type)
        self._restore = converter_for(value_type, Mode.RESTORE)
        self._store = converter_for(value_type, Mode.STORE)  # the inverse: typed value -> built-in types
        self.root = root
        self.value_type = value_type

    @cached_property
    def _store_in_order(self) -> Converter:
        return converter_for(self.value_type, Mode.STORE_IN_ORDER)

    @cached_property
    def _traits(self) -> _Traits:
        """These are found when the first value arrives, because a field may refer to a class that is defined later."""
        try:
            return _remembered_traits(self.value_type)
        except TypeError:  # an annotation with unhashable metadata
            return _find_traits(self.value_type)

    def encode(self, value: Any, *, source: bytes | None = None) -> bytes:
        """
        Encode `value`, and check that the result is decoded as an equal value.

        Args:
            source: The data that `value` has just been decoded from. If the result is the same, it needs no check.

        Raises:
            UsageError: The value has the wrong type, would come back changed, or has a type that cannot be stored.
        """
        try:
            return self._encode(value, source)
        except Unfit as unfit:
            raise unfit.refusal(self.root) from None
        except RecursionError:
            raise UsageError("the value is nested too deeply, or contains itself. Nothing was sent") from None

    def _encode(self, value: Any, source: bytes | None) -> bytes:
        stored = self._store(value)
        data = encode_value(stored, self.root)
        if data == source or self._comes_back_equal(value, stored):
            return data
        try:
            self._check_round_trip(value, data)
        except Reordered:
            data = encode_value(self._store_in_order(value), self.root, keeps_order=True)
            self._check_round_trip(value, data)
        return data

    def _comes_back_equal(self, value: Any, stored: Any) -> bool:
        """Return True if `value`, whose stored form is given, needs no round trip to show that it comes back equal."""
        return fits(self._traits.shape, value) and self._meets_constraints(stored)

    def _meets_constraints(self, stored: Any) -> bool:
        try:
            if self._traits.may_have_constraints:
                self._restore(stored)
        except Unfit:
            return False
        return True

    def keeps_everything(self, data: bytes) -> bool:
        """Return True if it is certain, without encoding it again, that decoding `data` loses and changes nothing."""
        if not self._traits.stored_shape:
            return False
        try:
            stored = decode_value(data)
        except CBORError:
            return False
        return fits(self._traits.stored_shape, stored) and self._meets_constraints(stored)

    def _check_round_trip(self, value: Any, data: bytes) -> None:
        stored = decode_value(data)
        self._apply_aliases(stored, data)
        check_equal(value, self._build(stored))

    def decode(self, data: bytes) -> Any:
        """Decode a value. Raise `Unfit` if the data does not match the type."""
        return self._build(self.stored_form(data))

    def stored_form(self, data: bytes) -> Any:
        """Decode a value to built-in types, with each field under its name even if it is stored under an alias."""
        stored = decode_value(data)
        self._apply_aliases(stored, data)
        return stored

    def _apply_aliases(self, stored: Any, data: bytes, marks: Marks | None = None) -> None:
        # Values are written without aliases, and searching the bytes is much faster than visiting the records.
        pattern = self._traits.alias_pattern
        if pattern is not None and pattern.search(data):
            apply_aliases(self.value_type, stored, marks)

    def _build(self, stored: Any) -> Any:
        value = self._restore(stored)
        if lenient := self._traits.lenient_classes:
            check_unions(lenient, value, stored)
        return value


class _Traits(NamedTuple):
    """The properties of a type that decide which passes a value needs."""

    alias_pattern: re.Pattern[bytes] | None
    lenient_classes: frozenset[type]
    shape: Shape
    stored_shape: Shape
    may_have_constraints: bool  # if it has a shape; only models and structs check them


def _find_traits(kind: Any) -> _Traits:
    return _Traits(
        alias_pattern(kind),
        lenient_classes(kind),
        shape=shape_of(kind, is_stored=False),
        stored_shape=shape_of(kind, is_stored=True),
        may_have_constraints=not all(map(is_dataclass, classes_in(kind))),
    )


_remembered_traits = lru_cache(maxsize=1024)(_find_traits)  # a transaction makes a new codec for each map that it opens
