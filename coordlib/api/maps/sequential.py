"""
Sequential maps: `SequentialMap` for threads, `AsyncSequentialMap` for tasks. Reads are local.

They are the replicated maps of `map`; only reads differ. Each process reads its own copy of the map. A single key is read in
the caller's thread, without a lock: see `node.client.copies`. Everything else, and a single key while the node thread is
changing the copy, is a request to the handle's node thread.
"""

from __future__ import annotations

import marshal
from collections.abc import Callable, Iterable
from contextlib import suppress
from dataclasses import fields, is_dataclass
from enum import Enum
from typing import TYPE_CHECKING, Any, Final, cast

from coordlib.api.core.base import Absent, Node, Revision
from coordlib.api.core.codec import CANONICAL, Codec, encode_key
from coordlib.api.core.routing import shard_for
from coordlib.api.core.scope import current_block, current_buffer
from coordlib.api.core.values import K, V
from coordlib.api.maps.backends import LocalMap, reach_gen
from coordlib.api.maps.map import AsyncMap, Map, _MapBase
from coordlib.api.maps.watches import revision_gen
from coordlib.errors import CoordError
from coordlib.machine.maps import VALUE_AT
from coordlib.ops.request import OpGen

if TYPE_CHECKING:
    from coordlib.api.core.values import DefaultOrNone

__all__ = ["AsyncSequentialMap", "SequentialMap"]

_ASK: Final[Any] = object()
_ABSENT: Final[Any] = object()

_DECODED_MAX: Final = 1024
_DECODED_SIZE_BYTES_MAX: Final = 512


def _is_constant(value: object) -> bool:
    """Whether callers cannot change it, so that one object serves them all. A hash is no proof: it may be that of an id."""
    kind = type(value)
    if kind in (tuple, frozenset):
        return all(map(_is_constant, cast("Iterable[object]", value)))
    if is_dataclass(kind):
        is_frozen = kind.__dataclass_params__.frozen  # type: ignore[attr-defined]
        return is_frozen and all(_is_constant(getattr(value, field.name)) for field in fields(kind))
    if kind.__module__ in ("builtins", "datetime", "decimal", "uuid"):
        return kind.__hash__ is not None
    return isinstance(value, Enum)


class _SequentialBase(_MapBase[K, V]):
    """What both faces share: look into the maps of this process."""

    def __init__(
        self,
        node: Node,
        name: str,
        codec: Codec | None = None,
        value_type: type[V] | None = None,
    ) -> None:
        node = shard_for(node, name)
        super().__init__(node, name, codec, value_type)
        self._local = self._replicated = LocalMap(node, self._replicated.name)
        self._decoded: dict[bytes, V] = {}  # by record
        self._packed: dict[bytes, bytes] = {}  # the same for containers: each caller gets its own copy

    def _peek(self, key: Any) -> Any:
        """The value; _ABSENT: there is none; _ASK: only the node can tell."""
        local = self._local
        maps = local.maps
        if maps is None or (current_block.get() is not None and current_buffer(self._node)):
            return _ASK
        record = maps.peek(local.name, encode_key(key))
        if not maps.context.is_readable:
            return _ASK
        if record is None:
            return _ABSENT
        try:
            return self._decoded[record]
        except KeyError:
            return self._decode_record(key, record)

    def _decode_record(self, key: K, record: bytes) -> V:
        """Decode a value. Small ones are remembered: a second decoding would take most of the time of a read."""
        packed = self._packed.get(record)
        if packed is not None:
            copy: V = marshal.loads(packed)
            return copy
        value = self._decode(key, record[VALUE_AT:])
        if len(record) <= _DECODED_SIZE_BYTES_MAX:
            if len(self._decoded) + len(self._packed) >= _DECODED_MAX:
                self._decoded.clear()
                self._packed.clear()
            if _is_constant(value):
                self._decoded[record] = value
            elif self._codec is CANONICAL:
                with suppress(ValueError):  # it holds a date or the like
                    self._packed[record] = marshal.dumps(cast(Any, value))
        return value

    def _revision_gen(self) -> OpGen[Revision]:
        """Of what reads show now, so that a watch from here on misses nothing."""
        yield from self._len_gen()  # the first read of all waits until this process has caught up
        return Revision(self._local.node.maps.context.index)

    def _wait_for_gen(
        self, key: K, predicate: Callable[[V], object] | Absent | None, timeout: float | None
    ) -> OpGen[V]:
        value = yield from super()._wait_for_gen(key, predicate, timeout)
        with suppress(CoordError):  # the value came, whatever happens now
            # Another member may have told it. The next read must show it, too.
            yield from reach_gen(self._local.node, self._local.name, (yield from revision_gen(self._node)))
        return value

    def age(self) -> float | None:
        """
        How old the values may be that reads return now, in seconds. Asks nobody.

        Everything that was committed so long ago is in them. While the cluster has a leader this is at most about a quarter of
        `session_ttl`. Without one it grows, and reads go on. None: this process has read nothing yet.
        """
        fresh_ms = self._local.fresh_ms
        return None if fresh_ms is None else (self._local.node.clock() - fresh_ms + 1) / 1000


class SequentialMap(_SequentialBase[K, V], Map[K, V]):
    """
    The replicated map with fast reads of this process's own state. Made by `Cluster.map` with consistency="sequential".

    Reads are in the order of all changes, never go back, and see all writes through the same `Cluster`. A transaction or a
    batch is seen as a whole. But they may be older than what others have written: see `age`. They need no request and go on
    without a quorum. Only the first read of a process waits until it has caught up, at most for `request_timeout`.

    Writes are those of every `Map`, and end when this process can read them. If that takes longer than `request_timeout`, they
    raise CommitTimeout: the write has happened, and reads here do not show it yet. From the first sequential read on, this also
    holds for writes through a linearizable handle of the map.

    Each process keeps a copy of the whole map in memory, from the first use until the handle of the cluster is closed. While it
    catches up after a long separation, there are two. If the map has no history, it is loaded anew after each change. There, a
    watch may tell of a change a moment before reads show it.

    .. versionadded:: 0.1
    """

    def __getitem__(self, key: K) -> V:
        value = self._peek(key)
        if value is _ASK:
            return super().__getitem__(key)
        if value is _ABSENT:
            raise self._missing(key)
        return value  # type: ignore[no-any-return]  # as `_decode` returns it

    def get(
        self,
        key: K,
        default: DefaultOrNone = None,  # type: ignore[assignment]
        *,
        revision: int | None = None,
    ) -> V | DefaultOrNone:
        """The value, or `default`. With a revision, the cluster is asked: see `Map.get`."""
        value = self._peek(key) if revision is None else _ASK
        if value is _ASK:
            return super().get(key, default, revision=revision)
        return default if value is _ABSENT else value

    def __contains__(self, key: object) -> bool:
        value = self._peek(key)
        return super().__contains__(key) if value is _ASK else value is not _ABSENT


class AsyncSequentialMap(_SequentialBase[K, V], AsyncMap[K, V]):
    """
    `SequentialMap` for tasks. `get` and `contains` do not leave the task, as a rule.

    .. versionadded:: 0.1
    """

    async def get(
        self,
        key: K,
        default: DefaultOrNone = None,  # type: ignore[assignment]
        *,
        revision: int | None = None,
    ) -> V | DefaultOrNone:
        """The value, or `default`. With a revision, the cluster is asked: see `Map.get`."""
        value = self._peek(key) if revision is None else _ASK
        if value is _ASK:
            return await super().get(key, default, revision=revision)
        return default if value is _ABSENT else value

    async def contains(self, key: K) -> bool:
        """Whether the key is there."""
        value = self._peek(key)
        return await super().contains(key) if value is _ASK else value is not _ABSENT
