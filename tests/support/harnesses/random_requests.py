"""
Random commands and queries of every kind, for a state machine.

They use few names, and refer to the sessions, tokens and leases in earlier replies, so that they affect each other.
"""

from __future__ import annotations

import random
from collections import deque
from collections.abc import Callable, Mapping
from typing import Any, TypeVar

from coordlib.cbor import encode
from coordlib.machine.commands import CONDITIONS, WRITES, Declared, Part, decode_reply
from coordlib.machine.consequences import Applied, LockGranted
from coordlib.machine.counters import Counters
from coordlib.machine.id_arguments import GeneratorLayout
from coordlib.machine.ids import IdWindows
from coordlib.machine.locks import SHARED, Locks
from coordlib.machine.map_changes import NAME_SEPARATOR
from coordlib.machine.maps import Maps
from coordlib.machine.members import MemberRegistry
from coordlib.machine.services import Services
from coordlib.machine.sessions import Sessions
from coordlib.machine.streams import ANY, EXISTS, NO_STREAM, Streams
from coordlib.machine.transactions import NO_DEADLINE, Transactions
from coordlib.txn.gtid import join_gtid
from tests.support.harnesses.machine import MachineDriver

T = TypeVar("T")

NAMES = (b"x", b"y", b"z")
WORDS = ("a", "b", "c")
BRANCHES = (b"first", b"second")
LAYOUTS = {b"x": GeneratorLayout(41, 12, 5, 1, 1, 1), b"y": GeneratorLayout(41, 8, 2, 10, 1, 0)}


class RandomRequests:
    """Draws requests for the machine of `driver`. Pass each successful command to `learn`."""

    def __init__(self, rng: random.Random, driver: MachineDriver) -> None:
        self._rng = rng
        self._driver = driver
        self.sender = 0  # the session that sends the next command
        self._acquisitions = deque([(b"x", 1, 1)], maxlen=8)  # lock, session, sequence
        self._guards = deque([(b"x", 1)], maxlen=2)
        self._leases = deque([(b"x", 0, 1)], maxlen=6)  # generator, worker, lease
        self._gtids = deque([join_gtid(0, 1, 0)], maxlen=4)

    def of(self, declared: Declared[..., Any]) -> Part:
        """Return a call of `declared` with random arguments."""
        return declared.part(*ARGUMENTS[declared](self))

    def any_of(self, known: Mapping[int, Declared[..., Any]]) -> Part:
        return self.of(known[self.one(*sorted(known))])

    def learn(self, command: Part, applied: Applied) -> None:
        """Remember the acquisitions, tokens and leases that a successful command has created."""
        number, *arguments = command
        results = decode_reply(applied.reply)
        if number == IdWindows.lease.number:
            self._leases.append((arguments[0], results[0], results[1]))
        elif number in (Locks.acquire.number, Locks.claim.number):
            lock = arguments[0] if number == Locks.acquire.number else arguments[0][0]
            self._acquisitions.append((lock, applied.session, applied.sequence))
            is_granted, token, _ = results
            if is_granted:
                self._guards.append((lock, token))
        self._guards += [
            (consequence.lock, consequence.token)
            for consequence in applied.consequences
            if isinstance(consequence, LockGranted)
        ]

    def one(self, *values: T) -> T:
        return self._rng.choice(values)

    def some(self, *values: T) -> list[T]:
        """Return at least one of the values, in random order."""
        return self._rng.sample(values, self._rng.randint(1, len(values)))

    def few(self, draw: Callable[[], T]) -> list[T]:
        return [draw() for _ in range(self.one(0, 0, 1, 1, 2))]

    def maybe(self, value: T) -> T | None:
        return self.one(None, value)

    def flag(self) -> bool:
        return self.one(False, True)

    def count(self) -> int:
        return self._rng.randrange(5)

    def name(self) -> bytes:
        return self.one(*NAMES)

    def word(self) -> str:
        return self.one(*WORDS)

    def identity(self) -> bytes:
        return self.name() * 16

    def endpoint(self) -> str:
        return f"tcp://{self.word()}:{self.count()}"

    def map(self) -> bytes:
        return self.one(b"x", b"x", b"x", b"coordlib.lease", b"map %d" % self._rng.randrange(8))

    def key(self) -> bytes:
        return b"key %d" % self.count()

    def value(self) -> bytes:
        return encode(self.one(1, 2, "text"))

    def duration_ms(self) -> int:
        return self.one(1, 50, 300, 2000)

    def ttl_ms(self) -> int | None:
        return self.maybe(self.duration_ms())

    def date_ms(self) -> int:
        return self._driver.machine.date_ms + self.one(-1, 0, 1) * self.duration_ms()

    def transaction_ms(self) -> int:
        return self._driver.machine.kind(Transactions).now_ms + self.one(-1, 0, 1) * self.duration_ms()

    def previous_revision(self) -> int:
        return self._driver.index - 1

    def revision(self) -> int:
        return max(0, self._driver.index - self.one(0, 1, 3, 10, 1000))

    def session(self) -> int:
        sessions = [live.session for live in self._driver.machine.sessions.live()]
        return self._rng.choice(sessions or [1])

    def acquisition(self) -> tuple[bytes, int, int]:
        return self.one(*self._acquisitions)

    def own_acquisition(self) -> tuple[bytes, int]:
        own = [(lock, sequence) for lock, session, sequence in self._acquisitions if session == self.sender]
        return self._rng.choice(own or [(b"x", 1)])

    def guard(self) -> tuple[bytes, int]:
        return self.one(*self._guards)

    def generator(self) -> tuple[bytes, GeneratorLayout]:
        return self.one(*LAYOUTS.items())

    def lease(self) -> tuple[bytes, int, int]:
        return self.one(*self._leases)

    def unit(self) -> int:
        return self.one(*LAYOUTS.values()).unit_at(self.date_ms())

    def exclusion(self) -> list[Any]:
        name, leased, _ = self.lease()
        start = self.one(leased, leased, leased, self.count())
        return [name, LAYOUTS[name], self.one(0, 0, 0, self.unit()), [(start, start + self.one(0, 1, 1, 2))]]

    def gtid(self) -> bytes:
        return self.one(*self._gtids)

    def new_gtid(self) -> bytes:
        self._gtids.append(join_gtid(self.transaction_ms(), self.sender, self.count()))
        return self._gtids[-1]

    def participants(self) -> list[tuple[str, str, bytes]]:
        return [(self.word(), self.word(), branch) for branch in self.some(*BRANCHES)]

    def conditions(self) -> list[Part]:
        return self.few(lambda: self.any_of(CONDITIONS))

    def writes(self) -> list[Part]:
        writes = self.few(lambda: self.any_of(WRITES))
        for number, *arguments in list(writes):
            if number == Streams.remember.number:  # it must refer to an event of the same transaction
                writes.append(Streams.append_events.part(arguments[0], [(arguments[-1], "a", b"", b"")]))
        return writes

    def version(self) -> int:
        return self.one(ANY, ANY, EXISTS, NO_STREAM, self.count())

    def events(self) -> list[tuple[bytes, str, bytes, bytes]]:
        return [(self.identity(), self.word(), self.value(), b"") for _ in range(self.one(1, 2, 20))]


ARGUMENTS: dict[Declared[..., Any], Callable[[RandomRequests], list[Any]]] = {
    # Commands
    Sessions.open: lambda r: [bytes([r.count()]) * 16, 10_000, r.word()],
    Sessions.close: lambda r: [],
    Sessions.expire: lambda r: [r.few(r.session)],
    Sessions.checkpoint: lambda r: [[(r.session(), r.one(-1, r.duration_ms()))]],
    MemberRegistry.log_time: lambda r: [r.one(-5000, 0, 0, 300, 5000)],
    MemberRegistry.record_disk: lambda r: [r.word(), r.identity()],
    MemberRegistry.record_endpoint: lambda r: [r.word(), r.identity(), r.endpoint()],
    MemberRegistry.request: lambda r: [
        r.few(lambda: (r.word(), r.endpoint(), r.flag())),
        r.few(r.word),
        r.few(lambda: (r.word(), r.endpoint())),
        r.few(r.word),
    ],
    MemberRegistry.settle: lambda r: [r.some(*WORDS), r.few(r.word)],
    Locks.acquire: lambda r: [r.name(), r.flag()],
    Locks.claim: lambda r: [r.some(*NAMES), True, r.one(1, 2, SHARED), r.ttl_ms() or 0],
    Locks.release: lambda r: [*r.own_acquisition()],
    Locks.seize: lambda r: [r.name()],
    Locks.revoke: lambda r: [r.name()],
    Locks.tidy: lambda r: [],
    Locks.continue_tokens: lambda r: [r.one(0, 1_800_000_000_000, r.date_ms())],
    Maps.put: lambda r: [r.map(), r.key(), r.value()],
    Maps.insert: lambda r: [r.map(), r.key(), r.value()],
    Maps.setdefault: lambda r: [r.map(), r.key(), r.value(), r.ttl_ms()],
    Maps.delete: lambda r: [r.map(), r.key()],
    Maps.pop: lambda r: [r.map(), r.key()],
    Maps.popitem: lambda r: [r.map()],
    Maps.update: lambda r: [r.map(), {r.key(): r.value(), r.key(): r.value()}, r.ttl_ms()],
    Maps.clear: lambda r: [r.map()],
    Maps.compare_and_set: lambda r: [r.map(), r.key(), r.maybe(r.value()), r.maybe(r.value()), r.ttl_ms()],
    Maps.compare_and_change: lambda r: [r.map(), r.key(), r.value(), r.value()],
    Maps.keep_history: lambda r: [r.map(), r.maybe(r.count()), r.ttl_ms()],
    Maps.limit_history: lambda r: [r.one(4, 8) << 20],
    Maps.put_expiring: lambda r: [r.map(), r.key(), r.value(), r.ttl_ms(), r.flag(), r.flag()],
    Maps.add: lambda r: [r.map(), r.key(), r.count(), r.ttl_ms()],
    Maps.tidy: lambda r: [],
    IdWindows.lease: lambda r: [*r.generator(), r.one(1, r.duration_ms())],
    IdWindows.renew: lambda r: [*r.lease(), r.duration_ms(), r.unit()],
    IdWindows.return_: lambda r: [*r.lease(), r.unit()],
    IdWindows.skip: lambda r: [r.one(0, 0, 0, 0, 0, r.date_ms())],
    IdWindows.pool_workers: lambda r: [],
    IdWindows.exclude: lambda r: r.exclusion(),
    Transactions.decide: lambda r: [
        r.one(r.new_gtid(), r.gtid(), b""),
        r.one(NO_DEADLINE, NO_DEADLINE, r.transaction_ms()),
        r.one([], r.participants()),
        r.one([], [], [r.guard()]),
        r.conditions(),
        r.writes(),
        r.maybe(r.writes()),
    ],
    Transactions.resolve: lambda r: [r.gtid()],
    Transactions.pin: lambda r: [r.gtid(), r.participants(), [r.guard()] * r.one(1, 1, 2)],
    Transactions.forget: lambda r: [[(r.gtid(), branch) for branch in r.some(*BRANCHES)]],
    Transactions.heuristic: lambda r: [r.gtid(), r.one(*BRANCHES), r.one("", "committed"), r.word()],
    Transactions.skip: lambda r: [r.one(0, 0, r.transaction_ms())],
    Transactions.catch_up: lambda r: [r.transaction_ms()],
    Services.register: lambda r: [r.word(), r.word()],
    Services.unregister: lambda r: [r.word()],
    Counters.add: lambda r: [r.name(), r.one(-1, 1)],
    Counters.set: lambda r: [r.name(), r.count()],
    Streams.append: lambda r: [r.name(), r.version(), r.events(), r.one(0, 0, 1, 2)],
    Streams.delete: lambda r: [r.name(), r.version()],
    Streams.retain: lambda r: [r.one(0, 5, 50), r.ttl_ms() or 0],
    Streams.tidy: lambda r: [],
    Streams.introduce: lambda r: [],
    # Conditions
    Locks.is_free: lambda r: [r.name()],
    Maps.key_is_at: lambda r: [r.map(), r.key(), r.revision()],
    Maps.range_is_at: lambda r: [r.map(), r.revision(), r.key(), r.maybe(r.key())],
    Maps.key_equals: lambda r: [r.map(), r.key(), r.maybe(r.value())],
    Counters.equals: lambda r: [r.name(), r.one(0, 1)],
    Streams.is_at: lambda r: [r.name(), r.version()],
    Streams.has_receipt: lambda r: [r.name(), r.identity(), r.one(0, 1)],
    # Writes
    Locks.give_back: lambda r: [*r.own_acquisition()],
    Maps.put_key: lambda r: [r.map(), r.key(), r.value(), r.ttl_ms(), r.flag()],
    Maps.change_key: lambda r: [r.map(), r.key(), r.value()],
    Maps.delete_key: lambda r: [r.map(), r.key()],
    Counters.increase: lambda r: [r.name(), r.one(-1, 1)],
    Counters.replace: lambda r: [r.name(), r.count()],
    Streams.append_events: lambda r: [r.name(), r.events()],
    Streams.remember: lambda r: [r.name(), r.identity(), r.one(1, 2), r.identity()],
    # Queries
    MemberRegistry.date: lambda r: [],
    MemberRegistry.member_list: lambda r: [],
    Locks.acquisition: lambda r: [*r.acquisition()],
    Locks.info: lambda r: [r.name()],
    Locks.listing: lambda r: [r.maybe(r.name()), r.count()],
    Locks.contenders: lambda r: [r.name()],
    Locks.obstacle: lambda r: [r.some(*NAMES), r.one(1, 2, SHARED)],
    Locks.permits_ahead: lambda r: [*r.acquisition()],
    Locks.contended: lambda r: [r.name()],
    Locks.pinning: lambda r: [r.some(*WORDS)],
    Maps.get: lambda r: [r.map(), r.key()],
    Maps.get_many: lambda r: [r.map(), r.few(r.key)],
    Maps.get_many_versioned: lambda r: [r.map(), r.few(r.key)],
    Maps.get_many_for_update: lambda r: [r.map(), r.few(r.key)],
    Maps.lifetimes: lambda r: [r.map(), r.few(r.key)],
    Maps.get_versioned: lambda r: [r.map(), r.key()],
    Maps.contains: lambda r: [r.map(), r.key()],
    Maps.ttl: lambda r: [r.map(), r.key()],
    Maps.size: lambda r: [r.map()],
    Maps.listing: lambda r: [],
    Maps.scan: lambda r: [r.map(), b"", r.maybe(r.key()), None, r.one(10, 1000), r.maybe(r.revision())],
    Maps.past_size: lambda r: [r.map(), r.revision()],
    Maps.changes: lambda r: [NAME_SEPARATOR.join([r.map(), r.map()]), r.revision(), b"key 0", r.maybe(b"key 0\0")],
    Maps.versions: lambda r: [r.map(), r.key(), r.maybe(r.revision())],
    IdWindows.info: lambda r: [r.name()],
    IdWindows.owner: lambda r: [r.name(), r.count(), r.unit()],
    IdWindows.listing: lambda r: [],
    Transactions.read: lambda r: [r.conditions(), r.maybe(r.of(Maps.get_versioned))],
    # A member knows only the changes since its last restart.
    Transactions.changes: lambda r: [r.previous_revision(), r.count(), r.maybe(r.of(Counters.value))],
    Transactions.clock: lambda r: [],
    Transactions.state: lambda r: [r.gtid()],
    Transactions.is_alive: lambda r: [r.one(1, r.session())],
    Transactions.listing: lambda r: [r.maybe(r.gtid()), r.count(), r.flag()],
    Transactions.heuristics_listing: lambda r: [],
    Services.listing: lambda r: [r.maybe(r.word())],
    Counters.value: lambda r: [r.name()],
    Counters.listing: lambda r: [],
    Streams.read: lambda r: [r.name(), r.count(), r.one(10, 1000), r.flag()],
    Streams.feed: lambda r: [r.count(), r.maybe(r.name()), r.few(r.word)],
    Streams.listing: lambda r: [],
    Streams.span: lambda r: [],
    Streams.scan: lambda r: [r.count(), 1000, r.flag(), r.maybe(r.name()), r.few(r.word), 10],
    Streams.receipt: lambda r: [r.name(), r.identity()],
}
"""For everything that a request can call, a function that draws its arguments."""
