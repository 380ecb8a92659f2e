"""The asyncio version of `coordlib.api.maps.map.Map`, which runs the same operations in a task."""

from __future__ import annotations

from collections.abc import AsyncIterator, Callable, Iterable, Mapping
from typing import TYPE_CHECKING, Any, Unpack, overload

from coordlib.api.base import NOT_GIVEN, Absent, K, Revision, V
from coordlib.api.context.guards import Guard
from coordlib.api.maps.arguments import TYPED_NONE
from coordlib.api.maps.base import Version, VersionedValue, _MapBase, _PastBase
from coordlib.api.maps.expiry import Ttl
from coordlib.api.maps.ranges import KeyRange
from coordlib.api.maps.watches import AsyncWatch, Change
from coordlib.errors import FlavourError

__all__ = ["AsyncMap", "AsyncPastMap"]

if TYPE_CHECKING:
    from _typeshed import SupportsKeysAndGetItem

    from coordlib.api.encoding.values import DefaultOrNone, DefaultOrNothing


class _AsyncMapReader(_MapBase[K, V]):
    """The read-only methods shared by `AsyncMap` and `AsyncPastMap`."""

    async def contains(self, key: K) -> bool:
        """Return True if `key` exists."""
        return await self._node.arun(self._contains_gen(key), "maps.contains", self.name)

    async def size(self) -> int:
        """Return the number of keys in the map."""
        return await self._node.arun(self._len_gen(), "maps.len", self.name)

    async def snapshot(self, **wanted: Unpack[KeyRange[K]]) -> dict[K, V]:
        """Return the contents of the map, or a range of its keys, at a single revision. See `Map.snapshot`."""
        return dict(await self._node.arun(self._items_gen(**wanted), "maps.items", self.name))

    async def keys(self, **wanted: Unpack[KeyRange[K]]) -> list[K]:
        """Return the keys that a `snapshot` would contain, without fetching the values."""
        return await self._node.arun(self._keys_gen(**wanted), "maps.keys", self.name)

    async def items(self, **wanted: Unpack[KeyRange[K]]) -> list[tuple[K, V]]:
        """Return the (key, value) pairs of a `snapshot` as a list."""
        return await self._node.arun(self._items_gen(**wanted), "maps.items", self.name)

    async def values(self, **wanted: Unpack[KeyRange[K]]) -> list[V]:
        """Return the values of a `snapshot` as a list."""
        return [value for _, value in await self.items(**wanted)]

    async def __aiter__(self) -> AsyncIterator[K]:
        for key in await self.keys():
            yield key


class AsyncMap(_AsyncMapReader[K, V]):
    """
    The asyncio version of `Map`, with coroutine methods in place of the dict operators::

        orders = cluster.map("orders")
        await orders.put("o-1", "new")        # orders["o-1"] = "new"
        await orders.get("o-1")               # orders.get("o-1")
        await orders.contains("o-1")          # "o-1" in orders
        await orders.size()                   # len(orders)
        async for key in orders: ...
        async for change in orders.watch(): ...

    A cancelled call may still take effect, just like a call that raised CommitTimeout.
    """

    def __eq__(self, other: object) -> bool:
        if isinstance(other, Mapping):
            raise FlavourError("an AsyncMap cannot be compared without waiting: compare `await m.snapshot()`")
        return self is other

    __hash__ = object.__hash__

    def __bool__(self) -> bool:
        raise FlavourError(
            "an AsyncMap cannot be tested for emptiness without waiting: use `await m.size()`, or `m is not None`"
        )

    async def get(
        self,
        key: K,
        default: DefaultOrNone = None,  # type: ignore[assignment]
        *,
        revision: int | None = None,
    ) -> V | DefaultOrNone:
        """Return the value of `key`, or `default` if the key does not exist. See `Map.get`."""
        return await self._node.arun(self._get_gen(key, default, revision), "maps.get", self.name)

    async def get_many(self, keys: Iterable[K]) -> dict[K, V]:
        """Return a dict of those `keys` that exist and their values. See `Map.get_many`."""
        return await self._node.arun(self._get_many_gen(keys), "maps.get_many", self.name)

    async def history(self, key: K, *, limit: int | None = None) -> list[Version[V]]:
        """Return the past and present values of `key`, newest first. See `Map.history`."""
        return await self._node.arun(self._history_gen(key, limit), "maps.history", self.name)

    def at(self, revision: int) -> AsyncPastMap[K, V]:
        """Return a read-only view of the map as it was at `revision`. See `Map.at`."""
        return AsyncPastMap(self, revision)

    async def keep_history(self, *, changes: int | None = None, seconds: float | None = None) -> None:
        """Set how many changes of this map are retained, and for how long. See `Map.keep_history`."""
        await self._node.arun(self._keep_history_gen(changes, seconds), "maps.keep_history", self.name)

    async def get_versioned(self, key: K) -> VersionedValue[V] | None:
        """Return the value of `key` together with its revisions, or None if the key does not exist."""
        return await self._node.arun(self._get_versioned_gen(key), "maps.get_versioned", self.name)

    async def ttl(self, key: K) -> float | None:
        """Return the number of seconds until a key expires, or None if it has no ttl. See `Map.ttl`."""
        return await self._node.arun(self._ttl_gen(key), "maps.ttl", self.name)

    def watch(
        self,
        key: K = NOT_GIVEN,
        *,
        prefix: str | bytes | None = None,
        since: int | None = None,
        on_change: Callable[[Change[K, V]], object] | None = None,
        on_reload: Callable[[], object] | None = None,
    ) -> AsyncWatch[K, V]:
        """
        Watch `key` for changes, which you can iterate over with `async for`. See `Map.watch`.

        `AsyncWatch` explains when the watch starts. `on_change` and `on_reload` run in a task, and may be coroutine
        functions.
        """
        return AsyncWatch(*self._watch_arguments(key, prefix, since))._set_up(on_change, on_reload)

    async def wait_for(
        self, key: K, predicate: Callable[[V], object] | Absent | None = None, *, timeout: float | None = None
    ) -> V:
        """Wait until `key` exists and its value satisfies `predicate`, then return that value. See `Map.wait_for`."""
        return await self._node.arun(self._wait_for_gen(key, predicate, timeout), self._wait_for_name, self.name)

    async def revision(self) -> Revision:
        """Return the cluster's current revision. See `Map.revision`."""
        return await self._node.arun(self._revision_gen(), self._revision_name, self.name)

    async def put(
        self, key: K, value: V, *, guard: Guard = NOT_GIVEN, ttl: Ttl = NOT_GIVEN, ephemeral: bool = False
    ) -> Revision:
        """Set `key` to `value` and return the revision of the change. See `Map.put`."""
        return await self._node.arun(self._put_gen(key, value, guard, ttl, ephemeral), "maps.put", self.name)

    async def insert(
        self, key: K, value: V, *, guard: Guard = NOT_GIVEN, ttl: float | None = None, ephemeral: bool = False
    ) -> Revision:
        """Create `key`, or raise KeyExists if it already exists. See `Map.insert`."""
        return await self._node.arun(self._insert_gen(key, value, guard, ttl, ephemeral), "maps.put", self.name)

    async def add(self, key: K, amount: int = 1, *, guard: Guard = NOT_GIVEN, ttl: float | None = None) -> int:
        """Atomically add `amount` to an integer value and return the new value. See `Map.add`."""
        return await self._node.arun(self._add_gen(key, amount, guard, ttl), "maps.add", self.name)

    async def delete(self, key: K, *, guard: Guard = NOT_GIVEN) -> bool:
        """Remove `key` and return True if it existed."""
        return await self._node.arun(self._delete_gen(key, guard), "maps.delete", self.name)

    async def pop(
        self, key: K, default: DefaultOrNothing = NOT_GIVEN, *, guard: Guard = NOT_GIVEN
    ) -> V | DefaultOrNothing:
        """Atomically remove `key` and return its value. If the key is missing, return `default` or raise KeyMissing."""
        return await self._node.arun(self._pop_gen(key, default, guard), "maps.pop", self.name)

    async def popitem(self) -> tuple[K, V]:
        """
        Atomically remove an arbitrary item and return it as a (key, value) pair.

        Raise KeyMissing if the map is empty.
        """
        return await self._node.arun(self._popitem_gen(), "maps.popitem", self.name)

    async def setdefault(self, key: K, default: V = TYPED_NONE, *, ttl: float | None = None) -> V:
        """Return the value of `key`, atomically setting it to `default` first if it is missing."""
        return await self._node.arun(self._setdefault_gen(key, default, ttl), "maps.setdefault", self.name)

    @overload
    async def update(
        self, other: SupportsKeysAndGetItem[K, V], /, *, guard: Guard = ..., ttl: Ttl = ..., **pairs: V
    ) -> None: ...

    @overload
    async def update(
        self, other: Iterable[tuple[K, V]] = ..., /, *, guard: Guard = ..., ttl: Ttl = ..., **pairs: V
    ) -> None: ...

    async def update(
        self, other: Any = NOT_GIVEN, /, *, guard: Guard = NOT_GIVEN, ttl: Ttl = NOT_GIVEN, **pairs: Any
    ) -> None:
        """Set several keys atomically. See `Map.update`."""
        await self._node.arun(self._update_gen(other, pairs, guard, ttl), "maps.update", self.name)

    async def clear(self) -> None:
        """Atomically remove all keys. See `Map.clear`."""
        await self._node.arun(self._clear_gen(), "maps.clear", self.name)

    async def compare_and_set(
        self, key: K, expected: V | Absent, new: V | Absent, *, guard: Guard = NOT_GIVEN, ttl: Ttl = NOT_GIVEN
    ) -> bool:
        """Set `key` to `new` if its current value is `expected`. See `Map.compare_and_set`."""
        return await self._node.arun(
            self._compare_and_set_gen(key, expected, new, guard, ttl), "maps.compare_and_set", self.name
        )


class AsyncPastMap(_PastBase[K, V], _AsyncMapReader[K, V]):
    """
    The asyncio version of `PastMap`, returned by `AsyncMap.at`. For example: `await m.at(812).get("eur")`.
    """

    async def get(self, key: K, default: DefaultOrNone = None) -> V | DefaultOrNone:  # type: ignore[assignment]
        """Return the value that `key` had at this view's revision, or `default` if the key did not exist."""
        return await self._node.arun(self._get_gen(key, default), "maps.get", self.name)
