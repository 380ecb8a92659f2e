"""
Exporting a transaction with a request, and joining it in the process that serves the request.

::

    with cluster.export_transaction("Reserve") as call:          tx = cluster.join_transaction(header, "Reserve")
        response = send(request, call.header)                    with tx:
        call.receive(response.vote)                                  response = handle(request)
                                                                 response.vote = tx.vote

`callee.HttpCallee` makes the vote, `coordlib.txn.exports` defines the header and the vote, and `coordlib.contrib` has
the adapters for HTTP.
"""

from __future__ import annotations

import logging
from collections.abc import Callable
from typing import Any, Final, Self, TypeVar, cast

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
from coordlib.api.transactions.services import new_execution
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
from coordlib.txn.service_branches import ServiceBranch
from coordlib.txn.transaction import BRANCHES_MAX, warn_of_refusal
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
REASON_BYTES_MAX: Final = 1000


class _Keys:
    """The component that holds the keys for signing transaction headers and votes."""

    def __init__(self, node: Node) -> None:
        settings = node.observer_settings
        assert settings is not None
        keys = ClusterKeys.from_secrets(settings.secrets, settings.cluster, is_client=True)
        self.all = [epoch.export_mac for epoch in keys.epochs if epoch.export_mac is not None]
        keys.wipe()
        if keys.read_only_claims is not None:
            raise keys.read_only_claims.denial("exporting or joining a transaction")

    def close(self, run: Callable[[OpGen[Any]], Any], timeout_seconds: float) -> None:
        pass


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
        self.timeout: float = (scope.work.expires_ms - scope.node.clock() + GRACE_MS / 2) / 1000
        self._scope = scope
        self._callee = Callee(name, scope.work.gtid)
        self._description = f"{self._callee.label} at {service.rstrip('/')}" if service else self._callee.label
        self._began_ms = scope.node.clock()
        self._finish_measurement: Finish = ignore_result
        scope.work.calls.note_sent(self._callee, current_context.get().independent_calls_id, service)
        if why := scope.work.calls.explain_missed_write():
            scope.work.refuse(why)
            raise TransactionRefused(
                f"this request was not sent, and the transaction will abort: {why}", reason="missed-write"
            )
        scope.work.is_exported = True
        scope.work.participants.append(self._callee)

    def __enter__(self) -> Self:
        self._finish_measurement = self._scope.node.instruments.begin("transactions.call", self._description)
        return self

    def __exit__(self, kind: object, error: BaseException | None, trace: object) -> None:
        work = self._scope.work
        is_unanswered = error is not None and self._callee.vote is None
        self._finish_measurement(Result("no-answer" if is_unanswered else ""))
        if is_unanswered:
            work.calls.note_answered(self._callee, work.participants)  # or a retry would count as a parallel call
        if not isinstance(error, Exception) or isinstance(error, CoordError):
            return
        if self._is_late:
            raise self._timed_out() from error
        if is_unanswered:
            # The error's message may contain the URL's query.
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
        found = _read_vote(self._scope.node, vote or "", self.header)
        found = found or CalleeVote(Status.UNSURE, f"{callee.label} answered {description}")
        if found.status == Status.UNSURE:
            work.missing_vote = found.payload
            raise VoteMissing.of(found.payload, work.gtid)
        self._scope.check_active()
        work.calls.note_answered(callee, work.participants)
        result = callee.take(found)
        if found.status == Status.LATE:
            raise self._timed_out(found.payload)
        if self._is_late:
            raise self._timed_out(found.payload if found.status in (Status.NO, Status.CONFLICT) else "")
        if isinstance(result.error, TransactionConflict):
            raise result.error
        work.note_wait(self._description, self._scope.node.clock() - self._began_ms)
        work.note_veto(self.refusal)
        if found.status == Status.READ_ONLY:
            work.participants.remove(callee)
        if why := work.calls.explain_missed_write():
            work.refuse(why)
            raise work.abort_later("doomed", why, self._scope.node.clock())

    @property
    def _is_late(self) -> bool:
        return self._scope.node.clock() >= self._scope.work.expires_ms

    def _timed_out(self, callee_reason: str = "") -> TransactionAborted:
        node = self._scope.node
        node.component(Coordinator).gtids.invalidate_time()
        detail = f": {callee_reason}" if callee_reason else ""
        why = f"{self._description} did not finish in time{detail}"
        return self._scope.work.abort_later("deadline", why, node.clock(), since_ms=self._began_ms)


def note_callee_failure(call: ExportedCall) -> None:
    """Have the callee's refusal, if any, logged as a failure, even if the application then raises its own exception."""
    if call.refusal:
        call._scope.work.note_fault(TransactionFault("vote-no", call.refusal))


def export_gen(scope: Scope | None, name: str, service: str = "", path: str = "") -> OpGen[ExportedCall]:
    """
    Export the transaction in `scope` for the request `name`. This implements `Cluster.export_transaction`.

    `service` identifies the receiver, if it is known. Refuse the request if that service has writes or locks. The
    `path` of an HTTP request only appears in error messages.
    """
    if scope is None:
        raise UsageError("there is no transaction to export: call this inside a transaction")
    node = scope.node
    work = scope.work
    scope.buffer.check_open()
    yield from node.component(Coordinator).ensure_gtid_gen(scope)
    check_all_can_prepare(work.participants)
    if len(work.participants) >= BRANCHES_MAX:
        raise scope.refuse_if_callee(
            "too-large", UsageError(f"a transaction has at most {BRANCHES_MAX} branches and open calls")
        )
    remaining_ms = work.expires_ms - node.clock()
    header = Header(cluster_tag(node.cluster_uuid), work.gtid, work.deadline_ms, remaining_ms, new_execution())
    header = header.with_rank(rank_of_call(work, holds_lock=holds_lock(node)))
    label = f"{name} {path}" if path else name
    return ExportedCall(scope, label, seal(node.component(_Keys).all, header, name), service)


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
    keys = node.component(_Keys).all
    coordinator = node.component(Coordinator)
    header = Header(*unseal(keys, Header, text, name))
    arrived_ms = node.clock()
    try:
        install_patches()
        session = yield from coordinator.gtids.session_gen()
        left_ms = yield from coordinator.gtids.time_until_gen(session, header.deadline_ms, header.remaining_ms)
        is_ours = header.cluster_tag == cluster_tag(node.cluster_uuid)
    except ConfigError as error:
        status = Status.NO
        reason = error.code
        why = f"ConfigError: {error}"
    except CoordError as error:
        status = Status.NO
        reason = error.code
        why = f"the callee cannot reach the cluster: {error}"
    else:
        if not is_ours:
            why = "the transaction belongs to another cluster with the same name and secret"
            raise AuthenticationError(why, vote=seal(keys, CalleeVote(Status.NO, why), text))
        expires_ms = min(arrived_ms + header.remaining_ms, node.clock() + left_ms)
        status = Status.LATE
        reason = "deadline"
        why = "its header has expired"
        if refusal:
            status = Status.NO
            reason = "refused"
            why = refusal
            warn_of_refusal(header.gtid, why)
        elif not (node.activities.accepts(ActivityKind.JOINED) or coordinator.agent.is_live(header.gtid)):
            status = Status.NO
            reason = ClusterClosed.code
            why = "the callee's cluster object is closing"
        elif node.clock() < expires_ms:
            call = ServiceCall(Verb.CALL, "", header.gtid, new_execution(), deadline_ms=header.deadline_ms)
            process = coordinator.agent.process_name
            branch = ServiceBranch(call, process, node_tag(process), expires_ms, expires_ms - arrived_ms)
            rank_callee(branch, header.rank)
            try:
                yield from coordinator.admission.wait_gen(branch)
            except TransactionAborted:
                why = NO_SLOT
            else:
                return kind(_Request(node, branch, f"{name} {path}".rstrip(), text, session))
    vote = seal(keys, CalleeVote(status, _truncate(why, REASON_BYTES_MAX)), text)
    raise TransactionAborted(
        f"{why}. {describe_abort(header.gtid, cast(AbortReason, reason))}", reason=reason, gtid=header.gtid, vote=vote
    )


def set_abort_advice(transaction: _CalleeBase, advice: str) -> None:
    """Make a failed request vote no even if it wrote nothing, with `advice` after the reason. Pass "" to undo that."""
    transaction._request.abort_advice = advice


def _truncate(text: str, size_bytes: int) -> str:
    return text.encode(errors="replace")[:size_bytes].decode(errors="ignore")


class _Request:
    """An incoming request whose transaction header has been verified. It stores the signed vote once that is known."""

    def __init__(self, node: Node, branch: ServiceBranch, name: str, header: str, session: int) -> None:
        self.node = node
        self.branch = branch
        self.header = header
        self.vote = ""
        self.vote_bytes_max = VOTE_BYTES_MAX
        self.abort_advice = ""  # see `set_abort_advice`
        self._description = f"the handler of {name.partition('?')[0]}"
        self._session = session
        self._last_sealed: tuple[ServiceReply, str] | None = None  # a vote is usually measured, and then cast

    def join(self, is_async: bool) -> HttpCallee:
        branches = self.node.component(Host).service_branches
        loop = asyncio.get_running_loop() if is_async else None
        return HttpCallee(self.node, branches, self.branch, self._session, self, loop)

    def explain_oversize(self, vote: ServiceReply) -> str:
        if (size := len(self._seal(vote))) <= self.vote_bytes_max:
            return ""
        return (
            f"its vote needs {size} bytes, but only {self.vote_bytes_max} fit in the 4 KiB of response headers that "
            "gateways accept. The vote lists every branch, so make fewer calls from this handler, "
            "or send smaller headers"
        )

    def cast(self, vote: ServiceReply, failure: str) -> None:
        if vote.status == Status.READ_ONLY and failure and self.abort_advice:
            vote = ServiceReply(Status.NO, failure)
        self._log_refusal(vote)
        if isinstance(vote.payload, str):
            # A veto comes with its own remedy.
            advice = self.abort_advice if vote.status == Status.NO and not self.branch.veto else ""
            # The other half is for the remaining fields, the MACs and the overhead of base64.
            room_bytes = min(REASON_BYTES_MAX, self.vote_bytes_max // 2) - len(advice)
            vote = vote._replace(payload=_truncate(vote.payload, room_bytes) + advice)
        self.vote = self._seal(vote)

    def _log_refusal(self, vote: ServiceReply) -> None:
        """Log a vote against the commit. It is a warning only after a timeout or a server error."""
        if vote.status == Status.LATE or self.branch.has_timed_out:
            log_late_call(self.branch, self._description, self.node.clock())
        elif vote.status in (Status.NO, Status.CONFLICT) and not self.branch.logged:
            name = text_of(self.branch.gtid)
            level = logging.WARNING if vote.status == Status.NO and self.abort_advice else logging.INFO
            extra = {"event": "transaction.voted-no", "gtid": name}
            why = loggable(vote.payload)
            log.log(level, "%s voted to abort transaction %s: %s", self._description, name, why, extra=extra)

    def _seal(self, reply: ServiceReply) -> str:
        if self._last_sealed is None or self._last_sealed[0] is not reply:
            vote = CalleeVote(reply.status, reply.payload, self._session, self.branch.execution, reply.databases_read)
            self._last_sealed = reply, seal(self.node.component(_Keys).all, vote, self.header)
        return self._last_sealed[1]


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
            call = ExportedCall(self._scope, "the forwarded request", request.header)
            call.receive(vote)
        except CoordError as error:
            self.fail(error)
        else:
            if call.refusal:
                self.fail(call.refusal)  # which is more informative than the status of the response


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
