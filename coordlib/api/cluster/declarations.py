"""
The implementation of `Cluster.resource` and `Cluster.participant`, which declare a database and a service.

Applications usually call them at import time, before the process has a session with the cluster. Each function here
therefore validates its arguments, and puts the steps that need the cluster in a `register` function. The node's
`Registrar` calls that function once there is a session, and again in a forked child or after a restart.
"""

from __future__ import annotations

import os
from collections.abc import Callable
from typing import Any, TypeVar

from coordlib import patches
from coordlib.api.cluster.node import ClusterNode
from coordlib.api.cluster.registrations import Registration
from coordlib.api.transactions.auto_enlisting import AutoEnlisterFinder
from coordlib.api.transactions.callees.handler_methods import operations_of
from coordlib.api.transactions.callees.hosting import Host
from coordlib.api.transactions.calls.services import check_service_name, remember_service_name
from coordlib.api.transactions.recovery.agent import RecoveryAgent
from coordlib.config.directories import check_data_path
from coordlib.errors import UsageError
from coordlib.system import triggers
from coordlib.txn.branches import Resource
from coordlib.txn.gtid import cluster_tag
from coordlib.txn.orms import FrameworkResource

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
        # The tag marks this cluster's prepared transactions in the database. The agent finishes those that are left
        # behind by dead processes.
        resource.open(cluster_tag(node.cluster_uuid))
        node.component(RecoveryAgent).register(resource)

    def is_replaced(earlier: object) -> bool:
        return type(earlier) is type(resource) and earlier.name == resource.name

    # An application factory that runs twice declares its databases twice. The later declaration wins.
    for earlier in node.registrar.withdraw(is_replaced):
        if earlier is not resource and isinstance(earlier, Resource):
            earlier.close()
    if isinstance(resource, FrameworkResource):
        resource.attach(AutoEnlisterFinder(node))  # the ORM now joins this cluster object's transactions automatically
    patches.check()  # raises if a patch of another library, on which safety depends, does not fit its version
    node.registrar.declare(Registration(resource, register))
    # A process with a database may join the transactions of remote callers, so prepare its web server for that.
    triggers.MAY_BE_CALLEE.fire()


def service_decorator(
    node: ClusterNode, name: str, directory: str | os.PathLike[str] | None, *, is_async: bool
) -> Callable[[T], T]:
    """Return the decorator that declares a service. See `Cluster.participant`."""
    name = check_service_name(name)
    # A service records its prepared transactions in a journal. If the node keeps journals in memory (None), as
    # `Cluster.local` does, then `directory` is ignored.
    journal_directory = node.journal_directory
    if journal_directory is not None and directory is not None:
        check_data_path(directory, f"the directory of the service {name!r}")
        journal_directory = os.fspath(directory)

    def declare(target: T) -> T:
        handler = target() if isinstance(target, type) else target
        operations_of(name, handler, is_async=is_async)  # raises if the object is not a valid service
        triggers.MAY_BE_CALLEE.fire()  # as in `declare_resource`

        def register() -> None:
            node.component(Host).add(name, handler, journal_directory, is_async=is_async)

        node.registrar.declare(Registration(f"service {name!r}", register, is_service=True))
        if isinstance(target, type):
            remember_service_name(target, name)  # so that `Cluster.service` can find the name from the class
        return target

    return declare
