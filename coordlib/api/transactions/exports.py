"""
Exporting a transaction with a request, and joining it in the process that serves the request.

This lets an HTTP request commit or roll back together with the transaction of the process that sends it. The adapters
in `coordlib.contrib` do the following for each request, with the *caller* on the left and the *callee* on the right::

    with cluster.export_transaction("Reserve") as call:          tx = cluster.join_transaction(header, "Reserve")
        response = send(request, call.header)                    with tx:
        call.receive(response.vote)                                  response = handle(request)
                                                                 response.vote = tx.vote

The caller sends a *header* that names its transaction by its global id (*gtid*). The callee prepares its databases for
a two-phase commit, and answers with a *vote* that says whether it can commit. The header and the vote are *sealed*,
which means signed with a key derived from the cluster's secret, but not encrypted. A vote has one of these statuses:

* VOTED: Yes. The vote lists the *branches* that have been prepared, one for the work in each database.
* READ_ONLY: The callee wrote nothing, and takes no further part.
* NO, CONFLICT or LATE: The callee has rolled back. CONFLICT means that a retry may succeed, and LATE that the
  transaction had timed out.
* UNSURE: A vote is missing, so some process may have ignored the header and committed on its own.

The first half of this module is the caller's side, and the second half is the callee's. `callee.HttpCallee` decides how
to vote, and `coordlib.txn.exports` defines the format of the header and the vote.
"""

from __future__ import annotations

import logging
from collections.abc import Callable
from typing import Any, Final, NamedTuple, Self, TypeVar, cast

from coordlib.api.activities import ActivityKind
from coordlib.api.base import Node
from coordlib.api.context.ranks import rank_callee, rank_of_call
from coordlib.api.context.scope import Scope, current_context
from coordlib.api.transactions.admission import NO_SLOT
from coordlib.api.transactions.callee import HttpCallee, log_late_call
from coordlib.api.transactions.coordinator import Coordinator
from coordlib.api.transactions.enlisting import install_patches
from coordlib.api.transactions.hosting import Host
from coordlib.api.transactions.lifecycle import Lifecycle
from coordlib.api.transactions.locks import holds_lock
from coordlib.api.transactions.service_calls import new_execution
from coordlib.api.transactions.transaction import AsyncTransaction, Transaction, _TransactionBase
from coordlib.errors import (
    AbortReason,
    AuthenticationError,
    ClusterClosed,
    ConfigError,
    CoordError,
    TransactionAborted,
    TransactionConflict,
    TransactionRefused,
    UsageError,
    VoteMissing,
)
from coordlib.operations.aio import asyncio
from coordlib.operations.instruments import Finish, Result, ignore_result
from coordlib.operations.request import OpGen
from coordlib.txn.aborts import TransactionFault, describe_abort, loggable
from coordlib.txn.commit import GRACE_MS
from coordlib.txn.exports import Callee, CalleeVote, Header, seal, unseal
from coordlib.txn.gtid import cluster_tag, node_tag, text_of
from coordlib.txn.participants import check_all_can_prepare
from coordlib.txn.service import ServiceCall, ServiceReply, Status, Verb
from coordlib.txn.service_record import ServiceBranch
from coordlib.txn.work import BRANCHES_MAX, warn_of_refusal
from coordlib.wire.keys import ClusterKeys

__all__ = [
    "AsyncCalleeTransaction",
    "CalleeTransaction",
    "ExportedCall",
    "export_gen",
    "join_gen",
    "note_callee_failure",
    "set_abort_advice",
]

log = logging.getLogger("coordlib")

C = TypeVar("C", bound="_CalleeBase")

VOTE_BYTES_MAX: Final = 3072
"""
The maximum size of a vote.

By default, nginx accepts 4 KiB of response headers, which the vote shares with others.
"""

VOTE_BYTES_MIN: Final = 512  # enough to vote no and say why
REASON_BYTES_MAX: Final = 1000  # for the text in which a negative vote says why

_RESPONSE_GRACE_MS: Final = GRACE_MS / 2
"""How long after the deadline the caller still waits for a response, whose vote may say why the callee was late."""


class _Keys:
    """
    The keys for signing headers and votes. `node.component(_Keys)` creates one such object for each cluster object.

    Attributes:
        all: One key for each configured secret. There are several while the secret is being rotated.
    """

    def __init__(self, node: Node) -> None:
        settings = node.observer_settings
        assert settings is not None
        keys = ClusterKeys.from_secrets(settings.secrets, settings.cluster, is_client=True)
        self.all = [epoch.export_mac for epoch in keys.epochs if epoch.export_mac is not None]
        keys.wipe()
        if keys.read_only_claims is not None:  # this process only has a read-only key
            raise keys.read_only_claims.denial("exporting or joining a transaction")

    def close(self, run: Callable[[OpGen[Any]], Any], timeout_seconds: float) -> None:
        """Do nothing. The cluster object calls this method on each of its components."""


# --- the caller -------------------------------------------------------------------------------------------


class ExportedCall:
    """
    An outgoing request that carries the current transaction to another application.

    The transaction cannot commit until the other application has voted in favour and its vote is passed to `receive`.

    For example::

        with cluster.export_transaction("Reserve") as call:
            response = send(request, call.header, timeout=call.timeout)
            call.receive(response.vote)

    If the request fails because the transaction has timed out, the `with` block raises `TransactionAborted` instead.

    Attributes:
        header: The ASCII text to send with the request.
        timeout: The number of seconds after which a response would be too late.

    .. versionadded:: 0.1
    """

    def __init__(self, scope: Scope, name: str, header: str, service: str = "") -> None:
        self.header = header
        self.timeout: float = (scope.work.expires_ms - scope.node.clock() + _RESPONSE_GRACE_MS) / 1000
        self._scope = scope
        self._callee = Callee(name, scope.work.gtid)
        self._description = f"{self._callee.label} at {service.rstrip('/')}" if service else self._callee.label
        self._began_ms = scope.node.clock()
        self._finish_measurement: Finish = ignore_result

        # If an earlier call has written in the same service, this one would not see those uncommitted writes, so it is
        # refused. The check compares the calls in the history, which is why this call is added to the history first.
        scope.work.calls.note_sent(self._callee, current_context.get().independent_calls_id, service)
        if why := scope.work.calls.explain_missed_write():
            scope.work.refuse(why)
            raise TransactionRefused(
                f"this request was not sent, and the transaction will abort: {why}", reason="missed-write"
            )

        # From here on, the transaction cannot commit without the callee's vote.
        scope.work.is_exported = True
        scope.work.participants.append(self._callee)

    def __enter__(self) -> Self:
        self._finish_measurement = self._scope.node.instruments.begin("transactions.call", self._description)
        return self

    def __exit__(self, kind: object, error: BaseException | None, trace: object) -> None:
        work = self._scope.work
        is_unanswered = error is not None and self._callee.vote is None
        failure = "no-answer" if is_unanswered else ""
        self._finish_measurement(Result(failure))
        if is_unanswered:
            # The call is over although no answer came. If the history showed it as still running, a retry of the
            # request would count as a parallel call.
            work.calls.note_answered(self._callee, work.participants)
        if not isinstance(error, Exception) or isinstance(error, CoordError):
            return  # success, an interrupt and coordlib's own errors need no explanation
        if self._is_late:
            raise self._timed_out() from error
        if is_unanswered:
            # The commit will fail for lack of a vote. Record the cause, so that it is reported even if the application
            # catches `error`. The error's message is left out, because it may contain the URL's query string.
            self._callee.silence = f"{self._description} has not answered: the request raised {type(error).__name__}"
            work.note_veto(self._callee.silence)
            work.note_fault(TransactionFault("vote-no", self._callee.silence))

    @property
    def refusal(self) -> str:
        """The reason why the callee voted no, or "" if it has not done so."""
        vote = self._callee.vote
        return "" if vote is None or vote.error is None else str(vote.error)

    def receive(self, vote: str | None, *, description: str = "without a valid vote") -> None:
        """
        Record the callee's vote from the response. Pass None if the response had no vote.

        If the callee voted no, this method returns normally and the commit raises instead.

        Args:
            description: What arrived, in case `vote` is not valid. It follows "answered" in the message of
                `VoteMissing`.

        Raises:
            VoteMissing: There is no authentic vote for this call. The transaction aborts, but the callee may have
                committed.
            TransactionConflict: The callee had a conflict. `transactional` runs the transaction again.
            TransactionAborted: The transaction has timed out, or this call and another one have used the same database
                and one may have missed the other's writes. See `coordlib.contrib.web.independent_calls`.
            UsageError: The transaction has ended, or this call already has its vote.
        """
        work = self._scope.work
        callee = self._callee
        if callee.vote is not None:
            raise UsageError("this call has its vote already: export the transaction once for each request")

        # Without a usable vote, the callee may have committed on its own. That is reported before any other problem,
        # because an ordinary abort would tell the application that nothing has happened.
        callee_vote = _read_vote(self._scope.node, vote or "", self.header)
        if callee_vote is None:
            callee_vote = CalleeVote(Status.UNSURE, f"{callee.label} answered {description}")
        if callee_vote.status == Status.UNSURE:
            work.missing_vote_reason = callee_vote.payload
            raise VoteMissing.of(callee_vote.payload, work.gtid)

        self._scope.check_active()
        # Record the vote before raising any error below, because a rollback needs the callee's address from the vote.
        work.calls.note_answered(callee, work.participants)
        result = callee.take(callee_vote)

        # A timeout or a conflict is raised at once, whereas an ordinary "no" is left for the commit to raise.
        if callee_vote.status == Status.LATE:
            raise self._timed_out(callee_vote.payload)
        if self._is_late:
            if callee_vote.status in (Status.NO, Status.CONFLICT):
                raise self._timed_out(callee_vote.payload)
            raise self._timed_out()
        if isinstance(result.error, TransactionConflict):
            raise result.error

        # Keep the duration of the call and the reason for a "no", if any, for the message of a later abort.
        work.note_wait(self._description, self._scope.node.clock() - self._began_ms)
        work.note_veto(self.refusal)
        if callee_vote.status == Status.READ_ONLY:
            work.participants.remove(callee)

        # The vote names the databases that the callee has used, so only now can we tell whether two calls have shared
        # one. If so, `refuse` logs that and prevents the commit, and `abort_later` returns the error to raise.
        if why := work.calls.explain_missed_write():
            work.refuse(why)
            raise work.abort_later("doomed", why, self._scope.node.clock())

    @property
    def _is_late(self) -> bool:
        return self._scope.node.clock() >= self._scope.work.expires_ms

    def _timed_out(self, callee_reason: str = "") -> TransactionAborted:
        """Prevent the commit because this call has run out of time, and return the error to raise."""
        node = self._scope.node
        # The deadline in the header came from our estimate of the cluster's time, which may have been wrong.
        node.component(Coordinator).gtids.invalidate_time()
        detail = f": {callee_reason}" if callee_reason else ""
        why = f"{self._description} did not finish in time{detail}"
        return self._scope.work.abort_later("deadline", why, node.clock(), since_ms=self._began_ms)


def note_callee_failure(call: ExportedCall) -> None:
    """
    If the callee voted no, record that as the cause of the transaction's failure. This is for server errors.

    The abort is then logged even if the application raises its own exception, which normally gets no warning.
    """
    if call.refusal:
        call._scope.work.note_fault(TransactionFault("vote-no", call.refusal))


def export_gen(scope: Scope | None, name: str, service: str = "", path: str = "") -> OpGen[ExportedCall]:
    """
    Export the transaction in `scope` for the request `name`. This implements `Cluster.export_transaction`.

    `service` identifies the receiver, if it is known. The request is refused if an earlier call has left writes or
    locks in that service. The `path` of an HTTP request only appears in error messages.
    """
    if scope is None:
        raise UsageError("there is no transaction to export: call this inside a transaction")
    node = scope.node
    work = scope.work
    scope.buffer.check_open()
    yield from node.component(Coordinator).ensure_gtid_gen(scope)
    check_all_can_prepare(work.participants)  # a transaction with a callee always commits in two phases
    if len(work.participants) >= BRANCHES_MAX:
        raise scope.refuse_if_callee(
            "too-large", UsageError(f"a transaction has at most {BRANCHES_MAX} branches and open calls")
        )
    remaining_ms = work.expires_ms - node.clock()
    header = Header(cluster_tag(node.cluster_uuid), work.gtid, work.deadline_ms, remaining_ms, nonce=new_execution())
    # The rank gives the request precedence when the callee is short of database connections (see `context.ranks`).
    header = header.with_rank(rank_of_call(work, holds_lock=holds_lock(node)))
    label = f"{name} {path}" if path else name
    sealed_header = seal(node.component(_Keys).all, header, name)
    return ExportedCall(scope, label, sealed_header, service)


def _read_vote(node: Node, text: str, header: str) -> CalleeVote | None:
    """Decode the vote in `text`. Return None if it is not authentic or does not belong to `header`."""
    try:
        return CalleeVote(*unseal(node.component(_Keys).all, CalleeVote, text, header))
    except AuthenticationError:
        return None


# --- the callee -------------------------------------------------------------------------------------------


def join_gen(kind: type[C], node: Node, text: str, name: str, refusal: str = "", path: str = "") -> OpGen[C]:
    """
    Verify the transaction header in `text`, and return an object for joining the transaction that it names.

    This implements `Cluster.join_transaction`. If `refusal` is given, vote no for that reason instead of joining.
    The `path` of an HTTP request only appears in the log.
    """
    attempt = _JoinAttempt(node, text, name)
    result = yield from attempt.accept_gen(f"{name} {path}".rstrip(), refusal)
    if isinstance(result, _Rejection):
        raise attempt.error_for(result)
    return kind(result)


class _Rejection(NamedTuple):
    """Why a callee cannot join a transaction."""

    status: int  # the `Status` of its vote
    reason: str  # for `TransactionAborted.reason`
    why: str


class _JoinAttempt:
    """The steps from the arrival of a transaction header until its request is accepted or rejected."""

    def __init__(self, node: Node, text: str, name: str) -> None:
        """Decode the header in `text`. Raise `AuthenticationError` unless it was sealed for the request `name`."""
        self._node = node
        self._text = text
        self._keys = node.component(_Keys).all
        self._coordinator = node.component(Coordinator)
        self._header = Header(*unseal(self._keys, Header, text, name))
        self._arrived_ms = node.clock()

    def accept_gen(self, label: str, refusal: str) -> OpGen[_Request | _Rejection]:
        """Check that this process can take part, and wait for capacity. `label` names the request in the log."""
        node = self._node
        header = self._header
        gtids = self._coordinator.gtids
        try:
            install_patches()
            session = yield from gtids.session_gen()
            left_ms = yield from gtids.time_until_gen(session, header.deadline_ms, header.remaining_ms)
            is_our_cluster = header.cluster_tag == cluster_tag(node.cluster_uuid)
        except ConfigError as error:
            return _Rejection(Status.NO, error.code, f"ConfigError: {error}")
        except CoordError as error:
            return _Rejection(Status.NO, error.code, f"the callee cannot reach the cluster: {error}")
        if not is_our_cluster:
            why = "the transaction belongs to another cluster with the same name and secret"
            raise AuthenticationError(why, vote=seal(self._keys, CalleeVote(Status.NO, why), self._text))

        # The header gives the deadline in two ways, and each can overstate the time that is left. `remaining_ms` omits
        # the time in transit, and `left_ms` depends on our estimate of the cluster's time. So take the earlier one.
        expires_ms = min(self._arrived_ms + header.remaining_ms, node.clock() + left_ms)
        if refusal:
            warn_of_refusal(header.gtid, refusal)
            return _Rejection(Status.NO, "refused", refusal)
        # A cluster object that is closing still serves the transactions that it already takes part in.
        is_welcome = node.activities.accepts(ActivityKind.JOINED) or self._coordinator.agent.is_live(header.gtid)
        if not is_welcome:
            return _Rejection(Status.NO, ClusterClosed.code, "the callee's cluster object is closing")
        if node.clock() >= expires_ms:
            return _Rejection(Status.LATE, "deadline", "its header has expired")

        branch = self._new_branch(expires_ms)
        try:
            yield from self._coordinator.admission.wait_gen(branch)
        except TransactionAborted:
            return _Rejection(Status.LATE, "deadline", NO_SLOT)
        return _Request(node, branch, label, self._text, session)

    def _new_branch(self, expires_ms: int) -> ServiceBranch:
        """Return the record of this request's work, which takes the form of a call to a service without a name."""
        header = self._header
        # A proxy may deliver the request twice. The random number from `new_execution` tells the two copies apart.
        call = ServiceCall(Verb.CALL, "", header.gtid, new_execution(), deadline_ms=header.deadline_ms)
        process = self._coordinator.agent.process_name
        branch = ServiceBranch(call, process, node_tag(process), expires_ms, timeout_ms=expires_ms - self._arrived_ms)
        rank_callee(branch, header.rank)
        return branch

    def error_for(self, rejection: _Rejection) -> TransactionAborted:
        """Return the error for a rejected request, which carries the vote to send back to the caller."""
        gtid = self._header.gtid
        vote = CalleeVote(rejection.status, _truncate(rejection.why, REASON_BYTES_MAX))
        sealed_vote = seal(self._keys, vote, self._text)
        ending = describe_abort(gtid, cast(AbortReason, rejection.reason))
        return TransactionAborted(f"{rejection.why}. {ending}", reason=rejection.reason, gtid=gtid, vote=sealed_vote)


def set_abort_advice(transaction: _CalleeBase, advice: str) -> None:
    """
    Treat a failure of this request as a server error, or stop doing so if `advice` is "".

    Normally, a request that fails without having written anything votes read-only, so its caller can still commit.
    After a server error, it votes no instead, logs a warning, and appends `advice` to the reason in its vote.
    """
    transaction._request.abort_advice = advice


def _truncate(text: str, size_bytes: int) -> str:
    return text.encode(errors="replace")[:size_bytes].decode(errors="ignore")


class _Request:
    """
    An incoming request that has been accepted.

    At the end of the `with` block, `HttpCallee` calls `explain_oversize` to check that its vote fits in the response,
    and `cast` to hand the vote over. These two methods implement the protocol `callee._Ballot`.

    Attributes:
        branch: The record of this request's work in the transaction.
        header: The sealed header that came with the request.
        vote: The sealed vote, or "" until it has been cast.
    """

    def __init__(self, node: Node, branch: ServiceBranch, name: str, header: str, session: int) -> None:
        self.node = node
        self.branch = branch
        self.header = header
        self.vote = ""
        self.vote_bytes_max = VOTE_BYTES_MAX
        self.abort_advice = ""  # see `set_abort_advice`
        self._description = f"the handler of {name.partition('?')[0]}"
        self._session = session  # this process's session, to which the caller will send the outcome
        # The latest argument and result of `_seal`, because `explain_oversize` and `cast` usually seal the same vote.
        self._last_sealed: tuple[ServiceReply, str] | None = None

    @property
    def _is_failure_a_server_error(self) -> bool:
        """True if a failure must abort the caller's transaction even without a write. See `set_abort_advice`."""
        return bool(self.abort_advice)

    def join(self, is_async: bool) -> HttpCallee:
        branches = self.node.component(Host).service_branches
        loop = asyncio.get_running_loop() if is_async else None
        return HttpCallee(self.node, branches, self.branch, self._session, self, loop)

    def explain_oversize(self, vote: ServiceReply) -> str:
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
            vote = ServiceReply(Status.NO, failure)
        self._log_refusal(vote)
        if isinstance(vote.payload, str):  # a negative vote, whose reason may have to be shortened to fit
            # `branch.veto` is a refusal by coordlib or by a further callee, whose text already says what to do.
            advice = self.abort_advice if vote.status == Status.NO and not self.branch.veto else ""
            # The text may use half of the vote. The rest is for the other fields, the MACs and the overhead of base64.
            room_bytes = min(REASON_BYTES_MAX, self.vote_bytes_max // 2) - len(advice)
            vote = vote._replace(payload=_truncate(vote.payload, room_bytes) + advice)
        self.vote = self._seal(vote)

    def _log_refusal(self, vote: ServiceReply) -> None:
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
        sealed = seal(self.node.component(_Keys).all, vote, self.header)
        self._last_sealed = reply, sealed
        return sealed


class _CalleeBase(_TransactionBase):
    """The base class of `CalleeTransaction` and `AsyncCalleeTransaction`, which provides access to the vote."""

    def __init__(self, request: _Request) -> None:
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

        .. versionadded:: 0.2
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
        if _read_vote(request.node, vote, request.header) is None:
            return
        try:
            # Treat the other vote as the answer to a call of our own, which makes its branches part of our vote.
            call = ExportedCall(self._scope, "the forwarded request", request.header)
            call.receive(vote)
        except CoordError as error:
            self.fail(error)
        else:
            if call.refusal:
                self.fail(call.refusal)  # the first failure is kept, and this one says more than an HTTP status


class CalleeTransaction(_CalleeBase, Transaction):
    """
    A transaction that another application began, and that this process joins to handle one request.

    `Cluster.join_transaction` returns it.

    For example::

        with cluster.join_transaction(header, "Reserve") as tx:
            tx.enlist(stock).execute("UPDATE stock SET count = count - 1")
        respond(vote=tx.vote)

    When the block ends, its databases are prepared and `vote` is set. The vote is "read-only" if nothing was written,
    "no" after an exception or a call to `fail`, and "yes" otherwise. The block can read maps and take locks, but cannot
    write to maps. Its `on_commit` and `on_abort` hooks run in this process when the outcome arrives, and are lost if
    the process dies first.

    .. versionadded:: 0.1
    """


class AsyncCalleeTransaction(_CalleeBase, AsyncTransaction):
    """
    A `CalleeTransaction` for asyncio. Its hooks run in the event loop of its block.

    .. versionadded:: 0.1
    """
