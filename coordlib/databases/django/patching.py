"""
Installing the patches of Django's classes, and the other uses of its internals that need no particular connection.

The patches are declared in `catalogue`. `fits` checks that the method itself fits the installed version of Django, and
`require` checks other attributes. On a misfit, they do not raise, but log a warning, record it for
`coordlib.patches.check`, and return False.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Any, Final

from coordlib.databases.django import catalogue
from coordlib.databases.django.internals import AtomicState, Connection

# isort: split
from django import db
from django.core.handlers.base import BaseHandler
from django.core.handlers.exception import response_for_exception
from django.db import transaction
from django.db.backends.base.base import BaseDatabaseWrapper
from django.db.utils import ConnectionHandler
from django.utils.connection import BaseConnectionHandler

__all__ = [
    "View",
    "check_patches",
    "driver_of",
    "guard_durable_blocks",
    "replace_lookup",
    "response_for_exception",
    "wrap_views",
]

View = Callable[..., Any]
ViewDecorator = Callable[[View, list[str]], View]


def check_patches(alias: str) -> None:
    """Record any patch that does not fit the connections of the database `alias`, without connecting."""
    wrapper = db.connections.create_connection(alias)
    catalogue.DJANGO_ENSURE_CONNECTION.require(wrapper, *AtomicState._fields)
    for patch in (
        catalogue.DJANGO_CURSOR,
        catalogue.DJANGO_ENSURE_CONNECTION,
        catalogue.DJANGO_NEW_CONNECTION,
        catalogue.DJANGO_ON_COMMIT,
        catalogue.DJANGO_TEMPORARY_CONNECTION,
    ):
        patch.fits(wrapper)


def driver_of(alias: str) -> str:
    """Return the name of the driver package that Django uses for the database `alias`, such as "psycopg"."""
    driver_module = getattr(db.connections.create_connection(alias), "Database", None)
    return getattr(driver_module, "__name__", "")


def guard_durable_blocks(is_allowed: Callable[[Connection], bool]) -> None:
    """
    Patch Django so that `atomic(durable=True)` can begin in a coordlib transaction, if `is_allowed` returns True.

    A branch runs in an outermost `atomic()` block. Django refuses a durable block inside any other block, so the
    branch's block is hidden while the durable one begins.
    """

    def wrap(enter: Callable[[Any], None]) -> Callable[[Any], None]:
        def enter_in_branch(block: Any) -> None:
            wrapper = transaction.get_connection(block.using) if block.durable else None
            if wrapper is None or not is_allowed(Connection.of(wrapper)):
                return enter(block)
            branch_block = wrapper.atomic_blocks.pop(0)
            try:
                return enter(block)
            finally:
                wrapper.atomic_blocks.insert(0, branch_block)

        return enter_in_branch

    catalogue.DJANGO_DURABLE.install(wrap)


def replace_lookup(look_up: Callable[[str], Connection]) -> None:
    """
    Patch Django so that `connections[alias]` calls `look_up`.

    `connections.all()` is patched to bypass `look_up`, and return the current thread's own connections. Django calls it
    for housekeeping, which would otherwise add every database to the current transaction.
    """

    def get(handler: ConnectionHandler, alias: str) -> BaseDatabaseWrapper:
        if handler is db.connections:
            return look_up(alias).wrapper
        return BaseConnectionHandler.__getitem__(handler, alias)

    def get_all(handler: ConnectionHandler, initialized_only: bool = False) -> list[BaseDatabaseWrapper]:
        return [
            BaseConnectionHandler.__getitem__(handler, alias)
            for alias in handler
            if not initialized_only or hasattr(handler._connections, alias)
        ]

    catalogue.DJANGO_LOOKUP.install(lambda _: get)
    if catalogue.DJANGO_ALL_CONNECTIONS.require(db.connections, "_connections"):
        catalogue.DJANGO_ALL_CONNECTIONS.install(lambda _: get_all)


_outer_decorators: Final[list[ViewDecorator]] = []
_inner_decorators: Final[list[ViewDecorator]] = []


def wrap_views(decorate: ViewDecorator, *, is_inside: bool = False) -> None:
    """
    Apply `decorate` to the view of every request. Repeated calls have no effect.

    Args:
        decorate: Receives the view, and the aliases for which `ATOMIC_REQUESTS` puts it in an `atomic()` block.
        is_inside: Whether the decorator runs inside those blocks, instead of around them.
    """

    def wrap(make_view_atomic: Callable[..., View]) -> Callable[..., View]:
        def make_view(handler: BaseHandler, /, view: View, *arguments: Any, **options: Any) -> View:
            exempt = getattr(view, "_non_atomic_requests", ())
            databases = db.connections.settings.items()
            aliases = [alias for alias, settings in databases if settings["ATOMIC_REQUESTS"] and alias not in exempt]
            for decorator in _inner_decorators:
                view = decorator(view, aliases)
            view = make_view_atomic(handler, view, *arguments, **options)
            for decorator in _outer_decorators:
                view = decorator(view, aliases)
            return view

        return make_view

    patch = catalogue.DJANGO_ATOMIC_VIEW
    # Check two private attributes on a sample view and a sample block. `make_view` reads the first, and
    # `Connection.atomic_depth` reads the second.
    exempt_view = transaction.non_atomic_requests(lambda: None)
    if patch.require(exempt_view, "_non_atomic_requests") and patch.require(transaction.atomic(), "_from_testcase"):
        patch.install(wrap)
    decorators = _inner_decorators if is_inside else _outer_decorators
    if decorate not in decorators:
        decorators.append(decorate)
