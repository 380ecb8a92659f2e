"""The client's side of local queries: which member it asks, and what it does if that member is silent. Sans-I/O.

See `node.member.local_queries`.
"""

from __future__ import annotations

from collections.abc import Collection
from typing import Final

from coordlib.config import Tuning
from coordlib.errors import CoordError, NoQuorum, Overloaded
from coordlib.machine import commands
from coordlib.node.common.effects import Effects
from coordlib.node.common.timers import NEVER, Timer
from coordlib.ops.request import Interruption, Request
from coordlib.quotas import too_large
from coordlib.wire.messages import BODY_SIZE_BYTES_MAX, WAIT_MS, LocalQuery, LocalReply

__all__ = ["POLL_MS_MIN", "LocalClient"]

SILENCE_MS: Final = 3 * WAIT_MS
"""A member that has not answered for so long is stalled, or has lost the query: ask another one."""

POLL_MS_MIN: Final = 2 * SILENCE_MS
"""A long poll needs so much time to leave a silent member, and to get the answer of the next one."""


class _Asked:
    """A query of this process, and the requests that wait for its answer."""

    __slots__ = ("late_ms", "query", "requests")

    def __init__(self, query: LocalQuery, late_ms: int) -> None:
        self.query = query
        self.late_ms = late_ms
        self.requests: dict[Request, None] = {}


class LocalClient:
    """
    The local queries of this process's application.

    It asks one member and stays with it: that of its own host, or else a leader that has few clients, or else a follower, and
    not the same in each process. If that member cannot tell, is silent or gone, it asks all open queries of another one.

    Args:
        out: Takes the requests that have ended.
        choice: A random number.

    Attributes:
        member: That is asked now; None: none can be reached.
        outgoing: Queries for this member. The sender removes them.
        pending_count: Requests that wait.
        timer: For `tick`.
    """

    def __init__(self, out: Effects, tuning: Tuning, choice: int = 0) -> None:
        self.outgoing: list[LocalQuery] = []
        self.timer = Timer()
        self._out = out
        self._pending_max = tuning.requests_pending_max
        self.pending_count = 0
        self._members: list[str] = []
        self.member: str | None = None
        self._leader = self._preferred = ""
        self._choice = choice
        self._number = 0
        self._asked: dict[int, _Asked] = {}
        self._by_question: dict[tuple[int, bytes], _Asked] = {}

    def submit(self, request: Request, now: int) -> None:
        """Take a request. It ends at its deadline at the latest."""
        if isinstance(request, Interruption):
            request = request.query
            asked = self._by_question.get((request.sequence, request.body))
            if asked is not None and request in asked.requests:
                self._end(asked, request, b"", None)
            return
        if len(request.body) > BODY_SIZE_BYTES_MAX:
            request.error = too_large(
                "the query", "entry_size_bytes_max", BODY_SIZE_BYTES_MAX, len(request.body)
            )
            self._out.completed.append(request)
            return
        if self.pending_count >= self._pending_max:
            text = (
                f"{self._pending_max} local queries of this process are waiting already; back off and retry"
            )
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
            return  # another member has answered, or nobody waits any more
        if reply.body:
            is_success = commands.is_success(reply.body)
            for request in list(asked.requests):
                self._end(
                    asked, request, reply.body, None if is_success else commands.error_reply(reply.body)
                )
        elif member == self.member and not self._leave(now):
            asked.late_ms = now + SILENCE_MS
            self.outgoing.append(asked.query)

    def _end(self, asked: _Asked, request: Request, reply: bytes | None, error: CoordError | None) -> None:
        request.reply, request.error = reply, error
        self._out.completed.append(request)
        self.pending_count -= 1
        del asked.requests[request]
        if not asked.requests:
            del self._asked[asked.query.number], self._by_question[asked.query[1:]]

    # -- the member that is asked

    def choose(self, members: Collection[str], leader: str, preferred: str, now: int) -> None:
        """Note which members can be reached, who leads, and which one to ask if it answers."""
        has_more = len(members) > len(self._members)
        chose_blindly = not self._leader and not preferred  # before it knew who leads
        is_preferred_new = preferred in members and (
            preferred not in self._members or preferred != self._preferred
        )
        self._members, self._leader, self._preferred = list(members), leader, preferred
        if is_preferred_new:
            self.member = preferred
            self.ask_again(now)
        elif self.member not in members:
            self.member = None
            self._leave(now)
        elif (has_more or chose_blindly) and self.member == leader != preferred:
            self._leave(now)

    def _leave(self, now: int) -> bool:
        """Ask another member from now on. False: there is none."""
        others = [name for name in self._members if name != self.member]
        others = [name for name in others if name != self._leader] or others
        if not others:
            return False
        self._choice += 1
        self.member = others[self._choice % len(others)]
        self.ask_again(now)
        return True

    def ask_again(self, now: int) -> None:
        """The member has lost all queries, or is another one."""
        self.outgoing = [asked.query for asked in self._asked.values()]
        for asked in self._asked.values():
            asked.late_ms = now + SILENCE_MS

    # -- time

    def tick(self, now: int) -> None:
        """End requests at their deadlines, and leave a member that is silent."""
        is_silent = False
        self.timer.set(NEVER)
        for asked in list(self._asked.values()):
            for request in list(asked.requests):
                if now >= request.deadline_ms:
                    text = "no member could answer in time; nothing was changed. Look at `coordlib status`"
                    self._end(asked, request, None, NoQuorum(text))
                else:
                    self.timer.no_later_than(request.deadline_ms)
            is_silent = is_silent or (bool(asked.requests) and now >= asked.late_ms)
        if is_silent and not self._leave(now):
            self.ask_again(now)
        for asked in self._asked.values():
            self.timer.no_later_than(asked.late_ms)

    def fail_all(self, error: CoordError) -> None:
        for asked in list(self._asked.values()):
            for request in list(asked.requests):
                self._end(asked, request, None, error)
