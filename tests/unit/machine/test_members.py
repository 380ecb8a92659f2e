"""The table of members."""

from __future__ import annotations

import pytest

from coordlib.errors import ConditionFailed
from coordlib.machine import commands
from coordlib.machine.effects import MembersChanged
from coordlib.machine.members import Members
from tests.unit.machine.driver import Driver

DISK = bytes(range(16))


def test_members_are_those_of_the_beginning() -> None:
    """Members are sorted, and each has its disk if that is known."""
    expected = [("a", "tcp://a:1", b""), ("b", "tcp://b:1", b"")]
    driver = Driver()
    assert expected == driver.machine.members()
    assert [[list(item) for item in expected]] == driver.ask(Members.listing.encode())


def test_a_disk_is_recorded_once() -> None:
    """A second record of the same disk changes nothing; another disk is refused."""
    driver = Driver()
    assert [MembersChanged()] == driver.effects(0, Members.record_disk.encode("a", DISK))
    applied = driver.apply(0, Members.record_disk.encode("a", DISK))
    assert (commands.decode_reply(applied.reply), applied.effects) == ([False], ())
    with pytest.raises(ConditionFailed) as caught:
        driver.run(0, Members.record_disk.encode("a", bytes(16)))
    assert caught.value.known == DISK
    assert driver.machine.members()[0] == ("a", "tcp://a:1", DISK)


def test_a_stranger_has_no_disk() -> None:
    """A disk is recorded only for a member."""
    with pytest.raises(ConditionFailed):
        Driver().run(0, Members.record_disk.encode("z", DISK))
