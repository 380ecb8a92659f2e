"""
Check in the world's true time that a key with a ttl ends neither early nor late. No clock of the cluster is read.

Early: the key is gone before its ttl has passed since the write *began*.

Late: the key is still there, although the cluster has worked for longer than its ttl, the drift and `LATE_MS_MAX`. The
cluster *works* while one leader applies entries within `PROMPT_MS` of proposing them. All other time counts as time
without a quorum. A stretch of work counts less `STRETCH_LOSS_MS`: only what lies between its first and last command is
certain to be in the log, and so to survive whatever follows.
"""

from __future__ import annotations

from collections import deque
from dataclasses import dataclass
from typing import Final

from coordlib.api.encoding.codec import encode_key
from coordlib.config.model import Tuning
from coordlib.machine.maps import Maps
from coordlib.testing.simulation.violation import Violation
from coordlib.testing.simulation.world import World

__all__ = ["Ttls", "shortest_ms"]

TURN_MS_MAX: Final = 250
"""A slow process reads its clock up to 100 ms ahead of the world. It may do so once more after a quick restart."""

LATE_MS_MAX: Final = 2000
PROMPT_MS: Final = 1000
STRETCH_LOSS_MS: Final = PROMPT_MS + 500  # the last entry may be a configuration, which has no time
STRETCH_MS_MIN: Final = 3 * PROMPT_MS
"""Enough for a leader to finish the housekeeping that it has begun, and then to remove a key."""


def shortest_ms(world: World, ttl_ms: int) -> int:
    """The least true time for which a key with this ttl must be seen to last."""
    error = 0 if world.are_clocks_bounded else world.clock.rate_error_permille_max
    return ttl_ms * 1000 // (1000 + error) - TURN_MS_MAX


@dataclass
class _Key:
    ttl_ms: int
    begun_ms: int
    seen_ms: int | None = None  # the time of work when it was first seen


class Ttls:
    """Call `check` often. Each key must be written once only."""

    def __init__(self, world: World) -> None:
        self._world = world
        self._keys: dict[tuple[str, str], _Key] = {}
        self._index = 0  # of the newest state that was seen
        self._term = 0
        self._proposed: deque[tuple[int, int]] = deque()  # time, and the last index of this term's leader
        self._since_ms: int | None = None  # the beginning of the present stretch of work
        self._worked_ms = 0  # in earlier stretches
        self._stretch_ms = 0

    def writing(self, name: str, key: str, ttl_ms: int) -> None:
        self._keys[name, key] = _Key(ttl_ms, self._world.now)

    def check(self) -> None:
        world = self._world
        self._count_work()
        newest = max((member.machine for member in world.up_members), key=lambda m: m.applied_index, default=None)
        if newest is None or newest.applied_index < self._index:
            return
        self._index, maps = newest.applied_index, newest.kind(Maps)
        worked_ms = self._worked_ms + max(0, self._stretch_ms - STRETCH_LOSS_MS)
        for (name, key), each in list(self._keys.items()):
            if maps.peek(name.encode(), encode_key(key)) is None:
                if each.seen_ms is not None:
                    del self._keys[name, key]
                    if (lasted_ms := world.now - each.begun_ms) < shortest_ms(world, each.ttl_ms):
                        raise Violation("ttl", f"{key} has ended after {lasted_ms} of {each.ttl_ms} ms")
            elif each.seen_ms is None:
                each.seen_ms = self._worked_ms + self._stretch_ms
            elif self._stretch_ms >= STRETCH_MS_MIN and worked_ms - each.seen_ms > self._longest_ms(each.ttl_ms):
                raise Violation("ttl", f"{key} is there after {worked_ms - each.seen_ms} of {each.ttl_ms} ms")

    def _longest_ms(self, ttl_ms: int) -> int:
        """The writer adds its drift bound, and the leader's clock may be slow."""
        world = self._world
        drift_percent = max(timing.drift_percent for timing in (world.timing, *world.timings))
        return ttl_ms * (100 + drift_percent) * 10 // (1000 - world.clock.rate_error_permille_max) + LATE_MS_MAX

    def _count_work(self) -> None:
        now = self._world.now
        if self._is_working():
            self._since_ms = self._since_ms or now
            self._stretch_ms = now - self._since_ms
        else:
            self._worked_ms += max(0, self._stretch_ms - STRETCH_LOSS_MS)
            self._since_ms, self._stretch_ms = None, 0

    def _is_working(self) -> bool:
        """Whether the leader has applied an entry that it has proposed within `PROMPT_MS`."""
        now, leader, proposed = self._world.now, self._world.leader, self._proposed
        if leader is None or not leader.service.is_ready:
            return False
        if leader.tuning.uncommitted_size_bytes_max < Tuning().uncommitted_size_bytes_max:
            return False  # its log is often too full for housekeeping
        if leader.service.term != self._term:
            self._term = leader.service.term
            proposed.clear()
        proposed.append((now, leader.kernel.log.last_index))
        while proposed[0][0] < now - PROMPT_MS:
            proposed.popleft()
        return bool(leader.machine.applied_index > proposed[0][1])
