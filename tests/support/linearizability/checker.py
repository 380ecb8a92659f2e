"""
Check whether a history is linearizable, one key at a time.

The search for a legal order is in `search`, and the legal behaviour is defined in `models`.

Source: Herlihy and Wing, TOPLAS 1990, theorem 1 (locality): a history is linearizable if and only if the history of
each object is.
"""

from __future__ import annotations

import time
from collections.abc import Callable, Iterable
from dataclasses import dataclass
from typing import Final, Literal

from tests.support.linearizability.explanation import explain
from tests.support.linearizability.history import LOCK_OPS, Operation
from tests.support.linearizability.models import LockModel, Model, RegisterModel
from tests.support.linearizability.reduction import is_relevant
from tests.support.linearizability.search import find_order

__all__ = ["STEPS_MAX", "Verdict", "check"]

# This allows about one second of searching per key. A typical key needs a few thousand steps.
STEPS_MAX: Final = 500_000

_UNKNOWN_PERCENT_MAX: Final = 1


@dataclass(frozen=True, slots=True)
class Verdict:
    """
    The result of `check`.

    Args:
        result: "legal", "illegal", or "unknown". Only "legal" is a success.
        explanation: A human-readable report, which is empty if all keys are legal.
        keys: The number of keys in the history.
        unknown_keys: The keys for which the search reached its step limit or time limit. The result can still be
            "legal" if this happened for at most 1% of all keys.
        illegal_keys: Keys that are not linearizable.
        operations: The number of operations in the history.
        steps: Total number of search steps for all keys.
    """

    result: Literal["legal", "illegal", "unknown"]
    explanation: str
    keys: int
    unknown_keys: tuple[str, ...]
    illegal_keys: tuple[str, ...]
    operations: int
    steps: int

    @property
    def is_legal(self) -> bool:
        """Whether the history was found to be linearizable."""
        return self.result == "legal"


def check(
    operations: Iterable[Operation],
    *,
    steps_max: int = STEPS_MAX,
    time_limit_seconds: float | None = None,
    clock: Callable[[], float] | None = None,
) -> Verdict:
    """
    Check whether a history of register and lock operations is linearizable.

    Each key is checked separately. A register and a lock with the same name count as separate keys. The result is
    "illegal" if any key is not linearizable. Otherwise, it is "unknown" if the search ran out of steps or time for more
    than 1% of the keys. Without a time limit, the verdict is deterministic.

    Args:
        operations: The history, in any order. Failed operations are ignored.
        steps_max: The maximum number of search steps per key.
        time_limit_seconds: The time limit for the whole history.
        clock: A function that returns the time in seconds. The default is `time.monotonic`.
    """
    now = clock or time.monotonic
    end = None if time_limit_seconds is None else now() + time_limit_seconds

    def is_timed_out() -> bool:
        return end is not None and now() >= end

    by_key: dict[tuple[str, str], list[Operation]] = {}
    count = 0
    for operation in operations:
        kind = "lock" if operation.op in LOCK_OPS else "register"
        by_key.setdefault((kind, operation.key), []).append(operation)
        count += 1
    unknown: list[str] = []
    illegal: list[str] = []
    explanation = ""
    steps = 0
    for (kind, key), key_history in by_key.items():
        name = f"{kind} {key!r}"
        key_history.sort(key=lambda operation: operation.call_ns)
        model: Model = LockModel(key_history) if kind == "lock" else RegisterModel(key_history)
        relevant = [operation for operation in key_history if is_relevant(operation)]
        found = find_order(
            model, model.steps(relevant), steps_max=steps_max, is_timed_out=is_timed_out if end is not None else None
        )
        steps += found.steps
        if found.result == "unknown":
            unknown.append(name)
        elif found.result == "illegal":
            illegal.append(name)
            # Explain only the first illegal key, because reducing a history is slow.
            explanation = explanation or explain(name, model, key_history, relevant, is_timed_out=is_timed_out)
    return _verdict(explanation, len(by_key), unknown, illegal, count, steps)


def _verdict(explanation: str, keys: int, unknown: list[str], illegal: list[str], count: int, steps: int) -> Verdict:
    result: Literal["legal", "illegal", "unknown"] = "legal"
    if illegal:
        result = "illegal"
        if len(illegal) > 1:
            explanation += f"\n\nAlso not linearizable: {_format_names(illegal[1:])}."
    elif len(unknown) * 100 > keys * _UNKNOWN_PERCENT_MAX:
        result = "unknown"
    if unknown:
        explanation += (
            f"\n{len(unknown)} of {keys} keys could not be checked within the budget: {_format_names(unknown)}."
        )
    return Verdict(result, explanation.strip("\n"), keys, tuple(unknown), tuple(illegal), count, steps)


def _format_names(names: list[str]) -> str:
    return ", ".join(names[:10]) + (f" and {len(names) - 10} more" if len(names) > 10 else "")
