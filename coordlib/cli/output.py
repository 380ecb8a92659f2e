"""Output functions for all commands. They escape everything, because much of the text comes from applications."""

from __future__ import annotations

import sys
from collections.abc import Mapping, Sequence
from datetime import UTC, datetime

from coordlib.credentials import redact
from coordlib.escaping import printable, printable_lines

__all__ = ["format_records", "format_table", "format_time", "show", "show_error"]


def show(*lines: object, flush: bool = False) -> None:
    """Print each argument as exactly one line of standard output."""
    print(*(printable(str(line)) for line in lines), sep="\n", flush=flush)


def show_error(message: str) -> None:
    """Print a message, which may have several lines, to standard error. Credentials in it are redacted."""
    if sys.stderr is not None:  # if it is closed, `print` would fall back to standard output
        print(printable_lines(redact(message)), file=sys.stderr)


def format_time(unix_ms: int) -> str:
    return datetime.fromtimestamp(unix_ms / 1000, UTC).isoformat(timespec="seconds")


def format_table(rows: Sequence[Sequence[object]]) -> list[str]:
    """Format `rows` as lines of text with aligned columns. The first row is the header."""
    text_rows = [[printable(str(cell)) for cell in row] for row in rows]
    widths = [max(map(len, column)) for column in zip(*text_rows, strict=True)]
    lines = []
    for row in text_rows:
        padded = [cell.ljust(width) for cell, width in zip(row, widths, strict=True)]
        lines.append("  ".join(padded).rstrip())
    return lines


def format_records(records: Sequence[Mapping[str, object]]) -> list[str]:
    """Format one or more dicts with the same keys as a table, whose header consists of those keys."""
    header = list(records[0])
    rows = [list(record.values()) for record in records]
    return format_table([header, *rows])
