"""Call the services of other applications of the cluster, inside or outside of a transaction.

::

    inventory = cluster.service("inventory")        # hosted by another application, see `hosting`
    with cluster.transaction() as tx:
        inventory.reserve("sku-1", 1)               # takes part; all calls go to the same replica

Elsewhere: the protocol (`coordlib.txn.service`), and the transport of calls (`node.common.calls`).
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Any, Final

from coordlib.api.core.base import Node, ask_gen
from coordlib.api.core.codec import decode_value, encode_value
from coordlib.api.core.write_buffer import Enclosing, enclosing
from coordlib.errors import (
    CallLost,
    CallTimeout,
    Overloaded,
    ServiceError,
    ServiceUnreachable,
    UsageError,
)
from coordlib.machine.services import Services
from coordlib.ops.request import OpGen, Pause, Request
from coordlib.txn.service import (
    RemoteParticipant,
    ServiceCall,
    ServiceReply,
    Status,
    Verb,
    decode_service_reply,
)
from coordlib.txn.transaction import BRANCHES_MAX
from coordlib.txn.transaction import Transaction as Record
from coordlib.wire.messages import RequestKind

__all__ = ["AsyncService", "Service", "check_service_name"]

RETRY_SECONDS: Final = 0.02


def check_service_name(name: str) -> None:
    if type(name) is not str or not name or len(name) > 255:
        raise UsageError(f"the name of a service is a str of 1 to 255 characters; got {name!r}")


class _ServiceBase:
    """What `Service` and `AsyncService` share."""

    _within: Enclosing | None = None  # for handles of a transaction, see `Transaction.map`

    def __init__(self, node: Node, name: str) -> None:
        check_service_name(name)
        self._node = node
        self._name = name
        self._calls = 0  # outside of transactions; each call prefers the next replica

    def __repr__(self) -> str:
        return f"<coordlib.{type(self).__name__} {self._name!r}>"

    def _call_gen(self, operation: str, args: tuple[Any, ...], kwargs: dict[str, Any]) -> OpGen[Any]:
        payload = encode_value([list(args), kwargs], "(args, kwargs)")
        found = self._within or enclosing(self._node)
        if found is None:
            by = self._node.clock() + self._node.request_timeout_ms
            self._calls += 1
            targets = yield from self._targets_gen(self._calls)
            body = ServiceCall(Verb.CALL, self._name, operation=operation, payload=payload).encode()
            answer = decode_service_reply((yield from self._first_gen(targets, body, by)))
        else:
            answer = yield from self._call_in_transaction_gen(
                found.transaction._outermost, operation, payload
            )
        if answer.status in (Status.RETURNED, Status.READ) and type(answer.payload) is bytes:
            return decode_value(answer.payload)
        if answer.status == Status.RAISED:
            kind, message = answer.payload
            raise ServiceError(f"{self._name}.{operation} raised {kind}: {message}", type_name=str(kind))
        raise ServiceUnreachable(f"service {self._name!r} refused the call: {answer.payload}")

    def _targets_gen(self, choice: int) -> OpGen[list[int]]:
        """The sessions of all replicas, in the order in which to try them."""
        rows, _ = yield from ask_gen(self._node, RequestKind.QUERY, Services.listing.encode(self._name))
        if not rows:
            raise ServiceUnreachable(
                f"no application hosts service {self._name!r} now; nothing was done. Start one, or try again"
            )
        first = choice % len(rows)
        return [row[1] for row in (*rows[first:], *rows[:first])]

    def _first_gen(self, targets: list[int], body: bytes, by: int) -> OpGen[bytes]:
        """Call the first replica that can be reached. A replica that died is registered until its session ends."""
        for target in targets[:-1]:
            try:
                reply: bytes = yield Request(RequestKind.CALL, body, by, target=target)
                return reply
            except ServiceUnreachable:
                pass  # certainly not delivered
        last_reply: bytes = yield Request(RequestKind.CALL, body, by, target=targets[-1])
        return last_reply

    def _call_in_transaction_gen(self, outer: Any, operation: str, payload: bytes) -> OpGen[ServiceReply]:
        if outer.is_remote:
            raise UsageError(
                "a service that takes part in a transaction cannot call others in it: let its caller do it"
            )
        if outer._is_calling:
            raise UsageError(
                "services are called one after the other in a transaction, which is for one thread or task at a time: wait "
                "for the first call before the next"
            )
        outer._is_calling = True
        try:
            return (yield from self._call_participant_gen(outer, operation, payload))
        finally:
            outer._is_calling = False

    def _call_participant_gen(self, outer: Any, operation: str, payload: bytes) -> OpGen[ServiceReply]:
        record = yield from outer._name_gen()
        participant = outer._services.get(self._name)
        if participant is not None:
            return (yield from self._ask_gen(record, participant, operation, payload))
        number = len(outer._services)
        if number >= BRANCHES_MAX // 4:
            raise UsageError("a transaction calls 16 services at most")
        choice = int.from_bytes(record.gtid[-2:], "big")
        targets = yield from self._targets_gen(choice)
        while True:
            target = targets.pop(0)
            participant = RemoteParticipant(
                self._name, target, record.gtid, number, record.deadline_ms, record.decider_tag
            )
            outer._services[self._name] = participant
            record.participants.append(participant)
            try:
                return (yield from self._ask_gen(record, participant, operation, payload))
            except ServiceUnreachable:
                if not targets or record.doomed:
                    raise
                # The call was certainly not delivered: try another replica.
                record.participants.remove(participant)
                del outer._services[self._name]

    def _ask_gen(
        self, record: Record, participant: RemoteParticipant, operation: str, payload: bytes
    ) -> OpGen[ServiceReply]:
        step = participant.call(operation, payload, record.expires_ms)
        is_lost = False
        while True:
            try:
                answer = decode_service_reply((yield step))
                if answer.status != Status.BUSY:
                    participant.expects_read_only = answer.status == Status.READ
                    return answer
                is_lost = True  # it still runs there
            except ServiceUnreachable:
                if is_lost:
                    record.doomed = f"the answer to {self._name}.{operation} was lost"
                raise
            except (CallLost, CallTimeout, Overloaded):
                # Ask again. The service does not run it twice: the sequence number is the same.
                is_lost = True
                if self._node.clock() + RETRY_SECONDS * 1000 >= record.expires_ms:
                    record.doomed = f"the answer to {self._name}.{operation} was lost"
                    raise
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


class Service(_ServiceBase):
    """
    A service of the cluster: its operations are this object's methods. Arguments and results are canonical values.

    Within a transaction of the same handle, it takes part. A call raises ServiceError if the operation itself raised,
    ServiceUnreachable if no application hosts it (nothing happened), and CallTimeout or CallLost if no answer came.
    Outside of a transaction it may have happened then.

    .. versionadded:: 0.1
    """

    def call(self, operation: str, /, *args: Any, **kwargs: Any) -> Any:
        """Run an operation there, and return its result."""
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

    async def call(self, operation: str, /, *args: Any, **kwargs: Any) -> Any:
        """See `Service.call`."""
        return await self._node.arun(self._call_gen(operation, args, kwargs))

    def __getattr__(self, operation: str) -> Callable[..., Any]:
        if operation.startswith("_"):
            raise AttributeError(operation)
        return lambda *args, **kwargs: self.call(operation, *args, **kwargs)
