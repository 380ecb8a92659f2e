"""
The hosting side of services: objects whose methods are called by other applications in the cluster.

::

    @cluster.participant("inventory")
    class Inventory:
        def reserve(self, sku, count): ...

    cluster.host_services()

`Host` registers each service with the cluster, receives the messages for it, and answers them on worker threads. A
plain call goes straight to the `HostedService`. A call within the caller's transaction goes through `ServiceBranches`,
which records the service's work in that transaction as a branch. So do the later messages of the two-phase commit,
which ask that branch to prepare, and then to commit or abort.

A service without a database can take part in the commit through its own `prepare` method. What that method returns is
kept in a *journal* until the outcome, so that the service can finish after a crash (see `txn.journal_resource`).

New calls queue for a limited number of threads, because a burst on one row would otherwise use up the database's
connections.
"""

from __future__ import annotations

import logging
import os
import sys
import threading
import time
from collections.abc import Callable
from contextvars import copy_context
from functools import partial
from typing import Any, Final, cast

from coordlib.api.activities import Activities, Activity, ActivityKind
from coordlib.api.base import Node, ask_gen
from coordlib.api.transactions.callees.handler_methods import operations_of
from coordlib.api.transactions.callees.hosted_service import HostedService
from coordlib.api.transactions.calls.service_errors import report_error
from coordlib.api.transactions.coordinator import Coordinator
from coordlib.errors import (
    ConfigError,
    CoordError,
    FatalError,
    Overloaded,
    RemoteProtocolError,
    UsageError,
)
from coordlib.frameworks import like_a_request
from coordlib.machine import commands
from coordlib.machine.services import Services
from coordlib.node.actions import InboundCall
from coordlib.node.network.call_client import WAIT_PERCENT
from coordlib.operations.pool import WorkerPool
from coordlib.operations.request import Do, OpGen, Pause, SessionState, SessionView
from coordlib.system import ownership, triggers
from coordlib.txn.commit import GRACE_MS
from coordlib.txn.gtid import node_tag, text_of
from coordlib.txn.journal import MemoryJournal, SqliteJournal
from coordlib.txn.journal_resource import Handler, JournalResource
from coordlib.txn.service import (
    ErrorReport,
    ServiceCall,
    ServiceReply,
    Status,
    Verb,
    decode_service_call,
)
from coordlib.txn.service_branches import ServiceBranches
from coordlib.txn.service_record import Key, ServiceBranch
from coordlib.wire.messages import CallStatus, RequestKind

__all__ = ["Host"]

log = logging.getLogger("coordlib")

CALLS_MAX: Final = 1024
"""
The maximum number of running and queued calls.

More are refused with Overloaded. The limit does not apply to the messages of the two-phase commit.
"""

REGISTER_AGAIN_SECONDS: Final = 0.5


class Host:
    """
    The component that hosts all services of one cluster object, and runs their operations in worker threads.

    An HTTP request that has joined its caller's transaction has a branch too, and receives its outcome in the same way
    as a service. A process that serves such requests therefore has a `Host` even if it hosts no service.

    Attributes:
        service_branches: The branches of both kinds, and their side of the commit protocol.
    """

    def __init__(self, node: Node) -> None:
        self._node = node
        self._driver = node.driver
        coordinator = node.component(Coordinator)
        self._coordinator = coordinator
        self._agent = coordinator.agent  # the `RecoveryAgent`, which finishes interrupted commits in the background
        self._process_name = self._agent.process_name
        self.service_branches = ServiceBranches(
            self._process_name,
            node_tag(self._process_name),
            self._agent,
            threading.RLock(),
            is_conflict=coordinator.is_conflict,
            report_error=self._report_error,
            on_begin=self._begin_activity,
            on_end=self._end_activity,
        )
        self._hosted: dict[str, HostedService] = {}
        self._bypass_pool = WorkerPool("coordlib-services", sys.maxsize)  # for messages that bypass the queue
        self._activities = node.activities
        self._branch_activities: dict[Key, Activity] = {}
        self._journal: MemoryJournal | None = None  # shared by all services; `SqliteJournal` is a subclass
        self._lock = threading.RLock()
        self._session = 0  # the id of the latest session that `_session_changed` has seen
        self._is_closed = False
        self._agent.service_branches = self.service_branches
        self._agent.start()  # the branches need its polls even if this process has no resources
        self._driver.add_listener(self._session_changed)
        self._driver.set_call_handler(self._dispatch)

    # -- registering services

    def add(self, name: str, handler: Any, directory: str | None, *, is_async: bool) -> None:
        """
        Host a service.

        Args:
            directory: Where to keep the journal. None keeps it in memory, and "" means that no directory is available.
            is_async: Whether operations and hooks may be `async def`. They run in the event loop of the cluster object.

        Raises:
            UsageError: This process already hosts a service with that name.
            ConfigError: The service needs a journal, but there is no directory.
            NoQuorum, CommitTimeout: The service could not be registered, so callers cannot find it yet. Call this
                again.
            Exception: Raised by the handler's `restore`.
        """
        with self._lock:
            hosted = self._hosted.get(name)
            if hosted is None:
                hosted = self._load_service(name, handler, directory, is_async)
                self._hosted[name] = hosted
            else:
                is_retry_of_registration = hosted.handler is handler and not hosted.is_registered
                if not is_retry_of_registration:
                    raise UsageError(f"service {name!r} is already hosted by this process")
        if hosted.resource is not None:  # the service has a journal, which recovery must search for prepared branches
            self._agent.register(hosted.resource)
        triggers.MAY_BE_CALLEE.fire()  # install the integrations with web servers that such a process needs
        self._node.run(self._register_gen(name))
        hosted.is_registered = True

    def _load_service(self, name: str, handler: Any, directory: str | None, is_async: bool) -> HostedService:
        operations = operations_of(name, handler, is_async=is_async)
        if not hasattr(handler, "prepare"):
            return HostedService(
                self._node, self._coordinator, name, handler, operations, resource=None, is_async=is_async
            )
        if self._journal is None:
            self._journal = _open_journal(directory)
        resource = JournalResource(name, self._journal, cast(Handler, handler))
        resource.start()
        return HostedService(self._node, self._coordinator, name, handler, operations, resource, is_async=is_async)

    def _register_gen(self, name: str) -> OpGen[None]:
        body = Services.register.encode(name, self._process_name)
        yield from ask_gen(self._node, RequestKind.COMMAND, body)

    def _register_again_gen(self, name: str, session: int) -> OpGen[None]:
        # Keep trying, because callers cannot find the service until it is registered.
        while self._session == session and not self._is_closed:
            try:
                yield from self._register_gen(name)
                return
            except UsageError, FatalError:
                raise  # the node has stopped
            except CoordError:
                yield Pause(REGISTER_AGAIN_SECONDS)

    def _session_changed(self, view: SessionView, state: SessionState) -> None:
        """
        Register the services again when a new session starts, because registrations expire with their session.

        This runs in the node thread.
        """
        if state is SessionState.CONNECTED and view.session_id != self._session:
            self._session = view.session_id
            for name in list(self._hosted):
                self._agent.run_later(self._register_again_gen(name, view.session_id))

    # -- answering messages: `_dispatch` chooses a thread, on which `_serve` answers with the result of `_execute`

    def _dispatch(self, inbound: InboundCall) -> None:
        """Pass an incoming message to a worker thread. This runs in the node thread, so it must not block."""
        try:
            call = decode_service_call(inbound.body)
        except RemoteProtocolError as error:
            self._driver.answer(inbound, CallStatus.ERROR, commands.encode_error(error))
            return
        hosted = self._hosted.get(call.service)
        # The caller marks the calls that can be queued with `may_wait`. Messages of a transaction that has already done
        # work somewhere bypass the queue, because it may hold a row for which all the service's threads are waiting.
        pool = hosted.pool if hosted is not None and call.may_wait else self._bypass_pool
        if call.verb == Verb.CALL and self._backlog() >= CALLS_MAX:
            self._answer_overloaded(inbound, f"the host of the service already has {CALLS_MAX} unanswered calls")
            return
        name = f"a call to {call.service}.{call.operation}" if call.operation else f"transaction {text_of(call.gtid)}"
        activity = Activity(self._activities, ActivityKind.HANDLER, name, inbound.deadline_ms, call.gtid)
        if not self._activities.try_add(activity):
            # The process is shutting down. It takes no new work, but the work in progress must be able to finish.
            if self._is_new_work(inbound, call):
                self._driver.answer(inbound, CallStatus.UNREACHABLE, b"")  # the caller tries another host
                return
            self._activities.add(activity)
        try:
            pool.submit(partial(self._serve, inbound, call, activity))
        except RuntimeError:
            activity.end()
            self._answer_overloaded(inbound, "this process cannot start a thread for its services")

    def _is_new_work(self, inbound: InboundCall, call: ServiceCall) -> bool:
        """Return True for a call from another process, unless it continues a transaction that is in progress here."""
        is_own = inbound.caller == self._driver.view.session_id
        return call.verb == Verb.CALL and not is_own and not self._agent.is_live(call.gtid)

    def _backlog(self) -> int:
        return sum(pool.backlog for pool in self._pools())

    def _pools(self) -> list[WorkerPool]:
        return [self._bypass_pool, *(hosted.pool for hosted in list(self._hosted.values()))]

    def _answer_overloaded(self, inbound: InboundCall, reason: str) -> None:
        error = Overloaded(f"{reason}; back off and retry")
        self._driver.answer(inbound, CallStatus.ERROR, commands.encode_error(error))

    def _serve(self, inbound: InboundCall, call: ServiceCall, activity: Activity) -> None:
        """Handle a message on a worker thread, and send an answer whatever happens."""
        remaining_ms = inbound.deadline_ms - self._node.clock()
        waited_ms = inbound.budget_ms - remaining_ms
        try:
            if call.may_wait and 100 * waited_ms > WAIT_PERCENT * inbound.budget_ms:
                # The call has spent most of its timeout (`budget_ms`) in the queue. If such calls were run, then under
                # lasting overload every call would start just before its deadline, and none would finish in time.
                self._answer_overloaded(inbound, "the call has waited too long for a thread of the service")
                return
            activity.enter()  # make this thread the owner of the activity that `_dispatch` has added
            hosted = self._hosted.get(call.service)
            if hosted is not None and hosted.runs_in_loop(call.operation):
                activity.loop = self._node.loop  # so that `close` knows that the call needs this loop to keep running
            with like_a_request():  # lets frameworks such as Django manage their connections as they do for a view
                body = copy_context().run(self._execute, inbound, call)  # see `operations.isolation`
        except CoordError as error:
            # The error is about our own cluster object. It is not sent, because the caller would take an error such as
            # ClusterClosed to be about its own. UNKNOWN tells the caller that the call may or may not have run.
            log.warning("a call could not be answered: %s", error, extra={"event": "service.answer"})
            self._send_answer(inbound, CallStatus.UNKNOWN, b"")
        except BaseException:
            # The caller needs an answer even after sys.exit() in a handler's prepare().
            log.exception("a call could not be answered", extra={"event": "service.bug"})
            self._send_answer(inbound, CallStatus.UNKNOWN, b"")
        else:
            self._send_answer(inbound, CallStatus.OK, body)
        finally:
            activity.end()

    def _send_answer(self, inbound: InboundCall, status: int, body: bytes) -> None:
        try:
            self._driver.answer(inbound, status, body)
        except CoordError as error:
            log.warning("an answer could not be sent: %s", error, extra={"event": "service.answer"})
            self._driver.answer(inbound, CallStatus.UNKNOWN, b"")

    def _execute(self, inbound: InboundCall, call: ServiceCall) -> bytes:
        """Carry out a call or a step of the commit protocol, and return the encoded reply."""
        remaining_ms = inbound.deadline_ms - self._node.clock()
        if remaining_ms <= 0:
            return ServiceReply(Status.REFUSED, "too late").encode()
        hosted = self._hosted.get(call.service)
        if hosted is None:
            # The branch of an HTTP request has no service name, and is only asked for its events or sent its outcome.
            is_for_http_request = not call.service and call.verb in (Verb.PREPARE, Verb.COMMIT, Verb.ABORT)
            if is_for_http_request:
                return self._execute_in_branch(inbound, call, remaining_ms)
            return ServiceReply(Status.REFUSED, f"service {call.service!r} is not hosted here").encode()
        if call.gtid:  # the id of the caller's transaction
            return self._execute_in_branch(inbound, call, remaining_ms)
        # This is a plain call, outside any transaction.
        try:
            result = hosted.call(call.operation, call.payload)
        except Exception as error:
            return self._report_error(call, error).as_reply().encode()
        return ServiceReply(Status.RETURNED, result).encode()

    def _execute_in_branch(self, inbound: InboundCall, call: ServiceCall, remaining_ms: int) -> bytes:
        """Have `ServiceBranches` handle a message that belongs to a transaction, and return the encoded reply."""
        session = self._driver.view.session_id
        handling = self.service_branches.handle_gen(
            call, remaining_ms, self._call_in_transaction_step, inbound.caller, session
        )
        answer: ServiceReply = self._node.run(handling)
        return answer.encode()

    def _report_error(self, call: ServiceCall, error: Exception) -> ErrorReport:
        """Describe `error` for the caller, which can only raise the same class if the operation has declared it."""
        operation = self._hosted[call.service].operations.get(call.operation)
        declared_errors = {} if operation is None else operation.declared_errors
        return report_error(error, declared_errors)

    def _call_in_transaction_step(self, branch: ServiceBranch, operation: str, payload: bytes) -> Do:
        """Return the step with which `ServiceBranches` runs an operation as part of `branch`."""
        return Do(lambda: self._hosted[branch.service].call_in_transaction(branch, operation, payload))

    # -- closing; each branch is recorded as an `Activity`, so that `Cluster.close` waits for it

    def _begin_activity(self, branch: ServiceBranch) -> None:
        activity = _BranchActivity(self._activities, branch)
        self._branch_activities[branch.key] = activity
        self._activities.add(activity)

    def _end_activity(self, branch: ServiceBranch) -> None:
        if (activity := self._branch_activities.pop(branch.key, None)) is not None:
            activity.end()

    def close(self, run: Callable[[OpGen[Any]], Any], timeout_seconds: float) -> None:
        """Stop accepting messages and shut down the worker threads. This never raises."""
        with self._lock:
            self._is_closed = True
        self._driver.set_call_handler(None)
        deadline = time.monotonic() + timeout_seconds
        for pool in self._pools():
            # A hanging operation is abandoned. Its thread does not prevent the process from exiting.
            pool.close(max(0.0, deadline - time.monotonic()), drain=True)
        if self._journal is not None:
            self._journal.close()


class _BranchActivity(Activity):
    """A branch as work that `Cluster.close` waits for, from its first call until its outcome hooks have begun."""

    def __init__(self, record: Activities, branch: ServiceBranch) -> None:
        kind = ActivityKind.HANDLER if branch.service else ActivityKind.JOINED  # an HTTP request has no service name
        super().__init__(record, kind, f"transaction {text_of(branch.gtid)}", gtid=branch.gtid)
        self._branch = branch

    def is_overdue(self, now_ms: int) -> bool:
        """Return True if the branch still has no outcome, well after the transaction's timeout."""
        return self._branch.has_committed is None and now_ms >= self._branch.expires_ms + GRACE_MS

    def warn_of_lost_hooks(self) -> None:
        if self._branch.on_outcome:
            log.warning(
                "the cluster object is closing before %s has finished here, so its hooks may be lost",
                self.name,
                extra={"event": "transaction.hook-failed"},
            )


def _open_journal(directory: str | None) -> MemoryJournal:
    """Open the journal in `directory`, or one in memory if that is None. See `Host.add`."""
    if directory is None:
        return MemoryJournal()
    if not directory:
        raise ConfigError(
            "a service with a prepare() method needs a directory for its journal, and a client has no data_dir: pass "
            "directory=..."
        )
    try:
        ownership.check_directory(directory)
        os.makedirs(directory, 0o700, exist_ok=True)
    except PermissionError as error:
        advice = ownership.chown_advice(error, directory)
        raise ConfigError(f"{directory} cannot hold a service's journal: {error.strerror}{advice}") from error
    return SqliteJournal(os.path.join(directory, "participants.db"))
