"""The options and help texts that several commands share."""

from __future__ import annotations

import argparse
from collections.abc import Callable
from datetime import UTC, datetime, timedelta
from typing import Final

from coordlib.config.durations import parse_seconds
from coordlib.config.table import FLAG, SETTINGS, option_of
from coordlib.errors import UsageError

__all__ = [
    "ENVIRONMENT_HELP",
    "add_actions",
    "add_connection_options",
    "add_list_options",
    "add_restore_options",
    "add_setting_options",
    "duration",
    "time_ms",
]

ENVIRONMENT_HELP: Final = (
    "Settings that are not given as options or in --config are read from the environment: "
    "COORDLIB_CLUSTER, COORDLIB_MEMBERS, COORDLIB_SECRET or COORDLIB_SECRET_FILE, COORDLIB_DATA_DIR, and "
    "so on. The secret cannot be an argument, because other users of the machine can read the command line. "
    "SECONDS is a number, or a duration like 500ms or 5m."
)

_UNIX_EPOCH: Final = datetime(1970, 1, 1, tzinfo=UTC)
_COUNT_LIMIT: Final = 1 << 62  # keeps `-n`, and the count of one more row, within a signed 64-bit integer


def duration(text: str) -> float:
    """Parse the value of an option that takes SECONDS. Pass this as its `type`."""
    try:
        return parse_seconds(text)
    except ValueError as error:
        raise argparse.ArgumentTypeError(error) from None


def time_ms(text: str) -> int:
    """
    Parse a time given as milliseconds since 1970 or in ISO 8601 format, and return it as milliseconds since 1970.

    Raises:
        UsageError: The text is in neither format.
    """
    if text.isascii() and text.isdigit():
        return int(text)
    try:
        time = datetime.fromisoformat(text)
    except ValueError:
        time = None
    if time is None or time.tzinfo is None or time < _UNIX_EPOCH:
        raise UsageError(
            f"--not-before must be milliseconds since 1970 or a time like 2026-01-31T23:59:59.999Z, not {text!r}"
        )
    # The division drops any fraction of a millisecond. Add 1, so that the result is never earlier than `time`.
    return (time - _UNIX_EPOCH) // timedelta(milliseconds=1) + 1


def add_actions(parser: argparse.ArgumentParser) -> Callable[..., argparse.ArgumentParser]:
    """
    Return a function that adds an action to `parser`, such as the "list" in `coordlib locks list`.

    Each action gets the options for connecting to a cluster, unless it is added with `connection_options=False`.
    """
    actions = parser.add_subparsers(dest="action", required=True, metavar="ACTION")

    def action(name: str, text: str, *, connection_options: bool = True) -> argparse.ArgumentParser:
        description = text[0].upper() + text[1:] + "."
        sub = actions.add_parser(name, help=text, description=description)
        if connection_options:
            sub.epilog = ENVIRONMENT_HELP
            add_connection_options(sub)
        return sub

    return action


def add_setting_options(parser: argparse.ArgumentParser, *names: str) -> None:
    """Add `--config` and an option for each setting in `names` to `parser`. `cli.settings` converts the values."""
    parser.add_argument("--config", metavar="FILE", help="read settings from this TOML file, such as a member's")
    for name in names:
        setting = SETTINGS[name]
        if setting.kind is FLAG:
            # Store a text, as for every other setting, so that all values are converted in the same way.
            parser.add_argument(option_of(name), action="store_const", const="1", help=setting.help)
        else:
            text = setting.help if setting.default is None else f"{setting.help}; default: {setting.default}"
            parser.add_argument(option_of(name), metavar=setting.kind.form, help=text)


def add_connection_options(parser: argparse.ArgumentParser) -> None:
    add_setting_options(parser, "endpoints", "cluster", "secret_file")
    parser.add_argument("--timeout", metavar="SECONDS", type=duration, default=3.0, help="default: 3")


def add_list_options(parser: argparse.ArgumentParser) -> None:
    """Add `-n` and `--json`, for an action that prints rows."""

    def count(text: str) -> int:
        if not 1 <= int(text) < _COUNT_LIMIT:
            raise argparse.ArgumentTypeError("must be a positive number")
        return int(text)

    parser.add_argument(
        "-n", dest="count", metavar="N", type=count, default=100, help="maximum number of rows; default: 100"
    )
    parser.add_argument("--json", action="store_true", help="print a JSON list")


def add_restore_options(parser: argparse.ArgumentParser, not_before_help: str) -> None:
    parser.add_argument(
        "--original-is-stopped",
        action="store_true",
        help="confirm that all members and applications of the original cluster have stopped",
    )
    parser.add_argument("--not-before", metavar="TIME", help=not_before_help)
