"""
Lazy access to `asyncio`, so that programs that only use threads never import it.

Importing asyncio, which pulls in `ssl` and `subprocess`, takes a tenth of the run time of a short script. The API
modules serve both threads and tasks, so they import `asyncio` from here and only use it in code that runs in an event
loop, by which time the application has imported it anyway. Code that may also run in a plain thread calls
`running_loop` instead.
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
        """A stand-in for the module, which imports it when one of its attributes is first used."""

        def __getattr__(self, name: str) -> object:
            if name.startswith("__"):  # tools such as doctest look for these on all objects of a module
                raise AttributeError(name)
            return getattr(_import_once("asyncio"), name)

    asyncio = _Asyncio()


def running_loop() -> asyncio.AbstractEventLoop | None:
    """Return the event loop that is running in this thread, if there is one."""
    # No loop can be running if asyncio has not been imported. `get_loop` is then None, as it also is while another
    # thread is in the middle of importing asyncio.
    get_loop = getattr(sys.modules.get("asyncio"), "_get_running_loop", None)
    return None if get_loop is None else get_loop()
