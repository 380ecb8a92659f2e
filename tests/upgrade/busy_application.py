"""An application that runs on the first version of coordlib and on the present one. It speaks as `benchmarks.application`."""

from __future__ import annotations

import json
import sys
import threading
from concurrent.futures import ThreadPoolExecutor
from dataclasses import replace
from typing import Any

import coordlib


def make(given: dict[str, Any]) -> coordlib.Cluster:
    """A client, or a member that takes snapshots all the time: after each restart it needs one from the leader."""
    if "node" not in given:
        return coordlib.connect(**given)
    cluster = coordlib.Cluster(**given)
    driver: Any = cluster._node._make_driver()
    tuning = replace(driver._settings.tuning, snapshot_entries=40, entries_retained=10)
    driver._settings = replace(driver._settings, tuning=tuning)
    cluster._node._make_driver = lambda: driver
    return cluster


def work(cluster: coordlib.Cluster, stop: threading.Event) -> list[tuple[int, int, int]]:
    """Use every kind of state. Returns the number, token and id of each order."""
    orders: list[tuple[int, int, int]] = []
    stock, ids = cluster.map("stock"), cluster.ids()
    visits = cluster.map("visits", consistency="eventual")
    while not orders or not stop.wait(0.02):
        with cluster.lock("orders", timeout=30) as grant:
            number = stock.get("sold", 0) + 1
            stock.put("sold", number, guard=grant)
            cluster.stream("orders").append(("Placed", {"number": number}), expected=number - 1)
            with cluster.transaction():
                cluster.counter("orders").add()
                cluster.stream("invoices").append(("Sent", {}))
        stock.put("offer", number, ttl=0.1)
        stock.put("worker", number, ephemeral=True)
        visits[number] = True
        orders.append((number, grant.token, ids.mint()))
    visits.flush()
    return orders


def contents(cluster: coordlib.Cluster) -> list[int]:
    """The number of orders, by each kind of state."""
    return [
        cluster.map("stock", consistency="sequential")["sold"],
        cluster.counter("orders").value(),
        len(list(cluster.stream("orders").read())),
        len(list(cluster.stream("invoices").read())),
        len(cluster.map("visits", consistency="eventual")),
    ]


def main() -> None:
    stop = threading.Event()
    with make(json.loads(input())) as cluster, ThreadPoolExecutor(1) as pool:
        working = pool.submit(work, cluster, stop)
        try:
            for line in sys.stdin:
                request = json.loads(line)["do"]
                if request == "finish":
                    stop.set()
                if request == "finish" or working.done():
                    working.result()  # any error ends the process
                answers: dict[str, Any] = {
                    "finish": working.result,
                    "contents": lambda: contents(cluster),
                    "stats": cluster.stats,
                }
                print(json.dumps({"result": answers[request](), "source": coordlib.__file__}), flush=True)  # noqa: T201
        finally:
            stop.set()


if __name__ == "__main__":
    main()
