"""
A service that this process hosts, and the running of its operations. `hosting` receives the calls.

An operation that uses a database opens `cluster.transaction()`, which joins the caller's transaction. A service with
any other kind of state implements `prepare`, `commit`, `abort` and `restore` (see `journal_resource.Handler`), and
gets a *journal* that keeps its prepared work across a restart.

Each call occupies one of coordlib's threads until it is answered. For an `async def` method, that thread waits for the
event loop.
"""

from __future__ import annotations

import inspect
import logging
from collections.abc import Coroutine
from functools import partial
from typing import Any, Final

from coordlib.api.base import Node
from coordlib.api.transactions.callees.callee import ServiceCallee, log_late_call
from coordlib.api.transactions.calls.service_errors import report_error
from coordlib.api.transactions.calls.signatures import Operation
from coordlib.api.transactions.coordinator import Coordinator
from coordlib.api.transactions.lifecycle import Lifecycle
from coordlib.api.transactions.transaction import Transaction
from coordlib.errors import UsageError
from coordlib.operations.pool import WorkerPool
from coordlib.operations.tasks import wait_in_loop
from coordlib.txn.aborts import quote_error
from coordlib.txn.gtid import text_of
from coordlib.txn.journal_resource import JournalBranch, JournalResource
from coordlib.txn.service_record import ServiceBranch

__all__ = ["HostedService"]

log = logging.getLogger("coordlib")

THREADS: Final = 16
"""The number of queued calls that one service runs at a time."""


class HostedService:
    """A service that this process hosts. `resource` is its journal, or None if its handler has no `prepare`."""

    def __init__(
        self,
        node: Node,
        coordinator: Coordinator,
        name: str,
        handler: Any,
        operations: dict[str, Operation],
        resource: JournalResource | None,
        *,
        is_async: bool,
    ) -> None:
        self._node = node
        self._coordinator = coordinator
        self.name = name
        self.handler = handler
        self.operations = operations
        self.resource = resource
        self.is_async = is_async
        self.pool = WorkerPool("coordlib-services", THREADS)
        self.is_registered = False  # whether `Host.add` has succeeded in announcing it to the cluster

    def runs_in_loop(self, operation: str) -> bool:
        method = self.operations.get(operation)
        return method is not None and inspect.iscoroutinefunction(method.function)

    def call_in_transaction(self, branch: ServiceBranch, operation: str, payload: bytes) -> bytes:
        """Run an operation as part of the caller's transaction. `branch` records this service's work in it."""
        runs_in_loop = self.runs_in_loop(operation)
        # `with transaction` below calls `open_callee`, and so joins the caller's transaction instead of beginning one.
        open_callee = partial(ServiceCallee, self._node, branch, is_async=self.is_async, runs_in_loop=runs_in_loop)
        transaction = Transaction(Lifecycle(open_callee))
        if self.resource is not None and not branch.participants:
            # On the transaction's first call, add the journal, so that the commit calls the handler's `prepare`.
            journal_branch_id = branch.name_branch(self.resource.tag)
            branch.enlist(JournalBranch(self.resource, branch.gtid, journal_branch_id, branch.deadline_ms, transaction))
        with transaction:
            result = self.call(operation, payload, branch)
        if self._node.clock() >= branch.expires_ms:
            log_late_call(branch, f"{self.name}.{operation}", self._node.clock())
        return result

    def call(self, operation: str, payload: bytes, branch: ServiceBranch | None = None) -> bytes:
        """
        Run an operation, and return its encoded result. `branch` is the transaction that it runs in, if any.

        Log the traceback of an unexpected exception, because the caller will not receive it.
        """
        try:
            return self._call_method(operation, payload)
        except Exception as error:
            if branch is not None:
                self._coordinator.explain_timeout(branch, error)  # adds a note to `error` if the timeout caused it
            self._log_exception(operation, error, branch)
            raise

    def _log_exception(self, operation: str, error: Exception, branch: ServiceBranch | None) -> None:
        """
        Log an operation's exception, with a traceback unless it is expected.

        It is expected if the operation declares that it raises this class, or if it is a conflict before the timeout.
        """
        message = f"{self.name}.{operation} raised {type(error).__name__}"
        extra = {"event": "service.raised"}
        if branch is not None:
            extra["gtid"] = text_of(branch.gtid)
            message += f" in transaction {extra['gtid']}"
            if branch.fault is not None:
                message += f": {branch.fault.for_log}"
        method = self.operations.get(operation)
        # `class_names` lists the declared classes that match `error`, so it is empty for an undeclared exception.
        is_declared = method is not None and report_error(error, method.declared_errors).class_names
        has_timed_out = branch is not None and branch.has_timed_out
        is_expected = is_declared or (self._coordinator.is_conflict(error) and not has_timed_out)
        if is_expected:
            log.info("%s", message, extra=extra)
        else:
            log.warning("%s", message, exc_info=error, extra=extra)

    def _call_method(self, operation: str, payload: bytes) -> bytes:
        """Decode the arguments, call the handler's method, and return its encoded result."""
        method = self.operations.get(operation)
        if method is None:
            known = ", ".join(map(repr, sorted(self.operations))) or "none"
            raise UsageError(f"service {self.name!r} has no operation {operation!r}; it has {known}")
        function = method.function
        args, kwargs = method.decode_arguments(payload)
        try:
            if inspect.iscoroutinefunction(function):
                # The task inherits this thread's context, which includes the transaction.
                result = wait_in_loop(_contain_exit(function(*args, **kwargs)), self._node.loop)
            else:
                result = function(*args, **kwargs)
        except Exception:
            raise  # only the likes of `SystemExit` are converted below
        except BaseException as error:
            raise _exit_error(error) from error  # sys.exit() must not stop a shared worker thread
        return method.encode_result(result)


async def _contain_exit(operation: Coroutine[Any, Any, Any]) -> Any:
    """Await an operation of a service, without letting its `sys.exit()` stop the application's event loop."""
    try:
        return await operation
    except (SystemExit, KeyboardInterrupt) as error:
        raise _exit_error(error) from error


def _exit_error(error: BaseException) -> RuntimeError:
    return RuntimeError(f"the operation raised {quote_error(error)}")
