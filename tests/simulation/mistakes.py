"""
Six small applications, each with one classic mistake, which the settings in the testing guide must find.

`make simulate-mistakes` prints the table in docs/reference/performance.md, and checks that the corrected
applications pass. The applications know nothing about the faults, and the checks use only what a user could see.
"""

from __future__ import annotations

import asyncio
import logging
import random
import sys
import time
import uuid
from collections.abc import Callable, Sequence
from typing import Any

from coordlib import AsyncCluster, Cluster, CoordError, IndeterminateError
from coordlib.testing import Simulation

# The set-up that the guide recommends.
SEEDS = 20
SECONDS = 120
SETTINGS: dict[str, Any] = {
    "members": 1,
    "faults": ["pause_client", "cut_client"],
    "fault_seconds": SECONDS,
    "session_ttl": 1.2,
    "request_timeout": 0.5,
}
WORKERS = ("worker-1", "worker-2")

CORRECTED_SEEDS = 200

Scenario = Callable[[Simulation, bool], bool]
"""Runs an application, corrected if the second argument is true, and returns True if the result is right."""


def run_workers(sim: Simulation, main: Callable[..., Any]) -> list[Any]:
    """Run `main(cluster, done)` in each worker under faults, check that work resumes, and return what was done."""
    done: list[Any] = []
    for name in WORKERS:
        sim.start(name, main, done, restart_on=(CoordError,))
    sim.run(seconds=SECONDS)
    done_under_faults = list(done)
    assert done_under_faults, "the workers did no work"
    sim.heal()
    sim.run_until(lambda: len(done) > len(done_under_faults), seconds=30)
    return done_under_faults


def read_afterwards(sim: Simulation, read: Callable[[Cluster], Any]) -> Any:
    reader = sim.start("reader", read, restart_on=(CoordError,))
    sim.run_until(lambda: reader.is_done, seconds=30)
    return reader.result


def are_unique(values: Sequence[object]) -> bool:
    return len(values) == len(set(values))


def no_lock(sim: Simulation, is_corrected: bool) -> bool:
    """A box office must sell each seat only once."""

    def choose_seat(cluster: Cluster) -> int:
        seat: int = cluster.map("hall").get("last seat", 0) + 1
        time.sleep(0.05)  # look up its price
        return seat

    def main(cluster: Cluster, sold: list[int]) -> None:
        while True:
            time.sleep(random.uniform(0, 1))  # wait for a customer
            if is_corrected:
                with cluster.lock("hall") as grant:
                    seat = choose_seat(cluster)
                    cluster.map("hall").put("last seat", seat, guard=grant)
            else:
                seat = choose_seat(cluster)
                cluster.map("hall").put("last seat", seat)
            sold.append(seat)

    return are_unique(run_workers(sim, main))


def no_guard(sim: Simulation, is_corrected: bool) -> bool:
    """Each invoice must get its own number."""

    async def main(cluster: AsyncCluster, issued: list[int]) -> None:
        invoices = cluster.map("invoices")
        while True:
            async with cluster.lock("invoices") as grant:
                number = await invoices.get("last", 0) + 1
                await asyncio.sleep(0.1)  # render the invoice
                if is_corrected:
                    await invoices.put("last", number, guard=grant)
                else:
                    await invoices.put("last", number)
                issued.append(number)
            await asyncio.sleep(0.5)

    return are_unique(run_workers(sim, main))


def unsafe_retry(sim: Simulation, is_corrected: bool) -> bool:
    """Each payment must be recorded only once."""

    def record(cluster: Cluster, payment: uuid.UUID) -> None:
        while True:
            try:
                cluster.stream("payments").append(("Paid", {"id": payment.hex}), id=payment if is_corrected else None)
                return
            except IndeterminateError:
                time.sleep(0.5)

    def main(cluster: Cluster, recorded: list[uuid.UUID]) -> None:
        while True:
            payment = uuid.uuid4()
            record(cluster, payment)
            recorded.append(payment)
            time.sleep(0.5)

    run_workers(sim, main)
    events = read_afterwards(sim, lambda cluster: list(cluster.stream("payments").read()))
    return are_unique([event.data["id"] for event in events])


def unchecked_leader(sim: Simulation, is_corrected: bool) -> bool:
    """A scheduler must start each job only once."""

    def careless(cluster: Cluster, started: list[int]) -> None:
        schedule = cluster.map("schedule")
        with cluster.election("scheduler"):
            job = schedule.get("last job", 0)
            while True:
                job += 1
                schedule.put("last job", job)
                started.append(job)
                time.sleep(1)

    def corrected(cluster: Cluster, started: list[int]) -> None:
        schedule = cluster.map("schedule")
        while True:
            with cluster.election("scheduler") as grant:
                job = schedule.get("last job", 0)
                while not grant.should_stop:
                    job += 1
                    schedule.put("last job", job, guard=grant)
                    started.append(job)
                    time.sleep(1)

    return are_unique(run_workers(sim, corrected if is_corrected else careless))


def repeating_consumer(sim: Simulation, is_corrected: bool) -> bool:
    """Each order must earn its loyalty points only once. They are kept in a database outside the cluster."""

    async def main(cluster: AsyncCluster, credited: list[str]) -> None:
        async def credit_points(event: Any) -> None:
            await asyncio.sleep(0.05)  # the request travels to the database
            if is_corrected and event.stream in credited:  # INSERT ... ON CONFLICT DO NOTHING
                return
            credited.append(event.stream)

        async with cluster.consumer_group("points", {"Placed": credit_points}):
            while True:
                await cluster.stream(f"order-{uuid.uuid4().hex}").append(("Placed", {}))
                await asyncio.sleep(1)

    return are_unique(run_workers(sim, main))


def no_transaction(sim: Simulation, is_corrected: bool) -> bool:
    """Transfers between two accounts must not change their total."""
    is_open = True

    def main(cluster: Cluster, transferred: list[int]) -> None:
        accounts = cluster.map("accounts")

        def move(amount: int) -> None:
            accounts.add("ada", -amount)
            accounts.add("bob", amount)

        transfer = cluster.transactional(move) if is_corrected else move
        while is_open:
            amount = random.randint(1, 100)
            transfer(amount)
            transferred.append(amount)
            time.sleep(0.5)

    run_workers(sim, main)
    is_open = False
    # A transfer that is still in progress must not count as lost money.
    sim.run_until(lambda: all(worker.is_done for worker in sim.applications.values()), seconds=30)
    balances: list[int] = read_afterwards(sim, lambda cluster: list(cluster.map("accounts").values()))
    return sum(balances) == 0


SCENARIOS = (no_lock, no_guard, unsafe_retry, unchecked_leader, repeating_consumer, no_transaction)


def is_right(scenario: Scenario, seed: int, *, is_corrected: bool) -> bool:
    with Simulation(seed, **SETTINGS) as sim:
        return scenario(sim, is_corrected)


def main() -> int:
    logging.disable()
    status = 0
    for is_corrected, seeds in ((False, SEEDS), (True, CORRECTED_SEEDS)):
        print("Corrected:" if is_corrected else "With the mistake:")
        for scenario in SCENARIOS:
            started = time.process_time()
            failed = [seed for seed in range(1, seeds + 1) if not is_right(scenario, seed, is_corrected=is_corrected)]
            seconds = time.process_time() - started
            print(f"  {scenario.__name__}: {len(failed)} of {seeds} fail, {seconds:.0f} s of CPU {failed}", flush=True)
            is_as_expected = not failed if is_corrected else bool(failed)
            if not is_as_expected:
                status = 1
    return status


if __name__ == "__main__":
    sys.exit(main())
