"""Compare, then write: many keys of many maps in one log entry, all or nothing.

::

    result = (
        cluster.compare(Equals(stock, "sku-1", 3), Equals(orders, "o-1", ABSENT))
        .then(Put(stock, "sku-1", 2), Put(orders, "o-1", {"sku": "sku-1"}))
        .otherwise(Put(missed, "o-1", True))
        .commit()
    )

Code that must read values before it can decide uses a transaction instead (`api.transactions`), which makes the same log
entry.
"""

from __future__ import annotations

from functools import reduce
from typing import Any, Final, NamedTuple, Self, TypeAlias

from coordlib.api.core.base import Node, Revision, ask_gen
from coordlib.api.core.codec import decode_key, encode_key
from coordlib.api.core.guards import Guard, fence_of
from coordlib.api.core.routing import root_of, together
from coordlib.api.core.scope import current_buffer
from coordlib.api.maps.backends import ReplicatedMap, encode_ttl, reach_writes_gen
from coordlib.api.maps.map import ABSENT, AsyncMap, Map
from coordlib.errors import QuotaExceeded, StaleGrant, UsageError, invariant
from coordlib.machine import commands
from coordlib.machine.maps import Maps
from coordlib.machine.transactions import Transactions, TxStatus
from coordlib.ops.request import OpGen
from coordlib.wire.messages import RequestKind

__all__ = ["AsyncBatch", "Batch", "BatchResult", "Delete", "Equals", "Put", "Unchanged"]


_IN_TRANSACTION: Final = "in a transaction, use the maps themselves: the commit is one log entry, too"

_Stored: TypeAlias = dict[bytes, dict[bytes, bytes | None]]  # values by map and key


class Equals(NamedTuple):
    """A condition: the key has this value, compared as by `Map.compare_and_set`. `coordlib.ABSENT`: it is not there."""

    map: Map | AsyncMap
    key: Any
    value: Any


class Unchanged(NamedTuple):
    """A condition: the key was last changed at this revision (`VersionedValue.mod_revision`). 0: it is not there."""

    map: Map | AsyncMap
    key: Any
    revision: int


class Put(NamedTuple):
    """A write: the key has this value afterwards. For `ttl`, see `Map.put`."""

    map: Map | AsyncMap
    key: Any
    value: Any
    ttl: float | None = None


class Delete(NamedTuple):
    """A write: the key is not there afterwards, whether it was or not."""

    map: Map | AsyncMap
    key: Any


class BatchResult(NamedTuple):
    """
    The result of a batch. True if all conditions held.

    Attributes:
        succeeded: Whether all conditions held. If so, `then` was written, else `otherwise`.
        revision: Of the writes. If there was nothing to write: a revision at which this was the result.
        failed: The place of the first condition that did not hold, from 0; None if all did.
    """

    succeeded: bool
    revision: Revision
    failed: int | None

    def __bool__(self) -> bool:
        return self.succeeded


class _Step(NamedTuple):
    """A condition or a write, encoded. If it has a value of a map with a `value_type`, then `typed` is this map."""

    part: commands.Part
    typed: Map | AsyncMap | None = None


class _BatchBase:
    """What `Batch` and `AsyncBatch` share. Immutable: each method returns a new batch."""

    def __init__(self, node: Node, conditions: tuple[Any, ...] = ()) -> None:
        self._node = node
        self._conditions = tuple([self._condition(condition) for condition in conditions])
        self._node = self._shard_with(conditions)
        self._then: tuple[_Step, ...] = ()
        self._otherwise: tuple[_Step, ...] = ()
        self._guards: tuple[tuple[bytes, int], ...] = ()

    def __repr__(self) -> str:
        return (
            f"<coordlib.{type(self).__name__} of {len(self._conditions)} conditions, "
            f"{len(self._then)} writes then and {len(self._otherwise)} otherwise>"
        )

    def _with(self, **changes: Any) -> Self:
        made = type(self).__new__(type(self))
        made.__dict__.update(self.__dict__, **changes)
        return made

    def _shard_with(self, items: tuple[Any, ...]) -> Node:
        return reduce(together, [item.map._node for item in items], self._node)

    def then(self, *writes: Put | Delete) -> Self:
        """
        Add writes that are made if all conditions hold. The last write of a key counts.

        Raises:
            UsageError: A map of another cluster's handle, or a key or value that cannot be stored.
        """
        return self._with(_then=self._then + tuple(map(self._write, writes)), _node=self._shard_with(writes))

    def otherwise(self, *writes: Put | Delete) -> Self:
        """Add writes that are made if a condition does not hold. Raises as `then` does."""
        otherwise = self._otherwise + tuple(map(self._write, writes))
        return self._with(_otherwise=otherwise, _node=self._shard_with(writes))

    def guard(self, grant: Guard) -> Self:
        """Add a guard: the commit raises StaleGrant unless the grant is still valid."""
        node, key, token = fence_of(grant, self._node)
        return self._with(_guards=(*self._guards, (key, token)), _node=together(self._node, node))

    def _place(self, item: Any) -> tuple[bytes, bytes]:
        if not isinstance(item.map, (Map, AsyncMap)) or root_of(item.map._node) is not root_of(self._node):
            raise UsageError(f"a batch takes maps of its own cluster handle; got {item.map!r}")
        if item.map._within is not None:
            raise UsageError(_IN_TRANSACTION)
        return item.map._replicated.name, encode_key(item.key)

    def _condition(self, item: Any) -> _Step:
        if isinstance(item, Equals):
            place = self._place(item)
            if item.value is ABSENT:
                return _Step(Maps.key_equals.part(*place, None))
            part = Maps.key_equals.part(*place, item.map._encode(item.value))
            return _Step(part, item.map if item.map._is_typed else None)
        if isinstance(item, Unchanged):
            if type(item.revision) is not int or item.revision < 0:
                raise UsageError(f"a revision is a number from 0; got {item.revision!r}")
            return _Step(Maps.key_is_at.part(*self._place(item), item.revision))
        raise UsageError(f"a condition is an Equals or an Unchanged; got {item!r}")

    def _write(self, item: Any) -> _Step:
        if isinstance(item, Delete) or (isinstance(item, Put) and item.value is ABSENT):
            return _Step(Maps.delete_key.part(*self._place(item)))
        if isinstance(item, Put):
            part = Maps.put_key.part(
                *self._place(item), item.map._encode(item.value), encode_ttl(self._node, item.ttl)
            )
            return _Step(part, item.map if item.map._has_classes else None)
        raise UsageError(f"a write is a Put or a Delete; got {item!r}")

    def _stored_gen(self) -> OpGen[_Stored]:
        """Read the typed values once, so that a condition and a write of one key see the same one."""
        wanted: dict[bytes, dict[bytes, None]] = {}
        for (_, name, key, *_), typed in (*self._conditions, *self._then, *self._otherwise):
            if typed is not None:
                wanted.setdefault(name, {})[key] = None
        stored: _Stored = {}
        for name, keys in wanted.items():
            values = yield from ReplicatedMap(self._node, name).stored_gen(list(keys))
            stored[name] = dict(zip(keys, values, strict=True))
        return stored

    def _commit_gen(self) -> OpGen[BatchResult]:
        if current_buffer(root_of(self._node)) is not None:
            raise UsageError(_IN_TRANSACTION)
        stored = yield from self._stored_gen()
        conditions = [_as_stored(step, stored) for step in self._conditions]
        then, otherwise = (
            [_merged(step, stored) for step in steps] for steps in (self._then, self._otherwise)
        )
        if not (self._then or self._otherwise or self._guards):
            query = Transactions.read.encode(conditions)
            failed, revision = yield from ask_gen(self._node, RequestKind.QUERY, query)
            return _result(failed, revision)
        body = Transactions.decide.encode(
            b"", guards=self._guards, conditions=conditions, writes=then, otherwise=otherwise
        )
        status, reason, revision, _, failed = yield from ask_gen(self._node, RequestKind.COMMAND, body)
        if status == TxStatus.COMMITTED:
            yield from reach_writes_gen(self._node, [write[1] for write in then + otherwise], revision)
            return _result(failed, revision)
        if reason == "lock-lost":
            raise StaleGrant("a lock that guards the batch is no longer held; nothing was written")
        invariant(reason == "quota", "a batch was refused for %r", reason)
        raise QuotaExceeded("it would exceed a replicated limit; nothing was written")


def _as_stored(condition: _Step, stored: _Stored) -> commands.Part:
    """Expect the stored bytes, if another version of the class has written the expected value."""
    if condition.typed is None:
        return condition.part
    number, name, key, value = condition.part
    found = stored[name][key]
    return number, name, key, found if condition.typed._is_equal(found, value) else value


def _merged(write: _Step, stored: _Stored) -> commands.Part:
    if write.typed is None:
        return write.part
    number, name, key, value, *rest = write.part
    return number, name, key, write.typed._merge(decode_key(key), stored[name][key], value), *rest


def _result(failed: int, revision: int) -> BatchResult:
    return BatchResult(failed < 0, Revision(revision), None if failed < 0 else failed)


class Batch(_BatchBase):
    """
    Conditions and writes that are executed as one. Made by `Cluster.compare`; immutable.

    .. versionadded:: 0.1
    """

    def commit(self) -> BatchResult:
        """
        Execute it: one log entry, or none if there is nothing to write. A batch can be committed several times.

        Raises:
            StaleGrant: A guard did not hold; nothing was written.
            QuotaExceeded: A replicated limit would be exceeded; nothing was written.
            NoQuorum, Overloaded: Nothing happened.
            CommitTimeout, LeadershipLost: All of it may have happened, or still may. Or it has, and a sequential map of this
                process cannot show it yet.
            UsageError: Within a transaction of the same handle.
        """
        return self._node.run(self._commit_gen())


class AsyncBatch(_BatchBase):
    """
    `Batch` for tasks. A cancelled commit may still take effect, as after a CommitTimeout.

    .. versionadded:: 0.1
    """

    async def commit(self) -> BatchResult:
        """See `Batch.commit`."""
        return await self._node.arun(self._commit_gen())
