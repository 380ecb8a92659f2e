"""Interrupt an operation at a chosen point, as a signal handler would."""

from __future__ import annotations

import dis
import linecache
import re
import signal
import sys
from collections.abc import Callable
from types import FrameType
from typing import Any

# Lines before which no signal handler can run, because Python checks for signals only at calls and backward jumps.
# `with` is listed because its line is traced again at the end of the block, just before the lock is released.
_WITHOUT_CALL = re.compile(r"\s*(return( \w+)?|with self\._?lock:)$")


class Signal(Exception):
    """The exception that the tests' signal handlers raise."""


def interrupted(operation: Callable[[], object], line: int, handler: Callable[[], object]) -> bool:
    """
    Run `operation`, and simulate a signal by calling `handler` partway through.

    `line` selects the moment: 1 means before the first line executed, 2 before the second line, and so on. Only lines
    in `coordlib.api` and `coordlib.eventual` are counted. Return True if `handler` was called, or False if the
    operation finished first.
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
    """
    A trace function that simulates the arrival of a signal.

    Python runs signal handlers only at certain points, such as after a call. This object counts those points, and calls
    `handler` at the `nth` one. `is_traced` selects the frames in which to count. The default selects the id generator.
    """

    def __init__(
        self,
        nth: int,
        is_traced: Callable[[FrameType], bool] = _is_minting,
        handler: Callable[[int, FrameType], object] = signal.default_int_handler,
    ) -> None:
        self._is_traced = is_traced
        self._handler = handler
        self._left = nth
        self._last_opcode: dict[FrameType, str] = {}
        self.reached = False

    def __call__(self, frame: FrameType, event: str, argument: Any) -> Any:
        if event == "call" and frame.f_back in self._last_opcode:
            self._last_opcode[frame.f_back] = ""  # there is no check for signals when a Python function returns
        if not self._is_traced(frame) or self.reached:
            return None
        frame.f_trace_opcodes = True
        if event == "opcode":
            last = self._last_opcode.get(frame, "RESUME")
            self._last_opcode[frame] = dis.opname[frame.f_code.co_code[frame.f_lasti]]
            # JUMP_BACKWARD_NO_INTERRUPT, which `yield from` uses for its loop, does not check for signals.
            # Nor does CALL_INTRINSIC, which runs when an unfinished generator is closed.
            is_call = last.startswith("CALL") and not last.startswith("CALL_INTRINSIC")
            if is_call or last in ("RESUME", "JUMP_BACKWARD"):
                self._left -= 1
            if self._left == 0:
                self.reached = True
                self._last_opcode.clear()  # do not keep the frames alive
                self._handler(signal.SIGINT, frame)
        return self
