"""Tests of locks in the state machine: mutual exclusion, the order of waiters, and fencing tokens."""

from __future__ import annotations

from typing import Any

import pytest

from coordlib.cbor import encode
from coordlib.errors import LockLost, QuotaExceeded
from coordlib.machine import commands
from coordlib.machine.commands import StaleRequest
from coordlib.machine.consequences import LockBroken, LockGranted, LockWithdrawn, SessionEnded
from coordlib.machine.limits import Limits
from coordlib.machine.locks import Locks
from coordlib.machine.machine import Machine
from coordlib.machine.maps import Maps
from coordlib.machine.sessions import Sessions
from tests.support.harnesses.machine import MachineDriver, ready, restore, snapshot

LOCK = b"invoice-42"
ACQUIRE = Locks.acquire.encode(LOCK)


def acquire(driver: MachineDriver, session: int, lock: bytes = LOCK) -> tuple[int, int]:
    """Request a lock. Return the request's sequence number and the token, which is 0 if the request is queued."""
    _, token, _ = driver.run(session, Locks.acquire.encode(lock))
    return driver.last(session), token


def state(driver: MachineDriver, session: int, sequence: int, lock: bytes = LOCK) -> list[object]:
    return driver.ask(Locks.acquisition.encode(lock, session, sequence))


def test_a_late_release_does_not_free_a_later_acquisition() -> None:
    """A delayed release can arrive after its session has acquired the same lock again (see etcd #22082)."""
    driver = MachineDriver()
    session, other = driver.open(), driver.open()
    first, _ = acquire(driver, session)
    assert driver.run(session, Locks.release.encode(LOCK, first)) == ["held"]
    second, token = acquire(driver, session)
    assert driver.run(session, Locks.release.encode(LOCK, first)) == ["none"]
    assert driver.run(other, Locks.release.encode(LOCK, second)) == ["none"]
    assert driver.run(session, Locks.release.encode(b"another lock", second)) == ["none"]
    assert state(driver, session, second) == ["held", token, 0]


def test_an_acquisition_that_arrives_after_its_release_is_refused() -> None:
    """The caller has stopped waiting for the lock. If the lock were granted now, it would never be released."""
    driver = MachineDriver()
    session, other = driver.open(), driver.open()
    assert driver.run(session, Locks.release.encode(LOCK, 1), sequence=2) == ["none"]
    after = MachineDriver(machine=restore(snapshot(driver.machine)))
    for each in (driver, after):
        with pytest.raises(StaleRequest):
            each.run(session, ACQUIRE, sequence=1)
        assert state(each, session, 1) == ["none", 0, 0]
        each.machine.sessions.check_invariants()
        assert each.run(other, ACQUIRE, sequence=1)[0] is True


@pytest.mark.parametrize("released", [2, 3])
def test_a_release_does_not_cancel_its_own_or_a_later_request(released: int) -> None:
    driver, session = ready()
    first = driver.apply(session, Locks.release.encode(LOCK, released), sequence=2)
    assert commands.decode_reply(first.reply) == ["none"]
    assert driver.apply(session, Locks.release.encode(LOCK, released), sequence=2) == first
    assert driver.run(session, ACQUIRE, sequence=3)[0] is True


def test_a_repeated_acquisition_gets_its_original_reply_after_the_release() -> None:
    driver, session = ready()
    first = driver.apply(session, ACQUIRE)
    driver.run(session, Locks.release.encode(LOCK, 1))
    assert driver.apply(session, ACQUIRE, sequence=1).reply == first.reply


def test_a_lock_without_holders_or_waiters_uses_no_memory() -> None:
    driver, session = ready()
    for number in range(50):
        sequence, _ = acquire(driver, session, b"lock-%d" % number)
        driver.run(session, Locks.release.encode(b"lock-%d" % number, sequence))
    assert driver.machine.counters["locks"] == 0
    assert driver.machine.kind(Locks)._by_session == {}


def test_a_new_restore_epoch_raises_all_later_tokens() -> None:
    """After a restore, tokens that were granted since the backup must not be granted again."""
    driver, session = ready()
    _, before = acquire(driver, session)
    driver.machine.kind(Locks).epoch = 3  # as `coordlib restore` does
    _, after = acquire(driver, session, b"other")
    assert (before, after, driver.machine.kind(Locks).epoch) == (1, 3 << 48 | 2, 3)


def test_an_expired_session_releases_all_its_locks_in_name_order() -> None:
    driver = MachineDriver()
    dying, other = driver.open(), driver.open()
    for lock in (b"b", b"a", b"c"):
        driver.run(dying, Locks.acquire.encode(lock))
    for lock in (b"c", b"b", b"a"):
        driver.run(other, Locks.acquire.encode(lock))
    assert driver.consequences(0, Sessions.expire.encode([dying])) == [
        LockWithdrawn(dying, 1),
        LockWithdrawn(dying, 2),
        LockWithdrawn(dying, 3),
        LockGranted(other, 3, b"a", 4),
        LockGranted(other, 2, b"b", 5),
        LockGranted(other, 1, b"c", 6),
        SessionEnded(dying, "expired"),
    ]


def test_nothing_is_granted_to_a_session_that_ends_at_the_same_time() -> None:
    """When a lock's holder and a waiter expire together, the lock must not pass to that waiter (see etcd #11456)."""
    driver = MachineDriver()
    first, second, alive = driver.open(), driver.open(), driver.open()
    for session in (first, first, second, alive):
        driver.run(session, ACQUIRE)
    assert driver.consequences(0, Sessions.expire.encode([second, first])) == [
        LockWithdrawn(first, 1),
        LockWithdrawn(first, 2),
        LockWithdrawn(second, 1),
        LockGranted(alive, 1, LOCK, 2),
        SessionEnded(first, "expired"),
        SessionEnded(second, "expired"),
    ]


def test_a_dead_waiter_that_is_still_queued_is_never_granted_the_lock(monkeypatch: pytest.MonkeyPatch) -> None:
    """As a second line of defence, a release checks that the next waiter is alive (see etcd #11456)."""
    driver = MachineDriver()
    holder, dead, alive = driver.open(), driver.open(), driver.open()
    for session in (holder, dead, alive):
        driver.run(session, ACQUIRE)
    with monkeypatch.context() as patch:
        patch.setattr(Locks, "end_sessions", lambda *_: None)
        driver.machine.sessions.end([dead], "expired")
    assert driver.consequences(holder, Locks.release.encode(LOCK, 1)) == [
        LockWithdrawn(dead, 1),
        LockGranted(alive, 1, LOCK, 2),
    ]
    driver.machine.check_invariants()


def test_breaking_a_lock_takes_it_from_its_holder() -> None:
    driver = MachineDriver()
    holder, waiter, operator = driver.open(), driver.open(), driver.open()
    driver.run(holder, ACQUIRE)
    driver.run(waiter, ACQUIRE)
    applied = driver.apply(operator, Locks.seize.encode(LOCK))
    assert commands.decode_reply(applied.reply) == [True, 1]
    assert applied.consequences == (LockBroken(holder, 1, 1), LockWithdrawn(holder, 1), LockGranted(waiter, 1, LOCK, 2))
    assert driver.run(holder, Locks.release.encode(LOCK, 1)) == ["none"]
    assert driver.run(operator, Locks.seize.encode(b"free")) == [False, 0]
    driver.machine.check_invariants()


def test_a_wait_ends_when_the_acquisition_is_granted_or_removed() -> None:
    driver = MachineDriver()
    holder, waiter = driver.open(), driver.open()
    driver.run(holder, ACQUIRE)
    driver.run(waiter, ACQUIRE)
    query = Locks.acquisition.encode(LOCK, waiter, 1)
    assert driver.machine.query_unless_pending(query) is None
    driver.run(holder, Locks.release.encode(LOCK, 1))
    assert driver.machine.query(query) == driver.machine.query_unless_pending(query)
    assert state(driver, waiter, 1) == ["held", 2, 0]
    driver.run(0, Sessions.expire.encode([waiter]))
    reply = driver.machine.query_unless_pending(query)
    assert reply is not None
    assert commands.decode_reply(reply) == ["none", 0, 0]


@pytest.mark.parametrize("query", [Maps.size.encode(b"m"), b"\xff", encode([999])])
def test_other_queries_are_answered_without_waiting(query: bytes) -> None:
    machine = Machine()
    assert machine.query_unless_pending(query) == machine.query(query)


def test_a_guarded_write_succeeds_only_with_the_current_token() -> None:
    driver = MachineDriver()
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
        assert caught.value.details["token"] == token
    assert driver.ask(Maps.size.encode(b"m")) == [1]
    driver.run(next_holder, Maps.put.encode_guarded((LOCK, token + 1), b"m", b"k", b"3"))
    assert driver.ask(Maps.get.encode(b"m", b"k")) == [b"3"]


@pytest.mark.parametrize(
    "limits",
    [Limits(acquisitions_max=2), Limits(session_acquisitions_max=1), Limits(lock_waiters_max=1)],
    ids=["acquisitions_max", "session_acquisitions_max", "lock_waiters_max"],
)
def test_acquisitions_are_limited_and_releases_are_not(limits: Limits) -> None:
    driver = MachineDriver(limits)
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
    driver = MachineDriver()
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
    assert sorted(row[0] for row in rows) == sorted(names)
    assert [row for row in rows if row[0] == names[3]] == [[names[3], first, "one", 4, 1000, "holding", 1]]
    assert driver.ask(Locks.info.encode(names[3])) == [[first, "one", 4, 1000, "holding"], [[second, "two"]], 1]
    driver.run(second, Locks.claim.encode([b"has only a waiter", names[3]]))
    driver.run(second, Locks.acquire.encode(b"held"))
    assert driver.ask(Locks.listing.encode(None, 1)) == [[[b"held", second, "two", 26, 1000, "holding", 0]], True]


def test_the_contended_locks_are_listed_by_their_number_of_waiters() -> None:
    driver = MachineDriver()
    session = driver.open("one")

    def contended(prefix: bytes = b"") -> list[tuple[bytes, int]]:
        return [(row[0], row[-1]) for row in driver.ask(Locks.contended.encode(prefix))[0]]

    holder, _ = acquire(driver, session, b"a")
    for name in (b"a", b"b", b"b", b"b", b"c"):
        acquire(driver, session, name)
    assert contended() == [(b"b", 2), (b"a", 1)]
    assert contended(b"a") == [(b"a", 1)]
    driver.run(session, Locks.release.encode(b"a", holder))
    assert contended() == [(b"b", 2)]
