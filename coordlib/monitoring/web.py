"""
The ASGI application returned by `Cluster.asgi`, which serves health probes, Prometheus metrics and the status page.

The *probes* tell an orchestrator whether to restart this process (/livez), and whether to send it traffic (/readyz).
The status page consists of static files, which fetch their data from /overview and can post to /break-lock.

The probes and the static files are public, and reveal nothing about the cluster's contents. All other paths require the
*HTTP token*, a password that the operator chooses, in the Authorization header. No cookies are used, so another site
cannot send requests on a user's behalf.

Each blocking endpoint has its own threads, so that neither the application's endpoints nor many open status pages can
delay a probe. Because anyone may request /readyz, concurrent requests share a check instead of queueing for a thread.
"""

from __future__ import annotations

import asyncio
import hmac
import os
import re
import threading
from collections.abc import Awaitable, Callable, Sequence
from concurrent.futures import Future
from contextlib import suppress
from dataclasses import asdict, replace
from importlib import resources
from typing import Final, TypeAlias

from anyio import CapacityLimiter, to_thread
from prometheus_client.exposition import choose_encoder
from prometheus_client.registry import Collector
from starlette.applications import Starlette
from starlette.requests import Request
from starlette.responses import JSONResponse, PlainTextResponse, Response
from starlette.routing import Route
from starlette.types import ASGIApp

from coordlib.config.model import Timing
from coordlib.errors import ConfigError, CoordError, LockLost, UsageError
from coordlib.machine import commands
from coordlib.machine.locks import Locks
from coordlib.monitoring.base import MonitoredNode
from coordlib.monitoring.consumers import ReadGroups
from coordlib.monitoring.health import Status
from coordlib.monitoring.observer import MonitoringClient
from coordlib.monitoring.overview import take_overview
from coordlib.node.log_thread import log
from coordlib.node.loop import monotonic_ms
from coordlib.operations import request as operations
from coordlib.system import fork
from coordlib.system.threads import DaemonThread
from coordlib.wire.messages import RequestKind

__all__ = ["ASGIApp", "make_application"]

Endpoint: TypeAlias = Callable[[Request], Awaitable[Response]]
Verdict: TypeAlias = tuple[int, str]  # an HTTP status and its explanation

ANSWER_MS: Final = 2000  # how long the page waits for a member
THREADS_MAX: Final = 4  # per endpoint

PREFIX_LENGTH_MAX: Final = 60
"""The most characters in the page's name filter. Members reject long names, and a character may take four bytes."""

_FILES: Final = {
    "/": ("index.html", "text/html"),
    "/colours.css": ("colours.css", "text/css"),
    "/page.css": ("page.css", "text/css"),
    "/page.js": ("page.js", "text/javascript"),
    "/icon.svg": ("icon.svg", "image/svg+xml"),
}
_HEADERS: Final = {
    "Cache-Control": "no-store",
    "Content-Security-Policy": "default-src 'self'; base-uri 'none'; form-action 'none'; frame-ancestors 'none'",
    "X-Content-Type-Options": "nosniff",
}


def make_application(
    node: MonitoredNode,
    stats: Callable[[], Status],
    metrics: Collector,
    read_groups: ReadGroups,
    *,
    token: str | None,
    read_only: bool,
) -> ASGIApp:
    """Build the ASGI application that serves the probes, the metrics and the status page. See `Cluster.asgi`."""
    if node.observer_settings is None or node.observer_settings.transport == "simulated":
        raise UsageError("a simulated cluster has no status page")
    if type(read_only) is not bool:
        raise ConfigError(f"read_only must be True or False; got {read_only!r}")
    if token is None:
        token = os.environ.get("COORDLIB_HTTP_TOKEN", "").strip() or None
    if token is not None:
        _check_token(token, node.observer_settings.secrets)
    site = _Site(node, stats, metrics, read_groups, token, read_only)
    return Starlette(
        routes=[
            *(Route(path, _static_file(name, media_type)) for path, (name, media_type) in _FILES.items()),
            Route("/livez", site.livez),
            Route("/readyz", _shared(site.readiness)),
            Route("/metrics", site.guarded(site.metrics)),
            Route("/overview", site.guarded(site.overview)),
            Route("/break-lock", site.guarded(site.break_lock), methods=["POST"]),
        ]
    )


def _check_token(token: object, secrets: Sequence[str]) -> None:
    if not isinstance(token, str) or not re.fullmatch("[!-~]{16,}", token):  # printable ASCII, without the space
        raise ConfigError("the HTTP token needs 16 or more ASCII characters, and no space: try `openssl rand -hex 16`")
    if token in [secret.strip() for secret in secrets]:
        raise ConfigError(
            "the HTTP token is the cluster's secret, which must never be sent to a browser: use a different token"
        )


def _text(status: int, text: str) -> Response:
    return PlainTextResponse(f"{text}\n", status, _HEADERS)


def _static_file(name: str, media_type: str) -> Endpoint:
    content = (resources.files("coordlib.monitoring") / "page" / name).read_bytes()

    async def endpoint(_: Request) -> Response:
        return Response(content, headers=_HEADERS, media_type=media_type)

    return endpoint


def _in_thread(answer: Callable[[Request], Response]) -> Endpoint:
    """Wrap the blocking handler `answer` in an endpoint that runs it on a thread."""
    limiter = CapacityLimiter(THREADS_MAX)

    async def endpoint(request: Request) -> Response:
        return await to_thread.run_sync(answer, request, limiter=limiter)

    return endpoint


def _shared(check: Callable[[], Verdict]) -> Endpoint:
    """Wrap the blocking `check` in an endpoint whose concurrent requests share it."""
    shared = fork.PerProcess(lambda: _SharedCheck(check))
    limiter = CapacityLimiter(THREADS_MAX)

    async def endpoint(_: Request) -> Response:
        verdict = shared.get().request()
        try:
            asyncio.get_running_loop()
        except RuntimeError:  # the server uses Trio
            await to_thread.run_sync(verdict.result, limiter=limiter)
        else:
            await asyncio.wrap_future(verdict)
        return _text(*verdict.result())

    return endpoint


class _SharedCheck:
    """
    A blocking check whose verdict is shared by concurrent requests, on any number of event loops.

    One check runs at a time, and all requests that arrive in the meantime share the next one. A verdict is therefore
    never older than its request, and no request waits for more than two checks.
    """

    def __init__(self, check: Callable[[], Verdict]) -> None:
        self._check = check
        self._running = threading.Lock()  # held during a check
        self._lock = threading.Lock()  # guards `_next`
        self._next: Future[Verdict] | None = None  # the check that has been requested, but has not begun

    def request(self) -> Future[Verdict]:
        with self._lock:
            if self._next is None:
                verdict: Future[Verdict] = Future()
                verdict.set_running_or_notify_cancel()  # so that a cancelled request cannot cancel it for the others
                DaemonThread(self._run, verdict, name="coordlib-readiness").start()
                self._next = verdict
            return self._next

    def _run(self, verdict: Future[Verdict]) -> None:
        with self._running:
            with self._lock:
                self._next = None
            try:
                verdict.set_result(self._check())
            except BaseException as error:
                verdict.set_exception(error)


def _observer(node: MonitoredNode) -> MonitoringClient:
    """
    Create the monitoring client for the status page.

    `node.component` calls this on first use, and closes the client when the node closes.
    """
    timing = Timing(request_timeout_ms=ANSWER_MS)
    shards = [
        replace(shard.observer_settings, name=f"page-{os.getpid()}", timing=timing)
        for shard in node.shards
        if shard.observer_settings
    ]
    return MonitoringClient(*shards)


class _Site:
    """The request handlers. All except `livez` may block, so they run on threads."""

    def __init__(
        self,
        node: MonitoredNode,
        stats: Callable[[], Status],
        metrics: Collector,
        read_groups: ReadGroups,
        token: str | None,
        read_only: bool,
    ) -> None:
        self._node = node
        self._stats = stats
        self._metrics = metrics
        self._read_groups = read_groups
        self._token = token
        self._read_only = read_only

    async def livez(self, _: Request) -> Response:
        # This must not depend on a quorum, because restarting the remaining members would only prolong an outage.
        return _text(200, "ok") if self._node.is_alive() else _text(503, "this process must be restarted")

    def readiness(self) -> Verdict:
        try:
            status = self._stats()
        except CoordError:
            status = {}
        # With several shards, the node's status lists a status for each.
        shards = status.get("shards", [status])
        if not all("node" in shard for shard in shards):  # every complete status has this key
            # "client" is present if this process's client has answered, so it is this host's member that has not.
            reason = "the member does not answer" if "client" in status else "the node does not answer"
            return 503, reason
        if not all(shard.get("leader") for shard in shards) or not self._node.is_connected():
            return 503, "no contact with a leader"
        if not all(shard.get("is_current", True) for shard in shards):
            return 503, "the member is catching up"
        if problem := self._node.version_problem():
            return 503, problem
        return 200, "ok"

    def guarded(self, answer: Callable[[Request], Response]) -> Endpoint:
        """Wrap the blocking handler `answer` in an endpoint that checks the token and then runs it on a thread."""
        run = _in_thread(answer)

        async def endpoint(request: Request) -> Response:
            if self._token is None:
                return _text(403, "Only the probes work without a token. Set COORDLIB_HTTP_TOKEN on the server.")
            scheme, _, given = request.headers.get("Authorization", "").partition(" ")
            if scheme.lower() != "bearer" or not hmac.compare_digest(given.encode(), self._token.encode()):
                refusal = _text(401, "The token is missing or wrong. Send the header `Authorization: Bearer TOKEN`.")
                refusal.headers["WWW-Authenticate"] = "Bearer"
                return refusal
            try:
                return await run(request)
            except CoordError as error:
                return _text(503, error.message)

        return endpoint

    def metrics(self, request: Request) -> Response:
        encode, content_type = choose_encoder(request.headers.get("Accept", ""))
        return Response(encode(self._metrics), headers={**_HEADERS, "Content-Type": content_type})

    def overview(self, request: Request) -> Response:
        prefix = request.query_params.get("prefix", "")[:PREFIX_LENGTH_MAX]
        self._node.is_connected()  # called only to start the node, in case this request is its first use
        overview = take_overview(self._node.component(_observer), self._read_groups, prefix)
        return JSONResponse({**asdict(overview), "read_only": self._read_only}, headers=_HEADERS)

    def break_lock(self, request: Request) -> Response:
        """Take a lock from its holder. The `token` parameter is the holder's fencing token, not the HTTP token."""
        if self._read_only:
            return _text(403, "This page is read-only. Start it with read_only=False, or with --http-writable.")
        name = request.query_params.get("name", "")
        token = request.query_params.get("token", "")
        if not name or not re.fullmatch("[0-9]{1,19}", token):
            return _text(400, "Give the lock's name and its holder's fencing token: ?name=...&token=...")
        # The name of a lock does not always determine its shard, because a recipe such as an election keeps its lock on
        # the shard of the recipe's own name. So try each shard. Those without this holder raise `LockLost`.
        for shard in self._node.shards:
            with suppress(LockLost):
                shard.run(_break_lock_gen(name.encode(), int(token)))
                break
        else:
            return _text(409, "This holder no longer has the lock. Nothing was changed.")
        log.warning("lock %r (token %s) was broken from the status page", name, token, extra={"event": "lock.broken"})
        return _text(200, "ok")


def _break_lock_gen(name: bytes, token: int) -> operations.OpGen[None]:
    # The guard `(name, token)` makes the command fail unless that token still holds the lock. Without it, the command
    # could break the lock of a new holder that acquired it while the operator was deciding.
    body = Locks.revoke.encode_guarded((name, token), name)
    reply = yield operations.Request(RequestKind.COMMAND, body, monotonic_ms() + ANSWER_MS)
    commands.decode_reply(reply)  # raises `LockLost` if the guard has failed
