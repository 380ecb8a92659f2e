"""Real database servers with a standby, which can fail over any number of times."""

from __future__ import annotations

import tempfile
from abc import ABC, abstractmethod
from contextlib import ExitStack, closing
from pathlib import Path
from typing import Any, Generic, TypeVar

import psycopg
import pymysql

from coordlib.testing.databases import DatabaseServer, MySQLServer, PostgreSQLServer
from coordlib.testing.ports import free_endpoints
from tests.support.database_servers import WITHOUT_FSYNC
from tests.support.databases import sql
from tests.support.programs import pause, until

S = TypeVar("S", bound=DatabaseServer)


class Replicated(ABC, Generic[S]):
    """
    A primary and its standby. A failover consists of `add_standby`, optionally `lag`, `promote` and `publish`.

    Attributes:
        address: A link to the primary's directory, which applications use as they would a DNS name.
    """

    standby: S

    def __init__(self, stack: ExitStack, primary: S) -> None:
        self._stack = stack
        self.primary = primary
        self.address = Path(stack.enter_context(tempfile.TemporaryDirectory())) / "db"
        self.publish()

    def ask(self, text: str, server: S | None = None) -> list[Any]:
        """Run a statement as the administrator, by default on the primary, and return the last column."""
        with closing(self._connect(server or self.primary)) as connection:
            return [row[-1] for row in sql(connection, text)]

    def promote(self) -> None:
        """Kill the primary and promote the standby. Applications cannot reach it until `publish` is called."""
        self.primary.close()
        self.primary = self.standby
        self._take_over()

    def publish(self) -> None:
        self.address.unlink(missing_ok=True)
        self.address.symlink_to(self.primary.directory)

    @abstractmethod
    def add_standby(self, *, is_synchronous: bool) -> None: ...

    @abstractmethod
    def lag(self) -> None:
        """Stop replicating to the standby."""

    @abstractmethod
    def prepared(self) -> list[str]:
        """Return the names of the primary's prepared transactions, as `coordlib tx` accepts them."""

    @abstractmethod
    def _connect(self, server: S) -> Any: ...

    @abstractmethod
    def _take_over(self) -> None: ...


class _PostgreSQLStandby(PostgreSQLServer):
    def __init__(self, primary: PostgreSQLServer) -> None:
        self._primary = primary
        super().__init__(**primary._settings | {"wal_retrieve_retry_interval": "50ms"})

    def _create(self) -> None:
        options = "--pgdata=data", "--write-recovery-conf", "--checkpoint=fast", "--no-sync", "--no-manifest"
        self._run_setup([str(self._binaries / "pg_basebackup"), f"--dbname={self._primary.dsn()}", *options])


class ReplicatedPostgreSQL(Replicated[PostgreSQLServer]):
    """PostgreSQL with streaming replication, and an ordinary role named `shop` that may use every new table."""

    def __init__(self, stack: ExitStack, primary: PostgreSQLServer) -> None:
        super().__init__(stack, primary)
        self.ask("CREATE ROLE shop LOGIN; ALTER DEFAULT PRIVILEGES GRANT ALL ON TABLES TO shop")
        self.dsn = f"host={self.address} dbname=postgres user=shop"

    def url(self, driver: str) -> str:
        return f"postgresql+{driver}://shop@/postgres?host={self.address}"

    def add_standby(self, *, is_synchronous: bool) -> None:
        self.standby = self._stack.enter_context(_PostgreSQLStandby(self.primary))
        if is_synchronous:
            self.ask("ALTER SYSTEM SET synchronous_standby_names = '*'")
            self.ask("SELECT pg_reload_conf()")
        state = "sync" if is_synchronous else "async"
        until(lambda: self.ask("SELECT sync_state FROM pg_stat_replication WHERE state = 'streaming'") == [state])

    def catch_up(self) -> None:
        """Wait until the standby has received everything that the primary has flushed."""
        (lsn,) = self.ask("SELECT pg_current_wal_flush_lsn()")
        until(lambda: self.ask(f"SELECT 1 FROM pg_stat_replication WHERE flush_lsn >= '{lsn}'"))

    def lag(self) -> None:
        (sender,) = self.ask("SELECT pid FROM pg_stat_replication")
        pause(sender)

    def prepared(self) -> list[str]:
        return self.ask("SELECT gid FROM pg_prepared_xacts")

    def _connect(self, server: PostgreSQLServer) -> Any:
        return psycopg.connect(server.dsn(), autocommit=True)

    def _take_over(self) -> None:
        assert self.ask("SELECT pg_promote()") == [True]


def _mysql_server() -> MySQLServer:
    port = free_endpoints(["any"])["any"].rpartition(":")[2]
    return MySQLServer(
        *WITHOUT_FSYNC,
        "--skip-networking=OFF",  # replication needs TCP
        "--bind-address=127.0.0.1",
        f"--port={port}",
        f"--server-id={port}",
        "--gtid-mode=ON",
        "--enforce-gtid-consistency=ON",
        "--plugin-load-add=semisync_source.so;semisync_replica.so",
        "--rpl-semi-sync-source-timeout=4294967295",
        "--rpl-semi-sync-replica-enabled=ON",
    )


class ReplicatedMySQL(Replicated[MySQLServer]):
    """MySQL with a database named `shop`. A synchronous standby is what MySQL calls a semisynchronous replica."""

    def __init__(self, stack: ExitStack) -> None:
        super().__init__(stack, stack.enter_context(_mysql_server()))
        self.ask("CREATE DATABASE shop")
        self.ask("CREATE USER replica")
        self.ask("GRANT REPLICATION SLAVE ON *.* TO replica")
        self.options: dict[str, Any] = self.primary.options("shop") | {"unix_socket": str(self.address / "socket")}

    def add_standby(self, *, is_synchronous: bool) -> None:
        self.standby = self._stack.enter_context(_mysql_server())
        (port,) = self.ask("SELECT @@port")
        source = f"SOURCE_HOST = '127.0.0.1', SOURCE_PORT = {port}, SOURCE_USER = 'replica', SOURCE_SSL = 0"
        self.ask(f"CHANGE REPLICATION SOURCE TO {source}, SOURCE_AUTO_POSITION = 1", self.standby)
        self.ask("START REPLICA", self.standby)
        self._await_applied(self.standby, *self.ask("SELECT @@gtid_executed"))
        self.ask(f"SET GLOBAL rpl_semi_sync_source_enabled = {is_synchronous}")

    def lag(self) -> None:
        self.ask("STOP REPLICA IO_THREAD", self.standby)

    def prepared(self) -> list[str]:
        return self.ask("XA RECOVER CONVERT XID")

    def _connect(self, server: MySQLServer) -> Any:
        return pymysql.connect(**server.options(), autocommit=True)

    def _take_over(self) -> None:
        self.ask("STOP REPLICA IO_THREAD")
        (received,) = self.ask("SELECT received_transaction_set FROM performance_schema.replication_connection_status")
        self._await_applied(self.primary, received)
        self.ask("STOP REPLICA")
        self.ask("RESET REPLICA ALL")

    def _await_applied(self, server: MySQLServer, gtids: str) -> None:
        assert self.ask(f"SELECT WAIT_FOR_EXECUTED_GTID_SET('{gtids}', 60)", server) == [0], server._log_end()
