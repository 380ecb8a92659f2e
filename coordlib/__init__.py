"""coordlib: locks and replicated state for Python services, over Raft, with nothing to install beside the app."""

from typing import TYPE_CHECKING

from coordlib.errors import (
    AuthenticationError,
    CallLost,
    CallTimeout,
    ClusterClosed,
    CommitTimeout,
    ConditionFailed,
    ConfigError,
    CoordError,
    DefiniteError,
    EventDamaged,
    FatalError,
    FlavourError,
    ForkedError,
    HeuristicOutcome,
    IdLeaseExpired,
    IdOverflow,
    IndeterminateError,
    InvariantViolation,
    KeyExists,
    KeyMissing,
    LeadershipLost,
    LocalProtocolError,
    LockCancelled,
    LockLost,
    LockTimeout,
    MemberRemoved,
    NoQuorum,
    NotHolder,
    NotLeader,
    NotStarted,
    Overloaded,
    ProtocolError,
    QuotaExceeded,
    RemoteProtocolError,
    ResourceNotTwoPhase,
    RevisionCompacted,
    ServiceError,
    ServiceUnreachable,
    SessionExpired,
    StaleGrant,
    StartError,
    StorageCorrupt,
    StorageFailed,
    StorageFull,
    TransactionAborted,
    TransactionConflict,
    TransactionOutcomeUnknown,
    TransportNotFound,
    UpgradeConflict,
    UpgradeNeeded,
    UsageError,
    ValueUnreadable,
    VersionConflict,
    VoteMissing,
    WaitTimeout,
)

if TYPE_CHECKING:
    from coordlib.api.admin.members import AsyncMembers, MemberInfo, Members
    from coordlib.api.cluster.async_cluster import AsyncCluster, connect_async
    from coordlib.api.cluster.cluster import Cluster, connect, local
    from coordlib.api.consumers.consumer_groups import AsyncConsumerGroup, ConsumerGroup, ParkedEvent
    from coordlib.api.consumers.projections import AsyncProjection, Projection
    from coordlib.api.core.base import Revision, Token
    from coordlib.api.core.codec import Codec
    from coordlib.api.ids import AsyncIds, Ids
    from coordlib.api.locks.grants import Grant, GrantState, cancel_task
    from coordlib.api.locks.kinds import AsyncRLock, AsyncRWLock, AsyncSemaphore, RLock, RWLock, Semaphore
    from coordlib.api.locks.lock import AsyncLock, Contender, Lock, LockInfo
    from coordlib.api.maps.batches import AsyncBatch, Batch, BatchResult, Delete, Equals, Put, Unchanged
    from coordlib.api.maps.counters import AsyncCounter, Counter
    from coordlib.api.maps.eventual import AsyncEventualMap, EventualMap
    from coordlib.api.maps.map import (
        ABSENT,
        AsyncMap,
        AsyncPastMap,
        KeyRange,
        Map,
        PastMap,
        Version,
        VersionedValue,
    )
    from coordlib.api.maps.sequential import AsyncSequentialMap, SequentialMap
    from coordlib.api.maps.watches import AsyncWatch, Change, Watch
    from coordlib.api.recipes.barriers import AsyncBarrier, AsyncLatch, Barrier, Latch
    from coordlib.api.recipes.elections import AsyncElection, Election, Leader
    from coordlib.api.recipes.groups import AsyncGroup, Group, Roster
    from coordlib.api.recipes.prefixes import AsyncObserver, Observer
    from coordlib.api.streams.aggregates import Aggregate, Aggregates, AsyncAggregates
    from coordlib.api.streams.events import event
    from coordlib.api.streams.stream import ANY, EXISTS, NO_STREAM, Appended, AsyncStream, Event, Stream
    from coordlib.api.streams.subscriptions import AsyncSubscription, Subscription
    from coordlib.api.transactions.exports import AsyncCalleeTransaction, CalleeTransaction, ExportedCall
    from coordlib.api.transactions.service_errors import raises
    from coordlib.api.transactions.services import AsyncService, Service
    from coordlib.api.transactions.transaction import AsyncTransaction, Transaction

__version__ = "0.1.0"

__all__ = [
    "ABSENT",
    "ANY",
    "EXISTS",
    "NO_STREAM",
    "Aggregate",
    "Aggregates",
    "Appended",
    "AsyncAggregates",
    "AsyncBarrier",
    "AsyncBatch",
    "AsyncCalleeTransaction",
    "AsyncCluster",
    "AsyncConsumerGroup",
    "AsyncCounter",
    "AsyncElection",
    "AsyncEventualMap",
    "AsyncGroup",
    "AsyncIds",
    "AsyncLatch",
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
    "AsyncWatch",
    "AuthenticationError",
    "Barrier",
    "Batch",
    "BatchResult",
    "CallLost",
    "CallTimeout",
    "CalleeTransaction",
    "Change",
    "Cluster",
    "ClusterClosed",
    "Codec",
    "CommitTimeout",
    "ConditionFailed",
    "ConfigError",
    "ConsumerGroup",
    "Contender",
    "CoordError",
    "Counter",
    "DefiniteError",
    "Delete",
    "Election",
    "Equals",
    "Event",
    "EventDamaged",
    "EventualMap",
    "ExportedCall",
    "FatalError",
    "FlavourError",
    "ForkedError",
    "Grant",
    "GrantState",
    "Group",
    "HeuristicOutcome",
    "IdLeaseExpired",
    "IdOverflow",
    "Ids",
    "IndeterminateError",
    "InvariantViolation",
    "KeyExists",
    "KeyMissing",
    "KeyRange",
    "Latch",
    "Leader",
    "LeadershipLost",
    "LocalProtocolError",
    "Lock",
    "LockCancelled",
    "LockInfo",
    "LockLost",
    "LockTimeout",
    "Map",
    "MemberInfo",
    "MemberRemoved",
    "Members",
    "NoQuorum",
    "NotHolder",
    "NotLeader",
    "NotStarted",
    "Observer",
    "Overloaded",
    "ParkedEvent",
    "PastMap",
    "Projection",
    "ProtocolError",
    "Put",
    "QuotaExceeded",
    "RLock",
    "RWLock",
    "RemoteProtocolError",
    "ResourceNotTwoPhase",
    "Revision",
    "RevisionCompacted",
    "Roster",
    "Semaphore",
    "SequentialMap",
    "Service",
    "ServiceError",
    "ServiceUnreachable",
    "SessionExpired",
    "StaleGrant",
    "StartError",
    "StorageCorrupt",
    "StorageFailed",
    "StorageFull",
    "Stream",
    "Subscription",
    "Token",
    "Transaction",
    "TransactionAborted",
    "TransactionConflict",
    "TransactionOutcomeUnknown",
    "TransportNotFound",
    "Unchanged",
    "UpgradeConflict",
    "UpgradeNeeded",
    "UsageError",
    "ValueUnreadable",
    "Version",
    "VersionConflict",
    "VersionedValue",
    "VoteMissing",
    "WaitTimeout",
    "Watch",
    "cancel_task",
    "connect",
    "connect_async",
    "event",
    "local",
    "raises",
]

# Imported on first use: `coordlib.ids` needs none of it, and an application of locks no transactions.
_MODULES = {
    "admin.members": "AsyncMembers MemberInfo Members",
    "cluster.async_cluster": "AsyncCluster connect_async",
    "cluster.cluster": "Cluster connect local",
    "consumers.consumer_groups": "AsyncConsumerGroup ConsumerGroup ParkedEvent",
    "consumers.projections": "AsyncProjection Projection",
    "core.base": "Revision Token",
    "core.codec": "Codec",
    "ids": "AsyncIds Ids",
    "locks.grants": "Grant GrantState cancel_task",
    "locks.kinds": "AsyncRLock AsyncRWLock AsyncSemaphore RLock RWLock Semaphore",
    "locks.lock": "AsyncLock Contender Lock LockInfo",
    "maps.batches": "AsyncBatch Batch BatchResult Delete Equals Put Unchanged",
    "maps.counters": "AsyncCounter Counter",
    "maps.eventual": "AsyncEventualMap EventualMap",
    "maps.map": "ABSENT AsyncMap AsyncPastMap KeyRange Map PastMap Version VersionedValue",
    "maps.sequential": "AsyncSequentialMap SequentialMap",
    "maps.watches": "AsyncWatch Change Watch",
    "recipes.barriers": "AsyncBarrier AsyncLatch Barrier Latch",
    "recipes.elections": "AsyncElection Election Leader",
    "recipes.groups": "AsyncGroup Group Roster",
    "recipes.prefixes": "AsyncObserver Observer",
    "streams.aggregates": "Aggregate Aggregates AsyncAggregates",
    "streams.events": "event",
    "streams.stream": "ANY EXISTS NO_STREAM Appended AsyncStream Event Stream",
    "streams.subscriptions": "AsyncSubscription Subscription",
    "transactions.exports": "AsyncCalleeTransaction CalleeTransaction ExportedCall",
    "transactions.service_errors": "raises",
    "transactions.services": "AsyncService Service",
    "transactions.transaction": "AsyncTransaction Transaction",
}


def __getattr__(name: str) -> object:
    for module, names in _MODULES.items():
        if name in names.split():
            value = globals()[name] = getattr(__import__(f"coordlib.api.{module}", fromlist=[name]), name)
            return value
    raise AttributeError(f"module 'coordlib' has no attribute {name!r}")


def __dir__() -> list[str]:
    return __all__
