"""
Transactions over HTTP: the ASGI and WSGI middlewares, and the code that the adapters for HTTP clients share.

The *caller* is the service that sends a request inside its transaction. Its HTTP client *exports* the transaction, by
adding the signed header `Coordlib-Transaction`. The *callee* receives the request, and its middleware *joins* that
transaction: it runs the handler, prepares the handler's work for the commit, and adds the header
`Coordlib-Vote` to the response. That *vote* tells the caller whether the callee can commit. Because the vote is a
header, the middleware *holds back* the response until the vote is known, and then *releases* it. *Hooks* are the
application's functions that run later, once the transaction has committed or aborted.

Requests without the transaction header do not join anything. For every request, the middlewares also enter a
`LockingBlock`. While a request that may write is in that block, reading a row by key locks it, if the application has
asked for that on its table.

The word "scope" has two meanings here. A `Scope` is coordlib's object for a running transaction, whereas a `scope` of
type `Message` is the dict in which ASGI describes a request.

The file has four parts: the caller, the callee's code for all frameworks, the ASGI middleware and the WSGI middleware.
See docs/guide/callee.md.
"""

from __future__ import annotations

import itertools
import json
import logging
import posixpath
import re
import sys
from collections.abc import Awaitable, Callable, Iterable, Iterator, MutableMapping, Sequence
from contextlib import AbstractContextManager, AsyncExitStack, ExitStack, nullcontext, suppress
from functools import partial, wraps
from http import HTTPStatus
from typing import TYPE_CHECKING, Any, Concatenate, Final, NamedTuple, ParamSpec
from urllib.parse import unquote, urlsplit

from coordlib import AsyncCluster, Cluster
from coordlib.api.context.declarations import independent_calls
from coordlib.api.context.lookup import innermost_scope, request_scope
from coordlib.api.context.scope import Scope, changed_context, leave_finished_transactions
from coordlib.api.transactions.exports import ExportedCall, export_gen, note_callee_failure
from coordlib.api.transactions.joining import AsyncCalleeTransaction, CalleeTransaction, join_gen, set_abort_advice
from coordlib.api.transactions.patching import install_patches
from coordlib.databases.row_locks import SAFE_METHODS, LockingBlock
from coordlib.errors import HEADER_REJECTION, AuthenticationError, ConfigError, TransactionAborted
from coordlib.integrations.observers import join_observers
from coordlib.integrations.views import HOOK_NAMES_KEY
from coordlib.operations.aio import asyncio, running_loop
from coordlib.operations.pool import start_thread
from coordlib.patches.thread_pools import running_job
from coordlib.system import fork, triggers
from coordlib.txn.gtid import text_of

if TYPE_CHECKING:
    from wsgiref.types import StartResponse, WSGIApplication, WSGIEnvironment

__all__ = ["HEADER", "VOTE_HEADER", "ASGIMiddleware", "WSGIMiddleware", "independent_calls"]

log = logging.getLogger("coordlib")

HEADER: Final = "Coordlib-Transaction"
VOTE_HEADER: Final = "Coordlib-Vote"
ENVIRON_KEY: Final = "HTTP_COORDLIB_TRANSACTION"  # the name of `HEADER` in a WSGI environ
_ASGI_HEADER: Final = HEADER.lower().encode()
_ASGI_VOTE_HEADER: Final = VOTE_HEADER.lower().encode()
_BODY_TYPES: Final = ("http.response.body", "http.response.pathsend")  # the ASGI messages that carry a body
_PORTS: Final = {"http": 80, "https": 443}
_HOST: Final = re.compile(r"[a-z0-9._:-]+")  # hosts as clients send them; any other form would never match

# The entries of a middleware's `paths`. An entry is a *route*, which has a method and matches a whole path, or a
# *prefix*, which matches any method and every path below it.
_PATH_PREFIX: Final = re.compile(r"/|(/(\*|[^/*?{<%]+))+/?")  # such as "/shops/*"
_LITERAL: Final = r"[^/*?{<%\s]+"  # a segment of a route that is not a wildcard
_ROUTE: Final = re.compile(rf"[A-Z][A-Z_-]* (/|(/(\*|{_LITERAL}))+/?)")  # such as "POST /shops/*/orders"
_PARAMETER: Final = re.compile(r"(?<=/)\{\w+\}(?=/|$)")  # a whole segment such as "{id}", without a converter
_ID: Final = re.compile(r"-?[0-9]+|[0-9a-fA-F-]{16,}|[0-7][0-9A-Z]{25}")  # a number, a UUID or hash, or a ULID

_MIDDLEWARES_MAX: Final = 100  # a chain is followed no further, in case it is circular

_HEADERS_BYTES_MAX: Final = 4096  # the default of nginx's proxy_buffer_size
_SERVER_HEADERS_BYTES: Final = 256  # an allowance for the status line and the headers that the server adds
_HELD_BYTES_MAX: Final = 16 << 20  # how much of a response's body `_VotingResponse` holds back

_SERVER_ERROR_ADVICE: Final = (
    ". After a server error, retry the whole transaction, or send an optional call in `with coordlib.independent():`"
)

_REJECTED: Final = "rejected"
"""What a callee sends in place of a vote if it cannot verify the header. It only affects the caller's error message."""

_JOINED: Final = "joined "
"""
The prefix that the middleware puts on the transaction header before the application sees it.

Handlers often copy their request's headers to another service. If that service joined, its vote would never reach the
caller, and its work would be rolled back even though the transaction commits. The prefix makes it refuse the request
instead.
"""

P = ParamSpec("P")
Message = MutableMapping[str, Any]
Receive = Callable[[], Awaitable[Message]]
Send = Callable[[Message], Awaitable[None]]


# --- the caller -------------------------------------------------------------------------------------------


class Origins:
    """
    The services to which an HTTP client propagates its transactions. Each is an origin with an optional path prefix.

    Raises:
        ConfigError: The list is empty, or an entry is not of the form "https://inventory:8000" or
            "https://gateway/inventory".
    """

    def __init__(self, origins: str | Iterable[str]) -> None:
        urls = [origins] if isinstance(origins, str) else list(origins)
        if not urls or not all(map(_is_service, urls)):
            raise ConfigError(
                "list the services that take part in transactions, each with a scheme, an ASCII host and optionally a "
                f"literal path prefix, as in ['http://inventory:8000', 'http://gateway/billing']; got {urls!r}"
            )
        self._services = sorted(map(_normalize, urls), key=len, reverse=True)  # the longest prefix wins

    def export(self, method: str, url: str) -> ExportedCall | None:
        """
        Register an outgoing HTTP request with the current transaction, and return the call that provides its header.

        Return None if there is no current transaction, or if `url` belongs to none of the services.
        """
        scope, service = self._find(url)
        if scope is None:
            return None
        return scope.node.run(export_gen(scope, method, service, _path_of(url)))

    async def aexport(self, method: str, url: str) -> ExportedCall | None:
        """Register an outgoing HTTP request with the current transaction. This is the asyncio version of `export`."""
        scope, service = self._find(url)
        if scope is None:
            return None
        return await scope.node.arun(export_gen(scope, method, service, _path_of(url)))

    def _find(self, url: str) -> tuple[Scope | None, str]:
        """
        Return the transaction in which a request to `url` takes part, and the service that receives it.

        The transaction is None if there is none, or if `url` belongs to no listed service. In the latter case, the
        service is "".
        """
        target = _normalize(url)
        service = next((service for service in self._services if target.startswith(service)), "")
        if not service:
            return None, ""
        scope = innermost_scope()
        if scope is None:
            # A job that a transaction has submitted to a thread pool does not inherit that transaction, so its request
            # would silently be sent outside it. `check` raises unless that transaction has committed.
            job = running_job()
            if job is not None:
                job.check(f"a request to {service}")
        return scope, service


def _normalize(url: str) -> str:
    """Return the origin of `url` and its path as a gateway would match it, with a trailing slash."""
    parts = urlsplit(url)
    path = posixpath.normpath("/" + unquote(parts.path).lstrip("/")).rstrip("/")
    return f"{parts.scheme}://{parts.hostname}:{parts.port or _PORTS.get(parts.scheme)}{path}/"


def _is_service(url: str) -> bool:
    """Return True if `url` is an HTTP or HTTPS origin, optionally with a literal path prefix."""
    try:
        parts = urlsplit(url)
        has_wildcard = re.search(r"[*{\s]", _normalize(url))
    except (ValueError, TypeError, AttributeError):
        return False
    if parts.query or has_wildcard:
        return False
    return parts.scheme in _PORTS and bool(_HOST.fullmatch(parts.hostname or ""))


def _path_of(url: str) -> str:
    return unquote(urlsplit(url).path) or "/"


def receive_response(call: ExportedCall, status: int, vote: str | None) -> None:
    """Pass the vote header of a response to `call`. This raises the errors of `ExportedCall.receive`."""
    call.receive(vote, description=f"with status {status} and {_explain_missing_vote(status, vote)}")
    if status >= HTTPStatus.INTERNAL_SERVER_ERROR or status == HTTPStatus.FORBIDDEN:
        # A server error or a refusal is logged as a failure if the callee voted no. Any other status, such as 404, is
        # an ordinary answer of the application.
        note_callee_failure(call)


def _explain_missing_vote(status: int, vote: str | None) -> str:
    """Return the end of the error message that is used if a response turns out to have no valid vote."""
    if vote == _REJECTED:
        return HEADER_REJECTION
    if vote:
        return "a vote that is not valid for this request. A cache may have stored it, or a proxy may have changed it"
    if status >= HTTPStatus.INTERNAL_SERVER_ERROR:
        return "no vote. This is probably the error page of a gateway or web server, whose log should give the reason"
    if status == HTTPStatus.FORBIDDEN:
        return "no vote. A gateway's authentication may have refused it, or the callee may still run coordlib 0.1"
    if status >= HTTPStatus.MULTIPLE_CHOICES:
        return "no vote. Either something in front of coordlib's middleware sent this response, or the callee has none"
    return f"no vote. Either it lacks coordlib's middleware, or a proxy drops {HEADER} or {VOTE_HEADER}"


# --- the callee -------------------------------------------------------------------------------------------


def prepare_callee() -> None:
    """
    Install the patches of other libraries that joined requests need.

    Raise `ConfigError` if a patch does not fit the installed version of its library.
    """
    triggers.MAY_BE_CALLEE.fire()
    install_patches()


def _original_header(header: str) -> str:
    """
    Return a transaction header as the caller sent it, without the prefix `_JOINED`.

    That prefix is expected if an outer middleware has already joined this request. Otherwise, the header is a copy from
    another request, and this raises `AuthenticationError`.
    """
    if header.startswith(_JOINED) and request_scope() is None:
        raise AuthenticationError(
            f"the {HEADER} header was copied from another request, so nothing was done. To call a service from a "
            "handler, use a client with coordlib's transport or adapter"
        )
    return header.removeprefix(_JOINED)


class JoinablePaths:
    """
    The endpoints whose requests may join a transaction. See the `paths` argument of `ASGIMiddleware`.

    Args:
        setting: The name by which messages refer to the list.

    Raises:
        ConfigError: An entry is not of the form "POST /shops/*/orders" or "/orders".
    """

    def __init__(self, paths: str | Iterable[str] | None, setting: str = "the middleware's `paths`") -> None:
        self._setting = setting
        self._routes: list[re.Pattern[str]] = []
        self._prefixes: list[re.Pattern[str]] = []
        if paths is None:
            log.warning(
                "%s is not set, so every request that carries a transaction will be refused. List the endpoints that "
                'you have reviewed, as in ["POST /shops/*/orders"], or set it to [] if this service only begins '
                "transactions",
                setting,
                extra={"event": "transaction.no-paths"},
            )
            return
        # A value of the wrong type counts as one entry too, so that `_add` rejects it.
        is_single_entry = isinstance(paths, str) or not isinstance(paths, Iterable)
        entries = [paths] if is_single_entry else paths
        for entry in entries:
            self._add(entry)

    def _add(self, entry: object) -> None:
        pattern = _PARAMETER.sub("*", entry) if isinstance(entry, str) else ""
        if _ROUTE.fullmatch(pattern):
            self._routes.append(_compile_wildcards(pattern))
        elif _PATH_PREFIX.fullmatch(pattern):
            self._prefixes.append(_compile_wildcards(pattern.rstrip("/") + "/"))
        else:
            raise ConfigError(
                f'{self._setting} must list routes like "POST /shops/*/orders" or prefixes like "/orders"; got '
                f"{entry!r}. Name one method, in upper case, and write * or {{id}} for a whole segment that varies. "
                "Converters such as {id:int} and <int:pk> are not supported"
            )

    def explain_refusal(self, method: str, path: str) -> str:
        """Return the reason why a request for the percent-decoded `path` may not join, or "" if it may."""
        # Normalise the request as frameworks do before they route it.
        method = method.upper()
        path = path or "/"
        # Refuse a path such as "/orders/../admin". We cannot know whether the application resolves "..", so we cannot
        # know which endpoint it would reach. The check allows for a second round of decoding, and for other separators.
        segments = re.split(r"[/\\;]", unquote(path))
        has_dots = "." in segments or ".." in segments
        if not has_dots and self._is_listed(method, path):
            return ""
        problem = f"{method} {path[:100]!r} may not join a transaction, so its handler was not run"
        route = "/".join(_generalize_segment(segment) for segment in path.split("/"))
        entry = f"{method} {route}"  # the entry of `paths` that we suggest
        if has_dots or not _ROUTE.fullmatch(entry):
            return f"{problem}. No route can match it: check its method, and remove any empty, '.' or '..' segment"
        reason = (
            f"{problem}. Review the handler and add {json.dumps(entry, ensure_ascii=False)} to {self._setting} in the "
            "callee, or send the request in `with coordlib.independent():`"
        )
        if request_scope() is not None:
            reason += ". If middlewares are nested, this entry is for the inner one, which has its own list"
        return reason

    def _is_listed(self, method: str, path: str) -> bool:
        if any(route.fullmatch(f"{method} {path}") for route in self._routes):
            return True
        return any(prefix.match(path + "/") for prefix in self._prefixes)


def _compile_wildcards(entry: str) -> re.Pattern[str]:
    return re.compile(re.escape(entry).replace(r"\*", "[^/]+"))


def _generalize_segment(segment: str) -> str:
    """Return "*" if a segment of a path looks like an id or cannot be written in a route, or else the segment."""
    is_literal = segment.isprintable() and re.fullmatch(_LITERAL, segment) and not _ID.fullmatch(segment)
    return segment if is_literal or not segment else "*"


def _route_path(scope: Message) -> str:
    """Return the path of an ASGI request without its `root_path`, which only some servers include."""
    path: str = scope["path"]
    root = scope.get("root_path", "")
    includes_root = f"{path}/".startswith(f"{root}/")
    return path.removeprefix(root) if includes_root else path


def _decode_path(wsgi_path: str) -> str:
    """Decode a path as UTF-8. WSGI passes its bytes on as if they were Latin-1 (PEP 3333)."""
    return wsgi_path.encode("latin-1", "replace").decode(errors="replace")


def join_request(cluster: Cluster, environ: dict[str, Any], refusal: str) -> CalleeTransaction:
    """
    Join the transaction of a WSGI or Django request, and prefix its header with `_JOINED`.

    `refusal` is the result of `JoinablePaths.explain_refusal`. Unless it is "", this raises `TransactionAborted` with a
    vote against the commit. See `Cluster.join_transaction` for the other errors.
    """
    header = _original_header(environ[ENVIRON_KEY])
    node = cluster._node
    environ[ENVIRON_KEY] = _JOINED + header
    path = _decode_path(environ.get("PATH_INFO", ""))
    transaction = node.run(join_gen(CalleeTransaction, node, header, environ["REQUEST_METHOD"], refusal, path))
    _abort_on_server_error(transaction, environ["REQUEST_METHOD"])
    return transaction


def _abort_on_server_error(transaction: CalleeTransaction | AsyncCalleeTransaction, method: str) -> None:
    """
    Make a request that may write, such as a POST, vote no if it fails with a server error.

    A handler whose database is down fails before its first write. A callee that has written nothing normally votes
    "read-only", which allows the commit. A caller that ignores the status would then commit without the handler's part
    of the work. `note_response` undoes this precaution when it sees a status below 500.
    """
    if method.upper() not in SAFE_METHODS:
        set_abort_advice(transaction, _SERVER_ERROR_ADVICE)


class MiddlewareResponse(NamedTuple):
    """An error response that the middleware sends on its own, in place of a response from the application."""

    status: HTTPStatus
    text: str
    vote: str

    @classmethod
    def refusal(cls, error: AuthenticationError | TransactionAborted) -> MiddlewareResponse:
        """Return the response to a request that could not join its transaction."""
        if isinstance(error, AuthenticationError):
            # A vote can only be signed for a caller that shares our secret. Any other caller gets `_REJECTED`.
            return cls(HTTPStatus.FORBIDDEN, str(error), error.details.get("vote", _REJECTED))
        if error.reason == "refused":  # the endpoint is not in `paths`
            return cls(HTTPStatus.FORBIDDEN, str(error), error.vote)
        status = HTTPStatus.FORBIDDEN if error.reason == "deadline" else HTTPStatus.SERVICE_UNAVAILABLE
        return cls(status, f"the transaction was aborted ({error.reason})", error.vote)

    @classmethod
    def failure(cls, vote: str) -> MiddlewareResponse:
        """Return the response to a request whose handler has raised an exception."""
        return cls(HTTPStatus.INTERNAL_SERVER_ERROR, "Internal Server Error", vote)

    @property
    def headers(self) -> dict[str, str]:
        return {
            "Content-Type": "text/plain; charset=utf-8",
            "Content-Length": str(len(self.text.encode())),
            VOTE_HEADER: self.vote,
        }

    async def send(self, send: Send) -> None:
        """Send this response through ASGI."""
        headers = [(name.lower().encode(), value.encode()) for name, value in self.headers.items()]
        await send({"type": "http.response.start", "status": self.status.value, "headers": headers})
        await send({"type": "http.response.body", "body": self.text.encode()})

    def start(self, start_response: StartResponse) -> list[bytes]:
        """Start this response through WSGI, and return its body."""
        start_response(f"{self.status.value} {self.status.phrase}", list(self.headers.items()))
        return [self.text.encode()]


def note_response(
    transaction: CalleeTransaction | AsyncCalleeTransaction, status: int, headers: Iterable[tuple[str, str]]
) -> None:
    """
    Record the application's response in the transaction, which fails if the status is 400 or above.

    `headers` may already have a vote, from an inner middleware or from a service to which the handler has forwarded
    the request. Such a vote becomes part of this transaction's own, and the middleware then drops its header.
    """
    # A proxy limits the total size of the headers, so the vote may only use the room that the others leave.
    room_bytes = _HEADERS_BYTES_MAX
    for name, value in headers:
        if name.lower() == VOTE_HEADER.lower():
            transaction.include_vote(value)
        else:
            room_bytes -= len(f"{name}: {value}\r\n")
    if room_bytes > 0:  # otherwise the application already relies on larger buffers
        transaction.limit_vote(room_bytes - _SERVER_HEADERS_BYTES)
    if status >= HTTPStatus.BAD_REQUEST:
        transaction.fail(f"it answered with status {status}")
    if status < HTTPStatus.INTERNAL_SERVER_ERROR:
        set_abort_advice(transaction, "")  # undoes `_abort_on_server_error`


# --- ASGI -------------------------------------------------------------------------------------------------


def _may_be_in_lifespan(app: object) -> bool:
    """
    Return True if Starlette may be creating the middleware for `app` during the lifespan.

    The *lifespan* is the ASGI call in which a server starts and stops an application. It is normally the first call,
    and Starlette creates its middlewares on the first call.

    A running event loop is not enough to tell, because uvicorn also imports applications in one. But Starlette passes
    the next middleware as `app`, and never a whole application or a router, which would have `routes`.
    """
    if running_loop() is None or "starlette" not in sys.modules:
        return False
    return not hasattr(app, "routes") and not _wraps_starlette_application(app)


def _wraps_starlette_application(app: object) -> bool:
    """Return True if `app` is a chain of middlewares around a whole application, and not around its router."""
    for _ in range(_MIDDLEWARES_MAX):
        app = getattr(app, "app", None)  # by convention, a middleware keeps the next one there
        if hasattr(app, "build_middleware_stack"):
            return True
    return False


def _failing_the_lifespan(
    initialize: Callable[Concatenate[ASGIMiddleware, P], None],
) -> Callable[Concatenate[ASGIMiddleware, P], None]:
    """
    Decorate the middleware's constructor, so that an error during the lifespan stops the server from starting.

    Servers take an exception in the lifespan to mean "not supported", and start anyway. The error is therefore kept in
    `_error`, and `_run_lifespan` reports it in the way that ASGI defines. This is a decorator because a misspelt or
    missing argument raises before the constructor's body runs.
    """

    @wraps(initialize)
    def initialize_or_keep_error(self: ASGIMiddleware, /, *arguments: P.args, **options: P.kwargs) -> None:
        try:
            initialize(self, *arguments, **options)
        except Exception as error:
            app = arguments[0] if arguments else options.get("app")
            if not _may_be_in_lifespan(app):
                raise
            self._error = error

    return initialize_or_keep_error


class ASGIMiddleware:
    """
    ASGI middleware that runs a request inside the distributed transaction named in its headers, if there is one.

    With FastAPI or Starlette, add it like any other middleware::

        app = FastAPI()
        app.add_middleware(ASGIMiddleware, cluster=cluster, paths=["POST /orders"])

    The handler's branch is finished when its response starts, so a streaming body runs outside the transaction. But if
    a SQLAlchemy session still has to be committed at that point, as by a dependency with `yield`, the response waits
    until the application has returned. Starlette's background tasks run after the commit, and not after an abort.

    The application's lifespan fails to start if a library cannot be patched (see docs/reference/patches.md). When the
    server stops, the lifespan ends only after the joined transactions have their outcomes.

    A mounted application has no lifespan, so wrap it instead, to have the arguments checked before the server starts::

        app.mount("/shop", ASGIMiddleware(shop, cluster, paths=["POST /orders"]))

    Args:
        paths: The endpoints that may join. An entry such as `"POST /shops/*/orders"` names one method and an exact
            route, in which `*` or `{name}` stands for one segment. An entry without a method allows every method and
            every path below it, so `["/"]` allows everything. Leave out `root_path` or `SCRIPT_NAME`, as in routes.
            Any other request with a transaction gets status 403 before its handler runs, and the transaction aborts
            with an error that shows the entry to add. Without this argument nothing joins, and the middleware logs a
            warning. Pass `[]` if the service only begins transactions.

    Raises:
        ConfigError: An argument is invalid. Where Starlette may be creating the middleware, which is in a running event
            loop, the lifespan fails to start with this error instead, and every request raises it.

    .. versionadded:: 0.1
    .. versionchanged:: 0.3
        Added the keyword arguments.
    .. versionchanged:: 0.4
        Only the endpoints in `paths` join, and an entry can name a method.
    .. versionchanged:: 0.5
        `paths` accepts `{name}`, and an invalid argument of `add_middleware` stops the server from starting.
    """

    _error: Exception | None = None  # what the constructor has raised, if `_failing_the_lifespan` has kept it

    @_failing_the_lifespan
    def __init__(
        self,
        app: Callable[..., Awaitable[None]],
        cluster: Cluster | AsyncCluster,
        *,
        paths: Iterable[str] | None = None,
    ) -> None:
        if not isinstance(cluster, Cluster | AsyncCluster):
            raise ConfigError(f"ASGIMiddleware needs a coordlib.Cluster or AsyncCluster; got {cluster!r}")
        self.app = app
        self._paths = JoinablePaths(paths)
        self._node = cluster._node
        is_async = isinstance(cluster, AsyncCluster)
        self._transaction_class: Any = AsyncCalleeTransaction if is_async else CalleeTransaction
        with suppress(ConfigError):  # `_run_lifespan` tries again, and reports the error
            prepare_callee()

    def _check_arguments(self) -> None:
        """Raise `ConfigError` if the constructor has failed, and `_failing_the_lifespan` has kept its error."""
        if self._error is not None:
            raise ConfigError(f"coordlib's middleware could not be created: {self._error}") from self._error

    def _adapt_to_framework(self, scope: Message, response: _VotingResponse) -> AbstractContextManager[None]:
        """
        Return a context manager in which the application serves a request that is part of a transaction.

        Under Starlette, it gives the request its own worker threads, and makes its background tasks wait for the
        commit.
        """
        if "starlette" not in sys.modules:
            return nullcontext()
        with fork.importing:
            from coordlib.integrations.starlette import threads

        return threads.serving(scope, lambda: response.has_ended)

    async def _run_lifespan(self, scope: Message, receive: Receive, send: Send) -> None:
        """Pass the lifespan on to the application, or make the server's start fail if coordlib is misconfigured."""
        try:
            self._check_arguments()
            prepare_callee()
        except ConfigError as error:
            await receive()  # the event "lifespan.startup", to which the following message is the answer
            await send({"type": "lifespan.startup.failed", "message": str(error)})
            raise
        await self.app(scope, partial(self._receive_lifespan_event, receive), send)

    async def _receive_lifespan_event(self, receive: Receive) -> Message:
        event = await receive()
        if event["type"] == "lifespan.shutdown":
            # Delay the application's shutdown until the joined transactions have their outcomes. Their hooks and
            # asynchronous connections still need the event loop, and whatever the application is about to close.
            await asyncio.wrap_future(start_thread(self._node.wait_for_outcomes, "coordlib-shutdown"))
        return event

    async def __call__(self, scope: Message, receive: Receive, send: Send) -> None:
        if scope["type"] == "lifespan" and running_loop() is not None:  # Trio has no asyncio loop
            return await self._run_lifespan(scope, receive, send)
        self._check_arguments()
        leave_finished_transactions()  # in case this context still refers to the transaction of an earlier request
        if scope["type"] != "http":
            return await self.app(scope, receive, send)
        with LockingBlock.for_request(scope.get("method", ""), scope.get("path", "")) as locking_block:
            return await self._serve(scope, receive, partial(_send_and_stop_locking, locking_block, send))

    async def _serve(self, scope: Message, receive: Receive, send: Send) -> None:
        """Pass an HTTP request on to the application, after joining its transaction if it has one."""
        headers = scope["headers"]
        values = [value.decode("latin-1") for name, value in headers if name == _ASGI_HEADER]
        if not values:
            return await self.app(scope, receive, send)
        try:
            header = _original_header(",".join(values))
            refusal = self._paths.explain_refusal(scope["method"], _route_path(scope))
            joining = join_gen(self._transaction_class, self._node, header, scope["method"], refusal, scope["path"])
            transaction = await self._node.arun(joining)
        except (AuthenticationError, TransactionAborted) as error:
            return await MiddlewareResponse.refusal(error).send(send)
        _abort_on_server_error(transaction, scope["method"])
        marked = (_JOINED + header).encode()
        scope["headers"] = [(name, marked if name == _ASGI_HEADER else value) for name, value in headers]
        return await self._serve_joined(transaction, scope, receive, send)

    async def _serve_joined(
        self, transaction: CalleeTransaction | AsyncCalleeTransaction, scope: Message, receive: Receive, send: Send
    ) -> None:
        """Run the application inside `transaction`, and add the vote to its response."""
        response = _VotingResponse(transaction, send)
        try:
            async with response.block:
                await response.enter_transaction()
                for observe in join_observers:  # only `coordlib.testing` has any
                    observe(scope["method"], scope["path"], self.app, scope)
                with self._adapt_to_framework(scope, response):
                    await self.app(scope, receive, response.send)
                await response.release()  # in case the response is still being held back
        except Exception:
            # Send our own error page, because the server's would have no vote.
            if not response.has_started and transaction.has_voted:
                await MiddlewareResponse.failure(transaction.vote).send(send)
            raise
        finally:
            response.end_request()


async def _send_and_stop_locking(block: LockingBlock, send: Send, message: Message) -> None:
    """
    Send `message`, and stop locking the rows of locked tables once the response starts.

    The code that streams a body runs after the vote, outside the joined transaction. If it locked a row, it could wait
    for the lock that the same request's prepared transaction still has on that row.
    """
    if message["type"] == "http.response.start":
        block.is_locking = False
    await send(message)


class _VotingResponse:
    """
    An ASGI response that ends the request's transaction just before it starts, and carries the vote.

    FastAPI runs the code after a dependency's `yield`, which often commits a SQLAlchemy session, only after it has sent
    the response. So while a session has unfinished work, the response is held back until the application returns. It is
    released earlier if it outgrows `_HELD_BYTES_MAX` or the transaction's time is up, and uncommitted changes then
    abort the transaction.

    Attributes:
        block: The transaction's `async with` block. Closing it makes the transaction vote.
        has_started: True once the start of the response is being passed to the server.
        has_ended: True once the last part of the body has been passed to the server.
    """

    def __init__(self, transaction: CalleeTransaction | AsyncCalleeTransaction, send: Send) -> None:
        self.block = AsyncExitStack()
        self.has_started = False
        self.has_ended = False
        self._transaction = transaction
        self._send_to_server = send
        self._held: list[Message] = []
        self._held_bytes = 0
        self._request = ExitStack()  # unlike `block`, this stays open until the application has returned
        self._transaction_scope: Scope | None = None

    async def enter_transaction(self) -> None:
        """
        Enter the transaction's block, and mark the request as being served until `end_request`.

        The mark keeps the objects that ORM sessions have loaded usable after the vote, for example by a streamed body.
        """
        await self.block.enter_async_context(self._transaction)
        self._transaction_scope = request_scope()
        assert self._transaction_scope is not None
        self._request.enter_context(self._transaction_scope.serving_request())

    def end_request(self) -> None:
        self._request.close()

    async def send(self, message: Message) -> None:
        """Take a message from the application, and either pass it on to the server or hold it back."""
        # Only the start of the response, and the messages that follow it, can be held back.
        is_part_of_response = bool(self._held) or message["type"] == "http.response.start"
        if self.has_started or not is_part_of_response:
            await self._send(message)
            return
        self._held.append(message)
        self._held_bytes += len(message.get("body", b""))
        if not self._should_hold():
            await self.release()

    async def _send(self, message: Message) -> None:
        await self._send_to_server(message)
        if message["type"] in _BODY_TYPES and not message.get("more_body"):
            self.has_ended = True

    def _should_hold(self) -> bool:
        return (
            self._transaction_scope is not None
            and self._transaction_scope.has_unfinished_sessions()
            and self._held_bytes <= _HELD_BYTES_MAX
            and self._transaction.remaining() > 0
        )

    async def release(self) -> None:
        """Vote, and send the messages that have been held back."""
        if not self._held:
            if not self.has_started:
                self._transaction.fail("it sent no response")
            return
        start, *later_messages = self._held
        self._held = []
        app_headers = list(start.get("headers", ()))
        decoded = [(name.decode("latin-1"), value.decode("latin-1")) for name, value in app_headers]
        note_response(self._transaction, start["status"], decoded)
        await self.block.aclose()  # the transaction votes here

        headers = [header for header in app_headers if header[0].lower() != _ASGI_VOTE_HEADER]
        self.has_started = True
        headers.append((_ASGI_VOTE_HEADER, self._transaction.vote.encode()))
        await self._send({**start, "headers": headers})
        for message in later_messages:
            await self._send(message)


# --- WSGI -------------------------------------------------------------------------------------------------


class WSGIMiddleware:
    """
    WSGI middleware that runs a request inside the distributed transaction named in its headers, if there is one.

    With Flask, wrap the application's `wsgi_app`::

        app = Flask(__name__)
        app.wsgi_app = WSGIMiddleware(app.wsgi_app, cluster, paths=["POST /orders"])

    The handler's branch is finished once it has returned and called `start_response`, so the body is iterated outside
    the transaction. The argument `paths` is the same as for `ASGIMiddleware`.

    Args:
        flask_g: The names in Flask's `g` that hooks need, such as `["tenant"]`. Do not list connections, which the
            request closes. Without this argument, registering a hook while `g` holds data is refused.

    Raises:
        ConfigError: An option is invalid, or a library cannot be patched. See docs/reference/patches.md.

    .. versionadded:: 0.1
    .. versionchanged:: 0.3
        Added the keyword arguments.
    .. versionchanged:: 0.4
        Only the endpoints in `paths` join, and an entry can name a method. Hooks get only the values that `flask_g`
        lists.
    """

    def __init__(
        self,
        app: WSGIApplication,
        cluster: Cluster,
        *,
        paths: Iterable[str] | None = None,
        flask_g: Sequence[str] | None = None,
    ) -> None:
        if not isinstance(cluster, Cluster):
            raise ConfigError(f"WSGIMiddleware needs a coordlib.Cluster; got {cluster!r}")
        is_list_of_names = isinstance(flask_g, list | tuple) and all(isinstance(name, str) for name in flask_g)
        if flask_g is not None and not is_list_of_names:
            raise ConfigError(f'flask_g must be a list of names like ["tenant"]; got {flask_g!r}')
        self._flask_g = flask_g
        self.app = app
        self._cluster = cluster
        self._paths = JoinablePaths(paths)
        prepare_callee()

    def __call__(self, environ: WSGIEnvironment, start_response: StartResponse) -> Iterable[bytes]:
        leave_finished_transactions()  # in case this context still refers to the transaction of an earlier request
        with LockingBlock.for_request(environ.get("REQUEST_METHOD", ""), environ.get("PATH_INFO", "")):
            return self._serve(environ, start_response)

    def _serve(self, environ: WSGIEnvironment, start_response: StartResponse) -> Iterable[bytes]:
        if ENVIRON_KEY not in environ:
            return self.app(environ, start_response)
        path = _decode_path(environ.get("PATH_INFO", ""))
        refusal = self._paths.explain_refusal(environ["REQUEST_METHOD"], path)
        try:
            transaction = join_request(self._cluster, environ, refusal)
        except (AuthenticationError, TransactionAborted) as error:
            return MiddlewareResponse.refusal(error).start(start_response)
        environ[HOOK_NAMES_KEY] = self._flask_g  # for `coordlib.integrations.flask`
        response = _HeldResponse()
        try:
            with transaction:
                for observe in join_observers:  # only `coordlib.testing` has any
                    root = _decode_path(environ.get("SCRIPT_NAME", ""))
                    observe(environ["REQUEST_METHOD"], root + path, self.app, environ)
                response.run(self.app, environ)
                status_code = int(response.status[:3])
                note_response(transaction, status_code, response.headers)
        except BaseException as error:
            response.close()
            if not isinstance(error, Exception) or not transaction.has_voted:
                raise
            # Send our own error page, because the server's would have no vote. The server then never sees the
            # exception, so log it here.
            name = text_of(transaction.gtid)
            log.exception(
                "the application raised in transaction %s", name, extra={"event": "service.raised", "gtid": name}
            )
            return MiddlewareResponse.failure(transaction.vote).start(start_response)
        return response.release(start_response, transaction.vote)


class _HeldResponse:
    """A WSGI response that is held back until the transaction's vote can be added to its headers."""

    def __init__(self) -> None:
        self.status = ""  # such as "200 OK"
        self.headers: list[tuple[str, str]] = []
        self._body: Iterable[bytes] = ()
        self._chunks: list[bytes] = []  # the part of the body that the application has already produced
        self._later_chunks: Iterator[bytes] = iter(())
        self._is_released = False
        self._transaction_scope: Scope | None = None

    def run(self, app: WSGIApplication, environ: WSGIEnvironment) -> None:
        """Call the application, and iterate over its body only as far as is needed to learn the status."""
        self._transaction_scope = request_scope()
        self._body = app(environ, self._start)
        self._later_chunks = iter(self._body)
        if not self.status:  # a generator starts its response before its first chunk
            self._chunks.extend(itertools.islice(self._later_chunks, 1))

    def _start(self, status: str, headers: list[tuple[str, str]], error: Any = None) -> Callable[[bytes], object]:
        """Record the status and the headers. This is the `start_response` that the application gets."""
        if self._is_released and error is not None:
            _type, exception, _traceback = error
            raise exception  # too late to change the status, so PEP 3333 requires re-raising
        self.status = status
        self.headers = headers
        return self._chunks.append  # the `write` function of PEP 3333

    def release(self, start_response: StartResponse, vote: str) -> Iterable[bytes]:
        """Start the response with `vote` among its headers, and return its body."""
        self._is_released = True
        others = [(name, value) for name, value in self.headers if name.lower() != VOTE_HEADER.lower()]
        start_response(self.status, [*others, (VOTE_HEADER, vote)])
        return self

    def __iter__(self) -> Iterator[bytes]:
        return itertools.chain(self._chunks, self._later_chunks)

    def close(self) -> None:
        if hasattr(self._body, "close"):
            # Closing the body runs Flask's `call_on_close` functions. They count as part of the request, so that any
            # messages that they send to a task queue wait for the commit.
            with changed_context(request=self._transaction_scope):
                self._body.close()
