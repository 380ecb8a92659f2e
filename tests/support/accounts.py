"""A bank account, which the tests use as an example of an aggregate."""

from __future__ import annotations

from dataclasses import dataclass, field

import coordlib
from coordlib import Aggregate


class Overdrawn(Exception):
    pass


@coordlib.event
@dataclass(frozen=True)
class Renamed:
    owner: str


class Account(Aggregate):
    balance: int = 0
    owner: str = ""
    notes: list[str] = field(default_factory=list)

    @coordlib.event
    def deposited(self, amount: int, note: str | None = None) -> None:
        self.balance += amount
        if note is not None:
            self.notes.append(note)

    @coordlib.event("Withdrawn")
    def withdrawn(self, amount: int) -> None:
        self.balance -= amount

    @coordlib.event
    def renamed(self, event: Renamed) -> None:
        self.owner = event.owner

    def withdraw(self, amount: int) -> None:
        if amount > self.balance:
            raise Overdrawn
        self.withdrawn(amount)
