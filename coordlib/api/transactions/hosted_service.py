"""
A service that this process hosts, and the running of its operations. `hosting` receives the calls.

An operation that uses a database opens `cluster.transaction()`, which joins the caller's transaction. A service with
any other kind of state implements `prepare`, `commit`, `abort` and `restore` (see `coordlib.txn.journal.Handler`), and
gets a *journal* that keeps its prepared work across a restart.

Each call occupies one of coordlib's threads until it is answered. For an `async def` method, that thread waits for the
event loop.
"""

from __future__ import annotations

import logging
from collections.abc import Coroutine
from typing import Any, Final

from coordlib.api.transactions.signatures import Operation
from coordlib.operations.pool import WorkerPool
from coordlib.txn.aborts import quote_error
from coordlib.txn.journal import JournalResource

__all__ = ["HostedService"]

log = logging.getLogger("coordlib")

THREADS: Final = 16


class HostedService:
    """A service that this process hosts. `resource` is its journal, or None if its handler has no `prepare`."""

    def __init__(
        self,
        name: str,
        handler: Any,
        operations: dict[str, Operation],
        resource: JournalResource | None,
        *,
        is_async: bool,
    ) -> None:
        self.name = name
        self.handler = handler
        self.operations = operations
        self.resource = resource
        self.is_async = is_async
        self.pool = WorkerPool("coordlib-services", THREADS)
        self.is_registered = False  # whether `Host.add` has succeeded in announcing it to the cluster


async def _contain_exit(operation: Coroutine[Any, Any, Any]) -> Any:
    """Await an operation of a service, without letting its `sys.exit()` stop the application's event loop."""
    try:
        return await operation
    except (SystemExit, KeyboardInterrupt) as error:
        raise _exit_error(error) from error


def _exit_error(error: BaseException) -> RuntimeError:
    return RuntimeError(f"the operation raised {quote_error(error)}")
