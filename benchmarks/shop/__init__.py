"""The time of an order in examples/shop, compared with the same HTTP call and statements in other ways.

The two modules here add these ways to the shop's services, so all of them run in the same processes:

    orders     as the shop does it
    by-hand    both services prepare. Then the caller commits, and tells the callee by a second request. There is no log
    direct     the same, but the caller commits in the callee's database, which a real service cannot reach
    plain      each service commits by itself
"""

from __future__ import annotations

import json
from contextlib import closing
from http.client import HTTPConnection
from pathlib import Path
from time import perf_counter_ns
from typing import Final

from examples.shop.programs import COMMANDS, create_databases, database_server, running

__all__ = ["measure"]

WAYS: Final = ("orders", "by-hand", "direct", "plain")
WARM_UP: Final = 50
ORDER: Final = json.dumps({"customer": "ada", "sku": "apple", "quantity": 1}).encode()


def measure(directory: Path, count: int) -> dict[str, list[int]]:
    """Place `count` orders in each way, in turns and one at a time. Return their microseconds, as the customer sees them."""
    commands = {
        **COMMANDS,
        "orders": COMMANDS["orders"].replace("shop.", "benchmarks.shop."),
        "inventory": COMMANDS["inventory"].replace("shop.inventory.wsgi", "benchmarks.shop.inventory"),
    }
    samples: dict[str, list[int]] = {way: [] for way in WAYS}
    with database_server() as server:
        create_databases(server, {"apple": 10**9})
        with (
            running(server, directory, commands, directory / "log") as programs,
            closing(HTTPConnection("127.0.0.1", programs["orders"].port, timeout=60)) as connection,
        ):
            for way in [way for _ in range(0, WARM_UP + count, 10) for way in WAYS for _ in range(10)]:
                began = perf_counter_ns()
                connection.request("POST", f"/{way}", ORDER, {"Content-Type": "application/json"})
                response = connection.getresponse()
                text = response.read()
                if response.status != 201:
                    raise RuntimeError(f"/{way} failed: {text!r}\n{(directory / 'log').read_text()}")
                samples[way].append((perf_counter_ns() - began) // 1000)
    return {way: times[WARM_UP:] for way, times in samples.items()}
