"""
Check that a member that restarts from snapshots cannot be told apart from one that has applied the whole log.

Snapshots omit the derived indexes, so each index is built in two ways: by the commands, and by `Kind.load`. If the two
ever differ, the members give different replies to the same log.
"""

from __future__ import annotations

import random
from contextlib import suppress
from typing import Any

import pytest

from coordlib.cbor import encode
from coordlib.errors import CoordError
from coordlib.machine.commands import (
    COMMANDS,
    CONDITIONS,
    QUERIES,
    WRITES,
    Command,
    Part,
    Query,
    decode_reply,
    is_success,
    pack_entry,
)
from coordlib.machine.consequences import Applied
from coordlib.machine.limits import Limits
from coordlib.machine.locks import Locks
from coordlib.machine.machine import KINDS, Machine
from coordlib.machine.maps import Maps
from coordlib.machine.members import MemberRegistry
from coordlib.machine.sessions import Sessions
from coordlib.machine.transaction_replies import TxStatus
from coordlib.machine.transactions import Transactions
from tests.support.completeness import check_complete
from tests.support.harnesses.machine import MachineDriver, restore, snapshot
from tests.support.harnesses.random_requests import ARGUMENTS, RandomRequests

SEEDS = 90
STEPS = 150
DECLARED = {each.name for known in (COMMANDS, CONDITIONS, WRITES, QUERIES) for each in known.values()}
ARGUMENTS_TABLE = "ARGUMENTS in tests/support/harnesses/random_requests.py"

# Many derived values matter only at a limit. Each history uses about half of these.
LOW_LIMITS = {
    "state_size_bytes_max": 3000,
    "reserve_size_bytes": 400,
    "maps_max": 2,
    "update_pairs_max": 2,
    "sessions_max": 3,
    "replies_max": 3,
    "replies_size_bytes_max": 300,
    "acquisitions_max": 8,
    "session_acquisitions_max": 3,
    "lock_waiters_max": 2,
    "ids_window_ms_max": 2000,
    "id_workers_max": 6,
    "tx_lifetime_ms": 1500,
    "tx_retention_ms": 1000,
    "tx_outcomes_max": 2,
    "tx_finished_max": 2,
    "services_max": 3,
    "session_services_max": 2,
    "counters_max": 2,
    "history_size_bytes_max": 2000,
    "history_changes_max": 4,
    "history_age_ms_max": 1000,
    "session_keys_max": 1,
}


class Twins:
    """
    A machine that keeps running and a twin that keeps restarting, which receive the same random history.

    Attributes:
        succeeded: The names of the commands, conditions, writes and queries that have succeeded.
    """

    def __init__(self, seed: int) -> None:
        self.seed = seed
        self.rng = random.Random(seed)
        limits = {name: value for name, value in LOW_LIMITS.items() if self.rng.random() < 0.5}
        self.driver = MachineDriver(Limits(**limits))
        self.driver.now_ms = 1_000_000
        self.machine = self.driver.machine
        self.twin = restore(snapshot(self.machine), Machine(events=self.driver.events))
        self.requests = RandomRequests(self.rng, self.driver)
        self.succeeded: set[str] = set()

    def run(self) -> None:
        rng = self.rng
        # A history concentrates on a few kinds, and favours some commands, so that it reaches their deeper states.
        kinds = {KINDS[self.seed % len(KINDS)], rng.choice(KINDS), rng.choice([Locks, Transactions, None])}
        everywhere = (Sessions.open, Sessions.expire, MemberRegistry.log_time, Transactions.decide, Transactions.pin)
        commands = [each for _, each in sorted(COMMANDS.items()) if each.kind in kinds or each in everywhere]
        weights = [rng.choice((1, 3, 9)) if each.kind in kinds else 1 for each in commands]
        queries = [each for _, each in sorted(QUERIES.items()) if each.kind in kinds] or [Transactions.is_alive]
        for command in rng.choices(commands, weights, k=STEPS):
            self.driver.now_ms += rng.choice((0, 1, 20, 400))
            self._send(command if len(self.machine.sessions) else Sessions.open)
            self._ask(rng.choice(queries))
            if rng.random() < 0.03:
                _, entry = rng.choice(self.driver.log[-5:])
                self._apply("a repeated entry", entry)
            if rng.random() < 0.1:
                self._restart_twin()
        self._restart_twin()

    def _send(self, command: Command[...]) -> None:
        session = self.requests.session() if command.needs_session else 0
        self.requests.sender = session
        sequence = self.driver.sequences.get(session, 0) + 1
        self.driver.sequences[session] = sequence
        acknowledged = self.rng.choice((0, sequence, sequence))
        part = self.requests.of(command)
        data = encode((self.requests.guard(), *part) if self.rng.random() < 0.03 else part)
        with suppress(CoordError):
            self.machine.check(session, sequence, acknowledged, data)  # only a leader does this, which fills caches
        applied = self._apply(command.name, pack_entry(self.driver.now_ms, session, sequence, acknowledged, data))
        if is_success(applied.reply):
            self.succeeded.add(command.name)
            self.requests.learn(part, applied)
            if command is Transactions.decide:
                self._note_decision(part, applied)

    def _note_decision(self, decide: Part, applied: Applied) -> None:
        if decode_reply(applied.reply) == [TxStatus.COMMITTED, "", self.driver.index, 0, -1]:
            conditions, writes, _ = decide[-3:]
            self.succeeded.update(CONDITIONS[number].name for number, *_ in conditions)
            self.succeeded.update(WRITES[number].name for number, *_ in writes)

    def _apply(self, what: str, entry: bytes) -> Applied:
        applied = self.driver.entry(entry)
        self._compare(f"the reply or consequences of {what}", applied, self.twin.apply(self.driver.index, entry))
        return applied

    def _ask(self, query: Query[...]) -> None:
        data = encode(self.requests.of(query))
        reply = self.machine.query(data)
        self._compare(f"the answer to {query.name}", reply, self.twin.query(data))
        if query.is_pending is not None:
            self._compare(
                f"waiting for {query.name}",
                self.machine.query_unless_pending(data),
                self.twin.query_unless_pending(data),
            )
        if is_success(reply):
            self.succeeded.add(query.name)
        for machine in (self.machine, self.twin):
            machine.close_cursors()  # they are local by design, and keep old revisions readable

    def _restart_twin(self) -> None:
        data = snapshot(self.twin)
        self._compare("the state", snapshot(self.machine), data)
        self.twin = restore(data, Machine(events=self.driver.events))
        self._compare("what the node reads", read_as_node(self.machine), read_as_node(self.twin))
        self.machine.check_invariants()
        self.twin.check_invariants()

    def _compare(self, what: str, of_machine: object, of_twin: object) -> None:
        assert of_machine == of_twin, f"seed {self.seed}, entry {self.driver.index}: the twins differ in {what}"


def read_as_node(machine: Machine) -> dict[str, Any]:
    """Return the values that a node reads without a query, for its timers, notices and metrics."""
    sessions = list(machine.sessions.live())
    return {
        "sessions": sessions,
        "breaks": [sorted(machine.kind(Locks).unconfirmed_breaks(live.session)) for live in sessions],
        "due": [machine.kind(Locks).due_ms(), machine.kind(Maps).due_ms()],
        "quotas": machine.quotas(),
        "counters": [machine.kind(kind).counters() for kind in KINDS],
    }


def test_every_declaration_has_random_arguments() -> None:
    check_complete(required=DECLARED, listed=[each.name for each in ARGUMENTS], where=ARGUMENTS_TABLE)


@pytest.mark.slow
def test_a_twin_that_restarts_from_snapshots_agrees_on_every_command_and_query(monkeypatch: pytest.MonkeyPatch) -> None:
    # Like a cursor, the overflow is local and keeps old revisions readable. `test_full_history` restarts with one.
    monkeypatch.setattr("coordlib.machine.history_overflow.AGE_MS_MAX", -1)
    succeeded: set[str] = set()
    for seed in range(SEEDS):
        twins = Twins(seed)
        twins.run()
        succeeded |= twins.succeeded
    assert succeeded == DECLARED, f"{sorted(DECLARED - succeeded)} never succeeded: improve {ARGUMENTS_TABLE}"
