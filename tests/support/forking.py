"""Run a check in a forked child."""

from __future__ import annotations

import ctypes
import os
from collections.abc import Callable


def fork_without_hooks() -> int:
    """Fork from C, as uWSGI does, bypassing Python's fork hooks. No other thread may be running Python code."""
    return int(ctypes.PyDLL(None).fork())


def in_child(check: Callable[[], object], fork: Callable[[], int] = os.fork) -> None:
    """Call `check` in a forked child, and fail the test if it raises an exception."""
    reader, writer = os.pipe()
    child = fork()
    if not child:
        try:
            check()
            os._exit(0)
        except BaseException as error:
            os.write(writer, repr(error).encode()[:4000])
        finally:
            os._exit(1)
    os.close(writer)
    with os.fdopen(reader, "rb") as pipe:
        text = pipe.read().decode()
    _, status = os.waitpid(child, 0)
    assert os.waitstatus_to_exitcode(status) == 0, text
