"""The asyncio version of `coordlib.api.locks.lock.Lock`, which runs the same operations in a task."""

from __future__ import annotations

import sys

from coordlib.api.base import AsyncBlock
from coordlib.api.locks import inspection
from coordlib.api.locks.grants import Grant
from coordlib.api.locks.inspection import Contender, LockInfo
from coordlib.api.locks.lock import LockBase
from coordlib.errors import ClusterClosed, LockCancelled, LockTimeout

__all__ = ["AsyncLock"]


class AsyncLock(LockBase, AsyncBlock):
    """
    A `Lock` for asyncio, which is held by a task instead of a thread.

    For example::

        async with cluster.lock("invoices", timeout=5) as grant:
            await invoices.put("next", 1042, guard=grant)

    If the task is cancelled while it waits for the lock or releases it, the clean-up continues in the background.
    """

    async def acquire(self, blocking: bool = True, timeout: float | None = -1) -> Grant | None:
        """Acquire the lock and return the grant, or None if it was not granted in time. See `Lock.acquire`."""
        try:
            return await self._node.arun(
                self._acquire_gen(self._timeout_of(blocking, timeout), is_awaited=True), "locks.acquire", self.name
            )
        except LockTimeout, LockCancelled:
            return None

    async def release(self, *, wait: bool = True) -> None:
        """Release the lock that the calling task acquired. See `Lock.release`."""
        error = sys.exception()
        try:
            await self._node.arun(self._release_gen(wait), "locks.release", self.name)
        except ClusterClosed as closed:
            self._handle_release_after_close(closed, error)

    async def locked(self) -> bool:
        """Return True if another caller would have to wait for the lock."""
        return await self._node.arun(inspection.locked_gen(self._spec), "locks.locked", self.name)

    async def info(self) -> LockInfo:
        """Return the oldest holder and the number of waiters. See `Lock.info`."""
        return await self._node.arun(inspection.info_gen(self._spec), "locks.info", self.name)

    async def contenders(self) -> list[Contender]:
        """Return the holders and then the waiters. See `Lock.contenders`."""
        return await self._node.arun(inspection.contenders_gen(self._spec), "locks.contenders", self.name)

    async def break_(self, *, timeout: float | None = 30, force: bool = False) -> bool:
        """Take the lock away from all its holders. See `Lock.break_`."""
        return await self._node.arun(inspection.break_gen(self._spec, timeout, force), "locks.break", self.name)
