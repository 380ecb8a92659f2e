"""Check whether a history is linearizable. Each key is checked by itself.

What must not live here: the search for an order (`search`), and the legal behaviour (`models`).

Source: Herlihy and Wing, TOPLAS 1990, theorem 1 (locality): a history is linearizable if it is for each object.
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

# About one second for each key. Typical keys need a few thousand steps.
STEPS_MAX: Final = 500_000

_UNKNOWN_PERCENT_MAX: Final = 1


@dataclass(frozen=True, slots=True)
class Verdict:
    """
    The result of `check`.

    Args:
        result: "legal", "illegal", or "unknown". Only "legal" is a success.
        explanation: For people. It is empty if all keys are legal.
        keys: Number of keys.
        unknown_keys: Keys not decided within the budget. A legal history may have up to 1 % of them.
        illegal_keys: Keys that are not linearizable.
        operations: Number of operations.
        steps: Steps of the search, over all keys.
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
    Check a history of registers and locks.

    A register and a lock with the same name are two keys. One illegal key makes the history illegal. Otherwise it is
    unknown if more than 1 % of its keys are. Without a time limit the verdict depends only on the operations.

    Args:
        operations: In any order. Failed ones are ignored.
        steps_max: Most search steps for each key.
        time_limit_seconds: Time for all keys together.
        clock: Returns seconds; by default `time.monotonic`.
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
    for (kind, key), of_key in by_key.items():
        name = f"{kind} {key!r}"
        of_key.sort(key=lambda operation: operation.call_ns)
        model: Model = LockModel(of_key) if kind == "lock" else RegisterModel(of_key)
        relevant = [operation for operation in of_key if is_relevant(operation)]
        found = find_order(
            model, model.steps(relevant), steps_max=steps_max, is_timed_out=is_timed_out if end is not None else None
        )
        steps += found.steps
        if found.result == "unknown":
            unknown.append(name)
        elif found.result == "illegal":
            illegal.append(name)
            # Only the first one is explained, as reducing a history takes time.
            explanation = explanation or explain(name, model, of_key, relevant, is_timed_out=is_timed_out)
    return _verdict(explanation, len(by_key), unknown, illegal, count, steps)


def _verdict(explanation: str, keys: int, unknown: list[str], illegal: list[str], count: int, steps: int) -> Verdict:
    result: Literal["legal", "illegal", "unknown"] = "legal"
    if illegal:
        result = "illegal"
        if len(illegal) > 1:
            explanation += f"\n\nAlso not linearizable: {_listed(illegal[1:])}."
    elif len(unknown) * 100 > keys * _UNKNOWN_PERCENT_MAX:
        result = "unknown"
    if unknown:
        explanation += f"\n{len(unknown)} of {keys} keys could not be checked within the budget: {_listed(unknown)}."
    return Verdict(result, explanation.strip("\n"), keys, tuple(unknown), tuple(illegal), count, steps)


def _listed(names: list[str]) -> str:
    return ", ".join(names[:10]) + (f" and {len(names) - 10} more" if len(names) > 10 else "")
