"""`AsyncCluster`: `Cluster` for asyncio, with the same arguments. The operations are the same generators."""

from __future__ import annotations

import os
from collections.abc import AsyncIterator, Callable, Iterable, Mapping, Sequence
from functools import partial
from typing import Any, Literal, ParamSpec, Self, TypeVar, Unpack, overload

from coordlib.api.admin.members import AsyncMembers
from coordlib.api.admin.operating import backup_gen, limit_history_gen, transfer_gen
from coordlib.api.cluster.base import ClusterBase
from coordlib.api.cluster.signals import stopped_by_signals
from coordlib.api.consumers.consumer_groups import AsyncConsumerGroup
from coordlib.api.consumers.projections import AsyncProjection
from coordlib.api.core.base import NOT_GIVEN, AsyncBlock
from coordlib.api.core.codec import Codec
from coordlib.api.core.routing import shard_for
from coordlib.api.core.scope import current_scope
from coordlib.api.core.values import K, V
from coordlib.api.ids import AsyncIds, Generators
from coordlib.api.locks.async_lock import AsyncLock
from coordlib.api.locks.grants import GrantCallback
from coordlib.api.locks.kinds import AsyncRLock, AsyncRWLock, AsyncSemaphore
from coordlib.api.locks.locked import AsyncTryLock, SkippingDecorator, locked
from coordlib.api.locks.spec import LockName, LockOptions, lock_spec, multilock_spec
from coordlib.api.maps.batches import AsyncBatch, Equals, Unchanged
from coordlib.api.maps.counters import AsyncCounter
from coordlib.api.maps.eventual import AsyncEventualMap
from coordlib.api.maps.map import AsyncMap, is_sequential
from coordlib.api.maps.sequential import AsyncSequentialMap
from coordlib.api.recipes.barriers import AsyncBarrier, AsyncLatch
from coordlib.api.recipes.elections import AsyncElection, LeaderOnly, once_per_gen
from coordlib.api.recipes.groups import AsyncGroup
from coordlib.api.recipes.leases import AsyncLease
from coordlib.api.streams.aggregates import A, AsyncAggregates
from coordlib.api.streams.stream import AsyncStream, Event, ReadingAll, keep_events_gen
from coordlib.api.streams.subscriptions import AsyncSubscription
from coordlib.api.transactions.decorators import Transactional
from coordlib.api.transactions.exports import AsyncCalleeTransaction, ExportedCall, export_gen, join_gen
from coordlib.api.transactions.initiator import Options, TransactionOptions, outcome_gen
from coordlib.api.transactions.services import AsyncService, service_for
from coordlib.api.transactions.transaction import AsyncTransaction, current_transaction, new_transaction
from coordlib.ids.layout import Layout
from coordlib.ops.aio import asyncio
from coordlib.txn.branches import Resource

__all__ = ["AsyncCluster", "connect_async"]

P = ParamSpec("P")
R = TypeVar("R", bound=Resource)
R2 = TypeVar("R2")
T = TypeVar("T")


class AsyncCluster(ClusterBase, AsyncBlock):
    """
    A handle of a cluster, for asyncio. Takes the same arguments as `Cluster`.

    .. versionadded:: 0.1
    """

    async def start(self, *, wait: bool = True) -> None:
        """See `Cluster.start`. Cancelled, the node is stopped again."""
        self._node.reopen()
        driver = self._node.launch()
        self._node.enter_loop()
        if wait:
            try:
                with stopped_by_signals(lambda: self._node.interrupt_start(driver)):
                    await asyncio.to_thread(self._node.wait_for_start, driver)
            except BaseException:
                await asyncio.shield(asyncio.to_thread(self._node.abort_start, driver))
                raise
            await asyncio.to_thread(self._node.registrar.register_pending)

    async def host_services(self, *, wait: bool = True) -> None:
        """Start serving calls, as `Cluster.host_services` does. Await it in the event loop that should run the methods."""
        await self.start(wait=wait)
        await asyncio.to_thread(self._node.registrar.host_services, wait=wait)

    async def close(self, *, timeout: float | None = NOT_GIVEN) -> None:
        """See `Cluster.close`."""
        await asyncio.shield(asyncio.to_thread(self._node.close, timeout))

    async def __aenter__(self) -> Self:
        await self.start()
        return self

    async def __aexit__(self, *_: object) -> None:
        await self.close()

    def lock(
        self,
        name: str,
        *,
        timeout: float | None = None,
        ttl: float | None = None,
        delay: float = 0,
        on_lost: GrantCallback | None = None,
        on_suspended: GrantCallback | None = None,
    ) -> AsyncLock:
        """The lock `name`, for `async with`. See `Cluster.lock`. Callbacks run on another thread."""
        spec = lock_spec(
            self._node,
            name,
            timeout=timeout,
            ttl=ttl,
            delay=delay,
            on_lost=on_lost,
            on_suspended=on_suspended,
        )
        return AsyncLock(spec)

    def try_lock(self, name: str, **options: Unpack[LockOptions]) -> AsyncTryLock:
        """Return a context manager for `async with` that yields the grant, or None if busy. See `Cluster.try_lock`."""
        options["timeout"] = options.get("timeout") or 0
        return AsyncTryLock(lock_spec(self._node, name, **options))

    def rlock(self, name: str, **options: Unpack[LockOptions]) -> AsyncRLock:
        """The lock `name`, which the task that holds it may acquire again. For the options, see `lock`."""
        return AsyncRLock(lock_spec(self._node, name, **options))

    def rwlock(self, name: str, **options: Unpack[LockOptions]) -> AsyncRWLock:
        """The lock `name`, for many readers or one writer. For the options, see `lock`."""
        return AsyncRWLock(lock_spec(self._node, name, **options))

    def multilock(self, names: Iterable[str], **options: Unpack[LockOptions]) -> AsyncLock:
        """Up to 256 locks as one: all or none, with one token. Their order does not matter. For the options, see `lock`."""
        return AsyncLock(multilock_spec(self._node, names, **options))

    def semaphore(self, name: str, permits: int = 1, **options: Unpack[LockOptions]) -> AsyncSemaphore:
        """The lock `name`, for at most `permits` holders at once. For the options, see `lock`."""
        return AsyncSemaphore(lock_spec(self._node, name, permits, **options))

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
        Decorate an `async def` to run only while holding a lock. See `Cluster.locked`.

        Raises:
            FlavourError: When decorating a plain function: it would block the event loop.
        """
        return locked(self._node, name, if_held, timeout, ttl, needs_async=True)

    def lease(self, name: str) -> AsyncLease:
        """Return the lease `name`, whose methods must be awaited. See `Cluster.lease`."""
        return AsyncLease(self._node, name)

    @overload
    def map(
        self,
        name: str,
        *,
        value_type: type[V] | None = None,
        codec: Codec | None = None,
        consistency: Literal["linearizable"] = "linearizable",
    ) -> AsyncMap[K, V]: ...

    @overload
    def map(
        self,
        name: str,
        *,
        value_type: type[V] | None = None,
        codec: Codec | None = None,
        consistency: Literal["sequential"],
    ) -> AsyncSequentialMap[K, V]: ...

    @overload
    def map(
        self,
        name: str,
        *,
        value_type: type[V] | None = None,
        codec: Codec | None = None,
        consistency: Literal["eventual"],
        resolve: Literal["last-writer-wins", "max", "min"] | None = None,
    ) -> AsyncEventualMap[K, V]: ...

    @overload
    def map(
        self,
        name: str,
        *,
        value_type: type[V] | None = None,
        codec: Codec | None = None,
        consistency: Literal["eventual"],
        resolve: str | None,
    ) -> AsyncEventualMap[K, Any]: ...

    def map(
        self,
        name: str,
        *,
        value_type: type[V] | None = None,
        codec: Codec | None = None,
        consistency: str = "linearizable",
        resolve: str | None = None,
    ) -> AsyncMap[K, V] | AsyncEventualMap[K, V]:
        """The replicated map `name`. See `Cluster.map`."""
        if consistency == "eventual":
            return AsyncEventualMap(self._node, name, resolve, codec, value_type)
        kind = AsyncSequentialMap if is_sequential(consistency, resolve) else AsyncMap
        return kind(self._node, name, codec, value_type)

    def group(self, name: str) -> AsyncGroup:
        """The group `name`. See `Cluster.group`."""
        return AsyncGroup(self._node, name)

    @property
    def members(self) -> AsyncMembers:
        """The members of the cluster: list, add, remove, replace and promote them."""
        return AsyncMembers(self._node)

    def election(
        self,
        name: str,
        *,
        payload: Any = None,
        on_lost: GrantCallback | None = None,
        on_suspended: GrantCallback | None = None,
    ) -> AsyncElection:
        """A candidate of the election `name`. See `Cluster.election`."""
        return AsyncElection(self._node, name, payload, on_lost, on_suspended)

    def leader_only(self, name: str) -> LeaderOnly:
        """Decorate an `async def` to run only in the leader's process. See `Cluster.leader_only`."""
        return LeaderOnly(self._node, name, is_async=True)

    async def once_per(self, name: str, seconds: float) -> bool:
        """See `Cluster.once_per`."""
        return await shard_for(self._node, name).arun(once_per_gen(self._node, name, seconds))

    def barrier(
        self,
        name: str,
        parties: int,
        action: Callable[[], object] | None = None,
        timeout: float | None = None,
    ) -> AsyncBarrier:
        """The barrier `name`. See `Cluster.barrier`."""
        return AsyncBarrier(self._node, name, parties, action, timeout)

    def latch(self, name: str, count: int) -> AsyncLatch:
        """The latch `name`. See `Cluster.latch`."""
        return AsyncLatch(self._node, name, count)

    def counter(self, name: str) -> AsyncCounter:
        """The replicated counter `name`. It begins at 0."""
        return AsyncCounter(self._node, name)

    def stream(self, name: str) -> AsyncStream:
        """The event stream `name`. See `Cluster.stream`."""
        return AsyncStream(self._node, name)

    def events(
        self,
        *,
        after: int = 0,
        backward: bool = False,
        limit: int | None = None,
        types: Sequence[Any] = (),
        category: str | None = None,
    ) -> AsyncIterator[Event]:
        """The events that were appended so far, for `async for`. See `Cluster.events`."""
        return ReadingAll(self._node, category, after, backward, limit, types).iterate_async(self._node)

    def subscribe(
        self, *, after: int | None = None, types: Sequence[Any] = (), category: str | None = None
    ) -> AsyncSubscription:
        """The events of all streams, for `async for`. See `Cluster.subscribe`."""
        return AsyncSubscription(self._node, after, types, category)

    async def keep_events(self, *, count: int | None = None, seconds: float | None = None) -> None:
        """See `Cluster.keep_events`."""
        await self._node.arun(keep_events_gen(self._node, count, seconds))

    def aggregates(
        self, kind: type[A], *, snapshot_every: int = 100, cache_size: int = 1000
    ) -> AsyncAggregates[A]:
        """The aggregates of a class. See `Cluster.aggregates`."""
        return AsyncAggregates(self._node, kind, snapshot_every, cache_size)

    def consumer_group(
        self,
        name: str,
        handlers: Mapping[Any, Callable[..., object]],
        *,
        category: str | None = None,
        after: int = 0,
        attempts: int = 10,
        retry_delay: float = 0.1,
    ) -> AsyncConsumerGroup:
        """See `Cluster.consumer_group`. The functions may be `async def`."""
        return AsyncConsumerGroup(self._node, name, handlers, category, after, attempts, retry_delay)

    def projection(
        self,
        name: str,
        handlers: Mapping[Any, Callable[..., object]],
        *,
        into: AsyncMap | Callable[[], Any] | None = None,
        on_live: Callable[..., object] | None = None,
        timeout: float = 5.0,
    ) -> AsyncProjection:
        """See `Cluster.projection`. All functions are plain ones, and run on a thread. A map is a `Map` there."""
        return AsyncProjection(self._node, name, handlers, into, on_live, timeout)

    def ids(self, name: str = "default", *, layout: Layout | None = None, window: float = 60.0) -> AsyncIds:
        """The generator of ids of this name, for tasks. See `Cluster.ids`."""
        return self._node.persistent_component(Generators).get(AsyncIds, name, layout, window)

    def compare(self, *conditions: Equals | Unchanged) -> AsyncBatch:
        """Begin a conditional batch. See `Cluster.compare`."""
        return AsyncBatch(self._node, conditions)

    def transaction(self, **options: Unpack[TransactionOptions]) -> AsyncTransaction:
        """A transaction for `async with`. See `Cluster.transaction`."""
        return new_transaction(AsyncTransaction, self._node, Options.of(**options))

    def current_transaction(self) -> AsyncTransaction:
        """See `Cluster.current_transaction`."""
        return current_transaction(AsyncTransaction, self._node)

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
        Decorate an `async def` to run in a transaction. See `Cluster.transactional`.

        Raises:
            FlavourError: When decorating a plain function or a generator.
        """
        decorate = Transactional(self._node, retries, Options.of(**options), is_async=True)
        return decorate if function is None else decorate(function)

    async def resource(self, resource: R) -> R:
        """See `Cluster.resource`."""
        return await asyncio.to_thread(self._register, resource)

    @overload
    def service(self, service: str, /) -> AsyncService: ...

    @overload
    def service(self, service: Callable[..., T], /, *, name: str | None = None) -> T: ...

    def service(self, service: Any, /, *, name: str | None = None) -> Any:
        """See `Cluster.service`."""
        return service_for(partial(AsyncService, self._node), service, name)

    def participant(
        self, name: str, *, directory: str | os.PathLike[str] | None = None
    ) -> Callable[[R2], R2]:
        """
        See `Cluster.participant`. Methods that are `async def` run in the event loop that uses this handle, the others on
        threads.

        Declare services before `host_services`. A later declaration blocks the event loop for one round trip.

        Raises:
            FlavourError: One of prepare, restore, commit and abort is an `async def`.
        """
        return self._participant(name, directory, is_async=True)

    async def export_transaction(self, name: str) -> ExportedCall:
        """See `Cluster.export_transaction`."""
        return await self._node.arun(export_gen(current_scope(self._node), name))

    async def join_transaction(self, header: str, name: str) -> AsyncCalleeTransaction:
        """See `Cluster.join_transaction`."""
        return await self._node.arun(join_gen(AsyncCalleeTransaction, self._node, header, name))

    async def outcome(self, gtid: bytes) -> str:
        """See `Cluster.outcome`."""
        return await self._node.arun(outcome_gen(self._node, gtid))

    async def transfer_leadership(self, to: str | None = None) -> str:
        """See `Cluster.transfer_leadership`. Cancelled, the transfer may still happen."""
        return await self._node.arun(transfer_gen(self._node, to))

    async def limit_history(self, size_bytes: int) -> None:
        """Set how much history all maps keep together. See `Cluster.limit_history`."""
        await self._node.arun(limit_history_gen(self._node, size_bytes))

    async def backup(self, path: str | os.PathLike[str]) -> int:
        """See `Cluster.backup`. Cancelled, it leaves no unfinished file."""
        return await self._node.arun(backup_gen(self._node, path))

    async def stats(self) -> dict[str, Any]:
        """See `Cluster.stats`."""
        return await asyncio.to_thread(self._stats)


connect_async = AsyncCluster.connect
