"""
The node thread: the only place that touches sockets, files and clocks.

One loop, one poll. It gives all input that is there to the kernel. Then it carries out the effects: it sends what needs
no write, makes everything else durable with one write and one fdatasync, and sends the rest. Meanwhile the next batch
gathers in the queues.
"""

from __future__ import annotations

import contextlib
import logging
import os
import threading
import time
from collections import deque
from collections.abc import Callable, Sequence
from typing import TYPE_CHECKING, Any, Final

from coordlib import fork
from coordlib.config import ClientSettings, MemberSettings
from coordlib.errors import (
    ClusterClosed,
    ConfigError,
    CoordError,
    FatalError,
    InvariantViolation,
    StartError,
)
from coordlib.eventual.clock import HybridClock
from coordlib.eventual.replica import Replica
from coordlib.machine.limits import Limits
from coordlib.machine.maps import Maps
from coordlib.node.calls import CallHandler, check_answer
from coordlib.node.disk import DiskAgent
from coordlib.node.effects import Effects, InboundCall, LogEvent, SaveStates
from coordlib.node.formation import Formation
from coordlib.node.gossip import SavedMaps
from coordlib.node.kernel import MemberKernel
from coordlib.node.links import Links
from coordlib.node.request import Request, SessionListener, SessionState, SessionView, wake_all
from coordlib.sharding import describe, place_of
from coordlib.storage.base import LogStorage
from coordlib.system import CLOCK, monotonic_ms
from coordlib.transport.base import Transport, TransportEvent, TransportKeys, TransportSettings
from coordlib.transport.registry import find_transport
from coordlib.wire.channel import ChannelIdentity
from coordlib.wire.keys import ClusterKeys, load_cryptography
from coordlib.wire.messages import CallStatus

if TYPE_CHECKING:
    from coordlib.node.client import ClientKernel
    from coordlib.node.saving import SavingThread

__all__ = ["CLOCK", "Driver", "MemberDriver", "monotonic_ms", "wall_ms"]

log = logging.getLogger("coordlib")

POLL_MS_MAX: Final = 1000
POLLED_MAX: Final = 500
"""After a poll with so many events, more input may be waiting. The kernel hears it before time passes."""

STALL_MS: Final = 100  # the node thread woke up so much too late: see `_loop`
DRAIN_MS_MAX: Final = 20  # then it waits so long for messages of that time
LINGER_MS: Final = 50  # a closing node gives its last messages so long to leave
WARN_EVERY_MS: Final = 60_000
NO_QUORUM_MS: Final = 3000  # the log says why there is no leader after this time; elections are shorter
START_GRACE_SECONDS: Final = 2.0  # beyond the start timeout, for a node thread that does not answer
SAVE_SECONDS_MAX: Final = (
    2.0  # a closing member gives its disk so long for the latest writes of eventual maps
)
SIGNAL_LATENCY_SECONDS: Final = 0.25
RECENT_LOG_MAX: Final = 20  # lines of the log that the status has
NO_SESSION: Final = SessionView(0)  # of a node that is still opening its files


def _handle(record: logging.LogRecord) -> None:
    """`Logger.handle` of our logger. An error of the application's log handlers must not stop a thread of ours."""
    try:
        logging.Logger.handle(log, record)
    except BaseException:
        if not threading.current_thread().name.startswith("coordlib-"):
            raise
        logging.Handler().handleError(record)  # on standard error


log.handle = _handle  # type: ignore[method-assign]


def wall_ms() -> int:
    """Milliseconds since 1970 by this machine's wall clock: for dates, never for deadlines."""
    return time.time_ns() // 1_000_000


class Flag:
    """
    A `threading.Event` that is never cleared. A signal handler may use it at every moment.

    An Event has a lock. If a signal handler interrupts a thread that holds it, `set` blocks every other thread until the
    handler returns, and the handler may wait for just that thread.
    """

    def __init__(self) -> None:
        self._is_set = False
        self._waiting = threading.Lock()
        self._waiting.acquire()

    def is_set(self) -> bool:
        return self._is_set

    def set(self) -> None:
        self._is_set = True
        with contextlib.suppress(RuntimeError):  # it was set before
            self._waiting.release()

    def wait(self, timeout_seconds: float) -> bool:
        """Whether it is set, at the latest after this time."""
        deadline = time.monotonic() + timeout_seconds
        while not self._is_set and (left := deadline - time.monotonic()) > 0:
            # In short waits: Python handles a signal that arrives just before a wait only after it.
            if self._waiting.acquire(timeout=min(left, SIGNAL_LATENCY_SECONDS)):
                self.set()  # for the next thread that waits
        return self._is_set


class Driver:
    """
    What the drivers of members and clients share. Any thread may call the public methods.

    So may a signal handler, whatever it interrupts.
    """

    clock: Callable[[], int] = staticmethod(monotonic_ms)
    wall_clock: Callable[[], int] = staticmethod(wall_ms)
    _call_handler: CallHandler | None = None
    _reconnect_ms_max = 2000  # there may be thousands of clients
    _busy = "CPU-bound threads of this process hold the interpreter"  # why the node thread may be late

    def __init__(self, name: str, settings: MemberSettings | ClientSettings) -> None:
        self.pid = os.getpid()  # the process that can use this driver; 0 after a failed start
        self.fatal: CoordError | None = None  # stopped the node after its start
        self.late_ms_max = 0
        self._name = name
        self._shard_text = f" (shard {place_of(settings.group)[0]})" if settings.group else ""
        self._start_timeout_ms = settings.timing.start_timeout_ms
        # Before anything is opened: an error here leaves no port and no file open.
        self._keys = ClusterKeys.from_secrets(settings.secrets, settings.cluster)
        self._make_transport = find_transport(settings.transport)
        self._needs_keys = getattr(self._make_transport, "needs_keys", True)
        if self._needs_keys:
            load_cryptography()  # here, because the node thread may be interrupted by a fork
        self._replica = Replica(
            int.from_bytes(os.urandom(8), "big") >> 1,
            HybridClock(monotonic_ms, wall_ms()),
            threading.RLock(),
            size_bytes_max=settings.tuning.eventual_size_bytes_max,
        )
        self._has_replica = False  # others may use it
        self._submitted: deque[Request] = deque()
        self._questions: deque[Callable[[], None]] = deque()
        self._listeners: list[SessionListener] = []
        self._thread: threading.Thread | None = None
        self._beginning = threading.Lock()  # taken once: by the node thread, or by a stop before it has begun
        self._started = Flag()
        self._start_error: CoordError | None = None
        self._stop_deadline_ms: int | None = None  # set: the node is to stop
        self._stopped = Flag()
        self._recent_log: deque[tuple[int, str]] = deque(maxlen=RECENT_LOG_MAX)
        self._late_warned_ms = 0
        self._quorum_warning_ms = 0  # when to warn, if there is no leader until then
        # Opened by the node thread.
        self._transport: Transport | None = None
        self._links: Links | None = None
        self._kernel: MemberKernel | ClientKernel | None = None

    # -- life ----------------------------------------------------------------------------------------------

    def begin(self) -> None:
        """Start the node thread, and return at once. The node tries to reach the cluster until it is stopped."""
        thread = threading.Thread(target=self._main, name=f"coordlib-{self._name}", daemon=True)
        self._thread = thread
        fork.register(self)
        thread.start()

    def start(self, others: tuple[Driver, ...] = ()) -> None:
        """
        Begin, unless it has begun, and wait until a leader is known and a session is open.

        Args:
            others: The drivers of the other shards. If one of them cannot start, this one stops with its error.

        Raises:
            StartError, ConfigError, FatalError: The node has stopped, and everything is closed again.
        """
        if self._thread is None:
            self.begin()
        deadline_ms = monotonic_ms() + self._start_timeout_ms
        while (left_ms := deadline_ms - monotonic_ms()) > 0:
            if self._started.wait(min(left_ms / 1000, SIGNAL_LATENCY_SECONDS)):
                break
            for other in others:
                if other._start_error is not None:
                    self._start_error = other._start_error
                    self.stop(0)
        if not self._started.is_set():
            try:
                why = "\n  - ".join(self.ask(self._why_no_quorum, START_GRACE_SECONDS))
            except CoordError as silence:
                why = (
                    "it is still opening its data_dir and its port: do the disk and the name server answer?"
                    if self._kernel is None
                    else str(silence)
                )
            error = StartError(f"the node did not start within {self._start_timeout_ms / 1000:g} s: {why}")
            if not self._started.is_set():
                self._start_error = error
                self.stop(0)
        if self._start_error is not None:
            raise self._start_error

    def begin_stop(self, timeout_seconds: float) -> None:
        """Let the node thread begin what `stop` waits for."""
        if self._stop_deadline_ms is None:
            self._stop_deadline_ms = monotonic_ms() + max(0, round(timeout_seconds * 1000))
        self._wake()

    def stop(self, timeout_seconds: float) -> None:
        """Close the session and hand over the leadership, within the timeout. Then close everything. Idempotent."""
        if self.pid != os.getpid():
            return
        self.begin_stop(timeout_seconds)
        if self._beginning.acquire(blocking=False):
            self._end()  # the node thread will find that it must not begin
            return
        if self._thread is not threading.current_thread():
            self._stopped.wait(timeout_seconds + 5.0)

    @property
    def is_running(self) -> bool:
        return self._thread is not None and not self._stopped.is_set()

    @property
    def view(self) -> SessionView:
        return NO_SESSION if self._kernel is None else self._kernel.session.view

    @property
    def cluster_uuid(self) -> bytes:
        """Identifies the cluster; b"" until it is known."""
        return b"" if self._kernel is None else self._kernel.cluster_uuid

    @property
    def maps(self) -> Maps:
        """The maps as this process has them, for every thread: see `Maps.peek`."""
        assert self._kernel is not None  # a query has been answered before
        return self._kernel.maps

    @property
    def fresh_ms(self) -> int | None:
        """Everything that was committed before this time is in `maps`. None: that is not known yet."""
        return None if self._kernel is None else self._kernel.session.fresh_ms

    def add_listener(self, listener: SessionListener) -> None:
        """Call `listener` in the node thread when the state of the session changes. It must not block or raise."""
        self._listeners.append(listener)

    def after_fork_in_child(self) -> None:
        """In a forked child: close what the parent had opened, and forget its keys. This driver is of no more use."""
        if self._links is not None:
            self._links.wipe()
        if self._kernel is not None:
            self._kernel.session.view.state = SessionState.INHERITED
            self._kernel.maps.context.is_readable = False
        self._keys.wipe()

    # -- calls of other applications -----------------------------------------------------------------------

    def set_call_handler(self, handler: CallHandler | None) -> None:
        """
        Take the calls that other applications send to this one's session. None: take no more, and tell the callers.

        May be called before the start. The handler runs in the node thread, and must not block or raise. It gets each
        call once, and only while the called session lives. Any thread may then answer the call, by `answer`. Without an
        answer the caller waits until its deadline.
        """
        self._call_handler = handler
        self._ask_later(lambda kernel, now: kernel.calls.serve(handler is not None, now))

    def answer(self, inbound: InboundCall, status: int, body: bytes) -> None:
        """
        Answer a call, once.

        The answer is dropped if the deadline of the call has passed, the way back is lost, or this node has stopped.

        Args:
            status: A CallStatus. OK: `body` is the result. ERROR: `body` is a CoordError, encoded by
                `commands.encode_error`; it is raised at the caller. If it is a definite error, the call must have had
                no effect. UNREACHABLE: the application has not acted on the call, and will not. UNKNOWN: it may have.
            body: At most 4 MiB.

        Raises:
            UsageError: This cannot be an answer. The call still waits for one.
        """
        check_answer(status, body)
        self._ask_later(lambda kernel, now: kernel.calls.answer(inbound.number, status, body, now))

    # -- eventual maps -------------------------------------------------------------------------------------

    @property
    def replica(self) -> Replica:
        """
        The eventual maps of this process. Any thread may use it. A member first reads them from its disk.

        Raises:
            CoordError: The node could not start, or does not answer.
        """
        if not self._has_replica:
            self.ask(lambda: None, self._start_timeout_ms / 1000)
            self._has_replica = True
        return self._replica

    # -- requests ------------------------------------------------------------------------------------------

    def submit(self, request: Request) -> None:
        """Hand a request to the node. It ends in every case. A stopped node ends it at once."""
        self._submitted.append(request)
        if self._stopped.is_set():
            self._end_submitted()
        else:
            self._wake_or_begin()

    def ask(self, question: Callable[[], Any], timeout_seconds: float) -> Any:
        """Run a short function in the node thread, where it may look at the kernel. Returns its result."""
        done = Flag()
        answer: list[Any] = []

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
                raise self.fatal or self._start_error or ClusterClosed("the node has stopped")
            if monotonic_ms() >= deadline:
                break
        if not answer:
            raise StartError(f"the node thread does not answer: {self._busy}")
        return answer[0]

    def _ask_later(self, question: Callable[[MemberKernel | ClientKernel, int], None]) -> None:
        def run() -> None:
            assert self._kernel is not None
            question(self._kernel, self.clock())

        self._questions.append(run)
        self._wake()

    def stats(self, timeout_seconds: float = 5.0) -> dict[str, Any]:
        """The status of the kernel, with counters of the transport."""

        def question() -> dict[str, Any]:
            assert self._kernel is not None
            return {**self._kernel.status(monotonic_ms()), **self._wire_status()}

        answer: dict[str, Any] = self.ask(question, timeout_seconds)
        return answer

    def _wire_status(self) -> dict[str, Any]:
        links, transport = self._links, self._transport
        assert links is not None and transport is not None
        return {
            "wire": {**links.counters, **transport.counters()},
            "wire_problems": dict(links.problems),
            "late_ms_max": self.late_ms_max,
            "keys": links.keys_status(),
            "wall_ms": self.wall_clock(),
            "recent_log": [[self.clock() - time_ms, text] for time_ms, text in self._recent_log.copy()],
        }

    def _wake(self) -> None:
        if self._transport is not None:
            self._transport.wake()

    def _wake_or_begin(self) -> None:
        if self._transport is not None:
            self._transport.wake()
        elif self._thread is None or not self._thread.is_alive():
            # A signal handler interrupts `begin`, and would wait for a thread that cannot start. One of both threads goes on.
            self.begin()

    def _end_submitted(self) -> None:
        error = self.fatal or self._start_error or ClusterClosed("the node has stopped; nothing was sent")
        ended = []
        with contextlib.suppress(IndexError):  # several threads may do this at once
            while True:
                request = self._submitted.popleft()
                request.error = error
                ended.append(request)
        wake_all(ended)

    # -- the node thread -----------------------------------------------------------------------------------

    def _main(self) -> None:
        if not self._beginning.acquire(blocking=False):
            return
        self._thread = threading.current_thread()
        # Only now: in a circle of references, a driver whose start was interrupted would keep the lock of its directory.
        self._replica.wake = self._wake
        try:
            self._open()
            self._loop()
        except CoordError as error:
            self._failed(error)
        except BaseException as error:
            log.exception("coordlib: the node thread failed", extra={"event": "node.bug"})
            self._failed(InvariantViolation(f"a bug in coordlib stopped this node: {error!r}"))
        finally:
            self._end()

    def _end(self) -> None:
        try:
            self._close()
        except Exception:
            # Go on: otherwise callers would wait for this node for ever.
            log.exception("coordlib: the node could not close cleanly", extra={"event": "node.bug"})
        if not self._started.is_set() and self._start_error is None:
            self._start_error = ClusterClosed("closed while starting")
        if self._start_error is not None:
            self.pid = 0
        self._stopped.set()
        self._started.set()
        self._end_submitted()
        self._questions.clear()

    def _failed(self, error: CoordError) -> None:
        if not self._started.is_set():
            self._start_error = error
            log.error(
                "%s: the node could not start: %s", self._label, error, extra={"event": "node.not-started"}
            )
        else:
            self.fatal = error if isinstance(error, FatalError) else FatalError(str(error))
            log.critical(
                "the node%s has stopped: %s",
                self._shard_text,
                error,
                extra={"event": "node.fatal", "code": error.code},
            )
        if self._kernel is not None:
            self._deliver(self._kernel.fail(error))

    def _open(self) -> None:
        """Open the transport and everything else that the node needs."""
        raise NotImplementedError

    def _open_transport(self) -> Transport:
        keys = self._keys.curve if self._needs_keys else ()
        settings = TransportSettings(
            keys=tuple(TransportKeys(*pair) for pair in keys),
            reconnect_interval_ms_max=self._reconnect_ms_max,
        )
        self._transport = transport = self._make_transport(settings)
        return transport

    def _close(self) -> None:
        """Close everything. An error does not keep the others open."""
        with contextlib.ExitStack() as stack:
            stack.callback(self._keys.wipe)
            for resource in self._resources():
                if resource is not None:
                    stack.callback(resource.close)
            stack.callback(fork.unregister, self)

    def _resources(self) -> list[Any]:
        """To be closed; the last one first."""
        return [self._transport]

    def _carry_out(self, kernel: Any, now: int) -> None:
        """Carry out the kernel's effects until there are none."""
        raise NotImplementedError

    def _why_no_quorum(self) -> list[str]:
        """What this node waits for, in words, and the reasons."""
        raise NotImplementedError

    def _loop(self) -> None:
        transport, links, kernel = self._transport, self._links, self._kernel
        assert transport is not None and links is not None and kernel is not None
        kernel.session.why_no_quorum = self._why_no_quorum
        submitted, questions = self._submitted, self._questions
        now = monotonic_ms()
        self._quorum_warning_ms = now + NO_QUORUM_MS
        is_leaving = False
        while True:
            deadline = min(kernel.deadline, links.deadline)
            timeout_ms = 0 if submitted or questions else max(0, min(deadline - now, POLL_MS_MAX))
            events = transport.poll(timeout_ms / 1000)
            before, now = now, monotonic_ms()
            late_ms = now - before - timeout_ms
            if late_ms > STALL_MS:
                # This process did not run for a while, nor did the threads that fill the queues. Take the messages of
                # that time before any timer fires: otherwise a leader seems silent whose heartbeats are waiting.
                events += transport.poll(DRAIN_MS_MAX / 1000)
                self._was_late(late_ms, now)
            now = self._turn(kernel, links, events, now, late_ms)
            if not self._started.is_set() and kernel.has_usable_leader:
                self._started.set()
            self._look_for_leader(kernel, now)
            if self._stop_deadline_ms is not None:
                if not is_leaving:
                    is_leaving = True
                    kernel.begin_close(now, self._stop_deadline_ms)
                    self._carry_out(kernel, now)
                if kernel.has_left(now):
                    self._carry_out(kernel, now)
                    transport.poll(LINGER_MS / 1000)  # the last messages are still in its queues
                    self._deliver(kernel.fail(ClusterClosed("the node has closed")))
                    return

    def _turn(
        self,
        kernel: MemberKernel | ClientKernel,
        links: Links,
        events: Sequence[TransportEvent],
        now: int,
        late_ms: int,
    ) -> int:
        """
        One turn of the loop, from input to effects. Simulated processes run it too.

        Returns the time as it was last read.
        """
        if events:
            links.receive(events, now)
        submitted, questions = self._submitted, self._questions
        for _ in range(len(submitted)):
            kernel.submit(submitted.popleft(), now)
        if len(events) < POLLED_MAX:
            now = self.clock()  # again: a lease may answer only reads that came before the clock was read
            kernel.tick(now, self.wall_clock(), late_ms)
            if now >= links.deadline:
                links.tick(now)
        while questions:  # before the effects, since a question may cause some
            questions.popleft()()
        self._carry_out(kernel, now)
        if links.events:
            self._log(links.events)
            links.events.clear()
        return now

    def _look_for_leader(self, kernel: MemberKernel | ClientKernel, now: int) -> None:
        """Warn if no call can be answered: a moment after that began, and then every minute."""
        if kernel.has_usable_leader or self._stop_deadline_ms is not None:
            self._quorum_warning_ms = now + NO_QUORUM_MS
        elif now >= self._quorum_warning_ms:
            self._quorum_warning_ms = now + WARN_EVERY_MS
            why = "\n  - ".join(self._why_no_quorum())
            self._log([LogEvent(logging.WARNING, "node.no-quorum", f"calls wait or fail: {why}", {})])

    def _was_late(self, late_ms: int, now: int) -> None:
        self.late_ms_max = max(self.late_ms_max, late_ms)
        self._quorum_warning_ms = now + NO_QUORUM_MS  # who did not run has not looked for a leader
        if now - self._late_warned_ms > WARN_EVERY_MS and self._started.is_set():
            self._late_warned_ms = now
            log.warning(
                "%s: the node thread did not run for %d ms: this process or its machine was paused, or %s",
                self._label,
                late_ms,
                self._busy,
                extra={"event": "node.late", "late_ms": late_ms},
            )

    def _send(self, out: Effects, links: Links) -> None:
        sends, out.sends = out.sends, {}
        for name, messages in sends.items():
            links.send(name, messages)

    def _deliver(self, out: Effects) -> None:
        """Tell the application what has happened."""
        for view, state in out.changes:
            for listener in self._listeners:
                listener(view, state)
        if out.completed:
            wake_all(out.completed)
        if out.calls:
            self._deliver_calls(out.calls)
        if out.events:
            self._log(out.events)
        out.completed, out.changes, out.events, out.calls = [], [], [], []

    def _deliver_calls(self, calls: list[InboundCall]) -> None:
        handler = self._call_handler
        for inbound in calls:
            if handler is None:
                self.answer(inbound, CallStatus.UNREACHABLE, b"")  # it was removed a moment ago
            else:
                handler(inbound)

    @property
    def _label(self) -> str:
        """Begins each line in the log. Each shard has its own terms and leaders, so a line must name its shard."""
        return self._name + self._shard_text

    def _log(self, events: list[LogEvent]) -> None:
        for event in events:
            text = event.message.encode(errors="replace").decode()  # a path may have bytes that CBOR refuses
            self._recent_log.append((self.clock(), text))
            fields = {f"coordlib_{name}": value for name, value in event.fields.items()}
            extra = {"event": event.name, "node": self._name, **fields}
            log.log(event.level, "%s: %s", self._label, event.message, extra=extra)


class MemberDriver(Driver):
    """Runs one member."""

    _reconnect_ms_max = 400  # a restarted member is of no use until the others have connected to it
    _busy = (
        f'{Driver._busy}, or the disk of data_dir is slow. Against the first, isolation="process" gives the member a '
        "process of its own"
    )

    def __init__(
        self,
        settings: MemberSettings,
        storage_factory: Callable[[], LogStorage],
        *,
        also_bind: str | None = None,
    ) -> None:
        super().__init__(settings.node, settings)
        self._settings = settings
        self._make_storage = storage_factory
        self._also_bind = also_bind
        self._storage: LogStorage | None = None
        self._disk: DiskAgent | None = None
        self._saver: SavingThread | None = None

    def _open(self) -> None:
        settings = self._settings
        transport = self._open_transport()
        # Before the log is opened: if somebody has removed the lock of a running member, only its port protects its log.
        transport.bind(settings.bind or settings.endpoint)
        self._storage = storage = self._make_storage()
        recovered = storage.open()
        for group in recovered.groups.keys() - {settings.group}:
            raise StartError(
                f"{settings.data_dir} has the log of {describe(group)}, not of {describe(settings.group)}: correct data_dir"
            )
        self._log([LogEvent(logging.WARNING, "storage.recovered", note, {}) for note in recovered.notes])
        self._disk = disk = DiskAgent(storage, settings.group)
        now = monotonic_ms()
        kernel = MemberKernel(
            node_id=settings.node,
            members=settings.members,
            timing=settings.timing,
            tuning=settings.tuning,
            limits=Limits(),
            identity=recovered.identity,
            recovered=recovered.groups.get(settings.group),
            snapshot=disk.read_snapshot(),
            events=storage.events(settings.group),
            replica=self._replica,
            saved_maps=self._load_maps(),
            random_bytes=os.urandom,
            random_ticks=_random_ticks,
            now=now,
            group=settings.group,
            reads_by_lease=settings.reads == "lease",
            wants_bootstrap=settings.bootstrap,
        )
        if self._also_bind is not None:
            try:
                transport.bind(self._also_bind)
            except StartError as error:
                text = f"other processes of this host cannot attach to this member: {error}"
                self._log([LogEvent(logging.WARNING, "node.not-shared", text, {})])
        incarnation = int.from_bytes(os.urandom(8), "big") >> 1
        disk_id = recovered.identity.disk_id
        identity = ChannelIdentity(settings.cluster, settings.node, incarnation, True, disk_id)
        links = Links(transport, self._keys, identity, kernel, random_bytes=os.urandom)
        self._redirect(kernel, links)
        kernel.wire_status = self._wire_status
        kernel.open_session(now)
        self._links = links
        self._kernel = kernel
        self._log([LogEvent(logging.INFO, "node.started", "node started", {})])

    def _redirect(self, kernel: MemberKernel, links: Links) -> None:
        """Let the connections follow the members."""
        redirects, kernel.out.links = kernel.out.links, {}
        for name, redirect in redirects.items():
            try:
                links.redirect(name, redirect)
            except ConfigError as error:
                if self._links is None and redirect.endpoint == kernel.membership.configured.get(name):
                    raise  # a wrong setting, at the start
                links.problems[name] = f"cannot connect to member {name!r}: {error}"

    def _carry_out(self, kernel: MemberKernel, now: int) -> None:
        links, storage, disk = self._links, self._storage, self._disk
        assert links is not None and storage is not None and disk is not None
        while (out := kernel.collect(now)) is not None:
            if out.links:
                self._redirect(kernel, links)
            # Messages and results first. They depend on no write, and a write that fails must not swallow them.
            if out.sends:
                self._send(out, links)
            if out.completed or out.changes or out.events or out.calls:
                self._deliver(out)
            if out.identity is not None:
                identity, out.identity = out.identity, None
                storage.set_identity(identity)
                kernel.identity_stored(identity, now)
            if out.persist is not None:
                batch, out.persist = out.persist, None
                begin_ms = self.clock()
                storage.write(batch)
                disk.count_write(self.clock() - begin_ms)
                kernel.raft_log.persisted()
            if out.client_sends:
                replies, out.client_sends = out.client_sends, {}
                for route, messages in replies.items():
                    links.reply(route, messages)
            if out.disk:
                effects, out.disk = out.disk, []
                disk.carry_out(effects, kernel.raft_log, links, now)
            if out.save is not None:
                save, out.save = out.save, None
                self._save(save)

    def _wire_status(self) -> dict[str, Any]:
        assert self._disk is not None
        disk = {"writes": self._disk.write_counts.copy(), "writes_ms": self._disk.writes_ms}
        if self._settings.data_dir is not None:
            with contextlib.suppress(OSError):  # somebody has removed the directory
                found = os.statvfs(self._settings.data_dir)
                disk.update(
                    free_bytes=found.f_bavail * found.f_frsize, size_bytes=found.f_blocks * found.f_frsize
                )
        return {**super()._wire_status(), "disk": disk}

    def _load_maps(self) -> SavedMaps | None:
        directory = self._settings.data_dir
        if directory is None:
            return None
        from coordlib.node.saving import SavingThread  # only members need SQLite
        from coordlib.storage.eventual import EventualFile

        file = EventualFile(
            directory, lambda text: self._log([LogEvent(logging.WARNING, "eventual.damaged", text, {})])
        )
        saved = SavedMaps(*file.load())
        self._saver = SavingThread(file, self._name)
        return saved

    def _save(self, batch: SaveStates) -> None:
        assert self._saver is not None

        def ended(is_durable: bool) -> None:
            self._ask_later(lambda kernel, now: kernel.gossip.saved(batch, is_durable, now))

        self._saver.begin(batch, ended)

    def _why_no_quorum(self) -> list[str]:
        kernel, links, settings = self._kernel, self._links, self._settings
        assert isinstance(kernel, MemberKernel) and links is not None
        count = len(kernel.membership.voters)
        if kernel.is_formed:
            text = f"no leader: it needs {kernel.membership.quorum} of the {count} members"
        elif kernel.membership.cluster_uuid:
            text = "this node has found its cluster, and waits to join it"
        else:
            text = (
                f"no cluster yet: a new one forms when all {count} members run at once for the first time "
                "(or a quorum of them, one with bootstrap=True)"
            )
        reasons = []
        for name, endpoint in kernel.membership.endpoints.items():
            if name in links.problems:
                reasons.append(links.problems[name])
            elif name != settings.node and not links.is_connected(name):
                reasons.append(
                    f"member {name!r} at {endpoint or 'an unknown endpoint'} does not answer: is it running, and can "
                    "it be reached?"
                )
        reasons += [peer.problem for peer in kernel.peers.known.values() if peer.problem]
        if isinstance(kernel.log, Formation):
            reasons += kernel.log.awaited()
        return [text, *reasons]

    def _resources(self) -> list[Any]:
        return [self._storage, self._disk, *super()._resources()]

    def _close(self) -> None:
        if self._saver is not None and self._kernel is not None:
            self._saver.finish(self._kernel.gossip.unsaved(), SAVE_SECONDS_MAX)
        super()._close()


def _random_ticks(low: int, high: int) -> int:
    return low + int.from_bytes(os.urandom(8), "big") % (high - low + 1)
