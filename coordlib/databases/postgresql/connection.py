"""
The interface between the PostgreSQL adapter and a driver.

It is implemented in `psycopg_internals`, `psycopg2` and `sqlalchemy.bridges`. Each method that talks to the server
returns a `Flow`. That is a generator which yields whatever the driver returns, a result or an awaitable, so that the
same code works on blocking and asynchronous connections.
"""

from __future__ import annotations

from abc import ABC, abstractmethod
from collections.abc import Callable
from enum import IntEnum
from typing import Any

from coordlib.databases.flows import Flow, Rows

__all__ = ["DriverConnection", "TransactionStatus"]


class TransactionStatus(IntEnum):
    """The state of a connection, with the values that libpq uses."""

    IDLE = 0  # not in a transaction
    ACTIVE = 1  # a statement is running
    INTRANS = 2  # in a transaction
    INERROR = 3  # in a transaction in which a statement has failed
    UNKNOWN = 4  # the connection is closed or lost


class DriverConnection(ABC):
    """
    The interface that the PostgreSQL adapter needs from a driver's connection.

    Implementations raise the DB-API exceptions of their driver.

    Attributes:
        driver: The driver's own connection object.
        exposed: The object that the application uses, which is either `driver` or a tracing library's proxy for it.
        error_class: The base class of the driver's exceptions.
        can_interleave: Whether `execute` yields between sending and blocking, so that one thread can wait for several
            servers.
    """

    driver: Any
    exposed: Any
    error_class: type[Exception]
    can_interleave = False

    @property
    @abstractmethod
    def status(self) -> int:
        """A `TransactionStatus`, which is UNKNOWN if the connection is closed."""

    @property
    def is_autocommit(self) -> bool:
        return bool(self.driver.autocommit)

    @property
    def is_in_block(self) -> bool:
        """Whether the application is in a `transaction()` or `pipeline()` block. Only psycopg reports this."""
        return False

    @property
    def is_deferrable(self) -> bool:
        return bool(self.driver.deferrable)

    @property
    def reads_from_snapshot(self) -> bool:
        """Whether the driver is known to begin transactions at the level REPEATABLE READ or above."""
        return False

    @property
    @abstractmethod
    def backend_pid(self) -> int:
        """The process id that the server, or a pooler in front of it, reported when the connection was opened."""

    def fileno(self) -> int:
        return int(self.driver.fileno())

    @abstractmethod
    def close(self) -> None:
        """Close the connection without waiting. It is safe to call this more than once."""

    def disable_prepared_statements(self) -> None:  # noqa: B027
        """
        Stop the driver from preparing statements automatically.

        Only psycopg implements this. psycopg2 never prepares statements, and asyncpg only obeys the engine's options.
        """

    def observe(self, observer: Callable[[bytes], None] | None) -> None:  # noqa: B027
        """
        Pass each of the application's statements to `observer`, which must not do I/O. None stops that.

        Only psycopg does this. The other drivers are always used through an ORM, which reports the statements itself.
        """

    @abstractmethod
    def execute(self, sql: str) -> Flow[Rows]:
        """Send statements in one message without beginning a transaction, and return the rows of the last one."""

    @abstractmethod
    def begin(self, sql: str) -> Flow[Rows]:
        """Begin a transaction with the connection's configured options, and `execute` the statements in `sql` in it."""

    @abstractmethod
    def prepare(self, sql: str) -> Flow[None]:
        """Run statements that end with PREPARE TRANSACTION, after which the driver considers the connection idle."""

    @abstractmethod
    def commit(self) -> Flow[None]: ...

    @abstractmethod
    def rollback(self) -> Flow[None]: ...
