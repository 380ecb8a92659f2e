"""Tests that the class of a `UsageError` tells whether its transaction can still commit."""

from __future__ import annotations

import pickle
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from typing import Any, get_args

import pytest
from sqlalchemy import create_engine, text
from sqlalchemy.orm import Session

from coordlib import TransactionAborted, TransactionRefused, UsageError
from coordlib.api.on_commit.deferral import check_not_deferred, defer
from coordlib.databases import SQLAlchemy
from coordlib.errors import ConfigError, FlavourError, ResourceNotTwoPhase
from coordlib.txn.work import BRANCHES_MAX
from coordlib.types import RefusalReason
from tests.support.engines import Application, save
from tests.support.resources import Store

pytestmark = pytest.mark.parametrize("app", ["psycopg"], indirect=True)

Mistake = Callable[[Application], object]
INSERT = text("INSERT INTO item VALUES ('b')")


def write_through_another_engine(app: Application) -> None:
    engine = create_engine(app.url)
    app.db.stack.callback(engine.dispose)
    with engine.begin() as connection:
        connection.execute(INSERT)


def write_from_a_pool(app: Application) -> None:
    with ThreadPoolExecutor() as pool:
        pool.submit(app.cluster.map("m").put, "other", 1).result()


def read_through_a_second_engine(app: Application) -> None:
    save(app.session(), "a")
    engine = create_engine(app.url)
    app.db.stack.callback(engine.dispose)
    app.db.register(app.cluster, SQLAlchemy("second", engine, is_durable=False))
    with engine.connect() as connection:
        connection.execute(text("SELECT * FROM item"))


def overlap_two_sessions(app: Application) -> None:
    app.session().execute(INSERT)
    app.session().execute(text("SELECT 1"))


def commit_after_a_failed_statement(app: Application) -> None:
    session = app.session()
    session.execute(INSERT)
    with suppress(Exception):
        session.execute(INSERT)
    session.commit()


def raise_the_isolation_level(app: Application) -> None:
    save(app.session(), "a")
    with Session(app.engine.execution_options(isolation_level="SERIALIZABLE")) as session:
        session.execute(INSERT)


def wait_for_a_deferred_task(app: Application) -> None:
    defer("a task", print, ["task-1"])
    check_not_deferred("task-1")


def use_two_phases(app: Application) -> None:
    app.session(twophase=True).execute(INSERT)


def export_too_many_calls(app: Application) -> None:
    for number in range(BRANCHES_MAX + 1):
        app.cluster.export_transaction(f"call {number}")


def send_commit(app: Application) -> None:
    app.session().execute(text("COMMIT"))


def continue_after_a_refusal(app: Application) -> None:
    with suppress(TransactionRefused):
        send_commit(app)
    app.session().execute(INSERT)


def enlist_a_string(app: Application) -> None:
    app.cluster.current_transaction().enlist("orders")  # type: ignore[call-overload]


def in_a_callee(mistake: Mistake) -> Mistake:
    """Return a function that makes `mistake` in a callee that catches the error, and then raises that error."""

    def call(app: Application) -> None:
        caught: list[UsageError] = []

        def handle() -> None:
            with pytest.raises(UsageError) as raised:
                mistake(app)
            caught.append(raised.value)

        app.call(handle)
        raise caught[0]

    return call


REFUSED: dict[RefusalReason, Mistake] = {
    "already-failed": continue_after_a_refusal,
    "cannot-join": in_a_callee(enlist_a_string),
    "configuration": use_two_phases,
    "connection-in-use": overlap_two_sessions,
    "discarded-work": commit_after_a_failed_statement,
    "initiator-only": in_a_callee(lambda app: app.cluster.map("m").put("other", 1)),
    "isolation-level": raise_the_isolation_level,
    "missed-write": read_through_a_second_engine,
    "needs-commit": wait_for_a_deferred_task,
    "too-large": in_a_callee(export_too_many_calls),
    "unregistered": write_through_another_engine,
    "unsupported": send_commit,
    "wrong-context": write_from_a_pool,
}

HARMLESS: dict[str, Mistake] = {
    "a wrong argument": lambda app: app.cluster.counter("visits").add(1.5),  # type: ignore[arg-type]
    "a wrong resource": enlist_a_string,
    "an eventual map": lambda app: app.cluster.map("seen", consistency="eventual").get("a"),
    "a wrong argument in a callee": in_a_callee(lambda app: app.cluster.map("")),
}


@pytest.mark.parametrize("reason", get_args(RefusalReason))
def test_a_refusal_has_its_reason_and_aborts_the_transaction(app: Application, reason: RefusalReason) -> None:
    with pytest.raises(TransactionAborted), app.committing(), pytest.raises(TransactionRefused) as caught:
        REFUSED[reason](app)
    assert (caught.value.reason, caught.value.code) == (reason, "transaction-refused")
    assert (app.db.rows(), list(app.cluster.map("m"))) == ([], [])


@pytest.mark.parametrize("mistake", HARMLESS)
def test_a_transaction_commits_after_any_other_usage_error(app: Application, mistake: str) -> None:
    with app.committing():
        save(app.session(), "a")
        with pytest.raises(UsageError) as caught:
            HARMLESS[mistake](app)
    assert not isinstance(caught.value, TransactionRefused)
    assert app.db.rows() == ["a"]


@pytest.mark.parametrize("kind", [ConfigError, FlavourError, ResourceNotTwoPhase])
def test_a_refusal_in_a_callee_keeps_the_class_and_code_of_its_mistake(
    app: Application, kind: type[UsageError]
) -> None:
    class Broken(Store):
        def begin(self, *arguments: Any) -> Any:
            raise kind("it cannot begin", setting="x")

    store = app.cluster.resource(Broken("broken"))
    with app.committing() as tx, pytest.raises(kind) as harmless:
        tx.enlist(store)
    assert type(harmless.value) is kind

    with pytest.raises(TransactionAborted, match="it cannot begin"), app.committing(), pytest.raises(kind) as caught:
        in_a_callee(lambda app: app.cluster.current_transaction().enlist(store))(app)
    error = pickle.loads(pickle.dumps(caught.value))
    assert isinstance(error, TransactionRefused)
    assert (error.code, error.details["setting"]) == (kind.code, "x")
    assert error.reason == ("configuration" if kind is ConfigError else "cannot-join")


def test_a_commit_that_is_turned_down_raises_a_refusal(app: Application) -> None:
    with pytest.raises(TransactionRefused) as caught, app.cluster.transaction(read_only=True):
        save(app.session(), "a")
    assert (caught.value.reason, app.db.rows()) == ("configuration", [])


def test_a_commit_that_is_too_large_raises_a_refusal(app: Application) -> None:
    with pytest.raises(TransactionRefused) as caught, app.committing():
        for key in "abcdef":
            app.cluster.map("m")[key] = bytes(1_000_000)
    assert (caught.value.reason, "limit" in caught.value.details) == ("too-large", True)


def test_a_write_after_the_commit_is_not_a_refusal(app: Application) -> None:
    with app.committing() as tx:
        late = tx.map("m")
    with pytest.raises(UsageError) as caught:
        late.put("late", 1)
    assert not isinstance(caught.value, TransactionRefused)
