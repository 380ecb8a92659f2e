"""Check when the probe of this host's member reports it as ready."""

from __future__ import annotations

import os

import pytest

from coordlib import cbor
from coordlib.config.model import Timing, Tuning
from coordlib.node.client.kernel import ClientKernel
from coordlib.node.client.member_probe import MemberProbe
from coordlib.wire.messages import StatusReply
from tests.support.replicas import new_replica

KEEP_ALIVE_MS = 2500


class ProbedMember:
    """The follower "a" as its host's client sees it. The leader has reached index 1000."""

    def __init__(self) -> None:
        self.applied_index: int | None = 1000  # None if it does not answer
        self.earlier_index = 900  # 0 if it has just started
        self.kernel = ClientKernel(
            name="client",
            timing=Timing(),
            tuning=Tuning(),
            replica=new_replica(),
            random_bytes=os.urandom,
            now=0,
        )
        self.kernel.host_member = "a"
        self.kernel.reported_leaders["a"] = "b"
        self.kernel.session.freshness.note_leader_index(1000, sent_ms=0)
        self.probe = MemberProbe(self.kernel, KEEP_ALIVE_MS)
        self._now = 0

    def is_ready_after(self, duration_ms: int) -> bool:
        end_ms = self._now + duration_ms
        self.probe.update(self._now)
        while True:
            for _group, query in self.kernel.out.sends.pop("a", []):
                if self.applied_index is not None:
                    status = {"applied_index": self.applied_index, "earlier_applied_index": self.earlier_index}
                    body = cbor.encode(status)
                    self.kernel.status_queries.receive("a", StatusReply(query.request_id, body))
            if self.probe.timer.at > end_ms:
                break
            self.probe.ask(self.probe.timer.at)
        self._now = end_ms
        return self.probe.is_ready


@pytest.mark.parametrize("applied_index", [500, None], ids=["behind", "silent"])
def test_a_change_is_noticed_within_a_keep_alive(applied_index: int | None) -> None:
    member = ProbedMember()
    assert member.is_ready_after(1)
    member.applied_index = applied_index
    assert not member.is_ready_after(KEEP_ALIVE_MS)
    member.applied_index = 1000
    assert member.is_ready_after(KEEP_ALIVE_MS)


def test_a_follower_may_lack_the_latest_entries_only_until_the_first_keep_alive() -> None:
    member = ProbedMember()
    member.applied_index = 999
    assert member.is_ready_after(1)
    member.kernel.session.freshness.note_leader_index(1000, sent_ms=KEEP_ALIVE_MS)
    assert not member.probe.is_ready


def test_a_member_that_has_just_started_must_have_every_entry() -> None:
    member = ProbedMember()
    member.applied_index = 999
    member.earlier_index = 0
    assert not member.is_ready_after(1000)
    member.applied_index = 1000
    assert member.is_ready_after(100)


def test_a_member_that_has_lost_its_leader_must_catch_up_again() -> None:
    member = ProbedMember()
    assert member.is_ready_after(1)
    member.kernel.reported_leaders["a"] = ""
    assert not member.is_ready_after(1)
    member.kernel.reported_leaders["a"] = "b"
    member.applied_index = 500
    assert not member.is_ready_after(1)


def test_a_leader_is_ready_before_it_has_been_asked() -> None:
    member = ProbedMember()
    member.kernel.reported_leaders["a"] = "a"
    assert member.probe.is_ready
