"""
The files of the *frozen logs*, which hold log entries together with what a release's state machine made of them.

Each line is one of the following, with all bytes in hexadecimal:

* `<index> <entry> <reply> <digest> <event>...`: an entry, its reply, the start of the state's digest after it, and the
  events that it appended. `format-1.txt` has only the index and the entry.
* `snapshot <bytes>`: the state after the entries above it.
"""

from __future__ import annotations

from pathlib import Path
from typing import NamedTuple

from coordlib.machine.consequences import EventsAppended
from tests.support.harnesses.machine import MachineDriver

FIXTURES = Path(__file__).resolve().parents[2] / "unit" / "machine" / "fixtures"
LOGS = sorted(FIXTURES.glob("format-*.txt"))

_DIGEST_SIZE_BYTES = 8


class Outcome(NamedTuple):
    """The result of applying one entry."""

    reply: bytes
    digest: bytes
    events: list[bytes]


class Entry(NamedTuple):
    log_index: int
    data: bytes
    outcome: Outcome | None  # None if the file does not store it

    @property
    def line(self) -> str:
        assert self.outcome is not None
        fields = [self.data, self.outcome.reply, self.outcome.digest, *self.outcome.events]
        return " ".join([str(self.log_index), *(field.hex() for field in fields)])


class FrozenLog(NamedTuple):
    entries: list[Entry]
    snapshots: list[bytes]


def apply_entry(driver: MachineDriver, data: bytes) -> Outcome:
    """Apply `data` as the next entry of `driver`, and return what a frozen log stores about the result."""
    applied = driver.entry(data)
    appends = [consequence for consequence in applied.consequences if isinstance(consequence, EventsAppended)]
    events = [event for append in appends for event in append.events]
    return Outcome(applied.reply, driver.machine.digest()[:_DIGEST_SIZE_BYTES], events)


def read_log(path: Path) -> FrozenLog:
    log = FrozenLog(entries=[], snapshots=[])
    for line in path.read_text().splitlines():
        label, *words = line.split()
        data, *results = map(bytes.fromhex, words)
        if label == "snapshot":
            log.snapshots.append(data)
        else:
            outcome = Outcome(results[0], results[1], results[2:]) if results else None
            log.entries.append(Entry(int(label), data, outcome))
    return log
