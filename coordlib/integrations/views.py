"""
Noticing the exceptions that web frameworks turn into responses.

A transaction that surrounds a framework's error handling sees only an ordinary response, and would commit a
half-finished request. That applies when coordlib's middleware runs a request in the transaction of its sender, and when
the application begins a transaction in a middleware of its own.

In the second case we have no reference to the application, and no framework has a signal for a handled exception. So,
as error trackers do, the modules for Django, Flask and Starlette wrap the methods through which exceptions pass, and
call `report_failure`. Outside a transaction, the wrappers have no effect.
"""

from __future__ import annotations

from typing import Final

from coordlib.api.context.lookup import innermost_scope

__all__ = ["HOOK_NAMES_KEY", "report_failure"]

HOOK_NAMES_KEY: Final = "coordlib.hook_names"
"""
The key in a WSGI environment under which `WSGIMiddleware` passes its `flask_g` argument to the patches of Flask.

That argument names the values of Flask's `g` that the request's `on_commit` and `on_abort` hooks need.
"""


def report_failure(error: Exception) -> None:
    """Tell the current transaction, if there is an open one, that the request has raised `error`."""
    scope = innermost_scope()
    if scope is not None and scope.is_open:
        scope.fail_request(error)
