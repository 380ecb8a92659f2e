"""
The interface through which the MariaDB and MySQL adapter uses a connection of either PyMySQL or mysqlclient.

A *session* is the server's side of one connection, and has nothing to do with an ORM's sessions. The adapter in
`resource` uses a `ServerSession` for two things: to run its own statements, and to *intercept* those of the application
during a branch. Intercepting means patching methods of the connection object, so that the adapter sees every statement
and every error.

`pymysql_internals` and `mysqlclient_internals` implement the interface, and `drivers.session_of` chooses between them.
"""

from __future__ import annotations

from abc import ABC, abstractmethod
from collections.abc import Callable, Sequence
from functools import partial
from typing import Any, ClassVar, Final, TypeVar

from coordlib.databases.base import unwrap
from coordlib.patches import Patch, check

__all__ = ["LOST", "SERVER_GONE", "Interceptor", "ServerSession", "code_of", "message_of"]

T = TypeVar("T")

SERVER_GONE: Final = 2006
LOST: Final = (SERVER_GONE, 2013, 2055, 4031)
"""The error codes for a lost connection. MySQL sends 4031 when it closes an idle session."""

Interceptor = Callable[..., Any]
"""A function that is called instead of a driver's method, with that method and its arguments."""


class ServerSession(ABC):
    """
    A wrapper around an open connection. If the connection is closed, creating one raises `OperationalError`.

    Attributes:
        PATCHES: The patches that `intercept` applies.
        connection: The driver's connection, without the proxies of tracing libraries.
        Error: The base class of the driver's errors.
        descriptor: The file descriptor of the socket.
    """

    PATCHES: ClassVar[tuple[Patch, ...]]
    descriptor: int

    def __init__(self, connection: Any) -> None:
        self.connection = unwrap(connection)
        self.Error: type[Exception] = self.connection.Error
        if not self.connection.open:
            raise self._closed()

    def execute(self, sql: str) -> Sequence[Any]:
        """Run a statement and return its rows as tuples, whichever cursor class the application has configured."""
        return self.exchange(self._execute, sql)

    def row(self, sql: str) -> Any:
        """Run a query and return its first row, or None if it has none."""
        return next(iter(self.execute(sql)), None)

    def exchange(self, send: Callable[..., T], /, *arguments: Any, **options: Any) -> T:
        """
        Call `send` to exchange a message with the server, and disconnect if the call is interrupted.

        Otherwise the next statement could read the reply to the interrupted one.
        """
        try:
            return send(*arguments, **options)
        except self.Error:
            raise
        except BaseException:
            self.disconnect()
            raise

    def _closed(self) -> Exception:
        """Return the driver's error for a closed connection."""
        error: Exception = self.connection.OperationalError(SERVER_GONE, "the connection is closed")
        return error

    @abstractmethod
    def _execute(self, sql: str) -> Sequence[Any]: ...

    @property
    @abstractmethod
    def is_open(self) -> bool: ...

    @abstractmethod
    def disconnect(self) -> None:
        """End the session without sending anything, and keep a later `close()` by the application from raising."""

    def check_driver(self) -> None:
        """Raise `ConfigError` unless a branch can safely use the driver."""
        if not all(patch.fits(self.connection) for patch in self.PATCHES):
            check()  # `fits` has recorded which patch does not match this version of the driver, and `check` raises it

    @abstractmethod
    def intercept(self, query: Interceptor, read: Interceptor) -> None:
        """
        Replace the methods through which the application uses the connection, and prevent it from reconnecting.

        Args:
            query: Intercepts the method that sends SQL.
            read: Intercepts the other methods that can receive an error.
        """

    def _intercept_method(self, patch: Patch, interceptor: Interceptor) -> None:
        """Turn each call of the method that `patch` names into `interceptor(original_method, *arguments)`."""
        patch.wrap(self.connection, lambda original: partial(interceptor, original))

    def stop_intercepting(self) -> None:
        for patch in self.PATCHES:
            patch.remove(self.connection)

    @abstractmethod
    def take_socket(self) -> None:
        """
        Reserve the socket for this object, so that an ORM can close its connection without ending the session.

        MariaDB ties a prepared branch to its session. So when the ORM must get its connection back before the outcome
        is known, the branch keeps the socket, and the ORM receives a connection that appears to be closed.
        """

    @abstractmethod
    def close(self) -> None:
        """Close the session after `take_socket`."""


def code_of(error: BaseException | None) -> int:
    """Return the code of a driver's error, whose arguments are a code and a message. Return 0 if there is none."""
    if error is None or not error.args:
        return 0
    code = error.args[0]
    return code if isinstance(code, int) else 0


def message_of(error: BaseException) -> str:
    """Return the message of a driver's error, without its code."""
    if len(error.args) > 1:
        return str(error.args[1])
    return str(error)
