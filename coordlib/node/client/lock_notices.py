"""
The leader's notices that a lock was granted or broken, and the requests that wait for them.

The leader sends a notice without being asked, so a waiter normally gets its lock without a further request. A notice
identifies an acquisition by the session and the sequence of the command that requested the lock. A lock is *broken*
when it is taken from its holder by force. `SessionClient` passes both the notices and the waiting requests here.

Without notices, each session would need a standing request, which would cost every idle process a read every few
seconds.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Final

from coordlib import cbor
from coordlib.errors import CoordError
from coordlib.machine import commands
from coordlib.machine.lock_replies import AcquisitionState
from coordlib.operations.request import Request, SessionView
from coordlib.wire.messages import RequestKind

__all__ = ["LockNotices"]

NOTICES_MAX: Final = 256
"""
The maximum number of the leader's notices about granted or broken locks that a client remembers.

Dropping an older notice only causes a delay. A waiting client eventually asks the leader about its lock, and the leader
repeats its notices about broken locks.
"""


class LockNotices:
    """
    The part of a client that passes each notice on to the lock's waiter or holder.

    The notices themselves are stored in the `SessionView`, the state that a session shares with the application's
    threads, because those threads read them too.

    Args:
        answer: Completes a waiting request with the given reply.
    """

    def __init__(self, answer: Callable[[Request, bytes], None]) -> None:
        self._answer = answer
        self._waits: dict[int, Request] = {}  # by sequence

    def add_wait(self, wait: Request, view: SessionView) -> bool:
        """Answer `wait` as soon as its lock is granted. Return True if the notice has yet to arrive."""
        self._waits[wait.sequence] = wait
        if wait.sequence not in view.notices:
            return True
        self._end_wait(wait, view)
        return False

    def discard_wait(self, request: Request) -> None:
        """Stop tracking `request`, if it is waiting for a notice."""
        if self._waits.get(request.sequence) is request:
            del self._waits[request.sequence]

    def receive(self, body: bytes, view: SessionView) -> Request | None:
        """
        Record a notice and answer the lock's waiter. If a held lock was broken, return a request that wakes its holder.

        A notice states a committed fact, so it does no harm if it is late, repeated, or sent by a deposed leader.
        """
        try:
            session, sequence, token, is_broken = map(int, commands.decode_reply(body)[:4])
        except CoordError, ArithmeticError, TypeError, ValueError:
            return None  # ignore a malformed notice, which is as harmless as a lost one
        if session != view.session_id:
            return None
        # The notice of a grant may arrive after the notice that the lock was broken, and must not overwrite it. `max`
        # ensures that, because (token, True) is greater than (token, False).
        earlier = view.notices.get(sequence, (0, False))
        view.notices[sequence] = max((token, bool(is_broken)), earlier)
        if sequence in self._waits:
            self._end_wait(self._waits[sequence], view)
        # Look up the grant only after storing the notice. The thread that acquires the lock does the reverse: it adds
        # its grant and then reads the notices. At least one of the two threads therefore sees both, and no break is
        # missed.
        grant = view.grants.get(sequence)
        # Drop the oldest notice only now, because it may be the one that `_end_wait` has just read.
        if len(view.notices) > NOTICES_MAX:
            oldest = next(iter(view.notices))
            del view.notices[oldest]
        if not is_broken or grant is None:
            return None
        # The client does not call the holder itself. It reports this dummy request as completed, without ever sending
        # it, and the thread that runs the client then calls `wake`, as it does for every completed request.
        wake_up = Request(RequestKind.WAIT, b"")
        wake_up.wake = grant.broken
        return wake_up

    def _end_wait(self, wait: Request, view: SessionView) -> None:
        """Answer `wait` with the reply that the query `Locks.acquisition` gives for a held lock."""
        token, _is_broken = view.notices[wait.sequence]
        # The fields are the status (0 for success), the state, the fencing token and the place in the queue.
        self._answer(wait, cbor.encode((0, AcquisitionState.HELD, token, 0)))
