"""
The servers of each system. Each function yields a working `Deployment` for one trial after another.

The systems that elect a leader keep their servers. Redis and PostgreSQL get new ones for each trial, because that is
quicker than turning a former primary into a replica.
"""

from __future__ import annotations

from collections.abc import Callable, Generator, Sequence
from contextlib import ExitStack
from functools import partial
from typing import Final, NamedTuple

import psycopg
import redis

from benchmarks.failover.locks import SERVICE, AdvisoryLock, CoordlibLock, EtcdLock, KazooLock, RedisLock, SentinelLock
from benchmarks.failover.trial import FAILOVER_SECONDS, Deployment, ServerFault
from benchmarks.model import HOST
from benchmarks.servers import RedisServer, ReplicatedRedis, ZooKeeperEnsemble, wait_for
from benchmarks.stage import CoordlibServers, Stage
from coordlib.testing.databases import DatabaseServer, PostgreSQLServer
from coordlib.testing.etcd import EtcdCluster
from examples.demo.hosts import member_pids

__all__ = ["SYSTEMS", "System"]

_Deployments = Generator[Deployment]


def _pids(servers: Sequence[DatabaseServer]) -> list[int]:
    return [server.pid for server in servers]


def _restart(servers: Sequence[DatabaseServer]) -> None:
    for server in servers:
        server.restart()


def _coordlib(stage: Stage) -> _Deployments:
    """A fault hits a member together with its application, which would otherwise restart it."""
    servers = CoordlibServers(stage)

    def pids_of(name: str) -> list[int]:
        return [servers.applications[name].pid, *member_pids(servers.directories[name])]

    while True:
        pids = [pid for name in servers.applications for pid in pids_of(name)]
        yield Deployment(
            partial(CoordlibLock, servers.address),
            pids,
            lambda: pids_of(servers.leader()),
            lambda: servers.restart(list(servers.applications)),
        )
        servers.restart([name for name, directory in servers.directories.items() if not member_pids(directory)])


def _etcd(stage: Stage) -> _Deployments:
    with EtcdCluster(directory=str(stage.directory)) as etcd:
        connect = partial(EtcdLock, [server.address for server in etcd.servers])
        while True:
            yield Deployment(connect, _pids(etcd.servers), lambda: [etcd.leader().pid], partial(_restart, etcd.servers))
            etcd.start()


def _zookeeper(stage: Stage) -> _Deployments:
    with ZooKeeperEnsemble(str(stage.directory)) as ensemble:
        connect = partial(KazooLock, ensemble.hosts)
        servers = ensemble.servers
        while True:
            yield Deployment(connect, _pids(servers), lambda: [ensemble.leader().pid], partial(_restart, servers))
            ensemble.start()


def _redis(stage: Stage) -> _Deployments:
    while True:
        with RedisServer(parent=str(stage.directory)) as server:
            yield Deployment(partial(RedisLock, server.port), [server.pid], partial(_pids, [server]), server.restart)


class _Sentinel(RedisServer):
    """One of three Sentinels, with the settings of the tutorial in Redis's documentation."""

    def __init__(self, primary: RedisServer, parent: str) -> None:
        self._primary = primary
        super().__init__("--sentinel", parent=parent)

    def _create(self) -> None:
        (self.directory / "sentinel.conf").write_text(
            f"sentinel monitor {SERVICE} {HOST} {self._primary.port} 2\n"
            f"sentinel down-after-milliseconds {SERVICE} {FAILOVER_SECONDS * 1000}\n"
            f"sentinel failover-timeout {SERVICE} 60000\n"
        )

    def _command(self) -> list[str]:
        program, *options = super()._command()
        return [program, "sentinel.conf", *options]

    def _is_ready(self) -> bool:
        return bool(self.info())

    def can_fail_over(self) -> bool:
        """Return True if this Sentinel has discovered both replicas and both other Sentinels."""
        state = self.info().get("master0", {})
        return (state.get("slaves"), state.get("sentinels")) == (2, 3)


def _replicated_redis(stage: Stage) -> _Deployments:
    parent = str(stage.directory)
    while True:
        with ReplicatedRedis(parent) as group, ExitStack() as stack:
            primary = group.leader()
            with redis.Redis(HOST, primary.port) as client:
                # A replica that has just joined receives no writes until its first acknowledgement, a second later.
                client.set("ready", 1)
                if client.wait(2, 4000) != 2:
                    raise RuntimeError("the replicas of Redis do not confirm writes")
            sentinels = [stack.enter_context(_Sentinel(primary, parent)) for _ in range(3)]
            for sentinel in sentinels:
                wait_for("did not discover the others", _Sentinel.can_fail_over, [sentinel])
            connect = partial(SentinelLock, [each.port for each in sentinels])
            servers = [*group.servers, *sentinels]
            yield Deployment(connect, _pids(servers), partial(_pids, [primary]), partial(_restart, servers))


class _Standby(PostgreSQLServer):
    """A streaming replica of `primary`."""

    def __init__(self, primary: PostgreSQLServer) -> None:
        self._primary = primary
        super().__init__(fsync="on")

    def _create(self) -> None:
        options = "--pgdata=data", "--write-recovery-conf", "--checkpoint=fast", "--no-sync"
        self._run_setup([str(self._binaries / "pg_basebackup"), f"--dbname={self._primary.dsn()}", *options])

    def promote(self) -> None:
        """Take over as a failover manager would: first make sure that the primary is dead, and then promote."""
        self._primary.kill()
        with psycopg.connect(self.dsn(), autocommit=True) as connection:
            connection.execute("SELECT pg_promote()")


def _postgresql(_: Stage) -> _Deployments:
    while True:
        with PostgreSQLServer() as primary, _Standby(primary) as standby:
            connect = partial(AdvisoryLock, f"{primary.dsn()} host={primary.directory},{standby.directory}")
            servers = [primary, standby]
            yield Deployment(
                connect, _pids(servers), partial(_pids, [primary]), partial(_restart, servers), standby.promote
            )


class System(NamedTuple):
    """A system under test, with its title in the table and the faults that apply to it."""

    title: str
    deploy: Callable[[Stage], _Deployments]
    faults: Sequence[ServerFault] = tuple(ServerFault)


SYSTEMS: Final = {
    "coordlib": System("coordlib", _coordlib),
    "etcd": System("etcd", _etcd),
    "zookeeper": System("ZooKeeper", _zookeeper),
    "redis": System(
        "Redis", _redis, (ServerFault.KILL_ALL, ServerFault.FREEZE_LEADER)
    ),  # it has nothing to fail over to
    "replicated-redis": System("replicated Redis", _replicated_redis),
    "postgresql": System("PostgreSQL", _postgresql),
}
