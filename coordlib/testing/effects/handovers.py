"""
Following a checked request into the threads and tasks to which it hands work.

The code of a checked request is recognised by its mark (see `marks`), a context variable that another thread does not
normally inherit. So we patch the functions that start threads and submit jobs, and make them carry the mark over. A
task inherits the mark without our help.

For jobs, threads and tasks alike, we also save the stack that the work came from, which is its *origin*. Otherwise, a
report about a job like `to_thread(os.remove, path)` could not name any line of the application.

Each `_wrap_*` function takes the original function of a library, and returns its replacement.
"""

from __future__ import annotations

import queue
import sys
import threading
from functools import wraps
from importlib.util import find_spec
from typing import Any, Final

from coordlib.databases.row_locks import LockedTables, current_block, statement_observers
from coordlib.patches.patch import Function, Patch
from coordlib.patches.thread_pools import independent_executors
from coordlib.testing.effects import catalogue
from coordlib.testing.effects.marks import mark_context, marked, marked_request
from coordlib.testing.effects.stacks import current_stack, passes_through, run_with_origin, task_origins

__all__ = ["follow_handovers", "install_if_present"]

# A thread that one of these packages starts serves many requests, so it does not belong to the one that started it.
_POOLS: Final = ("anyio", "apscheduler", "concurrent", "coordlib", "multiprocessing")


def install_if_present(patch: Patch, wrap: Function) -> None:
    """Import and patch a library now if it is installed, because a handler may import it just before using it."""
    package = patch.module.partition(".")[0]
    if sys.modules.get(package) or find_spec(package):
        patch.install(wrap)


def follow_handovers() -> None:
    """Install the patches of this module, for the rest of the process's life."""
    for patch, wrap in (
        (catalogue.THREAD_START, _wrap_start),
        (catalogue.EXECUTOR, _wrap_submit),
        (catalogue.ASGIREF_SUBMIT, _wrap_submit),
        (catalogue.ANYIO_RUN_SYNC, _wrap_run_sync),
        (catalogue.TASK, _wrap_create_task),
        (catalogue.UVLOOP_TASK, _wrap_create_task),
    ):
        install_if_present(patch, wrap)
    if queue.Queue.__module__ == "queue":  # gevent replaces it with a compiled class, which cannot be patched
        catalogue.QUEUE.install(_wrap_get)


def _is_checking_writes() -> bool:
    """
    Return True if the check for unlocked writes (see `unlocked`) sees the caller's SQL statements.

    That check also covers requests that have no mark, and its reports need the origin too.
    """
    return LockedTables.exist and bool(statement_observers) and current_block.get() is not None


def _carry(function: Function) -> Function:
    """Return a version of `function` that has the caller's mark and origin on whichever thread it runs."""
    request = marked_request()
    if request is None and not _is_checking_writes():
        return function
    origin = current_stack()

    @wraps(function, updated=())
    def run_for_request(*arguments: Any, **options: Any) -> Any:
        with marked(request):
            return run_with_origin(origin, function, *arguments, **options)

    return run_for_request


def _wrap_start(start: Function) -> Function:
    def start_thread(thread: threading.Thread, /, *arguments: Any, **options: Any) -> Any:
        request = marked_request()
        if request is not None:
            _, libraries = request.split(current_stack())
            if not passes_through(libraries, *_POOLS):
                # This replaces `thread.run` with `_carry(thread.run)`, for this thread only.
                catalogue.THREAD_RUN.wrap(thread, _carry)
        # A thread may inherit our context. Only `_carry` must give it the mark.
        with marked(None):
            return start(thread, *arguments, **options)

    return start_thread


def _wrap_get(get: Function) -> Function:
    def get_item(source: object, /, *arguments: Any, **options: Any) -> Any:
        item = get(source, *arguments, **options)
        # A request may start a long-lived worker thread, which then has that request's mark. If a thread takes an item
        # from a queue after its request has finished, we assume that it now serves other requests, and remove its mark.
        # A `LifoQueue` is an exception, because it usually holds a pool of connections rather than jobs.
        request = marked_request()
        if request is not None and not request.scope.is_open and not isinstance(source, queue.LifoQueue):
            mark_context(None)
        return item

    return get_item


def _wrap_submit(submit: Function) -> Function:
    def submit_job(pool: object, function: Function, /, *arguments: Any, **options: Any) -> Any:
        if pool not in independent_executors:  # the pools that the application has passed to `coordlib.independent`
            function = _carry(function)
        return submit(pool, function, *arguments, **options)

    return submit_job


def _wrap_run_sync(run_sync: Function) -> Function:
    async def run(func: Function, *arguments: Any, **options: Any) -> Any:
        return await run_sync(_carry(func), *arguments, **options)

    return run


def _wrap_create_task(create: Function) -> Function:
    def create_task(*arguments: Any, **options: Any) -> Any:
        task = create(*arguments, **options)
        if marked_request() is not None or _is_checking_writes():
            task_origins[task] = current_stack()
        return task

    return create_task
