"""
Linearizable reads that a follower answers, for its own application or for a client. Sans-I/O.

The leader gets one small question for all reads of a round: how far is the log applied? It answers as for any read, when its
leadership is confirmed. Then each read is a local query that waits for this index (`node.local`). If the follower is too
slow, the leader answers the read after all.

Invariant: the question for the index leaves after the read has begun. So the index covers every write that had ended before.

Source: Thesis §6.4 (ReadIndex).
"""

from __future__ import annotations

from functools import partial
from typing import Final

from coordlib.cbor import encode
from coordlib.config import Tuning
from coordlib.errors import CoordError
from coordlib.machine import commands
from coordlib.machine.counters import Counters
from coordlib.machine.maps import Maps
from coordlib.machine.transactions import Transactions
from coordlib.node.effects import Effects
from coordlib.node.local import LocalClient
from coordlib.node.request import Request
from coordlib.node.session import SessionClient
from coordlib.wire.messages import RequestKind

__all__ = ["FollowerReads"]

PATIENCE_MS: Final = 200
"""A read waits so long for a follower."""

AVOID_MS: Final = 5000
"""After a follower has failed to answer, the leader gets all reads for so long."""

# These never wait, and need neither the leader's clock nor its cursors.
_QUERIES: Final = (Maps.get, Maps.get_versioned, Maps.contains, Maps.size, Counters.value)
_NUMBERS: Final = tuple(encode(query.number) for query in _QUERIES)
_INDEX: Final = Transactions.read.encode()


class FollowerReads:
    """
    See the module's docstring.

    Attributes:
        count: Reads that are under way. While there are any, the kernel calls `advance` in each step.
        answered: Reads that a follower has answered so far.
    """

    def __init__(self, session: SessionClient, local: LocalClient, out: Effects, tuning: Tuning) -> None:
        self.count = self.answered = 0
        self._session = session
        self._local = local
        self._out = out
        self._count_max = tuning.requests_pending_max if tuning.follower_reads else 0
        self._avoid_until = 0
        self._new: dict[int, list[Request]] = {}  # by deadline
        self._asked: dict[Request, list[Request]] = {}  # question for the index, or local query -> its reads
        self._ended: list[Request] = []  # of `_asked`

    def take(self, read: Request, now: int) -> bool:
        """Take a request if a follower can answer it. Returns False if it is for the leader."""
        if (
            self.count >= self._count_max
            or read.kind != RequestKind.QUERY
            or read.view is not None
            or now < self._avoid_until
            or not read.body.startswith(_NUMBERS, 1)
        ):
            return False
        self.count += 1
        self._new.setdefault(read.deadline_ms, []).append(read)
        return True

    def advance(self, now: int) -> None:
        """Ask for the index of new reads, and go on with those that have got an answer."""
        for deadline_ms, reads in self._new.items():
            self._session.submit(self._track(Request(RequestKind.QUERY, _INDEX, deadline_ms), reads), now)
        self._new = {}
        ended, self._ended = self._ended, []
        for step in ended:
            reads = self._asked.pop(step)
            if step.kind == RequestKind.LOCAL_QUERY:
                self._follower_answered(step, reads[0], now)
            elif step.reply is None:
                self._end(reads, None, step.error)
            else:
                _, index = commands.decode_reply(step.reply)
                for read in reads:
                    deadline_ms = min(read.deadline_ms, now + PATIENCE_MS)
                    query = Request(RequestKind.LOCAL_QUERY, read.body, deadline_ms, sequence=index)
                    self._local.submit(self._track(query, [read]), now)

    def _track(self, step: Request, reads: list[Request]) -> Request:
        self._asked[step] = reads
        step.wake = partial(self._wake, step)
        return step

    def _wake(self, step: Request) -> None:
        step.wake = None  # no circle of references is left
        self._ended.append(step)

    def _follower_answered(self, query: Request, read: Request, now: int) -> None:
        if query.error is None:
            self.answered += 1
            self._end([read], query.reply, None)
            return
        if query.reply is None:
            self._avoid_until = now + AVOID_MS
        self.count -= 1
        self._session.submit(read, now)

    def _end(self, reads: list[Request], reply: bytes | None, error: CoordError | None) -> None:
        self.count -= len(reads)
        for read in reads:
            read.reply, read.error = reply, error
        self._out.completed += reads

    def fail_all(self, error: CoordError) -> None:
        """The node stops."""
        for reads in (*self._new.values(), *self._asked.values()):
            self._end(reads, None, error)
        self._new, self._asked = {}, {}
