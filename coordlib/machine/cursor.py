"""What a member keeps for a scan of a map, so that all its pages are of one revision."""

from coordlib.machine.history import Rewind
from coordlib.machine.table import TableView

__all__ = ["MapCursor"]


class MapCursor:
    """A map as it was at a revision, for callers that read it page by page. Each node has its own cursors."""

    __slots__ = ("rewind", "used_ms", "view")

    def __init__(self, view: TableView, used_ms: int, rewind: Rewind | None = None) -> None:
        self.view = view
        self.used_ms = used_ms
        self.rewind = rewind  # if the map was changed before the cursor was opened

    @property
    def held_bytes(self) -> int:
        return self.view.held_bytes + (self.rewind.table.views[0].held_bytes if self.rewind else 0)

    def close(self) -> None:
        self.view.close()
        if self.rewind:
            self.rewind.table.views[0].close()
            self.rewind.table.clear()
