"""The connections that finish a Django callee's branches can log in whenever the application can."""

from __future__ import annotations

import sys
from collections.abc import Callable, Iterator
from importlib import import_module
from pathlib import Path
from types import ModuleType
from typing import Any

import psycopg
import pymysql
import pytest
from django.db import connection

import coordlib
from coordlib.databases.django.connector import AliasConnector
from coordlib.databases.django.resource import Django
from coordlib.testing.databases import PostgreSQLServer
from tests.support import services
from tests.support.database_servers import running
from tests.support.databases import sql
from tests.support.pgbouncer import PgBouncer

pytestmark = pytest.mark.usefixtures("long_commit_timeouts")

Register = Callable[..., Django]
only_postgresql = pytest.mark.parametrize("database", ["postgresql"], indirect=True)


@pytest.fixture
def logins(
    database: dict[str, Any], monkeypatch: pytest.MonkeyPatch, request: pytest.FixtureRequest
) -> list[dict[str, Any]]:
    """Install the backend "vault", which supplies a password and a port. Return the parameters of its calls."""
    calls: list[dict[str, Any]] = []
    choices = getattr(request, "param", {})
    base: Any = import_module(f"{database['ENGINE']}.base").DatabaseWrapper

    class DatabaseWrapper(base):  # type: ignore[misc]
        def get_new_connection(self, parameters: dict[str, Any]) -> Any:
            calls.append(parameters)
            return super().get_new_connection(parameters | {"password": "token", "port": 5432} | choices)

    module = ModuleType("vault.base")
    vars(module)["DatabaseWrapper"] = DatabaseWrapper
    monkeypatch.setitem(sys.modules, "vault.base", module)
    return calls


@pytest.fixture
def account(database: dict[str, Any]) -> Iterator[dict[str, Any]]:
    """Yield the settings for an account that needs the password "token"."""
    if "postgresql" in database["ENGINE"]:
        with running(lambda: PostgreSQLServer(fsync="off")) as server:
            with psycopg.connect(server.dsn(), autocommit=True) as admin:
                admin.execute("CREATE ROLE vault LOGIN SUPERUSER PASSWORD 'token'")
            (server.directory / "data/pg_hba.conf").write_text("local all all scram-sha-256\n")
            server.restart()
            yield {"ENGINE": "vault", "USER": "vault", "HOST": str(server.directory)}
        return
    with pymysql.connect(unix_socket=database["HOST"], user="root", ssl_disabled=True) as root:
        sql(root, "CREATE USER vault@localhost IDENTIFIED BY 'token'")
        sql(root, "GRANT ALL ON *.* TO vault@localhost")
        yield {"ENGINE": "vault", "USER": "vault"}
        sql(root, "DROP USER vault@localhost")


@pytest.mark.usefixtures("logins")
@pytest.mark.parametrize("password", ["", "expired"])
def test_a_callee_commits_if_its_backend_supplies_the_password(
    account: dict[str, Any], cluster: coordlib.Cluster, register: Register, password: str
) -> None:
    register(PASSWORD=password, **account)
    with cluster.transaction() as tx:
        services.call(cluster, lambda _: sql(connection, "INSERT INTO django_row VALUES ('a')"))
    assert (sql(connection, "SELECT name FROM django_row"), tx.unfinished) == ([("a",)], ())


@only_postgresql
def test_the_backend_is_remembered_and_gets_the_changes_but_not_djangos_pool(
    account: dict[str, Any], logins: list[dict[str, Any]], register: Register
) -> None:
    register(**account)
    connection.settings_dict["OPTIONS"] = {"pool": True}
    connector = AliasConnector("default", "psycopg", {"application_name": "finishing"})
    for _ in range(2):
        with connector.connect() as opened:
            assert sql(opened, "SHOW application_name") == [("finishing",)]
        connection.settings_dict["PASSWORD"] = "token"  # the driver alone would now succeed
    assert sum("application_name" in parameters for parameters in logins) == 2
    connection.settings_dict["OPTIONS"] = {}


@only_postgresql
@pytest.mark.usefixtures("logins")
def test_a_backend_that_would_bypass_finish_via_is_refused(account: dict[str, Any], register: Register) -> None:
    register(**account)
    directory = Path(account["HOST"])
    (directory / ".s.PGSQL.6432").symlink_to(directory / ".s.PGSQL.5432")
    with pytest.raises(coordlib.ConfigError, match="replaces its port"):
        AliasConnector("default", "psycopg", {"port": 6432}).connect()


@only_postgresql
def test_the_backend_is_not_used_without_a_rejected_login(logins: list[dict[str, Any]], register: Register) -> None:
    """It could lend a connection from a pool, which requests that wait for a branch may have exhausted."""
    register(ENGINE="vault")
    logins.clear()
    AliasConnector("default", "psycopg", {}).connect().close()
    with pytest.raises(psycopg.OperationalError):
        AliasConnector("default", "psycopg", {"port": 1}).connect()
    assert logins == []


@only_postgresql
@pytest.mark.usefixtures("logins")
def test_a_callee_votes_no_if_only_its_backend_can_find_the_server(
    cluster: coordlib.Cluster, register: Register
) -> None:
    register(ENGINE="vault", PORT=1)
    with pytest.raises(coordlib.TransactionAborted, match="cannot open a connection"), cluster.transaction():
        services.call(cluster, lambda _: sql(connection, "INSERT INTO django_row VALUES ('a')"))
    assert sql(connection, "SELECT gid FROM pg_prepared_xacts") == []
    connection.settings_dict["PORT"] = 5432


@only_postgresql
@pytest.mark.usefixtures("logins")
@pytest.mark.parametrize("logins", [{"dbname": "postgres"}], indirect=True)
def test_a_callee_votes_no_if_its_backend_chooses_another_database(
    cluster: coordlib.Cluster, register: Register
) -> None:
    register(ENGINE="vault", NAME="template1")
    with pytest.raises(coordlib.TransactionAborted, match="would commit in 'template1'"), cluster.transaction():
        services.call(cluster, lambda _: sql(connection, "INSERT INTO django_row VALUES ('a')"))
    assert sql(connection, "SELECT gid FROM pg_prepared_xacts") == []


@pytest.fixture
def pooler(postgresql_server: PostgreSQLServer) -> Iterator[PgBouncer]:
    with running(lambda: PgBouncer(postgresql_server)) as started:
        yield started


@only_postgresql
@pytest.mark.usefixtures("logins")
@pytest.mark.parametrize("logins", [{"dbname": "finish"}], indirect=True)
def test_a_callee_commits_if_its_backend_chooses_another_name_for_the_database(
    pooler: PgBouncer, cluster: coordlib.Cluster, register: Register
) -> None:
    register(ENGINE="vault", HOST=str(pooler.directory), finish_via={"dbname": "finish"})
    with cluster.transaction():
        services.call(cluster, lambda _: sql(connection, "INSERT INTO django_row VALUES ('a')"))
    assert sql(connection, "SELECT name FROM django_row") == [("a",)]
