"""Helpers for appending and reading events, on a single state machine and in a simulated cluster."""

from __future__ import annotations

from typing import Any

from coordlib.machine.limits import Limits
from coordlib.machine.stream_events import StoredEvent
from coordlib.machine.streams import ANY, Streams
from coordlib.storage.base import EventStorage
from coordlib.testing.simulation.member_process import MemberProcess
from coordlib.wire.messages import RequestKind
from tests.support.harnesses.machine import MachineDriver
from tests.support.harnesses.node import ask

ORDER = b"order-17"


# -- on a single state machine


class StreamDriver(MachineDriver):
    """A state machine with one open session and shortcuts for appending and reading events."""

    def __init__(self, limits: Limits | None = None) -> None:
        super().__init__(limits)
        self.session = self.open()
        self.sequences[self.session] = 0
        self.events_made = 0

    def make(self, count: int = 1, type: str = "Placed", size: int = 5) -> list[tuple[bytes, str, bytes, bytes]]:
        self.events_made += count
        return [
            (b"%016d" % number, type, b"%d" % number + b"x" * size, b"")
            for number in range(self.events_made - count, self.events_made)
        ]

    def add(self, stream: bytes = ORDER, count: int = 1, expected: int = ANY, **how: Any) -> list[int]:
        """Append `count` new events and return the version and position of the last one."""
        command = Streams.append.encode(stream, expected, self.make(count, **how))
        return self.run(self.session, command, acknowledged=self.last(self.session) + 1)[:2]

    def read(self, stream: bytes = ORDER, *args: Any, **how: Any) -> tuple[list[int], bool]:
        """Read one page of a stream. Return the versions of its events and whether more events follow."""
        *_, is_more, events = self.ask(Streams.read.encode(stream, *args, **how))
        stored = [StoredEvent.unpack(event) for event in events]
        assert {event.stream for event in stored} <= {stream}
        return [event.version for event in stored], is_more

    def feed(self, *args: Any, **how: Any) -> tuple[int, list[int]]:
        """
        Read one page of the feed, which combines the events of all streams.

        Return `(after, positions)`. Pass `after` to the next call to read the next page. `positions` holds the feed
        position of each event on this page.
        """
        after, events = self.ask(Streams.feed.encode(*args, **how))
        return after, [StoredEvent.unpack(event).position for event in events]


# -- in a simulated cluster


def command(member: MemberProcess, body: bytes) -> None:
    ask(member, RequestKind.COMMAND, body)


def append(member: MemberProcess, count: int, first: int = 1) -> None:
    """Append `count` events one at a time. Their data are consecutive numbers, starting at `first`."""
    for position in range(first, first + count):
        event = (position.to_bytes(16), "Placed", b"%0300d" % position, b"")
        command(member, Streams.append.encode(b"order-%d" % (position % 7), ANY, [event]))


def events_of(process: MemberProcess) -> EventStorage:
    assert process._storage is not None
    return process._storage.events(0)
