"""
Exporting a transaction with a request, so that the work of the request commits or rolls back with that transaction.

The adapters in `coordlib.contrib` do the following for each request. This module is the caller on the left, and
`callees.joining` is the callee on the right::

    with cluster.export_transaction("Reserve") as call:          tx = cluster.join_transaction(header, "Reserve")
        response = send(request, call.header)                    with tx:
        call.receive(response.vote)                                  response = handle(request)
                                                                 response.vote = tx.vote

The *header* names the transaction. The callee prepares its databases, and answers with its vote. `coordlib.txn.exports`
defines the format of both.

`scope.work` is the caller's record of the transaction, and `work.calls` is its *history* of calls. The `note_*` methods
of `work` only collect causes for the report of a later abort: a *veto* is the first reason why the transaction cannot
commit, and a *fault* is the first timeout or failure of a callee. `refuse` and `abort_later` also prevent the commit.

A call that has not done its work, but has no vote against the commit either, is recorded in `work.undone_calls`.
"""

from __future__ import annotations

from http import HTTPStatus
from typing import Final, Self

from coordlib.api.context.ranks import rank_of_call
from coordlib.api.context.scope import Scope, current_context
from coordlib.api.transactions.calls.read_checks import ReadCheck
from coordlib.api.transactions.calls.sealing import SealingKeys, read_vote
from coordlib.api.transactions.calls.service_calls import new_execution, note_unsent_call
from coordlib.api.transactions.coordinator import Coordinator
from coordlib.api.transactions.locks import holds_lock
from coordlib.errors import (
    CoordError,
    ServiceError,
    TransactionAborted,
    TransactionConflict,
    TransactionRefused,
    UsageError,
    VoteMissing,
)
from coordlib.operations.instruments import Finish, Result, ignore_result
from coordlib.operations.request import OpGen
from coordlib.txn.aborts import TransactionFault
from coordlib.txn.commit import GRACE_MS
from coordlib.txn.exports import SAFE_METHODS, Callee, CalleeVote, Header, seal
from coordlib.txn.gtid import cluster_tag
from coordlib.txn.participants import check_all_can_prepare
from coordlib.txn.service import Status
from coordlib.txn.undone_calls import Identify, Setback
from coordlib.txn.work import BRANCHES_MAX

__all__ = ["ExportedCall", "export_gen", "note_callee_failure", "note_pool_wait", "note_result", "take_vote"]

_RESPONSE_GRACE_MS: Final = GRACE_MS / 2
"""How long after the deadline the caller still waits for a response, whose vote may say why the callee was late."""

_POOLED_CONNECTION: Final = "a free or new connection from the HTTP client's pool"
_WITHOUT_VOTE: Final = "without a valid vote"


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
    label = f"{name} {path}" if path else name
    may_write = name not in SAFE_METHODS  # the name of an HTTP request is its method
    try:
        yield from node.component(Coordinator).ensure_gtid_gen(scope)
    except BaseException as error:
        if may_write:
            note_unsent_call(scope, label.partition("?")[0], error)
        raise
    check_all_can_prepare(work.participants)  # a transaction with a callee always commits in two phases
    if len(work.participants) >= BRANCHES_MAX:
        raise scope.refuse_if_callee(
            "too-large", UsageError(f"a transaction has at most {BRANCHES_MAX} branches and open calls")
        )
    remaining_ms = work.expires_ms - node.clock()
    # The nonce is a random number, which ties the vote to this call.
    header = Header(cluster_tag(node.cluster_uuid), work.gtid, work.deadline_ms, remaining_ms, nonce=new_execution())
    # The rank gives the request precedence when the callee is short of database connections (see `context.ranks`).
    header = header.with_rank(rank_of_call(work, holds_lock=holds_lock(node)))
    read_check = ReadCheck(scope)
    if read_check.needs_report:
        header = header.asking_for_reads()
    sealed_header = seal(node.component(SealingKeys).all, header, name)
    return ExportedCall(scope, label, sealed_header, read_check, service, may_write=may_write)


class ExportedCall:
    """
    An outgoing request that carries the current transaction to another application.

    The transaction cannot commit until the other application has voted in favour and its vote is passed to `receive`.

    The callee must send its vote with every response, including errors, and the caller must pass the vote to `receive`
    before it looks at the status. Otherwise a harmless "not found" aborts the transaction, and a conflict is not
    retried. Here are both sides of a call::

        def serve(header, sku):  # the callee returns a status and a vote
            try:
                tx = cluster.join_transaction(header, "Inventory.Reserve")
            except coordlib.TransactionAborted as refusal:  # the transaction has expired
                return "refused", refusal.vote
            try:
                with tx:
                    reserve(sku)
            except Exception as error:  # catch it outside the block, so that the vote reflects it
                return type(error).__name__, tx.vote
            return "ok", tx.vote

        @cluster.transactional
        def order(sku):  # the caller
            with cluster.export_transaction("Inventory.Reserve") as call:
                status, vote = serve(call.header, sku)  # wait for at most call.timeout seconds
                with expecting(coordlib.ServiceError):  # the callee may fail without writing
                    call.receive(vote)
            cluster.map("orders")[sku] = status

    Both sides must use the same name for the call. To talk to coordlib's middleware or transport, use the HTTP method
    as the name, and the headers `Coordlib-Transaction` and `Coordlib-Vote`. Call `cluster.start(wait=False)` when your
    server starts, so that it recovers any branches that the previous server process left prepared.

    If the request fails because the transaction has timed out, the `with` block raises `TransactionAborted` instead.

    Attributes:
        header: The ASCII text to send with the request.
        timeout: The number of seconds after which a response would be too late.
    """

    def __init__(
        self, scope: Scope, name: str, header: str, read_check: ReadCheck, service: str = "", *, may_write: bool = True
    ) -> None:
        self.header = header
        self.timeout: float = (scope.work.expires_ms - scope.node.clock() + _RESPONSE_GRACE_MS) / 1000
        self._scope = scope
        self._read_check = read_check
        self._may_write = may_write
        self._callee = Callee(name, scope.work.gtid)
        self._description = f"{self._callee.label} at {service.rstrip('/')}" if service else self._callee.label
        self._began_ms = scope.node.clock()
        self._pool_wait_ms = 0  # the part of the call's time that is not the callee's; see `note_pool_wait`
        self._why_unsent = ""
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
        scope.work.events.note_sent(self._callee)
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
        if self._is_past_deadline:
            raise self._abort_for_timeout() from error
        if is_unanswered:
            self._note_cause_of_silence(error)

    def _note_cause_of_silence(self, error: Exception) -> None:
        """Record why the commit will lack a vote, so that it is reported even if the application catches `error`."""
        # The error's message is left out, because it may contain the URL's query string.
        why = self._why_unsent or f"{self._description} has not answered: the request raised {type(error).__name__}"
        self._callee.silence = why  # the message of the commit's error
        self._scope.work.note_veto(why)
        self._scope.work.note_fault(TransactionFault("vote-no", why))

    @property
    def refusal(self) -> str:
        """The reason why the callee voted no, or "" if it has not done so."""
        vote = self._callee.vote
        return "" if vote is None or vote.error is None else str(vote.error)

    def receive(self, vote: str | None, *, description: str = _WITHOUT_VOTE) -> None:
        """
        Record the callee's vote from the response. Pass None if the response had no vote.

        If the callee voted no, this method returns normally and the commit raises instead. If it has failed without
        writing, the commit raises if there is anything else to commit, unless this method is called in
        `with expecting(ServiceError):` (see `coordlib.contrib.web.expecting`), or the call is a lookup. That is so if
        its name is one of HTTP's safe methods, such as "GET".

        Args:
            description: What arrived, in case `vote` is not valid. It follows "answered" in the message of
                `VoteMissing`.

        Raises:
            VoteMissing: There is no authentic vote for this call. The transaction aborts, but the callee may have
                committed.
            TransactionConflict: The callee had a conflict. `transactional` runs the transaction again.
            TransactionAborted: The transaction has timed out, or the callee may have missed a write: it has used the
                same database as another call, or has read a key, counter or stream that the transaction had changed.
                See `coordlib.contrib.web.independent_calls`.
            UsageError: The transaction has ended, or this call already has its vote.
        """
        failure = self._take_vote(vote, description)
        if self._may_write:
            note_result(self, failure)

    def _take_vote(self, vote: str | None, description: str) -> str:
        work = self._scope.work
        callee = self._callee
        if callee.vote is not None:
            raise UsageError("this call has its vote already: export the transaction once for each request")

        # UNSURE means that a vote is missing, here or further down the chain of calls, so some process may have ignored
        # the header and committed on its own. That is reported before any other problem, because an ordinary abort
        # would tell the application that nothing has happened.
        callee_vote = read_vote(self._scope.node, vote or "", self.header)
        if callee_vote is None:
            callee_vote = CalleeVote(Status.UNSURE, f"{callee.label} answered {description}")
        if callee_vote.status == Status.UNSURE:
            work.missing_vote_reason = callee_vote.payload
            raise VoteMissing.of(callee_vote.payload, work.gtid)

        self._scope.check_active()
        # Record the vote before raising any error below, because a rollback needs the callee's address from the vote.
        work.calls.note_answered(callee, work.participants)
        result = callee.take(callee_vote)
        work.events.note_answered(callee, has_events=callee.has_events)

        # A timeout or a conflict is raised at once, whereas an ordinary "no" is left for the commit to raise.
        if callee_vote.status == Status.LATE or self._is_past_deadline:
            has_rolled_back = callee_vote.status in (Status.NO, Status.CONFLICT, Status.LATE)
            callee_reason = callee_vote.payload if has_rolled_back else ""
            raise self._abort_for_timeout(callee_reason)
        if isinstance(result.error, TransactionConflict):
            raise result.error

        # Keep the duration of the call and the reason for a "no", if any, for the message of a later abort.
        work.note_wait(_POOLED_CONNECTION, self._pool_wait_ms)
        work.note_wait(self._description, self._scope.node.clock() - self._began_ms - self._pool_wait_ms)
        work.note_veto(self.refusal)
        if callee_vote.status == Status.READ_ONLY:  # the callee wrote nothing, and takes no further part
            work.participants.remove(callee)
        elif callee_vote.status == Status.VOTED:
            self._scope.effects.note_call(callee.label)

        # The vote names the databases that the callee has used, so only now can we tell whether two calls have shared
        # a database.
        if why := work.calls.explain_missed_write():
            work.refuse(why)
            raise work.abort_later("doomed", why, self._scope.node.clock())
        self._read_check.receive(callee, self._description, callee_vote.databases_read)

        has_failed = callee_vote.status == Status.READ_ONLY and callee_vote.payload is not None
        return (callee_vote.payload or "it failed") if has_failed else ""  # the vote may have had no room for a reason

    @property
    def _is_past_deadline(self) -> bool:
        return self._scope.node.clock() >= self._scope.work.expires_ms

    def _abort_for_timeout(self, callee_reason: str = "") -> TransactionAborted:
        """Prevent the commit because this call has run out of time, and return the error to raise."""
        node = self._scope.node
        # The deadline in the header came from our estimate of the cluster's time, which may have been wrong.
        node.component(Coordinator).gtids.invalidate_time()
        detail = f": {callee_reason}" if callee_reason else ""
        why = f"{self._description} did not finish in time{detail}"
        available_ms = max(0, self._scope.work.expires_ms - self._began_ms)
        if self._why_unsent:
            why = self._why_unsent
        elif self._pool_wait_ms > available_ms / 2:
            why = f"waiting for {_POOLED_CONNECTION} took {self._pool_wait_ms / 1000:.2f} s, and then {why}"
        return self._scope.work.abort_later("deadline", why, node.clock(), since_ms=self._began_ms)


def take_vote(call: ExportedCall, vote: str | None, description: str = _WITHOUT_VOTE) -> str:
    """
    Record a vote as `ExportedCall.receive` does, but do not judge whether the call has done its work.

    Return the reason why the handler has failed if it has voted read-only all the same, and otherwise "".
    """
    return call._take_vote(vote, description)


def note_result(call: ExportedCall, failure: str, status: int = HTTPStatus.OK, identify: Identify = tuple) -> None:
    """Record whether a request that may write has done its work. `failure` is the result of `take_vote`."""
    undone_calls = call._scope.work.undone_calls
    has_voted_read_only = not call._callee.prepared and not call.refusal
    if has_voted_read_only and status >= HTTPStatus.MULTIPLE_CHOICES:
        setback = Setback(status, f"{call._description} answered with status {status} and wrote nothing")
    elif failure:
        setback = Setback(ServiceError, f"{call._description} has failed ({failure})")
    else:
        undone_calls.note_success(identify)
        return
    undone_calls.note_setback(setback, current_context.get().expected, identify)


def note_pool_wait(call: ExportedCall, *, has_given_up: bool = False) -> None:
    """Record that the request has waited for the HTTP client's pool until now, so that the callee is not blamed."""
    call._pool_wait_ms = call._scope.node.clock() - call._began_ms
    if has_given_up:
        call._why_unsent = (
            f"waiting for {_POOLED_CONNECTION} took {call._pool_wait_ms / 1000:.2f} s, and the request to "
            f"{call._description} was not sent"
        )
        call._callee.silence = call._why_unsent


def note_callee_failure(call: ExportedCall) -> None:
    """
    If the callee voted no, record that as the cause of the transaction's failure.

    Call this when the response reports a failure, such as HTTP 500, and not an ordinary answer, such as 404. The abort
    is then logged even if the application raises its own exception, which normally gets no warning.
    """
    if call.refusal:
        call._scope.work.note_fault(TransactionFault("vote-no", call.refusal))
