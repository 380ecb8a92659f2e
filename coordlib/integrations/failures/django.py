"""
Reporting to the current transaction the exceptions that Django, REST framework and Ninja turn into responses.

Otherwise the transaction would see only the response, and could commit a half-finished request. See
`coordlib.integrations.failures`.
"""

from __future__ import annotations

import sys
from typing import Any, Final

from coordlib.api.context.lookup import request_scope
from coordlib.databases.django.catalogue import DJANGO
from coordlib.integrations.failures.reporting import report_failure
from coordlib.patches import Function, Library, PatchSet, When
from coordlib.system import triggers

__all__ = ["HANDLERS", "NINJA", "REST_FRAMEWORK"]

HANDLERS: Final = PatchSet(DJANGO, When.TRANSACTION)
REST_FRAMEWORK: Final = PatchSet(Library("Django REST framework", "3.18"), When.TRANSACTION)
NINJA: Final = PatchSet(Library("Django Ninja", "1.8"), When.TRANSACTION)

_VIEW: Final = "Notices that a view has raised."


@HANDLERS.wrapper("django.core.handlers.base", "BaseHandler.process_exception_by_middleware", reason=_VIEW)
@HANDLERS.wrapper(
    "django.core.handlers.exception", "handle_uncaught_exception", reason="Notices that a middleware has raised."
)
@REST_FRAMEWORK.wrapper("rest_framework.views", "APIView.handle_exception", reason=_VIEW)
@NINJA.wrapper("ninja", "NinjaAPI.on_exception", reason=_VIEW)
def _wrap_handler(handle: Function) -> Function:
    """Wrap a function that a framework calls in an `except` clause, so that it reports the exception being handled."""

    def report_and_handle(*arguments: Any, **options: Any) -> Any:
        error = sys.exception()
        if isinstance(error, Exception):
            report_failure(error)
        return handle(*arguments, **options)

    return report_and_handle


@HANDLERS.wrapper(
    "django.core.handlers.base",
    "BaseHandler.resolve_request",
    reason="Patches the libraries that the first request imports along with the views.",
)
def _wrap_url_resolver(resolve: Function) -> Function:
    def resolve_and_patch(*arguments: Any, **options: Any) -> Any:
        match = resolve(*arguments, **options)
        # Django imports the views when it first resolves a URL, which is after the middleware has begun or joined the
        # transaction. They may have imported REST framework or Ninja, so install the patches that have become possible.
        triggers.TRANSACTION.fire()
        if request_scope() is not None:
            triggers.SERVING_CALL.fire()  # the same goes for task queues
        return match

    return resolve_and_patch
