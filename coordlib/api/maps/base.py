"""
The operations that `Map` and `AsyncMap` share, and the types of their results.

Each public method of those classes runs one of the `..._gen` operations here, on a thread or in a task. An operation
encodes the keys and values, passes them to a *backend*, and decodes the result. Normally the backend sends a request to
the cluster. Inside a transaction, it uses the transaction's `WriteBuffer`.

If a map has a `value_type` that includes the application's classes (`_has_classes`), another version of
the application may have stored fields that this one does not know. So that a write does not erase them, it first reads
the current value with `stored_gen`, and copies those fields into the new value with `_merge`.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable
from datetime import UTC, datetime
from functools import partial
from itertools import starmap
from typing import TYPE_CHECKING, Any, Generic, NamedTuple, Unpack

from coordlib.api.base import ABSENT, NOT_GIVEN, Absent, K, Node, Revision, V, ask_gen, encode_name
from coordlib.api.context.guards import Guard, guard_of
from coordlib.api.context.lookup import check_for_escape, current_buffer
from coordlib.api.encoding.codec import CANONICAL, Codec, Span, decode_key, encode_key, key_range
from coordlib.api.encoding.value_types import TypedCodec
from coordlib.api.encoding.values import HasValues
from coordlib.api.maps.arguments import updated_items
from coordlib.api.maps.backends import MapBackend, MapReads, PastMapReads, ReplicatedMap, TransactionMap
from coordlib.api.maps.changes import revision_gen, single_key_span, wait_for_gen
from coordlib.api.maps.expiry import DURATION_MS_MAX, KeyExpiry, Marker, Ttl, encode_lifetime, encode_ttl, ttl_ms_of
from coordlib.api.maps.popping import pop_gen, popitem_gen
from coordlib.api.maps.ranges import KeyRange, encode_keys, encode_range
from coordlib.api.routing import shard_for
from coordlib.config.model import milliseconds
from coordlib.errors import KeyMissing, RevisionCompacted, UsageError
from coordlib.machine.commands import INT_RANGE, UINT_MAX
from coordlib.machine.map_replies import VersionRow
from coordlib.machine.maps import Maps
from coordlib.operations.instruments import OperationName
from coordlib.operations.request import OpGen
from coordlib.wire.messages import RequestKind

__all__ = ["Version", "VersionedValue"]

if TYPE_CHECKING:
    from coordlib.api.buffer.write_buffer import WriteBuffer
    from coordlib.api.encoding.values import DefaultOrNone


class VersionedValue(NamedTuple, Generic[V]):
    """A value with the revisions at which its key was created and last modified, and the key's version number."""

    value: V
    create_revision: Revision
    mod_revision: Revision
    version: int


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

    # The names of two operations in metrics and traces, which differ for sequential maps.
    _revision_name: OperationName = "watches.revision"
    _wait_for_name: OperationName = "watches.wait_for"

    def __init__(
        self,
        node: Node,
        name: str,
        codec: Codec | TypedCodec | None = None,
        value_type: type[V] | None = None,
        *,
        within: WriteBuffer | None = None,
    ) -> None:
        super().__init__(name, codec, value_type)
        self._node = shard_for(node, name)
        self._replicated = ReplicatedMap(self._node, encode_name(name, "map"))
        node.map_levels.add(self.name, is_eventual=False)
        self._within = within  # the buffer of the transaction whose `map` method created this object, if any
        if within is not None:
            within.bind_to_shard(self._node)  # raises if the transaction already uses another shard

    def __repr__(self) -> str:
        return f"<coordlib.{type(self).__name__} {self.name!r}>"

    # -- choosing a backend

    @property
    def _backend(self) -> MapBackend:
        """
        The backend for the current call.

        It uses the transaction that created this map object, or else the caller's current transaction. If there is
        neither, it is `_replicated`, which talks to the cluster.
        """
        buffer = self._within or current_buffer(self._node)
        return self._replicated if buffer is None else TransactionMap(buffer, self._replicated.name)

    @property
    def _write_backend(self) -> MapBackend:
        """
        The backend for a write.

        This raises an error if the caller works for a transaction that the write would bypass, for example because the
        transaction belongs to another cluster object.
        """
        if self._within is None:
            check_for_escape(self._node)
        return self._backend

    @property
    def _read_backend(self) -> MapReads:
        """The backend for the reads that a `PastMap` also offers. `_PastBase` overrides this."""
        return self._backend

    def _backend_at(self, revision: int) -> MapReads:
        if type(revision) is not int or revision < 0:
            raise UsageError(f"a revision must be a non-negative integer; got {revision!r}")
        return PastMapReads(self._node, self._replicated.name, revision)

    def _check_outside_transaction(self, method: str) -> None:
        is_in_transaction = self._backend is not self._replicated
        if is_in_transaction:
            raise UsageError(f"{method} does not work in a transaction: call it before the transaction begins")

    # -- reading

    def _decode_item(self, key_data: bytes, data: bytes) -> tuple[K, V]:
        key: K = decode_key(key_data)
        return key, self._decode(key, data)

    def _decode_or_default(self, data: bytes | None, key: K, default: DefaultOrNone) -> V | DefaultOrNone:
        if data is not None:
            return self._decode(key, data)
        if default is NOT_GIVEN:
            raise self._missing(key)
        return default

    def _get_gen(self, key: K, default: DefaultOrNone, revision: int | None = None) -> OpGen[V | DefaultOrNone]:
        reads = self._read_backend if revision is None else self._backend_at(revision)
        data = yield from reads.get_gen(encode_key(key))
        return self._decode_or_default(data, key, default)

    def _get_many_gen(self, keys: Iterable[K]) -> OpGen[dict[K, V]]:
        keys_by_encoding = encode_keys(keys)
        values = yield from self._backend.get_many_gen(list(keys_by_encoding))
        items = zip(keys_by_encoding.values(), values, strict=True)
        return {key: self._decode(key, data) for key, data in items if data is not None}

    def _get_versioned_gen(self, key: K) -> OpGen[VersionedValue[V] | None]:
        is_in_transaction = self._backend is not self._replicated
        if is_in_transaction:
            raise UsageError(
                "get_versioned() does not work in a transaction: use get(), or read the version before it begins"
            )
        report = yield from self._replicated.get_versioned_gen(encode_key(key))
        if report.value is None:
            return None
        value = self._decode(key, report.value)
        return VersionedValue(value, Revision(report.create_revision), Revision(report.mod_revision), report.version)

    def _ttl_gen(self, key: K) -> OpGen[float | None]:
        self._check_outside_transaction("ttl()")
        exists, seconds = yield from self._replicated.ttl_gen(encode_key(key))
        if not exists:
            raise self._missing(key)
        return seconds

    def _contains_gen(self, key: Any) -> OpGen[bool]:
        return self._read_backend.contains_gen(encode_key(key))

    def _len_gen(self) -> OpGen[int]:
        return self._read_backend.len_gen()

    def _keys_gen(self, **wanted: Unpack[KeyRange[K]]) -> OpGen[list[K]]:
        keys = yield from self._read_backend.keys_gen(*encode_range(**wanted))
        return list(map(decode_key, keys))

    def _items_gen(self, **wanted: Unpack[KeyRange[K]]) -> OpGen[list[tuple[K, V]]]:
        items = yield from self._read_backend.items_gen(*encode_range(**wanted))
        return list(starmap(self._decode_item, items))

    # -- history

    def _history_gen(self, key: K, limit: int | None) -> OpGen[list[Version[V]]]:
        versions: list[Version[V]] = []
        key_data = encode_key(key)
        up_to_revision = None  # the newest revision that the next page may include, or None for no limit
        try:
            while limit is None or len(versions) < limit:
                remaining = UINT_MAX if limit is None else limit - len(versions)
                body = Maps.versions.encode(self._replicated.name, key_data, up_to_revision, remaining)
                page, has_more = yield from ask_gen(self._node, RequestKind.QUERY, body)
                rows = [VersionRow(*fields) for fields in page]
                for row in rows:
                    time = None if row.date_ms is None else datetime.fromtimestamp(row.date_ms / 1000, UTC)
                    value = ABSENT if row.value is None else self._decode(key, row.value)
                    versions.append(Version(Revision(row.revision), time, value))
                if not has_more:
                    break
                up_to_revision = rows[-1].revision - 1
        except RevisionCompacted:
            pass  # the cluster has dropped the older versions since the previous page, so the history ends here
        return versions

    def _keep_history_gen(self, changes: int | None, seconds: float | None) -> OpGen[None]:
        if changes is not None and (type(changes) is not int or changes < 0):
            raise UsageError(f"changes= must be a non-negative integer, or None for the default; got {changes!r}")
        age_ms = None if seconds is None else milliseconds(seconds, "seconds", high=DURATION_MS_MAX)
        body = Maps.keep_history.encode(self._replicated.name, changes, age_ms)
        yield from ask_gen(self._node, RequestKind.COMMAND, body)

    # -- watching

    def _watch_arguments(
        self, key: K, prefix: str | bytes | None, since: int | None
    ) -> tuple[Any, str, Span, int | None, Callable[[K, bytes], V]]:
        """Validate the arguments of `watch`, and return the node, name, key range, start and decoder for a `Watch`."""
        self._check_outside_transaction("watch()")
        if key is not NOT_GIVEN and prefix is not None:
            raise UsageError("watch() accepts a key or a prefix, not both")
        span = key_range(prefix) if key is NOT_GIVEN else single_key_span(encode_key(key))
        return self._node, self.name, span, since, self._decode

    def _revision_gen(self) -> OpGen[Revision]:
        self._check_outside_transaction("revision()")
        return revision_gen(self._node)

    def _wait_for_gen(
        self, key: K, predicate: Callable[[V], object] | Absent | None, timeout: float | None
    ) -> OpGen[V]:
        self._check_outside_transaction("wait_for()")
        decode = partial(self._decode, key)
        return wait_for_gen(self._node, self._replicated.name, encode_key(key), decode, predicate, timeout)

    # -- writing

    def _put_gen(
        self,
        key: K,
        value: V,
        guard: Guard = NOT_GIVEN,
        ttl: Ttl = NOT_GIVEN,
        ephemeral: bool = False,
        *,
        is_new: bool = False,
    ) -> OpGen[Revision]:
        """
        Set `key` to `value`, and return the revision of the change.

        Args:
            ephemeral: Whether the key is removed when this process's session ends.
            is_new: Whether to raise `KeyExists` if the key exists, as `insert` does.
        """
        key_data = encode_key(key)
        data = self._encode(value)
        if self._has_classes and not is_new:
            (stored,) = yield from self._backend.stored_gen([key_data])
            data = self._merge(decode_key(key_data), stored, data)
        encoded_guard = guard_of(guard, self._node)
        lifetime = encode_lifetime(self._node, ttl)
        if lifetime is Marker.KEEP and (ephemeral or is_new):
            raise UsageError("ttl='keep' is for changing an existing key, so not for insert() or ephemeral=True")
        ttl_ms = ttl_ms_of(lifetime)
        if ephemeral:
            self._check_outside_transaction("ephemeral=True")
            expiry = KeyExpiry(ttl_ms, with_session=True)
            put = self._replicated.put_expiring_gen(key_data, data, expiry, encoded_guard, is_new=is_new)
        elif is_new:
            put = self._write_backend.insert_gen(key_data, data, encoded_guard, ttl_ms)
        else:
            put = self._write_backend.put_gen(key_data, data, encoded_guard, lifetime)
        revision = yield from put
        return Revision(revision)

    def _insert_gen(
        self, key: K, value: V, guard: Guard = NOT_GIVEN, ttl: float | None = None, ephemeral: bool = False
    ) -> OpGen[Revision]:
        return self._put_gen(key, value, guard, ttl, ephemeral, is_new=True)

    def _add_gen(self, key: K, amount: int, guard: Guard = NOT_GIVEN, ttl: float | None = None) -> OpGen[int]:
        if type(amount) is not int or amount not in INT_RANGE:
            raise UsageError(f"the amount must be an int that fits in 64 bits; got {amount!r:.50}")
        # The cluster does the addition, and only understands integers in the default encoding, `CANONICAL`.
        if self._codec is not CANONICAL and self._codec.encode(amount) != CANONICAL.encode(amount):
            raise UsageError(
                "add() cannot be used because the map's codec does not store plain integers: use "
                "compare_and_set() or a transaction"
            )
        backend = self._write_backend
        return backend.add_gen(encode_key(key), amount, guard_of(guard, self._node), encode_ttl(self._node, ttl))

    def _delete_gen(self, key: K, guard: Guard = NOT_GIVEN) -> OpGen[bool]:
        return self._write_backend.delete_gen(encode_key(key), guard_of(guard, self._node))

    def _pop_gen(self, key: K, default: DefaultOrNone, guard: Guard = NOT_GIVEN) -> OpGen[V | DefaultOrNone]:
        backend = self._write_backend
        item = yield from pop_gen(
            backend,
            encode_key(key),
            guard_of(guard, self._node),
            self._decode_item,
            decodes_first=self._decodes_before_removing(backend),
        )
        return self._decode_or_default(None, key, default) if item is None else item[1]

    def _popitem_gen(self) -> OpGen[tuple[K, V]]:
        backend = self._write_backend
        item = yield from popitem_gen(backend, self._decode_item, decodes_first=self._decodes_before_removing(backend))
        if item is None:
            raise KeyMissing(f"map {self.name!r} is empty")
        return item

    def _decodes_before_removing(self, backend: MapBackend) -> bool:
        is_in_transaction = backend is not self._replicated  # it has to read the value anyway
        return is_in_transaction or self._codec is not CANONICAL

    def _setdefault_gen(self, key: K, default: V, ttl: float | None = None) -> OpGen[V]:
        data = yield from self._write_backend.setdefault_gen(
            encode_key(key), self._encode(default), encode_ttl(self._node, ttl)
        )
        return self._decode(key, data)

    def _update_gen(
        self, other: Any, pairs: dict[str, Any], guard: Guard = NOT_GIVEN, ttl: Ttl = NOT_GIVEN
    ) -> OpGen[None]:
        """Perform `update(other, **pairs)`, which takes its keys and values as `dict.update` does."""
        lifetime = encode_lifetime(self._node, ttl)
        if guard is not NOT_GIVEN and not hasattr(guard, "token"):  # the caller may have meant a key called "guard"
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
        if not items:
            return
        if self._has_classes:
            yield from self._keep_unknown_fields_gen(items)
        yield from self._write_backend.update_gen(items, guard_of(guard, self._node), lifetime)

    def _keep_unknown_fields_gen(self, items: dict[bytes, bytes]) -> OpGen[None]:
        """Add to the values in `items` the fields that exist only in the stored values."""
        stored = yield from self._backend.stored_gen(list(items))
        for (key, data), old in zip(items.items(), stored, strict=True):
            items[key] = self._merge(decode_key(key), old, data)

    def _clear_gen(self) -> OpGen[int]:
        return self._write_backend.clear_gen()

    def _compare_and_set_gen(
        self, key: K, expected: V | Absent, new: V | Absent, guard: Guard = NOT_GIVEN, ttl: Ttl = NOT_GIVEN
    ) -> OpGen[bool]:
        expected_data = None if isinstance(expected, Absent) else self._encode(expected)
        new_data = None if isinstance(new, Absent) else self._encode(new)
        key_data = encode_key(key)
        lifetime = encode_lifetime(self._node, ttl)
        backend = self._write_backend
        encoded_guard = guard_of(guard, self._node)
        comparison = yield from backend.compare_and_set_gen(key_data, expected_data, new_data, encoded_guard, lifetime)
        if comparison.is_match or not self._is_equal(comparison.actual, expected_data):
            return comparison.is_match
        # The backend compares bytes, and the key holds an equal value with another encoding. Only such a value can have
        # fields that this version of its class does not declare.
        stored = comparison.actual
        if new_data is not None:
            new_data = self._merge(key, stored, new_data)
        comparison = yield from backend.compare_and_set_gen(key_data, stored, new_data, encoded_guard, lifetime)
        return comparison.is_match


class _PastBase(_MapBase[K, V]):
    """The base class of `PastMap` and `AsyncPastMap`, which directs all reads to a fixed revision."""

    def __init__(self, present: _MapBase[K, V], revision: int) -> None:
        super().__init__(present._node, present.name, present._codec)
        self.revision = revision
        self._past_backend = self._backend_at(revision)

    def __repr__(self) -> str:
        return f"<coordlib.{type(self).__name__} {self.name!r} at {self.revision}>"

    @property
    def _read_backend(self) -> MapReads:
        return self._past_backend
