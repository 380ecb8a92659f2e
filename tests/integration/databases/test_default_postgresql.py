"""Tests with a PostgreSQL server on which prepared transactions are disabled, as they are by default."""

from __future__ import annotations

import asyncio
from collections.abc import Iterator
from contextlib import closing

import flask
import pytest
from sqlalchemy.ext.asyncio import create_async_engine

import coordlib
from coordlib.databases import AsyncSQLAlchemy
from coordlib.testing.databases import PostgreSQLServer
from tests.support.database_servers import running
from tests.support.databases import Postgres
from tests.support.engines import Application, Order, save
from tests.support.resources import Store

SETTING = "max_prepared_transactions = 0"


@pytest.fixture(scope="module")
def postgresql_server() -> Iterator[PostgreSQLServer]:
    with running(lambda: PostgreSQLServer(fsync="off", max_prepared_transactions=0)) as server:
        yield server


@pytest.fixture(params=["psycopg", "psycopg2"])
def app(request: pytest.FixtureRequest, cluster: coordlib.Cluster, postgres: Postgres) -> Application:
    return Application(cluster, postgres, request.param)


def test_one_database_commits_with_locks_inside_and_around_the_transaction(app: Application) -> None:
    with app.cluster.lock("outer"), app.cluster.transaction(), app.cluster.lock("inner"):
        save(app.session(), "a")
    assert app.db.rows() == ["a"]
    assert app.resource.prepared() == []  # recovery can search the database


def test_a_database_that_is_only_read_can_take_part_in_any_transaction(app: Application) -> None:
    with app.committing():
        app.session().get(Order, "a")
    assert "k" in app.cluster.map("m")


def test_a_two_phase_commit_names_the_setting_and_commits_nothing(app: Application) -> None:
    store = app.cluster.resource(Store("other"))
    with pytest.raises(coordlib.ConfigError, match=SETTING), app.committing() as tx:
        tx.enlist(store).append(save(app.session(), "a").name)
    assert (app.db.rows(), store.rows, store.held, list(app.cluster.map("m"))) == ([], [], {}, [])


def test_a_callee_reports_the_setting_to_its_caller(app: Application) -> None:
    with pytest.raises(coordlib.TransactionAborted, match=SETTING), app.committing():
        app.call(lambda: save(app.session(), "a"))
    assert (app.db.rows(), list(app.cluster.map("m"))) == ([], [])


def test_a_write_in_a_read_only_transaction_is_not_blamed_on_the_setting(app: Application) -> None:
    with (
        pytest.raises(coordlib.UsageError, match="read_only=True"),
        app.cluster.transaction(read_only=True),
    ):
        save(app.session(), "a")
    with app.cluster.transaction(read_only=True):
        assert app.session().get(Order, "a") is None


def test_a_view_that_raised_is_not_blamed_on_the_setting(app: Application) -> None:
    site = flask.Flask("shop")

    @site.get("/")
    def view() -> str:
        save(app.session(), "a")
        raise KeyError("bug")

    with (
        pytest.raises(coordlib.TransactionAborted, match="a view raised KeyError"),
        app.cluster.transaction(),
    ):
        site.test_client().get("/")
    assert app.db.rows() == []


@pytest.mark.parametrize("driver", ["psycopg", "asyncpg"])
def test_an_asynchronous_driver_needs_the_setting_only_for_two_phases(postgres: Postgres, driver: str) -> None:
    async def main() -> None:
        engine = create_async_engine(postgres.url.replace("psycopg", driver))
        with closing(AsyncSQLAlchemy("orders", engine, is_durable=False)) as orders:
            async with coordlib.AsyncCluster.local() as cluster:
                cluster.resource(orders)
                async with cluster.transaction() as tx, cluster.lock("inner"):
                    (await tx.enlist(orders)).add(Order(name="a"))
                with pytest.raises(coordlib.ConfigError, match=SETTING):
                    async with cluster.transaction() as tx:
                        (await tx.enlist(orders)).add(Order(name="b"))
                        await cluster.map("m").put("k", 1)
        await engine.dispose()

    asyncio.run(main())
    assert postgres.rows() == ["a"]
