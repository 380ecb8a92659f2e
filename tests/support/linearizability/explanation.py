"""Explain why a history is illegal, with a table and a timeline. docs/internals/testing.md has an example."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import Any, Final

from tests.support.linearizability.history import Operation
from tests.support.linearizability.models import Model, Step, as_json, duration, frozen
from tests.support.linearizability.reduction import reduced
from tests.support.linearizability.search import find_order

__all__ = ["explain"]

_STEPS_MAX: Final = 500_000
_SHOWN_MAX: Final = 30  # the number of operations that fit on about one screen


def explain(
    name: str,
    model: Model,
    operations: Sequence[Operation],
    relevant: list[Operation],
    *,
    is_timed_out: Callable[[], bool],
) -> str:
    """
    Return a report that explains why the operations on one key are not linearizable.

    To keep the report short, the history is first reduced to a few operations that show the violation.

    Args:
        name: The key's name, as shown in the report.
        operations: All operations on the key, including failed ones.
        relevant: The operations that can affect the verdict, sorted by call time.
        is_timed_out: A function that returns True when the time for reducing the history has run out.
    """
    minimal = reduced(model, relevant, is_timed_out)
    # Find the longest legal order, for display only. The reduced history is small, so no time limit is needed.
    found = find_order(model, model.steps(minimal), steps_max=_STEPS_MAX)
    return "\n".join(_Explanation(name, model, operations, minimal, found.order, len(relevant)).lines())


class _Explanation:
    def __init__(
        self,
        name: str,
        model: Model,
        operations: Sequence[Operation],
        minimal: list[Operation],
        order: tuple[int, ...],
        count: int,
    ) -> None:
        self._name = name
        self._model = model
        self._all = operations
        self._minimal = minimal
        self._steps = model.steps(minimal)
        self._order = order
        self._count = count
        self._origin_ns = minimal[0].call_ns

    def lines(self) -> list[str]:
        minimal, count = len(self._minimal), self._count
        which = f"all {count} operations" if minimal == count else f"{minimal} of {count} operations"
        head = f"{self._name} is not linearizable. Shown by {which}:"
        hidden = max(0, minimal - _SHOWN_MAX)
        rows = range(hidden, minimal)
        lines = [head, "", *self._table(rows), ""]
        if hidden:
            lines.insert(2, f"(the first {hidden} are not shown)")
        return [*lines, *self._timeline(rows), "", *self._longest_order(), "", *self._why_stuck()]

    def _table(self, rows: range) -> list[str]:
        cells = [("#", "client", "called", "returned", "operation")]
        for row in rows:
            operation = self._minimal[row]
            returned = operation.return_ns
            cells.append(
                (
                    str(row + 1),
                    operation.client,
                    duration(operation.call_ns - self._origin_ns),
                    "?" if returned is None else duration(returned - self._origin_ns),
                    _text(operation),
                )
            )
        widths = [max(len(row[column]) for row in cells) for column in range(4)]
        return [
            f"{row[0]:>{widths[0]}}  {row[1]:<{widths[1]}}  {row[2]:>{widths[2]}}  {row[3]:>{widths[3]}}  {row[4]}"
            for row in cells
        ]

    def _timeline(self, rows: range) -> list[str]:
        """Return the lines of a text chart that shows each operation as a bar from its call to its return."""
        instants = set()
        for row in rows:
            instants.add(self._minimal[row].call_ns)
            instants.add(self._minimal[row].return_ns or 0)
        column = {instant: 2 * place for place, instant in enumerate(sorted(instants - {0} | {self._origin_ns}))}
        end = max(column.values()) + 3
        width = len(str(rows.stop))
        lines = ["In time (not to scale):"]
        for row in rows:
            operation = self._minimal[row]
            start = column[operation.call_ns]
            if operation.return_ns is None:
                bar = "|" + "." * (end - start - 1) + ">"
            else:
                length = column[operation.return_ns] - start
                bar = "|" + "-" * (length - 1) + "|" if length else "|"
            lines.append(f"{row + 1:>{width}}  {' ' * start}{bar.ljust(end + 2 - start)} {_text(operation)}")
        return lines

    def _longest_order(self) -> list[str]:
        state = self._model.initial
        kind = self._name.split()[0]
        lines = [f"The longest legal order begins when the {kind} {self._describe(state)}:"]
        shown_from = max(0, len(self._order) - _SHOWN_MAX)
        for place, row in enumerate(self._order):
            state = self._model.apply(state, self._steps[row])
            if place < shown_from:
                continue
            assumed = "" if self._steps[row].is_required else " (assumed to have happened)"
            lines.append(
                f"  {row + 1:>3}  {_text(self._minimal[row])}{assumed}; then the {kind} {self._describe(state)}"
            )
        if not self._order:
            lines = [f"No operation can come first, when the {kind} {self._describe(state)}."]
        return lines

    def _why_stuck(self) -> list[str]:
        state = self._model.initial
        for row in self._order:
            state = self._model.apply(state, self._steps[row])
        rest = [row for row in range(len(self._minimal)) if row not in self._order]
        required = [row for row in rest if self._steps[row].is_required]
        first = min(required, key=lambda row: self._minimal[row].return_ns or 0)
        bound = self._minimal[first].return_ns
        assert bound is not None
        lines = ["No other operation can come next:"]
        later = []
        for row in rest:
            step = self._steps[row]
            if step.call_ns > bound:
                later.append(row)
            elif step.is_required:
                reason = self._model.why_not(state, step, self._origin_ns)
                lines.append(f"  {row + 1:>3}  {_text(self._minimal[row])}: {reason}{self._hint(row, step)}")
            else:
                lines.append(
                    f"  {row + 1:>3}  {_text(self._minimal[row])}: it may have happened, but that does not help"
                )
        if later:
            numbers = ", ".join(str(row + 1) for row in later[:10]) + (" and more" if later[10:] else "")
            lines.append(f"  {numbers}: called after {first + 1} had returned")
        return lines

    def _describe(self, state: Any) -> str:
        return self._model.describe(state, self._origin_ns)

    def _hint(self, row: int, step: Step) -> str:
        """
        Return a hint that explains an impossible `get` result, such as "; no operation wrote that".

        Return "" if no hint applies.
        """
        if step.kind != "get" or step.output is None:
            return ""
        if any(operation.op == "append" for operation in self._all):
            return ""
        writers = [operation for operation in self._all if _written_value(operation) == step.output]
        if not writers:
            return "; no operation wrote that"
        if all(operation.status == "fail" for operation in writers):
            return f'; only client {writers[0].client} wrote that, and its operation has the status "fail"'
        read = self._minimal[row]
        if read.return_ns is not None and all(operation.call_ns > read.return_ns for operation in writers):
            return "; that was written later"
        return ""


def _written_value(operation: Operation) -> Any:
    if operation.op == "put":
        return frozen(operation.input)
    return frozen(operation.input[1]) if operation.op == "cas" else None


def _text(operation: Operation) -> str:
    """Format an operation and its output, for example as `get -> 3`."""
    value = operation.input
    if operation.op == "cas":
        text = f"cas {as_json(frozen(value[0]))} to {as_json(frozen(value[1]))}"
    elif operation.op == "acquire":
        ttl_ns = value.get("ttl_ns")
        text = f"acquire by {value['owner']}" + (f" for {duration(ttl_ns)}" if ttl_ns else "")
    elif operation.op in ("renew", "release"):
        text = f"{operation.op} token {value['token']}"
    else:
        text = operation.op + ("" if value is None else f" {as_json(frozen(value))}")
    if operation.status is None:
        return text + " -> ?"
    output = operation.output
    if operation.op in ("get", "cas"):
        return f"{text} -> {as_json(frozen(output))}"
    if operation.op == "delete":
        return text + {None: "", True: " -> there was a value", False: " -> there was no value"}[output]
    if operation.op == "acquire":
        return text + (f" -> token {output['token']}" if output["ok"] else " -> refused")
    if operation.op in ("renew", "release"):
        return text + (" -> ok" if output["ok"] else " -> refused")
    return text
