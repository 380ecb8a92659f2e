"""
An asyncio service in which many tasks share one cluster object, and a lock lets only one of them run at a time.

By default it starts its own local cluster. Set the COORDLIB_* variables to make it a member of your cluster.
"""

import asyncio
import os

import coordlib


async def main() -> None:
    configured = "COORDLIB_CLUSTER" in os.environ
    cluster = coordlib.AsyncCluster.from_env() if configured else coordlib.AsyncCluster.local()
    async with cluster:
        stock = cluster.map("stock")
        await stock.put("apples", 100)

        @cluster.locked("stock-apples", timeout=10)
        async def take(count: int) -> int:
            left = await stock.get("apples", 0) - count
            await stock.put("apples", left)
            return left

        left = await asyncio.gather(*(take(2) for _ in range(20)))
        print(f"20 orders of 2 apples: {min(left)} of 100 left")

        try:
            # A second request for the same lock waits until it times out.
            async with cluster.lock("stock-apples"), cluster.lock("stock-apples", timeout=0.05):
                print("never reached")
        except coordlib.LockTimeout as error:
            print(f"as expected: {error}")


if __name__ == "__main__":
    asyncio.run(main())
