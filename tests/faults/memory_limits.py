"""
Check that no writes can get a member killed at its memory limit. This needs Linux and root.

Each of three members runs in a control group of its own, either in `coordlib serve` or beside an idle application.
Several threads write one of the `LOADS`. In each round, a follower is first paused and later killed while they write,
so that it has to catch up from an old state, once in the same process and once after a restart.

A run fails if the kernel kills a process, the leader changes, the client loses the lock that it holds throughout, or
deleting keys does not make room again. It prints each member's peak resident memory and, in brackets, by how much that
exceeds the largest state. With shards, these are the figures of the largest process and the largest shard.
"""

from __future__ import annotations

import argparse
import os
import random
import signal
import subprocess
import sys
import tempfile
import threading
from collections.abc import Callable, Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, contextmanager
from functools import partial
from itertools import product
from typing import Any, Final, cast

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
TTL_SECONDS: Final = 1
SERVE: Final = ("-m", "coordlib", "serve")
APPLICATION: Final = (
    "-c",
    "import coordlib, signal, sys\n"
    "signal.signal(signal.SIGTERM, lambda *_: sys.exit())\n"
    "with coordlib.Cluster.from_env(): signal.pause()",
)
PROGRAMS: Final = {"alone": SERVE, "beside-an-application": APPLICATION}


class LimitedHost:
    """A member, and the program that runs it, under a memory limit."""

    def __init__(self, group: ControlGroup, program: Sequence[str], environment: dict[str, str]) -> None:
        self.group = group
        self._command = group.wrap(sys.executable, *program)
        self._environment = {**os.environ, **environment}
        self.peak_bytes = 0  # of the largest process, which is a member
        self.start()

    def measure(self) -> None:
        self.peak_bytes = max(self.group.peak_resident_bytes(), self.peak_bytes)

    def start(self) -> None:
        self._process = subprocess.Popen(
            self._command, env=self._environment, stdout=subprocess.DEVNULL, stderr=subprocess.DEVNULL
        )

    def kill(self) -> None:
        self.measure()
        self.group.send_signal(signal.SIGKILL)
        self._process.wait()
        until(lambda: not self.group.processes())


def _fill(documents: coordlib.Map[int, bytes], value_bytes: int) -> None:
    """Write new keys until the cluster refuses them for lack of memory."""
    batch_size = max(1, BATCH_BYTES // (value_bytes + 160))
    first = 0
    while True:
        try:
            documents.update({key: os.urandom(value_bytes) for key in range(first, first + batch_size)})
        except coordlib.QuotaExceeded as error:
            assert error.details["limit"] == MEMORY_LIMIT_NAME, error
            return
        first += batch_size


def _refill(cluster: coordlib.Cluster, _total_bytes: int, *, value_bytes: int) -> None:
    """Delete all keys, and fill the room again."""
    maps = [cluster.map(f"documents-{number}") for number in range(WRITERS)]
    for documents in maps:
        documents.clear()
    with ThreadPoolExecutor(WRITERS) as pool:
        list(pool.map(partial(_fill, value_bytes=value_bytes), maps))
    assert any(maps), "deleting keys has not made room"


def _write(put: Callable[[], object], count: int) -> None:
    """Call `put` from several threads until the cluster has accepted it `count` times."""

    def is_accepted() -> bool:
        try:
            put()
        except coordlib.QuotaExceeded, coordlib.Overloaded:
            return False
        return True

    with ThreadPoolExecutor(WRITERS) as pool:
        list(pool.map(lambda _: until(is_accepted, seconds=60), range(count)))


def _overwrite(cluster: coordlib.Cluster, total_bytes: int, *, value_bytes: int) -> None:
    reports = cluster.map("reports")
    _write(lambda: reports.put("latest", os.urandom(value_bytes)), total_bytes // value_bytes)


def _overwrite_in_full_room(cluster: coordlib.Cluster, total_bytes: int, *, value_bytes: int) -> None:
    if not cluster.map("reports"):
        cluster.map("reports").put("latest", os.urandom(value_bytes))
        _refill(cluster, total_bytes, value_bytes=2000)
    _overwrite(cluster, total_bytes, value_bytes=value_bytes)


def _overwrite_all_keys(cluster: coordlib.Cluster, total_bytes: int, *, value_bytes: int) -> None:
    """Overwrite random keys of a full room, whose old values an open snapshot has to keep."""
    if not cluster.map("documents-0"):
        _refill(cluster, total_bytes, value_bytes=value_bytes)
    maps = [cluster.map(f"documents-{number}") for number in range(WRITERS)]
    sizes = [(documents, size) for documents in maps if (size := len(documents))]

    def put() -> None:
        documents, size = random.choice(sizes)
        documents.put(random.randrange(size), os.urandom(value_bytes))

    _write(put, total_bytes // value_bytes)


def _expire(cluster: coordlib.Cluster, total_bytes: int, *, value_bytes: int) -> None:
    pages = cluster.map("pages")
    _write(lambda: pages.put(os.urandom(8), os.urandom(value_bytes), ttl=TTL_SECONDS), total_bytes // value_bytes)


LOADS: Final[dict[str, Callable[[coordlib.Cluster, int], None]]] = {
    "overwrite-100kB": partial(_overwrite, value_bytes=100_000),
    "overwrite-1MB": partial(_overwrite, value_bytes=1_000_000),
    "overwrite-in-full-room": partial(_overwrite_in_full_room, value_bytes=1_000_000),
    "overwrite-all-keys": partial(_overwrite_all_keys, value_bytes=200_000),
    "expire-200kB": partial(_expire, value_bytes=200_000),
    "refill-20B": partial(_refill, value_bytes=20),
    "refill-2kB": partial(_refill, value_bytes=2000),
    "refill-500kB": partial(_refill, value_bytes=500_000),
}
"""Each load is called with the number of bytes to write. A refill writes as much as fits instead."""

TOO_SMALL: Final = [(128, "beside-an-application", load) for load in ("overwrite-in-full-room", "overwrite-all-keys")]
"""The combinations that docs/operate/sizing.md rules out. The application leaves its member less than 90 MiB."""


def _statuses(cluster: coordlib.Cluster, only: str = "") -> list[dict[str, dict[str, Any]]]:
    """Return the members' statuses by name, for each shard."""
    return [cast(ClientDriver, shard.driver).ask_status(timeout_seconds=5, only=only) for shard in cluster._node.shards]


def _has_caught_up(cluster: coordlib.Cluster) -> bool:
    for statuses in _statuses(cluster):
        indexes = [status.get("applied_index", 0) for status in statuses.values()]
        if len(indexes) < 3 or min(indexes) < max(*indexes, 1):
            return False
    return True


def _terms(cluster: coordlib.Cluster) -> list[int]:
    return [max((status["term"] for status in statuses.values()), default=0) for statuses in _statuses(cluster)]


def _exercise(follower: LimitedHost, cluster: coordlib.Cluster, write: Callable[[], None], rounds: int) -> None:
    """Call `write` while the follower is present, paused and down, and hold a lock throughout."""

    def wait_for_follower() -> None:
        until(lambda: follower.group.kill_count() or _has_caught_up(cluster), seconds=120)

    with cluster.lock("held"):  # raises at the end if the lock has been lost
        wait_for_follower()
        terms = _terms(cluster)
        write()
        for _ in range(rounds):
            follower.group.send_signal(signal.SIGSTOP)
            write()
            follower.group.send_signal(signal.SIGCONT)
            wait_for_follower()
            follower.kill()
            write()
            follower.start()
            wait_for_follower()
        assert _terms(cluster) == terms, "the leader has changed"


class Peaks:
    """The largest state of a shard, and the most memory that the processes of one host have used together."""

    def __init__(self, cluster: coordlib.Cluster, hosts: Sequence[LimitedHost]) -> None:
        self._cluster = cluster
        self._hosts = hosts
        self.state_bytes = 0
        self.host_bytes = 0

    def _measure(self) -> None:
        for host in self._hosts:
            host.measure()
            self.host_bytes = max(self.host_bytes, host.group.anonymous_bytes())
        for statuses in _statuses(self._cluster, only="a"):
            for status in statuses.values():
                self.state_bytes = max(self.state_bytes, status.get("state", {}).get("state_bytes", 0))

    @contextmanager
    def measuring(self) -> Iterator[None]:
        has_finished = threading.Event()

        def sample() -> None:
            while not has_finished.wait(0.05):
                self._measure()
            self._measure()

        with ThreadPoolExecutor(1) as pool:
            sampling = pool.submit(sample)
            try:
                yield
            finally:
                has_finished.set()
            sampling.result()


def _run(limit_mb: int, program: str, load: str, *, rounds: int, shards: int) -> bool:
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
            hosts[name] = LimitedHost(group, PROGRAMS[program], environment)
            stack.callback(hosts[name].kill)
        cluster = stack.enter_context(
            coordlib.connect(list(endpoints.values()), cluster="shop", secret=SECRET, start_timeout=60)
        )
        peaks = Peaks(cluster, list(hosts.values()))
        failure = ""
        try:
            with peaks.measuring():
                _exercise(hosts["c"], cluster, partial(LOADS[load], cluster, (limit_mb << 20) // 2), rounds)
        except (coordlib.CoordError, AssertionError) as error:
            failure = repr(error)
        if killed := [name for name, host in hosts.items() if host.group.kill_count()]:
            failure = f"killed {', '.join(killed)}. {failure}"
    members = ", ".join(
        f"{name} {host.peak_bytes >> 20} ({(host.peak_bytes - peaks.state_bytes) >> 20:+})"
        for name, host in hosts.items()
    )
    print(
        f"{limit_mb} MiB, {program}, {load}: state {peaks.state_bytes >> 20}, {members}, "
        f"a host's anonymous memory {peaks.host_bytes >> 20}: {f'FAILED: {failure}' if failure else 'ok'}",
        flush=True,
    )
    return not failure


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--limits", type=int, nargs="+", default=[128, 256, 512], help="in MiB")
    parser.add_argument("--loads", nargs="+", choices=LOADS, default=list(LOADS))
    parser.add_argument("--programs", nargs="+", choices=PROGRAMS, default=list(PROGRAMS))
    parser.add_argument("--rounds", type=int, default=1, help="how often the follower is paused and restarted")
    parser.add_argument("--shards", type=int, default=1)
    parser.add_argument("--all", action="store_true", help="include the combinations that are known not to fit")
    arguments = parser.parse_args()
    combinations = product(arguments.limits, arguments.programs, arguments.loads)
    results = [
        _run(*combination, rounds=arguments.rounds, shards=arguments.shards)
        for combination in combinations
        if arguments.all or combination not in TOO_SMALL
    ]
    return 0 if all(results) else 1


if __name__ == "__main__":
    sys.exit(main())
