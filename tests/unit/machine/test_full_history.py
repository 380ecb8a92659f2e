"""Tests of a history that many maps have filled: watches keep their changes, and all versions trim it alike."""

from __future__ import annotations

import hashlib
import random
from collections.abc import Iterator
from typing import Any

import pytest

from coordlib.errors import RevisionCompacted
from coordlib.machine.history import History
from coordlib.machine.history_overflow import AGE_MS_MAX, FETCH_MS
from coordlib.machine.maps import Maps
from coordlib.machine.transactions import Transactions
from tests.support.harnesses.machine import MachineDriver, ready, restore, snapshot

LIMIT_BYTES = 256 * 1024
MAPS = 100  # which leaves each of them room for ten changes
WATCHED = b"prices"


class FullMachine:
    """A machine whose history and overflow have just been filled by `MAPS` maps."""

    def __init__(self) -> None:
        self.driver, self._session = ready(history_size_bytes_max=LIMIT_BYTES)
        self.write_to_other_maps(rounds=5)

    def run(self, command: bytes) -> int:
        """Apply a command, and return the revision before it."""
        self.driver.run(self._session, command, acknowledged=self.driver.sequences.get(self._session, 0))
        histories = self.driver.machine.kind(Maps).histories
        assert histories.size_bytes <= LIMIT_BYTES
        assert histories.overflow.size_bytes <= LIMIT_BYTES
        return self.driver.index - 1

    def update(self, name: bytes, count: int) -> int:
        return self.run(Maps.update.encode(name, {b"%d" % key: b"v" for key in range(count)}))

    def write_to_other_maps(self, rounds: int) -> None:
        """Write a little more than half of the limit in each round."""
        for number in range(rounds * MAPS):
            self.update(b"tenant %d" % (number % MAPS), 5)

    def count_changes(self, since: int, name: bytes = WATCHED) -> int:
        self.driver.machine.check_invariants()
        _, rows = self.driver.ask(Maps.changes.encode(name, since))
        return len(rows)


@pytest.fixture
def full() -> FullMachine:
    return FullMachine()


def test_a_write_of_nearly_the_whole_limit_can_be_watched_and_undone(full: FullMachine) -> None:
    full.driver.now_ms += FETCH_MS
    before = full.update(WATCHED, 900)
    assert full.count_changes(before) == 900
    assert full.driver.ask(Maps.past_size.encode(WATCHED, before)) == [0]


def test_a_write_outlasts_the_older_changes_of_a_bulk_import_into_many_maps(full: FullMachine) -> None:
    before = full.update(WATCHED, 50)
    full.write_to_other_maps(rounds=1)
    assert full.count_changes(before) == 50


@pytest.mark.slow
@pytest.mark.parametrize("busy_maps", [1, 2, 10])
def test_busy_maps_push_out_only_their_own_changes(full: FullMachine, busy_maps: int) -> None:
    before = full.update(WATCHED, 50)
    for number in range(40):
        full.update(b"busy %d" % (number % busy_maps), 100)
    assert full.count_changes(before) == 50
    with pytest.raises(RevisionCompacted):
        full.count_changes(before, b"busy 0")


def test_discarding_the_history_of_an_emptied_map_interrupts_no_watch(full: FullMachine) -> None:
    before = full.run(Maps.put.encode(WATCHED, b"k", bytes(2000)))
    full.run(Maps.delete.encode(WATCHED, b"k"))
    for number in range(MAPS):
        full.update(b"new tenant %d" % number, 5)
    assert full.driver.machine.kind(Maps).forgotten > before
    assert full.count_changes(before) == 2
    assert full.count_changes(before, b"still empty") == 0

    full.update(WATCHED, 1)
    full.update(b"still empty", 1)
    assert full.count_changes(before) == 3
    assert full.count_changes(before, b"still empty") == 1


def test_the_overflow_expires(full: FullMachine) -> None:
    before = full.update(WATCHED, 50)
    full.driver.now_ms += AGE_MS_MAX + 1
    full.update(b"another", 10)
    with pytest.raises(RevisionCompacted):
        full.count_changes(before)


def test_only_lowering_the_limits_of_a_map_frees_its_overflow(full: FullMachine) -> None:
    before = full.update(WATCHED, 50)
    full.run(Maps.keep_history.encode(WATCHED, 1_000_000, None))
    assert full.count_changes(before) == 50
    full.run(Maps.keep_history.encode(WATCHED, 20, None))
    with pytest.raises(RevisionCompacted):
        full.count_changes(before)


def test_trimming_examines_only_the_maps_that_it_changes(full: FullMachine, monkeypatch: pytest.MonkeyPatch) -> None:
    examined: set[History] = set()

    def examine(history: History, attribute: str) -> Any:
        examined.add(history)
        return object.__getattribute__(history, attribute)

    monkeypatch.setattr(History, "__getattribute__", examine)
    full.update(b"tenant 0", 3)
    full.driver.machine.kind(Maps).due_ms()
    full.driver.run(0, Maps.tidy.encode())
    assert 0 < len(examined) < MAPS // 10


def apply_random_writes(seed: int, restart_every: int) -> Iterator[tuple[MachineDriver, bytes]]:
    """Write to a machine that is always at its limits, and yield its driver and the reply after each command."""
    rng = random.Random(seed)
    driver, session = ready(history_size_bytes_max=6000, history_age_ms_max=4000, maps_max=4, update_pairs_max=6)
    for step in range(1, 401):
        driver.now_ms += rng.choice((0, 1, 200))
        name = b"%d" % min(rng.randrange(16), rng.randrange(16))
        present = rng.choice([name, *sorted(driver.machine.kind(Maps).maps)])
        pairs = {b"%d" % rng.randrange(8): bytes(rng.choice((1, 1, 900))) for _ in range(rng.randint(1, 6))}
        is_unchanged = Maps.range_is_at.part(present, max(0, driver.index - rng.randrange(12)), b"7")
        commands = {
            Maps.update.encode(name, pairs): 6,
            Maps.update.encode(present, pairs): 6,
            Maps.clear.encode(present): 5,
            Maps.keep_history.encode(name, rng.choice((None, None, 0, 5)), None): 1,
            Transactions.decide.encode(b"", conditions=[is_unchanged]): 4,
            Maps.tidy.encode(): 2,
        }
        (command,) = rng.choices(list(commands), list(commands.values()))
        applied = driver.apply(0 if command == Maps.tidy.encode() else session, command, acknowledged=step // 2)
        if step % restart_every == 0:
            driver.machine = restore(snapshot(driver.machine))
        yield driver, applied.reply


def digest_of_runs(seeds: int, restart_every: int) -> str:
    digest = hashlib.sha256()
    for seed in range(seeds):
        for driver, reply in apply_random_writes(seed, restart_every):
            digest.update(reply + repr(driver.machine.kind(Maps).due_ms()).encode())
            if driver.index % 10 == 0:
                digest.update(driver.machine.digest())
    return digest.hexdigest()[:16]


@pytest.mark.slow
@pytest.mark.parametrize("restart_every", [7, 1000])
def test_replies_and_snapshots_are_those_of_version_0_4_whatever_the_overflow_holds(restart_every: int) -> None:
    """Version 0.4.0 produced the digest. If it changes, members of different versions no longer agree."""
    assert digest_of_runs(5, restart_every) == "b96d84dbd55134d0"


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(3))
def test_a_watch_gets_either_every_change_or_an_error(seed: int) -> None:
    past: dict[int, dict[bytes, dict[bytes, bytes]]] = {}
    rng = random.Random(seed)
    from_overflow = 0
    for driver, _ in apply_random_writes(seed, restart_every=150):
        driver.machine.check_invariants()
        maps = driver.machine.kind(Maps)
        past[driver.index] = {name: dict(table.items()) for name, table in maps.maps.items()}
        since = rng.choice(list(past)[-40:])
        for name in sorted(past[since].keys() | maps.maps.keys()):
            history = maps.histories.by_name.get(name)
            is_replicated = since >= (maps.forgotten if history is None else history.compacted)
            try:
                _, rows = driver.ask(Maps.changes.encode(name, since))
            except RevisionCompacted:
                assert not is_replicated
                continue
            from_overflow += not is_replicated
            content = dict(past[since].get(name, {}))
            for *_, key, new, old in rows:
                assert content.pop(key, None) == old
                if new is not None:
                    content[key] = new
            assert content == past[driver.index].get(name, {})
    assert from_overflow > 50
