"""
The values that are stored as text: a `timedelta`, a `time`, and a key of a dict that is an int, a UUID or a date.

pydantic and msgspec read these ISO 8601 forms, and the forms that they write are read here, so an application can
replace one kind of class with another.
"""

from __future__ import annotations

import re
from collections.abc import Callable, Iterator
from contextlib import suppress
from datetime import date, time, timedelta
from typing import Any, Final, NamedTuple
from uuid import UUID

from coordlib.api.encoding.tags import DECIMAL_DIGITS_MAX

__all__ = ["TEXT_FORMS", "parse_key"]

# pydantic writes 365 days as a year. Months have no fixed length, and neither library writes them.
_DURATION: Final = re.compile(
    r"(?P<sign>-?)P(?!$)(?:(?P<years>\d+)Y)?(?:(?P<days>\d+)D)?"
    r"(?:T(?!$)(?:(?P<hours>\d+)H)?(?:(?P<minutes>\d+)M)?(?:(?P<seconds>\d+)(?:\.(?P<fraction>\d{1,6}))?S)?)?"
)


def _format_duration(duration: timedelta) -> str:
    """Return a text such as "P2DT90.5S", which has only days and seconds."""
    sign = "-" if duration.days < 0 else ""
    length = abs(duration)
    days = f"{length.days}D" if length.days or not length else ""
    seconds = f"{length.seconds}.{length.microseconds:06}".rstrip("0").removesuffix(".")
    return f"{sign}P{days}" if seconds == "0" else f"{sign}P{days}T{seconds}S"


def _parse_duration(text: str) -> timedelta:
    match = _DURATION.fullmatch(text)
    if match is None:
        raise ValueError(f"{text!r:.50} is not a duration such as 'P2DT90.5S'")
    parts = match.groupdict("0")
    length = timedelta(
        days=365 * int(parts["years"]) + int(parts["days"]),
        hours=int(parts["hours"]),
        minutes=int(parts["minutes"]),
        seconds=int(parts["seconds"]),
        microseconds=int(parts["fraction"].ljust(6, "0")),
    )
    return -length if parts["sign"] else length


class TextForm(NamedTuple):
    format: Callable[[Any], str]
    parse: Callable[[str], Any]


TEXT_FORMS: Final[dict[type, TextForm]] = {
    timedelta: TextForm(_format_duration, _parse_duration),
    time: TextForm(time.isoformat, time.fromisoformat),
}


def parse_key(text: str) -> Iterator[int | UUID | date]:
    """Yield each key other than a str that the stored key `text` may stand for."""
    if len(text) <= DECIMAL_DIGITS_MAX and text.removeprefix("-").isdecimal():
        yield int(text)
        return
    for parse in (UUID, date.fromisoformat):
        with suppress(ValueError):
            yield parse(text)
