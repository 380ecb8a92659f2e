"""
Making `cluster.on_commit` wait for an ORM's own transactions, if the caller is in none of coordlib's.

The hook runs once all of them have committed, on the thread that commits the last one. If any of them rolls back, the
hook is dropped. `databases.django.atomic_blocks` and `databases.sqlalchemy.commit_hooks` find those transactions.
"""

from __future__ import annotations

import itertools
from collections.abc import Callable

from coordlib.api.on_commit.variables import capture_variables
from coordlib.databases.django.atomic_blocks import open_atomic_blocks
from coordlib.frameworks import orm_transaction_finders
from coordlib.operations.aio import asyncio

__all__ = ["run_after_orm_commits"]


def run_after_orm_commits(hook: Callable[[], None], loop: asyncio.AbstractEventLoop | None = None) -> None:
    """
    Call `hook` once the ORMs' transactions that the caller is in have committed, or now if there are none.

    Args:
        loop: The event loop that the hook needs. FastAPI, for example, commits a dependency's session on a thread.
    """
    registrars = [registrar for find in (open_atomic_blocks, *orm_transaction_finders) for registrar in find()]
    if not registrars:
        hook()
        return
    restore_variables = capture_variables()
    commit_numbers = itertools.count(1)

    def run() -> None:
        with restore_variables():
            hook()

    def note_commit() -> None:
        if next(commit_numbers) < len(registrars):
            return
        if loop is not None and loop.is_running() and loop is not asyncio._get_running_loop():
            loop.call_soon_threadsafe(run)
        else:
            run()

    for register in registrars:
        register(note_commit)
