"""Tests of calls between applications over real sockets, from members and from clients."""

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
from coordlib.node.actions import InboundCall
from coordlib.node.client.driver import ClientDriver
from coordlib.node.loop import monotonic_ms
from coordlib.operations.request import Request, run
from coordlib.wire.messages import BODY_SIZE_BYTES_MAX, CallStatus, RequestKind
from tests.support.clusters import ThreeMembers


def driver_of(cluster: coordlib.Cluster | coordlib.AsyncCluster) -> ClientDriver:
    driver = cluster._node.driver
    assert isinstance(driver, ClientDriver)
    return driver


def call_gen(target: int, body: bytes, timeout_ms: int) -> Generator[Request, bytes, bytes]:
    return (yield Request(RequestKind.CALL, body, monotonic_ms() + timeout_ms, target=target))


def ask(cluster: coordlib.Cluster, target: int, body: bytes, timeout_ms: int = 10_000) -> bytes:
    """Call the `target` session and return its reply, retrying while no route to it is known yet."""
    end = time.monotonic() + 10
    while True:
        try:
            return run(cluster._node.driver, call_gen(target, body, timeout_ms))
        except ServiceUnreachable:
            if time.monotonic() > end:
                raise


def serve(cluster: coordlib.Cluster | coordlib.AsyncCluster, name: bytes) -> int:
    """Answer every call with `name` followed by the call's body. Return the session id that callers should use."""
    driver = driver_of(cluster)
    driver.set_call_handler(lambda inbound: driver.answer(inbound, CallStatus.OK, name + inbound.body))
    return driver.view.session_id


@pytest.mark.slow
def test_members_and_clients_call_each_other(three_members: ThreeMembers) -> None:
    with three_members.connect(name="c1") as one, three_members.connect(name="c2") as other:
        clusters = {name.encode(): node for name, node in [*three_members.nodes.items(), ("c1", one), ("c2", other)]}
        sessions = {name: serve(cluster, name) for name, cluster in clusters.items()}
        for cluster in clusters.values():
            for name, session in sessions.items():
                assert ask(cluster, session, b" hears") == name + b" hears"
        large = bytes(BODY_SIZE_BYTES_MAX - 2)
        assert ask(one, sessions[b"c2"], large) == b"c2" + large
        with pytest.raises(ServiceUnreachable):
            run(one._node.driver, call_gen(1 << 60, b"", 1000))


@pytest.fixture
def local_cluster() -> Iterator[coordlib.Cluster]:
    """An in-process cluster, for tests in which one node is both the caller and the callee."""
    with coordlib.local() as cluster:
        yield cluster


def test_any_thread_can_answer_a_call(local_cluster: coordlib.Cluster) -> None:
    """An invalid answer raises an error in the answering thread, and the caller keeps waiting for a valid answer."""
    driver = driver_of(local_cluster)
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
            ask(local_cluster, driver.view.session_id, b"too much")
    assert len(refused) == 1


def test_closing_a_node_fails_its_pending_calls_and_ignores_late_answers(local_cluster: coordlib.Cluster) -> None:
    kept: queue.SimpleQueue[InboundCall] = queue.SimpleQueue()
    driver = driver_of(local_cluster)
    driver.set_call_handler(kept.put)
    session = driver.view.session_id
    with ThreadPoolExecutor(1) as pool:
        waiting = pool.submit(ask, local_cluster, session, b"to itself")
        inbound = kept.get(timeout=10)
        local_cluster.close(timeout=1)
        with pytest.raises(CallLost):
            waiting.result(timeout=10)
    driver.answer(inbound, CallStatus.OK, b"")
    with pytest.raises(ClusterClosed):
        run(driver, call_gen(session, b"", 5000))


def test_a_handler_takes_effect_before_the_calls_that_are_submitted_after_it() -> None:
    """The node's thread may receive a new handler and a call in the same batch. It must install the handler first."""
    with coordlib.local() as cluster:
        driver, ended = driver_of(cluster), threading.Event()
        call = Request(RequestKind.CALL, b"!", monotonic_ms() + 30_000, target=driver.view.session_id)
        call.wake = ended.set

        def serve_and_call() -> None:
            serve(cluster, b"me")
            driver.submit(call)

        unreachable = Request(RequestKind.CALL, b"", deadline_ms=0)
        unreachable.wake = serve_and_call  # runs on the node's thread, at the end of a loop iteration
        driver.submit(unreachable)
        ended.wait()
    assert (call.reply, call.error) == (b"me!", None)
