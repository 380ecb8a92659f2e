"""The INSERT and the SELECT of a get-or-create, in the dialect of MySQL and MariaDB."""

from __future__ import annotations

from collections.abc import Iterator
from itertools import dropwhile, islice, pairwise, takewhile
from typing import Final, NamedTuple

from coordlib.sql.lexer import Dialect, Lexer, is_name, unquote
from coordlib.sql.statements import PLAIN_READ, describe

__all__ = ["Lookup", "ignores_duplicates", "inserted_table", "is_upsert", "read_lookup"]

_MODIFIERS: Final = ("low_priority", "high_priority", "delayed", "ignore", "into")
_SHARE: Final = " LOCK IN SHARE MODE"


class Lookup(NamedTuple):
    """
    A query that can be run again without side effects.

    Attributes:
        words: Its keywords and names, unquoted and in lower case.
        plain: Its text up to the semicolon, because even a comment after that has a result of its own.
        locking: The same query as a locking read, which sees the latest rows instead of the snapshot.
        literals: Its strings and numbers, separated by spaces, except for a LIMIT and the 1 in SELECT 1.
        key_count: The length of its longest IN list, or 1 if it has none.
        may_compute_absence: Whether a row of zeros or NULLs may mean that nothing was found, as with COUNT or EXISTS.
    """

    words: frozenset[str]
    plain: str
    locking: str
    literals: str
    key_count: int
    may_compute_absence: bool


def read_lookup(sql: str) -> Lookup | None:
    """Describe `sql` if it is a single query that only reads and has a locking form, and return None otherwise."""
    if describe(sql, Dialect.MARIADB) is not PLAIN_READ or "/*!" in sql or "/*M!" in sql:
        return None
    lexer = Lexer(sql, Dialect.MARIADB)
    tokens = [(token, lexer.position) for token in lexer]
    if tokens and tokens[-1][0] == ";":
        tokens.pop()
    if not tokens or tokens[0][0] not in ("select", "with", "("):
        return None
    # A locking clause does not extend to subqueries, so each gets its own.
    is_query, parts, start = [False], [], 0
    for token, end in tokens:
        if token in (";", ":", "into", "for"):  # a script, an assignment or a sequence
            return None
        if token == "(":
            is_query.append(False)
        elif token in ("select", "union", "intersect", "except"):  # only the last part of a UNION accepts the clause
            is_query[-1] = token == "select"
        elif token == ")" and len(is_query) > 1 and is_query.pop():
            parts.append(_SHARE)
        parts.append(sql[start:end])
        start = end
    words = frozenset(unquote(token).lower() for token, _ in tokens if is_name(token))
    if "information_schema" in words:  # MySQL cannot lock it
        return None
    texts = [token for token, _ in tokens]
    return Lookup(
        words=words,
        plain=sql[:start],
        locking="".join(parts) + (_SHARE if is_query[0] else ""),
        literals=" ".join(_literals(texts)),
        key_count=_count_keys(texts),
        may_compute_absence="(" in takewhile(lambda token: token != "from", texts),
    )


def _literals(tokens: list[str]) -> Iterator[str]:
    for previous, token in pairwise(tokens):
        if (token[0] == "'" or token[0].isdigit()) and previous not in ("select", "limit"):
            yield token


def _count_keys(tokens: list[str]) -> int:
    longest = 1
    lengths = [0]  # for each open parenthesis, or 0 if it is not an IN list
    for previous, token in pairwise(tokens):
        if token == "(":
            lengths.append(1 if previous == "in" else 0)
        elif token == "," and lengths[-1]:
            lengths[-1] += 1
        elif token == ")" and len(lengths) > 1:
            longest = max(longest, lengths.pop())
    return longest


def inserted_table(sql: str) -> str:
    """Return the unqualified name of the table in lower case if `sql` is an INSERT, and "" otherwise."""
    lexer = Lexer(sql, Dialect.MARIADB)
    if next(lexer, "") != "insert":
        return ""
    tokens = dropwhile(lambda token: token in _MODIFIERS, lexer)
    name = next(tokens, "")
    return unquote(next(tokens, "") if next(tokens, "") == "." else name).lower()


def ignores_duplicates(insert: str) -> bool:
    """Return True if an INSERT turns a duplicate key into a warning."""
    return "ignore" in islice(Lexer(insert, Dialect.MARIADB), 3)


def is_upsert(insert: str) -> bool:
    """Return True if an INSERT has the clause ON DUPLICATE KEY UPDATE."""
    # Skip the rows, which may be megabytes long. A string that contains these words only causes a needless check.
    _, _, ending = insert.lower().rpartition("duplicate key")
    return next(Lexer(ending, Dialect.MARIADB), "") == "update"
