"""In a Django callee, local settings end with the application's outermost block, as they do in a plain request."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from contextlib import suppress
from typing import Any

import pytest
from django.core.handlers.base import BaseHandler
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
def joined(cluster: coordlib.Cluster, register: Callable[..., Django]) -> Request:
    register(ATOMIC_REQUESTS=True)
    sql(connection, "SET app.tenant = 'customer'")
    return Request(cluster)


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


@pytest.mark.parametrize(
    "view",
    [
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


def test_a_setting_with_a_computed_name_is_refused_only_if_a_statement_follows_its_block(joined: Request) -> None:
    def view(request: Request) -> None:
        with atomic():
            request.run(COMPUTED)
            request.run(WRITE)

    def view_and_middleware(request: Request) -> None:
        view(request)
        request.read_settings()

    joined.serve(view)
    with pytest.raises(TransactionAborted, match="computed name"):
        joined.serve(view_and_middleware)
    assert (joined.seen, sql(connection, "SELECT count(*) FROM django_row")) == ([], [(1,)])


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


@pytest.mark.usefixtures("deferred_trigger")
@pytest.mark.parametrize(
    ("view", "tenant"), [(set_local, "platform"), (write_before_a_block_that_only_reads, "customer")]
)
def test_a_deferred_trigger_runs_under_the_tenant_of_its_row(joined: Request, view: Any, tenant: str) -> None:
    joined.serve(view)
    assert sql(connection, "SELECT tenant FROM audit") == [(tenant,)]


@pytest.mark.usefixtures("deferred_trigger")
@pytest.mark.parametrize(
    "view",
    [read_after_the_block, defer_and_read_after_the_block, read_after_a_block_with_a_time_zone, write_before_the_block],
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
    ],
    ids=["another table", "no local tenant", "never deferred"],
)
def test_a_deferred_trigger_that_is_not_affected_causes_no_refusal(joined: Request, script: str) -> None:
    def view(request: Request) -> None:
        atomic(request.run)(script)
        request.read_settings()

    joined.serve(view)
    assert sql(connection, "SELECT tenant FROM audit") == [("customer",)]
