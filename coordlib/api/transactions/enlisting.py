"""
Adding a database to a transaction with `Transaction.enlist`. For ORMs, see `auto_enlisting`.

The first call for a resource opens a branch (see `opening`), and later calls get the same one. Instead of a resource,
the application may also pass a `Branch` that it has begun itself, which the transaction then *adopts*.

The parameter `scope` is the transaction's state in this process. `using` is the application's own connection, or `...`
if the resource should provide one.
"""

from __future__ import annotations

from typing import Any

from coordlib.api.base import ensure_running
from coordlib.api.context.scope import Scope
from coordlib.api.transactions.auto_enlisting import AutoEnlister
from coordlib.api.transactions.coordinator import Coordinator
from coordlib.api.transactions.opening import aopen_branch, branch_of, open_branch
from coordlib.errors import UsageError
from coordlib.operations.request import OpGen
from coordlib.txn.branches import Branch, Resource
from coordlib.txn.orms import FrameworkBranch
from coordlib.txn.participants import label_of

__all__ = ["aenlist", "enlist"]


def enlist(scope: Scope, resource: Resource[Any] | Branch[Any], using: object) -> object:
    """Add `resource` to the transaction, and return its connection or session. This implements `Transaction.enlist`."""
    # In a callee, a `UsageError` here also prevents the commit. A web framework may turn that error into a response, so
    # the application that commits might never see it.
    with scope.refusing_if_callee():
        if not isinstance(resource, Resource):
            return scope.node.run(_adopt_gen(scope, resource, using))
        if (branch := _find_enlisted(scope, resource, using)) is None:
            branch = open_branch(scope, resource, using)
        return _connection_of(scope, branch)


async def aenlist(scope: Scope, resource: Resource[Any] | Branch[Any], using: object) -> object:
    """
    Add `resource` to the transaction, and return its connection or session.

    This implements `AsyncTransaction.enlist`.
    """
    with scope.refusing_if_callee():
        if not isinstance(resource, Resource):
            return await scope.node.arun(_adopt_gen(scope, resource, using))
        if (branch := _find_enlisted(scope, resource, using)) is None:
            branch = await aopen_branch(scope, resource, using)
        return _connection_of(scope, branch)


def _adopt_gen(scope: Scope, branch: object, using: object) -> OpGen[Branch[Any]]:
    """Add a branch that the application has begun itself, and return it."""
    if not isinstance(branch, Branch):
        raise UsageError(
            "enlist() takes a resource that was given to cluster.resource(...), or a coordlib.databases.Branch; got "
            f"{type(branch).__name__}. Pass your own connection as `using`"
        )
    if using is not ...:
        raise UsageError("a branch already has its connection: enlist it without using=...")
    yield from scope.node.component(Coordinator).ensure_gtid_gen(scope)
    if branch_of(scope, branch) is None:
        scope.work.enlist(branch)
    scope.effects.note_driver(label_of(branch.resource.name))
    return branch


def _find_enlisted(scope: Scope, resource: Resource[Any], using: object) -> Branch[Any] | None:
    """Check `using`, and return the branch of `resource` if it is already enlisted."""
    ensure_running(scope.node)  # the cluster object may have been closed during the block
    if using is None:  # Django's `connection.connection` is None until Django has connected
        raise UsageError(
            "`using` is None: give an open connection, or leave it out. For Django's ORM, register "
            "coordlib.databases.Django instead"
        )
    branch = branch_of(scope, resource)
    if branch is None:
        return None
    has_own_connection = using is not ...
    if has_own_connection and using is not _connection_of(scope, branch):
        raise UsageError(f"{resource!r} is already enlisted, on another connection")
    return branch


def _connection_of(scope: Scope, branch: Branch[Any]) -> object:
    """Return the connection or session that the application works with."""
    if isinstance(branch, FrameworkBranch):
        return branch.session_for(AutoEnlister(scope))
    scope.effects.note_driver(label_of(branch.resource.name))
    return branch.connection
