"""
The rows that a query selects by key, as far as its text shows.

`coordlib.databases.row_locks` uses this to lock rows before the application reads them. For example, if `id` is a key
of `item`, then `SELECT * FROM item WHERE id IN (1, 2)` has one *lookup*, whose key is `{"id": ["1", "2"]}`.

This is not a parser. It collects the values that each column is compared with, and ignores whether AND or OR connects
the comparisons. So it may find rows that the query does not return, which are then locked unnecessarily.
"""

from __future__ import annotations

import re
from collections import defaultdict
from collections.abc import Iterator, Mapping, Sequence
from itertools import count, cycle, pairwise
from typing import Any, Final, NamedTuple

from coordlib.sql.lexer import Dialect, Lexer, is_name, join_names, unquote
from coordlib.sql.vocabulary import KEYWORDS

__all__ = [
    "PLACEHOLDER",
    "Lookup",
    "Source",
    "TableKeys",
    "find_lookups",
    "find_sources",
    "find_write_lookups",
    "parameter_of",
    "split_queries",
]

TableKeys = Mapping[str, Sequence[tuple[str, ...]]]
"""The columns of each table's primary key, and then those of its other unique keys."""

PLACEHOLDER: Final = re.compile(r"%\((?P<name>[\w.]+)\)s|(?<!\w)\$(?P<number>\d+)")
"""A parameter in a value of a `Lookup`."""

# The keywords that begin a list of tables, those that end it, and the words that can follow a table without an alias.
_BEFORE_TABLE: Final = frozenset({"from", "join", "straight_join", "update", "into"})
_AFTER_TABLES: Final = frozenset({"select", "where", "set", "values", "group", "order", "window", "returning"})
_NOT_ALIASES: Final = KEYWORDS | _AFTER_TABLES | {"inner", "left", "right", "full", "cross", "natural"}

# These patterns match tokens that are separated by single spaces.
_NAME: Final = r'(?:"[^"]*"|[^\W\d]\w*)'
_COLUMN: Final = rf"{_NAME}(?:\.{_NAME})*"
_CAST: Final = rf" :: {_COLUMN}(?: \( [\d ,]+ \))?(?: with(?:out)? time zone)?"
_PLAIN_STRING: Final = r"'[\w.:@-]*'"  # any other string might need escaping
_VALUE: Final = rf"(?:\$\d+|%\([\w.]*\)s|\d+|true\b|false\b|{_PLAIN_STRING})(?:{_CAST})*"
_ROW: Final = rf"\( {_VALUE}(?: , {_VALUE})* \)"
_ROWS: Final = rf"{_ROW}|\( (?:values )?{_ROW}(?: , {_ROW})* \)"
_COLUMNS: Final = rf"{_COLUMN}|\( {_COLUMN}(?: , {_COLUMN})* \)"
# Each side must be a whole operand, because a part of an expression can have another type.
_START: Final = r"(?:(?<= where )|(?<= and )|(?<= or )|(?<= on )|(?<= \( ))"
_END: Final = r"(?= [a-z),;]| $)"
_COMPARISON: Final = rf"{_START}({_COLUMNS}) (= {_VALUE}|(?:=|in) (?:{_ROWS})){_END}"  # a = 1, or (a, b) IN ((1, 2))
_REVERSED: Final = rf"{_START}({_VALUE}) = ({_COLUMN}){_END}"  # 1 = a
_JOIN: Final = rf"{_START}({_COLUMN}) = ({_COLUMN}){_END}"  # a = b


class Source(NamedTuple):
    """A table in a FROM clause, or the target of a write. The names are unquoted, and `schema` may be empty."""

    schema: str
    table: str
    alias: str


class Lookup(NamedTuple):
    """
    The rows of one table that a query selects by key.

    Attributes:
        source: The table, with its name as it is in `TableKeys`.
        key: The possible values of each column of the key. A value is SQL: a constant, `%(name)s`, or `$1` for any
            style of positional parameter, and optionally a cast.
    """

    source: Source
    key: dict[str, list[str]]


def find_lookups(sql: str, dialect: Dialect, tables: TableKeys) -> Iterator[Lookup]:
    """Yield the lookups in `tables` by the query `sql`, including those of its subqueries."""
    declared_names = {name.lower(): name for name in tables}
    for tokens in split_queries(sql, dialect):
        sources = list(find_sources(tokens))
        only_alias = sources[0].alias if len(sources) == 1 else ""
        values = _compared_values(tokens, only_alias)
        for source in sources:
            table = declared_names.get(source.table.lower(), "")
            for columns in tables.get(table, ()):
                key = {column: values[source.alias, column.lower()] for column in columns}
                if all(key.values()):  # use the first key that has a value for each of its columns
                    yield Lookup(source._replace(table=table), key)
                    break


def find_write_lookups(sql: str, dialect: Dialect, tables: TableKeys) -> list[Lookup]:
    """
    Return the lookups of an UPDATE or DELETE that uses one of `tables`, if it has a subquery or a join.

    A write that has waited for its row sees the new version of that row, but the old versions of all others.
    """
    if next(Lexer(sql, dialect), "") not in ("update", "delete", "with"):
        return []
    tokens, *subqueries = split_queries(sql, dialect)
    sources = [source.table.lower() for source in find_sources(tokens)]
    if "into" in tokens or not any(table.lower() in sources for table in tables):
        return []
    reads_other_rows = subqueries or len(sources) > 1 or "using" in tokens
    return list(find_lookups(sql, dialect, tables)) if reads_other_rows else []


def parameter_of(placeholder: re.Match[str], parameters: Any) -> object:
    """Return the parameter that a match of `PLACEHOLDER` stands for."""
    if name := placeholder["name"]:
        return parameters[name]
    return parameters[int(placeholder["number"]) - 1]


def split_queries(sql: str, dialect: Dialect) -> list[list[str]]:
    """Return the tokens of the statement and of each SELECT in it separately, leaving out negated conditions."""
    queries: list[list[str]] = [[]]
    current = queries[0]  # the query that receives the next token
    enclosing: list[list[str]] = []  # for each open parenthesis, the query that continues after it
    numbers = count(1)
    for before, token in pairwise(["", *join_names(list(Lexer(sql, dialect)))]):
        if token == "%s":
            token = f"${next(numbers)}"
        elif token.startswith("'") and not re.fullmatch(_PLAIN_STRING, token):
            token = "?"
        elif token == "select":
            current = []
            queries.append(current)
        elif token == ")" and enclosing:
            current = enclosing.pop()
        current.append(token)
        if token == "(":
            enclosing.append(current)
            if before == "not":
                current = []  # this list is not in `queries`, so the condition is dropped
    return queries


def find_sources(tokens: list[str]) -> Iterator[Source]:
    """Yield the tables of one result of `split_queries`."""
    is_in_list = [False]  # for each level of parentheses, whether its commas separate tables
    is_table_next = False
    for position, token in enumerate(tokens):
        if token == "(":
            is_in_list.append(is_table_next)
            continue
        if token == ")" and len(is_in_list) > 1:
            is_in_list.pop()
        elif token in _BEFORE_TABLE or token in _AFTER_TABLES:
            is_in_list[-1] = token in _BEFORE_TABLE
        elif is_table_next and is_name(token):
            schema, table = _split_name(token)
            following = tokens[position + 1 : position + 3]  # [AS] alias
            candidate = next((word for word in following if word != "as"), "")
            has_alias = is_name(candidate) and candidate not in _NOT_ALIASES
            alias = unquote(candidate) if has_alias else table
            yield Source(schema, table, alias.lower())
        is_table_next = token in _BEFORE_TABLE or (token == "," and is_in_list[-1])


def _compared_values(tokens: list[str], only_alias: str) -> defaultdict[tuple[str, str], list[str]]:
    """
    Return the values that each column is compared with, directly or through a join, by alias and column.

    Args:
        only_alias: The alias that unqualified columns belong to, or "" if the query does not have exactly one table.
    """

    def resolve(column: str) -> tuple[str, str]:
        alias, name = _split_name(column.lower())
        return alias or only_alias, name

    text = f" {' '.join(tokens)} "
    values = defaultdict(list)
    for columns, rows in re.findall(_COMPARISON, text):
        # The values of all rows come in one flat list, so the columns repeat for each row.
        for column, value in zip(cycle(re.findall(_COLUMN, columns)), re.findall(_VALUE, rows)):
            values[resolve(column)].append(value)
    for value, column in re.findall(_REVERSED, text):
        values[resolve(column)].append(value)
    for left_column, right_column in re.findall(_JOIN, text):
        left = resolve(left_column)
        right = resolve(right_column)
        # A column that has no values of its own takes those of the column that it is joined with.
        if not values[left]:
            values[left] = values[right]
        elif not values[right]:
            values[right] = values[left]
    return values


def _split_name(name: str) -> tuple[str, str]:
    """Return the last two parts of a qualified name. The first is empty if there is only one."""
    parts = ["", "", *map(unquote, re.findall(_NAME, name))]  # padded, so that there are at least two
    return parts[-2], parts[-1]
