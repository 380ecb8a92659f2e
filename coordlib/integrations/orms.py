"""
Guarding the ORMs of a process that has transactions, even if it registers no database.

A guard refuses a write that would be committed outside the current transaction. See `coordlib.databases.outside`. Each
function imports its adapter only when it is called, because the other ORM may not be installed.
"""

from __future__ import annotations

from coordlib.api.transactions.enlisting import AutoEnlisterFinder

__all__ = ["guard_configured_django", "guard_django", "guard_sqlalchemy"]


def guard_django() -> None:
    from coordlib.databases.django.resource import guard_connections

    guard_connections(AutoEnlisterFinder.innermost)


def guard_configured_django() -> None:
    """Guard Django in a project that registers its databases, even if this process has no middleware to do so."""
    from coordlib.databases.django.settings import configured_aliases

    if configured_aliases():
        guard_django()


def guard_sqlalchemy() -> None:
    from coordlib.databases.sqlalchemy.unregistered import guard_engines

    guard_engines(AutoEnlisterFinder.innermost)
