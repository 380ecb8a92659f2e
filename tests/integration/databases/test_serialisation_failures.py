"""Tests that a serialisation failure at the commit is a `TransactionConflict`, whichever participant has it."""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from typing import Any

import pytest
from django.db import connections
from sqlalchemy import NullPool, create_engine, text
from sqlalchemy.ext.asyncio import create_async_engine

import coordlib
from coordlib.databases import AsyncSQLAlchemy, SQLAlchemy
from coordlib.errors import TransactionConflict
from tests.support.databases import Postgres, sql
from tests.support.services import call

pytestmark = pytest.mark.usefixtures("long_commit_timeouts")

SERIALIZABLE = "SET TRANSACTION ISOLATION LEVEL SERIALIZABLE"
OPTIONS: dict[str, Any] = {"isolation_level": "SERIALIZABLE", "poolclass": NullPool}
WRITE = "INSERT INTO item SELECT 'ours' || count(*) FROM item"
PHASES = pytest.mark.parametrize("phases", [1, 2])


def overtake(postgres: Postgres) -> None:
    """Commit a transaction that cannot be serialised with one that has run `WRITE`."""
    with postgres.connect() as rival:
        rival.execute(SERIALIZABLE)
        rival.execute("INSERT INTO item SELECT 'rival' || count(*) FROM item")


def check_conflict(cluster: coordlib.Cluster, postgres: Postgres, phases: int, work: Callable[[Any], object]) -> None:
    with (
        pytest.raises(TransactionConflict, match="could not serialize") as caught,
        cluster.transaction() as tx,
    ):
        if phases == 2:
            cluster.map("sales")["count"] = 1
        work(tx)
    assert (caught.value.reason, postgres.rows()) == ("vote-no", ["rival0"])


@PHASES
@pytest.mark.parametrize("place", ["initiator", "service", "callee"])
def test_a_failed_commit_is_a_conflict_in_any_process(
    cluster: coordlib.Cluster, postgres: Postgres, phases: int, place: str
) -> None:
    resource = postgres.register(cluster, postgres.make())

    @cluster.participant("seats")
    class Seats:
        def book(self) -> None:
            with cluster.transaction() as tx:
                tx.enlist(resource).execute(SERIALIZABLE)
                tx.enlist(resource).execute(WRITE)
            overtake(postgres)

    def work(tx: object) -> None:
        if place == "initiator":
            Seats().book()
        elif place == "service":
            cluster.service("seats").book()
        else:
            with pytest.raises(TransactionConflict):
                call(cluster, lambda tx: Seats().book())

    cluster.host_services()
    check_conflict(cluster, postgres, phases, work)


@PHASES
@pytest.mark.parametrize("database", ["postgresql"], indirect=True)
def test_a_failed_commit_is_a_conflict_with_django(
    cluster: coordlib.Cluster, postgres: Postgres, register: Callable[..., object], phases: int
) -> None:
    register(OPTIONS={"options": "-c default_transaction_isolation=serializable"})

    def work(tx: object) -> None:
        sql(connections["default"], WRITE)
        overtake(postgres)

    check_conflict(cluster, postgres, phases, work)


@PHASES
@pytest.mark.parametrize("driver", ["psycopg", "psycopg2"])
def test_a_failed_commit_with_sqlalchemy_is_a_conflict_that_is_not_retried_by_default(
    cluster: coordlib.Cluster, postgres: Postgres, phases: int, driver: str
) -> None:
    engine = create_engine(postgres.url.replace("psycopg", driver, 1), **OPTIONS)
    postgres.register(cluster, SQLAlchemy("orders", engine, is_durable=False))

    def work(tx: object) -> None:
        with engine.begin() as connection:
            connection.execute(text(WRITE))
        overtake(postgres)

    check_conflict(cluster, postgres, phases, work)
    with pytest.raises(TransactionConflict):
        cluster.transactional(work)(None)
    assert postgres.rows() == ["rival0", "rival1"]


@PHASES
@pytest.mark.parametrize("driver", ["psycopg", "asyncpg"])
def test_a_failed_commit_is_a_conflict_with_an_async_engine(postgres: Postgres, phases: int, driver: str) -> None:
    async def main() -> None:
        engine = create_async_engine(postgres.url.replace("psycopg", driver, 1), **OPTIONS)
        async with coordlib.AsyncCluster.local() as cluster:
            resource = cluster.resource(AsyncSQLAlchemy("orders", engine, is_durable=False))
            postgres.stack.callback(resource.close)
            async with cluster.transaction():
                if phases == 2:
                    await cluster.map("sales").put("count", 1)
                async with engine.begin() as connection:
                    await connection.execute(text(WRITE))
                overtake(postgres)

    with pytest.raises(TransactionConflict, match="could not serialize"):
        asyncio.run(main())
    assert postgres.rows() == ["rival0"]
