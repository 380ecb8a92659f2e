"""
Eventual maps: written and read in this process, without the cluster, and the same everywhere soon after.

Nothing here waits for another node, except `flush`. So threads and tasks use the same methods. See docs/guide/consistency.md.
"""

from __future__ import annotations

import logging
from collections import deque
from collections.abc import Callable, ItemsView, Iterator, KeysView, MutableMapping, ValuesView
from contextlib import suppress
from datetime import UTC, datetime
from functools import reduce
from itertools import islice
from typing import TYPE_CHECKING, Any, Final, cast

from coordlib.api.core.base import NOT_GIVEN, Node, Revision, deadline_of
from coordlib.api.core.codec import (
    EVERYTHING,
    Codec,
    Unfit,
    decode_key,
    encode_key,
    encode_name,
    key_range,
)
from coordlib.api.core.scope import current_buffer
from coordlib.api.core.values import HasValues, K, V
from coordlib.api.core.versions import merge_all
from coordlib.api.maps.map import KeyRange, encode_range, updated_items
from coordlib.api.maps.watches import AsyncWatch, Change, Watch, _WatchBase, only
from coordlib.config import milliseconds
from coordlib.errors import CommitTimeout, ForkedError, NoQuorum, UsageError
from coordlib.eventual.clock import milliseconds_of
from coordlib.eventual.replica import Contents, Replica, Watcher
from coordlib.eventual.strategies import (
    STRATEGIES,
    Causal,
    CounterStrategy,
    LastWriterWins,
    Stamp,
    strategy_number,
)
from coordlib.ops.request import Join, OpGen, Request, run, wake_all
from coordlib.wire.messages import RequestKind

__all__ = ["AsyncEventualMap", "EventualMap"]

if TYPE_CHECKING:
    from typing import Unpack

    from coordlib.api.core.values import DefaultOrNone, DefaultOrNothing

log = logging.getLogger("coordlib")

FIRST_READ_MS: Final = 1000
"""The first use of a map goes on without its contents if no key has arrived for so long."""


def _replica_of(node: Node) -> Replica:
    """Raises if the node is closed or has stopped: its replica then neither hears nor sends a change."""
    driver = node.driver
    if driver.fatal is not None:
        raise driver.fatal.with_traceback(None)
    return driver.replica


class _EventualMapBase(HasValues[K, V], MutableMapping[K, V]):
    """What `EventualMap` and `AsyncEventualMap` share: everything that does not wait."""

    def __init__(
        self,
        node: Node,
        name: str,
        resolve: str | None,
        codec: Codec | None = None,
        value_type: type[V] | None = None,
    ) -> None:
        super().__init__(name, codec, value_type)
        encode_name(name, "map")  # raises if it cannot be one
        self._node = node
        self._resolve = resolve or LastWriterWins.name
        self._strategy = STRATEGIES[strategy_number(self._resolve)]
        self._opened: tuple[Replica, Contents] | None = None

    def __repr__(self) -> str:
        return f"<coordlib.{type(self).__name__} {self.name!r}, {self._resolve}>"

    def _open(self) -> tuple[Replica, Contents]:
        """
        The replica of this process, and the map in it. The first use of a map waits until it was read from a member.

        Raises:
            UsageError: In a transaction; or the map is known with another strategy.
            ForkedError, ClusterClosed, FatalError: The node cannot be used any more.
        """
        if current_buffer(self._node) is not None:
            raise UsageError(
                f"the eventual map {self.name!r} cannot be used in a transaction, which could not undo or repeat that: use it "
                "before or after, or a map without consistency='eventual'"
            )
        replica, opened = _replica_of(self._node), self._opened
        if opened is None or opened[0] is not replica:  # the first use in this runtime
            contents = replica.open(self.name, self._resolve)
            if not contents.was_awaited:
                run(self._node.driver, self._first_read_gen(contents))
                contents.was_awaited = True
            opened = self._opened = replica, contents
        replica.check_strategy(opened[1])
        return opened

    def _first_read_gen(self, contents: Contents) -> OpGen[None]:
        """Wait while the keys of the map arrive, at most for about the request timeout."""
        node, count = self._node, -1
        deadline_ms = node.clock() + node.request_timeout_ms
        while count < len(contents.entries) and node.clock() < deadline_ms:
            count = len(contents.entries)
            with suppress(CommitTimeout):
                return (yield from self._wait_gen(0, node.clock() + FIRST_READ_MS))
        log.warning(
            "the eventual map %r is used before all of its keys have arrived; the others come later",
            self.name,
            extra={"event": "eventual.incomplete", "map": self.name},
        )

    # -- reading

    def _value(self, key: K, state: bytes) -> V:
        strategy = self._strategy
        if isinstance(strategy, LastWriterWins):
            return self._decode(key, strategy.value(state))
        if isinstance(strategy, CounterStrategy):
            return cast(V, strategy.value(state))
        assert isinstance(strategy, Causal)
        values = [self._decode(key, value) for value in strategy.values(state)]
        return cast(V, values if strategy.keeps_all else values[0])

    def __getitem__(self, key: K) -> V:
        state = self._open()[1].live(encode_key(key))
        if state is None:
            raise self._missing(key)
        return self._value(key, state)

    def get(self, key: K, default: DefaultOrNone = None) -> V | DefaultOrNone:  # type: ignore[assignment]
        """The value, or `default`."""
        state = self._open()[1].live(encode_key(key))
        return default if state is None else self._value(key, state)

    def ttl(self, key: K) -> float | None:
        """Return the number of seconds until a key expires in this process, or None if it has no ttl. Raises `KeyMissing`."""
        replica, contents = self._open()
        state = contents.live(encode_key(key))
        if state is None:
            raise self._missing(key)
        remaining_ms = replica.remaining_ms(contents, state)
        return None if remaining_ms is None else remaining_ms / 1000

    def __contains__(self, key: object) -> bool:
        return self._open()[1].live(encode_key(key)) is not None

    def __len__(self) -> int:
        return self._open()[1].count

    def __iter__(self) -> Iterator[K]:
        """The keys as they are now, in their order."""
        return iter(self.keys())

    def _states(self, **wanted: Unpack[KeyRange[K]]) -> Iterator[tuple[K, bytes]]:
        (first, end), limit = encode_range(**wanted)
        contents = self._open()[1]
        keys = sorted(key for key in contents.entries.copy() if first <= key and (end is None or key < end))
        found = ((decode_key(key), state) for key in keys if (state := contents.live(key)) is not None)
        return islice(found, limit)

    def snapshot(self, **wanted: Unpack[KeyRange[K]]) -> dict[K, V]:
        """
        The whole map as a dict in the order of the keys.

        `prefix=`, `start=`, `stop=` and `limit=` select a part of it: see `coordlib.types.KeyRange`.
        """
        return {key: self._value(key, state) for key, state in self._states(**wanted)}

    def items(self, **wanted: Unpack[KeyRange[K]]) -> ItemsView[K, V]:
        """The items of `snapshot`: they do not follow the map."""
        return self.snapshot(**wanted).items()

    def values(self, **wanted: Unpack[KeyRange[K]]) -> ValuesView[V]:
        """The values of `snapshot`: they do not follow the map."""
        return self.snapshot(**wanted).values()

    def keys(self, **wanted: Unpack[KeyRange[K]]) -> KeysView[K]:
        """The keys of `snapshot`: they do not follow the map."""
        return {key: None for key, _ in self._states(**wanted)}.keys()

    # -- writing

    def _write(self, key: K, change: Callable[[bytes, Stamp], bytes]) -> bytes:
        replica, contents = self._open()
        # Members refuse these changes, too, but the caller does not wait for their answer.
        if (claims := self._node.driver.read_only_claims) is not None:
            raise claims.denial("writing to an eventual map")
        return replica.write(contents, encode_key(key), change)

    def __setitem__(self, key: K, value: V) -> None:
        self.put(key, value)

    def put(self, key: K, value: V, *, ttl: float | None = None) -> None:
        """
        Set a key. Returns at once; the others hear of it as soon as they can be reached.

        Args:
            ttl: The value disappears everywhere after so many seconds, unless it is put again. At most a day, and only with
                last-writer-wins.

        Raises:
            QuotaExceeded: The eventual maps need too much memory. Deletions still work.
            UsageError: The value cannot be stored, or this is a counter.
        """
        strategy = self._strategy
        ttl_ms = 0 if ttl is None else milliseconds(ttl, "ttl")
        if isinstance(strategy, LastWriterWins):
            data = self._encode(value)
            if self._has_classes and (state := self._open()[1].live(encode_key(key))):
                data = self._merge(key, strategy.value(state), data)
            self._write(key, lambda state, stamp: strategy.merge(state, strategy.put(data, stamp, ttl_ms)))
            return
        if ttl is not None:
            raise UsageError(
                f"ttl= needs resolve='last-writer-wins'; map {self.name!r} has {self._resolve!r}"
            )
        if not isinstance(strategy, Causal):
            raise UsageError(
                "a counter is not set, because adds of others would be lost: use add(key, amount)"
            )
        if strategy.keeps_all:
            if not isinstance(value, list | tuple | set | frozenset):
                raise UsageError(
                    f"a value of map {self.name!r} is a list, because it keeps several; got {value!r:.50}"
                )
            values = [self._encode(each) for each in value]
            if self._has_classes and (stored := self._stored(key, strategy)):
                try:
                    values = merge_all(self._codec, stored, values)
                except Unfit as unfit:
                    raise self._unfit(key, stored[0], unfit) from None
        elif type(value) in (int, float, str):
            values = [self._encode(value)]
        else:
            raise UsageError(f"{self._resolve} compares int, float and str; got {value!r:.50}")
        self._write(key, lambda state, stamp: strategy.put(state, values, stamp))

    def setdefault(self, key: K, default: Any = None, *, ttl: float | None = None) -> V:
        """Return the value. A missing key is set to `default` first, with the `ttl`: see `put`."""
        try:
            return self[key]
        except KeyError:
            self.put(key, default, ttl=ttl)
            return cast(V, default)

    def update(self, other: Any = NOT_GIVEN, /, *, ttl: float | None = NOT_GIVEN, **pairs: Any) -> None:
        """`put` one key after the other. For the arguments, see `Map.update`."""
        for key, value in updated_items(other, pairs, ttl):
            self.put(key, value, ttl=None if ttl is NOT_GIVEN else ttl)

    def add(self, key: K, value: Any = 1) -> None:
        """Add an amount to a counter, or an element to a set."""
        strategy = self._strategy
        if isinstance(strategy, CounterStrategy):
            if type(value) is not int:
                raise UsageError(f"a counter counts integers; got {value!r:.50}")
            self._write(key, lambda state, stamp: strategy.add(state, value, stamp))
        else:
            elements = self._set("add")
            data = self._forms(key, value, elements)[0]
            self._write(key, lambda state, stamp: elements.add(state, data, stamp))

    def discard(self, key: K, value: Any) -> None:
        """Remove an element from a set, if it is there."""
        elements = self._set("discard")
        forms = self._forms(key, value, elements)
        self._write(key, lambda state, _: reduce(elements.discard, forms, state))

    def _stored(self, key: K, strategy: Causal) -> list[bytes]:
        state = self._open()[1].live(encode_key(key))
        return [] if state is None else strategy.values(state)

    def _forms(self, key: K, element: Any, strategy: Causal) -> list[bytes]:
        """An element as the set has it: each version of its class encodes it differently. A new one has one form."""
        data = self._encode(element)
        stored = self._stored(key, strategy) if self._has_classes else []
        return [each for each in stored if self._is_equal(each, data)] or [data]

    def _set(self, method: str) -> Causal:
        strategy = self._strategy
        if not isinstance(strategy, Causal) or strategy.name != "set":
            raise UsageError(f"{method}() needs resolve='set'; map {self.name!r} has {self._resolve!r}")
        return strategy

    def delete(self, key: K) -> bool:
        """Remove a key. Returns whether it was there."""
        return self._remove(key) is not None

    def _remove(self, key: K) -> bytes | None:
        """Returns the state that was there."""
        strategy = self._strategy

        def remove(state: bytes, stamp: Stamp) -> bytes:
            return strategy.remove(state, stamp) if state and strategy.is_live(state) else state

        state = self._write(key, remove)
        return state if state and strategy.is_live(state) else None

    def __delitem__(self, key: K) -> None:
        if not self.delete(key):
            raise self._missing(key)

    def pop(self, key: K, default: DefaultOrNothing = NOT_GIVEN) -> V | DefaultOrNothing:
        """Remove a key and return its value."""
        state = self._remove(key)
        if state is not None:
            return self._value(key, state)
        if default is NOT_GIVEN:
            raise self._missing(key)
        return default

    def clear(self) -> None:
        """Remove all keys that are there now."""
        for key in self:
            self.delete(key)

    def _flush_gen(self, timeout: float | None) -> OpGen[None]:
        node = self._node
        deadline_ms = deadline_of(node, node.request_timeout_ms / 1000 if timeout == -1 else timeout)
        return self._wait_gen(self._open()[0].written, deadline_ms)

    def _wait_gen(self, written: int, deadline_ms: int) -> OpGen[None]:
        """Wait until the write of this number is safe, and a client has read all of its maps."""
        yield Request(RequestKind.FLUSH, b"", deadline_ms, sequence=written)


# --- watches ----------------------------------------------------------------------------------------------

LOOK_MS: Final = 1000
"""A watch looks so often whether its cluster was closed."""


class _Following(_WatchBase[K, V]):
    """What a watch does here: it looks at the replica of this process."""

    def __init__(self, map: _EventualMapBase[K, V], key: K, prefix: str | bytes | None) -> None:
        if key is not NOT_GIVEN and prefix is not None:
            raise UsageError("a watch has a key or a prefix, not both")
        self._node, self._name = map._node, map.name
        self._map, self._decode = map, map._value
        span = EVERYTHING
        if key is not NOT_GIVEN:
            span = only(encode_key(key))
        elif prefix is not None:
            span = key_range(prefix)
        self._has_begun = True
        self._is_closed = False
        self._span = span
        self._follow(*map._open())

    def _follow(self, replica: Replica, contents: Contents) -> None:
        self._replica, self._contents, self._watcher = replica, contents, Watcher(*self._span)
        replica.watch(contents, self._watcher)

    def resume(self) -> None:
        """A new replica begins empty. So the callback gets every key once more."""
        replica = self._node.driver.replica
        if replica is not self._replica:
            self._follow(replica, replica.open(self._name, self._map._resolve))
        super().resume()

    @property
    def revision(self) -> Revision:
        """0: eventual maps have no revisions."""
        return Revision(0)

    def close(self) -> None:
        self._is_closed = True
        self._node.background.pop(self, None)
        self._replica.unwatch(self._contents, self._watcher)

    def __del__(self) -> None:
        if hasattr(self, "_watcher"):
            self.close()

    @property
    def _found(self) -> deque[Any]:
        return self._watcher.taken

    def _note_told(self, change: Change[K, V]) -> None:
        """It has no history to lose."""

    def _wait_gen(self) -> OpGen[None]:
        node, replica, watcher = self._node, self._replica, self._watcher

        def look(request: Request) -> None:
            def wake() -> None:
                request.reply = b""
                wake_all([request])

            replica.take(watcher, wake)
            if watcher.taken:
                wake()

        while not watcher.taken and not self._is_closed:
            if _replica_of(node) is not replica:
                raise ForkedError(
                    "this watch began before a fork or a restart, and hears of nothing: begin a new one"
                )
            with suppress(NoQuorum):  # nothing has changed yet
                yield Join(look, node.clock() + LOOK_MS)
            replica.take(watcher, lambda: None)

    def _show(self, found: Any) -> Change[K, V]:
        key_data, old = found
        key: K = decode_key(key_data)
        strategy = self._contents.strategy
        new, _ = self._contents.entries.get(key_data, (b"", 0))
        states = [state if state and strategy.is_live(state) else None for state in (new, old)]
        time = datetime.fromtimestamp(milliseconds_of(strategy.time(new)) / 1000, UTC)
        return Change(Revision(0), time, key, *self._values(key, *states))


class _EventualWatch(_Following[K, V], Watch[K, V]):
    pass


class _AsyncEventualWatch(_Following[K, V], AsyncWatch[K, V]):
    pass


# --- for users --------------------------------------------------------------------------------------------


class EventualMap(_EventualMapBase[K, V]):
    """
    A dict that stays available in every partition: `cluster.map("presence", consistency="eventual")`.

    Reads and writes use this process's copy, and wait for nobody. When processes can reach each other, their copies become
    equal. If two write the same key at the same time, `resolve=` says what happens: see docs/guide/consistency.md.
    With "keep-all" and "set" a value is a list, with "counter" an integer.

    A write is safe when it is on the disk of a member (or in etcd, if the log is there). That takes a moment, and
    `flush` waits for it. `close()` waits until one member has it, for at most a second if it cannot reach a member.

    The first use of a map gets the present contents from a member. If no key arrives for a second, or after
    `request_timeout`, it logs a warning and goes on with what it has. The rest comes later.

    .. versionadded:: 0.1
    """

    def flush(self, *, timeout: float | None = -1) -> None:
        """
        Wait until everything that this cluster handle has written to eventual maps is on a member's disk, or in etcd.

        Flush before you call `close()`, which drops the writes that it cannot deliver. If you start the handle again,
        `flush()` succeeds although those writes are lost.

        Args:
            timeout: Seconds. None: without a limit. -1: the request timeout.

        Raises:
            CommitTimeout: It is not safe yet. Nothing is lost until this handle is closed.
        """
        self._node.run(self._flush_gen(timeout))

    def watch(
        self,
        key: K = NOT_GIVEN,
        *,
        prefix: str | bytes | None = None,
        on_change: Callable[[Change[K, V]], object] | None = None,
    ) -> Watch[K, V]:
        """
        The changes of a key from now on, wherever they are made. Without a key: of all keys. See `Map.watch`.

        If a key changes several times before the consumer looks, it gets one change, from the first to the last value. The
        time is that of the write, by its writer's clock. The revision is 0.

        After a fork, or a `close()` and a new start, a callback gets every key once more.
        It does not hear of keys that `close()` has dropped.
        """
        return _EventualWatch(self, key, prefix)._begin(on_change)


class AsyncEventualMap(_EventualMapBase[K, V]):
    """
    `EventualMap` for tasks. Only `flush` and watches have an `await`; reads and writes have none: `online["ada"] = 1`.

    So the first use of a map blocks the event loop while its contents arrive. Use a large map once when the process starts.

    .. versionadded:: 0.1
    """

    async def flush(self, *, timeout: float | None = -1) -> None:
        """Wait until the writes to eventual maps are on a disk. See `EventualMap.flush`."""
        await self._node.arun(self._flush_gen(timeout))

    def watch(
        self,
        key: K = NOT_GIVEN,
        *,
        prefix: str | bytes | None = None,
        on_change: Callable[[Change[K, V]], object] | None = None,
    ) -> AsyncWatch[K, V]:
        """The changes of a key from now on: `async for change in m.watch("ada")`. See `EventualMap.watch`."""
        return _AsyncEventualWatch(self, key, prefix)._begin(on_change)
