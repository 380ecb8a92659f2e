"""
The limit on open file descriptors, and a reserve of descriptors for a member's storage.

Anyone who can reach a member's port can open connections to it. If those used up all file descriptors, the member could
not create the next file of its log, and would fail. Two functions prevent that:

* `raise_limit` is called when the member starts listening. It raises the soft limit on open files, but keeps it below
  the hard limit. The gap between the two is the *reserve*.
* `with_reserve` wraps the opening of an important file. If no descriptor is free, it raises the soft limit into the
  reserve just for that call. Connections are accepted on another thread, and can take only a few in that time.
"""

from __future__ import annotations

import errno
import os
import sys
import threading
from collections.abc import Callable
from contextlib import suppress
from typing import Final, TypeVar

from coordlib.system import fork

try:
    import resource
except ImportError:  # Windows
    resource = None  # type: ignore[assignment]

T = TypeVar("T")

_DESCRIPTORS_WANTED: Final = 65_536
# This is OPEN_MAX. The macOS kernel may refuse a higher limit, even though the hard limit is infinite.
_DESCRIPTORS_OF_MACOS: Final = 10_240
_DESCRIPTORS_RESERVED: Final = 32

_limit_lock: Final = fork.PerProcess(threading.RLock)  # held while the soft limit is changed


def open_files_max() -> int:
    """Return the hard limit on open files, or `sys.maxsize` if there is no limit."""
    if resource is None:
        return sys.maxsize
    _soft, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
    return sys.maxsize if hard < 0 else hard  # on Linux, RLIM_INFINITY is -1


def raise_limit() -> int:
    """Raise the soft limit on open files, keeping a reserve below the hard limit. Return the new soft limit."""
    if resource is None:
        return _DESCRIPTORS_WANTED
    with _limit_lock.get():
        soft, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
        for wanted in (_DESCRIPTORS_WANTED, _DESCRIPTORS_OF_MACOS):  # try the second only if the first is refused
            limit = min(max(soft, wanted), open_files_max() - _DESCRIPTORS_RESERVED)
            with suppress(OSError, ValueError):
                resource.setrlimit(resource.RLIMIT_NOFILE, (limit, hard))
                return limit
        return soft


def with_reserve(open_one: Callable[[], T]) -> T:
    """
    Call `open_one`, which opens a file descriptor, and return its result.

    If the process has run out of descriptors, raise its soft limit temporarily and try once more.

    Raises:
        OSError: `open_one` failed.
    """
    try:
        return open_one()
    except OSError as exc:
        if exc.errno != errno.EMFILE or resource is None:
            raise
    with _limit_lock.get():
        soft, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
        with suppress(ValueError):  # macOS refuses an infinite limit
            raised = soft + _DESCRIPTORS_RESERVED if hard == resource.RLIM_INFINITY else hard
            resource.setrlimit(resource.RLIMIT_NOFILE, (raised, hard))
        try:
            return open_one()
        finally:
            resource.setrlimit(resource.RLIMIT_NOFILE, (soft, hard))


def open_descriptors() -> list[int]:
    """
    Return the open file descriptors of this process, or an empty list if the system cannot list them.

    Some of them may already be closed by the time this function returns.
    """
    for folder in ("/proc/self/fd", "/dev/fd"):
        with suppress(OSError):
            return [int(name) for name in os.listdir(folder)]
    return []
