"""
Everything that depends on the internals of mysqlclient, whose module is called `MySQLdb`.

The driver wraps a C library, which has these consequences:

* Closing a connection frees memory that another thread may be using. So `disconnect` only shuts the socket down.
* A lost connection still claims to be open, and reports a descriptor that may belong to another socket by now.
* A connection that is garbage-collected ends its session, even in a forked child.
"""

from __future__ import annotations

import socket
import sys
import threading
from collections.abc import Callable, Sequence
from contextlib import suppress
from functools import partial
from typing import Any, Final, NoReturn, TypeVar

from coordlib import system
from coordlib.databases.mariadb import catalogue
from coordlib.databases.mariadb.session import LOST, Interceptor, ServerSession, code_of
from coordlib.errors import ConfigError
from coordlib.system import fork

__all__ = ["MysqlclientSession"]

T = TypeVar("T")

_READ_PATCHES: Final = (
    catalogue.MYSQLCLIENT_STORE_RESULT,
    catalogue.MYSQLCLIENT_NEXT_RESULT,
    catalogue.MYSQLCLIENT_DISCARD_RESULT,
    catalogue.MYSQLCLIENT_COMMIT,
    catalogue.MYSQLCLIENT_ROLLBACK,
)


class MysqlclientSession(ServerSession):
    PATCHES = (
        catalogue.MYSQLCLIENT_QUERY,
        catalogue.MYSQLCLIENT_USE_RESULT,
        catalogue.MYSQLCLIENT_PING,
        *_READ_PATCHES,
    )

    def __init__(self, connection: Any) -> None:
        super().__init__(connection)
        self.descriptor = self.connection.fileno()
        try:
            self._identity = system.identify_socket(self.descriptor)
        except OSError:
            raise self._closed() from None
        self._is_lost = False
        self._in_use = threading.RLock()
        fork.keep(self.connection)

    def exchange(self, send: Callable[..., T], /, *arguments: Any, **options: Any) -> T:
        with self._in_use:
            if not self.is_open:
                raise self._closed()  # after an earlier `ping(True)`, the library would reconnect
            try:
                return super().exchange(send, *arguments, **options)
            except self.Error as error:
                self._is_lost |= code_of(error) in LOST
                raise

    def _execute(self, sql: str) -> Sequence[Any]:
        unpatched = type(self.connection)
        unpatched.query(self.connection, sql.encode(self.connection.encoding))
        result = unpatched.store_result(self.connection)
        return () if result is None else result.fetch_row(0)

    @property
    def is_open(self) -> bool:
        try:
            return not self._is_lost and system.identify_socket(self.descriptor) == self._identity
        except OSError:
            return False

    def disconnect(self) -> None:
        was_lost, self._is_lost = self._is_lost, True
        if not was_lost:
            with suppress(OSError), system.duplicate_socket(self.descriptor) as duplicate:
                if system.identify_socket(duplicate.fileno()) == self._identity:
                    duplicate.shutdown(socket.SHUT_RDWR)
        with self._in_use:
            pass  # any other thread has now left the library, so an ORM can close the connection

    def check_driver(self) -> None:
        gevent = sys.modules.get("gevent.monkey")
        if gevent is not None and gevent.is_module_patched("threading"):
            raise ConfigError(
                "mysqlclient blocks all of gevent's greenlets, so a request that waits for a transaction's row would "
                "freeze this worker. Use PyMySQL"
            )
        super().check_driver()

    def intercept(self, query: Interceptor, read: Interceptor) -> None:
        connection = self.connection
        use_result = connection.use_result
        ping = connection.ping

        def stream() -> _StreamedResult | None:
            result = read(use_result)
            return None if result is None else _StreamedResult(result, read)

        catalogue.MYSQLCLIENT_QUERY.wrap(connection, lambda original: partial(query, original))
        catalogue.MYSQLCLIENT_USE_RESULT.apply(connection, stream)
        catalogue.MYSQLCLIENT_PING.apply(connection, lambda reconnect=False: read(ping))
        for patch in _READ_PATCHES:
            patch.wrap(connection, lambda original: partial(read, original))
        # Closing a cursor looks for further results. That must not raise and hide why the connection was lost.
        catalogue.MYSQLCLIENT_NEXT_RESULT.wrap(connection, lambda watched: lambda: watched() if self.is_open else -1)

    def take_socket(self) -> None:
        # The socket cannot move to another object, so this one only appears closed to its other users.
        for patch in self.PATCHES:
            patch.apply(self.connection, self._refuse)
        catalogue.MYSQLCLIENT_NEXT_RESULT.apply(self.connection, lambda: -1)
        catalogue.MYSQLCLIENT_CLOSE.apply(self.connection, lambda: None)

    def close(self) -> None:
        type(self.connection).close(self.connection)

    def _refuse(self, *arguments: object) -> NoReturn:
        raise self._closed()


class _StreamedResult:
    """A proxy for the result of an unbuffered cursor, which can receive an error in place of any row."""

    def __init__(self, result: Any, read: Interceptor) -> None:
        self._result = result
        self.fetch_row = partial(read, result.fetch_row)
        self.discard = partial(read, result.discard)

    def __getattr__(self, name: str) -> Any:
        return getattr(self._result, name)
