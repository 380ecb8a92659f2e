"""
Replacing the broken connections of a *callback*, which is a function that coordlib calls outside a web request.

Django only does that between requests, so the thread of a consumer or a watch would keep a dead connection for ever.
Some callbacks are not retried, so a connection is checked before the callback first uses it. The check runs on the
thread of the statement, which for a coroutine is that of `sync_to_async`.

A synchronous callback also honours `CONN_MAX_AGE`. However, the default value of 0 only takes effect once a database
has been registered.

Django keeps the clients of its caches in a context variable, and each callback has its own context. So that a thread
or task does not reconnect to Redis for each callback, it takes over the clients that a callback has created.

This applies whether or not a database is registered, so it relies on none of Django's private attributes.
"""

from __future__ import annotations

from contextlib import AbstractContextManager, nullcontext, suppress
from functools import partial
from typing import Any, Final

from coordlib.databases.django.catalogue import DJANGO
from coordlib.databases.django.registered import attached
from coordlib.databases.orm import watching_if_open
from coordlib.databases.pools import CONNECT_S
from coordlib.frameworks import callback_cleanups
from coordlib.patches import Function, PatchSet, When

# isort: split
from django import db

__all__ = ["PATCHES", "check_at_first_use"]

PATCHES: Final = PatchSet(DJANGO, When.CALLBACK)


@PATCHES.wrapper(
    "django.db.backends.base.base",
    "BaseDatabaseWrapper.ensure_connection",
    reason="Replaces a broken connection before a handler or another callback uses it.",
    is_essential=False,
)
def _wrap_ensure_connection(ensure_connection: Function) -> Function:
    def ensure_usable(wrapper: Any, /, *arguments: Any, **options: Any) -> Any:
        if callback_cleanups.get() is None:
            return ensure_connection(wrapper, *arguments, **options)
        check_at_first_use(wrapper)
        connect = partial(ensure_connection, wrapper, *arguments, **options)
        if wrapper.connection is None and _has_pool(wrapper) and not wrapper.settings_dict["CONN_HEALTH_CHECKS"]:
            _take_from_unchecked_pool(wrapper, connect)
        return connect()

    return ensure_usable


@PATCHES.wrapper(
    "django.core.cache",
    "CacheHandler.create_connection",
    reason="Keeps the connection to a cache from one handler or other callback to the next.",
    is_essential=False,
)
def _wrap_create_cache(create_connection: Function) -> Function:
    def create_and_keep(caches: Any, alias: str) -> Any:
        cache = create_connection(caches, alias)
        _keep_after_callback(caches, alias, cache)
        return cache

    return create_and_keep


def _keep_after_callback(caches: Any, alias: str, cache: object) -> None:
    """If the caller is a callback, pass `cache` on to the context from which its own was copied."""

    def keep() -> None:
        caches[alias] = cache
        _keep_after_callback(caches, alias, cache)  # that context may belong to an enclosing callback

    cleanups = callback_cleanups.get()
    if cleanups is not None:
        cleanups[caches, alias] = keep


def check_at_first_use(wrapper: Any) -> None:
    """If the caller is a callback that has not used Django's connection `wrapper` yet, close it if it is broken."""
    cleanups = callback_cleanups.get()
    if cleanups is None or wrapper in cleanups:
        return
    cleanups[wrapper] = partial(_close_if_obsolete, wrapper)
    if _is_idle(wrapper) and not _is_usable(wrapper):
        _discard(wrapper)


def _take_from_unchecked_pool(wrapper: Any, connect: Function) -> None:
    """Take a connection from the pool. If it is broken, return it, and have the pool replace all that are."""
    try:
        connect()
    except db.Error:
        if wrapper.connection is None or _is_usable(wrapper):
            raise  # otherwise, a receiver of `connection_created` has met the broken connection
    if not _is_usable(wrapper):
        _discard(wrapper)
        wrapper.pool.check()


def _close_if_obsolete(wrapper: Any) -> None:
    """Close a connection after the callback, or return it to its pool, if Django would do so after a request."""
    # A coroutine's statements run on another thread, whose connection other tasks may still be using.
    if not _is_idle(wrapper) or wrapper not in db.connections.all(initialized_only=True):
        return
    # Django's default would cost a new connection for each event, so it only applies once a database is registered.
    if wrapper.settings_dict["CONN_MAX_AGE"] == 0 and not attached and not _has_pool(wrapper):
        return
    with suppress(db.Error), _with_timeout(wrapper):
        wrapper.close_if_unusable_or_obsolete()


def _has_pool(wrapper: Any) -> bool:
    return wrapper.vendor == "postgresql" and getattr(wrapper, "pool", None) is not None


def _is_idle(wrapper: Any) -> bool:
    """Return True if the connection is open, and neither the application nor a branch has a transaction on it."""
    joining = vars(wrapper).get("coordlib")  # see `internals.Connection`
    if joining is not None and joining.owner is not None:
        return False
    return wrapper.connection is not None and wrapper.autocommit and not wrapper.in_atomic_block


def _is_usable(wrapper: Any) -> bool:
    with _with_timeout(wrapper):
        return bool(wrapper.is_usable())


def _discard(wrapper: Any) -> None:
    with suppress(db.Error):
        wrapper.close()


def _with_timeout(wrapper: Any) -> AbstractContextManager[None]:
    """Put a timeout on the health check of a connection to a registered database."""
    resource = next((each for each in attached if each.alias == wrapper.alias), None)
    if resource is None:
        return nullcontext()
    return watching_if_open(lambda: resource.adapter.fileno(wrapper.connection), CONNECT_S)
