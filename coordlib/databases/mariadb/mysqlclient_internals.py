"""
The `ServerSession` for mysqlclient: the wrapper through which the MariaDB and MySQL adapter uses its connections.

The driver's module is called `MySQLdb`. Only this module depends on its internals.

During a transaction, the adapter has to see every statement and every error on the application's connection. The
session arranges that by replacing methods on the connection object. `catalogue` declares each of these patches.

The driver wraps a C library, which has these consequences:

* Closing a connection frees memory that another thread may be using. So `disconnect` only shuts the socket down.
* A lost connection still claims to be open, and reports a descriptor that may belong to another socket by now. So the
  session remembers that it was lost, and checks that the descriptor still refers to the original socket.
* A connection that is garbage-collected ends its session on the server, even if that happens in a forked child while
  the parent is still using it. So `fork.keep` prevents a child from collecting it.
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

_ALL_ROWS: Final = 0  # the argument of `fetch_row` for no limit
_NO_MORE_RESULTS: Final = -1  # what `next_result` returns after the last result set

# The methods that can receive an error from the server, and that only need to be passed through an interceptor.
_READ_PATCHES: Final = (
    catalogue.MYSQLCLIENT_STORE_RESULT,
    catalogue.MYSQLCLIENT_NEXT_RESULT,
    catalogue.MYSQLCLIENT_DISCARD_RESULT,
    catalogue.MYSQLCLIENT_COMMIT,
    catalogue.MYSQLCLIENT_ROLLBACK,
)


class MysqlclientSession(ServerSession):
    """A wrapper around an open connection of mysqlclient. `ServerSession` describes the methods."""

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
            self._socket_identity = system.identify_socket(self.descriptor)
        except OSError:
            raise self._closed() from None
        self._is_lost = False
        self._in_use = threading.RLock()  # held by a thread while it is in the C library
        fork.keep(self.connection)

    def exchange(self, send: Callable[..., T], /, *arguments: Any, **options: Any) -> T:
        with self._in_use:
            if not self.is_open:
                # If the application has ever called `ping(True)`, the library would silently reconnect, and the
                # statement would run outside the transaction.
                raise self._closed()
            try:
                return super().exchange(send, *arguments, **options)
            except self.Error as error:
                if code_of(error) in LOST:
                    self._is_lost = True
                raise

    def _execute(self, sql: str) -> Sequence[Any]:
        unpatched = type(self.connection)  # the patches are on the object, so the class has the original methods
        unpatched.query(self.connection, sql.encode(self.connection.encoding))
        result = unpatched.store_result(self.connection)
        return () if result is None else result.fetch_row(_ALL_ROWS)

    @property
    def is_open(self) -> bool:
        if self._is_lost:
            return False
        try:
            return system.identify_socket(self.descriptor) == self._socket_identity
        except OSError:
            return False

    def disconnect(self) -> None:
        if not self._is_lost:
            self._is_lost = True
            self._shut_down_socket()
        # Wait until no other thread is in the C library, so that an ORM can then safely close the connection.
        with self._in_use:
            pass

    def _shut_down_socket(self) -> None:
        """Shut the socket down, unless its descriptor has been closed or reused."""
        # Another thread could close and reuse the descriptor between the check and the shutdown. So both are done on a
        # duplicate, which keeps referring to the same socket.
        with suppress(OSError), system.duplicate_socket(self.descriptor) as duplicate:
            if system.identify_socket(duplicate.fileno()) == self._socket_identity:
                duplicate.shutdown(socket.SHUT_RDWR)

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
        original_use_result = connection.use_result
        original_ping = connection.ping

        def use_result() -> _StreamedResult | None:
            result = read(original_use_result)
            return None if result is None else _StreamedResult(result, read)

        def ping(reconnect: bool = False) -> Any:
            # Ignore `reconnect`: a new session would be outside the transaction, and would commit independently.
            return read(original_ping)

        self._intercept_method(catalogue.MYSQLCLIENT_QUERY, query)
        catalogue.MYSQLCLIENT_USE_RESULT.apply(connection, use_result)
        catalogue.MYSQLCLIENT_PING.apply(connection, ping)
        for patch in _READ_PATCHES:
            self._intercept_method(patch, read)
        # `next_result` is among `_READ_PATCHES`, so this second wrapper goes around its interceptor.
        catalogue.MYSQLCLIENT_NEXT_RESULT.wrap(connection, self._only_while_open)

    def _only_while_open(self, next_result: Callable[[], int]) -> Callable[[], int]:
        """
        Wrap `next_result` so that it reports no further results once the connection is lost.

        Closing a cursor calls that method, and an error there would hide the reason why the connection was lost.
        """
        return lambda: next_result() if self.is_open else _NO_MORE_RESULTS

    def take_socket(self) -> None:
        # The socket cannot move to another connection object. Instead, the patches make this object appear closed to
        # the ORM and the application, while `_execute` and `close` bypass them.
        for patch in self.PATCHES:
            patch.apply(self.connection, self._raise_closed)
        # The ORM must still be able to close its cursors and the connection, so those calls do nothing.
        catalogue.MYSQLCLIENT_NEXT_RESULT.apply(self.connection, lambda: _NO_MORE_RESULTS)
        catalogue.MYSQLCLIENT_CLOSE.apply(self.connection, lambda: None)

    def close(self) -> None:
        unpatched = type(self.connection)
        unpatched.close(self.connection)

    def _raise_closed(self, *arguments: object) -> NoReturn:
        raise self._closed()


class _StreamedResult:
    """A proxy for the result of an unbuffered cursor, which can receive an error in place of any row."""

    def __init__(self, result: Any, read: Interceptor) -> None:
        self._result = result
        self.fetch_row = partial(read, result.fetch_row)
        self.discard = partial(read, result.discard)

    def __getattr__(self, name: str) -> Any:
        return getattr(self._result, name)
