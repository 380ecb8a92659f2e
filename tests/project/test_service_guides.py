"""Run the web services in the guides as printed, in separate processes."""

from __future__ import annotations

import re
import socket
import subprocess
import sys
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, contextmanager
from pathlib import Path

import httpx
import psycopg
import pytest

import coordlib
from coordlib.testing.databases import PostgreSQLServer
from coordlib.testing.ports import free_port
from examples.shop.programs import Broker
from tests.support.database_servers import running
from tests.support.programs import until
from tests.support.settings import clean_environment

pytestmark = pytest.mark.slow

ROOT = Path(__file__).resolve().parents[2]
TIMEOUT_SECONDS = 60

# The service that the guides' examples call.
BILLING = """
import coordlib
from coordlib.contrib.web import WSGIMiddleware
from coordlib.databases import SQLAlchemy
from flask import Flask, request
from sqlalchemy import create_engine, text

app = Flask(__name__)
engine = create_engine("postgresql+psycopg:///billing")
cluster = coordlib.Cluster.from_env()
cluster.resource(SQLAlchemy("billing", engine))
app.wsgi_app = WSGIMiddleware(app.wsgi_app, cluster, paths=["POST /charges"])

@app.post("/charges")
def charge():
    with engine.begin() as db:
        db.execute(text("INSERT INTO charges VALUES (:order, :cents)"), request.json)
    return "", 201
"""

# The files that a reader already has, to which the guide adds its own.
EXISTING_FILES = {
    "django": {
        "settings.py": """
INSTALLED_APPS, MIDDLEWARE, ALLOWED_HOSTS, ROOT_URLCONF = ["shop"], [], ["*"], "shop.urls"
DATABASES = {"default": {"ENGINE": "django.db.backends.postgresql", "NAME": "orders", "ATOMIC_REQUESTS": True}}
SECRET_KEY = "for tests"
""",
        "urls.py": """
from django.urls import path
from shop import views

urlpatterns = [
    path("orders/<int:cents>", views.place_order),
    path("orders/<int:order_id>/tips/<int:cents>", views.add_tip),
    path("orders/<int:order_id>/cancel", views.cancel_order),
    path("orders/<int:order_id>/clear", views.clear_order),
]
""",
    },
    "fastapi": {},
    "sqlalchemy": {
        "models.py": """
from sqlalchemy import BigInteger, Column, create_engine, orm

engine = create_engine("postgresql+psycopg:///orders")
Session = orm.sessionmaker(engine)

class Order(orm.declarative_base()):
    __tablename__ = "shop_order"
    id = Column(BigInteger, primary_key=True)
    cents = Column(BigInteger)
"""
    },
    # This service uses a plain driver. No page prints it in full.
    "driver": {
        "web.py": """
import os
import coordlib
import httpx
from coordlib.contrib.httpx import Transport
from coordlib.contrib.web import WSGIMiddleware
from coordlib.databases import PostgreSQL
from flask import Flask

cluster = coordlib.Cluster.from_env()
orders = cluster.resource(PostgreSQL("orders", "dbname=orders"))
app = Flask(__name__)
app.wsgi_app = WSGIMiddleware(app.wsgi_app, cluster, paths=["POST /orders/*"])
billing = httpx.Client(base_url=os.environ["BILLING"], transport=Transport(os.environ["BILLING"]), timeout=60)

@app.post("/orders/<int:cents>")
@cluster.transactional
def place_order(cents):
    order = cluster.ids().mint()
    cluster.current_transaction().enlist(orders).execute("INSERT INTO shop_order VALUES (%s, %s)", (order, cents))
    billing.post("/charges", json={"order": order, "cents": cents}).raise_for_status()
    return {"order": str(order)}
"""
    },
}
SERVERS = {  # the command that serves each stack, up to the port
    "django": "django runserver --noreload",
    "fastapi": "uvicorn shop.web:app --workers 2 --timeout-worker-healthcheck 60 --port",
    "sqlalchemy": "uvicorn shop.web:app --port",
    "driver": "flask --app shop.web run --port",
}
CELERY_APPS = {"django": "shop", "fastapi": "shop.tasks"}

# The lifespan that the guide to FastAPI describes for its sweeper.
SWEEPING_APP = """
import asyncio, contextlib
from fastapi import FastAPI
from shop.sweeper import cluster, sweep

@contextlib.asynccontextmanager
async def lifespan(app):
    await cluster.start(wait=False)
    sweeping = asyncio.create_task(sweep())
    yield
    await cluster.close()
    await sweeping

app = FastAPI(lifespan=lifespan)
"""


def _is_listening(port: int) -> bool:
    with socket.socket() as probe:
        return probe.connect_ex(("127.0.0.1", port)) == 0


class Laptop:
    """A reader's machine, with a PostgreSQL server, a development cluster and a project in `directory`."""

    def __init__(self, server: PostgreSQLServer, directory: Path) -> None:
        self.server = server
        self.directory = directory
        self.ports = {"8000": free_port(), "8001": free_port()}
        self.environment = clean_environment() | {
            "BILLING": f"http://127.0.0.1:{self.ports['8001']}",
            "CELERY_BROKER_URL": "memory://",
            "COORDLIB_LOCAL_DIR": str(directory / ".coordlib"),
            "COORDLIB_TRANSACTION_TIMEOUT": str(TIMEOUT_SECONDS),
            "PGHOST": str(server.directory),
            "PGUSER": "coordlib",
        }
        self.environment.pop("DJANGO_SETTINGS_MODULE", None)

    def query(self, database: str, sql: str) -> list[tuple[object, ...]]:
        with psycopg.connect(self.server.dsn(database), autocommit=True) as connection:
            cursor = connection.execute(sql)
            return cursor.fetchall() if cursor.description else []

    def copy_files(self, page: str) -> None:
        """Append each block of a guide to the file that its first line names."""
        text = (ROOT / f"docs/guide/{page}.md").read_text("utf-8")
        for name, source in re.findall(r"^```python\n# ([\w/]+\.py)[^\n]*\n(.*?)^```", text, re.M | re.S):
            # By default, httpx would give up after 5 s, long before the transaction does.
            patient = re.sub(r"httpx\.\w*Client\(", rf"\g<0>timeout={TIMEOUT_SECONDS}, ", source)
            (self.directory / name).parent.mkdir(parents=True, exist_ok=True)
            with (self.directory / name).open("a") as file:
                file.write(re.sub("800[01]", lambda found: str(self.ports[found[0]]), patient))

    def install(self, stack: str) -> None:
        """Create the package `shop` and its tables."""
        (self.directory / "shop").mkdir()
        for name, source in {"__init__.py": "", **EXISTING_FILES[stack]}.items():
            (self.directory / "shop" / name).write_text(source)
        if stack != "driver":
            self.copy_files(stack)
        self.query("postgres", "CREATE DATABASE orders")
        if stack == "django":
            self.environment["DJANGO_SETTINGS_MODULE"] = "shop.settings"
            self.run("django makemigrations shop")
            self.run("django migrate")
        else:
            self.query("orders", "CREATE TABLE shop_order (id bigserial, cents bigint)")
            self.query("orders", "CREATE TABLE shop_receipt (order_id bigint PRIMARY KEY)")

    def post(self, path: str) -> httpx.Response:
        return httpx.post(f"http://127.0.0.1:{self.ports['8000']}{path}", timeout=TIMEOUT_SECONDS)

    def place_order(self, cents: int) -> int:
        return int(self.post(f"/orders/{cents}").raise_for_status().json()["order"])

    def output(self) -> str:
        """Return what all the commands have printed so far."""
        return (self.directory / "output").read_text()

    def run(self, command: str, status: int = 0) -> None:
        with self.running(command) as process:
            assert process.wait() == status

    @contextmanager
    def running(self, command: str) -> Iterator[subprocess.Popen[bytes]]:
        """Run `python -m` with `command`, and stop it with SIGTERM."""
        arguments = [sys.executable, "-u", "-m", *command.split()]
        with (
            (self.directory / "output").open("ab") as log,
            subprocess.Popen(arguments, cwd=self.directory, env=self.environment, stdout=log, stderr=log) as process,
        ):
            try:
                yield process
            finally:
                process.terminate()

    @contextmanager
    def serving(self, command: str, printed_port: str = "8000") -> Iterator[None]:
        port = self.ports[printed_port]
        with self.running(f"{command} {port}"):
            until(lambda: _is_listening(port))
            yield


@pytest.fixture
def laptop(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[Laptop]:
    """Yield a machine on which the billing service is running."""
    monkeypatch.setenv("COORDLIB_LOCAL_DIR", str(tmp_path / ".coordlib"))
    with running(PostgreSQLServer) as server:
        laptop = Laptop(server, tmp_path)
        laptop.query("postgres", "CREATE DATABASE billing")
        laptop.query("billing", "CREATE TABLE charges (id bigint, cents int)")
        (tmp_path / "billing.py").write_text(BILLING)
        with laptop.serving("flask --app billing run --port", "8001"):
            yield laptop
        sys.stdout.write(laptop.output())  # pytest shows this if the test has failed


@pytest.mark.parametrize("stack", SERVERS)
def test_the_service_in_a_guide_works_as_a_callee_and_as_a_caller(stack: str, laptop: Laptop) -> None:
    laptop.install(stack)
    laptop.copy_files("web-services")
    too_large_for_billing = 2**40

    with laptop.serving(SERVERS[stack]):
        laptop.run("abort", status=1)
        assert "aborted on purpose\n" in laptop.output()
        assert laptop.post(f"/orders/{too_large_for_billing}").status_code == 500
        order = laptop.place_order(7)
        until(lambda: not laptop.query("postgres", "TABLE pg_prepared_xacts"))

    assert laptop.query("orders", "TABLE shop_order") == laptop.query("billing", "TABLE charges") == [(order, 7)]


@pytest.mark.parametrize("stack", CELERY_APPS)
def test_concurrent_tips_under_the_lock_all_count(stack: str, laptop: Laptop) -> None:
    laptop.install(stack)
    with laptop.serving(SERVERS[stack]), ThreadPoolExecutor(4) as pool:
        order = laptop.place_order(100)
        assert order > 2**32  # the id comes from the generator, and not from a sequence
        replies = pool.map(laptop.post, [f"/orders/{order}/tips/1"] * 12)
        assert sorted(reply.json()["cents"] for reply in replies) == list(range(101, 113))
        if stack == "django":
            laptop.post(f"/orders/{order}/clear").raise_for_status()
            assert laptop.query("orders", "TABLE shop_order") == [(order, 0)]
        else:
            until(lambda: httpx.get(f"http://127.0.0.1:{laptop.ports['8000']}/ready").is_success)


@pytest.mark.parametrize("stack", CELERY_APPS)
def test_the_outbox_runs_one_task_for_each_committed_order(stack: str, laptop: Laptop) -> None:
    laptop.install(stack)
    # A second order with the same amount fails only when it prepares, after its event has been appended.
    laptop.query("orders", "ALTER TABLE shop_order ADD UNIQUE (cents) DEFERRABLE INITIALLY DEFERRED")
    celery = f"celery --app {CELERY_APPS[stack]}"

    with ExitStack() as programs:
        broker = programs.enter_context(running(Broker))
        laptop.environment["CELERY_BROKER_URL"] = broker.url
        programs.enter_context(laptop.serving(SERVERS[stack]))
        relay = programs.enter_context(laptop.running("django relay")) if stack == "django" else None

        broker.kill()
        first = laptop.place_order(1)
        assert laptop.post("/orders/1").status_code == 500
        second = laptop.place_order(2)
        until(lambda: "consumer group 'receipts' tries" in laptop.output())
        broker.start()
        # Celery's worker starts only now, because it may exit if its broker dies while it acknowledges a task.
        programs.enter_context(laptop.running(f"{celery} worker --pool prefork --concurrency 2 --loglevel info"))
        until(lambda: laptop.output().count("succeeded in") == 2)
        laptop.server.restart()
        laptop.run(f"{celery} call shop.tasks.send_receipt --args [{first}]")
        until(lambda: laptop.output().count("succeeded in") == 3)

        orders = sorted([first, second])
        assert sorted(map(int, re.findall(r"receipt for order (\d+)", laptop.output()))) == orders
        assert laptop.query("orders", "SELECT order_id FROM shop_receipt ORDER BY 1") == [(each,) for each in orders]
    assert relay is None or relay.returncode == 0  # SIGTERM has stopped it gracefully


@pytest.mark.parametrize("stack", CELERY_APPS)
def test_a_deferred_task_follows_only_a_commit_and_two_beats_send_one_run(stack: str, laptop: Laptop) -> None:
    laptop.install(stack)
    laptop.query("orders", "INSERT INTO shop_order VALUES (7, 100)")
    celery = f"celery --app {CELERY_APPS[stack]}"

    with ExitStack() as programs:
        cluster = programs.enter_context(coordlib.Cluster.from_env())
        cluster.map("celery-beat")["report"] = "2020-01-01T00:00:00+00:00"  # the last run, so another one is due
        laptop.environment["CELERY_BROKER_URL"] = programs.enter_context(running(Broker)).url
        programs.enter_context(laptop.serving(SERVERS[stack]))
        for command in ("worker --concurrency 1", "beat --loglevel info", "beat --loglevel info"):
            programs.enter_context(laptop.running(f"{celery} {command}"))

        assert laptop.post("/orders/8/cancel").status_code == 500  # there is no such order
        laptop.post("/orders/7/cancel").raise_for_status()
        until(lambda: len(cluster.group("coordlib.beats.celery-beat").members()) == 2)
        until(lambda: "cancelled order 7" in laptop.output() and "the nightly report" in laptop.output())

    assert "cancelled order 8" not in laptop.output()
    assert laptop.output().count("Sending due task report") == 1
    assert laptop.query("orders", "TABLE shop_order") == []


def test_the_leaders_loop_outlives_a_lost_leadership_and_a_database_restart(laptop: Laptop) -> None:
    def expect_a_sweep() -> None:
        laptop.query("orders", "INSERT INTO reservations VALUES ('yesterday')")
        until(lambda: not laptop.query("orders", "TABLE reservations"))

    laptop.install("fastapi")
    (laptop.directory / "sweeping.py").write_text(SWEEPING_APP)
    laptop.query("orders", "CREATE TABLE reservations (expires timestamptz)")
    with coordlib.Cluster.from_env() as cluster:
        election = cluster.election("sweeper")
        with laptop.serving("uvicorn sweeping:app --port"):
            expect_a_sweep()
            first_leader = election.leader()
            cluster.lock("coordlib.election.sweeper").break_()
            until(lambda: election.leader() not in (None, first_leader))
            expect_a_sweep()
            laptop.server.restart()
            expect_a_sweep()
        assert election.leader() is None
