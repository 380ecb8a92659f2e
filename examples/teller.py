"""A teller of `make demo`. It takes deposits, keeps a table of balances, and writes a receipt for each deposit.

Start several: `python teller.py DIRECTORY`. One keeps the table, and all share the receipts. Commands on standard input:

    deposit FIRST LAST    deposit each of these amounts
    stall AMOUNT          deposit it, and stop in the middle of the table's transaction, to be killed there
    finish                wait for the table and the receipts

Set COORDLIB_ENDPOINTS, COORDLIB_CLUSTER and COORDLIB_SECRET to those of your cluster.
"""

import sqlite3
import sys
import threading
from contextlib import closing
from functools import partial
from pathlib import Path

import coordlib

ACCOUNTS = 10


class Account(coordlib.Aggregate, category="Savings"):
    balance: int = 0

    @coordlib.event
    def deposited(self, amount: int) -> None:
        self.balance += amount


def main(cluster: coordlib.Cluster, directory: Path) -> None:
    accounts = cluster.aggregates(Account)
    connect = partial(sqlite3.connect, directory / "balances.db")
    with closing(connect()) as database:
        database.execute("CREATE TABLE IF NOT EXISTS balances (account TEXT PRIMARY KEY, balance INTEGER)")
    stall_at, position = None, 0
    is_stalled, is_over = threading.Event(), threading.Event()

    def add(event: coordlib.Event, cursor: sqlite3.Cursor) -> None:
        cursor.execute("INSERT OR IGNORE INTO balances VALUES (?, 0)", (event.stream,))
        cursor.execute(
            "UPDATE balances SET balance = balance + ? WHERE account = ?", (event.data.amount, event.stream)
        )
        if event.data.amount == stall_at:
            is_stalled.set()
            is_over.wait()

    def write_receipt(event: coordlib.Event) -> None:
        with open(directory / "receipts.txt", "a", encoding="utf-8") as file:
            file.write(f"{event.data.amount}\n")

    def deposit(amount: int) -> int:
        with accounts.edit(str(amount % ACCOUNTS)) as account:
            account.deposited(amount)
        return account.position

    with (
        cluster.projection("savings", {Account.deposited: add}, into=connect) as table,
        cluster.consumer_group("receipts", {Account.deposited: write_receipt}) as receipts,
    ):
        try:
            for line in sys.stdin:
                match line.split():
                    case ["deposit", first, last]:
                        position = max(map(deposit, range(int(first), int(last) + 1)))
                        is_done = True
                    case ["stall", amount]:
                        deposit(stall_at := int(amount))
                        is_done = is_stalled.wait(20)
                    case ["finish"]:
                        is_done = table.wait(position, timeout=20) and receipts.wait(position, timeout=20)
                    case _:
                        is_done = False
                print("done" if is_done else "failed", flush=True)
        finally:
            is_over.set()


if __name__ == "__main__":
    with coordlib.connect() as connected:
        main(connected, Path(sys.argv[1]))
