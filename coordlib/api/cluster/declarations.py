"""Declaring databases and services. `registrations` carries the declarations out once there is a session."""

from __future__ import annotations

import os
from collections.abc import Callable
from typing import Any, TypeVar

from coordlib import patches
from coordlib.api.cluster.node import ClusterNode
from coordlib.api.cluster.registrations import Registration
from coordlib.api.transactions.agent import RecoveryAgent
from coordlib.api.transactions.enlisting import AutoEnlisterFinder
from coordlib.api.transactions.hosting import Host, operations_of
from coordlib.api.transactions.services import check_service_name, remember_service_name
from coordlib.config.sources import check_data_path
from coordlib.errors import UsageError
from coordlib.system import triggers
from coordlib.txn.branches import Resource
from coordlib.txn.frameworks import FrameworkResource
from coordlib.txn.gtid import cluster_tag

__all__ = ["declare_resource", "service_decorator"]

T = TypeVar("T")


def declare_resource(node: ClusterNode, resource: Resource[Any]) -> None:
    """Declare a database. See `Cluster.resource`."""
    if not isinstance(resource, Resource):
        raise UsageError(
            f"a {type(resource).__name__} is not a resource: use a class from coordlib.databases, "
            "for example PostgreSQL(name, conninfo), or derive your own from coordlib.databases.Resource"
        )

    def register() -> None:
        resource.open(cluster_tag(node.cluster_uuid))
        node.component(RecoveryAgent).register(resource)

    def is_replaced(earlier: object) -> bool:
        return type(earlier) is type(resource) and earlier.name == resource.name

    for earlier in node.registrar.withdraw(is_replaced):
        if earlier is not resource and isinstance(earlier, Resource):
            earlier.close()
    if isinstance(resource, FrameworkResource):
        resource.attach(AutoEnlisterFinder(node))
    patches.check()
    node.registrar.declare(Registration(resource, register))
    triggers.MAY_BE_CALLEE.fire()


def service_decorator(
    node: ClusterNode, name: str, directory: str | os.PathLike[str] | None, *, is_async: bool
) -> Callable[[T], T]:
    """Return the decorator that declares a service. See `Cluster.participant`."""
    name = check_service_name(name)
    journal_directory = node.journal_directory  # None if journals are kept in memory
    if journal_directory is not None and directory is not None:
        check_data_path(directory, f"the directory of the service {name!r}")
        journal_directory = os.fspath(directory)

    def declare(target: T) -> T:
        handler = target() if isinstance(target, type) else target
        operations_of(name, handler, is_async=is_async)  # raises if it cannot be hosted
        triggers.MAY_BE_CALLEE.fire()

        def register() -> None:
            node.component(Host).add(name, handler, journal_directory, is_async=is_async)

        node.registrar.declare(Registration(f"service {name!r}", register, is_service=True))
        if isinstance(target, type):
            remember_service_name(target, name)
        return target

    return declare
