"""Readers, semaphores, multilocks, breaks, delays and kept locks in the replicated state."""

from __future__ import annotations

import random
from typing import Any

import pytest

from coordlib.errors import LockLost, UpgradeConflict, UsageError
from coordlib.machine.effects import Applied, LockDemanded, LockGranted
from coordlib.machine.locks import SHARED, TOKENS_MAX, Demand, Locks, _LockTable
from coordlib.machine.sessions import Sessions
from coordlib.raft.messages import Entry, EntryKind
from tests.simulation.checks.marks import Marks
from tests.simulation.checks.model import LogModel
from tests.unit.machine.driver import Driver, ready, restore, snapshot

PLAIN, KEPT = Locks.acquire.encode(b"a"), Locks.claim.encode([b"a"], tokens=16)
READER, BOTH = Locks.claim.encode([b"a"], permits=SHARED), Locks.claim.encode([b"a", b"b"])


def states(driver: Driver) -> list[str]:
    return [row[1] for row in driver.ask(Locks.contenders.encode(b"a"))[0]]


class Modelled(Driver):
    """The naive model checks each grant, and that no grant is missing."""

    def __init__(self) -> None:
        super().__init__()
        self.model = LogModel(Marks())

    def entry(self, data: bytes) -> Applied:
        applied = super().entry(data)
        self.model.apply(Entry(term=1, index=self.index, kind=EntryKind.COMMAND, data=data), applied)
        assert all(each.token or self.model.locks.obstacles(each) for each in self.model.locks.claims)
        self.machine.kind(Locks).check_invariants()
        return applied


@pytest.mark.parametrize("seed", range(6))
def test_random_commands_agree_with_the_model_and_with_snapshots(
    seed: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    """An open snapshot stays as it was. A machine that is restored from it comes to the same state."""
    monkeypatch.setattr(_LockTable, "KEYS_MAX", 2)  # so that the locks of a multilock are in different leaves
    chance, driver, names = random.Random(seed), Modelled(), [b"a", b"b", b"c", b"d"]
    sessions = [driver.open() for _ in range(4)]

    def step() -> None:
        driver.now_ms += 1
        session, what, claims = chance.choice(sessions), chance.randrange(20), driver.model.locks.claims
        if what < 6 or not claims:
            permits, tokens = chance.choice([(1, 1), (1, 16), (2, 1), (3, 1), (SHARED, 1), (SHARED, 1)])
            some = chance.sample(names, chance.choice((1, 1, 2)))
            driver.run(session, Locks.claim.encode(some, what > 0, permits, chance.choice((0, 9)), 0, tokens))
            return
        claim = chance.choice(claims)
        name, other = min(claim.names), SHARED if claim.terms.permits == 1 else 1
        if what < 8:
            driver.run(session, Locks.acquire.encode(name))
        elif what < 15:
            driver.apply(claim.session, Locks.release.encode(name, claim.sequence))
        elif what < 17:
            driver.apply(claim.session, Locks.claim.encode([name], permits=other, beside=claim.sequence))
        elif what == 17:
            driver.run(session, chance.choice((Locks.revoke, Locks.seize)).encode(name))
        elif what == 18:
            driver.run(0, Locks.tidy.encode())
        else:
            driver.run(0, Sessions.expire.encode([session]))
            sessions[sessions.index(session)] = driver.open()

    for _ in range(60):
        expected, source = snapshot(driver.machine), driver.machine.begin_snapshot()
        driver.log.clear()
        for _ in range(4):
            step()
        assert expected == source.next(1 << 20)
        source.close()
        restored = restore(expected)
        for index, data in driver.log:
            restored.apply(index, data)
        assert driver.machine.digest() == restored.digest()


def test_an_upgrade_goes_before_writers_and_a_second_one_is_refused() -> None:
    driver = Driver()
    first, second, writer = driver.open(), driver.open(), driver.open()
    for reader in (first, second):
        driver.run(reader, Locks.claim.encode([b"a"], permits=SHARED))
    driver.run(writer, Locks.acquire.encode(b"a"))
    upgrade = Locks.claim.encode([b"a"], beside=1)
    assert driver.run(first, upgrade) == [False, 0, 1]
    with pytest.raises(UpgradeConflict):
        driver.run(second, upgrade)
    with pytest.raises(LockLost):
        driver.run(writer, upgrade)
    driver.machine.kind(Locks).check_guard(b"a", 2)  # not only the oldest reader is a guard
    assert driver.effects(second, Locks.release.encode(b"a", 1)) == [LockGranted(first, 2, b"a", 3)]
    assert driver.run(first, upgrade) == [False, 0, 1]
    assert driver.run(first, Locks.claim.encode([b"a"], permits=SHARED, beside=2))[0], (
        "a downgrade never waits"
    )


@pytest.mark.parametrize(
    ("permits", "meanwhile", "error"),
    [
        (SHARED, Locks.release.encode(b"a", 1), LockLost),
        (SHARED, Locks.revoke.encode(b"a"), LockLost),
        (2, Locks.acquire.encode(b"b"), UsageError),
    ],
    ids=["released", "broken", "semaphore"],
)
def test_only_a_reader_that_still_holds_is_upgraded(
    permits: int, meanwhile: bytes, error: type[Exception]
) -> None:
    driver, session = ready()
    driver.run(session, Locks.claim.encode([b"a"], permits=permits))
    driver.run(session, meanwhile)
    with pytest.raises(error):
        driver.run(session, Locks.claim.encode([b"a"], beside=1))


@pytest.mark.parametrize(
    ("commands", "permits", "expected"),
    [
        ([], 1, [False, []]),
        ([PLAIN], 1, [True, []]),
        ([KEPT], 1, [True, [[b"a", 1]]]),
        ([KEPT, Locks.recall.encode(b"a")], 1, [True, [[b"a", 1]]]),
        ([KEPT, PLAIN], 1, [True, []]),
        ([BOTH], 1, [True, []]),
        ([READER], 1, [True, []]),
        ([READER], SHARED, [False, []]),
        ([READER, PLAIN], SHARED, [True, []]),
    ],
)
def test_only_a_kept_lock_without_waiters_may_be_idle(
    commands: list[bytes], permits: int, expected: list[Any]
) -> None:
    """A refusal says so, too."""
    driver = Driver()
    for command in commands:
        driver.run(driver.open(), command)
    assert driver.ask(Locks.is_taken.encode([b"a"], permits)) == expected
    is_granted, _, place = driver.run(driver.open(), Locks.claim.encode([b"a"], False, permits))
    assert (not is_granted, place) == (expected[0], len(expected[1]))


@pytest.mark.parametrize("command", [Locks.revoke, Locks.seize], ids=["revoke", "seize"])
def test_a_dead_holder_is_not_asked_for_its_lock(command: Any) -> None:
    """It could never answer. A break ends its delay."""
    driver = Driver()
    dead, other = driver.open(), driver.open()
    driver.run(dead, Locks.claim.encode([b"a"], delay_ms=500, tokens=16))
    driver.run(0, Sessions.expire.encode([dead]))
    assert driver.run(other, Locks.acquire.encode(b"a", False)) == [False, 0, 0]
    assert driver.run(other, command.encode(b"a"))[-1] == 1
    assert (states(driver), driver.machine.kind(Locks).demands(dead)) == ([], [])


def test_a_dead_holder_blocks_for_its_delay_and_guards_nothing() -> None:
    """A session that is closed has no delay."""
    driver = Driver()
    closing, dying, waiter = driver.open(), driver.open(), driver.open()
    for session in (closing, dying, waiter):
        driver.run(session, Locks.claim.encode([b"a"], delay_ms=500))
    driver.run(closing, Sessions.close.encode())
    assert states(driver) == ["holding", "waiting"]
    driver.run(0, Sessions.expire.encode([dying]))
    assert driver.ask(Locks.acquisition.encode(b"a", dying, 1)) == ["none", 0, 0]
    assert driver.machine.kind(Locks).due_ms() == 1500
    with pytest.raises(LockLost):
        driver.machine.kind(Locks).check_guard(b"a", 2)
    for driver.now_ms, expected in ((1499, ["delayed", "waiting"]), (1500, ["holding"])):
        driver.run(0, Locks.tidy.encode())
        assert expected == states(driver)


def test_a_kept_lock_has_a_block_of_tokens_and_is_recalled_once() -> None:
    driver = Driver()
    keeper, other, locks = driver.open(), driver.open(), driver.machine.kind(Locks)
    driver.run(keeper, Locks.claim.encode([b"a"], tokens=16))
    assert (states(driver), locks.demands(keeper)) == (["keeping"], [])
    locks.check_guard(b"a", 16)
    with pytest.raises(LockLost):
        locks.check_guard(b"a", 17)
    assert [driver.run(other, Locks.acquire.encode(b"a", False))[2] for _ in range(2)] == [1, 1]
    assert locks.demands(keeper) == [LockDemanded(keeper, 1, 1, Demand.RECALL)]
    assert driver.run(other, Locks.acquire.encode(b"b")) == [True, 17, 0]


@pytest.mark.parametrize(
    "wrong",
    [
        {"locks": []},
        {"locks": [b"a", b"a"]},
        {"locks": [b"a", b"b"], "beside": 1},
        {"permits": 0},
        {"tokens": 0},
        {"tokens": TOKENS_MAX + 1},
        {"tokens": 2, "permits": 2},
        {"tokens": 2, "beside": 1},
        {"delay_ms": 1 << 40},
    ],
    ids=str,
)
def test_impossible_terms_are_refused_before_append_and_when_applied(wrong: dict[str, Any]) -> None:
    driver, session = ready()
    arguments: dict[str, Any] = {"locks": [b"a"], **wrong}
    driver.refusal(session, Locks.claim.encode(**arguments), UsageError)


def test_a_snapshot_has_a_break_until_the_holder_confirms() -> None:
    driver, holder = ready()
    driver.run(holder, PLAIN)
    driver.run(driver.open(), Locks.revoke.encode(b"a"))
    assert states(driver) == ["broken"]
    restored = restore(snapshot(driver.machine)).kind(Locks)
    assert restored.demands(holder) == [LockDemanded(holder, 1, 1, Demand.BREAK)]


@pytest.mark.parametrize(
    "end", [Locks.release.encode(b"a", 1), Sessions.close.encode()], ids=["confirms", "closes"]
)
def test_a_snapshot_has_a_forced_break_for_each_holder_until_it_leaves(end: bytes) -> None:
    driver = Driver()
    first, second = driver.open(), driver.open()
    for reader in (first, second):
        driver.run(reader, READER)
    driver.run(driver.open(), Locks.seize.encode(b"a"))
    driver.run(first, end)
    restored = restore(snapshot(driver.machine)).kind(Locks)
    assert (restored.demands(first), restored.demands(second)) == (
        [],
        [LockDemanded(second, 1, 2, Demand.BREAK)],
    )
    driver.run(second, end)
    assert restore(snapshot(driver.machine)).kind(Locks).seized == []
