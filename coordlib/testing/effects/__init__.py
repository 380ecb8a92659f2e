"""
The opt-in check that logs the effects of a joined request that an abort cannot undo. See docs/guide/callee.md.

`EffectCheck` observes the middlewares, `marks` records which code belongs to a request, and `handovers` carries that
mark into other threads. `sources` notices each effect, `stacks` finds the application's line, and `reports` decides
whether to log it. To report another kind of effect, add a source, and keep its state in `CheckedRequest`.
`unlocked` observes the statements of every request, joined or not, and `accesses` interprets their text.

Invariant: the check never changes what a request does, and installs nothing until it is turned on.
"""

from __future__ import annotations

import sys
from collections.abc import Iterable, Mapping
from contextlib import AbstractContextManager, ExitStack
from functools import partial
from typing import Any

from coordlib.api.context.scope import innermost_scope
from coordlib.databases.row_locks import statement_observers
from coordlib.integrations.observers import join_observers
from coordlib.testing.effects.handovers import follow_handovers
from coordlib.testing.effects.marks import ignore_independent_blocks, mark_context
from coordlib.testing.effects.reports import CheckedRequest, Reporter
from coordlib.testing.effects.sources import watch_effects
from coordlib.testing.effects.unlocked import UnlockedWriteCheck

__all__ = ["report_effects"]


def report_effects(*, accepted: Iterable[str] = ()) -> AbstractContextManager[object]:
    """
    Log a warning whenever a joined request does something that an abort cannot undo, such as writing a file.

    Also log one whenever any request or `locking_rows` block writes to a locked table after reading it without a lock.
    See docs/reference/side-effects.md for both.

    In a staging server, call it at start-up. In a test, use the result as a context manager, which turns the check off
    again::

        with coordlib.testing.report_effects(accepted=["shop/views.py:upload"]):
            place_order()
        assert "an abort cannot undo" not in caplog.text

    The check applies to all ASGI, WSGI and Django middlewares in this process, including those that already exist. If
    several checks are on, only the latest one reports. Do not use it in production, because its patches and its audit
    hook slow the whole process down until it exits.

    Args:
        accepted: The places that need no warning, such as "shop/views.py:upload", "shop/views.py:42" or
            "shop/cache.py".

    Raises:
        ConfigError: An entry of `accepted` has none of these forms. The check has not been turned on.

    .. versionadded:: 0.4
    """
    join_observers.append(check := EffectCheck(accepted))
    statement_observers.append(writes := UnlockedWriteCheck(check.reporter))
    turn_off = ExitStack()
    turn_off.callback(statement_observers.remove, writes)
    turn_off.callback(join_observers.remove, check)
    return turn_off


class EffectCheck:
    """A `JoinObserver` that reports the effects of each request that it is called for."""

    def __init__(self, accepted: Iterable[str]) -> None:
        self.reporter = Reporter(accepted)
        ignore_independent_blocks()
        follow_handovers()
        watch_effects()

    def __call__(self, method: str, path: str, app: object, request: Any) -> None:
        scope = innermost_scope()
        assert scope is not None
        mark_context(CheckedRequest(self.reporter, scope, method, path, partial(_find_handlers, app, request)))


def _find_handlers(app: object, request: Any) -> list[object]:
    """Return functions or module names from the application. A framework adds some of them as it routes the request."""
    if isinstance(request, Mapping):
        flask_app = getattr(app, "__self__", app)
        return [request.get("endpoint", app), getattr(flask_app, "import_name", None)]
    settings = sys.modules["django.conf"].settings
    return [getattr(settings, "ROOT_URLCONF", None), getattr(request.resolver_match, "func", None)]
