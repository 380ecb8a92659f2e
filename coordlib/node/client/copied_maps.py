"""
The part of a client's copy of the sequential maps that the application's threads use. `copies` keeps it up to date.

Those threads read the copy without a lock (see `Maps.peek`), so `Context.is_readable` is false while it is being
changed. Invariant: a thread that looks up a value and *then* finds that flag true has not read a partial change.
Because the interpreter runs one thread at a time, the change that produced the value was complete when the reader
checked the flag, and every later lookup sees all of it.
"""

from coordlib.machine.machine import Machine
from coordlib.machine.maps import Maps

__all__ = ["CopiedMaps"]


class CopiedMaps(Maps):
    """
    The local copy of the sequential maps, shared between the application's threads and the node thread.

    A process must see its own writes, even to a map that is just starting to be copied. After a write, an application
    thread first raises `written`, and then waits for the copy to catch up if the map is in `wanted`. The node thread
    first adds a map to `wanted`, and then loads it at revision `written` or later. These orders guarantee that either
    the writer waits for the copy, or the copy contains the write from the start.

    Attributes:
        wanted: The names of the maps that the application has asked for.
    """

    def __init__(self) -> None:
        # A private state machine answers the application's queries. This object takes the place of its `Maps`.
        self.machine = Machine()
        super().__init__(self.machine.kind(Maps).context)
        self.context.kinds[Maps] = self
        self.wanted: set[bytes] = set()
        self._revisions = {0}  # its maximum is `written`; see `note_write`

    @property
    def written(self) -> int:
        """The highest revision of any map write made by the application."""
        return max(self._revisions.copy())

    def note_write(self, revision: int) -> None:
        """Raise `written` to at least `revision`. This takes no lock, because a signal handler may write too."""
        # With a plain integer, another thread could store a higher revision between this thread's comparison and its
        # assignment, which would overwrite it. A set from which only lower revisions are removed keeps the highest.
        self._revisions.add(revision)
        all_but_highest = sorted(self._revisions.copy())[:-1]
        self._revisions.difference_update(all_but_highest)
