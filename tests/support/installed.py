"""
A quick check that coordlib works without its optional dependencies.

`.ci/wheel` runs this script on each supported Python version.
"""

import asyncio
import faulthandler
import platform
import subprocess
import sys
import tempfile
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, closing
from dataclasses import dataclass
from pathlib import Path

import coordlib
import coordlib.types
from coordlib.testing import Simulation
from coordlib.testing.ports import free_endpoints


@dataclass
class Order:
    pieces: int | None


class Account(coordlib.Aggregate):
    balance: int = 0

    @coordlib.event
    def deposited(self, amount: int) -> None:
        self.balance += amount


def with_threads(cluster: coordlib.Cluster) -> None:
    orders = cluster.map("orders", value_type=Order)
    number = cluster.ids().mint()
    with cluster.lock("orders") as grant, cluster.transaction():
        orders.put(number, Order(2), guard=grant)
    with ThreadPoolExecutor(2) as pool:
        assert pool.submit(orders.get, number).result() == Order(2)
    with cluster.aggregates(Account).edit("ada") as account:
        account.deposited(5)
    assert cluster.aggregates(Account).get("ada").balance == 5
    with cluster.election("indexer") as grant:
        time.sleep(0.01)
        grant.ensure_held()


async def with_tasks(cluster: coordlib.AsyncCluster) -> None:
    async with asyncio.timeout(60), cluster.lock("orders"):
        assert sorted(await asyncio.gather(*(cluster.map("hits").add("/") for _ in range(2)))) == [1, 2]
        await asyncio.to_thread(time.sleep, 0.01)


def in_a_real_cluster() -> None:
    secret = subprocess.check_output([f"{sys.prefix}/bin/coordlib", "keys", "new"], text=True).strip()
    members = free_endpoints(["a", "b", "c"])

    async def client() -> None:
        async with coordlib.connect_async(members["a"], cluster="shop", secret=secret) as cluster:
            await with_tasks(cluster)

    with tempfile.TemporaryDirectory() as directory, ExitStack() as stack:
        for name in members:
            cluster = coordlib.Cluster(
                "shop", node=name, members=members, secret=secret, data_dir=Path(directory, name)
            )
            stack.enter_context(closing(cluster)).start(wait=False)
        cluster.start()
        with_threads(cluster)
        asyncio.run(client())


def in_a_simulation() -> None:
    """Run the simulator, which is sensitive to the Python version because it patches the standard library."""
    with Simulation(seed=1) as sim:
        applications = [sim.start("n1", with_threads), sim.start("worker", with_tasks)]
        sim.run_until(lambda: all(application.is_done for application in applications), seconds=30)


def main() -> None:
    faulthandler.dump_traceback_later(180, exit=True)
    package = Path(coordlib.__file__).parent
    assert package.is_relative_to(sys.prefix) and (package / "py.typed").exists()
    for module in (coordlib, coordlib.types):
        for name in module.__all__:
            getattr(module, name)
    with coordlib.local() as cluster:
        with_threads(cluster)
    in_a_real_cluster()
    in_a_simulation()
    print(f"Python {platform.python_version()}: coordlib {coordlib.__version__} works")


if __name__ == "__main__":
    main()
