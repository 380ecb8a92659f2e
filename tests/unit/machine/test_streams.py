"""Tests of event streams in the state machine: numbering, expected versions, repeated appends, paging and retention."""

from __future__ import annotations

import random
from typing import Any

import pytest

from coordlib.errors import QuotaExceeded, RemoteProtocolError, RevisionCompacted, UsageError, VersionConflict
from coordlib.machine.limits import Limits
from coordlib.machine.stream_events import StoredEvent
from coordlib.machine.stream_trails import STRIDE
from coordlib.machine.streams import ANY, APPEND_IDS_MAX, EXISTS, NO_STREAM, PAGE_EVENTS_MAX, PAGE_READS_MAX, Streams
from coordlib.machine.transaction_replies import TxStatus
from coordlib.machine.transactions import Transactions
from tests.support.harnesses.machine import restore, snapshot
from tests.support.harnesses.streams import ORDER, StreamDriver


def test_versions_are_per_stream_and_positions_are_global() -> None:
    driver = StreamDriver()
    assert driver.run(driver.session, Streams.append.encode(ORDER, NO_STREAM, driver.make(2))) == [2, 2, driver.index]
    assert driver.add(b"order-18") == [1, 3]
    assert driver.add() == [3, 4]
    assert driver.feed() == (4, [1, 2, 3, 4])
    *_, (event,) = driver.ask(Streams.read.encode(ORDER, 2))
    assert StoredEvent.unpack(event) == (4, 3, 1000, b"%016d" % 3, ORDER, "Placed", b"", b"3xxxxx")


@pytest.mark.parametrize(
    ("expected", "is_empty_right", "is_full_right"),
    [(NO_STREAM, True, False), (EXISTS, False, True), (ANY, True, True), (3, False, True), (2, False, False)],
)
def test_an_append_with_the_wrong_expected_version_changes_nothing(
    expected: int, is_empty_right: bool, is_full_right: bool
) -> None:
    for version, is_right in ((0, is_empty_right), (3, is_full_right)):
        driver = StreamDriver()
        if version:
            driver.add(count=version)
        if is_right:
            assert driver.add(expected=expected)[0] == version + 1
        else:
            with pytest.raises(VersionConflict) as caught:
                driver.add(expected=expected)
            assert caught.value.version == version
            assert driver.feed()[0] == version


@pytest.mark.parametrize("expected", [ANY, EXISTS, 3])
def test_a_repeated_append_returns_the_original_result_and_adds_nothing(expected: int) -> None:
    """A duplicate append must be recognized by its id, because a restarted process retries from a new session."""
    driver = StreamDriver()
    driver.add(count=3)
    events = driver.make(2)
    command = Streams.append.encode(ORDER, expected, events, 77)
    first = driver.run(driver.session, command)
    other = driver.open()
    driver.add()
    assert first[:2] == driver.run(other, command)[:2] == [5, 5]
    with pytest.raises(UsageError, match="same id"):
        driver.run(other, Streams.append.encode(ORDER, expected, events[:1], 78))
    assert driver.feed()[0] == 6


def test_only_the_newest_ids_of_appends_are_remembered() -> None:
    driver = StreamDriver()
    events = driver.make(3)
    streams = driver.machine.kind(Streams)
    for event, slot in zip(events, (0, APPEND_IDS_MAX - 1, None), strict=True):
        streams.next_slot = streams.next_slot if slot is None else slot
        driver.run(driver.session, Streams.append.encode(ORDER, ANY, [event], 77))
    receipts = [driver.ask(Streams.receipt.encode(ORDER, event[0])) for event in events]
    assert receipts == [[0, 0, 0], [77, 2, 2], [77, 3, 3]]


def test_an_append_needs_an_event() -> None:
    driver = StreamDriver()
    driver.refusal(driver.session, Streams.append.encode(ORDER, ANY, []), RemoteProtocolError, "no event")


def test_streams_count_towards_the_state_size_but_events_do_not() -> None:
    driver = StreamDriver(Limits(state_size_bytes_max=400))
    for _ in range(50):
        driver.add(size=1000)
    driver.add(b"b")
    command = Streams.append.encode(b"c", ANY, driver.make())
    driver.refusal(driver.session, command, QuotaExceeded, "state_size_bytes_max")
    driver.run(driver.session, Streams.delete.encode(b"b"))
    with pytest.raises(QuotaExceeded):
        driver.run(driver.session, command)


def test_a_deleted_stream_is_hidden_and_its_versions_are_not_reused() -> None:
    driver = StreamDriver()
    driver.add(count=3)
    with pytest.raises(VersionConflict):
        driver.run(driver.session, Streams.delete.encode(ORDER, 2))
    assert driver.run(driver.session, Streams.delete.encode(ORDER, 3)) == [3, driver.index]
    assert driver.read() == ([], False)
    assert driver.ask(Streams.listing.encode()) == [[], False]
    with pytest.raises(VersionConflict):
        driver.add(expected=3)
    assert driver.add(expected=NO_STREAM) == [4, 4]
    assert driver.read() == ([4], False)
    assert driver.feed() == (4, [4])


# --- reading ----------------------------------------------------------------------------------------------


def test_any_page_of_a_long_stream_is_found() -> None:
    rng = random.Random(3)
    driver = StreamDriver()
    # The stream is interleaved with another one, and its oldest events are deleted or dropped by retention.
    driver.add(count=40)
    driver.run(driver.session, Streams.delete.encode(ORDER))
    last = 0
    while last < 2 * STRIDE**2:
        last, _ = driver.add(count=rng.randrange(1, 100))
        driver.add(b"other", count=rng.randrange(1, 20))
    for kept in (driver.feed()[0], 900, 5):
        driver.run(driver.session, Streams.retain.encode(kept, 0))
        positions = [StoredEvent.unpack(event) for event in _all_events(driver)]
        versions = [event.version for event in positions if event.stream == ORDER]
        for _ in range(60):
            after, before = sorted(rng.choices(range(last + 5), k=2))
            limit = rng.randrange(1, 40)
            wanted = list(range(max(after, 40) + 1, min(before, last + 1)))
            for is_backward, order in ((False, wanted), (True, wanted[::-1])):
                if order and order[0] not in versions:
                    with pytest.raises(RevisionCompacted) as caught:
                        driver.read(ORDER, after, before, is_backward, limit)
                    assert caught.value.oldest == min(versions, default=last + 1)
                else:
                    page = [version for version in order[:limit] if version in versions]
                    assert driver.read(ORDER, after, before, is_backward, limit) == (page, len(order) > len(page))


def _all_events(driver: StreamDriver) -> list[bytes]:
    """Return all retained events, reading the feed page by page."""
    found: list[bytes] = []
    after = 0
    while True:
        after, events = driver.ask(Streams.feed.encode(after))
        if not events:
            return found
        found += events


def _record_reads(driver: StreamDriver, file_events: int = 1 << 20) -> list[int]:
    """Return a list that records the number of events in each read from storage, which stops at the end of a file."""
    reads = []

    class Recording:
        first = 1

        def read(self, position: int, count_max: int, size_bytes_max: int) -> list[bytes]:
            events = driver.events.read(position, min(count_max, file_events - position % file_events), size_bytes_max)
            reads.append(len(events))
            return events

    driver.machine._context.events = Recording()
    return reads


def test_an_old_version_is_found_with_few_reads() -> None:
    driver = StreamDriver()
    for _ in range(10):
        driver.add(count=1000)
    reads = _record_reads(driver)
    for version in (1, 500, 5000, 9999):
        reads.clear()
        assert driver.read(ORDER, version - 1, limit_events=1) == ([version], True)
        # Few reads are needed because each event links to much earlier events of its stream, as in a skip list.
        assert len(reads) < 3 * STRIDE + 5


def test_adjacent_events_are_read_together() -> None:
    driver = StreamDriver()
    driver.add(count=1000)
    reads = _record_reads(driver)
    assert driver.read(is_backward=True, limit_events=1000) == (list(range(1000, 0, -1)), False)
    assert len(reads) < 100


def test_a_backward_page_of_scattered_events_takes_a_limited_number_of_reads() -> None:
    driver = StreamDriver()
    for _ in range(200):
        driver.add()
        driver.add(b"other")
    reads = _record_reads(driver)
    assert driver.read(is_backward=True, limit_events=1000) == (list(range(200, 200 - PAGE_READS_MAX, -1)), True)
    assert reads == [1] * PAGE_READS_MAX


def test_large_adjacent_events_are_not_read_again_and_again() -> None:
    driver = StreamDriver()
    driver.add(count=3 * STRIDE - 1, size=1000)
    reads = _record_reads(driver)
    versions, _is_more = driver.read(is_backward=True, limit_bytes=25_000)
    assert sum(reads) <= 2 * len(versions) + 1


@pytest.mark.parametrize("file_events", [1, 7, 50])
def test_adjacent_events_may_lie_in_several_files(file_events: int) -> None:
    driver = StreamDriver()
    driver.add(count=120)
    _record_reads(driver, file_events)
    assert driver.read() == (list(range(1, 121)), False)


def test_pages_are_limited_by_event_count_and_size() -> None:
    driver = StreamDriver()
    driver.add(count=PAGE_EVENTS_MAX + 1)
    assert len(driver.read(limit_events=1 << 40)[0]) == PAGE_EVENTS_MAX
    driver.add(b"large", count=20, size=1000)
    assert driver.read(b"large", limit_bytes=5000) == ([1, 2, 3, 4], True)
    assert driver.read(b"large", limit_bytes=0) == ([1], True)
    assert driver.read(b"large", is_backward=True, limit_bytes=5000) == ([20, 19, 18, 17], True)
    assert driver.feed(PAGE_EVENTS_MAX + 1, limit_bytes=5000)[1] == [PAGE_EVENTS_MAX + place for place in (2, 3, 4, 5)]


def test_a_feed_can_be_filtered_by_category_and_type() -> None:
    driver = StreamDriver()
    for stream in (b"order-1", b"order", b"orders-1", b"user-1", b"order-2-x"):
        driver.add(stream)
        driver.add(stream, type="Paid")
    assert driver.feed(category=b"order") == (10, [1, 2, 3, 4, 9, 10])
    assert driver.feed(types=["Paid", "Sent"]) == (10, [2, 4, 6, 8, 10])
    assert driver.feed(3, b"user", ["Paid"]) == (10, [8])
    assert driver.feed(types=["Sent"]) == (10, [])


@pytest.mark.parametrize(
    ("query", "is_woken"),
    [
        (Streams.feed.encode(1), True),
        (Streams.feed.encode(1, b"order"), True),
        (Streams.feed.encode(1, b"user"), False),
        (Streams.feed.encode(1, types=["Paid", "Placed"]), True),
        (Streams.feed.encode(1, types=["Paid"]), False),
        (Streams.read.encode(ORDER, 1), True),
        (Streams.read.encode(b"order-18"), False),
    ],
)
def test_readers_are_woken_only_by_matching_events(query: bytes, is_woken: bool) -> None:
    driver = StreamDriver()
    driver.add()
    machine = driver.machine
    machine.news = {}
    driver.add()
    assert bool(machine.news.keys() & set(machine.topics(query))) == is_woken


def test_readers_can_wait_for_the_next_event() -> None:
    driver = StreamDriver()
    driver.add(count=2)
    for query in (Streams.feed.encode(2), Streams.read.encode(ORDER, 2)):
        assert driver.machine.query_unless_pending(query) is None
    driver.add(b"other")
    assert driver.machine.query_unless_pending(Streams.feed.encode(2)) is not None
    assert driver.machine.query_unless_pending(Streams.read.encode(ORDER, 2)) is None
    assert driver.feed(99) == (99, [])


# --- retention --------------------------------------------------------------------------------------------


def test_retention_by_count_keeps_the_newest_events() -> None:
    driver = StreamDriver()
    driver.add(count=10)
    assert driver.run(driver.session, Streams.retain.encode(4, 0)) == [7]
    assert driver.feed() == (10, [7, 8, 9, 10])
    assert driver.feed(6) == (10, [7, 8, 9, 10])
    with pytest.raises(RevisionCompacted) as caught:
        driver.feed(5)
    assert caught.value.oldest == 7
    driver.add()
    assert driver.read(ORDER, 7) == ([8, 9, 10, 11], False)
    assert driver.ask(Streams.span.encode()) == [8, 11, 4, 0, []]


def test_a_stream_keeps_its_version_when_all_its_events_are_dropped() -> None:
    driver = StreamDriver()
    driver.run(driver.session, Streams.retain.encode(2, 0))
    driver.add(count=3)
    driver.add(b"other", count=2)
    with pytest.raises(RevisionCompacted, match="before version 4"):
        driver.read()
    with pytest.raises(VersionConflict):
        driver.add(expected=NO_STREAM)
    assert driver.add(expected=3)[0] == 4
    driver.machine.check_invariants()


def test_retention_by_age_keeps_events_only_slightly_longer_than_requested() -> None:
    driver = StreamDriver()
    times = [0]
    for _ in range(5000):
        driver.now_ms += 777
        times.append(driver.now_ms)
        driver.add()
    for keep_ms in (2_000_000, 500_000, 100_000):
        driver.run(driver.session, Streams.retain.encode(0, keep_ms))
        first, *_ = driver.ask(Streams.span.encode())
        age_ms = driver.now_ms - times[first]
        assert keep_ms - 777 <= age_ms <= keep_ms + 5000 * 777 // 400
    driver.machine.check_invariants()


# --- transactions and snapshots ---------------------------------------------------------------------------


def test_a_transaction_appends_to_several_streams_or_to_none() -> None:
    driver = StreamDriver()
    driver.add()
    writes = [
        Streams.append_events.part(ORDER, driver.make(2)),
        Streams.append_events.part(b"user-1", driver.make(1)),
        Streams.append_events.part(ORDER, driver.make(1)),
    ]
    for expected, status in ((7, TxStatus.ABORTED), (1, TxStatus.COMMITTED), (1, TxStatus.ABORTED)):
        conditions = [Streams.is_at.part(ORDER, expected), Streams.is_at.part(b"user-1", NO_STREAM)]
        found = driver.run(driver.session, Transactions.decide.encode(b"", conditions=conditions, writes=writes))
        assert found[0] == status
    assert driver.read() == ([1, 2, 3, 4], False)
    assert driver.read(b"user-1") == ([1], False)
    assert driver.feed() == (5, [1, 2, 3, 4, 5])


def test_a_snapshot_keeps_versions_and_positions_but_no_events() -> None:
    driver = StreamDriver()
    driver.add(count=100)
    before = snapshot(driver.machine)
    assert b"Placed" not in before
    restored = restore(before)
    restored.check_invariants()
    events = driver.make()
    driver.run(driver.session, Streams.append.encode(ORDER, 100, events))
    restored.apply(*driver.log[-1])
    assert driver.machine.digest() == restored.digest()


def test_streams_are_listed_page_by_page() -> None:
    driver = StreamDriver()
    for number in range(5):
        driver.add(b"%d" % number, count=2)
    rows: list[Any] = []
    is_more = True
    while is_more:
        page, is_more = driver.ask(Streams.listing.encode(rows[-1][0] if rows else None, 2))
        rows += page
    assert rows == [[b"%d" % number, 2, 2 * number + 2] for number in range(5)]
