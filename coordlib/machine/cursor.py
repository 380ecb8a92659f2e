"""The state that a member keeps during a scan of a map, so that every page comes from the same revision."""

from coordlib.machine.history import Rewind
from coordlib.machine.table import TableView

__all__ = ["MapCursor"]


class MapCursor:
    """A view of a map at a fixed revision, for callers that read it page by page. Cursors are local to each node."""

    __slots__ = ("rewind", "used_ms", "view")

    def __init__(self, view: TableView, used_ms: int, rewind: Rewind | None = None) -> None:
        self.view = view
        self.used_ms = used_ms
        self.rewind = rewind  # set if the map changed between that revision and the opening of the cursor

    @property
    def held_bytes(self) -> int:
        return self.view.held_bytes + (self.rewind.table.views[0].held_bytes if self.rewind else 0)

    def close(self) -> None:
        self.view.close()
        if self.rewind:
            self.rewind.table.views[0].close()
            self.rewind.table.clear()
