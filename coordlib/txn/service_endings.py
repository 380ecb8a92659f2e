"""
The memory of service branches that have ended, with which a service answers late and repeated messages.

A *branch* is one transaction's work in one service, and has a *database branch* in each database that it uses.
`coordlib.txn.service` defines the messages and the replies.

A late message must never begin an ended branch again. But the memory is bounded, and a forgotten branch looks like a
new one. So the service refuses to begin a branch unless its transaction is newer than those of all forgotten branches.
Transaction ids (gtids) sort by age, so this needs no clock.
"""

from __future__ import annotations

from collections import OrderedDict
from dataclasses import dataclass
from typing import Final

from coordlib.txn.branches import Finish
from coordlib.txn.service import ServiceCall, ServiceReply, Status, Verb
from coordlib.txn.service_record import Key

__all__ = ["ENDED_MAX", "ENDED_REPLY", "EndedBranch", "EndedBranches", "finish_reply"]

ENDED_MAX: Final = 100_000
"""The number of ended branches that are remembered, so that late and repeated messages get the right reply."""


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
    """The `count_max` branches that have ended most recently. Not thread-safe."""

    def __init__(self, count_max: int) -> None:
        self._count_max = count_max
        self._branches: OrderedDict[Key, EndedBranch] = OrderedDict()
        self._forgotten_max = b""  # the highest gtid among the forgotten branches

    def get(self, key: Key) -> EndedBranch | None:
        return self._branches.get(key)

    def may_have_forgotten(self, gtid: bytes) -> bool:
        """Return True if this transaction is so old that it may have had a branch that is no longer remembered."""
        return gtid <= self._forgotten_max

    def remember(self, key: Key, ended: EndedBranch) -> None:
        self._branches[key] = ended
        while len(self._branches) > self._count_max:
            oldest_key, _ = self._branches.popitem(last=False)
            gtid, _branch_number = oldest_key
            self._forgotten_max = max(self._forgotten_max, gtid)
