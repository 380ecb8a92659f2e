"""
What the text of an SQL statement reveals about its impact on a connection.

The database adapters need to know whether an application's statement writes, takes a lock, changes a setting or ends
the transaction. `describe` tells them, without asking the server::

    describe("SELECT * FROM item FOR UPDATE", Dialect.POSTGRESQL).impact == Impact.READS | Impact.LOCKS_ROWS

This is not a parser, and it errs on the side of caution: a statement counts as a plain read only if it is a query that
calls nothing but well-known functions.

A *script* is a text with one or more statements. `splitting` turns it into a list of *tokens* for each statement, which
are plain strings (see `lexer`). `_ScriptReader` then judges each statement by its first words, and by the functions
that it calls.
"""

from __future__ import annotations

from collections.abc import Sequence
from enum import Flag, auto
from functools import lru_cache
from itertools import pairwise, takewhile
from typing import Any, Final, NamedTuple

from coordlib.sql.expressions import find_calls, selects_from_table, split_at_commas
from coordlib.sql.lexer import Dialect, Lexer, text_of, unquote
from coordlib.sql.routines import NO_CODE, Code, may_be_stored, read_code, text_in_string
from coordlib.sql.settings import (
    UNKNOWN_SETTING,
    Assignment,
    SetConfigCall,
    read_set_config,
    safe_assignment,
    setting_name,
    split_scope,
)
from coordlib.sql.splitting import executed_part, may_lock_or_set_config, rest_of_statement, split_statements
from coordlib.sql.vocabulary import MARIADB_FUNCTIONS, POSTGRESQL_FUNCTIONS, QUERY_STARTS, ROW_CHANGES

__all__ = [
    "DRIVER_ACCESS",
    "OPAQUE",
    "PLAIN_READ",
    "Dialect",
    "Impact",
    "Statement",
    "describe",
    "may_use_tables",
    "notifies",
    "read_savepoint",
    "releases_advisory_lock",
]


class Impact(Flag):
    """What a statement, or a series of statements, does to its connection and its database."""

    NONE = 0
    READS = auto()  # this is set for every statement
    WRITES = auto()
    MAY_WRITE = auto()  # only the database can tell, as with a call of a stored function
    NOTIFIES = auto()  # PostgreSQL's NOTIFY, a write that the server does not report
    LOCKS_ROWS = auto()
    LOCKS_TABLE = auto()
    # An *advisory lock* is one that the application names itself, as with `pg_advisory_lock` or `GET_LOCK`.
    ACQUIRES_ADVISORY = auto()  # an advisory lock that lasts until it is released
    RELEASES_ADVISORY = auto()
    ADVISORY_XACT_LOCK = auto()  # an advisory lock that lasts until the end of the transaction
    SETS_LOCAL = auto()  # a setting that lasts until the end of the transaction
    SETS_SESSION = auto()  # a setting that lasts as long as the connection
    SETS_TRANSACTION = auto()  # a mode of the whole transaction, such as its isolation level
    SETS_CONSTRAINTS = auto()  # SET CONSTRAINTS, which changes when constraints are checked
    SAVEPOINT = auto()  # it sets or releases a savepoint, or rolls back to one
    UNDOES = auto()  # a rollback to a savepoint
    ENDS_TRANSACTION = auto()
    STREAMS = auto()  # its rows are fetched later, through a server-side cursor
    UNOBSERVED = auto()  # the application has the driver's connection, and can use it at any time

    # Combinations, for testing whether an impact includes any of several flags.
    CHANGES = WRITES | MAY_WRITE | UNOBSERVED
    LOCKS = LOCKS_ROWS | LOCKS_TABLE | ADVISORY_XACT_LOCK
    ADVISORY_LOCK = ACQUIRES_ADVISORY | RELEASES_ADVISORY  # the advisory locks that outlast a transaction
    ANY_ADVISORY = ADVISORY_LOCK | ADVISORY_XACT_LOCK
    SETS = SETS_LOCAL | SETS_SESSION


class Statement(NamedTuple):
    """
    The description of a statement or a script.

    Attributes:
        impact: Everything that it does, or may do.
        settings: The settings that it changes, in order.
        is_table_query: True for a query like `SELECT f(x) FROM item`, which has `MAY_WRITE` only because it applies an
            unknown function to a table's rows. It is rarely run for its side effects, unlike a *bare call* such as
            `SELECT f()` or `CALL p()`.
        is_only_set: True if it consists of nothing but PostgreSQL's SET and RESET, which read no rows.
        savepoint: The result of `read_savepoint`.
        code: What may change further settings in PostgreSQL: the functions that it calls, other than in a write, its DO
            blocks, and its calls of `set_config` with computed arguments.
    """

    impact: Impact
    settings: tuple[Assignment, ...] = ()
    is_table_query: bool = False
    is_only_set: bool = False
    savepoint: tuple[str, str] | None = None
    code: Code = NO_CODE


PLAIN_READ: Final = Statement(Impact.READS)
"""The description of every statement that only reads. It can be compared by identity."""

OPAQUE: Final = Statement(Impact.READS | Impact.MAY_WRITE)
"""The description of a statement whose text is not available."""

DRIVER_ACCESS: Final = Statement(Impact.READS | Impact.UNOBSERVED)
"""The description of whatever the application may do with the driver's own connection."""


def describe(sql: object, dialect: Dialect, parameters: Any = None) -> Statement:
    """
    Describe the statement or script that a cursor's `execute(sql, parameters)` would run.

    Args:
        sql: Text, bytes or a composed statement of psycopg or psycopg2. Anything else is `OPAQUE`.
    """
    text = sql if type(sql) is str else text_of(sql)
    if len(text) <= _SHORT_LENGTH_MAX:
        statement, set_configs = _scan_short(text, dialect)
    elif len(text) <= _LONG_LENGTH_MAX:
        statement, set_configs = _scan_long(text, dialect)
    else:
        statement, set_configs = _scan(text, dialect)
    # The settings that `set_config` changes are not cached, because their names may be among the parameters.
    return _with_set_configs(statement, set_configs, parameters) if set_configs else statement


def releases_advisory_lock(sql: object, dialect: Dialect) -> bool:
    """Return True if `sql` releases an advisory lock. This is fast even for a text that is never repeated."""
    text = text_of(sql)
    return may_lock_or_set_config(text) and Impact.RELEASES_ADVISORY in describe(text, dialect).impact


def notifies(sql: object) -> bool:
    """Return True if `sql` runs PostgreSQL's NOTIFY or `pg_notify`. This is as fast as `releases_advisory_lock`."""
    text = text_of(sql)
    return "notify" in text.lower() and Impact.NOTIFIES in describe(text, Dialect.POSTGRESQL).impact


def may_use_tables(sql: str, dialect: Dialect) -> bool:
    """Return False if `sql` does nothing but set a savepoint, or assign a simple value to a setting."""
    tokens = Lexer(sql, dialect)
    if next(tokens, "") not in ("savepoint", "set"):
        return True
    # Look for a subquery or a call, a second statement, or MariaDB's SET STATEMENT ... FOR. `pairwise` leaves out the
    # last token, which may be a harmless semicolon.
    return any(token in ("(", ";", "for") for token, _ in pairwise(tokens))


def read_savepoint(sql: str, dialect: Dialect) -> tuple[str, str] | None:
    """Return the verb ("savepoint", "release" or "rollback") and the name, if `sql` refers to a savepoint."""
    tokens = Lexer(sql, dialect)
    verb = next(tokens, "")
    if verb not in ("savepoint", "release", "rollback"):
        return None
    words = rest_of_statement(tokens)
    is_full_rollback = verb == "rollback" and "to" not in words
    if not words or is_full_rollback:
        return None
    return verb, unquote(words[-1]).lower()


# --- judging a script -------------------------------------------------------------------------------------


# The commands whose first word says what they do.
_IMPACT_BY_FIRST_WORD: Final = {
    **dict.fromkeys(("create", "alter", "drop", "truncate", "rename", "comment", "grant", "revoke"), Impact.WRITES),
    **dict.fromkeys(("commit", "end", "rollback", "abort", "xa"), Impact.ENDS_TRANSACTION),
    **dict.fromkeys(("savepoint", "release"), Impact.SAVEPOINT),
    **dict.fromkeys(("show", "pragma", "describe", "desc", "explain", "attach", "detach"), Impact.NONE),
    "lock": Impact.LOCKS_TABLE,
    "notify": Impact.WRITES | Impact.NOTIFIES,
    "refresh": Impact.WRITES,
}
# The tokens that can follow BEGIN or START TRANSACTION. With any other token, BEGIN may open a block of code.
_TRANSACTION_MODES: Final = frozenset(
    {"work", "transaction", "deferred", "immediate", "exclusive", "isolation", "level", "serializable", "repeatable"}
    | {"read", "committed", "uncommitted", "write", "only", "not", "deferrable", "with", "consistent", "snapshot", ","}
)
# The impact of each known function. Any other function may write. Calls are not examined in `Dialect.OTHER`.
_IMPACT_BY_FUNCTION: Final = {
    Dialect.POSTGRESQL: {
        **dict.fromkeys(POSTGRESQL_FUNCTIONS, Impact.NONE),
        "pg_advisory_lock": Impact.ACQUIRES_ADVISORY,
        "pg_advisory_lock_shared": Impact.ACQUIRES_ADVISORY,
        "pg_try_advisory_lock": Impact.ACQUIRES_ADVISORY,
        "pg_try_advisory_lock_shared": Impact.ACQUIRES_ADVISORY,
        "pg_advisory_xact_lock": Impact.ADVISORY_XACT_LOCK,
        "pg_advisory_xact_lock_shared": Impact.ADVISORY_XACT_LOCK,
        "pg_try_advisory_xact_lock": Impact.ADVISORY_XACT_LOCK,
        "pg_try_advisory_xact_lock_shared": Impact.ADVISORY_XACT_LOCK,
        "pg_advisory_unlock": Impact.RELEASES_ADVISORY,
        "pg_advisory_unlock_shared": Impact.RELEASES_ADVISORY,
        "pg_advisory_unlock_all": Impact.RELEASES_ADVISORY,
        "pg_notify": Impact.WRITES | Impact.NOTIFIES,
    },
    Dialect.MARIADB: {
        **dict.fromkeys(MARIADB_FUNCTIONS, Impact.NONE),
        "get_lock": Impact.ACQUIRES_ADVISORY,
        "release_lock": Impact.RELEASES_ADVISORY,
        "release_all_locks": Impact.RELEASES_ADVISORY,
    },
}


def _scan(sql: str, dialect: Dialect) -> tuple[Statement, tuple[SetConfigCall, ...]]:
    """Return the part of the description that does not depend on parameters, and the calls of `set_config`."""
    reader = _ScriptReader(dialect)
    for tokens in split_statements(sql, dialect):
        reader.add(tokens)
    statement = reader.statement
    if Impact.SAVEPOINT in statement.impact:
        statement = statement._replace(savepoint=read_savepoint(sql, dialect))
    return statement, tuple(reader.set_configs)


# The results of `_scan` are cached by text. Short and long texts have separate caches, so that each holds at most
# 8 Mi characters. A full cache drops the text that was used least recently, and longer texts are not cached at all.
_SHORT_LENGTH_MAX: Final = 8 * 1024
_LONG_LENGTH_MAX: Final = 128 * 1024
_scan_short: Final = lru_cache(maxsize=1024)(_scan)
_scan_long: Final = lru_cache(maxsize=64)(_scan)


class _ScriptReader:
    """
    The combined description of a series of statements, which `add` receives one at a time.

    Each `_read_*` method returns the impact of its tokens, and records the settings that they change.
    """

    def __init__(self, dialect: Dialect) -> None:
        self.set_configs: list[SetConfigCall] = []
        self._dialect = dialect
        self._impact = Impact.READS
        self._settings: list[Assignment] = []
        self._calls: set[str] = set()
        self._code = NO_CODE  # of the DO blocks
        self._has_bare_call = False  # see `Statement.is_table_query`
        self._is_only_set = dialect is Dialect.POSTGRESQL

    @property
    def statement(self) -> Statement:
        """The description of the statements so far."""
        is_table_query = Impact.MAY_WRITE in self._impact and not self._has_bare_call
        is_only_set = self._is_only_set and bool(self._settings)
        code = self._code.union(Code(calls=frozenset(self._calls)))
        statement = _with_settings(Statement(self._impact, (), is_table_query, is_only_set, code=code), self._settings)
        # Return the constants themselves, because callers compare with them by identity.
        if statement == PLAIN_READ:
            return PLAIN_READ
        if statement == OPAQUE:
            return OPAQUE
        return statement

    def add(self, tokens: list[str]) -> None:
        # `executed_part` removes a prefix that runs the rest of the statement, such as EXPLAIN ANALYZE.
        impact = self._read_statement(executed_part(tokens))
        self._impact |= impact
        if Impact.MAY_WRITE in impact and not selects_from_table(tokens):
            self._has_bare_call = True
        if tokens[:1] not in (["set"], ["reset"]):
            self._is_only_set = False

    def _read_statement(self, tokens: list[str]) -> Impact:
        """Read one whole statement. One that is not recognised may write."""
        is_mariadb = self._dialect is Dialect.MARIADB
        match tokens:
            case [first, *_] if first in QUERY_STARTS or (first == "do" and is_mariadb):
                # MariaDB's DO evaluates expressions like a SELECT, whereas PostgreSQL's runs a block of code.
                return self._read_query(tokens)
            # INSERT, UPDATE and so on, or CREATE TABLE with up to two words in between, such as GLOBAL TEMPORARY.
            case [first, *_] if first in ROW_CHANGES or (first == "create" and "table" in tokens[:4]):
                # The statement certainly writes, so its calls only matter if they take or release advisory locks.
                advisory_locks = self._read_calls(tokens, is_in_write=True) & Impact.ANY_ADVISORY
                return Impact.WRITES | advisory_locks
            case ["copy", "(", first, *_]:  # COPY (query) TO STDOUT
                query = list(takewhile(lambda token: token != "stdout", tokens[1:]))
                impact = self._read_query(query)
                if first in ROW_CHANGES:
                    impact |= Impact.WRITES
                return impact
            case ["copy", *_]:
                return Impact.WRITES if "from" in tokens else Impact.NONE
            case ["do", *arguments]:
                return self._read_code_block(arguments)
            case ["rollback", *_] if "to" in tokens:
                return Impact.SAVEPOINT | Impact.UNDOES
            case ["prepare", "transaction", _] | ["reset", "all"]:
                # RESET ALL does not end the transaction on the server, but the adapters refuse it just like COMMIT.
                return Impact.ENDS_TRANSACTION
            case ["begin", *modes] | ["start", "transaction", *modes] if _TRANSACTION_MODES.issuperset(modes):
                sets_mode = "isolation" in modes or "read" in modes  # ISOLATION LEVEL, READ ONLY or READ WRITE
                return Impact.SETS_TRANSACTION if sets_mode else Impact.NONE
            case ["set" | "reset", *assignments]:
                return self._read_set(assignments) | self._read_query(assignments)  # a value can be a query
            case ["use", *_]:  # MariaDB's USE counts as a change to a setting called "database"
                return self._read_set(["database"])
            case ["end", *_] if is_mariadb:
                pass  # this END closes a block of code instead of committing, so it counts as not recognised
            case [first, *_] if first in _IMPACT_BY_FIRST_WORD:
                return _IMPACT_BY_FIRST_WORD[first]
        return Impact.MAY_WRITE | self._read_calls(tokens)

    def _read_code_block(self, arguments: list[str]) -> Impact:
        """Read what follows PostgreSQL's DO, whose code is in a string."""
        code: list[str] = []
        for argument in arguments:
            code.extend(Lexer(unquote(argument), self._dialect))
            self._code = self._code.union(read_code(text_in_string(argument)))
        # The block may not reach a given statement, so only the server knows its writes and settings. A separate
        # reader keeps its calls of `set_config` from being recorded.
        advisory_locks = _ScriptReader(self._dialect)._read_calls(code) & Impact.ANY_ADVISORY
        notification = Impact.NOTIFIES if "notify" in code or "pg_notify" in code else Impact.NONE
        return Impact.MAY_WRITE | advisory_locks | notification

    def _read_set(self, tokens: list[str]) -> Impact:
        """Read what follows SET or RESET."""
        is_mariadb = self._dialect is Dialect.MARIADB
        scope, words = split_scope(tokens)  # the scope is "local", "session" or ""
        # MariaDB's SET SESSION TRANSACTION also applies to later transactions, so it counts as an ordinary setting.
        is_mariadb_session = is_mariadb and scope != ""
        match words:
            case ["constraints", *_]:
                return Impact.SETS_CONSTRAINTS
            case ["transaction", *modes] if not is_mariadb_session:
                if modes in (["read", "only"], ["read", "write"]):
                    # Unlike the isolation level, this reverts when the enclosing savepoint ends.
                    return Impact.SETS_LOCAL
                return Impact.SETS_TRANSACTION
            case ["global" | "password" | "default", *_]:  # these change the server or an account, not the session
                return Impact.MAY_WRITE
        # In MariaDB, one SET can have several assignments, and LOCAL means the same as SESSION.
        assignments = split_at_commas(tokens) if is_mariadb else [tokens]
        is_local = scope == "local" and not is_mariadb
        for assignment in assignments:
            setting = safe_assignment(setting_name(assignment, self._dialect), is_local)
            if self.set_configs:  # those calls are added last, and this assignment must stay behind them
                self.set_configs.append(SetConfigCall(f"'{setting.name}'", str(setting.is_local).lower()))
            else:
                self._settings.append(setting)
        return Impact.NONE  # `_with_settings` adds SETS_LOCAL or SETS_SESSION later

    def _read_query(self, tokens: list[str]) -> Impact:
        """Read a query, which can call functions, lock rows, store its result, or contain a write."""
        impact = self._read_calls(tokens)
        # In the known dialects, a query can contain an UPDATE or a DELETE only in a WITH clause.
        may_nest_writes = "with" in tokens or self._dialect is Dialect.OTHER
        for before, token, after in zip(["", *tokens], tokens, [*tokens[1:], ""], strict=False):
            if token not in ("update", "share", "delete", "into"):
                continue
            if before in (".", "as"):  # the word is the name of a column
                continue
            if token == "into" and after.startswith("@"):  # MariaDB's SELECT ... INTO @variable
                self._settings.append(safe_assignment(after, is_local=False))
            elif token == "into":  # SELECT ... INTO table, or a nested INSERT
                impact |= Impact.WRITES
            elif token in ("update", "share") and before in ("for", "key", "in"):  # as in FOR UPDATE or IN SHARE MODE
                impact |= Impact.LOCKS_ROWS
            elif token in ("update", "delete") and may_nest_writes:
                impact |= Impact.WRITES
        return impact

    def _read_calls(self, tokens: list[str], *, is_in_write: bool = False) -> Impact:
        """Read only the function calls among `tokens`."""
        impact = Impact.NONE
        if self._dialect is Dialect.OTHER:
            return impact
        for name, arguments in find_calls(tokens):
            if self._dialect is Dialect.MARIADB:
                name = name.lower()  # MariaDB ignores the case of a function's name, even if it is quoted
            elif name == "set_config":
                self.set_configs.append(read_set_config(arguments))
                continue
            elif name not in _IMPACT_BY_FUNCTION[self._dialect] and may_be_stored(name) and not is_in_write:
                self._calls.add(name)
            impact |= _IMPACT_BY_FUNCTION[self._dialect].get(name, Impact.MAY_WRITE)
        return impact


def _with_settings(statement: Statement, settings: list[Assignment]) -> Statement:
    """Return `statement` with `settings` added to both its settings and its impact."""
    impact = statement.impact
    for setting in settings:
        impact |= Impact.SETS_LOCAL if setting.is_local else Impact.SETS_SESSION
    return statement._replace(impact=impact, settings=(*statement.settings, *settings))


def _with_set_configs(statement: Statement, calls: Sequence[SetConfigCall], parameters: Any) -> Statement:
    """Return `statement` with the settings that its calls of `set_config` change, given its parameters."""
    settings = []
    for call in calls:
        setting = call.assignment(parameters)
        settings.append(setting)
        possible = call.possible_assignments(parameters)
        if setting.name == UNKNOWN_SETTING and any(is_local for _, is_local in possible):
            statement = statement._replace(code=statement.code.union(Code(settings=possible)))
    return _with_settings(statement, settings)
