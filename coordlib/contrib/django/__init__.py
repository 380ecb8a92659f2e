"""
Django integration: locks, ids and transactions over HTTP, using the cluster in the setting `COORDLIB_HANDLE`.

A request *joins* a distributed transaction if its caller names one in the headers. The view's database work is then a
*branch* of that transaction, and the response carries a *vote*, which tells the caller whether the branch can commit.

`COORDLIB_HANDLE` is a `Cluster` or its import path. Without it, this module uses a client from `coordlib.connect()`.

If you add this package to `INSTALLED_APPS`, `migrate` finishes abandoned branches first. If you register a `Django`
resource yourself, do so in `AppConfig.ready`, so that `migrate` knows its name. On MySQL and MariaDB, the check skips
test databases, including any whose name begins with "test_". If there is no migration to run, `migrate` only starts
recovering those branches in the background. It does so because a `post_migrate` handler may need the rows that they
have locked.
"""

from __future__ import annotations

from collections.abc import Callable
from functools import partial, wraps
from importlib import import_module
from typing import Any, Literal, TypedDict, Unpack

from asgiref.sync import async_to_sync, iscoroutinefunction, markcoroutinefunction, sync_to_async
from django.conf import settings
from django.http import HttpResponse
from django.http.response import HttpResponseBase

from coordlib import Cluster
from coordlib.api.context.lookup import request_scope
from coordlib.api.context.scope import leave_finished_transactions
from coordlib.api.locks.lock import Lock
from coordlib.api.locks.spec import LockOptions
from coordlib.contrib.common import cluster_of
from coordlib.contrib.web import VOTE_HEADER
from coordlib.contrib.web.after_vote import ResponseBody
from coordlib.contrib.web.callee import join_request, note_response, prepare_callee
from coordlib.contrib.web.headers import ENVIRON_KEY
from coordlib.contrib.web.paths import JoinablePaths
from coordlib.contrib.web.responses import MiddlewareResponse
from coordlib.credentials import hides_credentials
from coordlib.databases.django.internals import Connection
from coordlib.databases.django.migrations import deconstruct_default
from coordlib.databases.django.patching import View, response_for_exception, wrap_views
from coordlib.databases.django.registered import aliases_of
from coordlib.databases.django.resource import Django
from coordlib.databases.django.row_locks import lock_tables
from coordlib.databases.django.thread_locals import THREAD_LOCALS, declared_thread_locals
from coordlib.databases.row_locks import LockingBlock
from coordlib.errors import AuthenticationError, ConfigError, TransactionAborted
from coordlib.ids.layout import DEFAULT, Layout
from coordlib.integrations.observers import join_observers
from coordlib.txn.orms import process_hook_states

__all__ = ["TransactionMiddleware", "id_default", "lock", "register_databases"]


def _cluster() -> Cluster:
    return cluster_of(getattr(settings, "COORDLIB_HANDLE", None))


@hides_credentials
def _databases() -> dict[str, dict[str, Any]]:
    """Return the options of the `Django` resource for each alias that takes part in transactions."""
    # The option `finish_via` may have a password, so callers do not keep the options in variables.
    databases = getattr(settings, "COORDLIB_DATABASES", {alias: {} for alias in settings.DATABASES})
    if not isinstance(databases, dict) or not all(isinstance(options, dict) for options in databases.values()):
        raise ConfigError('COORDLIB_DATABASES must be a dict of dicts, like {"default": {"name": "shop"}}')
    return databases


class _LayoutFields(TypedDict, total=False):
    """The arguments of `Layout`."""

    time_bits: int
    sequence_bits: int
    worker_bits: int
    unit_ms: int
    epoch_ms: int | None
    worker_is_lowest: bool
    datacenter_bits: int
    name: str
    on_overflow: Literal["borrow", "wait"]


def id_default(name: str, /, **layout_fields: Unpack[_LayoutFields]) -> Callable[[], int]:
    """
    Return a callable for a field's `default` that mints ids from the generator `name`.

    Migrations refer to this function in place of `cluster.ids(name).mint`, so `COORDLIB_HANDLE` must name the cluster
    object that your models use. That setting is not looked up until an id is needed.

    Args:
        layout_fields: The arguments of the generator's `Layout`, if it is not the default layout.
    """
    layout = Layout(**layout_fields) if layout_fields else DEFAULT

    def mint() -> int:
        return _cluster().ids(name, layout=layout).mint()

    # Django calls `deconstruct` to write a field's default into a migration.
    vars(mint)["deconstruct"] = partial(deconstruct_default, name, layout)
    return mint


def lock(name: str, **options: Unpack[LockOptions]) -> Lock:
    """
    Return the distributed lock called `name`. The options are those of `Cluster.lock`.

    Acquire the lock outside the database transaction::

        with lock("report"), transaction.atomic():
            build_report()

    Unlike in django-redis, `timeout` is how long to wait for the lock, and not how long the lock lasts.

    Raises:
        ConfigError: The setting `COORDLIB_HANDLE` does not refer to a `Cluster`.
    """
    return _cluster().lock(name, **options)


def register_databases() -> None:
    """
    Register Django's databases as resources, so that the ORM takes part in this process's distributed transactions.

    The middleware calls this automatically, and calling it again is harmless. The setting `COORDLIB_DATABASES` maps
    database aliases to options for the `Django` resource, and defaults to every alias in `DATABASES`.

    From then on, hooks also get the `threading.local` objects whose import paths are in `COORDLIB_THREAD_LOCALS`,
    and the tables in `COORDLIB_LOCKED_TABLES` are locked as described in docs/guide/row-locks.md. Locked tables
    are an experimental feature: they may change in any minor release.

    Raises:
        ConfigError: One of these settings is invalid.
    """
    cluster = _cluster()
    aliases = list(_databases())
    if declared_thread_locals():
        process_hook_states.add(THREAD_LOCALS)  # even if no database is registered
    for alias in set(aliases) - aliases_of(cluster._find_transaction):
        cluster.resource(Django(alias=alias, **_databases()[alias]))
    lock_tables(getattr(settings, "COORDLIB_LOCKED_TABLES", []), aliases)


class TransactionMiddleware:
    """
    Django middleware that runs a request inside the distributed transaction named in its headers, if there is one.

    List it first, so that every response carries a vote::

        MIDDLEWARE = [
            "coordlib.contrib.django.TransactionMiddleware",
            "django.middleware.common.CommonMiddleware",
        ]
        COORDLIB_PATHS = ["POST /shops/*/orders/"]

    The ORM takes part in the transaction (see `register_databases`). The view's branch is finished when it returns its
    response, so a streaming body can read, but can only write in `with coordlib.independent():`.

    Only the endpoints in the setting `COORDLIB_PATHS` join. It corresponds to the argument `paths` of
    `coordlib.contrib.web.ASGIMiddleware`.

    The cluster object starts in the background when Django loads the middleware. In a worker that is forked after
    that, it starts with the first request.
    """

    sync_capable = True
    async_capable = True

    def __init__(self, get_response: Callable[[Any], Any]) -> None:
        self._get_response = get_response
        self._is_async = iscoroutinefunction(get_response)
        if self._is_async:
            markcoroutinefunction(self)
        self._cluster = _cluster()
        self._paths = JoinablePaths(getattr(settings, "COORDLIB_PATHS", None), "COORDLIB_PATHS")
        register_databases()
        wrap_views(_report_rollbacks, is_inside=True)
        if "rest_framework" in settings.INSTALLED_APPS:
            import_module("rest_framework.views")  # Django would leave that to the first request
        prepare_callee()
        # This call starts the cluster object, so that a dead worker's branches are recovered without delay.
        self._cluster.is_ready()

    def __call__(self, request: Any) -> Any:
        """Serve a request. Joined or not, it runs in a `LockingBlock`, which applies `COORDLIB_LOCKED_TABLES`."""
        self._cluster._node.launch_for_recovery()  # this process may have been forked after `__init__`
        # The server may reuse a thread or a context, which can still refer to an earlier request's transaction.
        leave_finished_transactions()
        if self._is_async:
            return self._acall(request)
        with LockingBlock.for_request(request.method, request.path):
            if ENVIRON_KEY not in request.META:
                return self._get_response(request)
            return self._serve(request, self._get_response)

    async def _acall(self, request: Any) -> Any:
        with LockingBlock.for_request(request.method, request.path):
            if ENVIRON_KEY not in request.META:
                return await self._get_response(request)
            # The vote prepares the branch on Django's connection, which belongs to the thread that runs the request's
            # synchronous code. So `_serve` runs on that thread, and calls back into the event loop for the response.
            return await sync_to_async(self._serve)(request, async_to_sync(self._get_response))

    def _serve(self, request: Any, get_response: Callable[[Any], Any]) -> Any:
        """Join the request's transaction, get the response inside it, and add the vote to that response."""
        # `join_request` marks the transaction's header in META as used, so discard Django's cached copy of the headers.
        vars(request).pop("headers", None)
        refusal = self._paths.explain_refusal(request.method, request.path_info)  # empty if the path may join
        try:
            transaction = join_request(self._cluster, request.META, refusal)
        except (AuthenticationError, TransactionAborted) as error:
            answer = MiddlewareResponse.refusal(error)
            return HttpResponse(answer.text, status=answer.status, headers=answer.headers)
        try:
            with transaction:
                for observe in join_observers:
                    observe(request.method, request.path, get_response, request)
                body = ResponseBody.of_request()
                response = get_response(request)
                _guard_body(response, body)
                cookies = [("Set-Cookie", cookie.OutputString()) for cookie in response.cookies.values()]
                note_response(transaction, response.status_code, [*response.items(), *cookies])
        except Exception as error:
            # Build Django's error response here, so that it carries the vote too.
            response = response_for_exception(request, error)
        response[VOTE_HEADER] = transaction.vote
        return response


def _guard_body(response: Any, body: ResponseBody) -> None:
    """Keep the code that streams or closes `response` from writing."""
    # A server can send a file more efficiently if it is left as it is.
    if response.streaming and getattr(response, "file_to_stream", None) is None:
        iterate = body.aiterate if response.is_async else body.iterate
        response.streaming_content = iterate(response.streaming_content)
    # An ordinary response is not changed, because an outer middleware may pickle it for a cache.
    if response.streaming or response.close != HttpResponseBase.close.__get__(response):
        response.close = partial(body.close, response.close)


def _report_rollbacks(view: View, atomic_aliases: list[str]) -> View:
    """
    Wrap `view` so that the request's transaction fails if `ATOMIC_REQUESTS` is about to roll the view's work back.

    In a request that has joined a transaction, the `atomic()` block of `ATOMIC_REQUESTS` is only a savepoint. After a
    rollback to that savepoint the branch could still vote yes, and the caller would commit without the view's work.
    """
    scope = request_scope()
    if scope is None or not atomic_aliases or iscoroutinefunction(view):
        return view

    @wraps(view)
    def report(*arguments: Any, **options: Any) -> Any:
        response = view(*arguments, **options)
        for alias in atomic_aliases:
            connection = Connection.of_thread(alias)
            if connection.needs_rollback:
                scope.fail(connection.rollback_cause or f"the view called set_rollback(True) in {alias!r}")
        return response

    return report
