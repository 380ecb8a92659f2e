"""Tests of how the `PostgreSQL` and `MariaDB` resources limit the number of connections that they open."""

from __future__ import annotations

import asyncio
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from typing import Any

import pytest

import coordlib
from coordlib.databases import pools
from coordlib.databases.connection_limit import ConnectionLimit
from coordlib.errors import WaitTimeout
from coordlib.txn.branches import Finish
from tests.support.databases import INSERT, AnyDatabase, Clock, Postgres, branch_arguments, retry_while_busy, sql


def test_a_burst_of_threads_shares_the_connections(db: AnyDatabase) -> None:
    resource = db.open(connections_max=2)

    def write(number: int) -> int:
        branch = db.written(str(number), resource)
        session = db.session_of(branch.connection)
        branch.commit_one_phase()
        return session

    with ThreadPoolExecutor(20) as pool:
        assert len(set(pool.map(write, range(40)))) <= 2
    assert len(db.rows()) == 40


def test_waiting_tasks_block_neither_the_event_loop_nor_its_threads(db: AnyDatabase) -> None:
    holders: list[object] = []

    async def main(resource: Any) -> list[int]:
        async with coordlib.AsyncCluster.local() as cluster:
            cluster.resource(resource)

            async def count_holders() -> int:
                async with cluster.transaction() as tx:
                    holders.append(await tx.enlist(resource))
                    count = await asyncio.to_thread(len, holders)
                    holders.pop()
                return count

            return await asyncio.gather(*(count_holders() for _ in range(50)))

    with closing(db.make(connections_max=2)) as resource:
        assert max(asyncio.run(main(resource))) <= 2


def test_a_full_pool_times_out_transactions_but_does_not_delay_recovery(db: AnyDatabase) -> None:
    resource = db.open(connections_max=1)
    branch = db.written("a", resource)
    branch.prepare()
    branch.connection.close()
    with pytest.raises(WaitTimeout, match="connections_max"):
        resource.begin(*branch_arguments(resource, seconds=0.01))
    (found,) = resource.prepared()
    assert retry_while_busy(lambda: resource.finish(found, True)) is Finish.DONE
    branch.commit()
    db.begin(resource).rollback()


def test_recovery_has_its_own_connection_limit(db: AnyDatabase, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(pools, "_FINISHING_MAX", 2)
    opened: list[object] = []
    resource = db.open(configure=opened.append)
    with ThreadPoolExecutor(20) as pool:
        assert not any(pool.map(lambda _: resource.prepared(), range(40)))
    assert len(opened) <= 2


def test_a_failure_to_connect_frees_the_permit(db: AnyDatabase) -> None:
    resource = db.open(connections_max=1, configure=lambda _: 1 / 0)
    for _ in range(2):
        with pytest.raises(ZeroDivisionError):
            db.begin(resource)


@pytest.mark.parametrize("is_granted", [False, True])
def test_a_cancelled_task_passes_its_permit_to_the_next_waiter(is_granted: bool) -> None:
    async def main() -> None:
        limit = ConnectionLimit(1, "full")
        release = await limit.aacquire(60)
        cancelled, later = (asyncio.create_task(limit.aacquire(seconds)) for seconds in (60, 30))
        await asyncio.sleep(0)  # let both tasks join the queue
        if is_granted:
            release()
        cancelled.cancel()
        await asyncio.wait([cancelled])
        release()
        (await later)()

    asyncio.run(main())


def test_the_permit_of_a_branch_that_never_ends_expires(clock: Clock) -> None:
    limit = ConnectionLimit(1, "full")
    limit.acquire(30)
    clock.now += 100
    limit.acquire(30)()


def test_a_statement_on_an_idle_connection_does_not_join_the_next_transaction(postgres: Postgres) -> None:
    async def main() -> None:
        first = await postgres.abegin()
        await first.arollback()
        await first.connection.execute(INSERT, ["late"])
        await (await postgres.abegin()).acommit_one_phase()

    asyncio.run(main())
    branch = postgres.begin()
    branch.rollback()
    sql(branch.connection, INSERT, "late")
    postgres.begin().commit_one_phase()
    assert postgres.rows() == []
