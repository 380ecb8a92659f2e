"""
The contract between the commit protocol and the resources that take part in it, such as databases and service journals.

A *resource* stores data and outlives transactions. A *branch* is one transaction's work in one resource. Adapters for
databases are in `coordlib.databases`; applications may write their own.

A branch goes through the following states, and only receives the calls that are shown::

    active ──prepare──▶ YES: prepared ──commit──▶ committed
       │        ├─────▶ READ_ONLY: ended           (idempotent)
       │        └─────▶ BranchFailed: rolled back
       │                     prepared ──rollback──▶ rolled back
       ├──commit_one_phase──▶ committed, or BranchFailed: rolled back, or BranchUnknown
       └──rollback──▶ rolled back                  (idempotent)
"""

from __future__ import annotations

from collections.abc import Awaitable
from enum import Enum
from typing import Generic, NamedTuple, Protocol, TypeVar, runtime_checkable

__all__ = [
    "AsyncBranch",
    "Branch",
    "BranchFailed",
    "BranchHeuristic",
    "BranchUnknown",
    "Enlistable",
    "Finish",
    "PreparedBranch",
    "Resource",
    "ResourceBusy",
    "Vote",
]

C = TypeVar("C")
A = TypeVar("A")


class Vote(Enum):
    """A branch's answer to `prepare`. A branch votes NO by raising `BranchFailed`."""

    YES = "yes"  # the branch is durably prepared, and can still commit or roll back
    READ_ONLY = "read-only"  # the branch wrote nothing, and has already ended


class Finish(Enum):
    """The result of recovery's attempt to commit or roll back a prepared branch."""

    DONE = "done"
    ALREADY = "already"  # it had already finished in line with the decision
    HEURISTIC_ROLLBACK = "heuristic-rollback"  # rolled back by hand, although the decision was to commit
    HEURISTIC_COMMIT = "heuristic-commit"  # committed by hand, although the decision was to roll back
    HAZARD = "hazard"  # the branch has vanished, and there is no proof of how it ended

    @classmethod
    def found(cls, was_committed: bool | None, commit: bool) -> Finish:
        """
        Classify a branch that has already ended, by comparing its actual outcome with the decision.

        Args:
            was_committed: Whether the branch was committed, or None if the resource cannot prove how it ended.
            commit: Whether the decision was to commit.
        """
        if was_committed is None:
            return cls.HAZARD
        if was_committed == commit:
            return cls.ALREADY
        return cls.HEURISTIC_COMMIT if was_committed else cls.HEURISTIC_ROLLBACK


class BranchFailed(Exception):
    """
    Raised by a branch to vote NO.

    The branch is not committed. It has either rolled back already, or will do so when its connection closes.

    Attributes:
        for_caller: An error for the commit to raise in place of `TransactionAborted`, such as the error that an ORM's
            own commit would have raised.
    """

    for_caller: Exception | None = None


class BranchUnknown(Exception):
    """Raised when a one-phase commit may or may not have taken effect."""


class BranchHeuristic(Exception):
    """
    Raised when a prepared branch has ended contrary to the decision, or has vanished with no proof of its outcome.

    The `finish` attribute distinguishes these cases.
    """

    def __init__(self, finish: Finish, message: str) -> None:
        super().__init__(message)
        self.finish = finish


class ResourceBusy(Exception):
    """Raised if a branch cannot be finished yet, because another process is finishing it or its connection is open."""


class PreparedBranch(NamedTuple):
    """A prepared branch, as listed by the resource that stores it."""

    gtid: bytes
    bqual: bytes  # made by `BranchName.pack`
    detail: str  # the database's own name for the branch, shown to operators


class Enlistable(Generic[C, A]):
    """
    A base class that tells type checkers what `enlist` returns for a resource.

    `C` is the type of connection or session in synchronous code, and `A` is its type in asynchronous code.
    """


class Resource(Protocol):
    """
    The interface that recovery uses to find and finish the prepared branches of a database or journal.

    All methods block. They may be called from any thread, but never concurrently.

    A resource that lacks two-phase commit, such as SQLite, sets the optional attribute `can_prepare` to False. It must
    then be the only thing that its transaction uses, and its branches are only ever asked to commit in one phase or to
    roll back.

    A resource may provide `is_timeout(error) -> bool`, which recognises the errors with which it enforces a
    transaction's timeout. It is only asked after the deadline. See `coordlib.timeouts`.

    Attributes:
        name: The name under which the decision lists this resource's branches. All nodes that use the same store must
            use the same name.
        tag: The short form of the name, `gtid.resource_tag(name)`.
    """

    @property
    def name(self) -> str: ...

    @property
    def tag(self) -> bytes: ...

    def prepared(self) -> list[PreparedBranch]:
        """
        Return the prepared branches that belong to this cluster.

        Only include branches in this database whose names carry coordlib's format id and this cluster's tag.

        Raises:
            Exception: The resource is currently unreachable. Recovery tries again later.
        """

    def finish(self, branch: PreparedBranch, commit: bool) -> Finish:
        """
        Commit or roll back a prepared branch. It is safe to call this more than once.

        If the branch no longer exists, the result must be HAZARD unless the resource can prove how the branch ended.

        Raises:
            ResourceBusy: The branch cannot be finished yet.
            Exception: The resource is currently unreachable. The branch is either still prepared, or has ended as
                requested.
        """


class Branch(Protocol):
    """
    The work that one transaction does in one resource, within this process.

    Each method may block for up to the transaction's timeout. Calls can come from any thread, but are never concurrent.

    Attributes:
        bqual: The packed `BranchName` of this branch, which is unique within the transaction. `prepare` may append data
            that helps recovery, so the commit protocol reads it only after the vote.

    A branch may also implement the following optional parts of the interface.

    A branch that runs application code before it votes, as an ORM does, may provide `flush()` and the property
    `needs_flush`. It is flushed at the end of the block or of each call of a service, in the caller's context and
    inside the transaction. If that raises an exception, the transaction is aborted and the exception reaches the caller
    unchanged. The property `has_unfinished_work` is True while the application still has to commit or roll back
    something in the branch.

    A branch whose work involves ORM objects sets `is_orm` to True, so that `@transactional` does not retry its function
    by default. If a branch has a `mark_as_callee` method, it is called when another application will decide the
    outcome.

    A branch whose driver can send without waiting may provide `in_stages(method) -> Stages | None`. Without doing any
    I/O yet, this returns the "prepare" or "commit" step as `coordlib.operations.parallel.Stages`, which lets one thread
    drive several branches at once. Each stage may wait only for the reply to the previous stage. If the result is None,
    the ordinary method is called instead.

    A branch that uses one of the application's connections may provide `abandon()`, which must neither block nor raise.
    It is called before the branch is handed over to background recovery. The application continues after that, so the
    branch must stop sharing the connection.

    A branch may provide `has_written() -> bool`. Without it, the branch is assumed to have written when the application
    releases an advisory lock. See `coordlib.txn.advisory`.

    If the database can read from a snapshot, the branch must provide `has_snapshot() -> bool`, which returns True if
    later reads could miss changes that other transactions have already committed. Acquiring a lock in that state counts
    as a conflict. Once it has returned True, the branch no longer needs to be able to commit.
    """

    @property
    def resource(self) -> Resource: ...

    @property
    def bqual(self) -> bytes: ...

    def prepare(self) -> Vote:
        """
        Prepare the branch and return its vote. Everything needed to commit must be durable before YES is returned.

        Raises:
            BranchFailed: The branch has rolled back.
            Exception: The branch may or may not be prepared. `rollback` is called next.
        """

    def commit_one_phase(self) -> None:
        """
        Commit the branch without preparing it first.

        Raises:
            BranchFailed: The branch has rolled back.
            BranchUnknown: The database's reply was lost. Any other exception is treated in the same way, so never raise
                after a successful commit.
        """

    def commit(self) -> None:
        """
        Commit the prepared branch. This is only called after a vote of YES, and may be called more than once.

        Raises:
            BranchHeuristic: The branch has ended contrary to the decision, or has vanished with no proof of its
                outcome.
            Exception: The resource is unreachable. Recovery will finish the branch.
        """

    def rollback(self) -> None:
        """
        Roll back the branch, whether or not it is prepared.

        This may be called more than once, and raises the same errors as `commit`.
        """


@runtime_checkable
class AsyncBranch(Branch, Protocol):
    """A branch on an asynchronous connection. Its coroutines run in the task that owns the connection."""

    def aprepare(self) -> Awaitable[Vote]: ...

    def acommit_one_phase(self) -> Awaitable[None]: ...

    def acommit(self) -> Awaitable[None]: ...

    def arollback(self) -> Awaitable[None]: ...
