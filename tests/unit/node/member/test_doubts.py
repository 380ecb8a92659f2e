"""Tests of how a leader that has restarted treats the grants whose releases it may have forgotten."""

from __future__ import annotations

import pytest

from coordlib.machine.limits import Limits
from coordlib.machine.locks import Locks
from coordlib.machine.maps import Maps
from coordlib.machine.transactions import Transactions
from coordlib.wire.messages import ReplyStatus, RequestKind
from tests.support.harnesses.leader import TTL_MS, Leader, put

LOCK = b"door"
BRANCHES = [("db", "node", b"branch")]


class Successor(Leader):
    """A member that has just been elected, and has had no report from `holder`, which holds a lock."""

    def __init__(
        self,
        acquire: bytes = Locks.acquire.encode(LOCK),
        *,
        has_restarted: bool = True,
        limits: Limits | None = None,
    ) -> None:
        super().__init__(limits=limits, has_restarted=has_restarted)
        self.apply()
        self.holder = self.open()
        self.other = self.open()
        self.ask(RequestKind.COMMAND, acquire, session=self.holder, sequence=1)
        self.apply()
        self.old_index = self.machine.applied_index
        self.lead_again()

    def lead_again(self) -> None:
        self.elect("n2")
        self.elect()
        self.apply()

    def doubts(self, body: bytes = Locks.info.encode(LOCK), kind: int = RequestKind.QUERY) -> bool:
        asked = self.ask(kind, body, session=self.other if kind == RequestKind.COMMAND else 0, sequence=1)
        self.apply()
        return self.replies()[asked].status == ReplyStatus.IN_DOUBT


@pytest.mark.parametrize(
    ("command", "is_doubted"),
    [
        (Locks.acquire.encode(LOCK, wait=False), True),
        (Locks.acquire.encode(LOCK), True),
        (Locks.claim.encode([b"a", LOCK], permits=3), True),
        (Locks.seize.encode(LOCK), True),
        (Locks.revoke.encode(LOCK), True),
        (Maps.put.encode_guarded((LOCK, 1), b"m", b"k", b"v"), True),
        (Transactions.pin.encode(bytes(16), BRANCHES, [(LOCK, 1)]), True),
        (Transactions.decide.encode(b"", guards=[(LOCK, 1)]), True),
        (Transactions.decide.encode(b"", conditions=[Locks.is_free.part(LOCK)]), True),
        (Locks.acquire.encode(b"gate"), False),
        (Locks.release.encode(LOCK, 1), False),
        (Maps.put.encode(LOCK, LOCK, LOCK), False),
        (Transactions.decide.encode(b"", guards=[(b"gate", 1)], writes=[Locks.give_back.part(LOCK, 1)]), False),
        (b"malformed", False),
    ],
)
def test_only_commands_that_could_observe_a_doubted_grant_must_wait(command: bytes, is_doubted: bool) -> None:
    assert Successor().doubts(command, RequestKind.COMMAND) == is_doubted


@pytest.mark.parametrize(
    ("query", "is_doubted"),
    [
        (Locks.obstacle.encode([LOCK], 1), True),
        (Locks.listing.encode(), True),
        (Transactions.read.encode([Locks.is_free.part(LOCK)]), True),
        (Locks.info.encode(b"gate"), False),
        (Maps.size.encode(LOCK), False),
        (b"malformed", False),
    ],
)
def test_only_queries_that_could_observe_a_doubted_grant_must_wait(query: bytes, is_doubted: bool) -> None:
    assert Successor().doubts(query) == is_doubted


def test_nothing_is_doubted_if_no_release_can_have_been_forgotten() -> None:
    assert not Successor(has_restarted=False).doubts()
    assert not Successor(Locks.claim.encode([LOCK], delay_ms=1000)).doubts()


def test_a_resent_command_that_has_been_applied_gets_its_reply() -> None:
    leader = Successor()
    asked = leader.ask(RequestKind.COMMAND, Locks.acquire.encode(LOCK), session=leader.holder, sequence=1)
    assert leader.replies()[asked].status == ReplyStatus.OK


def test_a_doubt_ends_with_the_grant() -> None:
    leader = Successor()
    leader.ask(RequestKind.COMMAND, put(), session=leader.holder, sequence=3)
    assert leader.doubts()
    leader.ask(RequestKind.COMMAND, Locks.release.encode(LOCK, 1), session=leader.holder, sequence=2)
    leader.apply()
    assert not leader.doubts()


def test_a_doubt_outlasts_any_number_of_terms_and_ends_with_the_session() -> None:
    leader = Successor()
    for _ in range(10):
        leader.pass_time(TTL_MS // 4)
        leader.lead_again()
    assert leader.doubts()
    leader.pass_time(TTL_MS)
    leader.apply()
    assert not leader.doubts()
    assert not leader.service.doubts.sessions


def test_a_keep_alive_is_a_report_only_if_it_is_from_this_term_and_no_release_is_uncommitted() -> None:
    leader = Successor()
    index = leader.machine.applied_index
    leader.ask(RequestKind.KEEP_ALIVE, session=leader.holder, acknowledged=leader.old_index)
    leader.ask(RequestKind.KEEP_ALIVE, session=leader.holder, acknowledged=index, sequence=1)
    assert leader.doubts()
    leader.ask(RequestKind.KEEP_ALIVE, session=leader.holder, acknowledged=index)
    assert not leader.doubts()
    leader.lead_again()
    assert not leader.doubts()


def test_the_reports_of_ended_sessions_make_room_and_those_of_live_ones_remain() -> None:
    leader = Successor(limits=Limits(sessions_max=2))
    for session in (leader.holder, *range(1000, 1100)):
        leader.service.doubts.take_report(session)
    assert len(leader.service.doubts._reported) <= 4
    leader.lead_again()
    assert not leader.doubts()
