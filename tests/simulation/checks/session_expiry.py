"""Check in the world's true time that no session of a running process expires before its TTL.

It relies on neither a client's nor a leader's count: it reads keep-alives and their replies on the wire. So a process
that is paused, cut off or disconnected keeps its session for the whole TTL. Only a process that has ended may lose it
earlier.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

from coordlib.operations.request import SessionState, SessionView
from coordlib.testing.simulation.violation import Violation
from coordlib.wire.messages import Replies, ReplyStatus, RequestKind, Requests
from tests.simulation.checks.log_model import Observed
from tests.simulation.checks.marks import Marks

__all__ = ["Lifetimes"]

ROUNDING_MS = 3  # each clock that counts a part of a TTL shows whole milliseconds


class Lifetimes:
    """See the module's docstring."""

    def __init__(self, marks: Marks) -> None:
        self._marks = marks
        self._owners: dict[int, tuple[Observed, SessionView]] = {}
        self._renewed_ms: dict[int, int] = {}  # by session: its TTL began at this time or later
        self._keep_alives: dict[tuple[Observed, int], tuple[int, int]] = {}  # session, and when it was sent

    def opened(self, session: int, now_ms: int) -> None:
        self._renewed_ms[session] = now_ms

    def turned(self, client: Observed) -> None:
        view = client._kernel.session.view
        if view.session_id and view.session_id not in self._owners:
            self._owners[view.session_id] = (client, view)

    def sending(self, client: Observed, receiver: str, messages: Sequence[tuple[int, Any]]) -> None:
        for _, message in messages:
            if type(message) is Requests:
                for request in message.requests:
                    if request.kind == RequestKind.KEEP_ALIVE:
                        self._keep_alives[client, request.request_id] = (request.session, client.world.now)

    def received(self, client: Observed, messages: Sequence[tuple[int, Any]]) -> None:
        for _, message in messages:
            if type(message) is Replies:
                for reply in message.replies:
                    sent = self._keep_alives.pop((client, reply.request_id), None)
                    if sent is not None and reply.status == ReplyStatus.OK:
                        self._renewed_ms[sent[0]] = max(self._renewed_ms[sent[0]], sent[1])

    def expired(self, index: int, session: int) -> None:
        """Check a session that this entry lets expire."""
        if session not in self._owners:
            return  # its process has never heard of it
        owner, view = self._owners[session]
        world, ttl_ms = owner.world, owner.timing.session_ttl_ms
        passed_ms = world.now - self._renewed_ms[session]
        if passed_ms + ROUNDING_MS >= ttl_ms * 1000 // (1000 + world.clock.rate_error_permille_max):
            return
        if not owner.is_up:
            self._marks.hit("session_ended_with_process")
        elif view.state < SessionState.LOST:  # otherwise the owner has given it up
            raise Violation(
                "early expiry",
                f"entry {index} ends session {session} after {passed_ms} of {ttl_ms} ms, but {owner.name} still runs",
            )

    def check_beliefs(self, index: int, session: int) -> None:
        """Check that its owner does not rely on an expired session. Only an observer can compare the clocks."""
        if session in self._owners:
            owner, view = self._owners[session]
            clock = owner.clock()
            if owner.is_up and view.is_valid(clock):
                raise Violation(
                    "session belief",
                    f"entry {index} ends session {session} of {owner.name}, which relies on it for another "
                    f"{view.valid_until_ms - clock} ms",
                )
