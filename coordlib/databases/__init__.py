"""Adapters for databases.

Each needs the driver that the application uses anyway. A module is imported when its class is first used::

    PostgreSQL       psycopg 3, blocking and asynchronous  coordlib[postgresql]
    MariaDB          PyMySQL                               coordlib[mariadb]
    SQLite           standard library; must be alone in its transaction
    SQLAlchemy       every session of an engine            coordlib[sqlalchemy], and a driver above or psycopg2
    AsyncSQLAlchemy  AsyncSession, on psycopg or asyncpg   coordlib[sqlalchemy], and that driver
    Django           the ORM's own connections             coordlib[django], and a driver above or psycopg2

Each resource has `open(cluster)`, which does not connect, and `begin` and `enlist`, which make branches. The database's
settings are checked at the first use. The rest is the contract in `coordlib.txn.branches`.

The commit protocol itself is implemented in `coordlib.txn`, not here.
"""

from __future__ import annotations

from importlib import import_module
from typing import TYPE_CHECKING, Any, Final

if TYPE_CHECKING:
    from coordlib.databases.django.resource import Django
    from coordlib.databases.mariadb.resource import MariaDB
    from coordlib.databases.postgresql.resource import PostgreSQL
    from coordlib.databases.sqlalchemy.resource import AsyncSQLAlchemy, SQLAlchemy
    from coordlib.databases.sqlite import SQLite

__all__ = ["AsyncSQLAlchemy", "Django", "MariaDB", "PostgreSQL", "SQLAlchemy", "SQLite"]

_MODULES: Final = {
    "AsyncSQLAlchemy": "sqlalchemy.resource",
    "Django": "django.resource",
    "MariaDB": "mariadb.resource",
    "PostgreSQL": "postgresql.resource",
    "SQLAlchemy": "sqlalchemy.resource",
    "SQLite": "sqlite",
}


def __getattr__(name: str) -> Any:
    module = _MODULES.get(name)
    if module is None:
        raise AttributeError(f"module {__name__!r} has no attribute {name!r}")
    return getattr(import_module(f"{__name__}.{module}"), name)
