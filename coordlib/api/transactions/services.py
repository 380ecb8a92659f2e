"""Call the services of other applications of the cluster, inside or outside of a transaction.

::

    inventory = cluster.service("inventory")        # hosted by another application, see `hosting`
    with cluster.transaction() as tx:
        inventory.reserve("sku-1", 1)               # takes part; all calls go to the same replica

Elsewhere: arguments and results (`signatures`), the protocol (`coordlib.txn.service`), and the transport of calls
(`node.common.calls`).
"""

from __future__ import annotations

import inspect
import itertools
import os
from collections.abc import Callable, Coroutine
from functools import lru_cache, partial
from typing import Any, Concatenate, Final, ParamSpec, TypeVar, overload

from coordlib.api.core.base import Node, ask_gen
from coordlib.api.core.write_buffer import Enclosing, enclosing
from coordlib.api.transactions.coordinator import Coordinator
from coordlib.api.transactions.service_errors import error_for_caller
from coordlib.api.transactions.signatures import Operation
from coordlib.backoff import backoff
from coordlib.config import plain_name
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
from coordlib.machine.services import Services
from coordlib.ops.request import OpGen, Pause, Request
from coordlib.txn.participants import check_all_can_prepare
from coordlib.txn.service import (
    EXECUTION_MIN,
    RemoteParticipant,
    ServiceCall,
    ServiceReply,
    Status,
    Verb,
    decode_error_report,
    decode_service_reply,
)
from coordlib.txn.transaction import BRANCHES_MAX, TransactionRecord
from coordlib.wire.messages import RequestKind

__all__ = ["AsyncService", "Service", "check_service_name", "new_execution", "note_name", "service_for"]

P = ParamSpec("P")
T = TypeVar("T")

TURN_SECONDS: Final = 0.002
RETRY_SECONDS: Final = 0.02
RETRY_SECONDS_MAX: Final = 0.2
HOST_WAIT_SHARE: Final = 0.5
"""The share of its time that a call waits for a host. At a reload, the old workers stop before the new ones have started."""

_NAMES: Final = "_coordlib_service_names"  # an attribute of hosted classes


def check_service_name(name: str) -> str:
    """Returns it as a plain str."""
    if not isinstance(name, str) or not name or len(name) > 255:
        raise UsageError(f"the name of a service is a str of 1 to 255 characters; got {name!r}")
    return plain_name(name)


def note_name(kind: type, name: str) -> None:
    """Remember that a class is hosted under this name, for `service_for`."""
    setattr(kind, _NAMES, {*vars(kind).get(_NAMES, ()), name})


def service_for(make: Callable[[str], Service | AsyncService], service: Any, name: str | None) -> Any:
    """The result of `Cluster.service`. `make` returns the handle for a name."""
    if not isinstance(service, type):
        if name is not None:
            raise UsageError(f"name= goes with the class of a service; got {service!r}")
        return make(service)
    if name is None:
        name, *others = sorted(vars(service).get(_NAMES, [service.__name__.lower()]))
        if others:
            raise UsageError(f"{service.__name__} is hosted as {name!r} and as {others[0]!r}: give name=")
    return _TypedService(make(name), service)


@lru_cache(maxsize=1024)
def _operation_of(name: str, function: Callable[..., Any], has_self: bool) -> Operation:
    return Operation(name, partial(function, None) if has_self else function)


def new_execution() -> int:
    """A random number that tells one part of a transaction from all others, in whatever process they are named."""
    return EXECUTION_MIN + (int.from_bytes(os.urandom(8)) >> 3)


class _ServiceBase:
    """What `Service` and `AsyncService` share."""

    _within: Enclosing | None = None  # for handles of a transaction, see `Transaction.map`

    def __init__(self, node: Node, name: str) -> None:
        self._node = node
        self._name = check_service_name(name)

    def __repr__(self) -> str:
        return f"<coordlib.{type(self).__name__} {self._name!r}>"

    def _call_gen(self, method: Any, args: tuple[Any, ...], kwargs: dict[str, Any]) -> OpGen[Any]:
        if isinstance(method, str):
            method = Operation(plain_name(method))
        elif inspect.isfunction(method):
            method = _operation_of(method.__name__, method, True)
        elif not isinstance(method, Operation):
            raise UsageError(
                f"give the name of an operation, or a method like Inventory.reserve; got {method!r}"
            )
        operation, payload = method.name, method.encode_arguments(args, kwargs)
        found = self._within or enclosing(self._node)
        if found is None:
            by = self._node.clock() + self._node.request_timeout_ms
            body = ServiceCall(
                Verb.CALL, self._name, operation=operation, payload=payload, may_wait=True
            ).encode()
            answer = yield from self._on_some_replica_gen(partial(_call_alone_gen, body, by), by)
        else:
            found.buffer.check_open()
            answer = yield from self._call_in_transaction_gen(
                found.transaction._outermost, operation, payload
            )
        if answer.status == Status.RETURNED and type(answer.payload) is bytes:
            return method.decode_result(answer.payload)
        if answer.status == Status.RAISED:
            gtid = b"" if found is None else found.transaction.gtid
            report = decode_error_report(answer)
            raise error_for_caller(report, method.declared_errors, f"{self._name}.{operation}", gtid)
        raise ServiceUnreachable(f"service {self._name!r} refused the call: {answer.payload}")

    def _on_some_replica_gen(
        self, call_gen: Callable[[int], OpGen[ServiceReply]], by: int
    ) -> OpGen[ServiceReply]:
        """
        Try the hosts of the service one after the other, until one of them receives the call.

        A replica that has died or stops is registered until its session ends.
        """
        now = self._node.clock()
        give_up_ms = now + HOST_WAIT_SHARE * (by - now)
        for attempt in itertools.count():
            rows, _ = yield from ask_gen(self._node, RequestKind.QUERY, Services.listing.encode(self._name))
            first = self._node.component(Coordinator).next_turn(self._name) % len(rows) if rows else 0
            for _, session, *_ in (*rows[first:], *rows[:first]):
                try:
                    return (yield from call_gen(session))
                except ServiceUnreachable:
                    pass  # certainly not delivered
            if self._node.clock() >= give_up_ms:
                break
            yield Pause(backoff(attempt, RETRY_SECONDS, RETRY_SECONDS_MAX))
        raise ServiceUnreachable(
            f"no reachable process hosts service {self._name!r}; nothing was done. Start one, or try again. A process hosts "
            "its services only after it has called cluster.host_services(), and a forked child must call that itself"
        )

    def _call_in_transaction_gen(self, outer: Any, operation: str, payload: bytes) -> OpGen[ServiceReply]:
        """Parallel calls of one service take turns, because they share its connections."""
        call = object()
        try:
            while outer._calling.setdefault(self._name, call) is not call:
                yield Pause(TURN_SECONDS)
                outer._enclosing.buffer.check_open()
            return (yield from self._call_participant_gen(outer, operation, payload))
        finally:
            if outer._calling.get(self._name) is call:
                del outer._calling[self._name]

    def _call_participant_gen(self, outer: Any, operation: str, payload: bytes) -> OpGen[ServiceReply]:
        record = yield from outer._name_gen()
        participant = outer._services.get(self._name)
        if participant is not None:
            return (yield from self._ask_gen(record, participant, operation, payload))
        if len(outer._services) >= BRANCHES_MAX // 4:
            raise UsageError("a transaction calls 16 services at most")
        check_all_can_prepare(record.participants)
        with outer._naming:
            number = (
                new_execution()
                if outer.is_remote
                else outer._service_numbers.setdefault(self._name, len(outer._service_numbers))
            )
        first_call_gen = partial(self._first_call_gen, outer._services, record, number, operation, payload)
        return (yield from self._on_some_replica_gen(first_call_gen, record.expires_ms))

    def _first_call_gen(
        self,
        services: dict[str, RemoteParticipant],
        record: TransactionRecord,
        number: int,
        operation: str,
        payload: bytes,
        target: int,
    ) -> OpGen[ServiceReply]:
        """Let this replica take part in the transaction, unless the call is certainly not delivered."""
        participant = services[self._name] = RemoteParticipant(
            self._name,
            target,
            record.gtid,
            number,
            record.deadline_ms,
            is_first=not record.participants and number < EXECUTION_MIN,
        )
        record.participants.append(participant)
        try:
            return (yield from self._ask_gen(record, participant, operation, payload))
        except ServiceUnreachable:
            record.participants.remove(participant)
            del services[self._name]
            raise

    def _ask_gen(
        self, record: TransactionRecord, participant: RemoteParticipant, operation: str, payload: bytes
    ) -> OpGen[ServiceReply]:
        step = participant.call(operation, payload, record.expires_ms)
        is_lost = False
        while True:
            try:
                answer = decode_service_reply((yield step))
                if answer.status != Status.BUSY:
                    break
                is_lost = True  # it still runs there
            except ServiceUnreachable as error:
                if not is_lost:
                    raise
                raise _doom(record, f"the answer to {self._name}.{operation} was lost") from error
            except (CallLost, CallTimeout, Overloaded) as error:
                # Ask again. The service does not run it twice: the sequence number is the same.
                is_lost = is_lost or not isinstance(error, Overloaded)
                if self._node.clock() + RETRY_SECONDS * 1000 >= record.expires_ms:
                    raise _doom(record, f"{self._name}.{operation} did not answer in time") from error
            except BaseException:
                # The caller gives up (a cancelled task), and may go on. Whether the operation ran is not known.
                record.doomed = record.doomed or f"the call of {self._name}.{operation} was given up"
                raise
            try:
                yield Pause(RETRY_SECONDS)
            except BaseException:
                record.doomed = record.doomed or f"the call of {self._name}.{operation} was given up"
                raise
            step = participant.call_again(operation, payload, record.expires_ms)
        if answer.status == Status.UNSURE:
            record.missing_vote = answer.payload
            raise VoteMissing.of(answer.payload, record.gtid)
        if answer.status == Status.CONFLICT:
            raise participant.conflict(answer)
        return answer


def _doom(record: TransactionRecord, why: str) -> TransactionAborted:
    """The operation may have run or not. Either way the transaction does not commit, so the error is definite."""
    record.doomed = why
    return TransactionAborted(
        f"the transaction was aborted (doomed): {why}", reason="doomed", gtid=record.gtid
    )


def _call_alone_gen(body: bytes, by: int, target: int) -> OpGen[ServiceReply]:
    """Call a replica outside of a transaction."""
    return decode_service_reply((yield Request(RequestKind.CALL, body, by, target=target)))


class Service(_ServiceBase):
    """
    A service of the cluster: its operations are this object's methods. Arguments and results are canonical values.
    For objects of other classes, give `Cluster.service` the class, or give `call` the method.

    Within a transaction of the same handle, it takes part. The processes that host it are called in turn.

    A call raises:
        ServiceError: The operation raised an exception. The traceback is in the host's log. An exception that is declared
            with `coordlib.raises` arrives as its own class instead, unless the operation is called only by its name.
        TransactionConflict: The operation met a conflict in this transaction. `transactional` runs it again.
        ServiceUnreachable: No application hosts it, and none began to within half of the call's time. Nothing happened.
        CallTimeout, CallLost: No answer came, so it may have happened. In a transaction this is a TransactionAborted.
        ValueUnreadable: The operation has run, but its result does not fit the caller's annotation.

    .. versionadded:: 0.1
    """

    @overload
    def call(self, operation: str, /, *args: Any, **kwargs: Any) -> Any: ...

    @overload
    def call(
        self,
        operation: Callable[Concatenate[Any, P], Coroutine[Any, Any, T]],
        /,
        *args: P.args,
        **kwargs: P.kwargs,
    ) -> T: ...

    @overload
    def call(
        self, operation: Callable[Concatenate[Any, P], T], /, *args: P.args, **kwargs: P.kwargs
    ) -> T: ...

    def call(self, operation: Any, /, *args: Any, **kwargs: Any) -> Any:
        """
        Run an operation there, and return its result.

        Args:
            operation: Its name, or a method such as `Inventory.reserve`, `def` or `async def`. Its annotations then apply.
        """
        return self._node.run(self._call_gen(operation, args, kwargs))

    def __getattr__(self, operation: str) -> Callable[..., Any]:
        if operation.startswith("_"):
            raise AttributeError(operation)
        return lambda *args, **kwargs: self.call(operation, *args, **kwargs)


class AsyncService(_ServiceBase):
    """
    `Service` for tasks.

    .. versionadded:: 0.1
    """

    @overload
    async def call(self, operation: str, /, *args: Any, **kwargs: Any) -> Any: ...

    @overload
    async def call(
        self,
        operation: Callable[Concatenate[Any, P], Coroutine[Any, Any, T]],
        /,
        *args: P.args,
        **kwargs: P.kwargs,
    ) -> T: ...

    @overload
    async def call(
        self, operation: Callable[Concatenate[Any, P], T], /, *args: P.args, **kwargs: P.kwargs
    ) -> T: ...

    async def call(self, operation: Any, /, *args: Any, **kwargs: Any) -> Any:
        """See `Service.call`."""
        return await self._node.arun(self._call_gen(operation, args, kwargs))

    def __getattr__(self, operation: str) -> Callable[..., Any]:
        if operation.startswith("_"):
            raise AttributeError(operation)
        return lambda *args, **kwargs: self.call(operation, *args, **kwargs)


class _TypedService:
    """A service that type checkers take for an object of its class. So it has only the methods that behave as they declare."""

    def __init__(self, service: Service | AsyncService, kind: type) -> None:
        self._service = service
        self._kind = kind

    def __repr__(self) -> str:
        return repr(self._service)

    def __getattr__(self, name: str) -> Callable[..., Any]:
        if name.startswith("_") or not inspect.isroutine(method := getattr(self._kind, name)):
            raise AttributeError(f"a service has only the public methods of its class, and {name!r} is none")
        is_async = inspect.iscoroutinefunction(method)
        if is_async != isinstance(self._service, AsyncService):
            whole = f"{self._kind.__name__}.{name}"
            raise FlavourError(
                f"{whole} is {'an `async def`' if is_async else 'a plain function'}, unlike the calls of this handle: write "
                f"{'' if is_async else 'await '}cluster.service({self._service._name!r}).call({whole}, ...)"
            )
        has_self = not isinstance(inspect.getattr_static(self._kind, name), staticmethod | classmethod)
        operation: Any = _operation_of(name, method, has_self)
        return partial(self._service.call, operation)
