"""
Check that a growing state cannot get a member killed at its memory limit. This needs Linux and root.

Each of three members runs in a control group of its own, either in `coordlib serve` or beside an idle application.
Several threads fill the state with new keys until they are refused, while a follower is away. The follower then catches
up, and the threads delete their keys and fill the state again. With `--rounds`, the follower also returns with an old
state, and has to load a second one beside it.

A run fails if the kernel kills a process, the client loses the lock that it holds throughout, or deleting keys does not
make room again.
"""

from __future__ import annotations

import argparse
import os
import signal
import subprocess
import sys
import tempfile
import threading
from collections.abc import Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack
from functools import partial
from itertools import product
from typing import Final, cast

import coordlib
from coordlib.node.client.driver import ClientDriver
from coordlib.quotas import MEMORY_LIMIT_NAME
from coordlib.testing.ports import free_endpoints
from tests.support.cgroups import ControlGroup, temporary_group
from tests.support.clusters import SECRET
from tests.support.programs import until

__all__ = ["main"]

WRITERS: Final = 12
BATCH_BYTES: Final = 200_000  # roughly how much one write adds to the state, unless a single value is larger
SERVE: Final = ("-m", "coordlib", "serve")
APPLICATION: Final = (
    "-c",
    "import coordlib, signal, sys\n"
    "signal.signal(signal.SIGTERM, lambda *_: sys.exit())\n"
    "with coordlib.Cluster.from_env(): signal.pause()",
)


class LimitedHost:
    """A member, and the program that runs it, under a memory limit."""

    def __init__(self, group: ControlGroup, program: Sequence[str], environment: dict[str, str]) -> None:
        self.group = group
        self._command = group.wrap(sys.executable, *program)
        self._environment = {**os.environ, **environment}
        self.start()

    def start(self) -> None:
        self._process = subprocess.Popen(
            self._command, env=self._environment, stdout=subprocess.DEVNULL, stderr=subprocess.DEVNULL
        )

    def stop(self, number: int = signal.SIGTERM) -> None:
        self.group.send_signal(number)
        self._process.wait()
        until(lambda: not self.group.processes())


def _fill(documents: coordlib.Map[int, bytes], value_bytes: int) -> int:
    """Write new keys until the cluster refuses them for lack of memory, and return the size of a shard's room."""
    batch_size = max(1, BATCH_BYTES // (value_bytes + 160))
    first = 0
    while True:
        try:
            documents.update({key: os.urandom(value_bytes) for key in range(first, first + batch_size)})
        except coordlib.QuotaExceeded as error:
            assert error.details["limit"] == MEMORY_LIMIT_NAME, error
            return int(error.details["maximum"])
        first += batch_size


def _refill(cluster: coordlib.Cluster, value_bytes: int) -> int:
    """Delete all keys, fill the state again, and return the size of a shard's room."""
    maps = [cluster.map(f"documents-{number}") for number in range(WRITERS)]
    for documents in maps:
        documents.clear()
    with ThreadPoolExecutor(WRITERS) as pool:
        rooms = list(pool.map(partial(_fill, value_bytes=value_bytes), maps))
    assert any(maps), "deleting keys has not made room"
    return rooms[0]


def _has_caught_up(cluster: coordlib.Cluster, name: str) -> bool:
    for shard in cluster._node.shards:
        statuses = cast(ClientDriver, shard.driver).ask_status(timeout_seconds=5)
        indexes = {member: status.get("applied_index", 0) for member, status in statuses.items()}
        if name not in indexes or indexes[name] < max(indexes.values()):
            return False
    return True


def _exercise(follower: LimitedHost, cluster: coordlib.Cluster, value_bytes: int, rounds: int) -> int:
    """Fill the state while holding a lock, and return the size of a shard's room."""
    with cluster.lock("held"):  # raises at the end if the lock has been lost
        for _ in range(rounds):
            follower.stop()
            _refill(cluster, value_bytes)
            follower.start()
            until(lambda: _has_caught_up(cluster, "c") or follower.group.kill_count(), seconds=120)
        return _refill(cluster, value_bytes)


def _run(limit_mb: int, program: Sequence[str], value_bytes: int, *, rounds: int, shards: int) -> bool:
    """Run one combination, print its result, and return True if it has passed."""
    endpoints = free_endpoints(["a", "b", "c"], shards)
    with ExitStack() as stack:
        directory = stack.enter_context(tempfile.TemporaryDirectory())
        hosts = {}
        for name in endpoints:
            group = stack.enter_context(temporary_group("memory"))
            group.limit_memory(limit_mb << 20)
            environment = {
                "COORDLIB_CLUSTER": "shop",
                "COORDLIB_NODE": name,
                "COORDLIB_MEMBERS": ",".join(map("=".join, endpoints.items())),
                "COORDLIB_SECRET": SECRET,
                "COORDLIB_DATA_DIR": f"{directory}/{name}",
                "COORDLIB_PRIORITY": "0" if name == "c" else "1",  # so that c is a follower
                "COORDLIB_SHARDS": str(shards),
            }
            hosts[name] = LimitedHost(group, program, environment)
            stack.callback(hosts[name].stop, signal.SIGKILL)
        cluster = stack.enter_context(coordlib.connect(list(endpoints.values()), cluster="shop", secret=SECRET))

        samples = [0]
        has_finished = threading.Event()

        def sample_memory() -> None:
            while not has_finished.wait(0.02):
                samples.extend(host.group.anonymous_bytes() for host in hosts.values())

        sampler = threading.Thread(target=sample_memory)
        sampler.start()
        try:
            outcome = f"room {_exercise(hosts['c'], cluster, value_bytes, rounds) >> 20} MiB"
            has_passed = True
        except (coordlib.CoordError, AssertionError) as error:
            outcome = repr(error)
            has_passed = False
        finally:
            has_finished.set()
            sampler.join()
        kill_count = sum(host.group.kill_count() for host in hosts.values())
    where = "alone" if program == SERVE else "beside an application"
    print(
        f"{limit_mb} MiB, {where}, values of {value_bytes} B: {outcome}, peak {max(samples) >> 20} MiB, "
        f"{kill_count} killed",
        flush=True,
    )
    return has_passed and not kill_count


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--limits", type=int, nargs="+", default=[128, 256, 512], help="in MiB")
    parser.add_argument("--values", type=int, nargs="+", default=[20, 2000, 500_000], help="their sizes in bytes")
    parser.add_argument("--rounds", type=int, default=1, help="how often the follower restarts")
    parser.add_argument("--shards", type=int, default=1)
    arguments = parser.parse_args()
    combinations = product(arguments.limits, (SERVE, APPLICATION), arguments.values)
    results = [_run(*combination, rounds=arguments.rounds, shards=arguments.shards) for combination in combinations]
    return 0 if all(results) else 1


if __name__ == "__main__":
    sys.exit(main())
