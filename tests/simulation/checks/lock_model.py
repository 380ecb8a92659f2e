"""A model of locks: a second, naive implementation of their rules. It says who may be granted a lock."""

from __future__ import annotations

from collections.abc import Collection
from dataclasses import dataclass

from coordlib.machine.locks import Terms

__all__ = ["Claim", "LockModel"]


@dataclass(eq=False)
class Claim:
    """An acquisition."""

    session: int
    sequence: int
    names: Collection[bytes]
    terms: Terms
    token: int = 0  # 0: it waits
    until_ms: int = 0  # the end of its delay, after its session has expired


class LockModel:
    """All acquisitions in one list, in the order in which they are served."""

    def __init__(self) -> None:
        self.claims: list[Claim] = []

    def add(self, claim: Claim) -> None:
        self.claims.insert(0 if claim.terms.beside else len(self.claims), claim)

    def find(self, session: int, sequence: int) -> Claim | None:
        return next(
            (each for each in self.claims if (each.session, each.sequence) == (session, sequence)), None
        )

    def holders(self, name: bytes) -> list[Claim]:
        return [each for each in self.claims if each.token and name in each.names]

    def obstacles(self, claim: Claim) -> list[Claim]:
        """The holders and the earlier waiters because of which a claim must wait."""
        earlier = self.claims[: self.claims.index(claim)]
        base = self.find(claim.session, claim.terms.beside)
        found = []
        for name in claim.names:
            found += [each for each in earlier if not each.token and name in each.names]
            holders = [each for each in self.holders(name) if each is not base]
            if any(len(holders) >= each.terms.permits for each in (claim, *holders)):
                found += holders
        return found

    def remove(self, claims: Collection[Claim]) -> None:
        self.claims = [each for each in self.claims if each not in claims]

    def release(self, name: bytes, session: int, sequence: int) -> None:
        claim = self.find(session, sequence)
        if claim is not None and name in claim.names:
            self.remove([claim])

    def end_sessions(self, sessions: Collection[int], expired_ms: int | None) -> None:
        """`expired_ms` is None if they were closed."""
        for each in self.claims:
            if each.session in sessions and each.token and each.terms.delay_ms and expired_ms is not None:
                each.until_ms = expired_ms + each.terms.delay_ms
        self.remove([each for each in self.claims if each.session in sessions and not each.until_ms])
