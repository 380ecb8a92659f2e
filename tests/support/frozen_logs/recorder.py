"""The object with which a scenario writes a frozen log."""

from __future__ import annotations

from collections import Counter
from typing import Any

from coordlib.machine.commands import decode_reply, is_success, pack_entry
from coordlib.machine.sessions import Sessions
from tests.support.frozen_logs.files import Entry, apply_entry
from tests.support.harnesses.machine import MachineDriver, snapshot

CLUSTER = 0
"""The session of the commands that the cluster sends itself."""


class Recorder:
    """
    Applies commands to a new state machine, and collects the lines of a frozen log.

    Attributes:
        sequences: The sequence number of each session's last command.
    """

    def __init__(self) -> None:
        self._driver = MachineDriver()
        self.machine = self._driver.machine
        self.lines: list[str] = []
        self.sequences: Counter[int] = Counter()

    def run(self, session: int, command: bytes) -> list[Any]:
        """Record a command that must succeed, and return its results."""
        return decode_reply(self._send(session, command))

    def refuse(self, session: int, command: bytes) -> None:
        """Record a command that must fail."""
        assert not is_success(self._send(session, command))

    def repeat(self) -> None:
        """Record the last entry again, as happens when a client retries it."""
        _, data = self._driver.log[-1]
        self._append(data)

    def open(self, owner: str) -> int:
        """Open a session, and return its id."""
        session: int = self.run(CLUSTER, Sessions.open.encode(owner.encode().ljust(16), 10_000, owner))[0]
        return session

    def wait(self, duration_ms: int) -> None:
        self._driver.now_ms += duration_ms

    def snapshot(self) -> None:
        self.lines.append(f"snapshot {snapshot(self.machine).hex()}")

    def _send(self, session: int, command: bytes) -> bytes:
        self.wait(1)
        if session != CLUSTER:
            self.sequences[session] += 1
        sequence = self.sequences[session]
        acknowledged = max(0, sequence - 2)  # so that snapshots hold a few replies
        return self._append(pack_entry(self._driver.now_ms, session, sequence, acknowledged, command))

    def _append(self, data: bytes) -> bytes:
        outcome = apply_entry(self._driver, data)
        self.lines.append(Entry(self._driver.index, data, outcome).line)
        return outcome.reply
