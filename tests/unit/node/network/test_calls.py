"""Check that calls between applications are delivered at most once, and that each reports a correct outcome."""

from __future__ import annotations

import random
from collections.abc import Iterator
from functools import partial
from typing import Any

import pytest

from coordlib import cbor
from coordlib.config.model import Tuning
from coordlib.errors import CallLost, CallTimeout, ClusterClosed, Overloaded, ServiceUnreachable, UsageError
from coordlib.machine import commands
from coordlib.node.actions import Actions, InboundCall
from coordlib.node.network.call_client import SERVING_EVERY_MS, WINDOW_CALLS, Calls
from coordlib.node.network.call_router import HOLD_MS, NOTICE_MS, CallRouter
from coordlib.node.network.calls import BUDGET_MS_MAX, check_answer
from coordlib.node.network.scheduler import WorkScheduler
from coordlib.operations.request import Interruption, Request
from coordlib.operations.special_requests import EarlyCall, QueuedCall, ResumedCall
from coordlib.testing.simulation.client_process import ClientProcess
from coordlib.testing.simulation.surroundings import NetworkProfile
from coordlib.testing.simulation.world import World
from coordlib.wire.messages import BODY_SIZE_BYTES_MAX, CallStatus, RoutedCall, RoutedReply, Serving
from tests.support.harnesses.calls import NEVER, CallingClients, new_call
from tests.support.harnesses.node import separate

ME, OTHER = 11, 22
ROUTE, ANOTHER = b"route", b"another"


class Node:
    """A stub node that hosts the `Calls` or `CallRouter` object under test."""

    calls: Calls | CallRouter

    def __init__(self, members: tuple[str, ...], routes: tuple[bytes, ...] = ()) -> None:
        self.actions = Actions(0)
        self.members = list(members)
        self.routes = list(routes)
        self.now = 1000

    def can_reach(self, source: str | bytes) -> bool:
        return source in self.members or source in self.routes

    def reachable_members(self) -> list[str]:
        return self.members

    def sent(self) -> list[tuple[str | bytes, Any]]:
        """Return the (receiver, message) pairs sent since this method was last called."""
        actions = self.actions
        both: list[tuple[str | bytes, list[tuple[int, Any]]]] = [*actions.sends.items(), *actions.client_sends.items()]
        actions.sends, actions.client_sends = {}, {}
        return [(receiver, message) for receiver, batch in both for _, message in batch]

    def sent_one(self) -> tuple[str | bytes, Any]:
        (one,) = self.sent()
        return one

    def pass_time(self, ms: int) -> None:
        self.now += ms
        if self.now >= self.calls.timer.at:
            self.calls.tick(self.now)


class Router(Node):
    """A stub member that forwards calls with a real `CallRouter`."""

    calls: CallRouter

    def __init__(self, *, pending_max: int = 8192) -> None:
        super().__init__(("n2", "n3"), (ROUTE, ANOTHER))
        self.scheduler = WorkScheduler("n1", Tuning(), lambda: self.now)
        self.committed: set[tuple[bytes, bytes]] = set()
        self.calls = CallRouter(
            self, self.actions, lambda size: b"\1" * size, pending_max, self.scheduler, self.is_committing
        )

    def is_committing(self, gtid: bytes, bqual: bytes) -> bool:
        return (gtid, bqual) in self.committed

    def receive(self, source: str | bytes, message: Serving | RoutedCall | RoutedReply) -> None:
        self.calls.receive(source, message, self.now)


class CallClient(Node):
    """A stub client that makes and receives calls with a real `Calls` object."""

    calls: Calls

    def __init__(self, *, members: tuple[str, ...] = ("n2", "n3"), pending_max: int = 8192) -> None:
        super().__init__(members)
        self.calls = Calls(self, self.actions, lambda size: b"\1" * size, pending_max)
        self.calls.session_changed(ME, self.now)

    def call(self, target: int, body: bytes = b"body", deadline_ms: int = NEVER) -> Request:
        call = new_call(target, body, deadline_ms)
        self.calls.submit(call, self.now)
        return call

    def receive(self, member: str | bytes, message: RoutedCall | RoutedReply) -> None:
        assert isinstance(member, str)
        self.calls.receive(member, message, self.now)

    def arrived(self) -> list[InboundCall]:
        calls, self.actions.calls = self.actions.calls, []
        return calls

    def ended(self) -> list[Request]:
        completed, self.actions.completed = self.actions.completed, []
        return completed


# -- early calls ---------------------------------------------------------------------------------------------

BRANCH = b"gtid", b"bqual"
WRAPPED = cbor.encode((*BRANCH, OTHER, b"commit"))


def holding_router(**options: int) -> Router:
    router = Router(**options)
    router.receive(ROUTE, Serving(OTHER))
    router.receive(ANOTHER, RoutedCall(1, 0, ME, 2000, WRAPPED))
    return router


def test_an_early_call_is_forwarded_once_and_only_when_its_own_branch_is_committed() -> None:
    router = holding_router()
    for branch, expected in [((b"gtid", b"duplicate"), []), (BRANCH, [(ROUTE, OTHER, b"commit")]), (BRANCH, [])]:
        router.committed.add(branch)
        router.calls.release_held(router.now)
        assert [(receiver, call.target, call.body) for receiver, call in router.sent()] == expected


def test_an_early_call_that_arrives_after_its_decision_is_forwarded_at_once() -> None:
    router = Router()
    router.committed.add(BRANCH)
    router.receive(ANOTHER, RoutedCall(1, 0, ME, 2000, WRAPPED))
    assert router.sent_one()[1].body == b"commit"


@pytest.mark.parametrize("is_stopping", [False, True], ids=["no decision", "the member stops"])
def test_an_early_call_that_was_given_back_is_never_forwarded(is_stopping: bool) -> None:
    router = holding_router()
    if is_stopping:
        router.calls.begin_drain(router.now, router.now + 5000)
    else:
        router.pass_time(HOLD_MS)
    assert (ANOTHER, RoutedReply(1, CallStatus.UNREACHABLE, b"")) in router.sent()
    router.committed.add(BRANCH)
    router.calls.release_held(router.now)
    assert router.sent() == []


@pytest.mark.parametrize(
    ("pending_max", "body"),
    [
        pytest.param(1, WRAPPED, id="too many"),
        pytest.param(2, cbor.encode((*BRANCH, OTHER, bytes(10_000))), id="too large"),
        pytest.param(2, cbor.encode((*BRANCH, 0, b"")), id="a forged stop notice"),
        pytest.param(2, cbor.encode((*BRANCH, 2**63, b"")), id="an impossible session"),
        pytest.param(2, b"\xff", id="not CBOR"),
    ],
)
def test_an_early_call_that_cannot_be_held_is_given_back(pending_max: int, body: bytes) -> None:
    router = holding_router(pending_max=pending_max)
    router.receive(ANOTHER, RoutedCall(2, 0, ME, 2000, body))
    assert router.sent() == [(ANOTHER, RoutedReply(2, CallStatus.UNREACHABLE, b""))]


def send_early(caller: CallClient) -> tuple[ResumedCall, int]:
    """Send an early call to n2, and return the call that resumes it and the id to answer."""
    early = EarlyCall(b"commit", caller.now + 2000, OTHER, *BRANCH)
    caller.calls.send_early(early, caller.now)
    member, message = caller.sent_one()
    assert (member, message.target, message.body) == ("n2", 0, WRAPPED)
    return ResumedCall(early, caller.now + 2000), message.call_id


@pytest.mark.parametrize("is_answered_first", [True, False])
@pytest.mark.parametrize("status", [CallStatus.OK, CallStatus.UNREACHABLE])
def test_a_resumed_call_is_only_sent_if_its_early_call_was_not_delivered(status: int, is_answered_first: bool) -> None:
    caller = CallClient()
    resumed, call_id = send_early(caller)
    steps = [
        partial(caller.receive, "n2", RoutedReply(call_id, status, b"ended")),
        partial(caller.calls.submit, resumed, caller.now),
    ]
    for step in steps if is_answered_first else reversed(steps):
        assert caller.sent() == []
        step()
    sent = [(member, call.target, call.body) for member, call in caller.sent()]
    assert (resumed.reply, sent) == ((b"ended", []) if status == CallStatus.OK else (None, [("n2", OTHER, b"commit")]))


def test_a_resumed_call_does_not_wait_for_a_former_leader() -> None:
    caller = CallClient()
    resumed, _ = send_early(caller)
    caller.members.reverse()
    caller.calls.submit(resumed, caller.now)
    assert caller.sent_one()[0] == "n3"


# -- overload ------------------------------------------------------------------------------------------------


def queue_calls(caller: CallClient, count: int, body: bytes = b"body", service: str = "stock") -> list[QueuedCall]:
    calls = [QueuedCall(body, caller.now + 10_000, OTHER, service) for _ in range(count)]
    for call in calls:
        caller.calls.submit(call, caller.now)
    return calls


@pytest.mark.parametrize(("size_bytes", "in_flight"), [(10, WINDOW_CALLS), (1_000_000, 16)])
def test_a_burst_of_calls_is_sent_as_the_answers_arrive(size_bytes: int, in_flight: int) -> None:
    caller = CallClient()
    calls = queue_calls(caller, 3 * in_flight, bytes(size_bytes))
    for _ in range(3):
        sent = caller.sent()
        assert len(sent) == in_flight
        for member, message in sent:
            caller.receive(member, RoutedReply(message.call_id, CallStatus.OK, b"done"))
        caller.pass_time(0)
    assert caller.ended() == calls and {call.reply for call in calls} == {b"done"}
    assert not any(caller.calls.sizes.values())


def test_waiting_calls_delay_neither_another_service_nor_the_commit_protocol() -> None:
    caller = CallClient()
    queue_calls(caller, 2 * WINDOW_CALLS)
    caller.sent()
    queue_calls(caller, 1, b"charge", service="payments")
    caller.call(OTHER, b"commit")
    assert [message.body for _, message in caller.sent()] == [b"charge", b"commit"]


def test_a_call_that_was_never_sent_fails_with_a_definite_error() -> None:
    caller = CallClient()
    first, *_, late = queue_calls(caller, WINDOW_CALLS + 1)
    caller.pass_time(9000)
    (last,) = queue_calls(caller, 1)
    caller.calls.fail_all(ClusterClosed("closed"))
    assert [type(call.error) for call in (first, late, last)] == [CallLost, Overloaded, ClusterClosed]
    assert len(caller.sent()) == WINDOW_CALLS


def test_an_interruption_frees_the_place_of_a_call_only_if_it_has_not_been_sent() -> None:
    caller = CallClient()
    sent, *_, waiting = queue_calls(caller, WINDOW_CALLS + 1)
    for call in (sent, waiting):
        caller.calls.submit(Interruption(call), caller.now)
    assert (caller.ended(), caller.calls.sizes["waiting"]) == ([waiting], 0)


def test_a_cancelled_call_that_was_not_delivered_is_not_sent_on_another_route() -> None:
    caller = CallClient()
    call = caller.call(OTHER)
    member, message = caller.sent_one()
    call.is_cancelled = True
    caller.receive(member, RoutedReply(message.call_id, CallStatus.UNREACHABLE, b""))
    assert (caller.ended(), caller.sent()) == ([call], [])


def test_a_member_refuses_large_calls_until_the_callee_has_read_the_earlier_ones() -> None:
    router, large = Router(), bytes(BODY_SIZE_BYTES_MAX)
    router.receive(ROUTE, Serving(OTHER))
    for number, body in enumerate([*[large] * 9, b"commit"], 1):
        router.receive(ANOTHER, RoutedCall(number, OTHER, ME, 1000, body))
    (refusal,) = [message for receiver, message in router.sent() if receiver == ANOTHER]
    assert refusal.call_id == 9 and isinstance(commands.error_reply(refusal.body), Overloaded)
    router.scheduler.take_receipt(ROUTE, 8)
    router.receive(ANOTHER, RoutedCall(11, OTHER, ME, 1000, large))
    receiver, call = router.sent_one()
    assert (receiver, call.body) == (ROUTE, large)
    router.receive(ROUTE, RoutedReply(call.call_id, CallStatus.UNREACHABLE, b""))
    assert router.sent_one() == (ANOTHER, RoutedReply(11, CallStatus.UNREACHABLE, b""))


# -- one process ---------------------------------------------------------------------------------------------


def test_a_call_goes_to_the_first_member_and_ends_with_its_answer() -> None:
    client = CallClient()
    call = client.call(OTHER, b"question", client.now + 500)
    to, message = client.sent_one()
    assert (to, message) == ("n2", RoutedCall(message.call_id, OTHER, ME, 500, b"question"))
    client.receive("n2", RoutedReply(message.call_id, CallStatus.OK, b"answer"))
    assert client.ended() == [call]
    assert (call.reply, call.error) == (b"answer", None)


def test_a_process_calls_itself_without_a_connection() -> None:
    client = CallClient(members=())
    call = client.call(ME)
    assert isinstance(call.error, ServiceUnreachable)
    client.calls.serve(True, client.now)
    call = client.call(ME, b"question", client.now + 500)
    (inbound,) = client.arrived()
    assert (inbound.source, inbound.caller, inbound.body) == ("", ME, b"question")
    assert (inbound.budget_ms, inbound.deadline_ms) == (500, client.now + 500)
    client.calls.answer(inbound.number, CallStatus.OK, b"answer", client.now)
    assert call.reply == b"answer"
    assert client.sent() == []


def test_an_undelivered_call_is_tried_once_through_every_member() -> None:
    client = CallClient(members=("n1", "n2", "n3"))
    call = client.call(OTHER)
    tried, numbers = [], []
    for _ in range(3):
        to, message = client.sent_one()
        tried.append(to)
        numbers.append(message.call_id)
        assert call.error is None
        client.receive(to, RoutedReply(message.call_id, CallStatus.UNREACHABLE, b""))
    assert tried == ["n1", "n2", "n3"]
    assert numbers == sorted(set(numbers))
    assert isinstance(call.error, ServiceUnreachable)
    assert call.error.details["target"] == OTHER
    assert client.ended() == [call]


def test_a_call_without_a_route_fails_immediately_with_a_retryable_error() -> None:
    client = CallClient(members=())
    call = client.call(OTHER)
    assert isinstance(call.error, ServiceUnreachable)
    assert call.error.retryable
    call = client.call(OTHER, deadline_ms=client.now)
    assert isinstance(call.error, ServiceUnreachable)
    assert client.sent() == []


def test_a_call_that_may_have_been_delivered_is_not_sent_again() -> None:
    client = CallClient()
    first = client.call(OTHER)
    ((to, _),) = client.sent()
    assert isinstance(to, str)
    client.members.remove(to)
    client.calls.source_gone(to)
    assert isinstance(first.error, CallLost)
    second = client.call(OTHER)
    to, message = client.sent_one()
    client.receive(to, RoutedReply(message.call_id, CallStatus.UNKNOWN, b""))
    assert isinstance(second.error, CallLost)
    third = client.call(OTHER)
    to, message = client.sent_one()
    client.receive(to, RoutedReply(message.call_id, 200, b"of a newer version"))
    assert isinstance(third.error, CallLost)
    assert client.sent() == []


def test_an_error_reply_is_raised_as_its_class_and_an_invalid_one_as_a_protocol_error() -> None:
    client = CallClient()
    call = client.call(OTHER)
    to, message = client.sent_one()
    client.receive(to, RoutedReply(message.call_id, CallStatus.ERROR, commands.encode_error(Overloaded("later"))))
    assert isinstance(call.error, Overloaded)
    call = client.call(OTHER)
    to, message = client.sent_one()
    client.receive(to, RoutedReply(message.call_id, CallStatus.ERROR, cbor.encode([0, "all is well"])))
    assert call.error is not None and call.error.code == "remote-protocol"


def test_a_call_times_out_at_its_deadline_and_a_late_answer_is_dropped() -> None:
    client = CallClient()
    call = client.call(OTHER, deadline_ms=client.now + 100)
    to, message = client.sent_one()
    client.pass_time(99)
    assert call.error is None
    client.pass_time(1)
    assert isinstance(call.error, CallTimeout)
    client.receive(to, RoutedReply(message.call_id, CallStatus.OK, b"late"))
    assert call.reply is None
    assert client.calls.counters["replies_unknown"] == 1
    assert client.ended() == [call]
    assert client.calls.timer.at == NEVER


def test_a_call_without_a_deadline_times_out_after_the_maximum_budget() -> None:
    client = CallClient()
    call = client.call(OTHER)
    client.pass_time(BUDGET_MS_MAX)
    assert isinstance(call.error, CallTimeout)


def test_the_budget_of_an_inbound_call_is_capped() -> None:
    client = CallClient()
    client.calls.serve(True, client.now)
    client.receive("n2", RoutedCall(5, ME, OTHER, 1 << 60, b""))
    (inbound,) = client.arrived()
    assert inbound.budget_ms == BUDGET_MS_MAX


def test_a_reply_must_come_from_the_called_node() -> None:
    client = CallClient()
    call = client.call(OTHER)
    to, message = client.sent_one()
    assert to == "n2"
    client.receive("n3", RoutedReply(message.call_id, CallStatus.OK, b"mine"))
    assert call.reply is None
    assert client.calls.counters["replies_unknown"] == 1


def test_a_call_is_delivered_once_and_only_to_its_session() -> None:
    client = CallClient()
    client.receive("n2", RoutedCall(5, ME, OTHER, 500, b"too early"))
    assert client.sent_one() == ("n2", RoutedReply(5, CallStatus.UNREACHABLE, b""))
    client.calls.serve(True, client.now)
    client.sent()
    client.receive("n2", RoutedCall(7, ME, OTHER, 500, b"question"))
    client.receive("n2", RoutedCall(7, ME, OTHER, 500, b"question"))
    client.receive("n2", RoutedCall(6, ME, OTHER, 500, b"overtaken"))
    (inbound,) = client.arrived()
    assert (inbound.source, inbound.caller, inbound.body) == ("n2", OTHER, b"question")
    assert client.calls.counters["calls_repeated"] == 2
    client.calls.answer(inbound.number, CallStatus.OK, b"answer", client.now)
    client.receive("n2", RoutedCall(7, ME, OTHER, 500, b"question"))
    assert client.sent_one() == ("n2", RoutedReply(7, CallStatus.OK, b"answer"))
    client.calls.answer(inbound.number, CallStatus.OK, b"again", client.now)
    assert client.sent() == []
    client.calls.session_changed(ME + 1, client.now)
    client.sent()
    client.receive("n2", RoutedCall(8, ME, OTHER, 500, b"for the old session"))
    assert client.sent_one() == ("n2", RoutedReply(8, CallStatus.UNREACHABLE, b""))
    client.calls.session_changed(0, client.now)
    client.sent()
    client.receive("n2", RoutedCall(9, 0, OTHER, 500, b"for no session"))
    assert client.sent_one() == ("n2", RoutedReply(9, CallStatus.UNREACHABLE, b""))
    assert client.arrived() == []


def test_an_answer_is_dropped_after_the_deadline_or_when_its_source_is_gone() -> None:
    client = CallClient()
    client.calls.serve(True, client.now)
    client.sent()
    client.receive("n2", RoutedCall(5, ME, OTHER, 100, b""))
    client.receive("n3", RoutedCall(5, ME, OTHER, 900, b""))
    late, gone = client.arrived()
    client.pass_time(100)
    client.calls.answer(late.number, CallStatus.OK, b"", client.now)
    client.calls.source_gone("n3")
    client.calls.answer(gone.number, CallStatus.OK, b"", client.now)
    assert client.sent() == []
    assert client.calls.counters["answers_late"] == 2
    # After a restart, n3 numbers its calls from the beginning again.
    client.receive("n3", RoutedCall(1, ME, OTHER, 900, b""))
    assert len(client.arrived()) == 1


def test_a_member_forwards_calls_from_other_members_only_to_its_own_clients() -> None:
    router = Router()
    router.receive(ANOTHER, Serving(33))
    router.receive(ROUTE, RoutedCall(5, OTHER, 44, 700, b"question"))
    to, message = router.sent_one()
    assert (to, message) == ("n2", RoutedCall(message.call_id, OTHER, 44, 700, b"question"))
    router.receive("n2", RoutedReply(message.call_id, CallStatus.OK, b"answer"))
    assert router.sent_one() == (ROUTE, RoutedReply(5, CallStatus.OK, b"answer"))
    router.receive("n3", RoutedCall(5, 33, 44, 700, b"question"))
    assert router.sent_one()[0] == ANOTHER
    router.receive("n3", RoutedCall(6, OTHER, 44, 700, b"question"))
    assert router.sent_one() == ("n3", RoutedReply(6, CallStatus.UNREACHABLE, b""))
    # A call is not sent back to the client that it came from.
    router.receive(ANOTHER, RoutedCall(7, 33, 44, 700, b"question"))
    assert router.sent_one() == (ANOTHER, RoutedReply(7, CallStatus.UNREACHABLE, b""))


def test_a_member_forwards_a_call_once_and_accepts_the_answer_only_from_the_receiver() -> None:
    router = Router()
    for _ in range(2):
        router.receive(ROUTE, RoutedCall(5, OTHER, 44, 700, b"question"))
    to, message = router.sent_one()
    assert to == "n2"
    for stranger in ("n3", ANOTHER):
        router.receive(stranger, RoutedReply(message.call_id, CallStatus.OK, b"mine"))
    assert router.sent() == []
    assert (router.calls.counters["calls_repeated"], router.calls.counters["replies_unknown"]) == (1, 2)


def test_a_member_tries_the_known_route_and_then_other_members_while_a_call_is_undelivered() -> None:
    router = Router()
    router.receive(ANOTHER, Serving(OTHER))
    router.members.remove("n2")
    router.receive(ROUTE, RoutedCall(5, OTHER, 44, 700, b"question"))
    for route in (ANOTHER, "n3"):  # n2 is not connected
        to, message = router.sent_one()
        assert to == route
        router.receive(route, RoutedReply(message.call_id, CallStatus.UNREACHABLE, b""))
    assert router.sent_one() == (ROUTE, RoutedReply(5, CallStatus.UNREACHABLE, b""))

    router.members.append("n2")
    router.receive(ROUTE, RoutedCall(6, OTHER, 44, 700, b"question"))
    _, message = router.sent_one()
    router.pass_time(300)
    router.receive(ANOTHER, RoutedReply(message.call_id, CallStatus.UNREACHABLE, b""))
    to, message = router.sent_one()
    assert (to, message) == ("n3", RoutedCall(message.call_id, OTHER, 44, 400, b"question"))
    router.receive("n3", RoutedReply(message.call_id, CallStatus.UNKNOWN, b""))
    assert router.sent_one() == (ROUTE, RoutedReply(6, CallStatus.UNKNOWN, b""))


def test_forwarded_calls_fail_when_their_route_breaks_or_is_replaced() -> None:
    router = Router()
    router.receive(ROUTE, RoutedCall(5, OTHER, 44, 700, b""))
    assert router.sent_one()[0] == "n2"
    router.members.remove("n2")
    router.calls.link_down("n2")
    assert router.sent_one() == (ROUTE, RoutedReply(5, CallStatus.UNKNOWN, b""))

    router.receive(ANOTHER, Serving(33))
    router.receive(ROUTE, RoutedCall(8, 33, 44, 700, b""))
    router.sent()
    router.routes.append(b"new")
    router.receive(b"new", Serving(33))
    assert router.sent_one() == (ROUTE, RoutedReply(8, CallStatus.UNKNOWN, b""))
    router.receive(ROUTE, RoutedCall(9, 33, 44, 700, b""))
    assert router.sent_one()[0] == b"new"


def test_a_call_that_is_dropped_before_it_is_sent_counts_as_undelivered() -> None:
    router = Router()
    router.receive(ROUTE, Serving(OTHER))
    router.receive("n3", RoutedCall(5, OTHER, 44, 700, b""))
    router.receive(ANOTHER, RoutedCall(5, OTHER, 44, 700, b""))
    (to, of_member), (also_to, of_client) = router.sent()
    assert (to, also_to) == (ROUTE, ROUTE)
    # The router answers another member's call with UNREACHABLE.
    router.calls.not_sent(ROUTE, of_member.call_id, router.now)
    assert router.sent_one() == ("n3", RoutedReply(5, CallStatus.UNREACHABLE, b""))
    # It retries a client's call on another route.
    router.calls.not_sent(ROUTE, of_client.call_id, router.now)
    router.calls.source_gone(ROUTE)
    to, message = router.sent_one()
    assert (to, message.target) == ("n2", OTHER)


def test_forwarded_calls_are_forgotten_when_their_caller_is_gone_or_they_time_out() -> None:
    router = Router()
    router.receive(ROUTE, RoutedCall(5, OTHER, 44, 700, b""))
    router.receive(ANOTHER, RoutedCall(5, OTHER, 44, 300, b""))
    (_, for_route), (_, for_another) = router.sent()
    router.calls.source_gone(ROUTE)
    router.pass_time(300)
    assert router.calls.sizes == {"forwards": 0, "held": 0, "ways": 0}
    for message in (for_route, for_another):
        router.receive("n2", RoutedReply(message.call_id, CallStatus.OK, b""))
    assert router.sent() == []


def test_serving_is_announced_to_every_member_on_each_change_and_periodically() -> None:
    client = CallClient()
    assert client.sent() == []
    assert client.calls.timer.at == NEVER
    client.calls.link_up("n2")
    assert client.sent() == []
    members = ["n2", "n3"]
    client.calls.serve(True, client.now)
    assert client.sent() == [(name, Serving(ME)) for name in members]
    client.calls.serve(True, client.now)
    client.calls.session_changed(ME, client.now)
    assert client.sent() == []
    client.calls.session_changed(0, client.now)
    assert client.sent() == [(name, Serving(0)) for name in members]
    client.pass_time(SERVING_EVERY_MS)
    assert client.sent() == []
    client.calls.session_changed(ME + 1, client.now)
    assert client.sent() == [(name, Serving(ME + 1)) for name in members]
    for _ in range(3):
        client.pass_time(SERVING_EVERY_MS - 1)
        assert client.sent() == []
        client.pass_time(1)
        assert client.sent() == [(name, Serving(ME + 1)) for name in members]
    client.calls.link_up("n2")
    assert client.sent() == [("n2", Serving(ME + 1))]
    client.calls.serve(False, client.now)
    assert client.sent() == [(name, Serving(0)) for name in members]
    client.pass_time(SERVING_EVERY_MS)
    assert client.sent() == []


def test_a_route_is_forgotten_when_its_client_stops_serving_or_disconnects() -> None:
    router = Router()
    router.receive(ANOTHER, Serving(OTHER))
    router.receive(ANOTHER, Serving(OTHER + 1))
    router.receive(ROUTE, Serving(33))
    assert router.calls.sizes["ways"] == 2
    router.receive(ANOTHER, Serving(0))
    router.calls.source_gone(ROUTE)
    assert router.calls.sizes["ways"] == 0


def test_every_queue_is_limited() -> None:
    client = CallClient(pending_max=2)
    refused = [client.call(OTHER).error for _ in range(3)]
    assert [type(error) for error in refused] == [type(None), type(None), Overloaded]
    assert len(client.sent()) == 2
    router = Router(pending_max=2)
    for id in range(1, 4):
        router.receive(ROUTE, RoutedCall(id, OTHER, 44, 500, b""))
    *passed_on, (to, reply) = router.sent()
    assert [name for name, _ in passed_on] == ["n2", "n2"]
    assert (to, reply.call_id, reply.status) == (ROUTE, 3, CallStatus.ERROR)
    assert isinstance(commands.error_reply(reply.body), Overloaded)
    client.calls.serve(True, client.now)
    client.sent()
    for id in range(1, 4):
        client.receive("n3", RoutedCall(id, ME, 44, 500, b""))
    assert len(client.arrived()) == 2
    to, reply = client.sent_one()
    assert (to, reply.call_id, reply.status) == ("n3", 3, CallStatus.ERROR)
    assert isinstance(commands.error_reply(reply.body), Overloaded)
    client.pass_time(500)  # unanswered calls are removed at their deadlines
    client.receive("n3", RoutedCall(4, ME, 44, 500, b""))
    assert len(client.arrived()) == 1
    assert isinstance(client.call(OTHER, bytes(BODY_SIZE_BYTES_MAX + 1)).error, UsageError)


def test_the_deadlines_of_completed_calls_do_not_pile_up() -> None:
    client = CallClient()
    for _ in range(1000):
        client.call(OTHER, deadline_ms=client.now + 600_000)
        to, message = client.sent_one()
        client.receive(to, RoutedReply(message.call_id, CallStatus.OK, b""))
    assert len(client.calls._tracker._deadlines) < 100
    live = client.call(OTHER, deadline_ms=client.now + 600_000)
    for _ in range(1000):
        client.call(OTHER, deadline_ms=client.now + 5)
    client.pass_time(5)
    assert client.calls.sizes["pending"] == 1
    client.pass_time(599_995)
    assert isinstance(live.error, CallTimeout)


def test_stopping_the_node_fails_every_call() -> None:
    """Calls in flight raise `CallLost`, because they may have been delivered."""
    client = CallClient()
    client.calls.serve(True, client.now)
    calls = [client.call(OTHER), client.call(ME)]
    client.calls.fail_all(ClusterClosed("the node has closed"))
    assert client.ended() == calls
    assert [type(call.error) for call in calls] == [CallLost, CallLost]
    assert client.calls.timer.at == NEVER


def test_an_invalid_answer_is_refused() -> None:
    check_answer(CallStatus.OK, bytes(BODY_SIZE_BYTES_MAX))
    with pytest.raises(UsageError, match="at most"):
        check_answer(CallStatus.OK, bytes(BODY_SIZE_BYTES_MAX + 1))
    with pytest.raises(UsageError, match="status of an answer"):
        check_answer(7, b"")


def draining_router() -> tuple[Router, RoutedCall]:
    """
    Return a `(router, call)` pair in which the router has forwarded the call and is waiting for the reply.

    The router has begun to shut down, with a deadline 5 seconds away.
    """
    router = Router()
    router.members.clear()
    router.receive(ROUTE, Serving(OTHER))
    router.receive(ANOTHER, RoutedCall(1, OTHER, ME, 60_000, b"question"))
    _, forwarded = router.sent_one()
    router.calls.begin_drain(router.now, router.now + 5000)
    return router, forwarded


def test_a_draining_member_waits_until_its_last_reply_has_arrived() -> None:
    """Closing a connection discards the messages that are still queued on it."""
    router, forwarded = draining_router()
    router.receive(ROUTE, RoutedReply(forwarded.call_id, CallStatus.OK, b"answer"))
    router.pass_time(0)
    (_, reply), (_, notice) = router.sent()
    assert (reply.body, router.calls.has_calls_to_drain) == (b"answer", True)
    router.receive(ANOTHER, RoutedReply(notice.call_id, CallStatus.UNREACHABLE, b""))
    assert not router.calls.has_calls_to_drain


def test_a_draining_member_warns_about_calls_that_outlast_its_deadline() -> None:
    router, _ = draining_router()
    router.pass_time(5000)
    assert not router.calls.has_calls_to_drain
    assert [event.name for event in router.actions.events] == ["calls.not-drained"]


def test_a_client_cannot_send_a_stop_notice_on_behalf_of_a_member() -> None:
    router = Router()
    router.receive(ROUTE, RoutedCall(1, 0, ME, 500, b""))
    assert router.sent_one() == (ROUTE, RoutedReply(1, CallStatus.UNREACHABLE, b""))


def test_a_late_message_from_a_stopped_member_does_not_affect_its_next_run() -> None:
    client = CallClient(members=("n2",))
    client.calls.serve(True, client.now)
    client.calls.source_gone("n2")
    client.receive("n2", RoutedCall(1000, 0, 0, 500, b""))
    client.calls.link_up("n2")
    client.receive("n2", RoutedCall(1, ME, OTHER, 500, b"question"))
    assert len(client.arrived()) == 1
    assert client.call(OTHER).error is None


# -- whole clusters in virtual time --------------------------------------------------------------------------


def open_calls(calls: Calls | CallRouter) -> int:
    return sum(size for table, size in calls.sizes.items() if table != "ways")


@pytest.fixture
def apps() -> Iterator[CallingClients]:
    with World(7) as world:
        yield CallingClients(world)


def test_a_call_is_normally_forwarded_only_by_the_leader(apps: CallingClients) -> None:
    world = apps.world
    apps.ask("c1", apps.session("c2"))
    for member in world.up_members:
        assert member.kernel.calls.counters["calls_forwarded"] == (member is world.leader)


def test_clients_without_a_common_member_call_each_other_through_two_members(apps: CallingClients) -> None:
    world = apps.world
    separate(world, "c1", "n2", "n3")
    separate(world, "c2", "n1", "n3")
    world.run(2000)
    for source, target in (("c1", "c2"), ("c2", "c1")):
        assert apps.ask(source, apps.session(target)).error is None
    apps.check()


def test_a_lost_connection_fails_its_calls(apps: CallingClients) -> None:
    world = apps.world
    one, other = world.up_clients[:2]
    apps.answer_after_ms = 500
    call = apps.call(one.name, other.kernel.session.id)
    assert world.run(1000, lambda: bool(apps.delivered))
    world.reset_links_of(one.name)
    apps.finish(call, within_ms=300)
    assert isinstance(call.error, CallLost)
    world.run(1000)
    apps.answer_after_ms = 0
    assert apps.settle()
    assert apps.ask(one.name, other.kernel.session.id).error is None
    apps.check()


def test_a_call_to_an_ended_session_is_not_delivered(apps: CallingClients) -> None:
    world = apps.world
    before = apps.session("c1")
    apps.clients["c1"].kill()
    world.run(500)
    apps.serve(world.start_client("c1"))
    assert apps.settle()
    for source in ("c2", "c1"):
        assert isinstance(apps.ask(source, before).error, ServiceUnreachable)
        assert apps.ask(source, apps.session("c1")).error is None
    assert apps.check()["answered"] == 2


def test_a_handler_can_be_removed_and_set_again(apps: CallingClients) -> None:
    session = apps.session("c2")
    apps.clients["c2"].set_call_handler(None)
    apps.world.run(100)
    for source in ("c1", "c2"):
        assert isinstance(apps.ask(source, session).error, ServiceUnreachable)
    apps.serve(apps.clients["c2"])
    apps.world.run(100)
    for source in ("c1", "c2"):
        assert apps.ask(source, session).error is None


@pytest.mark.slow
@pytest.mark.parametrize("answer_after_ms", [0, 300, 8000])
@pytest.mark.parametrize("role", ["leader", "second hop"])
def test_a_member_that_stops_gracefully_loses_no_call(apps: CallingClients, role: str, answer_after_ms: int) -> None:
    world, leader = apps.world, apps.world.leader
    assert leader is not None
    member = leader
    if role == "second hop":
        separate(world, "c2", leader.name)
        world.run(10_000)
        member = next(each for each in world.up_members if each.name == leader.kernel.reachable_members()[0])
    apps.answer_after_ms = answer_after_ms
    # Start a call every millisecond while the member stops, so that some are always in transit.
    for elapsed_ms in range(400):
        if elapsed_ms == 20:
            assert member.kernel.calls.counters["calls_forwarded"]
            member.leave(11_000)
        apps.call("c1", apps.session("c2"), 10_000)
        world.run(1)
    assert world.leader not in (None, member)
    world.run(answer_after_ms + 200)
    assert not member.is_up
    assert apps.check() == {"answered": 400}


def test_a_restarted_member_relays_calls_again(apps: CallingClients) -> None:
    world = apps.world
    for member in list(world.up_members):
        member.leave()
        world.run(1000)
        world.start_member(member.name)
        world.run(5000)
    assert apps.ask("c1", apps.session("c2")).error is None


def test_a_paused_client_delays_a_stop_only_briefly(apps: CallingClients) -> None:
    member = apps.world.up_members[0]
    apps.clients["c1"].pause()
    member.leave(60_000)
    assert apps.world.run(NOTICE_MS + 200, lambda: not member.is_up)


def test_a_cluster_without_calls_keeps_no_call_timers_or_routes() -> None:
    with World(3) as world:
        world.start_all()
        world.start_client("c1")
        world.run(8000)
        for process in world.processes.values():
            calls = process.kernel.calls
            assert calls.timer.at == NEVER
            assert not any(calls.sizes.values())


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(4))
def test_every_call_has_a_correct_outcome_under_faults(seed: int) -> None:
    chance = random.Random(seed)
    # Connections break, frames are corrupted and duplicated, and nodes crash and pause.
    network = NetworkProfile(
        duplicate_chance=0.01, replay_chance=0.01, corrupt_chance=0.01, slow_chance=0.05, slow_ms_max=200
    )
    with World(seed, network=network) as world:
        apps = CallingClients(world, clients=5)
        apps.answer_after_ms = 20
        known = [apps.session(name) for name in apps.clients]
        clients = 5
        for _ in range(250):
            draw = chance.random()
            up = [p for p in world.processes.values() if p.is_up and not p.is_paused]
            if draw < 0.05:
                world.reset_some_link()
            elif draw < 0.07:
                victim = chance.choice(up)
                if isinstance(victim, ClientProcess) or len(world.up_members) == 3:
                    chance.choice([victim.kill, victim.crash])()
                    if isinstance(victim, ClientProcess):
                        clients += 1
                        apps.serve(world.start_client(f"c{clients}"))
            elif draw < 0.10:
                for name in world.members:
                    if not world.processes[name].is_up:
                        world.start_member(name)
            elif draw < 0.12:
                paused = chance.choice(up)
                paused.pause()
                world.after(chance.randint(50, 3000), paused.resume)
            elif draw < 0.14 and len(up) > 1:
                one, other = chance.sample([p.name for p in up], 2)
                world.cut(one, other)
                world.after(chance.randint(100, 3000), world.uncut_all, [(one, other)])
            callers = [p for p in up if isinstance(p, ClientProcess)] or world.up_clients
            known += [p.kernel.session.id for p in callers if p.kernel.session.id not in (0, *known)]
            for _ in range(3):
                apps.call(chance.choice(callers).name, chance.choice(known[-12:]), chance.randint(5, 3000))
            world.run(chance.randint(1, 150))
        for process in world.processes.values():
            process.resume()
        world.heal()
        for name in world.members:
            if not world.processes[name].is_up:
                world.start_member(name)
        world.run(15_000)
        outcomes = apps.check()
        assert outcomes["answered"] > 100
        assert outcomes["ServiceUnreachable"] > 10
        assert outcomes["CallLost"] > 0
        # No running node still tracks a call.
        for process in world.processes.values():
            if process.is_up:
                assert not open_calls(process.kernel.calls)
        assert apps.settle()
        for caller in world.up_clients:
            for called in world.up_clients:
                answered = False
                for _ in range(4):  # frames are still being corrupted, so a call may be lost
                    answered = answered or apps.ask(caller.name, called.kernel.session.id).error is None
                assert answered
        apps.check()
