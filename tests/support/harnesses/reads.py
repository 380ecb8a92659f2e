"""A real state machine that answers the reads of a transaction, without a cluster."""

from __future__ import annotations

from collections.abc import Callable
from typing import TypeVar

from coordlib.api.buffer.write_buffer import WriteBuffer
from coordlib.api.encoding.codec import encode_key, encode_value
from coordlib.machine.counters import Counters
from coordlib.machine.maps import Maps
from coordlib.machine.streams import ANY, Streams
from coordlib.machine.transactions import Transactions
from coordlib.operations.request import OpGen, Request
from coordlib.testing.simulation.partial_nodes import ImpatientNode
from tests.support.harnesses.machine import ready

T = TypeVar("T")
NODE = ImpatientNode(lambda: 0, 1000, bytes(16))


class Member:
    """A state machine that counts the queries that it answers, and calls `before_query` before each."""

    def __init__(self, **limits: int) -> None:
        self.driver, self._session = ready(**limits)
        self.before_query: Callable[[], None] = lambda: None
        self.requests = 0
        self.size_bytes = 0

    def write(self, command: bytes) -> None:
        self.driver.run(self._session, command, acknowledged=self.driver.sequences.get(self._session, 0))

    def put(self, name: bytes, *keys: int) -> None:
        value = encode_value({"cents": self.driver.index})
        self.write(Maps.update.encode(name, dict.fromkeys(map(encode_key, keys), value)))

    def append(self, name: bytes, digest: int = 0) -> None:
        self.write(Streams.append.encode(name, ANY, [(bytes(16), "Noted", b"\0", b"")], digest))

    def write_elsewhere(self) -> None:
        self.put(b"full", -1)
        self.put(b"other", 1)
        self.append(b"other")
        self.write(Counters.add.encode(b"other"))

    def answer(self, request: object) -> bytes:
        assert isinstance(request, Request)
        self.before_query()
        reply = self.driver.machine.query(request.body)
        self.requests += 1
        self.size_bytes += len(request.body) + len(reply)
        return reply

    def run(self, operation: OpGen[T]) -> T:
        try:
            request = next(operation)
            while True:
                request = operation.send(self.answer(request))
        except StopIteration as stop:
            result: T = stop.value
            return result

    def would_commit(self, tx: WriteBuffer) -> bool:
        failed, _ = self.driver.ask(Transactions.read.encode(tx.change(has_branches=True).conditions))
        return bool(failed < 0)


def begin() -> WriteBuffer:
    return WriteBuffer(NODE, is_read_only=False)
