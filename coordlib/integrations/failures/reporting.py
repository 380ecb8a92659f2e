"""What the patches of the web frameworks share: reporting a failed request to its transaction."""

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
