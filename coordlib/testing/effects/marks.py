"""
Keeping track of which code belongs to a checked request, in a context variable that we call the *mark*.

The mark on the request's own context is never removed. It lapses when that context leaves the transaction, so it does
not apply to the hooks that run after the outcome, or to a later request that inherits the context. A thread to which
the request hands work is not in the transaction, so its mark lasts until that work is done.
"""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager
from contextvars import ContextVar
from functools import cache
from typing import Any, Final, NamedTuple

from coordlib.api.context.independence import IndependentBlock
from coordlib.api.context.scope import live_scope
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
    if request is None or request.scope.is_inherited:
        return None
    scope = request.scope
    if is_handed_over or scope.is_open:
        return request
    # A streamed body and a task that outlives the handler are still in the transaction after its vote.
    if scope.is_current_request or live_scope(scope.node) is scope:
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

    We have to wrap the block, because it changes nothing that we could see in a thread that has no transaction.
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
