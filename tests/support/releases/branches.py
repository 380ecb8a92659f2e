"""
The samples of prepared branches, one for each database server.

An application is killed during these transactions, each of which has inserted its name into the table `item`:

* "committed" and "committed-in-callee" are decided. The first also holds a lock, and has appended an event.
* "undecided" and "undecided-in-callee" have only been prepared.
* "finished" has committed in the database too, but the cluster has not been told. Only MariaDB and MySQL have this one,
  because PostgreSQL's proof of such a commit cannot be copied to another server.

Beside the data directory, the archive has `database.json`, with which `load` re-creates the branches on another server.
It holds the definitions of coordlib's own tables, and for each branch its name and the rows that it has inserted.
"""

from __future__ import annotations

import json
from contextlib import closing
from functools import partial
from pathlib import Path
from typing import Any

from coordlib.databases import MariaDB, MySQL, PostgreSQL
from coordlib.testing.databases import MariaDBServer, MySQLServer, PostgreSQLServer
from tests.support.databases import INSERT, AnyDatabase, Maria, Postgres, sql
from tests.support.programs import in_another_thread, until
from tests.support.releases import crashes

MARKER_TABLE = "coordlib_tx"


def load(directory: Path, db: AnyDatabase) -> None:
    """Re-create the tables and the branches of an unpacked sample, without using coordlib."""
    dump = json.loads((directory / "database.json").read_text())
    for table, definition in dump["tables"].items():
        sql(db.observer, f"DROP TABLE IF EXISTS {table}")
        sql(db.observer, definition)
    for branch in dump["branches"]:
        name = branch["name"]
        if branch["is_finished"]:
            statements = branch["inserts"]
        elif isinstance(db, Postgres):
            statements = ["BEGIN", *branch["inserts"], f"PREPARE TRANSACTION {name}"]
        else:
            statements = [f"XA START {name}", *branch["inserts"], f"XA END {name}", f"XA PREPARE {name}"]
        with closing(db.connect(autocommit=True)) as connection:
            for statement in statements:
                sql(connection, statement)


def record_postgresql(directory: Path) -> None:
    with PostgreSQLServer() as server, closing(Postgres(server)) as db:
        crashes.run_and_kill(_application, directory, partial(PostgreSQL, "orders", db.conninfo), False)
        _dump(db, directory, tables={})


def record_mariadb(directory: Path) -> None:
    _record_mysql_family(directory, MariaDBServer(), MariaDB)


def record_mysql(directory: Path) -> None:
    _record_mysql_family(directory, MySQLServer(), MySQL)


def _record_mysql_family(directory: Path, server: MariaDBServer | MySQLServer, kind: type[MariaDB]) -> None:
    with server, closing(Maria(server)) as db:
        crashes.run_and_kill(_application, directory, partial(kind, "orders", **db.options), True)
        # No other connection can finish a branch until the server has noticed that the application is dead.
        until(lambda: len(sql(db.observer, "SELECT id FROM information_schema.processlist WHERE db = 'shop'")) == 1)
        names = [name for (name,) in sql(db.observer, "SHOW TABLES") if name != "item"]
        assert names == [MARKER_TABLE], "the sample must hold all of coordlib's tables"
        ((_, definition),) = sql(db.observer, f"SHOW CREATE TABLE {MARKER_TABLE}")
        _dump(db, directory, tables={MARKER_TABLE: definition})


def _dump(db: AnyDatabase, directory: Path, tables: dict[str, str]) -> None:
    """Write `database.json`. The rows of a prepared branch are invisible, so this commits the branches one by one."""
    branches = []
    for name in db.prepared():
        before = _inserts(db, ["item", *tables])
        sql(db.observer, f"COMMIT PREPARED {name}" if isinstance(db, Postgres) else f"XA COMMIT {name}")
        inserts = sorted(_inserts(db, ["item", *tables]) - before)
        is_finished = "INSERT INTO item VALUES ('finished')" in inserts
        branches.append({"name": name, "inserts": inserts, "is_finished": is_finished})
    (directory / "database.json").write_text(json.dumps({"tables": tables, "branches": branches}, indent=1))


def _inserts(db: AnyDatabase, tables: list[str]) -> set[str]:
    """Return a statement for each row in `tables`."""

    def literal(value: str | bytes) -> str:
        return f"X'{value.hex()}'" if isinstance(value, bytes) else f"'{value}'"

    return {
        f"INSERT INTO {table} VALUES ({', '.join(map(literal, row))})"
        for table in tables
        for row in sql(db.observer, f"SELECT * FROM {table}")
    }


def _application(directory: Path, make_resource: Any, has_markers: bool) -> None:
    cluster = crashes.member(directory)
    cluster.start()
    database = cluster.resource(make_resource())
    orders = cluster.map("orders")

    def place(order: str) -> None:
        with cluster.transaction(timeout=crashes.TIMEOUT_SECONDS) as tx:
            sql(tx.enlist(database), INSERT, order)
            orders[order] = "placed"

    def place_under_lock(order: str) -> None:
        with cluster.lock("stock") as grant, cluster.transaction(timeout=crashes.TIMEOUT_SECONDS) as tx:
            sql(tx.enlist(database), INSERT, order)
            orders.put(order, "placed", guard=grant)
            cluster.stream("order").append(("Placed", {"order": order}))

    def place_in_callee(order: str) -> None:
        def serve() -> None:
            with cluster.join_transaction(call.header, "Place") as callee:
                sql(callee.enlist(database), INSERT, order)
            votes.append(callee.vote)

        votes: list[str | None] = []
        with cluster.transaction(timeout=crashes.TIMEOUT_SECONDS):
            with cluster.export_transaction("Place") as call:
                in_another_thread(serve)
                call.receive(votes[0])
            orders[order] = "placed"

    crashes.stall(partial(place, "undecided"), at=crashes.BEFORE_DECISION)
    crashes.stall(partial(place_in_callee, "undecided-in-callee"), at=crashes.BEFORE_DECISION)
    crashes.stall(partial(place_under_lock, "committed"), at=crashes.AFTER_DECISION)
    if has_markers:
        crashes.stall(partial(place, "finished"), at=crashes.AFTER_DECISION)
    crashes.stall(partial(place_in_callee, "committed-in-callee"), at=crashes.BEFORE_CALLEE_COMMITS)
