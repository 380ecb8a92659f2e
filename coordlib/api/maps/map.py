"""
Replicated maps, linearizable: `Map` is a MutableMapping for threads, `AsyncMap` has the same methods for tasks.

A change is one command. It is executed exactly once, even if it is sent several times. A read asks the leader, which
confirms that it still leads; it makes no log entry.

The handles encode, ask a backend (see `backends`), and decode.
"""

from __future__ import annotations

from collections.abc import (
    AsyncIterator,
    Callable,
    ItemsView,
    Iterator,
    KeysView,
    Mapping,
    MutableMapping,
    ValuesView,
)
from datetime import UTC, datetime
from functools import partial
from itertools import starmap
from typing import TYPE_CHECKING, Any, Generic, NamedTuple, TypedDict, Unpack, cast

from coordlib.api.core.base import ABSENT, NOT_GIVEN, Absent, Node, Revision, ask_gen
from coordlib.api.core.codec import CANONICAL, Codec, Span, decode_key, encode_key, encode_name, key_range
from coordlib.api.core.guards import Guard, guard_of
from coordlib.api.core.routing import shard_for
from coordlib.api.core.scope import current_buffer
from coordlib.api.core.values import HasValues, K, V
from coordlib.api.core.write_buffer import WriteBuffer
from coordlib.api.maps.backends import (
    KeyExpiry,
    MapBackend,
    MapReads,
    PastMapReads,
    ReplicatedMap,
    TransactionMap,
    encode_ttl,
)
from coordlib.api.maps.watches import AsyncWatch, Change, Watch, only, revision_gen, wait_for_gen
from coordlib.config import milliseconds
from coordlib.errors import FlavourError, KeyMissing, RevisionCompacted, UsageError
from coordlib.machine.commands import INT_RANGE, UINT_MAX
from coordlib.machine.maps import Maps
from coordlib.ops.request import OpGen
from coordlib.wire.messages import RequestKind

__all__ = [
    "ABSENT",
    "AsyncMap",
    "AsyncPastMap",
    "KeyRange",
    "Map",
    "PastMap",
    "Version",
    "VersionedValue",
    "encode_range",
    "is_sequential",
    "updated_items",
]

if TYPE_CHECKING:
    from typing import Never

    from coordlib.api.core.values import DefaultOrNone, DefaultOrNothing

_NONE: Never = cast("Never", None)


class VersionedValue(NamedTuple, Generic[V]):
    """A value, with the revisions of its key."""

    value: V
    create_revision: Revision
    mod_revision: Revision
    version: int


def is_sequential(consistency: str, resolve: str | None = None) -> bool:
    """
    Raises:
        UsageError: There is no such consistency, or it needs no `resolve`.
    """
    if consistency not in ("linearizable", "sequential"):
        raise UsageError(f"consistency is 'linearizable', 'sequential' or 'eventual'; got {consistency!r}")
    if resolve is not None:
        raise UsageError(f"resolve= needs consistency='eventual': a {consistency} map has no conflicts")
    return consistency == "sequential"


class KeyRange(TypedDict, Generic[K], total=False):
    """
    Which items of a map are wanted. They come in the order of their keys, and all are of one revision.

    ::

        users.items(prefix="user/")
        jobs.keys(start=last + 1, limit=100)  # the next page

    Keys are str, bytes or int. A range has keys of one type only, and these are sorted as Python sorts them. Without a range,
    int comes before bytes, and bytes before str.

    Attributes:
        prefix: Only keys that begin with it: str or bytes.
        start: Only this key and greater ones.
        stop: Only keys that are less.
        limit: Only so many items, the first ones. No others are read.
    """

    prefix: str | bytes | None
    start: K | None
    stop: K | None
    limit: int | None


def encode_range(
    prefix: Any = None, start: Any = None, stop: Any = None, limit: int | None = None
) -> tuple[Span, int | None]:
    if limit is not None and (type(limit) is not int or limit < 0):
        raise UsageError(f"limit is a number of items; got {limit!r}")
    return key_range(prefix, start, stop), limit


def updated_items(other: Any, pairs: dict[str, Any], ttl: object) -> list[tuple[Any, Any]]:
    """
    The items that these arguments of `update` stand for.

    Raises:
        UsageError: `dict.update` would take `ttl` for a key, and the caller may have meant that.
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
    What a key was from a revision on. `coordlib.ABSENT` stands for no value: the key was removed.

    `time` is the cluster's: see `Change`. None: the value is older than the history of the map, so its time is not known.
    """

    revision: Revision
    time: datetime | None
    value: V | Absent


class _MapBase(HasValues[K, V]):
    """What `Map` and `AsyncMap` share: encode, ask the backend, decode."""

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

    def _get_gen(
        self, key: K, default: DefaultOrNone, revision: int | None = None
    ) -> OpGen[V | DefaultOrNone]:
        reads = self._reads if revision is None else self._reads_at(revision)
        return self._found((yield from reads.get_gen(encode_key(key))), key, default)

    def _reads_at(self, revision: int) -> MapReads:
        if type(revision) is not int or revision < 0:
            raise UsageError(f"a revision is a number from 0; got {revision!r}")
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
                    found.append(
                        Version(revision, time, ABSENT if value is None else self._decode(key, value))
                    )
                if not is_more:
                    break
                at = rows[-1][0] - 1
        except RevisionCompacted:
            pass  # what was to come now has just been dropped
        return found

    def _keep_history_gen(self, changes: int | None, seconds: float | None) -> OpGen[None]:
        if changes is not None and (type(changes) is not int or changes < 0):
            raise UsageError(f"changes= is a number from 0, or None for the default; got {changes!r}")
        age_ms = None if seconds is None else milliseconds(seconds, "seconds", high=10**12)
        yield from ask_gen(
            self._node,
            RequestKind.COMMAND,
            Maps.keep_history.encode(self._replicated.name, changes, age_ms),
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
            raise UsageError(
                f"{method} does not work in a transaction: call it before the transaction begins"
            )

    def _watch_arguments(
        self, key: K, prefix: str | bytes | None, since: int | None
    ) -> tuple[Any, str, Span, int | None, Callable[[K, bytes], V]]:
        self._check_outside("watch()")
        if key is not NOT_GIVEN and prefix is not None:
            raise UsageError("a watch has a key or a prefix, not both")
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
        """Add the fields that only the stored values have to new values: see `HasValues._merge`."""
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
            put = self._replicated.put_expiring_gen(
                *item, KeyExpiry(ttl_ms, True), encoded_guard, is_new=is_new
            )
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
            raise UsageError(f"an amount is an int of 64 bits; got {amount!r:.50}")
        if self._codec is not CANONICAL and self._codec.encode(amount) != CANONICAL.encode(amount):
            raise UsageError("the map does not store int as such: use compare_and_set() or a transaction")
        return self._backend.add_gen(
            encode_key(key), amount, guard_of(guard, self._node), encode_ttl(self._node, ttl)
        )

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
                "guard= of update() is the grant of a lock, if there is one; to set the key 'guard', use "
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
        return (
            yield from self._backend.compare_and_set_gen(
                key_data, old, data, guard_of(guard, self._node), ttl_ms
            )
        )


class _PastBase(_MapBase[K, V]):
    """What `PastMap` and `AsyncPastMap` share."""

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
    """What `Map` and `PastMap` share."""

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
        The whole map at one revision, as a dict in the order of the keys.

        `prefix=`, `start=`, `stop=` and `limit=` select a part of it: see `coordlib.types.KeyRange`.
        """
        return dict(self._node.run(self._items_gen(**wanted)))

    def items(self, **wanted: Unpack[KeyRange[K]]) -> ItemsView[K, V]:
        """The items of `snapshot`: they do not follow the map."""
        return self.snapshot(**wanted).items()

    def values(self, **wanted: Unpack[KeyRange[K]]) -> ValuesView[V]:
        """The values of `snapshot`: they do not follow the map."""
        return self.snapshot(**wanted).values()

    def keys(self, **wanted: Unpack[KeyRange[K]]) -> KeysView[K]:
        """The keys of `snapshot`, without a transfer of the values."""
        return dict.fromkeys(self._node.run(self._keys_gen(**wanted))).keys()


class Map(_MapReader[K, V], MutableMapping[K, V]):
    """
    A dict that all processes of the cluster share: `cluster.map("orders")`. A read shows every write that has returned.

    Keys are str, bytes or int. Values are None, bool, int, float, str, bytes, list, tuple, dict, datetime, date, Decimal and
    UUID, or what the map's `value_type` or codec says. A value that you get is a copy: change it, then put it again.
    A key of more than 4 KiB or a value of more than 1 MiB, as encoded, raises `UsageError`.

    If the `value_type` has classes, a write reads the stored value first. It keeps the fields that only another version of
    the class knows, or raises ValueUnreadable: see docs/guide/maps.md.

    `m["hits"] += 1` is a read and a write. If two processes do it at the same time, one of them is lost. Count with
    `m.add("hits")`. For other changes that depend on the old value, use `compare_and_set` or a transaction.

    Every method may raise NoQuorum and Overloaded: nothing happened. A change may raise CommitTimeout and LeadershipLost:
    it may have happened, or still may. Iteration, `==`, `keys()`, `items()` and `values()` first fetch the whole map, at one
    revision. For a dict of it, use `snapshot()`: `dict(m)` asks for each key again.

    In a transaction of the same handle (see `Cluster.transaction`) all reads are at one revision, and
    writes wait for the commit. A method that returns the revision of its change returns 0 there.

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
        The value, or `default`.

        Args:
            revision: Read the value that the key had at this revision, also in a transaction. Raises as `at` does.
        """
        return self._node.run(self._get_gen(key, default, revision))

    def history(self, key: K, *, limit: int | None = None) -> list[Version[V]]:
        """
        The values that a key had, newest first, as far back as the map keeps them: see `keep_history`.

        ::

            for version in rates.history("eur"):
                print(version.revision, version.time, version.value)

        A removal is a version, too: its value is `coordlib.ABSENT`. The last version may be older than the history. In a
        transaction, its own writes are not among them.

        Args:
            limit: No more than so many.
        """
        return self._node.run(self._history_gen(key, limit))

    def at(self, revision: int) -> PastMap[K, V]:
        """
        The whole map as it was at a revision: a read-only mapping.

        Every write returns its revision, and so does `revision()`. Nothing is read yet: the methods of the mapping ask the
        cluster each time, and raise:

        * RevisionCompacted: The history of the map begins later, at the revision `error.oldest`. See `keep_history`.
          Or a restore has lost this revision.
        * UsageError: The revision is in the future.
        """
        return PastMap(self, revision)

    def keep_history(self, *, changes: int | None = None, seconds: float | None = None) -> None:
        """
        Say how many changes of this map are kept, and for how long. Without arguments: as many as by default.

        This is a setting of the map in the cluster, for all its handles. It stays when the map becomes empty.

        The default is 100,000 changes and a day. All maps together keep at most 16 MiB, unless `Cluster.limit_history` has
        changed that. Clearing a map of more than 4,096 keys begins its history anew.

        Args:
            changes: At least so many are kept. 0 switches the history off. Then old revisions cannot be read, and watches of
                this map miss each change: see `Watch`.
            seconds: Older changes are dropped, even if there are few.
        """
        self._node.run(self._keep_history_gen(changes, seconds))

    def get_versioned(self, key: K) -> VersionedValue[V] | None:
        """The value with its revisions, or None."""
        return self._node.run(self._get_versioned_gen(key))

    def ttl(self, key: K) -> float | None:
        """
        Return the number of seconds until a key expires, or None if it was written without a `ttl`.

        The result is as of the moment when the leader answered. It is 0 for a key that is overdue but has not been removed yet.

        Raises:
            KeyMissing: The key does not exist.
            UsageError: It was called inside a transaction.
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
        All changes of a key from now on, each once and in order. Without a key: of all keys.

        ::

            for change in rates.watch("eur"):
                print(change.value, change.previous, change.time)

        To have the state and then all that changes it, without a gap::

            since = rates.revision()
            copy = rates.snapshot()  # may hold the first changes already
            for change in rates.watch(since=since):
                ...

        Args:
            prefix: Only keys that begin with it, such as "user/".
            since: Also the changes after this revision, as far as the map keeps them. A write that begins when this method
                has returned is seen in any case.
            on_change: Call this with each change, on a daemon thread of its own. If it raises, the error is logged and the next
                change comes. While no member answers, the watch logs a warning and waits.
            on_reload: If the history has lost changes, a watch with `on_change` logs a warning, calls this, and reloads.
                `on_change` then gets each present key, and the removal of the keys that it was told of before. These changes
                have no `previous`, and the time of the reload. Use it to forget keys that you have from elsewhere.

        Returns:
            The watch. It ends at its `close()`, or with its `with` block.

        Raises:
            UsageError: `since` is in the future.
        """
        return Watch(*self._watch_arguments(key, prefix, since))._begin(on_change, on_reload)

    def wait_for(
        self,
        key: K,
        predicate: Callable[[V], object] | Absent | None = None,
        *,
        timeout: float | None = None,
    ) -> V:
        """
        Wait until a key is there, and `predicate` is true of its value. Returns this value.

        The predicate sees the present value and every later one. So nothing is missed that comes and goes quickly, as long as
        the history has it. To wait until a key is gone, give `coordlib.ABSENT` instead.

        Raises:
            WaitTimeout: It did not come within `timeout` seconds. This is also a TimeoutError.
            NoQuorum: The timeout is over, and the key could not be read.
        """
        return self._node.run(self._wait_for_gen(key, predicate, timeout))

    def revision(self) -> Revision:
        """The present revision of the cluster. Every write that has returned has this one or an earlier one."""
        return self._node.run(self._revision_gen())

    def __eq__(self, other: object) -> bool:
        """Whether the other mapping has the same items. Each map is read at one revision."""
        if isinstance(other, Map) and (other._node, other.name) == (self._node, self.name):
            return True
        return super().__eq__(other)

    __hash__ = None  # type: ignore[assignment]  # as of every mutable mapping

    def __setitem__(self, key: K, value: V) -> None:
        self._node.run(self._put_gen(key, value, None))

    def put(
        self,
        key: K,
        value: V,
        *,
        guard: Guard | None = None,
        ttl: float | None = None,
        ephemeral: bool = False,
    ) -> Revision:
        """
        Set a key; returns the revision of the change.

        A key with `ttl` or `ephemeral` is removed by the cluster. History and watches show this like any other removal. Any
        write without these arguments makes the key last, also one in a batch or a transaction. Only `add` leaves the end as it
        is. A transaction cannot set ephemeral keys.

        Args:
            guard: A grant. The write is refused unless the lock is still held by it. The check is part of the write.
            ttl: The key is gone so many seconds after this write or its transaction's commit, and never earlier. It stays
                longer by `drift_bound`, by up to two seconds, and by the time without a quorum. Wall clocks do not matter.
            ephemeral: The key is gone when this process is: at once when it closes the cluster, and after `session_ttl` if it
                crashes. This is also so if it has no contact with the cluster for that long: then it must set the key again. A
                `watch` of the key says when. A process has at most 4,096 of them.

        Raises:
            StaleGrant: The guard did not hold; nothing was written.
        """
        return self._node.run(self._put_gen(key, value, guard, ttl, ephemeral))

    def insert(
        self,
        key: K,
        value: V,
        *,
        guard: Guard | None = None,
        ttl: float | None = None,
        ephemeral: bool = False,
    ) -> Revision:
        """
        Set a key that is not there yet. The arguments are those of `put`.

        Raises:
            KeyExists: It is there; nothing was changed.
        """
        return self._node.run(self._insert_gen(key, value, guard, ttl, ephemeral))

    def add(self, key: K, amount: int = 1, *, guard: Guard | None = None, ttl: float | None = None) -> int:
        """
        Add to an int, in one command. Returns the new value. A key that is not there counts as 0.

        In a transaction this is a read and a write. `cluster.counter()` has numbers that transactions can add to without
        conflicts.

        Args:
            ttl: As for `put`, but a key that has a ttl keeps it. So `m.add(user, ttl=60)` counts in windows of a minute.

        Raises:
            UsageError: The value is not an int, or the map cannot store one as such. Nothing was changed.
        """
        return self._node.run(self._add_gen(key, amount, guard, ttl))

    def __delitem__(self, key: K) -> None:
        if not self._node.run(self._delete_gen(key, None)):
            raise self._missing(key)

    def delete(self, key: K, *, guard: Guard | None = None) -> bool:
        """Remove a key. Returns whether it was there."""
        return self._node.run(self._delete_gen(key, guard))

    def pop(
        self, key: K, default: DefaultOrNothing = NOT_GIVEN, *, guard: Guard | None = None
    ) -> V | DefaultOrNothing:
        """Remove a key and return its value, in one command."""
        return self._node.run(self._pop_gen(key, default, guard))

    def popitem(self) -> tuple[K, V]:
        """Remove some item and return it, in one command."""
        return self._node.run(self._popitem_gen())

    def setdefault(self, key: K, default: V = _NONE, *, ttl: float | None = None) -> V:
        """Return the value. A missing key is set to `default` first, with the `ttl`: see `put`. One command."""
        return self._node.run(self._setdefault_gen(key, default, ttl))

    def update(
        self,
        other: Any = NOT_GIVEN,
        /,
        *,
        guard: Guard = NOT_GIVEN,
        ttl: float | None = NOT_GIVEN,
        **pairs: Any,
    ) -> None:
        """
        Set many keys in one command: all or none. Takes what `dict.update` takes, up to 4,096 keys and 4 MiB.

        Args:
            guard: A grant, as for `put`. This keyword is never a key: anything but a grant is an error, also None. To set
                the key "guard", use `update({"guard": ...})`.
            ttl: For all these keys, as for `put`. It is never a key either, and is refused beside keys given as keywords.
        """
        self._node.run(self._update_gen(other, pairs, guard, ttl))

    def clear(self) -> None:
        """
        Remove everything in one command.

        If there are more than 4,096 keys, the history of the map begins anew: its watches raise RevisionCompacted, or reload.
        """
        self._node.run(self._clear_gen())

    def compare_and_set(
        self,
        key: K,
        expected: V | Absent,
        new: V | Absent,
        *,
        guard: Guard | None = None,
        ttl: float | None = None,
    ) -> bool:
        """
        Set `key` to `new` if its value is `expected`. Returns whether it was.

        Values are compared as encoded; with a `value_type`, as this process reads them. It also returns False if another
        write changes the value during the call. `coordlib.ABSENT` stands for no value, on either side. The key gets the
        `ttl`, and lasts without one: see `put`.
        """
        return self._node.run(self._compare_and_set_gen(key, expected, new, guard, ttl))


class PastMap(_PastBase[K, V], _MapReader[K, V]):
    """
    A map as it was at a revision, see `Map.at`. It never changes.

    `keys()`, `items()`, `values()` and iteration first fetch all of it. For a dict, use `snapshot()`.

    .. versionadded:: 0.1
    """


class _AsyncMapReader(_MapBase[K, V]):
    """What `AsyncMap` and `AsyncPastMap` share."""

    async def contains(self, key: K) -> bool:
        """Whether the key is there."""
        return await self._node.arun(self._contains_gen(key))

    async def size(self) -> int:
        """The number of keys."""
        return await self._node.arun(self._len_gen())

    async def snapshot(self, **wanted: Unpack[KeyRange[K]]) -> dict[K, V]:
        """The whole map at one revision, or a part of it. See `Map.snapshot`."""
        return dict(await self._node.arun(self._items_gen(**wanted)))

    async def keys(self, **wanted: Unpack[KeyRange[K]]) -> list[K]:
        """The keys of `snapshot`, without a transfer of the values."""
        return await self._node.arun(self._keys_gen(**wanted))

    async def items(self, **wanted: Unpack[KeyRange[K]]) -> list[tuple[K, V]]:
        """The items of `snapshot`."""
        return await self._node.arun(self._items_gen(**wanted))

    async def values(self, **wanted: Unpack[KeyRange[K]]) -> list[V]:
        """The values of `snapshot`."""
        return [value for _, value in await self.items(**wanted)]

    async def __aiter__(self) -> AsyncIterator[K]:
        for key in await self.keys():
            yield key


class AsyncMap(_AsyncMapReader[K, V]):
    """
    `Map` for tasks. The methods are the same, with `await`::

        await orders.put("o-1", "new")        # orders["o-1"] = "new"
        await orders.get("o-1")               # orders["o-1"], but None if it is not there
        await orders.contains("o-1")          # "o-1" in orders
        await orders.size()                   # len(orders)
        async for key in orders: ...
        async for change in orders.watch(): ...

    A cancelled call may still take effect, as after a CommitTimeout.

    .. versionadded:: 0.1
    """

    def __eq__(self, other: object) -> bool:
        if isinstance(other, Mapping):
            raise FlavourError("an AsyncMap cannot be compared without waiting: compare `await m.snapshot()`")
        return self is other

    __hash__ = object.__hash__

    def __bool__(self) -> bool:
        raise FlavourError(
            "whether an AsyncMap is empty is not known without waiting: use `await m.size()`, or `m is not None`"
        )

    async def get(
        self,
        key: K,
        default: DefaultOrNone = None,  # type: ignore[assignment]
        *,
        revision: int | None = None,
    ) -> V | DefaultOrNone:
        """The value, or `default`. See `Map.get`."""
        return await self._node.arun(self._get_gen(key, default, revision))

    async def history(self, key: K, *, limit: int | None = None) -> list[Version[V]]:
        """The values that a key had, newest first. See `Map.history`."""
        return await self._node.arun(self._history_gen(key, limit))

    def at(self, revision: int) -> AsyncPastMap[K, V]:
        """The whole map as it was at a revision. See `Map.at`."""
        return AsyncPastMap(self, revision)

    async def keep_history(self, *, changes: int | None = None, seconds: float | None = None) -> None:
        """Say how many changes of this map are kept, and for how long. See `Map.keep_history`."""
        await self._node.arun(self._keep_history_gen(changes, seconds))

    async def get_versioned(self, key: K) -> VersionedValue[V] | None:
        """The value with its revisions, or None."""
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
        All changes of a key, each once and in order: `async for change in m.watch("eur")`. See `Map.watch`.

        See `AsyncWatch` for its start. `on_change` and `on_reload` run in a task, and may be coroutine functions.
        """
        return AsyncWatch(*self._watch_arguments(key, prefix, since))._begin(on_change, on_reload)

    async def wait_for(
        self,
        key: K,
        predicate: Callable[[V], object] | Absent | None = None,
        *,
        timeout: float | None = None,
    ) -> V:
        """Wait until a key is there, and `predicate` is true of its value. See `Map.wait_for`."""
        return await self._node.arun(self._wait_for_gen(key, predicate, timeout))

    async def revision(self) -> Revision:
        """The present revision of the cluster. See `Map.revision`."""
        return await self._node.arun(self._revision_gen())

    async def put(
        self,
        key: K,
        value: V,
        *,
        guard: Guard | None = None,
        ttl: float | None = None,
        ephemeral: bool = False,
    ) -> Revision:
        """Set a key; returns the revision of the change. See `Map.put`."""
        return await self._node.arun(self._put_gen(key, value, guard, ttl, ephemeral))

    async def insert(
        self,
        key: K,
        value: V,
        *,
        guard: Guard | None = None,
        ttl: float | None = None,
        ephemeral: bool = False,
    ) -> Revision:
        """Set a key that is not there yet. See `Map.insert`."""
        return await self._node.arun(self._insert_gen(key, value, guard, ttl, ephemeral))

    async def add(
        self, key: K, amount: int = 1, *, guard: Guard | None = None, ttl: float | None = None
    ) -> int:
        """Add to an int, in one command. Returns the new value. See `Map.add`."""
        return await self._node.arun(self._add_gen(key, amount, guard, ttl))

    async def delete(self, key: K, *, guard: Guard | None = None) -> bool:
        """Remove a key. Returns whether it was there."""
        return await self._node.arun(self._delete_gen(key, guard))

    async def pop(
        self, key: K, default: DefaultOrNothing = NOT_GIVEN, *, guard: Guard | None = None
    ) -> V | DefaultOrNothing:
        """Remove a key and return its value, in one command."""
        return await self._node.arun(self._pop_gen(key, default, guard))

    async def popitem(self) -> tuple[K, V]:
        """Remove some item and return it, in one command."""
        return await self._node.arun(self._popitem_gen())

    async def setdefault(self, key: K, default: V = _NONE, *, ttl: float | None = None) -> V:
        """Return the value. A missing key is set to `default` first. One command."""
        return await self._node.arun(self._setdefault_gen(key, default, ttl))

    async def update(
        self,
        other: Any = NOT_GIVEN,
        /,
        *,
        guard: Guard = NOT_GIVEN,
        ttl: float | None = NOT_GIVEN,
        **pairs: Any,
    ) -> None:
        """Set many keys in one command: all or none. See `Map.update`."""
        await self._node.arun(self._update_gen(other, pairs, guard, ttl))

    async def clear(self) -> None:
        """Remove everything in one command."""
        await self._node.arun(self._clear_gen())

    async def compare_and_set(
        self,
        key: K,
        expected: V | Absent,
        new: V | Absent,
        *,
        guard: Guard | None = None,
        ttl: float | None = None,
    ) -> bool:
        """Set `key` to `new` if its value is `expected`. See `Map.compare_and_set`."""
        return await self._node.arun(self._compare_and_set_gen(key, expected, new, guard, ttl))


class AsyncPastMap(_PastBase[K, V], _AsyncMapReader[K, V]):
    """
    `PastMap` for tasks: `await m.at(812).get("eur")`.

    .. versionadded:: 0.1
    """

    async def get(self, key: K, default: DefaultOrNone = None) -> V | DefaultOrNone:  # type: ignore[assignment]
        """The value, or `default`."""
        return await self._node.arun(self._get_gen(key, default))
