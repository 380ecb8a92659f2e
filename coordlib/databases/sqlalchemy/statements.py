"""
What the text of an SQL statement reveals about its effects on a connection.

This is not a parser, and it errs on the side of caution: a statement counts as a plain read only if it is a query that
calls nothing but well-known functions.
"""

from __future__ import annotations

import re
from collections.abc import Iterator, Mapping, Sequence
from enum import Flag, auto
from functools import lru_cache
from typing import Any, Final, NamedTuple

__all__ = ["OPAQUE", "Assignment", "Effect", "Statement", "describe"]


class Effect(Flag):
    """The effects of a statement, or of a series of statements."""

    NONE = 0
    READS = auto()  # every statement has this effect
    WRITES = auto()
    MAY_WRITE = auto()  # only the database can tell, as with a call of a stored function
    LOCKS_ROWS = auto()
    LOCKS_TABLE = auto()
    ADVISORY_LOCK = auto()
    SETS_LOCAL = auto()  # a setting that lasts until the end of the transaction
    SETS_SESSION = auto()  # a setting that lasts as long as the connection
    SETS_TRANSACTION = auto()  # the isolation level
    SAVEPOINT = auto()
    UNDOES = auto()  # a rollback to a savepoint
    ENDS_TRANSACTION = auto()
    STREAMS = auto()  # its rows are fetched later, through a server-side cursor
    UNOBSERVED = auto()  # the application has the driver's connection, and can use it at any time

    CHANGES = WRITES | MAY_WRITE | UNOBSERVED
    LOCKS = LOCKS_ROWS | LOCKS_TABLE
    SETS = SETS_LOCAL | SETS_SESSION


class Assignment(NamedTuple):
    """A change to a setting. The name is empty if the statement does not reveal it, or how long the change lasts."""

    name: str
    is_local: bool


class Statement(NamedTuple):
    effects: Effect
    settings: tuple[Assignment, ...] = ()


OPAQUE: Final = Statement(Effect.READS | Effect.MAY_WRITE)
"""The description of a statement whose text is not available."""

_CACHED_LENGTH_MAX: Final = 8192

# Strings that could be the name of a setting are kept. All other strings, and comments, could be mistaken for SQL.
_QUOTED: Final = re.compile(
    r"""(?P<kept>'[\w.]*'|"[\w.]*") | \be'(?:[^'\\]|\\.)*' | '[^']*' | "[^"]*" | `[^`]*` |
    (?P<tag>\$[a-z_]*\$).*?(?P=tag) | (?P<comment>--[^\n]*|/\*.*?\*/)""",
    re.DOTALL | re.VERBOSE,
)
_COMMANDS: Final = {
    re.compile(pattern): effect
    for pattern, effect in {
        r"(insert|update|delete|merge|replace|truncate|create|alter|drop|notify)\b": Effect.WRITES,
        r"rollback\b.*\bto\b": Effect.SAVEPOINT | Effect.UNDOES,
        r"(savepoint|release)\b": Effect.SAVEPOINT,
        r"(commit|end|rollback|abort|xa|prepare transaction|reset all)\b": Effect.ENDS_TRANSACTION,
        r"set (local )?transaction read (only|write)$": Effect.SETS_LOCAL,  # it ends with the savepoint
        r"set (local )?transaction\b": Effect.SETS_TRANSACTION,
        r"set statement\b": Effect.MAY_WRITE,
        r"lock\b": Effect.LOCKS_TABLE,
        r"(show|set|reset|use)\b": Effect.NONE,
    }.items()
}
_QUERY: Final = re.compile(r"[( ]*(select|with|values|table)\b")
_ROW_LOCK: Final = re.compile(r"\b(for (no key |key )?(update|share)|lock in share mode)\b")
_NESTED_WRITE: Final = re.compile(r"(?<!['\"])\b(into|update|delete|pg_notify)\b")
_CALL: Final = re.compile(r"([\w\"]+) ?\(")
_ADVISORY: Final = re.compile(r"pg_(try_)?advisory_\w+|(get|release)_lock")
_HARMLESS: Final = re.compile(
    # Keywords and types that precede a parenthesis, followed by common built-in functions.
    r"""select|from|where|join|on|and|or|not|in|as|by|all|any|exists|union|except|intersect|values|using|over|filter|having|
    case|when|then|else|distinct|lateral|between|i?like|cast|array|row|(var)?char|numeric|decimal|
    count|sum|min|max|avg|coalesce|nullif|greatest|least|lower|upper|length|concat|trim|abs|round|now|extract|date|date_trunc|
    row_number|rank|unnest|(array|string|jsonb?)_agg|jsonb?_build_\w+|current_setting|current_schema|set_config""",
    re.VERBOSE,
)
_SET: Final = re.compile(
    r"(?:set|reset) (?!constraints\b|statement\b|(?:local )?transaction\b)(?P<scope>local |session (?!authorization))?"
    r"(?P<name>time zone|session authorization|[\w.\"@]+)|use\b"
)
_ALIASES: Final = {
    "time zone": "timezone",
    "session authorization": "session_authorization",
    "schema": "search_path",
    "names": "client_encoding",
}
_SET_CONFIG: Final = re.compile(r"\bset_config\"? ?\(")
_ARGUMENT: Final = re.compile(
    r" ?(?:'(?P<text>[\w.]+)'|(?P<word>true|false)|%\((?P<key>\w+)\)s|\$(?P<number>\d+)|%s)(?:::\w+)? ?"
)
_BOOLEANS: Final = {"true": True, "t": True, "false": False, "f": False}


def describe(sql: object, parameters: Any = None) -> Statement:
    """Describe the statement or script that a cursor's `execute(sql, parameters)` would run."""
    if isinstance(sql, bytes):
        sql = sql.decode("latin-1")
    if not isinstance(sql, str):
        return OPAQUE
    text, statement = (_scan if len(sql) > _CACHED_LENGTH_MAX else _scan_cached)(sql)
    if "set_config" not in text:
        return statement
    calls = [_read_set_config(text, call.end(), parameters) for call in _SET_CONFIG.finditer(text)]
    return _with_settings(statement.effects, [*statement.settings, *calls])


def _scan(sql: str) -> tuple[str, Statement]:
    """Return `sql` in a normal form, and as much of its description as does not depend on parameters."""
    text = " ".join(_QUOTED.sub(_mask, sql.lower()).split())
    effects, settings = Effect.READS, []
    for command in filter(None, map(str.strip, text.split(";"))):
        effects |= _effects_of(command)
        if found := _SET.match(command):
            name = (found["name"] or "database").replace('"', "")
            settings.append(Assignment(_ALIASES.get(name, name), found["scope"] == "local "))
    return text, _with_settings(effects, settings)


_scan_cached: Final = lru_cache(maxsize=512)(_scan)


def _mask(quoted: re.Match[str]) -> str:
    return quoted["kept"] or (" " if quoted["comment"] else '""')


def _with_settings(effects: Effect, settings: list[Assignment]) -> Statement:
    for setting in settings:
        effects |= Effect.SETS_LOCAL if setting.is_local else Effect.SETS_SESSION
    return Statement(effects, tuple(settings))


def _effects_of(command: str) -> Effect:
    if not _QUERY.match(command):
        return next((effect for start, effect in _COMMANDS.items() if start.match(command)), Effect.MAY_WRITE)
    command, lock_count = _ROW_LOCK.subn("", command)
    effects = Effect.LOCKS_ROWS if lock_count else Effect.NONE
    if _NESTED_WRITE.search(command):
        effects |= Effect.WRITES
    for function in set(_CALL.findall(command)):
        if _ADVISORY.fullmatch(function):
            effects |= Effect.LOCKS_ROWS if "xact" in function else Effect.ADVISORY_LOCK
        elif not _HARMLESS.fullmatch(function):
            effects |= Effect.MAY_WRITE
    return effects


def _read_set_config(text: str, start: int, parameters: Any) -> Assignment:
    """Describe the call `set_config(name, value, is_local)`, whose arguments begin at `text[start]`."""
    match [_value_of(text, *span, parameters) for span in _argument_spans(text, start)]:
        case [name, _, is_local] if re.fullmatch(r"[\w.]+", name) and is_local in _BOOLEANS:
            return Assignment(name, _BOOLEANS[is_local])
    return Assignment("", is_local=False)


def _argument_spans(text: str, start: int) -> Iterator[tuple[int, int]]:
    depth = 0
    for position, character in enumerate(text[start:], start):
        if depth == 0 and character in ",)":
            yield start, position
            start = position + 1
        depth += (character == "(") - (character == ")")
        if depth < 0:
            return


def _value_of(text: str, start: int, end: int, parameters: Any) -> str:
    """Return the value of the constant or placeholder `text[start:end]` in lower case, or "" for anything else."""
    found = _ARGUMENT.fullmatch(text, start, end)
    if found is None:
        return ""
    if constant := found["text"] or found["word"]:
        return constant
    if isinstance(parameters, Mapping):
        return str(parameters.get(found["key"], "")).lower()
    index = int(found["number"]) - 1 if found["number"] else text.count("%s", 0, start)
    return str(parameters[index]).lower() if isinstance(parameters, Sequence) and index < len(parameters) else ""
