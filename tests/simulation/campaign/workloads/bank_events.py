"""
The events of the bank workload, which initiators and services append in the course of a transfer.

The checks are that:

* A transfer's events are stored if and only if it commits, once each, and in order within their streams.
* An append with an expected version gets the version that it has assumed.
* A subscriber receives an event only after all the stores of its transfer have committed.
"""

from __future__ import annotations

from operator import attrgetter
from typing import TYPE_CHECKING, Final, NamedTuple
from uuid import UUID

from coordlib.api.buffer.write_buffer import WriteBuffer
from coordlib.api.streams.backends import ReplicatedStreams
from coordlib.api.streams.events import Event
from coordlib.api.streams.stream import ANY, _StreamBase
from coordlib.api.streams.subscriptions import BatchSubscription
from coordlib.cbor import decode
from coordlib.errors import RevisionCompacted
from coordlib.operations.request import OpGen
from tests.simulation.campaign.workloads.bank_stores import State
from tests.simulation.campaign.workloads.base import Task, Worker

if TYPE_CHECKING:
    from tests.simulation.campaign.workloads.bank import Bank

__all__ = ["Bookings"]

CATEGORY: Final = "bank"
STREAMS: Final = ("bank-0", "bank-1")
FOLLOW_MS: Final = 1500


class _Booking(NamedTuple):
    """An event that was appended in the transaction `gtid`. Its data is its index in `Bookings._all`."""

    gtid: bytes
    stream: str
    number: int
    author: str  # "initiator", "callee" or "nested_callee"
    version: int  # 0 if the append expected no version


class Bookings:
    """Appends the events of transfers, subscribes to them, and checks both sides."""

    def __init__(self, bank: Bank) -> None:
        self._bank = bank
        self._chance = bank.env.world.choices.stream("bank events")
        self._share = self._chance.choice((0.0, 0.4, 0.9))
        self._all: list[_Booking] = []
        self._position = 0  # up to which some subscriber has received the events
        self._is_following = False
        self._final: set[int] = set()
        self._has_dropped = False

    def append_gen(self, worker: Worker, buffer: WriteBuffer, gtid: bytes, author: str) -> OpGen[None]:
        """Sometimes append an event to the transaction whose buffer this is."""
        if self._chance.random() >= self._share:
            return
        stream = _StreamBase(worker.process, self._chance.choice(STREAMS), within=buffer)
        expected = ANY
        if self._chance.random() < 0.15:
            expected = yield from stream._version_gen()
        number = len(self._all)
        self._all.append(_Booking(gtid, stream.name, number, author, version=0 if expected == ANY else expected + 1))
        id = UUID(int=number + 1) if self._chance.random() < 0.15 else None
        yield from stream._append_gen(("Booked", {"number": number}), expected, id, None)

    def follow(self, worker: Worker) -> None:
        """Start a subscriber for a moment, unless one is running, so that events are received as early as possible."""
        if not self._share or self._is_following:
            return
        self._is_following = True
        subscription = BatchSubscription(worker.process, self._position, (), CATEGORY)

        def follow_gen() -> OpGen[None]:
            until_ms = worker.process.clock() + FOLLOW_MS
            while worker.process.clock() < until_ms:
                for event in (yield from subscription.batch_gen(until_ms)):
                    self._check_delivery(event)
                self._position = subscription.position

        def ended(task: Task) -> None:
            self._is_following = False
            if isinstance(task.error, RevisionCompacted):
                self._position = task.error.oldest - 1

        self._bank.env.begin(worker, self._bank.name, "follow the bank's events", follow_gen(), ended)

    def _check_delivery(self, event: Event) -> None:
        bank = self._bank
        booking = self._all[event.data["number"]]
        decision = bank.decision(booking.gtid)
        if decision is None or not decision.is_committed:
            bank.fail("bank events", f"{booking} was delivered, but its transaction has not committed: {decision}")
        if booking.version not in (0, event.version):
            bank.fail("bank events", f"{booking} was stored as version {event.version}")
        for part in bank.transfers[booking.gtid].parts:
            if part.state == State.PREPARED:
                bank.fail("event before rows", f"{booking} was delivered before this had committed: {part}")
        bank.hit(f"tx_event_of_{booking.author}")

    def read_back_gen(self, worker: Worker) -> OpGen[None]:
        if not self._all:
            return
        backend = ReplicatedStreams(worker.process)
        newest = yield from backend.newest_gen()
        self._has_dropped = bool((yield from backend.dropped_gen()))
        subscription = BatchSubscription(worker.process, 0, (), CATEGORY)
        while subscription.position < newest:
            for event in (yield from subscription.batch_gen()):
                self._check_delivery(event)
                self._final.add(event.data["number"])

    def judge(self) -> None:
        bank = self._bank
        by_transaction: dict[bytes, list[_Booking]] = {}
        for booking in self._all:
            by_transaction.setdefault(booking.gtid, []).append(booking)
        by_stream = attrgetter("stream")
        for gtid, bookings in by_transaction.items():
            decision = bank.decision(gtid)
            logged = [] if decision is None else [self._all[decode(data)["number"]] for data in decision.events]
            has_committed = bank.transfers[gtid].result or (decision is not None and decision.is_committed)
            if sorted(logged, key=by_stream) != sorted(bookings if has_committed else [], key=by_stream):
                bank.fail("bank events", f"the transfer has appended {bookings}, but the log has {logged}: {decision}")
            lost = [booking for booking in logged if booking.number not in self._final]
            if lost and not self._has_dropped:
                bank.fail("bank events", f"the final read lacks {lost}")
