"""Helpers for testing id generation: a manual clock, and threads that are forced to switch often."""

from __future__ import annotations

import os
import sys
import threading
from collections.abc import Callable
from types import FrameType
from typing import Any, TypeVar

import pytest

T = TypeVar("T")

MS = 1_000_000  # one millisecond in nanoseconds

needs_fork = pytest.mark.skipif(not hasattr(os, "fork"), reason="needs fork")


class Clock:
    """A nanosecond clock that moves only when the test advances it."""

    def __init__(self, now_ns: int = 0) -> None:
        self.now_ns = now_ns

    def __call__(self) -> int:
        return self.now_ns

    def advance_ms(self, milliseconds: float) -> None:
        self.now_ns += round(milliseconds * MS)


def run_in_threads(work: Callable[[], T], *, threads: int = 8) -> list[T]:
    """
    Run `work` in several threads at once and return their results.

    To provoke races, Python is made to switch between the threads as often as possible.
    """
    results: list[T] = []
    errors: list[BaseException] = []
    together = threading.Barrier(threads)

    def trace(frame: FrameType, event: str, argument: Any) -> Any:
        return trace

    def run() -> None:
        try:
            together.wait()
            results.append(work())
        except BaseException as error:
            errors.append(error)

    interval = sys.getswitchinterval()
    before = threading.gettrace()
    threading.settrace(trace)
    sys.setswitchinterval(1e-6)
    try:
        running = [threading.Thread(target=run) for _ in range(threads)]
        for thread in running:
            thread.start()
        for thread in running:
            thread.join()
    finally:
        sys.setswitchinterval(interval)
        threading.settrace(before)
    assert errors == []
    return results
