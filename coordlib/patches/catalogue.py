"""The declarations of all patches. The tables in docs/reference/patches.md are generated from them."""

from __future__ import annotations

from typing import Final

from coordlib.patches.patch import Library, Patch, When

DJANGO: Final = Library("Django", "4.2 to 6.1")
FLASK: Final = Library("Flask", "3.1")
NINJA: Final = Library("Django Ninja", "1.8")
PSYCOPG: Final = Library("psycopg", "3.2 to 3.3")
PYMYSQL: Final = Library("PyMySQL", "1.1 to 1.2")
PYTHON: Final = Library("Python", "3.11 to 3.14")
REST_FRAMEWORK: Final = Library("Django REST framework", "3.18")
SQLALCHEMY: Final = Library("SQLAlchemy", "2.0 to 2.1")
STARLETTE: Final = Library("Starlette", "1.11")
UVICORN: Final = Library("uvicorn", "0.58")

# -- web frameworks

DJANGO_RESOLVE: Final = Patch(
    DJANGO,
    "django.core.handlers.base",
    "BaseHandler.resolve_request",
    When.TRANSACTION,
    "Patches the libraries that the first request imports along with the views.",
)
DJANGO_VIEW_ERROR: Final = Patch(
    DJANGO,
    "django.core.handlers.base",
    "BaseHandler.process_exception_by_middleware",
    When.TRANSACTION,
    "Notices that a view has raised.",
)
DJANGO_UNCAUGHT_ERROR: Final = Patch(
    DJANGO,
    "django.core.handlers.exception",
    "handle_uncaught_exception",
    When.TRANSACTION,
    "Notices that a middleware has raised.",
)
REST_FRAMEWORK_ERROR: Final = Patch(
    REST_FRAMEWORK,
    "rest_framework.views",
    "APIView.handle_exception",
    When.TRANSACTION,
    "Notices that a view has raised.",
)
NINJA_ERROR: Final = Patch(NINJA, "ninja", "NinjaAPI.on_exception", When.TRANSACTION, "Notices that a view has raised.")
FLASK_PREPROCESS: Final = Patch(
    FLASK, "flask", "Flask.preprocess_request", When.TRANSACTION, "Notices that a `before_request` function has raised."
)
FLASK_DISPATCH: Final = Patch(
    FLASK, "flask", "Flask.dispatch_request", When.TRANSACTION, "Notices that a view has raised."
)
FLASK_FULL_DISPATCH: Final = Patch(
    FLASK, "flask", "Flask.full_dispatch_request", When.TRANSACTION, "Notices that building the response has failed."
)
STARLETTE_ROUTE_ERROR: Final = Patch(
    STARLETTE,
    "starlette.middleware.exceptions",
    "ExceptionMiddleware.__call__",
    When.TRANSACTION,
    "Notices that a route has raised. It also wraps the exception handlers that the middleware holds.",
    argument_count=3,
)
STARLETTE_SERVER_ERROR: Final = Patch(
    STARLETTE,
    "starlette.middleware.errors",
    "ServerErrorMiddleware.__call__",
    When.TRANSACTION,
    "Notices that a middleware has raised. It also wraps the handler for status 500.",
    argument_count=3,
)
