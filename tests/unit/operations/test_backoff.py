"""Tests of exponential backoff between attempts."""

from __future__ import annotations

from coordlib.operations.backoff import backoff


def test_the_pause_doubles_up_to_its_limit_and_stays_there() -> None:
    assert [backoff(pauses, 0.5, 3.0) for pauses in (0, 1, 2, 3, 10_000)] == [0.5, 1.0, 2.0, 3.0, 3.0]
