"""
What the text of an SQL statement reveals about its effects on a connection.

This is not a parser, and it errs on the side of caution: a statement counts as a plain read only if it is a query that
calls nothing but well-known functions.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from enum import Flag, auto
from functools import lru_cache
from itertools import count, pairwise, takewhile
from typing import Any, Final, NamedTuple

from coordlib.sql.lexer import Dialect, Lexer, is_name, join_names, text_of, unquote
from coordlib.sql.vocabulary import KEYWORDS, MARIADB_FUNCTIONS, POSTGRESQL_FUNCTIONS

__all__ = [
    "DRIVER_ACCESS",
    "OPAQUE",
    "PLAIN_READ",
    "UNKNOWN_SETTING",
    "Assignment",
    "Dialect",
    "Impact",
    "Statement",
    "describe",
    "may_use_tables",
    "read_savepoint",
    "releases_advisory_lock",
]


class Impact(Flag):
    """The impact of a statement, or of a series of statements."""

    NONE = 0
    READS = auto()  # every statement has this impact
    WRITES = auto()
    MAY_WRITE = auto()  # only the database can tell, as with a call of a stored function
    LOCKS_ROWS = auto()
    LOCKS_TABLE = auto()
    ACQUIRES_ADVISORY = auto()  # an advisory lock that lasts until it is released
    RELEASES_ADVISORY = auto()
    ADVISORY_XACT_LOCK = auto()  # an advisory lock that lasts until the end of the transaction
    SETS_LOCAL = auto()  # a setting that lasts until the end of the transaction
    SETS_SESSION = auto()  # a setting that lasts as long as the connection
    SETS_TRANSACTION = auto()  # the isolation level
    SETS_CONSTRAINTS = auto()
    SAVEPOINT = auto()
    UNDOES = auto()  # a rollback to a savepoint
    ENDS_TRANSACTION = auto()
    STREAMS = auto()  # its rows are fetched later, through a server-side cursor
    UNOBSERVED = auto()  # the application has the driver's connection, and can use it at any time

    CHANGES = WRITES | MAY_WRITE | UNOBSERVED
    LOCKS = LOCKS_ROWS | LOCKS_TABLE | ADVISORY_XACT_LOCK
    ADVISORY_LOCK = ACQUIRES_ADVISORY | RELEASES_ADVISORY
    ANY_ADVISORY = ADVISORY_LOCK | ADVISORY_XACT_LOCK
    SETS = SETS_LOCAL | SETS_SESSION


UNKNOWN_SETTING: Final = ""
"""The name in an `Assignment` whose statement does not reveal the setting, or how long the change lasts."""


class Assignment(NamedTuple):
    """A change to a setting."""

    name: str
    is_local: bool


class Statement(NamedTuple):
    """
    The description of a statement or a script.

    Attributes:
        is_table_query: Whether it has the impact `MAY_WRITE` only because it applies unknown functions to the rows of a
            table. Unlike a bare call, such a query is rarely run for its side effects.
    """

    impact: Impact
    settings: tuple[Assignment, ...] = ()
    is_table_query: bool = False


PLAIN_READ: Final = Statement(Impact.READS)
"""The description of every statement that only reads. It can be compared by identity."""

OPAQUE: Final = Statement(Impact.READS | Impact.MAY_WRITE)
"""The description of a statement whose text is not available."""

DRIVER_ACCESS: Final = Statement(Impact.READS | Impact.UNOBSERVED)
"""The description of whatever the application may do with the driver's own connection."""

_QUERIES: Final = frozenset({"select", "with", "values", "table", "("})
_ROW_CHANGES: Final = frozenset({"insert", "update", "delete", "merge", "replace"})
_COMMANDS: Final = {
    **dict.fromkeys(("create", "alter", "drop", "truncate", "rename", "comment", "grant", "revoke"), Impact.WRITES),
    **dict.fromkeys(("notify", "refresh"), Impact.WRITES),
    **dict.fromkeys(("commit", "end", "rollback", "abort", "xa"), Impact.ENDS_TRANSACTION),
    **dict.fromkeys(("savepoint", "release"), Impact.SAVEPOINT),
    **dict.fromkeys(("show", "pragma", "describe", "desc", "explain", "attach", "detach"), Impact.NONE),
    "lock": Impact.LOCKS_TABLE,
}
_TRANSACTION_MODES: Final = frozenset(
    {"work", "transaction", "deferred", "immediate", "exclusive", "isolation", "level", "serializable", "repeatable"}
    | {"read", "committed", "uncommitted", "write", "only", "not", "deferrable", "with", "consistent", "snapshot", ","}
)
_FUNCTIONS: Final = {
    Dialect.POSTGRESQL: {
        **dict.fromkeys(POSTGRESQL_FUNCTIONS, Impact.NONE),
        **{
            f"pg_{attempt}advisory_{kind}{mode}": impact
            for kind, impact in (("lock", Impact.ACQUIRES_ADVISORY), ("xact_lock", Impact.ADVISORY_XACT_LOCK))
            for attempt in ("", "try_")
            for mode in ("", "_shared")
        },
        **{f"pg_advisory_unlock{mode}": Impact.RELEASES_ADVISORY for mode in ("", "_shared", "_all")},
        "pg_notify": Impact.WRITES,
    },
    Dialect.MARIADB: {
        **dict.fromkeys(MARIADB_FUNCTIONS, Impact.NONE),
        "get_lock": Impact.ACQUIRES_ADVISORY,
        "release_lock": Impact.RELEASES_ADVISORY,
        "release_all_locks": Impact.RELEASES_ADVISORY,
    },
}
# A text without these fragments calls no function that takes a lock, releases one or changes a setting.
_NOTABLE_FRAGMENTS: Final = ("_advisory_", "get_lock", "release_lock", "release_all_locks", "set_config")
# After these tokens, a name and a parenthesis are a table or an alias with its columns, or a type with its size.
_BEFORE_DEFINITION: Final = frozenset({"as", "::", "into", "insert", "ignore", "replace", "table", "ordinality"})
_SETTING_ALIASES: Final = {
    "time": "timezone",
    "authorization": "session_authorization",
    "schema": "search_path",
    "names": "client_encoding",
    "xml": "xmloption",
}
_POSITIONAL: Final = frozenset({"%s", "%b", "%t"})
_BOOLEANS: Final = {"true": True, "t": True, "on": True, "false": False, "f": False, "off": False}


def describe(sql: object, dialect: Dialect, parameters: Any = None) -> Statement:
    """
    Describe the statement or script that a cursor's `execute(sql, parameters)` would run.

    Args:
        sql: Text, bytes or a composed statement of psycopg or psycopg2. Anything else is `OPAQUE`.
    """
    text = sql if type(sql) is str else text_of(sql)
    scan = _scan_short if len(text) <= _SHORT_LENGTH_MAX else _scan_long if len(text) <= _LONG_LENGTH_MAX else _scan
    statement, calls = scan(text, dialect)
    return _with_calls(statement, calls, parameters) if calls else statement


def releases_advisory_lock(sql: object, dialect: Dialect) -> bool:
    """Return True if `sql` has the impact `RELEASES_ADVISORY`. This is fast even for a text that is never repeated."""
    text = text_of(sql)
    return _has_notable_fragment(text) and Impact.RELEASES_ADVISORY in describe(text, dialect).impact


def may_use_tables(sql: str, dialect: Dialect) -> bool:
    """Return False if `sql` does nothing but set a savepoint, or assign a simple value to a setting."""
    tokens = Lexer(sql, dialect)
    if next(tokens, "") not in ("savepoint", "set"):
        return True
    return any(token in ("(", ";", "for") for token, _ in pairwise(tokens))


def read_savepoint(sql: str, dialect: Dialect) -> tuple[str, str] | None:
    """Return the verb ("savepoint", "release" or "rollback") and the name, if `sql` refers to a savepoint."""
    tokens = Lexer(sql, dialect)
    if (verb := next(tokens, "")) not in ("savepoint", "release", "rollback"):
        return None
    rest = _rest_of_statement(tokens)
    return (verb, unquote(rest[-1]).lower()) if rest and (verb != "rollback" or "to" in rest) else None


# --- commands ---------------------------------------------------------------------------------------------


class _SetConfig(NamedTuple):
    """Two arguments of a call of `set_config`. Each is a single token, or "" for a more complex expression."""

    name: str
    is_local: str


def _scan(sql: str, dialect: Dialect) -> tuple[Statement, tuple[_SetConfig, ...]]:
    """Return the part of the description that does not depend on parameters, and the calls that may."""
    script = _Script(dialect)
    for tokens in _split(sql, dialect):
        script.add(tokens)
    return script.statement, tuple(script.set_configs)


# Each cache holds at most 8 Mi characters, and drops the text that was used least recently.
_SHORT_LENGTH_MAX: Final = 8 * 1024
_LONG_LENGTH_MAX: Final = 128 * 1024
_scan_short: Final = lru_cache(maxsize=1024)(_scan)
_scan_long: Final = lru_cache(maxsize=64)(_scan)


def _has_notable_fragment(sql: str) -> bool:
    lowered = sql.lower()
    return any(fragment in lowered for fragment in _NOTABLE_FRAGMENTS)


def _rest_of_statement(lexer: Lexer) -> list[str]:
    return list(takewhile(lambda token: token != ";", lexer))


def _split(sql: str, dialect: Dialect) -> Iterator[list[str]]:
    """Yield the tokens of each statement, without the parts that cannot matter, such as the rows of a bulk INSERT."""
    lexer = Lexer(sql, dialect)
    is_notable = _has_notable_fragment(sql)
    numbers = count(1)
    for first in lexer:
        if first in _ROW_CHANGES and not is_notable:
            lexer.skip_statement()
            yield [first]
        elif first != ";":
            tokens = [first, *_rest_of_statement(lexer)]
            if first == "create" and _has_open_body(tokens, dialect):
                while (token := next(lexer, "end")) != "end":
                    if token != ";":
                        lexer.skip_statement()
            yield [f"${next(numbers)}" if token in _POSITIONAL else token for token in tokens]


def _has_open_body(tokens: list[str], dialect: Dialect) -> bool:
    """Return True if a CREATE statement continues after its first semicolon, as far as END."""
    if dialect is Dialect.POSTGRESQL:
        is_routine = "function" in tokens[:4] or "procedure" in tokens[:4]
        return is_routine and ("begin", "atomic") in pairwise(tokens) and tokens[-2:] != ["atomic", "end"]
    # MariaDB's blocks can nest, so their statements are judged as if they ran.
    return dialect is Dialect.OTHER and "trigger" in tokens[:3] and "begin" in tokens


def _executed_part(tokens: list[str]) -> list[str]:
    """Remove a prefix such as EXPLAIN ANALYZE, which runs the statement that follows it."""
    if tokens[:2] == ["set", "statement"] and "for" in tokens:
        tokens = tokens[tokens.index("for") + 1 :]
    if tokens[:1] in (["explain"], ["analyze"]):
        commands = (_QUERIES | _ROW_CHANGES | {"create", "declare", "execute", "refresh"}) - {"(", "table"}
        options = [unquote(each) for each in takewhile(lambda token: token not in commands, tokens)]
        for option, value in pairwise([*options, ""]):
            if option in ("analyze", "analyse") and value not in ("false", "off", "0"):
                return tokens[len(options) :]
    return tokens


class _Script:
    """The combined description of a series of statements."""

    def __init__(self, dialect: Dialect) -> None:
        self.set_configs: list[_SetConfig] = []
        self._dialect = dialect
        self._impact = Impact.READS
        self._settings: list[Assignment] = []
        self._has_bare_call = False

    @property
    def statement(self) -> Statement:
        is_table_query = Impact.MAY_WRITE in self._impact and not self._has_bare_call
        statement = _with_settings(Statement(self._impact, (), is_table_query), self._settings)
        return PLAIN_READ if statement == PLAIN_READ else OPAQUE if statement == OPAQUE else statement

    def add(self, tokens: list[str]) -> None:
        impact = self._read_command(_executed_part(tokens))
        self._impact |= impact
        self._has_bare_call |= Impact.MAY_WRITE in impact and not _selects_from_table(tokens)

    def _read_command(self, tokens: list[str]) -> Impact:
        is_mariadb = self._dialect is Dialect.MARIADB
        match tokens:
            case [first, *_] if first in _QUERIES or (first == "do" and is_mariadb):
                return self._read_query(tokens)
            case [first, *_] if first in _ROW_CHANGES or (first == "create" and "table" in tokens[:4]):
                return Impact.WRITES | self._read_calls(tokens) & Impact.ANY_ADVISORY
            case ["copy", "(", first, *_]:
                query = list(takewhile(lambda token: token != "stdout", tokens[1:]))
                return self._read_query(query) | (Impact.WRITES if first in _ROW_CHANGES else Impact.NONE)
            case ["copy", *_]:
                return Impact.WRITES if "from" in tokens else Impact.NONE
            case ["do", *arguments]:
                # The block may not reach a given statement, so only the server knows its writes and settings.
                body = [token for each in arguments for token in Lexer(unquote(each), self._dialect)]
                return Impact.MAY_WRITE | _Script(self._dialect)._read_calls(body) & Impact.ANY_ADVISORY
            case ["rollback", *_] if "to" in tokens:
                return Impact.SAVEPOINT | Impact.UNDOES
            case ["prepare", "transaction", _] | ["reset", "all"]:
                return Impact.ENDS_TRANSACTION
            case ["begin", *modes] | ["start", "transaction", *modes] if _TRANSACTION_MODES.issuperset(modes):
                return Impact.SETS_TRANSACTION if "isolation" in modes or "read" in modes else Impact.NONE
            case ["set" | "reset", *rest]:
                return self._read_set(rest) | self._read_query(rest)
            case ["use", *_]:
                return self._read_set(["database"])
            case [first, *_] if first in _COMMANDS and not (first == "end" and is_mariadb):
                return _COMMANDS[first]
        return Impact.MAY_WRITE | self._read_calls(tokens)

    def _read_set(self, tokens: list[str]) -> Impact:
        """Read what follows SET or RESET."""
        is_mariadb = self._dialect is Dialect.MARIADB
        scope, words = _without_scope(tokens)
        match words:
            case ["constraints", *_]:
                return Impact.SETS_CONSTRAINTS
            case ["transaction", *modes] if not (scope and is_mariadb):
                # The access mode ends with the savepoint.
                return Impact.SETS_LOCAL if modes in (["read", "only"], ["read", "write"]) else Impact.SETS_TRANSACTION
            case ["global" | "password" | "default", *_]:
                return Impact.MAY_WRITE
        for assignment in _items(tokens) if is_mariadb else [tokens]:
            _, words = _without_scope(assignment)
            name = words[0].removeprefix("@@").removeprefix("session." if is_mariadb else "") if words else ""
            self._settings.append(_assignment(_SETTING_ALIASES.get(name, name), scope == "local" and not is_mariadb))
        return Impact.NONE

    def _read_query(self, tokens: list[str]) -> Impact:
        impact = self._read_calls(tokens)
        may_nest_writes = "with" in tokens or self._dialect is Dialect.OTHER
        for before, token, after in zip(["", *tokens], tokens, [*tokens[1:], ""], strict=False):
            if token not in ("update", "share", "delete", "into") or before in (".", "as"):
                continue
            if token == "into" and after.startswith("@"):
                self._settings.append(_assignment(after, is_local=False))
            elif token in ("update", "share") and before in ("for", "key", "in"):
                impact |= Impact.LOCKS_ROWS
            elif token == "into" or (token != "share" and may_nest_writes):
                impact |= Impact.WRITES
        return impact

    def _read_calls(self, tokens: list[str]) -> Impact:
        impact = Impact.NONE
        if self._dialect is Dialect.OTHER:
            return impact
        for name, arguments in _calls(tokens):
            if self._dialect is Dialect.MARIADB:
                name = name.lower()
            elif name == "set_config":
                self.set_configs.append(_read_set_config(arguments))
                continue
            impact |= _FUNCTIONS[self._dialect].get(name, Impact.MAY_WRITE)
        return impact


def _selects_from_table(tokens: list[str]) -> bool:
    words = [*join_names(tokens), ""]
    return tokens[0] in _QUERIES and any(
        word == "from" and is_name(source) and after != "("
        for word, source, after in zip(words, words[1:], words[2:], strict=False)
    )


# --- expressions ------------------------------------------------------------------------------------------


def _calls(tokens: list[str]) -> Iterator[tuple[str, list[str]]]:
    """Yield the name and the arguments of each function call. Parentheses within the arguments are left empty."""
    words = ["", "", "", *join_names(tokens)]
    enclosing: list[tuple[int, bool, list[str]]] = []
    contents: list[str] = []
    alias_position = 0  # a name that follows a closing parenthesis is usually an alias
    for position, word in enumerate(words):
        if word == "(":
            is_call = position - 1 != alias_position and _is_function(*words[position - 3 : position])
            enclosing.append((position, is_call, contents))
            contents = []
        elif word == ")" and enclosing:
            start, is_call, outer = enclosing.pop()
            if is_call and not _begins_common_table(words[position + 1 : position + 5]):
                yield words[start - 1].replace('"', "").removeprefix("pg_catalog."), contents
            if words[start - 1] not in ("on", "operator"):  # an expression follows DISTINCT ON (...)
                alias_position = position + 1
            contents = outer
            contents += "(", ")"
        else:
            contents.append(word)


def _is_function(earlier: str, before: str, word: str) -> bool:
    """Return True if `word`, which precedes a parenthesis, can be a function after the two given tokens."""
    is_alias = earlier in ("from", "join") and is_name(before) and before not in KEYWORDS
    return is_name(word) and word not in KEYWORDS and before not in _BEFORE_DEFINITION and not is_alias


def _begins_common_table(tokens: list[str]) -> bool:
    match tokens:
        case ["as", "materialized", "(", _] | ["as", "not", "materialized", "("]:
            return True
        case ["as", "(", first, _]:  # otherwise these are the columns of a function's result
            return first in _QUERIES or first in _ROW_CHANGES
    return False


def _items(tokens: list[str]) -> list[list[str]]:
    """Split `tokens` at the commas that are outside any brackets."""
    items: list[list[str]] = [[]]
    depth = 0
    for token in tokens:
        depth += (token in ("(", "[")) - (token in (")", "]"))
        if token == "," and depth == 0:
            items.append([])
        else:
            items[-1].append(token)
    return items


# --- settings ---------------------------------------------------------------------------------------------


def _without_scope(tokens: list[str]) -> tuple[str, list[str]]:
    """Split what follows SET into "local", "session" or "", and the remaining words."""
    words = [word.replace('"', "").lower() for word in join_names(tokens)]
    scopes = list(takewhile(lambda word: word in ("local", "session"), words))
    return scopes[0] if scopes else "", words[len(scopes) :]


def _assignment(name: str, is_local: bool | None) -> Assignment:
    # Callers put the name into SQL of their own.
    is_safe = name.isascii() and all(character.isalnum() or character in "_.@$" for character in name)
    if name and is_safe and is_local is not None:
        return Assignment(name, is_local)
    return Assignment(UNKNOWN_SETTING, is_local=False)


def _with_settings(statement: Statement, settings: list[Assignment]) -> Statement:
    impact = statement.impact
    for setting in settings:
        impact |= Impact.SETS_LOCAL if setting.is_local else Impact.SETS_SESSION
    return Statement(impact, (*statement.settings, *settings), statement.is_table_query)


def _read_set_config(arguments: list[str]) -> _SetConfig:
    match _items(arguments):
        case [[name] | [name, "::", _], _, [is_local] | [is_local, "::", _]]:
            return _SetConfig(name, is_local)
    return _SetConfig("", "")


def _with_calls(statement: Statement, calls: Sequence[_SetConfig], parameters: Any) -> Statement:
    values = [(_value_of(name, parameters), _value_of(is_local, parameters)) for name, is_local in calls]
    return _with_settings(statement, [_assignment(name, _BOOLEANS.get(is_local)) for name, is_local in values])


def _value_of(token: str, parameters: Any) -> str:
    """Return the value of a constant or a placeholder in lower case, or "" for anything else."""
    if token.startswith("'") or token in ("true", "false"):
        return unquote(token).lower()
    if isinstance(parameters, Mapping) and token.startswith("%("):
        return str(parameters.get(token[2:-2], "")).lower()
    if isinstance(parameters, Sequence) and token.startswith("$") and token[1:].isdecimal():
        index = int(token[1:]) - 1
        return str(parameters[index]).lower() if 0 <= index < len(parameters) else ""
    return ""
