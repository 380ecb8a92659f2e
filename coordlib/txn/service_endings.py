"""
The memory of service branches that have ended, with which a service answers late and repeated messages.

A *branch* is one transaction's work in one service, and has a *database branch* in each database that it uses.
`coordlib.txn.service` defines the messages and the replies.

A late message must never begin an ended branch again. But the memory is bounded, and a forgotten branch looks like a
new one. So the service refuses to begin a branch unless its transaction is newer than all forgotten ones *of the same
initiator's session*. A session's transaction ids (gtids) always increase, whatever its clock does, so this is safe no
matter when a branch is forgotten. Any other message to a forgotten branch is answered as it would be after a restart.

Forgetting a branch after `KEEP_MS` refuses no valid call. A refused transaction began before the forgotten branch
ended, so it is older than the longest timeout. The times in the gtids play no part in this, because an initiator's
estimate of the time can be far ahead or behind. The age is measured here, and does not follow a jump of the clock.

A valid call can only be refused when a memory limit is reached. If there are more than `ENDED_MAX` ended branches, the
oldest is forgotten early. If more than `ENDED_MAX` sessions have forgotten branches, the least recent session is
dropped, and its last forgotten gtid becomes the limit for all sessions.
"""

from __future__ import annotations

from collections import OrderedDict
from dataclasses import dataclass
from typing import Final

from coordlib.config.model import TRANSACTION_TIMEOUT_MS_MAX
from coordlib.txn.branches import Finish
from coordlib.txn.gtid import session_of
from coordlib.txn.service import ServiceCall, ServiceReply, Status, Verb
from coordlib.txn.service_record import Key

__all__ = ["ENDED_MAX", "ENDED_REPLY", "KEEP_MS", "EndedBranch", "EndedBranches", "finish_reply"]

ENDED_MAX: Final = 100_000
"""The maximum number of ended branches that are remembered, and of sessions whose branches have been forgotten."""

KEEP_MS: Final = TRANSACTION_TIMEOUT_MS_MAX + 60_000
"""How long an ended branch is remembered. The extra minute allows for a clock that runs fast or jumps."""

_STEP_MS_MAX: Final = 2000
"""The most by which branches age between two calls of `forget_old`."""


def finish_reply(status: Status, finished: list[bytes], heuristics: list[tuple[bytes, Finish]]) -> ServiceReply:
    """
    Return an ENDED or PENDING reply.

    Args:
        finished: The names of the database branches that ended as decided.
        heuristics: The name of each database branch that ended differently, and how it ended.
    """
    heuristic_rows = [[name, finish.value] for name, finish in heuristics]
    return ServiceReply(status, [finished, heuristic_rows])


ENDED_REPLY: Final = finish_reply(Status.ENDED, finished=[], heuristics=[])
"""The reply that reports the end of a branch without listing any of its database branches."""


@dataclass(slots=True)
class EndedBranch:
    """What is remembered of a branch that has ended."""

    is_committed: bool
    last_seq: int  # the sequence number of its last CALL, PREPARE or COMMIT_1P
    last_reply: ServiceReply  # the reply to the message that ended it
    ended_ms: int = 0  # set by `EndedBranches`, on its own clock

    def reply_to(self, call: ServiceCall) -> ServiceReply:
        """Return the reply to a late or repeated message."""
        if call.verb == Verb.COMMIT:
            if not self.is_committed:
                return ServiceReply(Status.REFUSED, "it was rolled back")
            # The first reply may have been lost, so repeat it. It may list branches that did not end as decided.
            return self.last_reply if self.last_reply.status == Status.ENDED else ENDED_REPLY
        if call.verb == Verb.ABORT:
            return ServiceReply(Status.REFUSED, "it was committed") if self.is_committed else ENDED_REPLY
        if call.verb == Verb.COMMIT_1P and self.last_reply.status == Status.ENDED:
            # COMMIT_1P asks for a commit in one phase, but a service with several database branches can only prepare.
            # The decision has since been carried out, so report the outcome instead of repeating the vote.
            return ENDED_REPLY if self.is_committed else ServiceReply(Status.NO, "it was rolled back")
        if call.seq == self.last_seq:
            return self.last_reply
        status = Status.NO if call.verb == Verb.PREPARE else Status.REFUSED
        return ServiceReply(status, "it has ended")


class EndedBranches:
    """
    The branches that have ended in the last `keep_ms`. Not thread-safe.

    Beyond `count_max` branches, the oldest is forgotten early. Beyond that many sessions, the limit of the least recent
    one applies to all sessions. In both cases a valid call may be refused, but none runs twice.
    """

    def __init__(self, count_max: int, keep_ms: int) -> None:
        self._count_max = count_max
        self._keep_ms = keep_ms
        self._branches: OrderedDict[Key, EndedBranch] = OrderedDict()
        self._forgotten: OrderedDict[int, bytes] = OrderedDict()  # the highest forgotten gtid of each session
        self._forgotten_max = b""  # the highest gtid that was dropped from `_forgotten`
        self._polled_ms = 0  # the process's clock at the last call of `forget_old`
        self._elapsed_ms = 0  # follows that clock, without its jumps

    def get(self, key: Key) -> EndedBranch | None:
        return self._branches.get(key)

    def may_have_forgotten(self, gtid: bytes) -> bool:
        """Return True if this transaction is so old that it may have had a branch that is no longer remembered."""
        return gtid <= max(self._forgotten.get(session_of(gtid), b""), self._forgotten_max)

    def remember(self, key: Key, ended: EndedBranch) -> None:
        ended.ended_ms = self._elapsed_ms
        self._branches[key] = ended
        if len(self._branches) > self._count_max:
            self._forget_oldest()

    def forget_old(self, now_ms: int) -> int:
        """Forget the branches that ended more than `keep_ms` ago, and return their number."""
        self._elapsed_ms += max(0, min(now_ms - self._polled_ms, _STEP_MS_MAX))
        self._polled_ms = now_ms
        count_before = len(self._branches)
        while self._branches:
            oldest = next(iter(self._branches.values()))
            if self._elapsed_ms - oldest.ended_ms <= self._keep_ms:
                break
            self._forget_oldest()
        return count_before - len(self._branches)

    def _forget_oldest(self) -> None:
        (gtid, _branch_number), _ = self._branches.popitem(last=False)
        session = session_of(gtid)
        highest = self._forgotten.pop(session, b"")
        self._forgotten[session] = max(highest, gtid)
        if len(self._forgotten) > self._count_max:
            _, dropped = self._forgotten.popitem(last=False)
            self._forgotten_max = max(self._forgotten_max, dropped)
