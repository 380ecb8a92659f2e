"""
The opt-in check that logs the side effects of a joined request. See docs/guide/web-services.md.

A request is *joined* if it runs in its caller's transaction. A *side effect* is anything that an abort of that
transaction cannot undo, such as writing a file or sending mail. The check works in these steps:

1. A middleware calls `EffectCheck` when a request joins.
2. `marks` labels the request's code with a context variable, and `handovers` carries that label into other threads.
3. `sources` notices each effect, through audit events and patches of libraries.
4. `stacks` finds the application's line that caused the effect, and `reports` decides whether to log it.

`catalogue` declares the patches for steps 2 and 3. To report another kind of effect, add a function to `sources`, and
keep any state that it needs in `CheckedRequest`.

A second check, in `unlocked`, looks for lost updates in the SQL statements of every request, joined or not. `accesses`
interprets the text of those statements.

Invariant: the check never changes what a request does, and installs nothing until it is turned on.

Effects are logged instead of refused, because applications swallow exceptions halfway through their work.
"""

from __future__ import annotations

import sys
from collections.abc import Iterable, Mapping
from contextlib import AbstractContextManager, ExitStack
from functools import partial
from typing import Any

from coordlib.api.context.lookup import innermost_scope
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
    See docs/guide/web-services.md and docs/guide/row-locks.md.

    In a staging server, call it at start-up. In a test, use the result as a context manager, which turns the check off
    again::

        with coordlib.testing.report_effects(accepted=["shop/views.py:upload"]):
            place_order()
        assert "an abort cannot undo" not in caplog.text

    The check applies to all ASGI, WSGI and Django middlewares in this process, including those that already exist. If
    several checks are on, only the latest one reports. Do not use it in production, because its patches and its audit
    hook slow the whole process down until it exits.

    The check for side effects reports changes to files, subprocesses, mail and tasks that are not deferred, HTTP
    requests that do not take part, writes and locks in Redis, and connections to other servers. It follows a request
    into new threads and tasks. It ignores hooks, deferred messages, Celery's remote control, saving an RQ job,
    independent work, logging, imports, `tempfile`'s scratch files, and GET, HEAD and OPTIONS requests.

    That check cannot see state in memory, I/O in C extensions, files that were already open, work that is handed to
    long-lived threads, or streamed bodies under WSGI and Django. If it does not know a client library, it sees only the
    new connections that the library opens, and under uvloop not even those.

    The check for unlocked writes reports an update of rows that were loaded without being locked. It also reports an
    insert or a delete after a read, and a write after a count or a sum, unless some lock is held from the read to the
    write. It ignores existence checks, queries for primary keys only, relative updates such as `n = n + 1`, and updates
    whose condition tests a column that they set. It sees statements and not objects, so it also reports some correct
    code, such as code that loads objects without a lock and then refreshes them with a locking query. It cannot see:

    * middleware that comes before coordlib's, and workers, threads and streamed WSGI bodies outside `locking_rows`;
    * tables that are not named, or a read of one table that decides a write to another;
    * values from a cache, an earlier request or the client, or that a variable keeps across a commit;
    * a bulk update that misses a row which a pending transaction has inserted;
    * triggers, stored functions, database views, and statements on the driver's own connection or on another engine;
    * whether a held lock is the right one, or an existence check is backed by a unique constraint;
    * a lock that was released by a rollback to a savepoint, by Django's manual `commit()`, or between two calls of
      one `@atomic` function;
    * more than the latest 1,000 reads of a table in a request.

    Each place is reported once for each chain of calls. For an unlocked write, `accepted` may name the place of either
    the read or the write.

    Args:
        accepted: The places that need no warning, such as "shop/views.py:upload", "shop/views.py:42" or
            "shop/cache.py".

    Raises:
        ConfigError: An entry of `accepted` has none of these forms. The check has not been turned on.
    """
    effect_check = EffectCheck(accepted)
    join_observers.append(effect_check)
    write_check = UnlockedWriteCheck(effect_check.reporter)
    statement_observers.append(write_check)

    turn_off = ExitStack()
    turn_off.callback(statement_observers.remove, write_check)
    turn_off.callback(join_observers.remove, effect_check)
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
    """
    Return the request's view and the application's main module, which show which packages are the application's own.

    Each item is a callable, the name of a module, or None if it is not known. Call this as late as possible, because a
    framework only records the view in `request` once it has routed the request.
    """
    if isinstance(request, Mapping):  # an ASGI scope or a WSGI environ, and not a request of Django
        flask_app = getattr(app, "__self__", app)  # with Flask, `app` is the bound method `wsgi_app`
        return [request.get("endpoint", app), getattr(flask_app, "import_name", None)]
    settings = sys.modules["django.conf"].settings
    return [getattr(settings, "ROOT_URLCONF", None), getattr(request.resolver_match, "func", None)]
