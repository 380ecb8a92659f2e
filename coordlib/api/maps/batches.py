"""
Conditional batches, which compare and write keys of several maps atomically in a single log entry.

::

    result = (
        cluster.compare(Equals(stock, "sku-1", 3), Equals(orders, "o-1", ABSENT))
        .then(Put(stock, "sku-1", 2), Put(orders, "o-1", {"sku": "sku-1"}))
        .otherwise(Put(missed, "o-1", True))
        .commit()
    )

Code that has to read values before deciding what to write should use a transaction (`api.transactions`), which produces
the same kind of log entry.

A batch encodes each condition and write as soon as it is added, as a *part*: a tuple `(method number, map name, key,
...)` that names a method of the replicated maps and gives its arguments. `commit` sends all the parts in one request.

The cluster compares bytes, but equal values can have different encodings. So if an `Equals` fails, `commit` reads the
stored values, adjusts the parts to them, and sends the batch again. The first attempt therefore has no `otherwise`.

If a map's `value_type` has classes, `commit` begins with that read, because it must keep the fields that only another
version of the class declares.
"""

from __future__ import annotations

from collections.abc import Iterable
from functools import reduce
from types import NoneType
from typing import Any, Final, NamedTuple, Self, TypeAlias

from coordlib.api.base import ABSENT, NOT_GIVEN, Node, Revision, ask_gen
from coordlib.api.buffer.write_set import Place
from coordlib.api.context.guards import Guard, fence_of
from coordlib.api.context.lookup import check_for_escape, current_buffer, unsupported_in_transaction
from coordlib.api.encoding.codec import CANONICAL, decode_key, encode_key
from coordlib.api.maps.async_map import AsyncMap
from coordlib.api.maps.backends import ReplicatedMap
from coordlib.api.maps.decisions import decide_gen, put_part
from coordlib.api.maps.expiry import Ttl, encode_lifetime
from coordlib.api.maps.map import Map
from coordlib.api.maps.own_writes import wait_for_own_write_gen
from coordlib.api.routing import root_of, together
from coordlib.errors import UsageError
from coordlib.machine import commands
from coordlib.machine.maps import Maps
from coordlib.machine.transactions import Transactions
from coordlib.operations.request import OpGen
from coordlib.wire.messages import RequestKind

__all__ = ["AsyncBatch", "Batch", "BatchResult", "Delete", "Equals", "Put", "Unchanged"]


_IN_TRANSACTION: Final = (
    "a batch cannot be used in a transaction: use the maps themselves, because the commit is already atomic"
)

_Stored: TypeAlias = dict[Place, bytes | None]  # the stored value of each (map, key), or None if it is missing


class Equals(NamedTuple):
    """
    A batch condition that holds if `key` has the given value.

    Values are compared as in `Map.compare_and_set`. Pass `coordlib.ABSENT` to require that the key does not exist.
    """

    map: Map | AsyncMap
    key: Any
    value: Any


class Unchanged(NamedTuple):
    """
    A batch condition that holds if `key` was last modified at `revision` (see `VersionedValue.mod_revision`).

    Pass a revision of 0 to require that the key does not exist.
    """

    map: Map | AsyncMap
    key: Any
    revision: int


class Put(NamedTuple):
    """
    A batch write that sets `key` to `value`.

    If the key has a ttl or is ephemeral, `ttl` must say what happens to that lifetime, as in `Map.compare_and_set`.
    """

    map: Map | AsyncMap
    key: Any
    value: Any
    ttl: Ttl = NOT_GIVEN


class Delete(NamedTuple):
    """A batch write that removes `key` if it exists."""

    map: Map | AsyncMap
    key: Any


class BatchResult(NamedTuple):
    """
    The result of committing a batch. It is truthy if all the conditions held.

    Attributes:
        succeeded: True if all the conditions held and the `then` writes were applied, or False if the `otherwise`
            writes were.
        revision: The revision of the writes or, if there was nothing to write, a revision at which this result was
            valid.
        failed: The zero-based index of the first condition that failed, or None if they all held.
    """

    succeeded: bool
    revision: Revision
    failed: int | None

    def __bool__(self) -> bool:
        return self.succeeded


class _Step(NamedTuple):
    """
    An encoded condition or write in a batch.

    Attributes:
        part: The tuple that is sent to the cluster.
        map: The step's map, if `part` may have to be adjusted to the stored value. Otherwise None, and `part` is sent
            as it is.
    """

    part: commands.Part
    map: Map | AsyncMap | None = None

    @property
    def map_and_key(self) -> tuple[bytes, bytes]:
        """The name of the map and the key, which are the first two arguments of every condition and write."""
        _method, name, key, *_ = self.part
        return name, key


class _BatchBase:
    """The base class of `Batch` and `AsyncBatch`. Batches are immutable, so each builder method returns a new batch."""

    def __init__(self, node: Node, conditions: tuple[Any, ...] = ()) -> None:
        # Encoding checks that the conditions belong to `node`. Only then can their maps narrow it down to one shard.
        self._node = node
        self._conditions = tuple([self._encode_condition(condition) for condition in conditions])
        self._node = self._shard_with(conditions)
        self._then: tuple[_Step, ...] = ()
        self._otherwise: tuple[_Step, ...] = ()
        self._guards: tuple[tuple[bytes, int], ...] = ()  # the name and fencing token of each lock that must be held

    def __repr__(self) -> str:
        return (
            f"<coordlib.{type(self).__name__} of {len(self._conditions)} conditions, "
            f"{len(self._then)} writes then and {len(self._otherwise)} otherwise>"
        )

    def _with(self, **changes: Any) -> Self:
        """Return a copy of this batch in which the given attributes are replaced."""
        batch = type(self).__new__(type(self))
        batch.__dict__.update(self.__dict__, **changes)
        return batch

    def _shard_with(self, items: tuple[Any, ...]) -> Node:
        """
        Return the node to which the batch must be sent once it includes the conditions or writes `items`.

        If the cluster is split into shards, all the maps must be on one shard, and `together` checks that.
        """
        return reduce(together, [item.map._node for item in items], self._node)

    def then(self, *writes: Put | Delete) -> Self:
        """
        Return a batch that also applies `writes` if all the conditions hold.

        If a key is written twice, the last write wins.

        Raises:
            UsageError: A map belongs to a different cluster object, or a key or value cannot be stored.
        """
        then = self._then + tuple(map(self._encode_write, writes))
        return self._with(_then=then, _node=self._shard_with(writes))

    def otherwise(self, *writes: Put | Delete) -> Self:
        """Return a batch that also applies `writes` if any condition fails. See `then` for possible errors."""
        otherwise = self._otherwise + tuple(map(self._encode_write, writes))
        return self._with(_otherwise=otherwise, _node=self._shard_with(writes))

    def guard(self, grant: Guard) -> Self:
        """Return a batch whose commit raises StaleGrant unless `grant` still holds its lock."""
        node, key, token = fence_of(grant, self._node)
        return self._with(_guards=(*self._guards, (key, token)), _node=together(self._node, node))

    def _encode_map_and_key(self, item: Any) -> tuple[bytes, bytes]:
        """Check that a condition or write may be used in this batch, and return its encoded map name and key."""
        if not isinstance(item.map, (Map, AsyncMap)) or root_of(item.map._node) is not root_of(self._node):
            raise UsageError(f"a batch only accepts maps of its own cluster object; got {item.map!r}")
        if item.map._within is not None:  # the map came from `Transaction.map`
            raise UsageError(_IN_TRANSACTION)
        return item.map._replicated.name, encode_key(item.key)

    def _encode_condition(self, item: Any) -> _Step:
        if isinstance(item, Equals):
            name, key = self._encode_map_and_key(item)
            if item.value is ABSENT:
                return _Step(Maps.key_equals.part(name, key, None))
            part = Maps.key_equals.part(name, key, item.map._encode(item.value))
            has_one_encoding = item.map._codec is CANONICAL and type(item.value) in (str, bytes, NoneType)
            return _Step(part, None if has_one_encoding else item.map)
        if isinstance(item, Unchanged):
            if type(item.revision) is not int or item.revision < 0:
                raise UsageError(f"a revision must be a non-negative integer; got {item.revision!r}")
            return _Step(Maps.key_is_at.part(*self._encode_map_and_key(item), item.revision))
        raise UsageError(f"a condition must be an Equals or an Unchanged; got {item!r}")

    def _encode_write(self, item: Any) -> _Step:
        if isinstance(item, Delete) or (isinstance(item, Put) and item.value is ABSENT):
            return _Step(Maps.delete_key.part(*self._encode_map_and_key(item)))
        if isinstance(item, Put):
            name, key = self._encode_map_and_key(item)
            part = put_part(name, key, item.map._encode(item.value), encode_lifetime(self._node, item.ttl))
            return _Step(part, item.map if item.map._has_classes else None)
        raise UsageError(f"a write must be a Put or a Delete; got {item!r}")

    def _stored_gen(self, steps: Iterable[_Step]) -> OpGen[_Stored]:
        """Fetch the current values of the keys of `steps`, so that a condition and a write see the same value."""
        wanted: dict[bytes, dict[bytes, None]] = {}  # an ordered set of keys for each map
        for step in steps:
            name, key = step.map_and_key
            wanted.setdefault(name, {})[key] = None
        stored: _Stored = {}
        for name, keys in wanted.items():
            values = yield from ReplicatedMap(self._node, name).stored_gen(list(keys))
            stored.update(((name, key), value) for key, value in zip(keys, values, strict=True))
        return stored

    def _commit_gen(self) -> OpGen[BatchResult]:
        if current_buffer(root_of(self._node)) is not None:
            raise unsupported_in_transaction(_IN_TRANSACTION)
        if self._then or self._otherwise:
            check_for_escape(self._node)  # raises if the writes would bypass a transaction that the caller works for
        adjustable = [step for step in (*self._conditions, *self._then, *self._otherwise) if step.map is not None]
        if adjustable and not any(step.map is not None and step.map._has_classes for step in adjustable):
            result = yield from self._send_gen({}, otherwise=())
            if result.failed is None:
                return result
            failed = self._conditions[result.failed]
            if failed.map is None and not self._otherwise:
                return result
            stored = yield from self._stored_gen(adjustable)
            if _adjust_condition(failed, stored) == failed.part and not self._otherwise:
                return result
        else:
            stored = yield from self._stored_gen(adjustable)
        return (yield from self._send_gen(stored, self._otherwise))

    def _send_gen(self, stored: _Stored, otherwise: Iterable[_Step]) -> OpGen[BatchResult]:
        conditions = [_adjust_condition(step, stored) for step in self._conditions]
        then_parts = [_adjust_write(step, stored) for step in self._then]
        otherwise_parts = [_adjust_write(step, stored) for step in otherwise]
        if not (then_parts or otherwise_parts or self._guards):  # there are only conditions, so a query is enough
            query = Transactions.read.encode(conditions)
            failed, revision = yield from ask_gen(self._node, RequestKind.QUERY, query)
            return _result(failed, revision)
        decision = yield from decide_gen(self._node, self._guards, conditions, then_parts, otherwise_parts)
        # Wait until this process's local copies of these maps, if it has any, show the writes.
        map_names = [step.map_and_key[0] for step in (*self._then, *self._otherwise)]
        yield from wait_for_own_write_gen(self._node, map_names, decision.revision)
        return _result(decision.failed_condition, decision.revision)


def _adjust_condition(condition: _Step, stored: _Stored) -> commands.Part:
    """Return the encoded form of a condition, with the stored bytes in place of an expected value that equals them."""
    if condition.map is None or not stored:
        return condition.part
    method, name, key, value = condition.part
    if condition.map._is_equal(stored[name, key], value):
        return method, name, key, stored[name, key]
    return condition.part


def _adjust_write(write: _Step, stored: _Stored) -> commands.Part:
    """
    Return the encoded form of a write, adjusted for the value that is currently stored.

    The stored value may have fields that this version of its class does not declare. They are copied into the new
    value, so that the write does not erase them.
    """
    if write.map is None:
        return write.part
    method, name, key, value, *expiry = write.part
    merged = write.map._merge(decode_key(key), stored[name, key], value)
    return method, name, key, merged, *expiry


def _result(failed: int, revision: int) -> BatchResult:
    """Convert the cluster's reply, in which `failed` is the index of the first failed condition, or -1."""
    if failed < 0:
        return BatchResult(succeeded=True, revision=Revision(revision), failed=None)
    return BatchResult(succeeded=False, revision=Revision(revision), failed=failed)


class Batch(_BatchBase):
    """
    An immutable set of conditions and writes that is executed atomically.

    Create a batch with `Cluster.compare`::

        stock = cluster.map("stock")
        batch = cluster.compare(Equals(stock, "sku-1", 3)).then(Put(stock, "sku-1", 2))
        if not batch.commit():
            print("the stock has changed")
    """

    def commit(self) -> BatchResult:
        """
        Evaluate the conditions and apply the corresponding writes atomically.

        This takes one log entry, or none if there is nothing to write. The same batch can be committed more than once.

        Raises:
            StaleGrant: A guard no longer holds its lock. Nothing was written.
            QuotaExceeded: A replicated limit would be exceeded. Nothing was written.
            NoQuorum, Overloaded: Nothing happened.
            CommitTimeout, LeadershipLost: The whole batch may have been applied, or may still be. CommitTimeout is also
                raised if the batch was applied but is not yet visible in one of this process's sequential maps.
            UsageError: A `Put` without `ttl` would make a key permanent, or the method was called inside a transaction
                on the same cluster object. Nothing was written.
        """
        return self._node.run(self._commit_gen(), "batches.commit")


class AsyncBatch(_BatchBase):
    """
    The asyncio version of `Batch`.

    A cancelled commit may still take effect, just like a commit that raised CommitTimeout.
    """

    async def commit(self) -> BatchResult:
        """Evaluate the conditions and apply the corresponding writes atomically. See `Batch.commit`."""
        return await self._node.arun(self._commit_gen(), "batches.commit")
