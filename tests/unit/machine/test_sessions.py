"""Tests of sessions in the state machine: how they open and end, and that each request runs at most once.

A session's "mark" is the sequence number below which the client has acknowledged all replies.
"""

from __future__ import annotations

import pytest

from coordlib.errors import Overloaded, QuotaExceeded, RemoteProtocolError, SessionExpired
from coordlib.machine import commands
from coordlib.machine.commands import StaleRequest
from coordlib.machine.consequences import SessionEnded, SessionOpened
from coordlib.machine.limits import Limits
from coordlib.machine.locks import Locks
from coordlib.machine.maps import Maps
from coordlib.machine.sessions import LiveSession, Sessions
from tests.support.harnesses.machine import MachineDriver, ready

PUT = Maps.put.encode(b"m", b"k", b"v")
POP = Maps.pop.encode(b"m", b"k")


def test_a_session_id_is_the_index_of_the_entry_that_opened_it() -> None:
    driver = MachineDriver()
    driver.index = 41
    applied = driver.apply(0, Sessions.open.encode(b"n" * 16, 5000, "worker"))
    assert commands.decode_reply(applied.reply) == [42]
    assert (SessionOpened(42, 5000),) == applied.consequences
    assert [LiveSession(42, 5000, None, "worker")] == list(driver.machine.sessions.live())


def test_opening_again_with_the_same_nonce_finds_the_same_session() -> None:
    """A client resends its `open` request if the reply is lost, and must not end up with two sessions."""
    driver = MachineDriver()
    operation = Sessions.open.encode(b"n" * 16, 5000, "worker")
    first = driver.run(0, operation)
    applied = driver.apply(0, operation)
    assert first == commands.decode_reply(applied.reply)
    assert applied.consequences == ()
    driver.run(first[0], Sessions.close.encode())
    assert first != driver.run(0, operation)


def test_a_request_sent_twice_is_executed_once() -> None:
    driver, session = ready()
    driver.run(session, PUT)
    first = driver.apply(session, POP)
    driver.run(session, Maps.put.encode(b"m", b"k", b"other"))
    again = driver.apply(session, POP, sequence=2)
    assert first == again
    assert commands.decode_reply(again.reply) == [b"v", 3]
    assert driver.ask(Maps.get.encode(b"m", b"k")) == [b"other"]
    assert first.reply == driver.machine.lookup(session, 2)
    assert driver.machine.lookup(session, 4) is None


def test_a_repeated_request_gets_its_original_error() -> None:
    driver, session = ready()
    driver.run(session, PUT)
    insert = Maps.insert.encode(b"m", b"k", b"new")
    first = driver.apply(session, insert)
    driver.run(session, POP)
    assert first == driver.apply(session, insert, sequence=2)


def test_requests_may_arrive_out_of_order() -> None:
    driver, session = ready()
    for sequence in (5, 2, 9, 3):
        driver.run(session, Maps.put.encode(b"m", b"%d" % sequence, b"v"), sequence=sequence, acknowledged=1)
    assert driver.ask(Maps.size.encode(b"m")) == [4]
    assert driver.run(session, Maps.put.encode(b"m", b"k", b"v"), sequence=4, acknowledged=4) == [6]
    assert [
        1 if driver.machine.sessions._live[session].replies.get(number) else None for number in (2, 3, 4, 5, 9)
    ] == [None, None, 1, 1, 1]


def test_an_acknowledged_request_is_refused_and_not_executed() -> None:
    """The reply has been discarded, so the machine cannot tell whether the request was already executed."""
    driver, session = ready()
    driver.run(session, PUT)
    driver.run(session, PUT, sequence=2, acknowledged=2)
    digest = driver.machine.sessions._live[session].replies.copy()
    with pytest.raises(StaleRequest):
        driver.run(session, POP, sequence=1)
    with pytest.raises(StaleRequest):
        driver.machine.lookup(session, 1)
    with pytest.raises(StaleRequest):
        driver.machine.check(session, 1, 1, POP)
    assert digest == driver.machine.sessions._live[session].replies
    assert driver.ask(Maps.get.encode(b"m", b"k")) == [b"v"]


def test_a_request_of_an_expired_session_is_refused_and_not_executed() -> None:
    driver, session = ready()
    driver.run(session, PUT)
    driver.run(0, Sessions.expire.encode([session]))
    driver.refusal(session, POP, SessionExpired)
    with pytest.raises(SessionExpired):
        driver.machine.lookup(session, 1)
    assert driver.ask(Maps.get.encode(b"m", b"k")) == [b"v"]


def test_acknowledging_a_request_that_was_not_sent_is_refused() -> None:
    driver, session = ready()
    for sequence, acknowledged in ((1, 2), (0, 0)):
        with pytest.raises(RemoteProtocolError):
            driver.machine.check(session, sequence, acknowledged, PUT)
        with pytest.raises(RemoteProtocolError):
            driver.run(session, PUT, sequence=sequence, acknowledged=acknowledged)
    assert driver.machine.sessions._live[session].mark == 0


def test_a_huge_jump_in_acknowledgements_does_not_visit_every_sequence_number() -> None:
    driver, session = ready()
    driver.run(session, PUT, sequence=7)
    driver.run(session, PUT, sequence=1 << 62, acknowledged=1 << 62)
    assert list(driver.machine.sessions._live[session].replies) == [1 << 62]
    driver.machine.check_invariants()


def test_too_many_unanswered_requests_are_refused_before_append() -> None:
    """Both requests in flight and unacknowledged replies count towards a session's `replies_max` limit."""
    driver, session = ready(replies_max=4)
    for _ in range(3):
        driver.run(session, PUT)
    driver.machine.check(session, 4, 1, PUT)
    with pytest.raises(Overloaded):
        driver.machine.check(session, 4, 1, PUT, pending=1)
    driver.machine.check(session, 4, 2, PUT, pending=1)


def test_an_overload_that_reaches_the_log_is_refused_and_stays_refused() -> None:
    """The `Overloaded` reply is stored, so that a duplicate of the request cannot run once there is room."""
    driver, session = ready(replies_max=2)
    driver.run(session, PUT)
    driver.run(session, PUT)
    refused = driver.apply(session, POP)
    with pytest.raises(Overloaded):
        commands.decode_reply(refused.reply)
    again = driver.apply(session, POP, sequence=3, acknowledged=3)
    assert refused.reply == again.reply
    assert driver.ask(Maps.get.encode(b"m", b"k")) == [b"v"]
    assert driver.run(session, PUT, sequence=4, acknowledged=4) == [6]


@pytest.mark.parametrize("limits", [Limits(replies_max=2), Limits(replies_size_bytes_max=4)])
def test_the_oldest_unanswered_request_is_executed_however_many_replies_are_kept(limits: Limits) -> None:
    """A client can acknowledge nothing until its oldest request is answered, so refusing that one would deadlock."""
    driver = MachineDriver(limits)
    session = driver.open()
    for sequence in (2, 3):  # the first request was lost in transit
        driver.run(session, PUT, sequence=sequence, acknowledged=1)
    with pytest.raises(Overloaded):
        driver.machine.check(session, 4, 1, PUT)
    driver.machine.check(session, 1, 1, POP)
    assert driver.run(session, POP, sequence=1, acknowledged=1) == [b"v", 4]
    driver.machine.check(session, 4, 4, PUT)


def test_a_session_that_never_acknowledges_is_ended() -> None:
    """Memory stays bounded even if a leader appends requests that it should refuse."""
    driver, session = ready(replies_max=2)
    driver.run(session, Locks.acquire.encode(b"lock"))
    ended = []
    for _ in range(20):
        ended += [
            consequence
            for consequence in driver.apply(session, PUT).consequences
            if isinstance(consequence, SessionEnded)
        ]
    assert [SessionEnded(session, "overloaded")] == ended
    assert driver.ask(Locks.info.encode(b"lock")) == [None, [], 0]
    driver.machine.check_invariants()


def test_sessions_are_limited() -> None:
    driver = MachineDriver(Limits(sessions_max=1))
    driver.open()
    known = Sessions.open.encode(b"%016d" % 1, 1000, "x")
    driver.machine.check(0, 0, 0, known)
    driver.run(0, known)
    other = Sessions.open.encode(b"o" * 16, 1000, "x")
    assert driver.refusal(0, other, QuotaExceeded).limit == "sessions_max"


def test_closing_ends_the_session() -> None:
    driver, session = ready()
    applied = driver.apply(session, Sessions.close.encode())
    assert commands.decode_reply(applied.reply) == []
    assert (SessionEnded(session, "closed"),) == applied.consequences
    with pytest.raises(SessionExpired):
        driver.run(session, Sessions.close.encode(), sequence=1)
    assert list(driver.machine.sessions.live()) == []


def test_expire_ends_live_sessions_in_order_and_skips_all_others() -> None:
    driver = MachineDriver()
    sessions = [driver.open() for _ in range(3)]
    applied = driver.apply(0, Sessions.expire.encode([sessions[2], 999, sessions[0], sessions[2]]))
    assert commands.decode_reply(applied.reply) == [2]
    assert (SessionEnded(sessions[0], "expired"), SessionEnded(sessions[2], "expired")) == applied.consequences


def test_remaining_times_are_checkpointed_and_cleared() -> None:
    driver = MachineDriver()
    first, second = driver.open(), driver.open()
    driver.run(0, Sessions.checkpoint.encode([(first, 700), (second, 99_999), (999, 5)]))
    assert [item.remaining_ms for item in driver.machine.sessions.live()] == [700, 10_000]
    driver.run(0, Sessions.checkpoint.encode([(first, -1), (second, 0)]))
    assert [item.remaining_ms for item in driver.machine.sessions.live()] == [None, 0]


def test_commands_are_refused_with_a_missing_or_unexpected_session() -> None:
    driver, session = ready()
    driver.refusal(0, PUT, RemoteProtocolError)
    driver.refusal(session, Sessions.open.encode(b"n" * 16, 1000, "x"), RemoteProtocolError)


def test_elapsed_time_never_goes_back() -> None:
    driver, session = ready()
    for now_ms, expected in ((5000, 5000), (100, 5000), (5001, 5001)):
        driver.now_ms = now_ms
        driver.run(session, PUT)
        assert expected == driver.machine.elapsed_ms
