"""The databases that are registered with coordlib, as the other modules of the Django adapter see them."""

from __future__ import annotations

from abc import abstractmethod
from collections.abc import Callable
from contextlib import AbstractContextManager
from functools import partial
from typing import Any, Final

from coordlib.databases.orm import Adapter, OrmResource, watching_if_open
from coordlib.databases.pools import CONNECT_S
from coordlib.txn.orms import CurrentTransaction

# isort: split
from django.db.backends.base.base import BaseDatabaseWrapper

__all__ = ["SERVER_KINDS", "AliasResource", "FindTransaction", "aliases_of", "attached", "watching_driver"]

FindTransaction = Callable[[], CurrentTransaction | None]

SERVER_KINDS: Final = {"psycopg": "postgresql", "psycopg2": "postgresql", "pymysql": "mysql", "MySQLdb": "mysql"}
"""The kind of server for each supported driver."""


class AliasResource(OrmResource[BaseDatabaseWrapper]):
    """
    The part of `Django` that its branches and the lookup use. They cannot import that class, which imports them.

    Attributes:
        alias: The database's key in `DATABASES`.
        driver: The name of the driver's package, such as "psycopg".
        find_transaction: Returns the caller's transaction in the cluster object with which the resource is registered.
    """

    alias: str
    driver: str
    find_transaction: FindTransaction

    @property
    @abstractmethod
    def adapter(self) -> Adapter:
        """The `PostgreSQL` or `MariaDB` resource that runs the statements of two-phase commit."""

    @abstractmethod
    def explain_unreachable(self, driver_connection: Any) -> str:
        """Return why the resource could not finish a branch that `driver_connection` prepares, or "" if it could."""


attached: Final[list[AliasResource]] = []
"""The resources that are registered with any cluster object in this process."""


def aliases_of(find_transaction: FindTransaction) -> set[str]:
    """Return the database aliases that are registered with the cluster object that `find_transaction` belongs to."""
    return {resource.alias for resource in attached if resource.find_transaction == find_transaction}


def watching_driver(adapter: Adapter, driver_connection: object) -> AbstractContextManager[None]:
    """Put a timeout on the statements that a block runs on `driver_connection`, if that is open."""
    return watching_if_open(partial(adapter.fileno, driver_connection), CONNECT_S)
