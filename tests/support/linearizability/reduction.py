"""
Reduce an illegal history to the few operations that demonstrate the violation.

Removing an operation must never introduce a new violation, because the report would then describe a bug that does not
exist. For example, if a read is kept, the write that produced its value must be kept too.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Any, Final

from tests.support.linearizability.history import LOCK_OPS, Operation
from tests.support.linearizability.models import Model, frozen
from tests.support.linearizability.search import find_order

__all__ = ["is_relevant", "reduced"]

_STEPS_MAX: Final = 50_000  # per search; a candidate that needs more steps is not accepted as illegal
_STEPS_ALL_MAX: Final = 1_000_000


def is_relevant(operation: Operation) -> bool:
    """
    Return True if `operation` can affect the verdict.

    Three kinds of operation can be ignored:

    - A failed operation, because it had no effect.
    - A `get` with an unknown outcome, because it changes nothing and has no result to check.
    - A `renew` with an unknown outcome, because extending a lease cannot make an illegal history legal.
    """
    return operation.status == "ok" or (operation.status is None and operation.op not in ("get", "renew"))


def reduced(model: Model, operations: list[Operation], is_timed_out: Callable[[], bool]) -> list[Operation]:
    """
    Shrink a non-linearizable history to a few operations that still show the violation.

    Args:
        operations: The relevant operations on one key, sorted by call time.
        is_timed_out: A function that returns True when time has run out. The result then still shows the violation, but
            may include unnecessary operations.
    """
    steps_left = _STEPS_ALL_MAX

    def is_illegal(candidates: list[Operation]) -> bool:
        nonlocal steps_left
        if steps_left <= 0:
            return False
        found = find_order(model, model.steps(candidates), steps_max=_STEPS_MAX, is_timed_out=is_timed_out)
        steps_left -= found.steps + len(candidates)
        return found.result == "illegal"

    operations = _first_illegal_prefix(operations, is_illegal)
    removable = _removable_of_lock if operations[0].op in LOCK_OPS else _removable_of_register
    is_smaller = True
    while is_smaller:
        is_smaller = False
        groups = removable(operations)
        size = len(groups)
        while size:
            place = 0
            while place < len(groups):
                removed = {id(operation) for group in groups[place : place + size] for operation in group}
                shorter = [operation for operation in operations if id(operation) not in removed]
                if shorter and is_illegal(shorter):
                    operations = shorter
                    del groups[place : place + size]
                    is_smaller = True
                else:
                    place += size
            size //= 2
    return operations


def _first_illegal_prefix(
    operations: list[Operation], is_illegal: Callable[[list[Operation]], bool]
) -> list[Operation]:
    """
    Return the shortest prefix of the history that is not linearizable.

    Operations that are still in progress when the prefix ends are treated as having an unknown outcome.
    """
    ends = sorted({operation.return_ns for operation in operations if operation.return_ns is not None})
    low, high = 0, len(ends) - 1
    shortest = operations
    while low < high:
        middle = (low + high) // 2
        prefix = _prefix(operations, ends[middle])
        if is_illegal(prefix):
            high, shortest = middle, prefix
        else:
            low = middle + 1
    return shortest


def _prefix(operations: list[Operation], end_ns: int) -> list[Operation]:
    prefix = []
    for operation in operations:
        if operation.call_ns > end_ns:
            break
        if operation.return_ns is not None and operation.return_ns > end_ns:
            operation = operation._replace(output=None, return_ns=None, status=None)
        if is_relevant(operation):
            prefix.append(operation)
    return prefix


def _removable_of_register(operations: list[Operation]) -> list[list[Operation]]:
    """
    Return the register operations that can be removed without introducing a violation.

    A `get` or an unsuccessful `cas` can always be removed, because it changes nothing. A write can be removed if no
    operation could have seen its value. Each operation is returned in its own list, because the caller removes groups.
    """
    groups = [[o] for o in operations if o.status == "ok" and (o.op == "get" or (o.op == "cas" and not o.output))]
    seen_values: dict[Any, int] = {}
    for operation in operations:
        if operation.op == "append" or (operation.op == "delete" and operation.output is not None):
            return groups
        if operation.op == "get":
            value = frozen(operation.output)
        elif operation.op == "cas" and (operation.status is None or operation.output):
            value = frozen(operation.input[0])
        elif operation.op == "cas":
            return groups
        else:
            continue
        seen_values[value] = seen_values.get(value, 0) + 1
    for operation in operations:
        if operation.op == "get":
            continue
        value = frozen(operation.input[1] if operation.op == "cas" else operation.input)
        if value not in seen_values:
            groups.append([operation])
    return groups


def _removable_of_lock(operations: list[Operation]) -> list[list[Operation]]:
    """
    Return the groups of lock operations that can be removed without introducing a violation.

    Renewals and refused operations can be removed individually. A successful `acquire` must be removed together with
    all operations that use its token. If any `acquire` was refused, all successful ones are kept. Without them, it
    could look as if a client had been refused a free lock.
    """
    groups = []
    of_token: dict[int, list[Operation]] = {}
    accepted = set()
    is_any_refused = False
    for operation in operations:
        is_refused = operation.status == "ok" and not operation.output["ok"]
        if is_refused or (operation.op == "renew"):
            groups.append([operation])
        if operation.op != "acquire":
            of_token.setdefault(operation.input["token"], []).append(operation)
            if not is_refused:
                accepted.add(operation.input["token"])
        elif is_refused:
            is_any_refused = True
        elif operation.status == "ok":
            of_token.setdefault(operation.output["token"], []).append(operation)
    if is_any_refused:
        return groups
    granted = {o.output["token"] for o in operations if o.op == "acquire" and o.status == "ok"}
    groups += [group for token, group in of_token.items() if token in granted]
    if accepted <= granted:
        groups += [[o] for o in operations if o.op == "acquire" and o.status is None]
    return groups
