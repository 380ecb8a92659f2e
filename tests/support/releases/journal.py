"""
The sample of a service's journal, with one piece of work in each state that a crash can leave behind.

* "committing" and "aborting": the journal has the outcome, but the service had not carried it out.
* "decided": the cluster has committed the transaction, but the journal only has the vote.
* "undecided": the service has voted, and the cluster has no decision.
"""

from __future__ import annotations

import logging
from contextlib import suppress
from functools import partial
from pathlib import Path
from typing import Any

import coordlib
from tests.support.releases import crashes


class Warehouse:
    """A service without a database, which notes what it is asked to restore, commit and abort."""

    def __init__(self, cluster: coordlib.Cluster) -> None:
        self._cluster = cluster
        self.restored: set[bytes] = set()
        self.committed: set[bytes] = set()
        self.aborted: set[bytes] = set()

    def reserve(self, order: str) -> None:
        with self._cluster.transaction() as tx:
            tx.notes["order"] = order

    def prepare(self, tx: Any) -> bytes:
        return str(tx.notes["order"]).encode()

    def restore(self, redo: bytes) -> None:
        self.restored.add(redo)

    def commit(self, redo: bytes) -> None:
        self.committed.add(redo)

    def abort(self, redo: bytes) -> None:
        self.aborted.add(redo)


class _BrokenWarehouse(Warehouse):
    def commit(self, redo: bytes) -> None:
        raise OSError("the storage is down")

    def abort(self, redo: bytes) -> None:
        raise OSError("the storage is down")


def record(directory: Path) -> None:
    crashes.run_and_kill(_application, directory)


def _application(directory: Path) -> None:
    logging.disable()  # the service's failures are intended
    cluster = crashes.member(directory)
    cluster.participant("warehouse")(_BrokenWarehouse(cluster))
    cluster.host_services()
    orders = cluster.map("orders")

    def place(order: str, has_conflict: bool = False) -> None:
        with cluster.transaction(timeout=crashes.TIMEOUT_SECONDS):
            cluster.service("warehouse").reserve(order)
            orders[order] = "placed"
            if has_conflict:
                cluster.map("prices").get("apples")
                with coordlib.independent():
                    cluster.map("prices")["apples"] = 1

    place("committing")
    with suppress(coordlib.TransactionConflict):
        place("aborting", has_conflict=True)
    crashes.stall(partial(place, "undecided"), at=crashes.BEFORE_DECISION)
    crashes.stall(partial(place, "decided"), at=crashes.BEFORE_JOURNAL_HAS_OUTCOME)
