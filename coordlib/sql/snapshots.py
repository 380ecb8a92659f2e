"""
Which statements take a transaction's snapshot, and which read from it, at an isolation level that has one.

These checks run outside locks too, on texts that may never be repeated, so they use patterns where they can.
"""

from __future__ import annotations

import re
from typing import Final

from coordlib.sql.lexer import Dialect
from coordlib.sql.statements import Impact, describe, read_savepoint
from coordlib.sql.vocabulary import QUERY_STARTS, ROW_CHANGES

__all__ = ["ISOLATION_QUERIES", "SNAPSHOT_LEVELS", "ends_transaction", "first_word", "reads_snapshot", "takes_snapshot"]

ISOLATION_QUERIES: Final = {
    Dialect.POSTGRESQL: "SHOW transaction_isolation",
    Dialect.MARIADB: "SELECT /*M! @@tx_isolation */ /*!50720 @@transaction_isolation */",  # each skips the other's
}

SNAPSHOT_LEVELS: Final = ("repeatable read", "serializable", "REPEATABLE-READ")
"""
The answers to those queries that mean a snapshot.

MySQL's SERIALIZABLE locks what it reads instead, and SQLite itself refuses a write from an old snapshot.
"""

_FIRST_WORD: Final = re.compile(r"(?:[\s(]+|/\*.*?\*/|(?:--|#)[^\n]*)*+(\w*)", re.DOTALL)
_BEFORE_SNAPSHOT: Final = frozenset(
    {"begin", "start", "set", "reset", "show", "lock", "savepoint", "release", "rollback", "listen", "notify"}
)
_FROM_TABLE: Final = re.compile(r"\bfrom\s+(?!\(\s*values\b|dual\b)")
_SERVER_STATE: Final = re.compile(r"\b(?:variables|status|warnings)\b", re.IGNORECASE)
_LOCKING: Final = re.compile(r"\b(?:for\s+update|for\s+share|in\s+share\s+mode)\b")
_SUBQUERY: Final = re.compile(r"(?:\(\s*|\bunion\s+(?:all\s+)?)select\b")
_LOCKS_SOME_TABLES: Final = re.compile(r"\bfrom\b.*(?:,|\bjoin\b).*\bfor\s+\w+\s+of\b", re.DOTALL)


def first_word(text: str) -> str:
    """Return the first word of a statement in lower case, skipping comments and parentheses."""
    match = _FIRST_WORD.match(text)
    return match[1].lower() if match else ""


def ends_transaction(text: str, word: str, dialect: Dialect) -> bool:
    """Return True if the statement commits or rolls back the whole transaction. `word` is its `first_word`."""
    if word == "rollback":
        return read_savepoint(text, dialect) is None
    return word in ("commit", "end", "abort")


def takes_snapshot(text: str, word: str, dialect: Dialect) -> bool:
    """Return True if the statement takes a snapshot, unless there is one already."""
    if dialect is Dialect.POSTGRESQL:
        return word not in _BEFORE_SNAPSHOT
    if dialect is Dialect.MARIADB and word == "start":
        return "snapshot" in text.lower()  # START TRANSACTION WITH CONSISTENT SNAPSHOT
    if dialect is Dialect.MARIADB and word in ("describe", "desc", "show"):
        return _SERVER_STATE.search(text) is None  # MySQL keeps its catalogue in InnoDB
    return reads_snapshot(text, word, dialect)


def reads_snapshot(text: str, word: str, dialect: Dialect) -> bool:
    """Return True if the statement can miss a row that was committed after the snapshot was taken."""
    if dialect is Dialect.OTHER:
        return False
    if word in ("call", "do", "table"):
        return True
    if word in QUERY_STARTS or (word == "set" and dialect is Dialect.MARIADB):  # as in SET @total = f()
        lower = text.lower()
        # MySQL's locking reads see the latest rows. PostgreSQL's fail on a changed row, but miss a new one.
        is_current = dialect is Dialect.MARIADB and ("update" in lower or "share" in lower) and _locks_all_tables(lower)
        if not is_current and _reads_table(lower):
            return True
        # An unknown function may be a stored one, which can read any table.
        return "(" in text and "nextval" not in lower and Impact.MAY_WRITE in describe(text, dialect).impact
    if dialect is Dialect.POSTGRESQL and word in ROW_CHANGES:
        _, _, subquery = text.lower().partition("select ")
        return _reads_table(subquery)
    return False


def _locks_all_tables(text: str) -> bool:
    """Return True if a query locks all its tables. FOR UPDATE does not cover subqueries, or tables that OF omits."""
    *clauses, tail = _LOCKING.split(text)
    outermost, *subqueries = _SUBQUERY.split(text.lstrip("( ")) if text.count("select") > 1 else [text]
    only_wraps = ")" in tail and subqueries and not _reads_table(outermost.rstrip())  # as `count()` does
    needed = len(subqueries) if only_wraps else len(subqueries) + 1
    return len(clauses) >= needed and not (" of " in text and _LOCKS_SOME_TABLES.search(text))


def _reads_table(text: str) -> bool:
    return _FROM_TABLE.search(text, max(0, text.find("from"))) is not None
