"""Check that an application needs no special options for the temporary database servers."""

from __future__ import annotations

from contextlib import closing
from typing import Any

import pytest

import coordlib
from coordlib.databases import MariaDB, MySQL, PostgreSQL
from coordlib.testing.databases import MariaDBServer, MySQLServer, PostgreSQLServer
from tests.support.database_servers import running


@pytest.mark.slow
@pytest.mark.parametrize(
    ("kind", "make_resource"),
    [
        (PostgreSQLServer, lambda server: PostgreSQL("orders", server.dsn())),
        (MariaDBServer, lambda server: MariaDB("orders", **server.options("mysql"))),
        (MySQLServer, lambda server: MySQL("orders", **server.options("mysql"))),
    ],
    ids=["postgresql", "mariadb", "mysql"],
)
def test_a_server_takes_part_in_transactions_without_special_options(kind: Any, make_resource: Any) -> None:
    with running(kind) as server, closing(make_resource(server)) as orders, coordlib.local() as cluster:
        cluster.resource(orders)
        with cluster.transaction() as tx:
            tx.enlist(orders).cursor().execute("SELECT 1")
