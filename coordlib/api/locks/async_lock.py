"""The asyncio version of `coordlib.api.locks.lock.Lock`, which runs the same operations in a task."""

from __future__ import annotations

import threading
from contextlib import suppress

from coordlib.api.base import AsyncBlock
from coordlib.api.locks import inspection
from coordlib.api.locks.acquisition import Owner
from coordlib.api.locks.grants import Grant
from coordlib.api.locks.inspection import Contender, LockInfo
from coordlib.api.locks.lock import LockBase
from coordlib.errors import LockCancelled, LockTimeout
from coordlib.operations.aio import asyncio

__all__ = ["AsyncLock"]


class AsyncLock(LockBase, AsyncBlock):
    """
    A `Lock` for asyncio, which is held by a task instead of a thread.

    For example::

        async with cluster.lock("invoices", timeout=5) as grant:
            await invoices.put("next", 1042, guard=grant)

    If the task is cancelled while it waits for the lock or releases it, the clean-up continues in the background.

    .. versionadded:: 0.1
    """

    _is_async = True

    def _caller(self) -> Owner:
        with suppress(RuntimeError):  # no event loop is running
            if (task := asyncio.current_task()) is not None:
                return task
        return threading.current_thread()

    async def __aenter__(self) -> Grant:
        try:
            return await self._node.arun(self._acquire_gen(self._spec.timeout, is_block=True))
        except LockTimeout as error:
            await self._node.arun(self._explain_gen(error))
            raise

    async def __aexit__(self, kind: object, error: BaseException | None, trace: object) -> None:
        hold, task, wait = self._claim_block(), self._caller(), True
        if task in hold.acquisition.cancelled_tasks and isinstance(task, asyncio.Task):
            # Like asyncio.timeout, replace our own cancellation with an error, but not a cancellation from elsewhere.
            hold.acquisition.cancelled_tasks.remove(task)
            wait = False
            if not task.uncancel() and isinstance(error, asyncio.CancelledError):
                error = None
        try:
            await self._node.arun(hold.release_gen(wait=wait))
        except BaseException as failure:
            self._exit_failed(hold, failure, error)
        finally:
            self._end_block(hold)

    async def acquire(self, blocking: bool = True, timeout: float | None = -1) -> Grant | None:
        """Acquire the lock and return the grant, or None if it was not granted in time. See `Lock.acquire`."""
        try:
            return await self._node.arun(self._acquire_gen(self._timeout_of(blocking, timeout)))
        except (LockTimeout, LockCancelled):
            return None

    async def release(self, *, wait: bool = True) -> None:
        """Release the lock that the calling task acquired. See `Lock.release`."""
        await self._node.arun(self._release_gen(wait))

    async def locked(self) -> bool:
        """Return True if a new acquisition would have to wait."""
        return await self._node.arun(inspection.locked_gen(self._spec))

    async def info(self) -> LockInfo:
        """Return the oldest holder and the number of waiters. See `Lock.info`."""
        return await self._node.arun(inspection.info_gen(self._spec))

    async def contenders(self) -> list[Contender]:
        """Return the holders and then the waiters. See `Lock.contenders`."""
        return await self._node.arun(inspection.contenders_gen(self._spec))

    async def break_(self, *, timeout: float | None = 30, force: bool = False) -> bool:
        """Take the lock away from all its holders. See `Lock.break_`."""
        return await self._node.arun(inspection.break_gen(self._spec, timeout, force))
