"""Sessions: the log decides which are alive, and each request is executed at most once."""

from __future__ import annotations

import pytest

from coordlib.errors import Overloaded, QuotaExceeded, RemoteProtocolError, SessionExpired
from coordlib.machine import Limits, StaleRequest, commands
from coordlib.machine.effects import SessionEnded, SessionOpened
from coordlib.machine.locks import Locks
from coordlib.machine.maps import Maps
from coordlib.machine.sessions import LiveSession, Sessions
from tests.support.harnesses.machine import Driver, ready

PUT = Maps.put.encode(b"m", b"k", b"v")
POP = Maps.pop.encode(b"m", b"k")


def test_a_session_is_the_index_of_the_entry_that_opened_it() -> None:
    """An index is used once, so no session id is ever used twice."""
    driver = Driver()
    driver.index = 41
    applied = driver.apply(0, Sessions.open.encode(b"n" * 16, 5000, "worker"))
    assert commands.decode_reply(applied.reply) == [42]
    assert (SessionOpened(42, 5000),) == applied.effects
    assert [LiveSession(42, 5000, None, "worker")] == list(driver.machine.sessions.live())


def test_opening_again_with_the_same_nonce_finds_the_same_session() -> None:
    """A client that lost the reply of its `open` sends it again."""
    driver = Driver()
    operation = Sessions.open.encode(b"n" * 16, 5000, "worker")
    first = driver.run(0, operation)
    applied = driver.apply(0, operation)
    assert first == commands.decode_reply(applied.reply)
    assert applied.effects == ()
    driver.run(first[0], Sessions.close.encode())
    assert first != driver.run(0, operation)


def test_a_request_sent_twice_is_executed_once() -> None:
    """A repeated request gets the reply of the first one and has no effects."""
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


def test_an_error_is_a_reply_that_is_kept_like_any_other() -> None:
    """A retry cannot succeed if the first attempt was refused."""
    driver, session = ready()
    driver.run(session, PUT)
    insert = Maps.insert.encode(b"m", b"k", b"new")
    first = driver.apply(session, insert)
    driver.run(session, POP)
    assert first == driver.apply(session, insert, sequence=2)


def test_requests_may_arrive_out_of_order() -> None:
    """Requests above the mark are executed once each, in the order of the log."""
    driver, session = ready()
    for sequence in (5, 2, 9, 3):
        driver.run(session, Maps.put.encode(b"m", b"%d" % sequence, b"v"), sequence=sequence, acknowledged=1)
    assert driver.ask(Maps.size.encode(b"m")) == [4]
    assert driver.run(session, Maps.put.encode(b"m", b"k", b"v"), sequence=4, acknowledged=4) == [6]
    assert [
        1 if driver.machine.sessions._live[session].replies.get(number) else None for number in (2, 3, 4, 5, 9)
    ] == [None, None, 1, 1, 1]


def test_a_request_below_the_mark_is_refused_and_not_executed() -> None:
    """A request below the mark has lost its reply, and may have been executed before."""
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


def test_a_request_of_an_unknown_session_is_refused_and_not_executed() -> None:
    """After a session has expired, none of its requests that are still under way is executed."""
    driver, session = ready()
    driver.run(session, PUT)
    driver.run(0, Sessions.expire.encode([session]))
    driver.refusal(session, POP, SessionExpired)
    with pytest.raises(SessionExpired):
        driver.machine.lookup(session, 1)
    assert driver.ask(Maps.get.encode(b"m", b"k")) == [b"v"]


def test_acknowledging_more_than_was_asked_is_refused() -> None:
    """A client cannot have the reply of a request that it has not sent."""
    driver, session = ready()
    for sequence, acknowledged in ((1, 2), (0, 0)):
        with pytest.raises(RemoteProtocolError):
            driver.machine.check(session, sequence, acknowledged, PUT)
        with pytest.raises(RemoteProtocolError):
            driver.run(session, PUT, sequence=sequence, acknowledged=acknowledged)
    assert driver.machine.sessions._live[session].mark == 0


def test_a_jump_of_the_mark_costs_what_is_kept_not_how_far_it_goes() -> None:
    """Moving the mark costs time for the kept replies, not for the distance."""
    driver, session = ready()
    driver.run(session, PUT, sequence=7)
    driver.run(session, PUT, sequence=1 << 62, acknowledged=1 << 62)
    assert list(driver.machine.sessions._live[session].replies) == [1 << 62]
    driver.machine.check_invariants()


def test_too_many_unanswered_requests_are_refused_before_append() -> None:
    """Requests under way count towards the limit; replies that this request acknowledges do not."""
    driver, session = ready(replies_max=4)
    for _ in range(3):
        driver.run(session, PUT)
    driver.machine.check(session, 4, 1, PUT)
    with pytest.raises(Overloaded):
        driver.machine.check(session, 4, 1, PUT, pending=1)
    driver.machine.check(session, 4, 2, PUT, pending=1)


def test_an_overload_that_reaches_the_log_is_refused_and_stays_refused() -> None:
    """An `Overloaded` reply is kept, so a copy of its request cannot be executed after the mark has moved."""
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
    """A session can acknowledge later replies only after its oldest request, so that one is never refused."""
    driver = Driver(limits)
    session = driver.open()
    for sequence in (2, 3):  # the first request was lost on its way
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
        ended += [effect for effect in driver.apply(session, PUT).effects if isinstance(effect, SessionEnded)]
    assert [SessionEnded(session, "overloaded")] == ended
    assert driver.ask(Locks.info.encode(b"lock")) == [None, [], 0]
    driver.machine.check_invariants()


def test_sessions_are_limited() -> None:
    """`sessions_max` holds before append and when applied. A known nonce opens no further session."""
    driver = Driver(Limits(sessions_max=1))
    driver.open()
    known = Sessions.open.encode(b"%016d" % 1, 1000, "x")
    driver.machine.check(0, 0, 0, known)
    driver.run(0, known)
    other = Sessions.open.encode(b"o" * 16, 1000, "x")
    assert driver.refusal(0, other, QuotaExceeded).limit == "sessions_max"


def test_closing_ends_the_session() -> None:
    """A repeated `close` gets `SessionExpired`."""
    driver, session = ready()
    applied = driver.apply(session, Sessions.close.encode())
    assert commands.decode_reply(applied.reply) == []
    assert (SessionEnded(session, "closed"),) == applied.effects
    with pytest.raises(SessionExpired):
        driver.run(session, Sessions.close.encode(), sequence=1)
    assert list(driver.machine.sessions.live()) == []


def test_expiry_ends_those_that_are_alive_in_order() -> None:
    """Sessions that are unknown, repeated or already ended are skipped."""
    driver = Driver()
    sessions = [driver.open() for _ in range(3)]
    applied = driver.apply(0, Sessions.expire.encode([sessions[2], 999, sessions[0], sessions[2]]))
    assert commands.decode_reply(applied.reply) == [2]
    assert (SessionEnded(sessions[0], "expired"), SessionEnded(sessions[2], "expired")) == applied.effects


def test_remaining_times_are_checkpointed_and_cleared() -> None:
    """A new leader gives a session the time it had left, or the whole TTL if it was heard of since."""
    driver = Driver()
    first, second = driver.open(), driver.open()
    driver.run(0, Sessions.checkpoint.encode([(first, 700), (second, 99_999), (999, 5)]))
    assert [item.remaining_ms for item in driver.machine.sessions.live()] == [700, 10_000]
    driver.run(0, Sessions.checkpoint.encode([(first, -1), (second, 0)]))
    assert [item.remaining_ms for item in driver.machine.sessions.live()] == [None, 0]


def test_operations_are_refused_in_the_wrong_place() -> None:
    """Only `open` and the leader's own commands work outside of a session, and they work nowhere else."""
    driver, session = ready()
    driver.refusal(0, PUT, RemoteProtocolError)
    driver.refusal(session, Sessions.open.encode(b"n" * 16, 1000, "x"), RemoteProtocolError)


def test_elapsed_time_never_goes_back() -> None:
    """An entry with an earlier time leaves the elapsed time as it is."""
    driver, session = ready()
    for now_ms, expected in ((5000, 5000), (100, 5000), (5001, 5001)):
        driver.now_ms = now_ms
        driver.run(session, PUT)
        assert expected == driver.machine.elapsed_ms
