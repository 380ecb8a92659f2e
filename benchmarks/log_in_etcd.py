"""
Puts of a cluster whose log is in etcd, beside bare puts on the same three servers.

The bare ones use grpcio, the fastest client for Python, at etcd's leader. The others come from the application of the leading
member, with two further members. Both take turns, so that other work on the machine affects them alike.
"""

from __future__ import annotations

import asyncio
import importlib
from time import perf_counter
from typing import Final

from benchmarks.application import open_fleet
from benchmarks.etcd import Etcd, put_request
from benchmarks.figures import Line, Report, median
from coordlib.testing.databases import ServerMissing

__all__ = ["LINES", "measure"]

LINES: Final = ("log_etcd_put", "log_etcd_put_64")
IN_FLIGHT: Final = 64
TURNS: Final = 5
_PUT: Final = "/etcdserverpb.KV/Put"


def measure(report: Report, directory: str, *, count: int) -> None:
    """Add the lines. `count`: single puts in each turn."""
    try:
        etcd = Etcd(directory)
    except ServerMissing as error:
        print(f"the log in etcd is not measured: {error}", flush=True)
        return
    own: list[float] = []
    bare: list[float] = []
    with etcd:
        address = etcd.leader().address
        with open_fleet(directory, log=f"{etcd.url}/single", data_dir=None) as fleet:
            for _ in range(TURNS):
                own += fleet.leader().do("put", count=count)["samples_us"]
                bare += _bare_puts_us(address, count)
        report.add(_line(LINES[0], median(own), median(bare), "p50_us", at_most=1.5))
        own, bare = [], []
        with open_fleet(directory, api="asyncio", log=f"{etcd.url}/many", data_dir=None) as fleet:
            for _ in range(TURNS):
                answer = fleet.leader().do("put_in_flight", tasks=IN_FLIGHT, count=20 * count)
                own.append(len(answer["samples_us"]) / answer["seconds"])
                bare.append(asyncio.run(_bare_puts_per_s(address, 10 * count)))
        report.add(_line(LINES[1], median(own), median(bare), "per_s", at_least=3.0))


def _line(name: str, own: float, bare: float, unit: str, **limit: float) -> Line:
    figures = {unit: round(own), f"bare_{unit}": round(bare)}
    return Line(
        name, figures, shown=f"{unit} {own:.0f}, bare {bare:.0f}", value=own / bare, unit="x", **limit
    )


def _request(number: int) -> bytes:
    return put_request(f"key-{number % 1000}", b"v" * 100)


def _bare_puts_us(address: str, count: int) -> list[float]:
    samples = []
    with importlib.import_module("grpc").insecure_channel(address) as channel:
        put = channel.unary_unary(_PUT)
        for number in range(count):
            begin = perf_counter()
            put(_request(number), timeout=10)
            samples.append((perf_counter() - begin) * 1e6)
    return samples


async def _bare_puts_per_s(address: str, count: int) -> float:
    numbers = iter(range(count))
    async with importlib.import_module("grpc.aio").insecure_channel(address) as channel:
        put = channel.unary_unary(_PUT)

        async def work() -> None:
            for number in numbers:
                await put(_request(number), timeout=10)

        await channel.channel_ready()
        begin = perf_counter()
        await asyncio.gather(*(work() for _ in range(IN_FLIGHT)))
        return count / (perf_counter() - begin)
