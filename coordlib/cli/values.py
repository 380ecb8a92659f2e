"""Parsing and printing of map values and events on the command line, where they are written as JSON."""

from __future__ import annotations

import argparse
import json
import sys
from collections.abc import Iterable, Mapping
from itertools import islice
from typing import Any

from coordlib.cli.output import format_table, show, show_error
from coordlib.errors import UsageError

__all__ = ["parse_json", "print_rows", "read_argument", "to_json"]


def read_argument(text: str) -> str:
    """Return `text`, or all of standard input if it is "-"."""
    if text != "-":
        return text
    try:
        return sys.stdin.buffer.read().decode("utf-8-sig")
    except UnicodeDecodeError as error:
        raise UsageError(f"standard input is not UTF-8 ({error}). Nothing was written") from None


def parse_json(text: str, advice: str) -> Any:
    """Parse `text` as JSON. If it is invalid, raise a `UsageError` whose message ends with `advice`."""
    try:
        return json.loads(text)
    except (ValueError, RecursionError) as error:
        raise UsageError(f"{text!r:.60} is not valid JSON ({error}). Nothing was written. {advice}") from error


def to_json(value: Any) -> str:
    """Format `value` as JSON. Bytes are written in hexadecimal, and dates and other unsupported types as strings."""
    text = json.dumps(_plain(value), ensure_ascii=False)
    if text.isprintable():
        return text
    return "".join(map(_escape_if_unprintable, text))


def _escape_if_unprintable(character: str) -> str:
    """
    Replace an unprintable character with its JSON escape.

    Otherwise `show` would escape the character when it prints the text, in a form that might not be valid JSON.
    """
    if character.isprintable():
        return character
    return json.dumps(character)[1:-1]  # without the quotes


def _plain(value: Any) -> Any:
    """Convert `value` recursively to the types that JSON supports."""
    if isinstance(value, Mapping):
        return {str(_plain(key)): _plain(item) for key, item in value.items()}
    if isinstance(value, list | tuple | set | frozenset):
        return [_plain(item) for item in value]
    if isinstance(value, bytes):
        return value.hex()
    return value if isinstance(value, str | int | float | None) else str(value)


def print_rows(arguments: argparse.Namespace, rows: Iterable[dict[str, Any]], empty: str) -> None:
    """
    Print as many rows as the `-n` option allows, as a table or as a JSON list.

    If a table has no rows, print `empty`.
    """
    fetched = list(islice(rows, arguments.count + 1))  # the extra row reveals whether there are more
    shown = fetched[: arguments.count]
    if arguments.json:
        show(to_json(shown))
    elif shown:
        cells = [[_cell(column, value) for column, value in row.items()] for row in shown]
        header = list(shown[0])
        show(*format_table([header, *cells]))
    else:
        show(empty)
    if len(fetched) > len(shown):
        show_error("... and more (-n)")


def _cell(column: str, value: Any) -> str:
    """Format a cell as JSON. Strings are not quoted, except for map values, where "1" must differ from 1."""
    return value if isinstance(value, str) and column != "value" else to_json(value)
