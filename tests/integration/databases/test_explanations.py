"""Check what a transaction says about the errors of real databases."""

from __future__ import annotations

from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from threading import Barrier
from traceback import format_exception_only

import pytest
from sqlalchemy import text
from sqlalchemy.exc import DBAPIError

import coordlib
from tests.support.databases import INSERT, sql
from tests.support.engines import Application, save
from tests.support.programs import until

SECRET = "4242-4242"


def aborts_in(caplog: pytest.LogCaptureFixture) -> list[str]:
    return [record.message for record in caplog.records if vars(record).get("event") == "transaction.aborted"]


def test_a_deadlock_is_logged_with_the_database_and_the_id(app: Application, caplog: pytest.LogCaptureFixture) -> None:
    for name in "ab":
        sql(app.db.observer, INSERT, name)
    both_have_a_row = Barrier(2)

    @app.cluster.transactional
    def lock_rows(first: str, second: str) -> None:
        session = app.session()
        session.execute(text("DELETE FROM item WHERE name = :name"), {"name": first})
        both_have_a_row.wait(60)
        session.execute(text("DELETE FROM item WHERE name = :name"), {"name": second})
        session.commit()

    with ThreadPoolExecutor() as pool:
        calls = [pool.submit(lock_rows, "a", "b"), pool.submit(lock_rows, "b", "a")]
    (error,) = filter(None, (call.exception() for call in calls))
    assert isinstance(error, DBAPIError)
    (message,) = aborts_in(caplog)
    assert message.startswith("resource 'orders' had a conflict: ")
    assert "deadlock" in message.lower()
    assert message.rpartition(". ")[2] in "".join(format_exception_only(error))


def test_a_database_is_not_blamed_if_the_time_ran_out_before_its_first_use(
    app: Application, caplog: pytest.LogCaptureFixture
) -> None:
    with pytest.raises((DBAPIError, coordlib.TransactionAborted)), app.cluster.transaction(timeout=0.01) as tx:
        until(lambda: not tx.remaining())
        save(app.session(), "late")
    (message,) = aborts_in(caplog)
    assert message.startswith("the time ran out before the application had reached resource 'orders'")


def test_a_callee_that_times_out_on_a_lock_after_using_its_database_names_the_lock(
    app: Application, caplog: pytest.LogCaptureFixture
) -> None:
    def handler() -> None:
        save(app.session(), "a")
        with suppress(coordlib.TransactionAborted):
            app.cluster.lock("report").acquire()

    with ThreadPoolExecutor() as pool:
        assert pool.submit(app.cluster.lock("report").acquire).result()
        with pytest.raises(coordlib.TransactionAborted) as caught, app.cluster.transaction(timeout=2):
            app.call(handler)
    assert caught.value.reason == "deadline"
    (message,) = (each.message for each in caplog.records if vars(each).get("event") == "transaction.late-call")
    assert "lock 'report' was not granted" in message


def test_a_service_does_not_pass_on_the_parameters_of_a_statement(
    app: Application, caplog: pytest.LogCaptureFixture
) -> None:
    sql(app.db.observer, INSERT, SECRET)

    @app.cluster.participant("cards")
    class Cards:
        def add(self) -> None:
            save(app.session(), SECRET)

    app.cluster.host_services()
    with (
        pytest.raises(coordlib.TransactionAborted, match=r"cards\.add raised IntegrityError") as caught,
        app.committing(),
    ):
        app.cluster.service("cards").add()
    (message,) = aborts_in(caplog)
    assert SECRET not in message + str(caught.value)


def test_a_failed_statement_that_prevents_the_commit_is_quoted_without_its_values(
    app: Application, caplog: pytest.LogCaptureFixture
) -> None:
    plain = app.db.register(app.cluster, app.db.make("plain"))
    sql(app.db.observer, INSERT, SECRET)
    with (
        pytest.raises(coordlib.TransactionAborted, match="resource 'plain'") as caught,
        app.committing() as tx,
        suppress(Exception),
    ):
        sql(tx.enlist(plain), INSERT, SECRET)
    (message,) = aborts_in(caplog)
    assert SECRET not in message + str(caught.value)
