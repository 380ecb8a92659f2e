"""Check what coordlib replaces in other libraries. Patches last for the life of a process, so each test starts one."""

from __future__ import annotations

import json
import subprocess
import sys
from pathlib import Path
from textwrap import dedent

import pytest
from psycopg.conninfo import conninfo_to_dict

from tests.support.databases import Maria, Postgres


def run(*parts: str, argument: str = "[{}, {}]") -> None:
    command = [sys.executable, "-c", "\n".join(map(dedent, parts)), argument]
    subprocess.run(command, check=True, timeout=120, cwd=Path(__file__).parents[2])


@pytest.fixture
def addresses(postgres: Postgres, maria: Maria) -> str:
    return json.dumps([conninfo_to_dict(postgres.conninfo), maria.options])


BEFORE = """
from tests.support.patched_program import *
from django.db import connections
wrapper = connections["default"]
before = functions(wrapper)

import coordlib, coordlib.contrib.django, coordlib.contrib.httpx, coordlib.contrib.requests, pytest
from coordlib.databases import MariaDB, PostgreSQL
cluster = settings.COORDLIB_HANDLE = coordlib.local()
settings.COORDLIB_DATABASES = {"default": {"is_durable": False}}
"""


def test_locks_maps_counters_and_ids_patch_only_what_locks_need() -> None:
    program = """
        with cluster.lock("door") as grant, coordlib.contrib.django.lock("gate"):
            cluster.map("stock").put("bolts", 1, guard=grant)
            cluster.map("stock").update({"bolts": 2, "nuts": 3})
            cluster.counter("visits").add(1)
            cluster.ids().mint()
        from coordlib.patches import When, patch
        assert not (undeclared := [each for each in replaced(before, wrapper) if not is_declared(*each)]), undeclared
        assert {each.when for each in patch._installed} == {When.LOCKS}
        assert not wrapper.execute_wrappers
    """
    run(BEFORE, program)


def test_importing_any_module_of_coordlib_patches_nothing() -> None:
    run("""
        from tests.support.patched_program import *
        import aiohttp, dramatiq, huey, pkgutil, rq

        before = functions()
        import coordlib
        from coordlib.patches import patch

        for module in pkgutil.walk_packages(coordlib.__path__, "coordlib."):
            if not module.name.endswith("__main__"):
                try:
                    import_module(module.name)
                except ImportError:
                    assert module.name.startswith(("coordlib.contrib.", "coordlib.node.etcd_log.")), module.name
        assert "coordlib.integrations.deferral.celery" in sys.modules
        assert not (found := replaced(before)), found
        assert not patch._installed
    """)


def test_everything_that_transactions_replace_is_declared(addresses: str) -> None:
    program = """
        orders = cluster.resource(PostgreSQL("orders", is_durable=False, **POSTGRESQL))
        stock = cluster.resource(MariaDB("stock", is_durable=False, **MARIADB))
        engine = sys.modules["sqlalchemy"].create_engine("postgresql+psycopg://", connect_args=POSTGRESQL)
        before = functions(engine, engine.pool, engine.dialect) | before
        coordlib.contrib.django.TransactionMiddleware(print)
        cluster.resource(coordlib.databases.SQLAlchemy("engine", engine, is_durable=False))
        with cluster.transaction(timeout=60) as tx:
            connections["default"].cursor().execute("SELECT 1")
            drivers = tx.enlist(orders), tx.enlist(orders)._prepared, tx.enlist(stock)
            found = replaced(before, wrapper, engine, engine.pool, engine.dialect, *drivers)
        assert {"shutdown", "__getitem__", "ensure_connection", "query", "recreate"} <= {name for _, name in found}
        assert not (undeclared := [each for each in found if not is_declared(*each)]), undeclared
        assert not [owner for owner, _ in replaced(before, *drivers) if owner in drivers]
    """
    run(BEFORE, program, argument=addresses)


ENGINE = "cluster.resource(SQLAlchemy('orders', sqlalchemy.create_engine('%s://')))"
SET_UP = """
import aiohttp, celery.result, flask, psycopg, pymysql, rest_framework.views, sqlalchemy.orm
from coordlib.contrib.aiohttp import ClientMiddleware
from coordlib.contrib.django import TransactionMiddleware, register_databases
from coordlib.contrib.web import WSGIMiddleware
from coordlib.databases import SQLAlchemy
from django.db.backends.base.base import BaseDatabaseWrapper
"""


@pytest.mark.parametrize(
    ("change", "set_up"),
    [
        ("del flask.Flask.dispatch_request", "WSGIMiddleware(print, cluster, paths=[])"),
        ("del rest_framework.views.APIView.handle_exception", "TransactionMiddleware(print)"),
        ("del sys.modules['asgiref.sync']._restore_context", "TransactionMiddleware(print)"),
        ("del BaseDatabaseWrapper._prepare_cursor", "register_databases()"),
        ("del psycopg.BaseConnection._get_tx_start_command", "register_databases()"),
        ("del psycopg.BaseConnection._get_tx_start_command", "cluster.resource(PostgreSQL('orders'))"),
        ("del pymysql.Connection._read_packet", "cluster.resource(MariaDB('stock'))"),
        ("del pymysql.Connection._read_packet", ENGINE % "mysql+pymysql"),
        ("del sqlalchemy.util.ScopedRegistry.clear", ENGINE % "postgresql+psycopg"),
        ("del sqlalchemy.orm.Session._merge", ENGINE % "postgresql+psycopg"),
        ("sqlalchemy.Pool.connect = lambda pool, is_fresh=False: None", ENGINE % "postgresql+psycopg"),
        ("del celery.result.AsyncResult._get_task_meta", "coordlib.defer_until_commit('celery')"),
        ("del aiohttp.ClientSession._request", "ClientMiddleware('http://shop')"),
    ],
)
def test_a_patch_that_does_not_fit_fails_the_set_up_and_every_transaction(change: str, set_up: str) -> None:
    program = f"""
        with pytest.raises(coordlib.ConfigError, match="coordlib cannot (patch|read) .* tested version"):
            {set_up}
        with pytest.raises(coordlib.ConfigError, match="coordlib cannot"), cluster.transaction(timeout=60):
            pytest.fail("the transaction began")
    """
    run(BEFORE, SET_UP, change, program)


@pytest.mark.parametrize(
    "change",
    [
        "del starlette.middleware.exceptions.ExceptionMiddleware",
        "starlette.middleware.errors.ServerErrorMiddleware.handler = property(fset=lambda *_: None)",
    ],
)
def test_uvicorn_does_not_start_an_application_whose_patches_do_not_fit(
    change: str, capfd: pytest.CaptureFixture[str]
) -> None:
    imports = "import coordlib, coordlib.contrib.web, contextlib, fastapi, starlette, uvicorn"
    program = """
        app = fastapi.FastAPI()
        app.add_middleware(coordlib.contrib.web.ASGIMiddleware, cluster=coordlib.local(), paths=["/"])
        server = uvicorn.Server(uvicorn.Config(app, port=0, limit_max_requests=0))
        with contextlib.suppress(SystemExit):
            server.run()
        assert not server.started
    """
    run(imports, change, program)
    assert "Upgrade coordlib, or use a tested version" in capfd.readouterr().err


def test_new_optional_parameters_reach_the_functions_that_we_wrap(addresses: str) -> None:
    changes = """
        import asyncio, pymysql
        from starlette.background import BackgroundTask

        given, call, query = [], BackgroundTask.__call__, pymysql.Connection.query

        async def call_with_option(task, *, shield=False):
            given.append(shield)
            await call(task)

        def query_with_option(connection, sql, unbuffered=False, label=None):
            given.extend([label] if label else [])
            return query(connection, sql, unbuffered)

        BackgroundTask.__call__, pymysql.Connection.query = call_with_option, query_with_option
    """
    program = """
        stock = cluster.resource(MariaDB("stock", is_durable=False, **MARIADB))
        with cluster.transaction(timeout=60) as tx:
            tx.enlist(stock).query("DO 1", label="first")
            task = BackgroundTask(given.append, "ran")
        asyncio.run(task(shield=True))
        assert given == ["first", True, "ran"], given
    """
    run(BEFORE, changes, program, argument=addresses)


def test_a_framework_that_is_still_being_imported_is_patched_afterwards(tmp_path: Path) -> None:
    (tmp_path / "tokens.py").write_text(
        "from __main__ import cluster\nwith cluster.transaction(timeout=60): pass\nclass Token: pass\n"
    )
    run(f"""
        import coordlib, django, sys
        from django.conf import settings

        sys.path.append({str(tmp_path)!r})
        settings.configure(REST_FRAMEWORK={{"DEFAULT_AUTHENTICATION_CLASSES": ["tokens.Token"]}})
        django.setup()
        cluster = coordlib.local()
        from rest_framework.views import APIView

        with cluster.transaction(timeout=60):
            assert "tokens" in sys.modules and hasattr(APIView.handle_exception, "__wrapped__")
    """)


def test_writes_are_refused_in_a_program_that_has_registered_nothing() -> None:
    run("""
        import coordlib, pytest, sqlalchemy
        from django.conf import settings
        from django.db import connection

        settings.configure(DATABASES={"default": {"ENGINE": "django.db.backends.sqlite3", "NAME": ":memory:"}})
        with coordlib.local() as cluster, sqlalchemy.create_engine("sqlite://").connect() as other:
            for execute in other.exec_driver_sql, lambda sql: connection.cursor().execute(sql):
                execute("CREATE TABLE note (body text)")
                with pytest.raises(coordlib.UsageError, match="not registered"), cluster.transaction(timeout=60):
                    execute("INSERT INTO note VALUES ('lost')")
    """)


@pytest.mark.slow
def test_under_gevent_psycopg2_must_be_cooperative(addresses: str) -> None:
    program = """
        from gevent import monkey; monkey.patch_all()
        import coordlib, json, psycopg2.extras, pytest, sqlalchemy, sys
        from coordlib.databases import SQLAlchemy

        engine = sqlalchemy.create_engine("postgresql+psycopg2://", connect_args=json.loads(sys.argv[1])[0])
        with coordlib.local() as cluster:
            orders = cluster.resource(SQLAlchemy("orders", engine, is_durable=False))
            with pytest.raises(coordlib.ConfigError, match="psycogreen"), cluster.transaction(timeout=60) as tx:
                tx.enlist(orders).scalar(sqlalchemy.select(1))
            psycopg2.extensions.set_wait_callback(psycopg2.extras.wait_select)
            with cluster.transaction(timeout=60) as tx:
                tx.enlist(orders).scalar(sqlalchemy.select(1))
    """
    run(program, argument=addresses)


def test_a_missing_target_fails_initiators_and_callees_but_not_plain_requests() -> None:
    run("""
        import contextvars, coordlib, flask, httpx, pytest, sys, types
        from coordlib.contrib.httpx import Transport
        from coordlib.contrib.web import WSGIMiddleware

        cluster, app, served = coordlib.local(), flask.Flask("shop"), []
        app.get("/")(lambda: served.append(1) or "fine")
        callee = WSGIMiddleware(app, cluster, paths=["/"])
        server = httpx.WSGITransport(lambda *request: contextvars.Context().run(callee, *request))
        client = httpx.Client(transport=Transport(["http://shop"], transport=server))
        message = "cannot patch rest_framework.views.APIView.handle_exception.*tested version of Django REST framework"

        @cluster.participant("stock")
        class Stock:
            def reserve(self):
                served.append(1)

        cluster.host_services()
        with pytest.raises(coordlib.CoordError, match=message), cluster.transaction(timeout=60):
            with pytest.raises(coordlib.TransactionAborted, match=message):
                with cluster.transaction(timeout=60, propagation="requires_new"):
                    sys.modules["rest_framework.views"] = types.ModuleType("views")
                    client.get("http://shop/")
            cluster.service("stock").reserve()
        with pytest.raises(coordlib.ConfigError, match=message), cluster.transaction():
            served.append(1)
        assert not served
        assert client.get("http://shop/").text == "fine"
    """)


def test_a_misfit_that_shows_during_a_request_prevents_the_commit() -> None:
    run("""
        import asyncio, coordlib, pytest
        from starlette.middleware.errors import ServerErrorMiddleware

        async def app(*request):
            cluster.map("stock")["bolts"] = 1

        cluster, middleware = coordlib.local(), ServerErrorMiddleware(app)
        del middleware.handler
        with pytest.raises(coordlib.ConfigError, match="cannot read .*handler"), cluster.transaction(timeout=60):
            asyncio.run(middleware({"type": "http"}, None, None))
        assert not list(cluster.map("stock"))
    """)


def test_transactions_tolerate_the_wrappers_of_tracers_and_the_loss_of_an_inessential_patch() -> None:
    run("""
        import coordlib, uvicorn
        from coordlib.contrib.web import WSGIMiddleware
        from starlette.middleware import errors, exceptions

        errors.ServerErrorMiddleware.__call__ = lambda *arguments, **options: None
        exceptions.ExceptionMiddleware.__call__ = lambda app, a, b, c, **options: None
        del uvicorn.Server.shutdown
        cluster = coordlib.local()
        WSGIMiddleware(print, cluster, paths=["/"])
        with cluster.transaction(timeout=60):
            cluster.map("stock")["bolts"] = 1
    """)
