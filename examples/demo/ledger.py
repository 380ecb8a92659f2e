"""
A service that keeps a book of accounts.

The demo runs two instances: "inventory" counts goods, and "billing" counts money.

The command-line arguments are the service's name, and the kind and address of its book. It runs until its standard
input is closed.
"""

import json
import sys
from pathlib import Path
from typing import Any

import coordlib
from examples.demo.books import INSERT, Book, Entry


class Ledger:
    """
    A service that keeps its book in a database server, where coordlib prepares and commits each change.

    `withdraw` reads a balance and then writes a new one. It relies on the caller's lock to prevent concurrent
    withdrawals from the same account.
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
        """Return the number of orders that this service has prepared, but not yet committed or rolled back."""
        is_postgres = self._book.kind == "postgres"
        return len(self._book.run("SELECT gid FROM pg_prepared_xacts" if is_postgres else "XA RECOVER"))

    def _record(self, tx: coordlib.Transaction, entry: Entry) -> None:
        with tx.enlist(self._database).cursor() as cursor:
            cursor.execute(INSERT, entry)


class FileLedger(Ledger):
    """
    A ledger that needs no database server.

    coordlib keeps each prepared entry in a journal, and calls `prepare`, `restore`, `commit` and `abort`.
    """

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
        # After a crash, the same entry may be committed again.
        self._book.run("INSERT OR IGNORE INTO entries VALUES (%s, %s, %s, %s)", *json.loads(redo))
        self._prepared.discard(redo)

    def abort(self, redo: bytes) -> None:
        self._prepared.discard(redo)


def open_ledger(cluster: coordlib.Cluster, name: str, book: Book) -> Ledger:
    if book.kind == "postgres":
        from coordlib.databases import PostgreSQL

        return Ledger(cluster, book, cluster.resource(PostgreSQL(name, book.address)))
    if book.kind == "mysql":
        from coordlib.databases import MySQL

        return Ledger(cluster, book, cluster.resource(MySQL(name, **json.loads(book.address))))
    if book.kind == "mariadb":
        from coordlib.databases import MariaDB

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
