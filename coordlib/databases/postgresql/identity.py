"""
Finding out which PostgreSQL server has answered a query.

A server's *identity* consists of two values. The *system identifier* is the same for a primary and its standbys, and
differs between unrelated servers. The *timeline* is a number that increases when a standby is promoted to primary.
Managed servers may refuse the functions that report them. The system identifier is then `UNKNOWN`. For the timeline,
the time of the server's start is a *stand-in*, so that every restart counts as a failover.

The *WAL* is the server's write-ahead log, and an *LSN* is a position in it.
"""

from __future__ import annotations

import hashlib
from typing import Final, NamedTuple

from coordlib.databases.base import sqlstate_of
from coordlib.databases.flows import Flow
from coordlib.databases.instances import POSTGRESQL_INSTANCE
from coordlib.databases.postgresql.connection import DriverConnection, TransactionStatus

__all__ = [
    "FUNCTION_REFUSED",
    "NO_WAL_COLUMNS",
    "UNKNOWN",
    "WAL_COLUMNS",
    "IdentifiedRow",
    "is_stand_in",
    "parse_lsn",
    "parse_timeline",
    "select_with_identity_gen",
]

UNKNOWN: Final = 0
"""Stands for a system identifier, a timeline or an LSN that is not known. It is stored, so it must not change."""

FUNCTION_REFUSED: Final = ("0A", "42", "55", "P0", "XX")
"""
The classes of SQLSTATE with which a server may refuse a function, as opposed to failing temporarily.

They are: not supported, syntax error or access denied, not in the required state, raised in PL/pgSQL, and internal.
"""

# The name of the current WAL file begins with the current timeline, in 8 hexadecimal digits. pg_control_checkpoint()
# also reports a timeline, but lags behind a promotion.
_TIMELINE: Final = "substr(pg_walfile_name(pg_current_wal_lsn()), 1, 8)"
# Two columns: the timeline in hexadecimal, and the current position in the WAL (its LSN) as a number.
WAL_COLUMNS: Final = f"{_TIMELINE}, (pg_current_wal_insert_lsn() - '0/0')::text"
# The substitute for a server that refuses those functions. No real timeline is large enough to have this bit.
_STAND_IN_BIT: Final = 1 << 31
NO_WAL_COLUMNS: Final = f"to_hex(mod(({POSTGRESQL_INSTANCE} * 1e6)::int8, {_STAND_IN_BIT}) + {_STAND_IN_BIT}), NULL"
_SYSTEM_IDENTIFIER: Final = "(SELECT system_identifier::text FROM pg_control_system())"


class IdentifiedRow(NamedTuple):
    """A row, and the identity of the server that returned it."""

    row: list[str]
    system: int  # a hash of the system identifier, or `UNKNOWN`
    timeline: int


def select_with_identity_gen(connection: DriverConnection, select: str) -> Flow[IdentifiedRow]:
    """
    Return the single row of `select`, with as much of the server's identity as it is willing to provide.

    The identity is appended to `select` as three more columns. Each time that the server refuses, the query is repeated
    with substitutes for more of them. Checking privileges would not be enough, because some providers replace these
    functions with ones that raise an error.

    This is a generator, so that it works with both blocking and asynchronous drivers. See `flows`.
    """
    needs_savepoint = connection.status == TransactionStatus.INTRANS  # a refusal must not abort the transaction
    if needs_savepoint:
        yield from connection.execute("SAVEPOINT coordlib_identity")
    full_identity = f"{_SYSTEM_IDENTIFIER}, {WAL_COLUMNS}"
    only_system = f"{_SYSTEM_IDENTIFIER}, {NO_WAL_COLUMNS}"
    for identity in (full_identity, only_system):
        try:
            (row,) = yield from connection.execute(f"{select}, {identity}")
            break
        except connection.error_class as exc:
            if not sqlstate_of(exc).startswith(FUNCTION_REFUSED):
                raise
        if needs_savepoint:
            yield from connection.execute("ROLLBACK TO coordlib_identity")
    else:  # the server has refused both queries, so do without its system identifier
        (row,) = yield from connection.execute(f"{select}, NULL, {NO_WAL_COLUMNS}")
    if needs_savepoint:
        yield from connection.execute("RELEASE coordlib_identity")
    *selected, system, timeline, _lsn = row
    return IdentifiedRow(selected, _system_hash(system), parse_timeline(timeline))


def parse_timeline(column: str) -> int:
    """Convert the first of the `WAL_COLUMNS` to a number."""
    return int(column, 16)


def is_stand_in(timeline: int) -> bool:
    return timeline >= _STAND_IN_BIT


def parse_lsn(column: str) -> int:
    """Convert the second of the `WAL_COLUMNS` to a number, which is `UNKNOWN` for NULL."""
    return int(column) if column else UNKNOWN


def _system_hash(identifier: str) -> int:
    """Return a 32-bit hash of a server's system identifier, or `UNKNOWN` if the server has refused it."""
    if not identifier:
        return UNKNOWN
    digest = hashlib.sha256(identifier.encode()).digest()
    return int.from_bytes(digest[:4], "big")
