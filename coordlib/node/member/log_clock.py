"""The leader's clock, which dates the entries of the log. Sans-I/O."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Final

__all__ = ["LogClock"]

SLEW_DIVISOR: Final = 10
GAP_MS_MAX: Final = 60_000
"""Clocks that differ by more than this do not agree."""

UNSET_MS_MAX: Final = 946_684_800_000
"""2000-01-01. An earlier log time was logged before a quorum's clocks were known."""


class LogClock:
    """
    log_time: the cluster's own time, which every entry carries. Each leadership begins with a new clock.

    The leader advances it by its monotonic clock, from the last time in the log. It slews it by at most 10 % toward the
    median of the voters' wall clocks. Log time never goes back, whatever the clocks do. No safety rests on its being
    right: it dates things.

    Source: slewing as in NTP clients (RFC 5905 §11.3), much simplified.
    """

    __slots__ = ("_last_ms", "_mono_ms", "_offsets", "_quorum")

    def __init__(self, last_logged_ms: int, now_ms: int, quorum: int) -> None:
        self._last_ms = last_logged_ms
        self._mono_ms = now_ms
        self._quorum = quorum
        self._offsets: dict[str, int] = {}  # voter -> its wall clock minus our monotonic clock

    def follow(self, logged_ms: int) -> None:
        """
        Note a time that an earlier leader has logged: `read` returns none before it.

        A new leader may not have applied the whole log yet, and so have begun with an earlier time.
        """
        self._last_ms = max(self._last_ms, logged_ms)

    @property
    def is_set(self) -> bool:
        """Whether `read` returns a date. The first leader of all has none before a quorum's clocks are known."""
        return self._last_ms >= UNSET_MS_MAX or len(self._offsets) >= self._quorum

    def keep_voters(self, voters: Sequence[str]) -> None:
        """The voters have changed: only their clocks count from now on."""
        self._quorum = len(voters) // 2 + 1
        self._offsets = {name: offset for name, offset in self._offsets.items() if name in voters}

    def observe(self, voter: str, wall_ms: int, now_ms: int) -> None:
        """Note what a voter's wall clock shows about now."""
        self._offsets[voter] = wall_ms - now_ms

    def read(self, now_ms: int) -> int:
        """The log time now. It is not before any that was logged or read."""
        elapsed = max(0, now_ms - self._mono_ms)
        self._mono_ms = max(self._mono_ms, now_ms)
        value = self._last_ms + elapsed
        offsets = sorted(self._offsets.values())
        if offsets:
            median = offsets[(len(offsets) - 1) // 2]
            gap = median + now_ms - value
            is_unset = self._last_ms < UNSET_MS_MAX
            if gap > GAP_MS_MAX or (is_unset and gap > 0):
                # A jump, for example after the whole cluster was down for long. A quorum must agree on it. Only the
                # first time of all needs no agreement: a cluster whose clocks differ would stay in 1970.
                agreeing = offsets if is_unset else [o for o in offsets if abs(o - median) <= GAP_MS_MAX]
                if len(agreeing) >= self._quorum:
                    value += gap
            elif gap:
                slew = elapsed // SLEW_DIVISOR
                value += max(-slew, min(slew, gap))
        self._last_ms = max(self._last_ms, value)
        return self._last_ms
