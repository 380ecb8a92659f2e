"""
Promote a database's standby while orders are being placed. Run this with `make database-failovers`.

An order is a key in a coordlib map and a row in the database. The caller or a callee writes the row, with one of the
supported drivers. Several cluster objects register the same database, so that they compete to recover it.

The test checks the following after each failover:

* With a synchronous standby, no order is half applied, and nothing is reported.
* With an asynchronous one, which is cut off shortly before the primary dies, the database loses commits. However,
  recovery never rolls back a committed order's branch that has survived.
* Every branch is finished or reported, and `coordlib tx resolve` finishes those that are reported as in doubt.
* No row exists without its order, and every driver can commit again.

With `--planned`, the servers are behind HAProxy, and take turns at a switchover and a restart of the primary. After
each of these, the applications restart. No order may then be half applied or reported, and replication must still work.
"""

from __future__ import annotations

import argparse
import asyncio
import io
import itertools
import json
import logging
import os
import random
import sys
import tempfile
import threading
import time
from collections import Counter
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, closing, contextmanager, redirect_stdout, suppress
from functools import partial
from importlib import import_module
from pathlib import Path
from typing import Any, Final

import django
from django.conf import settings
from django.db import close_old_connections, connections
from sqlalchemy import NullPool, create_engine, text
from sqlalchemy.ext.asyncio import create_async_engine

import coordlib
from coordlib import databases
from coordlib.api.transactions.recovery.agent import RecoveryAgent
from coordlib.cli import app
from coordlib.testing.databases import PostgreSQLServer
from tests.support.command_line import start_members
from tests.support.databases import sql
from tests.support.programs import until
from tests.support.replication import Replicated, ReplicatedMySQL, ReplicatedPostgreSQL

INSERT: Final = "INSERT INTO shop.reservation VALUES ({})"
LAG_SECONDS_MAX: Final = 0.2
RECOVERY_SECONDS_MAX: Final = 60

Reserve = Callable[[Any, int], object]
"""A function that inserts the row of an order, given the transaction and the order's number."""


def coordlib_tx(*arguments: str) -> str:
    with redirect_stdout(io.StringIO()) as output:
        assert app.main(["tx", *arguments]) in (0, 1)
    return output.getvalue()


def transaction_of(prepared_name: str) -> str:
    return str(json.loads(coordlib_tx("show", prepared_name, "--json"))["transaction"])


class Shop:
    """A caller and its callees, which place orders with every driver."""

    def __init__(self, stack: ExitStack, server: str, *, is_planned: bool) -> None:
        # An ORM's pool would keep its connections to a demoted server, which is not coordlib's concern.
        self._pooling: dict[str, Any] = {"poolclass": NullPool} if is_planned else {}
        self._numbers = itertools.count()
        self._commits = Counter[Reserve]()
        self.database: Replicated[Any]
        if server == "MySQL":
            self.database = ReplicatedMySQL(stack)
        else:
            primary = stack.enter_context(
                PostgreSQLServer(fsync="off", max_prepared_transactions=100, max_connections=200)
            )
            self.database = ReplicatedPostgreSQL(stack, primary)
            self.database.ask("CREATE SCHEMA shop AUTHORIZATION shop")
        self.database.ask("CREATE TABLE shop.reservation (number int PRIMARY KEY)")
        if is_planned:
            self.database.add_standby(is_synchronous=True)
            self.database.add_proxy()
        directory = Path(stack.enter_context(tempfile.TemporaryDirectory()))
        self._members = stack.enter_context(closing(start_members(["a"], directory)))
        os.environ.update(self._members.environment)
        self._requests = stack.enter_context(ThreadPoolExecutor(16))
        self.orders = self._members.clusters["a"].map("orders")
        self._applications = stack.enter_context(ExitStack())
        self.restart_applications()

    def restart_applications(self) -> None:
        """Replace the caller and its callees, and with them all connections to the database."""
        self._applications.close()
        self._clusters: list[Any] = []
        self._caller = self._applications.enter_context(self._connect(coordlib.connect))
        self._writers = self._register(self._caller)
        for _ in range(2):
            callee = self._applications.enter_context(self._connect(coordlib.connect))
            self._writers += [partial(self._call, partial(_serve, callee, each)) for each in self._register(callee)]
        if isinstance(self.database, ReplicatedPostgreSQL):
            self._add_django_callee(self.database)
            self._add_asyncpg_callee(self.database)

    def _connect(self, connect: Callable[..., Any]) -> Any:
        cluster = connect(list(self._members.endpoints.values()), cluster="shop", secret=self._members.secret)
        self._clusters.append(cluster)
        return cluster

    def _register(self, cluster: coordlib.Cluster) -> list[Reserve]:
        database = self.database
        plain: Any
        if isinstance(database, ReplicatedMySQL):
            plain = databases.MySQL("plain", **database.options, is_durable=False)
            engine = create_engine(
                "mysql+pymysql://", connect_args=database.options, isolation_level="READ COMMITTED", **self._pooling
            )
        else:
            assert isinstance(database, ReplicatedPostgreSQL)
            plain = databases.PostgreSQL("plain", database.dsn, is_durable=False)
            engine = create_engine(database.url("psycopg2"), **self._pooling)
        cluster.resource(plain)
        orm = cluster.resource(databases.SQLAlchemy("sqlalchemy", engine, is_durable=False))
        self._applications.callback(plain.close)
        self._applications.callback(orm.close)
        return [
            lambda tx, number: sql(tx.enlist(plain), INSERT.format(number)),
            lambda tx, number: tx.enlist(orm).execute(text(INSERT.format(number))),
        ]

    def _add_django_callee(self, database: ReplicatedPostgreSQL) -> None:
        address = {"NAME": "postgres", "USER": "shop", "HOST": str(database.address)}
        if not settings.configured:
            settings.configure(
                TIME_ZONE="UTC", DATABASES={"default": {"ENGINE": "django.db.backends.postgresql", **address}}
            )
            django.setup()
        resource = self._applications.enter_context(closing(databases.Django("django", is_durable=False)))
        callee = self._applications.enter_context(self._connect(coordlib.connect))
        callee.resource(resource)

        def reserve(tx: Any, number: int) -> None:
            sql(connections["default"], INSERT.format(number))

        def serve(header: str, number: int) -> str:
            close_old_connections()  # as Django does for each request
            return _serve(callee, reserve, header, number)

        self._writers.append(partial(self._call, serve))

    def _add_asyncpg_callee(self, database: ReplicatedPostgreSQL) -> None:
        loop = asyncio.new_event_loop()
        threading.Thread(target=loop.run_forever, daemon=True).start()
        engine = create_async_engine(database.url("asyncpg"), **self._pooling)
        resource = self._applications.enter_context(
            closing(databases.AsyncSQLAlchemy("asyncpg", engine, is_durable=False))
        )
        callee = self._connect(coordlib.AsyncCluster.connect)

        def run(function: Callable[..., Any], *arguments: object) -> Any:
            return asyncio.run_coroutine_threadsafe(function(*arguments), loop).result()

        async def start() -> None:
            await callee.start()
            callee.resource(resource)

        async def serve(header: str, number: int) -> str:
            async with await callee.join_transaction(header, "POST") as joined:
                session = await joined.enlist(resource)
                await session.execute(text(INSERT.format(number)))
            return str(joined.vote)

        run(start)
        self._applications.callback(run, callee.close)
        self._writers.append(partial(self._call, partial(run, serve)))

    def _call(self, serve: Callable[[str, int], str], tx: Any, number: int) -> None:
        with self._caller.export_transaction("POST") as call:
            call.receive(self._requests.submit(serve, call.header, number).result())

    def _place_orders(self, reserve: Reserve, stopping: threading.Event) -> None:
        while not stopping.wait(random.random() / 50):
            number = next(self._numbers)
            with suppress(Exception):  # the map shows whether it has committed
                with self._caller.transaction() as tx:
                    reserve(tx, number)
                    self._caller.map("orders")[str(number)] = tx.gtid.hex()
                self._commits[reserve] += 1

    @contextmanager
    def under_load(self) -> Iterator[None]:
        """Place orders during the block. Every driver commits some of them before it, and some after it."""
        stopping = threading.Event()
        with ThreadPoolExecutor(len(self._writers)) as pool:
            for writer in self._writers:
                pool.submit(self._place_orders, writer, stopping)
            try:
                self._await_commits()
                yield
                self._await_commits()
            finally:
                stopping.set()

    def _await_commits(self) -> None:
        before = self._commits.copy()
        until(lambda: all(self._commits[each] >= before[each] + 3 for each in self._writers), RECOVERY_SECONDS_MAX)

    def is_idle(self) -> bool:
        """Return True if no process is still retrying a branch, which recovery may already have finished for it."""
        counts = [cluster._node.component(RecoveryAgent).stats() for cluster in self._clusters]
        return not any(each["live"] or each["in_doubt"] for each in counts)

    def rows(self) -> set[str]:
        return set(map(str, self.database.ask("SELECT number FROM shop.reservation")))

    def half_applied(self) -> set[str]:
        """Return the transactions of the orders that have no row."""
        rows = self.rows()
        return {gtid for number, gtid in self.orders.snapshot().items() if number not in rows}


def _serve(callee: coordlib.Cluster, reserve: Reserve, header: str, number: int) -> str:
    with callee.join_transaction(header, "POST") as joined:
        reserve(joined, number)
    return joined.vote


def reports() -> dict[str, str]:
    """Return the heuristic outcomes by transaction."""
    return {
        note["transaction"]: note["outcome"] for note in json.loads(coordlib_tx("in-doubt", "--json"))["heuristics"]
    }


def is_settled(database: Replicated[Any]) -> bool:
    if json.loads(coordlib_tx("in-doubt", "--json"))["pending"]:
        return False
    return len(database.prepared()) == list(reports().values()).count("in-doubt")


def fail_over(shop: Shop, *, is_synchronous: bool, outage_seconds: float) -> dict[str, int]:
    """Fail over once, deal with the reports as an operator would, and return what happened to the orders."""
    database = shop.database
    database.add_standby(is_synchronous=is_synchronous)
    lost_before = shop.half_applied()
    with shop.under_load():
        if not is_synchronous:
            database.lag()
        time.sleep(random.uniform(0, LAG_SECONDS_MAX))
        database.promote()
        survivors = set(map(transaction_of, database.prepared()))
        time.sleep(outage_seconds)
        database.publish()
    until(lambda: is_settled(database), RECOVERY_SECONDS_MAX)
    half_applied = shop.half_applied() - lost_before
    reported = reports()
    in_doubt = [gtid for gtid, outcome in reported.items() if outcome == "in-doubt"]
    for gtid in in_doubt:
        coordlib_tx("resolve", gtid, "--commit", "--force")
    until(lambda: not database.prepared(), RECOVERY_SECONDS_MAX)
    # A retry that ran after the next failover could not prove the commit, because that only works for one timeline.
    until(shop.is_idle, RECOVERY_SECONDS_MAX)
    reported |= reports()
    for gtid in reported:
        coordlib_tx("forget", gtid)
    return {
        "branches prepared at the promotion": len(survivors),
        "half-applied orders": len(half_applied),
        "of them reported": len(half_applied & reported.keys()),
        "of them completed by `tx resolve`": len(half_applied - shop.half_applied()),
        "committed branches rolled back": len(survivors & shop.half_applied()),
        "false alarms": len(reported.keys() - half_applied),
        "rows without an order": len(shop.rows() - shop.orders.snapshot().keys()),
    }


def maintain(shop: Shop, *, is_switchover: bool, outage_seconds: float) -> dict[str, int]:
    """Switch over or restart the primary once, restart the applications, and return what happened to the orders."""
    database = shop.database
    lost_before = shop.half_applied()
    with shop.under_load():
        if is_switchover:
            database.switch_over()
        else:
            with database.restarting():
                time.sleep(outage_seconds)
    shop.restart_applications()
    until(lambda: is_settled(database), RECOVERY_SECONDS_MAX)
    counts = {
        "half-applied orders": len(shop.half_applied() - lost_before),
        "reports": len(reports()),
        "rows without an order": len(shop.rows() - shop.orders.snapshot().keys()),
    }
    if not any(counts.values()):
        database.catch_up()  # fails if replication has stopped
    return counts


def run_planned(shop: Shop, options: argparse.Namespace) -> int:
    """Run switchovers and restarts in turn until the first violation, and return the number of violations."""
    totals = Counter[str]()
    done = 0
    while done < 2 * options.failovers and not totals.total():
        totals.update(maintain(shop, is_switchover=done % 2 == 0, outage_seconds=options.outage))
        done += 1
    print_counts(f"{done} switchovers and restarts of {options.server}:", totals)
    return totals.total()


def run_failovers(shop: Shop, options: argparse.Namespace) -> int:
    """Run the failovers of each kind, and return the number of violations."""
    violations = 0
    for kind in [options.standby] if options.standby else ["synchronous", "asynchronous"]:
        totals = Counter[str]()
        for _ in range(options.failovers):
            totals.update(fail_over(shop, is_synchronous=kind == "synchronous", outage_seconds=options.outage))
        print_counts(f"{options.failovers} {kind} failovers of {options.server}:", totals)
        violations += totals["committed branches rolled back"] + totals["rows without an order"]
        if kind == "synchronous":
            violations += totals["half-applied orders"] + totals["false alarms"]
    return violations


def print_counts(title: str, counts: Counter[str]) -> None:
    print(title, *(f"{count:8} {name}" for name, count in counts.items()), sep="\n", flush=True)


def main() -> int:
    parser = argparse.ArgumentParser(description="Promote a database's standby under transactions.")
    parser.add_argument("--failovers", type=int, default=20, help="the number of failovers of each kind")
    parser.add_argument("--standby", choices=["synchronous", "asynchronous"], help="default: both kinds")
    parser.add_argument("--planned", action="store_true", help="switch over and restart behind HAProxy instead")
    parser.add_argument("--server", choices=["PostgreSQL", "MySQL"], default="PostgreSQL")
    parser.add_argument("--outage", type=float, default=1, help="the seconds until applications find the new primary")
    parser.add_argument("--django-on-psycopg2", action="store_true", help="run Django on psycopg2 instead of psycopg 3")
    options = parser.parse_args()
    if options.django_on_psycopg2:
        import_module("tests.support.django_on_psycopg2")
    logging.disable()
    with ExitStack() as stack:
        shop = Shop(stack, options.server, is_planned=options.planned)
        violations = run_planned(shop, options) if options.planned else run_failovers(shop, options)
        print(f"{len(shop.orders)} orders: {violations} violations")
    return bool(violations)


if __name__ == "__main__":
    sys.exit(main())
