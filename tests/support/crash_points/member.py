"""
A member process into which tests can inject a crash or a clock jump.

It adds two requests to `tests.support.remote_members.Requests`. `arm` makes the member crash the next time it handles a
commit decision as the leader. `jump` shifts the member's wall clock.

Just before crashing, the member prints its log position to standard error.
"""

from __future__ import annotations

import json
import os
import signal
import sys
from typing import Any

from coordlib import cbor
from coordlib.machine import commands
from coordlib.machine.consequences import Applied
from coordlib.machine.transactions import Transactions
from coordlib.node.actions import Asker
from coordlib.node.loop import BaseDriver, wall_ms
from coordlib.node.member.requests import RequestService
from coordlib.raft.messages import Entry
from coordlib.wire.messages import WireRequest
from tests.support.remote_members import Requests

__all__: list[str] = []


def _is_decision(operation: bytes) -> bool:
    number, *arguments = cbor.decode(operation)
    return number == Transactions.decide.number and bool(arguments[0])


def _die(service: RequestService, moment: str, index: int) -> None:
    sys.stderr.write(f"died: decision {moment}, entry {index}, applied {service._machine.applied_index}\n")
    sys.stderr.flush()
    os.kill(os.getpid(), signal.SIGKILL)


def _crash_when_proposed() -> None:
    """Make the leader crash after it appends a decision to its log, but before it replicates the entry."""
    original = RequestService._append_command

    def command(self: RequestService, asker: Asker, request: WireRequest, now: int) -> None:
        original(self, asker, request, now)
        if _is_decision(request.body):
            _die(self, "proposed", self._log.last_index)

    RequestService._append_command = command  # type: ignore[method-assign]


def _crash_when_committed() -> None:
    """Make the leader crash after a decision is committed and applied, but before it replies."""
    original = RequestService.applied

    def applied(self: RequestService, entry: Entry, applied: Applied, now: int) -> None:
        if entry.index in self._proposed and _is_decision(commands.unpack_entry(entry.data)[4]):
            _die(self, "committed", entry.index)
        original(self, entry, applied, now)

    RequestService.applied = applied  # type: ignore[method-assign]


class _FaultRequests(Requests):
    def arm(self, request: dict[str, Any]) -> dict[str, Any]:
        {"proposed": _crash_when_proposed, "committed": _crash_when_committed}[request["moment"]]()
        return {}

    def jump(self, request: dict[str, Any]) -> dict[str, Any]:
        """Set the wall clock to the real time plus `request["ms"]` milliseconds."""
        BaseDriver.wall_clock = staticmethod(lambda: wall_ms() + request["ms"])
        return {}


if __name__ == "__main__":
    _FaultRequests(json.loads(sys.stdin.readline())).serve()
