"""
The samples of a consumer group with parked events, and of projections into a map, into a table and without a view.

Each account gets a deposit of 1, which all consumers process, and then one of 10, which none of them has seen. The
group has parked the first deposit of the accounts in `FAILING`.
"""

from __future__ import annotations

import logging
import sqlite3
from collections.abc import Callable
from contextlib import closing
from pathlib import Path
from typing import Any
from unittest.mock import patch

import coordlib
from coordlib.types import ConsumerGroup, Projection
from tests.support.command_line import Members
from tests.support.programs import until

# With two shards, both have accounts, and both have a parked event.
ACCOUNTS = [f"account-{{{name}}}" for name in ("ann", "bob", "cat", "dan", "eve", "fay")]
FAILING = ["account-{ann}", "account-{cat}"]


def deposit(cluster: coordlib.Cluster, amount: int) -> list[int]:
    """Append a deposit to each account, and return the positions."""
    return [cluster.stream(account).append(("Deposited", {"amount": amount})).position for account in ACCOUNTS]


def catch_up(cluster: coordlib.Cluster, consumer: ConsumerGroup | Projection) -> None:
    """Run a consumer until it has processed all events."""
    *_, last = cluster.events()
    with consumer:
        assert consumer.wait(last.position, timeout=60), consumer.error


def receipts(cluster: coordlib.Cluster, handler: Callable[[Any], object]) -> ConsumerGroup:
    return cluster.consumer_group("receipts", {"Deposited": handler}, attempts=1)


def mailer(cluster: coordlib.Cluster, handler: Callable[[Any], object]) -> Projection:
    return cluster.projection("mailer", {"Deposited": handler})


def into_map(cluster: coordlib.Cluster) -> Projection:
    def add(event: Any, balances: Any) -> None:
        balances[event.stream] = balances.get(event.stream, 0) + event.data["amount"]

    def switch(balances: Any) -> None:
        balances["switches"] = balances.get("switches", 0) + 1

    return cluster.projection("in-map", {"Deposited": add}, into=cluster.map("balances"), on_live=switch)


def into_table(cluster: coordlib.Cluster, directory: Path) -> Projection:
    def add(event: Any, cursor: Any) -> None:
        cursor.execute("INSERT INTO deposits VALUES (?, ?)", (event.stream, event.data["amount"]))

    def switch(cursor: Any) -> None:
        cursor.execute("INSERT INTO deposits VALUES ('switches', 1)")

    return cluster.projection(
        "in-table", {"Deposited": add}, into=lambda: sqlite3.connect(directory / "view.db"), on_live=switch
    )


def table_balances(directory: Path) -> dict[str, int]:
    with closing(sqlite3.connect(directory / "view.db")) as database:
        return dict(database.execute("SELECT account, SUM(amount) FROM deposits GROUP BY account"))


def record(directory: Path, shards: int) -> None:
    def send_receipt(event: Any) -> None:
        if event.stream in FAILING:
            raise ValueError("no such address")

    with closing(sqlite3.connect(directory / "view.db")) as database:
        database.execute("CREATE TABLE deposits (account TEXT, amount INTEGER)")
    with Members(["a"], directory, shards).make("a") as cluster:
        deposit(cluster, 1)
        with patch.object(logging.getLogger("coordlib"), "disabled", True):  # the failures are intended
            catch_up(cluster, receipts(cluster, send_receipt))
        catch_up(cluster, mailer(cluster, lambda event: None))
        catch_up(cluster, into_map(cluster))
        catch_up(cluster, into_table(cluster, directory))
        with into_map(cluster), into_table(cluster, directory):
            until(lambda: "switches" in cluster.map("balances") and "switches" in table_balances(directory))
        deposit(cluster, 10)
        cluster.admin.backup(directory / "backup")
