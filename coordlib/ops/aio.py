"""
Access to `asyncio` that does not import it in programs that only use threads.

With `ssl` and `subprocess`, it makes up a tenth of the time of a short script. The modules of the API serve threads and tasks
alike, so they take `asyncio` from here, and use it only in code that runs in an event loop. The application has imported it by
then. Code that threads also run calls `running_loop` instead.
"""

from __future__ import annotations

import sys
from functools import cache
from importlib import import_module
from typing import TYPE_CHECKING

__all__ = ["asyncio", "running_loop"]

if TYPE_CHECKING:
    import asyncio
else:
    _import_once = cache(import_module)

    class _Asyncio:
        def __getattr__(self, name: str) -> object:
            if name.startswith("__"):  # tools such as doctest look for these on all objects of a module
                raise AttributeError(name)
            return getattr(_import_once("asyncio"), name)

    asyncio = _Asyncio()


def running_loop() -> asyncio.AbstractEventLoop | None:
    """Return the event loop that is running in this thread, if there is one."""
    # The function is also missing while another thread is in the middle of importing asyncio.
    get_loop = getattr(sys.modules.get("asyncio"), "_get_running_loop", None)
    return None if get_loop is None else get_loop()
