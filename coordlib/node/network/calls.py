"""
Calls from one application to another over the connections between the nodes. This module performs no I/O.

Applications are clients, which connect only to members and never to each other, so members relay their calls. Each
client has a `Calls` object, which sends the application's calls and delivers incoming calls to it. Each member has a
`CallRouter`, which forwards calls. `CallTracker` is the base class of both.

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
from collections.abc import Callable, Collection, Iterable
from typing import Final, Protocol, TypeAlias

from coordlib.errors import (
    Overloaded,
    UsageError,
)
from coordlib.machine import commands
from coordlib.node.actions import Actions, InboundCall, Source
from coordlib.node.timers import NEVER, Timer
from coordlib.wire.messages import BODY_SIZE_BYTES_MAX, CallStatus, RoutedReply

__all__ = ["BUDGET_MS_MAX", "NO_SESSION", "CallHandler", "CallNode", "CallTracker", "check_answer"]

BUDGET_MS_MAX: Final = 3_600_000
"""The longest time that a call waits, whatever its deadline, so that its table entry is eventually removed."""

NO_SESSION: Final = 0  # the target of a stop notice or an early call
_STALE_MAX: Final = 64  # how far the heap of deadlines may exceed twice the number of open calls before it is pruned


CallHandler: TypeAlias = Callable[[InboundCall], None]


class CallNode(Protocol):
    """The parts of a kernel that calls and gossip depend on."""

    def can_reach(self, source: Source) -> bool:
        """Return True if `source` is connected and belongs to this cluster."""

    def reachable_members(self) -> Iterable[str]:
        """Return the names of the reachable members, in the order in which they should be tried."""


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


class CallTracker:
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
