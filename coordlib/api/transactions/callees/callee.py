"""
Ending a transaction block in a callee.

The initiator decides the transaction's outcome. A callee only votes: it prepares its databases for a two-phase commit,
and answers yes, no, or read-only if it wrote nothing. Its work in the transaction is a `ServiceBranch`. `Lifecycle`
ends the block by calling a `Finisher`, and this module has one for each kind of callee:

* `ServiceCallee` is for a hosted service, which may be called several times and votes later, when the initiator asks.
* `HttpCallee` is for one HTTP request, which sends its vote with the response.

A `Finisher` gets these calls: `flush_gen` as the last step of a successful block, and `finish_gen` after it. If the
block or either of those raises, it gets `fail_gen`. `abandon` leaves any remaining clean-up to the background.

`coordlib.txn.service_branches` prepares both kinds of branch, and commits or rolls them back once the outcome is known.

The initiator only sends the outcome to branches that have voted yes. A callee that has written nothing may still need
the outcome: for its hooks, for its locks, or for *jobs* that it has submitted to a thread pool and that may wait for
the commit. It then adds a `Listener` to its branch, which is a participant without data that always votes yes.

A callee's events stay in its branch until its caller asks for them (see `coordlib.txn.callee_events`).

The branch is prepared even if the handler has failed, because only a vote shows for certain whether anything was
written to a database. A database with writes is then rolled back immediately.

A request with an unsafe method (RFC 9110 §9.2.1) that ends in a 5xx votes no even if it has written nothing, because a
handler whose database is down fails before its first write. A transaction block around a failed view raises if anything
was written, because a block that ends normally promises that its writes have committed.
"""

from __future__ import annotations

import logging
from dataclasses import dataclass
from functools import partial
from typing import Final, Protocol

from coordlib.api.base import Node
from coordlib.api.buffer.write_buffer import WriteBuffer
from coordlib.api.context.ranks import rank_service
from coordlib.api.context.scope import FailureRecorder, Scope, ScopeRole
from coordlib.api.locks.holds import enter_keeper
from coordlib.api.on_commit.background_hooks import WaitingHooks
from coordlib.api.on_commit.hook_runner import HookRunner
from coordlib.api.routing import sender
from coordlib.api.transactions.calls.read_checks import report_reads
from coordlib.api.transactions.coordinator import Coordinator
from coordlib.api.transactions.locks import TransactionLocks
from coordlib.api.transactions.stalls import without_loop_gen
from coordlib.errors import TransactionRefused, UsageError
from coordlib.operations.aio import asyncio
from coordlib.operations.request import OpGen
from coordlib.system import triggers, uwsgi
from coordlib.txn.aborts import quote_error
from coordlib.txn.exports import LISTENERS, Listener
from coordlib.txn.gtid import text_of
from coordlib.txn.participants import abandon_branches, next_flush
from coordlib.txn.service import ServiceReply, Status
from coordlib.txn.service_branches import ServiceBranches
from coordlib.txn.service_record import ServiceBranch
from coordlib.txn.timeouts import timeout_note_of

__all__ = ["HttpCallee", "ServiceCallee", "log_late_call"]

log = logging.getLogger("coordlib")

BLOCKING_VOTE_SECONDS: Final = 0.5
"""
How long the event loop waits for the vote without running other tasks, if the handler has used a blocking database.

If other tasks ran first, the next request could block the loop by waiting for this handler's rows. The vote could then
not be sent, and the rows would stay locked. Without coordlib, the handler's commit would block the loop as well.
"""

HOOKS_SECONDS: Final = 1.0
"""How long a callee waits for its hooks before it confirms the outcome. Slower ones continue after that."""


def log_late_call(branch: ServiceBranch, name: str, now_ms: int) -> None:
    """Log that the call `name` has finished after its caller's deadline."""
    extra = {"event": "transaction.late-call", "gtid": text_of(branch.gtid)}
    cause = "" if branch.fault is None else f": {branch.fault.for_log}"
    log.warning("%s finished too late%s. %s", name, cause, branch.describe_abort("deadline", now_ms), extra=extra)


def _refuse_change(branch: ServiceBranch, problem: str) -> UsageError:
    """Prevent the commit because of a write that only the initiator may make, and return the error to raise."""
    why = (
        f"a callee {problem}. Leave that to the application that began the transaction. A callee can write to its "
        "databases, append events, and take locks"
    )
    branch.refuse(why)
    return TransactionRefused(why, reason="initiator-only")


class _Callee:
    """
    The transaction scope and locks of one incoming call.

    Maps and counters are read-only in a callee.

    Args:
        hook_loop: The event loop in which the hooks of an `AsyncCluster` run, or None for a `Cluster`.
    """

    owns_scope = True  # the scope closes when the block ends, unlike that of a nested block

    def __init__(
        self,
        node: Node,
        branch: ServiceBranch,
        role: ScopeRole,
        failures: FailureRecorder,
        hook_loop: asyncio.AbstractEventLoop | None,
    ) -> None:
        buffer = WriteBuffer(node, is_read_only=False, work=branch, refuse_change=partial(_refuse_change, branch))
        self.scope = Scope(node, branch, buffer, role, failures, is_async=hook_loop is not None)
        self._hook_loop = hook_loop
        self._node = node
        self._branch = branch
        self._driver = sender(node)

        # The locks belong to the branch, so all its calls share them, and they are released when the branch ends.
        locks = branch.locks if isinstance(branch.locks, TransactionLocks) else TransactionLocks(node, branch)
        self._locks = locks
        branch.locks = locks
        enter_keeper(locks)  # the branch retains any lock that the handler takes from here on

        # Install a callee's integrations with web servers and task queues, and warn of set-ups that could lose hooks.
        triggers.MAY_BE_CALLEE.fire()
        uwsgi.warn_of_abrupt_stop()
        triggers.SERVING_CALL.fire()

    def enter_loop_gen(self, loop: asyncio.AbstractEventLoop) -> OpGen[None]:
        self._watch_loop(loop)
        yield from ()

    def _watch_loop(self, loop: asyncio.AbstractEventLoop) -> None:
        """Record that the block runs in `loop`, and have that loop watched in case it gets blocked."""
        self.scope.loop = loop
        self._node.component(Coordinator).stalls.watch(loop, self._branch, self._locks)

    def _run_hooks_at_outcome(self) -> None:
        """Arrange for the hooks to be called when the outcome arrives."""
        waiting_hooks = self._branch.on_outcome
        if not isinstance(waiting_hooks, WaitingHooks):
            waiting_hooks = WaitingHooks(self._node, HOOKS_SECONDS)
            self._branch.on_outcome = waiting_hooks
        waiting_hooks.scopes[self.scope] = self._hook_loop


class ServiceCallee(_Callee):
    """The `Finisher` for one call of a hosted service. It leaves the branch open for further calls and for the vote."""

    def __init__(self, node: Node, branch: ServiceBranch, *, is_async: bool, runs_in_loop: bool) -> None:
        hook_loop = node.loop if is_async else None
        super().__init__(node, branch, ScopeRole.SERVICE, failures=branch, hook_loop=hook_loop)
        rank_service(branch)  # gives it a high priority in the queue for database connections
        if runs_in_loop:
            self._watch_loop(node.loop)

    def flush_gen(self) -> OpGen[None]:
        """Send the ORM sessions' pending changes to their databases, and listen for the outcome if it is needed."""
        branch = self._branch
        while self._node.clock() < branch.expires_ms:
            flush = next_flush(branch.participants)
            if not flush:
                break
            yield flush
        self.scope.check_work_is_complete()
        if self.scope.hooks.need_outcome or self.scope.jobs.are_running:
            needs_listener = branch.on_outcome is None  # otherwise an earlier call has already added one
            if needs_listener:
                session = yield from self._node.component(Coordinator).gtids.session_gen()
                branch.enlist(Listener(branch.name_branch(LISTENERS.tag), session))
            self._run_hooks_at_outcome()
        else:
            # This call will not receive the outcome. A hook that is added after it has returned, for example to send a
            # task queue's message, would never run, so make adding one raise an error.
            self.scope.hooks.on_added = self.scope.check_active

    def finish_gen(self) -> OpGen[None]:
        report_reads(self.scope)
        session = 0
        if self.scope.buffer.has_writes:
            session = yield from self._node.component(Coordinator).gtids.session_gen()
        self._branch.keep_events(self.scope.buffer.buffered_streams(), session)
        # This thread may serve another transaction next, and SQLAlchemy's `scoped_session` would then reuse the same
        # ORM session. So make the sessions forget this call's objects.
        yield from self.scope.reset_sessions_gen(is_aborted=False)

    def fail_gen(self, error: BaseException) -> OpGen[None]:
        # The error propagates to `ServiceBranches`, which prevents the branch from committing. The on-abort hooks run
        # when the branch is rolled back, so they need no listener.
        if self.scope.hooks.need_outcome:
            self._run_hooks_at_outcome()
        return self.scope.reset_sessions_gen(is_aborted=True)

    def abandon(self) -> None:
        """Do nothing: the branch is rolled back when the initiator aborts, or at its timeout."""


class _Ballot(Protocol):
    """The object that puts an HTTP callee's vote in its response. `joining._AcceptedRequest` implements it."""

    def explain_oversize(self, vote: ServiceReply) -> str:
        """Return an error message if the response has no room for `vote`, or "" otherwise."""

    def cast(self, vote: ServiceReply, failure: str) -> None:
        """Record the branch's vote. `failure` is the reason why the request failed, or ""."""


@dataclass
class _RequestFailure:
    """
    The record of why an HTTP callee's handler has failed, which implements `FailureRecorder`.

    A request that has failed votes no, or read-only if it wrote nothing.

    Attributes:
        reason: The first failure, or "" if there has been none.
    """

    _coordinator: Coordinator
    _branch: ServiceBranch
    reason: str = ""

    def fail(self, why: BaseException | str) -> None:
        """Record `why` as the reason, unless there is one already. Also note on the branch if it is a conflict."""
        reason = self._examine(why) if isinstance(why, BaseException) else why
        if not self.reason:
            self.reason = reason or "it failed"

    def _examine(self, error: BaseException) -> str:
        """Note on the branch if `error` is a timeout or a conflict, and return a one-line reason for the caller."""
        self._coordinator.explain_timeout(self._branch, error)
        is_conflict = self._coordinator.is_conflict(error)
        if is_conflict:
            self._branch.has_conflict = True
        is_expected = is_conflict or timeout_note_of(error)
        first_line = quote_error(error).splitlines()[0]
        # An unexpected exception's message may contain private data. `txn.aborts.loggable` recognises the words
        # "raised SomeError: ", and keeps what follows them out of the log.
        return first_line if is_expected else f"it raised {first_line}"

    def fail_request(self, error: Exception) -> None:
        """Record an exception that a web framework is about to turn into a response."""
        self.fail(error)


class HttpCallee(_Callee):
    """
    The `Finisher` for a request that carries an exported transaction. It prepares the branch and votes.

    Args:
        session: The id of this process's session in the cluster, to which the outcome will be sent.
        ballot: Receives the vote at the end of the block.
        loop: The event loop in which the hooks of an `AsyncCluster` run.
    """

    def __init__(
        self,
        node: Node,
        branches: ServiceBranches,
        branch: ServiceBranch,
        session: int,
        ballot: _Ballot,
        loop: asyncio.AbstractEventLoop | None,
    ) -> None:
        self._coordinator = node.component(Coordinator)
        self._failure = _RequestFailure(self._coordinator, branch)
        super().__init__(node, branch, ScopeRole.HTTP_CALLEE, self._failure, hook_loop=loop)
        self._branches = branches
        self._session = session
        self._ballot = ballot
        self._has_begun_voting = False
        self._coordinator.admission.admit_callee(branch)
        branches.add(branch)

    def flush_gen(self) -> OpGen[None]:
        """Run the before-commit hooks, flush the ORM sessions, and listen for the outcome if it is needed."""
        if self._failure.reason:
            return  # a failed request will not vote yes, so there is nothing to flush or to listen for
        try:
            yield from HookRunner(self.scope).before_commit_gen()
            self.scope.check_work_is_complete()
            self.scope.buffer.check_open()
        except Exception as error:
            self._failure.fail(error)
            self._branch.doom(self._failure.reason)  # forbid the commit, because a flush may have stopped halfway
            raise
        if self._branch.undone_calls:
            # The request's own work is then incomplete too. Its vote reports that, even if it has written nothing.
            self._failure.fail(self._branch.undone_calls.explain())
            return
        has_locks = bool(self._locks.collect())
        if has_locks or self.scope.hooks.need_outcome or self.scope.jobs.are_running:
            # Locks, hooks and jobs need the outcome, which is only sent to branches that vote yes.
            bqual = self._branch.name_branch(LISTENERS.tag)
            self._branch.enlist(Listener(bqual, self._session, has_locks=has_locks))

    def finish_gen(self) -> OpGen[None]:
        return self._node.instruments.measure(self._vote_gen(), "transactions.vote", gtid=self._branch.gtid)

    def fail_gen(self, error: BaseException) -> OpGen[None]:
        """Vote on a request that has raised `error`, unless the error came from the voting itself."""
        if self._has_begun_voting:
            return
        self._failure.fail(error)
        is_interrupted = not isinstance(error, Exception)
        if is_interrupted:
            # A failed request normally prepares, to find out whether it has written. An interrupted one must not.
            self._branch.doom(self._failure.reason)
        yield from self.finish_gen()

    def _vote_gen(self) -> OpGen[None]:
        """Prepare the branch and cast its vote. Any vote but yes (`VOTED`) ends the branch, and runs on-abort hooks."""
        self._has_begun_voting = True
        report_reads(self.scope)
        self._branch.keep_events(self.scope.buffer.buffered_streams(), self._session)
        triggers.SERVING_CALL.fire()  # again, because the handler may have imported a task queue in the meantime
        # The request may continue after the vote, and a task queue's message that it sends then adds another hook.
        self.scope.hooks.on_added = self._run_hooks_at_outcome
        if self.scope.hooks.need_outcome:
            self._run_hooks_at_outcome()

        voting = self._branches.vote_gen(self._branch, self._failure.reason, self._ballot.explain_oversize)
        blocking_seconds = BLOCKING_VOTE_SECONDS if self.scope.has_blocked_loop else 0
        # If a coroutine has used only blocking databases, vote on a thread, which a blocked event loop cannot hold up.
        vote = yield from without_loop_gen(self.scope, self._driver, voting, blocking_seconds=blocking_seconds)
        self._branch.reservations.release()  # admit the next request that is waiting for database connections
        self._ballot.cast(vote, self._failure.reason)

        # The ORM sessions must not show their next user rows that were rolled back, or that still may be. If a
        # middleware is still serving the request, `Scope.serving_request` expires them at its end instead.
        has_failed = self._failure.reason or vote.status not in (Status.VOTED, Status.READ_ONLY)
        if has_failed:
            yield from self.scope.reset_sessions_gen(is_aborted=True)
        elif not self.scope.is_current_request:
            self.scope.expire_sessions()

        if vote.status == Status.READ_ONLY:
            # A read-only branch is not sent the outcome, so the messages that wait for the commit are dropped. Either
            # the request has failed, or it queued them too late for `flush_gen` to add a listener.
            why = self._failure.reason or "it came late"
            self.scope.hooks.log_dropped(f"its request is not part of the commit: {why}")
        if vote.status != Status.VOTED:
            runner = HookRunner(self.scope)
            yield from runner.despite_cancellation_gen(self._driver, runner.after_outcome_gen(is_committed=False))

    def abandon(self) -> None:
        if not self._has_begun_voting:
            # Detach the databases from the application's connections, which the server's next request may use.
            abandon_branches(self._branch.participants)
            self._branches.give_up(self._branch)
