"""
A workload that runs examples/shop, in which each order is a transaction across two web services.

The shop consists of the orders service, the inventory service and the relay that sends a task for each order. Each
runs on a different host and uses the cluster member on that host. The rig's applications act as customers. Celery and
Redis suffer no faults here, but do in `tests.faults.shop_tasks`.

This workload treats an order as a transfer from the inventory database to the orders database. That lets it reuse the
bank workload's record format and most of its checks.
"""

from __future__ import annotations

import asyncio
import itertools
import logging
import random
import re
from collections import Counter
from functools import partial
from time import monotonic
from typing import Final

import httpx

from coordlib.testing.ports import free_port
from examples.shop.programs import COMMANDS, Broker, Program, celery_worker, create_databases, database_variables
from tests.faults.rig.fleet import Fleet
from tests.faults.rig.http_proxy import HTTPProxy
from tests.faults.rig.workloads import base
from tests.faults.rig.workloads.bank import judge_transfers, query, run_until_settled
from tests.faults.rig.workloads.base import UnderFaults, Verdict, read_notes

__all__ = ["Work", "verify"]

CUSTOMERS: Final = 2
STOCK: Final = {"rare": 20} | {f"sku-{number}": 1_000_000 for number in range(200)}
TIMEOUT_SECONDS: Final = 12.0
HELD_SECONDS_MAX: Final = 10.0
"""How long a branch may stay prepared while its service, its database and a quorum are all running."""

SHIPPING_SECONDS_MAX: Final = 90.0
UNSHIPPED: Final = "SELECT id FROM orders EXCEPT SELECT order_id FROM parcels"

OUTCOMES: Final = {201: "done", 409: "aborted", 503: "aborted"}


class Work(base.Work):
    """Runs the threads that place orders from one application."""

    pause_seconds = 0.02
    expected = (httpx.HTTPError,)

    def start(self) -> None:
        logging.getLogger("httpx").setLevel(logging.WARNING)
        self._numbers = itertools.count(1)
        self._client = httpx.Client(base_url=self._settings["urls"][0], timeout=TIMEOUT_SECONDS, trust_env=False)
        for rng in map(self._rng, range(CUSTOMERS)):
            self._repeat(partial(self._order, rng), rng)

    def _order(self, rng: random.Random) -> None:
        number, quantity = f"{self._name}.{next(self._numbers)}", rng.randrange(1, 10)
        order = {"customer": number, "sku": rng.choice(list(STOCK)), "quantity": quantity}
        self._notes.note(begin=number, stores=["inventory", "orders"], amount=quantity)
        outcome = "unknown"
        try:
            response = self._client.post("/orders", json=order)
            outcome = OUTCOMES.get(response.status_code, outcome)
            response.raise_for_status()
        except httpx.ConnectError:
            outcome = "aborted"
            self._stopping.wait(0.5)  # the service is down
            raise
        finally:
            self._notes.note(end=number, outcome=outcome)


async def verify(fleet: Fleet, under_faults: UnderFaults) -> Verdict:
    """Run the shop, wait until no branch is in doubt, and check both databases against the recorded orders."""
    (server,) = fleet.databases.values()
    create_databases(server, STOCK)
    with Broker() as broker, celery_worker(server, broker, fleet.directory / "celery.log"):
        return await _run_shop(fleet, under_faults, broker)


async def _run_shop(fleet: Fleet, under_faults: UnderFaults, broker: Broker) -> Verdict:
    (server,) = fleet.databases.values()
    ports = {"orders": free_port(), "inventory": free_port(), "shipping": 0}
    hosts = dict(zip(COMMANDS, fleet.members, strict=False))
    fleet.http_proxy = HTTPProxy(ports["inventory"], random.Random(fleet.rng.random()))
    proxy = await asyncio.start_server(fleet.http_proxy.serve, "127.0.0.1", 0)
    common = database_variables(server)
    common["CELERY_BROKER_URL"] = broker.url
    common["INVENTORY_URL"] = f"http://127.0.0.1:{proxy.sockets[0].getsockname()[1]}"
    for name, host in hosts.items():
        # Keep this apart from the hosts' logs, in which the traceback of a 500 response would count as a violation.
        log = fleet.directory / f"{name}.log"
        fleet.services[host] = Program(COMMANDS[name], ports[name], common | fleet.variables(host), log)
    try:
        settled = await run_until_settled(
            fleet, under_faults, HELD_SECONDS_MAX, lambda database: fleet.seconds_up(hosts[database])
        )
    finally:
        proxy.close()
    deadline = monotonic() + SHIPPING_SECONDS_MAX
    while await query(server, UNSHIPPED, "orders") and monotonic() < deadline:
        await asyncio.sleep(0.5)
    verdict = await _check_books(fleet)
    for host in fleet.services:
        bugs = re.findall(
            r".*(?:InvariantViolation|UsageError|Heuristic|in thread coordlib|a bug).*", fleet.log_of(host)
        )
        verdict.violations += [f"in a log of {host}: {line}" for line in bugs]
    return Verdict(verdict.violations + settled.violations, verdict.counts | settled.counts)


async def _check_books(fleet: Fleet) -> Verdict:
    (server,) = fleet.databases.values()
    orders = await query(server, "SELECT id, customer, quantity FROM orders", "orders")
    reservations = await query(server, "SELECT order_id, sku, quantity FROM inventory_reservation", "inventory")
    available = await query(server, "SELECT sku, available FROM inventory_stock", "inventory")
    numbers = {order: number for order, number, _ in orders}
    stores: dict[str, Counter[str]] = {"orders": Counter(), "inventory": Counter()}
    expected = Counter(STOCK)
    for _, number, quantity in orders:
        stores["orders"][number] += quantity
    for order, sku, quantity in reservations:
        stores["inventory"][numbers.get(order, f"a reservation of order {order}")] -= quantity
        expected[sku] -= quantity
    verdict = judge_transfers(read_notes(fleet.histories), stores)
    verdict.violations += [
        f"{count} of {sku} are available, not {expected[sku]}" for sku, count in available if count != expected[sku]
    ]
    parcels = {order for (order,) in await query(server, "SELECT order_id FROM parcels", "orders")}
    verdict.violations += [f"order {order} has no parcel" for order in numbers.keys() - parcels]
    verdict.violations += [f"order {order} has a parcel, but has aborted" for order in parcels - numbers.keys()]
    verdict.counts["parcels"] = len(parcels)
    return verdict
