"""
The patches of Flask, which solve two problems.

* Flask turns the exception of a view into a response, so a transaction around the request would not notice the failure.
  We report the exception to the transaction first. See `coordlib.integrations.failures`.
* A joined request finishes before its transaction does. Its `on_commit` and `on_abort` hooks therefore run when
  `current_app` and `g` no longer work. We give each hook a new application context. Its `g` has the values that the
  application has *declared*, by listing their names in the `flask_g` argument of `WSGIMiddleware`.
"""

from __future__ import annotations

import json
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from dataclasses import dataclass
from functools import partial
from typing import Any, Final

from flask import Flask, g, has_app_context, request

from coordlib.api.context.lookup import request_scope
from coordlib.frameworks import HookContext
from coordlib.integrations.failures.reporting import HOOK_NAMES_KEY, report_failure
from coordlib.patches import Function, Library, PatchSet, When

__all__ = ["VIEWS"]

VIEWS: Final = PatchSet(Library("Flask", "3.1"), When.TRANSACTION)


@VIEWS.wrapper("flask", "Flask.preprocess_request", reason="Notices that a `before_request` function has raised.")
@VIEWS.wrapper("flask", "Flask.dispatch_request", reason="Notices that a view has raised.")
def _wrap_dispatcher(dispatch: Function) -> Function:
    """Wrap a function that calls a view, so that it reports the exception that it raises."""

    def dispatch_and_report(*arguments: Any, **options: Any) -> Any:
        try:
            return dispatch(*arguments, **options)
        except Exception as error:
            report_failure(error)
            raise

    return dispatch_and_report


@VIEWS.wrapper(
    "flask",
    "Flask.full_dispatch_request",
    reason="Notices that building the response has failed, and records the application for the request's hooks.",
)
def _wrap_request(dispatch: Function) -> Function:
    """Wrap like `_wrap_dispatcher`, and also record what the hooks of a joined request will need."""
    dispatch_and_report = _wrap_dispatcher(dispatch)

    def record_and_dispatch(app: Flask, /, *arguments: Any, **options: Any) -> Any:
        scope = request_scope()  # our record of the transaction that this request has joined, if any
        # A view may dispatch another request inside its own. The state of the outer request must then be kept.
        if scope is not None and scope.hooks.request_state is None and HOOK_NAMES_KEY in request.environ:
            declared_names = request.environ[HOOK_NAMES_KEY]  # `WSGIMiddleware` has put its `flask_g` there
            scope.hooks.request_state = _AppState(app, declared_names)
        return dispatch_and_report(app, *arguments, **options)

    return record_and_dispatch


@dataclass(frozen=True)
class _AppState:
    """
    What the hooks of a request need from Flask. This implements `coordlib.txn.orms.HookState`.

    Attributes:
        app: The application that serves the request.
        names: The names in `g` that hooks get, from the middleware's `flask_g`, or None if that was not given.
    """

    app: Flask
    names: Sequence[str] | None

    def capture(self) -> HookContext:
        """Copy the declared values of `g`, and return a function that provides them in a new application context."""
        declared = self.names or ()
        values = {name: g.get(name) for name in _names_in_g() if name in declared}
        return partial(_app_context, self.app, values)

    def explain_undeclared(self) -> str:
        """Return an error message if `g` holds data although `flask_g` was not given, or "" otherwise."""
        if self.names is not None:
            return ""
        # A value that can be closed is probably a connection, which a hook must not use after the request.
        data_names = [name for name in _names_in_g() if not hasattr(type(g.get(name)), "close")]
        if not data_names:
            return ""
        return (
            "a hook runs after the request, and gets only the values of Flask's g that are declared, so this one could "
            f"lose its tenant. Pass flask_g={json.dumps(data_names)} to WSGIMiddleware, with any other names "
            "that the hooks of other requests need, or an empty list if hooks need none"
        )


def _names_in_g() -> list[str]:
    # A function that was passed to `Response.call_on_close` may add a hook after the application context has ended.
    return list(g) if has_app_context() else []


@contextmanager
def _app_context(app: Flask, values: dict[str, object]) -> Iterator[None]:
    with app.app_context() as context:
        vars(context.g).update(values)
        yield
