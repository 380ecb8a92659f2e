"""The parser of the durations in environment variables, settings files and command-line options."""

from __future__ import annotations

import re
from typing import Final

__all__ = ["parse_seconds", "parse_with_units"]

_UNIT_MS: Final = {
    **dict.fromkeys(("ms", "msec", "millisecond", "milliseconds"), 1),
    **dict.fromkeys(("s", "sec", "secs", "second", "seconds"), 1000),
    **dict.fromkeys(("m", "min", "mins", "minute", "minutes"), 60_000),
    **dict.fromkeys(("h", "hr", "hrs", "hour", "hours"), 3_600_000),
    **dict.fromkeys(("d", "day", "days"), 86_400_000),
}
_PART: Final = r"(\d+(?:\.\d+)?|\.\d+)\s*([A-Za-z]+)\s*"  # a number and its unit


def parse_seconds(text: str) -> float:
    """
    Parse a number of seconds, or a duration with units, and return it in seconds. The caller checks the range.

    Raises:
        ValueError: The text is neither.
    """
    seconds = parse_with_units(text)
    if seconds is not None:
        return seconds
    try:
        return float(text)
    except ValueError:
        raise ValueError(
            f"{text!r} is neither a number of seconds nor a duration like 500ms, 10s, 5m, 1h30m or 7d"
        ) from None


def parse_with_units(text: str) -> float | None:
    """Return a duration such as "500ms" or "1h30m" in seconds, or None if `text` is anything else."""
    if not re.fullmatch(f"(?:{_PART})+", text.strip()):
        return None
    total_ms = 0.0
    for number, unit in re.findall(_PART, text):
        if unit == "M" or unit.lower() not in _UNIT_MS:  # to systemd and to many people, "6M" means six months
            return None
        total_ms += float(number) * _UNIT_MS[unit.lower()]
    return total_ms / 1000
