"""Tests of maps in the state machine: atomic commands, size limits, and paged iteration at a fixed revision."""

from __future__ import annotations

import pytest

from coordlib.cbor import encode
from coordlib.errors import CoordError, KeyExists, QuotaExceeded, RevisionCompacted
from coordlib.machine import commands
from coordlib.machine.limits import ENTRY_OVERHEAD_BYTES
from coordlib.machine.locks import Locks
from coordlib.machine.machine import CURSOR_IDLE_MS_MAX
from coordlib.machine.maps import Maps
from tests.support.harnesses.machine import MachineDriver, ready

M = b"rates"


def content(driver: MachineDriver, name: bytes = M, page_bytes: int = 1 << 20) -> dict[bytes, bytes]:
    """Return all pairs of a map, read in pages."""
    found: dict[bytes, bytes] = {}
    revision, start = None, b""
    more = True
    while more:
        revision, more, flat = driver.ask(Maps.scan.encode(name, start, limit_bytes=page_bytes, revision=revision))
        found.update(zip(flat[::2], flat[1::2], strict=True))
        start = flat[-2] + b"\0" if flat else b""
    assert sorted(found) == list(found)
    return found


def test_put_overwrites_and_returns_its_log_index_as_the_revision() -> None:
    driver, session = ready()
    assert driver.run(session, Maps.put.encode(M, b"k", b"1")) == [2]
    assert driver.run(session, Maps.put.encode(M, b"other", b"1")) == [3]
    assert driver.run(session, Maps.put.encode(M, b"k", b"2")) == [4]
    assert driver.ask(Maps.get_versioned.encode(M, b"k")) == [b"2", 2, 4, 2, 4]
    assert driver.ask(Maps.get.encode(M, b"k")) == [b"2"]
    assert driver.ask(Maps.contains.encode(M, b"k")) == [True]
    assert driver.ask(Maps.size.encode(M)) == [2]


def test_querying_a_missing_key_or_map_is_not_an_error() -> None:
    driver, _ = ready()
    assert driver.ask(Maps.get.encode(M, b"k")) == [None]
    assert driver.ask(Maps.get_versioned.encode(M, b"k")) == [None, 0, 0, 0, 0]
    assert driver.ask(Maps.contains.encode(M, b"k")) == [False]
    assert driver.ask(Maps.size.encode(M)) == [0]
    assert driver.ask(Maps.scan.encode(M)) == [0, False, []]


def test_keys_and_values_may_be_empty() -> None:
    driver, session = ready()
    driver.run(session, Maps.put.encode(M, b"", b""))
    assert driver.ask(Maps.get.encode(M, b"")) == [b""]
    assert driver.run(session, Maps.pop.encode(M, b"")) == [b"", 3]


def test_insert_refuses_an_existing_key() -> None:
    driver, session = ready()
    assert driver.run(session, Maps.insert.encode(M, b"k", b"1")) == [2]
    with pytest.raises(KeyExists) as caught:
        driver.run(session, Maps.insert.encode(M, b"k", b"2"))
    assert caught.value.details["revision"] == 2


def test_update_is_all_or_nothing() -> None:
    room = 3 * (ENTRY_OVERHEAD_BYTES + 24 + 20)
    driver, session = ready(state_size_bytes_max=room)
    pairs = [(b"key-%d" % number, b"v" * 10) for number in range(4)]
    with pytest.raises(QuotaExceeded) as caught:
        driver.run(session, Maps.update.encode(M, dict(pairs)))
    assert ("state_size_bytes_max", room) == (caught.value.limit, caught.value.details["maximum"])
    assert content(driver) == {}
    driver.run(session, Maps.update.encode(M, dict(pairs[:3])))
    assert dict(pairs[:3]) == content(driver)


def test_an_empty_update_changes_nothing() -> None:
    driver, session = ready()
    assert driver.run(session, Maps.update.encode(M, {})) == [2]
    assert driver.machine.counters["maps"] == 0
    driver.machine.check_invariants()


def test_clear_removes_the_map_and_returns_the_number_of_keys() -> None:
    driver, session = ready()
    driver.run(session, Maps.update.encode(M, {b"%d" % number: b"" for number in range(7)}))
    assert driver.run(session, Maps.clear.encode(M)) == [7, 3]
    assert driver.run(session, Maps.clear.encode(M)) == [0, 4]
    assert tuple(driver.machine.counters[name] for name in ("maps", "keys", "state_bytes")) == (0, 0, 0)


def test_a_map_exists_only_while_it_has_keys() -> None:
    driver, session = ready(maps_max=3)
    for name in (b"c", b"a", b"b"):
        driver.run(session, Maps.put.encode(name, b"k", b"v"))
    size = ENTRY_OVERHEAD_BYTES + 24 + 2
    assert [[[b"a", 1, size, 3], [b"b", 1, size, 4]], True] == driver.ask(Maps.listing.encode(None, 2))
    assert [[[b"c", 1, size, 2]], False] == driver.ask(Maps.listing.encode(b"b", 2))
    further = Maps.put.encode(b"d", b"k", b"v")
    assert driver.refusal(session, further, QuotaExceeded).limit == "maps_max"
    driver.run(session, Maps.delete.encode(b"a", b"k"))
    driver.run(session, further)


@pytest.mark.parametrize(
    "operation",
    [
        Maps.put.encode(M, b"new", b"v" * 50),
        Maps.put.encode(M, b"k", b"v" * 51),
        Maps.insert.encode(M, b"new", b"v" * 50),
        Maps.setdefault.encode(M, b"new", b"v" * 50),
        Maps.update.encode(M, {b"k": b"", b"new": b"v" * 50}),
        Maps.compare_and_set.encode(M, b"new", None, b"v" * 50),
    ],
)
def test_a_full_state_refuses_writes_that_need_more_space(operation: bytes) -> None:
    driver, session = ready(state_size_bytes_max=ENTRY_OVERHEAD_BYTES + 24 + 1 + 50)
    driver.run(session, Maps.put.encode(M, b"k", b"v" * 50))
    before = content(driver)
    assert driver.refusal(session, operation, QuotaExceeded).limit == "state_size_bytes_max"
    assert before == content(driver)


@pytest.mark.parametrize(
    "operation",
    [
        Maps.put.encode(M, b"k", b"w" * 50),
        Maps.put.encode(M, b"k", b""),
        Maps.setdefault.encode(M, b"k", b"v" * 500),
        Maps.compare_and_set.encode(M, b"k", b"other", b"v" * 500),
        Maps.compare_and_set.encode(M, b"k", b"v" * 50, None),
        Maps.delete.encode(M, b"k"),
        Maps.pop.encode(M, b"k"),
        Maps.popitem.encode(M),
        Maps.clear.encode(M),
        Locks.acquire.encode(b"lock"),
    ],
)
def test_a_full_state_accepts_commands_that_need_no_more_space(operation: bytes) -> None:
    driver, session = ready(state_size_bytes_max=ENTRY_OVERHEAD_BYTES + 24 + 1 + 50)
    driver.run(session, Maps.put.encode(M, b"k", b"v" * 50))
    driver.machine.check(session, 2, 0, operation)
    driver.run(session, operation)
    driver.machine.check_invariants()


def test_the_size_check_before_append_includes_unapplied_entries() -> None:
    driver, session = ready(state_size_bytes_max=1000)
    put = Maps.put.encode(M, b"k", b"v" * 100)
    driver.machine.check(session, 1, 0, put, 0, 500)
    with pytest.raises(QuotaExceeded):
        driver.machine.check(session, 1, 0, put, 0, 800)


# --- iteration --------------------------------------------------------------------------------------------


def numbered(count: int) -> list[tuple[bytes, bytes]]:
    return [(b"key-%d" % number, b"%d" % number) for number in range(count)]


@pytest.mark.parametrize("change", ["put", "delete", "clear", "replace"])
def test_iteration_stays_at_one_revision_while_the_map_changes(change: str) -> None:
    driver, session = ready()
    driver.run(session, Maps.update.encode(M, dict(numbered(100))))
    revision, more, flat = driver.ask(Maps.scan.encode(M, limit_bytes=70))
    for number in range(100):
        if change == "put":
            driver.run(session, Maps.put.encode(M, b"key-%d" % number, b"new"))
            driver.run(session, Maps.put.encode(M, b"extra-%d" % number, b"new"))
        elif change == "delete":
            driver.run(session, Maps.delete.encode(M, b"key-%d" % number))
    if change in ("clear", "replace"):
        driver.run(session, Maps.clear.encode(M))
    if change == "replace":
        driver.run(session, Maps.update.encode(M, {b"key-%d" % number: b"new" for number in range(50)}))
    while driver.machine.free_slice():
        pass
    while more:
        again, more, page = driver.ask(Maps.scan.encode(M, flat[-2] + b"\0", limit_bytes=70, revision=revision))
        assert revision == again
        flat += page
    assert dict(numbered(100)) == dict(zip(flat[::2], flat[1::2], strict=True))
    assert len(flat) == 200


def test_a_repeated_request_gets_the_same_page() -> None:
    driver, session = ready()
    driver.run(session, Maps.update.encode(M, dict(numbered(50))))
    first = driver.machine.query(Maps.scan.encode(M, limit_bytes=70))
    revision, _, flat = commands.decode_reply(first)
    driver.run(session, Maps.put.encode(M, b"key-1", b"new"))
    second = Maps.scan.encode(M, flat[-2] + b"\0", limit_bytes=70, revision=revision)
    assert driver.machine.query(second) == driver.machine.query(second)


def test_iteration_over_a_forgotten_revision_is_refused() -> None:
    """All pages of a scan must come from one revision, so the scan fails once that revision has been discarded."""
    driver, session = ready(history_changes_max=0)
    driver.run(session, Maps.update.encode(M, dict(numbered(50))))
    revision, _, flat = driver.ask(Maps.scan.encode(M, limit_bytes=70))
    further = Maps.scan.encode(M, flat[-2] + b"\0", limit_bytes=70, revision=revision)
    elsewhere = driver.replay(driver.machine.limits)
    # The map has not changed yet, so any node can answer.
    assert driver.machine.query(further) == elsewhere.query(further)
    elsewhere.close_cursors()
    driver.run(session, Maps.put.encode(M, b"key-1", b"new"))
    index, data = driver.log[-1]
    elsewhere.apply(index, data)
    with pytest.raises(RevisionCompacted):
        commands.decode_reply(elsewhere.query(further))
    driver.ask(further)
    driver.now_ms += CURSOR_IDLE_MS_MAX + 1
    driver.run(session, Maps.put.encode(M, b"key-1", b"newer"))
    driver.machine.free_slice()
    with pytest.raises(RevisionCompacted) as caught:
        driver.ask(further)
    assert caught.value.oldest == driver.index


def test_the_least_recently_used_cursor_is_closed_when_there_are_too_many() -> None:
    driver, session = ready(history_changes_max=0)
    scans_max = driver.machine._context.scans_max
    driver.run(session, Maps.update.encode(M, dict(numbered(50))))
    opened = []
    for number in range(scans_max + 1):
        opened.append(driver.ask(Maps.scan.encode(M, limit_bytes=70)))
        driver.run(session, Maps.put.encode(M, b"key-1", b"%d" % number))
    assert driver.machine.counters["cursors"] == scans_max
    results = []
    for revision, _, flat in (opened[0], opened[1], opened[-1]):
        try:
            driver.ask(Maps.scan.encode(M, flat[-2] + b"\0", limit_bytes=70, revision=revision))
            results.append("found")
        except RevisionCompacted:
            results.append("compacted")
    assert results == ["compacted", "found", "found"]
    driver.machine.close_cursors()
    assert driver.machine.counters["cursors"] == 0
    assert not any(table.views for table in driver.machine.kind(Maps).maps.values())


def test_the_oldest_cursors_are_closed_when_cursors_hold_too_much_memory(monkeypatch: pytest.MonkeyPatch) -> None:
    driver, session = ready(history_changes_max=0)
    driver.run(session, Maps.update.encode(M, dict(numbered(50))))
    pages = []
    for _ in range(3):
        pages.append(driver.ask(Maps.scan.encode(M, limit_bytes=70)))
        driver.run(session, Maps.put.encode(M, b"key-1", bytes(5000)))
    # Each cursor holds a leaf, and the last two also hold a 5,000-byte value each.
    monkeypatch.setattr("coordlib.machine.cursor.CURSORS_BYTES_MAX", 12_000)
    driver.machine.free_slice()
    assert driver.machine.counters["cursors"] == 1
    for revision, _, flat in pages[:2]:
        with pytest.raises(RevisionCompacted):
            driver.ask(Maps.scan.encode(M, flat[-2] + b"\0", limit_bytes=70, revision=revision))
    revision, _, flat = pages[2]
    driver.ask(Maps.scan.encode(M, flat[-2] + b"\0", limit_bytes=70, revision=revision))


def test_a_range_is_read_in_order_and_up_to_its_limit() -> None:
    driver, session = ready()
    driver.run(session, Maps.update.encode(M, {b"%02d" % number: b"" for number in range(50)}))
    for start, stop, limit, expected in (
        (b"10", b"13", None, [b"10", b"11", b"12"]),
        (b"105", b"13", 1, [b"11"]),
        (b"48", None, 9, [b"48", b"49"]),
        (b"", b"01", None, [b"00"]),
        (b"", None, 0, []),
        (b"3", b"2", None, []),
        (b"5", None, None, []),
    ):
        query = Maps.scan.encode(M, start, stop, limit, is_keys_only=True)
        assert driver.ask(query)[1:] == [False, expected]
    assert driver.machine.counters["cursors"] == 0


def test_pages_are_limited_in_bytes_but_never_empty() -> None:
    driver, session = ready()
    driver.run(session, Maps.update.encode(M, {b"%d" % number: b"v" * 100 for number in range(10)}))
    _, more, flat = driver.ask(Maps.scan.encode(M, limit_bytes=310))
    assert (more, len(flat)) == (True, 6)
    _, more, flat = driver.ask(Maps.scan.encode(M, limit_bytes=0))
    assert (more, len(flat)) == (True, 2)


@pytest.mark.parametrize("query", [b"", b"\xff", encode([999]), encode([1, b"m"])])
def test_a_bad_query_is_answered_with_an_error(query: bytes) -> None:
    driver, _ = ready()
    with pytest.raises(CoordError):
        driver.ask(query)
