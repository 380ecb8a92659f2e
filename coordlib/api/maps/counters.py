"""
Replicated counters.

`Counter` and `AsyncCounter` pass each call to one of two backends. `ReplicatedCounter` sends it to the cluster. Inside
a transaction, `TransactionCounter` records it in the transaction's write buffer.
"""

from __future__ import annotations

from typing import Any, Protocol

from coordlib.api.base import NOT_GIVEN, Node, ask_gen, encode_name
from coordlib.api.buffer.atomic import atomic
from coordlib.api.buffer.write_buffer import WriteBuffer
from coordlib.api.context.guards import EncodedGuard, Guard, guard_of
from coordlib.api.context.lookup import check_for_escape, current_buffer
from coordlib.api.routing import shard_for
from coordlib.config.model import plain_name
from coordlib.errors import UsageError
from coordlib.machine.commands import Part
from coordlib.machine.counters import Counters
from coordlib.operations.request import OpGen
from coordlib.wire.messages import RequestKind

__all__ = ["AsyncCounter", "Counter"]


class CounterBackend(Protocol):
    """The interface through which `Counter` and `AsyncCounter` read and change a counter."""

    def value_gen(self) -> OpGen[int]: ...

    def add_gen(self, amount: int, guard: EncodedGuard) -> OpGen[int | None]:
        """Add `amount` and return the new value, or None if it will not be known until the transaction commits."""

    def set_gen(self, value: int, guard: EncodedGuard) -> OpGen[None]: ...


class ReplicatedCounter:
    """The counter backend used outside transactions. Each method sends one command or query to the cluster."""

    def __init__(self, node: Node, name: bytes) -> None:
        self._node = node
        self.name = name

    def value_gen(self) -> OpGen[int]:
        (value,) = yield from ask_gen(self._node, RequestKind.QUERY, Counters.value.encode(self.name))
        return int(value)

    def add_gen(self, amount: int, guard: EncodedGuard) -> OpGen[int | None]:
        body = Counters.add.encode_guarded(guard, self.name, amount)
        (value,) = yield from ask_gen(self._node, RequestKind.COMMAND, body)
        return int(value)

    def set_gen(self, value: int, guard: EncodedGuard) -> OpGen[None]:
        body = Counters.set.encode_guarded(guard, self.name, value)
        yield from ask_gen(self._node, RequestKind.COMMAND, body)


class TransactionCounter:
    """
    The counter backend used inside a transaction.

    It reads from the transaction's snapshot, and buffers at most one write per counter until the commit. That write is
    a `Part`, the tuple `(operation, name, amount)`. Its operation is `Counters.increase`, or `Counters.replace` once
    the transaction has called `set`. Further additions only change the amount: `set(5)` and then `add(2)` are buffered
    as "replace with 7".
    """

    def __init__(self, buffer: WriteBuffer, name: bytes) -> None:
        self.buffer = buffer
        self._name = name
        # The query that reads the counter. It is also the key under which the buffer stores the counter's write.
        self._value_query = Counters.value.part(name)

    @property
    def _written(self) -> Part:
        """The buffered write to this counter, or an increase by 0 if there is none."""
        return self.buffer.written(self._value_query) or Counters.increase.part(self._name, 0)

    @atomic
    def value_gen(self) -> OpGen[int]:
        operation, _name, amount = self._written
        if operation == Counters.replace.number:
            return int(amount)
        # The second argument builds the condition for the commit: the counter must still have the value that was read.
        (value,) = yield from self.buffer.ask_gen(
            self._value_query, lambda value: Counters.equals.part(self._name, value)
        )
        return int(value + amount)

    @atomic
    def add_gen(self, amount: int, guard: EncodedGuard) -> OpGen[int | None]:
        operation, name, buffered_amount = self._written
        _check_int64(buffered_amount + amount)
        self.buffer.write(self._value_query, (operation, name, buffered_amount + amount), guard)
        return None
        yield  # unreachable, but makes this function a generator

    @atomic
    def set_gen(self, value: int, guard: EncodedGuard) -> OpGen[None]:
        self.buffer.write(self._value_query, Counters.replace.part(self._name, value), guard)
        return
        yield  # unreachable, but makes this function a generator


class _CounterBase:
    """The base class of `Counter` and `AsyncCounter`."""

    def __init__(self, node: Node, name: str, *, within: WriteBuffer | None = None) -> None:
        self.name = plain_name(name)
        self._node = shard_for(node, name)
        self._replicated = ReplicatedCounter(self._node, encode_name(name, "counter"))
        self._within = within  # the buffer of the transaction whose `counter` method created this object, if any
        if within is not None:
            within.bind_to_shard(self._node)  # raises if the transaction already uses another shard

    def __repr__(self) -> str:
        return f"<coordlib.{type(self).__name__} {self.name!r}>"

    @property
    def _backend(self) -> CounterBackend:
        """The backend for the transaction that created this object, else for the caller's, else for the cluster."""
        buffer = self._within or current_buffer(self._node)
        return self._replicated if buffer is None else TransactionCounter(buffer, self._replicated.name)

    @property
    def _writes(self) -> CounterBackend:
        """The backend for a write. This raises if the write would bypass a transaction that the caller works for."""
        if self._within is None:
            check_for_escape(self._node)
        return self._backend

    def _value_gen(self) -> OpGen[int]:
        return self._backend.value_gen()

    # With `int | Any` instead of `int | None`, type checkers let callers use the result without testing for None.
    def _add_gen(self, amount: int, guard: Guard = NOT_GIVEN) -> OpGen[int | Any]:
        _check_int64(amount)
        return self._writes.add_gen(amount, guard_of(guard, self._node))

    def _set_gen(self, value: int, guard: Guard = NOT_GIVEN) -> OpGen[None]:
        _check_int64(value)
        return self._writes.set_gen(value, guard_of(guard, self._node))


def _check_int64(value: Any) -> None:
    if type(value) is not int or not -(1 << 63) <= value < 1 << 63:
        raise UsageError(f"a counter only accepts signed 64-bit integers; got {value!r}")


class Counter(_CounterBase):
    """
    A signed 64-bit integer that is shared by all processes in the cluster, and starts at 0.

    Create a counter with `Cluster.counter`::

        visits = cluster.counter("visits")
        visits.add()
        print(visits.value())

    Any method may raise NoQuorum or Overloaded, in which case nothing happened. A change may also raise CommitTimeout
    or LeadershipLost, in which case it may have taken effect or may still do so.

    Inside a transaction on the same cluster object (see `Cluster.transaction`), `add` and `set` are deferred until the
    commit. Transactions that only add to a counter do not conflict with each other.
    """

    def value(self) -> int:
        """
        Return the current value.

        Inside a transaction, this is the snapshot value plus the transaction's own changes.
        """
        return self._node.run(self._value_gen(), "counters.value", self.name)

    def add(self, amount: int = 1, *, guard: Guard = NOT_GIVEN) -> int | Any:
        """
        Add `amount` to the counter and return the new value.

        Inside a transaction, this returns None because the value is not known until the commit.

        Args:
            amount: The number to add, which may be negative.
            guard: The grant of a lock. The change is refused unless this grant still holds the lock.

        Raises:
            StaleGrant: The guard no longer holds its lock. Nothing was changed.
            QuotaExceeded: The value would not fit in 64 bits, or there are too many counters. Nothing was changed.
        """
        return self._node.run(self._add_gen(amount, guard), "counters.add", self.name)

    def set(self, value: int, *, guard: Guard = NOT_GIVEN) -> None:
        """Set the counter to `value`. See `add` for `guard` and possible errors."""
        self._node.run(self._set_gen(value, guard), "counters.set", self.name)


class AsyncCounter(_CounterBase):
    """
    The asyncio version of `Counter`.

    A cancelled change may still take effect, just like a change that raised CommitTimeout.
    """

    async def value(self) -> int:
        """Return the current value. See `Counter.value`."""
        return await self._node.arun(self._value_gen(), "counters.value", self.name)

    async def add(self, amount: int = 1, *, guard: Guard = NOT_GIVEN) -> int | Any:
        """Add `amount` to the counter and return the new value. See `Counter.add`."""
        return await self._node.arun(self._add_gen(amount, guard), "counters.add", self.name)

    async def set(self, value: int, *, guard: Guard = NOT_GIVEN) -> None:
        """Set the counter to `value`. See `Counter.set`."""
        await self._node.arun(self._set_gen(value, guard), "counters.set", self.name)
