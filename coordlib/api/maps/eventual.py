"""
Eventually consistent maps, which are read and written locally and converge across processes shortly afterwards.

A background thread exchanges this process's `Replica` of the maps with the cluster's members. The classes here convert
between the application's values and the *states* that the replica stores. A key's state is a byte string with its value
and whatever is needed to merge concurrent writes. A deleted key still has a state, but one that is not *live*.

The map's *strategy*, which `resolve=` selects, builds and merges the states. It is `LastWriterWins`, `CounterStrategy`,
or `Causal`, which implements "keep-all", "set", "max" and "min". See also docs/guide/maps.md.
"""

from __future__ import annotations

from collections.abc import Callable, ItemsView, Iterable, Iterator, KeysView, MutableMapping, ValuesView
from functools import partial, reduce
from itertools import islice
from typing import TYPE_CHECKING, Any, Literal, cast, overload

from coordlib.api.base import NOT_GIVEN, K, Node, V, deadline_of, encode_name
from coordlib.api.context.lookup import check_for_escape
from coordlib.api.encoding.codec import Codec, decode_key, encode_key
from coordlib.api.encoding.values import HasValues
from coordlib.api.maps.arguments import TYPED_NONE, updated_items
from coordlib.api.maps.eventual_contents import ContentsLoader
from coordlib.api.maps.eventual_watches import AsyncEventualWatch, EventualWatch
from coordlib.api.maps.ranges import KeyRange, encode_keys, encode_range
from coordlib.api.maps.watches import AsyncWatch, Change, Watch
from coordlib.config.model import milliseconds
from coordlib.errors import KeyMissing, UsageError
from coordlib.eventual.clock import time_of
from coordlib.eventual.contents import Contents
from coordlib.eventual.replica import Replica
from coordlib.eventual.strategies import STRATEGIES, strategy_number
from coordlib.eventual.strategies.base import Stamp
from coordlib.eventual.strategies.causal import Causal
from coordlib.eventual.strategies.counter import CounterStrategy
from coordlib.eventual.strategies.last_writer_wins import LastWriterWins
from coordlib.operations.request import OpGen, Request
from coordlib.system.threads import check_may_wait
from coordlib.wire.messages import RequestKind

__all__ = ["AsyncEventualMap", "EventualMap", "ResolveStrategy"]

if TYPE_CHECKING:
    from typing import Unpack

    from _typeshed import SupportsKeysAndGetItem

    from coordlib.api.encoding.values import DefaultOrNone, DefaultOrNothing

ResolveStrategy = Literal["last-writer-wins", "keep-all", "counter", "set", "max", "min"]
"""The values of the argument `resolve` of `Cluster.map`."""


class _EventualMapBase(HasValues[K, V], MutableMapping[K, V]):
    """
    The base class of `EventualMap` and `AsyncEventualMap`.

    Nothing waits for another node once the map is loaded, so threads and tasks use the same methods to read and write.
    """

    def __init__(
        self, node: Node, name: str, resolve: str | None, codec: Codec | None = None, value_type: type[V] | None = None
    ) -> None:
        super().__init__(name, codec, value_type)
        encode_name(name, "map")  # raises if the name is invalid
        self._node = node
        self._resolve = resolve or LastWriterWins.name
        self._strategy = STRATEGIES[strategy_number(self._resolve)]
        self._loader = ContentsLoader(node, self.name, self._resolve)
        node.map_levels.add(self.name, is_eventual=True)

    def __repr__(self) -> str:
        return f"<coordlib.{type(self).__name__} {self.name!r}, {self._resolve}>"

    # -- reading

    def _decode_state(self, key: K, state: bytes) -> V:
        """Return the value that the application sees for a live state."""
        strategy = self._strategy
        if isinstance(strategy, LastWriterWins):
            return self._decode(key, strategy.value(state))
        if isinstance(strategy, CounterStrategy):
            return cast(V, strategy.value(state))
        assert isinstance(strategy, Causal)
        values = [self._decode(key, value) for value in strategy.values(state)]
        return cast(V, values if strategy.keeps_all else values[0])  # "max" and "min" have a single value

    def __getitem__(self, key: K) -> V:
        _, contents = self._loader.open()
        state = contents.live(encode_key(key))
        if state is None:
            raise self._missing(key)
        return self._decode_state(key, state)

    def get(self, key: K, default: DefaultOrNone = None) -> V | DefaultOrNone:  # type: ignore[assignment]
        """Return the value of `key`, or `default` if the key does not exist."""
        _, contents = self._loader.open()
        state = contents.live(encode_key(key))
        return default if state is None else self._decode_state(key, state)

    def get_many(self, keys: Iterable[K]) -> dict[K, V]:
        """
        Return a dict of those `keys` that exist and their values, in the order given.

        Each key is read separately from this process's copy, so the call is not atomic.

        Raises:
            UsageError: A key is invalid, or `keys` is a single key such as a str.
        """
        wanted = encode_keys(keys)
        _, contents = self._loader.open()
        states = {key: contents.live(data) for data, key in wanted.items()}
        return {key: self._decode_state(key, state) for key, state in states.items() if state is not None}

    def ttl(self, key: K) -> float | None:
        """
        Return the number of seconds until `key` expires in this process, or None if it has no ttl.

        Raise `KeyMissing` if the key does not exist.
        """
        replica, contents = self._loader.open()
        state = contents.live(encode_key(key))
        if state is None:
            raise self._missing(key)
        remaining_ms = replica.remaining_ms(contents, state)
        return None if remaining_ms is None else remaining_ms / 1000

    def __contains__(self, key: object) -> bool:
        _, contents = self._loader.open()
        return contents.live(encode_key(key)) is not None

    def __len__(self) -> int:
        _, contents = self._loader.open()
        return contents.count

    def __iter__(self) -> Iterator[K]:
        """Iterate over a snapshot of the keys in sorted order."""
        return iter(self.keys())

    def _live_states(self, **wanted: Unpack[KeyRange[K]]) -> Iterator[tuple[K, bytes]]:
        """Return the live keys in a range with their states, in key order."""
        (start, stop), limit = encode_range(**wanted)
        _, contents = self._loader.open()
        keys = sorted(key for key in contents.listed_keys.copy() if start <= key and (stop is None or key < stop))
        states = ((key, contents.live(key)) for key in keys)
        live_states = ((decode_key(key), state) for key, state in states if state is not None)
        return islice(live_states, limit)

    def snapshot(self, **wanted: Unpack[KeyRange[K]]) -> dict[K, V]:
        """
        Return the contents of the map as a dict in key order.

        Pass `prefix=`, `start=`, `stop=` or `limit=` to select a range of keys. See `coordlib.types.KeyRange`.
        """
        return {key: self._decode_state(key, state) for key, state in self._live_states(**wanted)}

    def items(self, **wanted: Unpack[KeyRange[K]]) -> ItemsView[K, V]:
        """Return the items of a `snapshot`. The view does not reflect later changes to the map."""
        return self.snapshot(**wanted).items()

    def values(self, **wanted: Unpack[KeyRange[K]]) -> ValuesView[V]:
        """Return the values of a `snapshot`. The view does not reflect later changes to the map."""
        return self.snapshot(**wanted).values()

    def keys(self, **wanted: Unpack[KeyRange[K]]) -> KeysView[K]:
        """Return the keys of a `snapshot`. The view does not reflect later changes to the map."""
        return {key: None for key, _ in self._live_states(**wanted)}.keys()

    # -- writing

    def _change_state(self, key: K, change: Callable[[bytes, Stamp], bytes]) -> bytes:
        """
        Replace the state of `key` with `change(state, stamp)`, and return the old state.

        The stamp identifies this write by its time and its process. A key that was never written has the state b"".
        """
        replica, contents = self._open_for_write()
        return replica.write(contents, encode_key(key), change)

    def _open_for_write(self) -> tuple[Replica, Contents]:
        check_for_escape(self._node)
        # Refuse a write from a finalizer that the garbage collector runs on coordlib's own thread, because that thread
        # may be in the middle of changing the replica.
        check_may_wait()
        opened = self._loader.open_for_write()
        # The members refuse writes from a process with a read-only key. The caller does not wait for their answer and
        # would never find out, so refuse the write here too.
        if (claims := self._node.driver.read_only_claims) is not None:
            raise claims.denial("writing to an eventual map")
        return opened

    def __setitem__(self, key: K, value: V) -> None:
        self.put(key, value)

    def put(self, key: K, value: V, *, ttl: float | None = None) -> None:
        """
        Set `key` to `value` and return immediately. Other processes receive the change as soon as they are reachable.

        Args:
            ttl: The number of seconds after which the value expires in every process, unless it is written again. The
                maximum is one day, and only last-writer-wins maps support it.

        Raises:
            QuotaExceeded: The eventual maps have reached their memory limit. Keys can still be deleted.
            UsageError: The value cannot be stored, or the map holds counters.
        """
        strategy = self._strategy
        ttl_ms = 0 if ttl is None else milliseconds(ttl, "ttl")  # to the strategy, 0 means that it never expires
        if isinstance(strategy, LastWriterWins):
            data = self._encode(value)
            if self._has_classes:  # keep the fields that only another process's version of the class knows
                _, contents = self._loader.open_for_write()
                if stored := contents.live(encode_key(key)):
                    data = self._merge(key, strategy.value(stored), data)
            # `strategy.put` builds a state from the new value alone, which is then merged like another process's write.
            self._change_state(key, lambda state, stamp: strategy.merge(state, strategy.put(data, stamp, ttl_ms)))
            return
        if ttl is not None:
            raise UsageError(f"ttl= needs resolve='last-writer-wins'; map {self.name!r} has {self._resolve!r}")
        if not isinstance(strategy, Causal):
            raise UsageError(
                "a counter cannot be set, because additions by other processes would be lost: use add(key, amount)"
            )
        values = self._encode_causal_values(key, value, strategy)
        self._change_state(key, lambda state, stamp: strategy.put(state, values, stamp))

    def _encode_causal_values(self, key: K, value: V, strategy: Causal) -> list[bytes]:
        """Encode the argument of `put`, which is a collection for "keep-all" and "set", or else a single value."""
        if not strategy.keeps_all:  # "max" or "min"
            if type(value) not in (int, float, str):
                raise UsageError(f"{self._resolve} only compares int, float and str; got {value!r:.50}")
            return [self._encode(value)]
        if not isinstance(value, list | tuple | set | frozenset):
            raise UsageError(
                f"a value of map {self.name!r} must be a list, because the map keeps several values "
                f"per key; got {value!r:.50}"
            )
        values = [self._encode(element) for element in value]
        if self._has_classes:
            return self._merge_all(key, self._stored_values(key, strategy), values)
        return values

    def setdefault(self, key: K, default: V = TYPED_NONE, *, ttl: float | None = None) -> V:
        """Return the value of `key`, setting it to `default` first if it is missing. See `put` for `ttl`."""
        try:
            return self[key]
        except KeyError:
            self.put(key, default, ttl=ttl)
            return default

    @overload
    def update(self, other: SupportsKeysAndGetItem[K, V], /, *, ttl: float | None = ..., **pairs: V) -> None: ...

    @overload
    def update(self, other: Iterable[tuple[K, V]] = ..., /, *, ttl: float | None = ..., **pairs: V) -> None: ...

    def update(self, other: Any = NOT_GIVEN, /, *, ttl: float | None = NOT_GIVEN, **pairs: Any) -> None:
        """Set several keys by calling `put` for each of them in turn. See `Map.update` for the arguments."""
        if "guard" in pairs:
            raise UsageError(
                "an eventual map cannot check a guard, so nothing was written. Use a linearizable map, or "
                "update({'guard': ...}) to set the key 'guard'"
            )
        for key, value in updated_items(other, pairs, ttl):
            self.put(key, value, ttl=None if ttl is NOT_GIVEN else ttl)

    def add(self, key: K, value: Any = 1) -> None:
        """Add `value` to the counter stored at `key` or, if the map holds sets, add it as an element of the set."""
        strategy = self._strategy
        if isinstance(strategy, CounterStrategy):
            if type(value) is not int:
                raise UsageError(f"a counter only accepts integers; got {value!r:.50}")
            replica, contents = self._open_for_write()

            def add(state: bytes, stamp: Stamp) -> bytes:
                return strategy.add(state, value, stamp, time_of(replica.absent_from_ms))

            replica.write(contents, encode_key(key), add)
        else:
            set_strategy = self._require_set_strategy("add")
            data = self._encodings_of(key, value, set_strategy)[0]  # an equal element keeps its stored encoding
            self._change_state(key, lambda state, stamp: set_strategy.add(state, data, stamp))

    def discard(self, key: K, value: Any) -> None:
        """Remove `value` from the set stored at `key`, if it is present in this process's copy."""
        strategy = self._require_set_strategy("discard")
        self._loader.open()  # only an element that has arrived can be removed
        encodings = self._encodings_of(key, value, strategy)
        self._change_state(key, lambda state, _: reduce(strategy.discard, encodings, state))

    def _stored_values(self, key: K, strategy: Causal) -> list[bytes]:
        _, contents = self._loader.open_for_write()
        state = contents.live(encode_key(key))
        return [] if state is None else strategy.values(state)

    def _encodings_of(self, key: K, element: Any, strategy: Causal) -> list[bytes]:
        """
        Return every stored encoding of `element` in the set at `key`, or its current encoding if it is not in the set.

        There can be several encodings, because each version of the element's class encodes it differently.
        """
        data = self._encode(element)
        stored = self._stored_values(key, strategy) if self._has_classes else []
        matches = [encoding for encoding in stored if self._is_equal(encoding, data)]
        return matches or [data]

    def _require_set_strategy(self, method: str) -> Causal:
        """Return the map's strategy, or raise UsageError on behalf of `method` if the map does not hold sets."""
        strategy = self._strategy
        if not isinstance(strategy, Causal) or strategy.name != "set":
            raise UsageError(f"{method}() needs resolve='set'; map {self.name!r} has {self._resolve!r}")
        return strategy

    def delete(self, key: K) -> bool:
        """
        Remove `key`, and return True if it was in this process's copy.

        With last-writer-wins, this also removes any earlier write that has not arrived yet, even if it returns False.
        So do `del` and `pop` with a default. The other strategies remove only what this process has seen.

        Raises:
            NoQuorum: The map has never been loaded, and its strategy is not last-writer-wins.
        """
        if not isinstance(self._strategy, LastWriterWins):
            self._loader.open()
        replica, contents = self._open_for_write()
        state = replica.write(contents, encode_key(key), partial(self._removed, replica))
        return self._strategy.is_live(state)

    def _removed(self, replica: Replica, state: bytes, stamp: Stamp) -> bytes:
        """Return the state of a key after its deletion."""
        strategy = self._strategy
        if isinstance(strategy, LastWriterWins) and not strategy.is_live(state):
            return strategy.remove(state, stamp, replica.unseen_writes_ms)
        return strategy.remove(state, stamp)

    def __delitem__(self, key: K) -> None:
        _, contents = self._open_for_write()
        was_loaded = contents.is_loaded  # otherwise, this process cannot tell that the key is missing
        if not self.delete(key) and (was_loaded or not isinstance(self._strategy, LastWriterWins)):
            raise self._missing(key)

    def pop(self, key: K, default: DefaultOrNothing = NOT_GIVEN) -> V | DefaultOrNothing:
        """
        Remove `key` and return its value. If the key is missing, return `default` or raise KeyMissing.

        Raises:
            ValueUnreadable: The value cannot be decoded. It stays in the map.
        """
        while True:
            _, contents = self._loader.open()
            state = contents.live(encode_key(key))
            if state is None and default is NOT_GIVEN:
                raise self._missing(key)
            # Decoding runs the application's code, so it must not happen under the replica's lock.
            value = default if state is None else self._decode_state(key, state)
            if self._delete_if_unchanged(key, state):
                return value

    def popitem(self) -> tuple[K, V]:
        """Remove the first key, and return it with its value. Raise KeyMissing if the map is empty. See `pop`."""
        while first := next(self._live_states(limit=1), None):
            key, state = first
            value = self._decode_state(key, state)
            if self._delete_if_unchanged(key, state):
                return key, value
        raise KeyMissing(f"map {self.name!r} is empty")

    def _delete_if_unchanged(self, key: K, expected: bytes | None) -> bool:
        """Delete `key` and return True if its live state is `expected`, or if it is missing and that is None."""
        replica, contents = self._open_for_write()

        def is_expected(state: bytes) -> bool:
            return (state if self._strategy.is_live(state) else None) == expected

        def remove(state: bytes, stamp: Stamp) -> bytes:
            return self._removed(replica, state, stamp) if is_expected(state) else state

        return is_expected(replica.write(contents, encode_key(key), remove))

    def clear(self) -> None:
        """Remove all the keys that are currently in this process's copy. A key that arrives later stays."""
        for key in self:
            self.delete(key)

    # -- flushing

    def _flush_gen(self, timeout: float | None) -> OpGen[None]:
        node = self._node
        if timeout == -1:  # the default of `flush`
            timeout = node.request_timeout_ms / 1000
        deadline_ms = deadline_of(node, timeout)
        replica, contents = self._loader.open(wait=False)
        yield from self._loader.first_use_gen(contents)
        replica.check_strategy(contents)
        yield Request(RequestKind.FLUSH, b"", deadline_ms, sequence=replica.written)


class EventualMap(_EventualMapBase[K, V]):
    """
    A dict that stays available during any network partition, and whose copies converge afterwards.

    Create one with `Cluster.map`::

        presence = cluster.map("presence", consistency="eventual")
        presence.put("ada", "online", ttl=30)
        print(presence.get("ada"))

    Reads and writes use this process's copy and do not wait for other processes. The copies converge whenever the
    processes can reach each other. `resolve=` determines the outcome of concurrent writes to the same key (see
    docs/guide/maps.md). Values are lists with "keep-all" and "set", and integers with "counter". With "max"
    and "min", numbers sort before strings. A set compares its elements as stored, so `1` and `1.0` differ. With
    last-writer-wins, a write always wins over those that its process has seen. A map's strategy cannot be changed
    later.

    A write becomes durable shortly after it returns, when it reaches a member's disk (or etcd, if the log is stored
    there). Call `flush` to wait for that. `close()` waits until one member has the write, but for at most a second if
    no member is reachable.

    The first use of a map loads its keys from a member, and so does the first use after a fork or a restart. Until they
    have arrived, a read waits, and raises `NoQuorum` if no member has sent any for `request_timeout`. The first write
    waits too, but continues after a second of silence. Writes that depend on the stored value count as reads:
    `setdefault`, `pop`, `popitem`, `clear`, `discard`, and a deletion unless the strategy is last-writer-wins.

    A large map may take up to a minute to load, or `request_timeout` if that is longer. The records of its deleted keys
    are loaded too. A map can be loaded from any member, except one that is new or has lost its disk and has not yet
    reached a majority. A newly loaded copy can lack the latest writes, without any warning. If a key's value has not
    arrived yet, a write to that key cannot preserve the value's unknown fields.

    Eventual maps have these limits:

    * A key can be 4 KiB long, and its state (the value and its merge metadata) can take 256 KiB. Every change sends the
      whole state, so limit a set to a few hundred elements. Except with last-writer-wins, the state also grows each
      time a newly started cluster object writes to the key. For a counter, it grows by 31 bytes. Deleting the key frees
      that space only after three days.
    * All eventual maps together can hold 256 MiB, and twice that including remembered deletions. Each key and each
      deletion takes about 300 bytes extra. Each process checks the limit independently, so concurrent writes can exceed
      it.
    * A cluster object can use 4,096 eventual maps in its lifetime, so do not create one for each user.
    * A cluster object detects that a name is used both for an eventual map and at another consistency level, but it
      only remembers the first 10,000 names of each kind.
    * Deletions are remembered for three days, or longer if clocks are wrong. A process that was cut off for longer than
      that reloads everything, and loses those of its older writes that reached only a minority. If a member has been
      away for that long, start it while an up-to-date member is reachable. If it first forms a majority with members
      that have no data, deleted values can come back.
    * Prefer a `ttl` to deleting very many keys, because expired keys are forgotten immediately once the remembered
      deletions take 16 MiB. If an older write to a forgotten key arrives afterwards, it is treated as new. Above the
      same threshold, the deletion of a key that did not exist is forgotten after an hour. Above 128 MiB, it is
      forgotten immediately.

    A process exchanges changes with one member, preferably on its own host. If that member is silent for 2 to 4 seconds
    or cut off for 5 seconds, the process switches to another one without losing writes. It switches back 10 seconds
    after the first member recovers.
    """

    def flush(self, *, timeout: float | None = -1) -> None:
        """
        Wait until all writes to eventual maps made through this cluster object are durable.

        A write is durable once it is stored on a member's disk or in etcd.

        Flush before you call `close()`, which drops any writes that it cannot deliver. If you restart the cluster
        object afterwards, `flush()` succeeds even though those writes have been lost.

        A member without a `data_dir`, such as that of `local()`, keeps the writes only in memory.

        Args:
            timeout: The maximum time to wait, in seconds. None waits indefinitely, and -1 uses the request timeout.

        Raises:
            CommitTimeout: The writes are not durable yet. They are not lost unless the cluster object is closed.
            StartError: The cluster object could not start. The writes are sent after its next start.
        """
        self._node.run(self._flush_gen(timeout), "eventual.wait", self.name)

    def watch(
        self,
        key: K = NOT_GIVEN,
        *,
        prefix: str | bytes | None = None,
        on_change: Callable[[Change[K, V]], object] | None = None,
    ) -> Watch[K, V]:
        """
        Watch `key`, or all keys if it is omitted, for changes made by any process from now on. See `Map.watch`.

        If a key changes several times before the consumer reads from the watch, the changes are merged into one that
        goes from the first value to the last. The time of a change comes from the writer's clock, and its revision is
        always 0.

        After a fork, or after the cluster is closed and restarted, a callback receives every key again. It is not
        notified about keys that were dropped by `close()`. It also receives every key if the map's contents had not
        arrived when this method returned.
        """
        watch = EventualWatch(self._loader, self._decode_state, key, prefix, has_callback=on_change is not None)
        return watch._set_up(on_change)


class AsyncEventualMap(_EventualMapBase[K, V]):
    """
    The asyncio version of `EventualMap`.

    Only `flush` and watches are awaited. Reads and writes are ordinary calls, such as `online["ada"] = 1`. As a result,
    the first use of a map blocks the event loop while its keys arrive. To avoid that, await `flush()` during start-up.
    Once a read has waited for `request_timeout` in vain, further reads in the loop raise `NoQuorum` without waiting.
    """

    async def flush(self, *, timeout: float | None = -1) -> None:
        """Wait until all writes to eventual maps are durable. See `EventualMap.flush`."""
        await self._node.arun(self._flush_gen(timeout), "eventual.wait", self.name)

    def watch(
        self,
        key: K = NOT_GIVEN,
        *,
        prefix: str | bytes | None = None,
        on_change: Callable[[Change[K, V]], object] | None = None,
    ) -> AsyncWatch[K, V]:
        """Watch `key` for changes, which you can iterate over with `async for`. See `EventualMap.watch`."""
        watch = AsyncEventualWatch(self._loader, self._decode_state, key, prefix, has_callback=on_change is not None)
        return watch._set_up(on_change)
