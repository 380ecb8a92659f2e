"""Fixtures that connect Django to the test servers, or start further servers."""

from __future__ import annotations

import contextlib
import sys
from collections.abc import Callable, Iterator
from importlib import import_module
from typing import Any

import django
import pymysql
import pytest
from django.conf import settings
from django.db import connections

import coordlib
from coordlib.databases.django.resource import Django
from coordlib.testing.databases import PostgreSQLServer
from tests.support.database_servers import import_driver, running
from tests.support.replication import ReplicatedPostgreSQL


@pytest.fixture(scope="module", params=["postgresql", "mariadb", "mysql"])
def database(request: pytest.FixtureRequest) -> dict[str, Any]:
    """Configure Django, and return a `DATABASES` entry for a test server."""
    if not settings.configured:
        settings.configure(LOGGING_CONFIG=None, TIME_ZONE="UTC")
    django.setup()
    server = request.getfixturevalue(f"{request.param}_server")
    if request.param == "postgresql":
        engine = "django.db.backends.postgresql"
        return {"ENGINE": engine, "NAME": "postgres", "USER": "coordlib", "HOST": str(server.directory)}
    driver = "pymysql" if request.param == "mariadb" else "MySQLdb"
    _load_mysql_backend(driver)
    with pymysql.connect(**server.options()) as admin:
        admin.cursor().execute("CREATE DATABASE IF NOT EXISTS django")
    return {
        "ENGINE": "django.db.backends.mysql",
        "NAME": "django",
        "USER": "root",
        "HOST": str(server.socket),
        "OPTIONS": {"ssl_disabled": True} if driver == "pymysql" else {},
    }


def _load_mysql_backend(driver: str) -> None:
    """Import Django's backend again, for `driver`. `install_as_MySQLdb()` alone would affect all later tests."""

    def unload(package: str) -> dict[str, Any]:
        return {name: sys.modules.pop(name) for name in list(sys.modules) if name.startswith(package)}

    import_driver(driver)
    unload("django.db.backends.mysql")
    if driver == "pymysql":
        mysqlclient = unload("MySQLdb")
        pymysql.install_as_MySQLdb()
        import_module("django.db.backends.mysql.base")
        unload("MySQLdb")
        sys.modules.update(mysqlclient)


@pytest.fixture
def register(cluster: coordlib.Cluster, database: dict[str, Any]) -> Iterator[Callable[..., Django]]:
    """Yield a function that adds a database alias, registers it with the cluster, and empties its test table."""
    before, resources = dict(connections.settings), []

    def forget(alias: str) -> None:
        with contextlib.suppress(AttributeError):
            del connections[alias]

    def register(alias: str = "default", finish_via: dict[str, Any] | None = None, **changes: Any) -> Django:
        connections.settings[alias] = connections.configure_settings({"default": database | changes})["default"]
        forget(alias)
        resources.append(cluster.resource(Django(alias=alias, is_durable=False, finish_via=finish_via)))
        with connections[alias].cursor() as cursor:
            cursor.execute("CREATE TABLE IF NOT EXISTS django_row (name VARCHAR(99) PRIMARY KEY)")
            cursor.execute("DELETE FROM django_row")
        return resources[-1]

    yield register
    cluster.close()
    for resource in resources:
        assert resource.prepared() == []
        resource.close()
        connections[resource.alias].close()
        getattr(connections[resource.alias], "close_pool", tuple)()
        forget(resource.alias)
    connections.settings.clear()
    connections.settings.update(before)


@pytest.fixture(scope="module")
def others() -> Iterator[ReplicatedPostgreSQL]:
    """Yield a PostgreSQL primary and its standby, which are unrelated to the usual test server."""
    with contextlib.ExitStack() as stack:
        servers = ReplicatedPostgreSQL(stack, stack.enter_context(running(lambda: PostgreSQLServer(fsync="off"))))
        servers.add_standby(is_synchronous=False)
        yield servers
