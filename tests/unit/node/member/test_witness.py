"""Tests of the copies of releases that members keep, and of the releases that a leader accepts before their commit."""

from __future__ import annotations

from typing import Any

import pytest

from coordlib import cbor
from coordlib.machine import commands
from coordlib.machine.limits import Limits
from coordlib.machine.locks import NAMES_MAX, Locks
from coordlib.machine.maps import Maps
from coordlib.machine.sessions import Sessions
from coordlib.machine.transactions import Transactions
from coordlib.node.member.requests import CONTENTION_MAX, QUIET_COMMANDS_MAX
from coordlib.node.member.witness import COPIES_MAX
from coordlib.node.release_tickets import ReleaseTicket
from coordlib.wire.messages import ReplyStatus, RequestKind, WireRequest
from tests.support.harnesses.leader import TTL_MS, Leader, put

MEMBERS = ("n1", "n2", "n3")
LOCK = b"door"
RELEASE = 2  # the sequence of the holder's release; its acquisition has 1


class Member(Leader):
    """The member "n1" of three, which leads at first, and has granted a lock to the session `holder`."""

    def __init__(self, acquire: bytes = Locks.acquire.encode(LOCK), limits: Limits | None = None) -> None:
        super().__init__(limits=limits)
        self.apply()
        self.witnesses = MEMBERS
        self.holder = self.open()
        self.other = self.open()
        asked = self.command(self.holder, 1, acquire)
        self.apply()
        last_reply = self.replies()[asked]
        self.ticket = ReleaseTicket.decode(last_reply.body) if last_reply.status == ReplyStatus.TICKET else None

    def command(self, session: int, sequence: int, body: bytes) -> int:
        return self.ask(RequestKind.COMMAND, body, session=session, sequence=sequence, acknowledged=1)

    def confirms(self, ticket: ReleaseTicket | None = None, **fields: Any) -> bool:
        """Give this member a copy of the holder's release, and return True if it confirms the copy."""
        ticket = ticket or self.ticket
        assert ticket is not None
        copy = WireRequest(999, RequestKind.WITNESS, self.holder, RELEASE, RELEASE, ticket.encode())
        self.service.take_copy(b"client", copy._replace(**fields), self.now)
        return 999 in self.replies()

    def accepts_release(self) -> bool:
        self.command(self.holder, RELEASE, Locks.release.encode(LOCK, 1))
        return self.confirms()

    def follow(self) -> ReleaseTicket:
        """Follow another leader, and return the ticket that it would issue."""
        assert self.ticket is not None
        self.elect("n2")
        return self.ticket._replace(term=self.log.term)

    @property
    def is_held(self) -> bool:
        return self.machine.kind(Locks).find_grant(self.holder, 1) is not None


@pytest.mark.parametrize(
    ("acquire", "limits"),
    [
        pytest.param(Locks.claim.encode([LOCK], delay_ms=1000), None, id="lock delay"),
        pytest.param(Locks.acquire.encode(LOCK), Limits(session_acquisitions_max=1), id="full session"),
        pytest.param(Locks.acquire.encode(LOCK), Limits(acquisitions_max=NAMES_MAX), id="nearly full cluster"),
        pytest.param(put(), None, id="no lock"),
    ],
)
def test_some_commands_get_no_ticket(acquire: bytes, limits: Limits | None) -> None:
    assert Member(acquire, limits).ticket is None


def test_a_grant_that_had_to_queue_gets_no_ticket() -> None:
    member = Member()
    member.command(member.other, 1, Locks.acquire.encode(LOCK))
    member.command(member.holder, RELEASE, Locks.release.encode(LOCK, 1))
    member.apply()
    assert member.machine.kind(Locks).find_grant(member.other, 1)
    assert ReplyStatus.TICKET not in [reply.status for reply in member.replies().values()]


@pytest.mark.parametrize(
    "command",
    [
        pytest.param(Locks.acquire.encode(LOCK), id="waiter"),
        pytest.param(Locks.seize.encode(LOCK), id="seized"),
        pytest.param(Transactions.pin.encode(bytes(16), [("db", "node", b"branch")], [(LOCK, 1)]), id="pinned"),
    ],
)
def test_the_leader_declines_a_release_whose_lock_has_changed(command: bytes) -> None:
    member = Member()
    asked = member.command(member.other, 1, command)
    member.apply()
    assert commands.is_success(member.replies()[asked].body)
    assert not member.accepts_release()


@pytest.mark.parametrize(
    ("unapplied", "is_accepted"),
    [
        pytest.param([put()] * 3, True, id="a few writes"),
        pytest.param([put()] * 4, False, id="many writes"),
        pytest.param([put(bytes(10_000))], False, id="a large write"),
        pytest.param([Locks.seize.encode(LOCK)], False, id="a forced break"),
    ],
)
def test_the_entries_ahead_of_a_release_decide_whether_it_is_accepted(
    unapplied: list[bytes], is_accepted: bool
) -> None:
    member = Member()
    for sequence, command in enumerate(unapplied, 1):
        member.command(member.other, sequence, command)
    assert member.accepts_release() == is_accepted


@pytest.mark.parametrize(("count", "is_accepted"), [(QUIET_COMMANDS_MAX - 1, True), (QUIET_COMMANDS_MAX, False)])
def test_commands_without_a_session_count_towards_the_backlog(count: int, is_accepted: bool) -> None:
    member = Member()
    for number in range(count):
        member.ask(RequestKind.COMMAND, Sessions.open.encode(b"nonce %010d" % number, TTL_MS, "worker"))
    assert member.accepts_release() == is_accepted


def test_the_leader_declines_releases_for_as_long_as_the_commands_of_several_sessions_overlap() -> None:
    member = Member()
    third = member.open()
    for sequence in range(1, CONTENTION_MAX):
        member.command(member.other, sequence, put())
        member.command(third, sequence, put())
        member.apply()
    member.command(third, CONTENTION_MAX, Locks.acquire.encode(b"gate"))
    member.apply()
    assert ReplyStatus.TICKET not in [reply.status for reply in member.replies().values()]
    for sequence in range(CONTENTION_MAX, 2 * CONTENTION_MAX):
        member.command(member.other, sequence, put())
        member.apply()
    assert member.accepts_release()


def test_the_leader_declines_a_release_that_follows_the_expiry_of_its_session() -> None:
    member = Member()
    member.service.sessions.expire_early([member.holder], member.now)
    member.pass_time(1)
    assert not member.accepts_release()


def test_the_leader_declines_a_copy_without_its_command_or_with_other_members() -> None:
    member = Member()
    assert not member.confirms()
    member.witnesses = (*MEMBERS, "n4")
    assert not member.accepts_release()


@pytest.mark.parametrize(
    ("query", "must_wait"),
    [
        (Locks.info.encode(LOCK), True),
        (Locks.contenders.encode(LOCK), True),
        (Locks.acquisition.encode(LOCK, 2, 1), True),
        (Locks.obstacle.encode([b"a", LOCK], 1), True),
        (Locks.listing.encode(), True),
        (Locks.contended.encode(), True),
        (Transactions.read.encode([Locks.is_free.part(LOCK)]), True),
        (Transactions.read.encode([], Locks.info.part(LOCK)), True),
        (Transactions.changes.encode(0, 10, Locks.info.part(LOCK)), True),
        (Locks.info.encode(b"gate"), False),
        (Locks.obstacle.encode([b"gate"], 1), False),
        (Locks.listing.encode(LOCK), False),
        (Locks.contended.encode(b"g"), False),
        (Locks.pinning.encode(["db"]), False),
        (Transactions.read.encode([Locks.is_free.part(b"gate")], Maps.size.part(LOCK)), False),
        (Maps.size.encode(LOCK), False),
        (b"malformed", False),
    ],
)
def test_only_queries_that_cover_a_released_lock_wait_for_the_commit(query: bytes, must_wait: bool) -> None:
    member = Member()
    assert member.accepts_release()
    asked = member.ask(RequestKind.QUERY, query)
    member.service.reads_confirmed([(member.log.asked.pop(), member.machine.applied_index)])
    member.service.settle(member.now)
    assert (asked not in member.replies()) == must_wait
    member.apply()
    assert (asked in member.replies()) == must_wait


def test_a_follower_confirms_only_a_current_ticket_for_the_oldest_unanswered_command() -> None:
    member = Member()
    ticket = member.follow()
    assert not member.confirms(ticket._replace(term=ticket.term - 1))
    assert not member.confirms(ticket._replace(members_version=7))
    assert not member.confirms(ticket, acknowledged=RELEASE - 1)
    for body in (b"", b"\xff", cbor.encode([1, 2]), cbor.encode([*ticket[:4], [5]])):
        assert not member.confirms(ticket, body=body)
    assert member.confirms(ticket)
    member.log.leader = ""
    assert not member.confirms(ticket)


def test_no_member_confirms_a_ticket_of_the_previous_version() -> None:
    """Its client would report to a restarted member although the release is not committed."""
    member = Member()
    ticket = member.follow()
    assert not member.confirms(ticket, body=cbor.encode([*ticket[:4], *ticket.members]))


def test_a_full_follower_confirms_nothing_and_drops_no_copy_of_a_session_that_it_has_yet_to_see() -> None:
    member = Member()
    ticket = member.follow()
    for session in range(1000, 1000 + COPIES_MAX):
        assert member.confirms(ticket, session=session)
    member.pass_time(2000)
    assert not member.confirms(ticket)


@pytest.mark.parametrize("ending", [Locks.release.encode(LOCK, 1), Sessions.close.encode()])
def test_a_copy_is_kept_until_the_release_or_the_end_of_the_session_is_applied(ending: bytes) -> None:
    member = Member()
    assert member.confirms(member.follow())
    member.pass_time(2000)
    assert member.service.witness.copies
    member.machine.apply(100, commands.pack_entry(0, member.holder, RELEASE, RELEASE, ending))
    member.pass_time(2000)
    assert not member.service.witness.copies


def test_a_new_leader_serves_nothing_until_its_log_takes_the_lost_release() -> None:
    member = Member()
    assert member.confirms(member.follow())
    member.log.is_full = True
    member.elect()
    asked = member.ask(RequestKind.QUERY, Locks.info.encode(LOCK))
    member.apply()
    assert member.replies() == {}
    member.log.is_full = False
    member.service.observe_clock("n1", member.now, member.now)
    member.apply()
    holder, _waiters, _count = commands.decode_reply(member.replies()[asked].body)
    assert holder is None


def test_a_copy_never_releases_a_grant_with_another_token() -> None:
    """After a restore, a session and its sequences can have the same numbers as before, but tokens cannot."""
    member = Member()
    ticket = member.follow()
    assert member.confirms(ticket._replace(token=ticket.token + 1))
    member.elect()
    member.apply()
    assert member.service.is_ready
    assert member.is_held
