"""
Detecting calls within one transaction that may have missed each other's writes.

A transaction can call other applications over HTTP, and services that are hosted in the cluster. Each HTTP call and
each hosted service works in a database transaction of its own, whose writes remain invisible until the whole
transaction commits. So if one call creates an order and the next call looks it up, the second gets a wrong answer
without any error. The caller cannot know whether one call depends on another, so it assumes so.

Invariant: a transaction does not commit if one call has written, and another call that ran at the same time or later
went to the same HTTP service or used the same database. The caller's own branch counts like a call that lasts from its
first use until the commit. Calls are exempt if the application has declared them independent, by making them in one
`independent_calls()` block.

The check relies on votes. A vote lists the branches that were prepared, which show where the voter has written, and the
databases that were only read. A callee's vote also covers the calls that it has made in turn. Each process checks only
its own calls, so two calls in different processes are compared by the closest caller that they have in common.

Votes also list the databases that were only read, because an UPDATE that misses an earlier call's row writes nothing,
and so looks like a read. Databases are compared by their resource names. Comparing the servers' identities would also
reject services that have separate schemas in one database, whose callers would then turn the check off.
"""

from __future__ import annotations

import itertools
import math
from collections.abc import Collection
from dataclasses import dataclass
from typing import Final

from coordlib.txn.exports import LISTENERS, Listener
from coordlib.txn.participants import LocalParticipant, Participant
from coordlib.txn.remote_participant import RemoteParticipant
from coordlib.txn.stale_reads import is_fingerprint

__all__ = ["REMEDIES", "CallHistory", "written_by"]

REMEDIES: Final = (
    "Call one endpoint that does both steps, or one cluster.service, whose calls share a database transaction "
    "(coordlib's examples/hosted_views turns existing views into one). If the first is only an HTTP lookup, send it in "
    "`with coordlib.independent():`. If neither call depends on the other, and no other request waits for their rows, "
    "as with inserts, make both in one `with independent_calls():` block, from coordlib.contrib.web"
)

# The advice for a clash between a call and the caller's own branch. `REMEDIES` is for a clash between two calls.
_OWN_REMEDIES: Final = (
    "Do all the work in that database on one side of the call. If neither side needs the other's rows, make the call "
    "in `with independent_calls():`, from coordlib.contrib.web. If they are different databases, register them under "
    "different names"
)

_Voter = LocalParticipant | RemoteParticipant


@dataclass(slots=True)
class _Call:
    """
    One HTTP call, or all the calls to one hosted service, which share a database transaction.

    Attributes:
        service: The URL of the HTTP service, as the application has configured it, or "" for a hosted service.
        declaration: The identity of the `independent_calls()` block that the call is in, or None.
        sent_at, answered_at: When the first request was sent and the last reply arrived. These are not clock times, but
            numbers from a counter that puts all sends and replies in order. `answered_at` is infinite until a reply.
        participants_at_answer: The transaction's participants when the last reply arrived, or None until a reply.
    """

    callee: RemoteParticipant
    service: str
    declaration: object
    sent_at: int
    answered_at: float = math.inf
    participants_at_answer: Collection[Participant] | None = None

    def may_have_missed(self, branch: LocalParticipant) -> bool:
        """Return True unless the call had already returned when this process began its own `branch`."""
        return self.participants_at_answer is None or branch in self.participants_at_answer

    def may_depend_on(self, other: _Call) -> bool:
        """Return True if this call ran during or after `other`, and the two were not declared independent."""
        is_independent = self.declaration is not None and self.declaration is other.declaration
        return self is not other and not is_independent and self.answered_at > other.sent_at


class CallHistory:
    """The calls that this process has made in one transaction, including those that have already voted read-only."""

    def __init__(self) -> None:
        self._calls: dict[RemoteParticipant, _Call] = {}
        self._events = itertools.count()
        self._forbidden: dict[RemoteParticipant, str] = {}  # see `forbid_writes`

    def note_sent(self, callee: RemoteParticipant, declaration: object, service: str = "") -> None:
        """
        Record that a call is about to be sent.

        Args:
            declaration: The identity of the `independent_calls()` block that the call is in, or None.
            service: The configured URL of the HTTP service, or "" for a hosted service.
        """
        call = self._calls.setdefault(callee, _Call(callee, service, declaration, next(self._events)))
        if call.declaration is not declaration:
            call.declaration = None  # the calls to this hosted service are not all in one block, so none is exempt

    def note_answered(self, callee: RemoteParticipant, participants: Collection[Participant]) -> None:
        """Record that a call has returned, at a time when the transaction had these `participants`."""
        call = self._calls[callee]
        answered_at = next(self._events)
        joined = tuple(participants)
        call.answered_at = answered_at
        call.participants_at_answer = joined

    def forbid_writes(self, service: RemoteParticipant, why: str) -> None:
        """Record that the transaction must not commit unless `service` votes read-only. See `effects`."""
        self._forbidden.setdefault(service, why)

    @property
    def has_forbidden_writes(self) -> bool:
        return bool(self._forbidden)

    def explain_forbidden_write(self) -> str:
        """After the votes, return the reason from `forbid_writes` for a service that has prepared, or else ""."""
        return next((why for service, why in self._forbidden.items() if service.prepared), "")

    def databases_read(self, own: Collection[LocalParticipant]) -> tuple[str, ...]:
        """Return the databases that the callees and this process's `own` branches have used without writing to them."""
        voters: list[_Voter] = [*self._calls, *own]
        return tuple(sorted({name for voter in voters for name in voter.databases_read if not is_fingerprint(name)}))

    def explain_missed_write(self, own: Collection[LocalParticipant] = ()) -> str:
        """
        Return an error message if the votes so far show that a call cannot see a write that it may need, or else "".

        Args:
            own: The branches of this process, once they have voted.
        """
        if not self._calls:
            return ""
        calls = self._calls.copy().values()  # other threads may be making calls

        # Compare the calls with each other.
        writers = [call for call in calls if _has_writes_or_locks(call.callee)]
        for writer, call in itertools.product(writers, calls):
            if not call.may_depend_on(writer):
                continue
            if call.service and call.service == writer.service:
                return _explain(call.callee.label, writer.callee.label, f"the service {call.service}")
            database = _shared_database(writer.callee, call.callee)
            if database:
                return _explain(call.callee.label, writer.callee.label, database)

        # Compare them with this process's own branches. A callee may have missed the writes of a branch that had
        # already begun. A branch stays open until the commit, so it may have missed the writes of any callee.
        undeclared = [call for call in calls if call.declaration is None]
        for branch, call in itertools.product(own, undeclared):
            callee = call.callee
            if call.may_have_missed(branch):
                database = _shared_database(branch, callee)
                if database:
                    return _explain(callee.label, "its caller", database, _OWN_REMEDIES)
            database = _shared_database(callee, branch)
            if database:
                return _explain("the caller", callee.label, database, _OWN_REMEDIES)
        return ""


def _has_writes_or_locks(voter: _Voter) -> bool:
    """
    Return True if the voter has written to a database, or holds locks that a later call might wait for.

    A callee that has written nothing may still prepare a `Listener`. That is an empty branch of the resource
    `LISTENERS`, which only makes sure that the callee receives the outcome. Its name (bqual) shows whether the callee
    holds locks.
    """
    return any(resource != LISTENERS.name or Listener.has_locks(bqual) for resource, _node, bqual in voter.prepared)


def written_by(voter: Participant) -> set[str]:
    """Return the names of the resources in which a participant has written. A `Listener` never writes."""
    return {resource for resource, _node, _bqual in voter.prepared} - {LISTENERS.name}


def _shared_database(writer: _Voter, reader: _Voter) -> str:
    """Describe a database that `writer` has written to and `reader` has used, or return "" if there is none."""
    written = written_by(writer)
    used = written_by(reader).union(reader.databases_read)
    shared = written & used
    return f"the database {min(shared)!r}" if shared else ""


def _explain(reader: str, writer: str, place: str, remedies: str = REMEDIES) -> str:
    return (
        f"{reader} cannot see what {writer} has done in {place}, because each has its own database "
        f"transaction that commits only at the end. {remedies}"
    )
