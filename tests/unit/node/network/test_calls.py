"""Calls between applications are delivered at most once, and each reports a correct outcome."""

from __future__ import annotations

import random
from collections.abc import Iterator
from typing import Any

import pytest

from coordlib import cbor
from coordlib.config.model import Tuning
from coordlib.errors import CallLost, CallTimeout, ClusterClosed, Overloaded, ServiceUnreachable, UsageError
from coordlib.machine import commands
from coordlib.node.effects import Effects, InboundCall
from coordlib.node.network import calls as module
from coordlib.node.network.calls import CallRouter, Calls, check_answer
from coordlib.node.network.scheduler import WorkScheduler
from coordlib.operations.request import QueuedCall, Request
from coordlib.testing.simulation.processes import ClientProcess
from coordlib.testing.simulation.surroundings import NetworkProfile
from coordlib.testing.simulation.world import World
from coordlib.wire.messages import BODY_SIZE_BYTES_MAX, CallStatus, RoutedCall, RoutedReply, Serving
from tests.support.harnesses.calls import NEVER, Village, new_call
from tests.support.harnesses.node import separate

ME, OTHER, NOBODY = 11, 22, 99
ROUTE, ANOTHER = b"route", b"another"


class Node:
    """A stand-in for the kernel that owns a `Calls` or `CallRouter`."""

    calls: Calls | CallRouter

    def __init__(self, members: tuple[str, ...], routes: tuple[bytes, ...] = ()) -> None:
        self.effects = Effects(0)
        self.members = list(members)
        self.routes = list(routes)
        self.now = 1000

    def can_reach(self, source: str | bytes) -> bool:
        return source in self.members or source in self.routes

    def reachable_members(self) -> list[str]:
        return self.members

    def sent(self) -> list[tuple[str | bytes, Any]]:
        """Return the (receiver, message) pairs sent since this method was last called."""
        effects = self.effects
        both: list[tuple[str | bytes, list[tuple[int, Any]]]] = [*effects.sends.items(), *effects.client_sends.items()]
        effects.sends, effects.client_sends = {}, {}
        return [(receiver, message) for receiver, batch in both for _, message in batch]

    def sent_one(self) -> tuple[str | bytes, Any]:
        (one,) = self.sent()
        return one

    def pass_time(self, ms: int) -> None:
        self.now += ms
        if self.now >= self.calls.timer.at:
            self.calls.tick(self.now)


class Router(Node):
    """The `CallRouter` of a member."""

    calls: CallRouter

    def __init__(self, *, pending_max: int = 8192) -> None:
        super().__init__(("n2", "n3"), (ROUTE, ANOTHER))
        self.scheduler = WorkScheduler("n1", Tuning(), lambda: self.now)
        self.calls = CallRouter(self, self.effects, lambda size: b"\1" * size, pending_max, self.scheduler)

    def hear(self, source: str | bytes, message: Serving | RoutedCall | RoutedReply) -> None:
        self.calls.receive(source, message, self.now)


class Bench(Node):
    """The `Calls` of a client."""

    calls: Calls

    def __init__(self, *, members: tuple[str, ...] = ("n2", "n3"), pending_max: int = 8192) -> None:
        super().__init__(members)
        self.calls = Calls(self, self.effects, lambda size: b"\1" * size, pending_max)
        self.calls.session_changed(ME, self.now)

    def call(self, target: int, body: bytes = b"body", deadline_ms: int = NEVER) -> Request:
        call = new_call(target, body, deadline_ms)
        self.calls.submit(call, self.now)
        return call

    def hear(self, member: str | bytes, message: RoutedCall | RoutedReply) -> None:
        assert isinstance(member, str)
        self.calls.receive(member, message, self.now)

    def arrived(self) -> list[InboundCall]:
        calls, self.effects.calls = self.effects.calls, []
        return calls

    def ended(self) -> list[Request]:
        completed, self.effects.completed = self.effects.completed, []
        return completed


# -- overload ------------------------------------------------------------------------------------------------


def queue_calls(caller: Bench, count: int, body: bytes = b"body", service: str = "stock") -> list[QueuedCall]:
    calls = [QueuedCall(body, caller.now + 10_000, OTHER, service) for _ in range(count)]
    for call in calls:
        caller.calls.submit(call, caller.now)
    return calls


@pytest.mark.parametrize(("size_bytes", "in_flight"), [(10, module.WINDOW_CALLS), (1_000_000, 16)])
def test_a_burst_of_calls_is_sent_as_the_answers_arrive(size_bytes: int, in_flight: int) -> None:
    caller = Bench()
    calls = queue_calls(caller, 3 * in_flight, bytes(size_bytes))
    for _ in range(3):
        sent = caller.sent()
        assert len(sent) == in_flight
        for member, message in sent:
            caller.hear(member, RoutedReply(message.call_id, CallStatus.OK, b"done"))
        caller.pass_time(0)
    assert caller.ended() == calls and {call.reply for call in calls} == {b"done"}
    assert not any(caller.calls.sizes.values())


def test_waiting_calls_delay_neither_another_service_nor_the_commit_protocol() -> None:
    caller = Bench()
    queue_calls(caller, 2 * module.WINDOW_CALLS)
    caller.sent()
    queue_calls(caller, 1, b"charge", service="payments")
    caller.call(OTHER, b"commit")
    assert [message.body for _, message in caller.sent()] == [b"charge", b"commit"]


def test_a_call_that_was_never_sent_fails_with_a_definite_error() -> None:
    caller = Bench()
    first, *_, late = queue_calls(caller, module.WINDOW_CALLS + 1)
    caller.pass_time(9000)
    (last,) = queue_calls(caller, 1)
    caller.calls.fail_all(ClusterClosed("closed"))
    assert [type(call.error) for call in (first, late, last)] == [CallLost, Overloaded, ClusterClosed]
    assert len(caller.sent()) == module.WINDOW_CALLS


def test_a_member_refuses_large_calls_until_the_callee_has_read_the_earlier_ones() -> None:
    router, large = Router(), bytes(BODY_SIZE_BYTES_MAX)
    router.hear(ROUTE, Serving(OTHER))
    for number, body in enumerate([*[large] * 9, b"commit"], 1):
        router.hear(ANOTHER, RoutedCall(number, OTHER, ME, 1000, body))
    (refusal,) = [message for receiver, message in router.sent() if receiver == ANOTHER]
    assert refusal.call_id == 9 and isinstance(commands.error_reply(refusal.body), Overloaded)
    router.scheduler.take_receipt(ROUTE, 8)
    router.hear(ANOTHER, RoutedCall(11, OTHER, ME, 1000, large))
    receiver, call = router.sent_one()
    assert (receiver, call.body) == (ROUTE, large)
    router.hear(ROUTE, RoutedReply(call.call_id, CallStatus.UNREACHABLE, b""))
    assert router.sent_one() == (ANOTHER, RoutedReply(11, CallStatus.UNREACHABLE, b""))


# -- one process ---------------------------------------------------------------------------------------------


def test_a_call_goes_to_the_first_member_and_ends_with_its_answer() -> None:
    bench = Bench()
    call = bench.call(OTHER, b"question", bench.now + 500)
    to, message = bench.sent_one()
    assert (to, message) == ("n2", RoutedCall(message.call_id, OTHER, ME, 500, b"question"))
    bench.hear("n2", RoutedReply(message.call_id, CallStatus.OK, b"answer"))
    assert bench.ended() == [call]
    assert (call.reply, call.error) == (b"answer", None)


def test_a_process_calls_itself_without_a_connection() -> None:
    bench = Bench(members=())
    call = bench.call(ME)
    assert isinstance(call.error, ServiceUnreachable)
    bench.calls.serve(True, bench.now)
    call = bench.call(ME, b"question", bench.now + 500)
    (inbound,) = bench.arrived()
    assert (inbound.source, inbound.caller, inbound.body) == ("", ME, b"question")
    assert (inbound.budget_ms, inbound.deadline_ms) == (500, bench.now + 500)
    bench.calls.answer(inbound.number, CallStatus.OK, b"answer", bench.now)
    assert call.reply == b"answer"
    assert bench.sent() == []


def test_an_undelivered_call_is_tried_once_through_every_member() -> None:
    bench = Bench(members=("n1", "n2", "n3"))
    call = bench.call(OTHER)
    tried, numbers = [], []
    for _ in range(3):
        to, message = bench.sent_one()
        tried.append(to)
        numbers.append(message.call_id)
        assert call.error is None
        bench.hear(to, RoutedReply(message.call_id, CallStatus.UNREACHABLE, b""))
    assert tried == ["n1", "n2", "n3"]
    assert numbers == sorted(set(numbers))
    assert isinstance(call.error, ServiceUnreachable)
    assert call.error.target == OTHER
    assert bench.ended() == [call]


def test_a_call_without_a_route_fails_immediately_with_a_retryable_error() -> None:
    bench = Bench(members=())
    call = bench.call(OTHER)
    assert isinstance(call.error, ServiceUnreachable)
    assert call.error.retryable
    call = bench.call(OTHER, deadline_ms=bench.now)
    assert isinstance(call.error, ServiceUnreachable)
    assert bench.sent() == []


def test_a_call_that_may_have_been_delivered_is_not_sent_again() -> None:
    bench = Bench()
    first = bench.call(OTHER)
    ((to, _),) = bench.sent()
    assert isinstance(to, str)
    bench.members.remove(to)
    bench.calls.source_gone(to)
    assert isinstance(first.error, CallLost)
    second = bench.call(OTHER)
    to, message = bench.sent_one()
    bench.hear(to, RoutedReply(message.call_id, CallStatus.UNKNOWN, b""))
    assert isinstance(second.error, CallLost)
    third = bench.call(OTHER)
    to, message = bench.sent_one()
    bench.hear(to, RoutedReply(message.call_id, 200, b"of a newer version"))
    assert isinstance(third.error, CallLost)
    assert bench.sent() == []


def test_an_error_reply_is_raised_as_its_class_and_an_invalid_one_as_a_protocol_error() -> None:
    bench = Bench()
    call = bench.call(OTHER)
    to, message = bench.sent_one()
    bench.hear(to, RoutedReply(message.call_id, CallStatus.ERROR, commands.encode_error(Overloaded("later"))))
    assert isinstance(call.error, Overloaded)
    call = bench.call(OTHER)
    to, message = bench.sent_one()
    bench.hear(to, RoutedReply(message.call_id, CallStatus.ERROR, cbor.encode([0, "all is well"])))
    assert call.error is not None and call.error.code == "remote-protocol"


def test_a_call_times_out_at_its_deadline_and_a_late_answer_is_dropped() -> None:
    bench = Bench()
    call = bench.call(OTHER, deadline_ms=bench.now + 100)
    to, message = bench.sent_one()
    bench.pass_time(99)
    assert call.error is None
    bench.pass_time(1)
    assert isinstance(call.error, CallTimeout)
    bench.hear(to, RoutedReply(message.call_id, CallStatus.OK, b"late"))
    assert call.reply is None
    assert bench.calls.counters["replies_unknown"] == 1
    assert bench.ended() == [call]
    assert bench.calls.timer.at == NEVER


def test_a_call_without_a_deadline_times_out_after_the_maximum_budget() -> None:
    bench = Bench()
    call = bench.call(OTHER)
    bench.pass_time(module.BUDGET_MS_MAX)
    assert isinstance(call.error, CallTimeout)


def test_the_budget_of_an_inbound_call_is_capped() -> None:
    bench = Bench()
    bench.calls.serve(True, bench.now)
    bench.hear("n2", RoutedCall(5, ME, OTHER, 1 << 60, b""))
    (inbound,) = bench.arrived()
    assert inbound.budget_ms == module.BUDGET_MS_MAX


def test_a_reply_must_come_from_the_called_node() -> None:
    bench = Bench()
    call = bench.call(OTHER)
    to, message = bench.sent_one()
    assert to == "n2"
    bench.hear("n3", RoutedReply(message.call_id, CallStatus.OK, b"mine"))
    assert call.reply is None
    assert bench.calls.counters["replies_unknown"] == 1


def test_a_call_is_delivered_once_and_only_to_its_session() -> None:
    bench = Bench()
    bench.hear("n2", RoutedCall(5, ME, OTHER, 500, b"too early"))
    assert bench.sent_one() == ("n2", RoutedReply(5, CallStatus.UNREACHABLE, b""))
    bench.calls.serve(True, bench.now)
    bench.sent()
    bench.hear("n2", RoutedCall(7, ME, OTHER, 500, b"question"))
    bench.hear("n2", RoutedCall(7, ME, OTHER, 500, b"question"))
    bench.hear("n2", RoutedCall(6, ME, OTHER, 500, b"overtaken"))
    (inbound,) = bench.arrived()
    assert (inbound.source, inbound.caller, inbound.body) == ("n2", OTHER, b"question")
    assert bench.calls.counters["calls_repeated"] == 2
    bench.calls.answer(inbound.number, CallStatus.OK, b"answer", bench.now)
    bench.hear("n2", RoutedCall(7, ME, OTHER, 500, b"question"))
    assert bench.sent_one() == ("n2", RoutedReply(7, CallStatus.OK, b"answer"))
    bench.calls.answer(inbound.number, CallStatus.OK, b"again", bench.now)
    assert bench.sent() == []
    bench.calls.session_changed(ME + 1, bench.now)
    bench.sent()
    bench.hear("n2", RoutedCall(8, ME, OTHER, 500, b"for the old session"))
    assert bench.sent_one() == ("n2", RoutedReply(8, CallStatus.UNREACHABLE, b""))
    bench.calls.session_changed(0, bench.now)
    bench.sent()
    bench.hear("n2", RoutedCall(9, 0, OTHER, 500, b"for no session"))
    assert bench.sent_one() == ("n2", RoutedReply(9, CallStatus.UNREACHABLE, b""))
    assert bench.arrived() == []


def test_an_answer_is_dropped_after_the_deadline_or_when_its_source_is_gone() -> None:
    bench = Bench()
    bench.calls.serve(True, bench.now)
    bench.sent()
    bench.hear("n2", RoutedCall(5, ME, OTHER, 100, b""))
    bench.hear("n3", RoutedCall(5, ME, OTHER, 900, b""))
    late, gone = bench.arrived()
    bench.pass_time(100)
    bench.calls.answer(late.number, CallStatus.OK, b"", bench.now)
    bench.calls.source_gone("n3")
    bench.calls.answer(gone.number, CallStatus.OK, b"", bench.now)
    assert bench.sent() == []
    assert bench.calls.counters["answers_late"] == 2
    # After a restart, n3 numbers its calls from the beginning again.
    bench.hear("n3", RoutedCall(1, ME, OTHER, 900, b""))
    assert len(bench.arrived()) == 1


def test_a_member_forwards_calls_from_other_members_only_to_its_own_clients() -> None:
    router = Router()
    router.hear(ANOTHER, Serving(33))
    router.hear(ROUTE, RoutedCall(5, OTHER, 44, 700, b"question"))
    to, message = router.sent_one()
    assert (to, message) == ("n2", RoutedCall(message.call_id, OTHER, 44, 700, b"question"))
    router.hear("n2", RoutedReply(message.call_id, CallStatus.OK, b"answer"))
    assert router.sent_one() == (ROUTE, RoutedReply(5, CallStatus.OK, b"answer"))
    router.hear("n3", RoutedCall(5, 33, 44, 700, b"question"))
    assert router.sent_one()[0] == ANOTHER
    router.hear("n3", RoutedCall(6, OTHER, 44, 700, b"question"))
    assert router.sent_one() == ("n3", RoutedReply(6, CallStatus.UNREACHABLE, b""))
    # A call is not sent back to the client that it came from.
    router.hear(ANOTHER, RoutedCall(7, 33, 44, 700, b"question"))
    assert router.sent_one() == (ANOTHER, RoutedReply(7, CallStatus.UNREACHABLE, b""))


def test_a_member_forwards_a_call_once_and_accepts_the_answer_only_from_the_receiver() -> None:
    router = Router()
    for _ in range(2):
        router.hear(ROUTE, RoutedCall(5, OTHER, 44, 700, b"question"))
    to, message = router.sent_one()
    assert to == "n2"
    for stranger in ("n3", ANOTHER):
        router.hear(stranger, RoutedReply(message.call_id, CallStatus.OK, b"mine"))
    assert router.sent() == []
    assert (router.calls.counters["calls_repeated"], router.calls.counters["replies_unknown"]) == (1, 2)


def test_a_member_tries_the_known_route_and_then_other_members_while_a_call_is_undelivered() -> None:
    router = Router()
    router.hear(ANOTHER, Serving(OTHER))
    router.members.remove("n2")
    router.hear(ROUTE, RoutedCall(5, OTHER, 44, 700, b"question"))
    for way in (ANOTHER, "n3"):  # n2 is not connected
        to, message = router.sent_one()
        assert to == way
        router.hear(way, RoutedReply(message.call_id, CallStatus.UNREACHABLE, b""))
    assert router.sent_one() == (ROUTE, RoutedReply(5, CallStatus.UNREACHABLE, b""))

    router.members.append("n2")
    router.hear(ROUTE, RoutedCall(6, OTHER, 44, 700, b"question"))
    _, message = router.sent_one()
    router.pass_time(300)
    router.hear(ANOTHER, RoutedReply(message.call_id, CallStatus.UNREACHABLE, b""))
    to, message = router.sent_one()
    assert (to, message) == ("n3", RoutedCall(message.call_id, OTHER, 44, 400, b"question"))
    router.hear("n3", RoutedReply(message.call_id, CallStatus.UNKNOWN, b""))
    assert router.sent_one() == (ROUTE, RoutedReply(6, CallStatus.UNKNOWN, b""))


def test_forwarded_calls_fail_when_their_route_breaks_or_is_replaced() -> None:
    router = Router()
    router.hear(ROUTE, RoutedCall(5, OTHER, 44, 700, b""))
    assert router.sent_one()[0] == "n2"
    router.members.remove("n2")
    router.calls.link_down("n2")
    assert router.sent_one() == (ROUTE, RoutedReply(5, CallStatus.UNKNOWN, b""))

    router.hear(ANOTHER, Serving(33))
    router.hear(ROUTE, RoutedCall(8, 33, 44, 700, b""))
    router.sent()
    router.routes.append(b"new")
    router.hear(b"new", Serving(33))
    assert router.sent_one() == (ROUTE, RoutedReply(8, CallStatus.UNKNOWN, b""))
    router.hear(ROUTE, RoutedCall(9, 33, 44, 700, b""))
    assert router.sent_one()[0] == b"new"


def test_a_call_that_is_dropped_before_it_is_sent_counts_as_undelivered() -> None:
    """The member tries another route for a client's call, and answers UNREACHABLE to another member."""
    router = Router()
    router.hear(ROUTE, Serving(OTHER))
    router.hear("n3", RoutedCall(5, OTHER, 44, 700, b""))
    router.hear(ANOTHER, RoutedCall(5, OTHER, 44, 700, b""))
    (to, of_member), (also_to, of_client) = router.sent()
    assert (to, also_to) == (ROUTE, ROUTE)
    router.calls.not_sent(ROUTE, of_member.call_id, router.now)
    assert router.sent_one() == ("n3", RoutedReply(5, CallStatus.UNREACHABLE, b""))
    router.calls.not_sent(ROUTE, of_client.call_id, router.now)
    router.calls.source_gone(ROUTE)
    to, message = router.sent_one()
    assert (to, message.target) == ("n2", OTHER)


def test_forwarded_calls_are_forgotten_when_their_caller_is_gone_or_they_time_out() -> None:
    router = Router()
    router.hear(ROUTE, RoutedCall(5, OTHER, 44, 700, b""))
    router.hear(ANOTHER, RoutedCall(5, OTHER, 44, 300, b""))
    (_, for_route), (_, for_another) = router.sent()
    router.calls.source_gone(ROUTE)
    router.pass_time(300)
    assert router.calls.sizes == {"forwards": 0, "ways": 0}
    for message in (for_route, for_another):
        router.hear("n2", RoutedReply(message.call_id, CallStatus.OK, b""))
    assert router.sent() == []


def test_serving_is_announced_to_every_member_on_each_change_and_periodically() -> None:
    bench = Bench()
    assert bench.sent() == []
    assert bench.calls.timer.at == NEVER
    bench.calls.link_up("n2")
    assert bench.sent() == []
    everybody = ["n2", "n3"]
    bench.calls.serve(True, bench.now)
    assert bench.sent() == [(name, Serving(ME)) for name in everybody]
    bench.calls.serve(True, bench.now)
    bench.calls.session_changed(ME, bench.now)
    assert bench.sent() == []
    bench.calls.session_changed(0, bench.now)
    assert bench.sent() == [(name, Serving(0)) for name in everybody]
    bench.pass_time(module.SERVING_EVERY_MS)
    assert bench.sent() == []
    bench.calls.session_changed(ME + 1, bench.now)
    assert bench.sent() == [(name, Serving(ME + 1)) for name in everybody]
    for _ in range(3):
        bench.pass_time(module.SERVING_EVERY_MS - 1)
        assert bench.sent() == []
        bench.pass_time(1)
        assert bench.sent() == [(name, Serving(ME + 1)) for name in everybody]
    bench.calls.link_up("n2")
    assert bench.sent() == [("n2", Serving(ME + 1))]
    bench.calls.serve(False, bench.now)
    assert bench.sent() == [(name, Serving(0)) for name in everybody]
    bench.pass_time(module.SERVING_EVERY_MS)
    assert bench.sent() == []


def test_a_route_is_forgotten_when_its_client_stops_serving_or_disconnects() -> None:
    router = Router()
    router.hear(ANOTHER, Serving(OTHER))
    router.hear(ANOTHER, Serving(OTHER + 1))
    router.hear(ROUTE, Serving(33))
    assert router.calls.sizes["ways"] == 2
    router.hear(ANOTHER, Serving(0))
    router.calls.source_gone(ROUTE)
    assert router.calls.sizes["ways"] == 0


def test_every_queue_is_limited() -> None:
    bench = Bench(pending_max=2)
    refused = [bench.call(OTHER).error for _ in range(3)]
    assert [type(error) for error in refused] == [type(None), type(None), Overloaded]
    assert len(bench.sent()) == 2
    router = Router(pending_max=2)
    for id in range(1, 4):
        router.hear(ROUTE, RoutedCall(id, OTHER, 44, 500, b""))
    *passed_on, (to, reply) = router.sent()
    assert [name for name, _ in passed_on] == ["n2", "n2"]
    assert (to, reply.call_id, reply.status) == (ROUTE, 3, CallStatus.ERROR)
    assert isinstance(commands.error_reply(reply.body), Overloaded)
    bench.calls.serve(True, bench.now)
    bench.sent()
    for id in range(1, 4):
        bench.hear("n3", RoutedCall(id, ME, 44, 500, b""))
    assert len(bench.arrived()) == 2
    to, reply = bench.sent_one()
    assert (to, reply.call_id, reply.status) == ("n3", 3, CallStatus.ERROR)
    assert isinstance(commands.error_reply(reply.body), Overloaded)
    bench.pass_time(500)  # unanswered calls are removed at their deadlines
    bench.hear("n3", RoutedCall(4, ME, 44, 500, b""))
    assert len(bench.arrived()) == 1
    assert isinstance(bench.call(OTHER, bytes(BODY_SIZE_BYTES_MAX + 1)).error, UsageError)


def test_the_deadlines_of_completed_calls_do_not_pile_up() -> None:
    bench = Bench()
    for _ in range(1000):
        bench.call(OTHER, deadline_ms=bench.now + 600_000)
        to, message = bench.sent_one()
        bench.hear(to, RoutedReply(message.call_id, CallStatus.OK, b""))
    assert len(bench.calls._deadlines) < 100
    live = bench.call(OTHER, deadline_ms=bench.now + 600_000)
    for _ in range(1000):
        bench.call(OTHER, deadline_ms=bench.now + 5)
    bench.pass_time(5)
    assert bench.calls.sizes["pending"] == 1
    bench.pass_time(599_995)
    assert isinstance(live.error, CallTimeout)


def test_stopping_the_node_fails_every_call() -> None:
    """Calls in flight raise `CallLost`, because they may have been delivered."""
    bench = Bench()
    bench.calls.serve(True, bench.now)
    calls = [bench.call(OTHER), bench.call(ME)]
    bench.calls.fail_all(ClusterClosed("the node has closed"))
    assert bench.ended() == calls
    assert [type(call.error) for call in calls] == [CallLost, CallLost]
    assert bench.calls.timer.at == NEVER


def test_an_invalid_answer_is_refused() -> None:
    check_answer(CallStatus.OK, bytes(BODY_SIZE_BYTES_MAX))
    with pytest.raises(UsageError, match="at most"):
        check_answer(CallStatus.OK, bytes(BODY_SIZE_BYTES_MAX + 1))
    with pytest.raises(UsageError, match="status of an answer"):
        check_answer(7, b"")


def draining_router() -> tuple[Router, RoutedCall]:
    """Return a router that has 5 seconds to drain, and the call that it has forwarded from ANOTHER to ROUTE."""
    router = Router()
    router.members.clear()
    router.hear(ROUTE, Serving(OTHER))
    router.hear(ANOTHER, RoutedCall(1, OTHER, ME, 60_000, b"question"))
    _, forwarded = router.sent_one()
    router.calls.begin_drain(router.now, router.now + 5000)
    return router, forwarded


def test_a_draining_member_waits_until_its_last_reply_has_arrived() -> None:
    """Closing a connection discards the messages that are still queued on it."""
    router, forwarded = draining_router()
    router.hear(ROUTE, RoutedReply(forwarded.call_id, CallStatus.OK, b"answer"))
    router.pass_time(0)
    (_, reply), (_, notice) = router.sent()
    assert (reply.body, router.calls.is_draining) == (b"answer", True)
    router.hear(ANOTHER, RoutedReply(notice.call_id, CallStatus.UNREACHABLE, b""))
    assert not router.calls.is_draining


def test_a_draining_member_warns_about_calls_that_outlast_its_deadline() -> None:
    router, _ = draining_router()
    router.pass_time(5000)
    assert not router.calls.is_draining
    assert [event.name for event in router.effects.events] == ["calls.not-drained"]


def test_a_client_cannot_send_a_stop_notice_on_behalf_of_a_member() -> None:
    router = Router()
    router.hear(ROUTE, RoutedCall(1, 0, ME, 500, b""))
    assert router.sent_one() == (ROUTE, RoutedReply(1, CallStatus.UNREACHABLE, b""))


def test_a_late_message_from_a_stopped_member_does_not_affect_its_next_run() -> None:
    bench = Bench(members=("n2",))
    bench.calls.serve(True, bench.now)
    bench.calls.source_gone("n2")
    bench.hear("n2", RoutedCall(1000, 0, 0, 500, b""))
    bench.calls.link_up("n2")
    bench.hear("n2", RoutedCall(1, ME, OTHER, 500, b"question"))
    assert len(bench.arrived()) == 1
    assert bench.call(OTHER).error is None


# -- whole clusters in virtual time --------------------------------------------------------------------------


def open_calls(calls: Calls | CallRouter) -> int:
    return sum(size for table, size in calls.sizes.items() if table != "ways")


@pytest.fixture
def village() -> Iterator[Village]:
    with World(7) as world:
        yield Village(world)


def test_a_call_is_normally_forwarded_only_by_the_leader(village: Village) -> None:
    world = village.world
    village.ask("c1", village.session("c2"))
    for member in world.up_members:
        assert member.kernel.calls.counters["calls_forwarded"] == (member is world.leader)


def test_clients_without_a_common_member_call_each_other_through_two_members(village: Village) -> None:
    world = village.world
    separate(world, "c1", "n2", "n3")
    separate(world, "c2", "n1", "n3")
    world.run(2000)
    for source, target in (("c1", "c2"), ("c2", "c1")):
        assert village.ask(source, village.session(target)).error is None
    village.check()


def test_a_lost_connection_fails_its_calls(village: Village) -> None:
    world = village.world
    one, other = world.up_clients[:2]
    village.answer_after_ms = 500
    call = village.call(one.name, other.kernel.session.id)
    assert world.run(1000, lambda: bool(village.delivered))
    world.reset_links_of(one.name)
    village.finish(call, within_ms=300)
    assert isinstance(call.error, CallLost)
    world.run(1000)
    village.answer_after_ms = 0
    assert village.settle()
    assert village.ask(one.name, other.kernel.session.id).error is None
    village.check()


def test_a_call_to_an_ended_session_is_not_delivered(village: Village) -> None:
    world = village.world
    before = village.session("c1")
    village.clients["c1"].kill()
    world.run(500)
    village.serve(world.start_client("c1"))
    assert village.settle()
    for source in ("c2", "c1"):
        assert isinstance(village.ask(source, before).error, ServiceUnreachable)
        assert village.ask(source, village.session("c1")).error is None
    assert village.check()["answered"] == 2


def test_a_handler_can_be_removed_and_set_again(village: Village) -> None:
    session = village.session("c2")
    village.clients["c2"].set_call_handler(None)
    village.world.run(100)
    for source in ("c1", "c2"):
        assert isinstance(village.ask(source, session).error, ServiceUnreachable)
    village.serve(village.clients["c2"])
    village.world.run(100)
    for source in ("c1", "c2"):
        assert village.ask(source, session).error is None


@pytest.mark.parametrize("answer_after_ms", [0, 300, 8000])
@pytest.mark.parametrize("role", ["leader", "second hop"])
def test_a_member_that_stops_gracefully_loses_no_call(village: Village, role: str, answer_after_ms: int) -> None:
    """Calls start in every millisecond around the stop, so some of them are always in transit."""
    world, leader = village.world, village.world.leader
    assert leader is not None
    member = leader
    if role == "second hop":
        separate(world, "c2", leader.name)
        world.run(10_000)
        member = next(each for each in world.up_members if each.name == leader.kernel.reachable_members()[0])
    village.answer_after_ms = answer_after_ms
    for elapsed_ms in range(400):
        if elapsed_ms == 20:
            assert member.kernel.calls.counters["calls_forwarded"]
            member.leave(11_000)
        village.call("c1", village.session("c2"), 10_000)
        world.run(1)
    assert world.leader not in (None, member)
    world.run(answer_after_ms + 200)
    assert not member.is_up
    assert village.check() == {"answered": 400}


def test_a_restarted_member_relays_calls_again(village: Village) -> None:
    world = village.world
    for member in list(world.up_members):
        member.leave()
        world.run(1000)
        world.start_member(member.name)
        world.run(5000)
    assert village.ask("c1", village.session("c2")).error is None


def test_a_paused_client_delays_a_stop_only_briefly(village: Village) -> None:
    member = village.world.up_members[0]
    village.clients["c1"].pause()
    member.leave(60_000)
    assert village.world.run(module.NOTICE_MS + 200, lambda: not member.is_up)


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
    """Connections break, frames are corrupted and duplicated, and nodes crash and pause."""
    chance = random.Random(seed)
    network = NetworkProfile(
        duplicate_chance=0.01, replay_chance=0.01, corrupt_chance=0.01, slow_chance=0.05, slow_ms_max=200
    )
    with World(seed, network=network) as world:
        village = Village(world, clients=5)
        village.answer_after_ms = 20
        known = [village.session(name) for name in village.clients]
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
                        village.serve(world.start_client(f"c{clients}"))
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
                world.after(chance.randint(100, 3000), world.mend_all, [(one, other)])
            callers = [p for p in up if isinstance(p, ClientProcess)] or world.up_clients
            known += [p.kernel.session.id for p in callers if p.kernel.session.id not in (0, *known)]
            for _ in range(3):
                village.call(chance.choice(callers).name, chance.choice(known[-12:]), chance.randint(5, 3000))
            world.run(chance.randint(1, 150))
        for process in world.processes.values():
            process.resume()
        world.heal()
        for name in world.members:
            if not world.processes[name].is_up:
                world.start_member(name)
        world.run(15_000)
        outcomes = village.check()
        assert outcomes["answered"] > 100
        assert outcomes["ServiceUnreachable"] > 10
        assert outcomes["CallLost"] > 0
        # No running node still tracks a call.
        for process in world.processes.values():
            if process.is_up:
                assert not open_calls(process.kernel.calls)
        assert village.settle()
        for caller in world.up_clients:
            for called in world.up_clients:
                answered = False
                for _ in range(4):  # frames are still being corrupted, so a call may be lost
                    answered = answered or village.ask(caller.name, called.kernel.session.id).error is None
                assert answered
        village.check()
