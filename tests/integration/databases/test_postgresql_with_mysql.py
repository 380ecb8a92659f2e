"""Tests of one transaction that writes to both PostgreSQL and MySQL."""

from __future__ import annotations

from contextlib import suppress
from typing import Any

import pytest

import coordlib
from coordlib.txn import commit
from tests.support.databases import INSERT, Maria, Postgres, sql
from tests.support.programs import until


@pytest.fixture
def resources(cluster: coordlib.Cluster, postgres: Postgres, mysql: Maria) -> list[Any]:
    return [postgres.register(cluster, postgres.make("orders")), mysql.register(cluster, mysql.make("bills"))]


@pytest.mark.usefixtures("long_commit_timeouts")
def test_both_commit_unless_either_votes_no(
    cluster: coordlib.Cluster, resources: list[Any], postgres: Postgres, mysql: Maria
) -> None:
    with cluster.transaction() as tx:
        for resource in resources:
            sql(tx.enlist(resource), INSERT, "a")
    for failing in resources:
        with pytest.raises(coordlib.TransactionAborted), cluster.transaction() as tx:
            for resource in resources:
                sql(tx.enlist(resource), INSERT, "b")
            with suppress(tx.enlist(failing).IntegrityError):
                sql(tx.enlist(failing), INSERT, "a")
    assert postgres.rows() == mysql.rows() == ["a"]


def test_recovery_commits_on_a_mysql_server_that_was_down_at_the_decision(
    cluster: coordlib.Cluster, resources: list[Any], postgres: Postgres, mysql: Maria, monkeypatch: pytest.MonkeyPatch
) -> None:
    for name in ("SEARCH_EVERY_MS", "SEARCH_AGAIN_MS"):
        monkeypatch.setattr(f"coordlib.api.transactions.recovery.agent.{name}", 200)
    decide = commit._decide_body

    def crash_and_decide(*arguments: Any) -> bytes:
        mysql.server.kill()
        return decide(*arguments)

    monkeypatch.setattr(commit, "_decide_body", crash_and_decide)
    try:
        with cluster.transaction() as tx:
            for resource in resources:
                sql(tx.enlist(resource), INSERT, "a")
        assert tx.unfinished
    finally:
        mysql.restart()
    until(lambda: not cluster.stats()["transactions"]["pending"])
    assert postgres.rows() == mysql.rows() == ["a"]
