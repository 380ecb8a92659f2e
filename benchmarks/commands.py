"""
Programs that start, do one thing and exit: the `coordlib` command against etcdctl, and a script with a lock.

etcd has neither streams nor ids, so etcdctl reads or puts keys in those rows.
"""

from __future__ import annotations

import os
import shlex
import shutil
import subprocess
import sys
from collections.abc import Mapping, Sequence
from functools import partial
from itertools import count
from statistics import median
from tempfile import TemporaryDirectory, mkdtemp
from time import monotonic
from typing import Final

from benchmarks.features import Caller, Connect
from benchmarks.features.maps import CoordlibMaps, EtcdMaps
from benchmarks.loads import Figures, Side
from benchmarks.model import HOST
from benchmarks.stage import CoordlibServers, EtcdServers, Stage
from coordlib.testing.ports import free_port

__all__ = ["APPEND_SCRIPT", "COORDLIB_SCRIPT", "ETCD_SCRIPT", "Dataset", "sides"]

COORDLIB_SCRIPT: Final = """python -c "
import coordlib
with coordlib.connect() as cluster, cluster.lock('script'):
    pass"
"""
ETCD_SCRIPT: Final = """python -c "
import asyncio, os, aetcd
async def main():
    async with aetcd.Client(*os.environ['ETCDCTL_ENDPOINTS'].split(':')) as etcd, etcd.lock(b'script'):
        pass
asyncio.run(main())"
"""
APPEND_SCRIPT: Final = """python -c "
import sys, coordlib
from benchmarks.features.orders import order_of
with coordlib.connect() as cluster:
    cluster.stream('placed').append([('Placed', order_of(2))] * int(sys.argv[1]))"
"""

_numbers: Final = count()


class Dataset:
    """
    Servers of their own for both systems, so that a backup has a known size. Each has a map "orders" with `keys` keys.

    Attributes:
        clients: The functions that create a client of each system.
    """

    def __init__(self, stage: Stage, keys: int) -> None:
        ours = CoordlibServers(stage)
        theirs = EtcdServers(stage).address
        self.clients: list[Connect] = [partial(CoordlibMaps.open, ours.address), partial(EtcdMaps.open, theirs)]
        for worker in stage.workers(*[partial(Caller, connect, is_async=False) for connect in self.clients]):
            worker.call(Caller.begin, "update", "orders", keys)
            worker.kill()
        self._directory = mkdtemp(dir=stage.directory)
        self._variables = {
            **{name: value for name, value in os.environ.items() if not name.startswith(("COORDLIB_", "ETCDCTL_"))},
            **ours.variables,
            "ETCDCTL_ENDPOINTS": theirs,
        }

    def run(self, command: str, changes: Mapping[str, str] = {}) -> float:
        """
        Run `command`, and return how long it took.

        In the command, {number} is new for each call, {new} is a path that is deleted afterwards, and {kept} is a
        directory that remains. `changes` are additional environment variables.
        """
        with TemporaryDirectory(dir=self._directory) as directory:
            fields = {"number": next(_numbers), "new": f"{directory}/new", "kept": self._directory}
            program, *arguments = (word.format(**fields) for word in shlex.split(command))
            words = [*_program(program), *arguments]
            began = monotonic()
            # Pass no timeout, because `subprocess` would then poll for the exit in steps of up to 50 ms. The programs
            # have their own timeouts.
            result = subprocess.run(words, env={**self._variables, **changes}, capture_output=True, check=False)
            seconds = monotonic() - began
        if result.returncode:
            raise RuntimeError(f"{command} has failed:\n{result.stderr.decode(errors='replace')}")
        return seconds


def _program(name: str) -> Sequence[str]:
    if name == "etcdutl" and not shutil.which(name):
        return ["etcdctl"]  # which has the same commands before etcd 3.5
    return {"python": [sys.executable], "coordlib": [sys.executable, "-m", "coordlib"]}.get(name, [name])


def sides(keys: int, commands: Sequence[str], preparations: Sequence[str], stage: Stage) -> list[Side]:
    """Run `preparations` once, and return a side for each of `commands`."""
    dataset = stage.shared(Dataset, keys)
    for command in preparations:
        dataset.run(command)

    def one_round(command: str, seconds: float) -> Figures:
        # A restore creates the only member of a new cluster.
        changes = {"COORDLIB_MEMBERS": f"new=tcp://{HOST}:{free_port()}"} if " restore " in command else {}
        deadline = monotonic() + seconds
        times = [dataset.run(command, changes)]
        while monotonic() < deadline:
            times.append(dataset.run(command, changes))
        return [median(times)]

    return [partial(one_round, command) for command in commands]
