"""
The client's side of local queries: choosing a member to ask, and switching to another if it does not respond.

Watches and the copies of sequential maps use local queries to poll for changes. Such a long poll is answered when
something changes, or after `LONG_POLL_MS`.

The application, through `ClientKernel`, submits *requests*. A request's `sequence` holds the log index that the member
must have applied before it answers. Requests with the same index and body ask the same *question*, and share one
*query*, which is the message that goes to the member.

This module performs no I/O. The member's side is in `node.member.local_queries`.
"""

from __future__ import annotations

from collections.abc import Collection
from typing import Final

from coordlib.config.model import Tuning
from coordlib.errors import CoordError, NoQuorum, Overloaded
from coordlib.machine import commands
from coordlib.node.actions import Actions
from coordlib.node.timers import NEVER, Timer
from coordlib.operations.request import Interruption, Request
from coordlib.quotas import too_large
from coordlib.wire.messages import BODY_SIZE_BYTES_MAX, LONG_POLL_MS, LocalQuery, LocalReply

__all__ = ["POLL_MS_MIN", "LocalClient"]

SILENCE_MS: Final = 3 * LONG_POLL_MS
"""How long to wait for an answer before assuming that the member has stalled or lost the query, and asking another."""

POLL_MS_MIN: Final = 2 * SILENCE_MS
"""The minimum timeout of a long poll, which leaves time to give up on one member and get an answer from the next."""


class _OpenQuery:
    """An outstanding local query, together with the requests that are waiting for its answer."""

    __slots__ = ("late_ms", "query", "requests")

    def __init__(self, query: LocalQuery, late_ms: int) -> None:
        self.query = query
        self.late_ms = late_ms  # when the member counts as unresponsive, unless it has answered
        self.requests: dict[Request, None] = {}


class LocalClient:
    """
    Sends the application's local queries to a member, and matches the replies to the waiting requests.

    All queries go to the same member. The first choice is this host's member, then a leader that has few clients, and
    then a follower, which is picked at random to spread the load. If the member cannot answer, does not respond or
    disconnects, all open queries are sent to another member.

    Args:
        out: Receives the completed requests.
        choice: A random number that determines which follower is picked.

    Attributes:
        member: The member that currently receives the queries, or None if no member is reachable.
        outgoing: The queries to send to `member`. The sender removes them.
        pending_count: The number of waiting requests.
        timer: Fires when `tick` should be called.
    """

    def __init__(self, out: Actions, tuning: Tuning, choice: int = 0) -> None:
        self.outgoing: list[LocalQuery] = []
        self.timer = Timer()
        self._out = out
        self._pending_max = tuning.requests_pending_max
        self.pending_count = 0

        # The choice of a member.
        self.member: str | None = None
        self._members: list[str] = []  # this and the next two are the arguments of the last call of `choose`
        self._leader = ""
        self._preferred = ""
        self._choice = choice  # incremented at each switch, so that the candidates take turns
        self._busy_until = 0  # until this time, the member is known to have queued this client's work

        self._last_number = 0  # the number of the latest query, by which its reply is matched
        # The open queries, by their number and by their (log index, body).
        self._by_number: dict[int, _OpenQuery] = {}
        self._by_question: dict[tuple[int, bytes], _OpenQuery] = {}

    def submit(self, request: Request, now: int) -> None:
        """
        Queue a local query for sending to a member. The request completes no later than its deadline.

        An `Interruption` is not sent. It completes the earlier request that it names, with an empty reply.
        """
        if isinstance(request, Interruption):
            interrupted = request.query
            open_query = self._by_question.get((interrupted.sequence, interrupted.body))
            if open_query is not None and interrupted in open_query.requests:
                self._finish(open_query, interrupted, b"", None)
            return
        if len(request.body) > BODY_SIZE_BYTES_MAX:
            request.error = too_large("the query", "entry_size_bytes_max", BODY_SIZE_BYTES_MAX, len(request.body))
            self._out.completed.append(request)
            return
        if self.pending_count >= self._pending_max:
            text = f"{self._pending_max} local queries of this process are waiting already; back off and retry"
            request.error = Overloaded(text)
            self._out.completed.append(request)
            return
        question = (request.sequence, request.body)
        open_query = self._by_question.get(question)
        if open_query is None:
            self._last_number += 1
            open_query = _OpenQuery(LocalQuery(self._last_number, *question), now + SILENCE_MS)
            self._by_number[self._last_number] = open_query
            self._by_question[question] = open_query
            self.outgoing.append(open_query.query)
        open_query.requests[request] = None
        self.pending_count += 1
        self.timer.no_later_than(min(request.deadline_ms, open_query.late_ms))

    def receive(self, member: str, reply: LocalReply, now: int) -> None:
        """Complete all the requests that share the query which `member` has answered."""
        open_query = self._by_number.get(reply.number)
        if open_query is None:
            return  # another member has answered, or no request is waiting any more
        if reply.body:
            is_success = commands.is_success(reply.body)
            for request in list(open_query.requests):
                error = None if is_success else commands.error_reply(reply.body)
                self._finish(open_query, request, reply.body, error)
            return
        # An empty reply means that the member cannot answer now. Ask another one, or the same one if there is no other.
        if member != self.member:
            return  # the queries have already moved to another member
        has_switched = self._switch_member(now)
        if not has_switched:
            open_query.late_ms = now + SILENCE_MS
            self.outgoing.append(open_query.query)

    def _finish(self, open_query: _OpenQuery, request: Request, reply: bytes | None, error: CoordError | None) -> None:
        request.reply = reply
        request.error = error
        self._out.completed.append(request)
        self.pending_count -= 1
        del open_query.requests[request]
        if not open_query.requests:
            query = open_query.query
            del self._by_number[query.number]
            del self._by_question[query.applied_index, query.body]

    # -- choosing the member

    def choose(self, members: Collection[str], leader: str, preferred: str, now: int) -> None:
        """
        Reconsider which member receives local queries, after a change of connections or of the leader.

        Args:
            members: The reachable members.
            leader: The current leader, or "" if it is unknown.
            preferred: This host's member, or else a leader that has few clients, or else "".
        """
        old_members = self._members
        old_leader = self._leader
        old_preferred = self._preferred
        self._members = list(members)
        self._leader = leader
        self._preferred = preferred

        # Go to the preferred member only when it has just connected or become preferred. Otherwise, every call would
        # send the queries back to a member that this client has left for not answering.
        is_preferred_new = preferred not in old_members or preferred != old_preferred
        if preferred in members and is_preferred_new:
            self.member = preferred
            self.ask_again(now)
        elif self.member not in members:
            self.member = None
            self._switch_member(now)
        elif self.member == leader and leader != preferred:
            # Take the load off the leader if a follower has just connected, or if the leader was picked unknowingly.
            has_new_member = len(members) > len(old_members)
            was_picked_unknowingly = not old_leader and not preferred
            if has_new_member or was_picked_unknowingly:
                self._switch_member(now)

    def _switch_member(self, now: int) -> bool:
        """Switch all queries to another member. Return False if there is no other member."""
        others = [name for name in self._members if name != self.member]
        if not others:
            return False
        followers = [name for name in others if name != self._leader]
        candidates = followers or others
        self._choice += 1
        self.member = candidates[self._choice % len(candidates)]
        self.ask_again(now)
        return True

    def member_is_busy(self, now: int) -> None:
        """Record that the current member has queued this client's work, so late answers do not mean it has failed."""
        self._busy_until = now + LONG_POLL_MS

    def ask_again(self, now: int) -> None:
        """Resend all open queries, because the member has lost them or has been replaced by another member."""
        self.outgoing = [open_query.query for open_query in self._by_number.values()]
        for open_query in self._by_number.values():
            open_query.late_ms = now + SILENCE_MS

    # -- time

    def tick(self, now: int) -> None:
        """Fail the requests whose deadline has passed, and switch members if the current one is not responding."""
        is_silent = False
        self.timer.set(NEVER)
        for open_query in list(self._by_number.values()):
            for request in list(open_query.requests):
                if now >= request.deadline_ms:
                    text = "no member could answer in time; nothing was changed. Check `coordlib status`"
                    self._finish(open_query, request, None, NoQuorum(text))
                else:
                    self.timer.no_later_than(request.deadline_ms)
            open_query.late_ms = max(open_query.late_ms, self._busy_until)
            if open_query.requests and now >= open_query.late_ms:
                is_silent = True
        if is_silent:
            has_switched = self._switch_member(now)
            if not has_switched:
                self.ask_again(now)
        for open_query in self._by_number.values():
            self.timer.no_later_than(open_query.late_ms)

    def fail_all(self, error: CoordError) -> None:
        for open_query in list(self._by_number.values()):
            for request in list(open_query.requests):
                self._finish(open_query, request, None, error)
