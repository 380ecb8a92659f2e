"""Tests of shared locks, semaphores, multilocks, lock breaking and lock delays in the state machine."""

from __future__ import annotations

import random
from typing import Any

import pytest

from coordlib.errors import LockLost, UsageError
from coordlib.machine.consequences import Applied, LockBroken
from coordlib.machine.locks import SHARED, Locks, _LockTable
from coordlib.machine.sessions import Sessions
from coordlib.raft.messages import Entry, EntryKind
from tests.simulation.checks.log_model import LogModel
from tests.simulation.checks.marks import Marks
from tests.support.harnesses.machine import MachineDriver, ready, restore, snapshot

PLAIN = Locks.acquire.encode(b"a")
READER, BOTH = Locks.claim.encode([b"a"], permits=SHARED), Locks.claim.encode([b"a", b"b"])


def states(driver: MachineDriver) -> list[str]:
    return [row[1] for row in driver.ask(Locks.contenders.encode(b"a"))[0]]


class ModelCheckedDriver(MachineDriver):
    """A test driver that compares the machine's locks with a reference model after every log entry."""

    def __init__(self) -> None:
        super().__init__()
        self.model = LogModel(Marks())

    def entry(self, data: bytes) -> Applied:
        applied = super().entry(data)
        self.model.apply(Entry(term=1, index=self.index, kind=EntryKind.COMMAND, data=data), applied)
        assert all(each.token or self.model.locks.obstacles(each) for each in self.model.locks.claims)
        self.machine.kind(Locks).check_invariants()
        return applied


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(6))
def test_random_commands_agree_with_the_model_and_with_snapshots(seed: int, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(_LockTable, "KEYS_MAX", 2)  # so that the locks of a multilock are in different leaves
    rng, driver, names = random.Random(seed), ModelCheckedDriver(), [b"a", b"b", b"c", b"d"]
    sessions = [driver.open() for _ in range(4)]
    weights = {"try to claim": 1, "claim": 5, "acquire": 2, "release": 9, "break": 1, "tidy": 1, "expire": 1}
    actions = [action for action, weight in weights.items() for _ in range(weight)]

    def step() -> None:
        driver.now_ms += 1
        session = rng.choice(sessions)
        action = rng.choice(actions)
        claims = driver.model.locks.claims
        if action in ("try to claim", "claim") or not claims:
            permits = rng.choice([1, 1, 2, 3, SHARED, SHARED])
            some = rng.sample(names, rng.choice((1, 1, 2)))
            should_wait = action != "try to claim"
            driver.run(session, Locks.claim.encode(some, should_wait, permits, rng.choice((0, 9))))
            return
        claim = rng.choice(claims)
        name = min(claim.names)
        if action == "acquire":
            driver.run(session, Locks.acquire.encode(name))
        elif action == "release":
            driver.apply(claim.session, Locks.release.encode(name, claim.sequence))
        elif action == "break":
            driver.run(session, rng.choice((Locks.revoke, Locks.seize)).encode(name))
        elif action == "tidy":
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


@pytest.mark.parametrize(
    ("commands", "permits", "expected"),
    [
        ([], 1, False),
        ([PLAIN], 1, True),
        ([BOTH], 1, True),
        ([READER], 1, True),
        ([READER], SHARED, False),
        ([READER, PLAIN], SHARED, True),
    ],
)
def test_a_lock_is_taken_if_a_new_acquisition_would_be_refused(
    commands: list[bytes], permits: int, expected: bool
) -> None:
    driver = MachineDriver()
    for command in commands:
        driver.run(driver.open(), command)
    assert (driver.ask(Locks.obstacle.encode([b"a"], permits)) != [None]) == expected
    is_granted, *_ = driver.run(driver.open(), Locks.claim.encode([b"a"], False, permits))
    assert is_granted != expected


def test_every_reader_can_guard_a_write() -> None:
    driver = MachineDriver()
    tokens = [driver.run(driver.open(), READER)[1] for _ in range(2)]
    assert [driver.machine.kind(Locks).check_guard(b"a", token).token for token in tokens] == tokens


@pytest.mark.parametrize("command", [Locks.revoke, Locks.seize], ids=["revoke", "seize"])
def test_breaking_the_lock_of_a_dead_holder_needs_no_confirmation(command: Any) -> None:
    driver = MachineDriver()
    dead, other = driver.open(), driver.open()
    driver.run(dead, Locks.claim.encode([b"a"], delay_ms=500))
    driver.run(0, Sessions.expire.encode([dead]))
    assert driver.run(other, Locks.acquire.encode(b"a", False)) == [False, 0, 0]
    assert driver.run(other, command.encode(b"a"))[-1] == 1
    assert (states(driver), driver.machine.kind(Locks).unconfirmed_breaks(dead)) == ([], [])


def test_a_dead_holder_blocks_the_lock_for_its_delay_but_cannot_guard_writes() -> None:
    driver = MachineDriver()
    closing, dying, waiter = driver.open(), driver.open(), driver.open()
    for session in (closing, dying, waiter):
        driver.run(session, Locks.claim.encode([b"a"], delay_ms=500))
    # The delay applies only when a session expires, not when it is closed.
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


@pytest.mark.parametrize(
    "wrong", [{"locks": []}, {"locks": [b"a", b"a"]}, {"permits": 0}, {"delay_ms": 1 << 40}], ids=str
)
def test_an_invalid_claim_is_refused_before_append_and_when_applied(wrong: dict[str, Any]) -> None:
    driver, session = ready()
    arguments: dict[str, Any] = {"locks": [b"a"], **wrong}
    driver.refusal(session, Locks.claim.encode(**arguments), UsageError)


def test_an_unconfirmed_break_survives_a_snapshot() -> None:
    driver, holder = ready()
    driver.run(holder, PLAIN)
    driver.run(driver.open(), Locks.revoke.encode(b"a"))
    assert states(driver) == ["broken"]
    restored = restore(snapshot(driver.machine)).kind(Locks)
    assert restored.unconfirmed_breaks(holder) == [LockBroken(holder, 1, 1)]


@pytest.mark.parametrize("end", [Locks.release.encode(b"a", 1), Sessions.close.encode()], ids=["confirms", "closes"])
def test_a_snapshot_keeps_a_forced_break_until_the_holder_confirms_or_closes(end: bytes) -> None:
    driver = MachineDriver()
    first, second = driver.open(), driver.open()
    for reader in (first, second):
        driver.run(reader, READER)
    driver.run(driver.open(), Locks.seize.encode(b"a"))
    driver.run(first, end)
    restored = restore(snapshot(driver.machine)).kind(Locks)
    assert (restored.unconfirmed_breaks(first), restored.unconfirmed_breaks(second)) == ([], [LockBroken(second, 1, 2)])
    driver.run(second, end)
    assert restore(snapshot(driver.machine)).kind(Locks).seized == []
