"""A transfer between two PostgreSQL databases: in a transaction of coordlib, and with two-phase commit by hand."""

from __future__ import annotations

from concurrent.futures import ThreadPoolExecutor
from itertools import count
from typing import Any, Final

import psycopg

import coordlib
from benchmarks.clients import Etcd
from coordlib.databases import PostgreSQL

__all__ = ["ByHand", "InTransaction", "create_accounts"]

ACCOUNTS: Final = 64
"""A multiple of the number of threads, so that each thread has its own accounts."""
_UPDATE: Final = "UPDATE accounts SET balance = balance + %s WHERE id = %s"
_AMOUNTS: Final = (-1, 1)


def create_accounts(dsn: str) -> None:
    with psycopg.connect(dsn) as connection:
        connection.execute("CREATE TABLE accounts (id int PRIMARY KEY, balance bigint NOT NULL)")
        connection.execute("INSERT INTO accounts SELECT i, 0 FROM generate_series(0, %s) i", (ACCOUNTS - 1,))


class InTransaction:
    """A client with both databases as resources."""

    def __init__(self, address: dict[str, Any], dsns: list[str]) -> None:
        self._cluster = coordlib.connect(**address)
        self._cluster.start()
        self._databases = [self._cluster.resource(PostgreSQL(f"bank-{n}", dsn)) for n, dsn in enumerate(dsns)]

    def transfer(self, number: int) -> None:
        with self._cluster.transaction() as tx:
            for database, amount in zip(self._databases, _AMOUNTS, strict=True):
                tx.enlist(database).execute(_UPDATE, (amount, number % ACCOUNTS))


class ByHand:
    """
    Two open connections for each thread. Both branches prepare at the same time, and then commit at the same time.

    Between the two phases, the decision is stored in the etcd server at the address `etcd`.
    """

    def __init__(self, dsns: list[str], threads: int, etcd: str) -> None:
        self._etcd = Etcd(etcd)
        self._pairs = [[psycopg.connect(dsn) for dsn in dsns] for _ in range(threads)]
        self._helpers = [ThreadPoolExecutor(1) for _ in range(threads)]
        self._xids = count()

    def transfer(self, number: int) -> None:
        thread = number % len(self._pairs)
        first, second = pair = self._pairs[thread]
        for connection, amount in zip(pair, _AMOUNTS, strict=True):
            connection.tpc_begin(f"by-hand-{next(self._xids)}")
            connection.execute(_UPDATE, (amount, number % ACCOUNTS))
        for phase in ("tpc_prepare", "tpc_commit"):
            other = self._helpers[thread].submit(getattr(second, phase))
            getattr(first, phase)()
            other.result()
            if phase == "tpc_prepare":
                self._etcd.put(number)
