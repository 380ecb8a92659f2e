"""
The names that the cluster classes need for everything but a plain lock. Each is imported when it is first used.

A script that takes a lock therefore does not load maps, streams or transactions. See `fork.import_on_first_use` for
the rules, and docs/internals/adr/0064-features-load-on-first-use.md for the reasons.
"""

# ruff: noqa: F401
# mypy: implicit-reexport
from typing import TYPE_CHECKING, Final

from coordlib.system import fork

fork.import_before_forks("datetime", "decimal", "sqlite3", "uuid", "zlib", "zoneinfo")

NAMES_BY_MODULE: Final = {
    "coordlib.api.admin.admin": ["Admin", "AsyncAdmin"],
    "coordlib.api.cluster.declarations": ["declare_resource", "service_decorator"],
    "coordlib.api.consumers.consumer_groups": ["AsyncConsumerGroup", "ConsumerGroup"],
    "coordlib.api.consumers.projections": ["AsyncProjection", "Projection"],
    "coordlib.api.context.deferral": ["defer_hook"],
    "coordlib.api.context.hooks": ["Hook", "start_hook"],
    "coordlib.api.context.scope": ["current_scope"],
    "coordlib.api.encoding.codec": ["Codec"],
    "coordlib.api.ids": ["AsyncIds", "Generators", "Ids"],
    "coordlib.api.locks.kinds": ["AsyncRLock", "AsyncRWLock", "AsyncSemaphore", "RLock", "RWLock", "Semaphore"],
    "coordlib.api.locks.locked": ["AsyncTryLock", "SkippingDecorator", "TryLock", "locked"],
    "coordlib.api.maps.async_map": ["AsyncMap"],
    "coordlib.api.maps.base": ["Consistency", "is_sequential"],
    "coordlib.api.maps.batches": ["AsyncBatch", "Batch", "Equals", "Unchanged"],
    "coordlib.api.maps.counters": ["AsyncCounter", "Counter"],
    "coordlib.api.maps.eventual": ["AsyncEventualMap", "EventualMap", "ResolveStrategy"],
    "coordlib.api.maps.map": ["Map"],
    "coordlib.api.maps.sequential": ["AsyncSequentialMap", "SequentialMap"],
    "coordlib.api.recipes.barriers": ["AsyncBarrier", "AsyncLatch", "Barrier", "Latch"],
    "coordlib.api.recipes.elections": ["AsyncElection", "Election", "LeaderOnly", "once_per_gen"],
    "coordlib.api.recipes.groups": ["AsyncGroup", "Group"],
    "coordlib.api.recipes.leases": ["AsyncLease", "Lease"],
    "coordlib.api.streams.aggregates": ["Aggregate", "Aggregates", "AsyncAggregates"],
    "coordlib.api.streams.stream": ["AsyncStream", "Event", "ReadingAll", "Stream"],
    "coordlib.api.streams.subscriptions": ["AsyncSubscription", "Subscription"],
    "coordlib.api.transactions.agent": ["RecoveryAgent"],
    "coordlib.api.transactions.decorators": ["Transactional"],
    "coordlib.api.transactions.enlisting": ["AutoEnlisterFinder"],
    "coordlib.api.transactions.exports": [
        "AsyncCalleeTransaction",
        "CalleeTransaction",
        "ExportedCall",
        "export_gen",
        "join_gen",
    ],
    "coordlib.api.transactions.initiator": ["Options", "Outcome", "TransactionOptions", "outcome_gen"],
    "coordlib.api.transactions.services": ["AsyncService", "Service", "service_for"],
    "coordlib.api.transactions.transaction": [
        "AsyncTransaction",
        "Transaction",
        "current_transaction",
        "new_transaction",
    ],
    "coordlib.ids": ["Layout"],
    "coordlib.txn.branches": ["Resource"],
}

if TYPE_CHECKING:
    # These are the same names, for type checkers and for bundlers such as PyInstaller.
    from coordlib.api.admin.admin import Admin, AsyncAdmin
    from coordlib.api.cluster.declarations import declare_resource, service_decorator
    from coordlib.api.consumers.consumer_groups import AsyncConsumerGroup, ConsumerGroup
    from coordlib.api.consumers.projections import AsyncProjection, Projection
    from coordlib.api.context.deferral import defer_hook
    from coordlib.api.context.hooks import Hook, start_hook
    from coordlib.api.context.scope import current_scope
    from coordlib.api.encoding.codec import Codec
    from coordlib.api.ids import AsyncIds, Generators, Ids
    from coordlib.api.locks.kinds import AsyncRLock, AsyncRWLock, AsyncSemaphore, RLock, RWLock, Semaphore
    from coordlib.api.locks.locked import AsyncTryLock, SkippingDecorator, TryLock, locked
    from coordlib.api.maps.async_map import AsyncMap
    from coordlib.api.maps.base import Consistency, is_sequential
    from coordlib.api.maps.batches import AsyncBatch, Batch, Equals, Unchanged
    from coordlib.api.maps.counters import AsyncCounter, Counter
    from coordlib.api.maps.eventual import AsyncEventualMap, EventualMap, ResolveStrategy
    from coordlib.api.maps.map import Map
    from coordlib.api.maps.sequential import AsyncSequentialMap, SequentialMap
    from coordlib.api.recipes.barriers import AsyncBarrier, AsyncLatch, Barrier, Latch
    from coordlib.api.recipes.elections import AsyncElection, Election, LeaderOnly, once_per_gen
    from coordlib.api.recipes.groups import AsyncGroup, Group
    from coordlib.api.recipes.leases import AsyncLease, Lease
    from coordlib.api.streams.aggregates import Aggregate, Aggregates, AsyncAggregates
    from coordlib.api.streams.stream import AsyncStream, Event, ReadingAll, Stream
    from coordlib.api.streams.subscriptions import AsyncSubscription, Subscription
    from coordlib.api.transactions.agent import RecoveryAgent
    from coordlib.api.transactions.decorators import Transactional
    from coordlib.api.transactions.enlisting import AutoEnlisterFinder
    from coordlib.api.transactions.exports import (
        AsyncCalleeTransaction,
        CalleeTransaction,
        ExportedCall,
        export_gen,
        join_gen,
    )
    from coordlib.api.transactions.initiator import Options, Outcome, TransactionOptions, outcome_gen
    from coordlib.api.transactions.services import AsyncService, Service, service_for
    from coordlib.api.transactions.transaction import (
        AsyncTransaction,
        Transaction,
        current_transaction,
        new_transaction,
    )
    from coordlib.ids import Layout
    from coordlib.txn.branches import Resource
else:
    __getattr__ = fork.import_on_first_use(globals(), NAMES_BY_MODULE)
