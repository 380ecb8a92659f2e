"""
Django's `migrate` and the documented recipe for Alembic, after a crash and under live traffic.

Invariant: a migration either runs with every abandoned branch finished as decided, or changes nothing and names one.
"""

from __future__ import annotations

import os
import re
import subprocess
import sys
from collections.abc import Iterator
from contextlib import closing, contextmanager, suppress
from pathlib import Path
from typing import Any

import pytest
from sqlalchemy import URL, NullPool, create_engine, inspect

import coordlib
from coordlib.contrib.alembic import finish_abandoned_branches
from coordlib.databases import SQLAlchemy
from coordlib.testing.ports import free_port
from coordlib.txn.gtid import BranchName, join_gtid, node_tag, postgresql_gid, resource_tag
from tests.support.clusters import SECRET
from tests.support.settings import clean_environment

ROOT = Path(__file__).resolve().parents[3]
TIMEOUT_SECONDS = 50
ALTER = "ALTER TABLE charge ADD note text"

FILES = {
    "shop/cluster.py": "import coordlib\ncluster = coordlib.Cluster.from_env()",
    "shop/migrations/__init__.py": "",
    "shop/migrations/0001_note.py": f"""
from django.db import migrations
class Migration(migrations.Migration):
    operations = [migrations.RunSQL(["CREATE TABLE IF NOT EXISTS charge (id int)", "{ALTER}"])]
""",
    "test_shop.py": """
from django.test import TestCase
class Tests(TestCase):
    def test_nothing(self): pass
""",
    "callee.py": """
import os, sys
from coordlib.contrib.django import register_databases
from django.db import connection
from shop.cluster import cluster
register_databases()
with cluster.join_transaction(sys.argv[1], "charge") as tx:
    connection.cursor().execute("INSERT INTO charge VALUES (1)")
print(tx.vote, flush=True)
os._exit(0)
""",
}
SETTINGS = """
import pymysql
pymysql.install_as_MySQLdb()
INSTALLED_APPS = ["coordlib.contrib.django", "shop"]
COORDLIB_HANDLE = "shop.cluster:cluster"
COORDLIB_DATABASES = {"default": {"name": "orders", "is_durable": False}}
from coordlib.api.transactions.recovery import branch_wait, migrations as waiting
waiting.GRACE_MS = 0
"""
IMPATIENT = "branch_wait.PATIENCE_MS = branch_wait.MARGIN_MS = 500"


class Project:
    """A project with a database of its own, and a pending migration. At first, it has no settings for a cluster."""

    def __init__(self, directory: Path, url: URL, database: dict[str, Any]) -> None:
        self.directory = directory
        self.engine = create_engine(url, poolclass=NullPool, isolation_level="AUTOCOMMIT")
        self.environment = clean_environment()
        self.environment["DJANGO_SETTINGS_MODULE"] = "settings"
        (directory / "shop/migrations").mkdir(parents=True)
        for name, source in FILES.items():
            (directory / name).write_text(source)
        self.configure(f"{SETTINGS}DATABASES = { ({'default': database, 'owner': database}) }")
        self.query("CREATE TABLE charge (id int)")

    def configure(self, source: str) -> None:
        with (self.directory / "settings.py").open("a") as file:
            print(source, file=file)

    def query(self, sql: str) -> list[Any]:
        with self.engine.connect() as connection:
            result = connection.exec_driver_sql(sql)
            return list(result) if result.returns_rows else []

    @property
    def is_migrated(self) -> bool:
        return len(inspect(self.engine).get_columns("charge")) == 2

    def run(self, *arguments: str, status: int = 0) -> subprocess.CompletedProcess[str]:
        command = [sys.executable, "-m", *arguments]
        result = subprocess.run(
            command,
            cwd=self.directory,
            env=self.environment,
            capture_output=True,
            text=True,
            timeout=TIMEOUT_SECONDS,
            check=False,
        )
        assert result.returncode == status, result.stderr
        return result

    def add_cluster(self) -> None:
        self.environment["COORDLIB_LOCAL_DIR"] = str(self.directory / "data")

    def crash(self, *, commits: bool = True) -> None:
        """Let a callee die after its vote, decide the transaction, and stop the cluster."""
        self.add_cluster()
        cluster = coordlib.Cluster.from_env(self.environment)
        with cluster, suppress(InterruptedError), cluster.transaction(timeout=TIMEOUT_SECONDS):
            with cluster.export_transaction("charge") as call:
                call.receive(self.run("callee", call.header).stdout.strip())
            if not commits:
                raise InterruptedError

    @contextmanager
    def prepared(self, gid: str) -> Iterator[str]:
        self.query(f"BEGIN; PREPARE TRANSACTION '{gid}'")
        try:
            yield gid
        finally:
            self.query(f"ROLLBACK PREPARED '{gid}'")  # this fails if the migration has touched it


def gid_of(resource: str, counter: int = 0) -> str:
    """Return the name of a branch of a cluster that is not running."""
    return postgresql_gid(
        b"other", join_gtid(1, 1, counter), BranchName(resource_tag(resource), node_tag("a"), 0).pack()
    )


@pytest.fixture
def project(request: pytest.FixtureRequest, tmp_path: Path) -> Project:
    kind = getattr(request, "param", "postgresql")
    server = request.getfixturevalue(f"{kind}_server")
    name = f"migrations_{os.urandom(4).hex()}"
    if kind == "postgresql":
        host = str(server.directory)
        url = URL.create("postgresql+psycopg", "coordlib", database="postgres", query={"host": host})
    else:
        host = str(server.socket)
        url = URL.create("mysql+pymysql", "root", query={"unix_socket": host})
    with create_engine(url, poolclass=NullPool, isolation_level="AUTOCOMMIT").connect() as connection:
        connection.exec_driver_sql(f"CREATE DATABASE {name}")
    database = {
        "ENGINE": f"django.db.backends.{url.get_backend_name()}",
        "NAME": name,
        "USER": url.username,
        "HOST": host,
    }
    return Project(tmp_path, url.set(database=name), database)


def test_migrate_commits_the_branch_of_a_crashed_callee_in_the_entrypoint_of_the_guide(project: Project) -> None:
    project.crash()
    project.run("coordlib", "locks", "run", "migrations", "--", sys.executable, "-m", "django", "migrate")
    assert project.query("SELECT * FROM charge") == [(1, None)]


def test_migrate_rolls_back_an_aborted_branch_of_another_alias_for_its_database(project: Project) -> None:
    project.crash(commits=False)
    project.run("django", "migrate", "--database", "owner")
    assert project.query("SELECT note FROM charge") == []


@pytest.mark.slow
def test_migrate_finishes_the_branch_of_a_database_that_was_registered_by_hand(project: Project) -> None:
    project.crash()
    project.configure("del COORDLIB_HANDLE, COORDLIB_DATABASES")
    (project.directory / "shop/models.py").write_text(
        "from coordlib.databases import Django\nfrom shop.cluster import cluster\n"
        "cluster.resource(Django('orders', is_durable=False))"
    )
    project.run("django", "migrate")
    assert project.query("SELECT * FROM charge") == [(1, None)]


@pytest.mark.slow
@pytest.mark.parametrize("project", ["mariadb", "mysql"], indirect=True)
def test_an_xa_branch_is_finished_by_migrate_and_not_by_the_test_runner(project: Project) -> None:
    project.crash()
    assert "waiting" not in project.run("django", "test").stderr
    assert project.query("SELECT * FROM charge") == []
    project.run("django", "migrate")
    assert project.query("SELECT * FROM charge") == [(1, None)]


@pytest.mark.slow
@pytest.mark.parametrize("project", ["mysql"], indirect=True)
def test_a_user_who_may_not_list_branches_migrates_with_a_warning(project: Project) -> None:
    name = project.engine.url.database
    project.query(f"CREATE USER {name}@localhost")
    project.query(f"GRANT ALL ON {name}.* TO {name}@localhost")
    project.configure(f"DATABASES['default']['USER'] = '{name}'")
    assert "XA_RECOVER_ADMIN" in project.run("django", "migrate").stderr
    assert project.is_migrated


def test_migrate_needs_no_cluster_for_the_branches_of_other_resources_and_programs(project: Project) -> None:
    project.configure("del COORDLIB_DATABASES['default']['is_durable']")  # the server is unfit for transactions
    with project.prepared(gid_of("billing")), project.prepared("1129271876_é"):
        assert project.run("django", "migrate").stderr == ""
    assert project.is_migrated


def test_migrate_leaves_the_branch_of_another_cluster_alone(project: Project) -> None:
    project.add_cluster()
    with project.prepared(gid_of("orders")) as gid:
        assert f"{gid} belongs to another cluster" in project.run("django", "migrate").stderr
    assert project.is_migrated


def test_without_a_quorum_migrate_fails_and_names_the_branch(project: Project) -> None:
    members = ",".join(f"{name}=tcp://127.0.0.1:{free_port()}" for name in "abc")
    settings = {"CLUSTER": "shop", "NODE": "a", "MEMBERS": members, "SECRET": SECRET, "DATA_DIR": "data"}
    project.environment |= {f"COORDLIB_{name}": value for name, value in settings.items()}
    project.configure(IMPATIENT)
    with project.prepared(gid_of("orders")) as gid:
        assert re.search(f"{re.escape(gid)} .* no quorum", project.run("django", "migrate", status=1).stderr)
    assert not project.is_migrated


def test_migrate_needs_no_cluster_although_some_live_branch_is_always_prepared(project: Project) -> None:
    first = gid_of("orders", 1)
    project.query(f"BEGIN; PREPARE TRANSACTION '{first}'")
    command = [sys.executable, "-m", "django", "migrate"]
    with subprocess.Popen(command, cwd=project.directory, env=project.environment, stderr=subprocess.PIPE) as migrate:
        assert migrate.stderr is not None
        notice = migrate.stderr.readline()
        with project.prepared(gid_of("orders", 2)):
            project.query(f"COMMIT PREPARED '{first}'")
            assert migrate.wait(TIMEOUT_SECONDS) == 0
    assert b"waiting" in notice
    assert project.is_migrated


def test_a_prepared_branch_fails_migrate_only_if_it_has_something_to_apply_or_revert(project: Project) -> None:
    project.run("django", "migrate")
    project.configure(IMPATIENT)
    with project.prepared(gid_of("orders")) as gid:
        assert "cannot recover" in project.run("django", "migrate").stderr
        assert gid in project.run("django", "migrate", "shop", "zero", status=1).stderr


def test_with_nothing_to_apply_recovery_still_frees_the_locks_that_a_handler_needs(project: Project) -> None:
    project.run("django", "migrate")
    project.crash()
    (project.directory / "shop/models.py").write_text(
        "from django.db import connection, models\n"
        "def seed(**_): connection.cursor().execute('BEGIN; LOCK charge; COMMIT')\n"
        "models.signals.post_migrate.connect(seed)"
    )
    project.run("django", "migrate")
    assert project.query("SELECT * FROM charge") == [(1, None)]


def set_up_alembic(project: Project) -> Path:
    """Add the documented recipe and one revision to `project`, and return the path of `env.py`."""
    page = (ROOT / "docs/guide/databases.md").read_text("utf-8")
    (recipe,) = re.findall(r"^# migrations/env.py.*?(?=^```)", page, re.M | re.S)
    recipe = recipe.replace('"orders", engine', '"orders", engine, is_durable=False')
    url = str(project.engine.url).replace("%", "%%")
    recipe += f"config.set_main_option('sqlalchemy.url', '{url}')\n"
    project.run("alembic", "init", "migrations")
    env = project.directory / "migrations/env.py"
    env.write_text(env.read_text().replace("if context.is_offline_mode", f"{recipe}if context.is_offline_mode"))
    (project.directory / "migrations/versions/note.py").write_text(
        f"from alembic import op\nrevision = 'note'\ndown_revision = None\ndef upgrade(): op.execute('{ALTER}')\n"
        "def downgrade(): pass"
    )
    return env


def test_the_recipe_for_alembic_commits_the_branch_of_a_crashed_callee(project: Project) -> None:
    set_up_alembic(project)
    project.crash()
    project.run("alembic", "upgrade", "head")
    assert project.query("SELECT * FROM charge") == [(1, None)]


@pytest.mark.slow
@pytest.mark.parametrize(
    ("order", "table"), [("after", "versions"), ("before", "alembic_version"), ("before", "versions")]
)
def test_alembic_ignores_prepared_branches_unless_it_has_something_to_apply_or_revert(
    project: Project, order: str, table: str
) -> None:
    env = set_up_alembic(project)
    source = env.read_text().replace("(connection=connection,", f"(connection=connection, version_table={table!r},")
    if order == "before":
        source = re.sub(r"(.*context.configure.*\n)(.*finish_abandoned.*\n)", r"\2\1", source)
    env.write_text(f"import settings\n{source}")
    project.configure(IMPATIENT)
    settings = {"CLUSTER": "shop", "MODE": "client", "MEMBERS": f"a=tcp://127.0.0.1:{free_port()}", "SECRET": SECRET}
    project.environment |= {f"COORDLIB_{name}": value for name, value in settings.items()}
    project.run("alembic", "upgrade", "head")
    with project.prepared(gid_of("orders")) as gid:
        knows_the_table = order == "after"
        project.run("alembic", "current", status=0 if knows_the_table else 1)
        project.run("alembic", "upgrade", "head", status=0 if knows_the_table else 1)
        assert gid in project.run("alembic", "downgrade", "base", status=1).stderr


def test_alembic_needs_a_registered_database_but_no_running_cluster(project: Project) -> None:
    project.add_cluster()
    with closing(coordlib.Cluster.from_env(project.environment)) as cluster, project.engine.connect() as connection:
        with pytest.raises(coordlib.UsageError, match="register it"):
            finish_abandoned_branches(cluster, connection)
        cluster.resource(SQLAlchemy("orders", create_engine(project.engine.url)))
        finish_abandoned_branches(cluster, connection)
        assert not (project.directory / "data/lock").exists()
