"""The contract between commit and the resources that take part: databases, service journals.

A *resource* stores data and outlives transactions. A *branch* is one transaction's work in one resource. Adapters for
databases are in `coordlib.txn.resources`; applications may write their own.

States of a branch. Only the drawn calls are made::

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
    """A branch's answer to `prepare`. To vote NO, it raises `BranchFailed`."""

    YES = "yes"  # prepared: durable, and able to commit or roll back
    READ_ONLY = "read-only"  # it wrote nothing, and has ended


class Finish(Enum):
    """How a prepared branch ended when recovery finished it."""

    DONE = "done"
    ALREADY = "already"  # finished before, as decided
    HEURISTIC_ROLLBACK = "heuristic-rollback"  # rolled back by hand, but decided to commit
    HEURISTIC_COMMIT = "heuristic-commit"  # committed by hand, but decided to roll back
    HAZARD = "hazard"  # gone, with no proof of how it ended

    @classmethod
    def found(cls, was_committed: bool | None, commit: bool) -> Finish:
        """Compare how a branch has already ended, or None if there is no proof, with the decision to commit or not."""
        if was_committed is None:
            return cls.HAZARD
        if was_committed == commit:
            return cls.ALREADY
        return cls.HEURISTIC_COMMIT if was_committed else cls.HEURISTIC_ROLLBACK


class BranchFailed(Exception):
    """
    A vote of NO: the branch is not committed. It has rolled back, or does so when its connection closes.

    Attributes:
        for_caller: An error that the commit raises instead of TransactionAborted, such as the one of an ORM's own commit.
    """

    for_caller: Exception | None = None


class BranchUnknown(Exception):
    """A one-phase commit may or may not have taken effect."""


class BranchHeuristic(Exception):
    """A prepared branch was ended against the decision, or has vanished without proof. `finish` says which."""

    def __init__(self, finish: Finish, message: str) -> None:
        super().__init__(message)
        self.finish = finish


class ResourceBusy(Exception):
    """A branch cannot be finished yet, because another process is finishing it or its connection is still open."""


class PreparedBranch(NamedTuple):
    """A prepared branch as its resource lists it."""

    gtid: bytes
    bqual: bytes  # made by `BranchName.pack`
    detail: str  # the database's own name for it, for people


class Enlistable(Generic[C, A]):
    """A base class that tells type checkers what `enlist` returns for a resource: to a thread, and to a task."""


class Resource(Protocol):
    """
    A database or journal, as recovery sees it.

    All methods block. They are called on any thread, one at a time.

    A resource without two-phase commit, such as SQLite, sets the optional attribute `can_prepare` to False. It must then be
    the only thing that its transaction uses, and its branches are only asked to commit in one phase or to roll back.

    Attributes:
        name: The name in the decision's list of branches. Every node that reaches the same store uses the same name.
        tag: `gtid.resource_tag(name)`.
    """

    @property
    def name(self) -> str: ...

    @property
    def tag(self) -> bytes: ...

    def prepared(self) -> list[PreparedBranch]:
        """
        List this cluster's prepared branches: our format id, our cluster's tag, this very database.

        Raises:
            Exception: The resource cannot be reached now. Recovery tries again later.
        """

    def finish(self, branch: PreparedBranch, commit: bool) -> Finish:
        """
        Commit or roll back a prepared branch. Idempotent.

        If the branch is gone, the result must be HAZARD unless the resource can prove how it ended.

        Raises:
            ResourceBusy: This branch cannot be finished yet.
            Exception: The resource cannot be reached now. The branch is still prepared, or has ended as asked.
        """


class Branch(Protocol):
    """
    One transaction's work in one resource, in this process.

    All methods block, at most until the transaction's timeout. They are called one at a time, on any thread.

    Attributes:
        bqual: `BranchName.pack` of this branch, unique in the transaction. `prepare` may append evidence to it, so the
            decision's list takes it after the vote.

    A branch that runs code of the application before its vote, as an ORM does, has `needs_flush` and `flush()`, and
    `needs_seal` and `seal()`. The methods are called in the caller's context, inside of the transaction: `flush` whenever it
    is needed, `seal` when no branch needs a flush. A service's branch is only flushed, after each call. An error of
    theirs aborts the transaction, and reaches the caller as it is.

    A branch whose work involves the objects of an ORM sets `is_orm` to True. `@transactional` then does not run its function
    again by default. A branch that has `mark_as_callee()` gets that call if another application will decide the outcome.

    A branch whose driver can send without waiting may have `in_stages(method) -> Stages | None`. It does nothing yet, and
    returns "prepare" or "commit" as `coordlib.ops.parallel.Stages`. Then one thread serves several branches at once. A
    stage may wait only for the answer to the one before it. None: call the method itself.

    A branch on a connection of the application may have `abandon()`, which must neither block nor raise. It is called before
    the branch is left to the background. The application then continues, so the branch must no longer share the connection.

    If its database can read from a snapshot, it must have `has_snapshot() -> bool`: whether later reads may miss what others
    have committed by now. A lock that is taken then is a conflict. After True the branch need not be able to commit.
    """

    @property
    def resource(self) -> Resource: ...

    @property
    def bqual(self) -> bytes: ...

    def prepare(self) -> Vote:
        """
        Vote. Before it returns YES, everything that commit needs is durable.

        Raises:
            BranchFailed: The branch has rolled back.
            Exception: The branch may be prepared. It is rolled back next.
        """

    def commit_one_phase(self) -> None:
        """
        Commit without prepare.

        Raises:
            BranchFailed: The branch has rolled back.
            BranchUnknown: The answer was lost. Any other exception counts as this one, so never raise after a commit.
        """

    def commit(self) -> None:
        """
        Commit the prepared branch. Idempotent. Called only after a vote of YES.

        Raises:
            BranchHeuristic: It was ended against the decision, or has vanished without proof.
            Exception: The resource cannot be reached. Recovery finishes the branch.
        """

    def rollback(self) -> None:
        """Roll back, prepared or not. Idempotent. Raises the same errors as `commit`."""


@runtime_checkable
class AsyncBranch(Branch, Protocol):
    """A branch on an asynchronous connection. Its coroutines run in the task that owns the connection."""

    def aprepare(self) -> Awaitable[Vote]: ...

    def acommit_one_phase(self) -> Awaitable[None]: ...

    def acommit(self) -> Awaitable[None]: ...

    def arollback(self) -> Awaitable[None]: ...
