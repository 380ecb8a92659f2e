"""Find the caller's transaction, and add branches of databases to it.

`tx` is a transaction of either face. `using` is the application's connection, or `...` for none.
None is refused: Django has it for a connection that is not open.
"""

from __future__ import annotations

import asyncio
import functools
from collections.abc import Callable
from typing import Any, TypeVar, cast

from coordlib import fork
from coordlib.api.core.base import Node
from coordlib.api.core.write_buffer import enclosing
from coordlib.errors import UsageError
from coordlib.ops.request import Do, OpGen, Together
from coordlib.txn.branches import Branch
from coordlib.txn.participants import LocalParticipant, check_can_prepare
from coordlib.txn.transaction import TransactionRecord

__all__ = ["aenlist", "connection_to", "current_as", "enlist", "find_current"]

X = TypeVar("X")


def find_current(node: Node) -> Any:
    """The transaction of this handle that the caller is in. It may have ended."""
    found = enclosing(node)
    transaction = None if found is None else found.transaction
    # A forked child is not in the transaction of its parent.
    return transaction if transaction is not None and transaction._process is fork.process() else None


def current_as(kind: type[X], node: Node) -> X:
    """See `Cluster.current_transaction`."""
    found = find_current(node)
    if found is None:
        raise UsageError(
            "there is no transaction here: call this inside of one, and on the handle that began it"
        )
    found._require_active()
    if isinstance(found, kind):
        return found
    # A service's `async def` is in a transaction for threads.
    face = cast(Any, kind)(node, found._options)
    face._joined, face._is_block, face.is_remote = found, True, found.is_remote
    return cast(X, face)


def enlist(tx: Any, resource: Any, using: Any) -> Any:
    """See `Transaction.enlist`. It blocks."""
    record = tx._node.run(tx._outermost._name_gen())
    known = _find_enlisted(record, resource, using)
    if known is not None:
        return known
    branch = _branch_maker(tx, record, resource, using, "")()
    try:
        _add_branch(tx, record, branch)
    except BaseException:
        branch.rollback()
        raise
    return _connection_of(branch)


async def aenlist(tx: Any, resource: Any, using: Any) -> Any:
    """See `AsyncTransaction.enlist`."""
    record = await tx._node.arun(tx._outermost._name_gen())
    known = _find_enlisted(record, resource, using)
    if known is not None:
        return known
    if hasattr(resource, "abegin"):
        branch = await _branch_maker(tx, record, resource, using, "a")()
    elif using is ...:
        branch = await _begin_in_thread(tx, _branch_maker(tx, record, resource, using, ""))
    else:
        branch = await tx._node.arun(_begin_shared_gen(_branch_maker(tx, record, resource, using, "")))
    try:
        _add_branch(tx, record, branch)
    except BaseException:
        await (branch.arollback() if hasattr(branch, "arollback") else asyncio.to_thread(branch.rollback))
        raise
    return _connection_of(branch)


def connection_to(tx: Any, resource: Any, *, may_enlist: bool) -> Any:
    """The connection of a resource that takes part by itself. None: it does not take part yet, and must not begin to."""
    if tx.has_ended and not may_enlist:
        return None
    known = _find_enlisted(tx._require_active(), resource, ...)
    return enlist(tx, resource, ...) if known is None and may_enlist else known


def _find_enlisted(record: TransactionRecord, resource: Any, using: Any) -> Any:
    """
    What `enlist` returns if it needs no new branch: `resource` is a branch, or takes part already. Else None.
    """
    if using is None:
        raise UsageError(
            "`using` is None: give an open connection, or leave it out. For Django's ORM, register "
            "coordlib.txn.resources.Django instead"
        )
    is_branch = not hasattr(resource, "begin")
    if is_branch and not hasattr(resource, "commit_one_phase"):
        raise UsageError(
            f"enlist() takes what was given to cluster.resource(...), or a branch; got {type(resource).__name__}. A "
            "connection of yours goes into `using`"
        )
    for participant in record.participants:
        if not isinstance(participant, LocalParticipant):
            continue
        if participant.branch is resource or participant.branch.resource is resource:
            if using is not ... and using is not _connection_of(participant.branch):
                raise UsageError(f"{resource!r} takes part already, on another connection")
            return resource if is_branch else _connection_of(participant.branch)
    if is_branch:
        record.enlist(cast(Branch, resource))
        return resource
    return None


def _branch_maker(
    tx: Any, record: TransactionRecord, resource: Any, using: Any, flavour: str
) -> Callable[[], Any]:
    """The function that begins a new branch: `begin` of the resource, or its `enlist` for the connection `using`."""
    gtid, bqual, left = record.gtid, tx._outermost._new_branch(record, resource), _seconds_left(tx, record)
    # Not `partial`: Python looks for signals when that returns, and the new branch would be lost.
    if using is ...:
        return lambda: getattr(resource, f"{flavour}begin")(gtid, bqual, left)
    enlist = getattr(resource, f"{flavour}enlist", None)
    if enlist is None:
        raise UsageError(f"{resource!r} makes its connections itself: enlist it without using=...")
    return lambda: enlist(using, gtid, bqual, left)


def _seconds_left(tx: Any, record: TransactionRecord) -> Callable[[], float]:
    clock = tx._node.clock
    return lambda: max(0, record.expires_ms - clock()) / 1000


def _add_branch(tx: Any, record: TransactionRecord, branch: Branch) -> None:
    """
    Raises:
        UsageError: The transaction has ended meanwhile, or has too many branches.
        ResourceNotTwoPhase: The transaction would need two-phase commit, and one of its resources cannot prepare.
    """
    tx._require_active()
    buffer = tx._outermost._buffer
    if buffer.is_used:
        check_can_prepare(branch.resource)
    record.enlist(branch)
    if not getattr(branch.resource, "can_prepare", True):
        buffer.refuse_use = functools.partial(check_can_prepare, branch.resource)


def _begin_shared_gen(begin: Callable[[], Branch]) -> OpGen[Branch]:
    """Begin on the application's connection. A cancelled task waits for the rollback, because it may go on to use that."""
    begun: list[Branch] = []
    try:
        yield Do(lambda: begun.append(begin()))
    except asyncio.CancelledError:
        if begun:
            yield Together([Do(begun[0].rollback)])  # its error must not replace the cancellation
        raise
    return begun[0]


async def _begin_in_thread(tx: Any, begin: Callable[[], Any]) -> Any:
    """If cancelled, roll the branch back in the background as soon as it has begun."""
    future = asyncio.get_running_loop().run_in_executor(None, begin)
    try:
        return await asyncio.shield(future)
    except asyncio.CancelledError:
        future.add_done_callback(functools.partial(_roll_back_late, tx))
        raise


def _roll_back_late(tx: Any, future: asyncio.Future[Any]) -> None:
    if not future.cancelled() and future.exception() is None:
        tx._coordinator.roll_back(future.result())


def _connection_of(branch: Any) -> Any:
    """The connection or session that the application works with."""
    session = getattr(branch, "session", None)
    return branch.connection if session is None else session
