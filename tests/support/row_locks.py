"""Helpers for the tests of locked tables."""

from __future__ import annotations

import random
from collections import Counter
from collections.abc import Callable, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import nullcontext, suppress
from contextvars import Context

import coordlib
from coordlib.contrib.web import HEADER

WORKERS = 8
ITEMS = (1, 2, 3)

Send = Callable[[dict[str, str]], str | None]
"""A function that sends a request with the given headers, and returns its vote."""


class CallerAborts(Exception):
    pass


def call(cluster: coordlib.Cluster, send: Send) -> None:
    """Send a request that joins the current transaction."""
    with cluster.export_transaction("POST") as exported:
        exported.receive(Context().run(send, {HEADER: exported.header}))


def waiting_query(is_postgresql: bool) -> str:
    """Return a query that returns rows only while a statement is waiting for a row lock."""
    if is_postgresql:
        return "SELECT 1 FROM pg_locks WHERE NOT granted"
    return "SHOW GLOBAL STATUS WHERE Variable_name = 'Innodb_row_lock_current_waits' AND Value > 0"


def take_concurrently(cluster: coordlib.Cluster, take: Callable[[Sequence[int]], Send]) -> Counter[int]:
    """
    Let plain, committing and aborting callers take from overlapping items, which each lists in a random order.

    Return the number of acknowledged withdrawals of each item.
    """

    def work(worker: int) -> list[int]:
        chooser, taken = random.Random(worker), []
        for _ in range(6):
            items, kind = chooser.sample(ITEMS, 2), chooser.choice(["plain", "committing", "aborting"])
            with suppress(CallerAborts), nullcontext() if kind == "plain" else cluster.transaction():
                take(items)({}) if kind == "plain" else call(cluster, take(items))
                if kind == "aborting":
                    raise CallerAborts
                taken += items
        return taken

    with ThreadPoolExecutor(WORKERS) as pool:
        return Counter(item for taken in pool.map(work, range(WORKERS)) for item in taken)
