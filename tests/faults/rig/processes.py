"""The objects through which the rig controls application and member processes."""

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

import psutil

import coordlib
from coordlib.system import identify_process
from tests.support.programs import has_ended, status_of

__all__ = ["CURRENT_BUILD", "ApplicationError", "MemberProcess", "Process"]

PROGRAM: Final = "tests.faults.rig.application"
LINE_SIZE_BYTES_MAX: Final = 1 << 26
CURRENT_BUILD: Final = Path(coordlib.__file__).resolve().parent.parent


class ApplicationError(Exception):
    """An application exited, failed to reply in time, or replied with an error."""


class MemberProcess:
    """A member's process. It was started by an application, so it is not a child of the rig."""

    def __init__(self, pid: int) -> None:
        self.pid = pid
        self.is_expected_to_exit = False
        self._identity = identify_process(pid)

    @property
    def has_ended(self) -> bool:
        return has_ended(self.pid) or identify_process(self.pid) != self._identity

    @property
    def is_stopped(self) -> bool:
        """Whether the process is paused by a signal such as SIGSTOP."""
        return status_of(self.pid) == psutil.STATUS_STOPPED

    def has_mapped(self, path: Path) -> bool:
        """Return True if the process has mapped the file `path` into memory."""
        return str(path.resolve()) in [mapping.path for mapping in psutil.Process(self.pid).memory_maps()]

    @property
    def build(self) -> Path:
        """The directory from which the process imports coordlib."""
        paths = psutil.Process(self.pid).environ()["PYTHONPATH"]
        return next(path for path in map(Path, paths.split(os.pathsep)) if (path / "coordlib").is_dir())

    def signal(self, number: signal.Signals) -> None:
        if not self.has_ended:
            with suppress(ProcessLookupError):
                os.kill(self.pid, number)

    async def kill(self) -> None:
        """Kill the process and wait for it to exit."""
        self.is_expected_to_exit = True
        self.signal(signal.SIGKILL)
        while not self.has_ended:
            await asyncio.sleep(0.002)


class Process:
    """An application's process. The operating system kills it if the rig dies."""

    def __init__(self, name: str, log_path: Path) -> None:
        self.name = name
        self.log_path = log_path
        self.log_offset = log_path.stat().st_size if log_path.exists() else 0
        self.is_expected_to_exit = False
        self._process: asyncio.subprocess.Process
        self._answers: dict[int, asyncio.Future[dict[str, Any]]] = {}
        self._ids = itertools.count(1)
        self._reader: asyncio.Task[None]

    @classmethod
    async def spawn(
        cls,
        name: str,
        settings: dict[str, Any],
        *,
        log_path: Path,
        prefix: Sequence[str] = (),
        environment: Mapping[str, str] = {},
        build: Path = CURRENT_BUILD,
    ) -> Process:
        """
        Start an application and send it its settings. The process is killed when the calling thread exits.

        Args:
            prefix: A wrapper command, such as `nsenter`. It must exec the program, so that the process id is unchanged.
            environment: Additional environment variables.
            build: The directory from which the process imports coordlib. The rig's own modules are always imported
                from the working tree.
        """
        self = cls(name, log_path)
        inherited = {k: v for k, v in os.environ.items() if not k.startswith("COORDLIB_")}
        paths = [str(build), str(build / "transports"), str(CURRENT_BUILD)]
        paths += filter(None, [inherited.get("PYTHONPATH")])
        # `env` sets the variables only for the program, not for the prefix.
        changed = [f"{k}={v}" for k, v in {"PYTHONPATH": os.pathsep.join(paths), **environment}.items()]
        # -P stops Python from putting the working directory ahead of these paths.
        command = [*prefix, "/usr/bin/env", *changed, sys.executable, "-P", "-m", PROGRAM]
        with open(log_path, "ab") as log:
            self._process = await asyncio.create_subprocess_exec(
                *command,
                stdin=asyncio.subprocess.PIPE,
                stdout=asyncio.subprocess.PIPE,
                stderr=log,
                env=inherited,
                limit=LINE_SIZE_BYTES_MAX,
                # Use a new session, so that Ctrl-C reaches only the rig, which then stops the applications.
                start_new_session=True,
            )
        self._reader = asyncio.create_task(self._read())
        self._send(settings)
        return self

    @property
    def pid(self) -> int:
        return self._process.pid

    @property
    def has_ended(self) -> bool:
        return self._process.returncode is not None

    @property
    def exit_code(self) -> int | None:
        """The exit code, or the negated signal number if a signal killed the process."""
        return self._process.returncode

    @property
    def is_stopped(self) -> bool:
        """Whether the process is paused by a signal such as SIGSTOP."""
        return status_of(self.pid) == psutil.STATUS_STOPPED

    def log_since_start(self) -> str:
        """Return what this process has logged, without the output of earlier processes on the same host."""
        with open(self.log_path, "rb") as log:
            log.seek(self.log_offset)
            return log.read().decode("utf-8", "replace")

    def _send(self, request: dict[str, Any]) -> None:
        assert self._process.stdin is not None
        try:
            self._process.stdin.write(json.dumps(request).encode() + b"\n")
        except BrokenPipeError, ConnectionResetError:
            pass  # the process has exited, and `_read` will fail all pending requests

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
                    ApplicationError(f"{self.name} (process {self.pid}) exited with code {self.exit_code}")
                )
        self._answers.clear()

    async def do(self, do: str, *, timeout_seconds: float = 20.0, **arguments: Any) -> dict[str, Any]:
        """
        Send a request, and wait for its reply.

        Raises:
            ApplicationError: The process has exited, did not reply in time, or replied with an error.
        """
        if self.has_ended:
            raise ApplicationError(f"{self.name} (process {self.pid}) exited with code {self.exit_code}")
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
            pass  # the process has already exited

    async def kill(self) -> int:
        """Kill the process, wait for it to exit, and return the exit code."""
        self.is_expected_to_exit = True
        self.signal(signal.SIGKILL)
        return await self.wait_for_exit()

    async def end(self, timeout_seconds: float) -> int | None:
        """Shut the process down gracefully and return its exit code. On timeout, kill it and return None."""
        self.is_expected_to_exit = True
        assert self._process.stdin is not None
        self._process.stdin.close()
        try:
            return await self.wait_for_exit(timeout_seconds)
        except TimeoutError:
            await self.kill()
            return None

    async def wait_for_exit(self, timeout_seconds: float | None = None) -> int:
        """
        Wait for the process to exit, and return the exit code.

        Raises:
            TimeoutError: The process did not exit in time.
        """
        await asyncio.wait_for(asyncio.shield(self._reader), timeout_seconds)
        assert self._process.returncode is not None
        return self._process.returncode
