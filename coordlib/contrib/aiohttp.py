"""
A middleware for aiohttp's client that propagates the current transaction to the listed services.

A request to one of those services takes part in the transaction. The *call* is coordlib's record of one such request.
It provides the header that names the transaction, and receives the service's *vote* from the response, which says
whether the service can commit. See docs/guide/web-services.md.
"""

from __future__ import annotations

import asyncio
from collections.abc import Iterable, Iterator
from contextlib import contextmanager, suppress
from functools import partial
from typing import Any, Final

from coordlib import patches
from coordlib.api.transactions.calls.exports import ExportedCall, note_pool_wait
from coordlib.contrib.web import HEADER
from coordlib.contrib.web.caller import Origins
from coordlib.patches import Function, Library, Patch, When
from coordlib.system import fork

with fork.importing_extra("aiohttp"):
    import aiohttp

__all__ = ["ClientMiddleware"]

REQUEST: Final = Patch(
    Library("aiohttp", "3.13 to 3.14"),
    "aiohttp.client",
    "ClientSession._request",
    When.CALLER,
    "Keeps coordlib's middleware when a request replaces the session's `middlewares` with its own.",
)

_POOL_POLL_SECONDS: Final = 0.05

_exported: Final[set[aiohttp.ClientRequest]] = set()
"""
The requests that already carry a transaction header, and are waiting for their response.

If a request passes through a second `ClientMiddleware`, that one must neither remove nor replace the header.
"""


class ClientMiddleware:
    """
    A middleware for aiohttp's client that propagates the current transaction to other services.

    List the origins of the services that should take part::

        session = aiohttp.ClientSession(middlewares=[ClientMiddleware(["http://inventory:8000"])])

        async with cluster.transaction():
            await session.post("http://inventory:8000/reserve", json={"sku": "A-1"})

    It behaves like `coordlib.contrib.httpx.AsyncTransport`. Put it last in the list, so that it sees each request as it
    is sent. Unlike the session's other middlewares, it also applies to a request that passes its own `middlewares`.

    Args:
        origins: The services that take part. For services that share a gateway, add each one's path prefix.

    Raises:
        ConfigError: A service is not of the form "http://host:port" or "http://host:port/prefix", or aiohttp cannot
            be patched.
    """

    def __init__(self, origins: str | Iterable[str]) -> None:
        self._origins = Origins(origins, keeps_method_after_302=True)
        REQUEST.install(_keep_middleware)
        patches.check()

    async def __call__(
        self, request: aiohttp.ClientRequest, handler: aiohttp.ClientHandlerType
    ) -> aiohttp.ClientResponse:
        if request in _exported:
            return await handler(request)
        request.headers.popall(HEADER, None)  # a header that was copied from another request must not be sent
        call = await self._origins.aexport(request.method, str(request.url))
        if call is None:  # there is no transaction, or the URL belongs to none of the services
            return await handler(request)
        request.headers[HEADER] = call.header
        _exported.add(request)
        try:
            with call, _measuring_pool_wait(request, call):
                async with asyncio.timeout(call.timeout):
                    response = await handler(request)
        finally:
            _exported.discard(request)
            # The response or the error refers to these headers, and would expose the transaction header.
            request.headers.popall(HEADER, None)
        try:
            get_body = partial(_body_of, request)
            self._origins.receive(call, request.method, str(request.url), get_body, response.status, response.headers)
            _limit_reads(response, call.timeout)
        except BaseException:
            response.close()
            raise
        return response


def _body_of(request: aiohttp.ClientRequest) -> object:
    """Return the body of `request` as text, or its payload if it is streamed."""
    if isinstance(request.body, aiohttp.BytesPayload):
        with suppress(AttributeError):  # aiohttp cannot decode a memoryview
            return request.body.decode("latin-1")
    return request.body


@contextmanager
def _measuring_pool_wait(request: aiohttp.ClientRequest, call: ExportedCall) -> Iterator[None]:
    """Measure how long `request` waits for a connection. This polls, because only a session can ask for traces."""
    loop = asyncio.get_running_loop()
    timer: asyncio.TimerHandle

    def poll() -> None:
        nonlocal timer
        if request.response is None:  # it has not been sent yet
            note_pool_wait(call)
            timer = loop.call_later(_POOL_POLL_SECONDS, poll)

    timer = loop.call_later(_POOL_POLL_SECONDS, poll)
    try:
        yield
    except TimeoutError, asyncio.CancelledError:
        if request.response is None:
            note_pool_wait(call, has_given_up=True)
        raise
    finally:
        timer.cancel()


def _limit_reads(response: aiohttp.ClientResponse, seconds: float) -> None:
    """Cap the `sock_read` timeout for the rest of the body, which arrives after the middleware has returned."""
    protocol = None if response.connection is None else response.connection.protocol
    if protocol is not None and not response.content.is_eof():
        protocol.read_timeout = min(protocol.read_timeout or seconds, seconds)
        protocol.start_timeout()


def _keep_middleware(original: Function) -> Function:
    """Wrap `ClientSession._request`, so that a request's own `middlewares` are followed by coordlib's."""

    async def request(session: aiohttp.ClientSession, *arguments: Any, **options: Any) -> Any:
        given = options.get("middlewares")
        # `_middlewares` is private to aiohttp. If it is missing, `require` records that the patch does not fit.
        if given is not None and REQUEST.require(session, "_middlewares"):
            of_session = session._middlewares or ()
            ours = [middleware for middleware in of_session if isinstance(middleware, ClientMiddleware)]
            options["middlewares"] = (*given, *ours)
        return await original(session, *arguments, **options)

    return request
