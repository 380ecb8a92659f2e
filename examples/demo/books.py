"""The books of the two services, and the audit at the end of the demo. Nothing here uses coordlib."""

import json
import sqlite3
from collections import Counter
from collections.abc import Mapping, Sequence
from contextlib import closing
from typing import Any, Final, NamedTuple

OPENING: Final = {
    "inventory": {"apples": 1000, "pears": 1000, "plums": 1000},
    "billing": {"ada": 5000, "alan": 5000, "grace": 5000, "bob": 1},
}
"""The accounts of each service, with their opening balances."""

INSERT: Final = "INSERT INTO entries VALUES (%s, %s, %s, %s)"


class Entry(NamedTuple):
    """A withdrawal from an account, and the balance that remained."""

    order: int
    account: str
    amount: int
    balance: int


class Receipt(NamedTuple):
    """The result of an order as reported to the customer. `outcome` is "placed", "refused" or "unknown"."""

    order: int
    outcome: str
    reason: str = ""


class Book(NamedTuple):
    """
    The database table in which a service records its entries.

    `kind` is "file", "postgres", "mysql" or "mariadb". `address` is the path of a SQLite file, a conninfo string, or
    connection options as JSON.
    """

    kind: str
    address: str

    def run(self, statement: str, *values: object) -> list[Any]:
        """Run and commit one statement on a new connection, and return its rows."""
        connection: Any
        if self.kind == "postgres":
            import psycopg

            connection = psycopg.connect(self.address, autocommit=True)
        elif self.kind in ("mysql", "mariadb"):
            import pymysql

            connection = pymysql.connect(**json.loads(self.address), autocommit=True)
        else:
            connection = sqlite3.connect(self.address, isolation_level=None, timeout=60)
            statement = statement.replace("%s", "?")
        with closing(connection), closing(connection.cursor()) as cursor:
            cursor.execute(statement, values)
            return list(cursor.fetchall()) if cursor.description else []

    def create(self, opening: Mapping[str, int]) -> None:
        """Create the table, and record each account's opening balance as an entry for order 0."""
        self.run(
            "CREATE TABLE entries (id BIGINT, account VARCHAR(20), amount INT, balance INT, PRIMARY KEY (id, account))"
        )
        for account, balance in opening.items():
            self.run(INSERT, 0, account, 0, balance)

    def balance(self, account: str) -> int:
        """Return the current balance of `account`, which is its lowest one because there are no deposits."""
        return int(self.run("SELECT MIN(balance) FROM entries WHERE account = %s", account)[0][0])

    def entries(self) -> list[Entry]:
        return [Entry(*row) for row in self.run("SELECT * FROM entries WHERE id > 0")]


def totals(service: str, entries: Sequence[Entry]) -> dict[str, tuple[int, int, int]]:
    """Return the opening balance, the total withdrawn and the final balance of each account of `service`."""
    found = {}
    for account, opening in OPENING[service].items():
        own = [entry for entry in entries if entry.account == account]
        last = min((entry.balance for entry in own), default=opening)
        found[account] = (opening, sum(entry.amount for entry in own), last)
    return found


def audit(
    receipts: Sequence[Receipt], orders: Mapping[int, Any], books: Mapping[str, Sequence[Entry]]
) -> dict[str, list[str]]:
    """
    Compare the customers' receipts, the "orders" map and the book of each service.

    Return a dict that maps each guarantee to a list of its violations.
    """
    partial: list[str] = []
    unbalanced: list[str] = []
    for service, entries in books.items():
        booked = {(entry.order, entry.account, entry.amount) for entry in entries}
        ordered = {(order, *parts[service]) for order, parts in orders.items()}
        partial += [f"{service} lacks {entry}" for entry in sorted(ordered - booked)]
        partial += [f"{service} has {entry} without an order" for entry in sorted(booked - ordered)]
        unbalanced += [
            f"{account}: {opening} - {withdrawn} is not {last}"
            for account, (opening, withdrawn, last) in totals(service, entries).items()
            if opening - withdrawn != last
        ]
    untrue = [
        f"order {order} was {outcome}, but {'exists' if order in orders else 'is missing'}"
        for order, outcome, _ in receipts
        if outcome != "unknown" and (order in orders) != (outcome == "placed")
    ]
    ids = Counter(receipt.order for receipt in receipts)
    return {
        "Transactions: each order is in both books and in the map, or nowhere.": partial,
        "Durability: each order that was confirmed exists, and none that was refused.": untrue,
        "Locks: each account adds up, so no update was lost.": unbalanced,
        "Ids: no two orders have the same id.": [f"{order} came {n} times" for order, n in ids.items() if n > 1],
    }
