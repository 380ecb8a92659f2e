"""Callers of `@transactional` functions take turns when they conflict.

A *subject* is what they conflict about, such as a key. Its turn is a lock of the cluster, so it is first come, first served
among all processes. A caller takes it after a conflict. A caller that reads the subject meanwhile finds it taken, and queues
up too. Without conflicts nobody takes a turn, and a read costs no further request.

Safety never rests on a turn: the commit checks the reads in any case. So every failure here is ignored, and a waiter takes the
turn away from a holder that is slow or dead.
"""

from __future__ import annotations

import zlib
from contextlib import suppress
from functools import partial
from typing import Final

from coordlib.api.core.base import Node
from coordlib.errors import CoordError, NoQuorum
from coordlib.machine import commands
from coordlib.machine.commands import Part
from coordlib.machine.locks import Locks
from coordlib.ops.request import GrantWait, OpGen, Request, Withdrawal
from coordlib.wire.messages import RequestKind

__all__ = ["Turn"]

HOLD_MS_MAX: Final = 5000
SUBJECTS_MAX: Final = 16


def _lock_of(subject: Part) -> bytes:
    return b"coordlib.turn.%08x" % zlib.crc32(repr(subject).encode())  # a collision only costs time


class Turn:
    """
    The turn of one call, over all its runs. It has all its subjects or none, so turns cannot deadlock.

    Args:
        ignored: Subjects that do not make a reader queue up.

    Attributes:
        may_wait: Whether the present run may wait at a read. It may not while it holds what the turn's holder may need.
        may_restart: Whether such a run is given up instead, so that the next one has the turn.
    """

    def __init__(self, node: Node, timeout_ms: int, ignored: set[Part]) -> None:
        self.subjects: list[Part] = []
        self.may_wait = self.may_restart = True
        self._node = node
        self._ignored = ignored
        self._hold_ms = min(timeout_ms // 4, HOLD_MS_MAX)  # after so long a holder loses its turn
        self._deadline_ms = node.clock() + timeout_ms - self._hold_ms  # the rest is for a run without it
        self._withdrawal: Withdrawal | None = None

    def check_for(self, subject: Part) -> Part | None:
        """The condition that nobody has the turn for this subject. None: a read need not ask."""
        if self.subjects or subject in self._ignored or not (self.may_wait or self.may_restart):
            return None
        return Locks.is_free.part(_lock_of(subject))

    def take_gen(self, shard: Node, subject: Part) -> OpGen[bool]:
        """Wait for the turn, for this subject and all earlier ones. False: there was nothing new to wait for."""
        if subject not in self.subjects and len(self.subjects) < SUBJECTS_MAX:
            self.subjects.append(subject)
            self.end()
        if self._withdrawal is not None or self._node.clock() >= self._deadline_ms:
            return False
        locks = sorted(set(map(_lock_of, self.subjects)))
        ask = Request(RequestKind.COMMAND, Locks.claim.encode(locks), self._deadline_ms)
        self._node, self._withdrawal = shard, Withdrawal(ask, partial(Locks.release.encode, locks[0]))
        with suppress(CoordError):
            is_granted, _, _ = commands.decode_reply((yield ask))
            while not is_granted and shard.clock() < self._deadline_ms:
                is_granted = yield from self._wait_gen(ask, locks)
        return True

    def _wait_gen(self, ask: Request, locks: list[bytes]) -> OpGen[bool]:
        """Wait for a while. Returns whether the wait is over."""
        view, until_ms = ask.view, min(self._node.clock() + self._hold_ms // 2 + 1, self._deadline_ms)
        assert view is not None
        query = Locks.acquisition.encode(locks[0], view.session_id, ask.sequence)
        with suppress(NoQuorum):
            yield GrantWait(RequestKind.WAIT, query, until_ms, sequence=ask.sequence, view=view)
            return True
        for lock in locks:
            reply = yield Request(RequestKind.QUERY, Locks.contenders.encode(lock), self._deadline_ms)
            (rows,) = commands.decode_reply(reply)
            if any(held_ms >= self._hold_ms for _, _, _, held_ms, *_ in rows):
                yield Request(RequestKind.COMMAND, Locks.seize.encode(lock), self._deadline_ms)
        return False

    def end(self) -> None:
        """Pass the turn on, or leave the queue. Idempotent. It neither blocks nor raises."""
        if self._withdrawal is not None:
            self._node.submit(Withdrawal(self._withdrawal.command, self._withdrawal.undo))
            self._withdrawal = None
