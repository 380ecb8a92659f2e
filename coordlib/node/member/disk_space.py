"""
Keeps event streams from filling a member's disk, by refusing appends and deleting obsolete event files early.

Each member keeps a reserve of free space in which its log and snapshots can grow. All other commands therefore still
work while appends are refused, and the member can still save a snapshot, without which it could not delete old events.
The space beyond the reserve is *room* for events, which each member reports to the leader about once a second.

Room is not part of the replicated state, so members could disagree about whether an append fits. The leader therefore
decides alone (`DiskSpace.admit`) before the append enters the log, and an append is never refused when it is applied.
This module performs no I/O.

Appends stop for the whole cluster as soon as any member's disk is too full. If they were refused only when a quorum of
disks was full, the members whose disks filled up earlier would stop. A replicated limit in bytes would not account for
other files on the disk, and no default would suit every volume.
"""

from __future__ import annotations

import logging
from collections.abc import Callable
from typing import Final

from coordlib.errors import QuotaExceeded
from coordlib.machine.streams import Streams
from coordlib.node.actions import Actions
from coordlib.node.member.group import ConsensusGroup
from coordlib.quotas import DISK_REMEDY
from coordlib.sharding import place_of
from coordlib.storage.base import EventStorage

__all__ = ["DiskSpace"]

RESERVE_BYTES: Final = 32 << 20
"""
The fixed part of the reserve, which holds two more segment files of the log.

The other part is twice the size of the replicated state. Each shard on a disk has its own reserve.
"""

LOW_BYTES: Final = 32 << 20
"""
The space left for events below which a member logs warnings, deletes obsolete files early and keeps a shorter log.

The largest possible append is much smaller than this.
"""

MEASURE_EVERY_BYTES: Final = 1 << 20  # how many bytes of events are admitted between two checks of the disks
WARNING_EVERY_MS: Final = 600_000


class DiskSpace:
    """
    Tracks how much disk space each member has left for events, and refuses appends that would not fit.

    The leader keeps a running total of the bytes that it has admitted, and converts each report of room into a limit on
    that total. For example, if a member reports 10 MB of room when the total is 500 MB, its limit is 510 MB.

    Args:
        can_reach: Returns True if a peer is connected. The disks of disconnected peers are ignored.

    Attributes:
        is_low: True if this member had less than `LOW_BYTES` of room at the last `tick`.
    """

    def __init__(self, node_id: str, events: EventStorage, out: Actions, can_reach: Callable[[str], bool]) -> None:
        self._node_id = node_id
        self._events = events
        self._out = out
        self._can_reach = can_reach
        _, self._shard_count = place_of(out.group)  # the shards share the disk
        self._state_bytes = 0  # the size of the replicated state at the last tick
        self._admitted_bytes = 0  # bytes of all events that this member has admitted
        self._limits: dict[str, int] = {}  # by member: how far `_admitted_bytes` may grow
        self._unchecked_until = 0  # the disks are checked again when `_admitted_bytes` passes this value
        self._next_warning_ms = 0
        self.is_low = False

    def measure(self) -> int:
        """
        Measure, record and return how many more bytes of events fit on this member's disk.

        Each event counts twice, because it is stored both in the log and in an event file.
        """
        spare = self._events.free_bytes // self._shard_count - RESERVE_BYTES - 2 * self._state_bytes
        room_bytes = max(0, spare // 2)
        self.reported(self._node_id, room_bytes)
        return room_bytes

    def reported(self, name: str, room_bytes: int) -> None:
        """Record that the member `name` has disk space for another `room_bytes` bytes of events."""
        self._limits[name] = self._admitted_bytes + room_bytes
        self._unchecked_until = 0  # a limit has changed, so the next `admit` must check the limits again

    def _fullest(self) -> tuple[int, str]:
        """Return (byte limit for events, name) for the reachable member that has the least disk space left."""
        return min(
            (limit, name) for name, limit in self._limits.items() if name == self._node_id or self._can_reach(name)
        )

    def admit(self, size_bytes: int) -> None:
        """
        Reserve disk space for `size_bytes` of new events on all reachable members.

        Raises:
            QuotaExceeded: A member does not have enough room.
        """
        wanted = self._admitted_bytes + size_bytes
        if wanted > self._unchecked_until:
            self.measure()
            limit, name = self._fullest()
            if wanted > limit:
                raise QuotaExceeded(
                    f"the disk of member {name!r} has no room for more events. Nothing was changed; reads "
                    f"and other writes still work. To continue, {DISK_REMEDY}",
                    limit="disk",
                    maximum=max(0, limit - self._admitted_bytes),
                    wanted=size_bytes,
                )
            self._unchecked_until = min(limit, wanted + MEASURE_EVERY_BYTES)
        self._admitted_bytes = wanted

    def tick(self, group: ConsensusGroup, now: int) -> None:
        """
        Measure the free disk space, and apply the event retention policy if space is low. Called once a second.

        Normally, each append drops the events that are past retention from the state, and their files are deleted after
        the next snapshot. When appends are refused, neither may ever happen, so this method triggers both.
        """
        events = self._events
        streams = group.machine.kind(Streams)
        self._state_bytes = group.machine.size_bytes
        self.is_low = self.measure() < LOW_BYTES
        if self.is_low and events.first < events.next:
            # This member stores events. Take a snapshot now if that allows its oldest event file to be deleted.
            group.release_events(events.end_of(events.first))
            if now >= self._next_warning_ms:
                self._next_warning_ms = now + WARNING_EVERY_MS
                text = f"the disk is nearly full. Without room for events, appends raise QuotaExceeded: {DISK_REMEDY}"
                self._out.log(logging.WARNING, "disk.nearly-full", text)
        # If events expire by age and any member is low on room, log a command that drops the expired ones. Only the
        # leader can do that: `propose_internal` does nothing on a follower.
        can_events_expire = streams.keep_ms and streams.first < streams.next
        if can_events_expire:
            limit, _ = self._fullest()
            if limit - self._admitted_bytes < LOW_BYTES:
                group.service.propose_internal(Streams.tidy.encode(), now)
