"""
Keeping track of which code belongs to a checked request, in a context variable that we call the *mark*.

A *checked request* is an HTTP request that runs in its caller's transaction while `report_effects` is on. Whenever
`sources` notices a side effect, it asks `marked_request` which request, if any, is responsible. There are two ways to
set the mark:

* `mark_context` marks the request's own context. That mark is never removed, so `marked_request` ignores it once the
  context has left the transaction. Otherwise, the request would be blamed for the hooks that run after the commit or
  abort, and for a later request that inherits the context.
* `marked` marks work that the request has handed over to another thread. That thread may not be in the transaction
  at all, so its mark applies until the work is done.
"""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager
from contextvars import ContextVar
from functools import cache
from typing import Any, Final, NamedTuple

from coordlib.api.context.independence import IndependentBlock
from coordlib.api.context.lookup import live_scope
from coordlib.testing.effects.reports import CheckedRequest

__all__ = ["ignore_independent_blocks", "mark_context", "marked", "marked_request"]


class _Mark(NamedTuple):
    request: CheckedRequest | None
    is_handed_over: bool = False  # True in work that the request has given to another thread


_NO_MARK: Final = _Mark(None)
_mark: Final[ContextVar[_Mark]] = ContextVar("coordlib_checked_request", default=_NO_MARK)


def marked_request() -> CheckedRequest | None:
    """Return the request whose effects the caller would cause, if that request is being checked."""
    request, is_handed_over = _mark.get()
    if request is None or request.scope.is_inherited:  # a forked child is not part of its parent's request
        return None
    scope = request.scope  # the state of the request's transaction in this process
    if is_handed_over or scope.is_open:
        return request
    # The transaction accepts no more work, but two kinds of code are still inside it.
    if scope.is_current_request:  # a response body that is being streamed
        return request
    if live_scope(scope.node) is scope:  # a task that has outlived the request's handler
        return request
    return None


def mark_context(request: CheckedRequest | None) -> None:
    """Treat the rest of the current context as part of `request`, or of no request if that is None."""
    _mark.set(_Mark(request))


@contextmanager
def marked(request: CheckedRequest | None) -> Iterator[None]:
    """Treat the block as work that `request` has handed over, or as part of no request if that is None."""
    token = _mark.set(_Mark(request, is_handed_over=True))
    try:
        yield
    finally:
        _mark.reset(token)


@cache
def ignore_independent_blocks() -> None:
    """
    Make `with coordlib.independent():` suspend the mark.

    The effects in such a block are meant to be outside the transaction, so they need no report. We patch the block's
    class, because in a thread that has no transaction the block changes nothing that `marked_request` could test.
    `cache` ensures that the class is only patched once.
    """
    block_class: Any = IndependentBlock
    enter = block_class.__enter__
    leave = block_class.__exit__

    def enter_and_suspend(block: Any) -> None:
        enter(block)
        block.mark_token = _mark.set(_NO_MARK)

    def resume_and_leave(block: Any, *error: object) -> None:
        if hasattr(block, "mark_token"):  # the block may have begun before the check was turned on
            _mark.reset(block.mark_token)
        leave(block, *error)

    block_class.__enter__ = enter_and_suspend
    block_class.__exit__ = resume_and_leave
