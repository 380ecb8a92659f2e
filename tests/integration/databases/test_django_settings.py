"""In a Django callee, local settings end with the application's outermost block, as they do in a plain request."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from contextlib import suppress
from typing import Any

import pytest
from django.core import mail
from django.core.handlers.base import BaseHandler
from django.core.mail.backends import locmem
from django.db import DatabaseError, connection, transaction
from django.db.transaction import atomic

import coordlib
from coordlib.databases.django.provisional import ProvisionalCommits
from coordlib.databases.django.resource import Django
from coordlib.errors import TransactionAborted
from tests.support import services
from tests.support.databases import sql
from tests.support.programs import until

pytestmark = [
    pytest.mark.usefixtures("long_commit_timeouts"),
    pytest.mark.parametrize("database", ["postgresql"], indirect=True),
]

WRITE = "INSERT INTO django_row VALUES (gen_random_uuid())"
COMPUTED = "SELECT set_config('app.' || 'tenant', 'platform', true)"
LOCAL = "SET LOCAL app.tenant = 'platform'"
ACT_AS = "SELECT code.act_as('platform')"
FUNCTIONS = """
    CREATE SCHEMA code;
    CREATE FUNCTION code.act_as(name text) RETURNS text RETURN set_config('app.tenant', name, true);
    CREATE FUNCTION code.indirect() RETURNS void LANGUAGE plpgsql AS $$BEGIN PERFORM code.act_as('platform'); END$$;
    CREATE FUNCTION code.become(name text) RETURNS text RETURN set_config('app.tenant', name, false);
    CREATE FUNCTION code.defer() RETURNS void LANGUAGE sql AS 'SET CONSTRAINTS ALL DEFERRED';
    CREATE FUNCTION code.report(n int) RETURNS void LANGUAGE plpgsql AS $$BEGIN
        SET LOCAL work_mem = '8MB';  -- no need for code.act_as('platform')
        IF n > 0 THEN PERFORM code.report(n - 1); END IF;
    END$$
"""


class Request:
    """Records the settings that its statements see."""

    def __init__(self, cluster: coordlib.Cluster) -> None:
        self.cluster = cluster
        self.seen: list[object] = []

    def run(self, text: str, *parameters: object) -> None:
        sql(connection, text, *parameters)

    def read_settings(self) -> None:
        self.seen += sql(connection, "SELECT current_setting('app.tenant'), current_user")

    def serve(self, view: Callable[[Request], object]) -> None:
        """Serve it as a callee."""
        with self.cluster.transaction():
            services.call(self.cluster, lambda _: view(self))


@pytest.fixture
def joined(cluster: coordlib.Cluster, register: Callable[..., Django]) -> Iterator[Request]:
    register(ATOMIC_REQUESTS=True)
    sql(connection, "SET app.tenant = 'customer'")
    sql(connection, FUNCTIONS)
    yield Request(cluster)
    sql(connection, "DROP SCHEMA code CASCADE")


def set_local(request: Request) -> None:
    with atomic():
        request.run("SET LOCAL app.tenant = 'platform'")
        request.run(WRITE)
        request.read_settings()


def set_local_role(request: Request) -> None:
    with atomic():
        request.run("SET LOCAL ROLE pg_monitor")
        request.read_settings()


def set_config_with_parameters(request: Request) -> None:
    with atomic():
        request.run("SELECT set_config(%s, %s, %s)", "app.tenant", "platform", True)
        request.read_settings()


def set_config_as_a_procedure(request: Request) -> None:
    with atomic(), connection.cursor() as cursor:
        cursor.callproc("set_config", ["app.tenant", "platform", True])
        request.read_settings()


def set_config_for_many_names(request: Request) -> None:
    with atomic(), connection.cursor() as cursor:
        cursor.executemany("SELECT set_config(%s, %s, true)", [("app.tenant", "platform"), ("role", "pg_monitor")])
        request.read_settings()


def awkward_earlier_value(request: Request) -> None:
    request.run("SELECT set_config('app.tenant', %s, false)", "100%s \\ o'clock")
    set_local(request)


def inner_block(request: Request) -> None:
    with atomic():
        set_local(request)
        request.read_settings()


def atomic_requests(request: Request) -> None:
    BaseHandler().make_view_atomic(inner_block)(request)


def adjacent_blocks_without_savepoints(request: Request) -> None:
    def select(tenant: str) -> None:
        request.read_settings()
        request.run(f"SET LOCAL app.tenant = '{tenant}'")

    decorated = atomic(savepoint=False)(select)
    decorated("platform")
    decorated("partner")


def next_block_rolls_back(request: Request) -> None:
    set_local(request)
    with suppress(KeyError), atomic():
        raise KeyError


def block_rolls_back(request: Request) -> None:
    with suppress(DatabaseError), atomic():
        request.run("SET app.tenant = 'partner'")
        request.run("SET LOCAL app.tenant = 'platform'")
        request.run("SELECT 1 / 0")


def session_setting_follows(request: Request) -> None:
    with atomic():
        request.run("SET LOCAL app.tenant = 'platform'")
        request.run("SET app.tenant = 'partner'")


def block_inside_a_transaction(request: Request) -> None:
    with request.cluster.transaction():
        set_local(request)
        request.read_settings()


def autocommit(request: Request) -> None:
    request.run(f"{LOCAL}; {WRITE}")


def prefix(execute: Callable[..., object], text: str, *arguments: object) -> object:
    return execute(f"{LOCAL}; {text}", *arguments)


def wrapper_in_a_block(request: Request) -> None:
    with atomic():
        with connection.execute_wrapper(prefix):
            request.run(WRITE)
        request.read_settings()


def wrapper_around_a_block_that_rolls_back(request: Request) -> None:
    with connection.execute_wrapper(prefix):
        request.run(WRITE)
        with suppress(DatabaseError), atomic():
            request.run("SELECT 1 / 0")


def wrapper_with_a_statement_of_its_own(request: Request) -> None:
    def select_first(execute: Callable[..., object], *arguments: Any) -> object:
        execute("SELECT set_config(%s, 'platform', true)", ["app.tenant"], False, arguments[-1])
        return execute(*arguments)

    with connection.execute_wrapper(select_first):
        request.read_settings()
        atomic(request.read_settings)()


def harmless_code(request: Request) -> None:
    request.run("SELECT code.report(2), now(), txid_current()")
    atomic(request.run)("DO $$BEGIN UPDATE django_row SET name = name; END$$")


def session_settings_that_are_hidden(request: Request) -> None:
    atomic(request.run)("SELECT code.become('partner')")
    request.read_settings()
    request.run("SELECT set_config(lower(%s), 'platform', false)", "App.Tenant")


def local_settings_that_are_hidden(request: Request) -> None:
    for script in (ACT_AS, "SELECT code.indirect() FROM pg_database LIMIT 1", f"DO $$BEGIN {LOCAL}; END$$"):
        with atomic():
            request.run(script)
            request.read_settings()
        request.read_settings()
        request.run(script)
        request.read_settings()


def branch_that_is_not_taken(request: Request) -> None:
    atomic(request.run)("DO $$BEGIN IF false THEN SET LOCAL app.tenant = 'a'; SET app.tenant = 'b'; END IF; END$$")


def local_and_then_for_the_session(request: Request) -> None:
    request.run("SELECT set_config('app.tenant', 'platform', true); SET app.tenant = 'partner'")


def transaction_in_atomic_requests(request: Request) -> None:
    def view(request: Request) -> None:
        request.run("SET app.tenant = 'partner'")
        block_inside_a_transaction(request)
        request.read_settings()

    BaseHandler().make_view_atomic(view)(request)


@pytest.mark.parametrize(
    "view",
    [
        autocommit,
        wrapper_in_a_block,
        wrapper_around_a_block_that_rolls_back,
        wrapper_with_a_statement_of_its_own,
        harmless_code,
        session_settings_that_are_hidden,
        local_settings_that_are_hidden,
        branch_that_is_not_taken,
        local_and_then_for_the_session,
        transaction_in_atomic_requests,
        set_local,
        set_local_role,
        set_config_with_parameters,
        set_config_as_a_procedure,
        set_config_for_many_names,
        awkward_earlier_value,
        inner_block,
        atomic_requests,
        adjacent_blocks_without_savepoints,
        next_block_rolls_back,
        block_rolls_back,
        session_setting_follows,
        block_inside_a_transaction,
    ],
)
def test_a_callee_sees_the_same_settings_as_a_plain_request(joined: Request, view: Any) -> None:
    def view_and_middleware(request: Request) -> None:
        request.run("SET app.tenant = 'customer'")
        view(request)
        request.read_settings()

    plain = Request(joined.cluster)
    view_and_middleware(plain)
    joined.serve(view_and_middleware)
    assert joined.seen == plain.seen


def test_an_initiator_keeps_its_local_settings_until_its_own_end(joined: Request) -> None:
    with joined.cluster.transaction():
        set_local(joined)
        joined.read_settings()
    assert joined.seen == [("platform", "coordlib")] * 2


def test_a_hook_runs_without_the_local_settings_of_its_block(joined: Request) -> None:
    def view(request: Request) -> None:
        request.run("SET app.tenant = 'customer'")
        with atomic():
            request.run("SET LOCAL app.tenant = 'platform'; SET LOCAL ROLE pg_monitor")
            transaction.on_commit(request.read_settings)

    joined.serve(view)
    until(lambda: joined.seen)
    assert joined.seen == [("customer", "coordlib")]


@pytest.mark.parametrize("is_followed", [False, True], ids=["last block", "statements follow"])
def test_a_before_commit_hook_sees_the_local_settings_of_its_own_block(joined: Request, is_followed: bool) -> None:
    def view(request: Request) -> None:
        for script in ("SET LOCAL app.tenant = 'platform'; SET LOCAL ROLE pg_monitor", "SELECT 1", local_partner):
            with request.cluster.transaction() as tx:
                tx.before_commit(request.read_settings)
                request.run(script)
        if is_followed:
            request.run(WRITE)

    local_partner = "SET LOCAL app.tenant = 'partner'"
    joined.serve(view)
    assert joined.seen == [("platform", "pg_monitor"), ("customer", "coordlib"), ("partner", "coordlib")]


@pytest.mark.parametrize(
    "choose",
    [
        COMPUTED,
        "DO $$BEGIN EXECUTE format('SET LOCAL %s = platform', 'app.tenant'); END$$",
        f"SELECT set_config('app.tenant', 'partner', false); {LOCAL}",
        f"{LOCAL}; SELECT code.become('partner')",
    ],
)
@pytest.mark.parametrize("has_block", [True, False], ids=["block", "autocommit"])
def test_an_unknown_setting_is_refused_only_if_a_statement_follows_its_block(
    joined: Request, choose: str, has_block: bool
) -> None:
    def view(request: Request) -> None:
        run = atomic(request.run) if has_block else request.run
        run(f"{choose}; {WRITE}")

    def view_and_middleware(request: Request) -> None:
        view(request)
        request.read_settings()

    joined.serve(view)
    joined.run("SET app.tenant = 'customer'")
    with pytest.raises(TransactionAborted, match="cannot tell which settings"):
        joined.serve(view_and_middleware)
    assert (joined.seen, sql(connection, "SELECT count(*) FROM django_row")) == ([], [(1,)])


def test_a_local_setting_of_a_transaction_inside_atomic_does_not_end_early(joined: Request) -> None:
    def view(request: Request) -> None:
        with atomic():
            block_inside_a_transaction(request)
            request.read_settings()

    with pytest.raises(TransactionAborted, match="inside an atomic"):
        joined.serve(view)


def test_a_local_setting_lasts_in_a_hosted_service(joined: Request) -> None:
    @joined.cluster.participant("wallets")
    class Wallets:
        def charge(self) -> None:
            joined.run(LOCAL)
            joined.read_settings()

    joined.cluster.host_services()
    with joined.cluster.transaction():
        joined.cluster.service("wallets").charge()
    assert joined.seen == [("platform", "coordlib")]


def test_a_hook_gets_the_session_setting_of_a_function_but_not_a_local_one(joined: Request) -> None:
    def view(request: Request, script: str) -> None:
        request.run("SELECT code.become('partner')")
        with atomic():
            request.run(script)
            transaction.on_commit(request.read_settings)

    with pytest.raises(TransactionAborted, match="computed name"):
        joined.serve(lambda request: view(request, COMPUTED))
    joined.serve(lambda request: view(request, ACT_AS))
    until(lambda: joined.seen)
    assert joined.seen == [("partner", "coordlib")]


@pytest.mark.parametrize("choose", [LOCAL, ACT_AS])
def test_deferred_mail_keeps_the_local_tenant_under_which_it_was_sent(joined: Request, choose: str) -> None:
    class Backend(locmem.EmailBackend):
        def send_messages(self, messages: Any) -> int:
            joined.read_settings()
            return len(messages)

    def view(request: Request, script: str) -> None:
        request.run("SET app.tenant = 'customer'")
        with atomic():
            request.run(script)
            Backend().send_messages([message])
        Backend().send_messages([message])

    message = mail.EmailMessage("receipt", to=["a@example.com"])
    with pytest.raises(TransactionAborted, match="computed name"):
        joined.serve(lambda request: view(request, COMPUTED))
    joined.serve(lambda request: view(request, choose))
    until(lambda: len(joined.seen) == 2)
    assert joined.seen == [("platform", "coordlib"), ("customer", "coordlib")]


def test_a_block_without_local_settings_costs_no_query(joined: Request, monkeypatch: pytest.MonkeyPatch) -> None:
    def view(request: Request) -> None:
        with atomic():
            request.run("SET app.tenant = 'partner'")
            request.run(WRITE)
        request.read_settings()

    monkeypatch.setattr(ProvisionalCommits, "_select", None)
    joined.serve(view)


@pytest.fixture
def deferred_trigger(joined: Request) -> Iterator[None]:
    """Add deferrable triggers that record the tenant under which they run."""
    joined.run("""
        CREATE TABLE audit (tenant text);
        CREATE FUNCTION audit() RETURNS trigger LANGUAGE plpgsql AS
            $$BEGIN INSERT INTO audit VALUES (current_setting('app.tenant')); RETURN NULL; END$$;
        CREATE CONSTRAINT TRIGGER audit AFTER INSERT ON django_row INITIALLY DEFERRED
            FOR EACH ROW EXECUTE FUNCTION audit();
        CREATE TABLE invoice ();
        CREATE CONSTRAINT TRIGGER audit AFTER INSERT ON invoice DEFERRABLE FOR EACH ROW EXECUTE FUNCTION audit()
    """)
    yield
    joined.run("DROP TABLE audit, invoice; DROP FUNCTION audit CASCADE")


def read_after_the_block(request: Request) -> None:
    set_local(request)
    request.read_settings()


def defer_and_read_after_the_block(request: Request) -> None:
    with atomic():
        request.run("SET LOCAL app.tenant = 'platform'; SET CONSTRAINTS ALL DEFERRED")
        request.run("INSERT INTO invoice DEFAULT VALUES")
    request.read_settings()


def read_after_a_block_with_a_time_zone(request: Request) -> None:
    atomic(request.run)(f"SET LOCAL TIME ZONE 'Asia/Tokyo'; {WRITE}")
    request.read_settings()


def write_before_the_block(request: Request) -> None:
    request.run(WRITE)
    set_local(request)


def write_before_a_block_that_only_reads(request: Request) -> None:
    request.run(WRITE)
    set_config_with_parameters(request)


def switch_after_a_write(request: Request) -> None:
    request.run(WRITE)
    request.run("SET app.tenant = 'partner'")


def switch_in_a_function_after_a_write(request: Request) -> None:
    request.run(WRITE)
    request.run("SELECT code.become('partner')")


def write_before_a_hidden_setting(request: Request) -> None:
    request.run(WRITE)
    atomic(request.run)(ACT_AS)


def defer_in_a_function(request: Request) -> None:
    atomic(request.run)(f"{LOCAL}; SELECT code.defer(); INSERT INTO invoice DEFAULT VALUES")
    request.read_settings()


def same_tenant_again(request: Request) -> None:
    request.run("SET app.tenant = 'partner'")
    switch_after_a_write(request)


def hidden_setting_in_the_only_block(request: Request) -> None:
    atomic(request.run)(f"{ACT_AS}; {WRITE}")


@pytest.mark.usefixtures("deferred_trigger")
@pytest.mark.parametrize(
    ("view", "tenant"),
    [
        (set_local, "platform"),
        (write_before_a_block_that_only_reads, "customer"),
        (same_tenant_again, "partner"),
        (hidden_setting_in_the_only_block, "platform"),
    ],
)
def test_a_deferred_trigger_runs_under_the_tenant_of_its_row(joined: Request, view: Any, tenant: str) -> None:
    joined.serve(view)
    assert sql(connection, "SELECT tenant FROM audit") == [(tenant,)]


@pytest.mark.usefixtures("deferred_trigger")
@pytest.mark.parametrize(
    "view",
    [
        read_after_the_block,
        defer_and_read_after_the_block,
        read_after_a_block_with_a_time_zone,
        write_before_the_block,
        switch_after_a_write,
        switch_in_a_function_after_a_write,
        write_before_a_hidden_setting,
        defer_in_a_function,
    ],
)
def test_a_deferred_trigger_that_would_run_with_other_settings_is_refused(joined: Request, view: Any) -> None:
    with pytest.raises(TransactionAborted, match="deferred constraint triggers"):
        joined.serve(view)
    assert sql(connection, "SELECT tenant FROM audit") == []


@pytest.mark.usefixtures("deferred_trigger")
@pytest.mark.parametrize(
    "script",
    [
        "SET LOCAL app.tenant = 'platform'; INSERT INTO audit VALUES ('customer')",
        f"SET app.tenant = 'customer'; SET LOCAL lock_timeout = '9s'; {WRITE}",
        "SET LOCAL app.tenant = 'customer'; INSERT INTO invoice DEFAULT VALUES",
        f"DO $$BEGIN IF false THEN {LOCAL}; END IF; END$$; {WRITE}",
    ],
    ids=["another table", "no local tenant", "never deferred", "branch not taken"],
)
def test_a_deferred_trigger_that_is_not_affected_causes_no_refusal(joined: Request, script: str) -> None:
    def view(request: Request) -> None:
        atomic(request.run)(script)
        request.read_settings()

    joined.serve(view)
    assert sql(connection, "SELECT tenant FROM audit") == [("customer",)]


@pytest.mark.usefixtures("deferred_trigger")
def test_a_deferred_trigger_that_only_checks_rows_does_not_depend_on_a_variable(joined: Request) -> None:
    body = "IF (SELECT count(*) FROM audit) > 0 THEN RAISE 'unbalanced'; END IF; RETURN NULL;"
    joined.run(f"CREATE OR REPLACE FUNCTION audit() RETURNS trigger LANGUAGE plpgsql AS $$BEGIN {body} END$$")
    joined.serve(read_after_the_block)
    joined.run("INSERT INTO audit VALUES ('x')")
    with pytest.raises(TransactionAborted, match="a trigger or a function in the database reported an error"):
        joined.serve(read_after_the_block)


@pytest.mark.usefixtures("deferred_trigger")
@pytest.mark.parametrize(
    ("definition", "body"),
    [
        ("CREATE POLICY own ON code.t USING (name = code.who())", "PERFORM FROM code.t"),
        ("CREATE VIEW code.v AS SELECT code.who()", "PERFORM FROM code.v"),
        ("CREATE DOMAIN code.d text DEFAULT code.who(); ALTER TABLE code.t ADD d code.d", "INSERT INTO code.t SELECT"),
        (
            "CREATE FUNCTION code.f() RETURNS trigger LANGUAGE plpgsql AS 'BEGIN PERFORM code.who(); RETURN NULL; END';"
            "CREATE TRIGGER t AFTER UPDATE ON code.t EXECUTE FUNCTION code.f()",
            "UPDATE code.t SET name = name",
        ),
        ("SELECT", "PERFORM current_setting('app.' || 'tenant')"),
    ],
    ids=["policy", "view", "default", "trigger", "computed"],
)
def test_a_deferred_trigger_that_reads_a_variable_indirectly_is_refused(
    joined: Request, definition: str, body: str
) -> None:
    joined.run(f"""
        CREATE TABLE code.t (name text); CREATE FUNCTION code.who() RETURNS text RETURN current_setting('app.tenant');
        CREATE OR REPLACE FUNCTION audit() RETURNS trigger LANGUAGE plpgsql AS $$BEGIN {body}; RETURN NULL; END$$;
        {definition}
    """)
    with pytest.raises(TransactionAborted, match=r"without the value of app\.tenant"):
        joined.serve(read_after_the_block)
