"""Compare random stream and aggregate operations with a simple model, while requests and replies are being lost."""

from __future__ import annotations

import random
from collections.abc import Callable
from copy import deepcopy
from dataclasses import dataclass, field
from typing import Any, TypeVar
from uuid import UUID

import pytest

import coordlib
from coordlib.api.buffer.write_buffer import WriteBuffer
from coordlib.api.context.scope import Scope, ScopeRole, TransactionBlock
from coordlib.api.streams.aggregates import SNAPSHOT
from coordlib.api.streams.backends import ReplicatedStreams
from coordlib.api.streams.reading import Reading, ReadingAll
from coordlib.api.streams.repositories import _AggregatesBase
from coordlib.api.streams.stream import ANY, EXISTS, _StreamBase, keep_events_gen
from coordlib.api.streams.subscriptions import BatchSubscription
from coordlib.errors import (
    CommitTimeout,
    CoordError,
    DefiniteError,
    LeadershipLost,
    NoQuorum,
    RevisionCompacted,
    VersionConflict,
)
from coordlib.machine.machine import Machine
from coordlib.machine.stream_events import StoredEvent
from coordlib.machine.streams import Streams
from coordlib.machine.transactions import Transactions
from coordlib.node.process.restore import skip_ahead
from coordlib.operations.request import OpGen, Request
from coordlib.testing.simulation.partial_nodes import ImpatientNode
from coordlib.testing.simulation.processes import WALL_MS
from coordlib.txn.transaction import TransactionRecord
from coordlib.wire.messages import RequestKind
from tests.support.harnesses.machine import MachineDriver, restore, snapshot

T = TypeVar("T")
NAMES = ("Queue-a", "Queue-b")


class Queue(coordlib.Aggregate):
    waiting: dict[str, int] = field(default_factory=dict)

    @coordlib.event("Joined")
    def joined(self, value: int) -> None:
        self.waiting[f"{value % 7}/{value}"] = value


@dataclass
class Model:
    """
    The expected contents of the streams.

    Each event has an integer value. An event that stores a snapshot of an aggregate has the value 0.
    """

    events: dict[int, tuple[str, int, int]] = field(default_factory=dict)  # position -> stream, version, value
    position: int = 0  # the next event gets the position after this one
    deleted: dict[str, int] = field(default_factory=lambda: dict.fromkeys(NAMES, 0))
    results: dict[int, tuple[int, int]] = field(default_factory=dict)  # first value of an append -> its result
    dropped: int = 0  # retention has dropped the events up to this position
    kept: int = 0

    def visible(self, name: str) -> list[tuple[int, int, int]]:
        """Return (position, version, value) for each event in the stream `name`, omitting deleted events."""
        rows = self.events.items()
        return [(at, n, value) for at, (stream, n, value) in rows if stream == name and n > self.deleted[name]]

    def version(self, name: str) -> int:
        return max((version for _, version, _ in self.visible(name)), default=0)

    def add(self, name: str, values: list[int]) -> tuple[int, int]:
        start = self.version(name) or self.deleted[name]
        for version, value in enumerate(values, start + 1):
            self.position += 1
            self.events[self.position] = name, version, value
        self.drop()
        return start + len(values), self.position

    def drop(self) -> None:
        self.dropped = max([self.dropped, *list(self.events)[: -self.kept]])


class Run:
    """A random sequence of operations, each of which is applied to both a real state machine and the model."""

    def __init__(self, seed: int) -> None:
        self.rng = random.Random(seed)
        self.driver, self.model = MachineDriver(), Model()
        self.session = self.driver.open()
        self.node = ImpatientNode(lambda: 0, 1000, bytes(16))
        self.queues = _AggregatesBase(self.node, Queue, snapshot_every=self.rng.choice((3, 14, 1000)))
        self.appends: list[tuple[str, int, list[int]]] = []
        self.values = 0
        self.now_ms = WALL_MS
        self.positions = {0}  # positions that readers may have saved, including those from before a restore
        self.is_applied = False  # whether the last command was applied, even if its reply was lost
        self.back_up()

    def run(self, operation: OpGen[T], *names: str) -> T:
        try:
            request = next(operation)
            while True:
                assert isinstance(request, Request)
                try:
                    reply = self.answer(request)
                except CoordError as error:
                    request = operation.throw(error)
                else:
                    request = operation.send(reply)
        except StopIteration as stop:
            result: T = stop.value
            return result

    def answer(self, request: Request) -> bytes:
        if request.kind != RequestKind.COMMAND:
            return self.driver.machine.query(request.body)
        if self.rng.random() < 0.15:
            raise self.rng.choice((NoQuorum, CommitTimeout))("the request is lost")
        reply, self.is_applied = self.driver.apply(self.session, request.body).reply, True
        if self.rng.random() < 0.15:
            raise self.rng.choice((LeadershipLost, CommitTimeout))("the reply is lost")
        return reply

    def write(self, operation: OpGen[T], *, is_transaction: bool = False) -> T | CoordError:
        """Run a write and return its result or error. Check that a definite error leaves the state unchanged."""
        before, self.is_applied = self.state(), False
        try:
            return self.run(self.transact_gen(operation) if is_transaction else operation)
        except CoordError as error:
            assert not isinstance(error, DefiniteError) or before == self.state()
            return error

    def state(self) -> list[Any]:
        streams = self.driver.machine.kind(Streams)
        return [streams.first, streams.next, *(list(getattr(streams, name).items()) for name in streams.TABLES)]

    def transact_gen(self, operation: OpGen[T]) -> OpGen[T]:
        buffer = WriteBuffer(self.node, is_read_only=False)
        record = TransactionRecord(b"", "", b"", 0, 0)
        block = TransactionBlock(Scope(self.node, record, buffer, ScopeRole.INITIATOR, record, is_async=False))
        block.enter()
        try:
            result = yield from operation
        finally:
            block.leave()
        change = buffer.change(has_branches=False)
        body = Transactions.decide.encode(b"", conditions=change.conditions, writes=change.writes)
        yield Request(RequestKind.COMMAND, body, 0)
        return result

    def new_values(self) -> list[int]:
        first, self.values = self.values + 1, self.values + self.rng.choice((1, 2, 6))
        return list(range(first, self.values + 1))

    # --- steps

    def append(self) -> None:
        name = self.rng.choice(NAMES)
        version = self.model.version(name)
        expected = self.rng.choice((ANY, EXISTS, 0, version, version, self.model.deleted[name]))
        self.appends.append((name, expected, self.new_values()))
        self.repeat(self.appends[-1])

    def repeat(self, append: tuple[str, int, list[int]] | None = None) -> None:
        if not self.appends:
            return
        name, expected, values = append or self.rng.choice(self.appends)
        model, is_transaction = self.model, self.rng.random() < 0.4
        version, is_known = model.version(name), values[0] in model.results
        fits = expected in (ANY, version) or (expected == EXISTS and version > 0)
        events = [("Joined", {"value": value}) for value in values]
        operation = _StreamBase(self.node, name)._append_gen(events, expected, UUID(int=values[0]), None)
        found = self.write(operation, is_transaction=is_transaction)
        if self.is_applied and fits and not is_known:
            model.results[values[0]] = model.add(name, values)
        if isinstance(found, VersionConflict):
            assert not (fits or is_known)
        elif not isinstance(found, CoordError):
            last, position = model.results[values[0]]
            is_waiting = is_transaction and not is_known
            assert found == ((last * (expected != ANY), 0) if is_waiting else (last, position))

    def update(self) -> None:
        name, values, before = self.rng.choice(NAMES), self.new_values(), len(self.model.events)
        operation = self.queues._update_gen(name[-1], lambda queue: list(map(queue.joined, values)), 0, None)
        found = self.write(operation, is_transaction=self.rng.random() < 0.4)
        assert not isinstance(found, VersionConflict)
        if self.is_applied:
            first = StoredEvent.unpack(self.driver.events.read(before + 1, 1, 0)[0])
            self.model.add(name, [0] * (first.type == SNAPSHOT) + values)

    def delete(self) -> None:
        name = self.rng.choice(NAMES)
        version = self.model.version(name)
        found = self.write(_StreamBase(self.node, name)._delete_gen(version))
        assert found == version or isinstance(found, NoQuorum | CommitTimeout | LeadershipLost)
        if self.is_applied and version:
            self.model.deleted[name] = version

    def retain(self) -> None:
        count = self.rng.choice((None, None, 5, 40))
        self.write(keep_events_gen(self.node, count, None))
        if self.is_applied:
            self.model.kept = count or 0
            self.model.drop()

    def back_up(self) -> None:
        self.backup = snapshot(self.driver.machine), deepcopy((self.driver.events, self.model))

    def restore(self) -> None:
        """Restore the machine and the model from the backup, without clearing the aggregate cache."""
        events, self.model = deepcopy(self.backup[1])
        machine = restore(self.backup[0], Machine(events=events))
        self.now_ms += 1
        skip_ahead(machine, self.now_ms)
        self.driver = MachineDriver(machine=machine)
        self.driver.events, self.session = events, self.driver.open()
        _, self.model.position = machine.kind(Streams).gaps[-1]
        assert self.model.position > max(self.positions)

    # --- checks

    def read(self, reading: Reading) -> list[tuple[int, int, int]]:
        pages = iter(lambda: self.run(reading.next_gen()), [])
        return [(event.position, event.version, event.data.get("value", 0)) for page in pages for event in page]

    def follow(self, after: int) -> list[int]:
        subscription = BatchSubscription(self.node, after, (), None)
        return [event.position for event in self.run(subscription.batch_gen())]

    def check_after(self, after: int, kept: list[tuple[int, int, int]], is_backward: bool) -> None:
        """Resume reading from position `after`. The read must either return all later events or raise an error."""
        model, reading = self.model, ReadingAll(self.node, None, after, is_backward, None, [])
        own, newest = self.run(ReplicatedStreams(self.node).counts_gen(after))
        assert newest - own == sum(position > after for position in model.events)
        is_lost = after > 0 and after not in model.events
        if is_lost or after < model.dropped:
            with pytest.raises(RevisionCompacted) as read:
                self.read(reading)
            with pytest.raises(RevisionCompacted) as followed:
                self.follow(after)
            assert is_lost == read.value.is_lost == followed.value.is_lost
            after = read.value.oldest - 1
            if after < model.dropped:
                return
            reading = ReadingAll(self.node, None, after, is_backward, None, [])
        rest = [row for row in kept if row[0] > after]
        assert rest == self.read(reading)[:: -1 if is_backward else 1]
        assert [position for position, *_ in rest] == self.follow(after)

    def check(self) -> None:
        model, name, is_backward = self.model, self.rng.choice(NAMES), self.rng.random() < 0.5
        order = -1 if is_backward else 1
        kept = sorted(row for each in NAMES for row in model.visible(each) if row[0] > model.dropped)
        assert kept[::order] == self.read(ReadingAll(self.node, None, 0, is_backward, None, []))
        self.positions.update(model.events)
        self.check_after(self.rng.choice(sorted(self.positions - {0}) or [0]), kept, is_backward)
        stream, rows = _StreamBase(self.node, name), model.visible(name)
        assert model.version(name) == self.run(stream._version_gen())
        is_whole = not rows or rows[0][0] > model.dropped
        if is_whole:
            assert rows[::order] == self.read(stream._reading(0, is_backward, None, []))
        else:
            with pytest.raises(RevisionCompacted):
                self.read(stream._reading(0, is_backward, None, []))
        for queues in (self.queues, _AggregatesBase(self.node, Queue)):
            try:
                queue = self.run(queues._load_gen(name[-1], is_read_only=True))
            except RevisionCompacted:
                assert not is_whole
                assert all(value for position, _, value in rows if position > model.dropped)
            else:
                assert [value for *_, value in rows if value] == list(queue.waiting.values())
                assert model.version(name) == queue.version


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(6))
def test_streams_agree_with_a_model(seed: int) -> None:
    run = Run(seed)
    steps: list[Callable[[], None]] = [run.append, run.repeat, run.update] * 5
    steps += [run.delete, run.retain, run.back_up, run.restore]
    for _ in range(80):
        run.rng.choice(steps)()
        run.check()
    run.driver.machine.check_invariants()


def test_an_append_whose_id_is_forgotten_is_found_at_its_expected_version() -> None:
    run = Run(0)
    run.rng.random = lambda: 1.0  # type: ignore[method-assign]  # nothing is lost
    stream = _StreamBase(run.node, "order")

    def append_gen(id: int, expected: int) -> OpGen[object]:
        return stream._append_gen([("Paid", {})] * 2, expected, UUID(int=id), None)

    for id, expected in ((1, 0), (2, 2)):
        run.driver.machine.kind(Streams).next_slot = 0
        run.write(append_gen(id, expected))
    assert run.write(append_gen(1, 0)) == run.write(append_gen(1, 0), is_transaction=True) == (2, 2)
    assert isinstance(run.write(append_gen(3, 0)), VersionConflict)
