"""Returns freed memory to the operating system."""

from __future__ import annotations

import ctypes
import sys
from typing import Final

__all__ = ["release_free_memory"]

_malloc_trim: Final = getattr(ctypes.CDLL(None), "malloc_trim", None) if sys.platform == "linux" else None


def release_free_memory() -> None:
    """Give the heap's free pages back. glibc otherwise keeps all that lie below a live block; other libraries don't."""
    if _malloc_trim is not None:
        _malloc_trim(ctypes.c_size_t(0))
