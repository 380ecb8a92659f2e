"""Tests of map history: listing changes, reading at old revisions, and dropping old changes."""

from __future__ import annotations

import random
from typing import Any

import pytest

from coordlib.errors import QuotaExceeded, RevisionCompacted, UsageError
from coordlib.machine import history
from coordlib.machine.change_pages import split_page
from coordlib.machine.history import CHANGE_OVERHEAD_BYTES, DROPS_MAX
from coordlib.machine.map_changes import NAME_SEPARATOR
from coordlib.machine.maps import Maps
from coordlib.machine.table import CHUNK_BYTES
from coordlib.machine.transactions import Transactions
from tests.support.harnesses.machine import MachineDriver, ready, restore, snapshot

M = b"rates"


def changes(
    driver: MachineDriver, since: int, start: bytes = b"", stop: bytes | None = None, name: bytes = M, **how: int
) -> tuple[int, list[Any]]:
    """
    Return one page of a map's changes after revision `since`, as a pair (up_to, rows).

    The page is complete up to revision `up_to`. Each row is (revision, key, new value, old value).
    """
    up_to, found = driver.ask(Maps.changes.encode(name, since, start, stop, **how))
    return up_to, [(revision, key, value(new), value(old)) for _, revision, _, key, new, old in found]


def content(driver: MachineDriver, name: bytes, revision: int) -> dict[bytes, bytes]:
    """Return the contents of a map as of `revision`, reading it in small pages."""
    found: dict[bytes, bytes] = {}
    start, is_more = b"", True
    while is_more:
        _, is_more, flat = driver.ask(Maps.scan.encode(name, start, limit_bytes=200, revision=revision))
        found.update(zip(flat[::2], flat[1::2], strict=True))
        start = flat[-2] + b"\0" if flat else start
    assert driver.ask(Maps.past_size.encode(name, revision)) in ([len(found)], [None])
    return found


def value(record: bytes | None) -> bytes | None:
    return None if record is None else record[24:]


def is_waiting(driver: MachineDriver, want: tuple[bytes, int, bytes, bytes | None]) -> bool:
    return driver.machine.query_unless_pending(Maps.changes.encode(*want)) is None


def test_each_change_is_reported_with_its_time_and_the_old_and_new_records() -> None:
    driver, session = ready()
    driver.run(session, Maps.put.encode(M, b"k", b"1"))
    driver.now_ms += 5
    driver.run(session, Maps.put.encode(M, b"k", b"2"))
    driver.run(session, Maps.delete.encode(M, b"k"))
    # A record is the key's create revision, mod revision and version, 8 bytes each, followed by the value.
    first = bytes(7) + b"\2" + bytes(7) + b"\2" + bytes(7) + b"\1" + b"1"
    second = bytes(7) + b"\2" + bytes(7) + b"\3" + bytes(7) + b"\2" + b"2"
    expected = [[M, 2, 1000, b"k", first, None], [M, 3, 1005, b"k", second, first], [M, 4, 1005, b"k", None, second]]
    assert driver.ask(Maps.changes.encode(M, 0)) == [4, expected]
    assert driver.ask(Maps.changes.encode(M, 3)) == [4, expected[2:]]


def test_every_write_that_changes_a_map_is_recorded() -> None:
    driver, session = ready()
    for operation in (
        Maps.insert.encode(M, b"a", b"1"),
        Maps.setdefault.encode(M, b"b", b"2"),
        Maps.setdefault.encode(M, b"b", b"3"),
        Maps.compare_and_set.encode(M, b"b", b"2", b"4"),
        Maps.compare_and_set.encode(M, b"b", b"2", b"5"),
        Maps.compare_and_set.encode(M, b"c", None, None),
        Maps.pop.encode(M, b"a"),
        Maps.delete.encode(M, b"a"),
        Maps.popitem.encode(M),
        Maps.update.encode(M, {b"a": b"6", b"b": b"7"}),
        Transactions.decide.encode(
            b"", 10_000, writes=[Maps.delete_key.part(M, b"a"), Maps.put_key.part(M, b"b", b"8")]
        ),
        Maps.clear.encode(M),
    ):
        driver.run(session, operation)
    assert changes(driver, 0) == (
        13,
        [
            (2, b"a", b"1", None),
            (3, b"b", b"2", None),
            (5, b"b", b"4", b"2"),
            (8, b"a", None, b"1"),
            (10, b"b", None, b"4"),
            (11, b"a", b"6", None),
            (11, b"b", b"7", None),
            (12, b"a", None, b"6"),
            (12, b"b", b"8", b"7"),
            (13, b"b", None, b"8"),
        ],
    )


def test_changes_can_be_read_for_a_key_range_and_for_several_maps() -> None:
    driver, session = ready()
    for key in (b"a", b"b", b"b\0", b"c"):
        driver.run(session, Maps.put.encode(M, key, b""))
        driver.run(session, Maps.put.encode(b"other", key, b""))
    assert [change[1] for change in changes(driver, 0, b"b", b"c")[1]] == [b"b", b"b\0"]
    assert [change[1] for change in changes(driver, 0, b"b", b"b\0")[1]] == [b"b"]
    assert [change[1] for change in changes(driver, 0, b"b")[1]] == [b"b", b"b\0", b"c"]
    names = NAME_SEPARATOR.join([b"other", M, b"none"])
    up_to, found = driver.ask(Maps.changes.encode(names, 2, b"", b"c", until=6))
    assert (up_to, [tuple(change[:2]) for change in found]) == (6, [(b"other", 3), (M, 4), (b"other", 5), (M, 6)])


@pytest.mark.parametrize(
    ("limit", "pages"),
    [
        (0, [1] * 10),
        ((157 + len(M)) * 3, [3, 3, 3, 1]),
        ((157 + len(M)) * 5, [5, 5]),
        ((157 + len(M)) * 5 + 1, [6, 4]),
        (1 << 40, [10]),
    ],
)
def test_a_page_may_end_within_a_log_entry(limit: int, pages: list[int]) -> None:
    """One log entry can change more keys than fit in a page. The reader then uses `skip` to get the rest."""
    driver, session = ready()
    for first in (0, 5):
        driver.run(session, Maps.update.encode(M, {b"%d" % (first + n): b"v" * 100 for n in range(5)}))
    since, sizes, keys = 0, [], list[bytes]()
    while since < driver.index:
        since, page = changes(driver, since, skip=len(keys) % 5, limit_bytes=limit)
        sizes.append(len(page))
        keys += [key for _, key, _, _ in page]
        assert since == 1 + len(keys) // 5
    assert (sizes, keys) == (pages, [b"%d" % number for number in range(10)])


def test_the_record_of_a_key_proves_that_no_change_was_dropped() -> None:
    """
    A watch on a single key can continue after history compaction, as long as it has missed no change to that key.

    The machine can detect a missed change because each key records the revision at which it was last written.
    """
    driver, session = ready(history_changes_max=2)
    since = driver.run(session, Maps.put.encode(M, b"k", b"1"))[0]
    for _ in range(9):
        driver.run(session, Maps.put.encode(M, b"other", b""))
    assert changes(driver, since, b"k", b"k\0") == (driver.index, [])
    driver.run(session, Maps.put.encode(M, b"k", b"2"))
    assert changes(driver, since, b"k", b"k\0")[1] == [(driver.index, b"k", b"2", b"1")]
    for key, revision in ((b"k", since - 1), (b"missing", since)):
        with pytest.raises(RevisionCompacted):
            changes(driver, revision, key, key + b"\0")


def test_a_waiting_query_is_answered_only_by_a_change_in_its_range() -> None:
    driver, session = ready()
    one, some = (M, 2, b"k", b"k\0"), (M, 2, b"k", b"l")
    driver.run(session, Maps.put.encode(M, b"k", b"1"))
    assert all(is_waiting(driver, want) for want in (one, some, (b"none", 0, b"", None), (M, 100, b"", None)))
    driver.run(session, Maps.put.encode(M, b"other", b"1"))
    driver.run(session, Maps.put.encode(M, b"k2", b"1"))
    assert is_waiting(driver, one) and not is_waiting(driver, some)
    driver.run(session, Maps.delete.encode(M, b"k"))
    assert not is_waiting(driver, one)
    assert changes(driver, 100) == (driver.index, [])


def test_the_number_of_changes_in_a_history_is_limited() -> None:
    """The history keeps at least `history_changes_max` changes, and at most a quarter more."""
    driver, session = ready(history_changes_max=8)
    for number in range(100):
        driver.run(session, Maps.put.encode(M, b"%d" % (number % 3), b"%d" % number))
        assert min(8, number + 1) <= driver.machine.counters["history_changes"] <= 10
        driver.machine.check_invariants()
    with pytest.raises(RevisionCompacted) as caught:
        changes(driver, 1)
    assert caught.value.revision == 1
    oldest = caught.value.oldest
    assert len(changes(driver, oldest)[1]) == driver.index - oldest >= 8
    assert not is_waiting(driver, (M, oldest - 1, b"", None)), "a waiting query must get the error too"


def test_clearing_a_map_keeps_its_history_unless_the_map_is_large() -> None:
    driver, session = ready(update_pairs_max=3)
    driver.run(session, Maps.update.encode(M, {b"a": b"1", b"b": b"2", b"c": b"3"}))
    driver.run(session, Maps.clear.encode(M))
    assert len(changes(driver, 0)[1]) == 6
    driver.run(session, Maps.update.encode(M, {b"a": b"1", b"b": b"2", b"c": b"3"}))
    driver.run(session, Maps.put.encode(M, b"d", b"4"))
    driver.run(session, Maps.clear.encode(M))
    with pytest.raises(RevisionCompacted) as caught:
        changes(driver, driver.index - 1)
    assert caught.value.oldest == driver.index
    assert driver.machine.counters["history_bytes"] == 0
    driver.run(session, Maps.put.encode(M, b"a", b"5"))
    assert changes(driver, driver.index - 1)[1] == [(driver.index, b"a", b"5", None)]


def test_the_largest_history_shrinks_when_the_total_size_limit_is_reached() -> None:
    size = 100 * (CHANGE_OVERHEAD_BYTES + 1 + 24 + 100)
    driver, session = ready(history_size_bytes_max=size, state_size_bytes_max=2000)
    driver.run(session, Maps.put.encode(b"small", b"k", b"1"))
    for _ in range(300):
        driver.run(session, Maps.put.encode(M, b"k", b"v" * 100))
        assert driver.machine.counters["history_bytes"] <= size
    driver.machine.check_invariants()
    assert changes(driver, 0, name=b"small")[1] == [(2, b"k", b"1", None)]
    with pytest.raises(RevisionCompacted):
        changes(driver, 0)
    assert len(changes(driver, driver.index - 90)[1]) == 90
    with pytest.raises(QuotaExceeded):
        driver.run(session, Maps.put.encode(M, b"j", b"v" * 2000))


def test_a_lower_history_limit_takes_effect_in_steps_and_survives_a_snapshot() -> None:
    driver, session = ready()
    for _ in range(100):
        driver.run(session, Maps.put.encode(M, b"k", b"v" * 100_000))
    driver.run(session, Maps.limit_history.encode(4 << 20))
    assert tidy(driver) == 3
    assert 3 << 20 < driver.machine.counters["history_bytes"] <= 4 << 20
    assert restore(snapshot(driver.machine)).limits.history_size_bytes_max == 4 << 20


def test_only_a_limited_number_of_deleted_maps_keep_their_history() -> None:
    """
    After dropping a deleted map's history, the machine cannot tell that map from one that never existed.

    It therefore refuses to read old revisions of either.
    """
    driver, session = ready(maps_max=20)
    driver.run(session, Maps.put.encode(M, b"k", b"1"))
    for number in range(100):
        driver.run(session, Maps.put.encode(b"%d" % number, b"k", b"1"))
        driver.run(session, Maps.delete.encode(b"%d" % number, b"k"))
        assert len(driver.machine.kind(Maps).histories.by_name) <= 60
    driver.machine.check_invariants()
    assert len(changes(driver, 0)[1]) == 1
    assert len(changes(driver, driver.index - 2, name=b"99")[1]) == 2
    for name in (b"1", b"never there"):
        with pytest.raises(RevisionCompacted) as caught:
            changes(driver, 1, name=name)
        assert changes(driver, caught.value.oldest, name=name) == (driver.index, [])


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(4))
def test_every_retained_revision_can_be_read_and_replayed_to_the_present(
    seed: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    rng = random.Random(seed)
    driver, session = ready(history_changes_max=40, history_size_bytes_max=20_000, maps_max=3, update_pairs_max=6)
    monkeypatch.setattr("coordlib.machine.rewind.REWOUND_MAX", 3)
    names = [b"a", b"b", b"c"]
    past: dict[int, dict[bytes, dict[bytes, bytes]]] = {}
    refused = reported = 0
    joined, partial = NAME_SEPARATOR.join(names), list[Any]()
    for _ in range(300):
        name, key = rng.choice(names), b"%d" % rng.randrange(12)
        operation = rng.choice(
            [
                Maps.put.encode(name, key, rng.randbytes(rng.randrange(200))),
                Maps.put.encode(name, key, b"v"),
                Maps.delete.encode(name, key),
                Maps.update.encode(name, {b"%d" % rng.randrange(12): rng.randbytes(2) for _ in range(5)}),
                Maps.clear.encode(name) if rng.random() < 0.2 else Maps.popitem.encode(name),
            ]
        )
        driver.apply(session, operation, acknowledged=driver.sequences.get(session, 0))
        tables = driver.machine.kind(Maps).maps
        past[driver.index] = {name: dict(tables[name].items()) if name in tables else {} for name in names}
        if rng.random() < 0.1:
            driver.machine = restore(snapshot(driver.machine))
        since = rng.choice(list(past))
        state = {name: dict(table) for name, table in past[since].items()}
        try:
            for name in names:
                assert {key: value(record) for key, record in state[name].items()} == content(driver, name, since)
            while since < driver.index:
                query = Maps.changes.encode(joined, since, skip=len(partial), limit_bytes=rng.randrange(3000))
                since, page = driver.ask(query)
                found, partial = split_page(partial + page, since)
                for name, _, _, key, new, old in found:
                    assert state[name].pop(key, None) == old
                    if new is not None:
                        state[name][key] = new
                assert state == past[since]
                reported += len(found)
        except RevisionCompacted as error:
            assert error.oldest > since
            refused += 1
    driver.machine.check_invariants()
    assert refused > 10 and reported > 100
    assert driver.machine.digest() == driver.replay(driver.machine.limits).digest()


# --- old versions -----------------------------------------------------------------------------------------


def versions(driver: MachineDriver, key: bytes, **how: int) -> list[Any]:
    rows, is_more = driver.ask(Maps.versions.encode(M, key, **how))
    assert not is_more
    return [tuple(row) for row in rows]


@pytest.mark.parametrize("lookahead", [0, history.LOOKAHEAD])
def test_versions_of_a_key_are_listed_newest_first_including_deletions(
    monkeypatch: pytest.MonkeyPatch, lookahead: int
) -> None:
    monkeypatch.setattr(history, "LOOKAHEAD", lookahead)
    driver, session = ready()
    for operation in (
        Maps.put.encode(M, b"k", b"1"),
        Maps.put.encode(M, b"other", b"x"),
        Maps.delete.encode(M, b"k"),
        Maps.put.encode(M, b"k", b"2"),
    ):
        driver.run(session, operation)
        driver.now_ms += 10
    expected = [(5, 1030, b"2"), (4, 1020, None), (2, 1000, b"1")]
    assert versions(driver, b"k") == expected
    for at, count in ((5, 3), (4, 2), (3, 1), (2, 1), (1, 0)):
        assert versions(driver, b"k", at=at) == expected[3 - count :]
    assert versions(driver, b"none") == []
    assert driver.ask(Maps.versions.encode(M, b"k", None, 2)) == [[list(row) for row in expected[:2]], True]
    with pytest.raises(UsageError, match="revision 6 is in the future: the present one is 5"):
        versions(driver, b"k", at=6)


def test_a_version_older_than_the_history_has_no_timestamp() -> None:
    driver, session = ready(history_changes_max=2)
    for number in range(5):
        driver.run(session, Maps.put.encode(M, b"k", b"%d" % number))
    driver.run(session, Maps.put.encode(M, b"j", b"j"))
    assert versions(driver, b"k") == [(6, 1000, b"4"), (5, None, b"3")]
    assert versions(driver, b"k", at=5) == [(5, None, b"3")]
    with pytest.raises(RevisionCompacted) as caught:
        versions(driver, b"k", at=4)
    assert (caught.value.revision, caught.value.oldest) == (4, 5)


def test_a_cleared_map_can_be_read_at_an_earlier_revision() -> None:
    driver, session = ready(history_changes_max=4)
    pairs = {b"%d" % number: b"v" * 100 for number in range(4)}
    driver.run(session, Maps.update.encode(M, pairs))
    driver.run(session, Maps.clear.encode(M))
    _, is_more, first = driver.ask(Maps.scan.encode(M, limit_bytes=250, revision=2))
    assert is_more
    driver.run(session, Maps.update.encode(M, pairs))
    _, _, second = driver.ask(Maps.scan.encode(M, first[-2] + b"\0", revision=2))
    assert first + second == [item for pair in pairs.items() for item in pair]
    assert driver.ask(Maps.past_size.encode(M, 2)) == [4]
    assert driver.ask(Maps.past_size.encode(M, 3)) == [0]
    driver.machine.close_cursors()
    for query in (Maps.past_size.encode(M, 2), Maps.scan.encode(M, revision=2)):
        with pytest.raises(RevisionCompacted, match="begins at revision 3"):
            driver.ask(query)
    with pytest.raises(UsageError):
        driver.ask(Maps.past_size.encode(M, 5))


def test_reading_an_old_revision_fails_if_its_history_is_dropped_between_two_steps(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr("coordlib.machine.rewind.REWOUND_MAX", 1)
    driver, session = ready(history_changes_max=4)
    for number in range(4):
        driver.run(session, Maps.put.encode(M, b"%d" % number, b""))
    assert driver.ask(Maps.past_size.encode(M, 2)) == [None]
    for number in range(4):
        driver.run(session, Maps.put.encode(M, b"%d" % number, b"new"))
    with pytest.raises(RevisionCompacted):
        driver.ask(Maps.past_size.encode(M, 2))


def test_a_history_frees_dropped_changes_and_is_saved_in_chunks() -> None:
    kept = history.History(0, 0, 0)
    for revision in range(1, 101):
        kept.add(revision, 0, 0, b"k", None, bytes(CHUNK_BYTES))
    kept.drop(97)
    kept.free()
    assert sum(map(len, kept.parts())) == 3
    assert [len(chunk) for chunk in kept.view().chunks()] == [4, 2, 2]
    assert list(kept.since(97, b"other", b"other\0")) == []


# --- how much is kept -------------------------------------------------------------------------------------


def tidy(driver: MachineDriver) -> int:
    """Apply `Maps.tidy` until no work is due, as the leader does. Return the number of commands applied."""
    count = 0
    while (due_ms := driver.machine.kind(Maps).due_ms()) is not None and due_ms <= driver.now_ms:
        before = driver.machine.counters["history_changes"]
        driver.run(0, Maps.tidy.encode())
        assert 0 < before - driver.machine.counters["history_changes"] <= 2 * DROPS_MAX
        driver.machine.check_invariants()
        count += 1
    return count


def test_changes_are_dropped_when_they_are_too_old() -> None:
    driver, session = ready(history_age_ms_max=1600)
    driver.run(session, Maps.put.encode(b"lasting", b"k", b"1"))
    driver.run(session, Maps.update.encode(M, {b"%d" % number: b"" for number in range(1000)}))
    driver.now_ms += 50
    driver.run(session, Maps.clear.encode(M))
    driver.now_ms = 1000 + 1700
    assert tidy(driver) == 0
    driver.now_ms += 51
    assert tidy(driver) == 4
    assert driver.machine.counters["history_changes"] == 0
    assert driver.machine.kind(Maps).histories.by_name.keys() == {b"lasting"}
    assert versions(driver, b"k") == []
    assert changes(driver, 4, name=M) == (driver.index, [])
    with pytest.raises(RevisionCompacted):
        changes(driver, 3, name=M)


def test_a_map_can_have_its_own_history_limits_even_while_empty() -> None:
    driver, session = ready()
    for _ in range(3):
        driver.run(session, Maps.update.encode(M, {b"%d" % number: b"" for number in range(1000)}))
    assert driver.run(session, Maps.keep_history.encode(M, 10, None)) == [driver.index]
    assert driver.machine.counters["history_changes"] == 3000
    assert tidy(driver) == 6
    driver.run(session, Maps.clear.encode(M))
    driver.machine = restore(snapshot(driver.machine))
    assert tidy(driver) == 0
    assert 10 <= driver.machine.counters["history_changes"] <= 12
    driver.run(session, Maps.keep_history.encode(M, 0, None))
    assert (tidy(driver), driver.machine.counters["history_changes"]) == (1, 0)
    driver.run(session, Maps.put.encode(M, b"k", b"1"))
    assert driver.machine.counters["history_changes"] == 0
    with pytest.raises(RevisionCompacted):
        changes(driver, driver.index - 1)
    driver.run(session, Maps.keep_history.encode(M, None, 5))
    driver.run(session, Maps.delete.encode(M, b"k"))
    driver.run(session, Maps.keep_history.encode(M, None, None))
    driver.now_ms += 100_000_000
    tidy(driver)
    assert not driver.machine.kind(Maps).histories.by_name


def test_history_settings_are_limited_to_twice_maps_max() -> None:
    driver, session = ready(maps_max=3)
    for number in range(6):
        driver.run(session, Maps.keep_history.encode(b"%d" % number, number, None))
    with pytest.raises(QuotaExceeded) as caught:
        driver.machine.check(session, 100, 0, Maps.keep_history.encode(b"6", 1, None))
    assert caught.value.limit == "maps_max"
    driver.run(session, Maps.keep_history.encode(b"5", 1, None))
    driver.run(session, Maps.keep_history.encode(b"5", None, None))
    driver.run(session, Maps.keep_history.encode(b"6", 1, None))


def test_has_changed_agrees_with_a_scan_of_the_history() -> None:
    """`has_changed` uses an index to speed up repeated calls. The index must give the same answers as a full scan."""
    rng, changes = random.Random(1), history.History(0, 1000, 1000)
    for revision in range(1, 200):
        changes.add(revision, 0, 0, b"%02d" % rng.randrange(50), b"", None)
        if revision % 7 == 0:
            changes.drop(3)
        for _ in range(rng.randrange(8)):
            since, start = rng.randint(changes.compacted, revision), rng.randrange(50)
            span = b"%02d" % start, rng.choice([None, b"%02d" % (start + rng.randrange(4))])
            assert changes.has_changed(since, *span) == any(changes.since(since, *span))


def test_has_changed_finds_a_single_change_anywhere_in_a_wide_range() -> None:
    changes = history.History(0, 1000, 1000)
    keys = [b"%03d" % number for number in range(320)]
    for key in keys:
        changes.add(1, 0, 0, key, b"", None)
    for revision, key in enumerate(keys, 1):
        changes.add(revision + 1, 0, 0, key, b"", None)
        assert changes.has_changed(0, b"", None) and changes.has_changed(0, b"", None)  # this indexes every key
        assert changes.has_changed(revision, b"", None)
        assert changes.has_changed(revision, key, None) and changes.has_changed(revision, b"", key + b"\0")
        assert not changes.has_changed(revision, b"", key) and not changes.has_changed(revision, key + b"\0", None)


def test_checking_many_ranges_scans_the_history_only_once(monkeypatch: pytest.MonkeyPatch) -> None:
    (driver, session), scans, since = ready(), [], history.History.since

    def counted(*arguments: Any) -> Any:
        scans.append(arguments)
        return since(*arguments)

    (revision, *_) = driver.run(session, Maps.put.encode(b"m", b"a", b""))
    driver.run(session, Maps.put.encode(b"m", b"z", b""))
    ranges = [Maps.range_is_at.part(b"m", revision, b"%d" % start, b"%d/" % start) for start in range(100)]
    monkeypatch.setattr(history.History, "since", counted)
    assert driver.ask(Transactions.read.encode(ranges))[0] == -1
    assert len(scans) == 1


def test_the_size_limit_discards_the_history_of_a_deleted_map() -> None:
    driver, session = ready(history_size_bytes_max=5000)
    key = b"k" * 900
    driver.run(session, Maps.put.encode(M, key, b"1"))
    before = driver.index
    driver.run(session, Maps.delete.encode(M, key))
    for number in range(50):
        driver.run(session, Maps.put.encode(b"%d" % number, b"k", bytes(100)))
    assert M not in driver.machine.kind(Maps).histories.by_name
    with pytest.raises(RevisionCompacted):
        changes(driver, before, key, key + b"\0")
