"""
Works out which of a connection's settings a SET statement, or a call of PostgreSQL's `set_config`, changes.

The functions take the tokens of `lexer`.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from itertools import takewhile
from typing import Any, Final, NamedTuple

from coordlib.sql.expressions import split_at_commas
from coordlib.sql.lexer import Dialect, join_names, unquote

__all__ = [
    "UNKNOWN_SETTING",
    "Assignment",
    "SetConfigCall",
    "read_set_config",
    "safe_assignment",
    "setting_name",
    "split_scope",
]

# The settings behind the special forms of SET, such as SET TIME ZONE, by their first word.
_SETTING_ALIASES: Final = {
    "time": "timezone",
    "authorization": "session_authorization",
    "schema": "search_path",
    "names": "client_encoding",
    "xml": "xmloption",
}

_BOOLEANS: Final = {"true": True, "t": True, "on": True, "false": False, "f": False, "off": False}

UNKNOWN_SETTING: Final = ""
"""The `Assignment.name` that is used if we cannot tell which setting a statement changes, or for how long."""


class Assignment(NamedTuple):
    """A change to a setting. A local change ends with the transaction, and any other lasts as long as the session."""

    name: str
    is_local: bool


def split_scope(tokens: list[str]) -> tuple[str, list[str]]:
    """
    Split the tokens after SET into the scope ("local", "session" or "") and the remaining words, in lower case.

    The first scope counts if there are two: `SET LOCAL SESSION AUTHORIZATION x` gives "local", ["authorization", "x"].
    """
    words = [word.replace('"', "").lower() for word in join_names(tokens)]
    scopes = list(takewhile(lambda word: word in ("local", "session"), words))
    if not scopes:
        return "", words
    return scopes[0], words[len(scopes) :]


def setting_name(assignment: list[str], dialect: Dialect) -> str:
    """Return the usual name of the setting in one assignment of a SET statement, or "" if there is none."""
    _, words = split_scope(assignment)
    if not words:
        return ""
    name = words[0].removeprefix("@@")
    if dialect is Dialect.MARIADB:
        name = name.removeprefix("session.")
    return _SETTING_ALIASES.get(name, name)


def safe_assignment(name: str, is_local: bool | None) -> Assignment:
    """
    Return an `Assignment` to `name`, or to `UNKNOWN_SETTING` if the name is empty or would need quoting in SQL.

    `is_local` is None if we cannot tell how long the change lasts. That also gives `UNKNOWN_SETTING`.
    """
    # Callers put the name into SQL of their own, so a name that would need quoting must not reach them.
    is_safe = name.isascii() and all(character.isalnum() or character in "_.@$" for character in name)
    if name and is_safe and is_local is not None:
        return Assignment(name, is_local)
    return Assignment(UNKNOWN_SETTING, is_local=False)


class SetConfigCall(NamedTuple):
    """
    The first and the third argument of a call of PostgreSQL's `set_config(name, value, is_local)`.

    Each is a single token, such as a constant or a placeholder. A longer expression is "".
    """

    name: str
    is_local: str

    def assignment(self, parameters: Any) -> Assignment:
        """Return the change that the call makes with these parameters. See `safe_assignment`."""
        return safe_assignment(_value_of(self.name, parameters), _BOOLEANS.get(_value_of(self.is_local, parameters)))

    def possible_assignments(self, parameters: Any) -> frozenset[Assignment]:
        """Like `assignment`, but keep whichever of the name and the scope is known. An unknown scope gives both."""
        name = safe_assignment(_value_of(self.name, parameters), is_local=True).name
        is_local = _BOOLEANS.get(_value_of(self.is_local, parameters))
        return frozenset(Assignment(name, scope) for scope in (True, False) if is_local in (scope, None))


def read_set_config(arguments: list[str]) -> SetConfigCall:
    """Return the call of `set_config` that has these tokens between its parentheses."""
    match split_at_commas(arguments):
        case [name, _, is_local]:
            return SetConfigCall(_single_token(name), _single_token(is_local))
    return SetConfigCall("", "")


def _single_token(expression: list[str]) -> str:
    match expression:
        case [token] | [token, "::", _]:  # with or without a cast
            return token
    return ""


def _value_of(token: str, parameters: Any) -> str:
    """Return the value of a constant or a placeholder in lower case, or "" for anything else."""
    if token.startswith("'") or token in ("true", "false"):
        return unquote(token).lower()
    if isinstance(parameters, Mapping) and token.startswith("%("):
        key = token[2:-2]  # the token is %(key)s
        return str(parameters.get(key, "")).lower()
    if isinstance(parameters, Sequence) and token.startswith("$") and token[1:].isdecimal():
        index = int(token[1:]) - 1
        return str(parameters[index]).lower() if 0 <= index < len(parameters) else ""
    return ""
