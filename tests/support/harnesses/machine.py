"""
Helpers for testing the state machine without a node.

This module also provides an encoded example of every command and query.
"""

from __future__ import annotations

from typing import Any, TypeVar

import pytest

from coordlib.errors import CoordError
from coordlib.machine import commands
from coordlib.machine.commands import decode_reply, pack_entry
from coordlib.machine.consequences import Applied, Consequence, EventsAppended
from coordlib.machine.counters import Counters
from coordlib.machine.ids import IdWindows
from coordlib.machine.limits import Limits
from coordlib.machine.locks import Locks
from coordlib.machine.machine import Machine
from coordlib.machine.maps import Maps
from coordlib.machine.members import MemberRegistry
from coordlib.machine.services import Services
from coordlib.machine.sessions import Sessions
from coordlib.machine.streams import EXISTS, Streams
from coordlib.machine.transactions import Transactions
from coordlib.storage.memory import MemoryEvents

E = TypeVar("E", bound=CoordError)


class MachineDriver:
    """Applies commands to a state machine as a node would, recording the log and each session's sequence number."""

    def __init__(self, limits: Limits | None = None, machine: Machine | None = None) -> None:
        self.events = MemoryEvents()
        self.machine = machine or Machine(
            limits, initial_members=(("a", "tcp://a:1", b""), ("b", "tcp://b:1", b"")), events=self.events
        )
        self.index = self.machine.applied_index
        self.now_ms = 1000
        self.log: list[tuple[int, bytes]] = []
        self.sequences: dict[int, int] = {}
        self.opened = 0

    def entry(self, data: bytes) -> Applied:
        """Apply `data` to the state machine as the next log entry."""
        self.index += 1
        self.log.append((self.index, data))
        applied = self.machine.apply(self.index, data)
        for consequence in applied.consequences:
            if isinstance(consequence, EventsAppended):
                self.events.append(consequence.position, consequence.events)
        return applied

    def apply(self, session: int, operation: bytes, *, sequence: int | None = None, acknowledged: int = 0) -> Applied:
        """Apply `operation` on behalf of `session`. `sequence` defaults to the session's next sequence number."""
        if sequence is None:
            sequence = self.sequences.get(session, 0) + 1 if session else 0
        if session:
            self.sequences[session] = max(sequence, self.sequences.get(session, 0))
        return self.entry(pack_entry(self.now_ms, session, sequence, acknowledged, operation))

    def run(self, session: int, operation: bytes, **how: int) -> list[Any]:
        """Apply an operation and return its results, or raise the error in its reply."""
        return decode_reply(self.apply(session, operation, **how).reply)

    def consequences(self, session: int, operation: bytes, **how: int) -> list[Consequence]:
        """
        Apply an operation that must succeed, and return the side effects that the machine asks the node to perform.
        """
        applied = self.apply(session, operation, **how)
        decode_reply(applied.reply)
        return list(applied.consequences)

    def refusal(self, session: int, operation: bytes, kind: type[E], match: str | None = None) -> E:
        """
        Assert that `operation` is refused with an error of class `kind`, and return the error.

        An operation is validated twice: before it is appended to the log, and when it is applied. Both validations must
        report the same error details.
        """
        with pytest.raises(kind, match=match) as before_append:
            self.machine.check(session, self.sequences.get(session, 0) + 1 if session else 0, 0, operation)
        with pytest.raises(kind, match=match) as applied:
            self.run(session, operation)
        assert before_append.value.details == applied.value.details
        return applied.value

    def open(self, owner: str = "worker", ttl_ms: int = 10_000) -> int:
        """Open a session and return its id."""
        self.opened += 1
        nonce = b"%016d" % self.opened
        (session,) = self.run(0, Sessions.open.encode(nonce, ttl_ms, owner))
        assert isinstance(session, int)
        return session

    def last(self, session: int) -> int:
        """Return the sequence number of the session's last request."""
        return self.sequences[session]

    def ask(self, query: bytes) -> list[Any]:
        """Run a query and return its results, or raise the error in its reply."""
        return decode_reply(self.machine.query(query))

    def replay(self, limits: Limits | None = None) -> Machine:
        """Replay the recorded log on a new machine and return that machine."""
        other = MachineDriver(limits).machine
        for index, data in self.log:
            other.apply(index, data)
        return other


def ready(**limits: int) -> tuple[MachineDriver, int]:
    """Return a driver whose machine has the given limits, and the id of an open session."""
    driver = MachineDriver(Limits()._replace(**limits))
    return driver, driver.open()


def snapshot(machine: Machine, size_bytes_max: int = 4096) -> bytes:
    """Take a snapshot of `machine` and return its bytes."""
    source = machine.begin_snapshot()
    parts = []
    while (data := source.next(size_bytes_max)) is not None:
        parts.append(data)
    source.close()
    return b"".join(parts)


def restore(data: bytes, machine: Machine | None = None, slice_size: int = 1000) -> Machine:
    """Load the snapshot `data` in chunks into `machine` (by default, a new one), and return the machine."""
    machine = machine or Machine()
    sink = machine.begin_restore()
    for begin in range(0, len(data), slice_size):
        sink.feed(data[begin : begin + slice_size])
    sink.finish()
    return machine


# -- an encoded example of every command and query

NONCE = bytes(range(16))
LAYOUT = (41, 12, 10, 1, 0, 1)

COMMANDS: dict[commands.Command[...], bytes] = {
    Sessions.open: Sessions.open.encode(NONCE, 10_000, "worker-1"),
    Sessions.close: Sessions.close.encode(),
    Sessions.expire: Sessions.expire.encode([3, 4]),
    Sessions.checkpoint: Sessions.checkpoint.encode([(3, 500), (4, -1)]),
    MemberRegistry.request: MemberRegistry.request.encode(
        add=[("c", "tcp://c:1", True)], remove=["a"], replace=[("b", "")], promote=["c"]
    ),
    MemberRegistry.settle: MemberRegistry.settle.encode(["a", "b"], []),
    MemberRegistry.log_time: MemberRegistry.log_time.encode(-5),
    MemberRegistry.record_disk: MemberRegistry.record_disk.encode("a", NONCE),
    MemberRegistry.record_endpoint: MemberRegistry.record_endpoint.encode("a", NONCE, "tcp://a:2"),
    Locks.acquire: Locks.acquire.encode(b"lock"),
    Locks.release: Locks.release.encode(b"lock", 1),
    Locks.claim: Locks.claim.encode([b"lock", b"other"], permits=3, delay_ms=1000),
    Locks.seize: Locks.seize.encode(b"lock"),
    Locks.revoke: Locks.revoke.encode(b"lock"),
    Locks.tidy: Locks.tidy.encode(),
    Locks.continue_tokens: Locks.continue_tokens.encode(1_800_000_000_000),
    Maps.put: Maps.put.encode_guarded((b"lock", 1), b"m", b"k", b"v"),
    Maps.insert: Maps.insert.encode(b"m", b"k", b"v"),
    Maps.setdefault: Maps.setdefault.encode(b"m", b"k", b"v"),
    Maps.delete: Maps.delete.encode(b"m", b"k"),
    Maps.pop: Maps.pop.encode(b"m", b"k"),
    Maps.popitem: Maps.popitem.encode(b"m"),
    Maps.update: Maps.update.encode(b"m", {b"k": b"v", b"l": b"w"}),
    Maps.clear: Maps.clear.encode(b"m"),
    Maps.compare_and_set: Maps.compare_and_set.encode(b"m", b"k", None, b"v"),
    Maps.compare_and_change: Maps.compare_and_change.encode(b"m", b"k", b"v", b"w"),
    Maps.keep_history: Maps.keep_history.encode(b"m", 10, None),
    Maps.limit_history: Maps.limit_history.encode(8 << 20),
    Maps.tidy: Maps.tidy.encode(),
    Maps.put_expiring: Maps.put_expiring.encode(b"m", b"k", b"v", 5, False),
    Maps.add: Maps.add.encode(b"m", b"k", -5),
    IdWindows.lease: IdWindows.lease.encode(b"orders", LAYOUT, 10_000),
    IdWindows.renew: IdWindows.renew.encode(b"orders", 0, 1, 10_000),
    IdWindows.return_: IdWindows.return_.encode(b"orders", 0, 1, 5),
    IdWindows.skip: IdWindows.skip.encode(1_800_000_000_000),
    IdWindows.pool_workers: IdWindows.pool_workers.encode(),
    IdWindows.exclude: IdWindows.exclude.encode(b"orders", LAYOUT, 5, [(2, 4)]),
    Transactions.decide: Transactions.decide.encode(
        NONCE,
        5000,
        participants=[("db", "a", b"branch")],
        guards=[(b"lock", 1)],
        conditions=[
            Maps.key_is_at.part(b"m", b"k", 3),
            Maps.range_is_at.part(b"m", 3),
            Maps.key_equals.part(b"m", b"k", None),
        ],
        writes=[
            Maps.put_key.part(b"m", b"k", b"v"),
            Maps.change_key.part(b"m", b"k", b"v"),
            Maps.delete_key.part(b"m", b"l"),
            Locks.give_back.part(b"lock", 1),
        ],
        otherwise=[Maps.put_key.part(b"m", b"k", b"w")],
    ),
    Transactions.pin: Transactions.pin.encode(NONCE, [("db", "a", b"branch")], [(b"lock", 1)]),
    Transactions.resolve: Transactions.resolve.encode(NONCE),
    Transactions.forget: Transactions.forget.encode([(NONCE, b"branch")]),
    Transactions.heuristic: Transactions.heuristic.encode(NONCE, b"branch", "rolled back", "a"),
    Transactions.catch_up: Transactions.catch_up.encode(2000),
    Transactions.skip: Transactions.skip.encode(1000),
    Services.register: Services.register.encode("inventory", "a:1"),
    Services.unregister: Services.unregister.encode("inventory"),
    Counters.add: Counters.add.encode(b"hits", 3),
    Counters.set: Counters.set.encode(b"hits", -3),
    Streams.append: Streams.append.encode(b"order-1", EXISTS, [(NONCE, "Placed", b"data", b"")]),
    Streams.delete: Streams.delete.encode(b"order-1", 3),
    Streams.retain: Streams.retain.encode(1000, 0),
    Streams.introduce: Streams.introduce.encode(),
    Streams.tidy: Streams.tidy.encode(),
}
QUERIES: dict[commands.Query[...], bytes] = {
    Maps.get: Maps.get.encode(b"m", b"k"),
    Maps.get_many: Maps.get_many.encode(b"m", [b"k", b"l"]),
    Maps.get_many_versioned: Maps.get_many_versioned.encode(b"m", [b"k", b"l"]),
    Maps.get_many_for_update: Maps.get_many_for_update.encode(b"m", [b"k", b"l"]),
    Maps.lifetimes: Maps.lifetimes.encode(b"m", [b"k", b"l"]),
    Maps.get_versioned: Maps.get_versioned.encode(b"m", b"k"),
    Maps.contains: Maps.contains.encode(b"m", b"k"),
    Maps.size: Maps.size.encode(b"m"),
    Maps.scan: Maps.scan.encode(b"m", b"k", b"l", 10, 1000, 5),
    Maps.listing: Maps.listing.encode(),
    Maps.changes: Maps.changes.encode(b"m\xffn", 3, b"k", b"l", 1, 9),
    Maps.past_size: Maps.past_size.encode(b"m", 5),
    Maps.versions: Maps.versions.encode(b"m", b"k", 5),
    Maps.ttl: Maps.ttl.encode(b"map", b"key"),
    Locks.info: Locks.info.encode(b"lock"),
    Locks.contenders: Locks.contenders.encode(b"lock"),
    Locks.obstacle: Locks.obstacle.encode([b"lock"], 2),
    Locks.pinning: Locks.pinning.encode(["db"]),
    Locks.listing: Locks.listing.encode(),
    Locks.permits_ahead: Locks.permits_ahead.encode(b"lock", 1, 2),
    Locks.contended: Locks.contended.encode(),
    Locks.acquisition: Locks.acquisition.encode(b"lock", 1, 2),
    MemberRegistry.member_list: MemberRegistry.member_list.encode(),
    MemberRegistry.date: MemberRegistry.date.encode(),
    IdWindows.info: IdWindows.info.encode(b"orders"),
    IdWindows.owner: IdWindows.owner.encode(b"orders", 0, 5),
    IdWindows.listing: IdWindows.listing.encode(),
    Transactions.state: Transactions.state.encode(NONCE),
    Transactions.listing: Transactions.listing.encode(NONCE, 10, True),
    Transactions.heuristics_listing: Transactions.heuristics_listing.encode((NONCE, b"branch"), 10),
    Transactions.read: Transactions.read.encode(
        [Maps.key_is_at.part(b"map", b"key", 3)], Maps.get_versioned.part(b"map", b"key")
    ),
    Transactions.changes: Transactions.changes.encode(3, 10, Counters.value.part(b"hits")),
    Transactions.clock: Transactions.clock.encode(),
    Transactions.is_alive: Transactions.is_alive.encode(7),
    Services.listing: Services.listing.encode("inventory", ("inventory", 3), 10),
    Counters.value: Counters.value.encode(b"hits"),
    Counters.listing: Counters.listing.encode(b"a", 10),
    Streams.read: Streams.read.encode(b"order-1", 3, is_backward=True),
    Streams.feed: Streams.feed.encode(3, b"order", ["Placed"]),
    Streams.listing: Streams.listing.encode(b"order-1", 10),
    Streams.scan: Streams.scan.encode(3, 9, True, b"order", ["Placed"], 5),
    Streams.receipt: Streams.receipt.encode(b"order-1", NONCE),
    Streams.span: Streams.span.encode(),
}
