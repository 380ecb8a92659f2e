"""
Tests that promote a standby.

Recovery never rolls back a branch that may have committed, and counts a vanished branch as committed only on proof.
"""

from __future__ import annotations

from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, closing
from typing import Any

import pytest
from sqlalchemy import NullPool, create_engine, text

from coordlib import Cluster
from coordlib.api.transactions.coordinator import Coordinator
from coordlib.databases import Finish, MySQL, PostgreSQL, PreparedBranch, SQLAlchemy
from coordlib.testing.databases import PostgreSQLServer
from tests.support.command_line import CommandLine, Members
from tests.support.database_servers import running
from tests.support.databases import INSERT, branch_arguments, opened, sql
from tests.support.programs import until
from tests.support.replication import Replicated, ReplicatedMySQL, ReplicatedPostgreSQL


@pytest.fixture
def replicated() -> Iterator[ReplicatedPostgreSQL]:
    with ExitStack() as stack:
        servers = ReplicatedPostgreSQL(stack, stack.enter_context(running(lambda: PostgreSQLServer(fsync="off"))))
        servers.add_standby(is_synchronous=False)
        servers.ask("CREATE TABLE item (name text)")
        yield servers


def fail_over(replicated: Replicated[Any]) -> None:
    replicated.promote()
    replicated.publish()


def test_a_vanished_branch_counts_as_committed_only_if_the_standby_had_it(replicated: ReplicatedPostgreSQL) -> None:
    """The new primary gives the lost branch's transaction number to another transaction, which commits."""

    def commit(name: str) -> PreparedBranch:
        branch = resource.begin(*branch_arguments(resource))
        sql(branch.connection, INSERT, name)
        branch.prepare()
        branch.commit()
        return PreparedBranch(branch.gtid, branch.bqual, "")

    def write_past_the_lost_branch() -> None:
        for _ in range(5):
            replicated.ask("INSERT INTO item SELECT 'other' FROM generate_series(1, 1000)")

    with closing(opened(PostgreSQL("stock", replicated.dsn, is_durable=False))) as resource:
        kept = commit("kept")
        replicated.catch_up()
        replicated.lag()
        lost = commit("lost")
        fail_over(replicated)
        assert resource.finish(lost, True) is Finish.UNVERIFIED
        write_past_the_lost_branch()
        assert resource.finish(kept, True) is Finish.ALREADY
        assert resource.finish(lost, True) is Finish.UNVERIFIED
        with closing(opened(PostgreSQL("stock", replicated.dsn, is_durable=False))) as of_another_process:
            assert of_another_process.finish(lost, True) is Finish.UNVERIFIED

        # Crash recovery and a second promotion both move the replayed position beyond that of the lost branch.
        replicated.primary.restart()
        assert resource.finish(lost, True) is Finish.UNVERIFIED
        replicated.add_standby(is_synchronous=True)
        write_past_the_lost_branch()
        fail_over(replicated)
        assert resource.finish(lost, True) is Finish.UNVERIFIED


@pytest.mark.slow
def test_a_promoted_mysql_replica_is_related_to_its_primary_and_knows_of_the_failover() -> None:
    with ExitStack() as stack:
        servers = ReplicatedMySQL(stack)
        servers.ask("CREATE TABLE item (name varchar(99) PRIMARY KEY)")
        servers.add_standby(is_synchronous=False)
        servers.publish()
        resource = stack.enter_context(closing(opened(MySQL("stock", is_durable=False, **servers.options))))
        branch = resource.begin(*branch_arguments(resource))
        sql(branch.connection, INSERT, "a")
        branch.prepare()
        servers.catch_up()
        servers.lag()
        branch.commit()
        fail_over(servers)
        (found,) = resource.prepared()
        assert resource.predates_failover(found.bqual)
        assert not resource.is_any_unrelated([found.bqual])
        assert resource.finish(found, True) is Finish.DONE


class Callee:
    """A callee that inserts a row for each request. `hooks` has the outcome that each request's hooks received."""

    def __init__(self, cluster: Cluster, resource: SQLAlchemy) -> None:
        self.cluster = cluster
        self.resource = resource
        self.hooks: dict[str, str] = {}

    def request(self, header: str, name: str) -> str:
        def serve() -> str:
            with self.cluster.join_transaction(header, "POST") as joined:
                joined.enlist(self.resource).execute(text(f"INSERT INTO item VALUES ('{name}')"))
                joined.on_commit(lambda: self.hooks.update({name: "committed"}))
                joined.on_abort(lambda: self.hooks.update({name: "rolled back"}))
            return joined.vote

        with ThreadPoolExecutor() as pool:
            return pool.submit(serve).result()

    def recover(self) -> Any:
        """Search the database without waiting for the next round. Return the number of branches that are reported."""
        self.cluster._node.component(Coordinator).agent.search(self.resource)
        return self.cluster.stats()["transactions"]["heuristics"]


@pytest.fixture
def callee(solo: Members, replicated: ReplicatedPostgreSQL) -> Iterator[Callee]:
    cluster = solo.clusters["solo"]
    engine = create_engine(replicated.url("psycopg"), pool_pre_ping=True)
    with closing(SQLAlchemy("stock", engine, is_durable=False)) as resource:
        yield Callee(cluster, cluster.resource(resource))
        solo.close()
    engine.dispose()


@pytest.fixture
def cli(solo: Members, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]) -> CommandLine:
    command_line = CommandLine(monkeypatch, capsys)
    command_line.use(solo)
    return command_line


def test_a_commit_that_the_standby_missed_waits_for_an_operator(
    replicated: ReplicatedPostgreSQL, callee: Callee, cli: CommandLine
) -> None:
    cluster = callee.cluster
    with cluster.transaction() as tx:
        with cluster.export_transaction("POST") as call:
            call.receive(callee.request(call.header, "order"))
        replicated.catch_up()
        replicated.lag()
    until(lambda: not cluster.stats()["transactions"]["pending"])
    replicated.promote()
    replicated.add_standby(is_synchronous=False)
    fail_over(replicated)  # for the second time
    callee.recover()
    (gid,) = replicated.prepared()
    assert f"{tx.gtid.hex()}  still prepared, and unverified after a failover" in cli("tx in-doubt", 1)
    assert gid in cli(f"tx show {tx.gtid.hex()}")
    assert "CONTRADICTS" not in cli.refusal(f"tx resolve {gid} --commit")
    cli(f"tx resolve {tx.gtid.hex()} --commit --force")
    callee.recover()
    assert replicated.ask("SELECT name FROM item") == ["order"]
    cli(f"tx forget {gid}")
    cli("tx in-doubt")


@pytest.mark.slow
def test_only_a_duplicate_from_before_the_failover_waits_for_an_operator(
    replicated: ReplicatedPostgreSQL, callee: Callee, cli: CommandLine
) -> None:
    cluster = callee.cluster
    with cluster.transaction(), cluster.export_transaction("POST") as call:
        callee.request(call.header, "before")
        (gid,) = replicated.prepared()
        replicated.catch_up()
        fail_over(replicated)
        callee.request(call.header, "after")
        call.receive(callee.request(call.header, "order"))
    until(lambda: callee.recover() and len(callee.hooks) == 2)
    assert replicated.prepared() == [gid]
    cli(f"tx resolve {gid} --abort --force")
    callee.recover()
    until(lambda: "before" in callee.hooks)
    assert callee.hooks == {"before": "rolled back", "after": "rolled back", "order": "committed"}
    assert replicated.ask("SELECT name FROM item") == ["order"]
    assert replicated.prepared() == []


@pytest.fixture(params=["postgresql", "mysql"])
def proxied(request: pytest.FixtureRequest, cluster: Cluster) -> Iterator[tuple[Replicated[Any], Callee]]:
    """Yield servers behind HAProxy, and a callee that opens a connection to it for each request."""
    with ExitStack() as stack:
        servers: Replicated[Any]
        if request.param == "mysql":
            servers = ReplicatedMySQL(stack)
            options = {"connect_args": servers.options, "isolation_level": "READ COMMITTED"}
            engine = create_engine("mysql+pymysql://", poolclass=NullPool, **options)
        else:
            servers = ReplicatedPostgreSQL(stack, stack.enter_context(running(lambda: PostgreSQLServer(fsync="off"))))
            engine = create_engine(servers.url("psycopg"), poolclass=NullPool)
        servers.ask("CREATE TABLE item (name varchar(99) PRIMARY KEY)")
        servers.add_standby(is_synchronous=True)
        servers.add_proxy()
        resource = stack.enter_context(closing(SQLAlchemy("stock", engine, is_durable=False)))
        stack.callback(cluster.close)
        yield servers, Callee(cluster, cluster.resource(resource))


@pytest.mark.slow
def test_branches_are_finished_on_the_primary_after_a_switchover_and_a_restart_behind_a_proxy(
    proxied: tuple[Replicated[Any], Callee],
) -> None:
    servers, callee = proxied
    cluster = callee.cluster

    def is_refused_as_a_replica() -> bool:
        try:
            callee.resource.prepared()
        except Exception as error:  # the proxy may not have noticed yet that the primary is down
            return "connect to the primary" in str(error)
        return False

    with cluster.transaction(timeout=120), cluster.export_transaction("POST") as call:
        call.receive(callee.request(call.header, "switchover"))
        assert len(callee.resource.prepared()) == 1  # leaves an idle connection to the old primary
        servers.switch_over()
    until(lambda: callee.hooks)
    assert (servers.ask("SELECT name FROM item"), servers.prepared()) == (["switchover"], [])

    with cluster.transaction(timeout=120), cluster.export_transaction("POST") as call:
        call.receive(callee.request(call.header, "restart"))
        with servers.restarting():
            until(is_refused_as_a_replica)
    until(lambda: len(callee.hooks) == 2)
    assert servers.ask("SELECT name FROM item ORDER BY name") == ["restart", "switchover"]
    servers.catch_up()  # fails if replication has stopped
