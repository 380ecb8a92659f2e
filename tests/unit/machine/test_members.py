"""Tests of the state machine's registry of cluster members."""

from __future__ import annotations

import pytest

from coordlib.errors import ConditionFailed, QuotaExceeded
from coordlib.machine import commands
from coordlib.machine.consequences import MembersChanged
from coordlib.machine.members import MEMBERS_MAX, MemberRegistry
from tests.support.harnesses.machine import MachineDriver, ready

DISK = bytes(range(16))


def test_a_new_machine_lists_its_initial_members() -> None:
    expected = [("a", "tcp://a:1", b""), ("b", "tcp://b:1", b"")]
    driver = MachineDriver()
    assert expected == driver.machine.members()


def test_a_disk_is_recorded_once() -> None:
    driver = MachineDriver()
    assert [MembersChanged()] == driver.consequences(0, MemberRegistry.record_disk.encode("a", DISK))
    applied = driver.apply(0, MemberRegistry.record_disk.encode("a", DISK))
    assert (commands.decode_reply(applied.reply), applied.consequences) == ([False], ())
    with pytest.raises(ConditionFailed) as caught:
        driver.run(0, MemberRegistry.record_disk.encode("a", bytes(16)))
    assert caught.value.details["known"] == DISK
    assert driver.machine.members()[0] == ("a", "tcp://a:1", DISK)


def test_a_disk_cannot_be_recorded_for_an_unknown_member() -> None:
    with pytest.raises(ConditionFailed):
        MachineDriver().run(0, MemberRegistry.record_disk.encode("z", DISK))


def test_an_endpoint_is_recorded_only_for_the_disk_that_has_moved() -> None:
    driver = MachineDriver()
    driver.run(0, MemberRegistry.record_disk.encode("a", DISK))
    assert [MembersChanged()] == driver.consequences(0, MemberRegistry.record_endpoint.encode("a", DISK, "tcp://new:1"))
    with pytest.raises(ConditionFailed):
        driver.run(0, MemberRegistry.record_endpoint.encode("a", bytes(16), "tcp://other:1"))
    assert driver.machine.members()[0] == ("a", "tcp://new:1", DISK)


@pytest.mark.parametrize(
    ("new", "taken", "free"), [("", "tcp://b:1", "tcp://c:1"), ("tcp://c:1", "tcp://c:1", "tcp://b:1")]
)
def test_a_replaced_member_holds_only_the_endpoint_of_its_successor(new: str, taken: str, free: str) -> None:
    driver, session = ready()
    driver.run(session, MemberRegistry.request.encode(add=(), remove=(), replace=[("b", new)], promote=()))
    with pytest.raises(ConditionFailed, match="would both listen"):
        driver.run(session, MemberRegistry.request.encode(add=[("c", taken, True)], remove=(), replace=(), promote=()))
    driver.run(session, MemberRegistry.request.encode(add=[("c", free, True)], remove=(), replace=(), promote=()))


def test_the_number_of_members_is_limited() -> None:
    driver = MachineDriver()
    add = [(f"n{number}", f"tcp://n{number}:1", False) for number in range(MEMBERS_MAX - 1)]
    with pytest.raises(QuotaExceeded):
        driver.run(driver.open(), MemberRegistry.request.encode(add=add, remove=(), replace=(), promote=()))
