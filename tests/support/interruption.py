"""Interrupt an operation at a line, as a signal handler does."""

from __future__ import annotations

import linecache
import re
import sys
from collections.abc import Callable
from types import FrameType
from typing import Any

# Python runs signal handlers at calls and where loops begin again, and so never before such a line.
# The line of a `with` is also traced at the end of its block, just before the lock is released.
_WITHOUT_CALL = re.compile(r"\s*(return( \w+)?|with self\._?lock:)$")


class Signal(Exception):
    """What a signal handler raises."""


def interrupted(operation: Callable[[], object], line: int, handler: Callable[[], object]) -> bool:
    """Run an operation, with a signal handler before that line of the API or of eventual maps. False: it has fewer lines."""
    left, before = line, sys.gettrace()

    def trace(frame: FrameType, event: str, _: object) -> Any:
        nonlocal left
        module = frame.f_globals["__name__"]
        if event != "line" or not module.startswith(("coordlib.api.", "coordlib.eventual.")):
            return trace
        if _WITHOUT_CALL.match(linecache.getline(frame.f_code.co_filename, frame.f_lineno).rstrip()):
            return trace
        left -= 1
        if not left:
            handler()
        return trace

    sys.settrace(trace)
    try:
        operation()
    except Signal:
        pass
    finally:
        sys.settrace(before)
    return left <= 0
