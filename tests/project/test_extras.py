"""
Check that each optional extra declares all the dependencies that it needs.

Each extra is tested in a separate process. Packages that pip would not install with the extra are hidden there.
"""

from __future__ import annotations

import subprocess
import sys
import tomllib
from collections.abc import Iterable
from importlib import metadata

import pytest
from packaging.requirements import Requirement
from packaging.utils import canonicalize_name

from tests.support.database_servers import import_driver
from tests.support.programs import ROOT

PROJECT = tomllib.loads((ROOT / "pyproject.toml").read_text())["project"]
EXTRAS = PROJECT["optional-dependencies"]

SQLALCHEMY = "import sqlalchemy; databases.SQLAlchemy('db', sqlalchemy.create_engine('{}://')).close()"
USES = {
    "aiohttp": "from coordlib.contrib.aiohttp import ClientMiddleware; ClientMiddleware(['http://shop'])",
    "apscheduler": "from coordlib.contrib.apscheduler import OnceExecutor; OnceExecutor(cluster)",
    "asyncpg": "import asyncpg",
    "celery": "import coordlib.contrib.celery",
    "django": "from coordlib.contrib.django import TransactionMiddleware",
    "etcd": "coordlib.Cluster('shop', log='etcd://host', secret=generate_secret(bytes))",
    "eventsourcing": "import coordlib.contrib.eventsourcing",
    "http": "import coordlib.cli.http; cluster.asgi()",
    "httpx": "from coordlib.contrib.httpx import Transport; Transport(['http://shop'])",
    "httpx2": "from coordlib.contrib.httpx import Transport; Transport(['http://shop'])",
    "mariadb,sqlalchemy": SQLALCHEMY.format("mariadb+pymysql"),
    "mariadb": "databases.MariaDB",
    "mysql": "databases.MySQL",
    "mysqlclient": "databases.MySQL",
    "opentelemetry": "cluster.trace()",
    "postgresql,sqlalchemy": SQLALCHEMY.format("postgresql+psycopg") + "; import sqlalchemy.ext.asyncio",
    "postgresql": "databases.PostgreSQL",
    "psycopg2,sqlalchemy": SQLALCHEMY.format("postgresql+psycopg2"),
    "psycopg2": "import coordlib.databases.postgresql.psycopg2",
    "requests": "from coordlib.contrib.requests import Adapter; Adapter(['http://shop'])",
    "rich": "import coordlib.cli.watch",
    "sqlalchemy": "databases.SQLAlchemy, databases.AsyncSQLAlchemy",
    "tooz": "import coordlib.contrib.tooz",
}
PROGRAM = """
import sys
sys.modules.update(dict.fromkeys(sys.argv[1:]))  # makes importing these modules fail
import coordlib
from coordlib import databases
from coordlib.wire.keys import generate_secret
cluster = coordlib.local()
"""


def installed_with(requirements: Iterable[str], extras: Iterable[str] = ()) -> set[str]:
    """Return the names of all distributions that pip would install for `requirements` when `extras` are selected."""
    names = set()
    for wanted in map(Requirement, requirements):
        if not wanted.marker or any(wanted.marker.evaluate({"extra": extra}) for extra in ("", *extras)):
            names |= {str(canonicalize_name(wanted.name))}
            names |= installed_with(metadata.requires(wanted.name) or (), wanted.extras)
    return names


@pytest.fixture(scope="module")
def distributions() -> dict[str, set[str]]:
    """Map each top-level module name to the installed distributions that provide it."""
    found = metadata.packages_distributions().items()
    return {module: set(map(canonicalize_name, names)) for module, names in found}


def test_every_extra_is_tested() -> None:
    assert EXTRAS.keys() <= USES.keys()


@pytest.mark.slow
@pytest.mark.parametrize("extras", USES)
def test_an_extra_works_without_the_other_extras(extras: str, distributions: dict[str, set[str]]) -> None:
    if extras == "mysqlclient":
        import_driver("MySQLdb")
    wanted = [*PROJECT["dependencies"], *(line for extra in extras.split(",") for line in EXTRAS[extra])]
    allowed = {"coordlib", *installed_with(wanted)}
    hidden = [module for module, names in distributions.items() if not names & allowed]
    assert "pytest" in hidden
    subprocess.run([sys.executable, "-c", PROGRAM + USES[extras], *hidden], check=True, timeout=60)
