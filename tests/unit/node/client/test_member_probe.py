"""Check when the probe of this host's member reports it as ready."""

from __future__ import annotations

import os
from contextlib import nullcontext

import pytest

from coordlib import cbor
from coordlib.config.model import Timing, Tuning
from coordlib.eventual.clock import HybridClock
from coordlib.eventual.replica import Replica
from coordlib.node.client.kernel import ClientKernel
from coordlib.node.client.member_probe import MemberProbe
from coordlib.wire.messages import StatusReply

KEEP_ALIVE_MS = 2500


class ProbedMember:
    """The follower "a" as its host's client sees it. The leader has reached index 100."""

    def __init__(self) -> None:
        self.applied_index: int | None = 100  # None if it does not answer
        self.kernel = ClientKernel(
            name="client",
            timing=Timing(),
            tuning=Tuning(),
            replica=Replica(1, HybridClock(int, 0), nullcontext(), size_bytes_max=1000),
            random_bytes=os.urandom,
            now=0,
        )
        self.kernel.host_member = "a"
        self.kernel.reported_leaders["a"] = "b"
        self.kernel.session.freshness.note_leader_index(100, sent_ms=0)
        self.probe = MemberProbe(self.kernel, KEEP_ALIVE_MS)
        self._now = 0

    def is_ready_after(self, duration_ms: int) -> bool:
        end_ms = self._now + duration_ms
        while self.probe.timer.at <= end_ms:
            self.probe.tick(self.probe.timer.at)
            for _group, query in self.kernel.out.sends.pop("a", []):
                if self.applied_index is not None:
                    body = cbor.encode({"applied_index": self.applied_index})
                    self.kernel.status_queries.receive("a", StatusReply(query.request_id, body))
        self._now = end_ms
        return self.probe.is_ready


@pytest.mark.parametrize("applied_index", [99, None], ids=["behind", "silent"])
def test_a_change_is_noticed_within_a_keep_alive(applied_index: int | None) -> None:
    member = ProbedMember()
    assert member.is_ready_after(1)
    member.applied_index = applied_index
    assert not member.is_ready_after(KEEP_ALIVE_MS)
    member.applied_index = 100
    assert member.is_ready_after(KEEP_ALIVE_MS)


def test_a_member_without_a_leader_is_not_ready() -> None:
    member = ProbedMember()
    assert member.is_ready_after(1)
    member.kernel.reported_leaders["a"] = ""
    assert not member.probe.is_ready


def test_a_leader_is_ready_before_it_has_been_asked() -> None:
    member = ProbedMember()
    member.kernel.reported_leaders["a"] = "a"
    assert member.probe.is_ready
