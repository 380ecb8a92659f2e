"""
Tracking the jobs that AnyIO and asgiref run on threads without a `ThreadPoolExecutor`.

Such a job shares its caller's transaction, and continues if the caller stops waiting for it. See `ThreadJob`. A context
variable would not do, because neither library lets the caller's context see when an abandoned job has finished.
"""

from __future__ import annotations

from typing import Any, Final

from coordlib.api.transactions.patching import find_submitter
from coordlib.integrations import libraries
from coordlib.patches import Function, Library, PatchSet, When
from coordlib.patches.thread_pools import track_job

__all__ = ["ANYIO", "ASGIREF"]

ANYIO: Final = PatchSet(libraries.ANYIO, When.TRANSACTION)
ASGIREF: Final = PatchSet(Library("asgiref", "3.14"), When.TRANSACTION)

_REASON: Final = "Prevents the commit while a function that has written is still running on a thread."


@ANYIO.wrapper("anyio.to_thread", "run_sync", reason=_REASON)
def _wrap_run_sync(run_sync: Function) -> Function:
    async def run(func: Function, *arguments: Any, **options: Any) -> Any:
        return await run_sync(track_job(find_submitter(), func), *arguments, **options)

    return run


@ASGIREF.wrapper("asgiref.current_thread_executor", "CurrentThreadExecutor.submit", reason=_REASON)
def _wrap_submit(submit: Function) -> Function:
    def submit_job(executor: object, function: Function, /, *arguments: Any, **options: Any) -> Any:
        return submit(executor, track_job(find_submitter(), function), *arguments, **options)

    return submit_job
