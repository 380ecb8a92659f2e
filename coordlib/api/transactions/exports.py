"""Export a transaction with a request, and join it in the process that serves the request.

::

    with cluster.export_transaction("Reserve") as call:          tx = cluster.join_transaction(header, "Reserve")
        response = send(request, call.header)                    with tx:
        call.receive(response.vote)                                  response = handle(request)
                                                                 response.vote = tx.vote

The callee's part is a service branch with one call, which prepares at its end.

Elsewhere: the protocol (`coordlib.txn.exports`), and the adapters for HTTP (`coordlib.contrib`).
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Callable
from contextvars import Context, copy_context
from functools import partial
from typing import Any, Final, Self, TypeVar, cast

from coordlib.api.core.base import Node
from coordlib.api.core.guards import Guard
from coordlib.api.core.routing import sender
from coordlib.api.core.write_buffer import Enclosing, current_transaction, innermost
from coordlib.api.transactions.coordinator import Coordinator
from coordlib.api.transactions.hosting import Host, RemoteTransaction
from coordlib.api.transactions.services import new_execution
from coordlib.api.transactions.transaction import TIMEOUT_MS_MAX, AsyncTransaction, Transaction
from coordlib.errors import (
    AuthenticationError,
    CoordError,
    TransactionAborted,
    TransactionConflict,
    UsageError,
    VoteMissing,
)
from coordlib.ops.request import OpGen, run
from coordlib.ops.tasks import arun, wait_in_loop
from coordlib.txn.commit import GRACE_MS
from coordlib.txn.exports import LISTENERS, Callee, CalleeVote, Header, Listener, seal, unseal
from coordlib.txn.gtid import cluster_tag, node_tag
from coordlib.txn.participants import check_all_can_prepare
from coordlib.txn.service import ServiceCall, Status, Verb, text_of_error
from coordlib.txn.service_branches import ServiceBranch
from coordlib.txn.transaction import BRANCHES_MAX, TransactionRecord
from coordlib.wire.keys import ClusterKeys

__all__ = ["AsyncCalleeTransaction", "CalleeTransaction", "ExportedCall", "export_gen", "join_gen"]

C = TypeVar("C", bound="_CalleeBase")
log = logging.getLogger("coordlib")

REASON_SIZE_MAX: Final = 300
"""Characters of the reason in a vote. nginx takes 4 KiB of headers by default."""

_OWN_ROWS: Final = (
    ". It may have waited for a row that this transaction has written elsewhere: each call is a database transaction of "
    "its own. Write each row in one call only"
)


class _Keys:
    """A component with the keys for headers and votes."""

    def __init__(self, node: Node) -> None:
        settings = cast(Any, node).observer_settings
        keys = ClusterKeys.from_secrets(settings.secrets, settings.cluster)
        self.all = [epoch.export_mac for epoch in keys.epochs]
        keys.wipe()

    def close(self, run: Callable[[OpGen[Any]], Any], timeout_seconds: float) -> None:
        pass


# --- the caller -------------------------------------------------------------------------------------------


class ExportedCall:
    """
    One request that carries a transaction. The transaction commits only if this call receives a vote that allows it.

    Use it as a context manager around the request: if that fails because the transaction's time is over, the block raises
    TransactionAborted.

    Attributes:
        header: ASCII text to send with the request.
        timeout: Seconds after which the response is of no use.

    .. versionadded:: 0.1
    """

    def __init__(self, transaction: Any, record: TransactionRecord, name: str) -> None:
        node = self._node = transaction._node
        self._transaction, self._record = transaction, record
        self._callee = Callee(name, record.gtid)
        remaining_ms = record.expires_ms - node.clock()
        header = Header(
            cluster_tag(node.cluster_uuid), record.gtid, record.deadline_ms, remaining_ms, new_execution()
        )
        self.header = seal(node.component(_Keys).all, header, name)
        self.timeout: float = (remaining_ms + GRACE_MS / 2) / 1000
        record.is_exported = True
        record.participants.append(self._callee)

    def __enter__(self) -> Self:
        return self

    def __exit__(self, kind: object, error: BaseException | None, trace: object) -> None:
        if isinstance(error, Exception) and not isinstance(error, CoordError) and self._is_late:
            raise self._too_late() from error

    @property
    def _is_late(self) -> bool:
        return bool(self._node.clock() >= self._record.expires_ms)

    def receive(self, vote: str | None) -> None:
        """
        Take the vote of the response, or None if it has none. After a vote of no this returns, and the commit raises.

        Raises:
            VoteMissing: There is no authentic vote for this call. The transaction aborts, but the callee may have committed.
            TransactionConflict: The callee met a conflict. `transactional` runs the transaction again.
            TransactionAborted: The transaction's time is over.
            UsageError: The transaction has ended, or this call has its vote already.
        """
        record, callee = self._record, self._callee
        if callee.vote is not None:
            raise UsageError("this call has its vote already: export the transaction once for each request")
        try:
            found = CalleeVote(*unseal(self._node.component(_Keys).all, CalleeVote, vote or "", self.header))
        except AuthenticationError:
            found = CalleeVote(Status.UNSURE, f"{callee.label} answered without a valid vote")
        if found.status == Status.UNSURE:
            record.missing_vote = found.payload
            raise VoteMissing.of(found.payload, record.gtid)
        self._transaction._require_active()
        result = callee.take(found)
        if found.status == Status.LATE or self._is_late:
            raise self._too_late()
        if isinstance(result.error, TransactionConflict):
            raise result.error
        if found.status == Status.READ_ONLY:
            record.participants.remove(callee)

    def _too_late(self) -> TransactionAborted:
        self._node.component(Coordinator).doubt_time()
        why = f"its timeout ended before {self._callee.label} had finished"
        why += _OWN_ROWS if len(self._record.participants) > 1 else ""
        self._record.doomed = why
        return TransactionAborted(
            f"the transaction was aborted (deadline): {why}", reason="deadline", gtid=self._record.gtid
        )


def export_gen(found: Enclosing | None, name: str) -> OpGen[ExportedCall]:
    """See `Cluster.export_transaction`. `found` is the block that the caller is in."""
    if found is None:
        raise UsageError("there is no transaction to export: call this inside of one")
    found.buffer.check_open()
    transaction = found.transaction._outermost
    record = yield from transaction._name_gen()
    check_all_can_prepare(record.participants)
    if len(record.participants) >= BRANCHES_MAX:
        raise UsageError(f"a transaction has at most {BRANCHES_MAX} branches and open calls")
    return ExportedCall(transaction, record, name)


# --- the callee -------------------------------------------------------------------------------------------


def join_gen(kind: type[C], node: Node, text: str, name: str) -> OpGen[C]:
    """See `Cluster.join_transaction`."""
    keys, coordinator = node.component(_Keys).all, node.component(Coordinator)
    header = Header(*unseal(keys, Header, text, name))
    arrived_ms = node.clock()
    try:
        session = yield from coordinator.session_gen()
        left_ms = yield from coordinator.time_until_gen(session, header.deadline_ms, header.remaining_ms)
        is_ours = header.cluster_tag == cluster_tag(node.cluster_uuid)
    except CoordError as error:
        status, reason, why = Status.NO, error.code, f"the callee cannot reach the cluster: {error}"
    else:
        if not is_ours:
            raise AuthenticationError(
                "the transaction belongs to another cluster with the same name and secret"
            )
        expires_ms = min(arrived_ms + header.remaining_ms, node.clock() + left_ms)
        if node.clock() < expires_ms:
            call = ServiceCall(Verb.CALL, "", header.gtid, new_execution(), deadline_ms=header.deadline_ms)
            process = coordinator.process_name
            return kind(node, ServiceBranch(call, process, node_tag(process), expires_ms), text, session)
        status, reason, why = Status.LATE, "deadline", "its header has expired"
    raise TransactionAborted(
        f"the transaction was aborted ({reason}): {why}",
        reason=reason,
        gtid=header.gtid,
        vote=seal(keys, CalleeVote(status, why[:REASON_SIZE_MAX]), text),
    )


class _CalleeBase(RemoteTransaction):
    """What `CalleeTransaction` and `AsyncCalleeTransaction` share."""

    def __init__(self, node: Node, branch: ServiceBranch, header: str, session: int) -> None:
        super().__init__(node, branch)
        self._header = header
        self._session = session
        self._failure = self._vote = ""

    @property
    def vote(self) -> str:
        """ASCII text to send with the response. It exists when the block has ended, also by an exception."""
        if not self._vote:
            raise UsageError("the vote is made at the end of the `with` block: read it afterwards")
        return self._vote

    def fail(self, why: BaseException | str) -> None:
        """Say that the request has failed, as an exception does that leaves the block. The vote is then never yes."""
        if isinstance(why, BaseException):
            is_conflict = self._coordinator.is_conflict(why)
            self._service_branch.has_conflict |= is_conflict
            why = f"{type(why).__name__}: {text_of_error(why)}"
        self._failure = self._failure or why or "it failed"

    def _include(self, vote: str) -> None:
        """
        Take a vote for the same header into this one. Any other text is ignored.

        A second middleware further in has made it, or a service to which the handler has forwarded the request. Without this
        its branches would be rolled back while the caller commits.
        """
        try:
            unseal(self._node.component(_Keys).all, CalleeVote, vote, self._header)
        except AuthenticationError:
            return
        call = ExportedCall(self, self._require_active(), "the forwarded request")
        call.header = self._header
        try:
            call.receive(vote)
        except CoordError as error:
            self.fail(error)
        if call._callee.vote is not None and call._callee.vote.error is not None:
            self.fail(str(call._callee.vote.error))  # it says more than the status of the response

    def _check_other_handle(self) -> None:
        if not self.has_ended:
            raise UsageError(
                "this request is part of its caller's transaction, which another handle has joined. A transaction of this "
                "handle would commit by itself: use the handle of the middleware, or propagation='requires_new'"
            )

    def _doom_by_inner(self, error: BaseException) -> None:
        if not self.has_ended:
            self.fail(error)

    def guard(self, grant: Guard) -> None:
        """Refused: take the lock inside of the block instead."""
        raise UsageError(
            "a callee cannot add guards to its caller's transaction: take the lock inside of it instead"
        )

    def _begin(self) -> None:
        if self._enclosing is not None:
            raise UsageError("a transaction can begin only once: make a new one")
        self._driver = sender(self._node)
        self._branches = self._node.component(Host).service_branches
        if LISTENERS.name not in self._coordinator.resources:
            self._coordinator.register(LISTENERS)
        outer = innermost()
        self._branches.add(self._service_branch)
        self._enter(outer)
        del vars(self)["_finalize"]

    def _end_gen(self, error: BaseException | None) -> OpGen[None]:
        """Vote, instead of a commit."""
        try:
            if error is not None:
                self.fail(error)
            elif not self._failure:
                yield from self._before_commit_gen()
                self._listen()
        except GeneratorExit:
            self._leave()
            self._branches.give_up(self._service_branch)
            raise
        except BaseException as failure:
            self.fail(failure)
            self._service_branch.doomed = self._failure
            yield from self._vote_gen()
            raise
        if error is not None and not isinstance(error, Exception):
            self._service_branch.doomed = self._failure  # it was interrupted, so it must not prepare
        yield from self._vote_gen()

    def _listen(self) -> None:
        """Let hooks and locks wait for the outcome, also if nothing was written."""
        branch, locks = self._service_branch, self._open_buffer.locks
        locks.keep_open_ones()
        if self._hooks["on_commit"] or self._hooks["on_abort"] or locks.is_holding:
            branch.enlist(Listener(branch.name_branch(LISTENERS.tag)))

    def _vote_gen(self) -> OpGen[None]:
        branch = self._service_branch
        self._leave()
        if self._hooks["on_commit"] or self._hooks["on_abort"]:
            context = copy_context()
            context.run(current_transaction.set, None)
            branch.on_outcome = partial(self._hear, context)
        status, payload = yield from self._branches.vote_gen(branch, self._failure)
        if isinstance(payload, str):
            payload = payload[:REASON_SIZE_MAX]
        vote = CalleeVote(status, payload, self._session, branch.execution)
        self._vote = seal(self._node.component(_Keys).all, vote, self._header)
        if status != Status.VOTED:
            yield from self._run_hooks_gen("on_abort")

    def _hear(self, context: Context, is_committed: bool | None) -> None:
        """Run the hooks for the outcome. Called on a thread of coordlib."""
        if is_committed is None:
            log.warning(
                "the outcome of a joined transaction is not known, so its hooks are not called",
                extra={"event": "transaction.hook-failed"},
            )
        else:
            context.run(self._run_elsewhere, self._run_hooks_gen("on_commit" if is_committed else "on_abort"))

    def _run_elsewhere(self, hooks: OpGen[None]) -> None:
        assert self._driver is not None
        run(self._driver, hooks)


class CalleeTransaction(_CalleeBase, Transaction):
    """
    A transaction of another application, while this process serves one request of it. See `Cluster.join_transaction`.

    The end of the block prepares its databases, and makes the `vote`. That is read-only if nothing was written. Otherwise it
    is yes, or no after an exception or `fail`. It can read maps and take locks, but cannot write maps. Its `on_commit` and
    `on_abort` hooks run in this process when the outcome arrives, and are lost if the process dies before.

    .. versionadded:: 0.1
    """


class AsyncCalleeTransaction(_CalleeBase, AsyncTransaction):
    """
    `CalleeTransaction` for tasks. Its hooks run in the event loop of its block.

    .. versionadded:: 0.1
    """

    def _begin(self) -> None:
        self._loop = asyncio.get_running_loop()
        super()._begin()

    def _run_elsewhere(self, hooks: OpGen[None]) -> None:
        assert self._driver is not None
        try:
            wait_in_loop(arun(self._driver, hooks), self._loop, TIMEOUT_MS_MAX / 1000)
        except (RuntimeError, TimeoutError) as error:
            log.warning(
                "the hooks of a joined transaction did not run: %r",
                error,
                extra={"event": "transaction.hook-failed"},
            )
