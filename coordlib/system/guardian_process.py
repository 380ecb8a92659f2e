"""
The program that a `Guardian` runs. It imports nothing from coordlib, so that it starts quickly and stays small.

Its arguments are two pipes, which carry values in the format of `marshal`:

1. The guardian reports None once it is ready.
2. The parent orders a command: its arguments, its environment, and the signals that it should start with blocked.
3. The guardian reports `(pid, 0)`, or `(0, errno)` if the command could not be executed.
4. The guardian reports the command's exit status, as in `Popen.returncode`.
5. The parent orders None, which lets the remaining descendants live.

The guardian exits when the pipe of orders ends. Before step 5, it first kills all its descendants. It is a *subreaper*
(see prctl(2)), so a descendant whose parent exits becomes its child, and cannot escape by forking or by setsid(2).
"""

import ctypes
import errno
import marshal
import os
import select
import signal
import sys
import time
from collections.abc import Callable
from contextlib import suppress

# From <linux/prctl.h>.
_PR_SET_PDEATHSIG = 1
_PR_SET_CHILD_SUBREAPER = 36

_KILL_POLL_SECONDS = 0.002


def main(orders_descriptor: int, reports_descriptor: int) -> None:
    os.set_inheritable(orders_descriptor, False)
    os.set_inheritable(reports_descriptor, False)
    _prctl(_PR_SET_CHILD_SUBREAPER, 1)

    def report(value: tuple[int, int] | int | None) -> None:
        with suppress(BrokenPipeError):  # the parent has died, which the pipe of orders shows too
            os.write(reports_descriptor, marshal.dumps(value))

    with open(orders_descriptor, "rb") as orders, suppress(EOFError):
        report(None)
        argv, environment, blocked_signals = marshal.load(orders)
        pid, error_number = _spawn(argv, environment, blocked_signals)
        try:
            report((0, error_number) if error_number else (pid, 0))
            _reap_until_readable(orders_descriptor, pid, report)
            marshal.load(orders)
        except BaseException:
            _kill_descendants(pid)
            raise
        orders.read()


def _prctl(option: int, value: int) -> None:
    if sys.platform == "linux":
        ctypes.CDLL(None).prctl(option, ctypes.c_ulong(value))


def _spawn(argv: list[str], environment: dict[str, str], blocked_signals: list[int]) -> tuple[int, int]:
    """
    Start the command in the parent's process group, and leave that group. Return its pid, and an errno or 0.

    The command waits until we have left, because a SIGKILL for the group must never reach us while it has descendants.
    We leave the session too. A parent in another group of the same session would change the effect of Ctrl-Z.
    """
    gate, gate_opener = os.pipe()
    errors, error_writer = os.pipe()
    pid = os.fork()
    if pid == 0:
        try:
            _prctl(_PR_SET_PDEATHSIG, signal.SIGKILL)
            os.close(gate_opener)
            if os.read(gate, 1):  # empty if the guardian has died
                _restore_signals(blocked_signals)
                os.execvpe(argv[0], argv, environment)
        except (OSError, ValueError) as error:  # an empty name gives ValueError
            os.write(error_writer, marshal.dumps(error.errno if isinstance(error, OSError) else errno.ENOENT))
        finally:
            os._exit(1)
    os.close(error_writer)
    os.setsid()
    os.write(gate_opener, b"!")
    failure = os.read(errors, 64)  # a successful exec closes the pipe
    return pid, marshal.loads(failure) if failure else 0


def _restore_signals(blocked_signals: list[int]) -> None:
    """Undo what Python and `Guardian` have done to the signals of this process."""
    signal.signal(signal.SIGPIPE, signal.SIG_DFL)
    signal.signal(signal.SIGXFSZ, signal.SIG_DFL)
    if signal.getsignal(signal.SIGINT) != signal.SIG_IGN:
        signal.signal(signal.SIGINT, signal.SIG_DFL)
    signal.pthread_sigmask(signal.SIG_SETMASK, blocked_signals)


def _reap_until_readable(descriptor: int, command_pid: int, report: Callable[[int], None]) -> None:
    """Collect the children that exit, and report the status of the command, until `descriptor` is readable."""
    wakeups, waker = os.pipe()
    os.set_blocking(waker, False)
    signal.set_wakeup_fd(waker, warn_on_full_buffer=False)
    signal.signal(signal.SIGCHLD, lambda *_: None)
    signal.pthread_sigmask(signal.SIG_UNBLOCK, [signal.SIGCHLD])
    while True:
        with suppress(ChildProcessError):
            pid, status = os.waitpid(-1, os.WNOHANG)
            if pid == command_pid:
                report(os.waitstatus_to_exitcode(status))
                command_pid = -1  # a later descendant may get the same pid
            if pid:
                continue
        readable, _, _ = select.select([descriptor, wakeups], [], [])
        if descriptor in readable:
            return
        os.read(wakeups, 4096)


def _kill_descendants(command_pid: int) -> None:
    """Kill our children until there are none. Each round's orphans are the children of the next round."""
    with suppress(ChildProcessError):
        while True:
            for pid in (command_pid, *_children()):
                with suppress(ChildProcessError, PermissionError):
                    has_exited, _ = os.waitpid(pid, os.WNOHANG)  # raises unless the pid still belongs to our child
                    if not has_exited:
                        os.kill(pid, signal.SIGKILL)
            time.sleep(_KILL_POLL_SECONDS)
            os.waitpid(-1, os.WNOHANG)


def _children() -> list[int]:
    with suppress(OSError), open("/proc/thread-self/children", "rb") as file:
        return [int(pid) for pid in file.read().split()]
    return []


if __name__ == "__main__":
    main(int(sys.argv[1]), int(sys.argv[2]))
