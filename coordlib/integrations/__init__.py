"""
coordlib's support for web frameworks, application servers and task queues, with one module or folder for each.

This package is private. It builds on `coordlib.api`, which never imports it, and reaches it only by firing the triggers
in the table below. What an application imports itself is in `coordlib.contrib`, and the ORMs are in
`coordlib.databases`. `views` and `queues` hold what several libraries share.

Importing a module only declares its patches. They are installed through the table, or by `defer_until_commit`.
The modules are imported ahead of that, because the installed files may have been replaced by the first transaction.
"""

from __future__ import annotations

import logging
import sys
from contextlib import suppress
from functools import partial
from importlib import import_module
from pkgutil import resolve_name
from typing import TYPE_CHECKING, Final

from coordlib.errors import ConfigError
from coordlib.frameworks import task_detectors
from coordlib.integrations.tasks import is_task
from coordlib.system.triggers import CREATION, MAY_BE_CALLEE, SERVING_CALL, START, TRANSACTION, VIEW_BATCH

if TYPE_CHECKING:
    # These modules are imported by name. Listing them lets a bundler such as PyInstaller find them.
    from coordlib.integrations import dramatiq, flask, huey, hypercorn, orms, rq, uvicorn  # noqa: F401
    from coordlib.integrations.celery import deferral, replacement, shutdown  # noqa: F401
    from coordlib.integrations.django import mail, views  # noqa: F401
    from coordlib.integrations.starlette import background, errors, threads  # noqa: F401

__all__ = ["register"]

# At this trigger, once the application has imported that module, call this function of ours.
TABLE: Final = (
    (TRANSACTION, "asgiref.sync", "django:check_asgiref"),
    (TRANSACTION, "celery.app.task", "celery.replacement:REPLACEMENT.install"),
    (TRANSACTION, "django.core.handlers", "django.views:HANDLERS.install"),
    (TRANSACTION, "django.db", "orms:guard_django"),
    (TRANSACTION, "flask", "flask:VIEWS.install"),
    (TRANSACTION, "ninja.errors", "django.views:NINJA.install"),  # a build tool is also called "ninja"
    (TRANSACTION, "rest_framework.views", "django.views:REST_FRAMEWORK.install"),
    (TRANSACTION, "sqlalchemy", "orms:guard_sqlalchemy"),
    (TRANSACTION, "starlette.background", "starlette.background:TASKS.install"),
    (TRANSACTION, "starlette.middleware", "starlette.errors:install"),
    (TRANSACTION, "uvicorn.protocols.http.h11_impl", "uvicorn:H11.install"),
    (TRANSACTION, "uvicorn.protocols.http.httptools_impl", "uvicorn:HTTPTOOLS.install"),
    (TRANSACTION, "uvicorn.protocols.http.zttp_h2_impl", "uvicorn:ZTTP_H2.install"),
    (TRANSACTION, "uvicorn.protocols.http.zttp_impl", "uvicorn:ZTTP.install"),
    (VIEW_BATCH, "django.db", "orms:guard_configured_django"),
    (START, "celery.signals", "celery.shutdown:watch_worker"),
    (MAY_BE_CALLEE, "hypercorn", "hypercorn:delay_termination"),
    (MAY_BE_CALLEE, "starlette", "starlette.threads:THREADS.install"),
    (MAY_BE_CALLEE, "uvicorn", "uvicorn:SHUTDOWN.install"),
    (SERVING_CALL, "transaction.interfaces", "queues:warn_of_commit_hooks"),  # an application may have a "transaction"
)

# Our other modules that a running application may come to need, with the modules that it must have imported.
_ADAPTERS: Final = (
    ("databases.django.resource", ["django.db"]),
    ("databases.mariadb.resource", ["MySQLdb"]),
    ("databases.mariadb.resource", ["pymysql"]),
    ("databases.postgresql.psycopg2", ["psycopg2"]),
    ("databases.postgresql.resource", ["psycopg"]),
    ("databases.sqlalchemy.unregistered", ["sqlalchemy"]),
    ("integrations.starlette.sessions", ["starlette", "sqlalchemy.orm"]),
)


def register() -> None:
    """Connect the table to its triggers, without importing or patching anything. `coordlib` calls this once."""
    task_detectors.append(is_task)
    for trigger, module, function in TABLE:
        trigger.add(module, partial(_call, module, function))
    for queue in ("celery", "dramatiq", "huey", "rq"):
        SERVING_CALL.add(queue, partial(_call, queue, "queues:warn_if_undecided", queue))
    in_table = [(f"integrations.{function.partition(':')[0]}", [module]) for _, module, function in TABLE]
    for adapter, modules in (*_ADAPTERS, *in_table):  # in this order, because an ORM's adapter imports more of it
        for trigger in (CREATION, START, MAY_BE_CALLEE):
            for module in modules:
                trigger.add(module, partial(_preload, adapter, modules))


def _preload(adapter: str, modules: list[str]) -> None:
    if all(module in sys.modules for module in modules):
        # An unsupported library must not stop a program that only takes locks. Code that needs the adapter reports it.
        with suppress(Exception):
            import_module(f"coordlib.{adapter}")


def _call(module: str, function: str, *arguments: str) -> object:
    try:
        return resolve_name(f"{__name__}.{function}")(*arguments)
    except ImportError as error:
        if (error.name or "").startswith("coordlib."):
            raise ConfigError(
                f"coordlib cannot load its adapter for {module}: {error}. If coordlib was replaced while this process "
                "was running, restart the process"
            ) from error
        why = f"coordlib does not support the installed {module}: {error}. Upgrade coordlib, or use a tested version"
        logging.getLogger("coordlib").warning("%s", why, extra={"event": "patch.misfit"})
        raise ConfigError(why) from error
