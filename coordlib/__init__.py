"""
Distributed locks and replicated state for Python services, built on Raft, with no separate server to install.

This module exports the names that applications commonly need. `coordlib.errors` has every exception, and
`coordlib.types` has the class of every object that a cluster returns.
"""

from typing import TYPE_CHECKING

from coordlib import integrations as _integrations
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
    HeuristicOutcome,
    IdLeaseExpired,
    IdOverflow,
    IndeterminateError,
    KeyExists,
    KeyMissing,
    LeadershipLost,
    LockCancelled,
    LockLost,
    LockTimeout,
    NoQuorum,
    NotHolder,
    Overloaded,
    PermissionDenied,
    QuotaExceeded,
    ResourceNotTwoPhase,
    RevisionCompacted,
    ServiceError,
    ServiceUnreachable,
    SessionExpired,
    StaleGrant,
    StartError,
    TransactionAborted,
    TransactionConflict,
    TransactionOutcomeUnknown,
    TransactionRefused,
    UpgradeNeeded,
    UsageError,
    ValueUnreadable,
    VersionConflict,
    VoteMissing,
    WaitTimeout,
)
from coordlib.system import fork as _fork

# Importing any submodule runs this file, so each of these names is imported only when it is first used.
_NAMES_BY_MODULE = {
    "coordlib.api.base": ["ABSENT"],
    "coordlib.api.cluster.async_cluster": ["AsyncCluster", "connect_async"],
    "coordlib.api.cluster.cluster": ["Cluster", "connect", "local"],
    "coordlib.api.encoding.codec": ["Codec"],
    "coordlib.api.ids": ["AsyncIds", "Ids"],
    "coordlib.api.locks.async_lock": ["AsyncLock"],
    "coordlib.api.locks.grants": ["Grant", "GrantState", "cancel_task"],
    "coordlib.api.locks.lock": ["Lock"],
    "coordlib.api.maps.async_map": ["AsyncMap"],
    "coordlib.api.maps.batches": ["Delete", "Equals", "Put", "Unchanged"],
    "coordlib.api.maps.map": ["Map"],
    "coordlib.api.maps.watches": ["Change"],
    "coordlib.api.streams.aggregates": ["Aggregate"],
    "coordlib.api.streams.events": ["event"],
    "coordlib.api.streams.stream": ["ANY", "AsyncStream", "EXISTS", "Event", "NO_STREAM", "Stream"],
    "coordlib.api.transactions.service_errors": ["raises"],
    "coordlib.api.transactions.transaction": ["AsyncTransaction", "Transaction"],
    "coordlib.integrations.public": ["defer_until_commit", "independent"],
}

if TYPE_CHECKING:
    # These are the same names, for type checkers and for bundlers such as PyInstaller.
    from coordlib.api.base import ABSENT
    from coordlib.api.cluster.async_cluster import AsyncCluster, connect_async
    from coordlib.api.cluster.cluster import Cluster, connect, local
    from coordlib.api.encoding.codec import Codec
    from coordlib.api.ids import AsyncIds, Ids
    from coordlib.api.locks.async_lock import AsyncLock
    from coordlib.api.locks.grants import Grant, GrantState, cancel_task
    from coordlib.api.locks.lock import Lock
    from coordlib.api.maps.async_map import AsyncMap
    from coordlib.api.maps.batches import Delete, Equals, Put, Unchanged
    from coordlib.api.maps.map import Map
    from coordlib.api.maps.watches import Change
    from coordlib.api.streams.aggregates import Aggregate
    from coordlib.api.streams.events import event
    from coordlib.api.streams.stream import ANY, EXISTS, NO_STREAM, AsyncStream, Event, Stream
    from coordlib.api.transactions.service_errors import raises
    from coordlib.api.transactions.transaction import AsyncTransaction, Transaction
    from coordlib.integrations.public import defer_until_commit, independent
else:
    __getattr__ = _fork.import_on_first_use(globals(), _NAMES_BY_MODULE)

_integrations.register()

__version__ = "0.4.0"

__all__ = [
    "ABSENT",
    "ANY",
    "EXISTS",
    "NO_STREAM",
    "Aggregate",
    "AsyncCluster",
    "AsyncIds",
    "AsyncLock",
    "AsyncMap",
    "AsyncStream",
    "AsyncTransaction",
    "AuthenticationError",
    "CallLost",
    "CallTimeout",
    "Change",
    "Cluster",
    "ClusterClosed",
    "Codec",
    "CommitTimeout",
    "ConditionFailed",
    "ConfigError",
    "CoordError",
    "DefiniteError",
    "Delete",
    "Equals",
    "Event",
    "FatalError",
    "Grant",
    "GrantState",
    "HeuristicOutcome",
    "IdLeaseExpired",
    "IdOverflow",
    "Ids",
    "IndeterminateError",
    "KeyExists",
    "KeyMissing",
    "LeadershipLost",
    "Lock",
    "LockCancelled",
    "LockLost",
    "LockTimeout",
    "Map",
    "NoQuorum",
    "NotHolder",
    "Overloaded",
    "PermissionDenied",
    "Put",
    "QuotaExceeded",
    "ResourceNotTwoPhase",
    "RevisionCompacted",
    "ServiceError",
    "ServiceUnreachable",
    "SessionExpired",
    "StaleGrant",
    "StartError",
    "Stream",
    "Transaction",
    "TransactionAborted",
    "TransactionConflict",
    "TransactionOutcomeUnknown",
    "TransactionRefused",
    "Unchanged",
    "UpgradeNeeded",
    "UsageError",
    "ValueUnreadable",
    "VersionConflict",
    "VoteMissing",
    "WaitTimeout",
    "cancel_task",
    "connect",
    "connect_async",
    "defer_until_commit",
    "event",
    "independent",
    "local",
    "raises",
]


def __dir__() -> list[str]:
    return __all__
