"""
Compare an order in examples/shop with other ways to make the same HTTP call and run the same statements.

The two modules in this package add the alternatives to the shop's services, so that all of them run in the same
processes:

    orders     the shop's own implementation
    by-hand    both services prepare, and then the caller commits and notifies the callee in a second request;
               with ?etcd=ADDRESS, it first stores its decision there
    plain      each service commits independently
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
