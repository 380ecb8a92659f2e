"""Check that no command changes the contents of a snapshot that is still being read."""

from __future__ import annotations

from collections.abc import Callable
from typing import TypeAlias

import pytest

from coordlib.cbor import decode
from coordlib.machine.commands import COMMANDS, decode_reply
from coordlib.machine.counters import Counters
from coordlib.machine.ids import IdWindows
from coordlib.machine.limits import Limits
from coordlib.machine.locks import Locks
from coordlib.machine.machine import Machine
from coordlib.machine.maps import Maps
from coordlib.machine.members import MemberRegistry
from coordlib.machine.services import Services
from coordlib.machine.sessions import Sessions
from coordlib.machine.streams import ANY, Streams
from coordlib.machine.transactions import Transactions
from tests.support.completeness import check_complete
from tests.support.harnesses.machine import MachineDriver, restore, snapshot

TTL_MS = 10_000
DISK = b"disk of member a"
IDS = (41, 12, 1, 1, 1, 1)  # two workers
X, Y = ("db", "a", b"x"), ("files", "b", b"y")


EVENTS = [(b"%016d" % number, "Placed", b"data", b"") for number in range(3)]


class PopulatedMachine(MachineDriver):
    """A test driver whose state machine is pre-filled, so that every command has something to change."""

    def __init__(self) -> None:
        # The transaction limits are so low that a new outcome evicts the oldest one. Map history expires immediately.
        super().__init__(Limits(tx_outcomes_max=3, tx_finished_max=1, history_age_ms_max=0))
        self.now_ms = 1_000_000
        self.holder, self.waiter, self.last_waiter, self.quiet = [self.open(name, TTL_MS) for name in "hwlq"]
        self.run(0, Sessions.checkpoint.encode([(self.quiet, 500)]))
        self.run(0, MemberRegistry.record_disk.encode("a", DISK))
        for session in (self.holder, self.waiter, self.last_waiter):
            self.run(session, Locks.acquire.encode(b"door"))
        for session in (self.waiter, self.holder, self.last_waiter):
            self.run(session, Locks.acquire.encode(b"desk"))
        self.run(self.holder, Locks.acquire.encode(b"gate"))
        self.run(self.holder, Locks.claim.encode([b"delayed"], delay_ms=50))
        self.run(dead := self.open(), Locks.claim.encode([b"late", b"later"], delay_ms=5))
        self.run(0, Sessions.expire.encode([dead]))
        for service in ("stock", "billing"):
            self.run(self.holder, Services.register.encode(service, "host-1"))
        self.run(self.holder, Maps.update.encode(b"many", {b"%d" % number: b"v" for number in range(5)}))
        self.run(self.holder, Maps.put.encode(b"single", b"k", b"v"))
        self.run(self.holder, Maps.put_expiring.encode(b"many", b"brief", b"v", 1, True))
        self.run(self.holder, Maps.put_expiring.encode(b"single", b"lease", b"v", 1 << 40, True))
        self.run(self.holder, Counters.add.encode(b"hits"))
        self.run(self.holder, Streams.append.encode(b"order-1", ANY, EVENTS))
        self.run(self.holder, IdWindows.lease.encode(b"orders", IDS, 5))
        self.now_ms += 10
        self.run(self.holder, IdWindows.lease.encode(b"orders", IDS, 1000))
        for number, participants in enumerate([[X, Y], [X], []]):
            self.run(self.holder, Transactions.decide.encode(self.gtid(number), participants=participants))
        for number in (3, 4, 5):
            self.run(self.holder, Transactions.resolve.encode(self.gtid(number)))
        self.run(self.holder, Transactions.heuristic.encode(self.gtid(3), b"x", "committed", "dba"))

    def gtid(self, number: int) -> bytes:
        return (1_000_000 + number).to_bytes(6) + bytes(10)

    def play(self, situation: str) -> None:
        """Apply the command that the `SITUATIONS` table lists under the name `situation`."""
        session, command = SITUATIONS[situation](self)
        sequence = self.sequences.get(session, 0) + 1 if session else 0
        self.now_ms += 1
        self.apply(session, command, acknowledged=sequence)


Situation: TypeAlias = Callable[[PopulatedMachine], tuple[int, bytes]]

SITUATIONS: dict[str, Situation] = {
    "a session opens": lambda s: (0, Sessions.open.encode(b"n" * 16, TTL_MS, "new")),
    "a session with locks and services closes": lambda s: (s.holder, Sessions.close.encode()),
    "a session with locks and services expires": lambda s: (0, Sessions.expire.encode([s.holder])),
    "a session in the middle of a queue expires": lambda s: (0, Sessions.expire.encode([s.waiter])),
    "a holder and all its waiters expire": lambda s: (0, Sessions.expire.encode([s.holder, s.waiter, s.last_waiter])),
    "the remaining time of a session is logged": lambda s: (0, Sessions.checkpoint.encode([(s.waiter, 700)])),
    "the remaining time of a session is cleared": lambda s: (0, Sessions.checkpoint.encode([(s.quiet, -1)])),
    "a member is asked to leave": lambda s: (
        s.quiet,
        MemberRegistry.request.encode(add=(), remove=["b"], replace=(), promote=()),
    ),
    "a member has lost its vote": lambda s: (0, MemberRegistry.settle.encode(["a"], ["b"])),
    "the date is corrected": lambda s: (0, MemberRegistry.log_time.encode(5000)),
    "a disk is recorded": lambda s: (0, MemberRegistry.record_disk.encode("b", bytes(range(16)))),
    "a member has moved": lambda s: (0, MemberRegistry.record_endpoint.encode("a", DISK, "tcp://a:2")),
    "a free lock is acquired": lambda s: (s.quiet, Locks.acquire.encode(b"free")),
    "the first waiter queues": lambda s: (s.quiet, Locks.acquire.encode(b"gate")),
    "another waiter queues": lambda s: (s.quiet, Locks.acquire.encode(b"door")),
    "a lock passes to a waiter": lambda s: (s.holder, Locks.release.encode(b"door", 1)),
    "a lock is free again": lambda s: (s.holder, Locks.release.encode(b"gate", 3)),
    "a waiter gives up": lambda s: (s.waiter, Locks.release.encode(b"door", 1)),
    "a lock is seized": lambda s: (s.quiet, Locks.seize.encode(b"desk")),
    "a lock is revoked": lambda s: (s.quiet, Locks.revoke.encode(b"desk")),
    "a multilock queues": lambda s: (s.quiet, Locks.claim.encode([b"door", b"free"])),
    "a delay ends": lambda s: (0, Locks.tidy.encode()),
    "tokens continue from the date": lambda s: (0, Locks.continue_tokens.encode(1_800_000_000_000)),
    "a key is put": lambda s: (s.quiet, Maps.put.encode(b"many", b"new", b"v")),
    "a key is put again": lambda s: (s.quiet, Maps.put.encode(b"many", b"0", b"new")),
    "the first key of a map is put": lambda s: (s.quiet, Maps.put.encode(b"new", b"0", b"v")),
    "a key is inserted": lambda s: (s.quiet, Maps.insert.encode(b"single", b"new", b"v")),
    "a default is set": lambda s: (s.quiet, Maps.setdefault.encode(b"single", b"new", b"v")),
    "a key is deleted": lambda s: (s.quiet, Maps.delete.encode(b"many", b"1")),
    "the last key of a map is deleted": lambda s: (s.quiet, Maps.delete.encode(b"single", b"k")),
    "the last key of a map is popped": lambda s: (s.quiet, Maps.pop.encode(b"single", b"k")),
    "any key is popped": lambda s: (s.quiet, Maps.popitem.encode(b"many")),
    "the last key, whichever it is, is popped": lambda s: (s.quiet, Maps.popitem.encode(b"single")),
    "many keys are updated": lambda s: (s.quiet, Maps.update.encode(b"many", {b"%d" % n: b"u" for n in range(3, 9)})),
    "a map is cleared": lambda s: (s.quiet, Maps.clear.encode(b"many")),
    "a key is swapped": lambda s: (s.quiet, Maps.compare_and_set.encode(b"many", b"2", b"v", b"w")),
    "a key is changed": lambda s: (s.quiet, Maps.compare_and_change.encode(b"many", b"2", b"v", b"w")),
    "the last key of a map is swapped for none": lambda s: (
        s.quiet,
        Maps.compare_and_set.encode(b"single", b"k", b"v", None),
    ),
    "a map keeps less history": lambda s: (s.quiet, Maps.keep_history.encode(b"many", 1, None)),
    "all maps keep less history": lambda s: (s.quiet, Maps.limit_history.encode(4 << 20)),
    "a key gets a TTL": lambda s: (s.quiet, Maps.put_expiring.encode(b"many", b"0", b"v", 1000, True)),
    "a key with a TTL is overwritten": lambda s: (s.quiet, Maps.put.encode(b"many", b"brief", b"v")),
    "a number is added": lambda s: (s.quiet, Maps.add.encode(b"many", b"hits", 5)),
    "old changes and keys are dropped": lambda s: (0, Maps.tidy.encode()),
    "an id generator is created": lambda s: (s.quiet, IdWindows.lease.encode(b"new", IDS, 100)),
    "a worker is leased again": lambda s: (s.quiet, IdWindows.lease.encode(b"orders", IDS, 100)),
    "a lease is renewed": lambda s: (s.holder, IdWindows.renew.encode(b"orders", 1, 2, 5000)),
    "a lease is returned": lambda s: (s.holder, IdWindows.return_.encode(b"orders", 1, 2, 1_000_012)),
    "ids are excluded": lambda s: (s.quiet, IdWindows.exclude.encode(b"orders", IDS, 5, [(0, 1)])),
    "workers are pooled": lambda s: (0, IdWindows.pool_workers.encode()),
    "ids skip time": lambda s: (s.quiet, IdWindows.skip.encode(1_100_000)),
    "a transaction moves the last key, and gives a lock back": lambda s: (
        s.holder,
        Transactions.decide.encode(
            s.gtid(9),
            participants=[X],
            guards=[(b"door", 1)],
            writes=[
                Maps.delete_key.part(b"single", b"k"),
                Maps.put_key.part(b"many", b"k", b"v"),
                Maps.change_key.part(b"many", b"changed", b"v"),
                Locks.give_back.part(b"door", 1),
            ],
        ),
    ),
    "a branch pins a lock": lambda s: (s.holder, Transactions.pin.encode(s.gtid(9), [X], [(b"door", 1)])),
    "a commit makes the log forget the oldest": lambda s: (s.quiet, Transactions.decide.encode(s.gtid(9))),
    "an abort makes the log forget the oldest": lambda s: (s.quiet, Transactions.resolve.encode(s.gtid(9))),
    "one of two participants has finished": lambda s: (s.quiet, Transactions.forget.encode([(s.gtid(0), b"x")])),
    "all participants have finished": lambda s: (
        s.quiet,
        Transactions.forget.encode([(s.gtid(0), b"x"), (s.gtid(0), b"y"), (s.gtid(1), b"x")]),
    ),
    "a heuristic outcome is recorded": lambda s: (
        s.quiet,
        Transactions.heuristic.encode(s.gtid(1), b"x", "rolled back", "dba"),
    ),
    "a heuristic is cleared": lambda s: (s.quiet, Transactions.heuristic.encode(s.gtid(3), b"x", "", "dba")),
    "a shard catches up": lambda s: (s.quiet, Transactions.catch_up.encode(2_000_000)),
    "the horizon is moved": lambda s: (s.quiet, Transactions.skip.encode(1_000_002)),
    "a service is registered": lambda s: (s.quiet, Services.register.encode("stock", "host-2")),
    "a host of a service restarts": lambda s: (s.holder, Services.register.encode("stock", "host-3")),
    "a service is unregistered": lambda s: (s.holder, Services.unregister.encode("stock")),
    "a counter is increased": lambda s: (s.quiet, Counters.add.encode(b"hits")),
    "a counter is set to 0": lambda s: (s.quiet, Counters.set.encode(b"hits", 0)),
    "a stream is created": lambda s: (s.quiet, Streams.append.encode(b"order-2", ANY, EVENTS)),
    "a stream gets more events": lambda s: (s.quiet, Streams.append.encode(b"order-1", 3, EVENTS[:1])),
    "a stream is deleted": lambda s: (s.quiet, Streams.delete.encode(b"order-1")),
    "old events are dropped": lambda s: (s.quiet, Streams.retain.encode(2, 0)),
    "streams are introduced in etcd": lambda s: (0, Streams.introduce.encode()),
    "events grow old on a full disk": lambda s: (0, Streams.tidy.encode()),
}


class OpenSnapshot:
    """A partly read snapshot and its expected contents. `share` is the fraction that has been read."""

    def __init__(self, machine: Machine, share: float) -> None:
        self.expected = snapshot(machine)
        self.source = machine.begin_snapshot()
        self.data = self.source.next(max(1, int(share * len(self.expected))))

    def read(self) -> bytes:
        parts = [self.data]
        while parts[-1] is not None:
            parts.append(self.source.next(400))
        self.source.close()
        return b"".join(part for part in parts if part is not None)


def test_every_command_has_a_situation() -> None:
    """The `SITUATIONS` table needs a successful example of each command. A refused command would test nothing."""
    covered = []
    for name, situation in SITUATIONS.items():
        populated = PopulatedMachine()
        session, command = situation(populated)
        number, *_ = decode(command)
        covered.append(COMMANDS[number].name)
        assert decode_reply(populated.apply(session, command).reply) is not None, name
    check_complete(
        required=[declared.name for declared in COMMANDS.values()],
        listed=covered,
        where="SITUATIONS in tests/unit/machine/test_open_snapshots.py",
    )


@pytest.mark.slow
@pytest.mark.parametrize("share", [0, 0.3, 0.6])
@pytest.mark.parametrize("situation", SITUATIONS)
def test_no_command_changes_an_open_snapshot(situation: str, share: float) -> None:
    populated, other = PopulatedMachine(), PopulatedMachine()
    names = list(SITUATIONS)
    snapshots = []
    for name in (situation, names[(names.index(situation) + 1) % len(names)]):
        snapshots.append(OpenSnapshot(populated.machine, share))
        for each in (populated, other):
            each.play(name)
    for taken in snapshots:
        data = taken.read()
        assert taken.expected == data
        restored = restore(data)
        for index, entry in populated.log:
            if index > restored.applied_index:
                restored.apply(index, entry)
        restored.check_invariants()
        assert populated.machine.digest() == restored.digest()
    assert populated.machine.digest() == other.machine.digest()
