"""Every error of coordlib, grouped by what the caller may conclude from it.

::

    CoordError                    .code: stable string, on the wire and in docs   .retryable: bool
    ├─ UsageError                 the caller's bug; nothing was sent
    │  ├─ ConfigError · ClusterClosed · ForkedError · FlavourError · TransportNotFound · NotStarted
    │  └─ ResourceNotTwoPhase
    ├─ DefiniteError              did not happen and will not
    │  ├─ NotLeader · NoQuorum · Overloaded · QuotaExceeded · StartError · WaitTimeout · UpgradeNeeded · PermissionDenied
    │  ├─ ConditionFailed > VersionConflict · KeyMissing · KeyExists · RevisionCompacted · EventDamaged
    │  ├─ LockTimeout · LockCancelled · StaleGrant · NotHolder
    │  ├─ SessionExpired · IdLeaseExpired · IdOverflow
    │  └─ ServiceUnreachable · TransactionAborted > TransactionConflict
    ├─ IndeterminateError         may have happened, or may still happen
    │  ├─ CommitTimeout · LeadershipLost · CallTimeout · CallLost
    │  └─ TransactionOutcomeUnknown · HeuristicOutcome · VoteMissing
    ├─ LockLost                   a lock ended while it was in use; a StaleGrant is one, too
    ├─ ServiceError               a service raised an exception that it has not declared
    │  └─ ServiceErrorInTransaction (a TransactionAborted) · ServiceErrorOutsideTransaction (an IndeterminateError)
    ├─ ValueUnreadable            a stored value does not fit the map's value_type
    ├─ ProtocolError              LocalProtocolError · RemoteProtocolError · AuthenticationError
    └─ FatalError                 the node has stopped: StorageCorrupt · StorageFailed · InvariantViolation · MemberRemoved

Source: Maelstrom (doc/protocol.md) distinguishes definite and indeterminate errors in this way.
"""

from __future__ import annotations

from typing import Any, ClassVar

__all__ = [
    "AuthenticationError",
    "CallLost",
    "CallTimeout",
    "ClusterClosed",
    "CommitTimeout",
    "ConditionFailed",
    "ConfigError",
    "CoordError",
    "DefiniteError",
    "EventDamaged",
    "FatalError",
    "FlavourError",
    "ForkedError",
    "HeuristicOutcome",
    "IdLeaseExpired",
    "IdOverflow",
    "IndeterminateError",
    "InvariantViolation",
    "KeyExists",
    "KeyMissing",
    "LeadershipLost",
    "LocalProtocolError",
    "LockCancelled",
    "LockLost",
    "LockTimeout",
    "MemberRemoved",
    "NoQuorum",
    "NotHolder",
    "NotLeader",
    "NotStarted",
    "Overloaded",
    "PermissionDenied",
    "ProtocolError",
    "QuotaExceeded",
    "RemoteProtocolError",
    "ResourceNotTwoPhase",
    "RevisionCompacted",
    "ServiceError",
    "ServiceErrorInTransaction",
    "ServiceErrorOutsideTransaction",
    "ServiceUnreachable",
    "SessionExpired",
    "StaleGrant",
    "StartError",
    "StorageCorrupt",
    "StorageFailed",
    "StorageFull",
    "TransactionAborted",
    "TransactionConflict",
    "TransactionOutcomeUnknown",
    "TransportNotFound",
    "UpgradeNeeded",
    "UsageError",
    "ValueUnreadable",
    "VersionConflict",
    "VoteMissing",
    "WaitTimeout",
    "invariant",
]


class CoordError(Exception):
    """
    Base class of all errors that coordlib raises.

    `details` holds facts such as term, index or leader_hint. They can also be read as attributes of the error.
    Errors can be pickled.
    """

    code: ClassVar[str] = "error"
    retryable: ClassVar[bool] = False

    def __init__(self, message: str, **details: Any) -> None:
        super().__init__(message)
        self.message = message
        self.details = details

    def __getattr__(self, name: str) -> Any:
        # Called only if normal lookup fails. While unpickling, `details` does not exist yet.
        details = self.__dict__.get("details")
        if details is not None and name in details:
            return details[name]
        raise AttributeError(f"{type(self).__name__!r} object has no attribute {name!r}")

    def extend_message(self, sentence: str) -> None:
        """Append a sentence to the message, for a fact that becomes known while the error propagates."""
        self.message = f"{self.message}. {sentence}"
        self.args = (self.message,)

    def __reduce__(self) -> tuple[Any, ...]:
        return _rebuild, (type(self), self.message, self.details)


def _rebuild(kind: type[CoordError], message: str, details: dict[str, Any]) -> CoordError:
    return kind(message, **details)


class UsageError(CoordError, ValueError):
    """The caller made a mistake. Nothing was sent and nothing has changed."""

    code = "usage"


class ConfigError(UsageError):
    """A setting is wrong or contradicts another. The message names the setting and a value that works."""

    code = "config"


class ClusterClosed(UsageError):
    """The handle was closed. Make a new one."""

    code = "closed"


class NotStarted(UsageError):
    """It is not open. Call `open()` first."""

    code = "not-started"


class ForkedError(UsageError):
    """It belongs to the parent process: a transaction, a grant, or a cluster without a `data_dir`. Make a new one."""

    code = "forked"


class FlavourError(UsageError):
    """A blocking operation was used where an asynchronous one is needed, or the reverse."""

    code = "flavour"


class TransportNotFound(UsageError):
    """No transport of that name is installed."""

    code = "transport-not-found"


class ResourceNotTwoPhase(UsageError):
    """A resource without two-phase commit, such as SQLite, was combined with something else in one transaction."""

    code = "not-two-phase"


class DefiniteError(CoordError):
    """The operation did not happen and will not happen later."""

    code = "definite"


class NotLeader(DefiniteError):
    """The node is not the leader. `leader_hint` may name the leader."""

    code = "not-leader"
    retryable = True


class NoQuorum(DefiniteError):
    """No leader with a quorum was reachable in time. The request was never sent to one."""

    code = "no-quorum"
    retryable = True


class UpgradeNeeded(DefiniteError):
    """Some `members` run a version that lacks this operation. Nothing was appended; upgrade them first."""

    code = "upgrade-needed"


class PermissionDenied(DefiniteError):
    """The client key named `key` does not allow `operation`. Nothing was changed; use a key with a higher role."""

    code = "permission-denied"


class Overloaded(DefiniteError):
    """A bounded queue is full. Nothing was appended; wait and retry."""

    code = "overloaded"
    retryable = True


class QuotaExceeded(DefiniteError):
    """
    The cluster has no room for the request: it would exceed the shared limit that `limit` names, or fill a disk.

    Deletes and releases still work. An argument that is too large on its own raises `UsageError` instead.
    """

    code = "quota"


class StartError(DefiniteError):
    """The node could not start. The message says what to do; the handle can then be started again."""

    code = "start"


class ConditionFailed(DefiniteError):
    """The condition of a conditional command did not hold. Nothing was changed."""

    code = "condition"


class VersionConflict(ConditionFailed):
    """The stream has other events than expected: it is at `version`. Nothing was changed. Read them, and decide again."""

    code = "version-conflict"
    retryable = True


class KeyMissing(DefiniteError, KeyError):
    """The key is not in the map."""

    code = "key-missing"

    def __str__(self) -> str:  # KeyError would show the repr of the message
        return self.message


class KeyExists(DefiniteError):
    """The key is already in the map."""

    code = "key-exists"


class RevisionCompacted(DefiniteError):
    """This revision, position or version is no longer kept, or a restore has lost it. `oldest` is the next one that is kept."""

    code = "compacted"
    retryable = True

    @property
    def is_lost(self) -> bool:
        """Whether a restore has lost it. Then the caller has seen writes that are gone."""
        return "kept" in self.details


class EventDamaged(DefiniteError):
    """An event is damaged on a member's disk, and that member has failed to repair it."""

    code = "event-damaged"
    retryable = True


class WaitTimeout(DefiniteError, TimeoutError):
    """What was waited for did not come in time. Nothing was changed by waiting."""

    code = "wait-timeout"
    retryable = True


class LockTimeout(DefiniteError, TimeoutError):
    """The lock was not granted in time. The request was withdrawn, so it will not be granted later."""

    code = "lock-timeout"
    retryable = True


class LockCancelled(DefiniteError):
    """`cancel()` ended the wait for a lock. The request was withdrawn, so it will not be granted later."""

    code = "lock-cancelled"


class LockLost(CoordError):
    """
    The lock was lost, and another process may have held it since.

    A release and the end of a block raise this class itself. It is not definite: what was done under the lock stays done.
    """

    code = "lock-lost"


class StaleGrant(LockLost, DefiniteError):
    """The call needs a lock that is no longer held, for example as the guard of a write. The call did nothing."""

    code = "stale-grant"


class NotHolder(DefiniteError, RuntimeError, ValueError):
    """The caller released a lock that this handle does not hold, or used a lease of ids that has ended."""

    code = "not-holder"


class SessionExpired(DefiniteError):
    """The session has expired, and its locks were released. The request was refused, not executed."""

    code = "session-expired"


class IdLeaseExpired(DefiniteError):
    """The lease of ids has ended and no new one was granted in time. No id was minted; retry."""

    code = "id-lease-expired"
    retryable = True


class IdOverflow(DefiniteError):
    """The layout has no time units left, so no more ids fit. Continue under another name with a later epoch."""

    code = "id-overflow"


class ServiceUnreachable(DefiniteError):
    """The called application could not be reached. The call was not delivered and will not be."""

    code = "service-unreachable"
    retryable = True


class TransactionAborted(DefiniteError):
    """The transaction was aborted everywhere. `reason` is a stable word, `gtid` the transaction's id."""

    code = "transaction-aborted"


class TransactionConflict(TransactionAborted):
    """Another transaction changed data that this one had read. Run it again."""

    code = "transaction-conflict"
    retryable = True


class IndeterminateError(CoordError):
    """The operation may have happened, or may still happen. `request_id` identifies the request in logs."""

    code = "indeterminate"


class CommitTimeout(IndeterminateError, TimeoutError):
    """The request was sent, but no reply came in time."""

    code = "commit-timeout"


class LeadershipLost(IndeterminateError):
    """The leader changed before it replied, and the outcome of the request can no longer be queried."""

    code = "leadership-lost"


class CallTimeout(IndeterminateError, TimeoutError):
    """The called application did not answer in time. It may have executed the call, or may still do so."""

    code = "call-timeout"


class CallLost(IndeterminateError):
    """The connection to the called application broke before it answered. It may have executed the call."""

    code = "call-lost"


class TransactionOutcomeUnknown(IndeterminateError):
    """The outcome of the transaction could not be determined in time. It has one; ask again by `gtid`."""

    code = "transaction-unknown"


class HeuristicOutcome(IndeterminateError):
    """A person ended a prepared branch against the decision. People must repair `branches` of `gtid`."""

    code = "heuristic"


class VoteMissing(IndeterminateError):
    """A callee answered without a vote. The transaction `gtid` aborts, but the callee may have committed by itself."""

    code = "vote-missing"

    @classmethod
    def of(cls, why: str, gtid: bytes) -> VoteMissing:
        """The error for this reason, with advice."""
        return cls(
            f"{why}. The transaction is aborted, but a callee without the middleware has committed its work by itself. Check "
            "its data before you repeat the call, and give it the middleware and this cluster's secret",
            gtid=gtid,
        )


class ServiceError(CoordError):
    """
    The called method of a service raised an exception that was not declared with `coordlib.raises`.

    `type_name` is the name of that exception's class, and the traceback is in the host's log. A call always raises one of the
    two subclasses, so the error is also either a `TransactionAborted` or an `IndeterminateError`.
    """

    code = "service-error"


class ServiceErrorInTransaction(ServiceError, TransactionAborted):
    """A service raised an exception inside a transaction, which therefore cannot commit."""

    code = "service-error-in-transaction"


class ServiceErrorOutsideTransaction(ServiceError, IndeterminateError):
    """A service raised an exception outside of a transaction. Whatever the method had done before that stays done."""

    code = "service-error-outside-transaction"


class ValueUnreadable(CoordError):
    """
    A stored value does not fit the `value_type` or the codec of its map.

    `map` and `key` tell which one, and `value` is what was stored, without the type. Reads have changed nothing. `pop()`,
    `popitem()` and `setdefault()` have done their work, and only their result could not be made. A write raises it if it would
    erase fields that only another version of the class knows: then nothing was written.

    A call of a service raises it if the result does not fit the caller's annotation. The operation has run.
    """

    code = "value-unreadable"


class ProtocolError(CoordError):
    """This node or a peer violated the protocol."""

    code = "protocol"


class LocalProtocolError(ProtocolError):
    """This node would have violated the protocol. Nothing was sent."""

    code = "local-protocol"


class RemoteProtocolError(ProtocolError):
    """A peer sent input that no correct peer sends. The input was dropped."""

    code = "remote-protocol"


class AuthenticationError(ProtocolError):
    """A peer could not prove that it holds the cluster's secret, or this node could not prove it to the peer."""

    code = "authentication"


class FatalError(CoordError):
    """The node has stopped to avoid wrong results. Read the message, then restart the process."""

    code = "fatal"


class StorageCorrupt(FatalError):
    """The disk returns other data than was written, and a crash cannot explain it."""

    code = "storage-corrupt"


class StorageFailed(FatalError):
    """A write or an fsync failed. The node acknowledged nothing that depended on it."""

    code = "storage-failed"


class StorageFull(StorageFailed):
    """The disk is full. Free space, then restart."""

    code = "storage-full"


class MemberRemoved(FatalError):
    """This member was removed from its cluster, or replaced. Its directory is of no more use. `node` is its name."""

    code = "member-removed"


class InvariantViolation(FatalError):
    """A bug: an invariant does not hold. The node stopped to avoid wrong results."""

    code = "invariant"


def invariant(condition: object, message: str, *args: object) -> None:
    """
    Raise InvariantViolation unless `condition` holds. Works under `python -O` too.

    Args:
        message: %-format for `args`, formatted only on failure.
    """
    if not condition:
        raise InvariantViolation(message % args if args else message)
