"""What the handles of all maps share: how they store their values, and their type variables."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any, Generic, cast

from coordlib.api.core.codec import CANONICAL, Codec, Unfit
from coordlib.api.core.value_types import codec_for
from coordlib.errors import KeyMissing, UsageError, ValueUnreadable

__all__ = ["NOT_GIVEN", "HasValues"]

if TYPE_CHECKING:
    # Type checkers know this module, installed or not. Thanks to the defaults, `Map` is short for `Map[Any, Any]`, and `get`
    # and `pop` need no overloads. But mypy does not accept None as the value of a parameter of type `DefaultOrNone`.
    from typing import Never

    from typing_extensions import TypeVar

    K = TypeVar("K", default=Any)
    V = TypeVar("V", default=Any)
    DefaultOrNone = TypeVar("DefaultOrNone", default=None)
    DefaultOrNothing = TypeVar("DefaultOrNothing", default=Never)
else:
    from typing import TypeVar

    K, V = TypeVar("K"), TypeVar("V")


class _NotGiven:
    def __repr__(self) -> str:  # `help()` shows it in signatures
        return "<not given>"


NOT_GIVEN: Never = cast("Never", _NotGiven())
"""The default of an argument that may have any value, also None."""


class HasValues(Generic[K, V]):
    """A map with a name, whose values have a type or a codec."""

    def __init__(self, name: str, codec: Codec | None, value_type: type[V] | None) -> None:
        if value_type is not None:
            if codec is not None:
                raise UsageError("a map has a value_type or a codec, not both")
            codec = codec_for(value_type)
        self.name = name
        self._codec = codec or CANONICAL

    def _encode(self, value: V) -> bytes:
        data = self._codec.encode(value)
        if type(data) is not bytes:
            raise UsageError(f"the map's codec must encode to bytes, not {type(data).__name__}")
        return data

    def _decode(self, key: K, data: bytes) -> V:
        try:
            value: V = self._codec.decode(data)
        except Unfit as unfit:
            raise ValueUnreadable(
                f"key {key!r} of map {self.name!r}: {unfit.place()} does not fit the map's value_type: {unfit.why}. Give new "
                "fields a default; change old values by a map without a value_type",
                map=self.name,
                key=key,
                value=CANONICAL.decode(data),
            ) from None
        return value

    def _missing(self, key: K) -> KeyMissing:
        return KeyMissing(f"key {key!r} is not in map {self.name!r}", key=key)
