"""Check that peers that fail authentication are quarantined, and that log messages are rate-limited."""

from __future__ import annotations

from coordlib.wire.quarantine import PEERS_MAX, LogLimiter, Quarantine


def test_ten_failed_authentications_in_ten_seconds_start_a_quarantine() -> None:
    tracker = Quarantine()
    started = [tracker.record("a", 1000 * n) for n in range(10)]
    assert started == [False] * 9 + [True]
    assert tracker.is_quarantined("a", 9_000)
    assert tracker.is_quarantined("a", 38_999)
    assert not tracker.is_quarantined("a", 39_000)
    assert not tracker.is_quarantined("b", 9_000)


def test_ten_failures_in_more_than_ten_seconds_start_no_quarantine() -> None:
    tracker = Quarantine()
    assert not any(tracker.record("a", 1112 * n) for n in range(100))


def test_failures_are_counted_per_peer() -> None:
    tracker = Quarantine()
    assert not any(tracker.record(f"peer-{n}", 0) for n in range(50))


def test_a_second_quarantine_needs_ten_new_failures() -> None:
    tracker = Quarantine()
    for _ in range(15):
        tracker.record("a", 0)
    started = [tracker.record("a", 30_000) for _ in range(10)]
    assert started == [False] * 9 + [True]


def test_the_peer_with_the_oldest_failure_is_forgotten_when_there_are_too_many() -> None:
    tracker = Quarantine()
    for peer in ["kept", "first"] * 10:
        tracker.record(peer, 0)
    tracker.record("kept", 0)
    for n in range(PEERS_MAX - 1):
        assert tracker.is_quarantined("first", 0)
        tracker.record(f"peer-{n}", 0)
    assert tracker.is_quarantined("kept", 0)
    assert not tracker.is_quarantined("first", 0)


def test_a_problem_is_logged_at_once_and_then_once_a_minute() -> None:
    limiter = LogLimiter()
    assert limiter.limit("k", "bad frame from 10.0.0.1", 5_000) == "bad frame from 10.0.0.1"
    assert [limiter.limit("k", "bad frame from 10.0.0.1", 5_000 + n) for n in range(1, 1000)] == [None] * 999
    assert limiter.limit("k", "bad frame from 10.0.0.1", 65_000) == "bad frame from 10.0.0.1 (1000 times in 60 s)"
    assert limiter.limit("k", "bad frame from 10.0.0.1", 65_001) is None
    assert limiter.limit("other", "another thing", 65_001) == "another thing"


def test_a_log_line_has_no_count_if_nothing_was_suppressed() -> None:
    limiter = LogLimiter()
    assert [limiter.limit("k", "text", 60_000 * n) for n in range(3)] == ["text"] * 3


def test_the_keys_of_the_limiter_are_bounded() -> None:
    limiter = LogLimiter(keys_max=2)
    for key in ("a", "b", "c"):
        assert limiter.limit(key, key, 0) == key
    assert limiter.limit("c", "c", 0) is None
    assert limiter.limit("a", "a", 0) == "a"
