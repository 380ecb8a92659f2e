"""
The classes of all objects that a cluster returns, for type annotations and `isinstance` checks::

    from coordlib.types import Election

    def announce(election: Election) -> None: ...

Get the objects from a cluster: their constructors are not public. `coordlib` itself also exports the most common
classes.

Options and states are plain strings. Aliases such as `Propagation` and `Outcome` list their values for type checkers.
"""

from coordlib.api.admin.admin import Admin, AsyncAdmin, LockSummary
from coordlib.api.admin.member_lists import MemberInfo, MemberState
from coordlib.api.admin.members import AsyncMembers, Members
from coordlib.api.base import Absent, Revision, Token
from coordlib.api.cluster.base import ReadMode
from coordlib.api.cluster.node_factories import Isolation
from coordlib.api.consumers.consumer_groups import AsyncConsumerGroup, ConsumerGroup, ParkedEvent
from coordlib.api.consumers.projections import AsyncProjection, Projection
from coordlib.api.ids.generators import AsyncIds, Ids
from coordlib.api.locks.async_lock import AsyncLock
from coordlib.api.locks.grants import Grant, GrantState, GrantStateName
from coordlib.api.locks.inspection import Contender, ContenderState, LockInfo, LockInfoState
from coordlib.api.locks.kinds import AsyncRLock, AsyncRWLock, AsyncSemaphore, RLock, RWLock, Semaphore
from coordlib.api.locks.lock import Lock
from coordlib.api.locks.locked import AsyncTryLock, TryLock
from coordlib.api.locks.spec import LockOptions
from coordlib.api.maps.arguments import Consistency
from coordlib.api.maps.async_map import AsyncMap, AsyncPastMap
from coordlib.api.maps.base import Version, VersionedValue
from coordlib.api.maps.batches import AsyncBatch, Batch, BatchResult
from coordlib.api.maps.counters import AsyncCounter, Counter
from coordlib.api.maps.eventual import AsyncEventualMap, EventualMap, ResolveStrategy
from coordlib.api.maps.map import Map, PastMap
from coordlib.api.maps.ranges import KeyRange
from coordlib.api.maps.sequential import AsyncSequentialMap, SequentialMap
from coordlib.api.maps.watches import AsyncWatch, Change, Watch
from coordlib.api.recipes.barriers import AsyncBarrier, Barrier
from coordlib.api.recipes.elections import AsyncElection, Election, Leader
from coordlib.api.recipes.groups import AsyncGroup, Group, Roster
from coordlib.api.recipes.latches import AsyncLatch, Latch
from coordlib.api.recipes.leases import AsyncLease, Lease, LeaseGrant
from coordlib.api.recipes.prefixes import AsyncObserver, Observer
from coordlib.api.streams.events import Event
from coordlib.api.streams.repositories import Aggregates, AsyncAggregates
from coordlib.api.streams.stream import Appended, AsyncStream, Stream
from coordlib.api.streams.subscriptions import AsyncSubscription, Subscription
from coordlib.api.transactions.callees.joining import AsyncCalleeTransaction, CalleeTransaction
from coordlib.api.transactions.calls.exports import ExportedCall
from coordlib.api.transactions.calls.services import AsyncService, Service
from coordlib.api.transactions.lookup import Outcome
from coordlib.api.transactions.options import Propagation, TransactionOptions
from coordlib.api.transactions.transaction import AsyncTransaction, Transaction, TransactionState
from coordlib.errors import AbortReason, RefusalReason

__all__ = [
    "AbortReason",
    "Absent",
    "Admin",
    "Aggregates",
    "Appended",
    "AsyncAdmin",
    "AsyncAggregates",
    "AsyncBarrier",
    "AsyncBatch",
    "AsyncCalleeTransaction",
    "AsyncConsumerGroup",
    "AsyncCounter",
    "AsyncElection",
    "AsyncEventualMap",
    "AsyncGroup",
    "AsyncIds",
    "AsyncLatch",
    "AsyncLease",
    "AsyncLock",
    "AsyncMap",
    "AsyncMembers",
    "AsyncObserver",
    "AsyncPastMap",
    "AsyncProjection",
    "AsyncRLock",
    "AsyncRWLock",
    "AsyncSemaphore",
    "AsyncSequentialMap",
    "AsyncService",
    "AsyncStream",
    "AsyncSubscription",
    "AsyncTransaction",
    "AsyncTryLock",
    "AsyncWatch",
    "Barrier",
    "Batch",
    "BatchResult",
    "CalleeTransaction",
    "Change",
    "Consistency",
    "ConsumerGroup",
    "Contender",
    "ContenderState",
    "Counter",
    "Election",
    "Event",
    "EventualMap",
    "ExportedCall",
    "Grant",
    "GrantState",
    "GrantStateName",
    "Group",
    "Ids",
    "Isolation",
    "KeyRange",
    "Latch",
    "Leader",
    "Lease",
    "LeaseGrant",
    "Lock",
    "LockInfo",
    "LockInfoState",
    "LockOptions",
    "LockSummary",
    "Map",
    "MemberInfo",
    "MemberState",
    "Members",
    "Observer",
    "Outcome",
    "ParkedEvent",
    "PastMap",
    "Projection",
    "Propagation",
    "RLock",
    "RWLock",
    "ReadMode",
    "RefusalReason",
    "ResolveStrategy",
    "Revision",
    "Roster",
    "Semaphore",
    "SequentialMap",
    "Service",
    "Stream",
    "Subscription",
    "Token",
    "Transaction",
    "TransactionOptions",
    "TransactionState",
    "TryLock",
    "Version",
    "VersionedValue",
    "Watch",
]
