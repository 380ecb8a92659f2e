"""Check that a randomized test reaches the rare situations that it is meant to cover."""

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
    Counts named situations, and fails at the end of the `with` block if any of them never occurred.

    Without this check, a randomized test could pass simply because it never reached the interesting case.
    """

    def __init__(self, *names: str) -> None:
        self.counts = dict.fromkeys(names, 0)

    def note(self, name: str, has_occurred: bool = True) -> None:
        """Count one occurrence of the situation `name`, unless `has_occurred` is false."""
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
    Run a Hypothesis state machine, and assert that it covered each of the rare situations listed in `names`.

    Args:
        directed: A function that takes the model through every situation. Random steps alone might miss some.
    """
    with Situations(*names) as situations:
        model = make(situations)
        directed(model)
        model.teardown()
        run_state_machine_as_test(
            lambda: make(situations),  # type: ignore[arg-type]  # any callable works
            settings=settings(max_examples=examples, stateful_step_count=steps),
        )
