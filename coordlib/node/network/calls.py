"""
Calls from one application to another over the connections between the nodes. This module performs no I/O.

Applications are clients, which connect only to members and never to each other, so members relay their calls. Each
client has a `Calls` object, which sends the application's calls and delivers incoming calls to it. Each member has a
`CallRouter`, which forwards calls. `_Numbered` is the base class of both.

An application is addressed by the id of its *session* with the cluster. A *route* is the next hop for a call: a
member's name as a str, or a client's connection as bytes. If an application accepts calls, its client sends a `Serving`
message to every connected member, which gives those members a route to the session::

    caller ───▶ member ───▶ callee                the member is connected to both
    caller ───▶ member ───▶ member ───▶ callee    no member reaches both

A client tries the leader first and then the other members. A member that has no route tries the other members. They
forward the call only to their own clients, so it cannot loop. A call is retried on another route only if it was
definitely not delivered. A call that may have been delivered is never resent, because only the caller can judge whether
that is safe.

Each hop gives a call a new id, and a *budget*, which is the time that remains until the caller stops waiting. The
*asker* is the previous hop, to which the answer must be relayed.

Invariant: an application receives a call at most once, and only for its current session.

Invariant: a call fails as "unreachable" only if no application has received it or ever will. A lost connection does not
prove that, since the call may still arrive.

Two special messages are sent as calls to session 0, which no application has:

**Stop notices.** A member *drains* before it stops: it reports new calls as undelivered, so that they take another
route, and waits for the answers to those that it has forwarded. That alone would lose the messages that are in transit
when its connections close, so it also sends a stop notice to each possible caller. The receiver stops using this member
for calls, and answers "unreachable". Connections preserve order, so the answer proves that the receiver has all earlier
replies, and that none of its calls is in transit. If the member sends another reply afterwards, it also sends another
notice, to learn that this reply has arrived too. A node of version 0.1.0 answers a notice in the same way, but
continues to try the member, so it can still lose a call that it sends at the last moment.

**Early calls.** A transaction, identified by its `gtid`, may have a *branch* in another application, identified by its
`bqual`. To commit, the client first records the *decision* in the cluster's log, and then calls that application to
commit the branch. To save a round trip, it sends this call to the leader early, together with the decision. The leader
*holds* the call until it has applied the decision, and then forwards it like any other. It gives up after `HOLD_MS` and
answers "unreachable". Nothing depends on an early call, because the client then sends an ordinary one. Members before
version 0.3 answer "unreachable" at once, so a client need not know whether a member supports early calls.

Invariant (T15 in docs/internals/transaction-protocol.md): a member forwards an early call only if it has applied a
decision that commits the call's branch. Applied entries are final, so it does not matter whether the member still
leads.
"""

from __future__ import annotations

import heapq
import logging
from collections.abc import Callable, Collection, Iterable
from contextlib import suppress
from typing import Final, NamedTuple, Protocol, TypeAlias

from coordlib import cbor
from coordlib.errors import (
    CallLost,
    CallTimeout,
    CoordError,
    Overloaded,
    RemoteProtocolError,
    ServiceUnreachable,
    UsageError,
)
from coordlib.machine import commands
from coordlib.node.actions import Actions, InboundCall, Source
from coordlib.node.network.scheduler import RECEIPT_BYTES, WorkScheduler
from coordlib.node.network.window import Window
from coordlib.node.timers import NEVER, Timer
from coordlib.operations.request import EarlyCall, Interruption, QueuedCall, Request, ResumedCall
from coordlib.quotas import too_large
from coordlib.wire.layout import INT_MAX
from coordlib.wire.messages import BODY_SIZE_BYTES_MAX, CallStatus, RoutedCall, RoutedReply, Serving

__all__ = ["WAIT_PERCENT", "CallHandler", "CallNode", "CallRouter", "Calls", "check_answer"]

BUDGET_MS_MAX: Final = 3_600_000
"""The longest time that a call waits, whatever its deadline, so that its table entry is eventually removed."""

SERVING_EVERY_MS: Final = 5000
"""The interval at which `Serving` is resent, in case a message was lost."""

NOTICE_MS: Final = 2000
"""How long a draining member waits for the answer to a stop notice. The receiver may be paused or cut off."""

HOLD_MS: Final = 500
"""How long a member holds an early call. Its transaction may abort, or be decided without this member's knowledge."""

WINDOW_CALLS: Final = 32
"""
The maximum number of `QueuedCall`s in flight from a client to one service of one application.

This limit is the client's *window*, and further calls wait in the client. It allows two calls for each of the threads
that run the service.
"""

WINDOW_SIZE_BYTES: Final = 16 * 1024 * 1024
"""The total size of those calls, which allows a megabyte for each thread."""

WAIT_PERCENT: Final = 80
"""
The share of its timeout that a call may spend waiting for the window or a thread.

The rest is reserved for running it.
"""

_NO_SESSION: Final = 0  # the target of a stop notice or an early call
_THIS_PROCESS: Final = ""  # the route of a call that an application makes to itself
_EARLY_SIZE_BYTES_MAX: Final = 2048  # a member does not hold a larger early call
_STALE_MAX: Final = 64  # how far the heap of deadlines may exceed twice the number of open calls before it is pruned


CallHandler: TypeAlias = Callable[[InboundCall], None]


class CallNode(Protocol):
    """The parts of a kernel that calls and gossip depend on."""

    def can_reach(self, source: Source) -> bool:
        """Return True if `source` is connected and belongs to this cluster."""

    def reachable_members(self) -> Iterable[str]:
        """Return the names of the reachable members, in the order in which they should be tried."""


class _Pending:
    """An outgoing call that is waiting for its answer."""

    __slots__ = ("call", "deadline_ms", "routes_tried", "via")

    def __init__(self, call: Request, deadline_ms: int) -> None:
        self.call = call
        self.deadline_ms = deadline_ms
        self.via: Source = ""  # the route of the current attempt
        self.routes_tried: list[Source] = []


class _Forward(NamedTuple):
    """A call that this member has forwarded and whose answer it has yet to relay."""

    asker: Source
    asked_id: int  # the asker's id for the call
    via: Source  # the member or client to which the call was forwarded
    call: RoutedCall
    deadline_ms: int
    routes_left: list[Source]  # to try if `via` does not deliver the call


class _Held(NamedTuple):
    """An early call that is waiting for the decision to commit the branch `bqual` of the transaction `gtid`."""

    asker: Source
    call: RoutedCall
    gtid: bytes
    bqual: bytes

    @classmethod
    def unwrap(cls, asker: Source, wrapper: RoutedCall) -> _Held | None:
        """Return the early call that `wrapper` contains, or None if it is malformed or too large to hold."""
        if len(wrapper.body) > _EARLY_SIZE_BYTES_MAX:
            return None
        with suppress(cbor.CBORError):
            match cbor.decode_untrusted(wrapper.body):
                case [bytes(gtid), bytes(bqual), int(target), bytes(body)] if 0 < target <= INT_MAX:
                    return cls(asker, wrapper._replace(target=target, body=body), gtid, bqual)
        return None


def check_answer(status: int, body: bytes) -> None:
    """
    Validate the status and size of the answer to a call.

    Raises:
        UsageError: The status is invalid or the body is too large. Nothing was sent, so the call is still waiting for
            an answer.
    """
    if status not in tuple(CallStatus):
        raise UsageError(f"the status of an answer must be one of {[s.name for s in CallStatus]}; got {status}")
    if len(body) > BODY_SIZE_BYTES_MAX:
        raise UsageError(f"the answer has {len(body)} bytes; at most {BODY_SIZE_BYTES_MAX} can be sent")


class _Numbered:
    """
    Base class of `Calls` and `CallRouter` that assigns call ids and tracks deadlines. Not thread-safe.

    A subclass keeps its open calls in dicts keyed by id, which it registers in `_tables`. Finishing a call only removes
    it from its table. Its deadline stays in the heap until it passes, or until `_new_id` prunes the heap.
    """

    def __init__(self, node: CallNode, out: Actions, random_bytes: Callable[[int], bytes], pending_max: int) -> None:
        self._node = node
        self._out = out
        self._random_bytes = random_bytes
        self._pending_max = pending_max  # the maximum number of calls in each table
        self.timer = Timer()  # for `tick`
        self._last_id = 0  # 0 until the first id is assigned
        self._tables: dict[str, Collection[int]] = {}  # the tables of open calls, each keyed by call id
        self._deadlines: list[tuple[int, int]] = []  # a heap of (deadline in ms, id), including finished calls
        # The highest call_id from each source. Lower ids are duplicates.
        self._newest_from: dict[Source, int] = {}
        self._stopping: set[Source] = set()  # the members that have sent a stop notice
        self.counters = dict.fromkeys(("calls_overloaded", "calls_repeated", "replies_unknown"), 0)

    @property
    def sizes(self) -> dict[str, int]:
        return {name: len(table) for name, table in self._tables.items()}

    def _usable_members(self) -> list[str]:
        return [name for name in self._node.reachable_members() if name not in self._stopping]

    def _is_new(self, source: Source, call_id: int) -> bool:
        """Record that a call has arrived, and return False if it is a duplicate."""
        if call_id <= self._newest_from.get(source, 0):
            self.counters["calls_repeated"] += 1
            return False
        self._newest_from[source] = call_id
        return True

    def _refusal(self, call_id: int, why: str) -> RoutedReply:
        self.counters["calls_overloaded"] += 1
        error = Overloaded(f"{why}; back off and retry")
        return RoutedReply(call_id, CallStatus.ERROR, commands.encode_error(error))

    def _new_id(self, deadline_ms: int) -> int:
        """Allocate a new call id, and schedule the call to time out at `deadline_ms`."""
        if not self._last_id:
            # Start at a random value, so that a late answer to an earlier run of this process cannot match a call of
            # this run.
            self._last_id = int.from_bytes(self._random_bytes(4), "big")
        self._last_id += 1
        deadlines = self._deadlines
        tables = self._tables.values()
        if len(deadlines) > 2 * sum(map(len, tables)) + _STALE_MAX:
            # Most deadlines belong to finished calls, so keep only those of the open ones.
            deadlines[:] = [(at_ms, id) for at_ms, id in deadlines if any(id in table for table in tables)]
            heapq.heapify(deadlines)
        heapq.heappush(deadlines, (deadline_ms, self._last_id))
        self.timer.no_later_than(deadline_ms)
        return self._last_id

    def _take_overdue(self, now: int) -> list[int]:
        """Return the ids whose deadlines have passed, including those of finished calls, and set the timer again."""
        deadlines = self._deadlines
        overdue = []
        next_ms = NEVER
        while deadlines:
            deadline_ms, id = deadlines[0]
            if deadline_ms > now:
                next_ms = deadline_ms
                break
            heapq.heappop(deadlines)
            overdue.append(id)
        self.timer.set(next_ms)
        return overdue


class CallRouter(_Numbered):
    """
    Forwards calls between applications through a member, and relays their answers.

    Args:
        is_committing: Returns True for the gtid and bqual of an unfinished branch that an applied decision commits.
    """

    def __init__(
        self,
        node: CallNode,
        out: Actions,
        random_bytes: Callable[[int], bytes],
        pending_max: int,
        scheduler: WorkScheduler,
        is_committing: Callable[[bytes, bytes], bool],
    ) -> None:
        super().__init__(node, out, random_bytes, pending_max)
        self._scheduler = scheduler
        self._is_committing = is_committing
        # What this member is waiting for, by the id that it has assigned.
        self._held: dict[int, _Held] = {}  # early calls that wait for their decisions
        self._forwards: dict[int, _Forward] = {}  # forwarded calls that wait for their answers
        self._notices: dict[int, Source] = {}  # the receiver of each unanswered stop notice
        self._tables.update(forwards=self._forwards, held=self._held)
        # Draining. The two dicts serve as ordered sets.
        self._callers: dict[Source, None] = {}  # the clients that may send calls
        self._to_notify: dict[Source, None] = {}  # the peers to which a stop notice is due
        self._drain_deadline_ms: int | None = None  # None unless this member is stopping
        # The clients that accept calls.
        self._route_to: dict[int, Source] = {}  # session -> the route of its client
        self._session_at: dict[Source, int] = {}  # the reverse
        self.counters.update(calls_forwarded=0, early_calls_released=0)

    @property
    def sizes(self) -> dict[str, int]:
        return {**super().sizes, "ways": len(self._route_to)}

    def receive(self, source: Source, message: Serving | RoutedCall | RoutedReply, now: int) -> None:
        """Handle a call-related message from a member or client of this cluster."""
        if type(message) is RoutedCall:
            self._receive_call(source, message, now)
        elif type(message) is RoutedReply:
            self._replied(source, message, now)
        else:
            assert type(message) is Serving
            self._learn_route(source, message.session)

    def _learn_route(self, source: Source, session: int) -> None:
        """Record that the client at `source` accepts calls for `session`, or that it accepts none if that is 0."""
        previous_session = self._session_at.get(source, 0)
        if previous_session == session:
            return
        if previous_session:
            del self._route_to[previous_session], self._session_at[source]
        if not session:
            return
        previous_route = self._route_to.get(session)
        if previous_route is not None:
            # The application has a new connection. Calls sent on the old one may be lost.
            self.link_down(previous_route)
            del self._session_at[previous_route]
        self._route_to[session] = source
        self._session_at[source] = session

    def _receive_call(self, source: Source, call: RoutedCall, now: int) -> None:
        if not self._is_new(source, call.call_id):
            return
        if call.target != _NO_SESSION:
            self._forward(source, call, now)
        elif isinstance(source, bytes):  # an early call from a client
            self._hold(source, call, now)
        else:  # a stop notice from another member
            self._stopping.add(source)
            # Bypass `_reply`, or two draining members would exchange notices endlessly.
            self._out.send_to(source, RoutedReply(call.call_id, CallStatus.UNREACHABLE, b""))

    def _forward(self, source: Source, call: RoutedCall, now: int) -> None:
        """Forward a new call to the client of its target if this member has a route, or else to another member."""
        direct_route = self._route_to.get(call.target)
        routes: list[Source] = [] if direct_route is None else [direct_route]
        # Only a client's call may go on to other members, so that a call cannot loop. They are not tried either if the
        # caller is itself the target.
        if isinstance(source, bytes) and source != direct_route:
            routes += self._usable_members()
        routes = [route for route in routes if route != source and self._node.can_reach(route)]
        if routes and len(self._forwards) >= self._pending_max:
            why = f"this member is already forwarding {self._pending_max} calls"
            self._reply(source, self._refusal(call.call_id, why))
        else:
            deadline_ms = now + min(call.budget_ms, BUDGET_MS_MAX)
            self._pass_on(source, call, deadline_ms, routes, now)

    def _pass_on(self, asker: Source, call: RoutedCall, deadline_ms: int, routes: list[Source], now: int) -> None:
        """
        Forward a call on the first of `routes`, or report it undelivered if there are none or this member is draining.

        The remaining routes are tried later only if the call was definitely not delivered.
        """
        routes = [route for route in routes if route not in self._stopping and self._node.can_reach(route)]
        if not routes or self._drain_deadline_ms is not None:
            self._report_undelivered(asker, call)
            return
        via = routes[0]
        kept = call
        routes_left = routes[1:]
        # A large call occupies this member's memory until the client has read it, so the scheduler must admit it.
        if isinstance(via, bytes) and len(call.body) >= RECEIPT_BYTES:
            if not self._scheduler.admits_call(via, len(call.body)):
                why = "the called application has yet to read earlier calls"
                self._reply(asker, self._refusal(call.call_id, why))
                return
            # Do not keep the large body while the call runs. Without the body, this member cannot try another route if
            # the call is not delivered, but the caller can try the other members itself.
            kept = call._replace(body=b"")
            routes_left = []
        id = self._new_id(deadline_ms)
        self._forwards[id] = _Forward(asker, call.call_id, via, kept, deadline_ms, routes_left)
        self.counters["calls_forwarded"] += 1
        self._out.send_to(via, call._replace(call_id=id, budget_ms=max(1, deadline_ms - now)))

    def _report_undelivered(self, asker: Source, call: RoutedCall) -> None:
        self._reply(asker, RoutedReply(call.call_id, CallStatus.UNREACHABLE, b""))

    def _reply(self, asker: Source, reply: RoutedReply) -> None:
        self._out.send_to(asker, reply)
        self._notify_if_draining(asker)

    def _replied(self, source: Source, reply: RoutedReply, now: int) -> None:
        if self._notices.get(reply.call_id) == source:
            del self._notices[reply.call_id]
            return
        forward = self._forwards.get(reply.call_id)
        if forward is None or forward.via != source:
            # The call has finished, or belongs to an earlier run of this process.
            self.counters["replies_unknown"] += 1
            return
        del self._forwards[reply.call_id]
        if reply.status == CallStatus.UNREACHABLE:
            self._pass_on(forward.asker, forward.call, forward.deadline_ms, forward.routes_left, now)
        else:
            self._reply(forward.asker, reply._replace(call_id=forward.asked_id))

    def not_sent(self, source: Source, call_id: int, now: int) -> None:
        """Treat a call as undelivered, because it was dropped before it could be sent to `source`."""
        self._replied(source, RoutedReply(call_id, CallStatus.UNREACHABLE, b""), now)

    def link_down(self, source: Source) -> None:
        """Report an unknown outcome for each call that was forwarded to `source`, whose connection has been lost."""
        for id in [id for id, forward in self._forwards.items() if forward.via == source]:
            forward = self._forwards.pop(id)
            if self._node.can_reach(forward.asker):
                self._reply(forward.asker, RoutedReply(forward.asked_id, CallStatus.UNKNOWN, b""))
        for id in [id for id, receiver in self._notices.items() if receiver == source]:
            del self._notices[id]

    def source_gone(self, source: Source) -> None:
        """Discard the routes and calls of a peer that has disconnected permanently or has restarted."""
        self.link_down(source)
        self._learn_route(source, 0)
        self._newest_from.pop(source, None)
        self._callers.pop(source, None)
        self._stopping.discard(source)
        for id in [id for id, forward in self._forwards.items() if forward.asker == source]:
            del self._forwards[id]
        for id in [id for id, held in self._held.items() if held.asker == source]:
            del self._held[id]

    def tick(self, now: int) -> None:
        for id in self._take_overdue(now):
            self._forwards.pop(id, None)  # no reply is needed, because the asker times out by its own deadline
            self._notices.pop(id, None)
            if id in self._held:
                self._refuse_held(id)
        if self._drain_deadline_ms is not None:
            self._drain(self._drain_deadline_ms, now)

    # -- early calls ---------------------------------------------------------------------------------------

    def _hold(self, source: Source, wrapper: RoutedCall, now: int) -> None:
        held = _Held.unwrap(source, wrapper)
        can_hold = len(self._held) < self._pending_max and self._drain_deadline_ms is None
        if held is None or not can_hold:
            self._report_undelivered(source, wrapper)
            return
        id = self._new_id(now + HOLD_MS)
        self._held[id] = held
        self._release_if_committed(id, now)  # the decision may have been applied before the call arrived

    def release_held(self, now: int) -> None:
        """Forward the early calls whose branches have been committed. Call this after applying entries."""
        for id in list(self._held):
            self._release_if_committed(id, now)

    def _release_if_committed(self, id: int, now: int) -> None:
        held = self._held[id]
        if self._is_committing(held.gtid, held.bqual):
            del self._held[id]
            self.counters["early_calls_released"] += 1
            self._forward(held.asker, held.call, now)

    def _refuse_held(self, id: int) -> None:
        held = self._held.pop(id)
        self._report_undelivered(held.asker, held.call)

    # -- draining ------------------------------------------------------------------------------------------

    def add_caller(self, route: bytes) -> None:
        """Record that the client at `route` may send calls, so that it is notified before this member stops."""
        if route not in self._callers:
            self._callers[route] = None
            self._notify_if_draining(route)

    def begin_drain(self, now: int, deadline_ms: int) -> None:
        """Stop forwarding new calls, and wait until `deadline_ms` at the latest for those that are in progress."""
        self._drain_deadline_ms = deadline_ms
        self._tables["notices"] = self._notices
        # If no client accepts calls and none was ever forwarded, assume that calls are not in use, and send no notices.
        if self._route_to or self.counters["calls_forwarded"]:
            self._to_notify = dict.fromkeys([*self._callers, *self._node.reachable_members()])
        for id in list(self._held):
            self._refuse_held(id)
        self._drain(deadline_ms, now)

    @property
    def is_draining(self) -> bool:
        """True if this member is stopping, but would lose a call or its answer if it stopped now."""
        return self._drain_deadline_ms is not None and bool(self._forwards or self._to_notify or self._notices)

    def _notify_if_draining(self, source: Source) -> None:
        if self._drain_deadline_ms is not None:
            self._to_notify[source] = None
            self.timer.no_later_than(0)  # run `tick` as soon as possible, to send the notice

    def _drain(self, deadline_ms: int, now: int) -> None:
        """Send the stop notices that are due, or give up on the remaining calls if the deadline has passed."""
        receivers, self._to_notify = self._to_notify, {}
        if now < deadline_ms:
            self.timer.no_later_than(deadline_ms)
            for receiver in filter(self._node.can_reach, receivers):
                id = self._new_id(now + NOTICE_MS)
                self._notices[id] = receiver
                notice = RoutedCall(id, target=_NO_SESSION, caller=0, budget_ms=NOTICE_MS, body=b"")
                self._out.send_to(receiver, notice)
            return
        if self._forwards:
            text = (
                f"this member is stopping although {len(self._forwards)} calls to services that it relays are still "
                "running. Those that are not part of a transaction will raise CallLost"
            )
            self._out.log(logging.WARNING, "calls.not-drained", text)
        self._forwards.clear()
        self._notices.clear()


class Calls(_Numbered):
    """
    The client's side of calls, which sends the application's outgoing calls and delivers its incoming ones.

    An outgoing call is a `Request`. Besides the plain kind, which is sent at once, there are these:

    * A `QueuedCall` first waits for room in its window (see `WINDOW_CALLS`).
    * An `EarlyCall` goes to `send_early`, and is held by the leader until its transaction is decided.
    * A `ResumedCall` follows an early call. It takes over that call's answer, and is sent only if none can be expected.
    * An `Interruption` is not a call. It cancels the call in its `query`, if that is still waiting for its window.
    """

    def __init__(self, node: CallNode, out: Actions, random_bytes: Callable[[int], bytes], pending_max: int) -> None:
        super().__init__(node, out, random_bytes, pending_max)
        self.session = 0  # this application's session, or 0
        self.is_serving = False  # whether this application accepts calls
        self._next_serving = NEVER  # when to resend `Serving`
        self._pending: dict[int, _Pending] = {}  # outgoing calls that have been sent
        self._inbound: dict[int, InboundCall] = {}  # incoming calls that the application has yet to answer
        self._waiting: dict[int, _Pending] = {}  # outgoing calls that wait for room in their window
        self._windows: dict[tuple[int, str], Window] = {}  # by the target's session and the service
        self._tables.update(pending=self._pending, inbound=self._inbound, waiting=self._waiting)
        outcomes = ("calls_delivered", "calls_unreachable", "calls_lost", "calls_timed_out")
        self.counters.update(dict.fromkeys(("calls", *outcomes, "answers_late"), 0))

    # -- for this process's application --------------------------------------------------------------------

    def submit(self, call: Request, now: int) -> None:
        """Send a call to its target session. The call appears in `Actions.completed` no later than its deadline."""
        if isinstance(call, Interruption):
            if self._waiting.pop(call.query.request_id, None) is not None:
                self._cancelled(call.query)
            return
        self.counters["calls"] += 1
        if isinstance(call, ResumedCall) and self._resume(call):
            return
        if len(call.body) > BODY_SIZE_BYTES_MAX:
            error = too_large("the call", "call_size_bytes_max", BODY_SIZE_BYTES_MAX, len(call.body))
            self._finish(call, None, error)
        elif len(self._pending) >= self._pending_max or self._is_queue_full(call):
            message = f"{self._pending_max} calls from this process are already waiting for answers; back off and retry"
            self._finish(call, None, Overloaded(message))
        elif now >= call.deadline_ms:
            self._unreachable(call, "its deadline passed before it could be sent")
        else:
            pending = _Pending(call, min(call.deadline_ms, now + BUDGET_MS_MAX))
            if isinstance(call, QueuedCall) and not self._window_of(call).enter(call):
                wait_ms = (pending.deadline_ms - now) * WAIT_PERCENT // 100
                call.request_id = self._new_id(now + wait_ms)
                self._waiting[call.request_id] = pending
            else:
                self._try_routes(pending, now)

    def send_early(self, call: EarlyCall, now: int) -> None:
        """Ask the leader to hold `call`, unless this application is the callee or has too many unanswered calls."""
        members = self._usable_members()
        if members and call.target != self.session and len(self._pending) < self._pending_max:
            member = members[0]  # the leader, if it is usable
            id = self._record_attempt(_Pending(call, call.deadline_ms), member)
            body = cbor.encode((call.gtid, call.bqual, call.target, call.body))
            budget_ms = max(1, call.deadline_ms - now)
            self._out.send(member, RoutedCall(id, _NO_SESSION, self.session, budget_ms, body))

    def _resume(self, call: ResumedCall) -> bool:
        """Give `call` the answer to its early call, now or when that arrives. Return False if it has to be sent."""
        if call.early.reply is not None:
            self._finish(call, call.early.reply, None)
            return True
        pending = self._pending.get(call.early.request_id)
        if pending is None:
            return False
        members = self._usable_members()
        if not members or pending.via != members[0]:
            return False  # the early call went to a former leader, which may never answer
        pending.call = call
        # If the leader answers the early call with "unreachable", it can still relay an ordinary call, so it must not
        # count as tried.
        pending.routes_tried.clear()
        return True

    def _is_queue_full(self, call: Request) -> bool:
        return isinstance(call, QueuedCall) and len(self._waiting) >= self._pending_max

    def _window_of(self, call: QueuedCall) -> Window:
        return self._windows.setdefault((call.target, call.service), Window(WINDOW_CALLS, WINDOW_SIZE_BYTES))

    def _try_routes(self, pending: _Pending, now: int) -> None:
        """Send the call on the first untried route, or fail it as unreachable if no route is left."""
        call = pending.call
        if call.is_cancelled:
            self._cancelled(call)
            return
        target = call.target
        tried = pending.routes_tried
        is_for_this_process = target != _NO_SESSION and target == self.session and self.is_serving
        if is_for_this_process and not tried:
            id = self._record_attempt(pending, _THIS_PROCESS)
            self._deliver(_THIS_PROCESS, id, self.session, pending.deadline_ms - now, call.body, now)
            return
        for route in self._usable_members():
            if route not in tried:
                id = self._record_attempt(pending, route)
                budget_ms = max(1, pending.deadline_ms - now)
                self._out.send(route, RoutedCall(id, target, self.session, budget_ms, call.body))
                return
        if tried:
            why = "no member knows a route to it. Its process has ended, or has a new session"
        else:
            why = "this node knows no route to it, and is connected to no member that relays calls"
        self._unreachable(call, why)

    def _record_attempt(self, pending: _Pending, route: Source) -> int:
        """Record that the call is about to be sent on `route`, and return the id to send it with."""
        # Use a new id for each route, because a receiver drops ids below the highest that it has seen.
        id = self._new_id(pending.deadline_ms)
        pending.via = route
        pending.routes_tried.append(route)
        pending.call.attempts += 1
        if pending.call.request_id == 0:
            pending.call.request_id = id  # the first id identifies the call in error messages
        self._pending[id] = pending
        return id

    def serve(self, is_serving: bool, now: int) -> None:
        """Start or stop accepting calls. Calls that have already been delivered still need to be answered."""
        if is_serving != self.is_serving:
            self.is_serving = is_serving
            session = self.session if is_serving else 0
            self._send_serving(session)
            self._plan_serving(now)

    def session_changed(self, session: int, now: int) -> None:
        """
        Record the application's new session id, which is 0 if it has no session.

        If the application accepts calls, the id is sent to the members so that they can route calls to it.
        """
        if session != self.session:
            self.session = session
            if self.is_serving:
                self._send_serving(session)
                self._plan_serving(now)

    def answer(self, number: int, status: int, body: bytes, now: int) -> None:
        """Answer an inbound call. The answer is dropped if the call has expired or its connection was lost."""
        inbound = self._inbound.pop(number, None)
        if inbound is None:
            self.counters["answers_late"] += 1
            return
        self._reply(inbound.source, RoutedReply(inbound.call_id, status, body), now)

    def _reply(self, source: Source, reply: RoutedReply, now: int) -> None:
        if source == _THIS_PROCESS:
            self._replied(source, reply, now)
        else:
            self._out.send_to(source, reply)

    # -- from members --------------------------------------------------------------------------------------

    def receive(self, member: str, message: RoutedCall | RoutedReply, now: int) -> None:
        if isinstance(message, RoutedReply):
            self._replied(member, message, now)
            return
        if not self._is_new(member, message.call_id):
            return
        is_stop_notice = message.target == _NO_SESSION
        if is_stop_notice:
            self._stopping.add(member)
        if not is_stop_notice and message.target == self.session and self.is_serving:
            budget_ms = min(message.budget_ms, BUDGET_MS_MAX)
            self._deliver(member, message.call_id, message.caller, budget_ms, message.body, now)
        else:
            self._out.send(member, RoutedReply(message.call_id, CallStatus.UNREACHABLE, b""))

    def _deliver(self, source: Source, call_id: int, caller: int, budget_ms: int, body: bytes, now: int) -> None:
        if len(self._inbound) >= self._pending_max:
            why = f"{self._pending_max} calls are already waiting for the called application"
            self._reply(source, self._refusal(call_id, why), now)
            return
        deadline_ms = now + budget_ms
        number = self._new_id(deadline_ms)
        inbound = InboundCall(number, source, call_id, caller, budget_ms, deadline_ms, body)
        self._inbound[number] = inbound
        self.counters["calls_delivered"] += 1
        self._out.calls.append(inbound)

    def _replied(self, source: Source, message: RoutedReply, now: int) -> None:
        id, status, body = message
        pending = self._pending.get(id)
        if pending is None or pending.via != source:
            # The call has finished, or belongs to an earlier run of this process.
            self.counters["replies_unknown"] += 1
            return
        del self._pending[id]
        call = pending.call
        if status == CallStatus.OK:
            self._finish(call, body, None)
        elif status == CallStatus.ERROR:
            error = commands.error_reply(body)
            self._finish(call, None, error or RemoteProtocolError("received an error reply that contains no error"))
        elif status == CallStatus.UNREACHABLE:
            # Never retry an early call, because an ordinary call would commit the branch without waiting for the
            # decision. Once the decision is known, `_resume` replaces `pending.call` with a call that may be retried.
            if not isinstance(call, EarlyCall):
                self._try_routes(pending, now)
        else:
            self._lost(call)

    # -- connections ---------------------------------------------------------------------------------------

    def link_up(self, name: str) -> None:
        """Notify a newly connected member if this client's application accepts calls."""
        # The member may have restarted, so forget its stop notice and its call ids. `source_gone` did so when the
        # previous connection was lost, but messages that were queued at that time may have arrived afterwards.
        self._stopping.discard(name)
        self._newest_from.pop(name, None)
        if self.is_serving and self.session:
            self._out.send(name, Serving(self.session))

    def source_gone(self, member: str) -> None:
        """Fail the outgoing calls and drop the inbound calls that went through `member`, whose connection was lost."""
        for id in [id for id, pending in self._pending.items() if pending.via == member]:
            self._lost(self._pending.pop(id).call)
        self._newest_from.pop(member, None)
        self._stopping.discard(member)
        for number in [number for number, inbound in self._inbound.items() if inbound.source == member]:
            del self._inbound[number]

    # -- time ----------------------------------------------------------------------------------------------

    def tick(self, now: int) -> None:
        """Time out the overdue calls, send those that now fit into their windows, and resend `Serving` if it is due."""
        for id in self._take_overdue(now):
            self._inbound.pop(id, None)
            if id in self._pending:
                self._timed_out(self._pending.pop(id).call)
            elif id in self._waiting:
                text = "earlier calls to this service have not finished, so this one was not sent; back off and retry"
                self._finish(self._waiting.pop(id).call, None, Overloaded(text))
        for window in list(self._windows.values()):
            while (call := window.admit_next()) is not None:
                self._try_routes(self._waiting.pop(call.request_id), now)
        if now >= self._next_serving:
            self._send_serving(self.session)
            self._plan_serving(now)
        self.timer.no_later_than(self._next_serving)

    def _plan_serving(self, now: int) -> None:
        self._next_serving = now + SERVING_EVERY_MS if self.is_serving and self.session else NEVER
        self.timer.no_later_than(self._next_serving)

    def _send_serving(self, session: int) -> None:
        for name in self._node.reachable_members():
            self._out.send(name, Serving(session))

    # -- outcomes ------------------------------------------------------------------------------------------

    def fail_all(self, error: CoordError) -> None:
        """Fail all calls when the node stops: with `CallLost` if they have been sent, and otherwise with `error`."""
        for outgoing in self._waiting.values():
            self._finish(outgoing.call, None, error)
        self._waiting.clear()
        pending = list(self._pending.values())
        self._pending.clear()
        self._inbound.clear()
        for outgoing in pending:
            self._lost(outgoing.call, f"the node stopped before the answer came ({error})")
        self._deadlines.clear()
        self.is_serving = False
        self._next_serving = NEVER
        self.timer.set(NEVER)

    def _cancelled(self, call: Request) -> None:
        self._finish(call, None, ServiceUnreachable("the call was cancelled before it was sent", target=call.target))

    def _unreachable(self, call: Request, why: str) -> None:
        self.counters["calls_unreachable"] += 1
        message = f"the application with session {call.target} cannot be reached: {why}. The call was not delivered"
        self._finish(call, None, ServiceUnreachable(message, target=call.target))

    def _lost(
        self, call: Request, why: str = "the connection to the called application broke before its answer came"
    ) -> None:
        self.counters["calls_lost"] += 1
        message = f"{why}. It may have acted on the call"
        self._finish(call, None, CallLost(message, request_id=call.request_id, target=call.target))

    def _timed_out(self, call: Request) -> None:
        self.counters["calls_timed_out"] += 1
        message = "the called application did not answer in time. It may have acted on the call, or still may"
        self._finish(call, None, CallTimeout(message, request_id=call.request_id, target=call.target))

    def _finish(self, call: Request, reply: bytes | None, error: CoordError | None) -> None:
        call.reply = reply
        call.error = error
        self._out.completed.append(call)
        if isinstance(call, QueuedCall):
            window = self._window_of(call)
            window.leave(call)
            if window.is_empty:
                del self._windows[call.target, call.service]
            elif window.waiting:
                self.timer.no_later_than(0)  # run `tick` as soon as possible, to send the next waiting call
