"""Drives a machine with a log, as a node does: commands in, replies and effects out."""

from __future__ import annotations

from typing import Any, TypeVar

import pytest

from coordlib.errors import CoordError
from coordlib.machine import Limits, Machine, decode_reply, pack_entry
from coordlib.machine.effects import Applied, Effect, EventsAppended
from coordlib.machine.sessions import Sessions
from coordlib.storage.memory import MemoryEvents

E = TypeVar("E", bound=CoordError)


class Driver:
    """A machine, the log it was given, and the sequence numbers of its sessions."""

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
        """Apply the data of an entry at the next index."""
        self.index += 1
        self.log.append((self.index, data))
        applied = self.machine.apply(self.index, data)
        for effect in applied.effects:
            if isinstance(effect, EventsAppended):
                self.events.append(effect.position, effect.events)
        return applied

    def apply(
        self, session: int, operation: bytes, *, sequence: int | None = None, acknowledged: int = 0
    ) -> Applied:
        """Apply an operation of a session, by default as its next request."""
        if sequence is None:
            sequence = self.sequences.get(session, 0) + 1 if session else 0
        if session:
            self.sequences[session] = max(sequence, self.sequences.get(session, 0))
        return self.entry(pack_entry(self.now_ms, session, sequence, acknowledged, operation))

    def run(self, session: int, operation: bytes, **how: int) -> list[Any]:
        """Apply an operation and return its results, or raise the error that it was answered with."""
        return decode_reply(self.apply(session, operation, **how).reply)

    def effects(self, session: int, operation: bytes, **how: int) -> list[Effect]:
        """Apply an operation that must succeed, and return its effects."""
        applied = self.apply(session, operation, **how)
        decode_reply(applied.reply)
        return list(applied.effects)

    def refusal(self, session: int, operation: bytes, kind: type[E], match: str | None = None) -> E:
        """Return the error with which the next request is refused. It must be the same before append and when applied."""
        with pytest.raises(kind, match=match) as before_append:
            self.machine.check(session, self.sequences.get(session, 0) + 1 if session else 0, 0, operation)
        with pytest.raises(kind, match=match) as applied:
            self.run(session, operation)
        assert before_append.value.details == applied.value.details
        return applied.value

    def open(self, owner: str = "worker", ttl_ms: int = 10_000) -> int:
        """Open a session."""
        self.opened += 1
        nonce = b"%016d" % self.opened
        (session,) = self.run(0, Sessions.open.encode(nonce, ttl_ms, owner))
        assert isinstance(session, int)
        return session

    def last(self, session: int) -> int:
        """Return the sequence number of the session's last request."""
        return self.sequences[session]

    def ask(self, query: bytes) -> list[Any]:
        """Return the results of a query, or raise the error that it was answered with."""
        return decode_reply(self.machine.query(query))

    def replay(self, limits: Limits | None = None) -> Machine:
        """Return another machine that was given the same log."""
        other = Driver(limits).machine
        for index, data in self.log:
            other.apply(index, data)
        return other


def ready(**limits: int) -> tuple[Driver, int]:
    """Return a driver whose machine has these limits, and a session in it."""
    driver = Driver(Limits()._replace(**limits))
    return driver, driver.open()


def snapshot(machine: Machine, size_bytes_max: int = 4096) -> bytes:
    """Return all bytes of a new snapshot."""
    source = machine.begin_snapshot()
    parts = []
    while (data := source.next(size_bytes_max)) is not None:
        parts.append(data)
    source.close()
    return b"".join(parts)


def restore(data: bytes, machine: Machine | None = None, slice_size: int = 1000) -> Machine:
    """Return a machine that was restored from the snapshot, which is fed to it in slices."""
    machine = machine or Machine()
    sink = machine.begin_restore()
    for begin in range(0, len(data), slice_size):
        sink.feed(data[begin : begin + slice_size])
    sink.finish()
    return machine
