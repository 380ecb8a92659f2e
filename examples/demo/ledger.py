"""
A service that keeps a book of accounts. It runs twice: "inventory" counts goods, and "billing" counts money.

Its arguments are its name, and the kind and the address of its book. It runs until its input ends.
"""

import json
import sys
from pathlib import Path
from typing import Any

import coordlib
from examples.demo.books import INSERT, Book, Entry


class Ledger:
    """
    `withdraw` reads a balance and writes a new one. Only the caller's lock keeps two of them apart.

    This class keeps its book in PostgreSQL or MariaDB, which prepare and commit as coordlib tells them.
    """

    def __init__(self, cluster: coordlib.Cluster, book: Book, database: Any = None) -> None:
        self._cluster = cluster
        self._book = book
        self._database = database

    def withdraw(self, order: int, account: str, amount: int) -> None:
        with self._cluster.transaction() as tx:  # joins the caller's transaction
            balance = self._book.balance(account)
            if balance < amount:
                raise ValueError(f"{account} has only {balance}")
            self._record(tx, Entry(order, account, amount, balance - amount))

    def prepared_count(self) -> int:
        """The number of orders for which this service has voted yes, and whose outcome it does not know."""
        is_postgres = self._book.kind == "postgres"
        return len(self._book.run("SELECT gid FROM pg_prepared_xacts" if is_postgres else "XA RECOVER"))

    def _record(self, tx: coordlib.Transaction, entry: Entry) -> None:
        with tx.enlist(self._database).cursor() as cursor:
            cursor.execute(INSERT, entry)


class FileLedger(Ledger):
    """The same without a database server. coordlib keeps each prepared entry in a journal, and calls the last four methods."""

    def __init__(self, cluster: coordlib.Cluster, book: Book) -> None:
        super().__init__(cluster, book)
        self._prepared: set[bytes] = set()

    def prepared_count(self) -> int:
        return len(self._prepared)

    def _record(self, tx: coordlib.Transaction, entry: Entry) -> None:
        tx.notes["entry"] = entry

    def prepare(self, tx: Any) -> bytes:
        redo = json.dumps(tx.notes["entry"]).encode()
        self._prepared.add(redo)
        return redo

    def restore(self, redo: bytes) -> None:
        self._prepared.add(redo)

    def commit(self, redo: bytes) -> None:
        # After a crash, the same entry may come again.
        self._book.run("INSERT OR IGNORE INTO entries VALUES (%s, %s, %s, %s)", *json.loads(redo))
        self._prepared.discard(redo)

    def abort(self, redo: bytes) -> None:
        self._prepared.discard(redo)


def open_ledger(cluster: coordlib.Cluster, name: str, book: Book) -> Ledger:
    if book.kind == "postgres":
        from coordlib.txn.resources import PostgreSQL

        return Ledger(cluster, book, cluster.resource(PostgreSQL(name, book.address)))
    if book.kind == "mariadb":
        from coordlib.txn.resources import MariaDB

        return Ledger(cluster, book, cluster.resource(MariaDB(name, **json.loads(book.address))))
    return FileLedger(cluster, book)


def main(name: str, kind: str, address: str) -> None:
    with coordlib.connect(name=name) as cluster:
        ledger = open_ledger(cluster, name, Book(kind, address))
        cluster.participant(name, directory=Path(name))(ledger)
        cluster.host_services()
        print("ready", flush=True)
        sys.stdin.read()


if __name__ == "__main__":
    main(*sys.argv[1:])
