"""Temporary control groups, for the tests that limit a process's memory or stop it as systemd does. They need root."""

from __future__ import annotations

import os
import signal
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path

from coordlib.system import cgroups
from tests.support.programs import until


class ControlGroup:
    """A control group in either version of the interface."""

    def __init__(self, path: Path) -> None:
        self.path = path
        self._is_v1 = (path / "tasks").exists()

    def wrap(self, *command: str) -> list[str]:
        """Return a command that runs `command` in this group."""
        return ["sh", "-c", 'echo $$ >"$0" && exec "$@"', str(self.path / "cgroup.procs"), *command]

    def processes(self) -> list[int]:
        return [int(pid) for pid in (self.path / "cgroup.procs").read_text().split()]

    def send_signal(self, number: int) -> None:
        for pid in self.processes():
            with suppress(ProcessLookupError):
                os.kill(pid, number)

    def limit_memory(self, limit_bytes: int) -> None:
        (self.path / ("memory.limit_in_bytes" if self._is_v1 else "memory.max")).write_text(str(limit_bytes))

    def anonymous_bytes(self) -> int:
        """Return the memory that the processes use, without the page cache."""
        return self._statistic("memory.stat", "rss" if self._is_v1 else "anon")

    def peak_resident_bytes(self) -> int:
        """Return the highest resident memory that any one of the running processes has had."""
        peaks_kb = [0]
        for pid in self.processes():
            with suppress(FileNotFoundError, ProcessLookupError):
                lines = Path(f"/proc/{pid}/status").read_text().splitlines()
                peaks_kb.extend(int(line.split()[1]) for line in lines if line.startswith("VmHWM:"))
        return max(peaks_kb) << 10

    def kill_count(self) -> int:
        """Return the number of processes that the kernel has killed at the memory limit."""
        return self._statistic("memory.oom_control" if self._is_v1 else "memory.events", "oom_kill")

    def _statistic(self, file_name: str, name: str) -> int:
        values = dict(line.split() for line in (self.path / file_name).read_text().splitlines())
        return int(values[name])


@contextmanager
def temporary_group(v1_hierarchy: str) -> Iterator[ControlGroup]:
    """
    Create a group, and at the end kill its processes and remove it. Raise OSError if it cannot be created.

    It is in `v1_hierarchy` if the system has that. Otherwise, it is at the top of the v2 hierarchy, where a group that
    has processes of its own may still pass controllers on.
    """
    parents = cgroups._own_groups(v1_hierarchy)[:1] or cgroups._own_groups("")[-1:]
    if not parents:
        raise OSError("this system has no control groups")
    path = parents[0] / f"coordlib-test-{os.urandom(4).hex()}"
    path.mkdir()
    group = ControlGroup(path)

    def is_emptied() -> bool:
        group.send_signal(signal.SIGKILL)
        return not group.processes()

    try:
        yield group
    finally:
        until(is_emptied)
        path.rmdir()
