"""
Working out from a statement's text how it reads or writes the locked tables, for the check in `unlocked`.

That check looks for *lost updates*, in which a request reads a row without a lock and then overwrites a change that
another request has made in the meantime. It only watches the *locked tables*, which are those that the application has
asked coordlib to protect. Everywhere in this module, `keys` maps the name of each locked table to its unique keys, with
the primary key first.

This is a heuristic that works on tokens, and not a parser. It relies on these functions of `coordlib.sql.keys`:

* `split_queries` returns lists of tokens: first those outside any SELECT, and then one list for each SELECT.
* `find_sources` finds the *sources* in such a list, which are the tables that it names, with their aliases.
* `find_lookups` finds a statement's *lookups*, which select rows by a unique key, as in `WHERE id = 7`.
"""

from __future__ import annotations

import re
from collections.abc import Iterator
from enum import Enum, auto
from itertools import dropwhile, product, takewhile
from typing import Any, Final, NamedTuple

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

__all__ = ["Access", "Rows", "TableRead", "find_reading_write", "find_reads", "find_rows", "find_writes"]

Rows = frozenset[tuple[str, str]]
"""Rows of one table, identified by the (column, value) pairs of their keys, such as {("id", "7"), ("id", "8")}."""

# These patterns match tokens that are separated by single spaces.
_ASSIGNMENT: Final = re.compile(r"(?:^| , )(\S+) = ")  # "a = " and " , b = " in the SET clause "a = 1 , b = 2"
_PARAMETER_OR_CONSTANT: Final = re.compile(r"(?:^| )(?:[$%'?\d]|(?:null|true|false)\b)")  # such as $1, 'a' or null
_LOCKING_CLAUSE: Final = re.compile(" (for update|for no key update|for share|lock in share mode)")
_TIMESTAMP_COLUMN: Final = re.compile("updated|modified")  # as in updated_at, which is harmless to overwrite


class Access(Enum):
    """The ways in which a statement can use a table."""

    LOAD = auto()  # a read of values that could be written back
    SUMMARY = auto()  # a read such as a count or a sum
    OVERWRITE = auto()  # an UPDATE or upsert with values from the application
    INSERT_OR_DELETE = auto()


class TableRead(NamedTuple):
    """A query's use of one locked table."""

    table: str
    access: Access
    is_by_key: bool  # True if the query selects the rows by a unique key
    has_locking_clause: bool  # True if the query locks the rows itself, as with FOR UPDATE


def find_reads(sql: str, dialect: Dialect, keys: TableKeys) -> Iterator[TableRead]:
    """Yield each use of a locked table by the query `sql` or its subqueries. A SELECT EXISTS is ignored."""
    keyed_aliases = {lookup.source.alias for lookup in find_lookups(sql, dialect, keys)}
    _outside_selects, *selects = split_queries(sql, dialect)
    first_tokens = selects[0][:3] if selects else []
    if first_tokens == ["select", "exists", "("]:
        return
    is_count = first_tokens == ["select", "count", "("]  # then even the reads of its subqueries are summaries
    for tokens in selects:
        sources = list(find_sources(tokens))
        for source in sources:
            table = _locked_table(source, keys)
            if not table:
                continue
            access = _access_of_select(
                tokens, source.alias, is_only_table=len(sources) == 1, primary_key=keys[table][0]
            )
            if access is None:
                continue
            yield TableRead(
                table,
                Access.SUMMARY if is_count else access,
                is_by_key=source.alias in keyed_aliases,
                has_locking_clause=_locks_table(tokens, source.alias),
            )


def _locks_table(tokens: list[str], alias: str) -> bool:
    """Return True if a SELECT has a locking clause that applies to the table `alias`."""
    if not _LOCKING_CLAUSE.search(" ".join(tokens)):
        return False
    if "of" not in tokens:
        return True
    named_tables = tokens[tokens.index("of") :]  # as in FOR UPDATE OF item
    return alias in map(_bare_name, named_tables)


def _access_of_select(
    tokens: list[str], alias: str, *, is_only_table: bool, primary_key: tuple[str, ...]
) -> Access | None:
    """
    Return how a SELECT reads the table `alias`, or None if it selects nothing from it but its primary key.

    For the table `item`, `SELECT price` is a LOAD, and `SELECT sum(price)` is a SUMMARY. `SELECT id` gives None,
    because the primary key is not a value that the application would change and write back.
    """
    select_list = takewhile(lambda token: token != "from", tokens)
    # Visit each word after SELECT together with its two neighbours. The last word's right neighbour is "".
    words = [*select_list, ""]
    access = None
    for before, word, after in zip(words, words[1:], words[2:], strict=False):
        if not _is_column(before, word, after):
            continue
        qualifier = _bare_name(word.rpartition(".")[0])  # "item" in item.price
        if qualifier:
            is_from_table = qualifier == alias
        else:
            is_from_table = is_only_table or word == "*"
        if not is_from_table:
            continue
        if before == "(":  # the argument of a function, as in sum(price)
            access = Access.SUMMARY
        elif _bare_name(word) not in map(str.lower, primary_key):
            return Access.LOAD
    return access


def _is_column(before: str, word: str, after: str) -> bool:
    """Return True if `word`, between these two tokens of a select list, stands for one or all columns."""
    if word == "*":
        return True
    is_label = before == "as"
    is_function = after == "("
    return is_name(word) and word not in KEYWORDS and not is_label and not is_function


def find_writes(sql: str, dialect: Dialect, keys: TableKeys) -> Iterator[tuple[str, Access]]:
    """Yield the table that a statement writes to, and how, unless it is an UPDATE that cannot lose another change."""
    tokens = split_queries(sql, dialect)[0]
    sources = list(find_sources(tokens))
    table = _locked_table(sources[0], keys) if sources else ""
    if not table:
        return
    if "into" in tokens and "update" in tokens:  # an upsert
        yield table, Access.OVERWRITE
    elif "into" in tokens or "set" not in tokens:  # INSERT INTO, or else DELETE
        yield table, Access.INSERT_OR_DELETE
    elif _can_lose_a_change(tokens):
        yield table, Access.OVERWRITE


def _can_lose_a_change(tokens: list[str]) -> bool:
    """Return True if an UPDATE sets a column to a value from the application, whatever the column held before."""
    after_set = " ".join(tokens[tokens.index("set") + 1 :])
    set_clause, _, condition = after_set.partition(" where ")
    # For example, "a = $1 , b = b + 1" is split into ["", "a", "$1", "b", "b + 1"].
    _, *parts = _ASSIGNMENT.split(_without_returning(set_clause))
    columns = [_bare_name(part) for part in parts[::2]]
    new_values = dict(zip(columns, parts[1::2], strict=True))

    names_in_condition = {_bare_name(token) for token in _without_returning(condition).split()}
    is_compare_and_set = not names_in_condition.isdisjoint(columns)  # as in SET version = 2 WHERE version = 1
    if is_compare_and_set:
        return False
    for column, value in new_values.items():
        uses_old_value = column in map(_bare_name, value.split())  # as in SET stock = stock - 1
        if _PARAMETER_OR_CONSTANT.search(value) and not uses_old_value and not _TIMESTAMP_COLUMN.search(column):
            return True
    return False


def _without_returning(clause: str) -> str:
    return clause.partition(" returning ")[0]


def find_reading_write(sql: str, dialect: Dialect, keys: TableKeys) -> str:
    """
    Return the locked table that a statement writes to if it is a *reading write*, and otherwise "".

    A reading write depends on other rows, which it reads without a locking clause. We recognise two forms:

    * An UPDATE that computes its new values in a subquery, as in `SET total = (SELECT sum(price) ...)`.
    * A write that selects its rows by key, and also has a subquery or a join.

    Other writes with a subquery do not count, because ORMs use subqueries for many ordinary filters.
    """
    tokens, *subqueries = split_queries(sql, dialect)
    target = next(find_sources(tokens), None)
    if target is None or any(_LOCKING_CLAUSE.search(" ".join(subquery)) for subquery in subqueries):
        return ""
    computes_values = "update" in tokens and "select" in _tokens_before_where(sql, dialect)
    # `find_write_lookups` recognises the second form: it finds nothing unless the write has a subquery or a join.
    if computes_values or find_write_lookups(sql, dialect, keys):
        return _locked_table(target, keys)
    return ""


def _tokens_before_where(sql: str, dialect: Dialect) -> Iterator[str]:
    """Return the tokens from UPDATE to the next WHERE."""
    from_update = dropwhile(lambda token: token != "update", Lexer(sql, dialect))
    return takewhile(lambda token: token != "where", from_update)


def find_rows(sql: str, dialect: Dialect, keys: TableKeys, table: str, parameters: Any) -> Rows:
    """Return the rows of `table` that a statement selects by key, or an empty set if they are not known."""
    parameter_sets = parameters if _is_for_executemany(parameters) else [parameters]
    rows = set()
    try:
        for lookup in find_lookups(sql, dialect, {table: keys[table]}):
            for column, values in lookup.key.items():
                for value, parameter_set in product(values, parameter_sets):
                    rows.add((column, _resolve(value, parameter_set)))
    except LookupError, TypeError:  # for example, the parameters are an iterator, which we must not consume
        return frozenset()
    return frozenset(rows)


def _is_for_executemany(parameters: Any) -> bool:
    if not isinstance(parameters, list) or not parameters:
        return False
    return all(isinstance(item, dict | tuple) for item in parameters)


def _resolve(value: str, parameters: Any) -> str:
    """Return the text of the parameter that `value` stands for, or `value` itself if it is a constant."""
    placeholder = PLACEHOLDER.match(value)
    return str(parameter_of(placeholder, parameters)) if placeholder else value


def _locked_table(source: Source, keys: TableKeys) -> str:
    """Return the name that the table `source` has in `keys`, or "" if it is not a locked table."""
    return next((table for table in keys if table.lower() == source.table.lower()), "")


def _bare_name(token: str) -> str:
    """Return the last part of a qualified name, in lower case and without quotes."""
    return token.rpartition(".")[2].strip('"').lower()
