"""
Making a call to a service, inside or outside a transaction. The proxies in `services` delegate to `ServiceCaller`.

An *operation* is one of the service's methods. A call tries the service's hosts in turn until one receives it. In a
transaction, that host becomes a participant: it gets all of the transaction's later calls to the service, and votes on
the commit.

The protocol is in `coordlib.txn.service`, and `node.network.calls` transports the calls.
"""

from __future__ import annotations

import itertools
import os
from collections.abc import Callable
from functools import partial
from typing import Any, Final

from coordlib.api.activities import ANY_WORK, Activity, ActivityKind
from coordlib.api.base import Node
from coordlib.api.context.lookup import check_for_escape, current_scope
from coordlib.api.context.scope import Scope, current_context
from coordlib.api.transactions.calls.read_checks import ReadCheck
from coordlib.api.transactions.calls.service_directory import HostDirectory
from coordlib.api.transactions.calls.service_errors import error_for_caller
from coordlib.api.transactions.calls.signatures import Operation, digest_of
from coordlib.api.transactions.coordinator import Coordinator
from coordlib.errors import (
    CallLost,
    CallTimeout,
    CoordError,
    Overloaded,
    ServiceError,
    ServiceUnreachable,
    TransactionAborted,
    UsageError,
    VoteMissing,
)
from coordlib.operations.backoff import backoff
from coordlib.operations.request import Interruption, OpGen, Pause, Request
from coordlib.txn.aborts import TransactionFault
from coordlib.txn.participants import check_all_can_prepare
from coordlib.txn.remote_participant import RemoteParticipant
from coordlib.txn.service import (
    EXECUTION_MIN,
    CallReport,
    ErrorReport,
    ServiceCall,
    ServiceReply,
    Status,
    Verb,
    decode_error_report,
    decode_service_reply,
)
from coordlib.txn.transaction import TransactionRecord
from coordlib.txn.undone_calls import Identify, Setback
from coordlib.txn.work import BRANCHES_MAX, Work

__all__ = ["ServiceCaller", "new_execution", "note_unsent_call"]

SERVICES_MAX: Final = BRANCHES_MAX // 4  # the number of services that one transaction may call
POLL_SECONDS: Final = 0.002  # how often a call checks whether its transaction's previous call has finished
RETRY_SECONDS: Final = 0.02  # the pause before a call is sent again, and the first pause in the search for a host
RETRY_SECONDS_MAX: Final = 0.2  # the longest pause in that search
HOST_WAIT_SHARE: Final = 0.5
"""The fraction of its remaining time that a call waits for a host to appear, for example while a web server reloads."""


class ServiceCaller:
    """
    The calls to one service.

    Every call begins in `call_gen`. Outside a transaction, it goes straight to `_try_hosts_gen`. Inside one, it passes
    through these steps:

    1. `_call_in_transaction_gen` waits for the transaction's previous call to this service.
    2. `_choose_host_and_call_gen` uses the host of the earlier calls, or tries each with `_enlist_and_call_gen`.
    3. `_send_until_answered_gen` repeats the call until there is a reply, which `_check_answer` examines.

    `work` is the commit protocol's record of the transaction. `work.doom` makes the commit fail later, even if the
    application catches the call's error. `work.abort_later` does the same, and also returns an error to raise now.
    `work.note_veto`, `work.note_fault` and `work.note_wait` only record causes for the message of a later abort.
    """

    def __init__(self, node: Node, name: str, within: Scope | None) -> None:
        self._within = within  # the transaction that `Transaction.service` has bound this proxy to, if any
        self._node = node
        self._name = name

    def call_gen(self, method: Operation, args: tuple[Any, ...], kwargs: dict[str, Any]) -> OpGen[Any]:
        """Call `method`, in the caller's transaction if there is one, and return its result or raise its exception."""
        operation = method.name
        payload = method.encode_arguments(args, kwargs)
        scope = self._within or current_scope(self._node)
        if scope is None:
            # This raises if the caller is working for a transaction that the call would silently bypass.
            check_for_escape(self._node, "a call to a service")
            deadline_ms = self._node.clock() + self._node.request_timeout_ms
            # `may_wait` lets the call queue for one of the host's threads.
            call = ServiceCall(Verb.CALL, self._name, operation=operation, payload=payload, may_wait=True)
            attempt_gen = partial(_send_to_host_gen, call, deadline_ms)
            name = f"a call to {self._name}.{operation}"
            # Record the call as work in progress, for `Cluster.close`.
            with Activity(self._node.activities, ActivityKind.APPLICATION, name, deadline_ms, may_help=ANY_WORK):
                answer = yield from self._try_hosts_gen(attempt_gen, deadline_ms)
        else:
            answer = yield from self._call_in_transaction_gen(scope, operation, payload)
        if answer.status == Status.RETURNED and type(answer.payload) is bytes:
            return method.decode_result(answer.payload)
        if answer.status == Status.RAISED:
            gtid = b"" if scope is None else scope.work.gtid
            report = decode_error_report(answer)
            if scope is not None:
                self._note_exception(scope.work, operation, report)
            raise error_for_caller(report, method.declared_errors, f"{self._name}.{operation}", gtid)
        # With any other status, the payload is the host's reason, such as "too late".
        raise ServiceUnreachable(f"service {self._name!r} refused the call: {answer.payload}")

    def _try_hosts_gen(
        self, attempt_gen: Callable[[int], OpGen[ServiceReply]], deadline_ms: int
    ) -> OpGen[ServiceReply]:
        """
        Try the hosts of the service one after the other, until one of them receives the call.

        More than one attempt may be needed, because a host that has died stays registered until its session expires.
        `attempt_gen` makes the call to the host with a given session id.
        """
        now = self._node.clock()
        give_up_ms = now + HOST_WAIT_SHARE * (deadline_ms - now)
        directory = self._node.component(HostDirectory)
        for attempt in itertools.count():
            hosts = directory.cached(self._name) if attempt == 0 else []
            is_from_cache = bool(hosts)
            if not is_from_cache:
                hosts = yield from directory.fetch_gen(self._name)
            for host in hosts:
                try:
                    return (yield from attempt_gen(host))
                except ServiceUnreachable:  # the call was certainly not delivered, so another host may run it
                    directory.invalidate(self._name)
                    if self._node.clock() >= deadline_ms:
                        raise  # the time ran out, so the error below could wrongly claim that there is no host
            if is_from_cache:
                continue  # the cached hosts may have been replaced, so fetch the list without a pause
            if self._node.clock() >= give_up_ms:
                break
            yield Pause(backoff(attempt, RETRY_SECONDS, RETRY_SECONDS_MAX))
        raise ServiceUnreachable(
            f"no reachable process hosts service {self._name!r}; nothing was done. Start one, or try again. A "
            "process hosts its services only after it has called cluster.host_services(), and a forked child "
            "must call that itself"
        )

    # -- inside a transaction

    def _call_in_transaction_gen(self, scope: Scope, operation: str, payload: bytes) -> OpGen[ServiceReply]:
        """
        Call the service inside a transaction.

        Concurrent calls to the same service run one at a time, because they share the host's database connections.
        """
        calls = scope.work.calls_in_progress
        this_call = object()
        label = f"{self._name}.{operation}"
        identify = partial(self._identify, operation, payload)
        try:
            scope.buffer.check_open()  # raises if the transaction has ended
            # `setdefault` takes the service's entry if it is free, and otherwise returns the other call's marker.
            while calls.setdefault(self._name, this_call) is not this_call:
                yield Pause(POLL_SECONDS)
                scope.buffer.check_open()
            yield from self._node.component(Coordinator).ensure_gtid_gen(scope)
            began_ms = self._node.clock()
            read_check = ReadCheck(scope)
            answer = yield from self._choose_host_and_call_gen(scope.work, operation, payload)
        except BaseException as error:
            note_unsent_call(scope, label, error, identify)
            raise
        finally:
            if calls.get(self._name) is this_call:
                del calls[self._name]
        if answer.status == Status.RETURNED:
            scope.effects.note_call(scope.work.services[self._name].label)
            scope.work.note_wait(label, self._node.clock() - began_ms)
            report = CallReport.of(answer)
            read_check.receive(scope.work.services[self._name], label, report.reads)
            if report.failure:
                setback = Setback(ServiceError, f"{label} has failed ({report.failure})")
                scope.work.undone_calls.note_setback(setback, current_context.get().expected, identify)
            else:
                scope.work.undone_calls.note_success(identify)
        return answer

    def _identify(self, operation: str, payload: bytes) -> list[object]:
        return [(self._name, operation, digest_of(payload))]

    def _choose_host_and_call_gen(self, work: Work, operation: str, payload: bytes) -> OpGen[ServiceReply]:
        """Call the host that already takes part in the transaction, or find one if this is the first call."""
        if (participant := work.services.get(self._name)) is not None:
            try:
                return (yield from self._send_until_answered_gen(work, participant, operation, payload))
            except ServiceUnreachable:
                # No other host can take over, because this one holds the work of the earlier calls.
                work.doom(f"{self._name}.{operation} could not reach the host of the earlier calls")
                raise
        if len(work.services) >= SERVICES_MAX:
            raise UsageError(f"a transaction can call at most {SERVICES_MAX} services")
        # Adding the host to other participants requires two-phase commit. This raises if any of them lacks it.
        check_all_can_prepare(work.participants)
        # `branch_number` identifies the service's part of the transaction in every message to its host.
        if isinstance(work, TransactionRecord):  # this process began the transaction, and numbers its services
            branch_number = work.number_service(self._name)
        else:  # this process has joined it, and does not know which numbers are taken
            branch_number = new_execution()
        attempt_gen = partial(self._enlist_and_call_gen, work, branch_number, operation, payload)
        return (yield from self._try_hosts_gen(attempt_gen, work.expires_ms))

    def _enlist_and_call_gen(
        self, work: Work, branch_number: int, operation: str, payload: bytes, host: int
    ) -> OpGen[ServiceReply]:
        """Add `host` to the transaction and call it. Remove the host again if it was unreachable."""
        is_initiator = isinstance(work, TransactionRecord)  # whether this process began the transaction
        # Only a transaction's very first call may queue for a thread of the host. Later, the transaction may hold a row
        # lock for which all those threads are waiting, so queueing could deadlock.
        is_first = is_initiator and not work.participants
        participant = RemoteParticipant(self._name, host, work.gtid, branch_number, work.deadline_ms, is_first=is_first)
        work.services[self._name] = participant
        work.participants.append(participant)
        try:
            return (yield from self._send_until_answered_gen(work, participant, operation, payload))
        except ServiceUnreachable:
            work.participants.remove(participant)
            del work.services[self._name]
            raise

    def _send_until_answered_gen(
        self, work: Work, participant: RemoteParticipant, operation: str, payload: bytes
    ) -> OpGen[ServiceReply]:
        """
        Call a service that has joined the transaction, and resend the call if the reply is lost.

        If no reply ever arrives, the transaction can no longer commit.
        """
        began_ms = self._node.clock()
        request = participant.call(operation, payload, work.expires_ms, list(work.row_locks))
        # `work.calls` detects calls that may have missed each other's uncommitted writes.
        work.calls.note_sent(participant, current_context.get().independent_calls_id)
        work.events.note_sent(participant)
        may_have_arrived = False  # whether the host may have received an earlier attempt
        while True:
            try:
                answer = yield from _send_gen(request)
                if answer.status != Status.BUSY:
                    break
                may_have_arrived = True  # the host is still running the first attempt
            except ServiceUnreachable as error:
                if not may_have_arrived:
                    raise
                raise self._abort_for_lost_host(work, operation, began_ms) from error
            except (CallLost, CallTimeout, Overloaded) as error:
                if not isinstance(error, Overloaded):  # `Overloaded` means that this attempt was not accepted
                    may_have_arrived = True
                if self._is_out_of_time(work):
                    problem = "did not answer in time" if may_have_arrived else "was overloaded until the timeout"
                    raise self._abort_for_timeout(work, operation, began_ms, problem) from error
            except BaseException:
                self._doom_for_interruption(work, operation)
                raise

            # Send it again. The host recognizes the sequence number, so the operation does not run twice.
            try:
                yield Pause(RETRY_SECONDS)
            except BaseException:
                self._doom_for_interruption(work, operation)
                raise
            request = participant.call_again(operation, payload, work.expires_ms)
        work.calls.note_answered(participant, work.participants)
        work.events.note_answered(participant, has_events=CallReport.of(answer).has_events)
        self._check_answer(work, participant, operation, answer, began_ms)
        return answer

    # -- when a call keeps its transaction from committing

    def _check_answer(
        self, work: Work, participant: RemoteParticipant, operation: str, answer: ServiceReply, began_ms: int
    ) -> None:
        """Raise an error or prevent the commit if the answer shows that the service cannot take part in it."""
        if answer.status in (Status.REFUSED, Status.ENDED):
            if self._is_out_of_time(work):
                raise self._abort_for_timeout(work, operation, began_ms)
            # The host has no branch that could vote YES. Asking it to commit would only leave the outcome in doubt.
            work.doom(f"the host refused {self._name}.{operation}")
        elif answer.status == Status.UNSURE:
            # The service has called a further application, which did not vote and may have committed on its own.
            work.missing_vote_reason = answer.payload
            raise VoteMissing.of(answer.payload, work.gtid)
        elif answer.status == Status.CONFLICT:
            raise participant.conflict(answer)

    def _note_exception(self, work: Work, operation: str, report: ErrorReport) -> None:
        """
        Record that an operation has raised an exception, which means that its host will vote against the commit.

        The application may catch the exception, so the reason is kept in `work` for the error that the commit raises.
        A declared exception is a deliberate answer. Any other is a failure, and if it arrives when the transaction's
        time is up, this method raises `TransactionAborted` for the timeout instead.
        """
        why = f"{self._name}.{operation} raised {report.type_name}: {report.message}"
        work.note_veto(why)
        if report.class_names:  # the service has declared this exception
            work.is_declined = True  # so that its vote against the commit is not reported as a failure
            return
        if self._is_out_of_time(work):
            raise work.abort_later("deadline", why, self._node.clock())
        work.note_fault(TransactionFault("vote-no", why))

    def _doom_for_interruption(self, work: Work, operation: str) -> None:
        """Prevent the commit, because a cancelled caller may continue without knowing whether the operation ran."""
        work.doom(f"the call of {self._name}.{operation} was given up")

    def _abort_for_lost_host(self, work: Work, operation: str, began_ms: int) -> TransactionAborted:
        """Prevent the commit, and return the error for an unreachable host that may have received the call."""
        if self._is_out_of_time(work):
            return self._abort_for_timeout(work, operation, began_ms)
        why = f"the host of {self._name}.{operation} became unreachable before it had answered"
        return work.abort_later("doomed", why, self._node.clock())

    def _is_out_of_time(self, work: Work) -> bool:
        """Return True if there is no time left for another attempt."""
        return self._node.clock() + RETRY_SECONDS * 1000 >= work.expires_ms

    def _abort_for_timeout(
        self, work: Work, operation: str, began_ms: int, problem: str = "did not answer in time"
    ) -> TransactionAborted:
        """Prevent the commit, and return the error for a call that has run into the transaction's timeout."""
        return work.abort_later(
            "deadline", f"{self._name}.{operation} {problem}", self._node.clock(), since_ms=began_ms
        )


def note_unsent_call(scope: Scope, label: str, error: BaseException, identify: Identify = tuple) -> None:
    """Record that the call `label` has ended with `error` and no reply, which the application may catch."""
    # A `UsageError` is the application's own mistake. The other two rule out the commit anyway.
    if isinstance(error, UsageError | TransactionAborted | VoteMissing) or not scope.is_open:
        return
    # Any other exception, such as a cancellation, means that the application has stopped waiting for the callee.
    kind = type(error) if isinstance(error, CoordError) else ServiceUnreachable
    setback = Setback(kind, f"the call of {label} ended with {type(error).__name__} and had no effect")
    scope.work.undone_calls.note_setback(setback, current_context.get().expected, identify)


def _send_to_host_gen(call: ServiceCall, deadline_ms: int, host: int) -> OpGen[ServiceReply]:
    """Call `host` outside a transaction."""
    return _send_gen(call.request(host, deadline_ms))


def _send_gen(request: Request) -> OpGen[ServiceReply]:
    """Send a call and return its reply. If the caller stops waiting before the call has been sent, it is dropped."""
    try:
        reply = yield request
    except BaseException as error:
        # Set the flag first, because the thread that sends requests may reach this one before the `Interruption`.
        request.is_cancelled = True
        # A request that has failed needs no interruption, and a generator that is being closed must not yield.
        if request.error is None and not isinstance(error, GeneratorExit):
            yield Interruption(request)
        raise
    return decode_service_reply(reply)


def new_execution() -> int:
    """
    Return a number that identifies an *execution*, which is one callee's part of a transaction.

    The number is random, so the initiator need not assign it. It is at least `EXECUTION_MIN`, so it differs from the
    numbers that the initiator does assign, which count from 0.
    """
    random_61_bits = int.from_bytes(os.urandom(8)) >> 3  # the protocol limits integers to 62 bits
    return EXECUTION_MIN + random_61_bits
