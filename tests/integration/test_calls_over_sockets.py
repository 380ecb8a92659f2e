"""Calls between applications on real sockets: members, clients, and an application beside its member's process."""

from __future__ import annotations

import queue
import threading
import time
from collections.abc import Generator, Iterator
from concurrent.futures import ThreadPoolExecutor

import pytest

import coordlib
from coordlib.errors import CallLost, ClusterClosed, Overloaded, ServiceUnreachable, UsageError
from coordlib.machine import commands
from coordlib.node.client.driver import ClientDriver
from coordlib.node.effects import InboundCall
from coordlib.node.loop import monotonic_ms
from coordlib.operations.request import Request, run
from coordlib.wire.messages import BODY_SIZE_BYTES_MAX, CallStatus, RequestKind
from tests.support.clusters import ThreeMembers


def driver_of(cluster: coordlib.Cluster | coordlib.AsyncCluster) -> ClientDriver:
    driver = cluster._node.driver
    assert isinstance(driver, ClientDriver)
    return driver


def call_gen(target: int, body: bytes, patience_ms: int) -> Generator[Request, bytes, bytes]:
    return (yield Request(RequestKind.CALL, body, monotonic_ms() + patience_ms, target=target))


def ask(cluster: coordlib.Cluster, target: int, body: bytes, patience_ms: int = 10_000) -> bytes:
    """Call until it is delivered. The way may not be known yet, which is a definite error."""
    end = time.monotonic() + 10
    while True:
        try:
            return run(cluster._node.driver, call_gen(target, body, patience_ms))
        except ServiceUnreachable:
            if time.monotonic() > end:
                raise


def serve(cluster: coordlib.Cluster | coordlib.AsyncCluster, name: bytes) -> int:
    """Take calls and answer them at once. Returns the session to call."""
    driver = driver_of(cluster)
    driver.set_call_handler(lambda inbound: driver.answer(inbound, CallStatus.OK, name + inbound.body))
    return driver.view.session_id


def test_members_and_clients_call_each_other(three_members: ThreeMembers) -> None:
    """All pairs, with bodies up to the limit."""
    with three_members.connect(name="c1") as one, three_members.connect(name="c2") as other:
        everybody = {name.encode(): node for name, node in [*three_members.nodes.items(), ("c1", one), ("c2", other)]}
        sessions = {name: serve(cluster, name) for name, cluster in everybody.items()}
        for cluster in everybody.values():
            for name, session in sessions.items():
                assert ask(cluster, session, b" hears") == name + b" hears"
        large = bytes(BODY_SIZE_BYTES_MAX - 2)
        assert ask(one, sessions[b"c2"], large) == b"c2" + large
        with pytest.raises(ServiceUnreachable):
            run(one._node.driver, call_gen(1 << 60, b"", 1000))


@pytest.fixture
def alone() -> Iterator[coordlib.Cluster]:
    """What a driver does with a call needs no second process, so this one calls itself."""
    with coordlib.local() as cluster:
        yield cluster


def test_any_thread_can_answer_a_call(alone: coordlib.Cluster) -> None:
    """An invalid answer raises in the thread that gives it, and the call still waits for a valid one."""
    driver = driver_of(alone)
    refused: list[UsageError] = []

    def work(inbound: InboundCall) -> None:
        if inbound.body == b"too much":
            try:
                driver.answer(inbound, CallStatus.OK, bytes(BODY_SIZE_BYTES_MAX + 1))
            except UsageError as error:
                refused.append(error)
        answer = commands.encode_error(Overloaded(f"no room for {inbound.body.decode()}"))
        driver.answer(inbound, CallStatus.ERROR, answer)

    with ThreadPoolExecutor(2) as pool:

        def hand_over(inbound: InboundCall) -> None:
            pool.submit(work, inbound)

        driver.set_call_handler(hand_over)
        with pytest.raises(Overloaded, match="no room for too much"):
            ask(alone, driver.view.session_id, b"too much")
    assert len(refused) == 1


def test_closing_a_node_ends_its_calls(alone: coordlib.Cluster) -> None:
    """A pending call may have been delivered. A later answer is dropped."""
    kept: queue.SimpleQueue[InboundCall] = queue.SimpleQueue()
    driver = driver_of(alone)
    driver.set_call_handler(kept.put)
    session = driver.view.session_id
    with ThreadPoolExecutor(1) as pool:
        waiting = pool.submit(ask, alone, session, b"to itself")
        inbound = kept.get(timeout=10)
        alone.close(timeout=1)
        with pytest.raises(CallLost):
            waiting.result(timeout=10)
    driver.answer(inbound, CallStatus.OK, b"")
    with pytest.raises(ClusterClosed):
        run(driver, call_gen(session, b"", 5000))


def test_a_handler_takes_effect_before_the_calls_that_are_submitted_after_it() -> None:
    """A busy application can do both before the node thread runs again."""
    with coordlib.local() as cluster:
        driver, ended = driver_of(cluster), threading.Event()
        call = Request(RequestKind.CALL, b"!", monotonic_ms() + 30_000, target=driver.view.session_id)
        call.wake = ended.set

        def serve_and_call() -> None:
            serve(cluster, b"me")
            driver.submit(call)

        unreachable = Request(RequestKind.CALL, b"", deadline_ms=0)
        unreachable.wake = serve_and_call  # runs in the node thread, at the end of a turn
        driver.submit(unreachable)
        ended.wait()
    assert (call.reply, call.error) == (b"me!", None)
