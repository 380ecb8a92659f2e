"""
The calls of a transaction that did not do their work, although no vote rules out the commit.

A request that is turned away before its first write, for example with status 401, votes read-only. A call that reaches
no host does not vote at all. In both cases the rest of the transaction could commit without the call's share.

Invariant: while a process has an *undone call*, it commits no writes and no on-commit hooks, neither its own nor those
of its other callees. If there are none, an initiator ends without an error. A callee then reports to its caller that it
has failed, so the same rule applies there.

A call is not undone if the application has declared that it expects the result, or if it repeats the call and the
repeat does its work or has an expected result.
"""

from __future__ import annotations

import itertools
from collections.abc import Callable, Collection, Sequence
from typing import NamedTuple

__all__ = ["Expectation", "Identify", "Setback", "UndoneCalls"]

Expectation = int | type[Exception]
"""An HTTP status or a class of errors that the application has named in `expecting()`."""

Identify = Callable[[], Sequence[object]]
"""
Returns a value that is equal for two calls if one repeats the other, or nothing if a repeat cannot be recognised.

It may be followed by further values that a repeat may have, such as that of a redirected request. This is a function
because it hashes the call's arguments, which is only necessary once some call has failed.
"""


class Setback(NamedTuple):
    """The reason why a call did not do its work. `kind` is what `expecting()` must name to allow the commit."""

    kind: Expectation
    description: str

    def is_among(self, expected: Collection[Expectation]) -> bool:
        if isinstance(self.kind, int):
            return self.kind in expected
        return any(isinstance(each, type) and issubclass(self.kind, each) for each in expected)

    def explain(self) -> str:
        name = self.kind if isinstance(self.kind, int) else f"coordlib.{self.kind.__name__}"
        return (
            f"{self.description}, so the rest of the transaction cannot commit. If your code handles this, make the "
            f"call in `with expecting({name}):`, from coordlib.contrib.web"
        )


class _UndoneCall(NamedTuple):
    setback: Setback
    identities: Sequence[object]


class UndoneCalls:
    """The undone calls of one process's share of a transaction. It is true if there are any. Any thread may use it."""

    def __init__(self) -> None:
        self._calls: dict[int, _UndoneCall] = {}  # by number, oldest first
        self._numbers = itertools.count()

    def __bool__(self) -> bool:
        return bool(self._calls)

    def note_success(self, identify: Identify) -> None:
        """Record that a call has done its work, which makes up for the earlier attempts that it repeats."""
        if self._calls:
            self._remove_attempts(identify())

    def note_setback(self, setback: Setback, expected: Collection[Expectation], identify: Identify = tuple) -> None:
        """Record that a call has not done its work. Its result replaces those of the attempts that it repeats."""
        if setback.is_among(expected):
            self.note_success(identify)
            return
        identities = identify()
        number = next(self._numbers)
        earlier_identities = self._remove_attempts(identities)
        self._calls[number] = _UndoneCall(setback, [*identities, *earlier_identities])

    def _remove_attempts(self, identities: Sequence[object]) -> list[object]:
        """Remove the calls of which the one with these `identities` is a repeat, and return their other identities."""
        others: list[object] = []
        for number, call in self._calls.copy().items():
            if identities and identities[0] in call.identities:
                self._calls.pop(number, None)
                others += [identity for identity in call.identities if identity not in identities]
        return others

    def mark(self) -> int:
        """Return a number with which `explain` can skip the calls so far."""
        return next(self._numbers)

    def explain(self, since: int = 0) -> str:
        """Return the error message for the oldest undone call, or "" if there is none. `since` comes from `mark`."""
        calls = self._calls.copy().items()
        return next((call.setback.explain() for number, call in calls if number >= since), "")
