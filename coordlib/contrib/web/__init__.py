"""
Transactions over HTTP: the ASGI and WSGI middlewares.

The *caller* is the service that sends a request inside its transaction. Its HTTP client adds the signed header
`Coordlib-Transaction`. The *callee* receives the request, and its middleware *joins* that transaction: it runs the
handler, prepares the handler's work for the commit, and adds the header `Coordlib-Vote` to the response. That *vote*
tells the caller whether the callee can commit. A request without the transaction header does not join anything.

The handler's work in one database is its *branch*, and its *hooks* are its `on_commit` and `on_abort` functions.

The middlewares also run every request in a `LockingBlock`. If the request may write, the rows that it reads by key are
then locked first, in the tables that the application has listed for this (see docs/guide/row-locks.md).

A process's first request of any kind, or the ASGI lifespan, starts the cluster object in the background. That recovers
the branches that a dead process has left prepared.

The modules of this package are private. `caller` and `callee` have what the adapters of each side share, `headers` has
the headers' names, `paths` decides which requests may join, and `responses` adds the vote.
See docs/guide/web-services.md.
"""

from __future__ import annotations

import logging
import sys
from collections.abc import Awaitable, Callable, Iterable, Sequence
from contextlib import AbstractContextManager, nullcontext, suppress
from functools import partial, wraps
from typing import TYPE_CHECKING, Any, Concatenate, Final, ParamSpec

from coordlib import AsyncCluster, Cluster
from coordlib.api.context.declarations import expecting, independent_calls
from coordlib.api.context.scope import leave_finished_transactions
from coordlib.api.transactions.callees.joining import AsyncCalleeTransaction, CalleeTransaction, join_gen
from coordlib.contrib.web.callee import (
    abort_on_server_error,
    decode_wsgi_path,
    join_request,
    note_response,
    original_header,
    prepare_callee,
)
from coordlib.contrib.web.headers import ENVIRON_KEY, HEADER, JOINED_PREFIX, VOTE_HEADER
from coordlib.contrib.web.paths import JoinablePaths
from coordlib.contrib.web.responses import HeldASGIResponse, HeldWSGIResponse, Message, MiddlewareResponse, Send
from coordlib.databases.row_locks import LockingBlock
from coordlib.errors import AuthenticationError, ConfigError, TransactionAborted
from coordlib.integrations.failures.reporting import HOOK_NAMES_KEY
from coordlib.integrations.observers import join_observers
from coordlib.operations.aio import asyncio, running_loop
from coordlib.operations.pool import start_thread
from coordlib.system import fork
from coordlib.txn.gtid import text_of

if TYPE_CHECKING:
    from wsgiref.types import StartResponse, WSGIApplication, WSGIEnvironment

__all__ = ["HEADER", "VOTE_HEADER", "ASGIMiddleware", "WSGIMiddleware", "expecting", "independent_calls"]

log = logging.getLogger("coordlib")

_ASGI_HEADER: Final = HEADER.lower().encode()
_MIDDLEWARES_MAX: Final = 100  # a chain is followed no further, in case it is circular

P = ParamSpec("P")
Receive = Callable[[], Awaitable[Message]]


# --- ASGI -------------------------------------------------------------------------------------------------


def _may_be_in_lifespan(app: object) -> bool:
    """
    Return True if Starlette may be creating the middleware for `app` during the lifespan.

    The *lifespan* is the ASGI call in which a server starts and stops an application. It is normally the first call,
    and Starlette creates its middlewares on the first call.

    A running event loop is not enough to tell, because uvicorn also imports applications in one. So we look at `app`
    too. Starlette passes one of its inner middlewares, whereas a user passes an application or a router.
    """
    if running_loop() is None or "starlette" not in sys.modules:
        return False
    is_wrapped_by_user = hasattr(app, "routes") or _wraps_starlette_application(app)
    return not is_wrapped_by_user


def _wraps_starlette_application(app: object) -> bool:
    """Return True if `app` is a chain of middlewares around a whole application, and not around its router."""
    for _ in range(_MIDDLEWARES_MAX):
        app = getattr(app, "app", None)  # by convention, a middleware keeps the next one there
        if hasattr(app, "build_middleware_stack"):
            return True
    return False


def _keeping_errors_for_lifespan(
    initialize: Callable[Concatenate[ASGIMiddleware, P], None],
) -> Callable[Concatenate[ASGIMiddleware, P], None]:
    """
    Decorate the middleware's constructor, so that an error during the lifespan stops the server from starting.

    Servers take an exception in the lifespan to mean "not supported", and start anyway. The error is therefore kept in
    `_creation_error`, and `_run_lifespan` reports it in the way that ASGI defines. This is a decorator because a
    misspelt or missing argument raises before the constructor's body runs.
    """

    @wraps(initialize)
    def initialize_or_keep_error(self: ASGIMiddleware, /, *arguments: P.args, **options: P.kwargs) -> None:
        try:
            initialize(self, *arguments, **options)
        except Exception as error:
            app = arguments[0] if arguments else options.get("app")
            if not _may_be_in_lifespan(app):
                raise
            self._creation_error = error

    return initialize_or_keep_error


class ASGIMiddleware:
    """
    ASGI middleware that runs a request inside the distributed transaction named in its headers, if there is one.

    With FastAPI or Starlette, add it like any other middleware::

        app = FastAPI()
        app.add_middleware(ASGIMiddleware, cluster=cluster, paths=["POST /orders"])

    The handler's branch is finished when its response starts, so a streaming body can read but not write. But if
    a SQLAlchemy session still has to be committed at that point, as by a dependency with `yield`, the response waits
    until the application has returned, with up to 16 MiB of its body. Code that runs after the branch has finished can
    still read and register hooks, and can write inside `coordlib.independent`. coordlib does not detect late writes
    that are made through a plain driver or by outer middleware.

    Starlette's background tasks run after the commit. They are skipped after an abort or a status of 400 or above,
    unless you add them in `coordlib.independent`. A task that is added by a middleware outside this one does not wait
    for the commit.

    Background tasks normally run before the request's dependencies are closed. They run afterwards if a dependency
    commits or holds a lock beyond its `yield`, and under Daphne or a test client. In that case, they can still use the
    request's uploads and its SQLAlchemy session. However, a task must open a new session if the request's session was
    bound to a `Connection`, or has called a stored function, which may have selected a tenant.

    A task that the handler has started cannot use coordlib once the response has started. `BaseHTTPMiddleware` and
    `@app.middleware("http")` run a streamed body in such a task. If the body needs coordlib, put that middleware
    outside this one. It must then neither produce responses nor commit sessions.

    If you install this middleware with `add_middleware`, FastAPI's handler for status 500 runs outside it, so a joined
    request gets a plain 500 response instead of that handler's.

    The application's lifespan fails to start if a library cannot be patched (see docs/reference/patches.md). When the
    server stops, the lifespan ends only after the joined transactions have their outcomes.

    A mounted application has no lifespan, so wrap it instead, to have the arguments checked before the server starts::

        app.mount("/shop", ASGIMiddleware(shop, cluster, paths=["POST /orders"]))

    These rules apply to the middlewares for WSGI and Django too:

    * Use the same cluster object as the handlers do, and register their databases when the worker starts.
    * In a burst, joined requests wait for a database connection before they enter the application, at most until their
      deadline. Together, they may use three quarters of the connection pool. An ORM gets its connection back at the
      vote, whereas a plain driver's connection stays in use until the outcome is known.
    * The vote treats the handler as having written even if it has rolled its writes back, and may do so after a failed
      statement. Django's `set_rollback(True)` also counts as a write. REST framework calls it when a
      `@non_atomic_requests` view fails under `ATOMIC_REQUESTS`.
    * A redirect that is raised as an exception counts as a failure of the handler.
    * If a handler only locks rows through an ORM and then fails, it votes as if it had written nothing. On PostgreSQL,
      the locks do count as writes if the handler has called an unknown function, has used the driver's connection, or
      runs at SERIALIZABLE.
    * If a handler locks rows and succeeds, PostgreSQL keeps the locks until the decision, and the request counts as a
      call that has written. MySQL and MariaDB keep the locks only if the handler has also written.
    * A transaction block in the handler must end before the response starts, so a FastAPI dependency that yields one
      needs `scope="function"`.
    * If your own middleware begins a transaction, a view that raises commits nothing, whereas one that returns an error
      status does commit. If the failed view has written or used SQLite, your block raises `TransactionAborted`. Catch
      it to send the view's own error response.
    * The vote can take up to 3 KiB, or less if the other headers leave less room than that in nginx's default buffer of
      4 KiB. If the vote does not fit, the callee votes no. A vote lists one branch for each database that the call
      writes to. It lists one more if the call takes coordlib's locks or registers hooks, and another if the call
      appends events.
    * A request with an invalid header gets status 403 before its handler runs. If the two sides have different secrets,
      the caller gets `VoteMissing`.

    Args:
        paths: The endpoints that may join. An entry such as `"POST /shops/*/orders"` names one method and an exact
            route, in which `*` or `{name}` stands for one segment. An entry without a method allows every method and
            every path below it, so `["/"]` allows everything. As in your routes, leave out `root_path` or
            `SCRIPT_NAME`. A request that carries a transaction but matches no entry gets status 403 before its handler
            runs, and the transaction aborts with an error that shows the entry to add. Without this argument nothing
            joins, and the middleware logs `transaction.no-paths`. Pass `[]` if the service only begins transactions.
            Entries are compared with the request's own path and method, not with your router, so `"POST /orders/{id}"`
            also allows `/orders/purge`, and any method that an override header selects. A route's trailing slash is
            significant, `GET` does not include `HEAD`, and a path with a `.` or `..` segment never matches. If
            middlewares are nested, a request must match the `paths` of each one.

    Raises:
        ConfigError: An argument is invalid. Where Starlette may be creating the middleware, which is in a running event
            loop, the lifespan fails to start with this error instead, and every request raises it.
    """

    _creation_error: Exception | None = None  # set by `_keeping_errors_for_lifespan`

    @_keeping_errors_for_lifespan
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
        # Install the patches of other libraries. If one does not fit, `_run_lifespan` tries again and reports it.
        with suppress(ConfigError):
            prepare_callee()

    async def __call__(self, scope: Message, receive: Receive, send: Send) -> None:
        if scope["type"] == "lifespan" and running_loop() is not None:  # Trio has no asyncio loop
            return await self._run_lifespan(scope, receive, send)
        self._raise_if_creation_failed()
        self._node.launch_for_recovery()
        leave_finished_transactions()  # in case this context still refers to the transaction of an earlier request
        if scope["type"] != "http":
            return await self.app(scope, receive, send)
        with LockingBlock.for_request(scope.get("method", ""), scope.get("path", "")) as locking_block:
            return await self._serve(scope, receive, partial(_send_and_stop_locking, locking_block, send))

    def _raise_if_creation_failed(self) -> None:
        if self._creation_error is not None:
            error = self._creation_error
            raise ConfigError(f"coordlib's middleware could not be created: {error}") from error

    # -- the lifespan

    async def _run_lifespan(self, scope: Message, receive: Receive, send: Send) -> None:
        """Pass the lifespan on to the application, or make the server's start fail if coordlib is misconfigured."""
        try:
            self._raise_if_creation_failed()
            prepare_callee()
        except ConfigError as error:
            await receive()  # the event "lifespan.startup", to which the following message is the answer
            await send({"type": "lifespan.startup.failed", "message": str(error)})
            raise
        self._node.launch_for_recovery()
        await self.app(scope, partial(self._receive_lifespan_event, receive), send)

    async def _receive_lifespan_event(self, receive: Receive) -> Message:
        event = await receive()
        if event["type"] == "lifespan.shutdown":
            # Delay the application's shutdown until the joined transactions have their outcomes. Their hooks and
            # asynchronous connections still need the event loop, and whatever the application is about to close.
            await asyncio.wrap_future(start_thread(self._node.wait_for_outcomes, "coordlib-shutdown"))
        return event

    # -- HTTP requests

    async def _serve(self, scope: Message, receive: Receive, send: Send) -> None:
        """Pass an HTTP request on to the application, after joining its transaction if it has one."""
        headers = scope["headers"]
        values = [value.decode("latin-1") for name, value in headers if name == _ASGI_HEADER]
        if not values:
            return await self.app(scope, receive, send)
        try:
            header = original_header(",".join(values))  # raises if it was copied from another request
            # This is "" if the endpoint may join. Otherwise, joining raises `TransactionAborted` with a vote of no.
            refusal = self._paths.explain_refusal(scope["method"], _route_path(scope))
            joining = join_gen(self._transaction_class, self._node, header, scope["method"], refusal, scope["path"])
            transaction = await self._node.arun(joining)
        except (AuthenticationError, TransactionAborted) as error:
            return await MiddlewareResponse.refusal(error).send(send)
        abort_on_server_error(transaction, scope["method"])
        # Mark the header, so that another service refuses it if the handler copies it into a request of its own.
        marked_header = (JOINED_PREFIX + header).encode()
        scope["headers"] = [(name, marked_header if name == _ASGI_HEADER else value) for name, value in headers]
        return await self._serve_joined(transaction, scope, receive, send)

    async def _serve_joined(
        self, transaction: CalleeTransaction | AsyncCalleeTransaction, scope: Message, receive: Receive, send: Send
    ) -> None:
        """Run the application inside `transaction`, and add the vote to its response."""
        response = HeldASGIResponse(transaction, send)
        try:
            async with response.transaction_block:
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

    def _adapt_to_framework(self, scope: Message, response: HeldASGIResponse) -> AbstractContextManager[None]:
        """
        Return a context manager in which the application serves a request that is part of a transaction.

        Under Starlette, it gives the request its own worker threads, and makes its background tasks wait for the
        commit.
        """
        if "starlette" not in sys.modules:
            return nullcontext()
        with fork.importing:
            from coordlib.integrations.threads import starlette as threads

        return threads.serving(scope, lambda: response.has_ended)


def _route_path(scope: Message) -> str:
    """Return the path of an ASGI request without its `root_path`, which only some servers include."""
    path: str = scope["path"]
    root = scope.get("root_path", "")
    includes_root = f"{path}/".startswith(f"{root}/")
    return path.removeprefix(root) if includes_root else path


async def _send_and_stop_locking(block: LockingBlock, send: Send, message: Message) -> None:
    """
    Send `message`, and stop locking the rows that the request reads once the response starts.

    The code that streams a body runs after the vote, outside the joined transaction. If it locked a row, it could wait
    for the lock that the same request's prepared transaction still has on that row.
    """
    if message["type"] == "http.response.start":
        block.is_locking = False
    await send(message)


# --- WSGI -------------------------------------------------------------------------------------------------


class WSGIMiddleware:
    """
    WSGI middleware that runs a request inside the distributed transaction named in its headers, if there is one.

    With Flask, wrap the application's `wsgi_app`::

        app = Flask(__name__)
        app.wsgi_app = WSGIMiddleware(app.wsgi_app, cluster, paths=["POST /orders"])

    The handler's branch is finished once it has returned and called `start_response`, so the body can read but not
    write while it is iterated. The argument `paths` is the same as for `ASGIMiddleware`.

    Args:
        flask_g: The names in Flask's `g` that hooks need, such as `["tenant"]`. Do not list connections, which the
            request closes. Without this argument, registering a hook while `g` holds data is refused. ORM objects are
            detached when the hook runs, so pass them to `session.merge()` first. For Flask-Login, merge
            `current_user._get_current_object()`.

    Raises:
        ConfigError: An option is invalid, or a library cannot be patched. See docs/reference/patches.md.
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
        self._cluster._node.launch_for_recovery()
        leave_finished_transactions()  # in case this context still refers to the transaction of an earlier request
        with LockingBlock.for_request(environ.get("REQUEST_METHOD", ""), environ.get("PATH_INFO", "")):
            return self._serve(environ, start_response)

    def _serve(self, environ: WSGIEnvironment, start_response: StartResponse) -> Iterable[bytes]:
        if ENVIRON_KEY not in environ:
            return self.app(environ, start_response)
        path = decode_wsgi_path(environ.get("PATH_INFO", ""))
        refusal = self._paths.explain_refusal(environ["REQUEST_METHOD"], path)
        try:
            transaction = join_request(self._cluster, environ, refusal)
        except (AuthenticationError, TransactionAborted) as error:
            return MiddlewareResponse.refusal(error).start(start_response)
        environ[HOOK_NAMES_KEY] = self._flask_g  # for `coordlib.integrations.failures.flask`
        response = HeldWSGIResponse()
        try:
            with transaction:
                for observe in join_observers:  # only `coordlib.testing` has any
                    root = decode_wsgi_path(environ.get("SCRIPT_NAME", ""))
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
