"""
`Cluster`, the handle of an application for threads. `async_cluster` has the handle for tasks, `base` the constructors
of both, and `node` the client behind them.
"""

from __future__ import annotations

import os
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from functools import partial
from typing import (
    Any,
    Literal,
    ParamSpec,
    Self,
    TypeVar,
    Unpack,
    overload,
)

from coordlib.api.admin.members import Members
from coordlib.api.admin.operating import backup_gen, limit_history_gen, transfer_gen
from coordlib.api.cluster.base import ClusterBase
from coordlib.api.cluster.signals import stopped_by_signals
from coordlib.api.consumers.consumer_groups import ConsumerGroup
from coordlib.api.consumers.projections import Projection
from coordlib.api.core.base import NOT_GIVEN
from coordlib.api.core.codec import Codec
from coordlib.api.core.routing import shard_for
from coordlib.api.core.scope import current_scope
from coordlib.api.core.values import K, V
from coordlib.api.ids import Generators, Ids
from coordlib.api.locks.grants import GrantCallback
from coordlib.api.locks.kinds import RLock, RWLock, Semaphore
from coordlib.api.locks.lock import Lock
from coordlib.api.locks.locked import SkippingDecorator, TryLock, locked
from coordlib.api.locks.spec import LockName, LockOptions, lock_spec, multilock_spec
from coordlib.api.maps.batches import Batch, Equals, Unchanged
from coordlib.api.maps.counters import Counter
from coordlib.api.maps.eventual import EventualMap
from coordlib.api.maps.map import Map, is_sequential
from coordlib.api.maps.sequential import SequentialMap
from coordlib.api.recipes.barriers import Barrier, Latch
from coordlib.api.recipes.elections import Election, LeaderOnly, once_per_gen
from coordlib.api.recipes.groups import Group
from coordlib.api.recipes.leases import Lease
from coordlib.api.streams.aggregates import A, Aggregates
from coordlib.api.streams.stream import Event, ReadingAll, Stream, keep_events_gen
from coordlib.api.streams.subscriptions import Subscription
from coordlib.api.transactions.decorators import Transactional
from coordlib.api.transactions.exports import CalleeTransaction, ExportedCall, export_gen, join_gen
from coordlib.api.transactions.initiator import Options, TransactionOptions, outcome_gen
from coordlib.api.transactions.services import Service, service_for
from coordlib.api.transactions.transaction import Transaction, current_transaction, new_transaction
from coordlib.ids.layout import Layout
from coordlib.txn.branches import Resource

__all__ = ["Cluster", "connect", "local"]

P = ParamSpec("P")
R = TypeVar("R", bound="Resource")
R2 = TypeVar("R2")
T = TypeVar("T")


class Cluster(ClusterBase):
    """
    A handle of a cluster, for threads. It is a client, and keeps the member of its host running, unless `connect` has made
    it. Thread-safe.

    .. versionadded:: 0.1
    """

    def start(self, *, wait: bool = True) -> None:
        """
        Start the handle, and return when it has a session. If it runs already, do nothing.

        The first use of a handle starts it, too. But a member should run even while its application is idle: the others
        may need it for a quorum. Using a closed handle does not restart it, but `start()` does. Starting never makes a
        process host services: see `host_services`.

        The first handle of a host also waits for the member, and raises if that cannot start. Later ones need only some member.

        Args:
            wait: False: return at once, and try to reach the cluster in the background, for as long as it takes.

        Raises:
            StartError: It took longer than `start_timeout`. The message says why. The node is stopped again.
            ClusterClosed: It was closed meanwhile, or a SIGINT or SIGTERM asked the application to end.
            StorageCorrupt, StorageFailed: The disk cannot be used.
        """
        self._node.reopen()
        driver = self._node.launch()
        if wait:
            try:
                with stopped_by_signals(lambda: self._node.interrupt_start(driver)):
                    self._node.wait_for_start(driver)
            except BaseException:
                self._node.abort_start(driver)
                raise
            self._node.registrar.register_pending()

    def host_services(self, *, wait: bool = True) -> None:
        """
        Start serving calls to the services that `participant` has declared, and to any that it declares later.

        This calls `start()` first, and can safely be called again. The calls are served on threads of coordlib, so the method
        returns. Call it in each process that should serve, for example in a server's startup hook. Avoid calling it at
        import time in a module that shells and scripts also import.

        Hosting lasts until `close()`. A forked child does not inherit it, and `start()` after `close()` does not resume it:
        call this method again in both cases.

        If another process owns the journal of a service, that is not an error. This process takes over when the other exits.

        Args:
            wait: If True, return when callers can reach the services. If False, return immediately, and log errors instead
                of raising them.

        Raises:
            StartError: The cluster did not start, and nothing is hosted. The other errors of `start` also apply.
            ConfigError: A service needs a journal, but has no directory for it.
            NoQuorum, CommitTimeout: The cluster did not confirm the registration of a service.
            Exception: Whatever the `restore` method of a service raised.

        If one service fails, the others are still hosted, and the failed one is retried in the background until `close()`.
        """
        self.start(wait=wait)
        self._node.registrar.host_services(wait=wait)

    def close(self, *, timeout: float | None = NOT_GIVEN) -> None:
        """
        Release all locks, and stop the handle. Idempotent. If it is interrupted, call it again.

        First, hosted services finish the calls and transactions that they have begun. New ones go to other processes.

        The last handle of a host also waits until the member has handed over its leadership and has stopped.

        A signal handler may call it at every moment, also while the cluster starts.

        Args:
            timeout: Seconds for the services and the session. Then the handle stops in any case. By default 25 for the
                services, and 5 for the session. None: no limit.
                If the member or the node thread hangs, up to 13 seconds come on top.

        Raises:
            ConfigError: The timeout is no number of seconds. Nothing was closed.
        """
        self._node.close(timeout)

    def __enter__(self) -> Self:
        self.start()
        return self

    def __exit__(self, *_: object) -> None:
        self.close()

    def lock(
        self,
        name: str,
        *,
        timeout: float | None = None,
        ttl: float | None = None,
        delay: float = 0,
        on_lost: GrantCallback | None = None,
        on_suspended: GrantCallback | None = None,
    ) -> Lock:
        """
        Return the lock `name`. Nothing is sent to the cluster until you acquire it.

        ```python
        with cluster.lock("invoices", timeout=5) as grant:
            invoices.put("next", 1042, guard=grant)
        ```

        A lock that is released inside a transaction stays held until that transaction has finished. The transaction can take it
        again, and then gets the same grant, with the `ttl` and `delay` of the first acquisition. Acquiring a lock inside a
        transaction raises `TransactionConflict` if the wait may be a deadlock, or if a database has already taken its snapshot.

        Args:
            name: A string of 1 to 255 bytes in UTF-8. Hash anything that may be longer, such as a URL.
            timeout: The number of seconds that a `with` block or `acquire()` waits for the lock, or None for no limit.
            ttl: The number of seconds, from 0.1 up to ten years, after which the lock is lost unless `grant.extend()` is
                called. It protects against a holder that hangs. By default the lock is held as long as its process lives.
            delay: The number of seconds, at most 3600, for which the lock stays blocked after its holder's session has expired.
                This gives late writes time to arrive at a store that cannot check tokens.
            on_lost: Called with the grant, on a thread of coordlib, when the lock has been lost.
            on_suspended: Called in the same way when the cluster stops answering, so that the lock may soon be lost.

        Raises:
            UsageError: An argument is invalid or exceeds its limit.
        """
        spec = lock_spec(
            self._node,
            name,
            timeout=timeout,
            ttl=ttl,
            delay=delay,
            on_lost=on_lost,
            on_suspended=on_suspended,
        )
        return Lock(spec)

    def try_lock(self, name: str, **options: Unpack[LockOptions]) -> TryLock:
        """
        Return a context manager that holds the lock `name` if it is free, and yields None instead of waiting if it is busy.

        ```python
        with cluster.try_lock("sync") as grant:
            if grant:
                synchronize()
        ```

        The arguments and their limits are those of `lock`, except that `timeout` defaults to 0. With a timeout, it yields None
        only after waiting that long.

        None always means that the cluster has found the lock busy. If the cluster does not answer within `request_timeout`,
        entering the block raises `NoQuorum`, `CommitTimeout` or another error of `Lock.acquire`. Leaving it raises `LockLost`
        if the lock was lost.
        """
        options["timeout"] = options.get("timeout") or 0
        return TryLock(lock_spec(self._node, name, **options))

    def rlock(self, name: str, **options: Unpack[LockOptions]) -> RLock:
        """The lock `name`, which the thread that holds it may acquire again. For the options, see `lock`."""
        return RLock(lock_spec(self._node, name, **options))

    def rwlock(self, name: str, **options: Unpack[LockOptions]) -> RWLock:
        """The lock `name`, for many readers or one writer. For the options, see `lock`."""
        return RWLock(lock_spec(self._node, name, **options))

    def multilock(self, names: Iterable[str], **options: Unpack[LockOptions]) -> Lock:
        """Up to 256 locks as one: all or none, with one token. Their order does not matter. For the options, see `lock`."""
        return Lock(multilock_spec(self._node, names, **options))

    def semaphore(self, name: str, permits: int = 1, **options: Unpack[LockOptions]) -> Semaphore:
        """The lock `name`, for at most `permits` (1 to 2**32 - 1) holders at once. For the name and options, see `lock`."""
        return Semaphore(lock_spec(self._node, name, permits, **options))

    @overload
    def locked(
        self,
        name: LockName,
        *,
        if_held: Literal["wait"] = "wait",
        timeout: float | None = None,
        ttl: float | None = None,
    ) -> Callable[[Callable[P, T]], Callable[P, T]]: ...

    @overload
    def locked(
        self,
        name: LockName,
        *,
        if_held: Literal["skip"],
        timeout: float | None = None,
        ttl: float | None = None,
    ) -> SkippingDecorator: ...

    def locked(
        self, name: LockName, *, if_held: str = "wait", timeout: float | None = None, ttl: float | None = None
    ) -> Any:
        """
        Decorate a function, `def` or `async def`, to run only while holding a lock.

        Args:
            name: The name of the lock (at most 255 bytes), or a function that computes it from the arguments of each call.
            if_held: What a call does if the lock is busy. With "wait" it waits, and raises `LockTimeout` after `timeout`. With
                "skip" it returns None without running the function: immediately, or after `timeout` if that is given. An
                unreachable cluster raises an error in both cases.
            timeout, ttl: The same as for `lock`. The function cannot extend the ttl.

        Raises:
            FlavourError: The function is a generator. A call raises it if the function returns a coroutine, a generator or a
                context manager: their code would run without the lock.
        """
        return locked(self._node, name, if_held, timeout, ttl, needs_async=False)

    def lease(self, name: str) -> Lease:
        """Return the lease `name` (at most 255 bytes), an exclusive claim that outlives its process. See `Lease`."""
        return Lease(self._node, name)

    @overload
    def map(
        self,
        name: str,
        *,
        value_type: type[V] | None = None,
        codec: Codec | None = None,
        consistency: Literal["linearizable"] = "linearizable",
    ) -> Map[K, V]: ...

    @overload
    def map(
        self,
        name: str,
        *,
        value_type: type[V] | None = None,
        codec: Codec | None = None,
        consistency: Literal["sequential"],
    ) -> SequentialMap[K, V]: ...

    @overload
    def map(
        self,
        name: str,
        *,
        value_type: type[V] | None = None,
        codec: Codec | None = None,
        consistency: Literal["eventual"],
        resolve: Literal["last-writer-wins", "max", "min"] | None = None,
    ) -> EventualMap[K, V]: ...

    @overload
    def map(
        self,
        name: str,
        *,
        value_type: type[V] | None = None,
        codec: Codec | None = None,
        consistency: Literal["eventual"],
        resolve: str | None,
    ) -> EventualMap[K, Any]: ...

    def map(
        self,
        name: str,
        *,
        value_type: type[V] | None = None,
        codec: Codec | None = None,
        consistency: str = "linearizable",
        resolve: str | None = None,
    ) -> Map[K, V] | EventualMap[K, V]:
        """
        Return the replicated map `name` (at most 255 bytes). Maps need not be created, and this call sends nothing.

        Args:
            value_type: The type of the values: a dataclass, a pydantic model, a msgspec struct, or a type such as `list[str]`.
                A value of another type is refused. A stored value that does not fit raises ValueUnreadable. For type checkers
                this is a `Map[Any, Order]`. Annotate it as `Map[str, Order]` to have the keys checked, too.
            codec: Converts the values, instead of a `value_type`.
            consistency: Of reads. "linearizable": they ask the leader, and show every write that has ended. "sequential": they
                ask nobody, and may be a little older. See `SequentialMap`. "eventual": neither reads nor writes ask anybody, so
                they need no quorum. See `EventualMap`.
            resolve: With "eventual": what happens if two processes write a key at the same time. "last-writer-wins" (default),
                "keep-all", "counter", "set", "max" or "min": see docs/guide/consistency.md.
        """
        if consistency == "eventual":
            return EventualMap(self._node, name, resolve, codec, value_type)
        kind = SequentialMap if is_sequential(consistency, resolve) else Map
        return kind(self._node, name, codec, value_type)

    def group(self, name: str) -> Group:
        """Return the group `name` (at most 255 bytes), which processes join to see each other and to divide up keys."""
        return Group(self._node, name)

    @property
    def members(self) -> Members:
        """The members of the cluster: list, add, remove, replace and promote them."""
        return Members(self._node)

    def election(
        self,
        name: str,
        *,
        payload: Any = None,
        on_lost: GrantCallback | None = None,
        on_suspended: GrantCallback | None = None,
    ) -> Election:
        """
        Return a candidate for the election `name` (at most 237 bytes).

        While it leads, every process can read its `payload` (at most 1 MiB). The callbacks are the same as for `lock`.
        """
        return Election(self._node, name, payload, on_lost, on_suspended)

    def leader_only(self, name: str) -> LeaderOnly:
        """
        Decorate a function, `def` or `async def`, to run only in the leader of the election `name` (at most 237 bytes).

        In other processes a call returns None. If nobody leads, the caller's process becomes the leader, and stays it. Each
        call asks the cluster first, and may raise NoQuorum. A later loss of the leadership does not stop the function, but its
        transactions no longer commit.
        """
        return LeaderOnly(self._node, name, is_async=False)

    def once_per(self, name: str, seconds: float) -> bool:
        """
        True for one caller, and then False for all callers for so many seconds: `if cluster.once_per("report", 3600)`.

        The name has at most 255 bytes. The period is a ttl: see `Map.put`.
        It is used up even if the winner crashes, and perhaps after a CommitTimeout.
        """
        return shard_for(self._node, name).run(once_per_gen(self._node, name, seconds))

    def barrier(
        self,
        name: str,
        parties: int,
        action: Callable[[], object] | None = None,
        timeout: float | None = None,
    ) -> Barrier:
        """Return the barrier `name` (at most 255 bytes) for 1 to 1,000 parties. The arguments are as in `threading.Barrier`."""
        return Barrier(self._node, name, parties, action, timeout)

    def latch(self, name: str, count: int) -> Latch:
        """Return the latch `name` (at most 255 bytes), which opens after `count` (at most 100,000) calls of `count_down()`."""
        return Latch(self._node, name, count)

    def counter(self, name: str) -> Counter:
        """Return the replicated counter `name` (at most 255 bytes), a signed 64-bit integer that starts at 0."""
        return Counter(self._node, name)

    def stream(self, name: str) -> Stream:
        """
        Return the event stream `name` (at most 255 bytes), such as "order-17". Streams need not be created.

        What comes before the first "-" is the stream's category: see `subscribe`.
        """
        return Stream(self._node, name)

    def events(
        self,
        *,
        after: int = 0,
        backward: bool = False,
        limit: int | None = None,
        types: Sequence[Any] = (),
        category: str | None = None,
    ) -> Iterator[Event]:
        """
        The events of all streams, or of a category, up to the newest one at the beginning. It takes no part in transactions.

        The arguments are those of `Stream.read` and `subscribe`; `after` is a position. Raises as a subscription does, but
        without `after` it has the events that are kept.
        """
        return ReadingAll(self._node, category, after, backward, limit, types).iterate(self._node)

    def subscribe(
        self, *, after: int | None = None, types: Sequence[Any] = (), category: str | None = None
    ) -> Subscription:
        """
        The events of all streams, in the order in which they were appended: `for event in cluster.subscribe(after=0)`.

        Args:
            after: The position of the last event that you know. 0: from the first event on. None: only new events.
            types: Only events of these types. Give the classes of events to get their objects, or names to get dicts.
            category: Only events of streams like "order-17", if this is "order".
        """
        subscription = Subscription(self._node, after, types, category, is_whole=True)
        self._node.run(subscription._begin_gen())
        return subscription

    def keep_events(self, *, count: int | None = None, seconds: float | None = None) -> None:
        """
        Keep only the newest events of all streams. By default all events are kept.

        Others are dropped when events are appended, or when a disk is nearly full. Streams keep their versions, and a reader
        that needs a dropped event gets RevisionCompacted.

        Args:
            count: Only the newest ones are kept, so many.
            seconds: Only those that are not older are kept, and perhaps some more.
        """
        self._node.run(keep_events_gen(self._node, count, seconds))

    def aggregates(
        self, kind: type[A], *, snapshot_every: int = 100, cache_size: int = 1000
    ) -> Aggregates[A]:
        """
        The aggregates of a class, a subclass of `coordlib.Aggregate`. Keep the handle: it has the cache.

        Args:
            snapshot_every: The state is stored with the next events after so many. Then older ones need not be read.
            cache_size: The state of so many aggregates is kept in memory.
        """
        return Aggregates(self._node, kind, snapshot_every, cache_size)

    def consumer_group(
        self,
        name: str,
        handlers: Mapping[Any, Callable[..., object]],
        *,
        category: str | None = None,
        after: int = 0,
        attempts: int = 10,
        retry_delay: float = 0.1,
    ) -> ConsumerGroup:
        """
        Workers that share out the streams, and handle each event at least once. A `with` block runs one worker.

        Args:
            name: At most 255 bytes.
            handlers: As for `projection`. All workers of the group must have the same types, and the same `category`.
            after: The group skips the events up to this position.
            attempts: An event is parked when its function has raised so often, or its worker has died so often with it alone.
            retry_delay: Seconds before the second attempt. The delay doubles, up to 30 seconds.
        """
        return ConsumerGroup(self._node, name, handlers, category, after, attempts, retry_delay)

    def projection(
        self,
        name: str,
        handlers: Mapping[Any, Callable[..., object]],
        *,
        into: Map | Callable[[], Any] | None = None,
        on_live: Callable[..., object] | None = None,
        timeout: float = 5.0,
    ) -> Projection:
        """
        A view that follows the events of all streams. It runs in a `with` block. This alone sends nothing.

        Args:
            name: Up to 200 letters, digits, "_", "-" or ".". The position is stored under it, so another name or another
                map starts from the first event.
                Projections with the same name take turns, so give each database its own name.
            handlers: A function for each type of events: `{Account.deposited: on_deposited}`. The type can also be a class or
                a name. The function gets the event, and what `into` says.
            into: A function that connects with psycopg 3, PyMySQL or sqlite3: each event counts exactly once, and the functions
                get a cursor. A map of this handle: the same, and they get the map. None: for side effects, at least once.
            on_live: Called once, in a transaction, as soon as the view has all events that are older than a second: to switch
                from an older view.
            timeout: Seconds for one transaction. One event must fit in it. The row locks of a frozen process last as long.
        """
        return Projection(self._node, name, handlers, into, on_live, timeout)

    def ids(self, name: str = "default", *, layout: Layout | None = None, window: float = 60.0) -> Ids:
        """
        Return the id generator `name` (at most 255 bytes). Ids are unique under one name, but not across names.

        All calls with the same name return the same object: threads share one worker.

        Args:
            layout: From `coordlib.ids`. By default 41 bits of milliseconds, 12 of sequence, 10 of worker. The first use
                of a name in the cluster fixes it for ever.
            window: How many seconds this process can mint without the cluster, after it has minted for a while: 0.1 to
                600. The first call with a name fixes it.

        Raises:
            UsageError: This handle already uses the name with another layout.
        """
        return self._node.persistent_component(Generators).get(Ids, name, layout, window)

    def compare(self, *conditions: Equals | Unchanged) -> Batch:
        """
        Begin a conditional batch: compare, `then` write, `otherwise` write, `commit`. Only `commit` sends it.

        A batch may have 4,096 conditions, 4,096 writes in each branch, and 4 MiB in total.

        Args:
            conditions: On keys of this handle's maps. All must hold for `then`. Without conditions, `then` is written.

        Raises:
            UsageError: A map of another handle, or a key or value that cannot be stored.
        """
        return Batch(self._node, conditions)

    def transaction(self, **options: Unpack[TransactionOptions]) -> Transaction:
        """
        A transaction over maps, counters, locks, databases and services: everything is committed, or nothing.

        It reads maps at one revision, and writes them when it commits. Databases keep their own isolation: the whole is
        atomic, but not isolated. It may read 4,096 keys or ranges and write 4,096 keys, with 4 MiB in total, and have 64
        participants. Beyond that, it rolls back and raises `UsageError`.

        It commits only while the locks in and around it are held, and they pass on only when every database has finished.
        The decision checks a lock if the lock's shard makes it. Otherwise the holder's clock is read just before the commit.

        Args:
            options: timeout, read_only, propagation: see `coordlib.types.TransactionOptions`.

        The end of the block raises as `coordlib.txn.commit.commit_gen` does: TransactionAborted, its subclass
        TransactionConflict, TransactionOutcomeUnknown, HeuristicOutcome. If a participant cannot be reached after the
        decision, the block ends normally, and `Transaction.unfinished` names it.
        """
        return new_transaction(Transaction, self._node, Options.of(**options))

    def current_transaction(self) -> Transaction:
        """
        The transaction that the caller is in: that of a block, of a decorated function, or of the request that it serves.

        Raises:
            UsageError: There is none of this handle, or it has ended.
        """
        return current_transaction(Transaction, self._node)

    @overload
    def transactional(self, function: Callable[P, T], /) -> Callable[P, T]: ...

    @overload
    def transactional(
        self, /, *, retries: int | None = None, **options: Unpack[TransactionOptions]
    ) -> Callable[[Callable[P, T]], Callable[P, T]]: ...

    def transactional(
        self, function: Any = None, /, *, retries: int | None = None, **options: Unpack[TransactionOptions]
    ) -> Any:
        """
        Decorate a function to run in a transaction: `@cluster.transactional`, or with options,
        `@cluster.transactional(timeout=2)`. After a conflict it runs again, until the timeout is over: that covers all runs.
        Then the last conflict is raised. Callers that conflict take turns, in all processes.

        Once a SQLAlchemy session or Django's ORM has taken part, the function runs again only if you give `retries`, because a
        rollback does not restore their objects. Otherwise the conflict is raised.

        Inside of another transaction, the function joins it. After a conflict, the outer transaction must run again.

        Args:
            retries: The maximum number of further runs. By default only the timeout limits them.
            options: As for `transaction`.

        Raises:
            FlavourError: When decorating an `async def` or a generator.
        """
        decorate = Transactional(self._node, retries, Options.of(**options), is_async=False)
        return decorate if function is None else decorate(function)

    def resource(self, resource: R) -> R:
        """
        Register a database (see `coordlib.txn.resources`), and return it.

        Every process that uses the database must do this, except for forked children of one that already has. It neither
        connects to the database nor starts the cluster, so errors in the database's settings are raised at the first use.
        While the cluster is running, this process finishes the branches that dead processes have left prepared there.

        Raises:
            UsageError: Another resource with this name is registered.
        """
        return self._register(resource)

    @overload
    def service(self, service: str, /) -> Service: ...

    @overload
    def service(self, service: Callable[..., T], /, *, name: str | None = None) -> T: ...

    def service(self, service: Any, /, *, name: str | None = None) -> Any:
        """
        A service of another application, or of this one. This alone sends nothing. See `Service`.

        Args:
            service: Its name. Or its class, or a Protocol with its methods: then type checkers see an object of that class,
                and arguments and results may have every type that a map's `value_type` may have.
            name: Of the service with this class. By default the one with which `participant` has decorated the class, or
                else the name of the class in lower case.

        Raises:
            FlavourError: At the use of a method that is an `async def`; with an `AsyncCluster`, of one that is not. Give such
                a method to `Service.call`.
        """
        return service_for(partial(Service, self._node), service, name)

    def participant(
        self, name: str, *, directory: str | os.PathLike[str] | None = None
    ) -> Callable[[R2], R2]:
        """
        Declare a service. Decorate its class, which is instantiated without arguments, or pass an object.

        Other applications call its public methods, which run on threads of coordlib. In a caller's transaction,
        `cluster.transaction()` joins it, and can enlist databases. A service without a database has the methods of
        `coordlib.txn.journal.Handler`, and coordlib keeps its promises in a journal.
        The annotations of a method convert and check its arguments and its result.

        A process serves calls only after it has called `host_services`, so it is safe to import the class anywhere. If that
        call has already been made, the service is hosted immediately, and the errors of `host_services` can be raised here.

        Args:
            directory: For the journal: on a local disk, for this process only. By default the member's `data_dir`.

        Raises:
            UsageError: The name is already declared, or a method is missing.
            FlavourError: A method is an `async def`: host it with an `AsyncCluster`.
        """
        return self._participant(name, directory, is_async=False)

    def export_transaction(self, name: str) -> ExportedCall:
        """
        Let one request to another application take part in the current transaction. `coordlib.contrib` does this for HTTP.

        Send `header` with the request, and give the vote of the response to `receive`. Without that, the transaction aborts.

        Args:
            name: Of the call, such as its method. The callee gives the same to `join_transaction`.

        Raises:
            UsageError: There is no transaction, or it has a resource that cannot prepare.
            PermissionDenied: This process has a read-only key.
        """
        return self._node.run(export_gen(current_scope(self._node), name))

    def join_transaction(self, header: str, name: str) -> CalleeTransaction:
        """
        The transaction that a request carries. Serve the request in its `with` block, then send its `vote` with the response.

        Raises:
            AuthenticationError: The header was not made by this cluster for a call with this name. Refuse the request.
            TransactionAborted: The header has expired, or the cluster cannot be reached. Refuse the request, and send the
                `vote` of this error.
        """
        return self._node.run(join_gen(CalleeTransaction, self._node, header, name))

    def outcome(self, gtid: bytes) -> str:
        """The outcome of a transaction: "committed", "aborted", "none" (not decided yet) or "unknown" (too old)."""
        return self._node.run(outcome_gen(self._node, gtid))

    def transfer_leadership(self, to: str | None = None) -> str:
        """
        Let the member `to` lead, or the best other member. Returns the new leader. Requests wait for a moment, and none fails.

        Raises:
            ConditionFailed: That member is no voter, is down or behind, or has a lower priority than another one. Or the
                cluster has shards: it places its leaders itself.
            CommitTimeout: It has not taken over in time.
            NoQuorum: No leader answers. The transfer may have begun.
        """
        return self._node.run(transfer_gen(self._node, to))

    def limit_history(self, size_bytes: int) -> None:
        """
        Set how much history all maps keep together. The default is 16 MiB, and each shard has that much.

        The setting is replicated: it applies to every member, and survives restarts and restores. At the limit, the map with
        the largest history loses its oldest changes. A larger history lets watches fall further behind and keeps old revisions
        readable for longer, but each member needs about four times its size in memory. See also `Map.keep_history`.

        Args:
            size_bytes: From 4 MiB to 1 GiB. A change counts as its key, the value that it replaced, and 280 bytes.

        Raises:
            UsageError: The size is out of range. Nothing was changed.
            PermissionDenied: This process has a client key, not the cluster secret. Nothing was changed.
            NoQuorum, CommitTimeout: The size may not have been set, or only on some shards. It is safe to call this again.
        """
        self._node.run(limit_history_gen(self._node, size_bytes))

    def backup(self, path: str | os.PathLike[str]) -> int:
        """
        Write all data of the cluster to a file for `coordlib restore`, while the cluster works on. Returns its revision.

        The file has every write that had ended before this call, and the eventual maps as the leader has them. It replaces an
        older file only when it is complete and durable. It is not encrypted, and only its owner can read it.
        It has all shards, each from a moment of its own; the revision is that of shard 0.

        Raises:
            NoQuorum: No leader answers.
            ConditionFailed: The leader changed during each of three attempts.
            OSError: The file cannot be written.
        """
        return self._node.run(backup_gen(self._node, path))

    def stats(self) -> dict[str, Any]:
        """
        The state of this host's member: role, term, indexes, members, sessions, counters. A new version may change the keys.

        "client" has the state of this handle's own client. If the member does not answer, "problems" says why, and its other
        keys are missing. A handle from `connect` has no member, and returns the state of its client.

        "transactions" counts the cluster's transactions, "transactions_here" those of this handle: see
        docs/internals/transaction-protocol.md. With shards it describes shard 0, and "shards" lists the same for each shard.
        """
        return self._stats()


connect = Cluster.connect
local = Cluster.local
