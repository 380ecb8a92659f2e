"""
Works out which settings PostgreSQL's *stored code* may change: a DO block, or the body of a function or a procedure.

Only the server knows which of the code's statements run, so each result is a possibility and not a fact.
"""

from __future__ import annotations

from collections.abc import Iterator
from functools import lru_cache
from typing import Final, NamedTuple

from coordlib.sql.expressions import find_calls
from coordlib.sql.lexer import Dialect, Lexer, unquote
from coordlib.sql.settings import Assignment, read_set_config, safe_assignment, setting_name, split_scope
from coordlib.sql.vocabulary import POSTGRESQL_FUNCTIONS

__all__ = ["CONSTRAINTS", "NO_CODE", "Code", "may_be_stored", "read_code", "text_in_string"]

CONSTRAINTS: Final = Assignment("constraints", is_local=True)
"""What stands for SET CONSTRAINTS among the settings of stored code."""

_BEFORE_STATEMENT: Final = frozenset({"", ";", "begin", "then", "else", "loop"})
_BUILT_IN: Final = POSTGRESQL_FUNCTIONS | {"nextval", "setval", "set_config"}


class Code(NamedTuple):
    """
    The ways in which some SQL may change settings, although we cannot follow it.

    Attributes:
        calls: The names of the functions that it calls and that may be stored code, with their schemas if it has any.
        settings: The settings that it may change itself. One whose scope is not known is there with both scopes.
    """

    calls: frozenset[str] = frozenset()
    settings: frozenset[Assignment] = frozenset()

    def union(self, other: Code) -> Code:
        return Code(self.calls | other.calls, self.settings | other.settings)


NO_CODE: Final = Code()


def may_be_stored(function_name: str) -> bool:
    return function_name not in _BUILT_IN


@lru_cache(maxsize=1024)
def read_code(source: str) -> Code:
    """Describe the text of a DO block or of a routine's body."""
    tokens = list(Lexer(source, Dialect.POSTGRESQL))
    code = _read_tokens(tokens)
    # Code that uses EXECUTE, `plpy.execute` or `spi_exec_query` has more statements in its strings.
    if any(token in ("execute", "spi_exec_query") for token in tokens):
        for token in tokens:
            if token.startswith(("'", '"')):
                code = code.union(_read_tokens(list(Lexer(text_in_string(token), Dialect.POSTGRESQL))))
    return code


def text_in_string(token: str) -> str:
    """Return the SQL in a string. Unless all quotes in it are doubled, it was in dollar quotes and has no escapes."""
    text = unquote(token)
    return text if "'" in text.replace("''", "") else text.replace("''", "'")


def _read_tokens(tokens: list[str]) -> Code:
    calls = set()
    settings = set(_read_set_statements(tokens))
    for name, arguments in find_calls(tokens):
        if name == "set_config":
            settings |= read_set_config(arguments).possible_assignments(parameters=None)
        elif may_be_stored(name):
            calls.add(name)
    return Code(frozenset(calls), frozenset(settings))


def _read_set_statements(tokens: list[str]) -> Iterator[Assignment]:
    for position, (before, token) in enumerate(zip(["", *tokens], tokens, strict=False)):
        if token not in ("set", "reset") or before not in _BEFORE_STATEMENT:
            continue
        assignment = tokens[position + 1 : position + 9]  # enough for a scope and a qualified name
        scope, _ = split_scope(assignment)
        name = safe_assignment(setting_name(assignment, Dialect.POSTGRESQL), is_local=False).name
        if name == CONSTRAINTS.name:
            yield CONSTRAINTS
        elif name or scope:  # a string such as 'SET %I = 1' is more likely to be a piece of an UPDATE
            yield Assignment(name, is_local=scope == "local")
