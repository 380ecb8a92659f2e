"""
What the application's threads and the node thread share about the sequential maps. This module performs no I/O.

Every client has this state. The code that keeps the copy is in `copies`, and is loaded with the first sequential map.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from coordlib.machine.maps import Maps

__all__ = ["CopiedMaps"]


class CopiedMaps:
    """
    The local copy of the sequential maps, shared between the application's threads and the node thread.

    A writer first increases `written` and then checks `wanted`. The node thread first adds to `wanted` and then loads
    the map at revision `written` or later. This order guarantees that either the writer waits for the copy, or the copy
    contains the write from the start.

    Attributes:
        wanted: The names of the maps that the application has asked for.
        contents: The maps themselves, which any thread may read with `Maps.peek`. None before the first read.
    """

    def __init__(self) -> None:
        self.wanted: set[bytes] = set()
        self.contents: Maps | None = None
        self._revisions = {0}

    @property
    def revision(self) -> int:
        """The revision that the copy shows."""
        return 0 if self.contents is None else self.contents.context.index

    def has_reached(self, revision: int) -> bool:
        """Return True if the copy can be read, and shows `revision` or a later one."""
        return self.revision >= revision and (self.contents is None or self.contents.context.is_readable)

    def make_unreadable(self) -> None:
        """Keep the application's threads from reading a copy that will no longer be updated."""
        if self.contents is not None:
            self.contents.context.is_readable = False

    @property
    def written(self) -> int:
        """The highest revision of any map write made by the application."""
        return max(self._revisions.copy())

    def note_write(self, revision: int) -> None:
        """Raise `written` to at least `revision`. This takes no lock, because a signal handler may write too."""
        self._revisions.add(revision)
        self._revisions.difference_update(sorted(self._revisions.copy())[:-1])
