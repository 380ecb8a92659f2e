"""Outside coordlib's transactions, `cluster.on_commit` waits for the commit of Django or SQLAlchemy."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Iterator
from contextlib import suppress
from functools import partial
from typing import Any

import httpx
import pytest
from django.db import transaction
from fastapi import Depends, FastAPI
from sqlalchemy import select, text
from sqlalchemy.ext.asyncio import AsyncSession, create_async_engine
from sqlalchemy.orm import Session

import coordlib
from coordlib.databases import AsyncSQLAlchemy
from tests.support.databases import Postgres
from tests.support.engines import Application, Order, save
from tests.support.web_shop import LONG, Undo

INSERT = text("INSERT INTO item VALUES ('a')")

on_postgresql = pytest.mark.parametrize("database", ["postgresql"], indirect=True)


# --- Django -----------------------------------------------------------------------------------------------


@on_postgresql
@pytest.mark.parametrize("failing", ["", "savepoint", "default", "other"])
def test_a_hook_needs_every_atomic_block_to_commit(cluster: coordlib.Cluster, register: Any, failing: str) -> None:
    def fail_if(name: str) -> None:
        if name == failing:
            raise Undo

    register()
    register("other")
    seen: list[str] = []
    with suppress(Undo), transaction.atomic("other"):
        with suppress(Undo), transaction.atomic():
            with suppress(Undo), transaction.atomic():
                cluster.on_commit(partial(seen.append, "hook"))
                fail_if("savepoint")
            fail_if("default")
        assert seen == []
        fail_if("other")
    assert seen == ([] if failing else ["hook"])


@on_postgresql
def test_a_hook_does_not_wait_for_a_block_that_will_not_run_it(cluster: coordlib.Cluster, register: Any) -> None:
    register()
    seen: list[str] = []
    with cluster.transaction(), transaction.atomic(), coordlib.independent():
        cluster.on_commit(partial(seen.append, "independent"))
        assert seen == ["independent"]
    transaction.set_autocommit(False)
    with transaction.atomic():
        cluster.on_commit(partial(seen.append, "manual"))
    transaction.rollback()
    transaction.set_autocommit(True)
    assert seen == ["independent", "manual"]


# --- SQLAlchemy -------------------------------------------------------------------------------------------


class Shop(Application):
    """An application whose hooks record the rows that are visible when they run."""

    def __init__(self, cluster: coordlib.Cluster, postgres: Postgres) -> None:
        super().__init__(cluster, postgres, "psycopg")
        self.seen: list[list[str]] = []

    def add_hook(self) -> None:
        self.cluster.on_commit(lambda: self.seen.append(self.db.rows()))


@pytest.fixture
def shop(cluster: coordlib.Cluster, postgres: Postgres) -> Shop:
    return Shop(cluster, postgres)


WRITES: dict[str, Callable[[Session], object]] = {
    "unflushed": lambda session: session.add(Order(name="a")),
    "statement": lambda session: session.execute(INSERT),
}


@pytest.mark.parametrize("write", WRITES)
@pytest.mark.parametrize("end", ["commit", "rollback", "close"])
def test_a_hook_follows_a_session_that_has_written(shop: Shop, write: str, end: str) -> None:
    session = shop.session()
    WRITES[write](session)
    shop.add_hook()
    assert shop.seen == []
    getattr(session, end)()
    save(session, "later")
    assert shop.seen == ([["a"]] if end == "commit" else [])


def test_only_the_hooks_of_a_rolled_back_savepoint_are_dropped(shop: Shop) -> None:
    session = shop.session()
    with session.begin_nested():
        session.execute(INSERT)
        shop.add_hook()
    with suppress(Undo), session.begin_nested():
        shop.add_hook()
        raise Undo
    assert shop.seen == []
    session.commit()
    assert shop.seen == [["a"]]


def test_a_hook_does_not_wait_for_a_session_whose_only_write_was_undone_by_a_savepoint(shop: Shop) -> None:
    """After a get-or-create that has found its row, the session has no reason to commit."""
    session = shop.session()
    with suppress(Undo), session.begin_nested():
        session.execute(INSERT)
        raise Undo
    shop.add_hook()
    assert shop.seen == [[]]


def test_a_hook_can_load_an_object_even_after_another_hook_has_raised(shop: Shop) -> None:
    session = shop.session()
    with pytest.raises(ZeroDivisionError), session.begin():
        session.add(order := Order(name="a"))
        shop.cluster.on_commit(lambda: 1 / 0)
        shop.cluster.on_commit(lambda: shop.seen.append([order.name]))
    assert (shop.seen, shop.db.rows()) == ([["a"]], ["a"])


def test_a_hook_does_not_wait_for_a_session_that_has_committed_and_then_read(shop: Shop) -> None:
    assert save(shop.session(), "a").name == "a"
    shop.add_hook()
    assert shop.seen == [["a"]]


def test_a_hook_does_not_wait_in_autocommit_mode(shop: Shop) -> None:
    with Session(shop.engine.execution_options(isolation_level="AUTOCOMMIT")) as session:
        session.execute(INSERT)
        shop.add_hook()
    assert shop.seen == [["a"]]


def test_a_hook_does_not_wait_for_the_connection_that_a_test_rolls_back(shop: Shop) -> None:
    with shop.engine.connect() as connection, connection.begin(), Session(connection) as session:
        assert save(session, "a").name == "a"
        shop.add_hook()
        assert shop.seen == [[]]


def test_an_independent_hook_does_not_wait_for_the_sessions_of_the_hidden_transaction(shop: Shop) -> None:
    with shop.committing(), Session(shop.engine) as session:
        session.add(Order(name="a"))
        with coordlib.independent():
            shop.add_hook()
        assert shop.seen == [[]]
        session.commit()


def test_a_hook_follows_the_session_of_a_dependency_that_runs_on_other_threads(shop: Shop) -> None:
    save(shop.session(), "a")
    web = FastAPI()
    cluster = coordlib.AsyncCluster.local()
    has_run = asyncio.Event()

    def load_order() -> Iterator[Order]:
        with Session(shop.engine) as session, session.begin():
            yield session.scalars(select(Order)).one()

    async def announce() -> None:
        shop.seen.append(shop.db.rows())
        has_run.set()

    async def rename(order: Order = Depends(load_order)) -> None:  # noqa: B008
        order.name = "b"
        cluster.on_commit(announce)

    async def main() -> None:
        await httpx.AsyncClient(transport=httpx.ASGITransport(web)).post("http://shop/")
        await asyncio.wait_for(has_run.wait(), LONG)

    web.post("/")(rename)
    asyncio.run(main())
    assert shop.seen == [["b"]]


def test_concurrent_tasks_wait_only_for_their_own_asynchronous_sessions(shop: Shop) -> None:
    engine = create_async_engine(shop.url)
    cluster = coordlib.AsyncCluster.local()
    barrier = asyncio.Barrier(2)

    async def place(name: str) -> None:
        async with AsyncSession(engine) as session:
            session.add(Order(name=name))
            await session.flush()
            await barrier.wait()
            cluster.on_commit(lambda: shop.seen.append(shop.db.rows()))
            await barrier.wait()
            if name == "committed":
                await session.commit()

    async def main() -> None:
        async with cluster:
            shop.db.stack.callback(cluster.resource(AsyncSQLAlchemy("stock", engine, is_durable=False)).close)
            await asyncio.gather(place("committed"), place("closed"))
        await engine.dispose()

    asyncio.run(main())
    assert shop.seen == [["committed"]]
