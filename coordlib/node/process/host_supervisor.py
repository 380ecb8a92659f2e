"""
The supervisor of a member that all processes of a host share. See `node.client.supervisor`.

The supervisors of a host agree through the member's `directory`. Whoever finds the lock free reports how the last member has
ended, and starts the next one (`server`):

* after a regular end, at once, if its own version is the wanted one;
* after kill -9, a failed write or a taken port, with backoff;
* never after corruption, a removal or a violated invariant.

Only the first handle of a version ignores a backoff or a final end: somebody has started the application again.

Invariant: a handle that has seen its member in a cluster never starts one that could form another cluster.
"""

from __future__ import annotations

import contextlib
import json
import os
import re
import subprocess
import sys
import time
from collections.abc import Callable
from dataclasses import asdict, replace
from typing import TYPE_CHECKING, Final

from coordlib import fork
from coordlib.backoff import backoff
from coordlib.config import MemberSettings
from coordlib.errors import CoordError, StartError, StorageFailed
from coordlib.machine import commands
from coordlib.node.client.supervisor import END_SECONDS, Supervisor
from coordlib.node.common.driver import log
from coordlib.node.process.directory import MemberDirectory, MemberVersion, Run, wanted
from coordlib.storage.files import PosixLock
from coordlib.storage.segments import directory_error

if TYPE_CHECKING:
    from coordlib.node.process.server import Server

__all__ = ["HostSupervisor"]

BACKOFF_MS_MIN: Final = 100
BACKOFF_MS_MAX: Final = 5000
STABLE_MS: Final = 30_000
"""After a member has run for so long, the backoff begins anew."""

_KILLED: Final = "the member's process was killed, or has crashed"
_EMPTIED: Final = (
    "{} has lost its data, and an automatic restart forms no new cluster. Stop the applications of this host. Then put the "
    "directory back, or run `coordlib members replace` or `coordlib restore`"
)


class HostSupervisor(Supervisor):
    """
    Args:
        made_ms: When the handle was made. The member follows the newest handles.
        make_server: Run the member on a thread, with this class. None: in a process of its own.
    """

    def __init__(
        self,
        settings: MemberSettings,
        *,
        has_run: bool,
        made_ms: int,
        is_inherited: bool,
        make_server: Callable[[MemberSettings, MemberVersion, PosixLock], Server] | None,
    ) -> None:
        super().__init__(settings, has_run=has_run, is_inherited=is_inherited)
        self._directory = MemberDirectory(settings)
        self._made_ms = made_ms
        self._is_inherited = is_inherited
        self._make_server = make_server
        self._version: MemberVersion
        self._attachment: PosixLock | None = None
        self._is_first = False  # of its version, and it has neither started nor found a member yet
        self._server: Server | None = None  # on a thread of this process
        self._process: _Process | None = None  # that this supervisor has started
        self._error: CoordError | None = None  # that has ended one of these two
        self._not_before_ms = 0  # a backoff that the directory could not record
        self._listening: object = None  # identifies the socket to which the client was last sent
        self._reported = ""  # the last problem that the directory could not record
        self._has_compared = False

    def _look(self, now: int) -> bool:
        try:
            if self._attachment is None and self._is_guest():
                self._announce()
                return True
            self._hear()
            if now >= self._not_before_ms:
                self._attach()
                if self._server is None and self._process is None:
                    self._take_over(now)
            self._announce()
            return now >= self._not_before_ms and (self._has_compared or self._compare())
        except (CoordError, OSError) as error:
            if isinstance(error, OSError):
                error = directory_error(self._directory.path, error)
            self._not_before_ms = now + BACKOFF_MS_MAX
            self._report_here(str(error), is_final=self._is_emptied())
            self._fail_start(error)
            return False

    def _is_guest(self) -> bool:
        """
        Whether processes of another user keep the member running: this is root's shell, or a worker that has changed its user.

        Such a handle makes no files, which would lock the others out.

        Raises:
            StartError: They do not.
        """
        problem = self._directory.owner_problem()
        if not problem:
            return False
        self.problem = problem
        if not (self._is_inherited or self.settled.is_set() or self._directory.read_run().is_running):
            raise StartError(problem)
        self.settled.set()
        return True

    def _attach(self) -> None:
        if self._attachment is not None and self._directory.has_lock(self._attachment, self._version):
            return
        if self.has_run and self._settings.data_dir is not None:
            os.makedirs(self._directory.path, 0o700, exist_ok=True)  # so new workers learn that it is emptied
        else:
            self._directory.make()
        is_new = self._attachment is None
        if is_new:
            self._version = self._directory.version_for(self._made_ms)
        self._attachment, is_first = self._directory.attach(self._version)
        self._is_first = is_first and not (self.has_run and (self._is_inherited or not is_new))
        if not self._is_first:
            self._has_compared = self.has_run
            self.settled.set()  # the member is only the nearest route: this handle can do without it

    def _hear(self) -> None:
        """Notice the end of the member that this supervisor has started."""
        is_recorded = True
        if self._process is not None and self._process.has_ended():
            self._error, is_recorded = self._process.error, self._process.is_recorded
            self._process = None
        elif self._server is not None and self._server.should_stop():
            self._error, is_recorded = self._finish_server(self._server)
            if isinstance(self._error, StorageFailed):
                # This process has seen the write fail, and does not open the directory again.
                self._not_before_ms = 1 << 62
                self.final_problem = f'{self._error}. With isolation="thread", restart this process'
                self._report_here(self.final_problem, is_final=True)
                self._fail_start(self._error)
        if self._error is not None and not is_recorded:
            self._report_here(str(self._error))

    def _finish_server(self, server: Server) -> tuple[CoordError | None, bool]:
        self._server = None
        outcome = server.finish()
        server.release()
        return outcome

    def _take_over(self, now: int) -> None:
        """If no member runs, report why the last one has ended, and start the next one if that is due."""
        error, self._error = self._error, None
        lock = self._directory.try_lock()
        try:
            run = (
                self._directory.read_run()
                if lock is None
                else self._review(self._directory.read_run(), error)
            )
            if run.problem and not self._is_first:
                self.problem = run.problem
                self.final_problem = run.problem if run.is_final else ""
            if run.is_final and not (self._is_first or self.has_run):
                self._report_here(run.problem, is_final=True)  # those that were told may be gone
            if self._is_emptied():
                self._fail_start(StartError(_EMPTIED.format(self._directory.path)))
            elif error is not None:
                self._fail_start(error)
            elif lock is not None and self._is_due(run, now):
                self._start(lock, run, now)
        finally:
            if lock is not None and self._server is None:
                lock.release()

    def _review(self, last: Run, error: CoordError | None) -> Run:
        """With the lock: complete the record of the last run, and log its problem unless somebody has done so."""
        run = replace(last)
        if run.is_running:
            run.is_running, run.problem = False, _KILLED if error is None else str(error)
        if self._is_emptied():
            run.problem, run.is_final = _EMPTIED.format(self._directory.path), True
        if run.problem not in ("", run.reported) and not self._is_first:
            run.reported = run.problem
            if run.problem != self._reported:
                self._report(run.problem, is_final=run.is_final)
                self._reported = run.problem if run.is_final else ""
        if run != last and not self._directory.write_run(run):
            self._reported = run.problem
        return run

    def _is_emptied(self) -> bool:
        return self.has_run and self._settings.data_dir is not None and not self._directory.has_identity()

    def _is_due(self, run: Run, now: int) -> bool:
        is_held_back = run.is_final or (run.problem and run.next_ms - BACKOFF_MS_MAX <= now < run.next_ms)
        return (self._is_first or not is_held_back) and wanted(self._directory.attached()) == self._version

    def _start(self, lock: PosixLock, last: Run, now: int) -> None:
        is_failing = bool(last.problem) and not self._is_first and now < last.next_ms + STABLE_MS
        failures = last.failures + 1 if is_failing else 0
        backoff_ms = backoff(failures, BACKOFF_MS_MIN, BACKOFF_MS_MAX)
        # Each kill is logged. Another problem is logged once for as long as it lasts.
        reported = last.reported if is_failing and last.reported != _KILLED else ""
        run = Run(self._version, True, reported=reported, next_ms=now + backoff_ms, failures=failures)
        differences = self._version.differences(last.version or self._version)
        if differences and (self.has_run or last.version in self._directory.attached()):
            text = "%s: the member of this host is replaced by one that differs in: %s"
            log.warning(text, self._client.label, differences, extra={"event": "member.replaced"})
        self._directory.remove_unused_versions()
        if not self._directory.write_run(run):
            self._not_before_ms = now + BACKOFF_MS_MAX
        self._is_first = False
        settings = replace(self._settings, is_restart=self.has_run)
        if self._make_server is None:
            self._process = _Process(settings, self._version, lock)
        else:
            self._server = self._make_server(settings, self._version, lock)
            self._server.driver.begin()

    def _announce(self) -> None:
        """Tell the client when another member listens."""
        listening: object = None
        if self._settings.local_socket is None:
            listening = self._server is not None and self._server.driver.has_opened and id(self._server)
        else:
            with contextlib.suppress(FileNotFoundError, PermissionError):
                status = os.stat(self._settings.local_socket.removeprefix("ipc://"))
                listening = status.st_ino, status.st_mtime_ns
        if listening != self._listening:
            self._listening = listening
            self._client.connect_to_member()

    def _compare(self) -> bool:
        """Whether the member has the version of this handle, or is going to keep another one. Warns of that."""
        if self._attachment is None:
            return False
        running, chosen = self._directory.read_run(), wanted(self._directory.attached()) or self._version
        if chosen != self._version:
            self._is_first = False
            if differences := chosen.differences(self._version):
                if not chosen.shares_network(self._version):
                    why = "another container with the same data_dir runs it. One-off containers should use connect()"
                elif chosen.is_pinned:
                    why = "`coordlib serve` runs it: restart that"
                elif chosen.made_ms > self._made_ms:
                    why = "newer processes have started it: restart this one"
                else:
                    why = "other processes still use it: it is replaced when they have ended"
                self.problem = f"it differs from this handle in: {differences}. {why[0].upper()}{why[1:]}"
                text = "%s: the member of this host keeps its version, although %s"
                log.warning(text, self._client.label, self.problem, extra={"event": "member.differs"})
            self.settled.set()
        elif not running.is_running or running.version != self._version:
            return False
        elif self._settings.data_dir is not None and not self._directory.has_identity():
            return False  # a member that answers now has the same port, but another directory
        self._has_compared = True
        return True

    def _note_member(self, now: int) -> None:
        self._is_first = False  # it may have found the member of a killed handle, and has then started none
        super()._note_member(now)

    def _report_here(self, problem: str, *, is_final: bool = False) -> None:
        """Log a problem that the directory cannot record, once in this process."""
        self.problem = problem
        if problem != self._reported:
            self._reported = problem
            self._report(problem, is_final=is_final)

    def _leave(self) -> None:
        try:
            if self._server is not None:
                self._finish_server(self._server)
            if self._attachment is not None and self._directory.detach(self._version, self._attachment):
                self._wait_for_member()
        except OSError:
            pass  # the directory is gone, and its member notices that and stops
        finally:
            if self._attachment is not None:
                self._attachment.release()
            if self._process is not None:
                self._process.close()

    def _wait_for_member(self) -> None:
        """Until it has ended, so that its directory and its port are free; or until another handle has come."""
        deadline = time.monotonic() + END_SECONDS - 1
        while (lock := self._directory.try_lock()) is None:
            is_member = self._process is not None or self._directory.read_run().is_running
            if not is_member or self._directory.attached():
                return
            if time.monotonic() >= deadline:
                text = "%s: the member of this host has not stopped yet: is it paused, or does its disk hang?"
                log.warning(text, self._client.label, extra={"event": "member.not-stopped"})
                return
            time.sleep(0.01)
        try:
            self._directory.remove_if_unused()
        finally:
            lock.release()


class _Process:
    """
    The process of a member, as the supervisor that has started it sees it: through its standard error. See `server.main`.

    Attributes:
        error: After its end: why it has failed.
        is_recorded: Whether the directory tells of that.
    """

    def __init__(self, settings: MemberSettings, version: MemberVersion, lock: PosixLock) -> None:
        """Start it. It inherits the lock, which this process then no longer has."""
        self.error: CoordError | None = None
        self.is_recorded = True
        self._name = settings.node or settings.cluster
        self._unread = b""
        given = {"settings": asdict(settings), "version": asdict(version), "lock": lock.fileno()}
        title = (
            f"member {settings.node or '(log in etcd)'} of cluster {settings.cluster} in {settings.directory}"
        )
        paths = [_FIRST_PATHS.get(path, resolved) for path, resolved in _resolved_paths().items()]
        with fork.starting:
            # -P and PYTHONPATH: it finds the modules that the application finds, and no others.
            process = subprocess.Popen(
                [_interpreter(), "-P", "-m", "coordlib.node", title],
                env={**os.environ, "PYTHONPATH": os.pathsep.join(paths)},
                stdin=subprocess.PIPE,
                stdout=subprocess.DEVNULL,
                stderr=subprocess.PIPE,
                bufsize=0,
                pass_fds=(lock.fileno(),),
                start_new_session=True,  # signals for the application's group do not reach it
            )
            assert process.stdin is not None and process.stderr is not None
            lock.hand_over()
            with contextlib.suppress(BrokenPipeError), process.stdin:
                process.stdin.write(json.dumps(given).encode() + b"\n")
        process.wait()  # it has forked, and the member is its child
        self._pipe = process.stderr
        os.set_blocking(self._pipe.fileno(), False)

    def has_ended(self) -> bool:
        """Log what it has written. Does not wait."""
        data = None
        with contextlib.suppress(BlockingIOError):
            while data := os.read(self._pipe.fileno(), 1 << 16):  # under gevent, the pipe's own `read` waits
                self._unread += data
        *lines, self._unread = self._unread.split(b"\n")
        for line in lines:
            text = line.decode(errors="replace")
            log.warning(
                "%s: the member's process wrote: %s", self._name, text, extra={"event": "member.output"}
            )
        if data != b"":
            return False
        self.close()
        try:
            code, message, self.is_recorded = json.loads(self._unread)
        except ValueError:
            code, message = StartError.code, _KILLED
        if code:
            self.error = commands.error_reply(commands.encode_coded_error(code, message))
        return True

    def close(self) -> None:
        self._pipe.close()


def _resolved_paths() -> dict[str, str]:
    resolved = {}
    for path in sys.path:
        with contextlib.suppress(OSError):  # it is relative, and the working directory was removed
            resolved[path] = os.path.realpath(path)
    return resolved


_FIRST_PATHS: Final = _resolved_paths()
"""A symbolic link in `sys.path` may point to another release by the time that a member is started."""


def _interpreter() -> str:
    """
    The path of Python. In a server that embeds Python, `sys.executable` is the server.

    Raises:
        StartError: There is none.
    """
    name = f"python{sys.version_info.major}.{sys.version_info.minor}"
    known = (sys.executable, getattr(sys, "_base_executable", ""), f"{sys.exec_prefix}/bin/{name}")
    for path in (*known, f"{sys.base_exec_prefix}/bin/{name}"):
        if path and re.match("python|pypy", os.path.basename(path), re.I) and os.access(path, os.X_OK):
            return path
    raise StartError(
        f"no Python interpreter was found to run the member's process: install {name}, or give isolation='thread'"
    )
