"""
Checks that keys with a TTL expire neither early nor late. All times come from the simulator's drift-free clock.

A key must live for at least its TTL, measured from the *start* of the write.

A key must be gone once its TTL has passed, allowing for clock drift and a further `LATE_MS_MAX`. A cluster without a
quorum cannot remove keys, so only *working time* counts towards this limit. The cluster is considered to be working
while its leader applies entries within `PROMPT_MS` of proposing them.

The cluster measures time by the timestamps of its commands, so it may miss the start and the end of each stretch of
working time. To allow for this, `STRETCH_LOSS_MS` is deducted from each stretch.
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

__all__ = ["KeyExpiryChecker", "min_lifetime_ms"]

TURN_MS_MAX: Final = 250
"""The tolerance for early expiry. A slow process reads its clock up to 100 ms ahead, and again after a restart."""

LATE_MS_MAX: Final = 2000
PROMPT_MS: Final = 1000
STRETCH_LOSS_MS: Final = PROMPT_MS + 500  # the last entry may be a configuration, which has no timestamp
STRETCH_MS_MIN: Final = 3 * PROMPT_MS
"""The time that a leader needs to finish its current housekeeping and then remove a key."""


def min_lifetime_ms(world: World, ttl_ms: int) -> int:
    """Return the shortest time that a key with this TTL may live, measured on the simulator's drift-free clock."""
    error = 0 if world.are_clocks_bounded else world.clock.rate_error_permille_max
    return ttl_ms * 1000 // (1000 + error) - TURN_MS_MAX


@dataclass
class _Key:
    ttl_ms: int
    begun_ms: int
    seen_ms: int | None = None  # the cluster's total working time when the key was first seen


class KeyExpiryChecker:
    """
    Checks that keys expire on time.

    Each key may be written only once. Call `writing` just before the write, and call `check` frequently afterwards.
    """

    def __init__(self, world: World) -> None:
        self._world = world
        self._keys: dict[tuple[str, str], _Key] = {}
        self._index = 0  # the highest applied index seen so far
        self._term = 0
        self._proposed: deque[tuple[int, int]] = deque()  # samples of (time, the current leader's last index)
        self._since_ms: int | None = None  # when the current stretch of working time began
        self._worked_ms = 0  # the total working time of earlier stretches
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
                    if (lasted_ms := world.now - each.begun_ms) < min_lifetime_ms(world, each.ttl_ms):
                        raise Violation("ttl", f"{key} expired after {lasted_ms} of {each.ttl_ms} ms")
            elif each.seen_ms is None:
                each.seen_ms = self._worked_ms + self._stretch_ms
            elif self._stretch_ms >= STRETCH_MS_MIN and worked_ms - each.seen_ms > self._max_lifetime_ms(each.ttl_ms):
                raise Violation("ttl", f"{key} still exists after {worked_ms - each.seen_ms} of {each.ttl_ms} ms")

    def _max_lifetime_ms(self, ttl_ms: int) -> int:
        """
        Return the longest time that a key with this TTL may live.

        This exceeds the TTL because the writer adds a margin for clock drift, and the leader's clock may run slow.
        """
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
        """
        Return whether the cluster is making progress.

        The leader must have both proposed and applied a new entry within the last `PROMPT_MS`.
        """
        now, leader, proposed = self._world.now, self._world.leader, self._proposed
        if leader is None or not leader.service.is_ready:
            return False
        if leader.tuning.uncommitted_size_bytes_max < Tuning().uncommitted_size_bytes_max:
            return False  # with this small limit, the leader often has no room to propose housekeeping
        if leader.service.term != self._term:
            self._term = leader.service.term
            proposed.clear()
        proposed.append((now, leader.kernel.log.last_index))
        while proposed[0][0] < now - PROMPT_MS:
            proposed.popleft()
        return bool(leader.machine.applied_index > proposed[0][1])
