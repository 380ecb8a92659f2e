"""
The ordered maps in which the state machine keeps its data. Their keys are bytes, and they never cause long pauses.

A member applies commands and sends heartbeats on one thread, so it cannot stop to sort, copy or free a dict with a
million keys. A `Table` therefore divides its keys by range among small dicts, called *leaves*, and lengthy work is done
one leaf at a time. The garbage collector causes no pause either, as it does not track dicts that contain only bytes.

A *view* shows a table as it was at one moment, so that a snapshot or a scan can be read in steps while commands keep
changing the table. The view keeps the list of leaves that the table had at that moment. Before the table changes a leaf
that it shares with a view, it copies the leaf, and leaves the original to the view.

Copying a leaf does not protect values that are mutable objects. The table therefore also *freezes* the values in the
view's leaf, which means that it replaces each of them with its serialised bytes.

The division into leaves depends on past operations, so it differs on a member that was restored from a snapshot. For
that reason it is never exposed.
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
CHUNK_BYTES = 32 * 1024  # the approximate size of each list that `TableView.chunks` yields


class Reclaimer:
    """
    A backlog of discarded table leaves (small dicts), which are freed a few at a time to avoid long pauses.

    The node calls `free` when it is idle. If the backlog exceeds 65,536 leaves, `add` frees the excess immediately.
    """

    __slots__ = ("_leaves",)

    def __init__(self) -> None:
        self._leaves: list[Any] = []

    def add(self, leaves: Sequence[Any]) -> None:
        """
        Queue leaves or other small collections to be freed later.

        Freeing only drops this backlog's reference, so it is safe to add a leaf that a table or a view still uses.
        """
        self._leaves += leaves
        if len(self._leaves) > _BACKLOG_LEAVES_MAX:
            del self._leaves[: len(self._leaves) - _BACKLOG_LEAVES_MAX]

    def free(self, count: int) -> bool:
        """Free up to `count` leaves, and always at least one. Return True if more remain."""
        del self._leaves[-max(1, count) :]
        return bool(self._leaves)

    def __len__(self) -> int:
        return len(self._leaves)


class Space:
    """
    The resources that are shared by all the tables of one state machine.

    Attributes:
        reclaimer: The reclaimer that frees the tables' discarded leaves.
        size_bytes: The total size of all `BytesTable`s.
    """

    def __init__(self, reclaimer: Reclaimer) -> None:
        self.reclaimer = reclaimer
        self.size_bytes = 0


class _Leaves(Generic[V]):
    """The base class of tables and views. It holds the leaves and the bounds between them, and implements reading."""

    __slots__ = ("_index",)

    def __init__(self, bounds: list[bytes], leaves: list[dict[bytes, V]]) -> None:
        # Leaf n holds the keys with bounds[n - 1] <= key < bounds[n], so there is one more leaf than there are bounds.
        # Invariant: these lists never change length. A split or merge installs new lists in a single assignment, and
        # does not modify the leaves that it replaces. A reader in another thread therefore always sees bounds and
        # leaves that belong together, and never misses a key that is present throughout.
        self._index = bounds, leaves

    def get(self, key: bytes) -> V | None:
        """
        Return the value of `key`, or None if it is absent.

        Other threads may call this while the table is changing.
        """
        bounds, leaves = self._index
        return leaves[bisect_right(bounds, key)].get(key)

    def __contains__(self, key: bytes) -> bool:
        return self.get(key) is not None

    def items(self, start: bytes = b"", stop: bytes | None = None) -> Iterator[tuple[bytes, V]]:
        """
        Yield the items with start <= key < stop in key order.

        If the table may change during iteration, use a view.
        """
        bounds, leaves = self._index
        last = len(bounds) if stop is None else bisect_left(bounds, stop)
        for leaf in leaves[bisect_right(bounds, start) : last + 1]:
            keys = sorted(leaf)
            end = len(keys) if stop is None else bisect_left(keys, stop)
            for key in keys[bisect_left(keys, start) : end]:
                yield key, leaf[key]


class Table(_Leaves[V]):
    """
    An ordered map with copy-on-write views. Call `touch` before modifying a value in place.

    Args:
        space: The `Space` that this table shares with the other tables of the state.
        freeze: A function that serialises a value for views, or None if the values are already bytes.
    """

    __slots__ = ("_count", "_space", "_unshared_ids", "freeze", "views")

    # The most keys in one leaf. It is small because the first change to a shared leaf freezes all of its values.
    KEYS_MAX: ClassVar = 32

    def __init__(self, space: Space, freeze: Callable[[V], bytes] | None) -> None:
        super().__init__([], [{}])
        self.freeze = freeze
        self._count = 0
        self._space = space
        # The `id()` of each leaf that was created after the latest view was opened, and so is shared with no view.
        self._unshared_ids: set[int] = set()
        self.views: tuple[TableView, ...] = ()  # the open views

    def __len__(self) -> int:
        return self._count

    def put(self, key: bytes, value: V) -> None:
        """Set `key` to `value`, replacing any existing value."""
        leaf = self._leaf_for(key)
        if key not in leaf:
            self._count += 1
        leaf[key] = value

    def delete(self, key: bytes) -> V | None:
        """Remove `key` and return its value, or None if it was absent."""
        bounds, leaves = self._index
        number = bisect_right(bounds, key)
        if key not in leaves[number]:
            return None
        leaf = self._unshare(number)
        old = leaf.pop(key)
        self._count -= 1
        if len(leaf) < self.KEYS_MAX // 4:
            self._merge_with_neighbour(number)
        return old

    def touch(self, key: bytes) -> None:
        """Prepare for the value of `key` to be modified in place, so that open views keep the old value."""
        bounds, _ = self._index
        self._unshare(bisect_right(bounds, key))

    def clear(self) -> None:
        """Remove all items without freeing them immediately. Open views are not affected."""
        _, leaves = self._index
        self._space.reclaimer.add(leaves)
        self._index = [], [{}]
        self._count = 0

    def view(self) -> TableView:
        """
        Open a read-only snapshot of the table, which the caller must close.

        This takes microseconds even with a million keys.
        """
        bounds, leaves = self._index
        view = TableView(self, bounds, leaves.copy())
        self.views = (*self.views, view)
        self._unshared_ids.clear()  # every leaf is now shared with the new view
        return view

    def _leaf_for(self, key: bytes) -> dict[bytes, V]:
        """Return the writable leaf in which `key` belongs, first splitting it if it is full."""
        bounds, leaves = self._index
        number = bisect_right(bounds, key)
        leaf = self._unshare(number) if self.views else leaves[number]
        if len(leaf) < self.KEYS_MAX or key in leaf:
            return leaf
        keys = sorted(leaf)
        middle = len(keys) // 2
        lower = {moved: leaf[moved] for moved in keys[:middle]}
        upper = {moved: leaf[moved] for moved in keys[middle:]}
        self._replace(number, number + 1, [lower, upper], [keys[middle]])
        return lower if key < keys[middle] else upper

    def _unshare(self, number: int) -> dict[bytes, V]:
        """Return leaf `number` for modification, first copying it if it is shared with an open view."""
        _, leaves = self._index
        leaf: dict[bytes, Any] = leaves[number]
        if not self.views or id(leaf) in self._unshared_ids:
            return leaf
        copy = leaf.copy()
        leaves[number] = copy
        self._unshared_ids.add(id(copy))
        for view in self.views:
            view.held_bytes += getsizeof(leaf)
        if self.freeze is not None:
            # The views keep the old leaf, but its values are the same objects as in the copy. Freeze them, or the views
            # would see the changes that are about to be made to those objects.
            for key, value in leaf.items():
                leaf[key] = self.freeze(value)
        return copy

    def _merge_with_neighbour(self, number: int) -> None:
        """Merge a leaf that has become small with a neighbour, if their items fit into a single leaf."""
        _, leaves = self._index
        for left in (number - 1, number):  # the first leaf of the pair: try the left neighbour, and then the right one
            if 0 <= left < len(leaves) - 1 and len(leaves[left]) + len(leaves[left + 1]) <= self.KEYS_MAX:
                merged = {**self._unshare(left), **self._unshare(left + 1)}
                self._replace(left, left + 2, [merged], new_bounds=[])
                break

    def _replace(self, first: int, end: int, new: list[dict[bytes, V]], new_bounds: list[bytes]) -> None:
        """Replace the leaves from `first` up to `end` with the `new` leaves, which are separated by `new_bounds`."""
        bounds, leaves = self._index
        bounds = [*bounds[:first], *new_bounds, *bounds[end - 1 :]]
        leaves = [*leaves[:first], *new, *leaves[end:]]
        self._index = bounds, leaves
        if self.views:
            self._unshared_ids.update(map(id, new))


class BytesTable(Table[bytes]):
    """A table of bytes values that tracks its total size, counting keys, values and `ENTRY_OVERHEAD_BYTES` per key."""

    __slots__ = ("size_bytes",)

    # Bytes need no freezing, so these leaves can be larger. This size wastes little memory: CPython's dict with 1,024
    # slots holds up to 682 keys, and after a split, each half just fits into a dict with 512 slots.
    KEYS_MAX = 682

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
                self._charge_views(key, old)
        self.size_bytes += growth
        self._space.size_bytes += growth
        leaf[key] = value

    def delete(self, key: bytes) -> bytes | None:
        old = super().delete(key)
        if old is not None:
            size = len(key) + len(old) + ENTRY_OVERHEAD_BYTES
            self.size_bytes -= size
            self._space.size_bytes -= size
            self._charge_views(key, old)
        return old

    def clear(self) -> None:
        super().clear()
        self._space.size_bytes -= self.size_bytes
        self.size_bytes = 0

    def _charge_views(self, key: bytes, old: bytes) -> None:
        """Add the size of a replaced or deleted value to the `held_bytes` of each view that still refers to it."""
        for view in self.views:
            if view.get(key) is old:
                view.held_bytes += len(old)


class TableView(_Leaves[Any]):
    """
    A read-only view of a table as it was when `Table.view` was called.

    Attributes:
        held_bytes: The memory that this view, possibly with others, keeps alive because the table has since changed.
    """

    __slots__ = ("_table", "held_bytes")

    def __init__(self, table: Table[Any], bounds: list[bytes], leaves: list[dict[bytes, Any]]) -> None:
        super().__init__(bounds, leaves)
        self._table = table
        self.held_bytes = 0

    def __len__(self) -> int:
        _, leaves = self._index
        return sum(map(len, leaves))

    def items(self, start: bytes = b"", stop: bytes | None = None) -> Iterator[tuple[bytes, bytes]]:
        """Yield the items with start <= key < stop as bytes, in key order. The table may change during iteration."""
        items = super().items(start, stop)
        freeze = self._table.freeze
        if freeze is None:
            return items
        # The values are already frozen in the leaves that the table has copied, and still objects in the other leaves.
        return ((key, value if type(value) is bytes else freeze(value)) for key, value in items)

    def chunks(self) -> Iterator[list[bytes]]:
        """
        Yield the items in key order, as [key, value, key, value, ...] lists of roughly `CHUNK_BYTES` each.

        This uses up the view, so that it does not keep values alive that the table has replaced in the meantime.
        """
        chunk: list[bytes] = []
        size = 0
        for key, value in self._pop_items() if self._table.freeze is None else self.items():
            chunk += (key, value)
            size += len(key) + len(value)
            if size >= CHUNK_BYTES:
                yield chunk
                chunk = []
                size = 0
        if chunk:
            yield chunk

    def _pop_items(self) -> Iterator[tuple[bytes, bytes]]:
        _, leaves = self._index
        for number in range(len(leaves)):
            leaves[number] = leaf = leaves[number].copy()  # the table may share the original
            for key in sorted(leaf):
                yield key, leaf.pop(key)
            leaves[number] = {}

    def to_table(self) -> BytesTable:
        """
        Return a modifiable copy-on-write table with this view's items.

        The view must be of a `BytesTable`, and must stay open while the new table is used.
        """
        bounds, leaves = self._index
        table = BytesTable(Space(self._table._space.reclaimer))
        table._index = bounds, leaves.copy()
        table._count = len(self)
        # The new table shares its leaves with this view. A table only copies a leaf before changing it if it has an
        # open view of its own, so open one. The caller closes it when it discards the table.
        table.view()
        return table

    def close(self) -> None:
        """
        Close the view, leaving it empty, and queue its memory to be freed.

        It is safe to call this more than once.
        """
        table = self._table
        if self in table.views:
            table.views = tuple([view for view in table.views if view is not self])
            _, leaves = self._index
            table._space.reclaimer.add(leaves)
            self._index = [], [{}]
