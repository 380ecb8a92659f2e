"""
The client's side of local queries: choosing a member to ask, and switching to another if it does not respond.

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
from coordlib.wire.messages import BODY_SIZE_BYTES_MAX, WAIT_MS, LocalQuery, LocalReply

__all__ = ["POLL_MS_MIN", "LocalClient"]

SILENCE_MS: Final = 3 * WAIT_MS
"""How long to wait for an answer before assuming that the member has stalled or lost the query, and asking another."""

POLL_MS_MIN: Final = 2 * SILENCE_MS
"""The minimum timeout of a long poll, which leaves time to give up on one member and get an answer from the next."""


class _Asked:
    """An outstanding local query, together with the requests that are waiting for its answer."""

    __slots__ = ("late_ms", "query", "requests")

    def __init__(self, query: LocalQuery, late_ms: int) -> None:
        self.query = query
        self.late_ms = late_ms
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
        self._members: list[str] = []
        self.member: str | None = None
        self._leader = self._preferred = ""
        self._choice = choice
        self._number = self._busy_until = 0
        self._asked: dict[int, _Asked] = {}
        self._by_question: dict[tuple[int, bytes], _Asked] = {}

    def submit(self, request: Request, now: int) -> None:
        """Queue a local query for sending to a member. The request completes no later than its deadline."""
        if isinstance(request, Interruption):
            request = request.query
            asked = self._by_question.get((request.sequence, request.body))
            if asked is not None and request in asked.requests:
                self._end(asked, request, b"", None)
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
        asked = self._by_question.get(question)
        if asked is None:
            self._number += 1
            asked = _Asked(LocalQuery(self._number, *question), now + SILENCE_MS)
            self._asked[self._number] = self._by_question[question] = asked
            self.outgoing.append(asked.query)
        asked.requests[request] = None
        self.pending_count += 1
        self.timer.no_later_than(min(request.deadline_ms, asked.late_ms))

    def receive(self, member: str, reply: LocalReply, now: int) -> None:
        asked = self._asked.get(reply.number)
        if asked is None:
            return  # another member has answered, or no request is waiting any more
        if reply.body:
            is_success = commands.is_success(reply.body)
            for request in list(asked.requests):
                self._end(asked, request, reply.body, None if is_success else commands.error_reply(reply.body))
        elif member == self.member and not self._switch_member(now):
            asked.late_ms = now + SILENCE_MS
            self.outgoing.append(asked.query)

    def _end(self, asked: _Asked, request: Request, reply: bytes | None, error: CoordError | None) -> None:
        request.reply = reply
        request.error = error
        self._out.completed.append(request)
        self.pending_count -= 1
        del asked.requests[request]
        if not asked.requests:
            del self._asked[asked.query.number], self._by_question[asked.query[1:]]

    # -- choosing the member

    def choose(self, members: Collection[str], leader: str, preferred: str, now: int) -> None:
        """Reconsider which member receives local queries, given the reachable `members` and the current `leader`."""
        has_more = len(members) > len(self._members)
        chose_blindly = not self._leader and not preferred  # the leader was not known yet
        is_preferred_new = preferred in members and (preferred not in self._members or preferred != self._preferred)
        self._members = list(members)
        self._leader = leader
        self._preferred = preferred
        if is_preferred_new:
            self.member = preferred
            self.ask_again(now)
        elif self.member not in members:
            self.member = None
            self._switch_member(now)
        elif (has_more or chose_blindly) and self.member == leader != preferred:
            self._switch_member(now)

    def _switch_member(self, now: int) -> bool:
        """Switch all queries to another member. Return False if there is no other member."""
        others = [name for name in self._members if name != self.member]
        others = [name for name in others if name != self._leader] or others
        if not others:
            return False
        self._choice += 1
        self.member = others[self._choice % len(others)]
        self.ask_again(now)
        return True

    def member_is_busy(self, now: int) -> None:
        """Record that the current member has queued this client's work, so late answers do not mean it has failed."""
        self._busy_until = now + WAIT_MS

    def ask_again(self, now: int) -> None:
        """Resend all open queries, because the member has lost them or has been replaced by another member."""
        self.outgoing = [asked.query for asked in self._asked.values()]
        for asked in self._asked.values():
            asked.late_ms = now + SILENCE_MS

    # -- time

    def tick(self, now: int) -> None:
        """Fail the requests whose deadline has passed, and switch members if the current one is not responding."""
        is_silent = False
        self.timer.set(NEVER)
        for asked in list(self._asked.values()):
            for request in list(asked.requests):
                if now >= request.deadline_ms:
                    text = "no member could answer in time; nothing was changed. Check `coordlib status`"
                    self._end(asked, request, None, NoQuorum(text))
                else:
                    self.timer.no_later_than(request.deadline_ms)
            asked.late_ms = max(asked.late_ms, self._busy_until)
            is_silent = is_silent or (bool(asked.requests) and now >= asked.late_ms)
        if is_silent and not self._switch_member(now):
            self.ask_again(now)
        for asked in self._asked.values():
            self.timer.no_later_than(asked.late_ms)

    def fail_all(self, error: CoordError) -> None:
        for asked in list(self._asked.values()):
            for request in list(asked.requests):
                self._end(asked, request, None, error)
