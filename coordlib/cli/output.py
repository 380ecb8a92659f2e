"""Output functions for all commands. They escape everything, because much of the text comes from applications."""

from __future__ import annotations

import sys
from datetime import UTC, datetime

from coordlib.credentials import redact
from coordlib.escaping import printable, printable_lines

__all__ = ["format_time", "show", "show_error"]


def show(*lines: object, flush: bool = False) -> None:
    """Print each argument as exactly one line of standard output."""
    print(*(printable(str(line)) for line in lines), sep="\n", flush=flush)


def show_error(message: str) -> None:
    """Print a message, which may have several lines, to standard error. Credentials in it are redacted."""
    if sys.stderr is not None:  # if it is closed, `print` would fall back to standard output
        print(printable_lines(redact(message)), file=sys.stderr)


def format_time(unix_ms: int) -> str:
    return datetime.fromtimestamp(unix_ms / 1000, UTC).isoformat(timespec="seconds")
