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
    StartError,
    StorageCorrupt,
    StorageFailed,
    StorageFull,
    TooManyLastResources,
    TransactionAborted,
    TransactionConflict,
    TransactionOutcomeUnknown,
    TransportNotFound,
    UpgradeConflict,
    UpgradeNeeded,
    UsageError,
    ValueUnreadable,
    VersionConflict,
    WaitTimeout,
)

if TYPE_CHECKING:
    from coordlib.api.aggregates import Aggregate, Aggregates, AsyncAggregates
    from coordlib.api.async_cluster import AsyncCluster, connect_async
    from coordlib.api.barriers import AsyncBarrier, AsyncLatch, Barrier, Latch
    from coordlib.api.base import Revision, Token
    from coordlib.api.batches import AsyncBatch, Batch, BatchResult, Delete, Equals, Put, Unchanged
    from coordlib.api.cluster import Cluster, connect, local
    from coordlib.api.codec import Codec
    from coordlib.api.consumers import AsyncConsumerGroup, ConsumerGroup, ParkedEvent
    from coordlib.api.counters import AsyncCounter, Counter
    from coordlib.api.elections import AsyncElection, Election, Leader
    from coordlib.api.events import event
    from coordlib.api.eventual import AsyncEventualMap, EventualMap
    from coordlib.api.folders import AsyncObserver, Observer
    from coordlib.api.grants import Grant, GrantState, cancel_task
    from coordlib.api.groups import AsyncGroup, Group, Roster
    from coordlib.api.ids import AsyncIds, Ids
    from coordlib.api.lock_kinds import AsyncRLock, AsyncRWLock, AsyncSemaphore, RLock, RWLock, Semaphore
    from coordlib.api.locks import AsyncLock, Contender, Lock, LockInfo
    from coordlib.api.maps import (
        ABSENT,
        AsyncMap,
        AsyncPastMap,
        KeyRange,
        Map,
        PastMap,
        Version,
        VersionedValue,
    )
    from coordlib.api.members import AsyncMembers, MemberInfo, Members
    from coordlib.api.projections import AsyncProjection, Projection
    from coordlib.api.sequential import AsyncSequentialMap, SequentialMap
    from coordlib.api.services import AsyncService, Service
    from coordlib.api.streams import ANY, EXISTS, NO_STREAM, Appended, AsyncStream, Event, Stream
    from coordlib.api.subscriptions import AsyncSubscription, Subscription
    from coordlib.api.transactions import AsyncTransaction, Transaction
    from coordlib.api.watches import AsyncWatch, Change, Watch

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
    "EventualMap",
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
    "StartError",
    "StorageCorrupt",
    "StorageFailed",
    "StorageFull",
    "Stream",
    "Subscription",
    "Token",
    "TooManyLastResources",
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
    "WaitTimeout",
    "Watch",
    "cancel_task",
    "connect",
    "connect_async",
    "event",
    "local",
]

# Imported on first use: `coordlib.ids` needs none of it, and an application of locks no transactions.
_MODULES = {
    "aggregates": "Aggregate Aggregates AsyncAggregates",
    "async_cluster": "AsyncCluster connect_async",
    "base": "Revision Token",
    "batches": "AsyncBatch Batch BatchResult Delete Equals Put Unchanged",
    "cluster": "Cluster connect local",
    "codec": "Codec",
    "consumers": "AsyncConsumerGroup ConsumerGroup ParkedEvent",
    "counters": "AsyncCounter Counter",
    "folders": "AsyncObserver Observer",
    "groups": "AsyncGroup Group Roster",
    "elections": "AsyncElection Election Leader",
    "barriers": "AsyncBarrier AsyncLatch Barrier Latch",
    "eventual": "AsyncEventualMap EventualMap",
    "ids": "AsyncIds Ids",
    "grants": "Grant GrantState cancel_task",
    "lock_kinds": "AsyncRLock AsyncRWLock AsyncSemaphore RLock RWLock Semaphore",
    "locks": "AsyncLock Contender Lock LockInfo",
    "sequential": "AsyncSequentialMap SequentialMap",
    "maps": "ABSENT AsyncMap AsyncPastMap KeyRange Map PastMap Version VersionedValue",
    "events": "event",
    "members": "AsyncMembers MemberInfo Members",
    "projections": "AsyncProjection Projection",
    "services": "AsyncService Service",
    "streams": "ANY EXISTS NO_STREAM Appended AsyncStream Event Stream",
    "subscriptions": "AsyncSubscription Subscription",
    "transactions": "AsyncTransaction Transaction",
    "watches": "AsyncWatch Change Watch",
}


def __getattr__(name: str) -> object:
    for module, names in _MODULES.items():
        if name in names.split():
            value = globals()[name] = getattr(__import__(f"coordlib.api.{module}", fromlist=[name]), name)
            return value
    raise AttributeError(f"module 'coordlib' has no attribute {name!r}")


def __dir__() -> list[str]:
    return __all__
