"""The events of the demo: a teller (`examples/teller.py`) is killed while it changes a table, and another one goes on."""

from __future__ import annotations

import sqlite3
import time
from contextlib import ExitStack, closing
from pathlib import Path
from typing import Final

from examples.demo.processes import Application
from examples.demo.view import View

__all__ = ["make_deposits"]

ACCOUNTS: Final = 10
DEPOSITS: Final = 200  # of the amounts 1, 2, 3 and so on
ANSWER_SECONDS: Final = 45.0


def make_deposits(
    view: View, environment: dict[str, str], directory: Path
) -> list[tuple[str, str, list[str]]]:
    """Run the scene. Return a claim, its figures and its violations for each proof."""
    half = DEPOSITS // 2
    with ExitStack() as stack:

        def teller(name: str, *commands: str) -> Application:
            log = directory / f"{name}.log"
            application = Application(name, environment, log, program="teller.py", arguments=[str(directory)])
            stack.callback(application.close, 3.0)
            view.event(f"{name}: process {application.pid}, a client")
            for command in commands:
                application.send(command)
                application.expect("done", ANSWER_SECONDS)
            return application

        view.event(
            "deposits as events: a projection keeps an SQLite table, and a consumer group writes receipts"
        )
        first = teller("teller-1", f"deposit 1 {half - 1}", f"stall {half}")
        first.kill()
        died = time.monotonic()
        view.event(
            f"kill -9 {first.pid}: teller-1 is dead; it has changed the table, and not committed", is_bad=True
        )
        teller("teller-2", f"deposit {half + 1} {DEPOSITS}", "finish")
        view.event(
            f"after {time.monotonic() - died:.1f} s teller-2 has caught up with table and receipts",
            is_good=True,
        )

    amounts = range(1, DEPOSITS + 1)
    expected = {
        f"Savings-{first % ACCOUNTS}": sum(amounts[first - 1 :: ACCOUNTS]) for first in amounts[:ACCOUNTS]
    }
    with closing(sqlite3.connect(directory / "balances.db")) as database:
        table = dict(database.execute("SELECT account, balance FROM balances"))
    receipts = (directory / "receipts.txt").read_text("utf-8").split()
    return [
        (
            "each event has changed the table exactly once",
            f"{DEPOSITS} deposits to {ACCOUNTS} accounts",
            [
                f"{name} has {table.get(name)} instead of {total}"
                for name, total in expected.items()
                if table.get(name) != total
            ],
        ),
        (
            "the consumer group has handled each event at least once",
            f"{len(receipts) - len(set(receipts))} of {DEPOSITS} came again after the kill",
            [f"the deposit of {amount} has no receipt" for amount in amounts if str(amount) not in receipts],
        ),
    ]
