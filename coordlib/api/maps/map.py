"""
`Map`, the replicated dict that `Cluster.map` returns, and `PastMap`, a read-only view of its past.

These classes are for threads. Most methods only run an operation that `base` defines once for both threads and asyncio.
The two names that they pass to `run`, such as "maps.get" and the map's name, label the operation in metrics and traces.

Revisions order the changes of all maps on one shard.

The maps are linearizable. Each change is a single command, which is executed exactly once even if it is sent several
times. A read goes to the leader, which confirms that it is still the leader without writing a log entry.
"""

from __future__ import annotations

from collections.abc import Callable, ItemsView, Iterable, Iterator, KeysView, Mapping, MutableMapping, ValuesView
from typing import TYPE_CHECKING, Any, Unpack, overload

from coordlib.api.base import NOT_GIVEN, Absent, K, Revision, V
from coordlib.api.context.guards import Guard
from coordlib.api.maps.arguments import TYPED_NONE
from coordlib.api.maps.base import Version, VersionedValue, _MapBase, _PastBase
from coordlib.api.maps.expiry import Ttl
from coordlib.api.maps.ranges import KeyRange
from coordlib.api.maps.watches import Change, Watch

__all__ = ["Map", "PastMap"]

if TYPE_CHECKING:
    from _typeshed import SupportsKeysAndGetItem

    from coordlib.api.encoding.values import DefaultOrNone, DefaultOrNothing


class _MapReader(_MapBase[K, V], Mapping[K, V]):
    """The read-only mapping methods shared by `Map` and `PastMap`."""

    def __getitem__(self, key: K) -> V:
        return self._node.run(self._get_gen(key, NOT_GIVEN), "maps.get", self.name)

    def __contains__(self, key: object) -> bool:
        return self._node.run(self._contains_gen(key), "maps.contains", self.name)

    def __len__(self) -> int:
        return self._node.run(self._len_gen(), "maps.len", self.name)

    def __iter__(self) -> Iterator[K]:
        return iter(self._node.run(self._keys_gen(), "maps.keys", self.name))

    def snapshot(self, **wanted: Unpack[KeyRange[K]]) -> dict[K, V]:
        """
        Return the contents of the map at a single revision, as a dict in key order.

        Pass `prefix=`, `start=`, `stop=` or `limit=` to select a range of keys. See `coordlib.types.KeyRange`.
        """
        return dict(self._node.run(self._items_gen(**wanted), "maps.items", self.name))

    def items(self, **wanted: Unpack[KeyRange[K]]) -> ItemsView[K, V]:
        """Return the items of a `snapshot`. The view does not reflect later changes to the map."""
        return self.snapshot(**wanted).items()

    def values(self, **wanted: Unpack[KeyRange[K]]) -> ValuesView[V]:
        """Return the values of a `snapshot`. The view does not reflect later changes to the map."""
        return self.snapshot(**wanted).values()

    def keys(self, **wanted: Unpack[KeyRange[K]]) -> KeysView[K]:
        """Return the keys that a `snapshot` would contain, without fetching the values."""
        return dict.fromkeys(self._node.run(self._keys_gen(**wanted), "maps.keys", self.name)).keys()


class Map(_MapReader[K, V], MutableMapping[K, V]):
    """
    A dict that is shared by all processes in the cluster. A read reflects every write that has already returned.

    Create a map with `Cluster.map`::

        orders = cluster.map("orders")
        orders["o-1"] = {"state": "new"}
        print(orders["o-1"])

    Keys are str, bytes or int. Values can be None, bool, int, float, str, bytes, list, tuple, dict, datetime, date,
    Decimal or UUID, unless the map has a `value_type` or a codec. Reads return copies, so you must write a value back
    after modifying it. `UsageError` is raised if an encoded key exceeds 4 KiB, or if a value exceeds 1 MiB or
    is nested more than 12 levels deep. A dict comes back with its keys sorted by length.

    `m["hits"] += 1` is a read followed by a write, so an update can be lost if two processes run it concurrently. Use
    `m.add("hits")` to count, and `compare_and_set` or a transaction for other changes that depend on the old value.

    Any method may raise NoQuorum or Overloaded, in which case nothing happened. A write may also raise CommitTimeout or
    LeadershipLost, in which case it may have taken effect or may still do so. Iteration, `==`, `keys()`, `items()` and
    `values()` fetch the whole map at a single revision. To get a dict, use `snapshot()`, because `dict(m)` fetches each
    key separately.

    Inside a transaction on the same cluster object (see `Cluster.transaction`), all reads use one revision and writes
    are deferred until the commit. Methods that normally return the revision of their change return 0 instead.

    With a `value_type`, fields can also hold enums, sets, `timedelta`, `time`, and dicts with int, UUID or date keys.
    The same rules apply to events:

    * Every field is stored, including those with `init=False` and the unset fields of a pydantic model.
    * An `OrderedDict` keeps its order, but comes back as a dict unless a pydantic model declares it.
    * A constraint such as `PositiveInt` is checked only by a pydantic class or msgspec struct that declares it.
    * A datetime keeps its `ZoneInfo`. A named zone from dateutil or pendulum comes back as a `ZoneInfo`. For any other
      zone, only the UTC offset is kept, and a time in the hour in which the clocks change may be refused.
    * A `time` can have a fixed offset, but no `ZoneInfo`. Neither `time` nor `timedelta` can be in a union with `str`.
    * A field that is inherited from a generic base class also accepts scalars that do not match the type argument.
    * Type checkers need to support PEP 747 to infer a `value_type` that is not a class, such as `int | None`.

    If the `value_type` contains classes, each write first reads the stored value, in order to preserve its *unknown
    fields*: those that exist only in another version of the class. In a transaction, that read can cause a conflict.
    There are some limits:

    * Unknown fields are lost if you store the object under another key or in another field, or if a plain `put`
      overwrites a concurrent write. If an item of a list or a set has unknown fields, modifying that item raises
      `ValueUnreadable`.
    * A field that you remove from the class stays stored, until you rewrite the values without a `value_type`.
    * A pydantic field is stored under its name, and read from an alias only if that name is missing. An
      `alias_generator` is not applied to a TypedDict or an ordinary dataclass.
    * A pydantic model with `extra="allow"` has no unknown fields, so writing a new object erases the extra ones.
    * If you add a class to a union, the old version of your code may mistake it for another class in the union, unless
      each class has a `Literal` field.
    * Reading a value that does not fit the class raises `ValueUnreadable`, and a watch's callback skips it with a
      logged error. To overwrite such a value, either delete it first, or write a value that has all the fields and
      items of the stored one.
    """

    # -- reading

    def get(
        self,
        key: K,
        default: DefaultOrNone = None,  # type: ignore[assignment]
        *,
        revision: int | None = None,
    ) -> V | DefaultOrNone:
        """
        Return the value of `key`, or `default` if the key does not exist.

        Args:
            revision: Read the value that the key had at this revision, even inside a transaction. See `at` for possible
                errors.
        """
        return self._node.run(self._get_gen(key, default, revision), "maps.get", self.name)

    def get_many(self, keys: Iterable[K]) -> dict[K, V]:
        """
        Return a dict of those `keys` that exist and their values, in the order given.

        ::

            prices.get_many(["tea", "unknown"])  # {"tea": 250}

        All values come from one revision. Up to 4,096 keys whose values total at most 1 MB take one request. A
        transaction that writes can read at most 4,096 keys by name, including missing ones.

        Raises:
            UsageError: A key is invalid, or `keys` is a single key such as a str.
        """
        return self._node.run(self._get_many_gen(keys), "maps.get_many", self.name)

    def get_versioned(self, key: K) -> VersionedValue[V] | None:
        """Return the value of `key` together with its revisions, or None if the key does not exist."""
        return self._node.run(self._get_versioned_gen(key), "maps.get_versioned", self.name)

    def ttl(self, key: K) -> float | None:
        """
        Return the number of seconds until a key expires, or None if it was written without a `ttl`.

        The time is measured when the leader answers. It is 0 for a key that is overdue but has not been removed yet.

        Raises:
            KeyMissing: The key does not exist.
            UsageError: The method was called inside a transaction.
        """
        return self._node.run(self._ttl_gen(key), "maps.ttl", self.name)

    def __eq__(self, other: object) -> bool:
        """Return True if `other` is a mapping with the same items. Each map is read at a single revision."""
        if isinstance(other, Map) and (other._node, other.name) == (self._node, self.name):
            return True  # both objects are the same map, but two reads of it could differ if a write came in between
        return super().__eq__(other)

    __hash__ = None  # type: ignore[assignment]  # mutable mappings are not hashable

    # -- history

    def history(self, key: K, *, limit: int | None = None) -> list[Version[V]]:
        """
        Return the past and present values of `key`, newest first.

        The result goes back as far as the map's retained history (see `keep_history`).

        ::

            for version in rates.history("eur"):
                print(version.revision, version.time, version.value)

        A removal appears as a version whose value is `coordlib.ABSENT`. The oldest version may predate the retained
        history. Inside a transaction, the result does not include the transaction's own writes.

        Args:
            limit: The maximum number of versions to return.
        """
        return self._node.run(self._history_gen(key, limit), "maps.history", self.name)

    def at(self, revision: int) -> PastMap[K, V]:
        """
        Return a read-only view of the map as it was at `revision`.

        You can get a revision from `revision()` or from a write such as `put`. This call reads nothing. Instead, each
        method of the view queries the cluster, and may raise:

        * RevisionCompacted: The map's history starts later, at `error.oldest` (see `keep_history`), or the revision was
          lost in a restore.
        * UsageError: The revision is in the future.
        """
        return PastMap(self, revision)

    def keep_history(self, *, changes: int | None = None, seconds: float | None = None) -> None:
        """
        Set how many changes of this map are retained, and for how long. Pass no arguments to restore the defaults.

        The setting is stored in the cluster, so it applies to every process. It remains in effect when the map becomes
        empty.

        The defaults are 100,000 changes and one day. The histories of all maps share a limit of 16 MiB, which you can
        change with `Admin.limit_history`. Clearing a map that has more than 4,096 keys discards its history.

        Args:
            changes: The minimum number of changes to retain. 0 disables the history, so that old revisions cannot be
                read and watches of this map miss every change (see `Watch`).
            seconds: The maximum age of a change. Older changes are dropped even if fewer than `changes` remain.
        """
        self._node.run(self._keep_history_gen(changes, seconds), "maps.keep_history", self.name)

    # -- watching

    def watch(
        self,
        key: K = NOT_GIVEN,
        *,
        prefix: str | bytes | None = None,
        since: int | None = None,
        on_change: Callable[[Change[K, V]], object] | None = None,
        on_reload: Callable[[], object] | None = None,
    ) -> Watch[K, V]:
        """
        Watch `key`, or all keys if it is omitted. Each change from now on is delivered once and in order.

        ::

            for change in rates.watch("eur"):
                print(change.value, change.previous, change.time)

        To read the current state and then follow its changes without a gap::

            since = rates.revision()
            copy = rates.snapshot()  # may already include the first changes
            for change in rates.watch(since=since):
                ...

        With asyncio, entering the watch with `async with` waits for the cluster, as this method does, but just calling
        `watch()` does not. A watch that has not waited still sees every later write through the same cluster object. It
        sees other writes from the moment the cluster answers. If that answer takes more than a second, the `on_change`
        callback first receives every current key.

        Args:
            prefix: Watch only the keys that start with this prefix, such as "user/".
            since: Also deliver the past changes after this revision, provided that the map still retains them. A write
                that starts after this method has returned is always delivered.
            on_change: A function to call with each change, on a dedicated daemon thread. If it raises, the error is
                logged and the watch continues. While no member is reachable, the watch logs a warning and waits.
                If it cannot begin within `request_timeout` (at most 10 seconds), or an earlier watch is still waiting
                after that time, this method returns anyway. Unless `since` is given, the watch then begins with a
                reload when the cluster answers. See docs/guide/frameworks.md#starting. Each call of the callback has
                its own context variables.
            on_reload: A function to call if changes have been dropped from the history before `on_change` received
                them. The watch logs a warning, calls this function, and reloads the map. `on_change` then receives
                every current key, and a removal for each missing key that it has received or that existed when the
                watch began. These changes have no `previous`, and carry the time of the reload. If `since` is already
                beyond the history, the keys that existed then are unknown, so this function must discard them.

        Returns:
            The watch, which runs until you call its `close()` method or leave its `with` block.

        Raises:
            UsageError: `since` is in the future. A watch that had to wait for the cluster logs this, and stops.
            RevisionCompacted: `since` is beyond the history, and a watch of several keys has `on_change` but no
                `on_reload`. A watch that had to wait for the cluster logs this, and reloads.
            NoQuorum: The cluster did not answer. With `on_change`, this is only raised if a setting seems to be wrong.
        """
        return Watch(*self._watch_arguments(key, prefix, since))._set_up(on_change, on_reload)

    def wait_for(
        self, key: K, predicate: Callable[[V], object] | Absent | None = None, *, timeout: float | None = None
    ) -> V:
        """
        Wait until `key` exists and its value satisfies `predicate`, then return that value.

        The predicate is called with the current value and with every later value, so even a short-lived value is
        noticed as long as the history retains it. To wait until the key is removed, pass `coordlib.ABSENT` as the
        predicate.

        Raises:
            WaitTimeout: The condition was not met within `timeout` seconds. This is a subclass of TimeoutError.
            NoQuorum: The timeout expired and the key could not be read.
        """
        return self._node.run(self._wait_for_gen(key, predicate, timeout), self._wait_for_name, self.name)

    def revision(self) -> Revision:
        """Return the cluster's current revision, which is at least that of every write that has already returned."""
        return self._node.run(self._revision_gen(), self._revision_name, self.name)

    # -- writing

    def __setitem__(self, key: K, value: V) -> None:
        self._node.run(self._put_gen(key, value), "maps.put", self.name)

    def put(
        self, key: K, value: V, *, guard: Guard = NOT_GIVEN, ttl: Ttl = NOT_GIVEN, ephemeral: bool = False
    ) -> Revision:
        """
        Set `key` to `value` and return the revision of the change.

        The cluster automatically removes a key that was written with `ttl` or `ephemeral`, and the history and watches
        report this as an ordinary removal. Ephemeral keys cannot be set inside a transaction.

        Without these arguments, the key becomes permanent. But if a transaction has read the key, and the key has a ttl
        or is ephemeral, the write must pass `ttl`, as in `compare_and_set`. That also rules out `m[key] = value`.

        Args:
            guard: The grant of a lock. The write is refused unless this grant still holds the lock. The check and the
                write are atomic. None raises `UsageError`, because that is what a lost or missing grant looks like.
            ttl: The number of seconds after this write (or its transaction's commit) at which the key expires. The key
                never expires early, but may be late by `drift_bound`, plus up to two seconds, plus any time without a
                quorum. Wall clocks have no effect on expiry. None makes the key permanent. In a transaction, "keep"
                leaves its lifetime as it is, and makes a missing key permanent.
            ephemeral: If True, the key is removed as soon as this process closes the cluster, or after `session_ttl` if
                the process crashes. It is also removed if the process loses contact with the cluster for `session_ttl`,
                and must then be set again; `watch` the key to detect this. A process can have at most 4,096 ephemeral
                keys.

        Raises:
            StaleGrant: The guard no longer holds its lock. Nothing was written.
            UsageError: In a transaction, `ttl` is needed but was not given. Nothing was written.
        """
        return self._node.run(self._put_gen(key, value, guard, ttl, ephemeral), "maps.put", self.name)

    def insert(
        self, key: K, value: V, *, guard: Guard = NOT_GIVEN, ttl: float | None = None, ephemeral: bool = False
    ) -> Revision:
        """
        Create `key`, which must not exist yet, and return the revision of the change. See `put` for the arguments.

        Raises:
            KeyExists: The key already exists. Nothing was changed.
        """
        return self._node.run(self._insert_gen(key, value, guard, ttl, ephemeral), "maps.put", self.name)

    def add(self, key: K, amount: int = 1, *, guard: Guard = NOT_GIVEN, ttl: float | None = None) -> int:
        """
        Atomically add `amount` to an integer value and return the new value. A missing key is treated as 0.

        Inside a transaction, this is a read followed by a write. Use `cluster.counter()` if concurrent transactions
        need to add to a number without conflicting.

        Args:
            ttl: As for `put`, except that an existing ttl is kept. For example, `m.add(user, ttl=60)` counts in
                one-minute windows.

        Raises:
            UsageError: The value is not an int, or the map's codec does not store plain integers. Nothing was changed.
        """
        return self._node.run(self._add_gen(key, amount, guard, ttl), "maps.add", self.name)

    def __delitem__(self, key: K) -> None:
        if not self._node.run(self._delete_gen(key), "maps.delete", self.name):
            raise self._missing(key)

    def delete(self, key: K, *, guard: Guard = NOT_GIVEN) -> bool:
        """Remove `key` and return True if it existed."""
        return self._node.run(self._delete_gen(key, guard), "maps.delete", self.name)

    def pop(self, key: K, default: DefaultOrNothing = NOT_GIVEN, *, guard: Guard = NOT_GIVEN) -> V | DefaultOrNothing:
        """
        Atomically remove `key` and return its value. If the key is missing, return `default` or raise KeyMissing.

        Raises:
            ValueUnreadable: The value does not fit the map's `value_type` or codec. It stays in the map. If this map
                object has neither, and so another codec wrote the value, it is removed and put back without its ttl.
        """
        return self._node.run(self._pop_gen(key, default, guard), "maps.pop", self.name)

    def popitem(self) -> tuple[K, V]:
        """
        Atomically remove an arbitrary item and return it as a (key, value) pair.

        Raises:
            KeyMissing: The map is empty.
            ValueUnreadable: The value does not fit the map's `value_type` or codec. It stays in the map, so later calls
                fail too until another process takes it, or you delete the error's `key`.
        """
        return self._node.run(self._popitem_gen(), "maps.popitem", self.name)

    def setdefault(self, key: K, default: V = TYPED_NONE, *, ttl: float | None = None) -> V:
        """Return the value of `key`, atomically setting it to `default` first if it is missing. See `put` for `ttl`."""
        return self._node.run(self._setdefault_gen(key, default, ttl), "maps.setdefault", self.name)

    @overload
    def update(
        self, other: SupportsKeysAndGetItem[K, V], /, *, guard: Guard = ..., ttl: Ttl = ..., **pairs: V
    ) -> None: ...

    @overload
    def update(
        self, other: Iterable[tuple[K, V]] = ..., /, *, guard: Guard = ..., ttl: Ttl = ..., **pairs: V
    ) -> None: ...

    def update(
        self, other: Any = NOT_GIVEN, /, *, guard: Guard = NOT_GIVEN, ttl: Ttl = NOT_GIVEN, **pairs: Any
    ) -> None:
        """
        Set several keys atomically. This accepts the same arguments as `dict.update`, up to 4,096 keys and 4 MiB.

        Args:
            guard: A grant, as for `put`. This keyword is never treated as a key, and any other value (including None)
                is an error. To set a key named "guard", use `update({"guard": ...})`.
            ttl: The ttl of all the keys, as for `put`. It is never treated as a key, and cannot be combined with
                keyword keys.
        """
        self._node.run(self._update_gen(other, pairs, guard, ttl), "maps.update", self.name)

    def clear(self) -> None:
        """
        Atomically remove all keys.

        If the map has more than 4,096 keys, its history is discarded too, so its watches either raise RevisionCompacted
        or reload.
        """
        self._node.run(self._clear_gen(), "maps.clear", self.name)

    def compare_and_set(
        self, key: K, expected: V | Absent, new: V | Absent, *, guard: Guard = NOT_GIVEN, ttl: Ttl = NOT_GIVEN
    ) -> bool:
        """
        Set `key` to `new` if its current value is `expected`, and return True if the comparison succeeded.

        Values are compared with `==`, as this process decodes them. The result is also False if another write changes
        the value during the call. Pass `coordlib.ABSENT` as `expected` or `new` to mean that the key does not exist.

        Args:
            ttl: What happens to the key's lifetime: "keep" leaves its ttl and its session as they are, a number of
                seconds replaces them (see `put`), and None makes the key permanent.

        Raises:
            UsageError: The key has the expected value and a ttl or a session, but `ttl` was not given. Nothing was
                written.
        """
        return self._node.run(
            self._compare_and_set_gen(key, expected, new, guard, ttl), "maps.compare_and_set", self.name
        )


class PastMap(_PastBase[K, V], _MapReader[K, V]):
    """
    A read-only view of a map as it was at a given revision, returned by `Map.at`.

    `keys()`, `items()`, `values()` and iteration fetch the whole map first. Use `snapshot()` to get a dict.
    """
