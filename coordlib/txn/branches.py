"""
The contract between the commit protocol and the resources that take part in it, such as databases.

To commit, each branch first votes in `prepare`, and the cluster then records the decision to commit. If a process dies
and leaves a branch prepared, recovery finds the branch through its resource, and finishes it as decided.

An adapter subclasses `Resource` and `Branch`, or `AsyncResource` and `AsyncBranch` if it has an asyncio driver too.
Adapters for databases are in `coordlib.databases`; applications may write their own, with the names that it exports.
"""

from __future__ import annotations

from abc import ABC, abstractmethod
from collections.abc import Callable, Collection
from enum import Enum
from typing import Generic, NamedTuple, TypeVar

from coordlib.config.model import plain_name
from coordlib.credentials import redact
from coordlib.errors import UsageError
from coordlib.operations.parallel import Stages
from coordlib.operations.request import Do
from coordlib.txn.gtid import resource_tag

__all__ = [
    "AsyncBranch",
    "AsyncResource",
    "Branch",
    "BranchFailed",
    "BranchHeuristic",
    "BranchUnknown",
    "ConnectedTooLate",
    "Finish",
    "LockAwareBranch",
    "PreparedBranch",
    "Recoverable",
    "Resource",
    "ResourceBusy",
    "RowLock",
    "StagedBranch",
    "Vote",
]

C = TypeVar("C")
A = TypeVar("A")


# -- results and errors --------------------------------------------------------------------------------------


class Vote(Enum):
    """A branch's answer to `prepare`. A branch votes NO by raising `BranchFailed`."""

    YES = "yes"  # the branch is durably prepared, and can still commit or roll back
    READ_ONLY = "read-only"  # the branch wrote nothing, and has already ended


class Finish(Enum):
    """
    The result of recovery's attempt to commit or roll back a prepared branch.

    As in X/Open XA, an outcome is *heuristic* if the branch was ended outside the protocol, for example by an operator.
    """

    DONE = "done"
    ALREADY = "already"  # it had already finished in line with the decision
    HEURISTIC_ROLLBACK = "heuristic-rollback"  # rolled back by hand, although the decision was to commit
    HEURISTIC_COMMIT = "heuristic-commit"  # committed by hand, although the decision was to roll back
    HAZARD = "hazard"  # the branch has vanished, and there is no proof of how it ended
    UNVERIFIED = "unverified"  # it has vanished in a failover, and there is no proof that it ended as decided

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


class ConnectedTooLate(Exception):
    """Raised instead of beginning a branch if the deadline has passed. The connection is back in its pool."""


class PreparedBranch(NamedTuple):
    """A prepared branch, as listed by the resource that stores it."""

    gtid: bytes
    bqual: bytes  # made by `BranchName.pack`
    detail: str  # the database's own name for the branch, shown to operators


class RowLock(NamedTuple):
    """A grant of one of the cluster's locks, which protects the rows that a transaction reads and writes under it."""

    cluster: bytes  # the unique id of the lock's cluster
    name: bytes
    token: int
    is_shared: bool  # whether it is a read lock


# -- resources -----------------------------------------------------------------------------------------------


class Recoverable(ABC):
    """
    The part of a `Resource` that recovery uses.

    Only the stores that applications cannot enlist, such as a service's journal, derive from it directly.
    """

    can_prepare: bool = True
    """
    Whether the resource supports two-phase commit.

    If not, it must be alone in its transaction, and its branches are only asked to commit in one phase or to roll back.
    """

    def __init__(self, name: str) -> None:
        if not name:
            raise UsageError("a resource needs a name: the same on every node that reaches the same database")
        if (shown := redact(str(name))) != str(name):
            raise UsageError(
                f"the resource's name {shown!r} contains a credential, which would then appear in logs. "
                'Pass a name such as "orders" first, and then the connection settings'
            )
        self.name = plain_name(name)
        self.tag = resource_tag(self.name)

    def __repr__(self) -> str:
        return f"<{type(self).__name__} {self.name!r}>"

    @abstractmethod
    def prepared(self) -> list[PreparedBranch]:
        """
        Return the prepared branches that belong to this resource and cluster.

        Leave out those of other clusters, resources and programs, because recovery would roll them back.

        Raises:
            Exception: The resource is currently unreachable. Recovery tries again later.
        """

    @abstractmethod
    def finish(self, branch: PreparedBranch, commit: bool) -> Finish:
        """
        Commit or roll back a prepared branch. It is safe to call this more than once.

        If the branch no longer exists, the result must be HAZARD unless the resource can prove how the branch ended.
        If it should commit and is known to be on an unrelated server, raise an exception, so that it stays in the log.

        Raises:
            ResourceBusy: The branch cannot be finished yet.
            Exception: The resource is currently unreachable. The branch is either still prepared, or has ended as
                requested.
        """

    def predates_failover(self, bqual: bytes) -> bool:
        """
        Return True if the resource is known to have failed over, or been restored, since a branch was prepared.

        Recovery normally rolls back a callee's prepared branch that the cluster does not expect, because its vote never
        arrived. But a failover can lose a commit and leave the branch prepared again, so if this method returns True,
        recovery reports the branch to the operators instead.

        Raises:
            Exception: The resource is currently unreachable. Recovery tries again later.
        """
        return False

    def is_any_unrelated(self, bquals: Collection[bytes]) -> bool:
        """
        Return True if any of these branches is known to have been prepared on a server that is unrelated to this one.

        Two databases then have the same resource name, which is reported to the operators. A primary and its replicas
        are related. By default, the resource cannot tell.

        Raises:
            Exception: The resource is currently unreachable.
        """
        return False

    def is_conflict(self, error: BaseException) -> bool:
        """Return True if `error` is a conflict, such as a deadlock, after which a retry may succeed."""
        return False

    def is_timeout(self, error: BaseException) -> bool:
        """Return True if a transaction's timeout can cause `error`. This is only called after the deadline."""
        return False


class Resource(Recoverable, Generic[C]):
    """
    The base class of databases and other stores that take part in transactions.

    Any store can take part if it can *prepare*: save a change durably without applying it, and later apply or discard
    it, even after a crash. You write two classes. The resource begins branches, and lets recovery finish those that a
    dead process has prepared. Its `Branch` is one transaction's work in the store. `C` is the type that
    `Transaction.enlist` returns.

    This outbox keeps messages in a SQLite table, from which another program would send the committed ones::

        import json
        import sqlite3
        from collections.abc import Callable
        from contextlib import closing
        from typing import Any

        import coordlib
        from coordlib.databases import Branch, BranchHeuristic, Finish, PreparedBranch, Resource, Vote

        def query(sql: str, *values: object) -> list[Any]:
            with closing(sqlite3.connect("outbox.db", isolation_level=None)) as connection:
                connection.execute("PRAGMA synchronous = EXTRA")
                return connection.execute(sql, values).fetchall()

        class Outbox(Resource[list[str]]):  # enlist() returns a list[str]
            def begin(self, gtid: bytes, bqual: bytes, remaining_s: Callable[[], float]) -> "Batch":
                return Batch(self, gtid, bqual)

            def prepared(self) -> list[PreparedBranch]:
                sql = "SELECT gtid, bqual FROM outbox WHERE (cluster, name, state) = (?, ?, 'prepared')"
                rows = query(sql, self.cluster, self.name)
                return [PreparedBranch(gtid, bqual, "outbox.db") for gtid, bqual in rows]

            def finish(self, branch: PreparedBranch, commit: bool) -> Finish:
                where, key = "WHERE (cluster, gtid, bqual) = (?, ?, ?)", (self.cluster, branch.gtid, branch.bqual)
                state = "committed" if commit else "rolled back"
                if query(f"UPDATE outbox SET state = ? {where} AND state = 'prepared' RETURNING 1", state, *key):
                    return Finish.DONE
                # Rows are never deleted, so a branch without one has not committed.
                was_committed = query(f"SELECT state FROM outbox {where}", *key) == [("committed",)]
                return Finish.found(was_committed, commit)

        class Batch(Branch[list[str]]):
            def __init__(self, outbox: Outbox, gtid: bytes, bqual: bytes) -> None:
                super().__init__(outbox, bqual, connection=[])
                self.outbox, self.gtid = outbox, gtid

            def prepare(self) -> Vote:
                if not self.connection:
                    return Vote.READ_ONLY
                self._save("prepared")
                return Vote.YES

            def commit_one_phase(self) -> None:  # replaces prepare() if there is no other participant or lock
                self._save("committed")

            def commit(self) -> None:
                self._finish(commit=True)

            def rollback(self) -> None:
                self._finish(commit=False)

            def _save(self, state: str) -> None:
                key = self.outbox.cluster, self.outbox.name, self.gtid, self.bqual
                query("INSERT INTO outbox VALUES (?, ?, ?, ?, ?, ?)", *key, state, json.dumps(self.connection))

            def _finish(self, commit: bool) -> None:
                result = self.outbox.finish(PreparedBranch(self.gtid, self.bqual, "outbox.db"), commit)
                if result not in (Finish.DONE, Finish.ALREADY):
                    raise BranchHeuristic(result, "the row was changed by hand")

        query("CREATE TABLE outbox (cluster, name, gtid, bqual, state, messages)")

        with coordlib.local() as cluster:
            outbox = cluster.resource(Outbox("outbox"))
            with cluster.transaction() as tx:
                cluster.map("orders")["o-1"] = "placed"
                tx.enlist(outbox).append("Thank you!")

    The methods may block, but each needs a timeout. Several threads may call them at the same time, and another process
    may finish the same branch concurrently.

    The other methods are optional, but a store that reads from snapshots must override `Branch.has_snapshot`. If the
    store has an asynchronous driver, derive from `AsyncResource` and `AsyncBranch`. Otherwise, asynchronous
    transactions call your methods on threads.

    Attributes:
        name: The name of the resource, which must be the same in every process that uses the same store.
        tag: A short hash of the name.
    """

    _cluster: bytes | None = None

    @property
    def cluster(self) -> bytes:
        """A short tag that identifies the cluster. Store it with each prepared branch, for use in `prepared`."""
        if self._cluster is None:
            raise UsageError(f"resource {self.name!r} is not open: register it with the cluster first")
        return self._cluster

    def open(self, cluster: bytes) -> None:
        """
        Associate the resource with a cluster. coordlib calls this before it uses the resource.

        This must not connect, so that an application can start while its database is down.
        """
        self._cluster = cluster

    def close(self) -> None:
        """Close any idle connections. coordlib calls this when another resource replaces this one."""

    def capacity(self) -> int | None:
        """
        Return the size of the resource's connection pool, or None if there is no limit.

        coordlib uses it to limit how many requests this process serves as a callee at the same time.
        """
        return None

    def extend_pool(self) -> Callable[[], None]:
        """
        Let the pool open one connection beyond its `capacity`, and return a function that withdraws the permission.

        coordlib calls this when it has to reserve a connection for a transaction, and the pool has none to spare. It
        must not block.
        """
        return lambda: None

    @abstractmethod
    def begin(self, gtid: bytes, bqual: bytes, remaining_s: Callable[[], float]) -> Branch[C]:
        """
        Begin a branch on one of the resource's own connections.

        Args:
            gtid: The global id of the transaction.
            bqual: The branch qualifier, which identifies the branch within the transaction.
            remaining_s: Returns the number of seconds until the transaction's timeout.

        Raises:
            Exception: Nothing was begun. The exception reaches the caller of `Transaction.enlist`.
        """

    def enlist(self, connection: C, gtid: bytes, bqual: bytes, remaining_s: Callable[[], float]) -> Branch[C]:
        """Begin a branch on the connection that the application passed as `using`. By default, raise `UsageError`."""
        raise self._using_unsupported_error()

    def _using_unsupported_error(self) -> UsageError:
        return UsageError(f"{self!r} opens its own connections: enlist it without using=...")


class AsyncResource(Resource[C], Generic[C, A]):
    """
    A resource that also has an asynchronous driver. `A` is the type that `AsyncTransaction.enlist` returns.

    Recovery runs on threads, so `prepared` and `finish` still block.
    """

    @abstractmethod
    async def abegin(self, gtid: bytes, bqual: bytes, remaining_s: Callable[[], float]) -> AsyncBranch[A]:
        """Begin a branch in the running event loop. See `Resource.begin`."""

    async def aenlist(
        self, connection: A, gtid: bytes, bqual: bytes, remaining_s: Callable[[], float]
    ) -> AsyncBranch[A]:
        """Begin a branch on the application's asynchronous connection. See `Resource.enlist`."""
        raise self._using_unsupported_error()


# -- branches ------------------------------------------------------------------------------------------------


class Branch(ABC, Generic[C]):
    """
    The work that one transaction does in one resource, within this process.

    A subclass implements `prepare`, `commit_one_phase`, `commit` and `rollback`. Each method may block for up to the
    transaction's timeout. Calls can come from any thread, but are never concurrent.

    A branch goes through the following states, and only receives the calls that are shown::

        active ──prepare──▶ YES: prepared ──commit──▶ committed
           │        │               └─────rollback──▶ rolled back
           │        ├─────▶ READ_ONLY: ended
           │        └─────▶ BranchFailed: rolled back
           ├──commit_one_phase──▶ committed, or BranchFailed: rolled back, or BranchUnknown
           └──rollback──▶ rolled back

    `commit` and `rollback` may be repeated, so they must be idempotent.

    Attributes:
        resource: The resource that began the branch.
        bqual: The branch qualifier that was passed to `Resource.begin`.
        connection: The object through which the application works in the branch.
    """

    def __init__(self, resource: Recoverable, bqual: bytes, connection: C) -> None:
        self.resource = resource
        # The branch may append a few bytes that later help recovery to tell how it ended. The commit protocol
        # therefore reads this attribute only after the vote.
        self.bqual = bqual
        self.connection = connection

    @abstractmethod
    def prepare(self) -> Vote:
        """
        Prepare the branch and return its vote. Everything needed to commit must be durable before YES is returned.

        Raises:
            BranchFailed: The branch has rolled back.
            Exception: The branch may or may not be prepared. `rollback` is called next.
        """

    @abstractmethod
    def commit_one_phase(self) -> None:
        """
        Commit the branch without preparing it first.

        Raises:
            BranchFailed: The branch has rolled back.
            BranchUnknown: The database's reply was lost. Any other exception is treated in the same way, so never raise
                after a successful commit.
        """

    @abstractmethod
    def commit(self) -> None:
        """
        Commit the prepared branch. This is only called after a vote of YES, and may be called more than once.

        Raises:
            BranchHeuristic: The branch has ended contrary to the decision, or has vanished with no proof of its
                outcome.
            Exception: The resource is unreachable. Recovery will finish the branch.
        """

    @abstractmethod
    def rollback(self) -> None:
        """
        Roll back the branch, whether or not it is prepared.

        This may be called more than once, and raises the same errors as `commit`. It must do nothing if the branch has
        ended by voting READ_ONLY, or in a `commit_one_phase` whose reply was lost.
        """

    def has_snapshot(self) -> bool:
        """
        Return True if later reads could miss changes that other transactions have already committed.

        You must override this if the database can read from a snapshot. coordlib asks when the transaction acquires a
        lock, because a snapshot would hide the writes of the lock's previous holder. A result of True makes the
        transaction fail with a conflict, so in that case the check may leave the branch unable to commit.
        """
        return False

    def has_written(self) -> bool:
        """
        Return True unless the branch has certainly written nothing.

        coordlib asks when the application releases a database's advisory lock before the commit, because the lock's
        next holder would miss any writes. If the resource cannot prepare, you must override this to use it in a
        read-only transaction.
        """
        return True

    def abandon(self) -> None:
        """
        Stop using the application's connection, because the branch will be finished in the background.

        You must override this if the resource implements `enlist`. It must neither block nor raise.
        """


class AsyncBranch(Branch[C]):
    """
    A branch on an asynchronous connection. Its coroutines run in the event loop that owns the connection.

    It needs the blocking methods too. Other threads call them, for example when a callee receives the outcome.
    """

    @abstractmethod
    async def aprepare(self) -> Vote:
        """Prepare the branch and return its vote. See `Branch.prepare`."""

    @abstractmethod
    async def acommit_one_phase(self) -> None:
        """Commit the branch without preparing it first. See `Branch.commit_one_phase`."""

    @abstractmethod
    async def acommit(self) -> None:
        """Commit the prepared branch. See `Branch.commit`."""

    @abstractmethod
    async def arollback(self) -> None:
        """Roll back the branch. See `Branch.rollback`."""

    @abstractmethod
    async def ahas_snapshot(self) -> bool:
        """Return True if the branch reads from a snapshot. See `Branch.has_snapshot`."""


class LockAwareBranch(Branch[C]):
    """
    A branch that may commit in one phase although its transaction has locks. It is not part of the public contract.

    Any other branch is then prepared if it can be, so that the cluster pins the locks. See `coordlib.txn.locks`.
    """

    def wait_step(self, locks: Collection[RowLock]) -> Do | None:
        """Return a step that waits for the one-phase commits of earlier holders of `locks`, if there can be any."""
        return None

    def secure_step(self, locks: Collection[RowLock]) -> Do:
        """
        Return a step that makes later holders of `locks` wait for the branch's one-phase commit.

        Its result is True if `commit_one_phase` may follow, and False if `prepare` must. It commits nothing, and raises
        the errors of `prepare`.
        """
        return Do(lambda: True)


class StagedBranch(Branch[C]):
    """
    A branch whose driver may be able to send without waiting, which lets one thread drive several branches at once.

    `Stages` is a blocking call written as a generator, which yields after it has sent a message and before it waits for
    the reply. Creating the generator must do no I/O. When resumed, it may wait only for the reply to its last message.
    """

    def prepare_stages(self) -> Stages | None:
        """Return the stages of `prepare`, or None if that method has to be called instead."""
        return None

    def commit_stages(self) -> Stages | None:
        """Return the stages of `commit`, or None if that method has to be called instead."""
        return None
