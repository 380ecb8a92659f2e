"""
Running a command whose descendants cannot outlive this process, even if it is killed.

A killed process can do nothing, so a second one, the *guardian*, starts the command and kills its descendants. Its
program is `guardian_process`.

Invariant: no member learns that this process has exited until the descendants are dead. The sessions of this process
name the guardian as the process to watch, and the guardian exits last. A member on another host watches no process, and
waits for the session's TTL.
"""

from __future__ import annotations

import marshal
import os
import signal
import subprocess
import sys
from collections.abc import Mapping
from contextlib import suppress
from typing import Any

from coordlib.errors import StartError
from coordlib.system import fork, guardian_process
from coordlib.system.polling import POLLIN, open_poll
from coordlib.system.processes import children_of, process_tree, set_session_process

__all__ = ["Guardian"]


class Guardian:
    """
    A child process that runs one command. Create it before any cluster object starts, and close it after the last.

    The command inherits the descriptors, the process group and the terminal of this process, as a child would.

    Attributes:
        returncode: The command's exit status as in `Popen.returncode`, once `poll` has seen it.
        was_killed: True if `poll` has found the guardian dead. Linux then kills the command, but not its descendants.
    """

    def __init__(self) -> None:
        self.returncode: int | None = None
        self.was_killed = False
        orders, orders_writer = os.pipe()
        reports_reader, reports = os.pipe()
        self._orders = open(orders_writer, "wb")  # noqa: SIM115
        self._reports = open(reports_reader, "rb", buffering=0)  # noqa: SIM115
        # If our parent ignores SIGCHLD, so do we, and the system would then discard exit statuses.
        signal.signal(signal.SIGCHLD, signal.SIG_DFL)
        # The guardian inherits this mask, so that it survives a signal that is sent to all processes of a service.
        self._blocked_signals = signal.pthread_sigmask(signal.SIG_BLOCK, signal.valid_signals())
        try:
            with fork.starting:
                os.set_inheritable(orders, True)
                os.set_inheritable(reports, True)
                self._process = subprocess.Popen(
                    [sys.executable, "-I", "-S", guardian_process.__file__, str(orders), str(reports)],
                    # Our own descriptors are not inheritable, so this passes on only those that we were given.
                    close_fds=False,
                )
        except OSError as error:
            raise StartError(f"the process that guards the command could not be started: {error}") from error
        finally:
            os.close(orders)
            os.close(reports)
            signal.pthread_sigmask(signal.SIG_SETMASK, self._blocked_signals)
        set_session_process(self._process.pid)

    def wait_until_ready(self) -> None:
        self._receive()

    def start(self, argv: list[str], environment: Mapping[str, str]) -> int:
        """Start the command, and return its process id. Raise `OSError` if it cannot be executed."""
        self._send((argv, dict(environment), [int(number) for number in self._blocked_signals]))
        pid, error_number = self._receive()
        if error_number:
            raise OSError(error_number, os.strerror(error_number))
        return int(pid)

    def poll(self, timeout_seconds: float = 0) -> int | None:
        """Wait up to `timeout_seconds` for the command to exit, and return `returncode`."""
        poller = open_poll()
        if self.returncode is None:
            poller.register(self._reports.fileno(), POLLIN)
        if poller.poll(timeout_seconds * 1000):
            try:
                self.returncode = marshal.load(self._reports)
            except EOFError:
                self.was_killed = True
                self.returncode = -signal.SIGKILL
        return self.returncode

    def jobs(self) -> set[int]:
        """Return the ids of the command's descendants, even those whose parent has exited, but not of its daemons."""
        return process_tree(None, children_of(self._process.pid), include_daemons=False)

    def spare_descendants(self) -> None:
        """Let the processes that the command has left in the background outlive this one."""
        self._send(None)

    def close(self) -> None:
        """Wait for the guardian to exit. It first kills the descendants, unless they were spared."""
        set_session_process(None)
        with suppress(BrokenPipeError):
            self._orders.close()
        self._reports.close()
        self._process.wait()

    def _send(self, order: Any) -> None:
        with suppress(BrokenPipeError):  # `_receive` reports that
            self._orders.write(marshal.dumps(order))
            self._orders.flush()

    def _receive(self) -> Any:
        try:
            return marshal.load(self._reports)
        except EOFError:
            raise StartError("the process that guards the command has exited before it could start it") from None
