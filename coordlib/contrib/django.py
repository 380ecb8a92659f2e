"""Django: locks, ids, and transactions over HTTP, on the cluster that the setting `COORDLIB_HANDLE` names."""

from __future__ import annotations

import sys
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from functools import partial, wraps
from typing import Any

from asgiref.sync import async_to_sync, iscoroutinefunction, markcoroutinefunction, sync_to_async
from django.conf import settings
from django.core.signals import got_request_exception
from django.http import HttpResponse

from coordlib.api.cluster.cluster import Cluster
from coordlib.api.core.scope import innermost_scope
from coordlib.api.ids import deconstruct_default
from coordlib.api.locks.grants import Grant
from coordlib.api.locks.lock import Lock
from coordlib.api.locks.spec import lock_spec
from coordlib.contrib.common import cluster_of, fail_request
from coordlib.contrib.web import ENVIRON_KEY, VOTE_HEADER, MiddlewareResponse, call_name, note_response
from coordlib.errors import AuthenticationError, ConfigError, TransactionAborted, UsageError
from coordlib.ids.layout import DEFAULT, Layout
from coordlib.txn.resources.django import Django, aliases_of, explain_early_release
from coordlib.txn.resources.django_internals import View, response_for_exception, wrap_views

__all__ = ["TransactionMiddleware", "id_default", "lock", "register_databases"]


def _cluster() -> Cluster:
    return cluster_of(getattr(settings, "COORDLIB_HANDLE", None))


def id_default(name: str, /, **layout_fields: Any) -> Callable[[], int]:
    """
    The default of a field, which mints from the ids `name`. Migrations have this in place of `cluster.ids(name).mint`.

    It looks for the cluster only when it mints.

    Args:
        layout_fields: The arguments of a `Layout`, if it is not the default one.
    """
    layout = Layout(**layout_fields) if layout_fields else DEFAULT

    def mint() -> int:
        return _cluster().ids(name, layout=layout).mint()

    vars(mint)["deconstruct"] = partial(deconstruct_default, name, layout)
    return mint


class _DjangoLock(Lock):
    """A lock that refuses to be acquired inside `atomic()`."""

    def __init__(self, cluster: Cluster, name: str, options: dict[str, Any]) -> None:
        super().__init__(lock_spec(cluster._node, name, 1, **options))
        self._find_transaction = cluster._find_transaction

    def __enter__(self) -> Grant:
        self._refuse_in_atomic()
        return super().__enter__()

    def acquire(self, blocking: bool = True, timeout: float | None = -1) -> Grant | None:
        self._refuse_in_atomic()
        return super().acquire(blocking, timeout)

    def _refuse_in_atomic(self) -> None:
        # A transaction keeps its locks until the registered databases have committed.
        covered = set() if self._find_transaction() is None else aliases_of(self._find_transaction)
        if why := explain_early_release(settings.DATABASES.keys() - covered):
            raise UsageError(why)


def lock(name: str, **options: Any) -> Lock:
    """
    Return the lock with this name: `with lock("report")`. The options are those of `Cluster.lock`.

    The setting `COORDLIB_HANDLE` is a `Cluster` or its import path. The default is a client from the environment.

    Acquiring the lock inside `atomic()` raises `UsageError`, because it would pass on before the commit. That includes the
    block of `ATOMIC_REQUESTS`, but not coordlib's own transactions or the blocks of `TestCase`.

    Raises:
        ConfigError: The setting names no `Cluster`.
    """
    return _DjangoLock(_cluster(), name, options)


def register_databases() -> None:
    """
    Let the ORM take part in the transactions of this process. The middleware calls this. Idempotent.

    The setting `COORDLIB_DATABASES` maps aliases to options of `Django`. The default is every alias of `DATABASES`.

    Raises:
        ConfigError: The setting is wrong.
    """
    cluster = _cluster()
    databases = getattr(settings, "COORDLIB_DATABASES", {alias: {} for alias in settings.DATABASES})
    if not isinstance(databases, dict) or not all(isinstance(each, dict) for each in databases.values()):
        raise ConfigError(
            f'COORDLIB_DATABASES is a dict like {{"default": {{"name": "shop"}}}}; got {databases!r}'
        )
    for alias in databases.keys() - aliases_of(cluster._find_transaction):
        cluster.resource(Django(alias=alias, **databases[alias]))


class TransactionMiddleware:
    """
    Run each request that carries a transaction inside of it. Put it first in `MIDDLEWARE`, so that every response has a vote.

    The ORM takes part: see `register_databases`. The view's part ends when it has returned its response. A streamed body is
    read after that, outside of it.

    .. versionadded:: 0.1
    """

    sync_capable = async_capable = True

    def __init__(self, get_response: Callable[[Any], Any]) -> None:
        self._get_response = get_response
        self._is_async = iscoroutinefunction(get_response)
        if self._is_async:
            markcoroutinefunction(self)
        self._cluster = _cluster()
        register_databases()
        wrap_views(_report_exceptions)
        got_request_exception.connect(_report_unhandled)
        self._cluster.is_ready()  # starts it: branches of a dead worker must not wait for the next transaction

    def __call__(self, request: Any) -> Any:
        if ENVIRON_KEY not in request.META:
            return self._get_response(request)
        if self._is_async:
            # Django's connections belong to the thread of the request, so the vote is made there.
            return sync_to_async(self._serve)(request, async_to_sync(self._get_response))
        return self._serve(request, self._get_response)

    def _serve(self, request: Any, get_response: Callable[[Any], Any]) -> Any:
        name = call_name(request.method, request.path, request.META.get("QUERY_STRING", ""))
        try:
            transaction = self._cluster.join_transaction(request.META[ENVIRON_KEY], name)
        except (AuthenticationError, TransactionAborted) as error:
            answer = MiddlewareResponse.refusal(error)
            return HttpResponse(answer.text, status=answer.status, headers=answer.headers)
        try:
            with transaction:
                response = get_response(request)
                note_response(transaction, response.status_code, response.get(VOTE_HEADER, "").split())
        except Exception as error:
            response = response_for_exception(request, error)
        response[VOTE_HEADER] = transaction.vote
        return response

    def process_exception(self, request: Any, exception: Exception) -> None:
        """Count an exception from rendering a template response, which happens after the view has returned."""
        fail_request(exception)


def _report_exceptions(view: View, atomic_aliases: list[str]) -> View:
    """Count the view's exception for the vote. Our `process_exception` is skipped if another middleware answers first."""
    if innermost_scope() is None:
        return view

    @wraps(view)
    def report(*arguments: Any, **options: Any) -> Any:
        with _reporting():
            return view(*arguments, **options)

    @wraps(view)
    async def report_async(*arguments: Any, **options: Any) -> Any:
        with _reporting():
            return await view(*arguments, **options)

    return report_async if iscoroutinefunction(view) else report


@contextmanager
def _reporting() -> Iterator[None]:
    try:
        yield
    except Exception as error:
        fail_request(error)
        raise


def _report_unhandled(**_: object) -> None:
    """Count an exception from a middleware, which `handler500` may answer with any status."""
    if isinstance(error := sys.exception(), Exception):
        fail_request(error)
