"""
The option `finish_via`: a second route to a database, on which prepared branches are finished and recovered.

A pooler in transaction mode takes the server connection back after PREPARE, while the branch keeps its rows. Requests
that wait for those rows can then fill the pool, so the *ordinary route* may not answer until the branch has finished.

The second route may lead to the wrong place, and behind a pooler that can change while a connection stays open. So:

* No branch begins until both routes have reported the same `Location`. They are compared again after any surprise.
* **A branch never counts as finished because the second route cannot find it.** That route is believed if it has the
  branch, or can prove its commit on the server that was compared. Everything else is left to the ordinary route.

A process that starts while the ordinary pool is full cannot compare the routes, but it must still recover the branch
that has filled the pool. It can do so, because only the right primary has a prepared branch with that id.

The option is a dict of changes to the connection parameters, so that credentials, TLS settings and listeners are
inherited with every driver and ORM. A client cannot tell whether a pooler is in transaction mode or session mode, so
behind any pooler, a branch can only prepare if this option is set.

Holding on to the server connection with `PREPARE; BEGIN` would not help, because COMMIT PREPARED cannot run in a
transaction block, and recovery would still get no connection. `reserve_pool_size` would not help either, because the
waiting requests take the reserve too. A `lock_timeout` would make healthy requests fail.
"""

from __future__ import annotations

import logging
from collections.abc import Callable, Mapping
from enum import Enum, auto
from typing import Any, Final, NamedTuple, Protocol, TypeVar

from coordlib.databases.flows import Flow
from coordlib.databases.instances import POSTGRESQL_INSTANCE
from coordlib.databases.postgresql.connection import DriverConnection
from coordlib.errors import ConfigError
from coordlib.txn.aborts import text_of_error
from coordlib.txn.branches import Finish, ResourceBusy

__all__ = ["SecondRoute", "check_finish_via", "locate_gen"]

log = logging.getLogger("coordlib")

T = TypeVar("T")

_SELECT_LOCATION: Final = f"SELECT current_database()::text, session_user::text, {POSTGRESQL_INSTANCE}::text"


class Location(NamedTuple):
    """Where a connection has arrived, as the server reports it."""

    database: str
    role: str
    server: str  # its instance, which unlike the system identifier tells a server from its standbys and copies


def locate_gen(connection: DriverConnection) -> Flow[Location]:
    (row,) = yield from connection.execute(_SELECT_LOCATION)
    return Location(*row)


def check_finish_via(name: str, finish_via: Mapping[str, Any] | None, *, is_mysql: bool = False) -> None:
    """Raise `ConfigError` if the option is invalid. The message omits its value, which may contain a password."""
    if finish_via is None:
        return
    if is_mysql:
        raise ConfigError(f"{name!r} does not take finish_via, which is only for PostgreSQL")
    if not isinstance(finish_via, Mapping) or not finish_via:
        raise ConfigError(
            f'finish_via of {name!r} must be a dict of connection parameters, such as {{"dbname": "shop_finish"}}'
        )


class _Route(Protocol):
    """A pool of connections to a database."""

    name: str

    def run_outside_branch(self, flow: Callable[[DriverConnection], Flow[T]]) -> T: ...

    def close(self) -> None: ...


class _Comparison(Enum):
    """What is known about the two routes, unless they have reported the same `Location`."""

    DUE = auto()
    DIFFERENT = auto()  # the second route is not used
    UNANSWERED = auto()  # the ordinary route has failed to answer, so recovery does not wait for it again


class SecondRoute:
    """
    The second route of one resource. It is thread-safe.

    A method returns None if the caller has to use the ordinary route instead.
    """

    def __init__(self, ordinary: _Route, second: _Route) -> None:
        self._ordinary = ordinary
        self._second = second
        self._state: Location | _Comparison = _Comparison.DUE
        self._has_warned = False  # since the routes last matched

    def close(self) -> None:
        self._second.close()

    @property
    def is_verified(self) -> bool:
        return isinstance(self._state, Location)

    def verify(self, expected: Location) -> None:
        """
        Check that the second route leads to `expected`, which the ordinary route has just reported.

        Raises:
            ConfigError: It leads to another database, role or server.
            Exception: The driver's error if it does not answer.
        """
        name = self._ordinary.name
        try:
            found = self._second.run_outside_branch(locate_gen)
        except Exception as error:
            error.add_note(f"This is the connection that finish_via of {name!r} describes.")
            raise
        if found != expected:
            self._state = _Comparison.DIFFERENT
            server = "the same server" if found.server == expected.server else "another server"
            raise ConfigError(
                f"{name!r} uses the database {expected.database!r} as {expected.role!r}, but its finish_via leads to "
                f"{found.database!r} as {found.role!r} on {server}. Both must reach the same database on the primary, "
                "with the same role"
            )
        self._state = found
        self._has_warned = False

    def search(self, flow: Callable[[DriverConnection], Flow[T]]) -> T | None:
        """Run one of recovery's queries. The caller must not conclude anything from an empty result."""
        if self._state in (_Comparison.DUE, _Comparison.DIFFERENT):
            self._compare()
        return self._attempt(flow)

    def finish(self, flow: Callable[[DriverConnection], Flow[Finish]], commit: bool) -> Finish | None:
        """Run `flow`, which commits or rolls back a branch, and return its result if that can be believed."""
        finish = self._attempt(flow)
        if finish is None or finish is Finish.DONE:
            return finish
        # A server that has never seen a transaction also calls it aborted, so only a commit can be proved here.
        if finish is Finish.ALREADY and commit and self._attempt(locate_gen) == self._state:
            return finish
        self._doubt()
        return None

    def _compare(self) -> None:
        try:
            expected = self._ordinary.run_outside_branch(locate_gen)
        except Exception:
            self._state = _Comparison.UNANSWERED
            return
        try:
            self.verify(expected)
        except Exception as error:
            self._warn(error)

    def _attempt(self, flow: Callable[[DriverConnection], Flow[T]]) -> T | None:
        if self._state is _Comparison.DIFFERENT:
            return None
        try:
            return self._second.run_outside_branch(flow)
        except ResourceBusy:
            raise
        except Exception as error:
            self._doubt()
            self._warn(error)
            return None

    def _doubt(self) -> None:
        if self.is_verified:
            self._state = _Comparison.DUE

    def _warn(self, error: Exception) -> None:
        if not self._has_warned:
            self._has_warned = True
            log.warning(
                "finish_via of %r has failed, so its prepared branches are finished on ordinary connections: %s",
                self._ordinary.name,
                text_of_error(error),
                extra={"event": "transaction.finish-via-failed"},
            )
