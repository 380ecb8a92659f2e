"""
Moves the leadership away from a member that the others cannot reach. This module performs no I/O.

A leader keeps its lease for as long as it can reach etcd, so it has to step down voluntarily. It cannot tell from its
own connections who is at fault, so each member reports in its registration which members it cannot connect to.

A link is *broken* once either of its two connections has been down for a *grace period*, in which a crashed member
would have lost its registration. That period is twice the lease. A member is *cut off* if its number of broken links is
at least half the number of members.

Invariant: a leader that is cut off hands over to a member with the best `_Standing`, unless that is its own. If no link
of the leader works, and others stand just as well, nothing shows who is at fault, so they take turns. In every other
case the leader stays, so the leadership comes to rest when the links stop changing.
"""

from __future__ import annotations

from typing import Final, NamedTuple

from coordlib.node.etcd_log.peers import EtcdPeers

__all__ = ["Reachability"]

LONG_TURN_EVERY: Final = 16
LONG_TURN_PERIODS: Final = 8
"""
A turn lasts one grace period, so that calls and sessions on every side outlast the wait for the next one. But each new
leader restarts the sessions' TTLs, so an occasional turn must be long enough for those of dead clients to expire.
"""


class _Standing(NamedTuple):
    """How badly a member is connected. Lower is better, and earlier fields matter more."""

    broken_links: int
    unreached_by: int  # the members that cannot connect to it, whose clients probably cannot either
    was_outnumbered: bool


class Reachability:
    """
    Tracks the broken links between the members, and chooses the successor of a leader that is cut off.

    Attributes:
        unreached, was_outnumbered: This member's report (see `MemberEntry`).
    """

    def __init__(self, name: str, peers: EtcdPeers) -> None:
        self.unreached: list[str] = []
        self.was_outnumbered = False
        self._name = name
        self._peers = peers
        self._down_since_ms: dict[str, int] = {}
        self._failures: set[tuple[str, str]] = set()  # each (member, another member that it cannot connect to)
        self._turns = 0  # the number of turns that this member has had since it was cut off

    def update(self, now: int, grace_ms: int, *, is_registered: bool) -> None:
        """Bring this member's report, and its view of all links, up to date. Call this once a second."""
        peers = self._peers
        down = peers.unreachable() if is_registered else []  # the others ignore a member until it has registered
        self._down_since_ms = {name: self._down_since_ms.get(name, now) for name in down}
        broken = [name for name in down if now - self._down_since_ms[name] >= grace_ms]
        self.unreached = [name for name in broken if not peers.is_up(name)]
        is_alone = bool(down) and not peers.connected()
        self.was_outnumbered = is_alone and (self.was_outnumbered or len(broken) > 1)

        # A member that accepts our connection, but whose announcement never arrives, cannot connect to us.
        self._failures = {(name, self._name) if peers.is_up(name) else (self._name, name) for name in broken}
        for name, member in peers.members.items():
            if name != self._name:
                self._failures.update((name, other) for other in member.unreached if other in peers.members)
        if not self.is_cut_off(self._name):
            self._turns = 0

    def is_cut_off(self, name: str) -> bool:
        return bool(self._failures) and 2 * self._standing(name).broken_links >= len(self._peers.members)

    def choose_successor(self, term: int, periods_led: int) -> str:
        """Return the member that must take over from this leader after `periods_led` grace periods, or ""."""
        others = sorted(self._peers.members.keys() - {self._name, *self._peers.too_old})
        if not others or not self.is_cut_off(self._name):
            return ""
        own = self._standing(self._name)
        standings = {name: self._standing(name) for name in others}
        best = min(standings.values())
        candidates = [name for name in others if standings[name] == best]
        if best < own:
            return candidates[term % len(candidates)]  # it varies, because a candidate may be cut off too
        is_long_turn = (self._turns + 1) % LONG_TURN_EVERY == 0
        is_turn_over = periods_led >= (LONG_TURN_PERIODS if is_long_turn else 1)
        if best == own and own.broken_links == len(others) and is_turn_over:
            self._turns += 1
            return next((name for name in candidates if name > self._name), candidates[0])
        return ""

    def _standing(self, name: str) -> _Standing:
        unreached_by = {source for source, target in self._failures if target == name}
        unreached = {target for source, target in self._failures if source == name}
        member = self._peers.members.get(name)
        return _Standing(len(unreached_by | unreached), len(unreached_by), bool(member and member.was_outnumbered))
