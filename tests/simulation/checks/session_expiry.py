"""
Check that the session of a running process never expires before its TTL has elapsed.

A process that is paused, partitioned or disconnected must keep its session for the whole TTL. A session may expire
early only if its owner has exited or has already abandoned the session.

The check trusts neither the client's clock nor the leader's. It observes keep-alives and their replies on the network,
and times them with the simulator's own clock.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

from coordlib.operations.request import SessionState, SessionView
from coordlib.testing.simulation.violation import Violation
from coordlib.wire.messages import Replies, ReplyStatus, RequestKind, Requests
from tests.simulation.checks.log_model import Observed
from tests.simulation.checks.marks import Marks

__all__ = ["SessionExpiryChecker"]

ROUNDING_MS = 3  # each clock that measures part of a TTL rounds to whole milliseconds


class SessionExpiryChecker:
    """Tracks when each session was last renewed, and checks that none expires early."""

    def __init__(self, marks: Marks) -> None:
        self._marks = marks
        self._owners: dict[int, tuple[Observed, SessionView]] = {}
        self._renewed_ms: dict[int, int] = {}  # session -> the earliest time at which its current TTL can have begun
        # (client, request id) -> (session, time sent)
        self._keep_alives: dict[tuple[Observed, int], tuple[int, int]] = {}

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
        """Check that the entry at `index` does not expire `session` too early."""
        if session not in self._owners:
            return  # the client never learned that the session was opened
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

    def check_owner_knows(self, index: int, session: int) -> None:
        """Check that a client has stopped relying on its session by the time the cluster expires that session."""
        if session in self._owners:
            owner, view = self._owners[session]
            clock = owner.clock()
            if owner.is_up and view.is_valid(clock):
                raise Violation(
                    "session belief",
                    f"entry {index} ends session {session} of {owner.name}, which relies on it for another "
                    f"{view.valid_until_ms - clock} ms",
                )
