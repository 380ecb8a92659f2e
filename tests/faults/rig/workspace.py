"""
Track and clean up the system resources of a run: its directory, processes, network namespaces and mounts.

The names of these resources begin with the run's tag, `coordlib-nemesis-PID-STARTED`. This lets a later run clean up
after one that was killed, without disturbing one that is still in progress.
"""

from __future__ import annotations

import asyncio
import ctypes
import os
import re
import shutil
import signal
import subprocess
from contextlib import suppress
from pathlib import Path
from typing import Final

import psutil

__all__ = ["CommandError", "Workspace", "command", "members_in", "sweep", "use_own_mounts"]

PREFIX: Final = "coordlib-nemesis"
_TAG: Final = re.compile(rf"{PREFIX}-(\d+)-(\d+)")
_NEW_MOUNTS: Final = 0x00020000
_SLAVES_BELOW: Final = 0x4000 | 0x80000
COMMAND_SECONDS_MAX: Final = 30.0


class CommandError(Exception):
    """A system command failed. The message includes the command and its error output."""


async def command(*words: str, stdin: str | None = None, is_checked: bool = True) -> str:
    """
    Run a system command and return its output.

    Raises:
        CommandError: The command timed out, or it failed and `is_checked` is set.
    """
    process = await asyncio.create_subprocess_exec(
        *words,
        stdin=asyncio.subprocess.DEVNULL if stdin is None else asyncio.subprocess.PIPE,
        stdout=asyncio.subprocess.PIPE,
        stderr=asyncio.subprocess.PIPE,
    )
    try:
        out, error = await asyncio.wait_for(
            process.communicate(None if stdin is None else stdin.encode()), COMMAND_SECONDS_MAX
        )
    except TimeoutError:
        process.kill()
        await process.wait()
        raise CommandError(f"{' '.join(words)} did not finish within {COMMAND_SECONDS_MAX:g} s") from None
    if process.returncode != 0 and is_checked:
        raise CommandError(f"{' '.join(words)} failed ({process.returncode}): {error.decode().strip()}")
    return out.decode()


def _started(pid: int) -> str:
    """Return the start time of a process in hundredths of a second since boot, or "" if there is no such process."""
    try:
        return str(round((psutil.Process(pid).create_time() - psutil.boot_time()) * 100))
    except psutil.NoSuchProcess:
        return ""


def members_in(directory: Path) -> list[int]:
    """
    Return the process ids of all members whose data is under `directory`, including any that are still starting.

    Members are identified by their command lines, because their lock files are unreadable after a power cut.
    """
    title = re.compile(rf"\0coordlib\.node\0member .* in {re.escape(str(directory.absolute()))}(/|$)")
    processes = psutil.process_iter(["cmdline"])
    return [process.pid for process in processes if title.search("\0".join(process.info["cmdline"] or []))]


def _is_left_behind(name: str) -> bool:
    found = _TAG.match(name)
    return found is not None and _started(int(found[1])) != found[2]


def use_own_mounts() -> None:
    """
    Hide this run's mounts from unrelated processes by entering a new mount namespace, if permitted.

    A process that could see a mount might keep it alive after a simulated power cut. The namespace also
    ensures that no mount outlives the run. A filesystem that is unmounted outside the namespace is unmounted inside it
    too.
    """
    libc = ctypes.CDLL(None, use_errno=True)
    if libc.unshare(_NEW_MOUNTS) == 0:
        libc.mount(None, b"/", None, _SLAVES_BELOW, None)


class Workspace:
    """The working directory of a run. Leaving the `with` block removes it, with the run's processes and mounts."""

    def __init__(self, parent: Path) -> None:
        self.tag = f"{PREFIX}-{os.getpid()}-{_started(os.getpid())}"
        self.directory = parent / self.tag

    def __enter__(self) -> Workspace:
        sweep(self.directory.parent)
        self.directory.mkdir()
        return self

    def __exit__(self, *_: object) -> None:
        _remove(self.tag, self.directory)


def sweep(parent: Path) -> list[str]:
    """Remove the resources left behind by killed runs, and return the tags of those runs."""
    left = {name: parent / name for name in os.listdir(parent) if _TAG.fullmatch(name)}
    left |= {found[0]: parent / found[0] for name in _namespaces() if (found := _TAG.match(name))}
    for mounted in _mounts():
        left |= {path.name: path for path in Path(mounted).parents if _TAG.fullmatch(path.name)}
    tags = sorted(tag for tag in left if _is_left_behind(tag))
    for tag in tags:
        _remove(tag, left[tag])
    return tags


def _namespaces() -> list[str]:
    try:
        return sorted(os.listdir("/run/netns"))
    except OSError:
        return []


def _remove(tag: str, directory: Path) -> None:
    """Remove a run's processes, namespaces, mounts and files, ignoring errors."""
    spaces = [space for space in _namespaces() if space.startswith(f"{tag}-")]
    pids = [int(pid) for space in spaces for pid in _run("ip", "netns", "pids", space).split()]
    for pid in (*pids, *members_in(directory)):
        with suppress(ProcessLookupError):
            os.kill(pid, signal.SIGKILL)
    for space in spaces:
        _run("ip", "netns", "del", space)
    for mounted in _mounts():
        if not mounted.startswith(f"{directory}/"):
            continue
        # Fall back to a lazy unmount if a killed process is still using the filesystem.
        if subprocess.run(["umount", mounted], capture_output=True, check=False).returncode != 0:
            _run("umount", "-l", mounted)
    for line in _run("losetup", "--list", "--noheadings", "--output", "NAME,BACK-FILE").splitlines():
        device, _, file = line.partition(" ")
        if file.strip().startswith(f"{directory}/"):
            _run("losetup", "--detach", device)
    shutil.rmtree(directory, ignore_errors=True)


def _run(*words: str) -> str:
    if shutil.which(words[0]) is None:  # an ordinary user's PATH lacks these tools, so no run has used them
        return ""
    return subprocess.run(words, capture_output=True, text=True, check=False).stdout


def _mounts() -> list[str]:
    """Return all mount points, the deepest first."""
    return sorted((mount.mountpoint for mount in psutil.disk_partitions(all=True)), reverse=True)
