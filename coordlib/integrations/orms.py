"""
Guarding the ORMs of a process that has transactions, even if it registers no database.

A database that is not registered with coordlib commits on its own, so an abort would not undo a write to it. A *guard*
is a patch of the ORM that refuses such a write inside a transaction. See `coordlib.databases.outside`. The guard finds
the caller's transaction, if there is one, by calling `AutoEnlisterFinder.innermost`.

The table in `coordlib.integrations` calls these functions once the application has imported the ORM. Each function
imports its adapter only when it is called, because the other ORM may not be installed.
"""

from __future__ import annotations

from coordlib.api.transactions.auto_enlisting import AutoEnlisterFinder

__all__ = ["guard_configured_django", "guard_django", "guard_sqlalchemy", "watch_django_callbacks"]


def guard_django() -> None:
    from coordlib.databases.django.lookup import guard_connections

    guard_connections(AutoEnlisterFinder.innermost)


def guard_configured_django() -> None:
    """
    Guard Django if the project's settings register any database with coordlib.

    This is called before a projection writes to a database. The process may serve no requests, in which case no
    middleware has installed the guard.
    """
    from coordlib.databases.django.settings import configured_aliases

    if configured_aliases():
        guard_django()


def watch_django_callbacks() -> None:
    """Make callbacks replace Django's broken connections, which also needs no registration."""
    from coordlib.databases.django.callbacks import PATCHES

    PATCHES.install()


def guard_sqlalchemy() -> None:
    from coordlib.databases.sqlalchemy.unregistered import guard_engines

    guard_engines(AutoEnlisterFinder.innermost)
