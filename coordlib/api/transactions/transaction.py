"""
The public transaction classes: the `tx` of `with cluster.transaction() as tx`.

They delegate nearly everything to two objects:

* The `Lifecycle` begins and ends one `with` block, or one pair of `begin()` and `commit()`.
* The `Scope` is what all blocks and tasks of the transaction share in this process. Its `buffer` holds the reads and
  pending writes of maps, counters and streams. Its `work` holds the id, the deadline and the participants.
"""

from __future__ import annotations

from collections.abc import Callable
from contextlib import AbstractContextManager
from functools import partial
from typing import TYPE_CHECKING, Any, Literal, Self, TypeVar, overload

from coordlib.api.base import AsyncBlock, K, Node, Revision, V
from coordlib.api.context.guards import Guard, fence_of
from coordlib.api.context.hooks import Hook
from coordlib.api.context.lookup import current_scope
from coordlib.api.context.scope import Scope, ScopeRole
from coordlib.api.encoding.codec import Codec
from coordlib.api.maps.async_map import AsyncMap
from coordlib.api.maps.counters import AsyncCounter, Counter
from coordlib.api.maps.map import Map
from coordlib.api.on_commit.hook_registrar import HookRegistrar
from coordlib.api.streams.stream import AsyncStream, Stream
from coordlib.api.transactions import enlisting
from coordlib.api.transactions.calls.services import AsyncService, Service, service_for
from coordlib.api.transactions.initiator import join_or_begin
from coordlib.api.transactions.lifecycle import Lifecycle
from coordlib.api.transactions.options import Options
from coordlib.errors import UsageError
from coordlib.operations.request import run
from coordlib.operations.tasks import arun
from coordlib.txn.branches import AsyncResource, Branch, Resource
from coordlib.txn.work import Stage

if TYPE_CHECKING:
    from typing_extensions import TypeForm

__all__ = ["AsyncTransaction", "Transaction", "TransactionState", "current_transaction", "new_transaction"]

T = TypeVar("T")  # the class of a service
B = TypeVar("B", bound=Branch[Any])
C = TypeVar("C")  # a database connection or an ORM's session
TransactionT = TypeVar("TransactionT", bound="_TransactionBase")

TransactionState = Literal["new", Stage]
"""The values of `Transaction.state`: "new", and then the stages of the commit protocol."""


class _TransactionBase:
    """The properties and methods shared by `Transaction` and `AsyncTransaction`."""

    _is_async = False

    def __init__(self, lifecycle: Lifecycle) -> None:
        self._lifecycle = lifecycle

    def __repr__(self) -> str:
        return f"<coordlib.{type(self).__name__} {self.state}>"

    # -- its state

    @property
    def gtid(self) -> bytes:
        """The id of the transaction, which is empty until a database or a service takes part, or it fails."""
        if not self._lifecycle.has_begun:
            return b""
        work = self._lifecycle.scope.work
        return work.gtid or work.local_id  # a transaction that fails without a global id gets a local one

    @property
    def state(self) -> TransactionState:
        """The stage that the commit protocol has reached, such as "new", "active", "unknown" or "ended"."""
        return self._lifecycle.scope.work.stage if self._lifecycle.has_begun else "new"

    @property
    def revision(self) -> Revision:
        """The revision at which the transaction's replicated changes were committed, or 0 if it has not committed."""
        return Revision(self._lifecycle.scope.revision if self._lifecycle.has_begun else 0)

    @property
    def unfinished(self) -> tuple[str, ...]:
        """
        Descriptions of the participants that had not confirmed the commit when the block ended. It is normally empty.

        The transaction has committed, but its changes in these participants may remain invisible until recovery
        finishes them. Before it ends, the block waits two seconds for an unreachable participant. If a database hangs,
        the block waits until two seconds after the transaction's timeout. In a decorated function, read this property
        in an `on_commit` hook.
        """
        return self._lifecycle.scope.work.unfinished if self._lifecycle.has_begun else ()

    @property
    def is_remote(self) -> bool:
        """True if another application began the transaction, and this process is serving one of its calls."""
        return self._lifecycle.has_begun and self._lifecycle.scope.role is not ScopeRole.INITIATOR

    @property
    def notes(self) -> dict[Any, Any]:
        """
        A dict in which a service can keep data between its calls and its `prepare` method.

        It is local to this process.
        """
        return self._lifecycle.scope.work.notes

    @property
    def _scope(self) -> Scope:
        """The transaction's scope. Accessing it raises an error if the transaction is not running."""
        scope = self._lifecycle.scope
        scope.check_active()
        return scope

    def remaining(self) -> float:
        """Return the number of seconds until the timeout, after which the transaction can no longer commit."""
        scope = self._scope
        return max(0, scope.work.expires_ms - scope.node.clock()) / 1000

    # -- influencing the outcome

    def doom(self, reason: str = "doom() was called") -> None:
        """Prevent the transaction from committing. The end of the block then raises `TransactionAborted`."""
        self._scope.work.doom(str(reason) or "doom() was called")

    def fail(self, why: BaseException | str) -> None:
        """
        Report a failure that your code has caught, with the same effect as an exception that leaves a nested block.

        If this process has joined a remote caller's transaction and has written anything, it votes to abort. If it has
        written nothing, it votes read-only and reports the failure. After a request with an unsafe method, such as
        POST, the caller can then commit only if it was `expecting` that, and never after a 5xx. In any other
        transaction, this method is the same as `doom`. Pass the exception if you have it, so that a conflict is
        recognized.
        """
        self._scope.fail(why or "fail() was called")

    def guard(self, grant: Guard) -> None:
        """
        Make the cluster check a lock atomically with the decision to commit, as `guard=` on a write does.

        Locks that are held in or around a transaction need no guard. Use one for a grant that another thread holds, or
        if the lock's next holder reads PostgreSQL outside its own transactions, and so would not wait for a one-phase
        commit. A guard forces the decision to be recorded in the log, so the lock must be on the same shard as the
        transaction's maps, and every database must support two-phase commit.

        Even without a guard, a transaction with a single database keeps its commit from overlapping with the next
        holder of its locks:

        * On PostgreSQL, the commit holds an advisory lock, and the next holder's transaction waits for that lock before
          it reads. A holder that pauses during its commit delays the next holder until the paused transaction times
          out. A commit under more than 32 locks delays the holders of all locks.
        * Other databases commit in two phases, except for SQLite, whose transactions never overlap.

        This protection does not cover semaphores with several permits, or locks with `protects_rows=False`. On
        PostgreSQL, you also need a guard if the next holder reads through an HTTP or gRPC call, if the database role
        may not call `pg_advisory_xact_lock` and `pg_advisory_xact_lock_shared`, or if you break the lock with
        `force=True`.

        Raises:
            UsageError: Those conditions are not met, or another application began the transaction.
        """
        scope = self._scope
        if scope.role is not ScopeRole.INITIATOR:
            raise scope.refuse(
                "initiator-only",
                "a callee cannot add guards to its caller's transaction: take the lock inside of it instead",
            )
        fence = fence_of(grant, scope.node)  # the lock's shard, key and fencing token
        scope.buffer.bind_to_shard(fence.node)
        scope.buffer.guard((fence.key, fence.token))

    def savepoint(self) -> AbstractContextManager[None]:
        """
        Return a context manager for a part of the transaction that may fail on its own.

        If an exception leaves the `with` block, its changes to the replicated state, its hooks and its deferred tasks
        are discarded, and the exception propagates. A nested `atomic()` or `begin_nested()` does the same, except that
        it also undoes its own SQL, and keeps guards and `on_abort` hooks.

        After such an exception, the transaction can no longer commit if:

        * the block has run SQL that no nested `atomic()` or `begin_nested()` has rolled back;
        * the block has made a call that wrote (a hosted service votes once for all of its calls);
        * a transaction block nested inside it has failed;
        * a driver's connection is enlisted, because coordlib does not see the statements on that connection;
        * a task outside the block has written in the meantime, because that task's work is undone too.

        A session's `rollback()` or `close()` undoes only that session's SQL. It prevents the commit if another
        participant has done work since the session's first write. The exception is work that was done after the
        session's last statement failed, which counts as error handling. To avoid this problem, put only the SQL that
        may fail in `begin_nested()`, or put each whole attempt in a `savepoint()` block.

        Rolling back all the writes to a database also prevents the commit if the transaction did any other work before
        those writes. A get-or-create and a retried insert are exempt. To avoid this problem, do the other work after
        the writes.
        """
        return self._scope.savepoint()

    # -- hooks

    def before_commit(self, hook: Hook) -> None:
        """
        Register `hook` to be called at the end of the outermost block, just before the commit.

        The hook may still read and write. If it raises, the transaction aborts.

        Raises:
            TransactionRefused: The caller is a method of a hosted service.
        """
        HookRegistrar(self._lifecycle.scope).add("before_commit", hook)

    def on_commit(self, hook: Hook) -> None:
        """
        Register `hook` to be called after the transaction has committed.

        The hook runs outside the transaction. Its exceptions are logged instead of being raised.

        The hook also runs if the block raises `HeuristicOutcome`. After `TransactionOutcomeUnknown`, it runs in the
        background if the cluster's log shows that the transaction has committed. The log has no record of a transaction
        whose only participant is a single database or service. Up to 10,000 transactions can wait for their outcome in
        this way, each for up to an hour. `Cluster.close` waits for such a transaction until 5 s after its block has
        ended. Beyond these limits, the hooks are dropped with an error.

        If the task is cancelled during the commit, it still waits for the commit and then for the hooks. Each of these
        two waits ends 10 s after the transaction's deadline or the cancellation, whichever is later. Any remaining
        hooks are then dropped. They are also dropped if Ctrl-C interrupts a hook.

        The hooks of an `async with` block run in a task of their own, so they must call `remove()` on any
        `async_scoped_session` that they use. The hooks of a "requires_new" block run inside the outer transaction.

        In a hosted service or an HTTP callee, the hook runs in that process when the outcome arrives: on a new thread,
        or in the event loop of an `AsyncCluster`. The caller waits for such hooks for up to a second.

        A hook that runs on another thread still has the context variables of the code that registered it, Flask's
        `current_app`, and any declared thread-locals. In a Django callee, it also has the django-tenants tenant, and
        any PostgreSQL search path, role, time zone and custom variables that the request has set without `LOCAL`. After
        an unknown outcome, the hook has the tenant but none of these PostgreSQL settings.

        If the transaction was begun by an event handler, and the hook raises an error that indicates an outage, such as
        an `OSError`, that attempt to handle the event fails and the hook is called again.
        """
        HookRegistrar(self._lifecycle.scope).add("on_commit", hook)

    def on_abort(self, hook: Hook) -> None:
        """
        Register `hook` to be called once the transaction is known to have aborted.

        The hook runs outside the transaction. Its exceptions are logged instead of being raised.

        In an HTTP callee, the hook also runs if only this request has failed and the caller commits without it. In a
        hosted service, it runs once the service's work has been rolled back, even if the method has raised.
        """
        HookRegistrar(self._lifecycle.scope).add("on_abort", hook)

    # -- `async with`, which a `Transaction` supports too

    async def __aenter__(self) -> Self:
        await self._lifecycle.abegin(self, is_block=True, is_async=self._is_async)
        return self

    async def __aexit__(self, kind: object, error: BaseException | None, trace: object) -> None:
        await arun(self._lifecycle.driver, self._lifecycle.end_gen(error))


class Transaction(_TransactionBase):
    """
    A transaction over maps, locks, databases and services, which commits everywhere or nowhere.

    For example::

        with cluster.transaction(timeout=5) as tx:
            tx.enlist(orders).execute("INSERT INTO orders VALUES ('o-1')")
            stock["apples"] -= 1

    It commits at the end of the block, or rolls back if the block raises. `Cluster.transaction` lists the errors. In an
    `async def` whose work runs on threads, such as a FastAPI dependency, use `async with` to avoid blocking the event
    loop.

    **Tasks and threads.** Tasks that are started in the block belong to the transaction, and so does
    `asyncio.to_thread`. These tasks may concurrently use maps, counters, streams, aggregates and locks, and enlist
    databases. They must do everything else sequentially. A single call such as `add` is atomic with respect to the
    other tasks, but a `get` followed by a `put` needs a lock. If a task will outlive the block, start it with
    `context=contextvars.Context()`, or its calls will raise.

    A new thread does not belong to the transaction, but can take part through this object's `map`, `counter`, `service`
    and `enlist` methods. That is true even with Python's `thread_inherit_context` flag, although with that flag an
    event loop in the new thread does inherit the transaction.

    The transaction cannot commit while a nested block is still running, or while a thread pool's job that has written
    is still running. The latter can happen after a timeout around `to_thread` or `sync_to_async`. coordlib does not
    notice a job's writes if they go through a driver's connection that was enlisted outside the job, or through
    `async_to_sync`. Nor does it notice them if the job was started by an AnyIO `run_sync` that was imported by name
    before the first transaction. Put `@cluster.transactional` on such a job.

    **Contexts.** The block must end in the context in which it began, which rules out a plain `def` dependency in
    FastAPI. A generator that yields inside the block leaves its caller in the transaction. Inside the block, you can
    use another cluster object to read, take locks and register hooks, but writes and calls through that object are
    refused. An `AsyncCluster` cannot register hooks with a `Cluster`'s transaction.

    **Locks.** If the transaction acquires a lock again in the same mode, it gets the same grant, whose `ttl` keeps
    running. Any other overlapping acquisition, such as a read lock followed by the write lock, raises `UsageError`. The
    transaction's tasks share its semaphore permits and take turns to request new ones, so they should pass a `timeout`
    instead of `blocking=False`.

    The transaction also keeps a lock from a different cluster until it ends. If the holder dies, however, such a lock
    may pass on before recovery has committed the rows. A hosted service holds its locks until its own branch has
    finished, or only until it votes if it has written nothing.

    Acquiring a lock raises `TransactionConflict` if one of the transaction's databases has already taken a snapshot,
    which happens on the first query at REPEATABLE READ or above. The caller cannot detect a snapshot that a service has
    taken.

    `TransactionConflict` is also raised if the wait for a lock lasts long enough to suggest a deadlock. A lock is *out
    of order* if its name sorts before that of a lock that the transaction already holds.

    * A function that can be retried gives up after 50 ms if the lock is out of order or a database has already been
      used. For any other lock except its first, it gives up after 1 s. The retry begins by acquiring all the locks of
      the previous attempt.
    * Any other transaction gives up after half of its remaining time if the lock is out of order.
    * Both kinds give up after half of their remaining time if the lock is a semaphore that another task of the same
      transaction is using.

    **Interrupts.** An exception from a signal handler rolls the transaction back, unless the commit decision is already
    being sent. If the exception arrives during the few instructions that enter or leave a `with` block, the transaction
    stays open until it times out or this object is dropped. `Cluster.transactional` has no such gap, so prefer it in
    programs that keep running after such exceptions, such as Celery workers with a soft time limit. In an event loop,
    cancel the task instead of raising from a signal handler. If a signal handler raises an ordinary `Exception` while a
    database is committing, it is treated as an error from that database.

    **Claims.** `Lease.acquire` and `Cluster.once_per` are refused where a retry would repeat them. This covers a
    function that may be retried, along with its tasks, its jobs in thread pools, its `before_commit` hooks and its
    nested transactions, even those with "requires_new". It does not cover a new thread. Both calls are allowed in
    `coordlib.independent`. They are also allowed where no retry is possible: in a `with` block that begins the
    transaction, with `retries=0`, or after the use of an ORM has turned retries off.

    **Coordination.** If a retry creates a new election or group object, that object counts as a second candidate or
    member. Leadership passes to another candidate only after the transaction has ended. Administration, monitoring, and
    setting up or closing an object are not part of a transaction. Nor is reading the position of a projection whose
    view is in a database.

    **Ranges.** A range of keys that was read is checked against the map's history. If that history is trimmed before
    the commit, even a write outside the range causes a conflict. `Admin.limit_history` makes more room.
    """

    def __enter__(self) -> Self:
        self._lifecycle.begin(self, is_block=True)
        return self

    def __exit__(self, kind: object, error: BaseException | None, trace: object) -> None:
        run(self._lifecycle.driver, self._lifecycle.end_gen(error))

    def begin(self) -> Self:
        """
        Begin the transaction without a `with` block. Call `commit` or `rollback` in the same thread to end it.

        Until then, all of the thread's work is part of the transaction, and raises `TransactionAborted` after the
        timeout. If this object is dropped instead, the transaction is rolled back and the thread's next operation
        raises `UsageError`. A hook that refers to this object keeps it alive, so call `rollback` in a `finally` clause
        instead of relying on that.
        """
        self._lifecycle.begin(self, is_block=False)
        return self

    def commit(self) -> None:
        """
        Commit a transaction that was started with `begin`. This raises the same errors as the end of a `with` block.

        Raises:
            UsageError: The transaction was not started with `begin`, has already ended, or was started in another
                thread.
        """
        self._lifecycle.check_may_end("commit")
        self.__exit__(None, None, None)

    def rollback(self) -> None:
        """
        Roll back a transaction that was started with `begin`, or do nothing if it has already ended.

        Raise `UsageError` if the transaction was started by a `with` block or in another thread.
        """
        if self._lifecycle.is_running:
            self._lifecycle.check_may_end("rollback")
            # End it like a block that has raised an exception. This error is only the reason, and is not raised.
            self.__exit__(UsageError, UsageError("rollback() was called"), None)

    # -- using databases, maps, counters, streams and services

    @overload
    def enlist(self, resource: Resource[Any], *, using: C) -> C: ...

    @overload
    def enlist(self, resource: Resource[C]) -> C: ...

    @overload
    def enlist(self, resource: B) -> B: ...

    def enlist(self, resource: Resource[Any] | Branch[Any], *, using: object = ...) -> object:
        """
        Add a database to the transaction, and return the connection or session to use until the transaction ends.

        Calling it again with the same resource returns the same connection.

        Args:
            resource: A resource that was registered with `Cluster.resource`, or your own
                `coordlib.databases.Branch`.
            using: Your own connection of the resource's driver, which must not be in a transaction. By default the
                resource provides one. If you pass your own, it is closed whenever its work has to be finished in the
                background. The sessions and connections of an ORM also join without being enlisted, but that feature is
                experimental, whereas this method is stable.

        Raises:
            UsageError: The resource is not registered, or cannot be combined with the rest of the transaction.
            NoQuorum: The cluster did not answer. Nothing was begun in the database.
            Exception: The database driver could not connect.
        """
        return enlisting.enlist(self._scope, resource, using)

    @overload
    def map(self, name: str, *, value_type: type[V] | None = None, codec: Codec | None = None) -> Map[K, V]: ...

    @overload
    def map(self, name: str, *, value_type: TypeForm[V], codec: Codec | None = None) -> Map[K, V]: ...

    def map(self, name: str, *, value_type: Any = None, codec: Codec | None = None) -> Map[K, V]:
        """Return a map that is bound to this transaction, whichever thread uses it."""
        scope = self._scope
        return Map(scope.node, name, codec, value_type, within=scope.buffer)

    def counter(self, name: str) -> Counter:
        """Return a counter that is bound to this transaction, whichever thread uses it."""
        scope = self._scope
        return Counter(scope.node, name, within=scope.buffer)

    def stream(self, name: str) -> Stream:
        """Return an event stream that is bound to this transaction, whichever thread uses it."""
        scope = self._scope
        return Stream(scope.node, name, within=scope.buffer)

    @overload
    def service(self, service: str, /) -> Service: ...

    @overload
    def service(self, service: Callable[..., T], /, *, name: str | None = None) -> T: ...

    def service(self, service: Any, /, *, name: str | None = None) -> Any:
        """Return a service proxy that is bound to this transaction, whichever thread uses it. See `Cluster.service`."""
        scope = self._scope
        return service_for(partial(Service, scope.node, within=scope), service, name)


class AsyncTransaction(_TransactionBase, AsyncBlock):
    """
    A `Transaction` for asyncio.

    For example::

        async with cluster.transaction(timeout=5) as tx:
            connection = await tx.enlist(orders)
            await connection.execute("INSERT INTO orders VALUES ('o-1')")

    If its task is cancelled before the decision has been sent, the transaction is rolled back. After that, it finishes
    in the background. Its hooks may be `async def` functions.
    """

    _is_async = True

    async def begin(self) -> Self:
        """Begin the transaction without an `async with` block. See `Transaction.begin`."""
        await self._lifecycle.abegin(self, is_block=False, is_async=True)
        return self

    async def commit(self) -> None:
        """Commit a transaction that was started with `begin`. See `Transaction.commit`."""
        self._lifecycle.check_may_end("commit")
        await self.__aexit__(None, None, None)

    async def rollback(self) -> None:
        """Roll back a transaction that was started with `begin`. See `Transaction.rollback`."""
        if self._lifecycle.is_running:
            self._lifecycle.check_may_end("rollback")
            await self.__aexit__(UsageError, UsageError("rollback() was called"), None)

    # -- using databases, maps, counters, streams and services

    @overload
    async def enlist(self, resource: Resource[Any], *, using: C) -> C: ...

    @overload
    async def enlist(self, resource: AsyncResource[Any, C]) -> C: ...

    @overload
    async def enlist(self, resource: Resource[C]) -> C: ...

    @overload
    async def enlist(self, resource: B) -> B: ...

    async def enlist(self, resource: Resource[Any] | Branch[Any], *, using: object = ...) -> object:
        """Add a database to the transaction. The connection is async if its driver is. See `Transaction.enlist`."""
        return await enlisting.aenlist(self._scope, resource, using)

    @overload
    def map(self, name: str, *, value_type: type[V] | None = None, codec: Codec | None = None) -> AsyncMap[K, V]: ...

    @overload
    def map(self, name: str, *, value_type: TypeForm[V], codec: Codec | None = None) -> AsyncMap[K, V]: ...

    def map(self, name: str, *, value_type: Any = None, codec: Codec | None = None) -> AsyncMap[K, V]:
        """Return a map that is bound to this transaction, whichever task uses it."""
        scope = self._scope
        return AsyncMap(scope.node, name, codec, value_type, within=scope.buffer)

    def counter(self, name: str) -> AsyncCounter:
        """Return a counter that is bound to this transaction, whichever task uses it."""
        scope = self._scope
        return AsyncCounter(scope.node, name, within=scope.buffer)

    def stream(self, name: str) -> AsyncStream:
        """Return an event stream that is bound to this transaction, whichever task uses it."""
        scope = self._scope
        return AsyncStream(scope.node, name, within=scope.buffer)

    @overload
    def service(self, service: str, /) -> AsyncService: ...

    @overload
    def service(self, service: Callable[..., T], /, *, name: str | None = None) -> T: ...

    def service(self, service: Any, /, *, name: str | None = None) -> Any:
        """Return a service proxy that is bound to this transaction, whichever task uses it. See `Cluster.service`."""
        scope = self._scope
        return service_for(partial(AsyncService, scope.node, within=scope), service, name)


def new_transaction(transaction_class: type[TransactionT], node: Node, options: Options) -> TransactionT:
    """Return a transaction object that has not begun yet. This implements `Cluster.transaction`."""
    # The life cycle calls this when the transaction begins. It joins the enclosing transaction or starts a new one, and
    # returns a `Finisher`, the object that does whatever is needed at the end of the block.
    open_finisher = partial(join_or_begin, node, options, is_async=issubclass(transaction_class, AsyncTransaction))
    return transaction_class(Lifecycle(open_finisher))


def current_transaction(transaction_class: type[TransactionT], node: Node) -> TransactionT:
    """
    Return the transaction that the caller is in, or raise UsageError.

    This implements `Cluster.current_transaction`.
    """
    scope = current_scope(node)
    if scope is None or scope.is_inherited:  # a forked child cannot use its parent's transaction
        raise UsageError(
            "there is no transaction here: call this inside of one, and on the cluster object that began it"
        )
    scope.check_active()
    transaction = scope.transaction
    if isinstance(transaction, transaction_class):
        return transaction
    # The existing object is not of the class that the caller needs, for example because a service's `async def` runs in
    # a block that a thread has begun. Return a second object for the same scope, which cannot end the transaction.
    return transaction_class(Lifecycle.observing(scope))
