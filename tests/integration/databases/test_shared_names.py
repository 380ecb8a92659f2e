"""Two unrelated databases have one resource name, so each process finds branches in the log that it cannot reach."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import ExitStack, closing
from functools import partial
from typing import Any

import pytest

from coordlib.api.transactions.coordinator import Coordinator
from coordlib.databases import Finish, PreparedBranch
from coordlib.errors import ConfigError
from coordlib.testing.databases import MariaDBServer, MySQLServer, PostgreSQLServer
from tests.support.command_line import CommandLine, Members
from tests.support.database_servers import running
from tests.support.databases import INSERT, AnyDatabase, Maria, Postgres, retry_while_busy, sql
from tests.support.programs import until

every_server = pytest.mark.parametrize("db", ["postgres", "maria", "mysql"], indirect=True)


@pytest.fixture
def stranger(db: AnyDatabase) -> Iterator[Any]:
    """Yield a database like `db`, on a server of its own."""
    with ExitStack() as stack:
        if isinstance(db, Postgres):
            yield stack.enter_context(
                closing(Postgres(stack.enter_context(running(partial(PostgreSQLServer, fsync="off")))))
            )
        else:
            kind = MySQLServer if isinstance(db.server, MySQLServer) else MariaDBServer
            yield stack.enter_context(closing(Maria(stack.enter_context(running(kind)), "pymysql")))


@every_server
def test_only_the_server_of_a_branch_can_report_its_commit(db: AnyDatabase, stranger: Any) -> None:
    branch = db.written()
    branch.prepare()
    listed = PreparedBranch(branch.gtid, branch.bqual, "")
    with pytest.raises(ConfigError, match="another server with the same resource name"):
        stranger.resource.finish(listed, True)
    assert stranger.resource.is_any_unrelated([listed.bqual])
    branch.commit()
    of_another_process = db.open()
    assert retry_while_busy(lambda: of_another_process.finish(listed, True)) is Finish.ALREADY
    assert not of_another_process.is_any_unrelated([listed.bqual])
    assert not of_another_process.predates_failover(listed.bqual)


def test_a_branch_of_another_kind_of_database_is_unrelated(postgres: Postgres, maria: Maria) -> None:
    for own, other in ((postgres, maria), (maria, postgres)):
        branch = own.written()
        branch.prepare()
        with pytest.raises(ConfigError, match="another server"):
            other.resource.finish(PreparedBranch(branch.gtid, branch.bqual, ""), True)
        branch.rollback()


@pytest.mark.parametrize("db", ["postgres", "mysql"], indirect=True)
def test_a_sweep_leaves_the_branch_in_the_log_and_reports_the_name(
    solo: Members, db: AnyDatabase, stranger: Any, monkeypatch: Any, capsys: Any, caplog: Any
) -> None:
    cluster = solo.clusters["solo"]
    cli = CommandLine(monkeypatch, capsys)
    cli.use(solo)
    agent = cluster._node.component(Coordinator).agent
    own = db.register(cluster, db.make())
    with monkeypatch.context() as patch:
        patch.setattr("coordlib.txn.commit._send_commit_gen", lambda tx, context: iter(()))  # as if it had died
        patch.setattr(agent, "search", lambda resource: True)
        with cluster.transaction() as tx:
            cluster.map("orders")[1] = "placed"
            sql(db.stack.enter_context(closing(tx.enlist(own))), INSERT, "a")
            stranger.register(cluster, stranger.make())
        for _ in range(3):
            agent.sweep()
    transactions = cluster.stats()["transactions"]
    assert (transactions["pending"], transactions["heuristics"]) == (1, 0)
    assert caplog.text.count("two unrelated database servers have the resource name 'orders'") == 1
    until(lambda: "servers have the resource name 'orders'" in cli("doctor"))

    agent.search(cluster.resource(own))
    assert db.rows() == ["a"]
