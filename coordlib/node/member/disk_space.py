"""
Refuses appends before events fill a disk, and frees the files of dropped events early when it is nearly full. Sans-I/O.

Each member keeps a reserve free, in which its log and its snapshots can grow. So all other commands still work when appends
are refused, and so does the snapshot that retention needs. The rest is *room* for events. Each member reports it to the
leader. It is not replicated: the leader refuses an append before it is in the log, and never when it is applied.
"""

from __future__ import annotations

import logging
from collections.abc import Callable
from typing import Final

from coordlib.errors import QuotaExceeded
from coordlib.machine.streams import Streams
from coordlib.node.common.effects import Effects
from coordlib.node.member.group import ConsensusGroup
from coordlib.quotas import DISK_REMEDY
from coordlib.sharding import place_of
from coordlib.storage.base import EventStorage

__all__ = ["DiskSpace"]

RESERVE_BYTES: Final = 32 << 20
"""Of each shard, beside twice its state: two more segments of the log."""

LOW_BYTES: Final = 32 << 20
"""With less room, a member warns, frees files early, and keeps little of its log. The largest append is much smaller."""

MEASURE_EVERY_BYTES: Final = 1 << 20
WARNING_EVERY_MS: Final = 600_000


class DiskSpace:
    """
    See the module's docstring.

    Args:
        can_reach: Whether a peer is connected. The disks of the others do not count.
    """

    def __init__(
        self, node_id: str, events: EventStorage, out: Effects, can_reach: Callable[[str], bool]
    ) -> None:
        self._node_id = node_id
        self._events = events
        self._out = out
        self._can_reach = can_reach
        self._shards = place_of(out.group)[1]  # they share the disk
        self._state_bytes = 0
        self._admitted = 0  # bytes of all events that this member has admitted
        self._limits: dict[str, int] = {}  # by member: how far `_admitted` may grow
        self._unchecked_until = 0  # up to here, it may grow without a new look at the disks
        self._next_warning_ms = 0
        self.is_low = False

    def measure(self) -> int:
        """Return the room on this member's disk. An event takes twice its size while it is in the log, too."""
        spare = self._events.free_bytes // self._shards - RESERVE_BYTES - 2 * self._state_bytes
        room_bytes = max(0, spare // 2)
        self.reported(self._node_id, room_bytes)
        return room_bytes

    def reported(self, name: str, room_bytes: int) -> None:
        """A member has this much room now."""
        self._limits[name] = self._admitted + room_bytes
        self._unchecked_until = 0

    def _fullest(self) -> tuple[int, str]:
        """The lowest limit, and its member."""
        return min(
            (limit, name)
            for name, limit in self._limits.items()
            if name == self._node_id or self._can_reach(name)
        )

    def admit(self, size_bytes: int) -> None:
        """
        Count new events against the room of all members.

        Raises:
            QuotaExceeded: One of them has no room.
        """
        wanted = self._admitted + size_bytes
        if wanted > self._unchecked_until:
            self.measure()
            limit, name = self._fullest()
            if wanted > limit:
                raise QuotaExceeded(
                    f"the disk of member {name!r} has no room for more events. Nothing was changed; reads and other "
                    f"writes still work. To go on, {DISK_REMEDY}",
                    limit="disk",
                    maximum=max(0, limit - self._admitted),
                    wanted=size_bytes,
                )
            self._unchecked_until = min(limit, wanted + MEASURE_EVERY_BYTES)
        self._admitted = wanted

    def tick(self, group: ConsensusGroup, now: int) -> None:
        """Once a second: if room is low, let retention work without the appends and the snapshots that usually drive it."""
        events, streams, counters = self._events, group.machine.kind(Streams), group.machine.counters
        self._state_bytes = counters["state_bytes"] + counters["history_bytes"]
        self.is_low = self.measure() < LOW_BYTES
        if self.is_low and events.first < events.next:
            group.release_events(events.end_of(events.first))
            if now >= self._next_warning_ms:
                self._next_warning_ms = now + WARNING_EVERY_MS
                text = f"the disk is nearly full. Without room for events, appends raise QuotaExceeded: {DISK_REMEDY}"
                self._out.say(logging.WARNING, "disk.nearly-full", text)
        if (
            streams.keep_ms
            and streams.first < streams.next
            and self._fullest()[0] - self._admitted < LOW_BYTES
        ):
            group.service.propose_internal(Streams.tidy.encode(), now)
