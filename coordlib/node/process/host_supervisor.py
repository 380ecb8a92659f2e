"""
The supervisor of a member that is shared by all processes on a host.

The base class in `node.client.supervisor` has a thread that calls `_check_member` periodically, and `_release_member`
at the end.

The supervisors on a host coordinate through the files in the member's directory (see `MemberDirectory`):

* Each one attaches there with its version. If the attached versions differ, `choose_version` chooses the one that the
  member should run with.
* A running member holds the directory lock, so a free lock means that no member is running.
* The `Run` record says how the last member ended, and when the next one may start.

The first supervisor to find the lock free logs why the previous member stopped. A supervisor with the wanted version
then starts the next one (see `server`):

* immediately after a normal exit;
* with backoff after kill -9, a failed write, or a port that was in use;
* never after corruption, removal from the cluster, or a violated invariant. Such a failure is *final*.

Invariant: once a cluster object has seen its member in a cluster (`has_run`), it never starts a member that could form
another cluster.

Invariant: a member of another version never makes a cluster object ready whose own version is about to be tried, or
has failed to start (`version_problem`). A deployment would otherwise continue, and end that member too.
"""

from __future__ import annotations

import os
import time
from collections.abc import Callable
from dataclasses import replace
from typing import TYPE_CHECKING, Final

from coordlib.config.model import MemberSettings
from coordlib.errors import CoordError, StartError, StorageFailed
from coordlib.node.client.supervisor import END_SECONDS, Supervisor
from coordlib.node.log_thread import log
from coordlib.node.process.directory import MemberDirectory, Run
from coordlib.node.process.spawning import KILLED, SpawnedMember
from coordlib.node.process.versions import RELEASE_OFFSET_MS, MemberVersion, choose_version
from coordlib.node.timers import NEVER
from coordlib.operations.backoff import backoff
from coordlib.storage.os_errors import directory_error
from coordlib.storage.posix import PosixLock

if TYPE_CHECKING:
    from coordlib.node.process.server import Server

__all__ = ["HostSupervisor"]

BACKOFF_MS_MIN: Final = 100
BACKOFF_MS_MAX: Final = 5000
STABLE_MS: Final = 30_000
"""The backoff is reset once a member has been running for this length of time."""

_DATA_LOST: Final = (
    "{} has lost its data, and an automatic restart forms no new cluster. Stop the applications of this host. Then put "
    "the directory back, or run `coordlib members replace` or `coordlib restore`"
)

_VERSION_PENDING: Final = "the member has yet to start with the code and settings of this process"
_VERSION_FAILED: Final = "the member could not start with the code and settings of this process: see the log"


class HostSupervisor(Supervisor):
    """
    Starts, watches and restarts the member that the processes on this host share.

    The base class provides `problem` and `final_problem`, which explain why the member is down, and `settled`, which
    lets the cluster object's `start()` stop waiting for the member. `_fail_start` makes `start()` raise an error, and
    does nothing once `settled` is set.

    Args:
        has_run: True if this cluster object has seen its member in a cluster before, here or in the parent process.
        is_inherited: True if this supervisor continues the work of the parent process after a fork.
        made_ms: When the cluster object was created. The member runs with the settings of the newest cluster objects.
        make_server: A factory for a `Server` that runs the member on a thread, or None to run it in a separate process.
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
        self._made_ms = made_ms + RELEASE_OFFSET_MS
        self._is_inherited = is_inherited
        self._make_server = make_server
        self.version_problem = _VERSION_PENDING

        # This cluster object's place in the directory.
        self._version: MemberVersion  # set by the first `_attach`
        self._attachment: PosixLock | None = None  # the lock that marks this cluster object as a user of the member
        self._is_version_resolved = False  # the member has run with our version, or another one takes precedence
        # A *newcomer* has attached while no other supervisor with its version was attached. That means that the
        # application has been restarted, perhaps because the operator has fixed a problem. A newcomer therefore ignores
        # a backoff and even a final failure, and tries once to start the member.
        self._is_newcomer = False

        # The member, if this supervisor has started it. At most one of the first two is set.
        self._server: Server | None = None  # a member running on a thread of this process
        self._process: SpawnedMember | None = None  # a member running in a separate process
        self._exit_error: CoordError | None = None  # why it stopped, until `_restart_if_stopped` handles that

        # The `Run` record normally holds the backoff and the last logged problem. These two take its place when it
        # cannot be used, for example because the disk is failing.
        self._no_start_before_ms = 0  # the end of a backoff that only this supervisor observes
        self._logged_problem = ""  # a problem that this supervisor has logged, and must not log again

        self._last_listener: object = None  # the result of `_identify_listener` when the client last reconnected

    def _check_member(self, now: int) -> bool:
        """
        Attach to the directory if necessary, and start the member if it is not running and a start is due.

        Return False while this supervisor is backing off after an error, or is waiting for a member with the wanted
        version. The base class then treats the member as down, even if the client is connected to it.
        """
        try:
            if self._attachment is None and self._try_settle_as_guest():
                self.version_problem = ""  # a guest's version never runs
                self._reconnect_if_replaced()
                return True
            self._check_member_exit()
            if now >= self._no_start_before_ms:
                self._attach()
                if self._server is None and self._process is None:
                    self._restart_if_stopped(now)
            self._reconnect_if_replaced()
            is_backing_off = now < self._no_start_before_ms
            if not is_backing_off and not self._is_version_resolved:
                self._is_version_resolved = self._try_resolve_version()
            self.version_problem = self._find_version_problem()
            return self._is_version_resolved and not is_backing_off
        except (CoordError, OSError) as error:
            if isinstance(error, OSError):
                error = directory_error(self._directory.path, error)
            self._no_start_before_ms = now + BACKOFF_MS_MAX
            self._report_once(str(error), is_final=self._has_lost_data())
            self._fail_start(error)
            return False

    def _note_member(self, now: int) -> None:
        """Record that the client is connected to the correct member. The base class calls this."""
        # A newcomer may find a member that is running already, left behind by a process that was killed.
        self._is_newcomer = False
        super()._note_member(now)

    # -- attaching to the directory

    def _try_settle_as_guest(self) -> bool:
        """
        If the directory belongs to another user, let `start()` stop waiting for the member, and return True.

        This process is then a *guest*, such as a root shell or a worker that has switched users. A guest creates no
        files in the directory, because they would lock the owner out.

        Raises:
            StartError: The directory belongs to another user, and no member is running in it.
        """
        problem = self._directory.owner_problem()
        if not problem:
            return False
        self.problem = problem
        # Only a `start()` that is still waiting can fail. A guest that is past its start relies on the owner's
        # processes to restart the member.
        is_starting = not self._is_inherited and not self.settled.is_set()
        if is_starting and not self._directory.read_run().is_running:
            raise StartError(problem)
        self.settled.set()
        return True

    def _attach(self) -> None:
        """Register this cluster object in the directory, or register it again if its file there has been removed."""
        if self._attachment is not None and self._directory.is_attachment_intact(self._version, self._attachment):
            return
        if self._expects_data():
            # If the directory has been deleted, recreate it, so that the `Run` record can tell new workers that it has
            # lost its data.
            os.makedirs(self._directory.path, 0o700, exist_ok=True)
        else:
            self._directory.make()
        is_first_attachment = self._attachment is None
        if is_first_attachment:
            self._version = self._directory.version_for(self._made_ms)
        self._attachment, is_alone = self._directory.attach(self._version)
        # Attaching after a fork, or for a second time, does not mean that the application has been restarted.
        is_continuing = self.has_run and (self._is_inherited or not is_first_attachment)
        self._is_newcomer = is_alone and not is_continuing
        if not self._is_newcomer:
            self._is_version_resolved = self.has_run  # it was resolved before the member was first seen
            # Only a newcomer's `start()` waits for this host's member. Any other can use whichever member answers.
            self.settled.set()

    # -- noticing that the member has stopped

    def _check_member_exit(self) -> None:
        """Check whether the member that this supervisor started has exited, and record its error if so."""
        if self._process is not None and self._process.has_ended():
            self._exit_error = self._process.error
            is_recorded = self._process.is_recorded
            self._process = None
        elif self._server is not None and self._server.should_stop():
            self._exit_error, is_recorded = self._stop_server(self._server)
            if isinstance(self._exit_error, StorageFailed):
                # A write has failed in this process, so this process must never open the storage again.
                self._no_start_before_ms = NEVER
                self._report_once(f'{self._exit_error}. With isolation="thread", restart this process', is_final=True)
                self._fail_start(self._exit_error)
        else:
            return
        if self._exit_error is not None and not is_recorded:
            self._report_once(str(self._exit_error))  # the `Run` record lacks it, so no other process can log it

    def _stop_server(self, server: Server) -> tuple[CoordError | None, bool]:
        """Stop the member on our thread. Return its error, if any, and whether the `Run` record was written."""
        self._server = None
        outcome = server.finish()
        server.release()
        return outcome

    def _restart_if_stopped(self, now: int) -> None:
        """If no member is running, report why the previous one stopped, and start a new one once a restart is due."""
        error, self._exit_error = self._exit_error, None
        lock = self._directory.try_lock()
        try:
            run = self._directory.read_run()
            if lock is not None:  # no member is running
                run = self._record_why_stopped(run, error)
            if not self._is_newcomer:  # a newcomer is about to try again
                self._adopt_problem(run)
            if self._has_lost_data():
                self._fail_start(StartError(_DATA_LOST.format(self._directory.path)))
            elif error is not None:  # our own member has just failed; a later check may restart it
                self._fail_start(error)
            elif lock is not None and self._is_start_due(run, now):
                self._start_member(lock, run, now)
        finally:
            # A member on our thread keeps using the lock. A member process has taken the lock over, in which case
            # `release` does nothing.
            if lock is not None and self._server is None:
                lock.release()

    def _adopt_problem(self, run: Run) -> None:
        """Use the problem that ended `run`, if any, to explain why the member is down."""
        if run.problem:
            self.problem = run.problem
            self.final_problem = run.problem if run.is_final else ""
        if run.is_final and not self.has_run:
            # This cluster object has never seen the member work. Log the reason again, because the processes that
            # logged it at the time may have exited.
            self._report_once(run.problem, is_final=True)

    def _record_why_stopped(self, last: Run, error: CoordError | None) -> Run:
        """
        Return the record of the member's last run, updated with the reason why the member stopped.

        The reason is also logged, unless another process has already logged it.

        The caller must hold the directory lock.
        """
        run = replace(last)
        if run.is_running:
            run.is_running = False  # the lock was free, so the member has stopped without recording it
            run.problem = KILLED if error is None else str(error)
        if self._has_lost_data():
            run.problem = _DATA_LOST.format(self._directory.path)
            run.is_final = True
        if not self._is_newcomer:  # a newcomer is about to try again
            self._report_if_first(run)
        if run != last and not self._directory.write_run(run):
            self._logged_problem = run.problem  # the record cannot say that it has been logged, so remember that here
        return run

    def _report_if_first(self, run: Run) -> None:
        """Log the problem of `run` unless a process has done so already, and note in `run` that it has been logged."""
        if not run.problem or run.problem == run.reported:
            return
        run.reported = run.problem
        if run.problem != self._logged_problem:
            self._report(run.problem, is_final=run.is_final)
            # Remember a final problem, so that `_report_once` does not repeat it. Other problems may recur.
            self._logged_problem = run.problem if run.is_final else ""

    def _report_once(self, problem: str, *, is_final: bool = False) -> None:
        """
        Log why the member is not running, unless this supervisor has just logged the same problem.

        This is used when duplicate messages cannot be suppressed across processes through the shared `Run` record.
        """
        self.problem = problem
        if is_final:
            self.final_problem = problem
        if problem != self._logged_problem:
            self._logged_problem = problem
            self._report(problem, is_final=is_final)

    def _expects_data(self) -> bool:
        """Return True if the member keeps its data on disk, and has been seen in a cluster."""
        return self.has_run and self._settings.data_dir is not None

    def _has_lost_data(self) -> bool:
        """Return True if the directory has lost its data since the member was last seen in a cluster."""
        return self._expects_data() and not self._directory.has_identity()

    # -- starting the member

    def _is_start_due(self, run: Run, now: int) -> bool:
        """Return True if this supervisor should start a member now, given the record of the last `run`."""
        backoff_left_ms = run.next_ms - now
        # Ignore a wait that exceeds the longest backoff. It means that `next_ms` comes from another monotonic clock,
        # such as the one before a reboot.
        is_backing_off = bool(run.problem) and 0 < backoff_left_ms <= BACKOFF_MS_MAX
        if (run.is_final or is_backing_off) and not self._is_newcomer:
            return False
        return choose_version(self._directory.attached()) == self._version

    def _start_member(self, lock: PosixLock, last: Run, now: int) -> None:
        """Record a new run in the directory, and start a member that takes over `lock`."""
        run = self._next_run(last, now)
        differences = self._version.differences(last.version or self._version)
        # Warn only if the change affects running applications: this one, or those that still use the old version.
        if differences and (self.has_run or last.version in self._directory.attached()):
            text = "%s: the member of this host is replaced by one that differs in: %s"
            log.warning(text, self._client.label, differences, extra={"event": "member.replaced"})
        self._directory.remove_unused_versions()
        if not self._directory.write_run(run):
            self._no_start_before_ms = now + BACKOFF_MS_MAX  # the record cannot hold the backoff, so keep one here
        self._is_newcomer = False
        settings = replace(self._settings, is_restart=self.has_run)  # if true, it must not form a new cluster
        if self._make_server is None:
            self._process = SpawnedMember(settings, self._version, lock)
        else:
            self._server = self._make_server(settings, self._version, lock)
            self._server.driver.begin()

    def _next_run(self, last: Run, now: int) -> Run:
        """Return the record of a run that starts now, with the backoff that applies if this run fails too."""
        # The series of failures continues, unless the application was restarted or the last run began long ago.
        is_failing = bool(last.problem) and not self._is_newcomer and now < last.next_ms + STABLE_MS
        failures = last.failures + 1 if is_failing else 0
        backoff_ms = backoff(failures, BACKOFF_MS_MIN, BACKOFF_MS_MAX)
        # Carry the logged problem over to the new run, so that it is not logged again if this run fails in the same
        # way. A kill is not carried over, because every kill should be logged.
        reported = last.reported if is_failing and last.reported != KILLED else ""
        return Run(self._version, is_running=True, reported=reported, next_ms=now + backoff_ms, failures=failures)

    # -- following a replaced member

    def _reconnect_if_replaced(self) -> None:
        """Make the client reconnect if a new member has started listening on the local socket."""
        listener = self._identify_listener()
        if listener != self._last_listener:
            self._last_listener = listener
            self._client.connect_to_member()

    def _identify_listener(self) -> object:
        """Return a value that changes whenever a new member starts listening for this host's clients."""
        if self._settings.local_socket is None:  # there is no socket file, so only our own server can be observed
            if self._server is not None and self._server.driver.has_opened:
                return id(self._server)
            return False
        try:
            status = os.stat(self._settings.local_socket.removeprefix("ipc://"))
        except FileNotFoundError, PermissionError:
            return None
        return status.st_ino, status.st_mtime_ns

    def _try_resolve_version(self) -> bool:
        """
        Return True if the member runs with this cluster object's version, or if another version takes precedence.

        In the latter case, log any differences as a warning. Return False if the caller must ask again later.
        """
        if self._attachment is None:
            return False
        running = self._directory.read_run()
        chosen = choose_version(self._directory.attached()) or self._version
        if chosen != self._version:
            self._is_newcomer = False
            self._warn_of_differences(chosen)
            self.settled.set()
            return True
        # Our version is the chosen one, so wait until a member runs with it.
        if not running.is_running or running.version != self._version:
            return False
        # Until our member has opened its directory, a member that answers on its port must be a different one.
        return self._settings.data_dir is None or self._directory.has_identity()

    def _find_version_problem(self) -> str:
        """Return the current value for `version_problem`."""
        if self._attachment is None:
            return _VERSION_PENDING
        if self._server is not None or self._process is not None:
            return ""
        run = self._directory.read_run()
        running = run.version if run.is_running else None
        if running == self._version:
            return ""
        if running is not None and (running.is_pinned or running.claim > self._version.claim):
            return ""  # our version would not run even if it worked
        attached = self._directory.attached()
        if any(version == self._version and version.has_failed for version in attached):
            return _VERSION_FAILED
        is_next = not self._is_version_resolved and choose_version(attached) == self._version
        return _VERSION_PENDING if running is not None and is_next else ""

    def _warn_of_differences(self, chosen: MemberVersion) -> None:
        """Log how the member's version, `chosen`, differs from this cluster object's, and why it takes precedence."""
        differences = chosen.differences(self._version)
        if not differences:
            return
        if not chosen.shares_network(self._version):
            why = "Another container with the same data_dir runs it. Set COORDLIB_MODE=client in this one"
        elif chosen.is_pinned:
            why = "`coordlib serve` runs it: restart that"
        elif chosen.made_ms > self._made_ms:
            why = "Newer processes have started it: restart this one"
        else:
            why = "Other processes still use it: it is replaced when they have ended"
        self.problem = f"it differs from this cluster object in: {differences}. {why}"
        text = "%s: the member of this host keeps its version, although %s"
        log.warning(text, self._client.label, self.problem, extra={"event": "member.differs"})

    # -- shutting down

    def _release_member(self) -> None:
        """Stop a member on our thread, and detach. A member process exits when it finds that nothing is attached."""
        try:
            if self._server is not None:
                self._stop_server(self._server)
            if self._attachment is not None:
                was_last = self._directory.detach(self._version, self._attachment)
                if was_last:
                    self._wait_for_member_exit()
        except OSError:
            pass  # the directory is gone; the member will notice and stop
        finally:
            if self._attachment is not None:
                self._attachment.release()
            if self._process is not None:
                self._process.close()

    def _wait_for_member_exit(self) -> None:
        """Wait until the member has exited and freed its directory and port, or another cluster object attaches."""
        deadline = time.monotonic() + END_SECONDS - 1  # give up a second before `close()` stops waiting for this thread
        while (lock := self._directory.try_lock()) is None:
            # Another supervisor may also hold the lock briefly, and that is not worth waiting for.
            is_locked_by_member = self._process is not None or self._directory.read_run().is_running
            if not is_locked_by_member or self._directory.attached():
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
