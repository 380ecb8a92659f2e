"""Interrupt an operation at a line, as a signal handler does."""

from __future__ import annotations

import dis
import linecache
import re
import signal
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
    """
    Run an operation, with a signal handler before that line of the API or of eventual maps.

    False: it has fewer lines.
    """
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


def _is_minting(frame: FrameType) -> bool:
    return frame.f_globals.get("__name__") == "coordlib.ids.minter"


class InterruptAt:
    """A trace function that runs a signal handler at the n-th point where the interpreter checks for signals."""

    def __init__(
        self,
        nth: int,
        is_meant: Callable[[FrameType], bool] = _is_minting,
        handler: Callable[[int, FrameType], object] = signal.default_int_handler,
    ) -> None:
        self._is_meant = is_meant
        self._handler = handler
        self._left = nth
        self._last: dict[FrameType, str] = {}
        self.reached = False

    def __call__(self, frame: FrameType, event: str, argument: Any) -> Any:
        if event == "call" and frame.f_back in self._last:
            self._last[frame.f_back] = ""  # after calls of Python code it does not check
        if not self._is_meant(frame) or self.reached:
            return None
        frame.f_trace_opcodes = True
        if event == "opcode":
            last = self._last.get(frame, "RESUME")
            self._last[frame] = dis.opname[frame.f_code.co_code[frame.f_lasti]]
            # Not after JUMP_BACKWARD_NO_INTERRUPT, which is the loop of `yield from`.
            if last.startswith(("RESUME", "CALL")) or last == "JUMP_BACKWARD":
                self._left -= 1
            if self._left == 0:
                self.reached = True
                self._last.clear()  # it keeps the frames alive
                self._handler(signal.SIGINT, frame)
        return self
