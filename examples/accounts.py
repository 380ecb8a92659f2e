"""
Event-sourced accounts, with a SQLite table of balances that stays correct despite kill -9.

Every worker makes deposits and withdrawals. One worker at a time also keeps the table up to date, and when it is killed
in the middle of that work, another worker takes over.

Set COORDLIB_ENDPOINTS, COORDLIB_CLUSTER and COORDLIB_SECRET to point to your cluster.
"""

import multiprocessing
import os
import random
import sqlite3
import sys
import tempfile
import time
from collections.abc import Callable
from typing import Any

import coordlib
import coordlib.types

NAMES = ("alice", "bob", "carol")
KILLED = 5


class Account(coordlib.Aggregate):
    balance: int = 0

    @coordlib.event  # the arguments form the event, and the body applies it
    def deposited(self, amount: int) -> None:
        self.balance += amount

    @coordlib.event
    def withdrawn(self, amount: int) -> None:
        self.balance -= amount

    def withdraw(self, amount: int) -> None:
        """Withdraw `amount`, checking the balance first because a recorded event cannot be rejected."""
        if amount > self.balance:
            raise ValueError(f"{self.id} has only {self.balance}")
        self.withdrawn(amount)


def change(cursor: sqlite3.Cursor, event: Any, amount: int) -> None:
    cursor.execute("UPDATE balances SET balance = balance + ? WHERE account = ?", (amount, event.stream))


def table(cluster: coordlib.Cluster, connect: Callable[[], sqlite3.Connection]) -> coordlib.types.Projection:
    """
    Return the projection that maintains the table of balances.

    Each event changes the table exactly once, because its position is saved in the same database transaction.
    """
    return cluster.projection(
        "balances",
        {
            Account.deposited: lambda event, cursor: change(cursor, event, event.data.amount),
            Account.withdrawn: lambda event, cursor: change(cursor, event, -event.data.amount),
        },
        into=connect,
    )


def serve(accounts: coordlib.types.Aggregates[Account], name: str, amount: int) -> None:
    if random.random() < 0.5:
        accounts.update(name, lambda account: account.deposited(amount))  # retried after a conflict
        return
    try:
        with accounts.edit(name) as account:
            account.withdraw(amount)
    except ValueError, coordlib.VersionConflict:
        pass  # there is not enough money, or another worker was faster


def work(path: str) -> None:
    with coordlib.connect(session_ttl=1.5) as cluster, table(cluster, lambda: sqlite3.connect(path)):
        accounts = cluster.aggregates(Account, snapshot_every=50)
        while True:
            serve(accounts, random.choice(NAMES), random.randint(1, 100))


def main() -> int:
    with tempfile.TemporaryDirectory() as directory, coordlib.connect() as cluster:
        path = os.path.join(directory, "views.db")
        with sqlite3.connect(path) as database:
            database.execute("CREATE TABLE balances (account TEXT PRIMARY KEY, balance INTEGER NOT NULL)")
            database.executemany("INSERT INTO balances VALUES (?, 0)", [(f"Account-{name}",) for name in NAMES])
        spawn = multiprocessing.get_context("spawn")
        workers = [spawn.Process(target=work, args=(path,)) for _ in range(KILLED)]
        for worker in workers:
            worker.start()
        for worker in workers:
            time.sleep(random.uniform(1, 2))
            worker.kill()
            worker.join()
        accounts = [cluster.aggregates(Account).get(name) for name in NAMES]
        with table(cluster, lambda: sqlite3.connect(path)) as projection:
            projection.wait(max(account.position for account in accounts), timeout=30)
        balances = dict(database.execute("SELECT account, balance FROM balances"))
        database.close()
    for account in accounts:
        print(
            f"{account.id}: {account.balance} after {account.version} events, "
            f"in the table {balances[f'Account-{account.id}']}"
        )
    is_right = all(balances[f"Account-{account.id}"] == account.balance for account in accounts)
    print("the table is right" if is_right else "THE TABLE IS WRONG")
    return 0 if is_right else 1


if __name__ == "__main__":
    sys.exit(main())
