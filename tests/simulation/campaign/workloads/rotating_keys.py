"""Keys that are regularly replaced, so that each key's history stays short enough for the linearizability checker."""

from __future__ import annotations

from collections import deque
from typing import Final

from coordlib.testing.simulation.choices import RandomStream
from tests.simulation.campaign.workloads.base import Outcome, Task, WorkloadEnv

__all__ = ["Key", "RotatingKeys"]

OPERATIONS_MIN: Final = 12
OPERATIONS_MAX: Final = 48
CONCURRENT_MAX: Final = 9  # an operation with an unknown outcome is concurrent with all later ones


class Key:
    """A register, map or lock that the workload uses. Tracks its recent values and counts the operations on it."""

    def __init__(self, name: str, since_ms: int) -> None:
        self.name = name
        self.since_ms = since_ms
        self.began = 0
        self.open = 0
        self.unknown = 0
        self.values: deque[int] = deque(maxlen=4)

    def operation_ended(self, task: Task, *, is_read: bool) -> None:
        """Record that an operation on this key has finished."""
        self.open -= 1
        self.unknown += task.outcome is Outcome.UNKNOWN and not is_read


class RotatingKeys:
    """A fixed number of active keys, each of which is replaced once it has been used enough."""

    def __init__(self, env: WorkloadEnv, prefix: str, count: int) -> None:
        self._env = env
        self._prefix = prefix
        self._current = [Key(f"{prefix}{slot}.0", 0) for slot in range(count)]
        self._generations = [0] * count
        self.all = {key.name: key for key in self._current}

    def pick(self, stream: RandomStream) -> Key:
        """Pick an active key for a new operation. A key that has reached its usage limit is replaced first."""
        load = self._env.load
        now = self._env.world.now
        slot = 0 if stream.random() < load.hot_share else stream.randrange(len(self._current))
        key = self._current[slot]
        if (
            key.began >= OPERATIONS_MAX
            or key.open + key.unknown >= CONCURRENT_MAX
            or (key.began >= OPERATIONS_MIN and now - key.since_ms >= load.key_life_ms)
        ):
            self._generations[slot] += 1
            name = f"{self._prefix}{slot}.{self._generations[slot]}"
            key = self._current[slot] = self.all[name] = Key(name, now)
        elif not key.began:
            key.since_ms = now
        key.began += 1
        key.open += 1
        return key

    def pick_any(self, stream: RandomStream) -> Key:
        """Pick any key for a new operation, whether it is active or retired."""
        names = list(self.all)
        key = self.all[names[stream.randrange(len(names))]]
        key.open += 1
        return key
