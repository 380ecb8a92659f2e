"""
The framework-independent parts of a small web application that stores notes.

Tests run the application both with and without coordlib, and compare its behaviour.

`POST /TENANT/ACTION/NAME` selects the tenant's schema and role, registers a commit hook, and inserts a note called
NAME. ACTION determines what happens next: for example, `raise` raises an exception. The action `look` is special: it
writes nothing and uses no coordlib transaction. A successful response describes the state of the request's database
connection.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from contextlib import AsyncExitStack
from contextvars import Context
from dataclasses import dataclass, field
from typing import Any, Literal

import httpx

Mode = Literal["own", "caller", "callee"]
"""Whether a request uses the framework's own transaction, begins a coordlib transaction, or joins its client's."""

TENANTS = ("ada", "bob")
POOL_SIZE = 2
THREADS = 4

SCHEMA = """
CREATE ROLE {0}; GRANT {0} TO notes_web; CREATE SCHEMA {0} AUTHORIZATION {0}; SET ROLE {0};
CREATE TABLE {0}.note (name text PRIMARY KEY, number int UNIQUE DEFERRABLE INITIALLY DEFERRED);
CREATE TABLE {0}.audit (name text PRIMARY KEY); RESET ROLE
"""
STATE = (
    "SELECT pg_backend_pid(), current_schema() || ' as ' || current_user, "
    "current_setting('statement_timeout') || ', ' || current_setting('idle_in_transaction_session_timeout')"
)


class Handled(Exception):
    """An exception that the application's error handler turns into a response with status 200."""


@dataclass
class Service:
    """
    A running notes application, with a record of its behaviour for tests to check.

    Attributes:
        hooks: The values recorded by commit hooks.
        errors: The class names of the exceptions that reached the application's error handler.
        connections: The process ids of the PostgreSQL backends that have served requests.
        count_in_use: A function that returns the number of connections checked out of the pool.
    """

    mode: Mode
    host: str
    stack: AsyncExitStack
    cluster: Any = None
    transport: Any = None
    hooks: list[str] = field(default_factory=list)
    errors: list[str] = field(default_factory=list)
    connections: set[int] = field(default_factory=set)
    count_in_use: Callable[[], int] = lambda: 0

    def answer(self, state: Any, action: str) -> dict[str, str]:
        """
        Return a response body that describes the database connection.

        `state` is the row that the `STATE` query returned on that connection. If `action` is "raise" or "handled",
        raise an exception instead, to simulate a failing view.
        """
        process, identity, timeouts = state
        self.connections.add(process)
        if action == "raise":
            raise ZeroDivisionError
        if action == "handled":
            raise Handled
        # A coordlib transaction sets its own timeouts, so they are only comparable outside one.
        return {"identity": identity, "timeouts": timeouts if action == "look" else ""}


class ThreadedWSGI(httpx.AsyncBaseTransport):
    """
    An httpx transport that runs a WSGI application on worker threads, as a threaded server would.

    The threads do not inherit the client's context variables. Requests that do not overlap all run on the same thread.
    """

    def __init__(self, app: Any) -> None:
        self._inner = httpx.WSGITransport(app)
        self._threads = [ThreadPoolExecutor(1) for _ in range(THREADS)]
        self._running = 0

    async def handle_async_request(self, request: httpx.Request) -> httpx.Response:
        thread = self._threads[self._running % THREADS]
        self._running += 1
        try:
            return await asyncio.wrap_future(thread.submit(Context().run, self._serve, request))
        finally:
            self._running -= 1

    def _serve(self, request: httpx.Request) -> httpx.Response:
        response = self._inner.handle_request(request)
        return httpx.Response(response.status_code, headers=response.headers, content=response.read())

    def stop(self, on_each_thread: Callable[[], object] = lambda: None) -> None:
        for thread in self._threads:
            thread.submit(on_each_thread).result()
            thread.shutdown()


def asgi_server(app: Any) -> httpx.ASGITransport:
    async def serve(*arguments: Any) -> None:
        await asyncio.create_task(app(*arguments), context=Context())

    return httpx.ASGITransport(serve, raise_app_exceptions=False)
