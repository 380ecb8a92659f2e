"""Transports for httpx that propagate the current transaction to the listed origins. See docs/guide/web-services.md."""

from __future__ import annotations

from collections.abc import Iterable

from coordlib import fork
from coordlib.api.transactions.exports import ExportedCall
from coordlib.contrib.web import HEADER, VOTE_HEADER, Origins

with fork.importing_extra("httpx"):
    import httpx

__all__ = ["AsyncTransport", "Transport"]


def _outgoing(request: httpx.Request, call: ExportedCall | None) -> httpx.Request:
    """
    Return `request` with the transaction header for `call`, or with no such header if `call` is None.

    Changes are made to a copy, because httpx builds redirects from the original request.
    """
    if call is None and HEADER not in request.headers:
        return request
    request = httpx.Request(
        request.method,
        request.url,
        headers=request.headers,
        stream=request.stream,
        extensions=dict(request.extensions),
    )
    request.headers.pop(HEADER, None)
    if call is not None:
        request.headers[HEADER] = call.header
        given = request.extensions.get("timeout", {})
        limits = {step: given.get(step) for step in ("connect", "read", "write", "pool")}
        request.extensions["timeout"] = {
            step: call.timeout if limit is None else min(limit, call.timeout)
            for step, limit in limits.items()
        }
    return request


class Transport(httpx.BaseTransport):
    """
    An httpx transport that propagates the current transaction to other services.

    List the origins of the services that should take part::

        client = httpx.Client(transport=Transport(["http://inventory:8000"]))

        with cluster.transaction():
            client.post("http://inventory:8000/reserve", json={"sku": "A-1"})

    Inside a transaction, requests to one of `origins` take part in it. Other requests, including redirects to other
    origins, are sent without the transaction header. A request raises the same errors as `ExportedCall.receive`. If it
    gets no response, the transaction aborts.

    Args:
        transport: The transport that actually sends the requests, by default `httpx.HTTPTransport()`. Configure TLS,
            proxies and connection limits there.

    Raises:
        ConfigError: An origin is not of the form "http://host:port".

    .. versionadded:: 0.1
    """

    def __init__(self, origins: str | Iterable[str], *, transport: httpx.BaseTransport | None = None) -> None:
        self._origins = Origins(origins)
        self._transport = transport or httpx.HTTPTransport()

    def handle_request(self, request: httpx.Request) -> httpx.Response:
        call = self._origins.export(request.method, str(request.url))
        if call is None:
            return self._transport.handle_request(_outgoing(request, None))
        with call:
            response = self._transport.handle_request(_outgoing(request, call))
        try:
            call.receive(response.headers.get(VOTE_HEADER))
        except BaseException as error:
            error.add_note(f"The response had status {response.status_code}.")
            response.close()
            raise
        return response

    def close(self) -> None:
        self._transport.close()


class AsyncTransport(httpx.AsyncBaseTransport):
    """
    The version of `Transport` for `httpx.AsyncClient`. Cancelling a request aborts the transaction.

    .. versionadded:: 0.1
    """

    def __init__(
        self, origins: str | Iterable[str], *, transport: httpx.AsyncBaseTransport | None = None
    ) -> None:
        self._origins = Origins(origins)
        self._transport = transport or httpx.AsyncHTTPTransport()

    async def handle_async_request(self, request: httpx.Request) -> httpx.Response:
        call = await self._origins.aexport(request.method, str(request.url))
        if call is None:
            return await self._transport.handle_async_request(_outgoing(request, None))
        with call:
            response = await self._transport.handle_async_request(_outgoing(request, call))
        try:
            call.receive(response.headers.get(VOTE_HEADER))
        except BaseException as error:
            error.add_note(f"The response had status {response.status_code}.")
            await response.aclose()
            raise
        return response

    async def aclose(self) -> None:
        await self._transport.aclose()
