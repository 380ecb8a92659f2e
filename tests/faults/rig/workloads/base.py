"""What all workloads share: threads that repeat operations, their notes, and the result of a check."""

from __future__ import annotations

import json
import os
import random
import threading
from collections import Counter
from collections.abc import Awaitable, Callable
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any, Final, TypeAlias

import coordlib
from coordlib.errors import CoordError, FatalError

__all__ = ["ERROR_PAUSE_SECONDS", "Notes", "UnderFaults", "Verdict", "Work", "read_notes"]

ERROR_PAUSE_SECONDS: Final = 0.03
JOIN_SECONDS: Final = 15.0

UnderFaults: TypeAlias = Callable[[], Awaitable[None]]
"""Starts the processes and their work, applies and heals the faults, and ends the work. The processes stay."""


@dataclass
class Verdict:
    """All violations, and the numbers of checked items."""

    violations: list[str] = field(default_factory=list)
    counts: dict[str, int] = field(default_factory=dict)


class Notes:
    """A file of JSON lines. Each line is one write, so a killed process leaves whole lines."""

    def __init__(self, path: str) -> None:
        self._fd = os.open(path, os.O_WRONLY | os.O_CREAT | os.O_APPEND, 0o600)

    def note(self, **facts: Any) -> None:
        os.write(self._fd, (json.dumps(facts, separators=(",", ":")) + "\n").encode())


def read_notes(directory: Path) -> list[dict[str, Any]]:
    """Return the notes of all processes. Those of each are in order."""
    paths = sorted(directory.glob("*.notes"))
    return [json.loads(line) for path in paths for line in path.read_text("utf-8").splitlines()]


class Work:
    """
    The threads of one application, which work until `stop`.

    Args:
        given: The settings of the process; see `Fleet._settings`.
        on_fatal: Called in a working thread when the handle has stopped for good.
    """

    pause_seconds = 0.04
    """Mean pause of a thread between two operations."""

    expected: tuple[type[Exception], ...] = (CoordError,)
    """Errors that faults may cause. Any other one leaves a traceback in the log, which is a violation."""

    def __init__(
        self, cluster: coordlib.Cluster, given: dict[str, Any], on_fatal: Callable[[FatalError], None]
    ) -> None:
        self._cluster = cluster
        self._given = given
        self._name: str = given["incarnation"]
        self._sabotage: list[str] = given["sabotage"]
        self._notes = Notes(self._path("notes"))
        self._on_fatal = on_fatal
        self._stopping = threading.Event()
        self._threads: list[threading.Thread] = []
        self.errors: Counter[str] = Counter()
        self._done: list[int] = []  # by thread

    @property
    def done(self) -> int:
        """How many operations the slowest thread has done. A sum would rise without a quorum, by eventual writes."""
        return min(self._done)

    def start(self) -> None:
        """Start the threads."""
        raise NotImplementedError

    def begin_stop(self) -> None:
        """Let all threads stop after their current operation."""
        self._stopping.set()

    def stop(self) -> list[str]:
        """Wait for the end of all threads. Returns the names of those that did not end."""
        self.begin_stop()
        for thread in self._threads:
            thread.join(JOIN_SECONDS)
        return [thread.name for thread in self._threads if thread.is_alive()]

    def _path(self, suffix: str) -> str:
        """Return the path of a file of this process, among the evidence."""
        return os.path.join(self._given["histories"], f"{self._name}.{suffix}")

    def _rng(self, number: int) -> random.Random:
        return random.Random(f"{self._given['seed']}.{number}")

    def _spawn(self, target: Callable[[], None]) -> None:
        thread = threading.Thread(target=target, name=f"work-{len(self._threads)}", daemon=True)
        self._threads.append(thread)
        thread.start()

    def _repeat(self, operation: Callable[[], None], rng: random.Random) -> None:
        """Start a thread that repeats an operation."""
        number = len(self._done)
        self._done.append(0)

        def loop() -> None:
            while not self._stopping.wait(rng.uniform(0.5, 1.5) * self.pause_seconds):
                try:
                    operation()
                except FatalError as error:
                    self._on_fatal(error)
                    return
                except self.expected as error:
                    self.errors[type(error).__name__] += 1
                    self._stopping.wait(ERROR_PAUSE_SECONDS)
                else:
                    self._done[number] += 1

        self._spawn(loop)
