"""
Keeps the replicated state from outgrowing a member's memory, by refusing the writes that enlarge it.

All members hold the same state, so without this they would reach their limits together, and be killed. Each member
reports its memory limit in its profile, and the smallest limit determines the *room* for the state. The memory that is
in use plays no part, so that the same write is not refused at one moment and accepted at the next.

The limits are not part of the replicated state. As with disk space, the leader therefore decides alone before a command
enters the log, and a command is never refused when it is applied. This module performs no I/O.

A warning alone is too slow for a runaway writer, and a quota that operators lower protects only those who know of it.

A member that `coordlib locks run` has started imposes no limit, and neither does one that has been down since the
leader started.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Final

from coordlib.errors import QuotaExceeded
from coordlib.machine.machine import Machine
from coordlib.node.member.profiles import Profiles
from coordlib.quotas import MEMORY_LIMIT_NAME, REMEDIES, Quotas

__all__ = ["MemoryRoom"]

RESERVE_BYTES: Final = 110 << 20
"""The memory that is set aside for each shard, whatever the size of its state: its process, history and messages."""

COPIES: Final = 2.4
"""
The memory that is allowed for each byte of state.

Besides the state itself, there are the replaced values that an open snapshot still holds, the allocator's waste when
small values give way to large ones, the records that need no room, such as remembered commits, and a small application.
"""

ROOM_BYTES_MIN: Final = 8 << 20  # for all shards together
READ_LIMIT_EVERY_MS: Final = 5000  # an operator can change the limit of a running process


class MemoryRoom:
    """
    Reports this member's memory limit, and refuses writes for which the smallest member has no room.

    Args:
        read_limit: Returns this member's memory limit in bytes, or 0 if it imposes none.
    """

    def __init__(self, profiles: Profiles, read_limit: Callable[[], int], shard_count: int, now: int) -> None:
        self._profiles = profiles
        self._read_limit = read_limit
        self._shard_count = shard_count
        self._next_read_ms = now
        self.tick(now)

    def tick(self, now: int) -> None:
        if now >= self._next_read_ms:
            self._next_read_ms = now + READ_LIMIT_EVERY_MS
            self._profiles.set_memory_limit(self._read_limit())

    def admit(self, machine: Machine, growth_bytes: int) -> None:
        """Raise `QuotaExceeded` if a member has no room for `growth_bytes` more of the applications' data."""
        limits = self._profiles.memory_limits
        if not limits:
            return
        name = min(limits, key=limits.__getitem__)
        room_bytes = self._room_bytes(limits[name])
        wanted = machine.data_size_bytes + growth_bytes
        if wanted > room_bytes:
            raise QuotaExceeded(
                f"member {name!r} has a memory limit of {limits[name] >> 20} MiB, which leaves room for {room_bytes:,} "
                f"bytes of state, and this needs {wanted:,}. Nothing was changed; reads, deletes and locks still work. "
                f"To continue, {REMEDIES[MEMORY_LIMIT_NAME]}",
                limit=MEMORY_LIMIT_NAME,
                maximum=room_bytes,
                wanted=wanted,
                member=name,
            )

    def quotas(self, machine: Machine) -> Quotas:
        """Return the usage and the size of the room, or nothing if no member imposes a limit."""
        limits = self._profiles.memory_limits
        if not limits:
            return {}
        return {MEMORY_LIMIT_NAME: (machine.data_size_bytes, self._room_bytes(min(limits.values())))}

    def _room_bytes(self, limit_bytes: int) -> int:
        """Return how large this shard's state may grow on a member with a memory limit of `limit_bytes`."""
        room_bytes = int((limit_bytes - self._shard_count * RESERVE_BYTES) / COPIES)
        return max(room_bytes, _room_floor_bytes(limit_bytes, self._shard_count)) // self._shard_count


def _room_floor_bytes(limit_bytes: int, shard_count: int) -> int:
    """
    Return the least room of all shards together.

    This is more than the usual formula gives to several shards under a small limit. It must never be lowered, because a
    stored state may already fill it.
    """
    spare_bytes = limit_bytes - (50 << 20) * (shard_count + 1)
    return max(ROOM_BYTES_MIN, spare_bytes // 5)
