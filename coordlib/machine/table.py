"""Ordered maps with keys of bytes, without long pauses. A *view* is a copy-on-write snapshot of one.

The keys are in small dicts, the leaves: each has a range of them. So sorting, copying and freeing a leaf takes little time, and
long work on a whole table is done leaf by leaf. The garbage collector does not track dicts of bytes.

A view keeps the list of leaves that the table had. The table copies a leaf before its first change after a view was opened.

How keys are spread depends on history, which a member that was restored from a snapshot does not share. So it is never shown.
"""

from __future__ import annotations

from bisect import bisect_left, bisect_right
from collections.abc import Callable, Iterator, Sequence
from sys import getsizeof
from typing import Any, ClassVar, Generic, TypeVar

from coordlib.machine.limits import ENTRY_OVERHEAD_BYTES

__all__ = ["BytesTable", "Reclaimer", "Space", "Table", "TableView"]

V = TypeVar("V")

_BACKLOG_LEAVES_MAX = 1 << 16
CHUNK_BYTES = 32 * 1024


class Reclaimer:
    """
    Frees the leaves that tables and views no longer need, a few at a time.

    The node calls `free` in quiet moments. If the backlog grows beyond 65,536 leaves, `add` frees the surplus at once.
    """

    __slots__ = ("_leaves",)

    def __init__(self) -> None:
        self._leaves: list[Any] = []

    def add(self, leaves: Sequence[Any]) -> None:
        """Take leaves, or other small collections. Some may still be in use. Takes microseconds, whatever they hold."""
        self._leaves += leaves
        if len(self._leaves) > _BACKLOG_LEAVES_MAX:
            del self._leaves[: len(self._leaves) - _BACKLOG_LEAVES_MAX]

    def free(self, count: int) -> bool:
        """Free at most `count` leaves, at least one. True if more are left."""
        del self._leaves[-max(1, count) :]
        return bool(self._leaves)

    def __len__(self) -> int:
        return len(self._leaves)


class Space:
    """
    What the tables of one state share.

    Attributes:
        reclaimer: Takes the leaves that they no longer need.
        size_bytes: Of all `BytesTable`s together.
    """

    def __init__(self, reclaimer: Reclaimer) -> None:
        self.reclaimer = reclaimer
        self.size_bytes = 0


class _Leaves(Generic[V]):
    """What tables and views have in common: the leaves, the bounds between them, and reading."""

    __slots__ = ("_index",)

    def __init__(self, bounds: list[bytes], leaves: list[dict[bytes, V]]) -> None:
        # Leaf n has the keys with bounds[n - 1] <= key < bounds[n].
        # Invariant: these lists never change their lengths. New leaves come with new lists, in one assignment, and the leaves
        # that they replace stay as they are. So a reader in another thread misses no key that is there throughout.
        self._index = bounds, leaves

    def get(self, key: bytes) -> V | None:
        """The value of `key`, None if it is not there. Other threads may call this while the table changes."""
        bounds, leaves = self._index
        return leaves[bisect_right(bounds, key)].get(key)

    def __contains__(self, key: bytes) -> bool:
        return self.get(key) is not None

    def items(self, start: bytes = b"", stop: bytes | None = None) -> Iterator[tuple[bytes, V]]:
        """Yield keys and values in order, with start <= key < stop. A table must not change meanwhile: open a view."""
        bounds, leaves = self._index
        last = len(bounds) if stop is None else bisect_left(bounds, stop)
        for leaf in leaves[bisect_right(bounds, start) : last + 1]:
            keys = sorted(leaf)
            end = len(keys) if stop is None else bisect_left(keys, stop)
            for key in keys[bisect_left(keys, start) : end]:
                yield key, leaf[key]


class Table(_Leaves[V]):
    """
    An ordered map. A value may be changed in place after a call of `touch`.

    Args:
        space: Shared with other tables.
        freeze: Makes the bytes that views show of a value. None: the values are bytes.
    """

    __slots__ = ("_count", "_owned", "_space", "freeze", "views")

    KEYS_MAX: ClassVar = 32  # of a leaf: its values are frozen together

    def __init__(self, space: Space, freeze: Callable[[V], bytes] | None) -> None:
        super().__init__([], [{}])
        self.freeze = freeze
        self._count = 0
        self._space = space
        self._owned: set[int] = set()  # ids of the leaves that are in no open view
        self.views: tuple[TableView, ...] = ()

    def __len__(self) -> int:
        return self._count

    def put(self, key: bytes, value: V) -> None:
        """Set `key`."""
        leaf = self._leaf_for(key)
        self._count += key not in leaf
        leaf[key] = value

    def delete(self, key: bytes) -> V | None:
        """Remove `key` and return its value; None if it was not there."""
        bounds, leaves = self._index
        number = bisect_right(bounds, key)
        if key not in leaves[number]:
            return None
        leaf = self._own(number)
        old = leaf.pop(key)
        self._count -= 1
        if len(leaf) < self.KEYS_MAX // 4:
            self._join(number)
        return old

    def touch(self, key: bytes) -> None:
        """Announce that the value of `key` is about to be changed in place."""
        self._own(bisect_right(self._index[0], key))

    def clear(self) -> None:
        """Empty the table, in the same time whatever it holds. Open views keep showing all of it."""
        self._space.reclaimer.add(self._index[1])
        self._index = [], [{}]
        self._count = 0

    def view(self) -> TableView:
        """Open a view of the table as it is now. Takes microseconds, at a million keys as well. To be closed."""
        bounds, leaves = self._index
        view = TableView(self, bounds, leaves.copy())
        self.views = (*self.views, view)
        self._owned.clear()
        return view

    def _leaf_for(self, key: bytes) -> dict[bytes, V]:
        """The leaf in which `key` may be set."""
        bounds, leaves = self._index
        number = bisect_right(bounds, key)
        leaf = self._own(number) if self.views else leaves[number]
        if len(leaf) < self.KEYS_MAX or key in leaf:
            return leaf
        keys = sorted(leaf)
        middle = len(keys) // 2
        halves = [{key: leaf[key] for key in half} for half in (keys[:middle], keys[middle:])]
        self._replace(number, number + 1, halves, [keys[middle]])
        return halves[key >= keys[middle]]

    def _own(self, number: int) -> dict[bytes, V]:
        """A leaf, to be changed. An open view keeps the present one, and the table gets a copy."""
        leaves = self._index[1]
        leaf: dict[bytes, Any] = leaves[number]
        if not self.views or id(leaf) in self._owned:
            return leaf
        copy = leaves[number] = leaf.copy()
        self._owned.add(id(copy))
        for view in self.views:
            view.held_bytes += getsizeof(leaf)
        if self.freeze is not None:
            for key, value in leaf.items():
                leaf[key] = self.freeze(value)
        return copy

    def _join(self, number: int) -> None:
        """Join a leaf that has become small with its neighbour, if one leaf can hold both."""
        leaves = self._index[1]
        for left in (number - 1, number):
            if 0 <= left < len(leaves) - 1 and len(leaves[left]) + len(leaves[left + 1]) <= self.KEYS_MAX:
                self._replace(left, left + 2, [{**self._own(left), **self._own(left + 1)}], [])
                break

    def _replace(self, first: int, end: int, new: list[dict[bytes, V]], new_bounds: list[bytes]) -> None:
        """Put `new` leaves, and the bounds between them, in the place of those from `first` to `end`."""
        bounds, leaves = self._index
        self._index = (
            [*bounds[:first], *new_bounds, *bounds[end - 1 :]],
            [*leaves[:first], *new, *leaves[end:]],
        )
        if self.views:
            self._owned.update(map(id, new))


class BytesTable(Table[bytes]):
    """A table of bytes, which knows its size: keys, values, and `ENTRY_OVERHEAD_BYTES` for each key."""

    __slots__ = ("size_bytes",)

    KEYS_MAX = 682  # as many as a dict of 1,024 slots holds. Its halves fit into 512

    def __init__(self, space: Space) -> None:
        super().__init__(space, None)
        self.size_bytes = 0

    def put(self, key: bytes, value: bytes) -> None:
        leaf = self._leaf_for(key)
        old = leaf.get(key)
        if old is None:
            self._count += 1
            growth = len(key) + len(value) + ENTRY_OVERHEAD_BYTES
        else:
            growth = len(value) - len(old)
            if self.views:
                self._hold(key, old)
        self.size_bytes += growth
        self._space.size_bytes += growth
        leaf[key] = value

    def delete(self, key: bytes) -> bytes | None:
        old = super().delete(key)
        if old is not None:
            size = len(key) + len(old) + ENTRY_OVERHEAD_BYTES
            self.size_bytes -= size
            self._space.size_bytes -= size
            self._hold(key, old)
        return old

    def clear(self) -> None:
        super().clear()
        self._space.size_bytes -= self.size_bytes
        self.size_bytes = 0

    def _hold(self, key: bytes, old: bytes) -> None:
        """Note that only views still need this value."""
        for view in self.views:
            if view.get(key) is old:
                view.held_bytes += len(old)


class TableView(_Leaves[Any]):
    """
    A table as it was when the view was opened, by `Table.view`.

    Attributes:
        held_bytes: Memory that would be free without this view, or without several: the table has changed since.
    """

    __slots__ = ("_table", "held_bytes")

    def __init__(self, table: Table[Any], bounds: list[bytes], leaves: list[dict[bytes, Any]]) -> None:
        super().__init__(bounds, leaves)
        self._table = table
        self.held_bytes = 0

    def __len__(self) -> int:
        return sum(map(len, self._index[1]))

    def items(self, start: bytes = b"", stop: bytes | None = None) -> Iterator[tuple[bytes, bytes]]:
        """Yield keys and values as bytes, in order, with start <= key < stop. The table may change meanwhile."""
        found = super().items(start, stop)
        freeze = self._table.freeze
        if freeze is None:
            return found
        return ((key, value if type(value) is bytes else freeze(value)) for key, value in found)

    def chunks(self) -> Iterator[list[bytes]]:
        """Yield [key, value, key, value, ...] in order, in lists that end with the first item to reach `CHUNK_BYTES`."""
        chunk: list[bytes] = []
        size = 0
        for key, value in self.items():
            chunk += (key, value)
            size += len(key) + len(value)
            if size >= CHUNK_BYTES:
                yield chunk
                chunk, size = [], 0
        if chunk:
            yield chunk

    def to_table(self) -> BytesTable:
        """A table that begins with these items, and that may be changed while the view is open. Takes microseconds."""
        bounds, leaves = self._index
        table = BytesTable(Space(self._table._space.reclaimer))
        table._index = bounds, leaves.copy()
        table._count = len(self)
        table.view()  # it stays open, so the table copies a leaf before it changes it
        return table

    def close(self) -> None:
        """Give everything to the reclaimer. The view is empty now. Idempotent."""
        table = self._table
        if self in table.views:
            table.views = tuple([view for view in table.views if view is not self])
            table._space.reclaimer.add(self._index[1])
            self._index = [], [{}]
