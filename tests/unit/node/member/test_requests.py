"""Tests of how the leader holds and deduplicates requests, answers keep-alives, and expires sessions."""

from __future__ import annotations

import pytest

from coordlib.cbor import encode
from coordlib.config.model import Tuning
from coordlib.errors import LockTimeout, Overloaded, SessionExpired, UsageError
from coordlib.machine import commands
from coordlib.machine.limits import Limits
from coordlib.machine.locks import Locks
from coordlib.machine.maps import Maps
from coordlib.machine.sessions import Sessions
from coordlib.machine.transactions import Transactions
from coordlib.wire.messages import TRANSACTION_COUNTS, Reply, ReplyStatus, RequestKind, WireRequest
from tests.simulation.locks import acquire_gen
from tests.support.harnesses.leader import TTL_MS, Leader, error_of, put, ready_leader
from tests.support.harnesses.node import follower_of, leader_of, run, running


def remaining_ms(leader: Leader, session: int) -> int | None:
    """Return the session's remaining TTL as recorded in the log, or None if it has its full TTL."""
    (found,) = [item for item in leader.machine.sessions.live() if item.session == session]
    return found.remaining_ms


def test_requests_are_held_until_the_time_is_known() -> None:
    """A new cluster takes its date from the clocks of a quorum. Entries written before that would be dated 1970."""
    leader = Leader()
    leader.elect("n2")
    leader.elect(knows_time=False)
    asked = leader.ask(RequestKind.QUERY, Maps.size.encode(b"m"))
    leader.apply()
    assert not leader.service.is_ready
    assert leader.replies() == {}
    leader.service.observe_clock("n1", 1_700_000_000_000, leader.now)
    leader.commit()
    leader.apply()
    assert leader.replies()[asked].status == ReplyStatus.OK


def test_too_many_held_requests_are_refused() -> None:
    room = 5
    leader = Leader(Tuning(requests_held_max=room))
    leader.service.handle(b"client", [WireRequest(i, RequestKind.COMMAND, 0, 0, 0, b"") for i in range(room)], 0)
    asked = leader.ask(RequestKind.QUERY, Maps.size.encode(b"m"))
    assert isinstance(error_of(leader.replies()[asked]), Overloaded)


def test_the_clock_query_returns_the_current_time_rather_than_that_of_the_last_entry() -> None:
    leader = ready_leader()
    leader.open()
    logged = leader.machine.elapsed_ms
    leader.pass_time(TTL_MS // 4)
    leader.apply()
    asked = leader.ask(RequestKind.QUERY, Transactions.clock.encode())
    leader.apply()
    assert commands.decode_reply(leader.replies()[asked].body)[0] == logged + TTL_MS // 4
    assert leader.machine.elapsed_ms == logged
    assert commands.decode_reply(leader.machine.query(Transactions.clock.encode()))[0] == logged


def test_duplicate_requests_share_one_log_entry_and_get_the_same_answer() -> None:
    leader = ready_leader()
    session = leader.open()
    before = leader.log.last_index
    first = leader.ask(RequestKind.COMMAND, put(), session=session, sequence=1, source=("n2", b"route"))
    second = leader.ask(RequestKind.COMMAND, put(), session=session, sequence=1, source=b"route")
    assert leader.log.last_index == before + 1
    leader.apply()
    replies = leader.replies()
    assert replies[first].body == replies[second].body
    third = leader.ask(RequestKind.COMMAND, put(), session=session, sequence=1)
    assert leader.log.last_index == before + 1
    assert leader.replies()[third].body == replies[first].body


def test_commands_stop_counting_towards_the_limits_once_they_are_applied() -> None:
    leader = Leader(limits=Limits(replies_max=3, state_size_bytes_max=1000))
    leader.apply()
    session = leader.open()
    for sequence in range(1, 21, 2):
        asked = [
            leader.ask(
                RequestKind.COMMAND, put(b"v" * (300 + number)), session=session, sequence=number, acknowledged=sequence
            )
            for number in (sequence, sequence + 1)
        ]
        leader.apply()
        replies = leader.replies()
        assert all(commands.is_success(replies[number].body) for number in asked)


def test_unknown_sessions_and_invalid_requests_are_refused_without_a_log_entry() -> None:
    leader = ready_leader()
    before = leader.log.last_index
    asked = leader.ask(RequestKind.COMMAND, put(), session=999, sequence=1)
    assert leader.replies() == {}  # the leader first confirms its leadership
    leader.apply()
    assert isinstance(error_of(leader.replies()[asked]), SessionExpired)
    asked = leader.ask(RequestKind.COMMAND, Sessions.expire.encode([1]))
    assert isinstance(error_of(leader.replies()[asked]), UsageError)
    asked = leader.ask(99)
    assert isinstance(error_of(leader.replies()[asked]), UsageError)
    assert leader.log.last_index == before


@pytest.mark.parametrize("kind", [RequestKind.COMMAND, RequestKind.KEEP_ALIVE])
def test_an_unknowingly_deposed_leader_does_not_report_a_session_as_expired(kind: int) -> None:
    """A deposed leader does not know about the sessions that its successor has opened."""
    leader = ready_leader()
    before = leader.log.last_index
    asked = leader.ask(kind, put() if kind == RequestKind.COMMAND else b"", session=999, sequence=1)
    assert leader.replies() == {}
    leader.elect("n2")
    assert leader.replies()[asked].status == ReplyStatus.NOT_LEADER
    assert leader.log.last_index == before


def test_a_command_that_arrives_while_its_session_is_being_opened_is_executed() -> None:
    leader = ready_leader()
    before = leader.log.last_index
    leader.ask(RequestKind.COMMAND, Sessions.open.encode(b"%016d" % 7, TTL_MS, "worker"))
    asked = leader.ask(RequestKind.COMMAND, put(), session=before + 1, sequence=1)
    leader.apply()
    assert commands.is_success(leader.replies()[asked].body)


def test_a_follower_redirects_requests_to_the_leader() -> None:
    member = ready_leader()
    member.elect("n2")
    asked = member.ask(RequestKind.QUERY)
    reply = member.replies()[asked]
    assert (reply.status, reply.body) == (ReplyStatus.NOT_LEADER, b"n2")


def test_a_silent_session_expires_after_its_ttl_and_its_lock_goes_to_the_next_waiter() -> None:
    leader = ready_leader()
    dead, waiting = leader.open(), leader.open()
    leader.ask(RequestKind.COMMAND, Locks.acquire.encode(b"a"), session=dead, sequence=1)
    leader.ask(RequestKind.COMMAND, Locks.acquire.encode(b"a"), session=waiting, sequence=1)
    leader.apply()
    wait = leader.ask(RequestKind.WAIT, Locks.acquisition.encode(b"a", waiting, 1), session=waiting, sequence=1)
    leader.apply()
    assert wait not in leader.replies()
    for _ in range(3):
        leader.pass_time(TTL_MS // 3 - 100)
        leader.keep_alive(waiting)
        leader.apply()
        assert leader.machine.sessions.is_alive(dead)
    leader.pass_time(400)
    leader.apply()
    assert not leader.machine.sessions.is_alive(dead)
    assert leader.machine.sessions.is_alive(waiting)
    assert commands.decode_reply(leader.replies()[wait].body)[0] == "held"


def test_a_keep_alive_waits_for_a_pending_expiry_of_its_session() -> None:
    """An immediate answer would promise more time to a session whose expiry is already in the log."""
    leader = ready_leader()
    session = leader.open()
    leader.pass_time(TTL_MS + 100)  # the expiry is in the log, and not applied
    leader.replies()
    asked = leader.keep_alive(session)
    leader.service.settle(leader.now)
    assert leader.replies() == {}
    leader.apply()
    assert isinstance(error_of(leader.replies()[asked]), SessionExpired)


def test_the_transaction_rates_of_a_session_last_until_its_next_keep_alive_or_its_expiry() -> None:
    leader = ready_leader()
    idle, dead = leader.open(), leader.open()
    commits, aborts, interval_ms = 10, 1, 2500
    intervals_per_minute = 60_000 // interval_ms
    for session in (idle, dead):
        leader.ask(RequestKind.KEEP_ALIVE, TRANSACTION_COUNTS.pack(commits, aborts, interval_ms), session=session)
    leader.keep_alive(idle)
    assert leader.service.transaction_rates == {dead: (commits * intervals_per_minute, aborts * intervals_per_minute)}
    leader.pass_time(TTL_MS + 100)
    leader.apply()
    assert leader.service.transaction_rates == {}


def test_the_remaining_ttl_is_logged_after_half_of_it_has_passed_and_is_cleared_by_a_keep_alive() -> None:
    leader = ready_leader()
    session = leader.open()
    leader.pass_time(TTL_MS // 2 + 100)
    leader.apply()
    remaining = remaining_ms(leader, session)
    assert remaining is not None
    assert remaining <= TTL_MS // 2
    asked = leader.keep_alive(session)
    assert leader.replies() == {}
    leader.apply()
    assert remaining_ms(leader, session) is None
    assert leader.replies()[asked].status == ReplyStatus.OK


def test_a_keep_alive_waits_until_a_pending_ttl_checkpoint_is_cleared() -> None:
    """
    A keep-alive reply promises the client a full TTL, and that promise must survive a change of leader.

    A checkpoint in the log records how much of the TTL remains. Unless the checkpoint is cleared, the next leader gives
    the session only that much time.
    """
    leader = ready_leader()
    session = leader.open()
    # The leader now logs that half of the TTL is used up. It has to undo that before it answers.
    leader.pass_time(TTL_MS // 2 + 100)
    asked = leader.keep_alive(session)
    leader.service.settle(leader.now)
    leader.commit()
    assert leader.replies() == {}
    leader.apply()
    assert remaining_ms(leader, session) is None
    assert leader.replies()[asked].status == ReplyStatus.OK


def test_a_keep_alive_must_be_repeated_if_the_log_has_no_room_to_clear_the_ttl_checkpoint() -> None:
    leader = ready_leader()
    session = leader.open()
    leader.pass_time(TTL_MS // 2 + 100)
    leader.apply()
    for is_full, status in [(True, ReplyStatus.NOT_LEADER), (False, ReplyStatus.OK)]:
        assert remaining_ms(leader, session) is not None
        leader.log.is_full = is_full
        asked = leader.keep_alive(session)
        leader.apply()
        assert leader.replies()[asked].status == status


def test_keep_alives_share_a_quorum_round_that_begins_after_they_arrived() -> None:
    leader = ready_leader()
    first, *others = [leader.open() for _ in range(4)]
    alone = leader.keep_alive(first)
    waiting = [leader.keep_alive(session) for session in others]
    leader.apply()
    leader.timers.run(leader.now)
    assert list(leader.replies()) == [alone]
    assert leader.timers.deadline == leader.now + TTL_MS // 100
    leader.pass_time(TTL_MS // 100)
    assert leader.replies() == {}
    leader.commit()
    assert [id for id, reply in leader.replies().items() if reply.status == ReplyStatus.OK] == waiting


@pytest.mark.parametrize("has_noticed", [False, True])
def test_a_keep_alive_that_waits_for_its_round_goes_to_the_next_leader(has_noticed: bool) -> None:
    leader = ready_leader()
    session = leader.open()
    leader.keep_alive(session)
    waiting = leader.keep_alive(session)
    leader.log.elect("n2")
    if has_noticed:
        leader.group.take_news(leader.now)
    leader.pass_time(TTL_MS // 100)
    assert leader.replies()[waiting] == Reply(waiting, ReplyStatus.NOT_LEADER, b"n2")


def test_many_sessions_that_fall_silent_together_are_expired_in_batches() -> None:
    leader = ready_leader()
    for _ in range(320):
        leader.open()
        leader.pass_time(1)
    index = leader.log.last_index
    while leader.machine.sessions:
        leader.pass_time(max(1, leader.timers.deadline - leader.now))
        leader.apply()
    assert leader.log.last_index - index < 200  # without batching, it would be 640 (two per session)


def test_a_new_leader_gives_each_session_its_full_ttl_or_the_logged_remainder() -> None:
    leader = ready_leader()
    quiet, active = leader.open(), leader.open()
    leader.pass_time(TTL_MS // 4)
    leader.keep_alive(active)
    leader.pass_time(TTL_MS // 4 + 200)
    leader.apply()
    leader.elect("n2")
    leader.elect()
    leader.apply()
    leader.pass_time(TTL_MS // 2 + 100)
    leader.apply()
    assert not leader.machine.sessions.is_alive(quiet)
    assert leader.machine.sessions.is_alive(active)


def test_a_deposed_leader_answers_all_pending_requests() -> None:
    """A proposed command is answered with UNKNOWN, because it may still commit."""
    leader = ready_leader()
    session = leader.open()
    proposed = leader.ask(RequestKind.COMMAND, put(), session=session, sequence=1)
    wait = leader.ask(RequestKind.WAIT, Locks.acquisition.encode(b"a", session, 9), session=session)
    leader.commit()
    leader.elect("n3")
    replies = leader.replies()
    assert (replies[proposed].status, replies[proposed].body) == (ReplyStatus.UNKNOWN, b"n3")
    assert replies[wait].status == ReplyStatus.NOT_LEADER
    assert not leader.service.is_ready


def test_a_disconnected_client_gets_no_answer() -> None:
    leader = ready_leader()
    session = leader.open()
    leader.ask(RequestKind.COMMAND, Locks.acquire.encode(b"a"), session=session, sequence=1)
    leader.ask(RequestKind.COMMAND, Locks.acquire.encode(b"a"), session=session, sequence=2)
    leader.apply()
    query = Locks.acquisition.encode(b"a", session, 2)
    gone = leader.ask(RequestKind.WAIT, query, session=session, sequence=2, source=b"gone")
    connected = leader.ask(RequestKind.WAIT, query, session=session, sequence=2, source=b"there")
    leader.apply()
    leader.replies()
    leader.service.source_gone(b"gone")
    leader.ask(RequestKind.COMMAND, Locks.release.encode(b"a", 1), session=session, sequence=3)
    leader.apply()
    replies = leader.replies()
    assert connected in replies
    assert gone not in replies


def test_an_oversized_command_gets_its_error_as_a_final_outcome() -> None:
    """
    An oversized command can never succeed, so the reply must tell the client that no attempt has taken effect.

    An ordinary refusal would leave the outcome of an earlier attempt unknown.
    """
    leader = Leader(limits=Limits(value_size_bytes_max=4))
    leader.apply()
    asked = leader.ask(RequestKind.COMMAND, put(b"large"), session=leader.open(), sequence=1)
    reply = leader.replies()[asked]
    assert reply.status == ReplyStatus.OK
    assert isinstance(commands.error_reply(reply.body), UsageError)


def test_malformed_requests_are_answered_instead_of_raising() -> None:
    leader = ready_leader()
    session = leader.open()
    for kind in (RequestKind.COMMAND, RequestKind.QUERY, RequestKind.WAIT, RequestKind.COPY_QUERY):
        for body in (b"", b"\xff", encode([]), encode([1, 2, 3]), encode({}), encode(["x"])):
            leader.ask(kind, body, session=session, sequence=1)
    leader.apply()
    assert len(leader.replies()) == 24


def test_commands_are_redirected_during_a_leadership_transfer() -> None:
    leader = ready_leader()
    session = leader.open()
    before = leader.log.last_index
    leader.log.is_handing_over = True
    asked = leader.ask(RequestKind.COMMAND, put(), session=session, sequence=1)
    assert leader.replies()[asked].status == ReplyStatus.NOT_LEADER
    assert leader.log.last_index == before
    leader.log.is_handing_over = False  # the transfer failed, so the same leader accepts commands again
    again = leader.ask(RequestKind.COMMAND, put(), session=session, sequence=1)
    leader.apply()
    assert leader.replies()[again].status == ReplyStatus.OK


def test_a_leader_that_cannot_append_an_expiry_retries_after_a_delay() -> None:
    leader = ready_leader(Tuning(expire_batch_max=4))
    sessions = [leader.open() for _ in range(6)]
    leader.pass_time(TTL_MS - 200)
    leader.apply()
    leader.log.is_full = True
    leader.pass_time(400)
    assert leader.service.sessions.timer.at > leader.now
    leader.log.is_full = False
    leader.pass_time(200)
    leader.apply()
    assert not any(leader.machine.sessions.is_alive(session) for session in sessions)


def test_a_wait_is_removed_when_its_acquisition_is_withdrawn() -> None:
    """The leader limits the number of waiting lock requests, so abandoned ones would eventually block new ones."""
    with running(1) as world:
        leader = leader_of(world)
        other = follower_of(world)
        run(other, acquire_gen(other.application, "door", None))
        for member in (leader, other):
            with pytest.raises(LockTimeout):
                run(member, acquire_gen(member.application, "door", 0.05))
        world.run(1000)
        service = leader.service
        assert service is not None
        assert (service._lock_waits.by_session, service._lock_waits.count) == ({}, 0)
