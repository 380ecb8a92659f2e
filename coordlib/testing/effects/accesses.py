"""How a statement reads or writes the locked tables, as far as its text shows."""

from __future__ import annotations

import re
from collections.abc import Iterator
from contextlib import suppress
from enum import Enum, auto
from itertools import dropwhile, takewhile
from typing import Any, Final

from coordlib.sql.keys import (
    PLACEHOLDER,
    Source,
    TableKeys,
    find_lookups,
    find_sources,
    find_write_lookups,
    parameter_of,
    split_queries,
)
from coordlib.sql.lexer import Dialect, Lexer, is_name
from coordlib.sql.vocabulary import KEYWORDS

__all__ = ["Access", "Rows", "find_reading_write", "find_reads", "find_rows", "find_writes"]

Rows = frozenset[tuple[str, str]]
"""The columns and values of the keys by which a statement selects rows."""

# These patterns match tokens that are separated by single spaces.
_ASSIGNMENT: Final = re.compile(r"(?:^| , )(\S+) = ")
_VALUE: Final = re.compile(r"(?:^| )(?:[$%'?\d]|(?:null|true|false)\b)")
_LOCKING_CLAUSE: Final = re.compile(" (for update|for no key update|for share|lock in share mode)")
_TIMESTAMP: Final = re.compile("updated|modified")


class Access(Enum):
    LOAD = auto()  # a read of values that could be written back
    SUMMARY = auto()  # a read such as a count or a sum
    OVERWRITE = auto()  # an UPDATE or upsert with values from the application
    INSERT_OR_DELETE = auto()


def find_reads(sql: str, dialect: Dialect, keys: TableKeys) -> Iterator[tuple[str, Access, bool, bool]]:
    """Yield each table that a query reads, how, whether by key, and whether the query locks those rows itself."""
    keyed = {lookup.source.alias for lookup in find_lookups(sql, dialect, keys)}
    queries = split_queries(sql, dialect)[1:]
    first = queries[0][1:3] if queries else []
    if first == ["exists", "("]:
        return
    for tokens in queries:
        named = [_name(each) for each in tokens[tokens.index("of") :]] if "of" in tokens else None
        is_locking = _LOCKING_CLAUSE.search(" ".join(tokens))
        sources = list(find_sources(tokens))
        for source in sources:
            if table := _table(source, keys):
                for access in _selected(tokens, source.alias, len(sources) == 1, keys[table][0]):
                    is_locked = bool(is_locking) and (named is None or source.alias in named)
                    yield table, Access.SUMMARY if first == ["count", "("] else access, source.alias in keyed, is_locked


def _selected(tokens: list[str], alias: str, is_alone: bool, primary_key: tuple[str, ...]) -> list[Access]:
    """Return what a query selects from the table `alias`, unless that is nothing but its primary key."""
    words = [*takewhile(lambda token: token != "from", tokens), ""]
    found = []
    for before, word, after in zip(words, words[1:], words[2:], strict=False):
        is_column = word == "*" or (is_name(word) and word not in KEYWORDS and before != "as" and after != "(")
        qualifier = _name(word.rpartition(".")[0])
        if is_column and (qualifier == alias if qualifier else is_alone or word == "*"):
            if before == "(":
                found = [Access.SUMMARY]
            elif _name(word) not in map(str.lower, primary_key):
                return [Access.LOAD]
    return found


def find_writes(sql: str, dialect: Dialect, keys: TableKeys) -> Iterator[tuple[str, Access]]:
    """Yield the table that a statement writes to, and how, unless it is an UPDATE that cannot lose another change."""
    tokens = split_queries(sql, dialect)[0]
    for table in filter(None, (_table(source, keys) for source in list(find_sources(tokens))[:1])):
        if "set" not in tokens or "into" in tokens:
            is_upsert = "into" in tokens and "update" in tokens
            yield table, Access.OVERWRITE if is_upsert else Access.INSERT_OR_DELETE
            continue
        clause, _, condition = " ".join(tokens[tokens.index("set") + 1 :]).partition(" where ")
        _, *parts = _ASSIGNMENT.split(clause.partition(" returning ")[0])
        values = dict(zip(map(_name, parts[::2]), parts[1::2], strict=True))
        is_compare_and_set = not values.keys().isdisjoint(map(_name, condition.partition(" returning ")[0].split()))
        if not is_compare_and_set and any(
            _VALUE.search(value) and column not in map(_name, value.split()) and not _TIMESTAMP.search(column)
            for column, value in values.items()
        ):
            yield table, Access.OVERWRITE


def find_reading_write(sql: str, dialect: Dialect, keys: TableKeys) -> str:
    """
    Return the table that a statement writes to, if the result depends on other rows that it does not lock, or else "".

    Without a key, only a subquery for the new values counts, because ORMs use subqueries for many ordinary filters.
    """
    tokens, *subqueries = split_queries(sql, dialect)
    target = next(find_sources(tokens), None)
    if target is None or any(_LOCKING_CLAUSE.search(" ".join(each)) for each in subqueries):
        return ""
    computes_values = "update" in tokens and "select" in _assignments(sql, dialect)
    return _table(target, keys) if computes_values or find_write_lookups(sql, dialect, keys) else ""


def _assignments(sql: str, dialect: Dialect) -> Iterator[str]:
    """Return the tokens from UPDATE to the next WHERE."""
    return takewhile(lambda token: token != "where", dropwhile(lambda token: token != "update", Lexer(sql, dialect)))


def find_rows(sql: str, dialect: Dialect, keys: TableKeys, table: str, parameters: Any) -> Rows:
    """Return the rows of `table` that a statement selects by key, or none if they are not known."""
    is_many = isinstance(parameters, list) and parameters and all(isinstance(each, dict | tuple) for each in parameters)
    with suppress(LookupError, TypeError):  # such as for an iterator, which we must not consume
        return frozenset(
            (column, str(parameter_of(found, each)) if found else value)
            for lookup in find_lookups(sql, dialect, {table: keys[table]})
            for column, values in lookup.key.items()
            for value, found in zip(values, map(PLACEHOLDER.match, values), strict=True)
            for each in (parameters if is_many else [parameters])
        )
    return frozenset()


def _table(source: Source, keys: TableKeys) -> str:
    return next((table for table in keys if table.lower() == source.table.lower()), "")


def _name(token: str) -> str:
    return token.rpartition(".")[2].strip('"').lower()
