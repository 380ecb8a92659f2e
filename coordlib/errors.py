"""Every error of coordlib, grouped by what the caller may conclude from it.

::

    CoordError                    .code: stable string, on the wire and in docs   .retryable: bool
    ├─ UsageError                 the caller's bug; nothing was sent
    │  ├─ ConfigError · ClusterClosed · ForkedError · FlavourError · TransportNotFound · NotStarted
    │  └─ ResourceNotTwoPhase · TransactionRefused (which aborts the transaction)
    ├─ DefiniteError              did not happen and will not
    │  ├─ NotLeader · NoQuorum · Overloaded · QuotaExceeded · StartError · WaitTimeout
    │  ├─ UpgradeNeeded · PermissionDenied
    │  ├─ ConditionFailed > VersionConflict · KeyMissing · KeyExists · RevisionCompacted · EventDamaged
    │  ├─ LockTimeout · LockCancelled · StaleGrant · NotHolder
    │  ├─ SessionExpired · IdLeaseExpired · IdOverflow
    │  └─ ServiceUnreachable · TransactionAborted > TransactionConflict
    ├─ IndeterminateError         may have happened, or may still happen
    │  ├─ CommitTimeout · LeadershipLost · CallTimeout · CallLost
    │  └─ TransactionOutcomeUnknown · HeuristicOutcome · VoteMissing
    ├─ LockLost                   a lock was lost while in use; StaleGrant is also a subclass
    ├─ ServiceError               a service raised an exception that it has not declared
    │  └─ ServiceErrorInTransaction (a TransactionAborted) · ServiceErrorOutsideTransaction (an IndeterminateError)
    ├─ ValueUnreadable            a stored value does not match the map's value_type
    ├─ ProtocolError              LocalProtocolError · RemoteProtocolError · AuthenticationError
    └─ FatalError                 the node has stopped
       └─ StorageCorrupt · StorageFailed > StorageFull · InvariantViolation · MemberRemoved

In this tree, "A > B" means that B is a subclass of A. The classes that follow B on its line are not.

Source: Maelstrom (doc/protocol.md) distinguishes definite and indeterminate errors in this way.
"""

from __future__ import annotations

from typing import Any, ClassVar, Final, Literal

__all__ = [
    "AbortReason",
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
    "RefusalReason",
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
    "TransactionRefused",
    "TransportNotFound",
    "UpgradeNeeded",
    "UsageError",
    "ValueUnreadable",
    "VersionConflict",
    "VoteMissing",
    "WaitTimeout",
    "invariant",
]

# The codes of all of coordlib's errors. `CoordError.code` itself is a str, because any subclass may define its own.
_ErrorCode = Literal[
    "auth-failed", "authentication", "call-lost", "call-timeout", "cbor", "closed", "commit-timeout", "compacted",
    "condition", "config", "definite", "error", "event-damaged", "expired-key", "fatal", "flavour", "forked",
    "heuristic", "id-lease-expired", "id-overflow", "indeterminate", "invariant", "key-exists", "key-missing",
    "leadership-lost", "local-protocol", "lock-cancelled", "lock-lost", "lock-timeout", "malformed",
    "malformed-authenticated", "member-removed", "no-quorum", "not-holder", "not-leader",
    "not-started", "not-two-phase", "overloaded", "permission-denied", "protocol", "quota", "remote-protocol",
    "replayed", "server-missing", "service-error", "service-error-in-transaction", "service-error-outside-transaction",
    "service-unreachable", "session-expired", "stale-grant", "stale-request", "start", "storage-corrupt",
    "storage-failed", "storage-full", "transaction-aborted", "transaction-conflict", "transaction-refused",
    "transaction-unknown", "transport-not-found", "unknown-command", "unknown-session", "unknown-snapshot",
    "unsupported-version", "upgrade-needed", "usage", "value-unreadable", "version-conflict", "vote-missing",
    "wait-timeout", "wrong-cluster", "wrong-peer", "wrong-secret",
]  # fmt: skip

AbortReason = Literal["conflict", "deadline", "doomed", "refused", "resolved", "vote-no", _ErrorCode]
"""
The values of `TransactionAborted.reason`.

If another error caused the abort, the reason is that error's code, such as "lock-lost", "no-quorum" or "quota".
"""

RefusalReason = Literal[
    "already-failed", "cannot-join", "configuration", "connection-in-use", "discarded-work", "initiator-only",
    "isolation-level", "missed-write", "needs-commit", "too-large", "unregistered", "unsupported", "wrong-context",
]  # fmt: skip
"""
The values of `TransactionRefused.reason`.

* "already-failed": A statement followed an earlier failure of the same database. Fix the error in `__cause__`.
* "cannot-join": A connection could not be enlisted.
* "configuration": A setting, an option or a missing declaration rules the operation out.
* "connection-in-use": A session or connection has other work in progress. Finish it, or use a separate session.
* "discarded-work": Some of the transaction's work was lost or left uncommitted. Commit each session, and wrap
  statements that may fail in a savepoint.
* "initiator-only": A callee wrote to a map or counter or added a guard, or a service added a `before_commit` hook.
* "isolation-level": The work is unsafe at the connection's isolation level.
* "missed-write": A request, an engine or a replica could not see the transaction's earlier writes. Use a single request
  or engine, or declare `independent_calls()`.
* "needs-commit": The operation must wait for the commit. Examples are reading a deferred task's result, and making a
  claim (`Lease.acquire` or `Cluster.once_per`) that a retry would repeat. Move it to `Cluster.on_commit`, or after the
  block.
* "too-large": The commit exceeds a limit, or a callee has made too many calls. Split the work.
* "unregistered": An engine or alias is not part of the transaction. Register it, or use `coordlib.independent`.
* "unsupported": A transaction cannot contain the operation, such as the statement `COMMIT`.
* "wrong-context": The work ran in a thread pool, on another thread's connection or through another cluster object.
"""


class CoordError(Exception):
    """
    Base class of all errors that coordlib raises.

    `details` holds extra information, such as `term`, `index` or `leader_hint`. Each item is also available as an
    attribute of the error, and each class declares the attributes that it always has. Errors can be pickled.
    """

    code: ClassVar[str] = "error"
    retryable: ClassVar[bool] = False

    def __init__(self, message: str, **details: Any) -> None:
        super().__init__(message)
        # Details may come from a peer, so they must not hide `code`, `retryable` or a method.
        vars(self).update({name: value for name, value in details.items() if not hasattr(CoordError, name)})
        self.message = message
        self.details = details

    def extend_message(self, sentence: str) -> None:
        """Append a sentence to the message, to add information while the error propagates."""
        self.message = f"{self.message}. {sentence}"
        self.args = (self.message,)

    def __reduce__(self) -> tuple[Any, ...]:
        return _rebuild, (type(self), self.message, self.details)


def _rebuild(kind: type[CoordError], message: str, details: dict[str, Any]) -> CoordError:
    return kind(message, **details)


class UsageError(CoordError, ValueError):
    """
    The library was used incorrectly. Nothing was sent, and nothing has changed.

    A transaction that catches the error can continue, unless it is a `TransactionRefused`.
    """

    code = "usage"


class TransactionRefused(UsageError):
    """
    An operation was refused, and its transaction aborts even if you catch this error.

    `reason` is a stable code for the cause, and the message says what to change. An operation that comes after the end
    of its transaction's block cannot affect the outcome, so it raises a plain `UsageError` instead.

    A refusal aborts the innermost transaction. If its cause is a `ConfigError`, a `FlavourError` or a
    `ResourceNotTwoPhase`, the error is also an instance of that class, and has that class's `code`.
    """

    code = "transaction-refused"

    reason: RefusalReason


class ConfigError(UsageError):
    """
    A setting is invalid or conflicts with another setting.

    The message names the setting and suggests a valid value.
    """

    code = "config"


class ClusterClosed(UsageError):
    """The cluster object is closing or has been closed. Once it is closed, `start()` makes it usable again."""

    code = "closed"


class NotStarted(UsageError):
    """An object was used before it had been opened. Call its `open()` method first."""

    code = "not-started"


class ForkedError(UsageError):
    """
    A forked child used an object that belongs to its parent process.

    This applies to transactions, grants, and clusters without a `data_dir`. Create a new object in the child.
    """

    code = "forked"


class FlavourError(UsageError):
    """A blocking operation was used where an asynchronous one is needed, or vice versa."""

    code = "flavour"


class TransportNotFound(UsageError):
    """The requested transport is not installed."""

    code = "transport-not-found"


class ResourceNotTwoPhase(UsageError):
    """A resource without two-phase commit, such as SQLite, was used in a transaction that has other participants."""

    code = "not-two-phase"


class DefiniteError(CoordError):
    """Base class of errors which guarantee that the operation did not happen and will not happen later."""

    code = "definite"


class NotLeader(DefiniteError):
    """The request reached a node that is not the leader. `leader_hint` names the leader, if it is known."""

    code = "not-leader"
    retryable = True

    leader_hint: str = ""


class NoQuorum(DefiniteError):
    """
    No leader with a quorum could be reached in time.

    The request was never sent to a leader, so it is safe to retry.
    """

    code = "no-quorum"
    retryable = True

    leader_hint: str = ""


class UpgradeNeeded(DefiniteError):
    """
    Some members run a version of coordlib that does not support this operation.

    Nothing was changed. Upgrade the members that the `members` attribute lists, then retry.
    """

    code = "upgrade-needed"

    members: str


class PermissionDenied(DefiniteError):
    """
    The client key does not permit this operation.

    `key` is the name of the key, and `operation` is what was refused. Nothing was changed. Use a key with a higher
    role.
    """

    code = "permission-denied"

    key: str
    operation: str


class Overloaded(DefiniteError):
    """
    The request was rejected because a queue is full. Nothing was changed, so wait a moment and retry.

    A process can have up to 128 reads in flight to the leader, as well as 1,000 writes with a total of 1 MiB. It can
    have up to 32 calls, with a total of 16 MiB, in flight to each host of a service. Further calls wait in the process,
    and raise this error once they could no longer be answered in time. A member refuses a request that has waited for
    three seconds, and the leader refuses writes while 32 MiB are waiting for the log. Running watches and subscriptions
    retry automatically.
    """

    code = "overloaded"
    retryable = True


class QuotaExceeded(DefiniteError):
    """
    The request would exceed a cluster-wide limit, or fill a member's disk or memory.

    `limit` is the name of the limit, if it is known. Deletes and releases still work. An argument that is too large on
    its own raises `UsageError` instead.
    """

    code = "quota"

    limit: str = ""


class StartError(DefiniteError):
    """The node could not start. The message explains what to fix, after which you can call `start()` again."""

    code = "start"


class ConditionFailed(DefiniteError):
    """The condition of a conditional operation was not met. Nothing was changed."""

    code = "condition"


class VersionConflict(ConditionFailed):
    """
    The stream is not at the expected version. `version` is its current version.

    Nothing was changed. Read the new events, then decide whether to retry.
    """

    code = "version-conflict"
    retryable = True

    version: int


class KeyMissing(DefiniteError, KeyError):
    """The key is not in the map."""

    code = "key-missing"

    key: Any = None

    def __str__(self) -> str:  # KeyError would show the repr of the message
        return self.message


class KeyExists(DefiniteError):
    """The key is already in the map."""

    code = "key-exists"


class RevisionCompacted(DefiniteError):
    """
    The requested revision, position or version is no longer available.

    It has either been compacted, or was lost when a backup was restored. `oldest` is the next one that is still
    available.
    """

    code = "compacted"
    retryable = True

    revision: int
    oldest: int

    @property
    def is_lost(self) -> bool:
        """True if the data was lost when a backup was restored, so the caller has seen writes that no longer exist."""
        return "kept" in self.details  # only such an error reports the last number that the restore has kept


class EventDamaged(DefiniteError):
    """An event is damaged on a member's disk, and that member has failed to repair it."""

    code = "event-damaged"
    retryable = True


class WaitTimeout(DefiniteError, TimeoutError):
    """A wait timed out. Nothing was changed."""

    code = "wait-timeout"
    retryable = True


class LockTimeout(DefiniteError, TimeoutError):
    """The lock was not granted in time. The request was withdrawn, so it will not be granted later."""

    code = "lock-timeout"
    retryable = True

    lock: str


class LockCancelled(DefiniteError):
    """The wait for a lock was interrupted by `cancel()`. The request was withdrawn, so it will not be granted later."""

    code = "lock-cancelled"

    lock: str


class LockLost(CoordError):
    """
    The lock was lost, and another process may have acquired it since.

    This error is raised when the lock is released or its `with` block exits. It is not a `DefiniteError`, because work
    that was done under the lock is not undone.
    """

    code = "lock-lost"


class StaleGrant(LockLost, DefiniteError):
    """
    The operation requires a lock that is no longer held, for example as the guard of a write.

    Nothing was changed.
    """

    code = "stale-grant"


class NotHolder(DefiniteError, RuntimeError, ValueError):
    """The caller released a lock that the lock object does not hold, or used an id lease that is no longer valid."""

    code = "not-holder"


class SessionExpired(DefiniteError):
    """The session has expired, and its locks have been released. The request was not executed."""

    code = "session-expired"


class IdLeaseExpired(DefiniteError):
    """The id lease has expired and could not be replaced in time. No id was generated, so it is safe to retry."""

    code = "id-lease-expired"
    retryable = True


class IdOverflow(DefiniteError):
    """The timestamp field of the id layout is exhausted. Switch to a generator with a new name and a later epoch."""

    code = "id-overflow"


class ServiceUnreachable(DefiniteError):
    """
    The application that hosts the service could not be reached, or refused the call.

    The call had no effect, and never will.

    A transaction that catches this error can commit its writes only if it repeats the call successfully, or has made it
    in `with coordlib.contrib.web.expecting(ServiceUnreachable):`. It cannot commit at all if one of its earlier calls
    has reached a host of that service.
    """

    code = "service-unreachable"
    retryable = True


class TransactionAborted(DefiniteError):
    """
    The transaction was aborted by all its participants.

    The message opens with the cause. `reason` is a stable code for it, which is "deadline" if the time has run out.
    `gtid` is the id of the transaction, which also appears in the message, in logs and in traces, as `gtid.hex()`. If
    `Cluster.join_transaction` raised the error, `vote` is the vote to send to the caller.

    Messages never contain stored values, and quote only the first line of a database's error. A map's key and the text
    of a callee's own exception appear in the exception, but not in logs or spans. Tracebacks are not censored. If a
    trigger chooses its own error code (`MYSQL_ERRNO` or `ERRCODE`), keep values out of the error's text, because
    coordlib treats that text as one of the database's own messages.
    """

    code = "transaction-aborted"

    reason: AbortReason
    gtid: bytes
    vote: str = ""


class TransactionConflict(TransactionAborted):
    """
    The transaction conflicted with another, which changed data that it had read, for example. Retry it as a whole.

    This includes a database's serialisation failure or deadlock at the commit, for which `reason` is "vote-no". A
    statement that fails in this process raises the error of its driver or ORM instead.
    """

    code = "transaction-conflict"
    retryable = True


class IndeterminateError(CoordError):
    """
    Base class of errors that leave the outcome unknown: the operation may have happened, or may still happen.

    `request_id` identifies the request in the logs, or is 0 if the error is not about a single request.
    """

    code = "indeterminate"

    request_id: int = 0


class CommitTimeout(IndeterminateError, TimeoutError):
    """The request was sent, but no reply arrived in time. It may or may not take effect."""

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
    """
    The outcome of the transaction could not be determined in time.

    The transaction still either commits or aborts as a whole. If `gtid` is not empty, `Cluster.outcome` may know which.
    Unless it answers "committed" or "aborted", read the transaction's data before you repeat it.
    """

    code = "transaction-unknown"

    gtid: bytes


class HeuristicOutcome(IndeterminateError):
    """
    A prepared branch has ended contrary to the transaction's decision, or has vanished, for example in a failover.

    A branch is one participant's part of the transaction, such as its work in one database. The data may need manual
    repair. `gtid` identifies the transaction, and `branches` lists the affected branches.

    This error is also raised if your code has sent `COMMIT` or `ROLLBACK` to PostgreSQL inside the transaction. If a
    callee does that, its caller gets `TransactionAborted`, although those rows remain committed.
    """

    code = "heuristic"

    gtid: bytes
    branches: list[str]


HEADER_REJECTION: Final = "rejected the transaction header. Caller and callee need the same cluster and secret"
"""
The last words of an HTTP adapter's explanation for a missing vote, if the callee rejected the transaction's header.

`VoteMissing.of` looks for these words to choose its advice. A flag would not work: if application A calls B, and B gets
no vote from C, only the text of the explanation travels back to A. Like every name that is not in `__all__`, this is
for coordlib's own use.
"""


class VoteMissing(IndeterminateError):
    """
    An application that was called inside a transaction responded without a vote on whether to commit.

    The transaction, which `gtid` identifies, is aborted, but the callee may have committed its work independently.
    """

    code = "vote-missing"

    gtid: bytes

    @classmethod
    def of(cls, why: str, gtid: bytes) -> VoteMissing:
        """
        Create the error for transaction `gtid`.

        Its message consists of the explanation `why`, followed by advice.
        """
        if why.endswith(HEADER_REJECTION):
            advice = "The response says that the handler did not run, but without a shared secret it cannot be verified"
        else:
            advice = (
                "If the callee handled the request outside the transaction, it has committed its work independently, "
                "so check its data before you repeat the call"
            )
        return cls(f"{why}. Transaction {gtid.hex()} was aborted. {advice}", gtid=gtid)


class ServiceError(CoordError):
    """
    The called method of a service raised an exception that was not declared with `coordlib.raises`.

    `type_name` is the name of that exception's class, and the traceback is in the host's log. A call always raises one
    of the two subclasses, so the error is also either a `TransactionAborted` or an `IndeterminateError`. An exception
    that you have declared is raised as your own class instead. Outside a transaction, the outcome of such a call is
    still indeterminate.
    """

    code = "service-error"

    type_name: str


class ServiceErrorInTransaction(ServiceError, TransactionAborted):
    """A service raised an exception inside a transaction, which therefore cannot commit."""

    code = "service-error-in-transaction"


class ServiceErrorOutsideTransaction(ServiceError, IndeterminateError):
    """
    A service raised an exception outside a transaction.

    Any changes that the method had already made remain in effect.
    """

    code = "service-error-outside-transaction"


class ValueUnreadable(CoordError):
    """
    A stored value does not match the `value_type` or the codec of its map.

    `map` and `key` identify the entry, and `value` is the stored value without type conversion. A read that raises this
    error has changed nothing, and `pop()` and `popitem()` leave the value in the map. A write raises it, and writes
    nothing, if it would erase stored fields that this version of the value's class does not define.

    A service call raises it if the result does not match the caller's annotation. In that case the call has been
    executed.
    """

    code = "value-unreadable"

    map: str = ""
    key: Any = None
    value: Any = None


class ProtocolError(CoordError):
    """This node or a peer violated the protocol."""

    code = "protocol"


class LocalProtocolError(ProtocolError):
    """This node would have violated the protocol. Nothing was sent."""

    code = "local-protocol"


class RemoteProtocolError(ProtocolError):
    """A peer sent data that violates the protocol. The data was discarded."""

    code = "remote-protocol"


class AuthenticationError(ProtocolError):
    """A peer could not prove that it holds the cluster's secret, or this node could not prove it to the peer."""

    code = "authentication"


class FatalError(CoordError):
    """
    The node has stopped to avoid returning incorrect results.

    Fix the cause given in the message, then restart the process.
    """

    code = "fatal"


class StorageCorrupt(FatalError):
    """The data on disk differs from what was written, in a way that a crash cannot explain."""

    code = "storage-corrupt"


class StorageFailed(FatalError):
    """A write or an fsync failed. The node acknowledged nothing that depended on it."""

    code = "storage-failed"


class StorageFull(StorageFailed):
    """The disk is full. Free some space, then restart the process."""

    code = "storage-full"


class MemberRemoved(FatalError):
    """
    This member has been removed from its cluster or replaced, so its data directory can no longer be used.

    `node` is the name of the member, or "" if the error was reported by a member in a separate process.
    """

    code = "member-removed"

    node: str = ""


class InvariantViolation(FatalError):
    """An internal invariant was violated, which indicates a bug. The node has stopped to avoid incorrect results."""

    code = "invariant"


def invariant(condition: object, message: str, *args: object) -> None:
    """
    Raise `InvariantViolation` unless `condition` is true. Unlike `assert`, this also works under `python -O`.

    Args:
        message: A %-style format string for `args`. It is only formatted if the check fails.
    """
    if not condition:
        raise InvariantViolation(message % args if args else message)
