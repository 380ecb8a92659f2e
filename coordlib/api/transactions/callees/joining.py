"""
Joining another application's transaction to serve one request. The caller's side is in `calls.exports`.

The caller's request has a *header* that names the transaction. This process, the callee, responds with its vote. Both
are *sealed*: encoded and signed.

A request passes through three objects:

1. `_JoinAttempt` verifies the header that names the transaction, and accepts or rejects the request.
2. `CalleeTransaction` is the `with` block in which the application handles an accepted request.
3. `_AcceptedRequest` seals the vote at the end of that block. `callee.HttpCallee` decides what the vote is.

A rejected request gets a vote too, which is attached to the error that `join_gen` raises. `txn.exports.CalleeVote`
defines the format of a vote.
"""

from __future__ import annotations

import logging
from typing import Final, NamedTuple, TypeVar, cast

from coordlib.api.activities import ActivityKind
from coordlib.api.base import Node
from coordlib.api.context.ranks import rank_callee
from coordlib.api.transactions.admission import NO_SLOT
from coordlib.api.transactions.callees.callee import HttpCallee, log_late_call
from coordlib.api.transactions.callees.hosting import Host
from coordlib.api.transactions.calls.exports import ExportedCall, take_vote
from coordlib.api.transactions.calls.read_checks import ReadCheck
from coordlib.api.transactions.calls.sealing import SealingKeys, read_vote
from coordlib.api.transactions.calls.service_calls import new_execution
from coordlib.api.transactions.coordinator import Coordinator
from coordlib.api.transactions.lifecycle import Lifecycle
from coordlib.api.transactions.patching import install_patches
from coordlib.api.transactions.transaction import AsyncTransaction, Transaction, _TransactionBase
from coordlib.errors import (
    AbortReason,
    AuthenticationError,
    ClusterClosed,
    ConfigError,
    CoordError,
    TransactionAborted,
    UsageError,
)
from coordlib.operations.aio import asyncio
from coordlib.operations.request import OpGen
from coordlib.txn.aborts import describe_abort, loggable
from coordlib.txn.exports import CalleeVote, Header, seal, unseal
from coordlib.txn.gtid import cluster_tag, node_tag, text_of
from coordlib.txn.service import ServiceCall, ServiceReply, Status, Verb
from coordlib.txn.service_record import ServiceBranch
from coordlib.txn.stale_reads import FINGERPRINT_LENGTH, shorten
from coordlib.txn.work import warn_of_refusal

__all__ = ["AsyncCalleeTransaction", "CalleeTransaction", "join_gen", "set_abort_advice"]

log = logging.getLogger("coordlib")

C = TypeVar("C", bound="_CalleeBase")

VOTE_BYTES_MAX: Final = 3072
"""
The maximum size of a vote.

By default, nginx accepts 4 KiB of response headers, which the vote shares with others.
"""

VOTE_BYTES_MIN: Final = 512  # enough to vote no and say why
_FIELD_HEAD_BYTES: Final = 4  # an allowance for the length of a field in CBOR, and for rounding in base64
REASON_BYTES_MAX: Final = 1000  # for the text in which a negative vote says why

READS_MAX: Final = 64
"""The maximum number of reads that a vote lists, in about 1,300 bytes. See `stale_reads.shorten` for more reads."""


# -- accepting or rejecting a request


def join_gen(
    transaction_class: type[C], node: Node, sealed_header: str, name: str, refusal: str = "", path: str = ""
) -> OpGen[C]:
    """
    Verify a transaction header, and return an object for joining the transaction that it names.

    This implements `Cluster.join_transaction`.

    Args:
        name: The name of the request. The header is only valid if the caller has sealed it for the same name.
        refusal: If given, vote no for this reason instead of joining.
        path: The path of an HTTP request, which only appears in the log.
    """
    attempt = _JoinAttempt(node, sealed_header, name)
    result = yield from attempt.accept_gen(f"{name} {path}".rstrip(), refusal)
    if isinstance(result, _Rejection):
        raise attempt.error_for(result)
    return transaction_class(result)


class _Rejection(NamedTuple):
    """Why a callee cannot join a transaction."""

    status: int  # the `Status` of its vote
    reason: str  # the short code for `TransactionAborted.reason`
    message: str


class _JoinAttempt:
    """The steps from the arrival of a transaction header until its request is accepted or rejected."""

    def __init__(self, node: Node, sealed_header: str, name: str) -> None:
        """Decode the header. Raise `AuthenticationError` unless it was sealed for the request `name`."""
        self._node = node
        self._sealed_header = sealed_header
        self._keys = node.component(SealingKeys).all
        self._coordinator = node.component(Coordinator)
        self._header = Header(*unseal(self._keys, Header, sealed_header, name))
        self._arrived_ms = node.clock()

    def accept_gen(self, label: str, refusal: str) -> OpGen[_AcceptedRequest | _Rejection]:
        """Check that this process can take part, and wait for capacity. `label` names the request in the log."""
        node = self._node
        header = self._header
        gtids = self._coordinator.gtids
        try:
            install_patches()
            session = yield from gtids.session_gen()
            until_deadline_ms = yield from gtids.time_until_gen(session, header.deadline_ms, header.remaining_ms)
            is_our_cluster = header.cluster_tag == cluster_tag(node.cluster_uuid)
        except ConfigError as error:
            return _Rejection(Status.NO, error.code, f"ConfigError: {error}")
        except CoordError as error:
            return _Rejection(Status.NO, error.code, f"the callee cannot reach the cluster: {error}")
        if not is_our_cluster:
            why = "the transaction belongs to another cluster with the same name and secret"
            raise AuthenticationError(why, vote=seal(self._keys, CalleeVote(Status.NO, why), self._sealed_header))

        # The header gives the deadline in two ways, and each can overstate the time that is left. `remaining_ms` omits
        # the time in transit, and `until_deadline_ms` depends on our estimate of the cluster's time. Take the earlier.
        expires_ms = min(self._arrived_ms + header.remaining_ms, node.clock() + until_deadline_ms)
        if refusal:
            warn_of_refusal(header.gtid, refusal)
            return _Rejection(Status.NO, "refused", refusal)
        # A cluster object that is closing still serves the transactions that it already takes part in.
        may_join = node.activities.accepts(ActivityKind.JOINED) or self._coordinator.agent.is_live(header.gtid)
        if not may_join:
            return _Rejection(Status.NO, ClusterClosed.code, "the callee's cluster object is closing")
        if node.clock() >= expires_ms:
            return _Rejection(Status.LATE, "deadline", "its header has expired")

        branch = self._new_branch(expires_ms)
        try:
            yield from self._coordinator.admission.wait_gen(branch)
        except TransactionAborted:
            return _Rejection(Status.LATE, "deadline", NO_SLOT)
        return _AcceptedRequest(node, branch, label, self._sealed_header, session)

    def _new_branch(self, expires_ms: int) -> ServiceBranch:
        """Return the record of this request's work, which takes the form of a call to a service without a name."""
        header = self._header
        # A proxy may deliver the request twice. The random number from `new_execution` tells the two copies apart.
        call = ServiceCall(Verb.CALL, "", header.gtid, new_execution(), deadline_ms=header.deadline_ms)
        process = self._coordinator.agent.process_name
        branch = ServiceBranch(call, process, node_tag(process), expires_ms, timeout_ms=expires_ms - self._arrived_ms)
        rank_callee(branch, header.rank)
        branch.caller_takes_events = header.takes_events
        if header.wants_reads:
            branch.reads_to_report = set()
        return branch

    def error_for(self, rejection: _Rejection) -> TransactionAborted:
        """Return the error for a rejected request, which carries the vote to send back to the caller."""
        gtid = self._header.gtid
        vote = CalleeVote(rejection.status, _truncate(rejection.message, REASON_BYTES_MAX))
        sealed_vote = seal(self._keys, vote, self._sealed_header)
        ending = describe_abort(gtid, cast(AbortReason, rejection.reason))
        return TransactionAborted(
            f"{rejection.message}. {ending}", reason=rejection.reason, gtid=gtid, vote=sealed_vote
        )


# -- the transaction that the application sees


class _CalleeBase(_TransactionBase):
    """The base class of `CalleeTransaction` and `AsyncCalleeTransaction`, which provides access to the vote."""

    def __init__(self, request: _AcceptedRequest) -> None:
        is_async = self._is_async
        super().__init__(Lifecycle(lambda: request.join(is_async)))
        self._request = request

    @property
    def gtid(self) -> bytes:
        """The global id of the caller's transaction."""
        return self._request.branch.gtid

    @property
    def has_voted(self) -> bool:
        """True once the block has ended and `vote` is available."""
        return bool(self._request.vote)

    @property
    def vote(self) -> str:
        """
        This process's commit vote, as ASCII text to send back with the response.

        It is available once the `with` block has ended, even if the block raised an exception.
        """
        if not self._request.vote:
            raise UsageError("the vote is made at the end of the `with` block: read it afterwards")
        return self._request.vote

    def limit_vote(self, size_bytes: int) -> None:
        """
        Lower the limit on the size of `vote`, which is 3,072 bytes by default and never less than 512.

        A vote lists every branch that was prepared for this request. If the list does not fit, the vote is "no".
        """
        self._request.vote_bytes_max = max(VOTE_BYTES_MIN, min(size_bytes, VOTE_BYTES_MAX))

    def include_vote(self, vote: str) -> None:
        """
        Merge a downstream vote on the same request into this transaction's vote.

        `vote` is ignored unless it is a valid vote for this request's transaction header.

        The other vote comes from an inner middleware, or from a service to which the handler has forwarded the request.
        If it were simply replaced, its branches would be rolled back even though the caller commits.
        """
        request = self._request
        if read_vote(request.node, vote, request.sealed_header) is None:
            return
        try:
            # Treat the other vote as the answer to a call of our own, which makes its branches part of our vote.
            call = ExportedCall(self._scope, "the forwarded request", request.sealed_header, ReadCheck(self._scope))
            failure = take_vote(call, vote)
        except CoordError as error:
            self.fail(error)
        else:
            if call.refusal or failure:
                self.fail(call.refusal or failure)  # the first failure is kept, and this one says more than a status


class CalleeTransaction(_CalleeBase, Transaction):
    """
    A transaction that another application began, and that this process joins to handle one request.

    `Cluster.join_transaction` returns it.

    For example::

        with cluster.join_transaction(header, "Reserve") as tx:
            tx.enlist(stock).execute("UPDATE stock SET count = count - 1")
        respond(vote=tx.vote)

    When the block ends, its databases are prepared and `vote` is set. The vote is "read-only" if nothing was written,
    "no" after an exception or a call to `fail`, and "yes" otherwise. A read-only vote also tells the caller whether the
    block has failed. The block can append events, read maps and take locks, but cannot change maps or counters. Its
    `on_commit` and `on_abort` hooks run in this process when the outcome arrives, and are lost if the process dies
    first.

    If the block appends events:

    * The commit checks every stream that the block has read, and fails with a conflict if any of them has changed.
    * A stream receives the events of the caller and its callees in the order in which the appends and calls were made.
    * If the caller or a callee reads a stream and misses events that another of them has appended, the transaction
      aborts, but usually not until the commit.
    * The caller fetches the events after the vote, and they count towards the caller's limit of 4 MiB.
    * With shards, the events' streams need the same tag as the caller's maps and streams.

    The block's reads are compared with the caller's pending changes. If the block reads more than 64 keys, this
    comparison treats it as having read the whole of each of those maps.

    `ExportedCall` shows how to handle errors. The middlewares' `paths` and `report_effects` do not apply here.

    If the process is unresponsive for longer than `session_ttl` and has written no rows, it may not learn the outcome,
    and logs a warning instead of running its hooks.
    """


class AsyncCalleeTransaction(_CalleeBase, AsyncTransaction):
    """
    A `CalleeTransaction` for asyncio. Its hooks run in the event loop of its block.
    """


def set_abort_advice(transaction: _CalleeBase, advice: str) -> None:
    """
    Treat a failure of this request as a server error, or stop doing so if `advice` is "".

    Normally, a request that fails without having written anything votes read-only, which leaves it to its caller.
    After a server error, it votes no instead, logs a warning, and appends `advice` to the reason in its vote.
    """
    transaction._request.abort_advice = advice


# -- casting the vote


class _AcceptedRequest:
    """
    An incoming request that has been accepted.

    At the end of the `with` block, `HttpCallee` calls `explain_oversize` to check that its vote fits in the response,
    and `cast` to hand the vote over. These two methods implement the protocol `callee._Ballot`.

    Attributes:
        branch: The record of this request's work in the transaction.
        vote: The sealed vote, or "" until it has been cast.
    """

    def __init__(self, node: Node, branch: ServiceBranch, label: str, sealed_header: str, session: int) -> None:
        self.node = node
        self.branch = branch
        self.sealed_header = sealed_header
        self.vote = ""
        self.vote_bytes_max = VOTE_BYTES_MAX
        self.abort_advice = ""  # the text to append to a "no" vote after a server error; see `set_abort_advice`
        self._description = f"the handler of {label.partition('?')[0]}"
        self._session = session  # this process's session, to which the caller will send the outcome
        # The latest argument and result of `_seal`, because `explain_oversize` and `cast` usually seal the same vote.
        self._last_sealed: tuple[ServiceReply, str] | None = None

    @property
    def _is_failure_a_server_error(self) -> bool:
        """True if a failure must abort the caller's transaction even without a write. See `set_abort_advice`."""
        return bool(self.abort_advice)

    def join(self, is_async: bool) -> HttpCallee:
        """Return the object that runs the `with` block as part of the caller's transaction, and decides the vote."""
        branches = self.node.component(Host).service_branches
        loop = asyncio.get_running_loop() if is_async else None
        return HttpCallee(self.node, branches, self.branch, self._session, self, loop)

    def explain_oversize(self, vote: ServiceReply) -> str:
        """Return an error message if the response has no room for `vote`, or "" if it fits."""
        size = len(self._seal(vote))
        if size <= self.vote_bytes_max:
            return ""
        return (
            f"its vote needs {size} bytes, but only {self.vote_bytes_max} fit in the 4 KiB of response headers that "
            "gateways accept. The vote lists every branch, so make fewer calls from this handler, "
            "or send smaller headers"
        )

    def cast(self, vote: ServiceReply, failure: str) -> None:
        """Seal the vote for the response. `failure` is the reason why the request failed, or "" if it succeeded."""
        if vote.status == Status.READ_ONLY and failure and self._is_failure_a_server_error:
            vote = ServiceReply(Status.NO, failure)  # a read-only vote would let the caller commit despite the error
        self._log_negative_vote(vote)
        if vote.status == Status.READ_ONLY and failure:
            # A lookup that finds nothing fails too, so leave out the exception's message, which may be private.
            room_bytes = min(REASON_BYTES_MAX, self._spare_bytes(self._seal(vote)))
            vote = vote._replace(payload=_truncate(loggable(failure), room_bytes))
        elif isinstance(vote.payload, str):  # a negative vote, whose reason may have to be shortened to fit
            # `branch.veto` is a refusal by coordlib or by a further callee, whose text already says what to do.
            needs_advice = vote.status == Status.NO and not self.branch.veto
            advice = self.abort_advice if needs_advice else ""
            # The text may use half of the vote. The rest is for the other fields, the MACs and the overhead of base64.
            room_bytes = min(REASON_BYTES_MAX, self.vote_bytes_max // 2) - len(advice)
            vote = vote._replace(payload=_truncate(vote.payload, room_bytes) + advice)
        self.vote = self._seal(vote)

    def _log_negative_vote(self, vote: ServiceReply) -> None:
        """Log a negative vote, unless its cause is already logged. Only a timeout or a server error gets a warning."""
        if vote.status == Status.LATE or self.branch.has_timed_out:
            log_late_call(self.branch, self._description, self.node.clock())
        elif vote.status in (Status.NO, Status.CONFLICT) and not self.branch.logged_reasons:
            name = text_of(self.branch.gtid)
            level = logging.WARNING if vote.status == Status.NO and self._is_failure_a_server_error else logging.INFO
            extra = {"event": "transaction.voted-no", "gtid": name}
            why = loggable(vote.payload)
            log.log(level, "%s voted to abort transaction %s: %s", self._description, name, why, extra=extra)

    def _seal(self, reply: ServiceReply) -> str:
        if self._last_sealed is not None:
            last_reply, sealed = self._last_sealed
            if last_reply is reply:
                return sealed
        vote = CalleeVote(reply.status, reply.payload, self._session, self.branch.execution, reply.databases_read)
        keys = self.node.component(SealingKeys).all
        sealed = seal(keys, vote, self.sealed_header)
        if self.branch.reads_to_report and reply.status in (Status.VOTED, Status.READ_ONLY):
            fitting_count = self._spare_bytes(sealed) // (FINGERPRINT_LENGTH + 1)  # CBOR adds a byte to each
            reads = shorten(self.branch.reads_to_report, min(READS_MAX * len(keys), fitting_count))
            sealed = seal(keys, vote._replace(databases_read=[*vote.databases_read, *reads]), self.sealed_header)
        self._last_sealed = reply, sealed
        return sealed

    def _spare_bytes(self, sealed_vote: str) -> int:
        """Return how much can be added to a field of a vote before it exceeds `vote_bytes_max`."""
        unencoded_bytes = (self.vote_bytes_max - len(sealed_vote)) * 3 // 4  # the vote is in base64
        return max(0, unencoded_bytes - _FIELD_HEAD_BYTES)


def _truncate(text: str, size_bytes: int) -> str:
    return text.encode(errors="replace")[:size_bytes].decode(errors="ignore")
