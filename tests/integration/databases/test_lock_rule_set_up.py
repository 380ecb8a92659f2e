"""When coordlib begins to watch an ORM, in programs that only use locks. Each runs in its own interpreter."""

from __future__ import annotations

import subprocess
import sys
import tomllib
from pathlib import Path
from textwrap import dedent

import pytest

from coordlib.integrations.lock_rule import BOUNDS
from tests.support.databases import Maria

pytestmark = pytest.mark.slow

CLUSTER = "import coordlib, pytest, sys; cluster = coordlib.local()"
DJANGO = """
    import django
    from django.conf import settings
    from django.db import connection, transaction

    DATABASES = {
        "default": {"ENGINE": "django.db.backends.sqlite3", "NAME": ":memory:"},
        "legacy": {"ENGINE": "django.db.backends.oracle"},  # its driver is not installed
    }
    settings.configure(DATABASES=DATABASES)
    django.setup()
    run = lambda sql: connection.cursor().execute(sql)
    run("CREATE TABLE item (name text)")
"""
SQLALCHEMY = """
    import sys, sqlalchemy
    from sqlalchemy.orm import Session

    engine = sqlalchemy.create_engine(sys.argv[1])
    READ = sqlalchemy.text("SELECT name FROM item")
    WRITE = sqlalchemy.text("INSERT INTO item VALUES ('a')")
"""


def run(*parts: str, url: str = "sqlite://") -> str:
    command = [sys.executable, "-c", "\n".join(map(dedent, parts)), url]
    return subprocess.check_output(command, text=True, timeout=120, stderr=subprocess.STDOUT)


@pytest.mark.parametrize("is_in_test", [False, True])
def test_django_is_watched_even_if_the_cluster_object_is_created_inside_atomic(is_in_test: bool) -> None:
    test = "from django.test import TestCase; del DATABASES['legacy']; TestCase._enter_atomics()"
    program = """
        import coordlib
        with transaction.atomic():
            lock = coordlib.local().lock("a")
            with lock:
                run("INSERT INTO item VALUES ('a')")
            print(lock.locked())
        print(lock.locked())
    """
    assert run(DJANGO, test if is_in_test else "", program).split() == ["True", "False"]


@pytest.mark.parametrize("order", ["cluster last", "cluster first", "cluster inside"])
def test_the_first_lock_of_a_process_notices_an_older_snapshot(maria: Maria, order: str) -> None:
    read = "session = Session(engine); session.execute(READ)"
    program = """
        with pytest.raises(coordlib.UsageError, match="snapshot"), cluster.lock("a"):
            session.execute(READ)
            session.execute(WRITE)
    """
    parts = {
        "cluster last": (SQLALCHEMY, CLUSTER, read),
        "cluster first": (CLUSTER, SQLALCHEMY, read),
        "cluster inside": (SQLALCHEMY, read, CLUSTER),
    }
    run(*parts[order], program, url=maria.url)


def test_the_first_lock_may_be_taken_in_a_session_that_has_joined_a_test(maria: Maria) -> None:
    program = """
        connection = engine.connect()
        connection.begin()
        session = Session(connection, join_transaction_mode="create_savepoint")
        session.execute(READ)
        import coordlib
        with coordlib.local().lock("a"):
            session.execute(WRITE)
            session.commit()
    """
    run(SQLALCHEMY, program, url=maria.url)


@pytest.mark.parametrize("version", ["1.4.54", "99.0"])
def test_locks_work_with_an_unsupported_version_and_say_so_once(version: str) -> None:
    change = f"django.__version__ = sqlalchemy.__version__ = {version!r}"
    program = """
        for _ in range(2):
            with transaction.atomic(), engine.begin() as db, cluster.lock("a"):
                run("INSERT INTO item VALUES ('a')")
                db.exec_driver_sql("CREATE TABLE IF NOT EXISTS item (name text)")
    """
    lines = run(DJANGO, SQLALCHEMY, change, CLUSTER, program).splitlines()
    assert [line.partition(" changes")[0] for line in lines] == [
        f"locks do not protect the rows that {orm} {version}" for orm in ("django", "sqlalchemy")
    ]


def test_the_supported_versions_are_those_of_the_extras() -> None:
    project = tomllib.loads((Path(__file__).parents[3] / "pyproject.toml").read_text())
    for orm, (first, end) in BOUNDS.items():
        assert project["project"]["optional-dependencies"][orm][0].endswith(f">={first},<{end}")


def test_a_lock_neither_imports_nor_configures_an_orm() -> None:
    program = """
        import os

        os.environ["DJANGO_SETTINGS_MODULE"] = "this"  # this module prints some text when it is imported
        with cluster.lock("a"):
            print("django" in sys.modules, "sqlalchemy" in sys.modules)
        import sqlalchemy
        from django import conf, db
        with cluster.lock("a"):
            print(conf.settings.configured, "sqlalchemy.orm" in sys.modules)
    """
    assert run(CLUSTER, program).split() == ["False"] * 4
