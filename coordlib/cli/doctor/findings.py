"""The result of a check by `coordlib doctor`."""

from __future__ import annotations

from typing import Final, NamedTuple

# The levels of a finding.
OK: Final = "ok"
NOTE: Final = "note"  # something was not checked
WARN: Final = "warn"  # advice
FAIL: Final = "FAIL"  # something needs attention now

SLOW_SYNC_MS: Final = 50.0  # a slower write to the disk or to etcd causes a warning


class Finding(NamedTuple):
    """One line of the report."""

    level: str
    text: str
