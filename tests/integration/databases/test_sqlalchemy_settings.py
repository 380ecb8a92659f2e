"""
Tests of SQLAlchemy sessions that share a PostgreSQL connection.

They cover search paths, roles, isolation levels and advisory locks.
"""

from __future__ import annotations

from collections.abc import Iterator
from typing import Any

import pytest
from sqlalchemy import NullPool, event, func, select, text
from sqlalchemy.exc import OperationalError, ProgrammingError

from coordlib.errors import HeuristicOutcome, ServiceError, TransactionAborted, UsageError
from tests.support.databases import sql
from tests.support.engines import Application, Order, save

pytestmark = pytest.mark.parametrize("app", ["psycopg", "psycopg2"], indirect=True)

LOCAL = text("SET LOCAL search_path = tenant")


@pytest.fixture(autouse=True)
def tenant(app: Application) -> Iterator[None]:
    sql(
        app.db.observer,
        "CREATE SCHEMA tenant; CREATE TABLE tenant.item (LIKE item); CREATE FUNCTION tenant.choose() RETURNS text "
        "LANGUAGE sql AS $$SELECT set_config('search_path', 'tenant', true)$$; "
        "CREATE FUNCTION tenant.choose_variable(boolean) RETURNS text RETURN set_config('app.tenant', 'ada', $1); "
        "CREATE FUNCTION public.choose_variable(boolean) RETURNS text RETURN set_config('app.tenant', 'ada', false)",
    )
    yield
    app.db.stack.close()
    sql(app.db.observer, "DROP SCHEMA tenant CASCADE; DROP FUNCTION choose_variable")


def rows(app: Application) -> tuple[list[str], list[str]]:
    """Return the rows in the tenant's schema, and those in the public schema."""
    return [name for (name,) in sql(app.db.observer, "SELECT name FROM tenant.item ORDER BY 1")], app.db.rows()


@pytest.mark.parametrize(
    "choose", [LOCAL, text("set local schema 'tenant'"), select(func.set_config("search_path", "tenant", True))]
)
def test_a_local_setting_ends_at_the_provisional_commit(app: Application, choose: Any) -> None:
    with app.committing(), app.session() as session:
        session.execute(choose)
        save(session, "a")
        session.execute(text("SELECT 1"))
        session.rollback()
        save(session, "b")
    assert rows(app) == (["a"], ["b"])


def test_the_local_settings_of_an_enlisted_session_last_across_the_calls_of_a_service(app: Application) -> None:
    @app.cluster.participant("orders")
    class Orders:
        def choose_tenant(self) -> None:
            app.cluster.current_transaction().enlist(app.resource).execute(LOCAL)

        def add(self, name: str, commits: bool = False) -> None:
            session = app.cluster.current_transaction().enlist(app.resource)
            session.add(Order(name=name))
            if commits:
                session.commit()

        def add_in_another_session(self) -> None:
            with app.session() as session:
                save(session, "other")

    app.cluster.host_services()
    orders = app.cluster.service("orders")
    with pytest.raises(ServiceError, match="local settings"), app.committing():
        orders.choose_tenant()
        orders.add_in_another_session()
    with app.committing():
        orders.choose_tenant()
        orders.add("a")
        orders.add("b", commits=True)  # an explicit commit ends the setting, as usual
        orders.add("c")
    assert rows(app) == (["a", "b"], ["c"])


def test_closing_an_enlisted_session_after_a_stored_function_aborts_the_transaction(app: Application) -> None:
    with pytest.raises(TransactionAborted, match="was closed"), app.committing() as tx:
        session = tx.enlist(app.resource)
        session.execute(text("SELECT tenant.choose()"))
        session.close()


def test_a_local_role_and_variable_end_at_the_provisional_commit(app: Application) -> None:
    with app.committing(), app.session() as session:
        session.execute(text("SET LOCAL app.tenant = 'ada'; SET LOCAL ROLE pg_monitor"))
        session.commit()
        assert tuple(session.execute(text("SELECT current_user, current_setting('app.tenant')")).one()) == (
            "coordlib",
            "",
        )


@pytest.mark.parametrize(
    "choose",
    [
        "DO $$BEGIN SET search_path = tenant; END$$",
        "SELECT set_config('app.' || 'tenant', 'ada', true)",
        "SELECT tenant.choose_variable(true)",
    ],
)
def test_no_statement_may_follow_the_commit_of_an_unknown_setting(app: Application, choose: str) -> None:
    with app.refusing("cannot tell"), app.session() as session:
        session.execute(text(choose))
        save(session, "a")
        save(session, "b")


@pytest.mark.parametrize("choose", ["SELECT tenant.choose()", "DO $$BEGIN SET LOCAL search_path = tenant; END$$"])
def test_a_local_setting_of_stored_code_ends_at_the_provisional_commit(app: Application, choose: str) -> None:
    with app.committing(), app.session() as session:
        session.execute(text(choose))
        save(session, "a")
        save(session, "b")
    assert rows(app) == (["a"], ["b"])


def test_a_function_is_not_refused_because_of_a_namesake_or_a_session_setting(app: Application) -> None:
    with app.committing(), app.session() as session:
        session.execute(text("SELECT public.choose_variable(false)"))
        save(session, "a")
        assert session.scalar(text("SHOW app.tenant")) == "ada"


def test_a_setting_that_a_listener_adds_ends_at_the_provisional_commit(app: Application) -> None:
    @event.listens_for(app.engine, "before_cursor_execute", retval=True)
    def choose(_: object, cursor: Any, statement: str, parameters: Any, *__: object) -> tuple[str, Any]:
        if "'b'" in statement:
            cursor.execute(LOCAL.text)
        return f"{LOCAL.text}; {statement}" if "'a'" in statement else statement, parameters

    with app.committing(), app.session() as session:
        for name in "axby":
            session.execute(text(f"INSERT INTO item VALUES ('{name}')"))
            session.commit()
    assert rows(app) == (["a", "b"], ["x", "y"])


def test_callproc_reveals_its_settings(app: Application) -> None:
    app.url = str(app.engine.url.set(drivername="postgresql+psycopg2"))  # psycopg 3 has no callproc()
    app.register()
    with app.committing(), app.session() as session:
        session.connection().connection.cursor().callproc("set_config", ["search_path", "tenant", True])
        session.commit()
        assert session.scalar(text("SELECT current_schema")) == "public"
    with app.refusing("cannot tell"), app.session() as session:
        session.connection().connection.cursor().callproc("tenant.choose_variable", [True])
        session.commit()
        session.execute(text("SELECT 1"))


def test_a_hidden_setting_of_an_enlisted_session_lasts_across_the_calls_of_a_service(app: Application) -> None:
    @app.cluster.participant("orders")
    class Orders:
        def run(self, query: str) -> object:
            return app.cluster.current_transaction().enlist(app.resource).scalar(text(query))

    app.cluster.host_services()
    with app.committing():
        app.cluster.service("orders").run("SELECT tenant.choose_variable(true)")
        assert app.cluster.service("orders").run("SHOW app.tenant") == "ada"


@pytest.mark.parametrize("choose", [LOCAL, text("SET search_path = tenant"), text("SELECT tenant.choose()")])
@pytest.mark.parametrize("is_earlier", [False, True])
def test_one_sessions_setting_never_applies_to_another(app: Application, choose: Any, is_earlier: bool) -> None:
    first = app.session()
    if is_earlier:
        first.execute(choose)
    with app.refusing("cannot overlap|cannot tell"):
        first.execute(text("SELECT 1") if is_earlier else choose)
        save(app.session(), "a")


def test_a_session_keeps_the_setting_that_it_had_before_the_transaction(app: Application) -> None:
    session = app.session()
    session.execute(LOCAL)
    with app.committing():
        save(session, "a")
    session.execute(LOCAL)
    with app.refusing("another connection"):
        save(app.session(), "b")
        save(session, "c")
    assert rows(app) == (["a"], [])


def test_a_connection_keeps_its_setting_after_a_commit_and_reports_its_loss_after_an_abort(app: Application) -> None:
    with app.engine.connect() as connection:
        with app.committing(), connection.begin():
            connection.execute(text("SET search_path = tenant"))
        with app.aborting(), connection.begin():
            assert connection.scalar(text("SHOW search_path")) == "tenant"
            connection.execute(text("SET search_path = public"))
        with pytest.raises(UsageError, match="ended with"):
            connection.scalar(text("SHOW search_path"))


def test_checkout_listeners_run_for_each_session(app: Application) -> None:
    @event.listens_for(app.engine, "checkout")
    def choose(connection: Any, *_: object) -> None:
        if name in "ac":
            sql(connection, LOCAL.text)

    name = "b"
    with app.committing():
        for name in "abc":
            save(app.session(), name)
    assert rows(app) == (["a", "c"], ["b"])


def test_a_session_inherits_no_setting_if_it_expects_a_new_connection(app: Application) -> None:
    app.register(poolclass=NullPool)
    with app.refusing("would inherit the settings"), app.session() as session:
        session.execute(text("SET search_path = tenant"))
        save(session, "a")
        save(session, "b")

    @event.listens_for(app.engine, "connect")
    def choose(connection: Any, _: object) -> None:
        sql(connection, f"SET search_path = {schema}")
        connection.commit()

    schema = "tenant"
    with app.committing():
        save(session, "a")
        save(session, "b")
    with app.refusing("another database, search path or role"):
        save(session, "c")
        schema = "public"
        save(session, "d")
    assert rows(app) == (["a", "b"], [])


def test_under_nullpool_a_checkout_listener_cannot_leave_its_tenant_to_the_next_session(app: Application) -> None:
    app.register(poolclass=NullPool)

    @event.listens_for(app.engine, "checkout")
    def choose(connection: Any, *_: object) -> None:
        if has_tenant:
            sql(connection, "SET app.tenant = 'acme'")
            connection.commit()

    with app.refusing("would inherit the settings"):
        has_tenant = True
        save(app.session(), "a")
        has_tenant = False
        save(app.session(), "b")


@pytest.mark.parametrize("call", ["tenant.choose()", "pg_advisory_xact_lock(7)", "pg_advisory_lock(7)"])
def test_a_lock_or_a_stored_function_keeps_other_sessions_out(app: Application, call: str) -> None:
    with app.refusing("cannot overlap"), app.engine.connect() as first:
        first.execute(text(f"SELECT {call}"))
        if call == "pg_advisory_lock(7)":
            first.commit()
        save(app.session(), "a")


def test_a_read_only_mode_ends_at_the_provisional_commit(app: Application) -> None:
    with app.committing(), app.session() as session:
        session.execute(text("SET TRANSACTION READ ONLY"))
        session.commit()
        save(session, "a")
    assert app.db.rows() == ["a"]


def test_a_deferred_trigger_does_not_run_with_another_search_path(app: Application) -> None:
    sql(
        app.db.observer,
        "CREATE TABLE tenant.event (n int); CREATE FUNCTION tenant.audit() RETURNS trigger LANGUAGE plpgsql AS "
        "$$BEGIN INSERT INTO item VALUES ('audit'); RETURN NULL; END$$; CREATE CONSTRAINT TRIGGER audit AFTER INSERT "
        "ON tenant.event INITIALLY DEFERRED FOR EACH ROW EXECUTE FUNCTION tenant.audit()",
    )
    with pytest.raises(TransactionAborted, match="deferred"), app.committing(), app.engine.begin() as connection:
        connection.execute(LOCAL)
        connection.execute(text("INSERT INTO event VALUES (1)"))
    with pytest.raises(TransactionAborted, match="deferred"), app.committing():
        for statement in ("INSERT INTO tenant.event VALUES (1)", "SELECT tenant.choose()"):
            with app.engine.begin() as connection:
                connection.execute(text(statement))
    with app.committing(), app.engine.begin() as connection:
        connection.execute(text("SELECT tenant.choose()"))
        connection.execute(text("INSERT INTO event VALUES (1)"))
    assert rows(app) == (["audit"], [])


def test_a_deferrable_trigger_is_refused_only_after_set_constraints(app: Application) -> None:
    def write(*statements: str) -> None:
        with app.committing(), app.engine.begin() as connection:
            connection.execute(LOCAL)
            for statement in (*statements, "INSERT INTO invoice VALUES (1)"):
                connection.execute(text(statement))

    sql(
        app.db.observer,
        "CREATE TABLE tenant.invoice (n int); CREATE FUNCTION tenant.verify() RETURNS trigger LANGUAGE plpgsql AS "
        "$$BEGIN RETURN NULL; END$$; CREATE CONSTRAINT TRIGGER verify AFTER INSERT "
        "ON tenant.invoice DEFERRABLE FOR EACH ROW EXECUTE FUNCTION tenant.verify()",
    )
    write()
    with pytest.raises(TransactionAborted, match="deferred"):
        write("SET CONSTRAINTS ALL DEFERRED")


def test_the_first_session_chooses_the_isolation_level(app: Application) -> None:
    session, show, options = (app.session(), text("SHOW transaction_isolation"), {"isolation_level": "SERIALIZABLE"})
    for choose in (
        lambda: session.connection(execution_options=options),
        lambda: session.execute(text("SET TRANSACTION ISOLATION LEVEL SERIALIZABLE")),
    ):
        with app.aborting():
            choose()
            save(session, "a")
            assert session.scalar(show) == "serializable"
    with app.refusing("isolation level"):
        assert session.scalar(show) == "read committed"
        session.commit()
        session.connection(execution_options=options).execute(show)


def test_a_handler_cannot_retry_a_serialization_failure_on_the_old_snapshot(app: Application) -> None:
    app.register(isolation_level="REPEATABLE READ")
    order = save(session := app.session(), "a")
    with app.refusing("could not serialize"):
        session.refresh(order)
        sql(app.db.observer, "UPDATE item SET name = 'b'")
        with pytest.raises(OperationalError):
            session.execute(text("DELETE FROM item"))
        session.rollback()
        session.execute(text("DELETE FROM item"))


def test_an_advisory_lock_around_a_provisional_commit_is_kept_until_the_real_one(app: Application) -> None:
    def handler() -> None:
        with app.engine.connect() as locker:
            locker.execute(text("SELECT pg_advisory_lock(7)"))
            locker.execute(text("INSERT INTO item VALUES ('a')"))
            locker.commit()
            locker.execute(text("SELECT pg_advisory_unlock(7)"))

    with app.committing():
        app.call(handler)
        assert sql(app.db.observer, "SELECT pg_try_advisory_xact_lock(7)") == [(False,)]
    assert sql(app.db.observer, "SELECT pg_try_advisory_xact_lock(7), name FROM item") == [(True, "a")]


def test_a_callee_that_only_reads_after_its_commit_cannot_vote_while_it_holds_an_advisory_lock(
    app: Application,
) -> None:
    def handler() -> None:
        with app.session() as session:
            session.execute(text("SELECT pg_advisory_lock(7)"))
            # This read after `session.commit()` is rolled back during the vote. The vote must still notice the lock.
            session.refresh(save(session, "a"))

    with pytest.raises(TransactionAborted, match="advisory"), app.committing():
        app.call(handler)


@pytest.mark.parametrize("is_last", [False, True])
def test_a_rollback_undoes_a_write_that_is_hidden_in_a_view(app: Application, is_last: bool) -> None:
    sql(
        app.db.observer,
        "CREATE FUNCTION tenant.write() RETURNS text LANGUAGE sql AS $$INSERT INTO item VALUES ('hidden') RETURNING "
        "name$$; CREATE VIEW tenant.writer AS SELECT tenant.write()",
    )
    with app.committing(), app.session() as session:
        save(session, "a")
        session.execute(text("SELECT * FROM tenant.writer"))
        session.rollback()
        if not is_last:
            save(session, "b")
    assert app.db.rows() == (["a"] if is_last else ["a", "b"])


def test_closing_a_session_frees_its_tables_if_the_transaction_has_only_read(app: Application) -> None:
    with app.committing():
        with app.session() as session:
            session.execute(text("SELECT * FROM item"))
        with app.db.connect() as other:
            sql(other, "LOCK TABLE item NOWAIT")


def test_a_commit_on_the_drivers_connection_after_the_last_read_is_reported(app: Application) -> None:
    with pytest.raises(HeuristicOutcome, match="stays committed"), app.committing():
        with app.session() as session:
            driver = session.connection().connection.driver_connection
            save(session, "a")
            session.execute(text("SELECT 1"))
        sql(driver, "COMMIT; BEGIN")
    assert app.db.rows() == ["a"]


@pytest.mark.parametrize(("verb", "expected"), [("COMMIT", ["a"]), ("ROLLBACK", [])])
def test_the_vote_refuses_a_transaction_that_began_after_the_provisional_commit(
    app: Application, verb: str, expected: list[str]
) -> None:
    with pytest.raises(HeuristicOutcome, match="stays committed"), app.committing():
        with app.session() as session:
            driver = session.connection().connection.driver_connection
            save(session, "a")
        sql(driver, f"{verb}; BEGIN; INSERT INTO item VALUES ('b')")
    assert (app.db.rows(), app.db.prepared()) == (expected, [])


def test_the_evidence_from_a_provisional_commit_proves_how_a_branch_has_ended(app: Application) -> None:
    with pytest.raises(HeuristicOutcome, match="ended the other way"), app.committing():
        app.call(lambda: save(app.session(), "a"))
        app.db.end_by_hand("ROLLBACK")


def test_a_crash_after_the_provisional_commit_is_a_plain_abort(app: Application) -> None:
    with pytest.raises(TransactionAborted), app.committing():
        save(app.session(), "a")
        app.db.restart()
        for _ in range(10):  # one of these may get the number of the lost transaction
            sql(app.db.observer, "SELECT pg_current_xact_id()")
    assert (app.db.rows(), app.db.prepared()) == ([], [])


def test_a_function_that_becomes_unavailable_fails_only_one_provisional_commit(app: Application) -> None:
    with app.committing():
        save(app.session(), "a")
    sql(app.db.observer, "ALTER FUNCTION pg_walfile_name RENAME TO hidden")
    app.db.stack.callback(sql, app.db.observer, "ALTER FUNCTION hidden RENAME TO pg_walfile_name")
    with pytest.raises(ProgrammingError, match="pg_walfile_name"), app.committing(), app.session() as session:
        save(session, "b")
    with app.committing():
        save(app.session(), "c")
    assert app.db.rows() == ["a", "c"]


def test_lock_table_as_the_first_statement_does_not_take_the_snapshot(app: Application) -> None:
    app.register(isolation_level="REPEATABLE READ")
    with app.committing(), app.session() as session:
        session.execute(text("LOCK TABLE tenant.item"))
        sql(app.db.observer, "INSERT INTO item VALUES ('a')")
        assert session.scalar(text("SELECT name FROM item")) == "a"


@pytest.mark.parametrize(
    "script", ["SET LOCAL lock_timeout = '1s'; LOCK TABLE item", "LOCK TABLE item; DELETE FROM item"]
)
def test_lock_table_in_a_script_is_refused_if_the_snapshot_would_precede_it(app: Application, script: str) -> None:
    with app.committing(), app.engine.begin() as connection:
        connection.execute(text(script))
    app.register(isolation_level="REPEATABLE READ")
    with app.refusing("already has a snapshot"):
        app.session().execute(text(script))
