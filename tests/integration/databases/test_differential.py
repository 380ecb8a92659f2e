"""
Differential tests: run one application with its framework's own transactions, and then with coordlib's.

Both runs use a real PostgreSQL server and must behave identically, apart from the differences in `as_documented`.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Iterator
from contextlib import AsyncExitStack, nullcontext, suppress
from dataclasses import dataclass, replace
from functools import partial
from importlib import import_module
from itertools import product
from typing import Any

import httpx
import psycopg
import pytest

import coordlib
from coordlib.contrib.httpx import AsyncTransport
from coordlib.testing.databases import PostgreSQLServer
from tests.support.notes_app import with_sqlalchemy
from tests.support.notes_app.base import POOL_SIZE, SCHEMA, TENANTS, Mode, Service

pytestmark = pytest.mark.usefixtures("long_commit_timeouts")

ORIGIN = "http://notes"
BURST = 16  # half of the server's max_prepared_transactions, because a request can prepare two branches


async def start_django(service: Service, variant: str) -> None:
    await import_module("tests.support.notes_app.with_django").start(service, variant)


DJANGO = ["plain", "atomic_requests", "persistent", "pool", "router", "asgi", "async_view"]
APPLICATIONS: dict[str, Callable[[Service], Awaitable[None]]] = {
    **{f"django-{variant}": partial(start_django, variant=variant) for variant in DJANGO},
    "flask": with_sqlalchemy.start_flask,
    "fastapi": partial(with_sqlalchemy.start_fastapi, scope="request"),
    "fastapi-early_teardown": partial(with_sqlalchemy.start_fastapi, scope="function"),
    "fastapi-psycopg_async": partial(with_sqlalchemy.start_async_fastapi, driver="psycopg", scope="request"),
    "fastapi-asyncpg": partial(with_sqlalchemy.start_async_fastapi, driver="asyncpg", scope="function"),
}


@dataclass
class Observation:
    """
    Everything that a test compares between two runs of an application.

    Attributes:
        responses: The status and the body of each response, keyed by the request's name.
        in_use: The number of pooled connections in use after each response. If the application is called as part of
            another service's transaction, they are counted before that transaction commits or rolls back.
        connection_count: The number of connections on which the application's statements have run.
    """

    responses: dict[str, tuple[int, Any]]
    rows: list[str]
    hooks: list[str]
    errors: list[str]
    in_use: list[int]
    connection_count: int


class Client:
    def __init__(self, service: Service) -> None:
        self.service = service
        self.responses: dict[str, tuple[int, Any]] = {}
        self.in_use: list[int] = []
        self._http = httpx.AsyncClient(base_url=ORIGIN, transport=AsyncTransport(ORIGIN, transport=service.transport))

    async def post(self, tenant: str, action: str, name: str) -> None:
        is_joined = self.service.mode == "callee" and action != "look"
        with suppress(coordlib.TransactionAborted):
            async with self.service.cluster.transaction() if is_joined else nullcontext():
                response = await self._http.post(f"/{tenant}/{action}/{name}")
                self.responses[name] = response.status_code, response.json()
                self.in_use.append(self.service.count_in_use())


async def successes(client: Client) -> None:
    for number, action in enumerate(["write", "write", "look", "savepoint", "write", "look"]):
        await client.post(TENANTS[number % 2], action, f"{action}-{number}")


async def errors(client: Client) -> None:
    for action in ("raise", "handled", "deferred"):
        await client.post("ada", action, action)
        await client.post("bob", "look", f"look-after-{action}")
    await client.post("bob", "write", "last")


async def burst(client: Client) -> None:
    await asyncio.gather(*(client.post(TENANTS[number % 2], "write", f"write-{number}") for number in range(BURST)))
    client.in_use = [client.service.count_in_use()]


@pytest.fixture(scope="module")
def admin(postgresql_server: PostgreSQLServer) -> Iterator[psycopg.Connection[Any]]:
    """Create the tenants and the application's unprivileged login role, and yield a superuser connection."""
    with psycopg.connect(postgresql_server.dsn(), autocommit=True) as admin:
        admin.execute("CREATE ROLE notes_web LOGIN")
        for tenant in TENANTS:
            admin.execute(SCHEMA.format(tenant))
        yield admin
        admin.execute(f"DROP OWNED BY {', '.join(TENANTS)}; DROP ROLE notes_web, {', '.join(TENANTS)}")


async def observe(admin: psycopg.Connection[Any], application: str, script: Any, mode: Mode) -> Observation:
    tables = [f"{tenant}.{table}" for tenant in TENANTS for table in ("note", "audit")]
    admin.execute("; ".join(f"DELETE FROM {table}" for table in tables))
    async with AsyncExitStack() as stack:
        service = Service(mode, admin.info.host, stack)
        await APPLICATIONS[application](service)
        await script(client := Client(service))
    assert admin.execute("SELECT gid FROM pg_prepared_xacts").fetchall() == []
    rows = [f"{table}: {name}" for table in tables for (name,) in admin.execute(f"SELECT name FROM {table}")]
    return Observation(
        client.responses, sorted(rows), sorted(service.hooks), service.errors, client.in_use, len(service.connections)
    )


def as_documented(own: Observation, application: str, mode: Mode) -> Observation:
    """
    Return the behaviour to expect when the application uses coordlib.

    `own` is the behaviour observed with the framework's own transactions. This function adjusts it for the differences
    that coordlib documents.
    """
    if mode == "caller" or not application.startswith("django"):
        return own
    expected = replace(own, responses=dict(own.responses))
    if "deferred" in own.responses:
        # A Django callee checks deferred constraints when it votes, after building its response, so the error goes to
        # the caller instead.
        expected.responses["deferred"] = 200, {"identity": "ada as ada", "timeouts": ""}
        expected.errors = [error for error in own.errors if error != "IntegrityError"]
    return expected


# The cases that are not marked as slow cover each framework and each script.
QUICK = {("django-plain", successes), ("django-atomic_requests", errors), ("flask", burst), ("fastapi-asyncpg", errors)}
CASES = [
    pytest.param(*case, marks=() if case in QUICK else pytest.mark.slow)
    for case in product(APPLICATIONS, [successes, errors, burst])
]


@pytest.mark.parametrize(("application", "script"), CASES)
def test_an_application_behaves_as_with_its_own_transactions(
    admin: psycopg.Connection[Any], application: str, script: Any
) -> None:
    own = asyncio.run(observe(admin, application, script, "own"))
    assert len(own.hooks) == {successes: 4, errors: 1, burst: BURST}[script] == len(own.rows) / 2
    modes: list[Mode] = ["caller", "callee"]
    for mode in modes:
        found, expected = (
            asyncio.run(observe(admin, application, script, mode)),
            as_documented(own, application, mode),
        )
        if script is burst or application == "django-pool":
            # Which connection serves a request depends on timing, but only pooled connections may be used.
            assert found.connection_count <= max(own.connection_count, POOL_SIZE)
            found.connection_count = expected.connection_count
        assert vars(found) == vars(expected), mode
