"""The CPU time that metrics add to an operation, beside that of a read. Prints JSON."""

from __future__ import annotations

import json
import time
import timeit
from collections.abc import Callable

import coordlib
from coordlib.ops.request import OpGen, run


def _nothing_gen() -> OpGen[None]:
    yield from ()


def _cpu_us(function: Callable[[], object], count: int) -> float:
    return min(timeit.repeat(function, timer=time.process_time, number=count, repeat=7)) / count * 1e6


def main() -> None:
    with coordlib.local() as cluster:
        node, rates = cluster._node, cluster.map("rates")
        figures = {"local_read_us": _cpu_us(lambda: rates.get("eur"), 500)}
        bare_us = _cpu_us(lambda: run(node.driver, _nothing_gen()), 20_000)
        for name in ("unused_adds_us", "metrics_add_us"):
            figures[name] = _cpu_us(lambda: run(node.driver, node.measured(_nothing_gen())), 20_000) - bare_us
            cluster.metrics()
    print(json.dumps({name: round(value, 2) for name, value in figures.items()}))


if __name__ == "__main__":
    main()
