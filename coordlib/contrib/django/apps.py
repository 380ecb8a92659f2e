"""
The Django app, which makes `migrate` finish abandoned branches before it changes any table.

A *branch* is one database's part of a distributed transaction. If its process dies after preparing it, the branch keeps
its locks, and `ALTER TABLE` would wait for them. *Recovery* is the background task that commits or rolls back such
branches. It runs for each *resource*, the object that represents a database, once that is registered with a cluster.

This module selects the resources whose branches could block the migration. `finish_abandoned` then waits for those
branches, and registers a resource only if one of its branches is still prepared after a grace period. See "Migrations"
in docs/guide/databases.md.

This is an app because `migrate` does not load the middleware, and replacing the command would conflict with other apps.
Its `ready()` registers no database, because even `collectstatic` would then need the cluster's settings.
"""

from __future__ import annotations

from collections.abc import Sequence
from functools import partial
from typing import Any

from django.apps import AppConfig
from django.core.management import CommandError
from django.db import connections
from django.db.models.signals import pre_migrate

from coordlib.api.base import Node
from coordlib.api.transactions.auto_enlisting import AutoEnlisterFinder
from coordlib.api.transactions.recovery.migrations import finish_abandoned
from coordlib.contrib.django import _cluster, _databases
from coordlib.databases.django.resource import Django, attached_resources
from coordlib.databases.listing import ListedBranch, list_branches
from coordlib.errors import WaitTimeout

__all__ = ["CoordlibConfig"]


class CoordlibConfig(AppConfig):  # type: ignore[misc]  # Django has no type hints
    """The configuration of the app "coordlib.contrib.django". Loading it does not import your cluster object."""

    name = "coordlib.contrib.django"
    label = "coordlib"

    def ready(self) -> None:
        pre_migrate.connect(_before_migrate, sender=self)


def _before_migrate(using: str, plan: Sequence[object] | None = None, **_: object) -> None:
    """Finish the abandoned branches that could block a migration of the database `using`."""
    from_settings = [Django(alias=alias, **_databases()[alias]) for alias in _databases()]
    # A resource that the application has already registered comes later, and so replaces the one from the settings.
    by_alias = {resource.alias: resource for resource in (*from_settings, *attached_resources())}
    resources = {resource.name: resource for resource in by_alias.values() if _may_block(resource, using)}
    vendor = connections[using].vendor

    def list_prepared() -> list[ListedBranch]:
        return list_branches(vendor, partial(_query, using))

    def register(name: str) -> Node:
        return _register(resources[name])

    try:
        # With nothing to apply, a failure would needlessly keep down the server that is about to recover the branches.
        # Recovery still starts, because a handler of `post_migrate` may need their rows.
        finish_abandoned(resources.keys(), list_prepared, register, in_background=plan == [])
    except WaitTimeout as error:
        raise CommandError(str(error)) from error


def _may_block(resource: Django, alias: str) -> bool:
    """Return False if the branches of `resource` must be ignored when `_before_migrate` lists those of `alias`."""
    connection = connections[alias]
    if connection.vendor != "mysql":
        return True  # PostgreSQL lists only the branches in the database of `alias`, and other vendors have none
    # MySQL lists the branches of all databases on the server, including those that the migration does not touch.
    is_same_database = connections.settings[resource.alias]["NAME"] == connection.settings_dict["NAME"]
    # A test database has the same resource name as the real one, so its migration would wait for the real branches.
    return is_same_database and not resource.is_test_database


def _query(alias: str, sql: str) -> Sequence[Sequence[Any]]:
    with connections[alias].cursor() as cursor:
        cursor.execute(sql)
        return list(cursor.fetchall())


def _register(resource: Django) -> Node:
    """Register `resource` unless the application has done so, and return the node that recovers its branches."""
    # Registering a resource replaces its `find_transaction` with an object that knows the cluster object's node.
    finder = resource.find_transaction
    if isinstance(finder, AutoEnlisterFinder):  # so it is registered already
        return finder.node
    cluster = _cluster()  # the one that the setting COORDLIB_HANDLE names
    cluster.resource(resource)
    return cluster._node
