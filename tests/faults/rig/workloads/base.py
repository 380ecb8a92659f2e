"""The parts that all workloads share: worker threads, their records ("notes"), and the result of a check."""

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
"""A function that starts the processes and runs the workload under faults. It leaves the processes running."""


@dataclass
class Verdict:
    """The violations that a check found, and counts of what it examined."""

    violations: list[str] = field(default_factory=list)
    counts: dict[str, int] = field(default_factory=dict)


class Notes:
    """A file of JSON lines. Each note is a single write, so a killed process leaves no partial line."""

    def __init__(self, path: str) -> None:
        self._fd = os.open(path, os.O_WRONLY | os.O_CREAT | os.O_APPEND, 0o600)

    def note(self, **facts: Any) -> None:
        os.write(self._fd, (json.dumps(facts, separators=(",", ":")) + "\n").encode())


def read_notes(directory: Path) -> list[dict[str, Any]]:
    """Return the JSON records that all processes wrote to `directory`, keeping each process's records in order."""
    paths = sorted(directory.glob("*.notes"))
    return [json.loads(line) for path in paths for line in path.read_text("utf-8").splitlines()]


class Work:
    """
    The workload threads of one application, which run until `stop` is called.

    Args:
        settings: The settings of the process; see `Fleet._settings`.
        on_fatal: Called on a workload thread when an operation raises a `FatalError`.
    """

    pause_seconds = 0.04
    """The average time that a thread sleeps between operations."""

    expected: tuple[type[Exception], ...] = (CoordError,)
    """Errors that faults may cause. Any other error leaves a traceback in the log, which is a violation."""

    def __init__(
        self, cluster: coordlib.Cluster, settings: dict[str, Any], on_fatal: Callable[[FatalError], None]
    ) -> None:
        self._cluster = cluster
        self._settings = settings
        self._name: str = settings["incarnation"]
        self._sabotage: list[str] = settings["sabotage"]
        self._notes = Notes(self._path("notes"))
        self._on_fatal = on_fatal
        self._stopping = threading.Event()
        self._threads: list[threading.Thread] = []
        self.errors: Counter[str] = Counter()
        self._done: list[int] = []  # the number of successful operations of each thread

    @property
    def done(self) -> int:
        """
        The number of operations that the slowest thread has completed.

        The total would be a poor measure of progress, because writes to eventual maps succeed even without a quorum.
        """
        return min(self._done)

    def start(self) -> None:
        """Start the threads."""
        raise NotImplementedError

    def begin_stop(self) -> None:
        """Ask all threads to stop after their current operation."""
        self._stopping.set()

    def stop(self) -> list[str]:
        """Stop all threads, and return the names of any that did not finish in time."""
        self.begin_stop()
        for thread in self._threads:
            thread.join(JOIN_SECONDS)
        return [thread.name for thread in self._threads if thread.is_alive()]

    def _path(self, suffix: str) -> str:
        """Return the path of an output file for this process: `<histories directory>/<process name>.<suffix>`."""
        return os.path.join(self._settings["histories"], f"{self._name}.{suffix}")

    def _rng(self, number: int) -> random.Random:
        return random.Random(f"{self._settings['seed']}.{number}")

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
