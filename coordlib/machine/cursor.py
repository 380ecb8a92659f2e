"""
The state that a member keeps during a scan of a map, so that every page comes from the same revision.

A client reads a large map with one request per page, and the map may change between them. A revision names one state of
the map. `Maps` asks `MapCursors.as_of` for that state on every request.

A *cursor* holds a copy-on-write view of the map. If the map has changed since the wanted revision, the cursor also
*rewinds* that view, by undoing the later changes in the map's history. It undoes one batch per request, so that the
member never pauses for long. Cursors are only a cache: if one has been closed, the next request rebuilds it, provided
that the history still reaches back far enough.
"""

from collections import OrderedDict
from collections.abc import Mapping

from coordlib.machine.history import History
from coordlib.machine.kind import Context
from coordlib.machine.map_histories import MapHistories
from coordlib.machine.rewind import Rewind, RewindStatus
from coordlib.machine.table import BytesTable, TableView

__all__ = ["MapCursor", "MapCursors"]

CURSORS_BYTES_MAX = 64 * 1024 * 1024  # the total that cursors may retain as their maps change


class MapCursor:
    """A view of a map at a fixed revision, for callers that read it page by page. Cursors are local to each node."""

    __slots__ = ("rewind", "used_ms", "view")

    def __init__(self, view: TableView, used_ms: int, rewind: Rewind | None = None) -> None:
        self.view = view
        self.used_ms = used_ms  # the cluster's elapsed time when the cursor was last used
        self.rewind = rewind  # set if the map changed between that revision and the opening of the cursor

    @property
    def held_bytes(self) -> int:
        """The memory that this cursor keeps alive."""
        if self.rewind is None:
            return self.view.held_bytes
        # The rewind's table has exactly one view, which `TableView.to_table` opened to make it copy-on-write.
        (rewind_view,) = self.rewind.table.views
        return self.view.held_bytes + rewind_view.held_bytes

    def close(self) -> None:
        self.view.close()
        if self.rewind is not None:
            (rewind_view,) = self.rewind.table.views
            rewind_view.close()
            self.rewind.table.clear()


class MapCursors:
    """The open cursors of a node, by map and revision. They only read the maps and their histories."""

    def __init__(self, context: Context, maps: Mapping[bytes, BytesTable], histories: MapHistories) -> None:
        self._context = context
        self._maps = maps
        self._histories = histories
        self._cursors: OrderedDict[tuple[bytes, int], MapCursor] = OrderedDict()

    def __len__(self) -> int:
        return len(self._cursors)

    def as_of(self, name: bytes, revision: int, latest: int) -> BytesTable | TableView | None:
        """
        Return the map as of `revision`, or None if that view is still being rebuilt and the caller should retry.

        Args:
            latest: The revision of the map's last change, or 0 if the map is empty.

        Raises:
            UsageError: The revision is in the future.
            RevisionCompacted: The map's history no longer reaches back to the revision.
        """
        cursor = self._cursors.get((name, revision))
        if cursor is None and revision != latest:
            self._histories.check_revision(name, revision)
            history = self._histories.readable(name)
            if history is not None and history.revision > revision:
                cursor = self._open(name, revision, history)
        if cursor is None:
            # The map has not changed since that revision. An empty map has no table, so make one up for it.
            return self._maps.get(name) or BytesTable(self._context)
        self._cursors.move_to_end((name, revision))
        cursor.used_ms = self._context.now_ms
        if cursor.rewind is None:
            return cursor.view
        status = cursor.rewind.step()
        if status is RewindStatus.HISTORY_FREED:
            self._cursors.pop((name, revision)).close()
            self._histories.check_revision(name, revision)  # if this does not raise, the retry opens a new cursor
        return cursor.rewind.table if status is RewindStatus.COMPLETE else None

    def keep(self, name: bytes, revision: int) -> None:
        """Preserve the view that `as_of` has just returned, because the caller will ask for another page."""
        if (name, revision) not in self._cursors:
            self._open(name, revision)

    def _open(self, name: bytes, revision: int, history: History | None = None) -> MapCursor:
        """
        Open a cursor on a map, closing the least recently used cursor if too many are open.

        If `history` is given, the cursor uses it to reconstruct the map as of `revision`.
        """
        while len(self._cursors) >= self._context.scans_max:
            _, least_recent = self._cursors.popitem(last=False)
            least_recent.close()
        table = self._maps.get(name) or BytesTable(self._context)
        view = table.view()
        rewind = Rewind(view, history, revision) if history else None
        cursor = MapCursor(view, self._context.now_ms, rewind)
        self._cursors[name, revision] = cursor
        return cursor

    def close(self, unused_since_ms: int | None) -> None:
        """
        Close the cursors that have not been used since `unused_since_ms`, or all cursors if that is None.

        Also close the least recently used ones, until the others retain at most `CURSORS_BYTES_MAX` together.
        """
        held_bytes = 0
        for key, cursor in reversed(list(self._cursors.items())):  # most recently used first
            held_bytes += cursor.held_bytes
            if unused_since_ms is None or cursor.used_ms < unused_since_ms or held_bytes > CURSORS_BYTES_MAX:
                self._cursors.pop(key).close()
