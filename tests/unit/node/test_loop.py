"""
Tests of the node's main loop, which performs the I/O that the kernel requests.

Requests that have already completed must get their results even if the disk or the kernel then fails.
"""

from __future__ import annotations

import threading
from typing import Any, cast
from unittest.mock import Mock

import pytest

import coordlib
from coordlib.config.model import Timing, Tuning
from coordlib.errors import ClusterClosed, FatalError, StartError, StorageFailed
from coordlib.machine.maps import Maps
from coordlib.node.actions import Actions
from coordlib.node.client.kernel import ClientKernel
from coordlib.node.flag import Flag
from coordlib.node.timers import Timer
from coordlib.operations.request import Request
from coordlib.raft.messages import HardState
from coordlib.storage.base import Persist
from coordlib.wire.messages import Replies, ReplyStatus, RequestKind, Requests, WireRequest
from tests.support.clusters import member_of
from tests.support.harnesses.loop import ROUTE, bare_driver
from tests.support.harnesses.node import NOW, make_kernel
from tests.support.replicas import new_replica


def test_replies_are_sent_even_if_the_disk_fails() -> None:
    actions = Actions(0)
    actions.send_client(ROUTE, Replies(()))
    actions.persist = [Persist(0, HardState(1, "n1"), (), None)]
    driver = bare_driver()
    driver._storage.write.side_effect = StorageFailed("the disk is gone")
    with pytest.raises(StorageFailed):
        driver._carry_out(Mock(out=actions, collect=Mock(side_effect=[actions, None])), NOW)
    driver._links.reply.assert_called_once_with(ROUTE, [(0, Replies(()))])


def test_requests_that_completed_before_a_kernel_failure_keep_their_outcomes() -> None:
    kernel = ClientKernel(
        name="c1", timing=Timing(), tuning=Tuning(), replica=new_replica(), random_bytes=bytes, now=NOW
    )
    waits = Request(RequestKind.COMMAND, Maps.put.encode(b"m", b"k", b"v"), NOW + 1000)
    kernel.submit(waits, NOW)
    kernel.begin_close(NOW, NOW + 1000)
    refused = Request(RequestKind.QUERY, b"", NOW + 1000)
    kernel.submit(refused, NOW)
    error = FatalError("the cluster was restored")
    actions = kernel.fail(error)
    assert actions.completed == [refused, waits]
    assert isinstance(refused.error, ClusterClosed)
    assert waits.error is error
    assert not actions.sends


def test_a_read_that_is_confirmed_just_as_leadership_is_lost_is_redirected() -> None:
    kernel = make_kernel(1)
    now = NOW

    def settle() -> list[tuple[int, int]]:
        """Perform all pending I/O. Return the request id and status of each reply that was sent to the client."""
        answers = []
        while (actions := kernel.collect(now)) is not None:
            actions.sends, actions.events, actions.disk = {}, [], []
            if actions.identity is not None:
                identity, actions.identity = actions.identity, None
                kernel.identity_stored(identity, now)
            if actions.persist is not None:
                actions.persist = None
                kernel.raft_log.persisted()
            for _, message in actions.client_sends.pop(ROUTE, ()):
                if isinstance(message, Replies):
                    answers += [(reply.request_id, reply.status) for reply in message.replies]
        return answers

    settle()
    while not kernel.log.is_leader:
        now += 100
        kernel.tick(now)
        settle()
    kernel.client_attached(ROUTE, "c")
    settle()
    raft = kernel.raft_log.raft
    query = WireRequest(7, RequestKind.QUERY, 0, 0, 0, Maps.size.encode(b"m"))
    kernel.client_messages(ROUTE, [(0, Requests((query,)))], now)
    assert raft._as_leader is not None
    raft._as_leader.begin_read_round()
    raft._reads.confirm(1 << 60)
    raft._become_follower(raft.term + 1, "")
    assert settle() == [(7, ReplyStatus.NOT_LEADER)]


def test_a_pause_is_logged_as_a_pause_and_not_as_a_lost_leader(caplog: pytest.LogCaptureFixture) -> None:
    driver = bare_driver()
    driver._start_settled = Flag()
    driver._start_settled.set()
    driver.late_ms_max = driver._quorum_warning_due_ms = 0
    driver._stall_warned_ms, driver._stop_deadline_ms = -1_000_000, None
    driver._record_stall(128, NOW)  # too short to cause an election
    driver._record_stall(8000, NOW)
    driver._quorum_timer = Timer()
    driver._check_quorum(Mock(has_usable_leader=False), NOW + 10)
    (record,) = caplog.records
    assert "did not run for 8000 ms: this process or its machine was paused" in record.getMessage()


def test_a_question_times_out_while_the_node_thread_is_busy() -> None:
    may_answer = threading.Event()
    with coordlib.local() as cluster:
        driver = member_of(cluster)
        try:
            with pytest.raises(StartError, match="the node thread does not answer: the disk of data_dir is slow"):
                driver.ask(may_answer.wait, 0)
        finally:
            may_answer.set()
        assert driver.ask(lambda: "answer", 30) == "answer"


def test_a_flag_can_be_set_again_during_a_wait() -> None:
    """Both `set` and `wait` release the flag's internal lock. A race between them must not raise an error."""
    flag = Flag()
    flag.set()
    flag._is_set = False  # as if `wait` had checked the flag just before it was set
    waiting = flag._waiting

    class Waiting:
        def acquire(self, timeout: float) -> bool:
            is_taken = waiting.acquire(timeout=timeout)
            flag.set()
            return is_taken

        def release(self) -> None:
            waiting.release()

    flag._waiting = cast(Any, Waiting())
    assert flag.wait(1)
