"""The end of a `with` block, made safe against the exception of a signal handler.

Python can raise such an exception after `__enter__` has done its work, or before the first line of `__exit__`. No `try` of
ours covers these moments. But a `with` statement gets `__exit__` before it calls `__enter__`, and drops it when it leaves the
block, in whatever way. A weak reference notices that, before the application's next line runs.
"""

from __future__ import annotations

import opcode
import sys
import weakref
from collections.abc import Callable
from functools import partial
from typing import Any, Final, TypeVar, cast

from coordlib.errors import CoordError

__all__ = ["is_context_dropped", "watched_exit"]

F = TypeVar("F", bound=Callable[..., Any])

_WITH_OPCODES: Final = {
    opcode.opmap.get(name) for name in ("BEFORE_WITH", "BEFORE_ASYNC_WITH", "LOAD_SPECIAL")
}
"""The instructions with which a `with` statement gets `__exit__`. Python 3.14 has only the last one."""


def watched_exit(method: F) -> F:
    """
    Decorate `__exit__` or `__aexit__`.

    Before a `with` statement enters the block, it calls `_watch_block()` of the handle. That returns a clean-up function, or
    None. The function is called if the statement ends before the method has returned or has raised a `CoordError`. So it must
    cope with every state, from "not entered" to "left". A method with the keyword `block` gets that function, to tell the
    blocks of one handle apart.

    Other callers get a plain method, because they may drop it and stay in the block: `ExitStack.pop_all()` since Python 3.15.
    """
    return cast(F, _WatchedExit(method))


def is_context_dropped() -> bool:
    """
    Whether a thread pool has called the code that enters a block only for this, as FastAPI enters a plain `def`
    dependency. What it sets in its context is lost as soon as it returns.
    """
    frame = sys._getframe(2)  # the caller of this function's caller
    if frame.f_code.co_name != "__enter__" or frame.f_back is None:
        return False
    entered = frame.f_back.f_back  # of a generator with a `with` block: `contextlib` has begun it
    if entered is None or entered.f_globals.get("__name__") != "contextlib" or entered.f_back is None:
        return False
    return str(entered.f_back.f_globals.get("__name__")).startswith(("anyio.", "concurrent.futures."))


class _WatchedExit:
    def __init__(self, method: Callable[..., Any]) -> None:
        self._method = method
        self._takes_block = "block" in (method.__kwdefaults__ or ())

    def __get__(self, handle: Any, kind: type) -> Callable[..., Any]:
        if handle is None:
            return self._method
        method, caller = partial(self._method, handle), sys._getframe(1)
        is_statement = caller.f_code.co_code[caller.f_lasti] in _WITH_OPCODES
        clean_up = handle._watch_block() if is_statement else None
        if clean_up is None:
            return method
        watch = _Watch(partial(method, block=clean_up) if self._takes_block else method, clean_up)
        # A partial, because no frame refers to it. A traceback would keep a function alive.
        end = partial(watch.exit if self._method.__name__ == "__exit__" else watch.aexit)
        watch.follow(end)
        return end


def _call_back(clean_up: Callable[[], None], _: object) -> None:
    try:
        clean_up()
    except Exception:
        raise
    except BaseException:
        pass  # the thread is being ended, and a callback cannot pass that on; the block raises already


class _Watch:
    """One run of a `with` statement."""

    __slots__ = ("_clean_up", "_method", "_reference")

    def __init__(self, method: Callable[..., Any], clean_up: Callable[[], None]) -> None:
        self._method = method
        self._clean_up = clean_up

    def follow(self, held: object) -> None:
        """Clean up when the statement drops this object."""
        self._reference: object = weakref.ref(held, partial(_call_back, self._clean_up))

    # Without the reference there is no callback. Python would ignore the exception of a signal handler in one.

    def exit(self, *exception: object) -> None:
        try:
            self._method(*exception)
        except CoordError:
            self._reference = None
            raise
        self._reference = None

    def aexit(self, *exception: object) -> object:
        coroutine = self._aexit(*exception)
        self.follow(coroutine)  # the statement drops the method before it awaits this
        return coroutine

    async def _aexit(self, *exception: object) -> None:
        try:
            await self._method(*exception)
        except CoordError:
            self._reference = None
            raise
        self._reference = None
