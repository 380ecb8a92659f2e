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

Maps with a `value_type` need one more step, because processes may run different versions of that type. Before it sends
the batch, `commit` reads the stored values of their keys, and adjusts the parts to those values.
"""

from __future__ import annotations

from functools import reduce
from typing import Any, Final, NamedTuple, Self, TypeAlias

from coordlib.api.base import ABSENT, Node, Revision, ask_gen
from coordlib.api.context.guards import Guard, fence_of
from coordlib.api.context.lookup import check_for_escape, current_buffer, unsupported_in_transaction
from coordlib.api.encoding.codec import decode_key, encode_key
from coordlib.api.maps.async_map import AsyncMap
from coordlib.api.maps.backends import ReplicatedMap
from coordlib.api.maps.expiry import encode_ttl
from coordlib.api.maps.map import Map
from coordlib.api.maps.own_writes import wait_for_own_write_gen
from coordlib.api.routing import root_of, together
from coordlib.errors import QuotaExceeded, StaleGrant, UsageError, invariant
from coordlib.machine import commands
from coordlib.machine.maps import Maps
from coordlib.machine.transaction_replies import TxDecision, TxStatus
from coordlib.machine.transactions import Transactions
from coordlib.operations.request import OpGen
from coordlib.wire.messages import RequestKind

__all__ = ["AsyncBatch", "Batch", "BatchResult", "Delete", "Equals", "Put", "Unchanged"]


_IN_TRANSACTION: Final = (
    "a batch cannot be used in a transaction: use the maps themselves, because the commit is already atomic"
)

_Stored: TypeAlias = dict[bytes, dict[bytes, bytes | None]]  # map name -> key -> stored value, or None if missing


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
    """A batch write that sets `key` to `value`. See `Map.put` for `ttl`."""

    map: Map | AsyncMap
    key: Any
    value: Any
    ttl: float | None = None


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
        typed_map: The step's map, if its `value_type` requires `part` to be adjusted to the stored value. Otherwise
            None, and `part` is sent as it is.
    """

    part: commands.Part
    typed_map: Map | AsyncMap | None = None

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
            return _Step(part, item.map if item.map._is_typed else None)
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
            part = Maps.put_key.part(name, key, item.map._encode(item.value), encode_ttl(self._node, item.ttl))
            return _Step(part, item.map if item.map._has_classes else None)
        raise UsageError(f"a write must be a Put or a Delete; got {item!r}")

    def _stored_gen(self) -> OpGen[_Stored]:
        """
        Fetch the current values of the keys that this batch compares or writes in maps with a `value_type`.

        Each key is read only once, so that a condition and a write on the same key see the same value.
        """
        wanted: dict[bytes, dict[bytes, None]] = {}  # an ordered set of keys for each map
        for step in (*self._conditions, *self._then, *self._otherwise):
            if step.typed_map is not None:
                name, key = step.map_and_key
                wanted.setdefault(name, {})[key] = None
        stored: _Stored = {}
        for name, keys in wanted.items():
            values = yield from ReplicatedMap(self._node, name).stored_gen(list(keys))
            stored[name] = dict(zip(keys, values, strict=True))
        return stored

    def _commit_gen(self) -> OpGen[BatchResult]:
        if current_buffer(root_of(self._node)) is not None:
            raise unsupported_in_transaction(_IN_TRANSACTION)
        if self._then or self._otherwise:
            check_for_escape(self._node)  # raises if the writes would bypass a transaction that the caller works for
        stored = yield from self._stored_gen()
        conditions = [_adjust_condition(step, stored) for step in self._conditions]
        then = [_adjust_write(step, stored) for step in self._then]
        otherwise = [_adjust_write(step, stored) for step in self._otherwise]
        if not (self._then or self._otherwise or self._guards):  # there are only conditions, so a query is enough
            query = Transactions.read.encode(conditions)
            failed, revision = yield from ask_gen(self._node, RequestKind.QUERY, query)
            return _result(failed, revision)
        # To the cluster, a batch is a transaction with an empty id, which means that it has no participants.
        body = Transactions.decide.encode(
            b"", guards=self._guards, conditions=conditions, writes=then, otherwise=otherwise
        )
        fields = yield from ask_gen(self._node, RequestKind.COMMAND, body)
        decision = TxDecision(*fields)
        if decision.status == TxStatus.COMMITTED:
            # Wait until this process's local copies of these maps, if it has any, show the writes.
            map_names = [name for _method, name, *_ in then + otherwise]
            yield from wait_for_own_write_gen(self._node, map_names, decision.revision)
            return _result(decision.failed_condition, decision.revision)
        if decision.reason == "lock-lost":
            raise StaleGrant("a lock that guards the batch is no longer held; nothing was written")
        invariant(decision.reason == "quota", "a batch was refused for %r", decision.reason)
        raise QuotaExceeded("the batch would exceed a replicated limit; nothing was written")


def _adjust_condition(condition: _Step, stored: _Stored) -> commands.Part:
    """
    Return the encoded form of a batch condition, adjusted for the value that is currently stored.

    The cluster compares bytes, but different versions of a class may encode equal values differently. If the stored
    value equals the expected value, the condition therefore uses the stored bytes.
    """
    if condition.typed_map is None:
        return condition.part
    method, name, key, value = condition.part
    stored_value = stored[name][key]
    if condition.typed_map._is_equal(stored_value, value):
        return method, name, key, stored_value
    return condition.part


def _adjust_write(write: _Step, stored: _Stored) -> commands.Part:
    """
    Return the encoded form of a write, adjusted for the value that is currently stored.

    The stored value may have fields that this version of its class does not declare. They are copied into the new
    value, so that the write does not erase them.
    """
    if write.typed_map is None:
        return write.part
    method, name, key, value, *expiry = write.part
    merged = write.typed_map._merge(decode_key(key), stored[name][key], value)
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
            UsageError: The method was called inside a transaction on the same cluster object.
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
