"""
Compare an order in examples/shop with other ways to make the same HTTP call and run the same statements.

The two modules in this package add the alternatives to the shop's services, so that all of them run in the same
processes:

    orders     the shop's own implementation, without its event
    by-hand    both services prepare, and then the caller commits and notifies the callee in a second request,
               after storing its decision in the etcd server given by ?etcd=ADDRESS
    plain      each service commits independently
"""

from __future__ import annotations

import json
from collections.abc import Callable, Iterator
from contextlib import closing, contextmanager
from http.client import HTTPConnection
from typing import Final

from benchmarks.model import HOST
from benchmarks.stage import CoordlibServers, Stage
from coordlib.testing.databases import PostgreSQLServer
from examples.shop.programs import COMMANDS, create_databases, running

__all__ = ["open_shop"]

ORDER: Final = json.dumps({"customer": "ada", "sku": "apple", "quantity": 1}).encode()


def _remote_variables(stage: Stage) -> dict[str, str]:
    """
    Start a cluster, and return the variables that make the shop reach both it and its databases over TCP.

    A model does not delay Unix sockets, so a service with its own member would be closer to coordlib than to etcd.
    PostgreSQL can keep its default port, because the model's network is private.
    """
    return {"PGHOST": HOST, "COORDLIB_MODE": "client", **CoordlibServers(stage).variables}


@contextmanager
def open_shop(stage: Stage) -> Iterator[Callable[[str, int], None]]:
    """Run the shop. Yield a function that places one order in a given way."""
    directory = stage.directory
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

    variables = _remote_variables(stage) if stage.is_modelled else {}
    with PostgreSQLServer(max_prepared_transactions=100, listen_addresses=HOST if stage.is_modelled else "") as server:
        create_databases(server, {"apple": 10**9})
        with (
            running(server, directory, commands, directory / "log", variables) as programs,
            closing(HTTPConnection("127.0.0.1", programs["orders"].port, timeout=60)) as connection,
        ):
            yield order
