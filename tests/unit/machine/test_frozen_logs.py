"""
Check that the logs and snapshots that earlier releases wrote still mean the same.

A failure means that members of different versions would diverge, and so would a member that replays its log after an
upgrade. Likely causes are a changed error message, because replies are part of the state, or a changed default for a
limit that the snapshot does not store. Fix the library, and never record an existing log again.
"""

from __future__ import annotations

from pathlib import Path

import pytest

from coordlib.machine.commands import (
    COMMANDS,
    CONDITIONS,
    WRITES,
    decode_command,
    decode_reply,
    is_success,
    unpack_entry,
)
from coordlib.machine.limits import Limits
from coordlib.machine.transaction_replies import TxDecision, TxStatus
from coordlib.machine.transactions import Transactions
from tests.support.frozen_logs.files import LOGS, Entry, apply_entry, read_log
from tests.support.harnesses.machine import MachineDriver, restore, snapshot

HOW_TO_FREEZE = (
    "Write a scenario in which each of them succeeds, add it to SCENARIOS in tests/support/frozen_logs/__main__.py "
    "under a new file name, run `python -m tests.support.frozen_logs`, and commit the new file."
)

each_log = pytest.mark.parametrize("path", LOGS, ids=lambda path: path.stem)


def replay(driver: MachineDriver, entries: list[Entry]) -> None:
    """Apply the entries that `driver` lacks, and compare each outcome with the stored one."""
    for entry in entries[driver.index :]:
        if entry.outcome is None:
            driver.entry(entry.data)
        else:
            assert apply_entry(driver, entry.data) == entry.outcome, f"entry {entry.log_index}: {command_of(entry)}"
    driver.machine.check_invariants()


def command_of(entry: Entry) -> str:
    *_, command = unpack_entry(entry.data)
    declared, arguments, _guard = decode_command(command, Limits(), is_logged=True)
    return f"{declared.name}{tuple(arguments)}"


def succeeded_in(entry: Entry) -> set[str]:
    """Return the names of the command, the conditions and the writes that have succeeded in `entry`."""
    if entry.outcome is None or not is_success(entry.outcome.reply):
        return set()
    *_, command = unpack_entry(entry.data)
    declared, arguments, _guard = decode_command(command, Limits(), is_logged=True)
    if declared is not Transactions.decide:
        return {declared.name}
    decision = TxDecision.from_fields(decode_reply(entry.outcome.reply))
    if decision.status != TxStatus.COMMITTED or decision.alternative:
        return set()
    *_, conditions, writes, _otherwise = arguments
    parts = [CONDITIONS[number] for number, *_ in conditions] + [WRITES[number] for number, *_ in writes]
    return {declared.name, *(part.name for part in parts)}


@each_log
def test_a_stored_log_still_produces_its_stored_replies_events_and_state(path: Path) -> None:
    log = read_log(path)
    driver = MachineDriver()
    replay(driver, log.entries)
    assert snapshot(driver.machine) == log.snapshots[-1]


@each_log
def test_a_member_that_starts_from_a_stored_snapshot_reaches_the_same_state(path: Path) -> None:
    log = read_log(path)
    for stored in log.snapshots:
        machine = restore(stored)
        machine.check_invariants()
        assert snapshot(machine) == stored
        driver = MachineDriver(machine=machine)
        replay(driver, log.entries)
        assert snapshot(machine) == log.snapshots[-1]


def test_every_command_condition_and_write_succeeds_in_a_frozen_log() -> None:
    declared = {each.name for known in (COMMANDS, CONDITIONS, WRITES) for each in known.values()}
    frozen = {name for path in LOGS for entry in read_log(path).entries for name in succeeded_in(entry)}
    missing = sorted(declared - frozen)
    assert not missing, f"No frozen log has {', '.join(missing)}. {HOW_TO_FREEZE}"
