"""The process of an application, and that of a member, seen from outside."""

from __future__ import annotations

import asyncio
import itertools
import json
import os
import signal
import sys
from collections.abc import Mapping, Sequence
from contextlib import suppress
from pathlib import Path
from typing import Any, Final

import coordlib
from coordlib.system import identify_process

__all__ = ["CURRENT_BUILD", "ApplicationError", "MemberProcess", "Process"]

PROGRAM: Final = "tests.faults.rig.application"
LINE_SIZE_BYTES_MAX: Final = 1 << 26
CURRENT_BUILD: Final = Path(coordlib.__file__).resolve().parent.parent


class ApplicationError(Exception):
    """An application did not reply, has ended, or replied with an error."""


def _state(pid: int) -> str:
    """Return the state of a process as `ps` shows it, or "" if there is none."""
    try:
        return Path(f"/proc/{pid}/stat").read_text().rpartition(")")[2].split()[0]
    except OSError:
        return ""


class MemberProcess:
    """One run of a member. An application has started it, and it is no child of this process."""

    def __init__(self, pid: int) -> None:
        self.pid = pid
        self.is_expected_to_end = False
        self._identity = identify_process(pid)

    @property
    def has_ended(self) -> bool:
        return _state(self.pid) in ("", "Z") or identify_process(self.pid) != self._identity

    @property
    def is_stopped(self) -> bool:
        """Whether a signal has stopped the process."""
        return _state(self.pid) == "T"

    def has_mapped(self, path: Path) -> bool:
        """Whether this file is in its memory."""
        return str(path.resolve()) in Path(f"/proc/{self.pid}/maps").read_text()

    @property
    def build(self) -> Path:
        """The directory from which it imports coordlib."""
        variables = os.fsdecode(Path(f"/proc/{self.pid}/environ").read_bytes()).split("\0")
        paths = dict(variable.partition("=")[::2] for variable in variables)["PYTHONPATH"]
        return next(path for path in map(Path, paths.split(os.pathsep)) if (path / "coordlib").is_dir())

    def signal(self, number: signal.Signals) -> None:
        if not self.has_ended:
            with suppress(ProcessLookupError):
                os.kill(self.pid, number)

    async def kill(self) -> None:
        """Kill the process, and wait for its end."""
        self.is_expected_to_end = True
        self.signal(signal.SIGKILL)
        while not self.has_ended:
            await asyncio.sleep(0.002)


class Process:
    """
    One run of an application's process. The operating system kills it when its parent dies.

    Args:
        prefix: A command such as `nsenter` that replaces itself with the program, with the same process id.
        environment: Additional environment variables.
        build: The directory from which it imports coordlib. The rig's own code is always the current one.
    """

    def __init__(self, name: str, log_path: Path) -> None:
        self.name = name
        self.log_path = log_path
        self.log_begin = log_path.stat().st_size if log_path.exists() else 0
        self.is_expected_to_end = False
        self._process: asyncio.subprocess.Process
        self._answers: dict[int, asyncio.Future[dict[str, Any]]] = {}
        self._ids = itertools.count(1)
        self._reader: asyncio.Task[None]

    @classmethod
    async def spawn(
        cls,
        name: str,
        given: dict[str, Any],
        *,
        log_path: Path,
        prefix: Sequence[str] = (),
        environment: Mapping[str, str] = {},
        build: Path = CURRENT_BUILD,
    ) -> Process:
        """Start a process, and send its settings. It dies with the thread that calls this."""
        self = cls(name, log_path)
        inherited = {k: v for k, v in os.environ.items() if not k.startswith("COORDLIB_")}
        paths = [str(build), str(build / "transports"), str(CURRENT_BUILD)]
        paths += filter(None, [inherited.get("PYTHONPATH")])
        # `env` sets the variables only for the program, not for the prefix.
        changed = [f"{k}={v}" for k, v in {"PYTHONPATH": os.pathsep.join(paths), **environment}.items()]
        # With -P, the working directory does not come before these paths.
        command = [*prefix, "/usr/bin/env", *changed, sys.executable, "-P", "-m", PROGRAM]
        with open(log_path, "ab") as log:
            self._process = await asyncio.create_subprocess_exec(
                *command,
                stdin=asyncio.subprocess.PIPE,
                stdout=asyncio.subprocess.PIPE,
                stderr=log,
                env=inherited,
                limit=LINE_SIZE_BYTES_MAX,
                # In a session of its own, so that Ctrl-C reaches only the nemesis. That ends the applications.
                start_new_session=True,
            )
        self._reader = asyncio.create_task(self._read())
        self._send(given)
        return self

    @property
    def pid(self) -> int:
        return self._process.pid

    @property
    def has_ended(self) -> bool:
        return self._process.returncode is not None

    @property
    def exit_code(self) -> int | None:
        """The exit code. A negative one is the signal that killed the process."""
        return self._process.returncode

    @property
    def is_stopped(self) -> bool:
        """Whether a signal has stopped the process."""
        return _state(self.pid) == "T"

    def log_since_start(self) -> str:
        """Return the log of this run of the process."""
        with open(self.log_path, "rb") as log:
            log.seek(self.log_begin)
            return log.read().decode("utf-8", "replace")

    def _send(self, request: dict[str, Any]) -> None:
        assert self._process.stdin is not None
        try:
            self._process.stdin.write(json.dumps(request).encode() + b"\n")
        except (BrokenPipeError, ConnectionResetError):
            pass  # it has ended, which ends all waiting requests

    async def _read(self) -> None:
        assert self._process.stdout is not None
        while line := await self._process.stdout.readline():
            answer = json.loads(line)
            waiting = self._answers.pop(answer["id"], None)
            if waiting is not None and not waiting.done():
                waiting.set_result(answer)
        await self._process.wait()
        for waiting in self._answers.values():
            if not waiting.done():
                waiting.set_exception(
                    ApplicationError(f"{self.name} (process {self.pid}) has ended with {self.exit_code}")
                )
        self._answers.clear()

    async def do(self, do: str, *, timeout_seconds: float = 20.0, **arguments: Any) -> dict[str, Any]:
        """
        Send a request, and wait for its reply.

        Raises:
            ApplicationError: The process has ended, did not reply in time, or replied with an error.
        """
        if self.has_ended:
            raise ApplicationError(f"{self.name} (process {self.pid}) has ended with {self.exit_code}")
        number = next(self._ids)
        waiting = asyncio.get_running_loop().create_future()
        self._answers[number] = waiting
        self._send({"id": number, "do": do, **arguments})
        try:
            answer: dict[str, Any] = await asyncio.wait_for(waiting, timeout_seconds)
        except TimeoutError:
            raise ApplicationError(
                f"{self.name} (process {self.pid}) did not reply to {do!r} within {timeout_seconds:g} s"
            ) from None
        finally:
            self._answers.pop(number, None)
        if "error" in answer:
            raise ApplicationError(f"{self.name}: {answer['error']}")
        result: dict[str, Any] = answer["answer"]
        return result

    def signal(self, number: signal.Signals) -> None:
        try:
            self._process.send_signal(number)
        except ProcessLookupError:
            pass  # it has ended

    async def kill(self) -> int:
        """Kill the process, and wait for its end. Returns the exit code."""
        self.is_expected_to_end = True
        self.signal(signal.SIGKILL)
        return await self.wait_for_end()

    async def end(self, timeout_seconds: float) -> int | None:
        """Let the process end regularly. Returns the exit code, or None if it was too slow and was killed."""
        self.is_expected_to_end = True
        assert self._process.stdin is not None
        self._process.stdin.close()
        try:
            return await self.wait_for_end(timeout_seconds)
        except TimeoutError:
            await self.kill()
            return None

    async def wait_for_end(self, timeout_seconds: float | None = None) -> int:
        """
        Wait for the end of the process. Returns the exit code.

        Raises:
            TimeoutError: It did not end in time.
        """
        await asyncio.wait_for(asyncio.shield(self._reader), timeout_seconds)
        assert self._process.returncode is not None
        return self._process.returncode
