"""
Linearizable replicated maps. `Map` is a MutableMapping for threads, and `AsyncMap` offers the same methods for asyncio.

Each change is a single command, which is executed exactly once even if it is sent several times. A read goes to the
leader, which confirms that it is still the leader without writing a log entry.

The classes in this module encode keys and values, pass them to a backend (see `backends`), and decode the results.
"""

from __future__ import annotations

from collections.abc import AsyncIterator, Callable, ItemsView, Iterator, KeysView, Mapping, MutableMapping, ValuesView
from datetime import UTC, datetime
from functools import partial
from itertools import starmap
from typing import TYPE_CHECKING, Any, Generic, NamedTuple, Unpack, cast

from coordlib.api.base import ABSENT, NOT_GIVEN, Absent, Node, Revision, ask_gen
from coordlib.api.context.guards import Guard, guard_of
from coordlib.api.context.scope import current_buffer
from coordlib.api.context.write_buffer import WriteBuffer
from coordlib.api.encoding.codec import CANONICAL, Codec, Span, decode_key, encode_key, encode_name, key_range
from coordlib.api.encoding.values import HasValues, K, V
from coordlib.api.maps.backends import (
    KeyExpiry,
    MapBackend,
    MapReads,
    PastMapReads,
    ReplicatedMap,
    TransactionMap,
    encode_ttl,
)
from coordlib.api.maps.ranges import KeyRange, encode_range
from coordlib.api.maps.watches import AsyncWatch, Change, Watch, only, revision_gen, wait_for_gen
from coordlib.api.routing import shard_for
from coordlib.config.model import milliseconds
from coordlib.errors import FlavourError, KeyMissing, RevisionCompacted, UsageError
from coordlib.machine.commands import INT_RANGE, UINT_MAX
from coordlib.machine.maps import Maps
from coordlib.operations.request import OpGen
from coordlib.wire.messages import RequestKind

__all__ = [
    "ABSENT",
    "AsyncMap",
    "AsyncPastMap",
    "Map",
    "PastMap",
    "Version",
    "VersionedValue",
    "is_sequential",
    "updated_items",
]

if TYPE_CHECKING:
    from typing import Never

    from coordlib.api.encoding.values import DefaultOrNone, DefaultOrNothing

_NONE: Never = cast("Never", None)


class VersionedValue(NamedTuple, Generic[V]):
    """
    A value together with the revisions at which its key was created and last modified, and the key's version number.
    """

    value: V
    create_revision: Revision
    mod_revision: Revision
    version: int


def is_sequential(consistency: str, resolve: str | None = None) -> bool:
    """
    Validate `consistency` and return True if it is "sequential".

    Raises:
        UsageError: The consistency level is unknown, or `resolve` was given although only eventual maps accept it.
    """
    if consistency not in ("linearizable", "sequential"):
        raise UsageError(f"consistency must be 'linearizable', 'sequential' or 'eventual'; got {consistency!r}")
    if resolve is not None:
        raise UsageError(f"resolve= needs consistency='eventual': a {consistency} map has no conflicts")
    return consistency == "sequential"


def updated_items(other: Any, pairs: dict[str, Any], ttl: object) -> list[tuple[Any, Any]]:
    """
    Convert the arguments of `update` to a list of (key, value) pairs.

    Raises:
        UsageError: `ttl` is ambiguous, because `dict.update` would treat it as a key and the caller may have intended
            that.
    """
    if ttl is not NOT_GIVEN and (pairs or other is NOT_GIVEN):
        raise UsageError(
            "ttl= of update() could be meant as a key here; nothing was written. Give all keys in a mapping: "
            "update({'a': 1}, ttl=60), or update({'ttl': 60})"
        )
    if other is NOT_GIVEN:
        other = ()
    elif isinstance(other, Mapping):
        other = other.items()
    elif hasattr(other, "keys"):
        other = [(key, other[key]) for key in other.keys()]  # noqa: SIM118  # the protocol of dict.update
    return [*other, *pairs.items()]


class Version(NamedTuple, Generic[V]):
    """
    One entry in the history of a key.

    `value` is the value that was set at `revision`, or `coordlib.ABSENT` if the key was removed.

    `time` comes from the cluster's clock (see `Change`). It is None if the value predates the map's retained history.
    """

    revision: Revision
    time: datetime | None
    value: V | Absent


class _MapBase(HasValues[K, V]):
    """The base class of `Map` and `AsyncMap`, which encodes arguments, calls the backend and decodes the results."""

    def __init__(
        self,
        node: Node,
        name: str,
        codec: Codec | None = None,
        value_type: type[V] | None = None,
        *,
        within: WriteBuffer | None = None,
    ) -> None:
        super().__init__(name, codec, value_type)
        self._node = node = shard_for(node, name)
        self._replicated = ReplicatedMap(node, encode_name(name, "map"))
        self._within = within  # set by `Transaction.map`
        if within is not None:
            within.use(self._node)

    def __repr__(self) -> str:
        return f"<coordlib.{type(self).__name__} {self.name!r}>"

    @property
    def _backend(self) -> MapBackend:
        buffer = self._within or current_buffer(self._node)
        return self._replicated if buffer is None else TransactionMap(buffer, self._replicated.name)

    def _decode_item(self, key_data: bytes, data: bytes) -> tuple[K, V]:
        key: K = decode_key(key_data)
        return key, self._decode(key, data)

    def _found(self, data: bytes | None, key: K, default: DefaultOrNone) -> V | DefaultOrNone:
        if data is not None:
            return self._decode(key, data)
        if default is NOT_GIVEN:
            raise self._missing(key)
        return default

    @property
    def _reads(self) -> MapReads:
        return self._backend

    def _get_gen(self, key: K, default: DefaultOrNone, revision: int | None = None) -> OpGen[V | DefaultOrNone]:
        reads = self._reads if revision is None else self._reads_at(revision)
        return self._found((yield from reads.get_gen(encode_key(key))), key, default)

    def _reads_at(self, revision: int) -> MapReads:
        if type(revision) is not int or revision < 0:
            raise UsageError(f"a revision must be a non-negative integer; got {revision!r}")
        return PastMapReads(self._node, self._replicated.name, revision)

    def _history_gen(self, key: K, limit: int | None) -> OpGen[list[Version[V]]]:
        found: list[Version[V]] = []
        data, at = encode_key(key), None
        try:
            while limit is None or len(found) < limit:
                body = Maps.versions.encode(
                    self._replicated.name, data, at, UINT_MAX if limit is None else limit - len(found)
                )
                rows, is_more = yield from ask_gen(self._node, RequestKind.QUERY, body)
                for revision, time_ms, value in rows:
                    time = None if time_ms is None else datetime.fromtimestamp(time_ms / 1000, UTC)
                    found.append(Version(revision, time, ABSENT if value is None else self._decode(key, value)))
                if not is_more:
                    break
                at = rows[-1][0] - 1
        except RevisionCompacted:
            pass  # the remaining versions have just been dropped from the history
        return found

    def _keep_history_gen(self, changes: int | None, seconds: float | None) -> OpGen[None]:
        if changes is not None and (type(changes) is not int or changes < 0):
            raise UsageError(f"changes= must be a non-negative integer, or None for the default; got {changes!r}")
        age_ms = None if seconds is None else milliseconds(seconds, "seconds", high=10**12)
        yield from ask_gen(
            self._node, RequestKind.COMMAND, Maps.keep_history.encode(self._replicated.name, changes, age_ms)
        )

    def _get_versioned_gen(self, key: K) -> OpGen[VersionedValue[V] | None]:
        if self._backend is not self._replicated:
            raise UsageError(
                "get_versioned() does not work in a transaction: use get(), or read the version before it begins"
            )
        found, create, mod, version, _ = yield from self._replicated.get_versioned_gen(encode_key(key))
        if found is None:
            return None
        return VersionedValue(self._decode(key, found), Revision(create), Revision(mod), version)

    def _ttl_gen(self, key: K) -> OpGen[float | None]:
        self._check_outside("ttl()")
        exists, seconds = yield from self._replicated.ttl_gen(encode_key(key))
        if not exists:
            raise self._missing(key)
        return seconds

    def _check_outside(self, method: str) -> None:
        if self._backend is not self._replicated:
            raise UsageError(f"{method} does not work in a transaction: call it before the transaction begins")

    def _watch_arguments(
        self, key: K, prefix: str | bytes | None, since: int | None
    ) -> tuple[Any, str, Span, int | None, Callable[[K, bytes], V]]:
        self._check_outside("watch()")
        if key is not NOT_GIVEN and prefix is not None:
            raise UsageError("watch() accepts a key or a prefix, not both")
        span = key_range(prefix) if key is NOT_GIVEN else only(encode_key(key))
        return self._node, self.name, span, since, self._decode

    def _revision_gen(self) -> OpGen[Revision]:
        self._check_outside("revision()")
        return revision_gen(self._node)

    def _wait_for_gen(
        self, key: K, predicate: Callable[[V], object] | Absent | None, timeout: float | None
    ) -> OpGen[V]:
        self._check_outside("wait_for()")
        decode = partial(self._decode, key)
        return wait_for_gen(self._node, self._replicated.name, encode_key(key), decode, predicate, timeout)

    def _contains_gen(self, key: Any) -> OpGen[bool]:
        return self._reads.contains_gen(encode_key(key))

    def _len_gen(self) -> OpGen[int]:
        return self._reads.len_gen()

    def _keys_gen(self, **wanted: Unpack[KeyRange[K]]) -> OpGen[list[K]]:
        return list(map(decode_key, (yield from self._reads.keys_gen(*encode_range(**wanted)))))

    def _items_gen(self, **wanted: Unpack[KeyRange[K]]) -> OpGen[list[tuple[K, V]]]:
        found = yield from self._reads.items_gen(*encode_range(**wanted))
        return list(starmap(self._decode_item, found))

    def _merge_gen(self, items: dict[bytes, bytes]) -> OpGen[None]:
        """Update `items` in place to preserve fields that exist only in the stored values. See `HasValues._merge`."""
        if self._has_classes:
            stored = yield from self._backend.stored_gen(list(items))
            for (key, data), old in zip(items.items(), stored, strict=True):
                items[key] = self._merge(decode_key(key), old, data)

    def _put_gen(
        self,
        key: K,
        value: V,
        guard: Guard | None,
        ttl: float | None = None,
        ephemeral: bool = False,
        *,
        is_new: bool = False,
    ) -> OpGen[Revision]:
        items = {encode_key(key): self._encode(value)}
        if not is_new:
            yield from self._merge_gen(items)
        item = items.popitem()
        encoded_guard, ttl_ms = guard_of(guard, self._node), encode_ttl(self._node, ttl)
        if ephemeral:
            self._check_outside("ephemeral=True")
            put = self._replicated.put_expiring_gen(*item, KeyExpiry(ttl_ms, True), encoded_guard, is_new=is_new)
        elif is_new:
            put = self._backend.insert_gen(*item, encoded_guard, ttl_ms)
        else:
            put = self._backend.put_gen(*item, encoded_guard, ttl_ms)
        return Revision((yield from put))

    def _insert_gen(
        self, key: K, value: V, guard: Guard | None, ttl: float | None = None, ephemeral: bool = False
    ) -> OpGen[Revision]:
        return self._put_gen(key, value, guard, ttl, ephemeral, is_new=True)

    def _add_gen(self, key: K, amount: int, guard: Guard | None, ttl: float | None = None) -> OpGen[int]:
        if type(amount) is not int or amount not in INT_RANGE:
            raise UsageError(f"the amount must be an int that fits in 64 bits; got {amount!r:.50}")
        if self._codec is not CANONICAL and self._codec.encode(amount) != CANONICAL.encode(amount):
            raise UsageError(
                "add() cannot be used because the map's codec does not store plain integers: use "
                "compare_and_set() or a transaction"
            )
        return self._backend.add_gen(encode_key(key), amount, guard_of(guard, self._node), encode_ttl(self._node, ttl))

    def _delete_gen(self, key: K, guard: Guard | None) -> OpGen[bool]:
        return self._backend.delete_gen(encode_key(key), guard_of(guard, self._node))

    def _pop_gen(self, key: K, default: DefaultOrNone, guard: Guard | None) -> OpGen[V | DefaultOrNone]:
        found = yield from self._backend.pop_gen(encode_key(key), guard_of(guard, self._node))
        return self._found(found, key, default)

    def _popitem_gen(self) -> OpGen[tuple[K, V]]:
        found = yield from self._backend.popitem_gen()
        if found is None:
            raise KeyMissing(f"map {self.name!r} is empty")
        return self._decode_item(*found)

    def _setdefault_gen(self, key: K, default: V, ttl: float | None = None) -> OpGen[V]:
        found = yield from self._backend.setdefault_gen(
            encode_key(key), self._encode(default), encode_ttl(self._node, ttl)
        )
        return self._decode(key, found)

    def _update_gen(
        self, other: Any, pairs: dict[str, Any], guard: Guard = NOT_GIVEN, ttl: float | None = NOT_GIVEN
    ) -> OpGen[None]:
        ttl_ms = None if ttl is NOT_GIVEN else encode_ttl(self._node, ttl)
        if guard is not NOT_GIVEN and not hasattr(guard, "token"):
            raise UsageError(
                "guard= of update() must be the grant of a lock; to set the key 'guard', use "
                f"update({{'guard': ...}}). Got {guard!r:.50}; nothing was written"
            )
        items = {}
        for key, value in updated_items(other, pairs, ttl):
            try:
                items[encode_key(key)] = self._encode(value)
            except UsageError as error:
                raise UsageError(f"key {key!r:.50}: {error}") from None
        if items:
            yield from self._merge_gen(items)
            yield from self._backend.update_gen(
                items, None if guard is NOT_GIVEN else guard_of(guard, self._node), ttl_ms
            )

    def _clear_gen(self) -> OpGen[int]:
        return self._backend.clear_gen()

    def _compare_and_set_gen(
        self, key: K, expected: V | Absent, new: V | Absent, guard: Guard | None, ttl: float | None = None
    ) -> OpGen[bool]:
        old, data = (None if isinstance(value, Absent) else self._encode(value) for value in (expected, new))
        key_data, ttl_ms = encode_key(key), encode_ttl(self._node, ttl)
        if self._is_typed and old is not None:
            (stored,) = yield from self._backend.stored_gen([key_data])
            if self._is_equal(stored, old):
                old, data = stored, data and self._merge(key, stored, data)
        return (yield from self._backend.compare_and_set_gen(key_data, old, data, guard_of(guard, self._node), ttl_ms))


class _PastBase(_MapBase[K, V]):
    """The base class of `PastMap` and `AsyncPastMap`, which directs all reads to a fixed revision."""

    def __init__(self, present: _MapBase[K, V], revision: int) -> None:
        super().__init__(present._node, present.name, present._codec)
        self.revision = revision
        self._past = self._reads_at(revision)

    def __repr__(self) -> str:
        return f"<coordlib.{type(self).__name__} {self.name!r} at {self.revision}>"

    @property
    def _reads(self) -> MapReads:
        return self._past


class _MapReader(_MapBase[K, V], Mapping[K, V]):
    """The read-only mapping methods shared by `Map` and `PastMap`."""

    def __getitem__(self, key: K) -> V:
        return self._node.run(self._get_gen(key, NOT_GIVEN))

    def __contains__(self, key: object) -> bool:
        return self._node.run(self._contains_gen(key))

    def __len__(self) -> int:
        return self._node.run(self._len_gen())

    def __iter__(self) -> Iterator[K]:
        return iter(self._node.run(self._keys_gen()))

    def snapshot(self, **wanted: Unpack[KeyRange[K]]) -> dict[K, V]:
        """
        Return the contents of the map at a single revision, as a dict in key order.

        Pass `prefix=`, `start=`, `stop=` or `limit=` to select a range of keys. See `coordlib.types.KeyRange`.
        """
        return dict(self._node.run(self._items_gen(**wanted)))

    def items(self, **wanted: Unpack[KeyRange[K]]) -> ItemsView[K, V]:
        """Return the items of a `snapshot`. The view does not reflect later changes to the map."""
        return self.snapshot(**wanted).items()

    def values(self, **wanted: Unpack[KeyRange[K]]) -> ValuesView[V]:
        """Return the values of a `snapshot`. The view does not reflect later changes to the map."""
        return self.snapshot(**wanted).values()

    def keys(self, **wanted: Unpack[KeyRange[K]]) -> KeysView[K]:
        """Return the keys that a `snapshot` would contain, without fetching the values."""
        return dict.fromkeys(self._node.run(self._keys_gen(**wanted))).keys()


class Map(_MapReader[K, V], MutableMapping[K, V]):
    """
    A dict that is shared by all processes in the cluster. A read reflects every write that has already returned.

    Create a map with `Cluster.map`::

        orders = cluster.map("orders")
        orders["o-1"] = {"state": "new"}
        print(orders["o-1"])

    Keys are str, bytes or int. Values can be None, bool, int, float, str, bytes, list, tuple, dict, datetime, date,
    Decimal or UUID, unless the map has a `value_type` or a codec. Reads return copies, so you must write a value back
    after modifying it. `UsageError` is raised if an encoded key exceeds 4 KiB or an encoded value exceeds 1 MiB.

    If the `value_type` contains classes, each write first reads the stored value. The write preserves fields that exist
    only in another version of the class, or raises ValueUnreadable. See docs/guide/maps.md.

    `m["hits"] += 1` is a read followed by a write, so an update can be lost if two processes run it concurrently. Use
    `m.add("hits")` to count, and `compare_and_set` or a transaction for other changes that depend on the old value.

    Any method may raise NoQuorum or Overloaded, in which case nothing happened. A write may also raise CommitTimeout or
    LeadershipLost, in which case it may have taken effect or may still do so. Iteration, `==`, `keys()`, `items()` and
    `values()` fetch the whole map at a single revision. To get a dict, use `snapshot()`, because `dict(m)` fetches each
    key separately.

    Inside a transaction on the same cluster object (see `Cluster.transaction`), all reads use one revision and writes
    are deferred until the commit. Methods that normally return the revision of their change return 0 instead.

    .. versionadded:: 0.1
    """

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
        return self._node.run(self._get_gen(key, default, revision))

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
        return self._node.run(self._history_gen(key, limit))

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
        change with `Cluster.limit_history`. Clearing a map that has more than 4,096 keys discards its history.

        Args:
            changes: The minimum number of changes to retain. 0 disables the history, so that old revisions cannot be
                read and watches of this map miss every change (see `Watch`).
            seconds: The maximum age of a change. Older changes are dropped even if fewer than `changes` remain.
        """
        self._node.run(self._keep_history_gen(changes, seconds))

    def get_versioned(self, key: K) -> VersionedValue[V] | None:
        """Return the value of `key` together with its revisions, or None if the key does not exist."""
        return self._node.run(self._get_versioned_gen(key))

    def ttl(self, key: K) -> float | None:
        """
        Return the number of seconds until a key expires, or None if it was written without a `ttl`.

        The time is measured when the leader answers. It is 0 for a key that is overdue but has not been removed yet.

        Raises:
            KeyMissing: The key does not exist.
            UsageError: The method was called inside a transaction.
        """
        return self._node.run(self._ttl_gen(key))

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

        Args:
            prefix: Watch only the keys that start with this prefix, such as "user/".
            since: Also deliver the past changes after this revision, provided that the map still retains them. A write
                that starts after this method has returned is always delivered.
            on_change: A function to call with each change, on a dedicated daemon thread. If it raises, the error is
                logged and the watch continues. While no member is reachable, the watch logs a warning and waits.
            on_reload: A function to call if changes have been dropped from the history before `on_change` received
                them. The watch logs a warning, calls this function, and reloads the map. `on_change` then receives
                every current key, and a removal for each previously reported key that no longer exists. These changes
                have no `previous`, and carry the time of the reload. Use this callback to discard keys that you
                obtained from another source.

        Returns:
            The watch, which runs until you call its `close()` method or leave its `with` block.

        Raises:
            UsageError: `since` is in the future.
        """
        return Watch(*self._watch_arguments(key, prefix, since))._begin(on_change, on_reload)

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
        return self._node.run(self._wait_for_gen(key, predicate, timeout))

    def revision(self) -> Revision:
        """Return the cluster's current revision, which is at least that of every write that has already returned."""
        return self._node.run(self._revision_gen())

    def __eq__(self, other: object) -> bool:
        """Return True if `other` is a mapping with the same items. Each map is read at a single revision."""
        if isinstance(other, Map) and (other._node, other.name) == (self._node, self.name):
            return True
        return super().__eq__(other)

    __hash__ = None  # type: ignore[assignment]  # mutable mappings are not hashable

    def __setitem__(self, key: K, value: V) -> None:
        self._node.run(self._put_gen(key, value, None))

    def put(
        self, key: K, value: V, *, guard: Guard | None = None, ttl: float | None = None, ephemeral: bool = False
    ) -> Revision:
        """
        Set `key` to `value` and return the revision of the change.

        The cluster automatically removes a key that was written with `ttl` or `ephemeral`, and the history and watches
        report this as an ordinary removal. Any write without these arguments makes the key permanent, even in a batch
        or a transaction. The exception is `add`, which keeps the existing expiry. Ephemeral keys cannot be set inside a
        transaction.

        Args:
            guard: The grant of a lock. The write is refused unless this grant still holds the lock. The check and the
                write are atomic.
            ttl: The number of seconds after this write (or its transaction's commit) at which the key expires. The key
                never expires early, but may be late by `drift_bound`, plus up to two seconds, plus any time without a
                quorum. Wall clocks have no effect on expiry.
            ephemeral: If True, the key is removed as soon as this process closes the cluster, or after `session_ttl` if
                the process crashes. It is also removed if the process loses contact with the cluster for `session_ttl`,
                and must then be set again; `watch` the key to detect this. A process can have at most 4,096 ephemeral
                keys.

        Raises:
            StaleGrant: The guard no longer holds its lock. Nothing was written.
        """
        return self._node.run(self._put_gen(key, value, guard, ttl, ephemeral))

    def insert(
        self, key: K, value: V, *, guard: Guard | None = None, ttl: float | None = None, ephemeral: bool = False
    ) -> Revision:
        """
        Create `key`, which must not exist yet, and return the revision of the change. See `put` for the arguments.

        Raises:
            KeyExists: The key already exists. Nothing was changed.
        """
        return self._node.run(self._insert_gen(key, value, guard, ttl, ephemeral))

    def add(self, key: K, amount: int = 1, *, guard: Guard | None = None, ttl: float | None = None) -> int:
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
        return self._node.run(self._add_gen(key, amount, guard, ttl))

    def __delitem__(self, key: K) -> None:
        if not self._node.run(self._delete_gen(key, None)):
            raise self._missing(key)

    def delete(self, key: K, *, guard: Guard | None = None) -> bool:
        """Remove `key` and return True if it existed."""
        return self._node.run(self._delete_gen(key, guard))

    def pop(self, key: K, default: DefaultOrNothing = NOT_GIVEN, *, guard: Guard | None = None) -> V | DefaultOrNothing:
        """Atomically remove `key` and return its value. If the key is missing, return `default` or raise KeyMissing."""
        return self._node.run(self._pop_gen(key, default, guard))

    def popitem(self) -> tuple[K, V]:
        """
        Atomically remove an arbitrary item and return it as a (key, value) pair.

        Raise KeyMissing if the map is empty.
        """
        return self._node.run(self._popitem_gen())

    def setdefault(self, key: K, default: V = _NONE, *, ttl: float | None = None) -> V:
        """Return the value of `key`, atomically setting it to `default` first if it is missing. See `put` for `ttl`."""
        return self._node.run(self._setdefault_gen(key, default, ttl))

    def update(
        self, other: Any = NOT_GIVEN, /, *, guard: Guard = NOT_GIVEN, ttl: float | None = NOT_GIVEN, **pairs: Any
    ) -> None:
        """
        Set several keys atomically. This accepts the same arguments as `dict.update`, up to 4,096 keys and 4 MiB.

        Args:
            guard: A grant, as for `put`. This keyword is never treated as a key, and any other value (including None)
                is an error. To set a key named "guard", use `update({"guard": ...})`.
            ttl: The ttl of all the keys, as for `put`. It is never treated as a key, and cannot be combined with
                keyword keys.
        """
        self._node.run(self._update_gen(other, pairs, guard, ttl))

    def clear(self) -> None:
        """
        Atomically remove all keys.

        If the map has more than 4,096 keys, its history is discarded too, so its watches either raise RevisionCompacted
        or reload.
        """
        self._node.run(self._clear_gen())

    def compare_and_set(
        self, key: K, expected: V | Absent, new: V | Absent, *, guard: Guard | None = None, ttl: float | None = None
    ) -> bool:
        """
        Set `key` to `new` if its current value is `expected`, and return True if the comparison succeeded.

        Values are compared in their encoded form or, if the map has a `value_type`, as this process decodes them. The
        result is also False if another write changes the value during the call. Pass `coordlib.ABSENT` as `expected` or
        `new` to mean that the key does not exist. The key expires after `ttl` seconds, or becomes permanent if `ttl` is
        omitted (see `put`).
        """
        return self._node.run(self._compare_and_set_gen(key, expected, new, guard, ttl))


class PastMap(_PastBase[K, V], _MapReader[K, V]):
    """
    A read-only view of a map as it was at a given revision, returned by `Map.at`.

    `keys()`, `items()`, `values()` and iteration fetch the whole map first. Use `snapshot()` to get a dict.

    .. versionadded:: 0.1
    """


class _AsyncMapReader(_MapBase[K, V]):
    """The read-only methods shared by `AsyncMap` and `AsyncPastMap`."""

    async def contains(self, key: K) -> bool:
        """Return True if `key` exists."""
        return await self._node.arun(self._contains_gen(key))

    async def size(self) -> int:
        """Return the number of keys in the map."""
        return await self._node.arun(self._len_gen())

    async def snapshot(self, **wanted: Unpack[KeyRange[K]]) -> dict[K, V]:
        """Return the contents of the map, or a range of its keys, at a single revision. See `Map.snapshot`."""
        return dict(await self._node.arun(self._items_gen(**wanted)))

    async def keys(self, **wanted: Unpack[KeyRange[K]]) -> list[K]:
        """Return the keys that a `snapshot` would contain, without fetching the values."""
        return await self._node.arun(self._keys_gen(**wanted))

    async def items(self, **wanted: Unpack[KeyRange[K]]) -> list[tuple[K, V]]:
        """Return the (key, value) pairs of a `snapshot` as a list."""
        return await self._node.arun(self._items_gen(**wanted))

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

    .. versionadded:: 0.1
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
        return await self._node.arun(self._get_gen(key, default, revision))

    async def history(self, key: K, *, limit: int | None = None) -> list[Version[V]]:
        """Return the past and present values of `key`, newest first. See `Map.history`."""
        return await self._node.arun(self._history_gen(key, limit))

    def at(self, revision: int) -> AsyncPastMap[K, V]:
        """Return a read-only view of the map as it was at `revision`. See `Map.at`."""
        return AsyncPastMap(self, revision)

    async def keep_history(self, *, changes: int | None = None, seconds: float | None = None) -> None:
        """Set how many changes of this map are retained, and for how long. See `Map.keep_history`."""
        await self._node.arun(self._keep_history_gen(changes, seconds))

    async def get_versioned(self, key: K) -> VersionedValue[V] | None:
        """Return the value of `key` together with its revisions, or None if the key does not exist."""
        return await self._node.arun(self._get_versioned_gen(key))

    async def ttl(self, key: K) -> float | None:
        """Return the number of seconds until a key expires, or None if it has no ttl. See `Map.ttl`."""
        return await self._node.arun(self._ttl_gen(key))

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
        return AsyncWatch(*self._watch_arguments(key, prefix, since))._begin(on_change, on_reload)

    async def wait_for(
        self, key: K, predicate: Callable[[V], object] | Absent | None = None, *, timeout: float | None = None
    ) -> V:
        """Wait until `key` exists and its value satisfies `predicate`, then return that value. See `Map.wait_for`."""
        return await self._node.arun(self._wait_for_gen(key, predicate, timeout))

    async def revision(self) -> Revision:
        """Return the cluster's current revision. See `Map.revision`."""
        return await self._node.arun(self._revision_gen())

    async def put(
        self, key: K, value: V, *, guard: Guard | None = None, ttl: float | None = None, ephemeral: bool = False
    ) -> Revision:
        """Set `key` to `value` and return the revision of the change. See `Map.put`."""
        return await self._node.arun(self._put_gen(key, value, guard, ttl, ephemeral))

    async def insert(
        self, key: K, value: V, *, guard: Guard | None = None, ttl: float | None = None, ephemeral: bool = False
    ) -> Revision:
        """Create `key`, or raise KeyExists if it already exists. See `Map.insert`."""
        return await self._node.arun(self._insert_gen(key, value, guard, ttl, ephemeral))

    async def add(self, key: K, amount: int = 1, *, guard: Guard | None = None, ttl: float | None = None) -> int:
        """Atomically add `amount` to an integer value and return the new value. See `Map.add`."""
        return await self._node.arun(self._add_gen(key, amount, guard, ttl))

    async def delete(self, key: K, *, guard: Guard | None = None) -> bool:
        """Remove `key` and return True if it existed."""
        return await self._node.arun(self._delete_gen(key, guard))

    async def pop(
        self, key: K, default: DefaultOrNothing = NOT_GIVEN, *, guard: Guard | None = None
    ) -> V | DefaultOrNothing:
        """Atomically remove `key` and return its value. If the key is missing, return `default` or raise KeyMissing."""
        return await self._node.arun(self._pop_gen(key, default, guard))

    async def popitem(self) -> tuple[K, V]:
        """
        Atomically remove an arbitrary item and return it as a (key, value) pair.

        Raise KeyMissing if the map is empty.
        """
        return await self._node.arun(self._popitem_gen())

    async def setdefault(self, key: K, default: V = _NONE, *, ttl: float | None = None) -> V:
        """Return the value of `key`, atomically setting it to `default` first if it is missing."""
        return await self._node.arun(self._setdefault_gen(key, default, ttl))

    async def update(
        self, other: Any = NOT_GIVEN, /, *, guard: Guard = NOT_GIVEN, ttl: float | None = NOT_GIVEN, **pairs: Any
    ) -> None:
        """Set several keys atomically. See `Map.update`."""
        await self._node.arun(self._update_gen(other, pairs, guard, ttl))

    async def clear(self) -> None:
        """Atomically remove all keys. See `Map.clear`."""
        await self._node.arun(self._clear_gen())

    async def compare_and_set(
        self, key: K, expected: V | Absent, new: V | Absent, *, guard: Guard | None = None, ttl: float | None = None
    ) -> bool:
        """Set `key` to `new` if its current value is `expected`. See `Map.compare_and_set`."""
        return await self._node.arun(self._compare_and_set_gen(key, expected, new, guard, ttl))


class AsyncPastMap(_PastBase[K, V], _AsyncMapReader[K, V]):
    """
    The asyncio version of `PastMap`, returned by `AsyncMap.at`. For example: `await m.at(812).get("eur")`.

    .. versionadded:: 0.1
    """

    async def get(self, key: K, default: DefaultOrNone = None) -> V | DefaultOrNone:  # type: ignore[assignment]
        """Return the value that `key` had at this view's revision, or `default` if the key did not exist."""
        return await self._node.arun(self._get_gen(key, default))
