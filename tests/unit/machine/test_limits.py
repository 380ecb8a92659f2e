"""Check that each limit of the state machine can be reached, and that exceeding it raises an error naming the limit."""

from __future__ import annotations

import re
from collections.abc import Callable
from pathlib import Path
from typing import Any, TypeAlias

import pytest

from coordlib.config.model import Tuning
from coordlib.errors import Overloaded, QuotaExceeded, SessionExpired, UsageError
from coordlib.machine.counters import Counters
from coordlib.machine.ids import IdWindows
from coordlib.machine.limits import ENTRY_OVERHEAD_BYTES, Limits
from coordlib.machine.locks import Locks
from coordlib.machine.maps import PAGE_BYTES_MAX, Maps
from coordlib.machine.services import Services
from coordlib.machine.sessions import OVERLOAD_FACTOR, Sessions
from coordlib.machine.streams import ANY, Streams
from coordlib.machine.transactions import Transactions
from coordlib.quotas import REMEDIES, warnings_of
from tests.support.completeness import check_complete
from tests.support.harnesses.machine import MachineDriver, ready

PAGE_ITEMS_MAX = Tuning().scan_items_max
IDS = (41, 12, 10, 1, 0, 1)
MAP_IS_EMPTY = Maps.range_is_at.part(b"m", 0)
EVENT = (bytes(16), "Placed", b"", b"")
NO_WRITE = Maps.delete_key.part(b"m", b"k")
PUT_OVERHEAD_BYTES = len(Maps.put.encode(b"m", b"k", b"v" * 100)) - 100
KEY_OVERHEAD_BYTES = ENTRY_OVERHEAD_BYTES + 24 + 1  # 24 bytes of revisions and version, 1 for the key `k`

Needs: TypeAlias = Callable[[int], list[bytes]]
"""Given n, returns commands that together use n units of a limit. The last command uses the last unit."""

REFUSED: list[tuple[str, int, Needs]] = [
    ("name_size_bytes_max", 50, lambda n: [Maps.clear.encode(b"n" * n)]),
    ("name_size_bytes_max", 50, lambda n: [Locks.acquire.encode(b"n" * n)]),
    ("name_size_bytes_max", 50, lambda n: [Services.register.encode("n" * n, "host")]),
    ("name_size_bytes_max", 51, lambda n: [Services.register.encode("é" * 25 + "n" * (n - 50), "host")]),
    ("key_size_bytes_max", 50, lambda n: [Maps.delete.encode(b"m", b"k" * n)]),
    ("key_size_bytes_max", 50, lambda n: [Maps.update.encode(b"m", {b"k" * n: b"v"})]),
    ("value_size_bytes_max", 50, lambda n: [Maps.put.encode(b"m", b"k", b"v" * n)]),
    ("value_size_bytes_max", 50, lambda n: [Maps.compare_and_set.encode(b"m", b"k", None, b"v" * n)]),
    ("entry_size_bytes_max", 200, lambda n: [Maps.put.encode(b"m", b"k", b"v" * (n - PUT_OVERHEAD_BYTES))]),
    ("state_size_bytes_max", 1000, lambda n: [Maps.put.encode(b"m", b"k", b"v" * (n - KEY_OVERHEAD_BYTES))]),
    ("maps_max", 3, lambda n: [Maps.put.encode(b"%d" % i, b"k", b"v") for i in range(n)]),
    ("update_pairs_max", 3, lambda n: [Maps.update.encode(b"m", {b"%d" % i: b"" for i in range(n)})]),
    ("acquisitions_max", 3, lambda n: [Locks.acquire.encode(b"%d" % i) for i in range(n)]),
    ("session_acquisitions_max", 3, lambda n: [Locks.acquire.encode(b"%d" % i) for i in range(n)]),
    ("lock_waiters_max", 3, lambda n: [Locks.acquire.encode(b"lock") for _ in range(1 + n)]),
    ("ids_window_ms_max", 50, lambda n: [IdWindows.lease.encode(b"n", IDS, n)]),
    ("id_generators_max", 3, lambda n: [IdWindows.lease.encode(b"%d" % i, IDS, 9) for i in range(n)]),
    (
        "tx_participants_max",
        3,
        lambda n: [Transactions.decide.encode(bytes(16), participants=[("db", "a", b"%d" % i) for i in range(n)])],
    ),
    ("tx_conditions_max", 3, lambda n: [Transactions.decide.encode(b"", conditions=[MAP_IS_EMPTY] * n)]),
    ("tx_conditions_max", 3, lambda n: [Transactions.decide.encode(b"", guards=[(b"lock", 1)] * n)]),
    ("tx_writes_max", 3, lambda n: [Transactions.decide.encode(b"", writes=[NO_WRITE] * n)]),
    ("tx_writes_max", 3, lambda n: [Transactions.decide.encode(b"", otherwise=[NO_WRITE] * n)]),
    ("tx_writes_max", 3, lambda n: [Transactions.forget.encode([(bytes(16), b"x")] * n)]),
    ("session_keys_max", 3, lambda n: [Maps.put_expiring.encode(b"m", b"%d" % i, b"", None, True) for i in range(n)]),
    ("counters_max", 3, lambda n: [Counters.add.encode(b"%d" % i) for i in range(n)]),
    ("append_events_max", 3, lambda n: [Streams.append.encode(b"s", ANY, [EVENT] * n)]),
    (
        "append_events_max",
        3,
        lambda n: [Transactions.decide.encode(b"", writes=[Streams.append_events.part(b"s", [EVENT] * n)])],
    ),
    ("services_max", 3, lambda n: [Services.register.encode(f"{i}", "") for i in range(n)]),
    ("session_services_max", 3, lambda n: [Services.register.encode(f"{i}", "") for i in range(n)]),
]


PER_REQUEST_LIMITS = re.compile(
    "(name|key|value|entry)_size|update_|append_|ids_window|tx_(participants|conditions|writes)"
)
"""No retry can get a request past these limits, so exceeding one is the caller's mistake."""


@pytest.mark.parametrize(("limit", "value", "needs"), REFUSED)
def test_a_limit_can_be_reached_but_not_exceeded(limit: str, value: int, needs: Needs) -> None:
    driver, session = ready(**{limit: value})
    for number, command in enumerate(needs(value), 1):
        driver.machine.check(session, number, 0, command)
        driver.run(session, command)
    driver, session = ready(**{limit: value})
    *allowed, refused = needs(value + 1)
    for command in allowed:
        driver.run(session, command)
    error = driver.refusal(session, refused, UsageError if PER_REQUEST_LIMITS.match(limit) else QuotaExceeded)
    assert (error.details["limit"], error.details["maximum"], error.details["wanted"]) == (limit, value, value + 1)
    driver.machine.check_invariants()


def _prepared(number: int) -> bytes:
    return Transactions.decide.encode(number.to_bytes(16), participants=[("db", "a", b"x")])


SHARED: dict[str, tuple[Callable[[int], bytes], bytes | None]] = {
    "maps_max": (lambda n: Maps.put.encode(b"%d" % n, b"k", b""), Maps.clear.encode(b"0")),
    "counters_max": (lambda n: Counters.add.encode(b"%d" % n), Counters.set.encode(b"0", 0)),
    "acquisitions_max": (lambda n: Locks.acquire.encode(b"%d" % n), Locks.release.encode(b"0", 1)),
    "services_max": (lambda n: Services.register.encode(f"{n}", ""), Services.unregister.encode("0")),
    "sessions_max": (lambda n: Sessions.open.encode(n.to_bytes(16), 1000, ""), Sessions.close.encode()),
    "tx_outcomes_max": (_prepared, Transactions.forget.encode([(bytes(16), b"x")])),
    "id_generators_max": (lambda n: IdWindows.lease.encode(b"%d" % n, IDS, 9), None),
    "id_workers_max": (lambda _: IdWindows.lease.encode(b"n", (41, 0, 20, 1, 1, 1), 9), None),
    "state_size_bytes_max": (lambda n: Maps.put.encode(b"m", b"%d" % n, bytes(46)), Maps.clear.encode(b"m")),
}
"""For each shared limit: a factory of commands that use it up, and a command that frees some of it, if any."""


@pytest.mark.parametrize("limit", [limit for limit in REMEDIES if limit in Limits._fields])
def test_a_shared_limit_warns_before_it_refuses_and_can_be_freed(limit: str) -> None:
    take, free = SHARED[limit]
    driver, session = ready(**{limit: 2000 if "bytes" in limit else 10})
    sender, warned = 0 if limit == "sessions_max" else session, []
    with pytest.raises(QuotaExceeded, match=re.escape(REMEDIES[limit])):
        for number in range(11):
            warned.append(limit in warnings_of(driver.machine.quotas()))
            driver.machine.check(sender, driver.sequences.get(sender, 0) + bool(sender), 0, take(number))
            driver.run(sender, take(number))
    assert (warned[0], warned[-2]) == (False, True)
    if free is not None:
        driver.run(session, free)
        driver.run(sender, take(number))


def test_each_reserved_map_can_use_only_its_own_reserve_when_the_state_is_full() -> None:
    driver, session = ready(state_size_bytes_max=0, reserve_size_bytes=KEY_OVERHEAD_BYTES + 100)
    driver.run(session, Maps.put_expiring.encode(b"coordlib.once_per", b"k", bytes(100), 1000, False))
    with pytest.raises(QuotaExceeded, match="state_size_bytes_max"):
        driver.run(session, Maps.put.encode(b"coordlib.once_per", b"k", bytes(101)))
    driver.run(session, Maps.put.encode(b"coordlib.election", b"k", bytes(100)))


def test_the_largest_map_leaves_room_for_the_others() -> None:
    driver, session = ready(state_size_bytes_max=5000, reserve_size_bytes=1000)
    with pytest.raises(QuotaExceeded, match="state_size_bytes_max is 4000"):
        for number in range(50):
            driver.run(session, put(number))
    driver.run(session, put(0))
    driver.run(session, Maps.put.encode(b"other", b"k", bytes(800)))


def test_a_session_ttl_must_be_within_its_limits() -> None:
    driver = MachineDriver(Limits(session_ttl_ms_min=200, session_ttl_ms_max=300))
    for ttl_ms in (200, 300):
        driver.open(ttl_ms=ttl_ms)
    for ttl_ms in (199, 301):
        with pytest.raises(UsageError, match="200 to 300 ms"):
            driver.open(ttl_ms=ttl_ms)


def put(number: int) -> bytes:
    return Maps.put.encode(b"m", b"%d" % number, b"v")


def test_requests_beyond_replies_max_are_refused_and_eventually_end_the_session() -> None:
    driver, session = ready(replies_max=3)
    for number in range(3):
        driver.machine.check(session, number + 1, 0, put(number))
        driver.run(session, put(number))
    with pytest.raises(Overloaded, match="replies_max"):
        driver.machine.check(session, 4, 0, put(3))
    for number in range(3, OVERLOAD_FACTOR * 3):
        with pytest.raises(Overloaded, match="replies_max"):
            driver.run(session, put(number))
    assert driver.machine.sessions.is_alive(session)
    with pytest.raises(SessionExpired):
        driver.run(session, put(4))
    assert not driver.machine.sessions.is_alive(session)
    assert driver.ask(Maps.size.encode(b"m")) == [3]


def test_replies_are_kept_up_to_a_size() -> None:
    """
    A session's stored replies may exceed their size limit by one reply.

    This is because the limit is checked before a request runs, when the size of its reply is not yet known.
    """
    for maximum, is_allowed in ((501, True), (500, False)):
        driver, session = ready(replies_size_bytes_max=maximum)
        assert len(driver.apply(session, Maps.setdefault.encode(b"m", b"0", b"v" * 493)).reply) == 500
        if is_allowed:
            driver.machine.check(session, 2, 0, put(1))
            driver.run(session, put(1))
        with pytest.raises(Overloaded, match="replies_size_bytes_max"):
            driver.machine.check(session, 3, 0, put(2))
        with pytest.raises(Overloaded):
            driver.run(session, put(2))
        assert driver.ask(Maps.size.encode(b"m")) == [1 + is_allowed]


TESTED_SEPARATELY = {
    "session_ttl_ms_min": "test_a_session_ttl_must_be_within_its_limits",
    "session_ttl_ms_max": "test_a_session_ttl_must_be_within_its_limits",
    "replies_max": "test_requests_beyond_replies_max_are_refused_and_eventually_end_the_session",
    "replies_size_bytes_max": "test_replies_are_kept_up_to_a_size",
    "reserve_size_bytes": "test_each_reserved_map_can_use_only_its_own_reserve_when_the_state_is_full",
    "sessions_max": "test_sessions_are_limited",
    "id_workers_max": "test_workers_are_reused_once_id_workers_max_is_reached",
    "tx_lifetime_ms": "test_no_transaction_commits_after_the_maximum_lifetime",
    "tx_retention_ms": "test_a_commit_becomes_unknown_after_the_retention_period",
    "tx_outcomes_max": "test_transactions_with_pending_participants_are_limited",
    "history_size_bytes_max": "test_the_largest_history_shrinks_when_the_total_size_limit_is_reached",
    "history_changes_max": "test_the_number_of_changes_in_a_history_is_limited",
    "history_age_ms_max": "test_changes_are_dropped_when_they_are_too_old",
    "tx_finished_max": "test_the_oldest_commits_are_forgotten_first_at_the_limit",
}
"""The limits that `REFUSED` does not cover, each with the name of its test in this folder."""


def test_every_limit_has_a_test() -> None:
    check_complete(
        required=Limits._fields,
        listed={limit for limit, _, _ in REFUSED} | set(TESTED_SEPARATELY),
        where="REFUSED or TESTED_SEPARATELY in tests/unit/machine/test_limits.py",
    )
    source = "".join(path.read_text(encoding="utf-8") for path in Path(__file__).parent.glob("test_*.py"))
    assert [name for name in TESTED_SEPARATELY.values() if f"def {name}(" not in source] == []


# --- pages of replies, which no request can make larger ---------------------------------------------------


def page(driver: MachineDriver, **how: Any) -> tuple[int, bool]:
    """
    Read the first page of a map, asking for as many bytes as possible.

    Return the total number of keys and values in the page, and whether another page follows.
    """
    _, is_more, keys = driver.ask(Maps.scan.encode(b"m", limit_bytes=1 << 40, **how))
    return len(keys), is_more


def test_the_number_of_items_in_a_page_is_limited() -> None:
    driver, session = ready(update_pairs_max=PAGE_ITEMS_MAX)
    driver.run(session, Maps.update.encode(b"m", {b"%d" % i: b"" for i in range(PAGE_ITEMS_MAX)}))
    assert page(driver, is_keys_only=True) == (PAGE_ITEMS_MAX, False)
    driver.run(session, put(PAGE_ITEMS_MAX))
    assert page(driver, is_keys_only=True) == (PAGE_ITEMS_MAX, True)


def test_the_size_of_the_keys_and_values_in_a_page_is_limited() -> None:
    driver, session = ready()
    half = b"v" * (PAGE_BYTES_MAX // 2 - 1)
    driver.run(session, Maps.update.encode(b"m", {b"a": half, b"b": half}))
    assert page(driver) == (4, False)
    driver.run(session, Maps.put.encode(b"m", b"a", half + b"v"))
    assert page(driver) == (2, True)
