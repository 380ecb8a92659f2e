"""
An order in examples/shop, and the same HTTP call and statements in other ways.

The two modules here add these ways to the shop's services, so all of them run in the same processes:

    orders     as the shop does it
    by-hand    both services prepare. Then the caller commits, and tells the callee by a second request. There is no log
    plain      each service commits by itself
"""

from __future__ import annotations

import json
from collections.abc import Callable, Iterator
from contextlib import closing, contextmanager
from http.client import HTTPConnection
from pathlib import Path
from typing import Final

from examples.shop.programs import COMMANDS, create_databases, database_server, running

__all__ = ["open_shop"]

ORDER: Final = json.dumps({"customer": "ada", "sku": "apple", "quantity": 1}).encode()


@contextmanager
def open_shop(directory: Path) -> Iterator[Callable[[str, int], None]]:
    """Run the shop. Yield a function that places one order in a given way."""
    commands = {
        **COMMANDS,
        "orders": COMMANDS["orders"].replace("shop.", "benchmarks.shop."),
        "inventory": COMMANDS["inventory"].replace("shop.inventory.wsgi", "benchmarks.shop.inventory"),
    }

    def order(way: str, _: int) -> None:
        connection.request("POST", f"/{way}", ORDER, {"Content-Type": "application/json"})
        response = connection.getresponse()
        text = response.read()
        if response.status != 201:
            raise RuntimeError(f"/{way} failed: {text!r}\n{(directory / 'log').read_text()}")

    with database_server() as server:
        create_databases(server, {"apple": 10**9})
        with (
            running(server, directory, commands, directory / "log") as programs,
            closing(HTTPConnection("127.0.0.1", programs["orders"].port, timeout=60)) as connection,
        ):
            yield order
