"""`Cluster.outcome`: looking up in the log whether a transaction has committed."""

from __future__ import annotations

from typing import Final, Literal

from coordlib.api.base import Node, ask_gen
from coordlib.api.routing import count_gen
from coordlib.errors import UsageError
from coordlib.machine.transaction_replies import TxStatus, TxVerdict
from coordlib.machine.transactions import Transactions
from coordlib.operations.request import OpGen
from coordlib.txn.outcomes import ALL_OUTCOMES, is_presumed_abort
from coordlib.wire.messages import RequestKind

__all__ = ["Outcome", "outcome_gen"]

Outcome = Literal["committed", "aborted", "none", "unknown"]
"""The results of `Cluster.outcome`."""

_OUTCOMES: Final[dict[TxStatus, Outcome]] = {
    TxStatus.NONE: "none",
    TxStatus.COMMITTED: "committed",
    TxStatus.ABORTED: "aborted",
    TxStatus.UNKNOWN: "unknown",
}


def outcome_gen(node: Node, gtid: bytes) -> OpGen[Outcome]:
    """
    Look up the recorded outcome of a transaction.

    Unlike recovery, this does not abort a transaction that is still undecided. See `Cluster.outcome`.
    """
    if type(gtid) is not bytes or len(gtid) != 16:
        raise UsageError(
            f"a gtid is 16 bytes; got {gtid!r}. Log messages show it as 32 digits, which bytes.fromhex() converts. A "
            "transaction without a database or a service has no gtid"
        )
    yield from count_gen(node)  # learn the number of shards, because the query goes to all of them
    query = Transactions.state.encode(gtid)
    fields = yield from ask_gen(node, RequestKind.QUERY, query, to=ALL_OUTCOMES)
    verdict = TxVerdict.from_fields(fields)
    if is_presumed_abort(verdict.status, verdict.revision):
        # The log has no record. Recovery takes that for an abort, but a commit in one phase leaves no record either.
        return "unknown"
    return _OUTCOMES[TxStatus(verdict.status)]
