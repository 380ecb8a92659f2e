"""
Transports for httpx and httpx2 that propagate the current transaction to the listed services.

A request to one of those services takes part in the transaction. The *call* is coordlib's record of one such request.
It provides the header that names the transaction, and receives the service's *vote* from the response, which says
whether the service can commit.

The two libraries have the same interface, but do not accept each other's objects, so each request is handled with the
library that created it. See docs/guide/web-services.md.
"""

from __future__ import annotations

import sys
from collections.abc import Iterable
from functools import partial
from importlib import import_module
from importlib.util import find_spec
from types import ModuleType
from typing import Any, Self

from coordlib.api.transactions.calls.exports import ExportedCall, note_pool_wait
from coordlib.contrib.web import HEADER
from coordlib.contrib.web.caller import Origins
from coordlib.system import fork

with fork.importing_extra("httpx"):
    # `_installed` only provides the base classes of our transports. It is typed as Any, so that type checkers accept
    # those transports in the clients of both libraries.
    _has_only_httpx2 = not find_spec("httpx") and find_spec("httpx2")
    _installed: Any = import_module("httpx2" if _has_only_httpx2 else "httpx")

__all__ = ["AsyncTransport", "Transport"]


def _library_of(request: Any) -> ModuleType:
    """Return the package that has created `request`, which is httpx or httpx2."""
    package = type(request.url).__module__.partition(".")[0]
    return sys.modules[package]


class _Senders:
    """
    The transports that send the requests: either the application's own, or a default one for each library in use.

    Args:
        given: The application's transport, or None if it has not given one.
        default_class: The name of the library's class from which a default transport is created.
    """

    def __init__(self, given: Any, default_class: str) -> None:
        self._given = given
        self._default_class = default_class
        self._defaults: dict[ModuleType, Any] = {}

    def for_request(self, request: Any) -> Any:
        library = _library_of(request)
        existing = self._given or self._defaults.get(library)
        if existing:
            return existing
        # Creating a transport imports httpcore and loads the certificates. `fork.importing` is a lock, so when many
        # threads send their first request at once, only one of them does that work.
        with fork.importing:
            if library not in self._defaults:
                self._defaults[library] = getattr(library, self._default_class)()
            return self._defaults[library]

    def all(self) -> list[Any]:
        return [self._given] if self._given else list(self._defaults.values())


def _outgoing(request: Any, call: ExportedCall | None) -> Any:
    """
    Return `request` with the transaction header for `call`, or with no such header if `call` is None.

    Changes are made to a copy, because httpx builds redirects from the original request.
    """
    if call is None and HEADER not in request.headers:
        return request
    request = _library_of(request).Request(
        request.method, request.url, headers=request.headers, stream=request.stream, extensions=dict(request.extensions)
    )
    if call is None:
        del request.headers[HEADER]
    else:
        request.headers[HEADER] = call.header
        request.extensions["timeout"] = _cap_timeouts(request.extensions.get("timeout", {}), call.timeout)
    return request


def _receive(origins: Origins, call: ExportedCall, request: Any, response: Any) -> None:
    get_body = partial(_body_of, request)
    origins.receive(call, request.method, str(request.url), get_body, response.status_code, response.headers)


def _body_of(request: Any) -> object:
    """Return the body of `request` as bytes, or its stream if it is not in memory."""
    is_in_memory = isinstance(request.stream, _library_of(request).ByteStream)
    return b"".join(request.stream) if is_in_memory else request.stream


def _cap_timeouts(timeouts: dict[str, float | None], seconds: float) -> dict[str, float]:
    """Return httpx's timeout for each step of a request, capped at `seconds`."""
    capped = {}
    for step in ("connect", "read", "write", "pool"):
        timeout = timeouts.get(step)
        capped[step] = seconds if timeout is None else min(timeout, seconds)
    return capped


class _PoolWait:
    """
    A context manager that measures how long a request waits for the connection pool.

    The wait ends with the first event of httpcore's "trace" extension, because only connections report such events.
    """

    def __init__(self, request: Any, call: ExportedCall) -> None:
        self._call = call
        self._pool_timeout = _library_of(request).PoolTimeout
        self._given_trace = request.extensions.get("trace")
        self._has_connection = False

    def __enter__(self) -> Self:
        return self

    def __exit__(self, kind: object, error: BaseException | None, traceback: object) -> None:
        if isinstance(error, self._pool_timeout) and not self._has_connection:
            note_pool_wait(self._call, has_given_up=True)

    def trace(self, event: str, details: object) -> Any:
        if not self._has_connection:
            self._has_connection = True
            note_pool_wait(self._call)
        return None if self._given_trace is None else self._given_trace(event, details)

    async def atrace(self, event: str, details: object) -> None:
        result = self.trace(event, details)
        if self._given_trace is not None:
            await result


class Transport(_installed.BaseTransport):  # type: ignore[misc]
    """
    A transport for httpx or httpx2 that propagates the current transaction to other services.

    List the origins of the services that should take part::

        client = httpx.Client(transport=Transport(["http://inventory:8000"]))

        with cluster.transaction():
            client.post("http://inventory:8000/reserve", json={"sku": "A-1"})

    Inside a transaction, requests to one of `origins` take part in it. Other requests are sent without the transaction
    header, so a redirect that would repeat a writing request elsewhere raises `TransactionRefused`. A request also
    raises the errors of `ExportedCall.receive`. If it gets no response, the transaction aborts.

    If a request such as a POST writes nothing, and its status is 300 or above or its handler has failed, the
    transaction cannot commit its other work. To allow that, repeat the request successfully, or name the status
    with `coordlib.contrib.web.expecting`.

    Once a service has voted yes, a further request to it raises `UsageError` without being sent, and the transaction
    aborts. `coordlib.contrib.web.independent_calls` and `coordlib.independent` make exceptions to that rule. A
    request is also refused if its service depends on whether the server resolves "." and ".." in its path.

    A redirect to an unlisted URL is refused even if the client would not follow it. That covers the statuses 307 and
    308, and 301 unless the method is POST. With aiohttp, a 302 is treated like a 301. The usual cause of such a
    redirect is a missing trailing slash behind a gateway. If the redirect is deliberate, as for an upload, send the
    request in `coordlib.independent`.

    Clients resolve a literal ".." before coordlib sees the URL, so "/billing/../vouchers" is a request for the unlisted
    "/vouchers". Validate any input that you put in a path.

    The wait for a response ends at most a second after the transaction's timeout, although a body that keeps trickling
    in can take longer.

    Args:
        origins: The services that take part. For services that share a gateway, add each one's path prefix.
        transport: The transport that actually sends the requests, by default the `HTTPTransport` of the client's
            library. Configure TLS, proxies and connection limits there, because httpx ignores the client's own TLS
            options, and bypasses this transport if the client has `proxy=` or `mounts=`.

    Raises:
        ConfigError: A service is not of the form "http://host:port" or "http://host:port/prefix".
    """

    def __init__(self, origins: str | Iterable[str], *, transport: Any = None) -> None:
        self._origins = Origins(origins)
        self._senders = _Senders(transport, "HTTPTransport")

    def handle_request(self, request: Any) -> Any:
        sender = self._senders.for_request(request)
        call = self._origins.export(request.method, str(request.url))
        if call is None:
            return sender.handle_request(_outgoing(request, None))
        with call, _PoolWait(request, call) as wait:
            outgoing = _outgoing(request, call)
            outgoing.extensions["trace"] = wait.trace
            response = sender.handle_request(outgoing)
        try:
            _receive(self._origins, call, request, response)
        except BaseException:
            response.close()
            raise
        return response

    def close(self) -> None:
        for sender in self._senders.all():
            sender.close()


class AsyncTransport(_installed.AsyncBaseTransport):  # type: ignore[misc]
    """
    The version of `Transport` for an `AsyncClient`. Cancelling a request aborts the transaction.
    """

    def __init__(self, origins: str | Iterable[str], *, transport: Any = None) -> None:
        self._origins = Origins(origins)
        self._senders = _Senders(transport, "AsyncHTTPTransport")

    async def handle_async_request(self, request: Any) -> Any:
        sender = self._senders.for_request(request)
        call = await self._origins.aexport(request.method, str(request.url))
        if call is None:
            return await sender.handle_async_request(_outgoing(request, None))
        with call, _PoolWait(request, call) as wait:
            outgoing = _outgoing(request, call)
            outgoing.extensions["trace"] = wait.atrace
            response = await sender.handle_async_request(outgoing)
        try:
            _receive(self._origins, call, request, response)
        except BaseException:
            await response.aclose()
            raise
        return response

    async def aclose(self) -> None:
        for sender in self._senders.all():
            await sender.aclose()
