"""
Retry queues, in which the callers of `@transactional` functions wait when they conflict.

A `@transactional` function is run again if another transaction has changed something that it read. Each run is an
*attempt*. If many callers update the same key, most attempts would conflict again, so the callers take turns instead.

A *subject* is the key, counter or stream that the callers conflict over, identified by the query (a `Part`) that reads
it. Its *queue lock* is a cluster lock, so it is granted in arrival order across all processes. A caller takes the queue
lock after a conflict (see `api.transactions.decorators`). Another caller that reads the subject in the meantime finds
the queue lock taken, and joins the queue (see `write_buffer`). Without conflicts, no queue lock is taken and a read
needs no extra request.

Safety never depends on a queue lock, because the commit always validates the reads. All failures here are therefore
ignored, and a waiter takes the queue lock away from a holder that is slow or dead.

Random back-off alone starves some callers of a hot key. A queue for only the losers is not enough either, because the
previous winner always starts first, and so would never join it.
"""

from __future__ import annotations

import zlib
from collections.abc import Iterable
from contextlib import suppress
from functools import partial
from typing import Final

from coordlib.api.base import Node
from coordlib.errors import CoordError, NoQuorum
from coordlib.machine import commands
from coordlib.machine.commands import Part
from coordlib.machine.lock_replies import ContenderRow
from coordlib.machine.locks import Locks
from coordlib.operations.request import OpGen, Request
from coordlib.operations.special_requests import GrantWait, Withdrawal
from coordlib.wire.messages import RequestKind

__all__ = ["RetryTicket"]

HOLD_MS_MAX: Final = 5000
"""The maximum time for which a holder may keep a queue lock before a waiter takes it away."""

SUBJECTS_MAX: Final = 16
"""The maximum number of subjects that one call queues for. It ignores any others."""


def _lock_of(subject: Part) -> bytes:
    """Return the name of the subject's queue lock. Processes of all versions must agree on it."""
    # If two subjects have the same checksum, they share a queue, which only costs time.
    return b"coordlib.turn.%08x" % zlib.crc32(repr(subject).encode())


class RetryTicket:
    """
    The queueing state of one call to a `@transactional` function, kept across its retries.

    A call acquires the queue locks for all its subjects at once, so calls cannot deadlock.

    Args:
        timeout_ms: The time that the call has for all its attempts.
        ignored: The subjects for which earlier calls of the function queued, but committed no write. A read of these
            never joins the queue, because readers do not conflict with each other.

    Attributes:
        subjects: The subjects that this call has queued for.
        may_wait: True if the current attempt may wait at a read. It is False while the attempt holds something that the
            holder of the queue lock might need.
        may_restart: True if an attempt that cannot wait should be abandoned, so that the next attempt can queue.
    """

    def __init__(self, node: Node, timeout_ms: int, ignored: set[Part]) -> None:
        self.subjects: list[Part] = []
        self.may_wait = True
        self.may_restart = True
        self._node = node
        self._ignored = ignored
        # How long this call lets a holder keep a queue lock, so that a dead holder costs only a fraction of its time.
        self._hold_ms = min(timeout_ms // 4, HOLD_MS_MAX)
        # Stop queueing `_hold_ms` before the timeout, to leave time for an attempt without the queue lock.
        self._deadline_ms = node.clock() + timeout_ms - self._hold_ms
        # While this call holds or waits for the queue locks, this describes how to release them. Otherwise it is None.
        self._withdrawal: Withdrawal | None = None

    def checks_for(self, subjects: Iterable[Part]) -> dict[Part, Part]:
        """
        Map each of a read's `subjects` to the condition that no other transaction holds its queue lock.

        Return no conditions if this call has queued already, or can neither wait nor restart in order to queue.
        """
        can_queue = self.may_wait or self.may_restart
        if self.subjects or not can_queue:
            return {}
        return {subject: Locks.is_free.part(_lock_of(subject)) for subject in subjects if subject not in self._ignored}

    def take_gen(self, shard: Node, subject: Part) -> OpGen[bool]:
        """
        Queue behind other transactions that conflict over `subject`, or over any earlier subject of this call.

        Return True if the call has queued, whether or not it got the queue locks. Return False without waiting if it
        had already queued for these subjects, or has run out of time. The caller should then back off before a retry.

        Args:
            shard: The node of the shard that holds the subject, where the queue locks are requested too.
        """
        if subject not in self.subjects and len(self.subjects) < SUBJECTS_MAX:
            self.subjects.append(subject)
            self.end()  # the locks are requested again, together with the new one
        has_queued_already = self._withdrawal is not None
        if has_queued_already or self._node.clock() >= self._deadline_ms:
            return False
        locks = sorted(set(map(_lock_of, self.subjects)))
        claim = Request(RequestKind.COMMAND, Locks.claim.encode(locks), self._deadline_ms)
        # Locks that are claimed together are released together, so naming the first one is enough.
        withdrawal = Withdrawal(claim, partial(Locks.release.encode, locks[0]))
        self._node = shard  # `end` must release the locks in the same shard
        self._withdrawal = withdrawal
        with suppress(CoordError):
            reply = yield claim
            is_granted, _token, _place_in_queue = commands.decode_reply(reply)
            while not is_granted and shard.clock() < self._deadline_ms:
                is_granted = yield from self._wait_gen(claim, locks)
        return True

    def _wait_gen(self, claim: Request, locks: list[bytes]) -> OpGen[bool]:
        """
        Wait briefly for the queue locks requested by `claim`, and return True if they were granted.

        If they were not, break any of those locks whose holder has kept it for too long.
        """
        view = claim.view  # the client's session in which the request was sent
        # Check on the holders twice within the time that they are allowed. The extra 1 ms keeps the wait above zero.
        until_ms = min(self._node.clock() + self._hold_ms // 2 + 1, self._deadline_ms)
        assert view is not None
        query = Locks.acquisition.encode(locks[0], view.session_id, claim.sequence)
        with suppress(NoQuorum):  # raised if the locks have not been granted by `until_ms`
            yield GrantWait(RequestKind.WAIT, query, until_ms, sequence=claim.sequence, view=view)
            return True
        for lock in locks:
            reply = yield Request(RequestKind.QUERY, Locks.contenders.encode(lock), self._deadline_ms)
            (rows,) = commands.decode_reply(reply)
            if any(ContenderRow.from_fields(row).held_ms >= self._hold_ms for row in rows):
                yield Request(RequestKind.COMMAND, Locks.seize.encode(lock), self._deadline_ms)
        return False

    def end(self) -> None:
        """Release this call's queue locks, or stop waiting for them. This is idempotent, and never blocks or raises."""
        if self._withdrawal is not None:
            self._node.submit(Withdrawal(self._withdrawal.command, self._withdrawal.undo))
            self._withdrawal = None
