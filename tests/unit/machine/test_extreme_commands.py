"""Check that no single command leaves the cluster permanently unusable, however extreme its arguments are.

The arguments are derived from the annotations of each command, so a new command is covered without a change here. After
the command, the state goes through a snapshot or a restore from a backup, and must then serve an ordinary workload.
"""

from __future__ import annotations

import logging
import random
from collections.abc import Mapping, Sequence
from contextlib import suppress
from inspect import signature
from typing import Annotated, Any, get_args, get_origin

import pytest

from coordlib.cbor import encode
from coordlib.errors import CoordError
from coordlib.machine.commands import (
    COMMANDS,
    CONDITIONS,
    WRITES,
    Command,
    ConditionPart,
    Declared,
    WritePart,
    check_of,
)
from coordlib.machine.counters import Counters
from coordlib.machine.id_arguments import DEFAULT_EPOCH_MS, GeneratorLayout, LayoutFields
from coordlib.machine.ids import IdWindows
from coordlib.machine.limits import Limits
from coordlib.machine.locks import Locks
from coordlib.machine.maps import Maps
from coordlib.machine.members import MemberRegistry
from coordlib.machine.services import Services
from coordlib.machine.sessions import Sessions
from coordlib.machine.stream_events import StoredEvent
from coordlib.machine.streams import ANY, Streams
from coordlib.machine.transaction_replies import TxStatus
from coordlib.machine.transactions import LEAD_MS_MAX, Transactions
from coordlib.node.process.restore import skip_ahead
from coordlib.txn.gtid import BranchName, GtidMinter, join_gtid
from tests.support.harnesses.machine import MachineDriver, restore, snapshot

log = logging.getLogger(__name__)

LIMITS = Limits()
HOUR_MS = 3_600_000
START_MS = DEFAULT_EPOCH_MS + 10_000 * HOUR_MS
NAME = b"shared"  # used for every object, by both the extreme command and the workload
LAYOUT = GeneratorLayout(41, 12, 10, 1, 0, 1)
GTID = join_gtid(START_MS, 1, 0)

EDGES = [(1 << bits) + step for bits in (8, 16, 31, 32, 48, 53, 62, 63) for step in (-1, 0)]
TIMES = [START_MS + sign * hours * HOUR_MS for sign in (-1, 1) for hours in (0, 1, 8000, 1_000_000)]
NUMBERS = [*EDGES, *TIMES, *LIMITS, -1, -2, -(1 << 63), 62, 63, 10_000]
SIZES = [0, 1, 16, 64, LIMITS.name_size_bytes_max, LIMITS.key_size_bytes_max, LIMITS.value_size_bytes_max]
BYTES = [*[byte * size for byte in (b"\0", b"\xff") for size in SIZES], b"coordlib.election", encode(1 << 62)]
TEXTS = ["", "\0", "\n", "x" * LIMITS.name_size_bytes_max, "\U0010ffff" * (LIMITS.name_size_bytes_max // 4)]

# The first list of each type has values that exist in the state, without which most commands would have no effect.
VALUES: dict[Any, tuple[Sequence[Any], Sequence[Any]]] = {
    int: ([0, 0, 1, 1, 2], NUMBERS),
    bytes: ([NAME, NAME, NAME, GTID], BYTES),
    str: (["a", "b"], TEXTS),
    bool: ([False], [True]),
}

SENDABLE = [declared for declared in COMMANDS.values() if not declared.is_internal]


class Arguments:
    """Generates random arguments that satisfy a command's type annotations."""

    def __init__(self, rng: random.Random) -> None:
        self._rng = rng
        self._may_be_long = True  # at most one long list per command, because nested ones would be too large

    def of(self, declared: Declared[..., Any]) -> list[Any]:
        """Return a list that holds the opcode of the operation `declared`, followed by random arguments for it."""
        parameters = list(signature(declared.function).parameters.values())
        declared_parameters = parameters[len(parameters) - len(declared.checks) :]
        return [declared.number, *[self._accepted(each.annotation) for each in declared_parameters]]

    def _accepted(self, hint: Any) -> Any:
        check = check_of(hint)
        candidates = (self._draw(hint) for _ in range(1000))
        if get_args(hint)[:1] == (int,) and self._rng.random() < 0.3:
            candidates = (number for number in sorted(NUMBERS, reverse=True))  # the largest that is accepted
        for value in candidates:
            with suppress(CoordError):
                check(value, LIMITS)
                return value
        raise AssertionError(f"no value was found for {hint}: add one to VALUES")

    def _draw(self, hint: Any, length_max: int = 256) -> Any:
        rng, origin, parts = self._rng, get_origin(hint), get_args(hint)
        if hint in (ConditionPart, WritePart):
            return self.of(rng.choice(list((CONDITIONS if hint == ConditionPart else WRITES).values())))
        if hint == LayoutFields:
            return [rng.choice((usual, self._draw(int))) for usual in LAYOUT]
        if origin is Annotated:
            return self._draw(parts[0], getattr(LIMITS, parts[1]) if isinstance(parts[1], str) else length_max)
        if origin is tuple:
            return [self._accepted(part) for part in parts]
        if origin is Mapping:
            return {self._accepted(parts[0]): self._accepted(parts[1]) for _ in range(rng.randrange(3))}
        if origin is Sequence:
            if self._may_be_long and rng.random() < 0.05:
                self._may_be_long = False
                item = self._accepted(parts[0])
                return [item] * min(length_max, LIMITS.entry_size_bytes_max // len(encode(item)))
            return [self._accepted(parts[0]) for _ in range(rng.choice((0, 0, 1, 1, 2)))]
        if type(None) in parts:
            return None if rng.random() < 0.3 else self._accepted(parts[0])
        return rng.choice(rng.choice(VALUES[hint]))


def populate(driver: MachineDriver, session: int) -> None:
    """Create one object of every kind. The lock gets token 1, and the id generator gets worker 0 and lease 1."""
    for command in (
        Locks.acquire.encode(NAME),
        Locks.acquire.encode(NAME),
        Maps.put_expiring.encode(NAME, NAME, encode(1), HOUR_MS, False),
        Counters.add.encode(NAME),
        IdWindows.lease.encode(NAME, LAYOUT, LIMITS.ids_window_ms_max),
        Streams.append.encode(NAME, ANY, [(GTID, "a", b"", b"")], 1),
        Services.register.encode("a", "b"),
        Transactions.decide.encode(GTID, participants=[("a", "b", NAME)]),
    ):
        driver.run(session, command)


def settle(driver: MachineDriver, session: int) -> None:
    """Expire the session, advance the clock by two hours, and run the leader's clean-up commands."""
    driver.run(0, Sessions.expire.encode([session]))
    driver.now_ms += 2 * HOUR_MS
    for kind, tidy in ((driver.machine.kind(Locks), Locks.tidy), (driver.machine.kind(Maps), Maps.tidy)):
        for _ in range(100):
            if (due_ms := kind.due_ms()) is None or due_ms > driver.now_ms:
                break
            driver.run(0, tidy.encode())
        else:
            raise AssertionError(f"{tidy.name} never finishes its work")


def run_workload(driver: MachineDriver) -> None:
    """Break the lock in case it is still held, and then use every feature as an application would."""
    session = driver.open()

    def run(command: bytes) -> list[Any]:
        driver.machine.check(session, driver.sequences.get(session, 0) + 1, 0, command)
        return driver.run(session, command)

    run(Locks.seize.encode(NAME))
    is_granted, token, _ = run(Locks.acquire.encode(NAME))
    assert is_granted

    run(Maps.put.encode_guarded((NAME, token), NAME, NAME, b"value"))
    assert driver.ask(Maps.get.encode(NAME, NAME))[0] == b"value"
    run(Counters.set.encode(NAME, 0))
    assert run(Counters.add.encode(NAME)) == [1]
    assert run(Services.register.encode("a", "b")) == [True]

    for name in (NAME, b"new"):
        worker, lease, begin, until, *_ = run(IdWindows.lease.encode(name, LAYOUT, 1000))
        assert begin < until < LAYOUT.units_max // 2
        run(IdWindows.renew.encode(name, worker, lease, 1000))

    version, *_ = run(Streams.append.encode(NAME, ANY, [(bytes(16), "Placed", b"data", b"")]))
    *_, (event,) = driver.ask(Streams.read.encode(NAME, version - 1))
    assert StoredEvent.unpack(event).data == b"data"

    # The branch of an exported transaction has the deadline in its name.
    now_ms, lifetime_ms, horizon_ms = driver.ask(Transactions.clock.encode())
    gtid, deadline_ms = GtidMinter().mint(max(now_ms, horizon_ms), session), now_ms + lifetime_ms
    branch = BranchName(bytes(5), bytes(2), 0, execution=1, deadline_ms=deadline_ms).pack()
    writes = [Maps.put_key.part(NAME, NAME, b"committed")]
    decide = Transactions.decide.encode(gtid, deadline_ms, [("db", "a", branch)], [(NAME, token)], [], writes)
    assert run(decide)[0] == TxStatus.COMMITTED
    assert run(Transactions.forget.encode([(gtid, branch)])) == [1]
    run(Sessions.close.encode())


def attack(declared: Command[...], seed: int) -> None:
    rng = random.Random(f"{declared.name} {seed}")
    driver = MachineDriver()
    driver.now_ms = START_MS
    session = driver.open()
    populate(driver, session)
    if rng.random() < 0.5:
        driver.run(0, MemberRegistry.log_time.encode(-HOUR_MS))  # the date is corrected backwards

    arguments = Arguments(rng).of(declared)
    log.warning("seed %d: %.500r", seed, arguments)  # shown after a failure
    sender, command = session if declared.needs_session else 0, encode(arguments)
    with suppress(CoordError):
        driver.machine.check(sender, driver.last(session) + 1, 0, command)
    # Apply the command even if the check refused it, because the state may change after a check.
    driver.apply(sender, command)
    driver.machine.check_invariants()

    saved = snapshot(driver.machine, 1 << 20)
    restore(saved, driver.machine, 1 << 20)
    assert snapshot(driver.machine, 1 << 20) == saved
    if rng.random() < 0.5:
        skip_ahead(driver.machine, START_MS + HOUR_MS)
        driver.index = driver.machine.applied_index
    settle(driver, session)
    run_workload(driver)
    driver.machine.check_invariants()


@pytest.mark.slow
@pytest.mark.parametrize("declared", SENDABLE, ids=lambda declared: declared.name)
@pytest.mark.parametrize("seeds", [range(8), pytest.param(range(8, 1000), marks=pytest.mark.slow)], ids=len)
def test_an_ordinary_workload_succeeds_after_an_extreme_command(declared: Command[...], seeds: range) -> None:
    for seed in seeds:
        attack(declared, seed)


def test_a_shard_can_catch_up_with_one_that_is_as_far_ahead_as_possible() -> None:
    ahead, behind = MachineDriver(), MachineDriver()
    ahead.now_ms, behind.now_ms = START_MS + 500, START_MS
    time_ms = START_MS + 2 * LEAD_MS_MAX
    for shard in (ahead, ahead, behind):
        shard.run(shard.open(), Transactions.catch_up.encode(time_ms))
        time_ms = shard.ask(Transactions.clock.encode())[0]
        assert time_ms == shard.now_ms + LEAD_MS_MAX


def test_one_renewal_cannot_use_up_the_time_of_a_stranded_worker() -> None:
    """
    A single lease renewal must not be able to reserve all remaining timestamps.

    A cluster that is restored from a backup skips every reserved timestamp, so it would have no ids left to mint.
    """
    driver = MachineDriver()
    driver.now_ms = START_MS
    session = driver.open()
    populate(driver, session)
    # Setting the clock back strands the worker: its leased time range now lies in the future.
    driver.run(0, MemberRegistry.log_time.encode(-HOUR_MS))
    driver.run(session, IdWindows.renew.encode(NAME, 0, 1, 1000, LAYOUT.units_max))
    skip_ahead(driver.machine, START_MS + HOUR_MS)
    driver.index = driver.machine.applied_index
    run_workload(driver)
