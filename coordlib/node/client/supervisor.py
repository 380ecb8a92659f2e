"""
Keeps this host's member running for as long as a cluster object needs it.

Each started cluster object that is configured with a member has a `Supervisor`. The supervisor has its own thread, so
that a hanging disk cannot delay the session's timers. The two implementations are in `node.process`: `host_supervisor`
for a member shared by the processes of a host, and `memory_supervisor` for a member without files.

The cluster object's `ClientDriver` (the *client*) begins and stops the supervisor. Starting the cluster object waits
until the supervisor has *settled*, which means that there is no reason to wait for the member any longer. For example,
the member has a leader, it has failed, or the client has worked without it for `SETTLE_MS`.
"""

from __future__ import annotations

import threading
from typing import Final, Protocol

from coordlib.config.model import MemberSettings
from coordlib.errors import CoordError, InvariantViolation, StartError
from coordlib.node.flag import Flag
from coordlib.node.log_thread import log
from coordlib.node.loop import monotonic_ms
from coordlib.operations.pool import join
from coordlib.operations.request import SessionView
from coordlib.system.shutdown import QUIET_SECONDS
from coordlib.system.threads import CriticalThread

__all__ = ["Supervisor"]

# The range of the interval between two checks of the member. A running member is checked at the longest interval. One
# that is starting or has just stopped is checked often at first, and less often the longer it is down.
CHECK_SECONDS_MIN: Final = 0.002
CHECK_SECONDS_MAX: Final = 0.25

SETTLE_MS: Final = 10_000
"""
How long start-up waits for this host's member after the client has opened a session with the cluster.

The member may still fail or be refused during this time.
"""

END_SECONDS: Final = 14.0
"""How long closing waits for the member to stop. This must exceed the member's own `STOP_SECONDS`."""


class SupervisingClient(Protocol):
    """The parts of `ClientDriver` that a supervisor uses."""

    @property
    def label(self) -> str: ...

    @property
    def cluster_uuid(self) -> bytes: ...

    @property
    def view(self) -> SessionView:
        """The client's session with the cluster. Its `session_id` is 0 if there is none."""

    @property
    def leader_of_member(self) -> str | None:
        """The leader according to this host's member: "" if it has none, or None if the member is not connected."""

    @property
    def mismatch_of_member(self) -> str:
        """Why the client rejects this host's member, such as a different cluster id, or "" if it does not."""

    def connect_to_member(self) -> None:
        """Ask the client to connect to this host's member, which has just started listening. This does not wait."""


class Supervisor:
    """
    Base class for the thread that starts this host's member and restarts it after a failure.

    A supervisor serves a single start of a single cluster object. A subclass implements `_check_member` and
    `_release_member`, and uses `_report` and `_fail_start` when the member fails.

    Args:
        has_run: True if an earlier supervisor of this cluster object, or of the parent process, has seen the member in
            a cluster.
        is_inherited: True if this supervisor continues the work of a parent process, and the application has not
            started the cluster object again.

    Attributes:
        name, endpoint: The member's name and endpoint, for use by the client. A member whose log is in etcd chooses a
            new name at each start, so its actual name may differ.
        settled: Set when a start no longer needs to wait for the member.
        start_error: The reason why the member could not start, if this cluster object was the first to need it.
        problem: The end of the client's message "the member of this host does not answer: ...". While the member is
            healthy, this is a hint in case it stops answering.
        final_problem: The reason why the member will not be restarted, or "" if it will be.
        version_problem: Why the member that answers, if any, does not show that this process's own version of the
            member works, or "" if it does. The process is not ready while this is set.
        has_checked: Set after the first check of the member. Until then, `version_problem` is provisional.
    """

    def __init__(self, settings: MemberSettings, *, has_run: bool, is_inherited: bool) -> None:
        self.name = settings.node
        self.endpoint = settings.local_endpoint
        self.has_run = has_run
        self.settled = Flag()
        if has_run and is_inherited:
            self.settled.set()  # the parent process has already waited for the member
        self.start_error: CoordError | None = None
        self.problem = "it is starting: do its disk and the name server answer?"
        self.final_problem = ""
        self.version_problem = ""
        self.has_checked = Flag()
        self._settings = settings
        self._client: SupervisingClient
        self._thread: threading.Thread | None = None
        self._stopping = Flag()
        self._stopped = Flag()

    def begin(self, client: SupervisingClient) -> None:
        """Start the supervisor's thread, without waiting for the member."""
        self._client = client
        thread = CriticalThread(self._main, name="coordlib-supervisor")
        thread.start()
        self._thread = thread

    def begin_stop(self) -> None:
        """Ask the supervisor's thread to release the member and exit, without waiting for it."""
        self.settled.set()
        self._stopping.set()

    def wait_for_end(self) -> None:
        """Wait up to `END_SECONDS` for the supervisor to finish, and log a message if that takes a noticeable time."""
        if self._thread is None or self._thread is threading.current_thread():
            return
        if not self._stopped.wait(QUIET_SECONDS):
            log.info("waiting for the member of this host to stop", extra={"event": "cluster.close-waiting"})
        if self._stopped.wait(END_SECONDS - QUIET_SECONDS):
            join(self._thread, QUIET_SECONDS)  # the flag is set just before the thread exits

    def _main(self) -> None:
        try:
            self._supervise()
        except Exception as error:
            log.exception("coordlib: the supervisor of the member failed", extra={"event": "node.bug"})
            self.problem = f"a bug in coordlib stopped its supervisor: {error!r}"
            self.final_problem = self.problem
            self._fail_start(InvariantViolation(self.problem))
            self._stopping.wait(threading.TIMEOUT_MAX)  # the member may be running, so do not release it early
        finally:
            self.settled.set()
            try:
                self._release_member()
            finally:
                self._stopped.set()

    def _supervise(self) -> None:
        """Check on the member repeatedly, until the supervisor is asked to stop."""
        last_up_ms = monotonic_ms()
        settle_deadline_ms = last_up_ms + SETTLE_MS
        while not self._stopping.is_set():
            now = monotonic_ms()
            is_up = self._check_member_and_connection(now)
            self.has_checked.set()

            # Once the client has had a session for `SETTLE_MS`, the start no longer waits for this host's member.
            if not self._client.view.session_id:
                settle_deadline_ms = now + SETTLE_MS
            elif now >= settle_deadline_ms:
                self.settled.set()

            if is_up and self.settled.is_set():
                last_up_ms = now
                pause_seconds = CHECK_SECONDS_MAX
            else:
                # Pause for a twentieth of the time for which the member has been down.
                down_seconds = (now - last_up_ms) / 1000
                pause_seconds = min(max(CHECK_SECONDS_MIN, down_seconds / 20), CHECK_SECONDS_MAX)
            self._stopping.wait(pause_seconds)

    def _check_member_and_connection(self, now: int) -> bool:
        """Return True if the member is running and the client is connected. Fail the start if the client rejects it."""
        if not self._check_member(now):
            return False
        is_connected = self._client.leader_of_member is not None
        if is_connected:
            self._note_member(now)
        elif self._client.mismatch_of_member:
            self.problem = self._client.mismatch_of_member
            self._fail_start(StartError(self.problem))
        return is_connected

    def _note_member(self, now: int) -> None:
        """Record that the correct member is running and that the client is connected to it."""
        if self._client.cluster_uuid:  # empty until a cluster has formed
            self.has_run = True
        self.problem = "does its disk answer?"  # shown only if the member stops answering
        self.final_problem = ""
        if self._client.leader_of_member:  # the member has a leader, so it has started successfully
            self.start_error = None
            self.settled.set()

    def _fail_start(self, error: CoordError) -> None:
        """Make the cluster object's start fail with `error`, unless it has already stopped waiting for the member."""
        if not self.settled.is_set():
            self.start_error = error
            self.settled.set()

    def _report(self, problem: str, *, is_final: bool) -> None:
        """Log the reason why the member stopped or could not start."""
        outlook = "It is not started again" if is_final else "It is started again"
        if self.settled.is_set():
            text = (
                f"has stopped: {problem.rstrip('.')}. {outlook}. Applications use the other members, if there are any"
            )
        else:
            text = f"could not start: {problem}"
        event = "member.final" if is_final else "member.failed"
        log.critical("%s: the member of this host %s", self._client.label, text, extra={"event": event})

    def _check_member(self, now: int) -> bool:
        """
        Check on this host's member, and start it if necessary.

        Return False if the member cannot be relied on, for example because it has failed or runs with other settings.
        """
        raise NotImplementedError

    def _release_member(self) -> None:
        """Stop the member and wait for it to exit, unless another cluster object still needs it."""
        raise NotImplementedError
