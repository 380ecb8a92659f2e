"""
The service registry, which records the sessions that host each service.

A *service* is a named object whose methods other applications can call, and a *host* is a process that offers it. A
host is identified by its session. Callers look up the hosts here, and address their calls to a host's session. A
registration is removed when its session ends, so a dead host does not stay listed.
"""

import struct
from collections.abc import Sequence
from typing import Any, NamedTuple, Self

from coordlib.cbor import decode, encode
from coordlib.errors import invariant
from coordlib.machine.commands import KeyRole, Text, Uint, Word, command, query
from coordlib.machine.kind import Context, Kind
from coordlib.machine.limits import exceeded
from coordlib.machine.table import BytesTable

__all__ = ["ServiceRow", "Services"]

_SESSION = struct.Struct(">Q")
_ROWS_MAX = 1000


class ServiceRow(NamedTuple):
    """A row of `Services.listing`, which describes one host of one service. The order of the fields must not change."""

    service: str
    session: int  # the host's session, to which calls are addressed
    owner: str  # the name with which that session was opened
    instance: str  # the label that the host has registered
    since_ms: int  # the date of the registration, in ms since 1970

    @classmethod
    def from_fields(cls, fields: Sequence[Any]) -> Self:
        """Convert a decoded row, and ignore any further fields."""
        return cls(*fields[: len(cls._fields)])


class Services(Kind):
    """The replicated state of all service registrations."""

    TABLES = ("table",)

    def __init__(self, context: Context) -> None:
        super().__init__(context)
        self.table = BytesTable(context)  # `_key(session, service)` -> (instance, date in ms)
        # Two indexes that are derived from the table. The inner dicts serve as sets. Their order differs on a member
        # that has loaded a snapshot, so commands and queries sort them first.
        self._by_session: dict[int, dict[str, None]] = {}  # session -> the services that it hosts
        self._by_name: dict[str, dict[int, None]] = {}  # service -> the sessions that host it

    @command(72, KeyRole.CLIENT)
    def register(self, service: Word, instance: Text) -> tuple[bool]:
        """
        Register the current session as a host of `service`, and reply with whether the registration is new.

        The registration lasts until the session unregisters it or ends.

        Args:
            instance: An arbitrary label that distinguishes the hosts of a service.
        """
        self._check_register(service, instance)
        context = self.context
        key = _key(context.session, service)
        record = self.table.get(key)
        old_instance = None
        if record is not None:
            old_instance, _since_ms = decode(record)
        if instance != old_instance:  # repeating a registration keeps its original date
            self.table.put(key, encode((instance, context.date_ms)))
            self._add_to_indexes(context.session, service)
        return (record is None,)

    @register.before_append
    def _check_register(self, service: str, instance: str) -> None:
        limits = self.context.limits
        hosted = self._by_session.get(self.context.session, {})
        if service in hosted:
            return  # no registration is added, so no limit applies
        if len(hosted) >= limits.session_services_max:
            raise exceeded("session_services_max", limits.session_services_max, len(hosted) + 1)
        if len(self.table) >= limits.services_max:
            raise exceeded("services_max", limits.services_max, len(self.table) + 1)

    @command(73, KeyRole.CLIENT)
    def unregister(self, service: Word) -> tuple[bool]:
        """Remove the current session's registration for `service`, and reply with whether it existed."""
        return (self._remove(self.context.session, service),)

    @query(72, KeyRole.READ_ONLY)
    def listing(
        self, service: Word | None = None, after: tuple[Word, Uint] | None = None, limit: Uint = 1000
    ) -> tuple[list[ServiceRow], bool]:
        """
        List the registrations for one service, or for all services if `service` is None.

        Reply with a page of rows, sorted by service and session, and with whether more follow.

        Args:
            after: The service and session in the last row of the previous page.
        """
        limit = max(1, min(limit, _ROWS_MAX))
        start = None if after is None else tuple(after)
        rows: list[ServiceRow] = []
        names = sorted(self._by_name) if service is None else [service]
        for name in names:
            for session in sorted(self._by_name.get(name, ())):
                if start is not None and (name, session) <= start:
                    continue
                if len(rows) == limit:
                    return rows, True
                # Every entry of the index is in the table, so `or b""` only satisfies the type checker.
                instance, since_ms = decode(self.table.get(_key(session, name)) or b"")
                rows.append(ServiceRow(name, session, self.context.owner_of(session), instance, since_ms))
        return rows, False

    def end_sessions(self, sessions: list[int]) -> None:
        for session in sessions:
            for service in sorted(self._by_session.get(session, ())):
                self._remove(session, service)

    def load(self, table: str, key: bytes, record: bytes) -> None:
        super().load(table, key, record)
        self._add_to_indexes(*_split_key(key))

    def usage(self) -> dict[str, int]:
        return {"services_max": len(self.table)}

    def counters(self) -> dict[str, int]:
        return {"services": len(self.table)}

    def check_invariants(self) -> None:
        in_table = {_split_key(key) for key, _ in self.table.items()}
        by_session = {(session, name) for session, names in self._by_session.items() for name in names}
        by_name = {(session, name) for name, sessions in self._by_name.items() for session in sessions}
        invariant(in_table == by_session == by_name, "an index of the services differs from the table")
        invariant(all(self._by_session.values()) and all(self._by_name.values()), "an empty index")
        invariant(
            all(self.context.is_alive(session) for session, _ in in_table), "a service of a session that has ended"
        )

    def _add_to_indexes(self, session: int, service: str) -> None:
        self._by_session.setdefault(session, {})[service] = None
        self._by_name.setdefault(service, {})[session] = None

    def _remove(self, session: int, service: str) -> bool:
        if self.table.delete(_key(session, service)) is None:
            return False
        services = self._by_session[session]
        del services[service]
        if not services:
            del self._by_session[session]
        hosts = self._by_name[service]
        del hosts[session]
        if not hosts:
            del self._by_name[service]
        return True


def _key(session: int, service: str) -> bytes:
    return _SESSION.pack(session) + service.encode()


def _split_key(key: bytes) -> tuple[int, str]:
    """Return the session and the service from which `_key` has built `key`."""
    (session,) = _SESSION.unpack_from(key)
    service = key[_SESSION.size :].decode()
    return session, service
