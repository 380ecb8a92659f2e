"""The transactions of the demo: orders over two services, while processes are killed at the worst moments.

The services report the state of an order (`examples/placing_orders.py`), or the demo reads it from their databases
(`stores`). This module kills processes, and checks the files, the databases and the map afterwards.
"""

from __future__ import annotations

import sqlite3
import time
from collections.abc import Callable, Mapping
from contextlib import closing
from pathlib import Path
from types import TracebackType
from typing import Final

from coordlib.errors import StartError
from examples.demo.processes import Application
from examples.demo.stores import ANSWER_SECONDS, Store
from examples.demo.view import View

__all__ = ["SERVICES", "Orders"]

PROGRAM: Final = "placing_orders.py"
SERVICES: Final = ("inventory", "billing")
START_SECONDS: Final = 20.0
ALONE_SECONDS: Final = 2.0
"""How long the process with the last resource stays dead."""


class Orders:
    """
    Two services, and a desk that places orders. Each is a process that attaches as a client. All end with the
    `with` block.

    Args:
        environment: The settings to find the cluster.
        directory: For the files of the processes.
        stores: The stores of the services, by name. The caller closes them.
        read_orders: Returns the content of the map "orders" for some keys.
    """

    def __init__(
        self,
        view: View,
        environment: Mapping[str, str],
        directory: Path,
        stores: Mapping[str, Store],
        read_orders: Callable[[list[str]], dict[str, str]],
    ) -> None:
        self._view = view
        self._environment = dict(environment)
        self._directory = directory
        self._stores = dict(stores)
        self._read_orders = read_orders
        self._running: dict[str, Application] = {}

    def __enter__(self) -> Orders:
        return self

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        for application in self._running.values():
            application.end_input()
        while self._running:
            _, application = self._running.popitem()
            application.close(3.0)

    def open(self) -> None:
        """
        Start all three processes. Then call the `place_...` methods in their order; each returns the
        violations that it found.

        Raises:
            StartError: A process does not start; the message has the end of its log. The other methods raise it, too, if a
                process does not react.
        """
        for name in (*SERVICES, "desk"):
            self._start(name)
        for name in (*SERVICES, "desk"):
            self._running[name].expect("open", START_SECONDS)

    # -- orders

    def place_and_kill_before_the_decision(self) -> list[str]:
        """Place an order over two services and a map. Kill the desk when both services are prepared."""
        services = " and ".join(f"{name} with its {self._stores[name].label}" for name in SERVICES)
        self._view.event(f"an order in one transaction: two services ({services}) and a map")
        self._prepare("order", "o-1")
        self._kill("desk", "both services are prepared, and the order is undecided")
        died = time.monotonic()
        for name in SERVICES:
            self._stores[name].await_aborted(self._running[name], "o-1")
        self._view.event(
            f"after {time.monotonic() - died:.1f} s both services have aborted the order. Neither waits for the desk",
            is_good=True,
        )
        return self._compare("o-1", False) + self._compare_map("o-1", False)

    def place_and_kill_after_the_decision(self) -> list[str]:
        """Place another order. Kill all processes and databases when it is decided and no service has committed it."""
        self._start("desk").expect("open", START_SECONDS)
        self._prepare("order", "o-2")
        for name in SERVICES:
            self._running[name].send("hold")
            self._running[name].expect("holding", ANSWER_SECONDS)
        self._running["desk"].send("go")
        self._running["desk"].expect("decided", ANSWER_SECONDS)
        for name in SERVICES:
            self._running[name].expect("committing", ANSWER_SECONDS)
        for name in ("desk", *SERVICES):
            self._kill(name, "the order is decided, and no service has committed it")
        self._crash_databases()
        begun = time.monotonic()
        for name in SERVICES:
            self._start(name)
        for name in SERVICES:
            self._stores[name].await_committed(self._running[name], "o-2")
        self._view.event(
            f"{time.monotonic() - begun:.1f} s after their restart both services have committed the order. The desk is still "
            "dead",
            is_good=True,
        )
        for name in SERVICES:
            self._running[name].expect("open", START_SECONDS)
        return self._compare("o-2", True) + self._compare_map("o-2", True)

    def _crash_databases(self) -> None:
        for name in SERVICES:
            store, server = self._stores[name], self._stores[name].server
            if server is not None:
                self._view.event(
                    f"kill -9 {server.pid}: the {store.label} of {name} is dead as well", is_bad=True
                )
                server.restart()
                self._view.event(f"the {store.label} of {name} runs again: process {server.pid}")

    def place_with_last_resource(self) -> list[str]:
        """
        Add an SQLite database, whose commit decides. Kill its process before the commit; then place an order
        without failures.
        """
        self._view.event(
            "an order with an SQLite database. SQLite cannot prepare, so its own commit decides for all"
        )
        self._start("desk").expect("open", START_SECONDS)
        self._prepare("notes", "o-3")
        self._kill("desk", "only its database knows the outcome")
        time.sleep(ALONE_SECONDS)
        self._start("desk")
        begun = time.monotonic()
        for name in SERVICES:
            self._stores[name].await_aborted(self._running[name], "o-3")
        self._view.event(
            f"the services had to wait for it. {time.monotonic() - begun:.1f} s after its restart they have aborted the order",
            is_good=True,
        )
        self._running["desk"].expect("open", START_SECONDS)
        self._prepare("notes", "o-4")
        self._running["desk"].send("go")
        self._running["desk"].expect("decided", ANSWER_SECONDS)
        for name in SERVICES:
            self._stores[name].await_committed(self._running[name], "o-4")
        self._view.event("the next order, without a failure, is committed everywhere", is_good=True)
        with closing(sqlite3.connect(self._directory / "desk" / "notes.db")) as notes:
            noted = {number for (number,) in notes.execute("SELECT number FROM notes")}
        violations = self._compare("o-3", False) + self._compare("o-4", True)
        if noted != {"o-4"}:
            violations.append(f"the SQLite database has {sorted(noted)} instead of only o-4")
        return violations

    def _prepare(self, command: str, order: str) -> None:
        self._running["desk"].send(f"{command} {order}")
        for name in SERVICES:
            self._stores[name].await_prepared(self._running[name], order)
        self._running["desk"].expect("preparing", ANSWER_SECONDS)

    # -- processes

    def _start(self, name: str) -> Application:
        arguments = ["desk"] if name == "desk" else ["service", name, *self._stores[name].arguments]
        application = Application(
            name,
            {**self._environment, "ORDERS_RECORDS": str(self._directory)},
            self._directory / f"{name}.log",
            program=PROGRAM,
            arguments=arguments,
        )
        self._running[name] = application
        self._view.event(f"{name}: process {application.pid}, a client")
        return application

    def _kill(self, name: str, why: str) -> None:
        application = self._running.pop(name)
        if application.has_ended:
            raise StartError(f"{name} has ended unexpectedly:{application.log_end()}")
        application.kill()
        self._view.event(f"kill -9 {application.pid}: {name} is dead; {why}", is_bad=True)

    # -- afterwards

    def _compare(self, order: str, is_committed: bool) -> list[str]:
        return [
            f"{name} has {'not ' if is_committed else ''}committed order {order}"
            for name in SERVICES
            if (order in self._stores[name].orders()) != is_committed
        ]

    def _compare_map(self, order: str, is_committed: bool) -> list[str]:
        found = self._read_orders([order]).get(order)
        return [] if (found == "placed") == is_committed else [f'the map "orders" has {order}: {found}']
