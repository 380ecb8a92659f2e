"""Check that a request that fails after it has only locked rows through SQLAlchemy does not abort the transaction."""

from __future__ import annotations

from collections.abc import Callable
from contextlib import nullcontext
from typing import Any

import flask
import httpx
import pytest
from sqlalchemy import text
from sqlalchemy.orm import Session

from coordlib.contrib.httpx import Transport
from coordlib.contrib.web import WSGIMiddleware
from coordlib.errors import TransactionAborted
from tests.support.databases import INSERT, sql
from tests.support.engines import Application, Order, save
from tests.support.web_shop import ORIGIN

pytestmark = pytest.mark.usefixtures("long_commit_timeouts")

on_postgresql = pytest.mark.parametrize("app", ["psycopg", "psycopg2"], indirect=True)


def site_of(app: Application, work: Callable[[Session], object], status: int = 404) -> flask.Flask:
    """Return an application whose view locks a row, runs `work` and responds with `status`."""
    site = flask.Flask("shop")

    @site.post("/")
    def view() -> str:
        session = app.session()
        if app.engine.name == "postgresql":
            session.execute(
                text("SELECT current_setting('transaction_isolation'), set_config('lock_timeout', '60s', true)")
            )
        session.get(Order, "a", with_for_update={"key_share": True})
        work(session)
        return "" if status == 200 else flask.abort(status)

    return site


def call(app: Application, work: Callable[[Session], object], status: int = 404) -> None:
    callee = WSGIMiddleware(site_of(app, work, status), app.cluster, paths=["/"])
    with httpx.Client(transport=Transport(ORIGIN, transport=httpx.WSGITransport(callee))) as client:
        assert client.post(ORIGIN).status_code == status


def free_rows(app: Application) -> list[Any]:
    return [name for (name,) in sql(app.db.observer, "SELECT name FROM item ORDER BY name FOR UPDATE SKIP LOCKED")]


@pytest.fixture(autouse=True)
def row(app: Application) -> None:
    sql(app.db.observer, INSERT, "a")


def test_the_lock_is_released_and_the_service_can_be_called_again(app: Application) -> None:
    with app.committing():
        for end in (Session.close, Session.rollback, Session.commit, lambda session: None):
            call(app, end)
            assert free_rows(app) == ["a"]
        call(app, lambda session: save(session, "b"), 200)
    assert free_rows(app) == ["a", "b"]


@pytest.mark.parametrize("end", [Session.close, Session.commit])
def test_a_write_counts_even_if_it_was_rolled_back(app: Application, end: Callable[[Session], None]) -> None:
    def work(session: Session) -> None:
        session.add(Order(name="b"))
        session.flush()
        end(session)

    with pytest.raises(TransactionAborted), app.committing():
        call(app, work)
    assert free_rows(app) == ["a"]


def test_a_write_through_the_drivers_connection_counts(app: Application) -> None:
    def work(session: Session) -> None:
        sql(session.connection().connection.driver_connection, INSERT, "b")
        session.close()

    with pytest.raises(TransactionAborted), app.committing():
        call(app, work)


def test_the_write_of_a_stored_function_counts(app: Application) -> None:
    def work(session: Session) -> None:
        session.execute(text("SELECT add_item()"))
        session.close()

    body = "BEGIN INSERT INTO item VALUES ('b'); RETURN 1; END"
    definition = f"LANGUAGE plpgsql AS $$ {body} $$" if app.engine.name == "postgresql" else f"DETERMINISTIC {body}"
    sql(app.db.observer, f"CREATE FUNCTION add_item() RETURNS int {definition}")
    try:
        with pytest.raises(TransactionAborted), app.committing():
            call(app, work)
    finally:
        sql(app.db.observer, "DROP FUNCTION add_item")


@on_postgresql
def test_a_serializable_request_still_votes_no_because_its_reads_are_not_validated(app: Application) -> None:
    app.register(isolation_level="SERIALIZABLE")
    with pytest.raises(TransactionAborted), app.committing():
        call(app, Session.close)


@pytest.mark.parametrize("has_written", [False, True])
def test_the_same_applies_to_a_transaction_in_the_applications_own_middleware(
    app: Application, has_written: bool
) -> None:
    site = site_of(app, lambda session: save(session, "b") if has_written else session.close())
    with pytest.raises(TransactionAborted) if has_written else nullcontext(), app.cluster.transaction():
        assert site.test_client().post("/").status_code == 404
    assert free_rows(app) == ["a"]
