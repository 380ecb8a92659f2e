"""Host services: objects whose methods other applications of the cluster call.

::

    @cluster.participant("inventory")
    class Inventory:
        def reserve(self, sku, count): ...

    cluster.host_services()

A service with databases uses `cluster.transaction()` in its methods: that joins the caller's transaction. A service with
other state has the four methods of `coordlib.txn.journal.Handler`.

Each call has a thread of coordlib until it is answered. If the method is an `async def`, the thread waits for the event loop.
Each service has `THREADS` of them for new work, and further calls wait. But the messages of a transaction that has begun
work anywhere never wait: it may hold a row for which all those threads are waiting.

Elsewhere: the protocol (`coordlib.txn.service`, `service_branches`), and the transport of calls (`node.common.calls`).
"""

from __future__ import annotations

import inspect
import logging
import os
import sys
import threading
import time
from collections.abc import Callable, Coroutine
from functools import partial
from typing import Any, Final, cast

from coordlib import fork
from coordlib.api.core.base import Node, ask_gen
from coordlib.api.core.write_buffer import Enclosing, WriteBuffer
from coordlib.api.transactions.coordinator import Coordinator
from coordlib.api.transactions.locks import TransactionLocks
from coordlib.api.transactions.service_errors import report_error
from coordlib.api.transactions.signatures import Operation
from coordlib.api.transactions.transaction import Options, Transaction, _TransactionBase
from coordlib.errors import (
    ConfigError,
    CoordError,
    FatalError,
    FlavourError,
    ForkedError,
    Overloaded,
    RemoteProtocolError,
    UsageError,
)
from coordlib.machine import commands
from coordlib.machine.services import Services
from coordlib.node.common.effects import InboundCall
from coordlib.ops.pool import WorkerPool
from coordlib.ops.request import Do, OpGen, Pause, SessionState, SessionView
from coordlib.ops.tasks import wait_in_loop
from coordlib.txn.commit import GRACE_MS
from coordlib.txn.gtid import node_tag
from coordlib.txn.journal import Handler, JournalBranch, JournalResource, MemoryJournal, SqliteJournal
from coordlib.txn.participants import check_can_prepare, next_before_vote
from coordlib.txn.service import (
    ErrorReport,
    ServiceCall,
    ServiceReply,
    Status,
    Verb,
    decode_service_call,
    text_of_error,
)
from coordlib.txn.service_branches import ServiceBranch, ServiceBranches
from coordlib.txn.transaction import TransactionRecord
from coordlib.wire.messages import CallStatus, RequestKind

__all__ = ["Host", "RemoteTransaction", "operations_of"]

log = logging.getLogger("coordlib")

THREADS: Final = 16
CALLS_MAX: Final = 1024
"""Calls that may run or wait. More are refused with Overloaded, but never the end of a transaction."""

DRAIN_POLL_SECONDS: Final = 0.01
REGISTER_AGAIN_SECONDS: Final = 0.5
_NO_CHANGES: Final = (
    "a service cannot change maps in its caller's transaction: let the caller do it, or keep the state in a database or "
    "in the journal"
)
_HANDLER_METHODS: Final = frozenset(("prepare", "restore", "commit", "abort"))


class RemoteTransaction(_TransactionBase):
    """The transaction of another application, while this process serves one of its calls."""

    is_remote = True

    def __init__(self, node: Node, branch: ServiceBranch) -> None:
        super().__init__(node, Options.of(read_only=True))
        self._service_branch = branch
        self._services = branch.services
        self._has_returned = False

    @property
    def notes(self) -> dict[Any, Any]:
        """Shared by all calls of this service in the transaction."""
        return self._service_branch.notes

    @property
    def gtid(self) -> bytes:
        return self._service_branch.gtid

    @property
    def state(self) -> str:
        return self._service_branch.state.value

    def _require_active(self) -> TransactionRecord:
        if self._process is not fork.process():
            raise ForkedError("this transaction belongs to the parent process")
        if self._has_returned:
            raise UsageError("the call has returned: it can no longer use its caller's transaction")
        return cast(TransactionRecord, self._service_branch)  # it has the same names, branches and deadlines

    @property
    def has_ended(self) -> bool:
        return self._has_returned

    def _enter(self, outer: Enclosing | None) -> None:
        """Make it the transaction of this context."""
        branch = self._service_branch
        # Changes of maps would have to be sent back to the caller. So they are refused.
        buffer = WriteBuffer(self._node, is_read_only=True, why_read_only=_NO_CHANGES)
        buffer.locks = branch.locks = branch.locks or TransactionLocks(self._node, self._require_active())
        buffer.expires_ms = branch.expires_ms
        self._buffer, self._enclosing = buffer, Enclosing(self._node, buffer, self, outer)
        self._enclosing.enter()

    def _leave(self) -> None:
        self._has_returned = True
        super()._leave()

    def _name_gen(self) -> OpGen[TransactionRecord]:
        return self._require_active()
        yield  # never reached: it makes this function a generator, like the others

    def _new_branch(self, record: TransactionRecord, resource: Any) -> bytes:
        self._coordinator.check_registered(resource)
        check_can_prepare(resource)
        return record.name_branch(resource.tag)


class JoinedTransaction(RemoteTransaction, Transaction):
    """A `RemoteTransaction` as a hosted service uses it."""

    def _keep_hook(self, when: str, hook: Callable[[], Any]) -> None:
        raise UsageError(
            f"{when}() is for the application that began the transaction. A service can have the methods of "
            "coordlib.txn.journal.Handler instead"
        )

    @property
    def _open_buffer(self) -> WriteBuffer:
        raise UsageError(
            "a service changes no replicated state in its caller's transaction: guards and savepoints are "
            "for the application that began it"
        )


class _Hosted:
    """One service of this process."""

    def __init__(
        self,
        name: str,
        handler: Any,
        operations: dict[str, Operation],
        resource: JournalResource | None,
    ) -> None:
        self.name = name
        self.handler = handler
        self.operations = operations
        self.resource = resource
        self.pool = WorkerPool("coordlib-services", THREADS)
        self.is_registered = False


def _is_method(attribute: object) -> bool:
    return inspect.isfunction(attribute) or isinstance(attribute, staticmethod | classmethod)


def operations_of(name: str, handler: Any, *, is_async: bool) -> dict[str, Operation]:
    """
    Raises:
        UsageError: The handler of this service has some of the methods for a journal, but not all.
        FlavourError: One of its methods is an `async def`, and must not be.
    """
    has_journal, own = hasattr(handler, "prepare"), getattr(handler, "__dict__", ())
    found = {
        key: getattr(handler, key)
        # Only the methods of the class: a callable in an attribute is usually a dependency, which callers must not reach.
        for key, _ in inspect.getmembers_static(type(handler), _is_method)
        if not key.startswith("_") and not (has_journal and key in _HANDLER_METHODS) and key not in own
    }
    if not is_async:
        for key, value in found.items():
            if inspect.iscoroutinefunction(value):
                raise FlavourError(
                    f"{key} is an `async def`: host the service with an AsyncCluster, or make it a plain function"
                )
    if has_journal:
        for key in sorted(_HANDLER_METHODS):
            if inspect.iscoroutinefunction(getattr(handler, key, None)):
                raise FlavourError(f"{key} runs on threads, also at the start: make it a plain function")
        missing = [method for method in sorted(_HANDLER_METHODS) if not hasattr(handler, method)]
        if missing:
            raise UsageError(f"service {name!r} has prepare() and so needs {', '.join(missing)}(), too")
    return {key: Operation(key, function) for key, function in found.items()}


async def _outlive(operation: Coroutine[Any, Any, Any]) -> Any:
    """Await an operation of a service. Its sys.exit() must not end the event loop of the application."""
    try:
        return await operation
    except (SystemExit, KeyboardInterrupt) as error:
        raise _exit_of(error) from error


def _exit_of(error: BaseException) -> RuntimeError:
    return RuntimeError(f"it ended by {type(error).__name__}: {text_of_error(error)}")


class Host:
    """All services of one cluster handle. It runs their operations on its own threads."""

    def __init__(self, node: Node) -> None:
        self._node = node
        self._driver = node.driver
        coordinator = self._coordinator = node.component(Coordinator)
        self._name = coordinator.process_name
        self.service_branches = ServiceBranches(
            self._name,
            node_tag(self._name),
            coordinator,
            threading.RLock(),
            is_conflict=coordinator.is_conflict,
            report_error=self._report_error,
        )
        self._hosted: dict[str, _Hosted] = {}
        self._pool = WorkerPool("coordlib-services", sys.maxsize)  # for the messages that never wait
        self._pool.submit(lambda: None)  # for `drain`: Python 3.12 starts no thread while the process exits
        self._unanswered: dict[int, int] = {}  # number of a message -> its deadline
        self._journal: MemoryJournal | None = None
        self._lock = threading.RLock()
        self._session = 0
        self._is_draining = self._is_closed = False
        coordinator.service_branches = self.service_branches
        self._driver.add_listener(self._session_changed)
        self._driver.set_call_handler(self._take)

    def add(self, name: str, handler: Any, directory: str | None, *, is_async: bool) -> None:
        """
        Host a service.

        Args:
            directory: For the journal; None: in memory; "": there is none.
            is_async: Whether operations may be `async def`. The event loop of the handle runs them.

        Raises:
            UsageError: A service of that name is hosted here already.
            ConfigError: It needs a journal, and there is no directory.
            NoQuorum, CommitTimeout: It is hosted, but not registered, so no caller finds it. Call this again.
            Exception: Raised by the handler's `restore`.
        """
        with self._lock:
            hosted = self._hosted.get(name)
            if hosted is None:
                hosted = self._hosted[name] = self._host(name, handler, directory, is_async)
            elif hosted.handler is not handler or hosted.is_registered:
                raise UsageError(f"service {name!r} is hosted here already")
        if hosted.resource is not None:
            self._coordinator.register(hosted.resource)
        self._coordinator.start_agent()
        self._node.run(self._register_gen(name))
        hosted.is_registered = True

    def _host(self, name: str, handler: Any, directory: str | None, is_async: bool) -> _Hosted:
        operations = operations_of(name, handler, is_async=is_async)
        if not hasattr(handler, "prepare"):
            return _Hosted(name, handler, operations, None)
        if self._journal is None:
            self._journal = _open_journal(directory)
        resource = JournalResource(name, self._journal, cast(Handler, handler))
        resource.start()
        return _Hosted(name, handler, operations, resource)

    def _register_gen(self, name: str) -> OpGen[None]:
        body = Services.register.encode(name, self._name)
        yield from ask_gen(self._node, RequestKind.COMMAND, body)

    def _register_again_gen(self, name: str, session: int) -> OpGen[None]:
        # Until it succeeds: no caller finds the service before.
        while self._session == session and not self._is_closed:
            try:
                yield from self._register_gen(name)
                return
            except (UsageError, FatalError):
                raise  # the node has stopped
            except CoordError:
                yield Pause(REGISTER_AGAIN_SECONDS)

    def _session_changed(self, view: SessionView, state: SessionState) -> None:
        # In the node thread. The registrations have ended with the last session.
        if state is SessionState.CONNECTED and view.session_id != self._session:
            self._session = view.session_id
            for name in list(self._hosted):
                self._coordinator.help(self._register_again_gen(name, view.session_id))

    def _take(self, inbound: InboundCall) -> None:
        """In the node thread: must not block."""
        try:
            call = decode_service_call(inbound.body)
        except RemoteProtocolError as error:
            self._driver.answer(inbound, CallStatus.ERROR, commands.encode_error(error))
            return
        hosted = self._hosted.get(call.service)
        pool = hosted.pool if hosted is not None and call.may_wait else self._pool
        if call.verb == Verb.CALL and len(self._unanswered) >= CALLS_MAX:
            self._refuse(inbound, f"the services of this process have {CALLS_MAX} calls")
            return
        self._unanswered[inbound.number] = inbound.deadline_ms  # first: `drain` sees it, or this sees `drain`
        if self._is_draining and call.verb == Verb.CALL and not self.service_branches.is_live(call.gtid):
            del self._unanswered[inbound.number]
            self._driver.answer(inbound, CallStatus.UNREACHABLE, b"")  # the caller tries another replica
            return
        try:
            pool.submit(partial(self._serve, inbound, call))
        except RuntimeError:
            del self._unanswered[inbound.number]
            self._refuse(inbound, "this process cannot start a thread for its services")

    def _refuse(self, inbound: InboundCall, why: str) -> None:
        error = Overloaded(f"{why}; back off and retry")
        self._driver.answer(inbound, CallStatus.ERROR, commands.encode_error(error))

    def _serve(self, inbound: InboundCall, call: ServiceCall) -> None:
        try:
            body = self._answer(inbound, call)
        except CoordError as error:
            # An error of this handle, such as ClusterClosed. The caller would take it for one of its own.
            log.warning("a call could not be answered: %s", error, extra={"event": "service.answer"})
            self._reply(inbound, CallStatus.UNKNOWN, b"")
        except BaseException:
            # Also sys.exit() in prepare() of a handler: the caller needs an answer.
            log.exception("a call could not be answered", extra={"event": "service.bug"})
            self._reply(inbound, CallStatus.UNKNOWN, b"")
        else:
            self._reply(inbound, CallStatus.OK, body)
        finally:
            del self._unanswered[inbound.number]

    def _reply(self, inbound: InboundCall, status: int, body: bytes) -> None:
        try:
            self._driver.answer(inbound, status, body)
        except CoordError as error:
            log.warning("an answer could not be sent: %s", error, extra={"event": "service.answer"})
            self._driver.answer(inbound, CallStatus.UNKNOWN, b"")

    def _answer(self, inbound: InboundCall, call: ServiceCall) -> bytes:
        left_ms = inbound.deadline_ms - self._node.clock()
        if left_ms <= 0:
            return ServiceReply(Status.REFUSED, "too late").encode()
        hosted = self._hosted.get(call.service)
        is_for_callee = not call.service and call.verb in (Verb.COMMIT, Verb.ABORT)
        if hosted is None and not is_for_callee:
            return ServiceReply(Status.REFUSED, f"service {call.service!r} is not hosted here").encode()
        if hosted is None or call.gtid:
            operation = self.service_branches.handle_gen(call, left_ms, self._execute)
            answer: ServiceReply = self._node.run(operation)
            return answer.encode()
        try:
            result = self._run(hosted, call.operation, call.payload)
        except Exception as error:
            return self._report_error(call, error).as_reply().encode()
        return ServiceReply(Status.RETURNED, result).encode()

    def _report_error(self, call: ServiceCall, error: Exception) -> ErrorReport:
        operation = self._hosted[call.service].operations.get(call.operation)
        return report_error(error, {} if operation is None else operation.declared_errors)

    def _execute(self, branch: ServiceBranch, operation: str, payload: bytes) -> Do:
        return Do(lambda: self._run_joined(branch, operation, payload))

    def _run_joined(self, branch: ServiceBranch, operation: str, payload: bytes) -> bytes:
        hosted = self._hosted[branch.service]
        joined = JoinedTransaction(self._node, branch)
        if hosted.resource is not None and not branch.participants:
            bqual = branch.name_branch(hosted.resource.tag)
            branch.enlist(JournalBranch(hosted.resource, branch.gtid, bqual, branch.deadline_ms, joined))
        joined._enter(None)
        try:
            result = self._run(hosted, operation, payload)
            while joined.remaining() and (flush := next_before_vote(branch.participants, "flush")):
                flush.run()
            return result
        finally:
            joined._leave()

    def _run(self, hosted: _Hosted, operation: str, payload: bytes) -> bytes:
        """Run an operation. Log the traceback of its exception: the caller does not get it."""
        try:
            return self._call(hosted, operation, payload)
        except Exception as error:
            level = logging.INFO if self._coordinator.is_conflict(error) else logging.WARNING
            log.log(
                level,
                "%s.%s raised",
                hosted.name,
                operation,
                exc_info=True,
                extra={"event": "service.raised"},
            )
            raise

    def _call(self, hosted: _Hosted, operation: str, payload: bytes) -> bytes:
        found = hosted.operations.get(operation)
        if found is None:
            known = ", ".join(map(repr, sorted(hosted.operations))) or "none"
            raise UsageError(f"service {hosted.name!r} has no operation {operation!r}; it has {known}")
        function = found.function
        args, kwargs = found.decode_arguments(payload)
        try:
            if inspect.iscoroutinefunction(function):
                # The task gets the context of this thread, and with it the transaction.
                result = wait_in_loop(_outlive(function(*args, **kwargs)), self._node.loop)
            else:
                result = function(*args, **kwargs)
        except Exception:
            raise
        except BaseException as error:
            raise _exit_of(error) from error  # sys.exit() must not end this thread: other calls need it
        return found.encode_result(result)

    def drain(self, timeout_seconds: float) -> None:
        """Send new callers to other replicas. Wait until each call and transaction here has ended, or has timed out."""
        self._is_draining = True
        deadline = time.monotonic() + timeout_seconds
        while self._is_busy() and time.monotonic() < deadline:
            time.sleep(DRAIN_POLL_SECONDS)

    def _is_busy(self) -> bool:
        # In this order: a call makes its branch before it is answered.
        calls_ms = max(self._unanswered.copy().values(), default=0)
        branches_ms = self.service_branches.expires_ms()
        now = self._node.clock()
        return now < calls_ms or (branches_ms > 0 and now < branches_ms + GRACE_MS)

    def close(self, run: Callable[[OpGen[Any]], Any], timeout_seconds: float) -> None:
        """Take no more messages. Never raises."""
        with self._lock:
            self._is_closed = True
        self._driver.set_call_handler(None)
        deadline = time.monotonic() + timeout_seconds
        for pool in (self._pool, *(hosted.pool for hosted in list(self._hosted.values()))):
            # An operation that hangs is left behind: its thread ends with the process.
            pool.close(max(0.0, deadline - time.monotonic()), drain=True)
        if self._journal is not None:
            self._journal.close()


def _open_journal(directory: str | None) -> MemoryJournal:
    if directory is None:
        return MemoryJournal()
    if not directory:
        raise ConfigError(
            "a service that keeps its promises in coordlib's journal needs a directory for it: give directory=... (a client "
            "has none of its own)"
        )
    os.makedirs(directory, 0o700, exist_ok=True)
    return SqliteJournal(os.path.join(directory, "participants.db"))
