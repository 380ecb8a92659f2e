"""A naive reference implementation of the locking rules, which determines whether a lock may be granted."""

from __future__ import annotations

from collections.abc import Collection
from dataclasses import dataclass, field

from coordlib.machine.lock_records import Terms

__all__ = ["Claim", "LockModel"]


@dataclass(eq=False)
class Claim:
    """A request for one or more locks. The request may be waiting or already granted."""

    session: int
    sequence: int
    names: Collection[bytes]
    terms: Terms
    token: int = 0  # 0 while waiting
    until_ms: int = 0  # when the lock delay ends, if the session has expired
    pins: set[tuple[bytes, bytes]] = field(default_factory=set)  # gtid and name of unfinished branches
    has_ended: bool = False  # if True, the claim remains only until the branches in `pins` have finished


class LockModel:
    """A reference model of all locks. Holders and waiters are kept in a single list, in order of arrival."""

    def __init__(self) -> None:
        self.claims: list[Claim] = []

    def add(self, claim: Claim) -> None:
        self.claims.append(claim)

    def find(self, session: int, sequence: int) -> Claim | None:
        return next((each for each in self.claims if (each.session, each.sequence) == (session, sequence)), None)

    def holders(self, name: bytes) -> list[Claim]:
        return [each for each in self.claims if each.token and name in each.names]

    def obstacles(self, claim: Claim) -> list[Claim]:
        """Return the holders and earlier waiters that block `claim`."""
        earlier = self.claims[: self.claims.index(claim)]
        found = []
        for name in claim.names:
            found += [each for each in earlier if not each.token and name in each.names]
            holders = self.holders(name)
            if any(len(holders) >= each.terms.permits for each in (claim, *holders)):
                found += holders
        return found

    def remove(self, claims: Collection[Claim]) -> None:
        for each in claims:
            each.has_ended, each.until_ms = True, 0
        self.claims = [each for each in self.claims if each.pins or not each.has_ended]

    def pin(self, name: bytes, token: int, branches: Collection[tuple[bytes, bytes]]) -> None:
        for each in self.holders(name):
            if each.token == token:
                each.pins.update(branches)

    def unpin(self, branches: Collection[tuple[bytes, bytes]]) -> None:
        for each in self.claims:
            each.pins.difference_update(branches)
        self.remove([])

    def release(self, name: bytes, session: int, sequence: int) -> None:
        claim = self.find(session, sequence)
        if claim is not None and name in claim.names:
            self.remove([claim])

    def end_sessions(self, sessions: Collection[int], expired_ms: int | None) -> None:
        """
        Release the locks held by `sessions`, and cancel their waiting requests.

        If the sessions expired, a lock acquired with a lock delay stays held until that delay has passed. `expired_ms`
        is the time of the expiry, or None if the sessions were closed normally.
        """
        for each in self.claims:
            is_held = each.token and not each.has_ended
            if each.session in sessions and is_held and each.terms.delay_ms and expired_ms is not None:
                each.until_ms = expired_ms + each.terms.delay_ms
        self.remove([each for each in self.claims if each.session in sessions and not each.until_ms])
