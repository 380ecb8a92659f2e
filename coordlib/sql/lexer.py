"""
An SQL lexer that takes linear time and accepts any text.

`statements` and `keys` use it to examine an application's SQL without being misled by strings and comments.

A token is a string in a normal form, so that it can be compared directly:

* A keyword or an unquoted name is in lower case.
* A string is in single quotes, and a quoted name in double quotes, however they were written. Escapes are not decoded.
* Numbers, placeholders and punctuation are unchanged. Spaces and comments are left out.

A string or comment that is not closed extends to the end of the text, so it is never scanned twice. Backslashes have
the meaning that the server gives them by default, even under `NO_BACKSLASH_ESCAPES` or with
`standard_conforming_strings` off.

sqlparse and sqlglot are not used because they are far slower on bulk statements, and disagree with the servers:
sqlparse does not nest PostgreSQL's comments, and sqlglot ignores the code in MariaDB's `/*! ... */`.
"""

from __future__ import annotations

import re
from collections.abc import Iterable, Iterator
from contextlib import suppress
from enum import StrEnum, auto
from functools import cache
from itertools import pairwise
from typing import Any, Final

__all__ = ["Dialect", "Lexer", "is_name", "join_names", "text_of", "unquote"]


class Dialect(StrEnum):
    """A variant of SQL. `OTHER` follows SQLite, which accepts the quotes of most other databases."""

    POSTGRESQL = auto()
    MARIADB = auto()
    OTHER = auto()

    @staticmethod
    def named(name: str) -> Dialect:
        """Return the dialect for the name of an SQLAlchemy dialect, or for the vendor of a Django backend."""
        return _DIALECTS.get(name, Dialect.OTHER)


_DIALECTS: Final = {"postgresql": Dialect.POSTGRESQL, "mariadb": Dialect.MARIADB, "mysql": Dialect.MARIADB}

# `*+` is a possessive repeat, which never backtracks. The closing quotes are optional, to accept unclosed strings.
_LETTER: Final = r"(?:[A-Za-z_]|[^\x00-\x7f])"
_WORD: Final = rf"{_LETTER}(?:[\w$]+|[^\x00-\x7f]+)*+"
_STRING: Final = r"'(?:[^']+|'')*+'?"
_NAME: Final = r'"(?:[^"]+|"")*+"?'  # a quoted name
_BACKTICKS: Final = r"`(?:[^`]+|``)*+`?"
_BLOCK_COMMENT: Final = r"/\*.*?(?:\*/|\Z)"
_NUMBER: Final = r"(?:\d+\.?\d*|\.\d+)(?:[eE][+-]?\d+)?"
_PLACEHOLDER: Final = r"%\([\w.]*+\)[sbt]|%[sbt]\b|\$\d{1,9}"  # such as %(name)s, %s or $1

# The pattern for each kind of token, in the order in which they are tried. `Lexer.__next__` handles each kind.
_RULES: Final = {
    Dialect.POSTGRESQL: {
        # 'text', or E'text' with backslash escapes. The pieces of E'one' 'two' form a single string.
        "string": rf"{_STRING}|[eE]'(?:[^'\\]+|\\.|'\s*')*+'?",
        "word": _WORD,
        "name": _NAME,
        "comment": r"--[^\n\r]*",
        "nested_comment": r"/\*",  # only the opening mark; `_skip_nested_comment` finds the end
        "dollar_quote": rf"\$(?!\d)(?:{_LETTER}|\d)*+\$",  # only the opening $$ or $tag$
    },
    Dialect.MARIADB: {
        "string": r"'(?:[^'\\]+|\\.|'')*+'?",
        "word": rf"[@$]{{0,2}}{_WORD}",  # includes @variable and @@variable
        "name": rf'{_BACKTICKS}|"(?:[^"\\]+|\\.|"")*+"?',
        # MariaDB runs the contents of a *code comment*, such as /*! ... */ or /*M!100500 ... */, so they are tokens.
        "code_start": r"/\*M?!(?:\d{5,6})?",
        "code_end": r"\*(?=/)",  # outside a code comment, this is an ordinary asterisk
        # "--" begins a comment only before a space, a control character or the end of the text.
        "comment": rf"(?:#|--(?![^\x00- ]))[^\n]*|{_BLOCK_COMMENT}",
    },
    Dialect.OTHER: {
        "string": _STRING,
        "word": rf"[@$:]?{_WORD}",
        "name": rf"{_NAME}|{_BACKTICKS}|\[[^\]]*\]?",  # "name", `name` or [name]
        "comment": rf"--[^\n]*|{_BLOCK_COMMENT}",
    },
}
_COMMENT_MARK: Final = re.compile(r"/\*|\*/")


@cache
def _patterns(dialect: Dialect) -> tuple[re.Pattern[str], re.Pattern[str]]:
    """
    Return the two patterns of a dialect.

    The first matches one token, in a group that is named after its kind. The second matches a *run*: any number of
    consecutive tokens that can neither end a statement nor begin a comment, and so can be skipped in one step.
    """
    rules = _RULES[dialect]
    flags = re.ASCII | re.DOTALL
    kinds = "|".join(f"(?P<{kind}>{pattern})" for kind, pattern in rules.items())
    token = rf"\s*+(?:{kinds}|(?P<other>{_NUMBER}|{_PLACEHOLDER}|%%|::|.))"
    # A run skips a lone - or $ only before a digit, as in -1 and $1, because it could also begin a comment or a string.
    run = rf"(?:[\s\d(),.:%=]+|{rules['string']}|{rules['word']}|{rules['name']}|[-$]\d)*+"
    return re.compile(token, flags), re.compile(run, flags)


class Lexer:
    """
    An iterator over the tokens of a script.

    For example, `list(Lexer("SELECT /* all */ $$A$$", Dialect.POSTGRESQL))` is `["select", "'A'"]`.
    """

    def __init__(self, sql: str, dialect: Dialect) -> None:
        self._sql = sql
        self._token_pattern, self._run_pattern = _patterns(dialect)
        self._position = 0
        self._is_in_code_comment = False

    def __iter__(self) -> Iterator[str]:
        return self

    def __next__(self) -> str:
        while token := self._token_pattern.match(self._sql, self._position):
            kind = token.lastgroup or ""
            text = token[kind]
            self._position = token.end()
            match kind:
                case "other":
                    return text
                case "word":
                    return text.lower()
                case "name":
                    return f'"{text[1:-1]}"'
                case "string":
                    return text.lstrip("eE")  # the prefix of PostgreSQL's E'...'
                case "dollar_quote":
                    return f"'{self._read_until(text)}'"
                case "comment":
                    pass
                case "nested_comment":
                    self._skip_nested_comment()
                case "code_start":
                    self._is_in_code_comment = True
                case "code_end":
                    if not self._is_in_code_comment:
                        return text
                    self._is_in_code_comment = False
                    self._position += 1  # the slash
        raise StopIteration

    def skip_statement(self) -> None:
        """Move past the next semicolon. This is much faster than reading the tokens before it."""
        if self._sql.find(";", self._position) < 0:
            self._position = len(self._sql)
            return
        # That semicolon may be in a string or a comment. So skip a run, read the token that stopped it, and repeat.
        while run := self._run_pattern.match(self._sql, self._position):  # always true, because a run may be empty
            self._position = run.end()
            token = next(self, None)
            if token is None or token == ";":
                return

    def _read_until(self, delimiter: str) -> str:
        """Move past the next `delimiter`, and return the text before it."""
        start = self._position
        end = self._sql.find(delimiter, start)
        if end < 0:
            end = len(self._sql)
        self._position = end + len(delimiter)
        return self._sql[start:end]

    def _skip_nested_comment(self) -> None:
        depth = 1
        for mark in _COMMENT_MARK.finditer(self._sql, self._position):
            if mark.group() == "/*":
                depth += 1
            else:
                depth -= 1
            if depth == 0:
                self._position = mark.end()
                return
        self._position = len(self._sql)


def is_name(token: str) -> bool:
    """Return True if `token` is a keyword or a name, whether quoted or not."""
    first = token.lstrip("$")[:1]  # `$name` can be a name, but `$1` is a placeholder
    return first.isalpha() or first in ('"', "_") or not first.isascii()


def join_names(tokens: list[str]) -> list[str]:
    """Make a single token of each qualified name, so that `["shop", ".", "item"]` becomes `["shop.item"]`."""
    groups: list[list[str]] = []
    for before, token in pairwise(["", *tokens]):
        is_dot_after_name = token == "." and is_name(before)
        is_name_after_dot = before == "." and is_name(token)
        if is_dot_after_name or is_name_after_dot:
            groups[-1].append(token)
        else:
            groups.append([token])
    return ["".join(group) for group in groups]


def unquote(token: str) -> str:
    return token[1:-1] if token.startswith(("'", '"')) else token


def text_of(sql: Any) -> str:
    """
    Return the text of anything that a driver accepts as a statement, with "?" for the parts that are not known.

    Besides strings and bytes, that includes Python's template strings, and the *composed statements* that applications
    build with `psycopg.sql` or `psycopg2.sql`. Their parts are recognised by their attributes, so that no driver has
    to be imported.
    """
    match sql:
        case str():
            return sql
        case bytes() | bytearray() | memoryview():
            return str(sql, "latin-1")
        case Iterable():  # a composed statement or a template string
            return "".join(map(text_of, sql))
        case object(format_spec="q", value=nested):  # {nested:q} in a template string
            return text_of(nested)
        # psycopg2 needs a connection to render an identifier or a literal, so these two are rendered here.
        case object(strings=names):  # an `Identifier`
            return ".".join('"' + name.replace('"', '""') + '"' for name in names)
        case object(wrapped=value):  # a `Literal`
            return "'" + str(value).replace("'", "''") + "'"
        case object(as_string=render):  # any other part of a composed statement
            with suppress(Exception):  # only the connection may know how to render a value
                return str(render(None))
    return " ? "
