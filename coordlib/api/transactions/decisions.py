"""
The outcomes of transactions in a cluster with shards. To `coordlib.txn`, all shards look like one log.

The shard of a transaction's maps decides it, because the decision carries their writes. Databases get the gtid before that
shard is known, so the gtid cannot name it. Hence a question about an outcome goes to all shards.

Invariant: a transaction has one outcome. Why: DECIDE goes to one shard only. The transaction counts as committed if any shard
has committed it. It counts as aborted only if DECIDE has failed, or if every shard has aborted it, the deciding one too.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from functools import partial
from typing import Any, Final, TypeVar, cast

from coordlib import cbor
from coordlib.api.core.base import Node, Runner
from coordlib.api.core.routing import Root, Sender, Shard, may_have_shards, relayed
from coordlib.errors import CommitTimeout, DefiniteError
from coordlib.machine import commands
from coordlib.machine.transactions import Transactions, TxStatus
from coordlib.ops.request import OpGen, Request, RequestDriver, wake_all
from coordlib.sharding import EVENTS_TAG
from coordlib.wire.messages import RequestKind

__all__ = ["all_shards", "commit_driver", "to_all_shards"]

T = TypeVar("T")
Replies = list[list[Any]]


def _weight(outcome: list[Any]) -> int:
    """Of the outcomes of a transaction in all shards, the one with the highest weight is true."""
    status, reason, revision, *_ = outcome
    if status == TxStatus.ABORTED:
        return 3 if revision and reason != "resolved" else 0  # 3: DECIDE has failed here
    return {TxStatus.UNKNOWN: 1, TxStatus.NONE: 2, TxStatus.COMMITTED: 4}[status]


def _outcome(replies: Replies) -> list[Any]:
    outcome = max(replies, key=_weight)
    outcome[3:4] = replies[0][3:4]  # whether the initiator lives: the gtid has its session of shard 0
    return outcome


def _highest(replies: Replies) -> list[Any]:
    return [max(values) for values in zip(*replies, strict=True)]


def _listing(replies: Replies) -> list[Any]:
    ends = [rows[-1][0] for rows, is_more in replies if is_more]  # the next page begins after the first one
    found = [row for rows, _ in replies for row in rows if not ends or row[0] <= min(ends)]
    found.sort(key=lambda row: (row[0], _weight(row[1:])))
    return [list({row[0]: row for row in found}.values()), bool(ends)]


_MERGES: Final[dict[tuple[int, int], Callable[[Replies], list[Any]]]] = {
    (RequestKind.COMMAND, Transactions.resolve.number): _outcome,
    (RequestKind.COMMAND, Transactions.forget.number): _highest,
    (RequestKind.COMMAND, Transactions.heuristic.number): _highest,
    (RequestKind.QUERY, Transactions.state.number): _outcome,
    (RequestKind.QUERY, Transactions.clock.number): _highest,
    (RequestKind.QUERY, Transactions.listing.number): _listing,
}
# A body begins with one byte for its array, and two for these numbers. The rest may have megabytes.
_BY_HEAD: Final = {(kind, cbor.encode(number)): merge for (kind, number), merge in _MERGES.items()}


class _AllShards(Shard):
    """Sends requests about outcomes to all shards, calls to shard 0, and all others to the shard that decides."""

    def __init__(self, root: Runner, decider: Callable[[], Node]) -> None:
        super().__init__(cast(Root, root), EVENTS_TAG, EVENTS_TAG)
        self._decider = decider

    def sender(self) -> RequestDriver:
        return self.root.driver if self.root.shard_count == 1 else Sender(self)

    def send(self, request: Request) -> None:
        merge = None
        if request.kind in (RequestKind.COMMAND, RequestKind.QUERY) and self.root.shard_count > 1:
            merge = _BY_HEAD.get((request.kind, request.body[1:3]))
        if merge is not None:
            _ask_all(self.root.shards, request, merge)
        elif request.kind != RequestKind.CALL and isinstance(decider := self._decider(), Shard):
            decider.send(request)
        else:
            self.root.send(request)


def _ask_all(shards: Sequence[Root], request: Request, merge: Callable[[Replies], list[Any]]) -> None:
    """End a request with the merged replies of all shards. A commit needs no other reply."""
    replies: dict[int, list[Any]] = {}
    ended: list[Request] = []
    waiting = {0: request}  # the node threads of all shards call `take`, and one of them pops it

    def take(index: int, copy: Request) -> None:
        if copy.error is None:
            replies[index] = commands.decode_reply(copy.reply or b"")
        ended.append(copy)
        is_committed = merge is _outcome and copy.error is None and replies[index][0] == TxStatus.COMMITTED
        if not (is_committed or len(ended) == len(shards)) or not waiting.pop(0, None):
            return
        error = next((other.error for other in ended if other.error is not None), None)
        if is_committed or error is None:
            request.reply = cbor.encode((0, *merge([reply for _, reply in sorted(replies.copy().items())])))
        elif request.kind == RequestKind.COMMAND and isinstance(error, DefiniteError):
            request.error = CommitTimeout(
                f"it may have taken effect in some shards only: {error}", request_id=0
            )
        else:
            request.error = error
        wake_all([request])

    for index, shard in enumerate(shards):
        copy = Request(request.kind, request.body, request.deadline_ms, is_detached=request.is_detached)
        copy.wake = partial(take, index, copy)
        shard.send(copy)


def all_shards(node: Runner) -> Runner:
    """The node for operations that ask for outcomes, or record them."""
    return cast(Runner, _AllShards(node, lambda: node)) if may_have_shards(node) else node


def to_all_shards(node: Node, operation: OpGen[T]) -> OpGen[T]:
    """Let any runner run an operation whose requests go through `node`, a result of `all_shards`."""
    return relayed(node.send, operation) if isinstance(node, _AllShards) else operation


def commit_driver(node: Runner, decider: Callable[[], Node]) -> RequestDriver:
    """The driver for the end of a transaction. `decider` returns the shard of its names. Raises as `Runner.driver` does."""
    return _AllShards(node, decider).sender() if may_have_shards(node) else node.driver
