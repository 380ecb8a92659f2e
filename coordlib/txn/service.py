"""
The messages between a service and its caller: calls, and the steps of two-phase commit.

After its calls, the caller asks the service to prepare its branches, one in each database. The reply is the service's
vote. Once the replicated log has decided the transaction, the caller sends the outcome. `remote_participant` has the
caller's side of this exchange, and `service_branches` has the service's side.

On the wire, the body of a call is the CBOR array ``[1, verb, service, gtid, branch_number, seq, deadline_ms, operation,
payload, may_wait]``, to which a CALL may add `ServiceCall.locks`. The reply is ``[1, status, payload]``, to which a
vote may add `ServiceReply.databases_read` and then `ServiceReply.events`, and a result its `CallReport`. The first
number is the format, which must match.

=========  ==============================================================  =======================================
verb       request                                                         replies
=========  ==============================================================  =======================================
CALL       run `operation` in the transaction, or without one if gtid      RETURNED, RAISED, REFUSED, BUSY
           is empty
PREPARE    vote; `seq` is one more than in the last CALL                   VOTED, READ_ONLY, NO, REFUSED, BUSY
COMMIT     commit the prepared branches                                    ENDED, PENDING, REFUSED, BUSY
ABORT      roll back, and refuse all later messages                        ENDED, PENDING, REFUSED, BUSY
COMMIT_1P  commit in one phase: this is the only participant               ENDED, VOTED (several branches), NO, ...
SECURE     make later holders of the calls' `locks` wait for a COMMIT_1P   RETURNED (True, or False if PREPARE
                                                                           must follow), REFUSED, BUSY
=========  ==============================================================  =======================================

If a call or a vote fails because of a conflict, so that the transaction may succeed when it runs again, the reply is
CONFLICT instead of RAISED or NO.
"""

from __future__ import annotations

from collections.abc import Sequence
from enum import IntEnum
from typing import Any, Final, NamedTuple

from coordlib.cbor import CBORError, decode_untrusted, encode
from coordlib.errors import RemoteProtocolError
from coordlib.machine.commands import Part
from coordlib.machine.streams import Streams
from coordlib.operations.request import Request
from coordlib.operations.special_requests import QueuedCall
from coordlib.txn.aborts import text_of_error
from coordlib.txn.branches import RowLock
from coordlib.txn.gtid import GTID_SIZE
from coordlib.wire.messages import RequestKind

__all__ = [
    "EXECUTION_MIN",
    "TAKES_EVENTS",
    "CallReport",
    "ErrorReport",
    "ServiceCall",
    "ServiceReply",
    "Status",
    "Verb",
    "VotedEvents",
    "checked_rows",
    "decode_error_report",
    "decode_service_call",
    "decode_service_reply",
]

FORMAT: Final = 1
EXECUTION_MIN: Final = 1 << 8
"""The lowest value of a random `ServiceCall.branch_number`. Such a number is also called an *execution*."""

TAKES_EVENTS: Final = b"events"
"""The payload of PREPARE and COMMIT_1P, which shows that the caller accepts `ServiceReply.events`."""

_HAS_EVENTS: Final = "\0"  # in a `CallReport`; shorter than any fingerprint

_TEXT_MAX: Final = 255  # characters in the name of a service or an operation
_INT_MAX: Final = 1 << 62  # the numbers in a call must be below this
_CALL_FIELD_TYPES: Final = [int, str, bytes, int, int, int, str, bytes, bool]  # in the order of `ServiceCall`


class Verb(IntEnum):
    """What a message asks a service to do. See the table above."""

    CALL = 1
    PREPARE = 2
    COMMIT = 3
    ABORT = 4
    COMMIT_1P = 5
    SECURE = 6


class Status(IntEnum):
    """The kind of a service's reply, which determines the form of its payload."""

    RETURNED = 1  # payload: the handler's result
    RAISED = 2  # payload: an `ErrorReport`; the service will vote NO
    REFUSED = 3  # payload: the reason, as text; nothing was done
    BUSY = 4  # another call of this branch is running: repeat the call
    VOTED = 5  # the vote is YES; payload: a [resource, node, bqual] for each prepared branch, as in `BranchKey`
    READ_ONLY = 6  # nothing was written; the branch has ended
    NO = 7  # payload: the reason, as text; the branch has rolled back
    # All branches have finished. The payload is two lists. The first has the bquals (names) of the branches that ended
    # as decided. The second has a [bqual, value of `Finish`] for each that did not, such as one rolled back by hand.
    ENDED = 8
    PENDING = 9  # payload as for ENDED; the other branches are finished later
    CONFLICT = 10  # payload: the reason, as text
    # An application that the service has called answered without a vote, and may have committed independently. The
    # payload is the reason, as text.
    UNSURE = 11
    # Like NO, but the cause is a timeout. Services never send it: it is only for requests that join, as over HTTP.
    LATE = 12


_VERBS: Final = tuple(Verb)
_STATUSES: Final = tuple(Status)


class ServiceCall(NamedTuple):
    """A message to a service: either a call of one of its operations, or a step of the commit protocol."""

    verb: int  # a `Verb`
    service: str
    gtid: bytes = b""  # the id of the transaction, or empty for a call outside a transaction
    # Identifies this service's share of the transaction, because one process may host several of its services. The
    # process that began the transaction numbers the services that it calls from 0. A service that calls another one
    # cannot know which numbers are taken, so it picks a random number of at least `EXECUTION_MIN`.
    branch_number: int = 0
    # Numbers the calls and the request for the vote, from 1. A repeated message has the same `seq`, so the service
    # sends the same reply instead of running it again.
    seq: int = 0
    deadline_ms: int = 0  # in transaction time, which is the clock of the replicated log
    operation: str = ""
    payload: bytes = b""
    # True if the call may queue for one of the host's threads. That is only safe if its transaction holds nothing yet,
    # such as locked rows, because the calls that occupy the threads could be waiting for what it holds.
    may_wait: bool = False
    locks: Sequence[RowLock] = ()  # those that protect the rows of the caller's transaction

    def request(self, target: int, deadline_ms: int) -> Request:
        """Return a request that sends this message to the session `target`. `deadline_ms` is on the local clock."""
        if self.may_wait:
            return QueuedCall(self.encode(), deadline_ms, target, self.service)
        return Request(RequestKind.CALL, self.encode(), deadline_ms, target=target)

    def encode(self) -> bytes:
        fields: list[object] = list(self[:-1])
        if self.locks:
            fields.append([tuple(lock) for lock in self.locks])
        return encode((FORMAT, *fields))


class VotedEvents(NamedTuple):
    """The events that a service and its own callees have appended. See `callee_events`."""

    batches: Sequence[Sequence[Part]]  # the writes to streams, with one list for each call that the service has served
    conditions: Sequence[Part]  # those that must hold for the streams that they have read
    versioned: Sequence[tuple[bytes, bytes]]  # the stream and the first event's id of each append with `expected=`


class ServiceReply(NamedTuple):
    """A service's reply to a `ServiceCall`."""

    status: int  # a `Status`
    payload: Any = None
    # With VOTED and READ_ONLY: the resources that the service and its own callees have used without writing to them.
    # With RETURNED: a `CallReport`.
    databases_read: Sequence[str] = ()
    events: VotedEvents | None = None  # with VOTED

    def encode(self) -> bytes:
        items = (FORMAT, self.status, self.payload)
        if self.events is not None:
            return encode((*items, self.databases_read, tuple(self.events)))
        if self.databases_read:
            return encode((*items, self.databases_read))
        return encode(items)


class CallReport(NamedTuple):
    """What a caller has to know about an operation that has returned in its transaction, apart from the result."""

    failure: str = ""  # describes a call of the operation's own that did not do its work; see `undone_calls`
    reads: Sequence[str] = ()  # see `stale_reads`
    has_events: bool = False  # the service's vote may bring events

    @classmethod
    def of(cls, reply: ServiceReply) -> CallReport:
        """Extract the report from a RETURNED reply."""
        failure, *reads = reply.databases_read or [""]
        return cls(failure, [read for read in reads if read != _HAS_EVENTS], _HAS_EVENTS in reads)

    def with_result(self, result: bytes) -> ServiceReply:
        reads = [*self.reads, _HAS_EVENTS] if self.has_events else self.reads
        fields = (self.failure, *reads) if self.failure or reads else ()
        return ServiceReply(Status.RETURNED, result, fields)


class ErrorReport(NamedTuple):
    """The description of an exception raised by a service's method, in the form that is sent to the caller."""

    type_name: str
    message: str
    class_names: Sequence[str] = ()  # its classes that the service has declared with `@raises`, most specific first
    state: bytes = b""  # its encoded arguments and attributes, if there are such classes

    @classmethod
    def of(cls, error: Exception) -> ErrorReport:
        """
        Build a report that contains only the type name and message of `error`.

        This is used for exceptions that the service has not declared with `@raises`.
        """
        return cls(type(error).__name__, text_of_error(error))

    def as_reply(self) -> ServiceReply:
        return ServiceReply(Status.RAISED, list(self))


# -- decoding ------------------------------------------------------------------------------------------------


def decode_service_call(body: bytes) -> ServiceCall:
    """
    Decode and validate a message to a service.

    Raises:
        RemoteProtocolError: The body is malformed or uses a different format version.
    """
    call = ServiceCall(*_decode(body, field_counts=(9, 10), kind="call to a service"))
    if [type(item) for item in call[:-1]] != _CALL_FIELD_TYPES or call.verb not in _VERBS:
        raise RemoteProtocolError("malformed call to a service")
    # Only a CALL can be sent outside a transaction.
    is_gtid_valid = len(call.gtid) == GTID_SIZE or (not call.gtid and call.verb == Verb.CALL)
    are_numbers_valid = all(0 <= number < _INT_MAX for number in (call.branch_number, call.seq, call.deadline_ms))
    are_names_valid = max(len(call.service), len(call.operation)) <= _TEXT_MAX
    if not (is_gtid_valid and are_numbers_valid and are_names_valid):
        raise RemoteProtocolError("malformed call to a service")
    if call.locks == ():
        return call
    return call._replace(locks=[RowLock(*row) for row in checked_rows(call.locks, bytes, bytes, int, bool)])


def decode_service_reply(body: bytes) -> ServiceReply:
    """
    Decode and validate a service's reply.

    Raises:
        RemoteProtocolError: The body is malformed or uses a different format version.
    """
    status, payload, *optional = _decode(body, field_counts=(2, 3, 4), kind="reply of a service")
    databases_read = optional[0] if optional else []
    is_list_of_names = type(databases_read) is list and all(type(name) is str for name in databases_read)
    if status not in _STATUSES or not is_list_of_names:
        raise RemoteProtocolError("malformed reply of a service")
    events = _decode_events(optional[1]) if len(optional) > 1 else None
    return ServiceReply(status, payload, tuple(databases_read), events)


def _decode_events(fields: Any) -> VotedEvents:
    """Validate the events of a vote, which must not make the decision change anything but streams."""
    ((batches, conditions, versioned),) = checked_rows([fields], list, list, list)
    if not all(type(batch) is list for batch in batches):
        raise RemoteProtocolError("malformed reply of a service")
    return VotedEvents(
        [[_decode_stream_write(write) for write in batch] for batch in batches],
        [_decode_stream_condition(condition) for condition in conditions],
        [(stream, first_id) for stream, first_id in checked_rows(versioned, bytes, bytes)],
    )


def _decode_stream_write(write: Any) -> Part:
    match write:
        case [Streams.append_events.number, bytes(stream), events]:
            rows = checked_rows(events, bytes, str, bytes, bytes)
            return Streams.append_events.part(stream, [tuple(row) for row in rows])
        case [Streams.remember.number, bytes(), bytes(), int(), bytes()]:
            return tuple(write)
    raise RemoteProtocolError("malformed reply of a service")


def _decode_stream_condition(condition: Any) -> Part:
    match condition:
        case [Streams.is_at.number, bytes(), int(), int()] | [Streams.has_receipt.number, bytes(), bytes(), int()]:
            return tuple(condition)
    raise RemoteProtocolError("malformed reply of a service")


def decode_error_report(reply: ServiceReply) -> ErrorReport:
    """
    Extract the error report from a RAISED reply.

    Raises:
        RemoteProtocolError: The payload is malformed.
    """
    (fields,) = checked_rows([reply.payload], str, str, list, bytes)
    report = ErrorReport(*fields)
    if not all(type(name) is str for name in report.class_names):
        raise RemoteProtocolError("malformed reply of a service")
    return report


def _decode(body: bytes, field_counts: tuple[int, ...], kind: str) -> list[Any]:
    """Decode the array `[FORMAT, *fields]` and return its fields, whose number must be one of `field_counts`."""
    try:
        items = decode_untrusted(body)
    except CBORError as error:
        raise RemoteProtocolError(f"malformed {kind}: {error}") from error
    if type(items) is not list or len(items) - 1 not in field_counts or items[0] != FORMAT:
        raise RemoteProtocolError(f"a {kind} has another format: use the same version of coordlib on all nodes")
    return items[1:]


def checked_rows(value: Any, *types: type) -> list[Any]:
    """Return `value` if it is a list of rows whose items have exactly these types, and raise an error if not."""
    if type(value) is not list or not all(type(row) is list and tuple(map(type, row)) == types for row in value):
        raise RemoteProtocolError("malformed reply of a service")
    return value
