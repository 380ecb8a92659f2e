"""Run the web services in the README and in the guides as printed, in separate processes."""

from __future__ import annotations

import os
import re
import socket
import subprocess
import sys
from collections.abc import Iterator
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

pytestmark = pytest.mark.slow

ROOT = Path(__file__).resolve().parents[2]
TIMEOUT_SECONDS = 60

# The files that a reader already has, to which the guide adds its own.
EXISTING_FILES = {
    "django": {
        "settings.py": """
INSTALLED_APPS, MIDDLEWARE, ALLOWED_HOSTS, ROOT_URLCONF = ["shop"], [], ["*"], "shop.urls"
DATABASES = {"default": {"ENGINE": "django.db.backends.postgresql", "NAME": "orders"}}
""",
        "models.py": """
from django.db import models

class Order(models.Model):
    cents = models.BigIntegerField()

    class Meta:
        db_table = "orders"

class Receipt(models.Model):
    order_id = models.BigIntegerField(unique=True)

    class Meta:
        db_table = "receipts"
""",
        "urls.py": """
from django.urls import path
from shop.views import place_order

urlpatterns = [path("orders/<int:cents>", place_order)]
""",
    },
    "sqlalchemy": {
        "models.py": """
from sqlalchemy import BigInteger, Column, create_engine, orm
from sqlalchemy.ext.asyncio import create_async_engine

engine = create_engine("postgresql+psycopg:///orders")
async_engine = create_async_engine(engine.url)
Session = orm.sessionmaker(engine)

Base = orm.declarative_base()

class Order(Base):
    __tablename__ = "orders"
    id = Column(BigInteger, primary_key=True)
    cents = Column(BigInteger)

class Receipt(Base):
    __tablename__ = "receipts"
    id = Column(BigInteger, primary_key=True)
    order_id = Column(BigInteger, unique=True)
"""
    },
    "drivers": {},
}
SERVICES = [  # the guide, and the command that runs one of its examples
    ("django", "django runserver --noreload --settings shop.settings"),
    ("sqlalchemy", "uvicorn shop.web:app --port"),
    ("sqlalchemy", "uvicorn shop.async_web:app --port"),
    ("drivers", "flask --app shop.web run --port"),
]


def _is_listening(port: int) -> bool:
    with socket.socket() as probe:
        return probe.connect_ex(("127.0.0.1", port)) == 0


class Laptop:
    """A reader's machine, with a PostgreSQL server and a development cluster."""

    def __init__(self, server: PostgreSQLServer, cluster_directory: Path) -> None:
        self._server = server
        self.ports = {"8000": free_port(), "8001": free_port()}
        self._environment = {name: value for name, value in os.environ.items() if not name.startswith("COORDLIB_")} | {
            "COORDLIB_LOCAL_DIR": str(cluster_directory),
            "COORDLIB_TRANSACTION_TIMEOUT": str(TIMEOUT_SECONDS),
            "PGHOST": str(server.directory),
            "PGUSER": "coordlib",
        }

    def query(self, database: str, sql: str) -> list[tuple[object, ...]]:
        with psycopg.connect(self._server.dsn(database), autocommit=True) as connection:
            cursor = connection.execute(sql)
            return cursor.fetchall() if cursor.description else []

    def copy_files(self, page: str, directory: Path, section: str = "") -> None:
        """Append each block of `page`, or of one section, to the file that its first line names."""
        text = (ROOT / page).read_text("utf-8")
        if section:
            text = text.split(f"\n## {section}\n")[1].split("\n## ")[0]
        for name, source in re.findall(r"^```python\n# ([\w/]+\.py)[^\n]*\n(.*?)^```", text, re.M | re.S):
            # By default, httpx would give up after 5 s, long before the transaction does.
            patient = re.sub(r"httpx\.\w*Client\(", rf"\g<0>timeout={TIMEOUT_SECONDS}, ", source)
            (directory / name).parent.mkdir(parents=True, exist_ok=True)
            with (directory / name).open("a") as file:
                file.write(re.sub("800[01]", lambda found: str(self.ports[found[0]]), patient))

    def run(self, script: Path) -> subprocess.CompletedProcess[str]:
        return subprocess.run(
            [sys.executable, script], env=self._environment, capture_output=True, text=True, check=False
        )

    @contextmanager
    def running(self, command: str, directory: Path, **variables: str) -> Iterator[subprocess.Popen[bytes]]:
        """Run `python -m` with `command`, and append what it prints to the file "output"."""
        arguments = [sys.executable, "-u", "-m", *command.split()]
        environment = self._environment | variables
        with (
            (directory / "output").open("ab") as log,
            subprocess.Popen(arguments, cwd=directory, env=environment, stdout=log, stderr=log) as process,
        ):
            try:
                yield process
            finally:
                process.terminate()

    @contextmanager
    def serving(self, command: str, port: int, directory: Path) -> Iterator[None]:
        arguments = [sys.executable, "-m", *command.split(), str(port)]
        with subprocess.Popen(arguments, cwd=directory, env=self._environment) as process:
            try:
                until(lambda: _is_listening(port))
                yield
            finally:
                process.terminate()


@pytest.fixture
def laptop(tmp_path: Path) -> Iterator[Laptop]:
    """Yield a machine on which the README's billing service is running."""
    with running(PostgreSQLServer) as server:
        laptop = Laptop(server, tmp_path / ".coordlib")
        for database, create_table in re.findall(
            r"psql (\w+) -c '(CREATE .*)'", (ROOT / "README.md").read_text("utf-8")
        ):
            laptop.query("postgres", f"CREATE DATABASE {database}")
            laptop.query(database, create_table)
        laptop.copy_files("README.md", tmp_path)
        with laptop.serving("flask --app billing run --port", laptop.ports["8001"], tmp_path):
            yield laptop


def test_the_two_services_in_the_readme_commit_together(laptop: Laptop, tmp_path: Path) -> None:
    result = laptop.run(tmp_path / "orders.py")
    assert result.returncode == 0, result.stderr
    ((order, customer),) = laptop.query("sales", "TABLE orders")
    until(lambda: laptop.query("billing", "TABLE charges") == [(order, 250)])
    assert customer == "ada"


@pytest.mark.parametrize(("stack", "command"), SERVICES)
def test_the_service_in_a_guide_works_as_a_callee_and_as_a_caller(
    stack: str, command: str, laptop: Laptop, tmp_path: Path
) -> None:
    (tmp_path / "shop").mkdir()
    for name, source in {"__init__.py": "", **EXISTING_FILES[stack]}.items():
        (tmp_path / "shop" / name).write_text(source)
    laptop.copy_files(f"docs/guide/{stack}.md", tmp_path)
    laptop.copy_files("docs/guide/web-services.md", tmp_path)
    laptop.query("postgres", "CREATE DATABASE orders")
    laptop.query("orders", "CREATE TABLE orders (id bigserial, cents bigint)")
    port = laptop.ports["8000"]
    url = f"http://127.0.0.1:{port}/orders"
    too_large_for_billing = 2**40

    with laptop.serving(command, port, tmp_path):
        assert laptop.run(tmp_path / "abort.py").stderr.endswith("aborted on purpose\n")
        assert httpx.post(f"{url}/{too_large_for_billing}", timeout=TIMEOUT_SECONDS).status_code == 500
        order = int(httpx.post(f"{url}/7", timeout=TIMEOUT_SECONDS).json()["order"])
        until(lambda: not laptop.query("postgres", "TABLE pg_prepared_xacts"))

    assert laptop.query("orders", "TABLE orders") == laptop.query("billing", "TABLE charges") == [(order, 7)]


@pytest.mark.parametrize("section", ["Django", "FastAPI"])
def test_the_recipe_runs_one_task_for_each_committed_order(section: str, tmp_path: Path) -> None:
    def place(cents: int) -> httpx.Response:
        return httpx.post(f"http://127.0.0.1:{port}/orders/{cents}", timeout=TIMEOUT_SECONDS)

    def printed(pattern: str) -> list[str]:
        return re.findall(pattern, (tmp_path / "output").read_text())

    with ExitStack() as stack:
        server = stack.enter_context(running(PostgreSQLServer))
        broker = stack.enter_context(running(Broker))
        laptop = Laptop(server, tmp_path / ".coordlib")
        port = laptop.ports["8000"]
        (tmp_path / "shop").mkdir()
        existing = EXISTING_FILES["django" if section == "Django" else "sqlalchemy"]
        for name, source in {"__init__.py": "", **existing}.items():
            (tmp_path / "shop" / name).write_text(source)
        variables = {"CELERY_BROKER_URL": broker.url}
        commands = [f"uvicorn shop.web:app --workers 2 --timeout-worker-healthcheck 60 --port {port}"]
        if section == "Django":
            laptop.copy_files("docs/guide/django.md", tmp_path)
            (tmp_path / "shop/views.py").unlink()
            variables["DJANGO_SETTINGS_MODULE"] = "shop.settings"
            commands = [f"django runserver --noreload {port}", "django relay"]
        laptop.copy_files("docs/guide/outbox.md", tmp_path, section)
        laptop.query("postgres", "CREATE DATABASE orders")
        # A second order with the same amount fails only when it prepares, after its event has been appended.
        laptop.query("orders", "CREATE TABLE orders (id bigserial, cents bigint UNIQUE DEFERRABLE INITIALLY DEFERRED)")
        laptop.query("orders", "CREATE TABLE receipts (id bigserial, order_id bigint UNIQUE)")
        processes = [stack.enter_context(laptop.running(command, tmp_path, **variables)) for command in commands]
        until(lambda: _is_listening(port))

        broker.kill()
        first = place(1).json()["order"]
        assert place(1).status_code == 500
        second = place(2).json()["order"]
        until(lambda: printed("consumer group 'receipts' tries"))
        broker.start()
        # Celery's worker starts only now, because it may exit if its broker dies while it acknowledges a task.
        worker = "celery --app shop.tasks worker --pool prefork --concurrency 2 --loglevel info"
        stack.enter_context(laptop.running(worker, tmp_path, **variables))
        until(lambda: len(printed("succeeded in")) == 2)
        server.restart()
        repeat = f"celery --app shop.tasks call shop.tasks.send_receipt --args [{first}]"
        with laptop.running(repeat, tmp_path, **variables) as sender:
            assert sender.wait() == 0
        until(lambda: len(printed("succeeded in")) == 3)

        assert sorted(map(int, printed(r"receipt for order (\d+)"))) == [first, second]
        assert laptop.query("orders", "SELECT order_id FROM receipts ORDER BY order_id") == [(first,), (second,)]
    if section == "Django":
        assert processes[1].returncode == 0  # SIGTERM has stopped the relay gracefully


@pytest.mark.parametrize("module", ["sweeper", "async_sweeper"])
def test_the_leaders_loop_outlives_a_lost_leadership_and_a_database_restart(
    module: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    def expect_a_sweep(laptop: Laptop) -> None:
        laptop.query("orders", "INSERT INTO reservations VALUES ('yesterday')")
        until(lambda: not laptop.query("orders", "TABLE reservations"))

    (tmp_path / "shop").mkdir()
    monkeypatch.setenv("COORDLIB_LOCAL_DIR", str(tmp_path / ".coordlib"))
    with running(PostgreSQLServer) as server, coordlib.Cluster.from_env() as cluster:
        laptop = Laptop(server, tmp_path / ".coordlib")
        laptop.copy_files("docs/guide/frameworks.md", tmp_path)
        laptop.query("postgres", "CREATE DATABASE orders")
        laptop.query("orders", "CREATE TABLE reservations (expires timestamptz)")
        election = cluster.election("sweeper")

        with laptop.serving(f"uvicorn shop.{module}:app --port", laptop.ports["8000"], tmp_path):
            expect_a_sweep(laptop)
            first_leader = election.leader()
            cluster.lock("coordlib.election.sweeper").break_()
            until(lambda: election.leader() not in (None, first_leader))
            expect_a_sweep(laptop)
            server.restart()
            expect_a_sweep(laptop)
        assert election.leader() is None
