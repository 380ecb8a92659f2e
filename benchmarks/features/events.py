"""
Events, aggregates and their consumers, in coordlib and in the eventsourcing package on one PostgreSQL server.

That package has no asyncio interface, so its client blocks in both kinds of row.

Both sides check the expected version of an append. The peer does more work in two rows: it appends through an
aggregate, which applies each event, and it stores an extra event to create an aggregate.

A projection or a consumer group is timed from its start until it has stored its last position and stopped. The peer
reads the same events in a loop and stores its position after each 500, but does not coordinate with other workers. Only
coordlib's projection has to search the earlier rows' events, because it starts at the beginning.
"""

from __future__ import annotations

import sqlite3
from collections.abc import Callable, Iterator
from contextlib import closing, contextmanager
from dataclasses import dataclass
from functools import partial
from itertools import count
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any, Final
from uuid import UUID

from eventsourcing import domain
from eventsourcing.application import Application
from eventsourcing.persistence import Tracking

import coordlib
from benchmarks.features import Connect, CoordlibClient, Steps, done, each, entered, in_asyncio
from benchmarks.model import HOST
from benchmarks.stage import CoordlibServers, Stage
from coordlib.testing.databases import PostgreSQLServer
from coordlib.testing.ports import free_port

__all__ = ["with_eventsourcing"]

_NOTE: Final = "n" * 100
_EVENTS_PER_ACCOUNT: Final = 10
"""The length of each stream in the backlog of a consumer."""
_PAGE_SIZE: Final = 500
_TIMEOUT_SECONDS: Final = 60
_INSERT: Final = "INSERT INTO payments VALUES (?)"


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


def _deposit(events: int, account: Account | PeerAccount) -> None:
    for _ in range(events):
        account.deposited(1, _NOTE)


@contextmanager
def _new_view() -> Iterator[Callable[[], sqlite3.Connection]]:
    """Yield a function that connects to a new SQLite file with an empty table."""
    with TemporaryDirectory() as directory:
        connect = partial(sqlite3.connect, Path(directory, "view"))
        with closing(connect()) as view:
            view.execute("CREATE TABLE payments (amount)")
        yield connect


def _total(connect: Callable[[], sqlite3.Connection]) -> object:
    with closing(connect()) as view:
        return view.execute("SELECT sum(amount) FROM payments").fetchone()


class _Coordlib(CoordlibClient):
    def _accounts(self) -> Any:
        """Return aggregates that have neither snapshots nor a cache, like the peer's."""
        return self.cluster.aggregates(Account, snapshot_every=10**6, cache_size=0)

    async def append(self, name: str, events: int) -> Steps:
        stream = self.cluster.stream(name)
        for version in count(0, events):
            await done(stream.append([Paid(1, _NOTE) for _ in range(events)], expected=version))
            yield None

    async def read(self, name: str, events: int) -> Steps:
        stream = self.cluster.stream(name)
        await done(stream.append([Paid(1, _NOTE)] * events))
        while True:
            yield sum([event.data.amount async for event in each(stream.read(types=[Paid]))])

    async def load(self, name: str, events: int) -> Steps:
        accounts = self._accounts()
        await done(accounts.update(name, partial(_deposit, events)))
        while True:
            account = await done(accounts.get(name))
            yield account.balance

    async def edit(self, name: str, events: int) -> Steps:
        accounts = self._accounts()
        for number in count():
            for _ in range(2):
                await done(accounts.update(f"{name}-{number}", partial(_deposit, events)))
            yield None

    async def _backlog(self, name: str, events: int) -> tuple[int, int]:
        """Append events of the type `name`, and return the positions before and after them."""
        before = last = await done(self.cluster.stream(name).append(("Began", {})))
        for number in range(events // _EVENTS_PER_ACCOUNT):
            stream = self.cluster.stream(f"{name}-{number}")
            last = await done(stream.append([(name, {"amount": 1, "note": _NOTE})] * _EVENTS_PER_ACCOUNT))
        return before.position, last.position

    async def consume(self, name: str, events: int) -> Steps:
        before, last = await self._backlog(name, events)
        handled: list[object] = []

        async def handle(event: object) -> None:
            handled.append(event)

        handlers = {name: handle if in_asyncio() else handled.append}
        for number in count():
            handled.clear()
            group = self.cluster.consumer_group(f"{name}-{number}", handlers, after=before)
            await self._catch_up(group, last)
            yield len(handled)

    async def project(self, name: str, events: int) -> Steps:
        _, last = await self._backlog(name, events)
        handlers = {name: lambda event, cursor: cursor.execute(_INSERT, (event.data["amount"],))}
        for number in count():
            with _new_view() as connect:
                await self._catch_up(self.cluster.projection(f"{name}-{number}", handlers, into=connect), last)
                total = _total(connect)
            yield total

    async def _catch_up(self, consumer: Any, position: int) -> None:
        async with entered(consumer):
            if not await done(consumer.wait(position, timeout=_TIMEOUT_SECONDS)):
                raise RuntimeError(f"a consumer has not caught up within {_TIMEOUT_SECONDS} s")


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
        self._positions = self._application.factory.tracking_recorder()

    def _save(self, events: int, account: PeerAccount) -> UUID:
        _deposit(events, account)
        self._application.save(account)
        return account.id

    async def append(self, _: str, events: int) -> Steps:
        account = PeerAccount()
        while True:
            self._save(events, account)
            yield None

    async def read(self, _: str, events: int) -> Steps:
        account_id = self._save(events, PeerAccount())
        while True:
            deposits: Any = self._application.events.get(account_id, gt=1)  # the first event created the account
            yield sum([event.amount for event in deposits])

    async def load(self, _: str, events: int) -> Steps:
        account_id = self._save(events, PeerAccount())
        while True:
            account: PeerAccount = self._application.repository.get(account_id)
            yield account.balance

    async def edit(self, _: str, events: int) -> Steps:
        while True:
            account_id = self._save(events, PeerAccount())
            self._save(events, self._application.repository.get(account_id))
            yield None

    def _backlog(self, events: int) -> range:
        """Save events, and return their positions."""
        accounts = [PeerAccount() for _ in range(events // _EVENTS_PER_ACCOUNT)]
        self._application.save(*accounts)
        first = (self._application.recorder.max_notification_id() or 0) + 1
        for account in accounts:
            self._save(_EVENTS_PER_ACCOUNT, account)
        return range(first, first + events)

    def _pages(self, positions: range) -> Iterator[tuple[int, list[Any]]]:
        """Yield the last position of each page, and the data of its events as dicts."""
        decode = self._application.mapper.transcoder.decode
        for start in positions[::_PAGE_SIZE]:
            page = self._application.recorder.select_notifications(start, _PAGE_SIZE, stop=positions[-1])
            yield page[-1].id, [decode(event.state) for event in page]

    async def consume(self, name: str, events: int) -> Steps:
        positions = self._backlog(events)
        for number in count():
            handled: list[object] = []
            for position, page in self._pages(positions):
                handled += page
                self._positions.insert_tracking(Tracking(f"{name}-{number}", position))
            yield len(handled)

    async def project(self, _: str, events: int) -> Steps:
        positions = self._backlog(events)
        while True:
            with _new_view() as connect, closing(connect()) as view:
                view.execute("CREATE TABLE position (id PRIMARY KEY, position)")
                for position, page in self._pages(positions):
                    for event in page:
                        view.execute(_INSERT, (event["amount"],))
                    view.execute("REPLACE INTO position VALUES (1, ?)", (position,))
                    view.commit()
                total = _total(connect)
            yield total


def with_eventsourcing(stage: Stage) -> list[Connect]:
    port = free_port()
    stage.enter_context(PostgreSQLServer(listen_addresses=HOST, port=port))
    return [partial(_Coordlib.open, stage.shared(CoordlibServers).address), partial(_Eventsourcing, port)]
