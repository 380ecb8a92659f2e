"""Check that this version finishes the transactions that an application of every release has left in doubt."""

from __future__ import annotations

import json
from pathlib import Path
from typing import Any

import pytest

from tests.support.command_line import CommandLine
from tests.support.databases import AnyDatabase, Maria, Postgres
from tests.support.programs import until
from tests.support.releases import branches
from tests.support.releases.files import each_release
from tests.support.releases.journal import Warehouse
from tests.support.releases.opening import open_sample

pytestmark = pytest.mark.slow


def report(cli: CommandLine, command: str) -> Any:
    return json.loads(cli(f"tx {command} --json"))


def assert_all_branches_are_reported_as_finished(cli: CommandLine) -> None:
    until(lambda: report(cli, "list --pending") == [], seconds=60)
    assert report(cli, "in-doubt")["heuristics"] == []


@each_release("journal.tar.xz")
def test_a_service_finishes_the_work_in_its_journal(sample: Path, cli: CommandLine, tmp_path: Path) -> None:
    with open_sample(sample, "directory", tmp_path, cli) as cluster:
        warehouse = Warehouse(cluster)
        cluster.participant("warehouse")(warehouse)
        cluster.host_services()
        assert warehouse.restored == {b"decided", b"undecided"}
        until(lambda: len(warehouse.committed | warehouse.aborted) == 4)
        assert warehouse.committed == {b"committing", b"decided"}
        assert warehouse.aborted == {b"aborting", b"undecided"}
        assert set(cluster.map("orders")) == {"committing", "decided"}
        assert_all_branches_are_reported_as_finished(cli)


def check_recovery(sample: Path, db: AnyDatabase, cli: CommandLine, directory: Path, committed: list[str]) -> None:
    """Check that the orders in `committed` get their rows, and that the other prepared branches are rolled back."""
    cluster = open_sample(sample, "directory", directory, cli)
    branches.load(directory, db)
    assert len(db.prepared()) == 4
    with cluster:
        assert list(cluster.map("orders")) == committed
        gtid = report(cli, "list --pending")[0]["transaction"]
        until(lambda: not report(cli, f"show {gtid}")["is_initiator_alive"])
        assert not cluster.lock("stock").acquire(timeout=0), "the lock must wait for the rows that it guards"
        db.register(cluster, db.make("orders"))
        until(lambda: db.prepared() == [])
        assert db.rows() == committed
        with cluster.lock("stock", timeout=30), cluster.subscribe(after=0) as events:
            assert next(events).data == {"order": "committed"}
        assert_all_branches_are_reported_as_finished(cli)


@each_release("branches-postgresql.tar.xz")
def test_branches_in_postgresql_end_as_decided(
    sample: Path, postgres: Postgres, cli: CommandLine, tmp_path: Path
) -> None:
    check_recovery(sample, postgres, cli, tmp_path, committed=["committed", "committed-in-callee"])


@each_release("branches-mariadb.tar.xz")
def test_branches_in_mariadb_end_as_decided(sample: Path, maria: Maria, cli: CommandLine, tmp_path: Path) -> None:
    check_recovery(sample, maria, cli, tmp_path, committed=["committed", "committed-in-callee", "finished"])


@each_release("branches-mysql.tar.xz")
def test_branches_in_mysql_end_as_decided(sample: Path, mysql: Maria, cli: CommandLine, tmp_path: Path) -> None:
    check_recovery(sample, mysql, cli, tmp_path, committed=["committed", "committed-in-callee", "finished"])
