"""
The public class `PostgreSQL`, which lets a database take part in transactions through psycopg 3.

`protocol` and `branch` implement two-phase commit for any driver. This module adds what depends on psycopg: opening
connections, and a second pool for the asynchronous ones.

There are four ways to begin a branch. `begin`, which is inherited, and `abegin` use one of the resource's own
connections. `enlist` and `aenlist` use a connection that the application passes in.
"""

from __future__ import annotations

import asyncio
import os
from collections.abc import Callable, Mapping
from functools import partial
from typing import Any

from coordlib.credentials import hides_credentials
from coordlib.databases.base import check_configure, missing_driver
from coordlib.databases.flows import arun
from coordlib.databases.pools import CONNECT_S, CONNECTIONS_MAX, IDLE_S_MAX, IdleConnections, default_connect_s
from coordlib.databases.postgresql.branch import AsyncPostgreSQLBranch, PostgreSQLBranch
from coordlib.databases.postgresql.connection import DriverConnection, TransactionStatus
from coordlib.databases.postgresql.protocol import PostgreSQLBase
from coordlib.databases.postgresql.second_route import check_finish_via
from coordlib.errors import ConfigError, FlavourError, UsageError
from coordlib.txn.branches import AsyncResource, ConnectedTooLate

try:
    import psycopg
except ImportError as exc:  # pragma: no cover - the test environment has it
    raise missing_driver(__name__, "psycopg 3", "postgresql") from exc
import psycopg.conninfo

from coordlib.databases.postgresql.psycopg_internals import PsycopgConnection, check_patches, renew_lock

__all__ = ["AsyncPostgreSQLBranch", "PostgreSQL", "PostgreSQLBranch"]


class PostgreSQL(AsyncResource[psycopg.Connection[Any], psycopg.AsyncConnection[Any]], PostgreSQLBase):
    """
    A PostgreSQL database that can take part in transactions.

    The resource keeps its own pool of connections, which recovery also uses::

        orders = cluster.resource(PostgreSQL("orders", "dbname=shop"))
        with cluster.transaction() as tx:
            tx.enlist(orders).execute("INSERT INTO orders VALUES ('o-1')")

    The rest of this description also applies to an ORM on PostgreSQL.

    The server needs `max_prepared_transactions` once a transaction that writes to it also uses another database, a
    service, an HTTP call, a map, a counter, a stream or a guard. While that setting is 0, such a transaction rolls back
    everywhere and raises `ConfigError`. If the database is a callee's, the caller gets `TransactionAborted`.

    If you send `COMMIT` or `ROLLBACK` yourself, either as SQL or through the driver's connection underneath an ORM,
    coordlib detects it only at the vote. The statement has taken effect by then, so the block raises
    `HeuristicOutcome`. If this happens in a service, its caller gets `TransactionAborted`. If the block raises another
    exception before the vote, the statement is not detected at all.

    Some errors, such as a bad parameter, are raised by the driver and not by the server. If you catch such an error,
    the transaction does not abort, so the earlier rows of a failed `executemany` may commit.

    A branch that writes nothing finishes at its vote. If a stored function in that branch has run `NOTIFY`, the
    notification is sent at that point, even if the transaction later aborts. Any `FOR UPDATE` locks on a foreign table
    are released at that point too.

    Only a superuser or the role that prepared a branch can finish it. If your code uses `SET ROLE`, coordlib switches
    to that role to finish the branch. It cannot do this behind a connection pooler, so if you use one, switch back to
    the original role before the end of the block. If you rotate passwords by alternating between two users, make both
    users act as the same role.

    If you release a session-level advisory lock through an ORM, coordlib keeps the lock until the branch has finished.
    Release it at the same savepoint level at which you took it, because rolling back a savepoint also frees any lock
    that coordlib kept inside that savepoint. When keeping the lock cannot protect the writes, the transaction aborts
    instead. That happens if:

    * other participants have written;
    * the isolation level is REPEATABLE READ;
    * a single statement both takes and releases the lock;
    * a callee still holds the lock when it responds;
    * a connection has released one lock and still holds another at the vote;
    * the lock is on a plain psycopg connection or an unregistered engine.

    If a prepared branch has vanished from the server, coordlib calls the following functions to prove how it ended. A
    branch whose outcome cannot be proved is reported to the operator.

    * `pg_xact_status`, for any outcome;
    * `pg_control_system`, after a restart, and to notice two servers with one resource name;
    * `pg_current_wal_lsn`, `pg_current_wal_insert_lsn` and `pg_walfile_name`, for a commit after a restart. Without
      them, every restart counts as a failover;
    * `pg_last_wal_replay_lsn` and `pg_last_xact_replay_timestamp`, for a commit after a failover.

    If the role may not call one of these functions, the server logs the refusal for each new connection. It may also
    log a harmless error for a second `COMMIT PREPARED`, if a branch's own process takes more than 250 ms to finish it.

    Args:
        name: The name of the resource, which must be the same in every process that uses this database.
        conninfo: The connection string for `psycopg.connect`. It never appears in coordlib's errors or logs. Use the
            same role in every process, because only the owner of a prepared transaction or a superuser can finish it.
        connect: A function that returns a new connection, as an alternative to `conninfo`. It runs on another thread.
        configure: Called with each new blocking connection, in a transaction of its own. Not supported in async code.
        connections_max: The maximum number of connections that the transactions of this process use at once. Beyond
            that, `enlist` waits, and raises `WaitTimeout` at the transaction's timeout. Recovery may use up to 8 more.
        idle_max: The maximum number of idle connections to keep.
        is_durable: Pass False to accept a server with `fsync` off, which could lose prepared branches in a power
            failure.
        finish_via: The connection parameters to change for finishing and recovering prepared branches, such as
            `{"dbname": "shop_finish"}`. Two-phase commit behind a pooler needs it. They must lead to the same database
            with the same role, or else `enlist` raises `ConfigError`. `connect` is not called for these connections, so
            with it, give all of their parameters. See docs/operate/database-servers.md#pgbouncer.
        parameters: Further arguments for `psycopg.connect`. `connect_timeout` is 5 s by default, or 2 s for each of
            several hosts. This timeout also applies to `connect`. Unless you pass `prepare_threshold`, psycopg does not
            prepare statements automatically on a connection that has taken part in a transaction behind a pooler.
    """

    @hides_credentials
    def __init__(
        self,
        name: str,
        conninfo: str = "",
        *,
        connect: Callable[[], psycopg.Connection[Any]] | None = None,
        configure: Callable[[psycopg.Connection[Any]], object] | None = None,
        connections_max: int = CONNECTIONS_MAX,
        idle_max: int = 8,
        is_durable: bool = True,
        finish_via: Mapping[str, Any] | None = None,
        **parameters: Any,
    ) -> None:
        super().__init__(name, psycopg, connections_max=connections_max, idle_max=idle_max, is_durable=is_durable)
        try:
            from_conninfo = psycopg.conninfo.conninfo_to_dict(conninfo)
        except psycopg.ProgrammingError:
            # The driver's error quotes the conninfo, which may contain a password.
            raise ConfigError(f"the conninfo of {name!r} is malformed") from None
        all_parameters = {**parameters, "conninfo": conninfo} if conninfo else parameters
        self._check_parameters(connect, all_parameters)
        check_configure(name, configure)
        check_finish_via(name, finish_via)
        check_patches()
        if finish_via is not None:
            changed = {**parameters, **finish_via}
            self.finish_via(PostgreSQL(name, conninfo, configure=configure, idle_max=idle_max, **changed))
        # A parameter would override a timeout in the conninfo or the environment, so add the default only without one.
        if "connect_timeout" not in from_conninfo and not os.environ.get("PGCONNECT_TIMEOUT"):
            seconds = default_connect_s(from_conninfo | parameters) if connect is None else CONNECT_S
            parameters.setdefault("connect_timeout", seconds)
        self._conninfo = conninfo
        self._parameters = parameters
        self._custom_connect = connect
        self._configure = configure
        self._async_idle: IdleConnections[DriverConnection] = IdleConnections(idle_max, self._close, IDLE_S_MAX)

    def close(self) -> None:
        super().close()
        self._async_idle.clear()

    # -- branches

    async def abegin(self, gtid: bytes, bqual: bytes, remaining_s: Callable[[], float]) -> AsyncPostgreSQLBranch:
        """Begin a branch on one of the resource's own asynchronous connections, in the running event loop."""
        self.check_bqual(bqual)
        if self._custom_connect is not None or self._configure is not None:
            raise UsageError(
                f"{self.name!r} makes blocking connections (connect=... or configure=...): for tasks, create the "
                "resource with a conninfo and parameters, such as options='-c search_path=shop', "
                "or enlist your own connection with using=..."
            )
        # Wait for one of the `connections_max` permits. The branch releases it when it ends.
        release = await self._branch_limit.get().aacquire(remaining_s())
        try:
            branch = await self._abegin_pooled(gtid, bqual, remaining_s)
        except BaseException:
            release()
            raise
        branch.hold_permit(release)
        return branch

    async def _abegin_pooled(
        self, gtid: bytes, bqual: bytes, remaining_s: Callable[[], float]
    ) -> AsyncPostgreSQLBranch:
        """Begin a branch on an idle connection, or on a new one if none is idle or the idle one is unusable."""
        loop = asyncio.get_running_loop()

        async def begin_on(connection: DriverConnection) -> AsyncPostgreSQLBranch:
            give_back = partial(self._give_back, connection, loop)
            if remaining_s() <= 0:
                give_back()
                raise ConnectedTooLate
            branch = AsyncPostgreSQLBranch(self, connection, gtid, bqual, remaining_s, give_back)
            try:
                await arun(branch.begin_gen())
            except BaseException:
                connection.close()
                raise
            return branch

        if (idle := self._async_idle.take(loop)) is not None:
            renew_lock(idle.driver)
            try:
                return await begin_on(idle)
            except psycopg.OperationalError:
                self._async_idle.clear()  # the others are older, so they are probably broken too
                if remaining_s() <= 0:
                    raise
            except UsageError:
                pass  # the application used the connection after its transaction had ended
        driver = await psycopg.AsyncConnection.connect(self._conninfo, **self._parameters)
        return await begin_on(PsycopgConnection(driver))

    def enlist(
        self, connection: psycopg.Connection[Any], gtid: bytes, bqual: bytes, remaining_s: Callable[[], float]
    ) -> PostgreSQLBranch:
        """
        Begin a branch on the application's connection, which is idle again when the branch has ended.

        Raises:
            UsageError: The connection is in autocommit mode or in a transaction.
            FlavourError: It is not a blocking psycopg connection.
        """
        if not isinstance(connection, psycopg.Connection):
            raise FlavourError(f"enlist() takes a psycopg.Connection, got {type(connection).__name__}")
        return self._begin_branch(PsycopgConnection(connection), gtid, bqual, remaining_s)

    async def aenlist(
        self, connection: psycopg.AsyncConnection[Any], gtid: bytes, bqual: bytes, remaining_s: Callable[[], float]
    ) -> AsyncPostgreSQLBranch:
        """Begin a branch on the application's asynchronous connection. This is the async counterpart of `enlist`."""
        if not isinstance(connection, psycopg.AsyncConnection):
            raise FlavourError(f"aenlist() takes a psycopg.AsyncConnection, got {type(connection).__name__}")
        self.check_bqual(bqual)
        branch = AsyncPostgreSQLBranch(self, PsycopgConnection(connection), gtid, bqual, remaining_s)
        await arun(branch.begin_gen())
        return branch

    def wrap(self, connection: Any, *, is_guarded: bool = False) -> DriverConnection:
        return PsycopgConnection(connection, is_guarded=is_guarded)

    def _begin_on(
        self, connection: DriverConnection, gtid: bytes, bqual: bytes, remaining_s: Callable[[], float]
    ) -> PostgreSQLBranch:
        return self._begin_branch(connection, gtid, bqual, remaining_s, partial(self._give_back, connection))

    # -- connections

    def _dial(self) -> DriverConnection:
        if (connect := self._custom_connect) is None:
            return PsycopgConnection(psycopg.connect(self._conninfo, **self._parameters))
        connection: DriverConnection = self._call_connect(lambda: PsycopgConnection(connect()), self._parameters)
        return connection

    def _set_up(self, connection: DriverConnection) -> None:
        if self._configure is not None:
            self._configure(connection.exposed)

    @property
    def _keeps_prepared_statements(self) -> bool:
        return "prepare_threshold" in self._parameters  # psycopg's option for preparing statements automatically

    def _give_back(self, connection: DriverConnection, loop: asyncio.AbstractEventLoop | None = None) -> None:
        """Return a connection to its pool, or close it if it is not idle. `loop` is None for a blocking connection."""
        if connection.status != TransactionStatus.IDLE:
            connection.close()
        elif loop is None:
            self._idle.give(connection)
        else:
            self._async_idle.give(connection, loop)
