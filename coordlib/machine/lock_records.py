"""
The records of one acquisition and of one lock, from which `locks` builds its state.

An acquisition is first a waiter, unless its locks are free, and then a holder. A lock lists the acquisitions that hold
it and those that wait for it.
"""

from collections import OrderedDict
from typing import Final, NamedTuple

from coordlib.machine.commands import UINT_MAX
from coordlib.machine.lock_replies import ContenderState, HolderState

__all__ = ["NO_TOKEN", "UNTIL_UNPINNED", "AcquisitionRecord", "LockState", "Terms"]

NO_TOKEN: Final = 0  # the `token` of a waiter; real tokens start at 1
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
    """
    A request for one or more locks, either waiting or granted. Only `Locks` may modify it.

    An acquisition ends when it is released or its session ends. Its record is normally removed then, but in two cases
    it remains among the holders and still blocks others:

    * "delayed": It asked for a lock delay, and its session expired. Its process may still be running, so the lock stays
      blocked for the duration of the delay.
    * "finishing": It is pinned by a prepared transaction that it guards, until the databases have carried out the
      decision (see `Locks.pin`).
    """

    __slots__ = (
        "has_ended",
        "is_broken",
        "names",
        "pin_count",
        "sequence",
        "session",
        "since_ms",
        "terms",
        "token",
        "until_ms",
    )

    def __init__(self, session: int, sequence: int, names: list[bytes], terms: Terms) -> None:
        self.session = session
        self.sequence = sequence
        # The names of its locks, sorted. Unlike a list, a tuple of bytes adds no work for the garbage collector.
        self.names = tuple(names)
        self.terms = terms
        self.token = NO_TOKEN
        self.since_ms = 0  # the time of the grant
        self.is_broken = False  # its process has been asked to stop relying on the lock and to release it
        self.pin_count = 0  # the number of transaction branches that pin it, derived from `Locks.pins`
        self.has_ended = False
        self.until_ms = 0  # set together with `has_ended`, to the end of its lock delay or to `UNTIL_UNPINNED`

    @property
    def is_delayed(self) -> bool:
        """True if the acquisition has ended and is in its lock delay."""
        return self.has_ended and self.until_ms < UNTIL_UNPINNED

    @property
    def state(self) -> ContenderState:
        """The state that listings show."""
        return "waiting" if self.token == NO_TOKEN else self.holder_state

    @property
    def holder_state(self) -> HolderState:
        """The state that listings show once the acquisition has been granted."""
        if self.has_ended:
            return "finishing" if self.until_ms == UNTIL_UNPINNED else "delayed"
        return "broken" if self.is_broken else "holding"


# The queue that all locks share until their first waiter arrives. It always stays empty. Few locks ever have a waiter,
# and a separate empty queue for each would slow garbage collection.
_NO_WAITERS: Final[OrderedDict[AcquisitionRecord, None]] = OrderedDict()


class LockState:
    """The holders and waiters of one lock. Only `Locks` may modify it."""

    __slots__ = ("holders", "holders_by_permits", "waiters")

    def __init__(self) -> None:
        # Plain dicts are unsuitable, because finding their first item gets slower with every item removed before it.
        self.holders: OrderedDict[int, AcquisitionRecord] = OrderedDict()  # by token, oldest first
        self.waiters = _NO_WAITERS  # in order of arrival
        self.holders_by_permits: dict[int, int] = {}  # `Terms.permits` -> the number of holders with that value

    @property
    def oldest_holder(self) -> AcquisitionRecord | None:
        """The acquisition that has held the lock for longest, or None if there is no holder."""
        return next(iter(self.holders.values()), None)

    @property
    def first_waiter(self) -> AcquisitionRecord | None:
        """The acquisition at the front of the queue, or None if there is no waiter."""
        return next(iter(self.waiters), None)

    def has_room(self, permits: int) -> bool:
        """Return True if the lock can take another holder without exceeding `permits` or any current holder's limit."""
        return len(self.holders) < min([permits, *self.holders_by_permits])

    def add(self, acquisition: AcquisitionRecord) -> None:
        """Add an acquisition to the holders if it has a token, and otherwise to the end of the queue."""
        if acquisition.token != NO_TOKEN:
            permits = acquisition.terms.permits
            self.holders[acquisition.token] = acquisition
            self.holders_by_permits[permits] = self.holders_by_permits.get(permits, 0) + 1
        else:
            if not self.waiters:  # an empty queue may be the shared `_NO_WAITERS`, which must not be modified
                self.waiters = OrderedDict()
            self.waiters[acquisition] = None

    def remove(self, acquisition: AcquisitionRecord) -> None:
        if acquisition.token != NO_TOKEN:
            permits = acquisition.terms.permits
            del self.holders[acquisition.token]
            self.holders_by_permits[permits] -= 1
            if not self.holders_by_permits[permits]:
                del self.holders_by_permits[permits]
        else:
            del self.waiters[acquisition]
