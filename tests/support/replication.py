"""Real database servers with a standby, which can fail over any number of times."""

from __future__ import annotations

import os
import signal
import tempfile
from abc import ABC, abstractmethod
from collections.abc import Iterator
from contextlib import ExitStack, closing, contextmanager, suppress
from pathlib import Path
from typing import Any, ClassVar, Generic, TypeVar

import psycopg
import pymysql

from coordlib.testing.databases import DatabaseServer, MySQLServer, PostgreSQLServer
from coordlib.testing.ports import free_endpoints
from tests.support.database_servers import WITHOUT_FSYNC, running
from tests.support.databases import sql
from tests.support.haproxy import HAProxy
from tests.support.programs import pause, until

S = TypeVar("S", bound=DatabaseServer)


class Replicated(ABC, Generic[S]):
    """
    A primary and its standby. A failover consists of `add_standby`, optionally `lag`, `promote` and `publish`.

    Planned work needs a synchronous standby and `add_proxy`, and then consists of `switch_over` or `restarting`.

    Attributes:
        address: A link to the primary's directory, which applications use as they would a DNS name.
    """

    standby: S
    _proxy: HAProxy
    _SHUTDOWN: ClassVar[signal.Signals]  # the signal for an orderly shutdown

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
        self._link_to(self.primary)

    def _link_to(self, server: DatabaseServer) -> None:
        self.address.unlink(missing_ok=True)
        self.address.symlink_to(server.directory)

    def add_proxy(self) -> None:
        self._proxy = self._stack.enter_context(running(lambda: HAProxy(self.primary, self.standby)))
        self._link_to(self._proxy)

    def switch_over(self) -> None:
        """Let the servers exchange their roles without losing a commit. On MySQL, all sessions stay open."""
        self._demote()
        self.primary, self.standby = self.standby, self.primary
        self._take_over()
        self._rejoin()
        self._proxy.route_to(self.primary)

    @contextmanager
    def restarting(self) -> Iterator[None]:
        """Shut the primary down for the duration of the block, in which new connections reach the standby."""
        self._shut_down()
        yield
        self.primary.restart()
        self._resume()

    def _shut_down(self) -> None:
        os.kill(self.primary.pid, self._SHUTDOWN)
        until(lambda: not self.primary.is_running)

    @abstractmethod
    def catch_up(self) -> None:
        """Wait until the standby has received everything that the primary has flushed."""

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

    @abstractmethod
    def _demote(self) -> None:
        """Make the primary stop writing, and wait until the standby has all of its writes."""

    @abstractmethod
    def _rejoin(self) -> None:
        """Make the former primary follow the new one synchronously."""

    @abstractmethod
    def _resume(self) -> None:
        """Restore synchronous replication from a primary that has just started or been promoted."""


class _PostgreSQLStandby(PostgreSQLServer):
    def __init__(self, primary: PostgreSQLServer) -> None:
        self._primary = primary
        super().__init__(**primary._settings | {"wal_retrieve_retry_interval": "50ms"})

    def _create(self) -> None:
        options = "--pgdata=data", "--write-recovery-conf", "--checkpoint=fast", "--no-sync", "--no-manifest"
        self._run_setup([str(self._binaries / "pg_basebackup"), f"--dbname={self._primary.dsn()}", *options])


class ReplicatedPostgreSQL(Replicated[PostgreSQLServer]):
    """PostgreSQL with streaming replication, and an ordinary role named `shop` that may use every new table."""

    _SHUTDOWN = signal.SIGINT

    def __init__(self, stack: ExitStack, primary: PostgreSQLServer) -> None:
        super().__init__(stack, primary)
        self.ask("CREATE ROLE shop LOGIN; ALTER DEFAULT PRIVILEGES GRANT ALL ON TABLES TO shop")
        self.dsn = f"host={self.address} dbname=postgres user=shop"

    def url(self, driver: str) -> str:
        return f"postgresql+{driver}://shop@/postgres?host={self.address}"

    def add_standby(self, *, is_synchronous: bool) -> None:
        self.standby = self._stack.enter_context(_PostgreSQLStandby(self.primary))
        if is_synchronous:
            self._resume()
        else:
            self._await_standby("async")

    def _await_standby(self, state: str) -> None:
        until(lambda: self.ask("SELECT sync_state FROM pg_stat_replication WHERE state = 'streaming'") == [state])

    def catch_up(self) -> None:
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

    def _demote(self) -> None:
        self._shut_down()  # an orderly shutdown sends the rest of the WAL

    def _rejoin(self) -> None:
        data = self.standby.directory / "data"
        (data / "standby.signal").touch()
        with (data / "postgresql.auto.conf").open("a") as settings:
            settings.write(f"primary_conninfo = '{self.primary.dsn()}'\n")
        self.standby.restart()
        self._resume()

    def _resume(self) -> None:
        self.ask("ALTER SYSTEM SET synchronous_standby_names = '*'")
        self.ask("SELECT pg_reload_conf()")
        self._await_standby("sync")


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

    _SHUTDOWN = signal.SIGTERM

    def __init__(self, stack: ExitStack) -> None:
        super().__init__(stack, stack.enter_context(running(_mysql_server)))
        self.ask("CREATE DATABASE shop")
        self.ask("CREATE USER replica")
        self.ask("GRANT REPLICATION SLAVE ON *.* TO replica")
        self.options: dict[str, Any] = self.primary.options("shop") | {"unix_socket": str(self.address / "socket")}

    def add_standby(self, *, is_synchronous: bool) -> None:
        self.standby = self._stack.enter_context(_mysql_server())
        self._follow()
        if is_synchronous:
            self._resume()

    def _follow(self) -> None:
        (port,) = self.ask("SELECT @@port")
        source = f"SOURCE_HOST = '127.0.0.1', SOURCE_PORT = {port}, SOURCE_USER = 'replica', SOURCE_SSL = 0"
        self.ask("SET GLOBAL super_read_only = ON, GLOBAL rpl_semi_sync_source_enabled = OFF", self.standby)
        self.ask(
            f"CHANGE REPLICATION SOURCE TO {source}, SOURCE_AUTO_POSITION = 1, SOURCE_CONNECT_RETRY = 1", self.standby
        )
        self.ask("START REPLICA", self.standby)
        self.catch_up()

    def catch_up(self) -> None:
        self._await_applied(self.standby, *self.ask("SELECT @@gtid_executed"))

    def lag(self) -> None:
        self.ask("STOP REPLICA IO_THREAD", self.standby)

    def prepared(self) -> list[str]:
        return self.ask("XA RECOVER CONVERT XID")

    def _connect(self, server: MySQLServer) -> Any:
        connection = pymysql.connect(**server.options(), autocommit=True)
        with suppress(pymysql.OperationalError):  # a new server lacks the database
            connection.select_db("shop")
        return connection

    def _take_over(self) -> None:
        self.ask("STOP REPLICA IO_THREAD")
        (received,) = self.ask("SELECT received_transaction_set FROM performance_schema.replication_connection_status")
        self._await_applied(self.primary, received)
        self.ask("STOP REPLICA")
        self.ask("RESET REPLICA ALL")
        self.ask("SET GLOBAL read_only = OFF")

    def _demote(self) -> None:
        self.ask("SET GLOBAL super_read_only = ON")
        # A branch that has already written could still prepare, so wait for those that are open.
        list_open = (
            "SELECT CONCAT(thread_id, ' ', event_id) FROM performance_schema.events_transactions_current "
            "WHERE state = 'ACTIVE' AND xa_state IN ('ACTIVE', 'IDLE')"
        )
        open_branches = set(self.ask(list_open))
        until(lambda: open_branches.isdisjoint(self.ask(list_open)))
        self.catch_up()

    def _rejoin(self) -> None:
        self._follow()
        self._resume()

    def _resume(self) -> None:
        self.ask("SET GLOBAL rpl_semi_sync_source_enabled = ON")

    def _await_applied(self, server: MySQLServer, gtids: str) -> None:
        assert self.ask(f"SELECT WAIT_FOR_EXECUTED_GTID_SET('{gtids}', 60)", server) == [0], server._log_end()
