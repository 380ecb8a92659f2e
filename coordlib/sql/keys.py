"""
The rows that a query selects by key, as far as its text shows.

`coordlib.databases.row_locks` uses this to lock rows before the application reads them. For example, if `id` is a key
of `item`, then `SELECT * FROM item WHERE id IN (1, 2)` has one *lookup*, whose key is `{"id": ["1", "2"]}`.

This is not a parser. It collects the values that each column is compared with, and ignores whether AND or OR connects
the comparisons. So it may find rows that the query does not return, which are then locked unnecessarily.

`find_lookups` works in three steps. `split_queries` separates the statement from its subqueries, and returns each as a
list of the lexer's tokens. For each query, `find_sources` then finds its *sources*, which are the tables that it names,
and `_compared_values` finds the values that their columns are compared with.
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
"""The unique keys of each table, primary key first. For example: `{"item": [("id",), ("shop_id", "code")]}`."""

PLACEHOLDER: Final = re.compile(r"%\((?P<name>[\w.]+)\)s|(?<!\w)\$(?P<number>\d+)")
"""A parameter in a value of a `Lookup`."""

_STARTS_TABLE_LIST: Final = frozenset({"from", "join", "straight_join", "update", "into"})
_ENDS_TABLE_LIST: Final = frozenset({"select", "where", "set", "values", "group", "order", "window", "returning"})
# The words that can follow a table's name without being its alias.
_NOT_ALIASES: Final = KEYWORDS | _ENDS_TABLE_LIST | {"inner", "left", "right", "full", "cross", "natural"}

# These patterns match the tokens of one query, joined by single spaces, as in ` where id in ( 1 , $2 ) `.
_NAME: Final = r'(?:"[^"]*"|[^\W\d]\w*)'  # id, or "Order Id"
_COLUMN: Final = rf"{_NAME}(?:\.{_NAME})*"  # item.id
_CAST: Final = rf" :: {_COLUMN}(?: \( [\d ,]+ \))?(?: with(?:out)? time zone)?"  # :: numeric ( 10 , 2 )
_PLAIN_STRING: Final = r"'[\w.:@-]*'"  # 'abc'; any other string might need escaping
# $1, %(id)s, 7, true or 'abc', with any casts
_VALUE: Final = rf"(?:\$\d+|%\([\w.]*\)s|\d+|true\b|false\b|{_PLAIN_STRING})(?:{_CAST})*"
_ROW: Final = rf"\( {_VALUE}(?: , {_VALUE})* \)"  # ( 1 , 2 )
_ROWS: Final = rf"{_ROW}|\( (?:values )?{_ROW}(?: , {_ROW})* \)"  # one row, or ( ( 1 , 2 ) , ( 3 , 4 ) )
_COLUMNS: Final = rf"{_COLUMN}|\( {_COLUMN}(?: , {_COLUMN})* \)"  # a, or ( a , b )

# A comparison counts only if each side is a whole operand. In `id = 1 + 2`, for example, 1 is not the value of `id`,
# and a part of an expression can even have another type. So a comparison must follow WHERE, AND, OR, ON or "(", and
# must be followed by a word, a closing parenthesis, a comma, a semicolon or the end of the text.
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
        default_alias = sources[0].alias if len(sources) == 1 else ""
        values = _compared_values(tokens, default_alias)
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

    Such a write reads other rows as well. If it had to wait for the lock on its own row, it would afterwards see the
    new version of that row, but the other rows as they were before the wait. The caller avoids that by locking the rows
    first. A write that reads no other rows needs no such help, so the result is then empty.
    """
    if next(Lexer(sql, dialect), "") not in ("update", "delete", "with"):
        return []
    outer_tokens, *subqueries = split_queries(sql, dialect)
    outer_tables = [source.table.lower() for source in find_sources(outer_tokens)]
    if "into" in outer_tokens:  # not an UPDATE or DELETE after all, but for example WITH ... INSERT INTO
        return []
    if not any(table.lower() in outer_tables for table in tables):
        return []
    has_join = len(outer_tables) > 1 or "using" in outer_tokens  # DELETE FROM a USING b is a join too
    reads_other_rows = subqueries or has_join
    return list(find_lookups(sql, dialect, tables)) if reads_other_rows else []


def parameter_of(placeholder: re.Match[str], parameters: Any) -> object:
    """Return the parameter that a match of `PLACEHOLDER` stands for."""
    if name := placeholder["name"]:
        return parameters[name]
    return parameters[int(placeholder["number"]) - 1]


def split_queries(sql: str, dialect: Dialect) -> list[list[str]]:
    """
    Return the tokens of the outer statement, followed by a separate list for each SELECT.

    Every SELECT starts a new list, so the first list is empty if the statement itself begins with SELECT. The tokens
    are simplified in three ways. Each `%s` is numbered, as `$1`, `$2` and so on. A string that might need escaping
    becomes `?`, so that it is never taken for a key's value. The condition in `NOT (...)` is left out, because it names
    rows that the query does not select.
    """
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
    # A comma announces another table in `FROM a, b`, but not in `FROM a JOIN b ON f(x, y)`. So this stack has one entry
    # for each level of parentheses, which is True while that level is in a list of tables.
    is_in_list = [False]
    is_table_next = False
    for position, token in enumerate(tokens):
        if token == "(":
            is_in_list.append(is_table_next)  # True for `FROM (a, b)`
            continue
        if token == ")" and len(is_in_list) > 1:
            is_in_list.pop()
        elif token in _STARTS_TABLE_LIST:
            is_in_list[-1] = True
        elif token in _ENDS_TABLE_LIST:
            is_in_list[-1] = False
        elif is_table_next and is_name(token):
            schema, table = _split_name(token)
            following = tokens[position + 1 : position + 3]  # [AS] alias
            candidate = next((word for word in following if word != "as"), "")
            has_alias = is_name(candidate) and candidate not in _NOT_ALIASES
            alias = unquote(candidate) if has_alias else table
            yield Source(schema, table, alias.lower())
        is_table_next = token in _STARTS_TABLE_LIST or (token == "," and is_in_list[-1])


def _compared_values(tokens: list[str], default_alias: str) -> defaultdict[tuple[str, str], list[str]]:
    """
    Return the values that each column is compared with, directly or through a join, by alias and column.

    Args:
        default_alias: The alias that unqualified columns belong to, or "" if the query does not have exactly one table.
    """

    def resolve(column: str) -> tuple[str, str]:
        alias, name = _split_name(column.lower())
        return alias or default_alias, name

    text = f" {' '.join(tokens)} "
    values = defaultdict(list)
    for columns, rows in re.findall(_COMPARISON, text):
        # For `(a, b) IN ((1, 2), (3, 4))`, the values come as 1, 2, 3, 4, and are paired with a, b, a, b.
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
