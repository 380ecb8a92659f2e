"""The ticks of a lease, which several minters of one process may share. See `minter`."""

import threading

__all__ = ["LeaseTicks"]


class LeaseTicks:
    """
    The record of which ticks the minters of one lease have reserved.

    Invariant: no minter reserves a tick below `next_tick`, so minters with the same worker never mint the same id.

    Attributes:
        lock: Protects the other attributes. A minter takes it before its own lock.
        is_in_step: Whether a minter is using this object. Only a signal handler or a finaliser can find it true.
        minters: The `id` of each minter that has used this object.
        now_unit: The latest id time that any of the minters has observed, while there were several.
    """

    __slots__ = ("is_in_step", "lock", "minters", "next_tick", "now_unit")

    def __init__(self) -> None:
        self.lock = threading.RLock()
        self.is_in_step = False
        self.minters: set[int] = set()
        self.next_tick = 0
        self.now_unit = 0
