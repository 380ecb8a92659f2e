"""The check that a value comes back unchanged, which runs before a typed value is written."""

from __future__ import annotations

from collections import OrderedDict, abc
from collections.abc import Callable, Iterable
from datetime import time
from functools import cache
from typing import Any

from coordlib.api.encoding.hints import field_names
from coordlib.api.encoding.plain_types import PLAIN_TYPES
from coordlib.api.encoding.unfit import Unfit, invalid

__all__ = ["Reordered", "check_equal"]


class Reordered(Unfit):
    """Raised when an `OrderedDict`, whose equality depends on its order, would come back in another order."""


def check_equal(value: Any, decoded: Any) -> None:
    """
    Check that `decoded`, the result of encoding and decoding `value`, is equal to `value`.

    Objects are compared field by field, because their own `==` may compare identities or ignore some fields.

    Raises:
        Unfit: The values differ.
    """
    if value is decoded:
        return
    names = _compared_attributes(type(value))
    if names is not None:
        _check_attributes(value, decoded, names)
    elif isinstance(decoded, dict) and isinstance(value, abc.Mapping) and value.keys() == decoded.keys():
        if (isinstance(value, OrderedDict) or isinstance(decoded, OrderedDict)) and list(value) != list(decoded):
            raise Reordered("it would come back in another order; use a list of pairs")
        _check_items(value, decoded, keys=value)
    elif isinstance(value, (list, tuple)) and isinstance(value, type(decoded)) and len(value) == len(decoded):
        # `value` may be of a subclass of the decoded type, but a list must not come back as a tuple, or the reverse.
        _check_items(value, decoded, keys=range(len(value)))
    elif isinstance(value, time) and value.tzinfo is not None and value.utcoffset() is None:
        # Without a date, such a zone has no offset, so the time equals the naive one that would come back.
        raise Unfit("it would come back without its time zone; store the name of the zone in another field")
    else:
        try:
            is_equal = bool(value == decoded)
        except Exception as error:
            raise invalid("value", error) from None
        if not is_equal:
            raise Unfit(f"it would come back changed, as {decoded!r:.50}")


def _find_compared_attributes(kind: type) -> list[str] | None:
    """Return the attributes by which instances of `kind` are compared, or None if they are compared in another way."""
    names = None if issubclass(kind, tuple) else field_names(kind)  # a named tuple is compared item by item
    if names is None:
        return None
    # pydantic keeps private attributes and extra fields apart from the declared fields.
    hidden = [name for name in ("__pydantic_private__", "__pydantic_extra__") if hasattr(kind, name)]
    return [*names, *hidden]


_compared_attributes: Callable[[Any], list[str] | None] = cache(_find_compared_attributes)


def _check_attributes(value: Any, decoded: Any, names: Iterable[str]) -> None:
    if type(decoded) is not type(value):
        raise Unfit(f"it would come back as another type, {type(decoded).__name__}")
    for name in names:
        part = getattr(value, name, None)
        decoded_part = getattr(decoded, name, None)
        if type(part) in PLAIN_TYPES and type(part) is type(decoded_part) and part == decoded_part:
            continue
        try:
            check_equal(part, decoded_part)
        except Unfit as unfit:
            unfit.path.append(f".{name}")
            raise


def _check_items(value: Any, decoded: Any, keys: Iterable[Any]) -> None:
    for key in keys:
        part = value[key]
        decoded_part = decoded[key]
        if type(part) in PLAIN_TYPES and type(part) is type(decoded_part) and part == decoded_part:
            continue
        try:
            check_equal(part, decoded_part)
        except Unfit as unfit:
            unfit.path.append(f"[{key!r:.50}]")
            raise
