"""
The requirements and the SQL in which MariaDB and MySQL differ. Each has a subclass of `ServerKind`.

A branch runs as an XA transaction on the server.

The server's version decides the kind, because neither a `mysql://` URL nor Django's backend says which server it is.
"""

from __future__ import annotations

import re
from abc import ABC, abstractmethod
from collections.abc import Callable, Iterator
from typing import Any, ClassVar, Final, NamedTuple

from coordlib.databases.listing import CANNOT_RECOVER
from coordlib.databases.mariadb.session import ServerSession, code_of
from coordlib.errors import ConfigError

__all__ = ["PreparedXid", "ServerKind", "account_of", "kind_of"]

_IN_TRANSACTION: Final = 1568  # the error code for changing a transaction's characteristics while it is in progress

_MARIADB_WRITES: Final = (
    "SELECT SUM(variable_value) FROM information_schema.session_status "
    "WHERE variable_name IN ('HANDLER_WRITE', 'HANDLER_UPDATE', 'HANDLER_DELETE')"
)
_ROW_COUNTERS: Final = ("Handler_write", "Handler_update", "Handler_delete")
_STATEMENT_COUNTERS: Final = (
    *("Com_insert", "Com_insert_select", "Com_replace", "Com_replace_select", "Com_load"),
    *("Com_update", "Com_update_multi", "Com_delete", "Com_delete_multi"),
)
_COUNTERS: Final = (*_ROW_COUNTERS, *_STATEMENT_COUNTERS, "Com_xa_start")


class PreparedXid(NamedTuple):
    """
    A row of XA RECOVER, which is the id of a prepared branch.

    `data` is the id of the whole transaction (gtrid), followed by the name of the branch within it (bqual).
    """

    format_id: int
    gtrid_size: int
    bqual_size: int
    data: bytes


class ServerKind(ABC):
    """
    MariaDB or MySQL.

    Attributes:
        DETACHES: Whether XA PREPARE separates a branch from its connection.
        LIMITS_WRITES: Whether the statement timeout also applies to statements that write.
        ISOLATION: The variable for the isolation level.
        STATEMENT_TIMEOUT: The variable for the statement timeout.
        SHARE: The clause for a locking read.
        BASELINE: An expression for the number of rows that the session has written so far. It is evaluated before a
            branch begins, and the result is passed to `write_counter`.
        CAN_PREPARE: An expression for whether the session's settings allow a branch to prepare.
    """

    DETACHES: ClassVar[bool]
    LIMITS_WRITES: ClassVar[bool]
    ISOLATION: ClassVar[str]
    STATEMENT_TIMEOUT: ClassVar[str]
    SHARE: ClassVar[str]
    BASELINE: ClassVar[str]
    CAN_PREPARE: ClassVar[str]

    @abstractmethod
    def statement_timeout(self, milliseconds: int) -> float:
        """Convert a time to the unit of `STATEMENT_TIMEOUT`."""

    @abstractmethod
    def problems(self, session: ServerSession, is_durable: bool) -> Iterator[str]:
        """Yield each reason why a prepared branch would be unsafe, with its remedy."""

    @abstractmethod
    def is_in_transaction(self, session: ServerSession) -> bool: ...

    @abstractmethod
    def write_counter(self, session: ServerSession, baseline: Any) -> Callable[[], int]:
        """Return a function whose result, at first 0, grows whenever the branch that has just begun writes a row."""

    @abstractmethod
    def recover(self, session: ServerSession) -> Iterator[PreparedXid]:
        """Yield the id of every prepared branch on the server, including those of other programs."""


class _MariaDBKind(ServerKind):
    DETACHES = False
    LIMITS_WRITES = True
    ISOLATION = "tx_isolation"
    STATEMENT_TIMEOUT = "max_statement_time"
    SHARE = "LOCK IN SHARE MODE"
    BASELINE = f"({_MARIADB_WRITES})"
    CAN_PREPARE = "TRUE"

    def statement_timeout(self, milliseconds: int) -> float:
        return milliseconds / 1000

    def problems(self, session: ServerSession, is_durable: bool) -> Iterator[str]:
        (flush_mode,) = session.row("SELECT @@innodb_flush_log_at_trx_commit")
        if is_durable and flush_mode not in (1, 3):  # the modes that flush the log to disk before replying
            yield _not_durable("innodb_flush_log_at_trx_commit", flush_mode, "GLOBAL")

    def is_in_transaction(self, session: ServerSession) -> bool:
        (in_transaction,) = session.row("SELECT @@in_transaction")
        return bool(in_transaction)

    def write_counter(self, session: ServerSession, baseline: Any) -> Callable[[], int]:
        def count() -> int:
            (written_rows,) = session.row(_MARIADB_WRITES)
            return int(written_rows - baseline)

        return count

    def recover(self, session: ServerSession) -> Iterator[PreparedXid]:
        for format_id, gtrid_size, bqual_size, data in session.execute("XA RECOVER"):
            if not isinstance(data, bytes):  # the driver has decoded the column as text
                data = data.encode("latin-1")
            yield PreparedXid(format_id, gtrid_size, bqual_size, data)


class _MySQLKind(ServerKind):
    DETACHES = True
    LIMITS_WRITES = False
    ISOLATION = "transaction_isolation"
    STATEMENT_TIMEOUT = "max_execution_time"
    SHARE = "FOR SHARE"
    BASELINE = "NULL"  # unused: `_MySQLWrites` takes its own baseline with SHOW STATUS, which is not an expression
    CAN_PREPARE = "@@xa_detach_on_prepare"

    def statement_timeout(self, milliseconds: int) -> float:
        return milliseconds

    def problems(self, session: ServerSession, is_durable: bool) -> Iterator[str]:
        flush_mode, has_binlog, sync_binlog, detaches = session.row(
            "SELECT @@innodb_flush_log_at_trx_commit, @@log_bin, @@sync_binlog, @@xa_detach_on_prepare"
        )
        if is_durable and flush_mode != 1:
            yield _not_durable("innodb_flush_log_at_trx_commit", flush_mode, "PERSIST")
        if is_durable and has_binlog and sync_binlog != 1:
            yield _not_durable("sync_binlog", sync_binlog, "PERSIST")
        if not detaches:
            yield (
                "has xa_detach_on_prepare = OFF, so other connections cannot safely finish a prepared branch. "
                "Run as administrator: SET PERSIST xa_detach_on_prepare = ON"
            )
        try:
            list(self.recover(session))
        except session.Error as error:
            if code_of(error) not in CANNOT_RECOVER:
                raise
            yield (
                "may not list its prepared branches, so it could not recover from a crash. "
                f"Run as administrator: GRANT XA_RECOVER_ADMIN ON *.* TO {account_of(session)}"
            )

    def is_in_transaction(self, session: ServerSession) -> bool:
        try:  # MySQL has no variable for this, but refuses this assignment inside a transaction
            session.execute("SET @@transaction_read_only = @@session.transaction_read_only")
        except session.Error as error:
            if code_of(error) != _IN_TRANSACTION:
                raise
            return True
        return False

    def write_counter(self, session: ServerSession, baseline: Any) -> Callable[[], int]:
        return _MySQLWrites(session).count

    def recover(self, session: ServerSession) -> Iterator[PreparedXid]:
        # Without the conversion, another program's binary XID would arrive as invalid text.
        for format_id, gtrid_size, bqual_size, hexadecimal in session.execute("XA RECOVER CONVERT XID"):
            data = bytes.fromhex(hexadecimal[len("0x") :])
            yield PreparedXid(format_id, gtrid_size, bqual_size, data)


class _MySQLWrites:
    """
    A counter of a branch's writes on MySQL.

    The server's row counters alone would mistake a GROUP BY for a write, because they include internal temporary
    tables. So a write is counted only if the counter of a statement such as INSERT has grown too. The statement
    counters include the statements in stored programs.

    FLUSH STATUS resets the counters of all sessions, which could hide a write. `Com_xa_start` reveals such a reset:
    every branch begins with XA START, so that counter cannot otherwise be 0 inside a branch.
    """

    def __init__(self, session: ServerSession) -> None:
        self._session = session
        self._count = 0
        self._last = self._read()

    def count(self) -> int:
        last = self._last
        now = self._read()
        self._last = now
        if last is None or now is None:
            self._count += 1  # the counters cannot be trusted, so assume a write
            return self._count
        has_changed_rows = any(now[name] != last[name] for name in _ROW_COUNTERS)
        if has_changed_rows and any(now[name] != last[name] for name in _STATEMENT_COUNTERS):
            self._count += 1
        return self._count

    def _read(self) -> dict[str, int] | None:
        """Return the counters, or None if one is missing or they were reset during the branch."""
        rows = self._session.execute(f"SHOW SESSION STATUS WHERE variable_name IN {_COUNTERS}")
        counters = {name: int(value) for name, value in rows}
        is_complete = counters.keys() == set(_COUNTERS)
        if is_complete and counters["Com_xa_start"]:
            return counters
        return None


def kind_of(name: str, version: str) -> ServerKind:
    """Return the kind of server that reports `version`. Raise `ConfigError` if it is too old."""
    real_version = version.removeprefix("5.5.5-")  # MariaDB may add this prefix for the sake of old clients
    numbers = tuple(int(digits) for digits in re.findall(r"\d+", real_version)[:3])
    if "MariaDB" in version:
        if numbers < (10, 5):
            raise ConfigError(
                f"{name!r} is MariaDB {version}, which rolls back a prepared branch when its connection closes: "
                "upgrade to 10.5 or later"
            )
        return _MariaDBKind()
    if numbers < (8, 0, 30):
        raise ConfigError(
            f"{name!r} is MySQL {version}, where a crash during a two-phase commit can make the binary log disagree "
            "with the tables: upgrade to 8.0.30 or later"
        )
    return _MySQLKind()


def account_of(session: ServerSession) -> str:
    """Return the session's account in the form that GRANT expects."""
    (account,) = session.row("SELECT CURRENT_USER()")
    user, _, host = account.rpartition("@")
    return f"{user!r}@{host!r}"


def _not_durable(setting: str, value: int, scope: str) -> str:
    """Describe an unsafe `setting`. `scope` is "PERSIST", or "GLOBAL" for a server that cannot persist a setting."""
    extra_step = " and put that in the server's option file" if scope == "GLOBAL" else ""
    return (
        f"has {setting} = {value} and may lose prepared branches in a power failure. "
        f"Run SET {scope} {setting} = 1{extra_step}, or pass is_durable=False for a test server"
    )
