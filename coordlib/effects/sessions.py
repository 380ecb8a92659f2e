"""The SQLAlchemy sessions of a request, for the background tasks that run after it."""

from __future__ import annotations

from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager, suppress

from sqlalchemy import event
from sqlalchemy.exc import InvalidRequestError
from sqlalchemy.ext.asyncio import async_session
from sqlalchemy.orm import Session
from sqlalchemy.orm.attributes import instance_state
from starlette.concurrency import run_in_threadpool

__all__ = ["RequestSession"]


class RequestSession:
    """
    A session that a dependency is about to close, although background tasks may still need it.

    In a plain request, the tasks run before the dependency commits and closes the session. They may therefore use its
    objects, whose changes would be ignored if they stayed detached.

    Create this object at the point where the tasks would have run.
    """

    def __init__(self, session: Session) -> None:
        self._session = session
        self._async_session = async_session(session)
        self._objects = list(session)
        self._identity_map = session.identity_map  # close() replaces it
        self._was_committed = False
        event.listen(session, "before_commit", self._note_commit)

    def _note_commit(self, _: Session) -> None:
        self._was_committed = True

    def end_request(self) -> bool:
        """Stop watching the session, and return True if the request has closed it."""
        event.remove(self._session, "before_commit", self._note_commit)
        return self._session.identity_map is not self._identity_map

    @asynccontextmanager
    async def reopened(self) -> AsyncIterator[None]:
        """Give the session its objects back for the block, and then end it as the request did."""
        for each in self._objects:
            if instance_state(each).detached:
                with suppress(InvalidRequestError):  # the object was deleted, or the session cannot be reused
                    self._session.add(each)
        try:
            yield
            if self._was_committed and self._session.in_transaction():
                await self._call(Session.commit)
        finally:
            await self._call(Session.close)

    async def _call(self, method: Callable[[Session], None]) -> None:
        if self._async_session is None:
            await run_in_threadpool(method, self._session)
        else:
            await self._async_session.run_sync(method)
