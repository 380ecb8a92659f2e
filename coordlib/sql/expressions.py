"""
Finds function calls and other parts of expressions among the tokens of a statement (see `lexer`).

Without a parser, the main difficulty is that `name (...)` is not always a call. It can also be a table or an alias with
its columns, a type with its size, or the head of a common table expression.
"""

from __future__ import annotations

from collections.abc import Iterator
from typing import Final

from coordlib.sql.lexer import is_name, join_names
from coordlib.sql.vocabulary import KEYWORDS, QUERY_STARTS, ROW_CHANGES

__all__ = ["find_calls", "selects_from_table", "split_at_commas"]

# After these tokens, `name (...)` is not a call. It is a table or an alias with its columns, as in `INTO item (id)`,
# or a type with its size, as in `AS varchar(10)`.
_BEFORE_DEFINITION: Final = frozenset({"as", "::", "into", "insert", "ignore", "replace", "table", "ordinality"})


def find_calls(tokens: list[str]) -> Iterator[tuple[str, list[str]]]:
    """
    Yield the name of each function call and the tokens of its arguments, inner calls first.

    Parentheses within the arguments are left empty. For example, `f(1, g(2))` yields `("g", ["2"])`, and then
    `("f", ["1", ",", "g", "(", ")"])`.
    """
    words = ["", "", "", *join_names(tokens)]  # the padding gives every parenthesis three words before it
    # A stack with (position, is_call, contents of the level around it) for each open parenthesis.
    enclosing: list[tuple[int, bool, list[str]]] = []
    contents: list[str] = []  # the words so far inside the innermost open parenthesis
    # The position just after the latest closing parenthesis. A name there is an alias and not a function, even if a
    # parenthesis follows it, like `t` in `(SELECT 1) t (a)`.
    alias_position = 0
    for position, word in enumerate(words):
        if word == "(":
            earlier, before, name = words[position - 3 : position]
            is_alias = position - 1 == alias_position
            is_call = not is_alias and _is_function(earlier, before, name)
            enclosing.append((position, is_call, contents))
            contents = []
        elif word == ")" and enclosing:
            start, is_call, outer_contents = enclosing.pop()
            name = words[start - 1]
            if is_call and not _begins_common_table(words[position + 1 : position + 5]):
                yield name.replace('"', "").removeprefix("pg_catalog."), contents
            if name not in ("on", "operator"):  # an expression follows DISTINCT ON (...) and OPERATOR(...)
                alias_position = position + 1
            contents = outer_contents
            contents += ("(", ")")
        else:
            contents.append(word)


def _is_function(earlier: str, before: str, word: str) -> bool:
    """Return True if `word` can be the name of a function in the sequence `earlier before word (`."""
    if not is_name(word) or word in KEYWORDS or before in _BEFORE_DEFINITION:
        return False
    is_alias = earlier in ("from", "join") and is_name(before) and before not in KEYWORDS  # FROM item i (a, b)
    return not is_alias


def _begins_common_table(tokens: list[str]) -> bool:
    """Return True if the four tokens after `name (...)` show that it is the head of `WITH name (...) AS (query)`."""
    match tokens:
        case ["as", "materialized", "(", _] | ["as", "not", "materialized", "("]:
            return True
        case ["as", "(", first, _]:  # unless a statement follows, this is a call with its columns: f(x) AS (a int)
            return first in QUERY_STARTS or first in ROW_CHANGES
    return False


def split_at_commas(tokens: list[str]) -> list[list[str]]:
    """Split `tokens` at the commas that are outside any brackets."""
    items: list[list[str]] = [[]]
    depth = 0
    for token in tokens:
        if token in ("(", "["):
            depth += 1
        elif token in (")", "]"):
            depth -= 1
        if token == "," and depth == 0:
            items.append([])
        else:
            items[-1].append(token)
    return items


def selects_from_table(tokens: list[str]) -> bool:
    """Return True for a query with a FROM that is followed by a table, rather than by a function or a subquery."""
    words = [*join_names(tokens), ""]
    return tokens[0] in QUERY_STARTS and any(
        word == "from" and is_name(source) and after != "("
        for word, source, after in zip(words, words[1:], words[2:], strict=False)
    )
