"""Detecting that a worker is *hung*: a call of the application's code has not returned for too long."""

from __future__ import annotations

import threading
from typing import Final, NamedTuple

from coordlib.api.consumers.worker import Warn, Worker

__all__ = ["HungCallDetector"]

CHECKS_UNTIL_HUNG: Final = 5
"""The number of consecutive checks that must find the same handler running before it counts as hung."""


class _HungCall(NamedTuple):
    """A call of the application's code that has been reported as hung."""

    worker: Worker
    current: object  # `worker.current` during the call
    error: TimeoutError


class HungCallDetector:
    """The detector of one runner. A monitor thread runs `watch`, and any thread may read `error`."""

    def __init__(self) -> None:
        self._latest: _HungCall | None = None  # that call may have returned by now

    @property
    def error(self) -> TimeoutError | None:
        """The error that reports a hung call, or None if there is none or it has returned."""
        call = self._latest
        if call is not None and call.worker.current is call.current:
            return call.error
        return None

    def watch(self, worker: Worker, has_ended: threading.Event, limit_seconds: float, warn: Warn) -> None:
        """Until `has_ended` is set, report each call that stays the worker's `current` for `limit_seconds`."""
        previous = None
        checks = 0  # the number of consecutive checks that have found no change
        while not has_ended.wait(limit_seconds / CHECKS_UNTIL_HUNG):
            current = worker.current
            if current is previous:
                checks += 1
            else:
                previous = current
                checks = 0
            if current is not None and checks == CHECKS_UNTIL_HUNG:
                error = TimeoutError(
                    f"the function for {current} has not returned for {limit_seconds:g} s, and later "
                    "events wait. Give its requests a timeout"
                )
                warn("is blocked", error)
                self._latest = _HungCall(worker, current, error)
