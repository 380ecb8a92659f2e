"""
Splits an SQL text into its statements, and leaves out the parts that cannot affect what the text does.

Each statement is a list of the tokens of `lexer`. `statements` then judges them one at a time.
"""

from __future__ import annotations

from collections.abc import Iterator
from itertools import count, pairwise, takewhile
from typing import Final

from coordlib.sql.lexer import Dialect, Lexer, unquote
from coordlib.sql.vocabulary import ROW_CHANGES

__all__ = ["executed_part", "may_lock_or_set_config", "rest_of_statement", "split_statements"]

# The first words of the statements that EXPLAIN can run, which mark the end of its options.
_EXPLAINABLE: Final = ROW_CHANGES | {"select", "with", "values", "create", "declare", "execute", "refresh"}
# Every function that takes a lock, releases one or changes a setting has one of these fragments in its name.
_LOCK_OR_CONFIG_FRAGMENTS: Final = ("_advisory_", "get_lock", "release_lock", "release_all_locks", "set_config")
_POSITIONAL_PLACEHOLDERS: Final = frozenset({"%s", "%b", "%t"})


def may_lock_or_set_config(sql: str) -> bool:
    """Return False if a quick search shows that `sql` calls neither a lock function nor `set_config`."""
    lowered = sql.lower()
    return any(fragment in lowered for fragment in _LOCK_OR_CONFIG_FRAGMENTS)


def rest_of_statement(lexer: Lexer) -> list[str]:
    """Consume the current statement and its semicolon, and return the tokens before the semicolon."""
    return list(takewhile(lambda token: token != ";", lexer))


def split_statements(sql: str, dialect: Dialect) -> Iterator[list[str]]:
    """
    Yield the tokens of each statement, without the parts that cannot matter, such as the rows of a bulk INSERT.

    Positional placeholders are numbered, so that `%s` becomes `$1`, `$2` and so on.
    """
    lexer = Lexer(sql, dialect)
    do_calls_matter = may_lock_or_set_config(sql)
    numbers = count(1)
    for first in lexer:
        if first in ROW_CHANGES and not do_calls_matter:
            # The first word already shows that the statement writes, and no call in it can add to that.
            lexer.skip_statement()
            yield [first]
        elif first != ";":
            tokens = [first, *rest_of_statement(lexer)]
            if first == "create" and _has_open_body(tokens, dialect):
                _skip_body(lexer)
            yield [f"${next(numbers)}" if token in _POSITIONAL_PLACEHOLDERS else token for token in tokens]


def _has_open_body(tokens: list[str], dialect: Dialect) -> bool:
    """
    Return True if `tokens`, a CREATE statement up to its first semicolon, stop inside a BEGIN ... END body.

    The body of a routine or a trigger has statements of its own, so that semicolon does not end the CREATE statement.
    """
    if dialect is Dialect.POSTGRESQL:
        head = tokens[:4]  # CREATE [OR REPLACE] FUNCTION
        is_routine = "function" in head or "procedure" in head
        is_body_empty = tokens[-2:] == ["atomic", "end"]
        return is_routine and ("begin", "atomic") in pairwise(tokens) and not is_body_empty
    if dialect is Dialect.OTHER:
        head = tokens[:3]  # CREATE [TEMPORARY] TRIGGER
        return "trigger" in head and "begin" in tokens
    return False  # MariaDB's blocks can nest, so their statements are judged as if they ran


def _skip_body(lexer: Lexer) -> None:
    """Move past the END of a routine or a trigger. Its statements do not run when it is created."""
    for first in lexer:
        if first == "end":
            return
        if first != ";":
            lexer.skip_statement()


def executed_part(tokens: list[str]) -> list[str]:
    """Remove a prefix that runs the statement after it: EXPLAIN ANALYZE, or MariaDB's SET STATEMENT ... FOR."""
    if tokens[:2] == ["set", "statement"] and "for" in tokens:
        tokens = tokens[tokens.index("for") + 1 :]
    if tokens[:1] in (["explain"], ["analyze"]):
        prefix = [unquote(word) for word in takewhile(lambda token: token not in _EXPLAINABLE, tokens)]
        # EXPLAIN runs the statement only with the option ANALYZE, and not if that is turned off: (ANALYZE false).
        for option, value in pairwise([*prefix, ""]):
            if option in ("analyze", "analyse") and value not in ("false", "off", "0"):
                return tokens[len(prefix) :]
    return tokens
