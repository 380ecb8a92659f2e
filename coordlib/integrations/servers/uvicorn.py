"""
Two patches of uvicorn: one keeps its requests apart, and the other lets it finish transactions before it stops.

**Requests.** A request can inherit the context variables of an earlier one on the same connection, and with them its
transaction and its locks. That is because uvicorn resumes reading, and starts a pipelined request, inside the
application's `receive()` and `send()` (https://github.com/python/cpython/issues/140947). A middleware cannot tell an
inherited transaction from one that an outer middleware has begun, so we clear the context as each request starts.

**Shutdown.** After a SIGTERM, uvicorn finishes its requests and then raises the signal again. That kills the process
without running its exit handlers. But a request may have joined the transaction of its sender, whose outcome arrives
only after the response, and its `on_commit` hooks would be lost. So we wait for such outcomes in `Server.shutdown`.
"""

from __future__ import annotations

import asyncio
import signal
from concurrent.futures import ThreadPoolExecutor
from typing import Any, Final

from coordlib.api.transactions.lifecycle import clear_context
from coordlib.patches import Function, Library, PatchSet, PrivateName, When
from coordlib.system.shutdown import stop_handlers, wait_for_outcomes

__all__ = ["H11", "HTTPTOOLS", "SHUTDOWN", "ZTTP", "ZTTP_H2"]

UVICORN: Final = Library("uvicorn", "0.58 to 1.0")
SHUTDOWN: Final = PatchSet(UVICORN, When.CALLEE)
SIGNALS: Final = PrivateName(
    UVICORN, "uvicorn", "Server._captured_signals", "Shows whether the process is about to die.", is_essential=False
)


def _wrap_request(run_asgi: Function) -> Function:
    async def clear_and_run(*arguments: Any, **options: Any) -> Any:
        clear_context()
        return await run_asgi(*arguments, **options)

    return clear_and_run


def _isolate_requests(protocol: str) -> PatchSet:
    """Declare the patch that clears a request's context, for one of uvicorn's implementations of HTTP."""
    patches = PatchSet(UVICORN, When.TRANSACTION)
    reason = "Keeps a request from inheriting the transaction and the locks of an earlier one on its connection."
    declare = patches.wrapper(f"uvicorn.protocols.http.{protocol}", "RequestResponseCycle.run_asgi", reason=reason)
    declare(_wrap_request)
    return patches


# Each of these modules of uvicorn imports a different HTTP library, which may not be installed. So each has a patch set
# of its own, which `coordlib.integrations` installs only if uvicorn has imported that module.
H11: Final = _isolate_requests("h11_impl")
HTTPTOOLS: Final = _isolate_requests("httptools_impl")
ZTTP: Final = _isolate_requests("zttp_impl")
ZTTP_H2: Final = _isolate_requests("zttp_h2_impl")


@SHUTDOWN.wrapper(
    "uvicorn",
    "Server.shutdown",
    reason="Waits for the outcomes of joined transactions, so that their hooks run. Django has no lifespan event.",
    is_essential=False,
)
def _wrap_shutdown(original: Function) -> Function:
    async def shutdown(server: Any, *arguments: Any, **options: Any) -> None:
        await original(server, *arguments, **options)
        # After a SIGTERM the process is about to die, so also stop its services, consumers and watches. Never close the
        # cluster object, because a program that embeds the server may continue to use it.
        is_terminated = signal.SIGTERM in SIGNALS.read(server, default=())
        finish = stop_handlers if is_terminated else wait_for_outcomes
        # `finish` blocks, so it needs a thread. Those of the event loop's default executor may all be busy.
        executor = ThreadPoolExecutor(1, "coordlib-shutdown")
        finished = executor.submit(finish)
        executor.shutdown(wait=False)
        await asyncio.wrap_future(finished)

    return shutdown
