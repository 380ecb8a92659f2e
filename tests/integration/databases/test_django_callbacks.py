"""Tests of the connections of callbacks that use Django, in a process that need not register anything."""

from __future__ import annotations

import subprocess
import sys
from pathlib import Path

import pytest

from tests.support.programs import ROOT

pytestmark = pytest.mark.slow

# This runs in a process of its own, because the patches for transactions cannot be removed once they are installed.
PROGRAM = """
import asyncio, queue, sys
import coordlib, coordlib.databases
from coordlib.testing.databases import PostgreSQLServer

changes, is_registered = eval(sys.argv[1]), sys.argv[2] == "True"
results = queue.SimpleQueue()

def use_django(kind):
    try:
        with transaction.atomic(), connection.cursor() as cursor:
            cursor.execute("SELECT pg_backend_pid()")
            results.put((kind, cursor.fetchone()[0]))
    except Exception as error:
        results.put((kind, error))

def callback(kind):
    if kind.startswith("async"):
        return lambda _: sync_to_async(use_django)(kind)
    if is_registered:
        return cluster.transactional(lambda _: use_django(kind))
    return lambda _: use_django(kind)

async def expect(kind, cause):
    sessions = []
    for restarts in (False, False, True):
        if restarts:
            await asyncio.to_thread(server.restart)
        await asyncio.to_thread(cause, len(sessions))
        seen, session = await asyncio.to_thread(results.get, timeout=60)
        assert seen == kind and type(session) is int, (kind, seen, session)
        sessions.append(session)
    if "OPTIONS" not in changes and (changes or not is_registered):
        assert sessions[0] == sessions[1], f"{kind} has not kept its connection"

def append(kind):
    return lambda _: cluster.stream("order").append((kind, {}))

async def main():
    with cluster.consumer_group("group", {"group": callback("group")}):
        await expect("group", append("group"))
    if is_registered:
        return
    with cluster.projection("projection", {"projection": callback("projection")}):
        await expect("projection", append("projection"))
    for kind, shared in ("watch", cluster.map("map")), ("eventual", cluster.map("other", consistency="eventual")):
        with shared.watch(on_change=callback(kind)):
            await expect(kind, lambda number: shared.put("key", number))
    async with coordlib.AsyncCluster.local() as other:
        def in_loop(start):
            return lambda number: asyncio.run_coroutine_threadsafe(start(number), loop).result()

        loop = asyncio.get_running_loop()
        async with other.consumer_group("group", {"Paid": callback("async group")}):
            await expect("async group", in_loop(lambda _: other.stream("order").append(("Paid", {}))))
        async with other.map("map").watch(on_change=callback("async watch")):
            await expect("async watch", in_loop(lambda number: other.map("map").put("key", number)))

with PostgreSQLServer(fsync="off") as server, coordlib.local() as cluster:
    import django
    from asgiref.sync import sync_to_async
    from django.conf import settings
    from django.db import connection, transaction

    database = {"ENGINE": "django.db.backends.postgresql", "NAME": "postgres", "USER": "coordlib"}
    settings.configure(DATABASES={"default": {**database, "HOST": str(server.directory), **changes}})
    django.setup()
    if is_registered:
        cluster.resource(coordlib.databases.Django("orders", is_durable=False))
    asyncio.run(main())
    connection.close_pool()
"""

POOL = {"OPTIONS": {"pool": {"min_size": 3, "max_size": 3}}}


@pytest.mark.usefixtures("postgresql_server")  # skips or fails the test if PostgreSQL is missing
@pytest.mark.parametrize(
    ("changes", "is_registered"),
    [({}, False), ({"CONN_MAX_AGE": None}, False), (POOL, False), (POOL, True)],
    ids=["default", "persistent", "pool", "registered pool"],
)
def test_the_first_callback_after_a_restart_gets_a_working_connection(
    changes: dict[str, object], is_registered: bool
) -> None:
    command = [sys.executable, "-c", PROGRAM, repr(changes), str(is_registered)]
    done = subprocess.run(command, cwd=ROOT, capture_output=True, text=True, check=False)
    assert done.returncode == 0, done.stderr


COUNTING_PROGRAM = """
import asyncio, queue, sys
import coordlib
from coordlib.testing.databases import PostgreSQLServer

results = queue.SimpleQueue()

def use_django(*_):
    with connection.cursor() as cursor:
        cursor.execute("SELECT pg_backend_pid()")
        results.put((cursor.fetchone()[0], cache._cache.get_client().client_id(), translation.get_language()))
    translation.activate("fr")

def expect(kind):
    sessions, clients, languages = map(set, zip(*(results.get(timeout=60) for _ in range(20))))
    assert languages == {"en-us"}, (kind, languages)
    limit = 16 if kind == "service" else 1  # one for each thread
    assert len(sessions) <= limit and len(clients) <= len(sessions), (kind, sessions, clients)

class Service:
    def call(self) -> None:
        use_django()

async def main():
    async with coordlib.AsyncCluster.local() as other:
        await other.stream("order").append([("Paid", {})] * 20)
        async with other.consumer_group("group", {"Paid": sync_to_async(use_django)}):
            await asyncio.to_thread(expect, "async group")
        async with other.map("map").watch(on_change=sync_to_async(use_django)):
            await other.map("map").update(dict.fromkeys(range(20)))
            await asyncio.to_thread(expect, "async watch")

with PostgreSQLServer(fsync="off") as server, coordlib.local() as cluster:
    import django
    from asgiref.sync import sync_to_async
    from django.conf import settings
    from django.core.cache import cache
    from django.db import connection
    from django.utils import translation

    database = {"ENGINE": "django.db.backends.postgresql", "NAME": "postgres", "USER": "coordlib"}
    redis = {"BACKEND": "django.core.cache.backends.redis.RedisCache", "LOCATION": f"unix://{sys.argv[1]}"}
    settings.configure(DATABASES={"default": {**database, "HOST": str(server.directory)}}, CACHES={"default": redis})
    django.setup()
    cluster.stream("order").append([("Paid", {})] * 20)
    with cluster.consumer_group("group", {"Paid": use_django}):
        expect("group")
    with cluster.projection("projection", {"Paid": use_django}, into=cluster.map("view")):
        expect("projection")
    with cluster.map("map").watch(on_change=use_django):
        cluster.map("map").update(dict.fromkeys(range(20)))
        expect("watch")
    cluster.participant("service")(Service())
    cluster.host_services()
    for _ in range(20):
        cluster.service(Service).call()
    expect("service")
    asyncio.run(main())
"""


@pytest.mark.usefixtures("postgresql_server")
def test_callbacks_keep_their_connections_to_the_database_and_the_cache_but_not_their_language(
    redis_socket: Path,
) -> None:
    command = [sys.executable, "-c", COUNTING_PROGRAM, str(redis_socket)]
    done = subprocess.run(command, cwd=ROOT, capture_output=True, text=True, check=False)
    assert done.returncode == 0, done.stderr
