"""The `Report` class, which holds the results of simulating one seed."""

from __future__ import annotations

from collections import Counter
from dataclasses import dataclass, field

__all__ = ["FAULTS_MIN", "LEADER_CHANGES_MIN", "Report"]

# A run that stays below any of these numbers has tested too little.
SIMULATED_MS_MIN = 60_000
OPERATIONS_MIN = 100
FAULTS_MIN = 10
LEADER_CHANGES_MIN = 2


@dataclass
class Report:
    """The results of a run. They depend only on the plan, and not on the process or its PYTHONHASHSEED."""

    seed: int
    operations: int = 0
    faults: Counter[str] = field(default_factory=Counter)
    leader_changes: int = 0
    simulated_ms: int = 0
    marks: Counter[str] = field(default_factory=Counter)
    unknown_keys: int = 0
    checked_keys: int = 0
    trace: str = ""  # checksum of all random numbers, frames, applied commands and replies

    @property
    def shortfall(self) -> str:
        """Why the run was too small to be a useful test (too few faults, for example), or "" if it was large enough."""
        for value, least, what in (
            (self.simulated_ms, SIMULATED_MS_MIN, "simulated ms"),
            (self.operations, OPERATIONS_MIN, "operations"),
            (self.faults.total(), FAULTS_MIN, "faults"),
            (self.leader_changes, LEADER_CHANGES_MIN, "leader changes"),
        ):
            if value < least:
                return f"{value} {what}, at least {least} are required"
        return ""
