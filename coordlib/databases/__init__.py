"""Adapters for databases.

Each needs the driver that the application uses anyway. A module is imported when its class is first used::

    PostgreSQL       psycopg 3, blocking and asynchronous  coordlib[postgresql]
    MySQL            PyMySQL or mysqlclient                coordlib[mysql]
    MariaDB          PyMySQL or mysqlclient                coordlib[mariadb]
    SQLite           standard library; must be alone in its transaction
    SQLAlchemy       every session of an engine            coordlib[sqlalchemy], and a driver above or psycopg2
    AsyncSQLAlchemy  AsyncSession, on psycopg or asyncpg   coordlib[sqlalchemy], and that driver
    Django           the ORM's own connections             coordlib[django], and a driver above or psycopg2

None of them connects when it is registered, so the database's settings are checked at the first use. To support
another database, derive from `Resource` and `Branch`.

The commit protocol itself is implemented in `coordlib.txn`, not here.
"""

from __future__ import annotations

from importlib import import_module
from typing import TYPE_CHECKING, Any, Final

from coordlib.system import fork
from coordlib.txn.branches import (
    AsyncBranch,
    AsyncResource,
    Branch,
    BranchFailed,
    BranchHeuristic,
    BranchUnknown,
    Finish,
    PreparedBranch,
    Resource,
    ResourceBusy,
    Vote,
)

if TYPE_CHECKING:
    from coordlib.databases.django.resource import Django
    from coordlib.databases.mariadb.resource import MariaDB, MySQL
    from coordlib.databases.postgresql.resource import PostgreSQL
    from coordlib.databases.row_locks import locking_rows
    from coordlib.databases.sqlalchemy.resource import AsyncSQLAlchemy, SQLAlchemy
    from coordlib.databases.sqlite import SQLite

__all__ = [
    "AsyncBranch",
    "AsyncResource",
    "AsyncSQLAlchemy",
    "Branch",
    "BranchFailed",
    "BranchHeuristic",
    "BranchUnknown",
    "Django",
    "Finish",
    "MariaDB",
    "MySQL",
    "PostgreSQL",
    "PreparedBranch",
    "Resource",
    "ResourceBusy",
    "SQLAlchemy",
    "SQLite",
    "Vote",
    "locking_rows",
]

_MODULES: Final = {
    "AsyncSQLAlchemy": "sqlalchemy.resource",
    "Django": "django.resource",
    "MariaDB": "mariadb.resource",
    "MySQL": "mariadb.resource",
    "PostgreSQL": "postgresql.resource",
    "SQLAlchemy": "sqlalchemy.resource",
    "SQLite": "sqlite",
    "locking_rows": "row_locks",
}

# Type checkers must not see `__getattr__`, or they would accept any name from this module, even a misspelt one.
if not TYPE_CHECKING:

    def __getattr__(name: str) -> Any:
        module = _MODULES.get(name)
        if module is None:
            raise AttributeError(f"module {__name__!r} has no attribute {name!r}")
        with fork.importing:
            return getattr(import_module(f"{__name__}.{module}"), name)
