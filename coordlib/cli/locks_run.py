"""
`coordlib locks run`: run a command while holding a lock, like flock(1).

This process forwards signals to the command, and terminates it if the lock is lost. If this process is killed, a
`Guardian` kills the command and its descendants before the lock passes on.

The application on this host may not have started yet, as when an entrypoint script migrates a database. In that case,
`StandbyMember` runs the host's member, so that the cluster can have a quorum. The member stops with this process, so
after the command has finished, this process waits for the other users of the lock that still need the member.
"""

from __future__ import annotations

import argparse
import errno
import os
import signal
import textwrap
import time
from collections.abc import Iterator
from contextlib import ExitStack, closing, contextmanager, nullcontext, suppress
from types import FrameType
from typing import Final

from coordlib import system
from coordlib.api.base import Node
from coordlib.api.locks.grants import Grant
from coordlib.api.locks.inspection import describe_holder
from coordlib.api.locks.lock import Lock
from coordlib.api.locks.spec import lock_spec
from coordlib.cli.options import ENVIRONMENT_HELP, add_setting_options, duration
from coordlib.cli.output import show_error
from coordlib.cli.standby import StandbyMember
from coordlib.config.model import milliseconds
from coordlib.errors import CoordError, LockLost, LockTimeout, UsageError
from coordlib.machine.locks import DELAY_MS_MAX
from coordlib.node.flag import Flag
from coordlib.system.guardian import Guardian
from coordlib.system.threads import DaemonThread

__all__ = ["add_arguments", "run"]

# 124 to 127 mean the same as in timeout(1).
EXIT_LOCK_LOST: Final = 123
EXIT_TIMED_OUT: Final = 124
EXIT_FAILED: Final = 125
EXIT_NOT_EXECUTABLE: Final = 126
EXIT_NOT_FOUND: Final = 127
EXIT_SIGNAL_BASE: Final = 128  # a shell reports death by signal N as 128 + N

POLL_SECONDS: Final = 0.02

NOTICE_SECONDS: Final = 10.0
"""How long to wait before naming the lock's holder. Brief waits stay quiet, because cron mails any output."""

_HELP_PARAGRAPHS: Final = (
    "The command receives the fencing token in COORDLIB_LOCK_TOKEN. The exit status is that of the command, or 0 if "
    "it was skipped, 123 if the lock was lost, 124 after --timeout, 125 after any other coordlib error, and 126 or "
    "127 if the command could not be started. If a signal kills the command, the status is 128 plus its number.",
    "SIGINT, SIGQUIT and SIGTERM are forwarded to the command and its descendants, and the lock is held until they "
    "have exited. SIGHUP, SIGUSR1 and SIGUSR2 go only to the command. If you signal the whole process group, the "
    "command receives the signal twice. If Ctrl-Z suspends this process for longer than the session TTL, the lock is "
    "lost.",
    "The command runs as the child of a guardian process. If this process is killed, the guardian kills the command "
    "and its descendants before the lock passes on. Processes survive if they belong to another user, or if the "
    "guardian is killed too. Only on Linux can coordlib signal or kill the descendants.",
    "If this host's member is not running, it is started, except in client mode or with --endpoints. The wait for a "
    "quorum then lasts for COORDLIB_START_TIMEOUT, which defaults to one day. With --skip or --timeout, which cron "
    "jobs should use, the default is 10 seconds or that timeout, whichever is longer. A client waits 10 seconds, so "
    "raise the setting on clients that boot together with the members.",
    "If the cluster was not running at all, other hosts may need this member for their quorum, so this process can "
    "stay after the command has finished. It waits up to 10 seconds for absent members to start. It then exits when "
    "the lock's other users have each had one turn and no new one has arrived for 3 seconds, when the other members "
    "have a quorum without it, or on SIGTERM. While the lock is in use, at most one member leaves every 12 seconds. To "
    "avoid these delays when you restart a long-running command, run `coordlib serve` beside it. Always do that if the "
    "log is in etcd.",
    ENVIRONMENT_HELP,
)


def add_arguments(parser: argparse.ArgumentParser) -> None:
    parser.set_defaults(run=run)
    parser.usage = "coordlib locks run [OPTIONS] NAME -- COMMAND [ARGUMENT ...]"
    parser.formatter_class = argparse.RawDescriptionHelpFormatter  # keeps the paragraphs apart
    parser.epilog = "\n\n".join(textwrap.fill(text, 78, break_on_hyphens=False) for text in _HELP_PARAGRAPHS)
    parser.add_argument("lock", metavar="NAME", help="the name of the lock")
    parser.add_argument(
        "--timeout",
        dest="wait",
        metavar="SECONDS",
        type=duration,
        help="how long to wait for the lock; default: no limit",
    )
    parser.add_argument(
        "--skip",
        action="store_true",
        help="if the lock is busy (after --timeout, if given), exit quietly with status 0",
    )
    parser.add_argument(
        "--kill-after",
        metavar="SECONDS",
        type=duration,
        default=5.0,
        help="the time between SIGTERM and SIGKILL when the lock is lost. After a crash or a partition, the lock stays "
        "busy for as long, up to an hour; default: 5",
    )
    add_setting_options(parser, "endpoints", "cluster", "secret_file", "request_timeout", "session_ttl")


def run(arguments: argparse.Namespace) -> int:
    """Run the command, which the parser has put in `arguments.argv` if there was a "--", and return the exit status."""
    try:
        if not getattr(arguments, "argv", None):
            raise UsageError("the command is missing: write `coordlib locks run NAME -- COMMAND`")
        if arguments.skip and arguments.wait is None:
            arguments.wait = 0
        signals = system.stop_and_user_signals()
        kill_after_seconds = milliseconds(arguments.kill_after, "--kill-after", low=0) / 1000
        with ExitStack() as stack:
            guardian = stack.enter_context(closing(Guardian()))
            command = _Command(guardian, arguments.argv, kill_after_seconds)
            command.handle_signals(signals)
            member = stack.enter_context(closing(StandbyMember(arguments)))
            with member.connect() as node:
                status = _run_and_report(node, command, arguments)
            command.stop_forwarding()
            if not command.has_received_stop_signal:
                member.wait_for_others(arguments.lock)
        return status
    except CoordError as error:
        return _fail(error, EXIT_FAILED)


def _run_and_report(node: Node, command: _Command, arguments: argparse.Namespace) -> int:
    """Run the command under the lock, report any failure, and return the exit status."""
    try:
        return _run_locked(node, command, arguments)
    except LockTimeout as error:
        return 0 if arguments.skip else _fail(error, EXIT_TIMED_OUT)
    except LockLost as error:
        return _fail(error, EXIT_LOCK_LOST)
    except CoordError as error:
        return _fail(error, EXIT_FAILED)


def _run_locked(node: Node, command: _Command, arguments: argparse.Namespace) -> int:
    # If this host is cut off, the command is still stopping when the session expires. The delay keeps the next one out.
    delay_seconds = min(arguments.kill_after, DELAY_MS_MAX / 1000)
    lock = Lock(lock_spec(node, arguments.lock, timeout=arguments.wait, delay=delay_seconds))
    notice = nullcontext() if arguments.skip else _reporting_holder(lock)
    with ExitStack() as stack:
        with notice:
            grant = stack.enter_context(lock)
        try:
            command.start(grant)
        except OSError as error:
            status = EXIT_NOT_FOUND if isinstance(error, FileNotFoundError) else EXIT_NOT_EXECUTABLE
            advice = ". A script must begin with a #! line" if error.errno == errno.ENOEXEC else ""
            return _fail(f"cannot run {arguments.argv[0]!r}: {error.strerror}{advice}", status)
        status = command.wait(grant)
        if command.has_received_stop_signal:
            # The members may be stopping too, so do not wait for a confirmation that may never come. Closing the
            # cluster object still waits briefly for the release.
            lock.release(wait=False)
        return status


@contextmanager
def _reporting_holder(lock: Lock) -> Iterator[None]:
    """
    Name the holder of `lock` on standard error, once, if the block lasts longer than `NOTICE_SECONDS`.

    A separate thread does this and is never waited for, so it cannot affect the request for the lock.
    """
    finished = Flag()

    def report() -> None:
        while not finished.wait(NOTICE_SECONDS):
            try:
                info = lock.info()
            except CoordError:
                continue  # the request for the lock reports an outage itself
            if info.waiters and not finished.is_set():
                show_error(f"coordlib locks run: waiting for lock {lock.name!r}, which {describe_holder(info)}")
                return

    DaemonThread(report, name="coordlib-lock-notice").start()
    try:
        yield
    finally:
        finished.set()


def _fail(message: object, status: int) -> int:
    show_error(f"coordlib locks run: {message}")
    return status


class _Command:
    """
    A command, together with any processes that it starts.

    They stay in our process group, so that the terminal, job control and a supervisor that kills the group treat all of
    them in the same way as this process.

    Attributes:
        has_received_stop_signal: True if this process got SIGINT, SIGQUIT or SIGTERM after the command had started.
    """

    _pid: int

    def __init__(self, guardian: Guardian, argv: list[str], kill_after_seconds: float) -> None:
        self._guardian = guardian
        self._argv = argv
        self._kill_after_seconds = kill_after_seconds
        self.has_received_stop_signal = False
        self._is_forwarding = False
        self._pending_signals: list[int] = []  # signals that have not been forwarded yet
        # True once a signal has arrived for the command or been sent to it, because the child's descendants may then
        # still be cleaning up when the child itself has exited.
        self._waits_for_descendants = False
        self._pids: set[int] = set()  # the child and its descendants, including those whose parent has exited

    def handle_signals(self, signals: list[int]) -> None:
        """Handle `signals` from now on. They end this process until the command starts, and are then forwarded."""
        for number in signals:
            # An ignored signal, such as SIGHUP under nohup, stays ignored, so that the command inherits that setting.
            if signal.getsignal(number) != signal.SIG_IGN:
                signal.signal(number, self._on_signal)

    def stop_forwarding(self) -> None:
        """Let signals end this process again, as they do before the command starts."""
        self._is_forwarding = False

    def _on_signal(self, number: int, frame: FrameType | None) -> None:
        if not self._is_forwarding:
            raise SystemExit(EXIT_SIGNAL_BASE + number)  # unwinding the stack withdraws any request for the lock
        self._waits_for_descendants = True
        if _is_stop_signal(number):
            self.has_received_stop_signal = True
        # The terminal sends Ctrl-C and Ctrl-\ to the whole group, and a second copy could abort the command's clean-up.
        is_from_terminal = number in (signal.SIGINT, signal.SIGQUIT) and _is_in_foreground()
        if not is_from_terminal:
            self._pending_signals.append(number)

    def start(self, grant: Grant) -> None:
        self._guardian.wait_until_ready()
        self._is_forwarding = True
        self._pid = self._guardian.start(self._argv, os.environ | {"COORDLIB_LOCK_TOKEN": str(grant.token)})

    def wait(self, grant: Grant) -> int:
        """
        Wait for the command to exit, and return its exit status as a shell would report it.

        If the lock is lost first, terminate the command and raise `LockLost`.
        """
        while self._is_running():
            self._forward_signals()
            try:
                grant.ensure_held()
            except LockLost as error:
                self._terminate()
                self._guardian.spare_descendants()
                raise LockLost(f"the command was stopped: {error}") from error
            self._guardian.poll(POLL_SECONDS)
        self._guardian.spare_descendants()
        status = self._guardian.returncode
        assert status is not None
        return status if status >= 0 else EXIT_SIGNAL_BASE - status  # a status of -N means that signal N killed it

    def _forward_signals(self) -> None:
        if self._guardian.was_killed:
            self._signal_all(signal.SIGKILL)
        while self._pending_signals:
            number = self._pending_signals.pop(0)
            if _is_stop_signal(number):
                self._signal_all(number)
            elif self._guardian.poll() is None:
                with suppress(ProcessLookupError, PermissionError):
                    os.kill(self._pid, number)

    def _is_running(self) -> bool:
        self._update_pids()
        is_child_running = self._guardian.returncode is None
        return is_child_running or (self._waits_for_descendants and bool(self._pids))

    def _update_pids(self) -> None:
        child = self._pid if self._guardian.poll() is None else None
        if self._guardian.was_killed:
            self._waits_for_descendants = True
        if self._waits_for_descendants:
            self._pids |= self._guardian.jobs()
        # A descendant that has outlived its parent and left our session is a daemon, and is normally left alone. After
        # a signal it still counts as part of the command, because the signal may be what has killed its parent.
        self._pids = system.process_tree(child, self._pids, include_daemons=self._waits_for_descendants)

    def _signal_all(self, number: int) -> None:
        """Send a signal to the command and all its descendants, because shell scripts do not forward signals."""
        self._waits_for_descendants = True
        self._update_pids()
        for pid in sorted(self._pids):  # usually parents first, so that a script does not run its next line
            with suppress(ProcessLookupError, PermissionError):
                os.kill(pid, number)

    def _terminate(self) -> None:
        """Send SIGTERM and then SIGKILL, and after each wait up to `--kill-after` for the processes to exit."""
        for number in (signal.SIGTERM, signal.SIGKILL):
            self._signal_all(number)
            deadline = time.monotonic() + self._kill_after_seconds
            while self._is_running() and time.monotonic() < deadline:
                time.sleep(POLL_SECONDS)


def _is_stop_signal(number: int) -> bool:
    return number in (signal.SIGINT, signal.SIGQUIT, signal.SIGTERM)


def _is_in_foreground() -> bool:
    """Return True if this process belongs to the foreground process group of a terminal."""
    try:
        with open("/dev/tty", "rb", buffering=0) as terminal:
            return os.tcgetpgrp(terminal.fileno()) == os.getpgrp()
    except OSError:
        return False
