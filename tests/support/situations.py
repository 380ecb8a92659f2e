"""Proof that a test has met the rare situations that it is for."""

from __future__ import annotations

from collections.abc import Callable
from types import TracebackType
from typing import TypeVar

from hypothesis import settings
from hypothesis.stateful import RuleBasedStateMachine, run_state_machine_as_test

__all__ = ["Situations", "run_model"]

M = TypeVar("M", bound=RuleBasedStateMachine)


class Situations:
    """
    Counts situations by name, and fails at the end of its `with` block if one has never occurred.

    A random test that does not reach a situation passes whatever the code does there.
    """

    def __init__(self, *names: str) -> None:
        self.counts = dict.fromkeys(names, 0)

    def note(self, name: str, has_occurred: bool = True) -> None:
        """Count the situation if it has occurred."""
        self.counts[name] += has_occurred

    def __enter__(self) -> Situations:
        return self

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        if error is None:
            never = [name for name, count in self.counts.items() if not count]
            assert not never, f"never occurred: {', '.join(never)}"


def run_model(
    make: Callable[[Situations], M], directed: Callable[[M], None], *names: str, examples: int, steps: int
) -> None:
    """
    Run a stateful test, and prove that it has met these situations.

    Args:
        directed: Calls rules of the model so that it meets all of them. Random steps alone do so by luck.
    """
    with Situations(*names) as situations:
        model = make(situations)
        directed(model)
        model.teardown()
        run_state_machine_as_test(
            lambda: make(situations),  # type: ignore[arg-type]  # it is only called
            settings=settings(max_examples=examples, stateful_step_count=steps),
        )
