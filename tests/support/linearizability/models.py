"""
Models that define how a correct register and a correct lock behave when operations run one at a time.

A model converts each operation to a `Step`. Given a state and a step, the model returns the next state or reports that
the step is illegal. It uses the times of operations only to check leases.

**A register** holds a value or is empty (JSON null). `put` sets the value and `get` returns it. `delete` empties the
register, and may report whether it held a value. `cas [old, new]` stores `new` if the value is `old`; null means "no
value" in either position. `append` adds an element to a list or extends a string. Appending to an empty register
normally creates a list. It creates a string instead if the rest of the history shows that the register holds strings.

**A lock** is either free or held. Its holder is identified by a fencing token. The lock is not reentrant, so the rules
below also apply when the holder acquires it again.

- A grant is a successful `acquire`. It is legal only if the lock is free or the previous grant has expired. Its token
  must be larger than all earlier tokens.
- A grant ends when it is released or expires. The history does not record expiry. The model infers that a grant has
  expired when the lock is granted again, or when the holder's `renew` or `release` is refused.
- A grant with a lease (`ttl_ns` > 0) may expire at any time after the lease has run out. An operation that reveals the
  expiry is illegal if it returned while the lease was still running.
- A lease starts when the `acquire` takes effect, and restarts with each successful `renew`. The exact moment is not
  recorded, so the model assumes the earliest possible one. An operation cannot take effect before it is called, or
  before the preceding operation has taken effect.
- A grant without a lease (`ttl_ns` null or 0) belongs to a session. The history does not record when sessions expire,
  so such a grant may end at any time. Once the grant has ended, its token must never be accepted again.
- `renew` and `release` succeed if and only if they carry the token of the current grant.
- An `acquire` may be refused only while the lock is held. However, a client can be granted the lock just as it gives up
  waiting. It then holds the lock briefly, although the history shows no grant. A refusal is therefore also legal if it
  overlaps another unsuccessful `acquire`.
- An `acquire` with an unknown outcome may have succeeded. If so, the model knows only that its token is larger than all
  earlier tokens.

Sources: Herlihy and Wing, "Linearizability: a correctness condition for concurrent objects", TOPLAS 1990;
fencing tokens: Gray and Cheriton, "Leases", SOSP 1989, and Kleppmann, "Designing Data-Intensive
Applications", chapter 8.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any, Final, NamedTuple, Protocol

from tests.support.linearizability.history import Operation

__all__ = ["IMPOSSIBLE", "LockModel", "Model", "RegisterModel", "Step", "as_json", "duration", "frozen"]


class _Impossible:
    def __repr__(self) -> str:
        return "IMPOSSIBLE"


IMPOSSIBLE: Final = _Impossible()

FREE: Final = -1  # stands in for the holder's token while the lock is free
UNSEEN: Final = -2  # the lock is held with a token that no operation returned


class Step(NamedTuple):
    """
    An operation from a history, converted to the form that `Model.apply` takes.

    If the operation's outcome is unknown, it may never have taken effect, and `is_required` is False.
    """

    kind: str
    is_required: bool
    argument: Any
    output: Any
    call_ns: int
    return_ns: int | None


class Model(Protocol):
    """The sequential specification of a single register or lock. Its states must be hashable."""

    initial: Any  # the state before the first operation

    def steps(self, operations: Sequence[Operation]) -> list[Step]:
        """Convert each operation to a step. `operations` must not include failed ones."""

    def apply(self, state: Any, step: Step) -> Any:
        """
        Apply `step` to `state`, and return the new state.

        Return IMPOSSIBLE if the result differs from the one recorded in the history. If the step's outcome is unknown,
        any result is accepted.
        """

    def why_not(self, state: Any, step: Step, origin_ns: int) -> str:
        """Explain why `apply` returned IMPOSSIBLE, giving times relative to `origin_ns`."""

    def describe(self, state: Any, origin_ns: int) -> str:
        """Describe the state in words, such as "holds 3"."""


def duration(nanoseconds: int) -> str:
    """Format a duration in milliseconds, or in nanoseconds if it is shorter than 1 ms."""
    if abs(nanoseconds) < 1_000_000:
        return f"{nanoseconds} ns" if nanoseconds else "0"
    return f"{nanoseconds / 1e6:.3f}".rstrip("0").rstrip(".") + " ms"


def as_json(value: Any) -> str:
    """Format `value` as JSON text, except that None is shown as "nothing". `value` must come from `frozen()`."""
    if value is None:
        return "nothing"
    if isinstance(value, tuple):
        kind, *parts = value
        if kind == "bool":
            return "true" if parts[0] else "false"
        if kind == "list":
            return "[" + ", ".join("null" if part is None else as_json(part) for part in parts) + "]"
        return "{" + ", ".join(f'"{name}": {"null" if v is None else as_json(v)}' for name, v in parts) + "}"
    return f'"{value}"' if isinstance(value, str) else str(value)


def frozen(value: Any) -> Any:
    """Return a hashable form of a JSON value. As in JSON, true does not equal 1."""
    if isinstance(value, bool):
        return ("bool", value)
    if isinstance(value, list | tuple):
        return ("list", *(frozen(part) for part in value))
    if isinstance(value, dict):
        return ("dict", *((name, frozen(value[name])) for name in sorted(value)))
    return value


class RegisterModel:
    """The sequential specification of a register. Its state is the stored value, made hashable by `frozen`."""

    initial: Any = None

    def __init__(self, operations: Sequence[Operation]) -> None:
        """Infer from the key's whole history whether `append` builds a string or a list."""
        values: list[Any] = []
        for operation in operations:
            if operation.op == "put":
                values.append(operation.input)
            elif operation.op == "cas":
                values += operation.input
            elif operation.op == "get":
                values.append(operation.output)
        self._is_text = any(isinstance(value, str) for value in values) and not any(
            isinstance(value, list) for value in values
        )

    def steps(self, operations: Sequence[Operation]) -> list[Step]:
        return [
            Step(
                operation.op,
                operation.status is not None,
                tuple(frozen(value) for value in operation.input) if operation.op == "cas" else frozen(operation.input),
                frozen(operation.output) if operation.op == "get" else operation.output,
                operation.call_ns,
                operation.return_ns,
            )
            for operation in operations
        ]

    def apply(self, state: Any, step: Step) -> Any:
        kind, is_required, argument, output, _, _ = step
        if kind == "put":
            return argument
        if kind == "get":
            return state if state == output or not is_required else IMPOSSIBLE
        if kind == "cas":
            is_swapped = state == argument[0]
            if is_required and is_swapped is not output:
                return IMPOSSIBLE
            return argument[1] if is_swapped else state
        if kind == "delete":
            if is_required and output is not None and output is not (state is not None):
                return IMPOSSIBLE
            return None
        return self._appended(state, argument)

    def _appended(self, state: Any, argument: Any) -> Any:
        if isinstance(state, tuple) and state[0] == "list":
            return (*state, argument)
        if isinstance(argument, str) and (isinstance(state, str) or (state is None and self._is_text)):
            return (state or "") + argument
        return ("list", argument) if state is None else IMPOSSIBLE

    def why_not(self, state: Any, step: Step, origin_ns: int) -> str:
        if step.kind == "get":
            return f"it read {as_json(step.output)}, but the register {self.describe(state, origin_ns)}"
        if step.kind == "cas":
            did = "swapped" if step.output else "did not swap"
            return (
                f"it {did} and expected {as_json(step.argument[0])}, but the register {self.describe(state, origin_ns)}"
            )
        if step.kind == "delete":
            saw = "a value" if step.output else "no value"
            return f"it found {saw}, but the register {self.describe(state, origin_ns)}"
        return f"nothing can be appended, because the register {self.describe(state, origin_ns)}"

    def describe(self, state: Any, origin_ns: int) -> str:
        return f"holds {as_json(state)}"


class LockModel:
    """
    The sequential specification of a lock.

    The state is a tuple of:

    - The holder's fencing token. It is FREE if there is no holder, and UNSEEN if no client received the token.
    - The largest token granted so far. If no client received it, the smallest possible value is assumed.
    - The earliest time at which the current grant may expire, or 0 if it may expire at any time.
    - The duration of the current lease.
    - The earliest time at which the last operation may have taken effect.

    The exact times are unknown. Assuming the earliest possible times is safe, because the rules forbid a grant from
    expiring early but allow it to expire late.
    """

    initial: Any = (FREE, -1, 0, 0, 0)

    def __init__(self, operations: Sequence[Operation]) -> None:
        """Build the model from all operations on the key, including failed ones."""
        acquires = [operation for operation in operations if operation.op == "acquire"]
        self._has_leases = any(operation.input.get("ttl_ns") for operation in acquires)
        self._abandoned = [o for o in acquires if o.status != "ok" or not o.output["ok"]]
        self._tokens_seen = {o.output["token"] for o in acquires if o.status == "ok" and o.output["ok"]}

    def steps(self, operations: Sequence[Operation]) -> list[Step]:
        return [self._step(operation) for operation in operations]

    def _step(self, operation: Operation) -> Step:
        output: Any = None
        argument = operation.input.get("token")
        if operation.op == "acquire":
            argument = operation.input.get("ttl_ns") or 0
        if operation.status is not None:
            output = operation.output["ok"]
        kind = operation.op
        if kind == "acquire" and output:
            output = operation.output["token"]
        elif kind == "acquire" and operation.status is not None:
            # The acquire was refused. Use `output` to record whether that is legal even if the lock is free.
            kind, output = "refused", self._may_refuse_when_free(operation)
        return Step(kind, operation.status is not None, argument, output, operation.call_ns, operation.return_ns)

    def _may_refuse_when_free(self, operation: Operation) -> bool:
        assert operation.return_ns is not None
        return any(
            other is not operation
            and other.call_ns <= operation.return_ns
            and (other.return_ns is None or operation.call_ns <= other.return_ns)
            for other in self._abandoned
        )

    def apply(self, state: Any, step: Step) -> Any:
        kind, is_required, argument, output, call_ns, return_ns = step
        holder, largest, expiry, lease, now = state
        if self._has_leases and call_ns > now:
            now = call_ns
        if kind == "acquire":
            now = max(now, expiry)
            token = output if is_required else largest + 1
            if token <= largest:
                return IMPOSSIBLE
            after = (token if is_required else UNSEEN, token, now + argument if argument else 0, argument, now)
        elif kind == "refused":
            if holder == FREE and not output:
                return IMPOSSIBLE
            after = (holder, largest, expiry, lease, now)
        else:
            is_holder = self._is_holder(state, step)
            if not is_required and not is_holder:
                return state
            if output or not is_required:
                if not is_holder:
                    return IMPOSSIBLE
                largest = max(largest, argument)
                if kind == "release":
                    after = (FREE, largest, 0, 0, now)
                else:
                    after = (argument, largest, now + lease if lease else 0, lease, now)
            elif is_holder:
                # A refusal with the current token shows that the grant has expired.
                now = max(now, expiry)
                after = (FREE, largest, 0, 0, now)
            else:
                after = (holder, largest, expiry, lease, now)
        return IMPOSSIBLE if return_ns is not None and now > return_ns else after

    def _is_holder(self, state: Any, step: Step) -> bool:
        holder, largest = state[:2]
        if holder != UNSEEN:
            return bool(holder == step.argument)
        # The unseen token could be any sufficiently large token that no other grant has. If the step was refused,
        # assume that it carried a different token.
        return (
            step.argument >= largest
            and step.argument not in self._tokens_seen
            and (step.output is True or not step.is_required)
        )

    def why_not(self, state: Any, step: Step, origin_ns: int) -> str:
        holder, largest, _, _, now = state
        now = max(now, step.call_ns)
        described = f"the lock {self.describe(state, origin_ns)}"
        if step.kind == "acquire":
            if step.output <= largest:
                return f"it was granted token {step.output}, but {self._token(largest)} was granted before it"
            return f"it was granted the lock before the lease could have expired: {described}"
        if step.kind == "refused" and holder == FREE:
            return f"it was refused, but {described}"
        if step.return_ns is not None and now > step.return_ns:
            return "it returned before an operation that must come first can have taken effect"
        if step.output:
            return f"it was accepted with token {step.argument}, but {described}"
        return f"it was refused before its lease could have expired: {described}"

    def _token(self, largest: int) -> str:
        return f"token {largest}" if largest in self._tokens_seen else f"one of at least {largest}"

    def describe(self, state: Any, origin_ns: int) -> str:
        holder, largest, expiry, _, _ = state
        if holder == FREE:
            return "is free" + (f" (largest token so far: {largest})" if largest >= 0 else "")
        by = "a token that no client saw" if holder == UNSEEN else f"token {holder}"
        return f"is held with {by}" + (f", until {duration(expiry - origin_ns)} at least" if expiry else "")
