"""
ASGI and WSGI middleware that joins the transaction of an incoming request, and helpers shared by the HTTP adapters.

Requests without the transaction header pass through unchanged. See docs/guide/web-services.md.
"""

from __future__ import annotations

import itertools
import logging
import re
import sys
from collections.abc import Awaitable, Callable, Iterable, Iterator, MutableMapping
from contextlib import AbstractContextManager, AsyncExitStack, nullcontext
from http import HTTPStatus
from typing import TYPE_CHECKING, Any, Final, NamedTuple
from urllib.parse import unquote, urlsplit

from coordlib.api.cluster.async_cluster import AsyncCluster
from coordlib.api.cluster.cluster import Cluster
from coordlib.api.core.scope import innermost_scope
from coordlib.api.transactions.exports import (
    AsyncCalleeTransaction,
    CalleeTransaction,
    ExportedCall,
    export_gen,
    join_gen,
)
from coordlib.errors import AuthenticationError, ConfigError, TransactionAborted

if TYPE_CHECKING:
    from wsgiref.types import StartResponse, WSGIApplication, WSGIEnvironment

__all__ = ["HEADER", "VOTE_HEADER", "ASGIMiddleware", "WSGIMiddleware"]

log = logging.getLogger("coordlib")

HEADER: Final = "Coordlib-Transaction"
VOTE_HEADER: Final = "Coordlib-Vote"
ENVIRON_KEY: Final = "HTTP_COORDLIB_TRANSACTION"
_ASGI_HEADER: Final = HEADER.lower().encode()
_ASGI_VOTE_HEADER: Final = VOTE_HEADER.lower().encode()
_PORTS: Final = {"http": 80, "https": 443}
_HOST: Final = re.compile(r"[a-z0-9._:-]+")  # hosts as clients send them; any other form would never match

Message = MutableMapping[str, Any]
Send = Callable[[Message], Awaitable[None]]


def call_name(method: str, path: str, query: str) -> str:
    """
    Return a string such as "POST /orders?id=1" that identifies a request in its transaction header's signature.

    `path` must be percent-decoded, because that is how servers pass it to the application.
    """
    return f"{method} {path or '/'}{'?' if query else ''}{query}"


def _origin_of(url: str) -> tuple[str, str | None, int | None]:
    parts = urlsplit(url)
    return parts.scheme, parts.hostname, parts.port or _PORTS.get(parts.scheme)


class Origins:
    """
    The set of origins to which an HTTP client propagates its transactions.

    Raises:
        ConfigError: The list is empty, or an origin is not of the form "https://inventory:8000".
    """

    def __init__(self, origins: str | Iterable[str]) -> None:
        urls = [origins] if isinstance(origins, str) else list(origins)
        if not urls or not all(map(_is_origin, urls)):
            raise ConfigError(
                "list the origins that take part in transactions, each with a scheme and an ASCII host and without a path, "
                f"as in ['http://inventory:8000']; got {urls!r}"
            )
        self._origins = set(map(_origin_of, urls))

    def export(self, method: str, url: str) -> ExportedCall | None:
        """
        Register an outgoing HTTP request with the current transaction, and return the call that provides its header.

        Return None if there is no current transaction, or if the origin of `url` is not in this set.
        """
        found = innermost_scope() if _origin_of(url) in self._origins else None
        return None if found is None else found.node.run(export_gen(found, _name_of(method, url)))

    async def aexport(self, method: str, url: str) -> ExportedCall | None:
        """Register an outgoing HTTP request with the current transaction. This is the asyncio version of `export`."""
        found = innermost_scope() if _origin_of(url) in self._origins else None
        return None if found is None else await found.node.arun(export_gen(found, _name_of(method, url)))


def _is_origin(url: str) -> bool:
    try:
        parts, (scheme, host, _) = urlsplit(url), _origin_of(url)
    except (ValueError, AttributeError):
        return False
    return (
        scheme in _PORTS and bool(_HOST.fullmatch(host or "")) and parts.path in ("", "/") and not parts.query
    )


def _name_of(method: str, url: str) -> str:
    parts = urlsplit(url)
    return call_name(method, unquote(parts.path), parts.query)


class MiddlewareResponse(NamedTuple):
    """An error response that the middleware sends on its own, in place of a response from the application."""

    status: HTTPStatus
    text: str
    vote: str | None

    @classmethod
    def refusal(cls, error: AuthenticationError | TransactionAborted) -> MiddlewareResponse:
        if isinstance(error, AuthenticationError):
            return cls(HTTPStatus.FORBIDDEN, str(error), None)
        status = HTTPStatus.FORBIDDEN if error.reason == "deadline" else HTTPStatus.SERVICE_UNAVAILABLE
        return cls(status, f"the transaction was aborted ({error.reason})", error.vote)

    @classmethod
    def failure(cls, vote: str) -> MiddlewareResponse:
        return cls(HTTPStatus.INTERNAL_SERVER_ERROR, "Internal Server Error", vote)

    @property
    def headers(self) -> dict[str, str]:
        headers = {
            "Content-Type": "text/plain; charset=utf-8",
            "Content-Length": str(len(self.text.encode())),
        }
        return headers if self.vote is None else {**headers, VOTE_HEADER: self.vote}

    async def send(self, send: Send) -> None:
        headers = [(name.lower().encode(), value.encode()) for name, value in self.headers.items()]
        await send({"type": "http.response.start", "status": self.status.value, "headers": headers})
        await send({"type": "http.response.body", "body": self.text.encode()})

    def start(self, start_response: StartResponse) -> list[bytes]:
        start_response(f"{self.status.value} {self.status.phrase}", list(self.headers.items()))
        return [self.text.encode()]


def note_response(
    transaction: CalleeTransaction | AsyncCalleeTransaction, status: int, votes: list[str]
) -> None:
    """
    Record the application's response in the transaction, which fails if the status is 400 or above.

    `votes` are the vote headers that the response already has. They are folded into the new vote, which replaces them.
    """
    for vote in votes:
        transaction.include_vote(vote)
    if status >= HTTPStatus.BAD_REQUEST:
        transaction.fail(f"it answered with status {status}")


class ASGIMiddleware:
    """
    ASGI middleware that runs a request inside the distributed transaction named in its headers, if there is one.

    With FastAPI or Starlette, add it like any other middleware::

        app = FastAPI()
        app.add_middleware(ASGIMiddleware, cluster=cluster)

    The handler's branch is finished when its response starts, so streaming bodies and background tasks run outside the
    transaction.

    .. versionadded:: 0.1
    """

    def __init__(self, app: Callable[..., Awaitable[None]], cluster: Cluster | AsyncCluster) -> None:
        self.app = app
        self._node = cluster._node
        self._kind: Any = AsyncCalleeTransaction if isinstance(cluster, AsyncCluster) else CalleeTransaction
        self._is_watching = False

    def _adapt_to_framework(self, scope: Message) -> AbstractContextManager[None]:
        """Return a context manager in which the application serves a request that is part of a transaction."""
        if "starlette" not in sys.modules:
            return nullcontext()
        from coordlib.contrib import starlette

        if not self._is_watching:
            self._is_watching = True
            # After `add_middleware`, the scope has the application, and `self.app` is only its next layer.
            starlette.watch_exception_handlers(scope.get("app"))
            starlette.watch_exception_handlers(self.app)
        return starlette.extra_thread()

    async def __call__(self, scope: Message, receive: Callable[[], Awaitable[Message]], send: Send) -> None:
        headers = scope["headers"] if scope["type"] == "http" else ()
        found = [value.decode("latin-1") for name, value in headers if name == _ASGI_HEADER]
        if not found:
            return await self.app(scope, receive, send)
        name = call_name(scope["method"], scope["path"], scope["query_string"].decode("latin-1"))
        try:
            transaction = await self._node.arun(join_gen(self._kind, self._node, ",".join(found), name))
        except (AuthenticationError, TransactionAborted) as error:
            return await MiddlewareResponse.refusal(error).send(send)
        block, has_started = AsyncExitStack(), False

        async def send_with_vote(message: Message) -> None:
            nonlocal has_started
            if message["type"] == "http.response.start":
                given = list(message.get("headers", ()))
                votes = [value.decode("latin-1") for key, value in given if key.lower() == _ASGI_VOTE_HEADER]
                note_response(transaction, message["status"], votes)
                await block.aclose()
                others = [pair for pair in given if pair[0].lower() != _ASGI_VOTE_HEADER]
                message = {**message, "headers": [*others, (_ASGI_VOTE_HEADER, transaction.vote.encode())]}
                has_started = True
            await send(message)

        try:
            async with block:
                await block.enter_async_context(transaction)
                with self._adapt_to_framework(scope):
                    await self.app(scope, receive, send_with_vote)
                if not has_started:
                    transaction.fail("it sent no response")
        except Exception:
            if not has_started and transaction.has_voted:
                await MiddlewareResponse.failure(transaction.vote).send(send)
            raise
        return None


class WSGIMiddleware:
    """
    WSGI middleware that runs a request inside the distributed transaction named in its headers, if there is one.

    With Flask, wrap the application's `wsgi_app`::

        app = Flask(__name__)
        app.wsgi_app = WSGIMiddleware(app.wsgi_app, cluster)

    The handler's branch is finished once it has returned and called `start_response`, so the body is iterated outside
    the transaction.

    .. versionadded:: 0.1
    """

    def __init__(self, app: WSGIApplication, cluster: Cluster) -> None:
        if not isinstance(cluster, Cluster):
            raise ConfigError(f"WSGIMiddleware needs a coordlib.Cluster; got {cluster!r}")
        self.app = app
        self._cluster = cluster
        if "flask" in sys.modules:
            from coordlib.contrib import flask

            flask.watch_requests()

    def __call__(self, environ: WSGIEnvironment, start_response: StartResponse) -> Iterable[bytes]:
        if ENVIRON_KEY not in environ:
            return self.app(environ, start_response)
        path = (environ.get("SCRIPT_NAME", "") + environ.get("PATH_INFO", "")).encode("latin-1", "replace")
        name = call_name(
            environ["REQUEST_METHOD"], path.decode(errors="replace"), environ.get("QUERY_STRING", "")
        )
        try:
            transaction = self._cluster.join_transaction(environ[ENVIRON_KEY], name)
        except (AuthenticationError, TransactionAborted) as error:
            return MiddlewareResponse.refusal(error).start(start_response)
        response = _HeldResponse()
        try:
            with transaction:
                response.run(self.app, environ)
                note_response(transaction, int(response.status[:3]), response.votes)
        except BaseException as error:
            response.close()
            if not isinstance(error, Exception) or not transaction.has_voted:
                raise
            # The server's own error page would have no vote.
            log.exception("the application raised", extra={"event": "service.raised"})
            return MiddlewareResponse.failure(transaction.vote).start(start_response)
        return response.release(start_response, transaction.vote)


class _HeldResponse:
    """A WSGI response that is held back until the transaction's vote can be added to its headers."""

    def __init__(self) -> None:
        self.status = ""
        self.votes: list[str] = []
        self._headers: list[tuple[str, str]] = []
        self._body: Iterable[bytes] = ()
        self._chunks: list[bytes] = []
        self._rest: Iterator[bytes] = iter(())
        self._is_released = False

    def run(self, app: WSGIApplication, environ: WSGIEnvironment) -> None:
        self._body = app(environ, self._start)
        self._rest = iter(self._body)
        if not self.status:  # a generator starts its response before its first chunk
            self._chunks.extend(itertools.islice(self._rest, 1))

    def _start(
        self, status: str, headers: list[tuple[str, str]], error: Any = None
    ) -> Callable[[bytes], object]:
        if self._is_released and error is not None:
            raise error[1]  # too late to change the status, so PEP 3333 requires re-raising
        self.status = status
        self.votes += [value for key, value in headers if key.lower() == VOTE_HEADER.lower()]
        self._headers = [pair for pair in headers if pair[0].lower() != VOTE_HEADER.lower()]
        return self._chunks.append

    def release(self, start_response: StartResponse, vote: str) -> Iterable[bytes]:
        self._is_released = True
        start_response(self.status, [*self._headers, (VOTE_HEADER, vote)])
        return self

    def __iter__(self) -> Iterator[bytes]:
        return itertools.chain(self._chunks, self._rest)

    def close(self) -> None:
        if hasattr(self._body, "close"):
            self._body.close()
