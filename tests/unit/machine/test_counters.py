"""Tests of counters in the state machine: quotas, the 64-bit range, transactions and snapshots."""

from __future__ import annotations

import pytest

from coordlib.errors import QuotaExceeded, RemoteProtocolError
from coordlib.machine.counters import Counters
from coordlib.machine.transaction_replies import TxStatus
from coordlib.machine.transactions import Transactions
from tests.support.harnesses.machine import MachineDriver, ready, restore, snapshot

HITS = b"hits"
MAX = (1 << 63) - 1


def value(driver: MachineDriver, name: bytes = HITS) -> int:
    (found,) = driver.ask(Counters.value.encode(name))
    assert isinstance(found, int)
    return found


def test_a_counter_at_zero_does_not_count_towards_the_quota() -> None:
    driver, session = ready(counters_max=1)
    driver.run(session, Counters.add.encode(HITS))
    assert driver.refusal(session, Counters.add.encode(b"other"), QuotaExceeded).limit == "counters_max"
    driver.run(session, Counters.add.encode(HITS, -1))
    assert driver.machine.counters["state_bytes"] == 0
    assert driver.run(session, Counters.add.encode(b"other")) == [1]


@pytest.mark.parametrize(("start", "amount"), [(MAX, 1), (-MAX - 1, -1), (MAX - 5, MAX)])
def test_a_value_beyond_64_bits_is_refused(start: int, amount: int) -> None:
    driver, session = ready()
    driver.run(session, Counters.set.encode(HITS, start))
    driver.refusal(session, Counters.add.encode(HITS, amount), QuotaExceeded, "64 bits")
    writes = [Counters.increase.part(HITS, amount)]
    assert driver.run(session, Transactions.decide.encode(b"", writes=writes))[:2] == [TxStatus.ABORTED, "quota"]
    assert value(driver) == start
    with pytest.raises(RemoteProtocolError):
        driver.run(session, Counters.add.encode(HITS, MAX + 1))


def test_transactions_that_add_do_not_conflict_and_those_that_read_do() -> None:
    driver, session = ready()
    add = Counters.increase.part(HITS, 1)
    read = Counters.equals.part(HITS, 0)
    assert driver.run(session, Transactions.decide.encode(b"", writes=[add, add]))[0] == TxStatus.COMMITTED
    assert driver.run(session, Transactions.decide.encode(b"", writes=[add]))[0] == TxStatus.COMMITTED
    assert value(driver) == 3
    late = driver.run(session, Transactions.decide.encode(b"", conditions=[read], writes=[add]))
    assert late[:2] == [TxStatus.ABORTED, "conflict"]
    driver.run(session, Transactions.decide.encode(b"", writes=[Counters.replace.part(HITS, 10), add]))
    assert driver.ask(Transactions.read.encode((), Counters.value.part(HITS)))[2:] == [11]


def test_counters_are_included_in_snapshots_and_the_digest() -> None:
    driver, session = ready()
    before = driver.machine.digest()
    driver.run(session, Counters.set.encode(HITS, -7))
    assert before != driver.machine.digest()
    driver.machine = restore(snapshot(driver.machine))
    assert value(driver) == -7
    driver.machine.check_invariants()


def test_the_listing_has_the_counters_that_are_not_0_in_pages() -> None:
    driver, session = ready()
    for name, value in ((b"c", 3), (b"a", -1), (b"b", 0), (b"d", 4)):
        driver.run(session, Counters.set.encode(name, value))
    assert driver.ask(Counters.listing.encode(None, 2)) == [[[b"a", -1], [b"c", 3]], True]
    assert driver.ask(Counters.listing.encode(b"c", 2)) == [[[b"d", 4]], False]
