"""
The thread that runs a node. Members and clients run the same loop.

The driver owns the node thread, gives the kernel its input and carries out the kernel's actions. Below the driver, the
transport moves frames over sockets, and `Links` turns those into authenticated messages for the kernel. This module has
`BaseDriver`, which `member.driver` and `client.driver` extend.

The loop sleeps in a single poll until there is input or a timer is due. In each turn it passes all waiting input to the
kernel, fires the timers, and carries out the actions. In the meantime, the next batch accumulates in the queues. Only
the node thread may use the kernel. Other threads `ask` it to run a function, a *question*, in its next turn.

All messages take this one path. A request wakes several threads with cold caches, so its cost follows the amount of
distinct code that it touches, and no function stands out in a profile. msgspec, `RWF_DSYNC`, `O_DIRECT` and bypassing
Raft's `Ready` gain nothing measurable. Callers do not send for themselves, because `KeyboardInterrupt` could then
arrive anywhere in the session's code, and a blocked event loop would stop its keep-alives.
"""

from __future__ import annotations

import contextlib
import logging
import os
import threading
import time
from collections import deque
from collections.abc import Callable, Sequence
from functools import partial
from typing import Any, Final, Generic, Protocol, TypeVar

from coordlib.config.model import ClientSettings, MemberSettings
from coordlib.errors import ClusterClosed, CoordError, FatalError, InvariantViolation, StartError
from coordlib.eventual.clock import HybridClock
from coordlib.eventual.replica import Replica
from coordlib.node.actions import Actions, LogEvent
from coordlib.node.flag import SIGNAL_LATENCY_SECONDS, Flag
from coordlib.node.log_thread import NodeThread, log
from coordlib.node.network.connection import PeerListener
from coordlib.node.network.links import Links
from coordlib.node.timers import NEVER, Timer
from coordlib.sharding import place_of
from coordlib.system import fork, monotonic_ms
from coordlib.system.threads import check_may_wait
from coordlib.wire.channel import ChannelIdentity
from coordlib.wire.keys import ClusterKeys
from coordlib.wire.transport import FrameTransport, TransportEvent, TransportKeys, TransportSettings, find_transport

__all__ = ["BaseDriver", "Kernel", "monotonic_ms", "wall_ms"]

FLOOD_EVENTS_MIN: Final = 500
"""A poll with this many events is a *flood*: more input is probably waiting, so the timers are postponed."""

POSTPONED_MS_MAX: Final = 50
"""How long timers may be postponed, so that a flood cannot stop the heartbeats."""

STALL_MS: Final = 100
"""
Waking up more than this late counts as a stall, which happens for example when the process is paused.

A long stall can cost a member its leadership or a client its session.
"""

STALL_WARNING_MS: Final = 300  # The shortest election timeout, by default. Shorter stalls are harmless.
DRAIN_MS_MAX: Final = 20  # how long to wait for delayed messages after a stall
WARN_EVERY_MS: Final = 60_000  # the minimum interval between two warnings of the same kind
NO_QUORUM_MS: Final = 3000  # Log why there is no leader after this time, which is longer than an election.
STOP_GRACE_SECONDS: Final = 5.0  # Added to the stop timeout, for closing files and sockets.
RECENT_LOG_MAX: Final = 20  # the number of log lines included in the status


def wall_ms() -> int:
    """Return the wall-clock time in milliseconds since 1970. Use it for dates, never for deadlines."""
    return time.time_ns() // 1_000_000


class Kernel(PeerListener, Protocol):
    """
    The interface through which the node loop drives the I/O-free logic of a member or a client.

    `PeerListener` adds the kernel's `timers`, and the methods that `Links` calls.
    """

    @property
    def has_usable_leader(self) -> bool:
        """True if the node knows a leader that can serve its requests."""

    @property
    def deadline(self) -> int:
        """The latest time at which `tick` must be called."""

    def tick(self, now: int) -> None:
        """Advance the clock to `now`, and fire the timers that are due."""

    def was_late(self, late_ms: int, now: int) -> None:
        """Record that the node thread woke up `late_ms` later than scheduled."""

    def begin_close(self, now: int, deadline_ms: int) -> None:
        """Start shutting down, with the aim of finishing before `deadline_ms`."""

    def has_left(self, now: int) -> bool:
        """Return True once a closing node can stop."""

    def status(self, now: int) -> dict[str, Any]: ...


K = TypeVar("K", bound=Kernel)


class BaseDriver(Generic[K]):
    """
    Base class for the node threads of members and clients.

    The public methods may be called from any thread, and from a signal handler regardless of what it has interrupted.

    `begin` starts the node thread, whose whole life is in `_main`. The node counts as *started* only once it has a
    leader.

    Attributes:
        start_error: The error that stopped the node before it first had a leader.
        fatal: The error that stopped the node after it had started.
        late_ms_max: The longest stall so far.
        replica: This node's copy of the eventually consistent maps.
    """

    clock: Callable[[], int] = staticmethod(monotonic_ms)
    wall_clock: Callable[[], int] = staticmethod(wall_ms)
    _reconnect_ms_max: int  # the longest pause between two attempts to connect; set by each subclass
    _ping_ms = 1000  # the interval at which the transport probes its connections
    _postponed_until_ms = NEVER  # during a flood, the time at which the timers must run anyway; otherwise NEVER
    _stall_cause: str  # the likely cause, as a phrase for messages; set by each subclass

    def __init__(self, name: str, settings: MemberSettings | ClientSettings) -> None:
        self.start_error: CoordError | None = None
        self.fatal: CoordError | None = None
        self.late_ms_max = 0
        self.name = name
        self._shard_text = ""
        if settings.group:  # the node serves one shard, which is one of several Raft groups in the cluster
            shard, _ = place_of(settings.group)
            self._shard_text = f" (shard {shard})"

        # Derive the keys and find the transport before anything is opened, so that an error leaves nothing to close.
        self._keys = ClusterKeys.from_secrets(
            settings.secrets, settings.cluster, is_client=isinstance(settings, ClientSettings)
        )
        self._make_transport = find_transport(settings.transport)
        self._needs_keys = getattr(self._make_transport, "needs_keys", True)
        self.replica = Replica(
            _random_id(),
            HybridClock(monotonic_ms, wall_ms()),
            threading.RLock(),
            size_bytes_max=settings.tuning.eventual_size_bytes_max,
        )

        # The node thread and its life cycle.
        self._questions: deque[Callable[[], None]] = deque()  # functions to run in the node thread; see `ask`
        self._thread: threading.Thread | None = None
        # This lock is acquired once and never released. The thread that gets it must call `_finish_stopping`. That is
        # the node thread, unless `stop` is called before the node thread begins to run.
        self._right_to_run = threading.Lock()
        self._start_settled = Flag()  # set when the node first has a leader, or has stopped
        self._stop_deadline_ms: int | None = None  # set when the node is asked to stop
        self._stopped = Flag()

        # Logging and warnings.
        self._recent_log: deque[tuple[int, str]] = deque(maxlen=RECENT_LOG_MAX)  # (time in ms, text)
        self._stall_warned_ms = 0
        self._quorum_warning_due_ms = 0  # when to warn if there is still no leader
        self._quorum_timer = Timer(0)  # runs `_check_quorum`, starting in the first turn

        # Opened by the node thread.
        self._transport: FrameTransport | None = None
        self._links: Links | None = None
        self._kernel: K | None = None

    # -- starting and stopping, for other threads ------------------------------------------------------------

    def begin(self) -> None:
        """
        Start the node thread without waiting for it.

        The node keeps trying to reach the cluster until it is stopped.
        """
        thread = self._thread = NodeThread(self._main, f"coordlib-{self.name}")
        fork.register(self)
        # Use the local variable, because a signal handler may have replaced `self._thread` (see `_wake_or_begin`).
        thread.start()

    def begin_stop(self, timeout_seconds: float) -> None:
        """Ask the node thread to stop within `timeout_seconds`, without waiting for it."""
        if self._stop_deadline_ms is None:
            self._stop_deadline_ms = monotonic_ms() + max(0, round(timeout_seconds * 1000))
        self._wake()

    def stop(self, timeout_seconds: float) -> None:
        """
        Stop the node, and close its files and sockets.

        The node first gets up to `timeout_seconds` to close its session or hand over the leadership. Calling this
        method again has no effect.
        """
        self.begin_stop(timeout_seconds)
        if self._right_to_run.acquire(blocking=False):
            # The node thread has not run yet, and will now exit as soon as it starts, so clean up in its place.
            self._finish_stopping()
        elif self._thread is not threading.current_thread():  # the node thread cannot wait for itself
            self._stopped.wait(timeout_seconds + STOP_GRACE_SECONDS)

    def wait_for_start(self, timeout_seconds: float) -> bool:
        """Wait up to `timeout_seconds` for the node to find a leader or to stop. Return False on timeout."""
        return self._start_settled.wait(timeout_seconds)

    def wait_for_end(self, timeout_seconds: float) -> bool:
        """Wait up to `timeout_seconds` for the node to stop. Return False on timeout."""
        return self._stopped.wait(timeout_seconds)

    @property
    def is_running(self) -> bool:
        return self._thread is not None and not self._stopped.is_set()

    @property
    def error(self) -> CoordError | None:
        """The error that stopped the node, or None if it is still running or was asked to stop."""
        if self.fatal is not None:
            return self.fatal
        # `ClusterClosed` means that the node was asked to stop while it was starting, which is not a failure.
        return None if isinstance(self.start_error, ClusterClosed) else self.start_error

    @property
    def has_opened(self) -> bool:
        """True once the node has opened its files and sockets."""
        return self._kernel is not None

    def after_fork_in_child(self) -> None:
        """Erase the keys in a forked child. The driver cannot be used afterwards."""
        if self._links is not None:
            self._links.wipe()
        self._keys.wipe()

    # -- running a function in the node thread ---------------------------------------------------------------

    def ask(self, question: Callable[[], Any], timeout_seconds: float) -> Any:
        """Run a short function in the node thread, where it can safely access the kernel, and return its result."""
        check_may_wait()
        done = Flag()
        answer: list[Any] = []  # receives the result; it stays empty if the question is not run in time, or raises

        def run() -> None:
            try:
                answer.append(question())
            finally:
                done.set()

        self._questions.append(run)
        self._wake_or_begin()
        deadline = monotonic_ms() + round(timeout_seconds * 1000)
        while not done.wait(SIGNAL_LATENCY_SECONDS):
            if self._stopped.is_set():
                raise self.fatal or self.start_error or ClusterClosed("the node has stopped")
            if monotonic_ms() >= deadline:
                break
        if not answer:
            raise StartError(f"the node thread does not answer: {self._stall_cause}")
        return answer[0]

    def _ask_later(self, question: Callable[[K, int], None]) -> None:
        """Have the node thread call `question` with the kernel and the current time, without waiting for it."""

        def run() -> None:
            assert self._kernel is not None
            question(self._kernel, self.clock())

        self._questions.append(run)
        self._wake()

    def _wake(self) -> None:
        if self._transport is not None:
            self._transport.wake()

    def _wake_or_begin(self) -> None:
        """Wake the node thread, or start it if it is not running yet."""
        if self._transport is not None:
            self._transport.wake()
        elif self._thread is None or not self._thread.is_alive():
            # The caller is a signal handler that has interrupted `begin`. That call cannot start its thread until the
            # handler returns, so the handler would wait in vain for an answer. Start a second node thread instead.
            # `_right_to_run` lets only one of the two threads continue.
            self.begin()

    # -- the node thread, from start to finish ---------------------------------------------------------------

    def _main(self) -> None:
        """Run the node from start to finish. This is the body of the node thread."""
        if not self._right_to_run.acquire(blocking=False):
            return  # the node has already been stopped, or another thread runs it
        self._thread = threading.current_thread()  # if `_wake_or_begin` has created a second thread, this one has won
        try:
            self._open()
            self._loop()
        except CoordError as error:
            self._record_failure(error)
        except BaseException as error:
            log.exception("coordlib: the node thread failed", extra={"event": "node.bug"})
            self._record_failure(InvariantViolation(f"a bug in coordlib stopped this node: {error!r}"))
        finally:
            self._finish_stopping()

    def _loop(self) -> None:
        """Run turns until the node is asked to stop, and then until the kernel has finished closing."""
        transport = self._transport
        links = self._links
        kernel = self._kernel
        assert transport is not None and links is not None and kernel is not None
        transport.wake()  # other threads may have left input while there was no transport to wake
        now = monotonic_ms()
        self._quorum_warning_due_ms = now + NO_QUORUM_MS
        kernel.timers.add({self._quorum_timer: partial(self._check_quorum, kernel)})
        # Starting: the node is looking for a leader.
        while self._stop_deadline_ms is None and not self._start_settled.is_set():
            now = self._wait_and_turn(transport, kernel, links, now)
            if kernel.has_usable_leader:
                self._start_settled.set()
        # Running.
        while self._stop_deadline_ms is None:
            now = self._wait_and_turn(transport, kernel, links, now)
        # Stopping. One more turn takes the input that callers submitted before they asked for the stop.
        transport.wake()
        now = self._wait_and_turn(transport, kernel, links, now)
        kernel.begin_close(now, self._stop_deadline_ms)
        self._carry_out(kernel, now)
        while not kernel.has_left(now):
            now = self._wait_and_turn(transport, kernel, links, now)
        self._carry_out(kernel, now)

    def _wait_and_turn(self, transport: FrameTransport, kernel: K, links: Links, last_turn_ms: int) -> int:
        """Sleep until there is input or a timer is due, and then run one turn. Return the time of that turn."""
        timeout_ms = kernel.deadline - last_turn_ms
        if timeout_ms < 0:
            timeout_ms = 0
        events = transport.poll(timeout_ms / 1000)
        now = monotonic_ms()
        late_ms = now - last_turn_ms - timeout_ms  # negative if input arrived before the timeout
        if late_ms > STALL_MS:
            # This process was paused, including the threads that fill the queues. Receive the delayed messages before
            # any timer fires, or a leader whose heartbeats are still queued would appear to have failed.
            events += transport.poll(DRAIN_MS_MAX / 1000)
            self._record_stall(late_ms, now)
        return self._turn(kernel, links, events, now, late_ms)

    def _turn(self, kernel: K, links: Links, events: Sequence[TransportEvent], now: int, late_ms: int) -> int:
        """
        Run one turn: process input, fire timers, and perform the resulting I/O.

        Return the time at which the timers ran. The simulator also calls this method.
        """
        if events:
            links.receive(events, now)
        self._take_input(kernel, now)
        if len(events) >= FLOOD_EVENTS_MIN and now < self._postponed_until_ms:
            # This is a flood, so skip the timers and read more input first.
            # `min` replaces NEVER in the first turn of the flood, and keeps that limit in the following turns.
            self._postponed_until_ms = min(self._postponed_until_ms, now + POSTPONED_MS_MAX)
        else:
            self._postponed_until_ms = NEVER
            # Read the clock again, because a read request may have arrived after `now` was taken. A leader answers
            # reads without asking the other members until its lease expires. With the older time, it could take an
            # expired lease for a valid one, and answer with stale data.
            now = self.clock()
            if late_ms > 0:
                kernel.was_late(late_ms, now)
            kernel.tick(now)
        while self._questions:  # before `_carry_out`, because a question may make the kernel request I/O
            question = self._questions.popleft()
            question()
        self._carry_out(kernel, now)
        if links.faults.events:  # log lines about connection faults, such as dropped messages
            self._log(links.faults.events)
            links.faults.events.clear()
        return now

    def _record_failure(self, error: CoordError) -> None:
        if self._start_settled.is_set():
            self.fatal = error if isinstance(error, FatalError) else FatalError(str(error))
        else:
            self.start_error = error

    def _finish_stopping(self) -> None:
        """Close everything, and wake the threads that are waiting for the node to start or stop."""
        try:
            self._close()
        except Exception:
            # Continue, because otherwise callers would wait for this node for ever.
            log.exception("coordlib: the node could not close cleanly", extra={"event": "node.bug"})
        if not self._start_settled.is_set() and self.start_error is None:
            self.start_error = ClusterClosed("closed while starting")
        if isinstance(self._thread, NodeThread):
            self._thread.close_log()
        self._stopped.set()
        self._start_settled.set()  # second, so that a thread that waits for the start finds the node stopped
        self._questions.clear()

    def _close(self) -> None:
        """Close all resources, even if closing one of them raises an error."""
        with contextlib.ExitStack() as stack:  # the callbacks run in reverse order, so the keys are erased last
            stack.callback(self._keys.wipe)
            for resource in self._resources():
                if resource is not None:
                    stack.callback(resource.close)
            stack.callback(fork.unregister, self)

    # -- what a subclass implements --------------------------------------------------------------------------

    def _open(self) -> None:
        """Open the transport and everything else that the node needs."""
        raise NotImplementedError

    def _take_input(self, kernel: K, now: int) -> None:
        """Pass the kernel any input that does not come from the transport."""
        raise NotImplementedError

    def _carry_out(self, kernel: K, now: int) -> None:
        """Perform the I/O that the kernel has requested, until it requests no more."""
        raise NotImplementedError

    def _why_no_quorum(self) -> list[str]:
        """Return human-readable lines that explain why this node has no contact with a leader."""
        raise NotImplementedError

    def _resources(self) -> list[Any]:
        """Return the resources to close when the node stops. They are closed in reverse order."""
        return [self._transport]

    # -- helpers for subclasses ------------------------------------------------------------------------------

    def _open_transport(self) -> FrameTransport:
        keys = self._keys.curve if self._needs_keys else ()
        settings = TransportSettings(
            keys=tuple(TransportKeys(*pair) for pair in keys),
            heartbeat_interval_ms=self._ping_ms,
            reconnect_interval_ms_max=self._reconnect_ms_max,
        )
        self._transport = transport = self._make_transport(settings)
        return transport

    def _make_links(self, kernel: K, cluster: str, disk_id: bytes = b"") -> Links:
        """Create the `Links` object that manages this node's connections. Clients leave `disk_id` empty."""
        assert self._transport is not None
        incarnation = _random_id()  # lets other nodes tell this run of the node from an earlier one with the same name
        is_member = bool(disk_id)
        identity = ChannelIdentity(cluster, self.name, incarnation, is_member, disk_id)
        return Links(self._transport, self._keys, identity, kernel, random_bytes=os.urandom, wall_clock=self.wall_clock)

    def _send(self, out: Actions, links: Links) -> None:
        sends, out.sends = out.sends, {}
        for name, messages in sends.items():
            links.send(name, messages)

    # -- status, warnings and logging ------------------------------------------------------------------------

    def stats(self, timeout_seconds: float = 5.0) -> dict[str, Any]:
        """Return the kernel's status together with the transport's counters."""

        def question() -> dict[str, Any]:
            assert self._kernel is not None
            return {**self._kernel.status(monotonic_ms()), **self._wire_status()}

        answer: dict[str, Any] = self.ask(question, timeout_seconds)
        return answer

    def _wire_status(self) -> dict[str, Any]:
        """Return the driver's part of the status. Each item of "recent_log" is a line's age in ms and its text."""
        links = self._links
        transport = self._transport
        assert links is not None and transport is not None
        return {
            "wire": {**links.counters, **transport.counters()},
            "wire_problems": dict(links.problems),
            "late_ms_max": self.late_ms_max,
            "keys": links.keys_status(),
            "wall_ms": self.wall_clock(),
            "recent_log": [[self.clock() - time_ms, text] for time_ms, text in self._recent_log.copy()],
        }

    def _check_quorum(self, kernel: K, now: int) -> None:
        """Log a warning if no leader has been available for a few seconds, and repeat it every minute."""
        self._quorum_timer.set(now + NO_QUORUM_MS // 3)  # check often enough that the warning is not much delayed
        if kernel.has_usable_leader or self._stop_deadline_ms is not None:
            self._quorum_warning_due_ms = now + NO_QUORUM_MS
        elif now >= self._quorum_warning_due_ms:
            self._quorum_warning_due_ms = now + WARN_EVERY_MS
            why = "; ".join(self._why_no_quorum())
            self._log([LogEvent(logging.WARNING, "node.no-quorum", f"calls wait or fail: {why}", {})])

    def _record_stall(self, late_ms: int, now: int) -> None:
        """Update the statistics, and log a warning if the stall was long."""
        self.late_ms_max = max(self.late_ms_max, late_ms)
        self._quorum_warning_due_ms = now + NO_QUORUM_MS  # a stall does not count as time without a leader
        is_warning_due = late_ms > STALL_WARNING_MS and now - self._stall_warned_ms > WARN_EVERY_MS
        if is_warning_due and self._start_settled.is_set():
            self._stall_warned_ms = now
            log.warning(
                "%s: the node thread did not run for %d ms: this process or its machine was paused, or %s",
                self.label,
                late_ms,
                self._stall_cause,
                extra={"event": "node.late", "late_ms": late_ms},
            )

    @property
    def label(self) -> str:
        """
        The prefix of this node's log lines.

        It includes the shard, because each shard has its own terms and leaders.
        """
        return self.name + self._shard_text

    def _log(self, events: list[LogEvent]) -> None:
        """Pass the kernel's log events to the Python logger, and keep their text for the status."""
        for event in events:
            # The status is sent as CBOR, which needs valid UTF-8. A file name in the message may not be valid.
            text = event.message.encode(errors="replace").decode()
            self._recent_log.append((self.clock(), text))
            fields = {f"coordlib_{name}": value for name, value in event.fields.items()}
            extra = {"event": event.name, "node": self.name, **fields}
            log.log(event.level, "%s: %s", self.label, event.message, extra=extra)


def _random_id() -> int:
    """Return a random 63-bit number."""
    return int.from_bytes(os.urandom(8), "big") >> 1
