"""Locks: one holder at a time, waiters in order, and fencing tokens that only rise."""

from __future__ import annotations

from typing import Any

import pytest

from coordlib.cbor import encode
from coordlib.errors import LockLost, QuotaExceeded
from coordlib.machine import Limits, Machine, StaleRequest, commands
from coordlib.machine.effects import LockBroken, LockGranted, LockWithdrawn, SessionEnded
from coordlib.machine.locks import Locks
from coordlib.machine.maps import Maps
from coordlib.machine.sessions import Sessions
from tests.support.harnesses.machine import Driver, ready, restore, snapshot

LOCK = b"invoice-42"
ACQUIRE = Locks.acquire.encode(LOCK)


def acquire(driver: Driver, session: int, lock: bytes = LOCK) -> tuple[int, int]:
    """Acquire a lock; return the sequence of the acquisition and its token, which is 0 while it waits."""
    _, token, _ = driver.run(session, Locks.acquire.encode(lock))
    return driver.last(session), token


def state(driver: Driver, session: int, sequence: int, lock: bytes = LOCK) -> list[object]:
    return driver.ask(Locks.acquisition.encode(lock, session, sequence))


def test_a_late_release_does_not_free_a_later_acquisition() -> None:
    """A release names the acquisition that it ends (etcd #22082)."""
    driver = Driver()
    session, other = driver.open(), driver.open()
    first, _ = acquire(driver, session)
    assert driver.run(session, Locks.release.encode(LOCK, first)) == ["held"]
    second, token = acquire(driver, session)
    assert driver.run(session, Locks.release.encode(LOCK, first)) == ["none"]
    assert driver.run(other, Locks.release.encode(LOCK, second)) == ["none"]
    assert driver.run(session, Locks.release.encode(b"another lock", second)) == ["none"]
    assert ["held", token, 0] == state(driver, session, second)


def test_an_acquisition_released_before_it_arrived_is_refused_when_it_does() -> None:
    """An acquisition that was released before it arrived would be held by nobody, also after a restore."""
    driver = Driver()
    session, other = driver.open(), driver.open()
    assert driver.run(session, Locks.release.encode(LOCK, 1), sequence=2) == ["none"]
    after = Driver(machine=restore(snapshot(driver.machine)))
    for each in (driver, after):
        with pytest.raises(StaleRequest):
            each.run(session, ACQUIRE, sequence=1)
        assert state(each, session, 1) == ["none", 0, 0]
        each.machine.sessions.check_invariants()
        assert each.run(other, ACQUIRE, sequence=1)[0] is True


@pytest.mark.parametrize("released", [2, 3])
def test_a_release_forbids_nothing_that_was_asked_after_it(released: int) -> None:
    """A release keeps its own reply, and does not use up the sequence of a later request."""
    driver, session = ready()
    first = driver.apply(session, Locks.release.encode(LOCK, released), sequence=2)
    assert commands.decode_reply(first.reply) == ["none"]
    assert driver.apply(session, Locks.release.encode(LOCK, released), sequence=2) == first
    assert driver.run(session, ACQUIRE, sequence=3)[0] is True


def test_a_release_leaves_the_reply_of_what_it_released() -> None:
    """A late copy of the acquisition gets its first reply again, after the release."""
    driver, session = ready()
    first = driver.apply(session, ACQUIRE)
    driver.run(session, Locks.release.encode(LOCK, 1))
    assert driver.apply(session, ACQUIRE, sequence=1).reply == first.reply


def test_a_lock_that_nobody_wants_leaves_no_memory() -> None:
    """A lock without holder and waiters is deleted, so many locks in turn cost no memory."""
    driver, session = ready()
    for number in range(50):
        sequence, _ = acquire(driver, session, b"lock-%d" % number)
        driver.run(session, Locks.release.encode(b"lock-%d" % number, sequence))
    assert driver.machine.counters["locks"] == 0
    assert driver.machine.kind(Locks)._by_session == {}


def test_a_new_restore_epoch_lifts_all_tokens() -> None:
    """
    After a restore from a backup no token of the lost history is granted again.
    """
    driver, session = ready()
    _, before = acquire(driver, session)
    driver.machine.kind(Locks).epoch = 3  # as `coordlib restore` does
    _, after = acquire(driver, session, b"other")
    assert (before, after, driver.machine.kind(Locks).epoch) == (1, 3 << 48 | 2, 3)


def test_the_end_of_a_session_frees_all_it_held() -> None:
    """
    All acquisitions of the session are withdrawn first; then its locks pass on in the order of their names.
    """
    driver = Driver()
    dying, other = driver.open(), driver.open()
    for lock in (b"b", b"a", b"c"):
        driver.run(dying, Locks.acquire.encode(lock))
    for lock in (b"c", b"b", b"a"):
        driver.run(other, Locks.acquire.encode(lock))
    assert [
        LockWithdrawn(dying, 1),
        LockWithdrawn(dying, 2),
        LockWithdrawn(dying, 3),
        LockGranted(other, 3, b"a", 4),
        LockGranted(other, 2, b"b", 5),
        LockGranted(other, 1, b"c", 6),
        SessionEnded(dying, "expired"),
    ] == driver.effects(0, Sessions.expire.encode([dying]))


def test_nothing_is_granted_to_a_session_that_ends_at_the_same_time() -> None:
    """
    A lock goes neither to another acquisition of the ended session nor to a session that the same entry
    expires (etcd #11456).
    """
    driver = Driver()
    first, second, alive = driver.open(), driver.open(), driver.open()
    for session in (first, first, second, alive):
        driver.run(session, ACQUIRE)
    assert [
        LockWithdrawn(first, 1),
        LockWithdrawn(first, 2),
        LockWithdrawn(second, 1),
        LockGranted(alive, 1, LOCK, 2),
        SessionEnded(first, "expired"),
        SessionEnded(second, "expired"),
    ] == driver.effects(0, Sessions.expire.encode([second, first]))


def test_a_dead_waiter_is_never_granted_even_if_it_was_left_behind(monkeypatch: pytest.MonkeyPatch) -> None:
    """
    A release checks that the next waiter is alive, in case it was not removed from the queue (etcd #11456).
    """
    driver = Driver()
    holder, dead, alive = driver.open(), driver.open(), driver.open()
    for session in (holder, dead, alive):
        driver.run(session, ACQUIRE)
    with monkeypatch.context() as patch:
        patch.setattr(Locks, "end_sessions", lambda *_: None)
        driver.machine.sessions.end([dead], "expired")
    assert [LockWithdrawn(dead, 1), LockGranted(alive, 1, LOCK, 2)] == driver.effects(
        holder, Locks.release.encode(LOCK, 1)
    )
    driver.machine.check_invariants()


def test_breaking_a_lock_takes_it_from_its_holder() -> None:
    """The next waiter gets the lock, and a release by the old holder does nothing."""
    driver = Driver()
    holder, waiter, operator = driver.open(), driver.open(), driver.open()
    driver.run(holder, ACQUIRE)
    driver.run(waiter, ACQUIRE)
    applied = driver.apply(operator, Locks.seize.encode(LOCK))
    assert commands.decode_reply(applied.reply) == [True, 1]
    assert (LockBroken(holder, 1, 1), LockWithdrawn(holder, 1), LockGranted(waiter, 1, LOCK, 2)) == applied.effects
    assert driver.run(holder, Locks.release.encode(LOCK, 1)) == ["none"]
    assert driver.run(operator, Locks.seize.encode(b"free")) == [False, 0]
    driver.machine.check_invariants()


def test_waiting_ends_when_the_lock_is_granted_or_gone() -> None:
    """`wait_condition` answers as soon as the acquisition no longer queues: granted, released or expired."""
    driver = Driver()
    holder, waiter = driver.open(), driver.open()
    driver.run(holder, ACQUIRE)
    driver.run(waiter, ACQUIRE)
    query = Locks.acquisition.encode(LOCK, waiter, 1)
    assert driver.machine.wait_condition(query) is None
    driver.run(holder, Locks.release.encode(LOCK, 1))
    assert driver.machine.query(query) == driver.machine.wait_condition(query)
    assert state(driver, waiter, 1) == ["held", 2, 0]
    driver.run(0, Sessions.expire.encode([waiter]))
    reply = driver.machine.wait_condition(query)
    assert reply is not None
    assert commands.decode_reply(reply) == ["none", 0, 0]


@pytest.mark.parametrize("query", [Maps.size.encode(b"m"), b"\xff", encode([999])])
def test_nobody_waits_for_other_queries(query: bytes) -> None:
    """`wait_condition` answers them at once, also with an error."""
    machine = Machine()
    assert machine.wait_condition(query) == machine.query(query)


def test_a_guard_holds_while_its_grant_is_the_locks() -> None:
    """The cluster itself refuses a write with the fencing token of a lost grant."""
    driver = Driver()
    holder, next_holder = driver.open(), driver.open()
    _, token = acquire(driver, holder)
    driver.run(next_holder, ACQUIRE)
    driver.run(holder, Maps.put.encode_guarded((LOCK, token), b"m", b"k", b"1"))
    driver.run(holder, Locks.release.encode(LOCK, 1))
    stale = (LOCK, token)
    for operation in (
        Maps.put.encode_guarded(stale, b"m", b"k", b"2"),
        Maps.insert.encode_guarded(stale, b"m", b"j", b"2"),
        Maps.setdefault.encode_guarded(stale, b"m", b"j", b"2"),
        Maps.delete.encode_guarded(stale, b"m", b"k"),
        Maps.pop.encode_guarded(stale, b"m", b"k"),
        Maps.popitem.encode_guarded(stale, b"m"),
        Maps.update.encode_guarded(stale, b"m", {b"k": b"2"}),
        Maps.clear.encode_guarded(stale, b"m"),
        Maps.compare_and_set.encode_guarded(stale, b"m", b"k", b"1", b"2"),
        Maps.put.encode_guarded((b"never held", token), b"m", b"k", b"2"),
    ):
        with pytest.raises(LockLost) as caught:
            driver.run(holder, operation)
        assert token == caught.value.token
    assert driver.ask(Maps.size.encode(b"m")) == [1]
    driver.run(next_holder, Maps.put.encode_guarded((LOCK, token + 1), b"m", b"k", b"3"))
    assert driver.ask(Maps.get.encode(b"m", b"k")) == [b"3"]


@pytest.mark.parametrize(
    "limits",
    [Limits(acquisitions_max=2), Limits(session_acquisitions_max=1), Limits(lock_waiters_max=1)],
    ids=["acquisitions_max", "session_acquisitions_max", "lock_waiters_max"],
)
def test_acquisitions_are_limited_and_releases_are_not(limits: Limits) -> None:
    """An acquisition past a limit is refused before append and when applied; a release makes room."""
    driver = Driver(limits)
    sessions = [driver.open() for _ in range(3)]
    driver.run(sessions[0], ACQUIRE)
    driver.run(sessions[1], ACQUIRE)
    greedy = sessions[1] if limits.session_acquisitions_max == 1 else sessions[2]
    limit = driver.refusal(greedy, ACQUIRE, QuotaExceeded).limit
    assert getattr(limits, limit) < getattr(Limits(), limit)
    driver.run(greedy, Locks.acquire.encode(LOCK, wait=False))
    driver.machine.check(sessions[0], 2, 0, Locks.release.encode(LOCK, 1))
    driver.run(sessions[0], Locks.release.encode(LOCK, 1))
    driver.run(sessions[1], Locks.release.encode(LOCK, 1))
    driver.run(greedy, ACQUIRE)
    driver.machine.check_invariants()


def test_locks_are_listed_page_by_page() -> None:
    """A listing shows the holder, token, time and queue length of each lock."""
    driver = Driver()
    first, second = driver.open("one"), driver.open("two")
    names = [b"lock-%d" % number for number in range(25)]
    for name in names:
        driver.run(first, Locks.acquire.encode(name))
    driver.run(second, Locks.acquire.encode(names[3]))
    rows: list[list[Any]] = []
    after, more = None, True
    while more:
        page, more = driver.ask(Locks.listing.encode(after, 10))
        assert len(page) == (10 if more else 5)
        rows += page
        after = page[-1][0]
    assert sorted(names) == sorted(row[0] for row in rows)
    assert [[names[3], first, "one", 4, 1000, "holding", 1]] == [row for row in rows if row[0] == names[3]]
    assert [[first, "one", 4, 1000, "holding"], [[second, "two"]], 1] == driver.ask(Locks.info.encode(names[3]))
    driver.run(second, Locks.claim.encode([b"has only a waiter", names[3]]))
    driver.run(second, Locks.acquire.encode(b"held"))
    assert driver.ask(Locks.listing.encode(None, 1)) == [[[b"held", second, "two", 26, 1000, "holding", 0]], True]
