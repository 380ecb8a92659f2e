"""
What the commit protocol in `commit` needs from the process in which it runs.

The protocol does no I/O and has no clock, so it receives a `CommitContext`. Through that, it reads the time, counts and
measures its phases, and passes `Unfinished` transactions to recovery.

The counters appear in `stats()["transactions_here"]["counters"]`:

* Outcomes, as reported to the application: `committed`, `aborted_<reason>`, `aborted_refused`, `rolled_back`,
  `unknown`, `heuristic` and `interrupted`.
* Kinds of commit: `one_phase`, `two_phase`, `state_only` (only replicated changes or guards) and `read_only`.
* Log entries: `log_entries` for those that a caller has waited for, and `log_entries_lazy` for the others.
* The number and total duration of each phase: `prepare_`, `decide_`, `apply_` or `rollback_`, with `rounds` or `ms`.
* Failures, and the work of recovery: `votes_no`, `heuristics`, `resolved`, `left_to_recovery`, `recovered`, `swept`,
  `retries`, `expired`, `unresolved` and `given_up`.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from dataclasses import dataclass, field
from typing import Final, NamedTuple

from coordlib.operations.instruments import SUCCESS, Instruments, OperationName, Result, ignore_result
from coordlib.txn.participants import (
    Participant,
    labels_of,
)

__all__ = ["CommitContext", "Counters", "MeasuredRound", "Unfinished"]

Counters = dict[str, int]

# The phases that appear in metrics and traces, with the names that they have there. "apply" is the phase that sends
# COMMIT. The fourth phase, "rollback", appears only in the counters.
_MEASURED_PHASES: Final[dict[str, OperationName]] = {
    "prepare": "transactions.prepare",
    "decide": "transactions.decide",
    "apply": "transactions.finish",
}


class Unfinished(NamedTuple):
    """The work that is left for recovery when the initiator stops trying to finish a transaction."""

    gtid: bytes
    is_committed: bool | None  # None if the outcome is unknown and must be read from the log
    participants: tuple[Participant, ...]  # the participants that have not finished yet
    is_one_phase: bool = False  # if True, recovery must not ask the log, which never records a one-phase commit


@dataclass(slots=True)
class CommitContext:
    """
    The clock, counters and background queues that the commit protocol uses.

    Attributes:
        clock: Returns the process's monotonic time in milliseconds.
        finish_later: Queues unfinished work for recovery. Must neither block nor raise.
        forget: Queues the (gtid, bqual) pairs of finished branches, which are later reported to the cluster in a batch
            so that it can stop tracking them. Must neither block nor raise.
        counters: The counters by name. The module's docstring lists them.
        instruments: What measures the phases for metrics and traces.
    """

    clock: Callable[[], int]
    finish_later: Callable[[Unfinished], None]
    forget: Callable[[Sequence[tuple[bytes, bytes]]], None]
    counters: Counters
    instruments: Instruments = field(default_factory=Instruments)

    def count(self, name: str, number: int = 1) -> None:
        try:
            self.counters[name] += number
        except KeyError:
            self.counters[name] = number


class MeasuredRound:
    """A context manager that counts its block as one round of the commit phase `phase`, and records its duration."""

    def __init__(self, context: CommitContext, phase: str, participants: Sequence[Participant] = ()) -> None:
        self._context = context
        self._phase = phase
        self._participants = participants
        self._end_measurement: Callable[[Result], None] = ignore_result

    def __enter__(self) -> None:
        self._began_ms = self._context.clock()
        instruments = self._context.instruments
        if instruments.is_enabled and self._phase in _MEASURED_PHASES:
            self._end_measurement = instruments.begin(_MEASURED_PHASES[self._phase], labels_of(self._participants))

    def __exit__(self, *exception: object) -> None:
        self._end_measurement(SUCCESS)
        self._context.count(f"{self._phase}_rounds")
        self._context.count(f"{self._phase}_ms", self._context.clock() - self._began_ms)
