"""Parsing and printing of map values and events on the command line, where they are written as JSON."""

from __future__ import annotations

import argparse
import json
import sys
from collections.abc import Iterable, Iterator, Mapping
from itertools import islice
from typing import Any

from coordlib.cli.client import Client, format_table
from coordlib.cli.output import show, show_error
from coordlib.errors import UsageError

__all__ = ["named_rows", "parse_json", "print_rows", "read_argument", "to_json"]


def read_argument(text: str) -> str:
    return sys.stdin.read() if text == "-" else text


def parse_json(text: str, advice: str) -> Any:
    try:
        return json.loads(text)
    except (ValueError, RecursionError) as error:
        raise UsageError(f"{text!r:.60} is not valid JSON ({error}). Nothing was written. {advice}") from error


def to_json(value: Any) -> str:
    """Format `value` as JSON. Bytes are written in hexadecimal, and dates and other unsupported types as strings."""
    text = json.dumps(_plain(value), ensure_ascii=False)
    if text.isprintable():
        return text
    return "".join(character if character.isprintable() else json.dumps(character)[1:-1] for character in text)


def _plain(value: Any) -> Any:
    if isinstance(value, Mapping):
        return {str(_plain(key)): _plain(item) for key, item in value.items()}
    if isinstance(value, list | tuple | set | frozenset):
        return [_plain(item) for item in value]
    if isinstance(value, bytes):
        return value.hex()
    return value if isinstance(value, str | int | float | None) else str(value)


def named_rows(client: Client, listing: Any, columns: Iterable[str], prefix: str | None) -> Iterator[dict[str, Any]]:
    """Yield a dict for each row of `listing` whose name starts with `prefix`."""
    for name, *rest in client.named(listing):
        text = name.decode("utf-8", "backslashreplace")
        if text.startswith(prefix or ""):
            yield dict(zip(columns, (text, *rest), strict=False))


def print_rows(arguments: argparse.Namespace, rows: Iterable[dict[str, Any]], empty: str) -> None:
    """
    Print as many rows as the `-n` option allows, as a table or as a JSON list.

    If a table has no rows, print `empty`.
    """
    found = list(islice(rows, arguments.count + 1))
    shown = found[: arguments.count]
    if arguments.json:
        show(to_json(shown))
    elif shown:
        cells = [[_cell(column, value) for column, value in row.items()] for row in shown]
        show(*format_table([list(shown[0]), *cells]))
    else:
        show(empty)
    if len(found) > len(shown):
        show_error("... and more (-n)")


def _cell(column: str, value: Any) -> str:
    return value if isinstance(value, str) and column != "value" else to_json(value)
