"""
The records of one acquisition and of one lock, from which `locks` builds its state.

An *acquisition* is one request for one or more locks. It is first a waiter, unless its locks are free, and then a
holder. A lock lists the acquisitions that hold it and those that wait for it.
"""

from collections import OrderedDict
from typing import Final, NamedTuple

from coordlib.machine.commands import UINT_MAX
from coordlib.machine.lock_replies import ContenderState, HolderState

__all__ = ["UNTIL_UNPINNED", "AcquisitionRecord", "LockState", "Terms"]

UNTIL_UNPINNED: Final = UINT_MAX  # the `until_ms` of an acquisition that has ended, but is still pinned


class Terms(NamedTuple):
    """
    The options with which a lock is requested. The defaults describe a plain exclusive lock.

    Attributes:
        permits: The maximum number of holders that the acquisition permits, including itself.
        delay_ms: How long the acquisition continues to block others after its session expires. Source: Chubby §2.4
            (lock-delay).
    """

    permits: int = 1
    delay_ms: int = 0


class AcquisitionRecord:
    """A request for one or more locks, either waiting or granted. Only `Locks` may modify it."""

    __slots__ = ("is_broken", "names", "pins", "sequence", "session", "since_ms", "terms", "token", "until_ms")

    def __init__(self, session: int, sequence: int, names: list[bytes], terms: Terms) -> None:
        self.session = session
        self.sequence = sequence
        # The names of its locks, sorted. Unlike a list, a tuple of bytes adds no work for the garbage collector.
        self.names = tuple(names)
        self.terms = terms
        self.token = 0  # 0 while waiting
        self.since_ms = 0  # the time of the grant
        self.is_broken = False  # its process has been asked to stop relying on the lock and to release it
        # This is 0 until the acquisition ends, so `if record.until_ms` means "if it has ended". After that, it is the
        # time at which its lock delay elapses, or `UNTIL_UNPINNED` if it only remains because it is pinned.
        self.until_ms = 0
        self.pins = 0  # the number of branches that pin it, derived from `Locks.pins`

    @property
    def state(self) -> ContenderState:
        """The state that listings show."""
        return self.holder_state if self.token else "waiting"

    @property
    def holder_state(self) -> HolderState:
        """The state that listings show once the acquisition has been granted."""
        if self.until_ms:
            return "finishing" if self.until_ms == UNTIL_UNPINNED else "delayed"
        return "broken" if self.is_broken else "holding"


# The queue that all locks share until their first waiter arrives. It always stays empty. Few locks ever have a waiter,
# and a separate empty queue for each would slow garbage collection.
_NO_WAITERS: Final[OrderedDict[AcquisitionRecord, None]] = OrderedDict()


class LockState:
    """The holders and waiters of one lock. Only `Locks` may modify it."""

    __slots__ = ("holders", "permits", "waiters")

    def __init__(self) -> None:
        # Plain dicts are unsuitable, because finding their first item gets slower with every item removed before it.
        self.holders: OrderedDict[int, AcquisitionRecord] = OrderedDict()  # by token, oldest first
        self.waiters = _NO_WAITERS  # in order of arrival
        self.permits: dict[int, int] = {}  # each value of `Terms.permits` among the holders -> how many have it

    @property
    def holder(self) -> AcquisitionRecord | None:
        """The acquisition that has held the lock for longest, or None if there is no holder."""
        return next(iter(self.holders.values()), None)

    @property
    def waiter(self) -> AcquisitionRecord | None:
        """The acquisition at the front of the queue, or None if there is no waiter."""
        return next(iter(self.waiters), None)

    def has_room(self, permits: int) -> bool:
        """Return True if the lock can take another holder without exceeding `permits` or any current holder's limit."""
        return len(self.holders) < min([permits, *self.permits])

    def add(self, acquisition: AcquisitionRecord) -> None:
        """Add an acquisition to the holders if it has a token, and otherwise to the end of the queue."""
        if acquisition.token:
            permits = acquisition.terms.permits
            self.holders[acquisition.token] = acquisition
            self.permits[permits] = self.permits.get(permits, 0) + 1
        else:
            if not self.waiters:  # an empty queue may be the shared `_NO_WAITERS`, which must not be modified
                self.waiters = OrderedDict()
            self.waiters[acquisition] = None

    def remove(self, acquisition: AcquisitionRecord) -> None:
        if acquisition.token:
            permits = acquisition.terms.permits
            del self.holders[acquisition.token]
            self.permits[permits] -= 1
            if not self.permits[permits]:
                del self.permits[permits]
        else:
            del self.waiters[acquisition]
