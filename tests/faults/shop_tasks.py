"""
Check that every order of examples/shop gets its Celery task, whatever fails. Run this with `make shop-tasks`.

Customers place orders continuously, some of them for items that are sold out. These faults are injected in turn:

1. Each program is killed, then each host with its member, and then everything at once.
2. PostgreSQL is killed and restarted.
3. Redis is down for three minutes.
4. A release that adds a type of event is deployed, one program at a time. For a while, only an old relay is running.

Like a supervisor, this program only restarts what it has killed. In the end, the tasks that Redis has accepted, and the
rows that they have written, must be those of exactly the orders that have committed.

If a task is in the broker but its row is missing, Celery has lost it: see "Celery" in docs/guide/frameworks.md.
"""

from __future__ import annotations

import argparse
import base64
import json
import os
import random
import re
import shutil
import signal
import subprocess
import sys
import tempfile
import threading
import time
from collections import Counter
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, suppress
from pathlib import Path
from typing import Any, Final

import httpx
import psycopg

from coordlib.testing.databases import PostgreSQLServer
from examples.shop.programs import ROOT, Broker, Program, celery_worker, create_databases, database_server, running
from tests.faults.rig.workspace import members_in
from tests.support.programs import until

CUSTOMERS: Final = 4
STOCK: Final = {"sold-out": 0} | {f"sku-{number}": 1_000_000 for number in range(9)}
DOWN_SECONDS: Final = 2.0
ORDERS_BETWEEN_FAULTS: Final = 40
PROGRESS_SECONDS_MAX: Final = 120.0
SETTLE_SECONDS_MAX: Final = 400.0
"""Celery needs up to 160 s of this to deliver the tasks of a killed worker again."""

RELEASE: Final = {
    "inventory/views.py": (
        "    return JsonResponse({}, status=201)\n",
        """\
    from django.db import connection
    connection.cursor().execute("INSERT INTO billed VALUES (%s)", [wanted["order"]])
    cluster.stream(f"order-{wanted['order']}").append(("Billed", {"order": wanted["order"]}))
""",
    ),
    "shipping.py": (
        'if __name__ == "__main__":\n',
        """\
@app.task(name="bill", **RETRIES)
def bill(order):
    with psycopg.connect(dbname="orders") as connection:
        connection.execute("INSERT INTO bills VALUES (%s) ON CONFLICT DO NOTHING", [order])

HANDLERS["Billed"] = lambda event: bill.delay(event.data["order"])
""",
    ),
}
"""For each file that the new release changes, a line and the code to insert before it."""


class Shop:
    """The running shop with its customers. `outcomes` has the HTTP status of each customer's order, or 0 if none."""

    def __init__(self, stack: ExitStack, directory: Path) -> None:
        self.directory = directory
        self.server: PostgreSQLServer = stack.enter_context(database_server())
        self.broker = stack.enter_context(Broker("--auto-aof-rewrite-percentage", "0"))  # see `accepted_tasks`
        create_databases(self.server, STOCK)
        self.query("orders", "CREATE TABLE bills (order_id bigint PRIMARY KEY)")
        self.query("inventory", "CREATE TABLE billed (order_id bigint)")
        log = directory / "log"
        stack.callback(self._kill_members, directory)
        hosts = running(self.server, directory, log=log, variables={"CELERY_BROKER_URL": self.broker.url})
        self.programs = stack.enter_context(hosts)
        self.programs["celery"] = stack.enter_context(celery_worker(self.server, self.broker, log))
        self.programs["second relay"] = Program("shop.shipping", 0, self.programs["inventory"].variables, log)
        stack.callback(self.programs["second relay"].stop)
        self.programs["second relay"].start()
        self.outcomes: dict[str, int] = {}
        self.is_closing = threading.Event()

    def query(self, database: str, statement: str) -> list[Any]:
        with psycopg.connect(self.server.dsn(database), autocommit=True) as connection:
            cursor = connection.execute(statement)
            return cursor.fetchall() if cursor.description else []

    def ids(self, database: str, statement: str) -> set[int]:
        return {order for (order,) in self.query(database, statement)}

    def place_orders(self, customer: int) -> None:
        rng = random.Random(customer)
        with httpx.Client(base_url=self.programs["orders"].url, timeout=30, trust_env=False) as client:
            while not self.is_closing.wait(rng.uniform(0, 0.4)):
                name = f"{customer}.{rng.getrandbits(64)}"
                order = {"customer": name, "sku": rng.choice(list(STOCK)), "quantity": 1}
                try:
                    self.outcomes[name] = client.post("/orders", json=order).status_code
                except httpx.TransportError:
                    self.outcomes[name] = 0

    def wait_for_orders(self, step: str) -> None:
        """Wait until more orders have succeeded, which shows that the shop has recovered from `step`."""
        wanted = [*self.outcomes.values()].count(201) + ORDERS_BETWEEN_FAULTS
        deadline = time.monotonic() + PROGRESS_SECONDS_MAX
        while [*self.outcomes.values()].count(201) < wanted:
            if time.monotonic() > deadline:
                raise RuntimeError(f"orders keep failing after this step: {step}")
            time.sleep(0.1)
        print(f"{time.strftime('%X')} {wanted:6} orders: {step}", flush=True)

    def kill(self, *names: str, members_under: Path | None = None) -> None:
        """Kill programs, and the members whose data is under a directory. Start the programs again after a pause."""
        for name in names:
            self.programs[name].kill()
        if members_under is not None:
            self._kill_members(members_under)
        time.sleep(DOWN_SECONDS)
        for name in names:
            self.programs[name].start()
        self.wait_for_orders(f"killed {', '.join(names)}{' and the members there' if members_under else ''}")

    @staticmethod
    def _kill_members(directory: Path) -> None:
        for pid in members_in(directory):
            with suppress(ProcessLookupError):
                os.kill(pid, signal.SIGKILL)

    def deploy(self, name: str, release: Path) -> None:
        program = self.programs[name]
        program.stop()
        program.variables = {**program.variables, "PYTHONPATH": f"{release}{os.pathsep}{ROOT.parent}"}
        program.start()
        self.wait_for_orders(f"deployed {name}")

    def group(self) -> dict[str, Any]:
        """Return what `coordlib consumers list` says about the relays."""
        command = [sys.executable, "-m", "coordlib", "consumers", "list", "--json"]
        environment = {**os.environ, **self.programs["orders"].variables}
        output = subprocess.check_output(command, cwd=ROOT.parent, env=environment)
        group: dict[str, Any] = json.loads(output)[0]
        return group

    def accepted_tasks(self) -> Counter[tuple[str, int]]:
        """Count the tasks that Redis has accepted for each order. Its append-only file has every message."""
        messages: dict[str, tuple[str, int]] = {}  # by the task's id, which stays the same if Celery delivers it again
        for path in self.broker.directory.glob("appendonlydir/*.aof"):
            for line in re.findall(rb'^\{"body".*\}(?=\r$)', path.read_bytes(), re.MULTILINE):
                message = json.loads(line)
                if "task" in message["headers"]:
                    (order,), _, _ = json.loads(base64.b64decode(message["body"]))
                    messages[message["headers"]["id"]] = message["headers"]["task"], order
        return Counter(messages.values())


def build_release(directory: Path) -> Path:
    shutil.copytree(ROOT / "shop", directory / "shop")
    for name, (line, addition) in RELEASE.items():
        path = directory / "shop" / name
        before, after = path.read_text("utf-8").split(line)
        path.write_text(before + addition + line + after, "utf-8")
    return directory


def inject_faults(shop: Shop, outage_seconds: float) -> None:
    shop.wait_for_orders("started")
    for name in shop.programs:
        shop.kill(name)
    for host, *others in (["orders"], ["inventory", "second relay"], ["shipping"]):
        shop.kill(host, *others, members_under=shop.directory / host)
    shop.kill(*shop.programs, members_under=shop.directory)

    shop.server.restart()
    shop.wait_for_orders("restarted PostgreSQL")

    shop.broker.kill()
    time.sleep(outage_seconds)
    print(f"at the end of the outage: {shop.group()}")
    shop.broker.start()
    shop.wait_for_orders(f"Redis was down for {outage_seconds:g} s")

    release = build_release(shop.directory / "release")
    for name in ("celery", "second relay"):
        shop.deploy(name, release)
    until(lambda: shop.group()["workers"] == 2)  # a type counts from the start of the first worker that handles it
    shop.deploy("inventory", release)
    shop.programs["second relay"].stop()
    shop.wait_for_orders("only the old relay was running")
    print(f"before a new relay returns: {shop.group()}")
    shop.programs["second relay"].start()
    for name in ("shipping", "orders"):
        shop.deploy(name, release)


def audit(shop: Shop) -> list[str]:
    """Compare the customers' answers, both databases and the broker. Return the differences."""
    customers = dict(shop.query("orders", "SELECT customer, id FROM orders"))
    orders = set(customers.values())
    billed = shop.ids("inventory", "TABLE billed")
    accepted = shop.accepted_tasks()
    comparisons = {
        "reservations": (orders, shop.ids("inventory", "SELECT order_id FROM inventory_reservation")),
        "ship tasks in the broker": (orders, {order for task, order in accepted if task == "ship"}),
        "bill tasks in the broker": (billed, {order for task, order in accepted if task == "bill"}),
        "parcels": (orders, shop.ids("orders", "SELECT order_id FROM parcels")),
        "bills": (billed, shop.ids("orders", "TABLE bills")),
    }
    problems = [
        f"{what}: {len(wanted - found)} missing and {len(found - wanted)} extra, such as order {min(wanted ^ found)}"
        for what, (wanted, found) in comparisons.items()
        if wanted != found
    ]
    for customer, status in shop.outcomes.items():
        if status in (201, 409, 503) and (status == 201) != (customer in customers):
            problems.append(f"the database contradicts the status {status} of customer {customer}")
    if not billed:
        problems.append("the new release has served no order")
    if prepared := shop.query("postgres", "SELECT gid FROM pg_prepared_xacts"):
        problems.append(f"still prepared: {prepared}")
    return problems


def run(directory: Path, outage_seconds: float) -> list[str]:
    with ExitStack() as stack:
        shop = Shop(stack, directory)
        with ThreadPoolExecutor(CUSTOMERS) as pool:
            customers = pool.map(shop.place_orders, range(CUSTOMERS))
            try:
                inject_faults(shop, outage_seconds)
            finally:
                shop.is_closing.set()
            list(customers)  # raises their errors
        began = time.monotonic()
        while (problems := audit(shop)) and time.monotonic() < began + SETTLE_SECONDS_MAX:
            print(f"waiting for {'; '.join(problems)}", flush=True)
            time.sleep(10)
        accepted = shop.accepted_tasks()
        print(f"answers by status (0 is none): {dict(sorted(Counter(shop.outcomes.values()).items()))}")
        print(f"committed orders: {len(shop.query('orders', 'TABLE orders'))}")
        print(f"tasks: {dict(Counter(task for task, _ in accepted))}, repeats: {accepted.total() - len(accepted)}")
        print(f"in the end: {shop.group()}")
        print(f"waited {time.monotonic() - began:.0f} s after the last order")
        return problems


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--outage", type=float, default=180, help="how many seconds Redis is down (default: 180)")
    options = parser.parse_args()
    directory = Path(tempfile.mkdtemp(prefix="shop-tasks-"))
    print(f"the log is {directory / 'log'}, and is kept after a failure", flush=True)
    problems = run(directory, options.outage)
    print("\n".join(problems) or "every committed order has its tasks, and no other has any")
    if not problems:
        shutil.rmtree(directory)
    return 1 if problems else 0


if __name__ == "__main__":
    sys.exit(main())
