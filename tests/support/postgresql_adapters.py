"""Running the same transaction through each of the PostgreSQL adapters."""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from contextlib import closing
from pathlib import Path
from typing import Any
from uuid import uuid4

from django.db import connections
from sqlalchemy import create_engine, text
from sqlalchemy.ext.asyncio import create_async_engine

import coordlib
from coordlib.databases import AsyncSQLAlchemy, Django, SQLAlchemy
from tests.support.databases import Postgres, sql

ADAPTERS = ["psycopg", "async psycopg", "sqlalchemy+psycopg", "sqlalchemy+psycopg2", "sqlalchemy+asyncpg", "django"]

_ASYNCPG_BEHIND_POOLER = {
    "statement_cache_size": 0,
    "prepared_statement_cache_size": 0,
    "prepared_statement_name_func": lambda: f"s{uuid4().hex}",
}


def transactions_through(
    adapter: str, host: Path, postgres: Postgres, cluster: coordlib.Cluster, register: Callable[..., Django]
) -> Callable[..., None]:
    """Return a function that runs one statement in a transaction. With `is_two_phase`, that also writes to a map."""
    driver = adapter.partition("+")[2]
    url = f"postgresql+{driver}://coordlib@/postgres?host={host}"

    async def arun(resource: Any, statement: object, is_two_phase: bool) -> None:
        with closing(resource):
            async with coordlib.AsyncCluster.local() as async_cluster:
                async_cluster.resource(resource)
                async with async_cluster.transaction() as tx:
                    await (await tx.enlist(resource)).execute(statement)
                    if is_two_phase:
                        await async_cluster.map("m").put("k", 1)

    async def atransact(statement: str, is_two_phase: bool) -> None:
        if not driver:
            await arun(postgres.make(host=str(host)), statement, is_two_phase)
            return
        engine = create_async_engine(url, connect_args=_ASYNCPG_BEHIND_POOLER)
        try:
            await arun(AsyncSQLAlchemy("orders", engine, is_durable=False), text(statement), is_two_phase)
        finally:
            await engine.dispose()

    if "async" in adapter:
        return lambda statement, *, is_two_phase: asyncio.run(atransact(statement, is_two_phase))

    resource: Any
    if adapter == "django":
        register(HOST=str(host))
    elif driver:
        engine = create_engine(url)
        postgres.stack.callback(engine.dispose)
        resource = postgres.register(cluster, SQLAlchemy("orders", engine, is_durable=False))
    else:
        resource = postgres.register(cluster, postgres.make(host=str(host)))

    def transact(statement: str, *, is_two_phase: bool) -> None:
        with cluster.transaction() as tx:
            if adapter == "django":
                sql(connections["default"], statement)
            else:
                tx.enlist(resource).execute(text(statement) if driver else statement)
            if is_two_phase:
                cluster.map("m")["k"] = 1

    return transact
