"""
Random handlers that roll back a part of their work, and a model of what each of them may commit.

A handler is a list of `Turn`s of one SQLAlchemy session. The model knows the handler's whole structure, whereas
coordlib sees only a series of statements and events, so the two share no logic.
"""

from __future__ import annotations

import itertools
from collections.abc import Iterator
from contextlib import suppress
from dataclasses import dataclass, field
from typing import NamedTuple

from hypothesis import strategies as st

ROWS = ("insert", "add")
BUFFERED = ("map", "event", "hook")
ACTIONS = (*ROWS, *BUFFERED, "charge", "read", "reading call", "duplicate", "decline")


class Declined(Exception):
    """The application's own error, which the innermost block or turn handles."""


class Duplicate(Exception):
    """A failed insert. Only SQL can recover from that, so `tx.savepoint()` does not handle it."""


class Block(NamedTuple):
    kind: str  # "nested" for `begin_nested()`, or "savepoint" for `tx.savepoint()`
    steps: list[str | Block]


class Turn(NamedTuple):
    steps: list[str | Block]
    ending: str  # "commit", "rollback" or "close"; after an error, a "commit" rolls back instead


def handlers() -> st.SearchStrategy[list[Turn]]:
    actions = st.sampled_from([*ACTIONS, *ACTIONS, *ROWS, *ROWS, "failing call"])
    kinds = st.sampled_from(["nested", "nested", "savepoint"])
    steps = st.recursive(actions, lambda inner: st.builds(Block, kinds, st.lists(inner, max_size=4)), max_leaves=6)
    endings = st.sampled_from(["commit", "commit", "rollback", "close"])
    return st.lists(st.builds(Turn, st.lists(steps, min_size=1, max_size=5), endings), min_size=1, max_size=3)


@dataclass
class _Work:
    action: str
    number: int
    is_undone: bool = False

    @property
    def is_row(self) -> bool:
        return self.action in (*ROWS, "duplicate")


@dataclass
class Model:
    """
    The expected result of a handler. Every action that runs gets the next number, starting at 1.

    Attributes:
        spans: For each rollback, the work that is half of something if it remains.
        losses: For each rollback, the rows that it has undone.
    """

    work: list[_Work] = field(default_factory=list)
    spans: list[list[_Work]] = field(default_factory=list)
    losses: list[list[_Work]] = field(default_factory=list)
    has_failed_call: bool = False
    _numbers: Iterator[int] = field(default_factory=lambda: itertools.count(1))

    def run(self, handler: list[Turn]) -> set[int] | None:
        """Return the numbers of the actions that must commit, or None if the transaction must abort."""
        for steps, ending in handler:
            start = len(self.work)
            with suppress(Declined, Duplicate):
                self._run_steps(steps)
                if ending == "commit":
                    continue
            work = [each for each in self.work[start:] if not each.is_undone]
            self._roll_back(list(itertools.dropwhile(lambda each: not each.is_row, work)), undoes=(*ROWS, "duplicate"))
        return None if self._would_leave_half() else {each.number for each in self._remaining(self.work)}

    def _run_steps(self, steps: list[str | Block]) -> None:
        for step in steps:
            if isinstance(step, Block):
                self._run_block(step)
                continue
            number = next(self._numbers)
            if step == "decline":
                raise Declined
            if step == "read" and self.losses and [each.action for each in self.losses[-1]] == ["duplicate"]:
                self.losses.pop()  # get-or-create
            self.has_failed_call |= step == "failing call"
            if step in (*ROWS, *BUFFERED, "charge", "duplicate"):
                self.work.append(_Work(step, number))
            if step == "duplicate":
                raise Duplicate

    def _run_block(self, block: Block) -> None:
        start = len(self.work)
        try:
            self._run_steps(block.steps)
        except (Declined, Duplicate) as error:
            is_nested = block.kind == "nested"
            self._roll_back(self.work[start:], undoes=(*BUFFERED, *ROWS, "duplicate") if is_nested else BUFFERED)
            if isinstance(error, Duplicate) and not is_nested:
                raise

    def _roll_back(self, span: list[_Work], undoes: tuple[str, ...]) -> None:
        undone = [each for each in self._remaining(span) if each.action in undoes]
        for each in undone:
            each.is_undone = True
        self.spans.append(span)
        if rows := [each for each in undone if each.is_row]:
            self.losses.append(rows)

    @staticmethod
    def _remaining(work: list[_Work]) -> list[_Work]:
        return [each for each in work if not each.is_undone]

    def _would_leave_half(self) -> bool:
        remaining = self._remaining(self.work)
        if not remaining:
            return False
        if self.has_failed_call or any(map(self._remaining, self.spans)):
            return True
        if any(each.is_row for each in remaining):
            return False
        return any(remaining[0].number < row.number for rows in self.losses for row in rows)
