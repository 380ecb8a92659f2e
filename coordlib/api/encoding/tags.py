"""
The CBOR tags with which `codec` stores tuples, datetimes, dates, UUIDs and Decimals.

CBOR has no basic type for these. A *tag* is a number that says how to interpret the item that it wraps. For example, a
UUID is stored as 16 bytes with the tag 37.
"""

from __future__ import annotations

from datetime import date, datetime, timezone
from decimal import Decimal
from functools import cache, partial
from typing import Any, Final
from uuid import UUID
from zoneinfo import ZoneInfo, available_timezones

import cbor2

from coordlib import cbor
from coordlib.api.encoding.unfit import Unfit

__all__ = ["DECIMAL_DIGITS_MAX", "OBJECT_TAG", "TAG_DECODERS", "has_exact_zone", "to_tagged_item"]

# Converting between Decimal and int takes quadratic time. PostgreSQL has the same limit for the precision of a NUMERIC.
DECIMAL_DIGITS_MAX: Final = 1000
DECIMAL_EXPONENT_MAX: Final = 10_000
_MANTISSA_LIMIT: Final = 10**DECIMAL_DIGITS_MAX

# The standard CBOR tags that values use. See https://www.iana.org/assignments/cbor-tags
_DATETIME_TAG: Final = 0
_BIG_INTEGER_TAG: Final = 2
_NEGATIVE_BIG_INTEGER_TAG: Final = 3
_DECIMAL_TAG: Final = 4
_UUID_TAG: Final = 37
_DATE_TAG: Final = 1004

OBJECT_TAG: Final = 27
"""
The CBOR tag for types that have no tag of their own. The content is [type name, arguments...].

Source: http://cbor.schmorp.de/generic-object
"""


def to_tagged_item(value: Any) -> cbor2.CBORTag:
    """Convert a datetime, date, UUID or Decimal to a tagged CBOR item. Raise `Unfit` for any other type."""
    kind = type(value)
    is_standard = kind.__module__ in ("datetime", "freezegun.api")  # freezegun swaps the classes for its own
    if is_standard and isinstance(value, datetime):
        if type(value.tzinfo) is timezone:  # a fixed offset
            return cbor2.CBORTag(_DATETIME_TAG, value.isoformat())
        if value.utcoffset() is None:
            return cbor2.CBORTag(OBJECT_TAG, ["python/datetime", value.isoformat()])
        if type(value.tzinfo) is ZoneInfo and value.tzinfo.key:
            return cbor2.CBORTag(OBJECT_TAG, ["python/datetime", value.isoformat(), value.tzinfo.key, value.fold])
        # It will be decoded with another kind of zone. A time that is repeated or skipped when the clocks change never
        # equals a time in another zone (PEP 495), so it would not be decoded as an equal value.
        if datetime.fromisoformat(value.isoformat()) != value:
            raise Unfit(
                "the clocks of its time zone change then, so it equals no time with an offset; use ZoneInfo or UTC"
            )
        if zone := _equivalent_zone(value):
            return cbor2.CBORTag(OBJECT_TAG, ["python/datetime", value.isoformat(), zone, value.fold])
        return cbor2.CBORTag(_DATETIME_TAG, value.isoformat())
    if is_standard and isinstance(value, date):
        return cbor2.CBORTag(_DATE_TAG, value.isoformat())
    if kind is UUID:
        return cbor2.CBORTag(_UUID_TAG, value.bytes)
    if kind is Decimal:
        sign, digits, exponent = value.as_tuple()
        if not isinstance(exponent, int):  # NaN and infinity have a letter as their exponent
            raise Unfit(f"{value} is not a finite number; use None or a str")
        if len(digits) > DECIMAL_DIGITS_MAX or abs(exponent) > DECIMAL_EXPONENT_MAX:
            raise Unfit(
                f"a Decimal may have {DECIMAL_DIGITS_MAX} digits and an exponent within {DECIMAL_EXPONENT_MAX} of "
                "zero; round it, or use a str"
            )
        mantissa = int(Decimal((sign, digits, 0)))
        return cbor2.CBORTag(_DECIMAL_TAG, [exponent, mantissa])
    raise Unfit(
        f"its type is {kind.__name__}; use None, bool, int, float, str, bytes, list, tuple, dict, datetime, date, "
        "Decimal or UUID, or give the map a value_type or a codec"
    )


def has_exact_zone(value: datetime) -> bool:
    """Return True if `value` is naive, has a fixed offset, or is decoded with the very `ZoneInfo` that it has."""
    zone = value.tzinfo
    if type(zone) is ZoneInfo:
        return zone.key in _known_zones() and zone is ZoneInfo(zone.key)
    return zone is None or type(zone) is timezone


def _equivalent_zone(value: datetime) -> str | None:
    """
    Return the name of the `ZoneInfo` that can replace the zone of `value`, if that is one of dateutil or pendulum.

    With only its offset, adding a day to such a time would give another result across a change of the clocks. That is
    not so with pytz, whose times keep their offset anyway.
    """
    if isinstance(value.tzinfo, ZoneInfo):
        name = value.tzinfo.key
    else:  # dateutil has no public attribute for this
        name = str(getattr(value.tzinfo, "_filename", "")).rpartition("zoneinfo/")[2]
    if not name or name.endswith("UTC") or name not in _known_zones():
        return None
    equivalent = value.replace(tzinfo=ZoneInfo(name))
    return name if equivalent.utcoffset() == value.utcoffset() and equivalent == value else None


# --- decoding: cbor2 passes each function the tag's content, and a flag that none of them needs -----------


def _restore_object(content: Any, _: bool) -> Any:
    """Decode the content of an OBJECT_TAG."""
    name, *arguments = content
    if name == "python/tuple":
        return tuple(arguments)
    if name == "python/datetime":
        return _restore_datetime(*arguments)
    raise ValueError(f"unknown type {name!r:.50}")


def _restore_big_integer(content: Any, _: bool, *, is_negative: bool) -> int:
    """Decode a big integer, which `encode_value` writes only for the mantissa of a Decimal."""
    if type(content) is not bytes:
        raise ValueError("a big integer must be a byte string")
    number = ~int.from_bytes(content) if is_negative else int.from_bytes(content)
    if abs(number) >= _MANTISSA_LIMIT:
        raise ValueError(f"a number has more than {DECIMAL_DIGITS_MAX} digits")
    return number


def _restore_decimal(content: Any, _: bool) -> Decimal:
    exponent, mantissa = content
    if type(exponent) is not int or type(mantissa) is not int or abs(exponent) > DECIMAL_EXPONENT_MAX:
        raise ValueError("a Decimal must consist of two integers, and its exponent must be within range")
    return Decimal(f"{mantissa}E{exponent}")


def _restore_aware_datetime(content: Any, _: bool) -> datetime:
    value = datetime.fromisoformat(content)
    if value.tzinfo is None:
        raise ValueError("a datetime with the standard tag must have an offset")
    return value


def _restore_datetime(text: str, zone: str | None = None, fold: int = 0) -> Any:
    value = datetime.fromisoformat(text)
    # `available_timezones` does not list the variants of each zone under "posix/" and "right/".
    if zone is None or zone.removeprefix("posix/").removeprefix("right/") not in _known_zones():
        return value  # if this host lacks the zone, the offset still gives the instant
    return value.replace(tzinfo=ZoneInfo(zone), fold=fold)


# Names are looked up here before they are passed to `ZoneInfo`, which searches the disk and tries imports for each
# unknown name. That would be slow for a value that holds thousands of unknown names.
_known_zones: Final = cache(available_timezones)


# Avoid cbor2's built-in decoders, because their lazy initialisation is not fork-safe (see `system.fork`).
TAG_DECODERS: Final = cbor.allow_tags(
    {
        _DATETIME_TAG: _restore_aware_datetime,
        _DATE_TAG: lambda text, _: date.fromisoformat(text),
        _UUID_TAG: lambda data, _: UUID(bytes=data),
        _BIG_INTEGER_TAG: partial(_restore_big_integer, is_negative=False),
        _NEGATIVE_BIG_INTEGER_TAG: partial(_restore_big_integer, is_negative=True),
        _DECIMAL_TAG: _restore_decimal,
        OBJECT_TAG: _restore_object,
    }
)
