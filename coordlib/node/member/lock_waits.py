"""
The requests that wait on the leader for a lock to be granted. This module performs no I/O.

A client acquires a lock with a command. If the lock is taken, the client then sends a *wait*, which is a request that
the leader holds until that attempt has an outcome. An attempt is identified by the session and the sequence number of
its command.

An `Asker` says where to send a reply. It is the client's route if the client is connected to this member, and a tuple
(member name, route) if another member has forwarded the request.
"""

from __future__ import annotations

from collections.abc import Callable

from coordlib.config.model import Tuning
from coordlib.errors import CoordError, Overloaded
from coordlib.machine.machine import Machine
from coordlib.node.actions import Asker
from coordlib.node.member.waiting import WaitingRequest
from coordlib.wire.messages import ReplyStatus, WireRequest

__all__ = ["LockWaits"]


class LockWaits:
    """
    Holds each wait until its attempt to acquire a lock has an outcome, and then answers it.

    Args:
        counters: The counters of the `RequestService`, in which "waits" is updated.
        reply: Sends a reply, given its recipient, request id, status and body.
        refuse: Answers a request with an error.

    Attributes:
        by_session: The waits by session, then by sequence number, and then by request id. A wait that is resent on
            another route replaces the original.
        count: The total number of waits.
    """

    def __init__(
        self,
        tuning: Tuning,
        machine: Machine,
        counters: dict[str, int],
        reply: Callable[[Asker, int, int, bytes], None],
        refuse: Callable[[Asker, WireRequest, CoordError], None],
    ) -> None:
        self._tuning = tuning
        self._machine = machine
        self._counters = counters
        self._reply = reply
        self._refuse = refuse
        self.reset()

    def reset(self) -> None:
        """Discard all waits without answering them."""
        self.by_session: dict[int, dict[int, dict[int, WaitingRequest]]] = {}
        self.count = 0
        self._sessions_by_route: dict[Asker, set[int]] = {}  # so that `client_gone` can find a client's waits

    def all_waiting(self) -> list[WaitingRequest]:
        waiting: list[WaitingRequest] = []
        for by_sequence in self.by_session.values():
            for by_id in by_sequence.values():
                waiting += by_id.values()
        return waiting

    def answer_or_hold(self, asker: Asker, request: WireRequest) -> None:
        """Answer a wait if its attempt has an outcome, and hold it otherwise."""
        reply = self._machine.query_unless_pending(request.body)
        if reply is not None:
            self._reply(asker, request.request_id, ReplyStatus.OK, reply)
            return
        if self.count >= self._tuning.lock_waits_max:
            self._refuse(asker, request, Overloaded("too many waiters; back off and retry"))
            return
        by_sequence = self.by_session.setdefault(request.session, {})
        by_id = by_sequence.setdefault(request.sequence, {})
        is_forwarded = isinstance(asker, tuple)
        if not is_forwarded:
            self._sessions_by_route.setdefault(asker, set()).add(request.session)
        if request.request_id not in by_id:
            self._counters["waits"] += 1
            self.count += 1
        by_id[request.request_id] = WaitingRequest(asker, request)

    def wake(self, session: int, sequence: int) -> None:
        """Answer the waits for an attempt that has been granted or withdrawn. If it is still pending, keep them."""
        for asker, request in self._take(session, sequence):
            self.answer_or_hold(asker, request)

    def _take(self, session: int, sequence: int) -> list[WaitingRequest]:
        """Remove and return the waits for one attempt."""
        by_sequence = self.by_session.get(session, {})
        by_id = by_sequence.pop(sequence, {})
        if not by_sequence:
            self.by_session.pop(session, None)
        self.count -= len(by_id)
        return list(by_id.values())

    def session_ended(self, session: int, latest_asker: Asker | None) -> None:
        """Answer the waits of a session that has ended, and forget that it used its last route, `latest_asker`."""
        for sequence in list(self.by_session.get(session, ())):
            self.wake(session, sequence)
        if latest_asker is not None and latest_asker in self._sessions_by_route:
            self._sessions_by_route[latest_asker].discard(session)

    def client_gone(self, route: bytes) -> None:
        """
        Discard the waits of a disconnected client, which resends them on reconnecting.

        This is not called for clients whose requests are forwarded by another member. Their waits are kept until the
        attempt has an outcome or the session expires.
        """
        for session in sorted(self._sessions_by_route.pop(route, ())):
            for sequence in list(self.by_session.get(session, ())):
                for wait in self._take(session, sequence):
                    if wait.asker != route:
                        self.answer_or_hold(wait.asker, wait.request)  # it came by another route, so keep it
