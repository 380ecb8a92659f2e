"""
Returns freed memory to the operating system.

glibc keeps the free pages that lie between live blocks. When large values are overwritten, the holes that they leave
are often slightly too small for the next ones, and can add up to more than the values themselves. Giving every large
block a mapping of its own would avoid that, but doubles the time of large writes.
"""

from __future__ import annotations

import ctypes
import mmap
import sys
from typing import Final

__all__ = ["HeapTrimmer"]

GROWTH_BYTES: Final = 8 << 20
"""How much the process must have grown since the last trim. A process of constant size is never trimmed."""

_malloc_trim: Final = getattr(ctypes.CDLL(None), "malloc_trim", None) if sys.platform == "linux" else None


class HeapTrimmer:
    """Releases the heap's free pages whenever the process has grown. It does nothing with other C libraries."""

    def __init__(self) -> None:
        self._lowest_bytes = _resident_bytes()  # since the last trim

    def trim_if_grown(self) -> None:
        if _malloc_trim is None:
            return
        resident_bytes = _resident_bytes()
        if resident_bytes < self._lowest_bytes + GROWTH_BYTES:
            self._lowest_bytes = min(self._lowest_bytes, resident_bytes)
        else:
            _malloc_trim(ctypes.c_size_t(0))
            self._lowest_bytes = _resident_bytes()


def _resident_bytes() -> int:
    """Return the resident memory of this process, or 0 if it cannot be read."""
    try:
        with open("/proc/self/statm", "rb", buffering=0) as file:
            return int(file.read(128).split()[1]) * mmap.PAGESIZE
    except OSError:
        return 0
