"""
The calling side of services, inside or outside a transaction.

::

    inventory = cluster.service("inventory")  # hosted by another application, see `hosting`
    with cluster.transaction():
        inventory.reserve("sku-1", 1)  # joins the transaction, whose calls all go to the same host

A *host* is a process that serves the service, and is addressed by the id of its session with the cluster. An
*operation* is one of the service's methods. A call tries the hosts in turn until one receives it. In a transaction,
that host becomes a *participant*, which votes on the commit, and a call whose reply is lost is sent again.

The code for transactions uses these terms:

* The *initiator* is the process that began the transaction. A *callee* has joined it to serve a call, and may call
  further services. A *branch* is a participant's part of the transaction.
* `scope` is the transaction as the application's code in this process shares it. Its `work` is the commit protocol's
  record, which has the deadline, the participants and the transaction's id, `gtid`.
* `work.doom` makes the commit fail later. `work.abort_later` does the same, and also returns an error to raise now.

`_HostDirectory` finds the hosts, and `_ServiceBase` makes the calls. `Service` and `AsyncService` are the public
proxies, and `_TypedService` wraps one of them if the application has given the service's class.

`signatures` converts arguments and results. The protocol is in `coordlib.txn.service`, and `node.network.calls`
transports the calls.
"""

from __future__ import annotations

import inspect
import itertools
import os
import zlib
from collections.abc import Callable, Coroutine, Iterator
from functools import lru_cache, partial
from typing import Any, Concatenate, Final, ParamSpec, TypeVar, overload

from coordlib.api.activities import Activity, ActivityKind
from coordlib.api.base import Node, ask_gen
from coordlib.api.context.lookup import check_for_escape, current_scope
from coordlib.api.context.scope import Scope, current_context
from coordlib.api.transactions.coordinator import Coordinator
from coordlib.api.transactions.service_errors import error_for_caller
from coordlib.api.transactions.signatures import Operation
from coordlib.config.model import plain_name
from coordlib.errors import (
    CallLost,
    CallTimeout,
    FlavourError,
    Overloaded,
    ServiceUnreachable,
    TransactionAborted,
    UsageError,
    VoteMissing,
)
from coordlib.machine.services import ServiceRow, Services
from coordlib.operations.backoff import backoff
from coordlib.operations.request import Interruption, OpGen, Pause, Request
from coordlib.txn.aborts import TransactionFault
from coordlib.txn.participants import check_all_can_prepare
from coordlib.txn.service import (
    EXECUTION_MIN,
    ErrorReport,
    RemoteParticipant,
    ServiceCall,
    ServiceReply,
    Status,
    Verb,
    decode_error_report,
    decode_service_reply,
)
from coordlib.txn.transaction import BRANCHES_MAX, TransactionRecord, Work
from coordlib.wire.messages import RequestKind

__all__ = ["AsyncService", "Service", "check_service_name", "new_execution", "remember_service_name", "service_for"]

P = ParamSpec("P")
T = TypeVar("T")

SERVICES_MAX: Final = BRANCHES_MAX // 4  # the number of services that one transaction may call
POLL_SECONDS: Final = 0.002  # how often a call checks whether its transaction's previous call has finished
RETRY_SECONDS: Final = 0.02  # the pause before a call is sent again, and the first pause in the search for a host
RETRY_SECONDS_MAX: Final = 0.2  # the longest pause in that search
HOST_WAIT_SHARE: Final = 0.5
"""The fraction of its remaining time that a call waits for a host to appear, for example while a web server reloads."""

HOSTS_MAX_AGE_MS: Final = 1000
"""How long a process reuses the list of a service's hosts, and therefore how long it may overlook a new host."""

_NAMES: Final = "_coordlib_service_names"  # an attribute of hosted classes


def check_service_name(name: str) -> str:
    """Return the name as a plain str, or raise `UsageError` if it is invalid."""
    if not isinstance(name, str) or not name or len(name) > 255:
        raise UsageError(f"the name of a service must be a str of 1 to 255 characters; got {name!r}")
    return plain_name(name)


def remember_service_name(kind: type, name: str) -> None:
    """Record on the class `kind` that it is hosted as `name`, so that callers can look the service up by class."""
    earlier_names = vars(kind).get(_NAMES, ())  # `vars` leaves out the names of its base classes
    setattr(kind, _NAMES, {*earlier_names, name})


def service_for(make: Callable[[str], Service | AsyncService], service: Any, name: str | None) -> Any:
    """Return a proxy for a service that is given by name or by class. `make` creates the untyped proxy for a name."""
    if not isinstance(service, type):
        if name is not None:
            raise UsageError(f"name= is only allowed together with the class of a service; got {service!r}")
        return make(service)
    if name is None:
        default_name = service.__name__.lower()
        hosted_names = vars(service).get(_NAMES, [default_name])
        name, *others = sorted(hosted_names)
        if others:
            raise UsageError(f"{service.__name__} is hosted as {name!r} and as {others[0]!r}: give name=")
    return _TypedService(name, make(name), service)


@lru_cache(maxsize=1024)
def _operation_of(name: str, function: Callable[..., Any], has_self: bool) -> Operation:
    if has_self:
        function = partial(function, None)  # removes `self` from the signature; the caller never runs the function
    return Operation(name, function)


def _as_operation(method: Any) -> Operation:
    """Convert the first argument of `Service.call`, which is usually a name or an unbound method."""
    if isinstance(method, Operation):
        return method
    if isinstance(method, str):
        return Operation(plain_name(method))
    if not inspect.ismethod(method) and inspect.isfunction(inspect.unwrap(method)):
        return _operation_of(method.__name__, method, has_self=True)
    raise UsageError(f"give the name of an operation, or a method like Inventory.reserve; got {method!r}")


def new_execution() -> int:
    """
    Return a number that identifies an *execution*, which is one callee's part of a transaction.

    The number is random, so the initiator need not assign it. It is at least `EXECUTION_MIN`, so it differs from the
    numbers that the initiator does assign, which count from 0.
    """
    random_61_bits = int.from_bytes(os.urandom(8)) >> 3  # the protocol limits integers to 62 bits
    return EXECUTION_MIN + random_61_bits


class _HostDirectory:
    """A cluster object's cache of the hosts of each service, which also spreads its calls over those hosts."""

    def __init__(self, node: Node) -> None:
        self._node = node
        self._counters: dict[str, Iterator[int]] = {}  # service -> a counter that selects the first host to try
        self._cache: dict[str, tuple[int, list[int]]] = {}  # service -> (expiry time, sessions of its hosts)

    def cached(self, service: str) -> list[int]:
        """Return the hosts' sessions in the order in which to try them, or an empty list if they must be fetched."""
        expires_ms, hosts = self._cache.get(service, (0, []))
        if not hosts or self._node.clock() >= expires_ms:
            return []
        return self._rotate(service, hosts)

    def fetch_gen(self, service: str) -> OpGen[list[int]]:
        """Ask the cluster for the sessions of the hosts, and return them in the order in which to try them."""
        expires_ms = self._node.clock() + HOSTS_MAX_AGE_MS
        rows, _has_more = yield from ask_gen(self._node, RequestKind.QUERY, Services.listing.encode(service))
        if not rows:
            return []
        hosts = [ServiceRow.from_fields(row).session for row in rows]
        # Start the counter at a hash of our session, so that the processes do not all begin with the same host.
        first_turn = zlib.crc32(b"%d" % self._node.driver.view.session_id)
        self._counters.setdefault(service, itertools.count(first_turn))
        self._cache[service] = expires_ms, hosts
        return self._rotate(service, hosts)

    def invalidate(self, service: str) -> None:
        self._cache.pop(service, None)

    def _rotate(self, service: str, hosts: list[int]) -> list[int]:
        """Return `hosts`, starting one position later than the last time."""
        first = next(self._counters[service]) % len(hosts)
        return hosts[first:] + hosts[:first]

    def close(self, run: Callable[[OpGen[Any]], Any], timeout_seconds: float) -> None:
        """Do nothing. A cluster object calls this on everything that it has created through `Node.component`."""


class _ServiceBase:
    """
    The logic that `Service` and `AsyncService` share.

    Every call begins in `_call_gen`. Outside a transaction, it goes straight to `_try_hosts_gen`. Inside one, it passes
    through these steps:

    1. `_call_in_transaction_gen` waits for the transaction's previous call to this service.
    2. `_call_participant_gen` chooses the host. For the first call, it tries each host with `_first_call_gen`.
    3. `_call_with_retries_gen` sends the call until there is a reply, which `_check_answer` examines.
    """

    def __init__(self, node: Node, name: str, *, within: Scope | None = None) -> None:
        self._within = within  # the transaction that `Transaction.service` has bound this proxy to, if any
        self._node = node
        self._name = check_service_name(name)

    def __repr__(self) -> str:
        return f"<coordlib.{type(self).__name__} {self._name!r}>"

    def _call_gen(self, method: Operation, args: tuple[Any, ...], kwargs: dict[str, Any]) -> OpGen[Any]:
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
            attempt_gen = partial(_call_outside_transaction_gen, call, deadline_ms)
            name = f"a call to {self._name}.{operation}"
            # Record the call as work in progress, for `Cluster.close`.
            with Activity(self._node.activities, ActivityKind.APPLICATION, name, deadline_ms):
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
        raise ServiceUnreachable(f"service {self._name!r} refused the call: {answer.payload}")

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
            work.is_declined = True
            return
        if self._is_out_of_time(work):
            raise work.abort_later("deadline", why, self._node.clock())
        work.note_fault(TransactionFault("vote-no", why))

    def _is_out_of_time(self, work: Work) -> bool:
        """Return True if there is no time left for another attempt."""
        return self._node.clock() + RETRY_SECONDS * 1000 >= work.expires_ms

    def _timed_out(
        self, work: Work, operation: str, began_ms: int, problem: str = "did not answer in time"
    ) -> TransactionAborted:
        """Prevent the commit, and return the error for a call that has run into the transaction's timeout."""
        return work.abort_later(
            "deadline", f"{self._name}.{operation} {problem}", self._node.clock(), since_ms=began_ms
        )

    def _try_hosts_gen(self, call_gen: Callable[[int], OpGen[ServiceReply]], deadline_ms: int) -> OpGen[ServiceReply]:
        """
        Try the hosts of the service one after the other, until one of them receives the call.

        More than one attempt may be needed, because a host that has died stays registered until its session expires.
        `call_gen` makes the call to the host with a given session id.
        """
        now = self._node.clock()
        give_up_ms = now + HOST_WAIT_SHARE * (deadline_ms - now)
        directory = self._node.component(_HostDirectory)
        for attempt in itertools.count():
            hosts = directory.cached(self._name) if attempt == 0 else []
            is_from_cache = bool(hosts)
            if not is_from_cache:
                hosts = yield from directory.fetch_gen(self._name)
            for session in hosts:
                try:
                    return (yield from call_gen(session))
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

    def _call_in_transaction_gen(self, scope: Scope, operation: str, payload: bytes) -> OpGen[ServiceReply]:
        """
        Call the service inside a transaction.

        Concurrent calls to the same service run one at a time, because they share the host's database connections.
        """
        calls = scope.work.calls_in_progress
        this_call = object()
        try:
            scope.buffer.check_open()
            # `setdefault` takes the service's entry if it is free, and otherwise returns the other call's marker.
            while calls.setdefault(self._name, this_call) is not this_call:
                yield Pause(POLL_SECONDS)
                scope.buffer.check_open()
            yield from self._node.component(Coordinator).ensure_gtid_gen(scope)
            began_ms = self._node.clock()
            answer = yield from self._call_participant_gen(scope.work, operation, payload)
            if answer.status == Status.RETURNED:
                scope.work.note_wait(f"{self._name}.{operation}", self._node.clock() - began_ms)
            return answer
        finally:
            if calls.get(self._name) is this_call:
                del calls[self._name]

    def _call_participant_gen(self, work: Work, operation: str, payload: bytes) -> OpGen[ServiceReply]:
        """Call the host that already takes part in the transaction, or find one if this is the first call."""
        if (participant := work.services.get(self._name)) is not None:
            try:
                return (yield from self._call_with_retries_gen(work, participant, operation, payload))
            except ServiceUnreachable:
                # No other host can take over, because this one holds the work of the earlier calls.
                work.doom(f"{self._name}.{operation} could not reach the host of the earlier calls")
                raise
        if len(work.services) >= SERVICES_MAX:
            raise UsageError(f"a transaction can call at most {SERVICES_MAX} services")
        check_all_can_prepare(work.participants)  # with a further participant, they need two-phase commit
        # This number identifies the service's part of the transaction in every message to its host.
        number = work.number_service(self._name) if isinstance(work, TransactionRecord) else new_execution()
        first_call_gen = partial(self._first_call_gen, work, number, operation, payload)
        return (yield from self._try_hosts_gen(first_call_gen, work.expires_ms))

    def _first_call_gen(
        self, work: Work, number: int, operation: str, payload: bytes, target: int
    ) -> OpGen[ServiceReply]:
        """Add the host `target` to the transaction and call it. Remove the host again if it was unreachable."""
        is_initiator = number < EXECUTION_MIN  # a callee draws its numbers from `new_execution`
        # The call of the very first participant may queue at the host, because no other participant holds anything yet.
        is_first = is_initiator and not work.participants
        participant = RemoteParticipant(self._name, target, work.gtid, number, work.deadline_ms, is_first=is_first)
        work.services[self._name] = participant
        work.participants.append(participant)
        try:
            return (yield from self._call_with_retries_gen(work, participant, operation, payload))
        except ServiceUnreachable:
            work.participants.remove(participant)
            del work.services[self._name]
            raise

    def _call_with_retries_gen(
        self, work: Work, participant: RemoteParticipant, operation: str, payload: bytes
    ) -> OpGen[ServiceReply]:
        """
        Call a service that has joined the transaction, and resend the call if the reply is lost.

        If no reply ever arrives, the transaction can no longer commit.
        """
        began_ms = self._node.clock()
        request = participant.call(operation, payload, work.expires_ms)
        # `work.calls` detects calls that may have missed each other's uncommitted writes.
        work.calls.note_sent(participant, current_context.get().independent_calls_id)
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
                if self._is_out_of_time(work):
                    raise self._timed_out(work, operation, began_ms) from error
                why = f"the host of {self._name}.{operation} became unreachable before it had answered"
                raise work.abort_later("doomed", why, self._node.clock()) from error
            except (CallLost, CallTimeout, Overloaded) as error:
                # Send it again. The host recognizes the sequence number, so the operation does not run twice.
                if not isinstance(error, Overloaded):  # `Overloaded` means that this attempt was not accepted
                    may_have_arrived = True
                if self._is_out_of_time(work):
                    problem = "did not answer in time" if may_have_arrived else "was overloaded until the timeout"
                    raise self._timed_out(work, operation, began_ms, problem) from error
            except BaseException:
                # The caller was cancelled and may continue, but we do not know whether the operation ran.
                work.doom(f"the call of {self._name}.{operation} was given up")
                raise
            try:
                yield Pause(RETRY_SECONDS)
            except BaseException:
                work.doom(f"the call of {self._name}.{operation} was given up")
                raise
            request = participant.call_again(operation, payload, work.expires_ms)
        work.calls.note_answered(participant, work.participants)
        self._check_answer(work, participant, operation, answer, began_ms)
        return answer

    def _check_answer(
        self, work: Work, participant: RemoteParticipant, operation: str, answer: ServiceReply, began_ms: int
    ) -> None:
        """Raise an error or prevent the commit if the answer shows that the service cannot take part in it."""
        if answer.status in (Status.REFUSED, Status.ENDED):
            if self._is_out_of_time(work):
                raise self._timed_out(work, operation, began_ms)
            # The host has no branch that could vote YES. Asking it to commit would only leave the outcome in doubt.
            work.doom(f"the host refused {self._name}.{operation}")
        elif answer.status == Status.UNSURE:
            # The service has called a further application, which did not vote and may have committed on its own.
            work.missing_vote = answer.payload
            raise VoteMissing.of(answer.payload, work.gtid)
        elif answer.status == Status.CONFLICT:
            raise participant.conflict(answer)


def _call_outside_transaction_gen(call: ServiceCall, deadline_ms: int, target: int) -> OpGen[ServiceReply]:
    """Call the host `target` outside a transaction."""
    return _send_gen(call.request(target, deadline_ms))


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


class Service(_ServiceBase):
    """
    A proxy for a service that is hosted somewhere in the cluster. Calling a method runs the operation of that name.

    For example::

        with cluster.transaction():
            cluster.service("inventory").reserve("sku-1", 1)

    Inside a transaction of the same cluster object, the call joins that transaction. Calls are spread over the
    processes that host the service. Arguments and results must be values that a map can store without a `value_type`.
    To use other classes, pass the service's class to `Cluster.service`, or pass the method to `call`.

    A call that is cancelled or interrupted is dropped if it has not been sent yet. Otherwise, it may still run.

    Raises:
        ServiceError: The operation raised an exception. The traceback is in the host's log. An exception that is
            declared with `coordlib.raises` arrives as its own class instead, unless the operation is called only by
            its name.
        TransactionConflict: The operation had a conflict in this transaction, which `transactional` retries.
        ServiceUnreachable: The call had no effect. If no host could be reached within half of the call's timeout, a
            transaction that catches this error can still commit, without the service. If the transaction has already
            called the service, or a host has refused the call, the commit raises `TransactionAborted`.
        CallTimeout, CallLost: There was no reply, so the operation may or may not have run. Inside a transaction,
            `TransactionAborted` is raised instead.
        ValueUnreadable: The operation has run, but its result does not match the caller's annotation.

    .. versionadded:: 0.1
    """

    @overload
    def call(self, operation: str, /, *args: Any, **kwargs: Any) -> Any: ...

    @overload
    def call(
        self, operation: Callable[Concatenate[Any, P], Coroutine[Any, Any, T]], /, *args: P.args, **kwargs: P.kwargs
    ) -> T: ...

    @overload
    def call(self, operation: Callable[Concatenate[Any, P], T], /, *args: P.args, **kwargs: P.kwargs) -> T: ...

    def call(self, operation: Any, /, *args: Any, **kwargs: Any) -> Any:
        """
        Run an operation of the service and return its result. The class docstring lists the errors.

        Args:
            operation: The name of the operation, or a method such as `Inventory.reserve`, whose annotations and
                declared exceptions then apply. The method may be a plain function or an `async def`.
        """
        method = _as_operation(operation)
        return self._node.run(self._call_gen(method, args, kwargs), "services.call", f"{self._name}/{method.name}")

    def __getattr__(self, operation: str) -> Callable[..., Any]:
        if operation.startswith("_"):
            raise AttributeError(operation)
        return lambda *args, **kwargs: self.call(operation, *args, **kwargs)


class AsyncService(_ServiceBase):
    """
    A `Service` for asyncio, whose operations must be awaited.

    .. versionadded:: 0.1
    """

    @overload
    async def call(self, operation: str, /, *args: Any, **kwargs: Any) -> Any: ...

    @overload
    async def call(
        self, operation: Callable[Concatenate[Any, P], Coroutine[Any, Any, T]], /, *args: P.args, **kwargs: P.kwargs
    ) -> T: ...

    @overload
    async def call(self, operation: Callable[Concatenate[Any, P], T], /, *args: P.args, **kwargs: P.kwargs) -> T: ...

    async def call(self, operation: Any, /, *args: Any, **kwargs: Any) -> Any:
        """Run an operation of the service and return its result. See `Service.call`."""
        method = _as_operation(operation)
        call = self._call_gen(method, args, kwargs)
        return await self._node.arun(call, "services.call", f"{self._name}/{method.name}")

    def __getattr__(self, operation: str) -> Callable[..., Any]:
        if operation.startswith("_"):
            raise AttributeError(operation)
        return lambda *args, **kwargs: self.call(operation, *args, **kwargs)


class _TypedService:
    """A proxy that type checkers treat as an instance of the service's class. It offers only that class's methods."""

    def __init__(self, name: str, service: Service | AsyncService, kind: type) -> None:
        self._name = plain_name(name)
        self._service = service
        self._kind = kind

    def __repr__(self) -> str:
        return repr(self._service)

    def __getattr__(self, name: str) -> Callable[..., Any]:
        method: Any = None if name.startswith("_") else getattr(self._kind, name)
        if not inspect.isroutine(method):
            raise AttributeError(f"a service has only the public methods of its class, and {name!r} is not one")
        is_async = inspect.iscoroutinefunction(method)
        if is_async != isinstance(self._service, AsyncService):
            qualified_name = f"{self._kind.__name__}.{name}"
            flavour = "an `async def`" if is_async else "a plain function"
            prefix = "" if is_async else "await "
            raise FlavourError(
                f"{qualified_name} is {flavour}, unlike the calls of this cluster object: write "
                f"{prefix}cluster.service({self._name!r}).call({qualified_name}, ...)"
            )
        has_self = not isinstance(inspect.getattr_static(self._kind, name), staticmethod | classmethod)
        operation: Any = _operation_of(name, method, has_self=has_self)
        return partial(self._service.call, operation)
