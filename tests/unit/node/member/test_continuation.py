"""Tests of how a leader continues the fencing tokens from the date."""

from __future__ import annotations

import pytest

from coordlib.machine.ids import IdWindows
from coordlib.machine.locks import Locks
from coordlib.machine.machine import Machine
from coordlib.machine.maps import LEASES_MAP, Maps
from coordlib.machine.members import MemberRegistry
from coordlib.machine.sessions import Sessions
from coordlib.node.process.restore import skip_ahead
from coordlib.testing.simulation.world import World
from coordlib.wire.messages import RequestKind
from tests.simulation.locks import acquire_gen
from tests.support.harnesses.leader import Leader
from tests.support.harnesses.machine import MachineDriver, restore, snapshot
from tests.support.harnesses.node import run

DATE_MS = 1_800_000_000_000
TOKEN = 6_431_040_000_000  # 100 for each millisecond from the start of 2025 to `DATE_MS`
YEAR_9999_MS = 253_400_000_000_000


def begin_term(leader: Leader, wall_ms: int) -> None:
    leader.elect("n2")
    leader.elect(knows_time=False)
    leader.apply()
    leader.service.observe_clock("n1", wall_ms, leader.now)
    leader.apply()


def tokens_of(machine: Machine, date_ms: int | None) -> tuple[int, int]:
    """Continue the tokens from `date_ms`, if it is given, and return those of the next lock and the next lease."""
    driver = MachineDriver(machine=machine)
    if date_ms is not None:
        driver.run(0, Locks.continue_tokens.encode(date_ms))
    name = b"%016d" % driver.index
    session, *_ = driver.run(0, Sessions.open.encode(name, 10_000, "holder"))
    _, lock_token, _ = driver.run(session, Locks.acquire.encode(name))
    (lease_token,) = driver.run(session, Maps.put_expiring.encode(LEASES_MAP, name, b"key", 1000, False, True))
    machine.check_invariants()
    return lock_token, lease_token


def is_above(later: tuple[int, int], earlier: tuple[int, int]) -> bool:
    return later[0] > earlier[0] and later[1] > earlier[1]


def test_the_first_leader_continues_the_tokens_and_pools_the_workers() -> None:
    leader = Leader()
    begin_term(leader, DATE_MS)
    assert leader.service.is_ready
    assert leader.machine.kind(Locks).grants == TOKEN
    assert leader.machine.kind(IdWindows).is_pooled


def test_a_held_request_is_granted_after_the_continuation() -> None:
    leader = Leader()
    begin_term(leader, DATE_MS)
    session = leader.open()
    leader.elect("n2")
    leader.elect(knows_time=False)
    leader.ask(RequestKind.COMMAND, Locks.acquire.encode(b"door"), session=session, sequence=1)
    leader.apply()
    leader.service.observe_clock("n1", DATE_MS + 1000, leader.now)
    leader.apply()
    assert leader.machine.kind(Locks).grants == TOKEN + 100_001


def test_a_cluster_that_forms_without_one_of_its_members_begins_at_the_date() -> None:
    with World(1) as world:
        for name in ("n1", "n2"):
            world.start_member(name, bootstrap=True)
        client = world.start_client("c1")
        world.run(5000)
        assert run(client, acquire_gen(client, "door", None)).token > 10**12


@pytest.mark.parametrize("wrong_ms", [0, YEAR_9999_MS])
def test_tokens_continue_as_soon_as_a_wrong_clock_is_corrected(wrong_ms: int) -> None:
    leader = Leader()
    begin_term(leader, wrong_ms)
    leader.service.observe_clock("n1", DATE_MS, leader.now)
    leader.apply()
    assert leader.machine.kind(Locks).grants == TOKEN


@pytest.mark.parametrize("is_restored", [False, True])
def test_tokens_rise_whatever_the_dates_are(is_restored: bool) -> None:
    machine = Machine()
    if is_restored:
        skip_ahead(machine, DATE_MS)
    previous = tokens_of(machine, None)
    for date_ms in (0, DATE_MS, YEAR_9999_MS, 0, DATE_MS - 1000, 3_100_000_000_000, DATE_MS):
        tokens = tokens_of(machine, date_ms)
        assert is_above(tokens, previous)
        assert tokens[0] < (2**63 if is_restored else 2**48)
        assert tokens[1] < 2**53
        previous = tokens


@pytest.mark.parametrize("is_restored", [False, True])
def test_an_old_state_continues_above_the_later_one_whether_it_is_put_back_or_restored(is_restored: bool) -> None:
    driver = MachineDriver()
    driver.run(0, MemberRegistry.log_time.encode(DATE_MS))
    if is_restored:
        skip_ahead(driver.machine, DATE_MS + 10**7)
    old = snapshot(driver.machine)
    lost = tokens_of(driver.machine, DATE_MS + 10**9)
    put_back = tokens_of(restore(old), DATE_MS + 10**9 + 1)
    assert is_above(put_back, lost)
    restored = restore(old)
    skip_ahead(restored, DATE_MS + 10**9 + 2)
    assert is_above(tokens_of(restored, None), put_back)
