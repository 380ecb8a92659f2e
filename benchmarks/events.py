"""Events and aggregates, in coordlib and in the eventsourcing package on one PostgreSQL server."""

from __future__ import annotations

from dataclasses import dataclass
from functools import partial
from typing import Any, Final
from uuid import UUID

from eventsourcing import domain
from eventsourcing.application import Application

import coordlib
from benchmarks.model import HOST
from benchmarks.stage import CoordlibServers, Stage, Worker
from coordlib.testing.databases import PostgreSQLServer
from coordlib.testing.ports import free_port

__all__ = ["start"]

_EVENTS: Final = 1000
_NOTE: Final = "n" * 100


@coordlib.event
@dataclass(frozen=True)
class Paid:
    amount: int
    note: str


class Account(coordlib.Aggregate):
    balance: int = 0

    @coordlib.event
    def deposited(self, amount: int, note: str) -> None:
        self.balance += amount


class PeerAccount(domain.Aggregate):
    def __init__(self) -> None:
        self.balance = 0

    @domain.event("Deposited")
    def deposited(self, amount: int, note: str) -> None:
        self.balance += amount


def _fill(account: Account | PeerAccount) -> None:
    for _ in range(_EVENTS):
        account.deposited(1, _NOTE)


def _check(account: Account | PeerAccount) -> None:
    if account.balance != _EVENTS:
        raise RuntimeError(f"{account.balance} of {_EVENTS} events were replayed")


class _Coordlib:
    """A client that uses neither snapshots nor a cache, like its peer."""

    def __init__(self, address: dict[str, Any]) -> None:
        self._cluster = coordlib.connect(**address)
        self._stream = self._cluster.stream("payments")
        self._version = 0
        self._accounts = self._cluster.aggregates(Account, snapshot_every=2 * _EVENTS, cache_size=0)
        self._accounts.update("ada", _fill)

    def append(self, _: int) -> None:
        self._stream.append([Paid(1, _NOTE)], expected=self._version)
        self._version += 1

    def load(self, _: int) -> None:
        _check(self._accounts.get("ada"))


class _Eventsourcing:
    def __init__(self, port: int) -> None:
        self._application = Application[UUID](
            {
                "PERSISTENCE_MODULE": "eventsourcing.postgres",
                "POSTGRES_HOST": HOST,
                "POSTGRES_PORT": str(port),
                "POSTGRES_DBNAME": "postgres",
                "POSTGRES_USER": "coordlib",
                "POSTGRES_PASSWORD": "unused",
            }
        )
        self._growing = PeerAccount()
        self._filled = PeerAccount()
        _fill(self._filled)
        self._application.save(self._growing, self._filled)

    def append(self, _: int) -> None:
        self._growing.deposited(1, _NOTE)
        self._application.save(self._growing)

    def load(self, _: int) -> None:
        _check(self._application.repository.get(self._filled.id))


def start(stage: Stage) -> list[Worker]:
    """Start both systems, and return coordlib's client followed by the peer's."""
    port = free_port()
    stage.enter_context(PostgreSQLServer(listen_addresses=HOST, port=port))
    return stage.workers(partial(_Coordlib, CoordlibServers(stage).address), partial(_Eventsourcing, port))
