"""
The process of a member that no application hosts. `shared` starts it, with the settings on standard input.

It has a session of its own, and ignores SIGINT and SIGTERM while applications are attached: they may still have work to
finish when a service manager stops them all. It ends when nobody has been attached for a while, after a SIGTERM at once.
"""

from __future__ import annotations

import contextlib
import json
import logging
import os
import signal
import sys
import time
from typing import Any, Final

from coordlib.config import MemberSettings, Timing, Tuning
from coordlib.errors import CoordError
from coordlib.node.shared import HostDriver, is_anybody_attached, open_presence
from coordlib.storage.files import PosixLock

__all__ = ["main"]

LINGER_SECONDS: Final = 5.0
"""The process waits so long for the next application."""

FAILED_SECONDS: Final = 10.0
"""
After a write has failed, the process keeps the lock so long. Without that, attached applications would start one process
after the other while the disk is full.
"""

LOOK_SECONDS: Final = 0.25
OPEN_SECONDS_MAX: Final = 3600.0
STOP_SECONDS: Final = 5.0


def main(lock: int, answer: int) -> None:
    """
    Run the member until nobody needs it.

    Args:
        lock: Descriptor that holds the lock of the member's directory.
        answer: Descriptor for one line of JSON, when the member listens: {}; or {"error": code, "message": text}.
    """
    signals: list[int] = []
    signal.signal(signal.SIGINT, signal.SIG_IGN)
    signal.signal(signal.SIGTERM, lambda number, _: signals.append(number))
    logging.basicConfig(level=logging.WARNING, format="%(asctime)s %(levelname)s %(name)s %(message)s")
    settings = _decode(json.loads(sys.stdin.buffer.readline()))
    assert settings.data_dir is not None
    driver = HostDriver(settings, PosixLock(lock))
    driver.begin()
    try:
        driver.ask(lambda: None, OPEN_SECONDS_MAX)
    except CoordError as error:
        _answer(answer, {"error": error.code, "message": str(error)})
        return
    _answer(answer, {})
    # Shards end with their last application, as a member on a thread does: a restart must bring new code and secrets.
    linger_seconds = 0.0 if settings.group else LINGER_SECONDS
    end = time.monotonic() + linger_seconds
    presence = open_presence(settings.data_dir)
    while driver.is_running:
        if is_anybody_attached(presence):
            end = time.monotonic() + linger_seconds
        elif signals or time.monotonic() >= end or not os.fstat(presence.fileno()).st_nlink:
            break  # at once if its directory was removed: a new one may need the port
        time.sleep(LOOK_SECONDS)
    driver.stop(STOP_SECONDS)
    end = time.monotonic() + FAILED_SECONDS
    while driver.fatal and time.monotonic() < end and not signals and is_anybody_attached(presence):
        time.sleep(LOOK_SECONDS)


def _decode(values: dict[str, Any]) -> MemberSettings:
    values["timing"] = Timing(**values["timing"])
    values["tuning"] = Tuning(**values["tuning"])
    values["secrets"] = tuple(values["secrets"])
    return MemberSettings(**values)


def _answer(descriptor: int, answer: dict[str, str]) -> None:
    # The application that started this process may have ended.
    with contextlib.suppress(BrokenPipeError), os.fdopen(descriptor, "wb") as file:
        file.write(json.dumps(answer).encode())
