"""The applications of the demo as processes."""

from __future__ import annotations

import os
import select
import signal
import subprocess
import sys
import time
from collections.abc import Sequence
from pathlib import Path
from typing import Final

import coordlib
from coordlib.errors import StartError

__all__ = ["Application"]

PROGRAM: Final = "orders_service.py"
EXAMPLES: Final = Path(__file__).resolve().parent.parent


class Application:
    """
    A process of the order service, or of another program in examples/.

    It never outlives the demo: it stops when its standard input ends, which happens even if the demo is killed.
    """

    def __init__(
        self,
        name: str,
        environment: dict[str, str],
        log_path: Path,
        *,
        program: str = PROGRAM,
        arguments: Sequence[str] = (),
    ) -> None:
        self.name = name
        self._log_path = log_path
        # The application must import the same package as the demo.
        root = str(Path(coordlib.__file__).resolve().parent.parent)
        inherited = {k: v for k, v in os.environ.items() if not k.startswith(("COORDLIB_", "ORDERS_"))}
        paths = [root, str(Path(root) / "transports"), *filter(None, [inherited.get("PYTHONPATH")])]
        with open(log_path, "ab") as log:
            # In a new session, so that Ctrl-C reaches only the demo. The demo then stops the applications.
            self._process = subprocess.Popen(
                [sys.executable, str(EXAMPLES / program), *arguments],
                stdin=subprocess.PIPE,
                stdout=subprocess.PIPE,
                stderr=log,
                env={**inherited, **environment, "PYTHONPATH": os.pathsep.join(paths)},
                start_new_session=True,
            )

    @property
    def pid(self) -> int:
        return self._process.pid

    @property
    def has_ended(self) -> bool:
        return self._process.poll() is not None

    def send(self, command: str) -> None:
        assert self._process.stdin is not None
        try:
            self._process.stdin.write(command.encode() + b"\n")
            self._process.stdin.flush()
        except BrokenPipeError:
            pass  # it has ended; `expect` reports that

    def expect(self, word: str, timeout_seconds: float) -> None:
        """
        Wait until the application prints the line `word`.

        Raises: StartError: It printed something else, printed nothing in time, or has ended. The message has
            the end of its log.
        """
        out = self._process.stdout
        assert out is not None
        deadline = time.monotonic() + timeout_seconds
        line = b""
        while not line.endswith(b"\n"):
            readable, _, _ = select.select([out], [], [], max(0.0, deadline - time.monotonic()))
            piece = os.read(out.fileno(), 1) if readable else b""
            if not piece:
                state = "has ended" if readable else f"did not answer within {timeout_seconds:g} s"
                raise StartError(
                    f"{self.name} (process {self.pid}) {state}; expected {word!r}:{self.log_end()}"
                )
            line += piece
        if line.strip() != word.encode():
            raise StartError(f"{self.name} printed {line.decode()!r}; expected {word!r}:{self.log_end()}")

    def log_end(self) -> str:
        """Return the last lines of its log, indented, for an error message."""
        try:
            lines = self._log_path.read_text("utf-8", "replace").splitlines()[-6:]
        except OSError:
            return ""
        return "".join(f"\n    {line}" for line in lines)

    def pause(self) -> None:
        """Send SIGSTOP, and return when none of its threads runs."""
        os.kill(self.pid, signal.SIGSTOP)
        os.waitpid(self.pid, os.WUNTRACED)

    def kill(self) -> None:
        """Send SIGKILL, and return when the process is dead."""
        self._process.kill()
        self._process.wait()
        self._close_pipes()

    def close(self, timeout_seconds: float) -> bool:
        """Let the process stop by itself; kill it after the timeout. Return whether it stopped in time, with exit code 0."""
        process = self._process
        self._close_pipes(only_input=True)
        try:
            code = process.wait(timeout_seconds)
        except subprocess.TimeoutExpired:
            process.kill()
            code = process.wait()
        self._close_pipes()
        return code == 0

    def end_input(self) -> None:
        """Ask the process to stop, without waiting."""
        self._close_pipes(only_input=True)

    def _close_pipes(self, *, only_input: bool = False) -> None:
        for pipe in (self._process.stdin, None if only_input else self._process.stdout):
            if pipe is not None:
                try:
                    pipe.close()
                except BrokenPipeError:
                    pass  # buffered data has no reader any more
