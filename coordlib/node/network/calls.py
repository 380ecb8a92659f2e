"""
The protocol for calls from one application to another, and the bookkeeping that its two sides share.

Applications are clients, which connect only to members and never to each other, so members relay their calls.
`call_client` sends and receives an application's calls, and `call_router` relays them on a member. None of these
modules performs I/O.

An application is addressed by the id of its session with the cluster. A call's route is a member's name as a str, or a
client's connection as bytes. If an application accepts calls, its client sends a `Serving` message to every connected
member, which gives those members a route to the session::

    caller ───▶ member ───▶ callee                the member is connected to both
    caller ───▶ member ───▶ member ───▶ callee    no member reaches both

A client tries the leader first and then the other members. A member that has no route tries the other members. They
forward the call only to their own clients, so it cannot loop. A call is retried on another route only if it was
definitely not delivered. A call that may have been delivered is never resent, because only the caller can judge whether
that is safe.

Each hop gives a call a new id, and a *budget*, which is the time that remains until the caller stops waiting.

Invariant: an application receives a call at most once, and only for its current session.

Invariant: a call fails as "unreachable" only if no application has received it or ever will. A lost connection does not
prove that, since the call may still arrive.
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
from coordlib.node.actions import InboundCall, Source
from coordlib.node.timers import NEVER, Timer
from coordlib.wire.messages import BODY_SIZE_BYTES_MAX, CallStatus, RoutedReply

__all__ = ["BUDGET_MS_MAX", "NO_SESSION", "CallHandler", "CallNode", "CallTracker", "check_answer"]

BUDGET_MS_MAX: Final = 3_600_000
"""The longest time that a call waits, whatever its deadline, so that its table entry is eventually removed."""

NO_SESSION: Final = 0
"""
The session id that no application has. A call to it is one of two special messages:

* From a member, it is a stop notice, which says that the member is about to stop. See `CallRouter.begin_drain`.
* From a client, it wraps an early call, which waits for a transaction to commit. See `Calls.send_early`.
"""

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
    Assigns ids to the calls of one node, tracks their deadlines, and detects duplicates. Not thread-safe.

    The owner keeps its open calls in dicts keyed by id, which it registers in `tables`. To finish a call, it only
    removes the call from its table. The deadline stays in the heap until it passes, or until `new_id` prunes the heap.

    Attributes:
        timer: Fires when the owner should call `take_overdue`.
        tables: The owner's tables of open calls, by the name under which `sizes` reports them.
        stopping: The members that have sent a stop notice.
    """

    def __init__(self, node: CallNode, random_bytes: Callable[[int], bytes]) -> None:
        self.timer = Timer()
        self.tables: dict[str, Collection[int]] = {}
        self.stopping: set[Source] = set()
        self._node = node
        self._random_bytes = random_bytes
        self._last_id = 0  # 0 until the first id is assigned
        self._deadlines: list[tuple[int, int]] = []  # a heap of (deadline in ms, id), including finished calls
        self._highest_id_from: dict[Source, int] = {}  # an incoming call is new only if its id is higher
        self.counters = dict.fromkeys(("calls_overloaded", "calls_repeated", "replies_unknown"), 0)

    @property
    def sizes(self) -> dict[str, int]:
        return {name: len(table) for name, table in self.tables.items()}

    def usable_members(self) -> list[str]:
        """Return the reachable members that are not about to stop, in the order in which to try them."""
        return [name for name in self._node.reachable_members() if name not in self.stopping]

    def is_new(self, source: Source, call_id: int) -> bool:
        """Record that a call has arrived, and return False if it is a duplicate."""
        if call_id <= self._highest_id_from.get(source, 0):
            self.counters["calls_repeated"] += 1
            return False
        self._highest_id_from[source] = call_id
        return True

    def forget_source(self, source: Source) -> None:
        """Forget the call ids and any stop notice of `source`, which may have restarted."""
        self._highest_id_from.pop(source, None)
        self.stopping.discard(source)

    def overloaded_reply(self, call_id: int, why: str) -> RoutedReply:
        """Count a call that is refused for lack of room, and return the reply to it."""
        self.counters["calls_overloaded"] += 1
        error = Overloaded(f"{why}; back off and retry")
        return RoutedReply(call_id, CallStatus.ERROR, commands.encode_error(error))

    def new_id(self, deadline_ms: int) -> int:
        """Allocate a new call id, and schedule the call to time out at `deadline_ms`."""
        if not self._last_id:
            # Start at a random value, so that a late answer to an earlier run of this process cannot match a call of
            # this run.
            self._last_id = int.from_bytes(self._random_bytes(4), "big")
        self._last_id += 1
        deadlines = self._deadlines
        tables = self.tables.values()
        if len(deadlines) > 2 * sum(map(len, tables)) + _STALE_MAX:
            # Most deadlines belong to finished calls, so keep only those of the open ones.
            deadlines[:] = [(at_ms, id) for at_ms, id in deadlines if any(id in table for table in tables)]
            heapq.heapify(deadlines)
        heapq.heappush(deadlines, (deadline_ms, self._last_id))
        self.timer.no_later_than(deadline_ms)
        return self._last_id

    def take_overdue(self, now: int) -> list[int]:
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

    def clear_deadlines(self) -> None:
        self._deadlines.clear()
