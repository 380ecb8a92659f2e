"""Tests of key expiry and atomic addition in maps. A key can expire after a TTL or when its session ends."""

from __future__ import annotations

import random
from typing import Any

import pytest

from coordlib.cbor import encode
from coordlib.errors import QuotaExceeded, UsageError
from coordlib.machine.maps import TIDY_KEYS_MAX, Maps
from coordlib.machine.sessions import Sessions
from coordlib.machine.transactions import Transactions
from tests.support.harnesses.machine import MachineDriver, ready, restore, snapshot

M = b"m"
FOREVER_MS = 1 << 40


def put(key: bytes, ttl_ms: int | None = None, ends_with_session: bool = False) -> bytes:
    return Maps.put_expiring.encode(M, key, b"v", ttl_ms, ends_with_session)


def keys(driver: MachineDriver) -> list[Any]:
    return driver.ask(Maps.scan.encode(M, is_keys_only=True))[2]  # type: ignore[no-any-return]


def tidy(driver: MachineDriver) -> int:
    """Apply `Maps.tidy` until no work is due, as the leader does. Return the number of commands applied."""
    count = 0
    while (due_ms := driver.machine.kind(Maps).due_ms()) is not None and due_ms <= driver.now_ms:
        driver.run(0, Maps.tidy.encode())
        driver.machine.check_invariants()
        count += 1
    return count


def test_a_key_expires_exactly_one_ttl_after_its_last_put() -> None:
    driver, session = ready()
    driver.run(session, put(b"k", 100))
    driver.now_ms += 60
    driver.run(session, put(b"k", 100))
    driver.now_ms += 99
    assert tidy(driver) == 0
    driver.run(0, Maps.tidy.encode())
    assert keys(driver) == [b"k"]
    driver.now_ms += 1
    assert tidy(driver) == 1
    assert keys(driver) == []
    assert driver.machine.counters["keys_ending"] == 0
    _, found = driver.ask(Maps.changes.encode(M, 3))
    assert [(change[1], change[3], change[4]) for change in found] == [(driver.index, b"k", None)]


def test_once_per_keys_expire_ahead_of_a_backlog_of_application_keys() -> None:
    driver, session = ready()
    driver.run(session, Maps.update.encode(M, {b"%d" % n: b"" for n in range(TIDY_KEYS_MAX)}, 10))
    driver.run(session, Maps.put_expiring.encode(b"coordlib.once_per", b"k", b"", 20, False))
    assert driver.machine.kind(Maps).due_ms() == driver.now_ms + 10
    driver.now_ms += 20
    driver.run(0, Maps.tidy.encode())
    assert driver.ask(Maps.size.encode(b"coordlib.once_per")) == [0]
    assert tidy(driver) == 1


def test_an_ephemeral_key_is_deleted_when_its_session_closes_or_expires() -> None:
    driver = MachineDriver()
    one, two, three = driver.open(), driver.open(), driver.open()
    for session, key in ((one, b"1"), (two, b"2"), (three, b"3")):
        driver.run(session, put(key, FOREVER_MS, True))
    driver.run(two, put(b"taken over", None, True))
    driver.run(three, put(b"taken over", None, True))
    driver.run(one, Sessions.close.encode())
    assert keys(driver) == [b"2", b"3", b"taken over"]
    driver.machine = restore(snapshot(driver.machine))
    driver.run(0, Sessions.expire.encode([two]))
    assert keys(driver) == [b"3", b"taken over"]
    driver.run(0, Sessions.expire.encode([three]))
    assert (keys(driver), driver.machine.counters["keys_ending"]) == ([], 0)
    driver.machine.check_invariants()


@pytest.mark.parametrize(
    "change",
    [
        Maps.put.encode(M, b"k", b"v"),
        put(b"k"),
        Maps.update.encode(M, {b"k": b"w"}),
        Maps.compare_and_set.encode(M, b"k", b"v", b"w"),
        Transactions.decide.encode(b"", 10_000, writes=[Maps.put_key.part(M, b"k", b"w")]),
    ],
)
def test_an_ordinary_write_makes_an_expiring_key_permanent(change: bytes) -> None:
    driver = MachineDriver()
    owner, other = driver.open(), driver.open()
    driver.run(owner, put(b"k", 100, True))
    driver.run(other, change)
    assert driver.machine.counters["keys_ending"] == 0
    driver.now_ms += 1000
    driver.run(0, Maps.tidy.encode())
    driver.run(owner, Sessions.close.encode())
    assert keys(driver) == [b"k"]


def test_a_write_that_changes_nothing_keeps_the_expiry() -> None:
    driver, session = ready()
    driver.run(session, put(b"k", 100))
    driver.run(session, Maps.setdefault.encode(M, b"k", b"w"))
    driver.run(session, Maps.compare_and_set.encode(M, b"k", b"other", b"w"))
    driver.now_ms += 100
    assert (tidy(driver), keys(driver)) == (1, [])


def test_clearing_a_large_map_frees_its_expiry_records_before_they_are_due() -> None:
    driver, session = ready(update_pairs_max=2)
    for number in range(TIDY_KEYS_MAX + 1):
        driver.run(session, put(b"%d" % number, 1_000_000))
    driver.run(session, Maps.clear.encode(M))
    driver.run(session, put(b"0", 100))
    driver.machine = restore(snapshot(driver.machine))
    assert (tidy(driver), driver.machine.counters["keys_ending"]) == (2, 1)
    driver.now_ms += 100
    assert (tidy(driver), driver.machine.counters["state_bytes"]) == (1, 0)


def test_an_old_expiry_does_not_delete_a_recreated_key() -> None:
    """Clearing a large map leaves its keys' expiry records behind. They must not affect keys created later."""
    driver, session = ready(update_pairs_max=2)
    for number in range(5):
        driver.run(session, put(b"%d" % number, 100, True))
    driver.run(session, Maps.delete.encode(M, b"3"))
    driver.run(session, Maps.clear.encode(M))
    driver.run(session, Maps.put.encode(M, b"0", b"v"))
    driver.run(session, put(b"1", 200))
    driver.run(session, Maps.add.encode(M, b"2", 1))
    driver.machine = restore(snapshot(driver.machine))
    driver.now_ms += 100
    assert (tidy(driver), keys(driver)) == (1, [b"0", b"1", b"2"])
    driver.now_ms += 100
    assert (tidy(driver), keys(driver)) == (1, [b"0", b"2"])
    driver.run(session, Sessions.close.encode())
    assert (keys(driver), driver.machine.counters["keys_ending"]) == ([b"0", b"2"], 0)


def test_keys_expire_in_small_batches_with_the_earliest_first() -> None:
    driver, session = ready()
    order = list(range(3 * TIDY_KEYS_MAX))
    random.Random(1).shuffle(order)
    for number in order:
        driver.run(session, put(b"%04d" % number, 1000 + number), acknowledged=driver.sequences.get(session, 0))
    driver.now_ms += 2000
    driver.run(0, Maps.tidy.encode())
    assert keys(driver) == [b"%04d" % number for number in range(TIDY_KEYS_MAX, 3 * TIDY_KEYS_MAX)]
    assert tidy(driver) == 2


def test_a_ttl_can_be_renewed_when_the_state_is_full() -> None:
    driver, session = ready(state_size_bytes_max=450)
    driver.run(session, put(b"k", 100))
    with pytest.raises(QuotaExceeded):
        driver.machine.check(session, 2, 0, put(b"j", 100))
    driver.run(session, put(b"k", 100))


def test_add_treats_a_missing_key_as_zero_and_keeps_an_existing_ttl() -> None:
    driver, session = ready()
    assert driver.run(session, Maps.add.encode(M, b"k", 5)) == [5, 2]
    assert driver.run(session, Maps.add.encode(M, b"k", -7)) == [-2, 3]
    assert driver.ask(Maps.get.encode(M, b"k")) == [encode(-2)]
    driver.run(session, Maps.put_expiring.encode(M, b"brief", encode(1 << 40), 100, True))
    driver.now_ms += 50
    assert driver.run(session, Maps.add.encode(M, b"brief", 1))[0] == (1 << 40) + 1
    driver.now_ms += 50
    assert (tidy(driver), keys(driver)) == (1, [b"k"])


@pytest.mark.parametrize("value", [encode("1"), encode(1.0), encode(True), encode(None), b"", b"\xff"])
def test_adding_to_a_value_that_is_not_an_int_is_refused(value: bytes) -> None:
    driver, session = ready()
    driver.run(session, Maps.put.encode(M, b"k", value))
    driver.refusal(session, Maps.add.encode(M, b"k", 1), UsageError, "not an int")
    assert driver.ask(Maps.get.encode(M, b"k")) == [value]


def test_a_sum_beyond_64_bits_is_refused() -> None:
    driver, session = ready()
    driver.run(session, Maps.add.encode(M, b"k", (1 << 63) - 1))
    with pytest.raises(QuotaExceeded, match="64 bits"):
        driver.run(session, Maps.add.encode(M, b"k", 1))
