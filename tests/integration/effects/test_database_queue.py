"""Tests of django-tasks-db, the queue that the checklist recommends for tasks that must not be lost."""

from __future__ import annotations

import os
import signal
import subprocess
import sys
from pathlib import Path

import psycopg
import pytest

from coordlib.testing.databases import PostgreSQLServer

pytestmark = pytest.mark.slow

# Django's apps can be loaded only once, so this project runs in processes of its own.
PROJECT = {
    "settings.py": """
SECRET_KEY = "test"
INSTALLED_APPS = ["django_tasks_db"]
DATABASES = {"default": {"ENGINE": "django.db.backends.postgresql", "NAME": "DATABASE_NAME"}}
TASKS = {"default": {"BACKEND": "django_tasks_db.DatabaseBackend"}}
""",
    "jobs.py": """
from django.db import connection

try:
    from django.tasks import task
except ImportError:
    from django_tasks import task

@task
def ship(order):
    connection.cursor().execute("INSERT INTO shipments VALUES (%s)", [order])
""",
    "place_orders.py": """
import contextlib, os, signal
import coordlib, django
from coordlib.databases import Django
from django.db import connection

django.setup()
from jobs import ship

def place(order):
    cluster.current_transaction().on_commit(lambda: os.kill(os.getpid(), signal.SIGKILL))
    connection.cursor().execute("INSERT INTO orders VALUES (%s)", [order])
    ship.enqueue(order)
    cluster.map("orders")[order] = True  # a second participant, so that the database has to prepare

with coordlib.local() as cluster:
    cluster.resource(Django("shop", is_durable=False))
    with contextlib.suppress(InterruptedError), cluster.transaction(timeout=60):
        place("aborted")
        raise InterruptedError
    with cluster.transaction(timeout=60):
        place("committed")
""",
}


def test_a_task_commits_with_the_rows_and_an_abort_drops_it(
    postgresql_server: PostgreSQLServer, tmp_path: Path
) -> None:
    """The process is killed in its first commit hook, so a task that waited in memory would be lost."""
    name = f"queue_{os.urandom(4).hex()}"
    environment = os.environ | {
        "DJANGO_SETTINGS_MODULE": "settings",
        "PGHOST": str(postgresql_server.directory),
        "PGUSER": "coordlib",
    }

    def run(command: str) -> int:
        return subprocess.call([sys.executable, "-m", *command.split()], cwd=tmp_path, env=environment)

    for file, source in PROJECT.items():
        (tmp_path / file).write_text(source.replace("DATABASE_NAME", name))
    with psycopg.connect(postgresql_server.dsn(), autocommit=True) as admin:
        admin.execute(f"CREATE DATABASE {name}")
    with psycopg.connect(postgresql_server.dsn(name), autocommit=True) as database:
        database.execute("CREATE TABLE orders (name text); CREATE TABLE shipments (name text)")

        assert run("django migrate") == 0
        assert run("place_orders") == -signal.SIGKILL
        assert run("django db_worker --batch --no-reload --no-startup-delay") == 0

        assert database.execute("TABLE orders").fetchall() == [("committed",)]
        assert database.execute("TABLE shipments").fetchall() == [("committed",)]
