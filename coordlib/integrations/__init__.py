"""
The code that adapts coordlib to web frameworks, application servers and task queues without the application's help.

This package is private, and has one module or folder for each library. It differs from its neighbours as follows:

* `coordlib.contrib` has the adapters that an application imports and sets up itself, such as the middlewares. An
  application never imports this package.
* `coordlib.patches` is the mechanism for replacing another library's function. This package uses it, and says which
  functions are replaced, and with what.
* `coordlib.frameworks` is the interface through which the core calls a framework. This package sits above the core.

The ORMs are in `coordlib.databases`. `views`, `queues` and `callees` hold what several libraries share.

`coordlib.api` never imports this package. It only fires *triggers* at certain moments, and `TABLE` says what to set up
then. The triggers are:

* `CREATION` and `START`, when a cluster object is created and started;
* `DECORATION`, when one of coordlib's decorators is applied to a function;
* `LOCK`, when a lock is about to be acquired;
* `SEQUENTIAL_MAP`, when such a map is opened;
* `CALLBACK`, when a handler or another callback of the application is about to be called;
* `TRANSACTION`, when a middleware is set up or a transaction is about to be begun or joined;
* `VIEW_BATCH`, when a projection, which keeps a database's tables up to date from events, is about to run its handlers;
* `MAY_BE_CALLEE`, at any sign that this process may serve calls as part of another process's transaction;
* `SERVING_CALL`, when it does serve such a call.

Importing a module of this package only declares its patches. They are installed later, through `TABLE`, by
`callees` or by `coordlib.defer_until_commit`. The modules are nevertheless *preloaded*, which means imported while the
application starts. If they were imported at the first transaction, a deployment might have replaced the files by then,
and the process would mix two versions of coordlib.

A worker waits for the outcomes of its votes before it exits, because its hooks exist only in memory. It does not keep
each request open until the outcome, which would deadlock in-process test clients and miss hosted services. It does not
block SIGTERM, because a signal mask applies to one thread and is inherited by child processes. Nor does uvicorn's
shutdown close the cluster object, which a program that embeds uvicorn may still need.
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
from coordlib.frameworks import iterator_attributes, task_detectors, upload_finders
from coordlib.integrations.arguments import ITERATOR_ATTRIBUTES, find_uploads
from coordlib.integrations.tasks import is_task
from coordlib.system.triggers import (
    CALLBACK,
    CREATION,
    DECORATION,
    LOCK,
    MAY_BE_CALLEE,
    SEQUENTIAL_MAP,
    SERVING_CALL,
    START,
    TRANSACTION,
    VIEW_BATCH,
)

if TYPE_CHECKING:
    # These modules are imported by name. Listing them lets a bundler such as PyInstaller find them.
    from coordlib.integrations import (  # noqa: F401
        callees,
        dramatiq,
        flask,
        huey,
        hypercorn,
        lock_rule,
        orms,
        routes,
        rq,
        thread_jobs,
        uvicorn,
    )
    from coordlib.integrations.celery import deferral, replacement, shutdown  # noqa: F401
    from coordlib.integrations.django import mail, views  # noqa: F401
    from coordlib.integrations.lock_rule import requests  # noqa: F401
    from coordlib.integrations.starlette import background, dependencies, errors, threads  # noqa: F401

__all__ = ["ADAPTERS", "MODULES", "register"]

# Each row is (trigger, a library's module, our set-up function). The function is called the first time that the trigger
# fires after the application has imported the library's module. It is written as "module:attribute", relative to this
# package.
TABLE: Final = (
    *((trigger, "django.db", "lock_rule:watch_django") for trigger in (CREATION, START, LOCK)),
    *((trigger, "sqlalchemy", "lock_rule:watch_connections") for trigger in (CREATION, START, LOCK)),
    *((trigger, "sqlalchemy.orm", "lock_rule:watch_sessions") for trigger in (CREATION, START, LOCK)),
    (LOCK, "celery.signals", "lock_rule.requests:watch_celery"),
    (LOCK, "django.core.signals", "lock_rule.requests:watch_django"),
    (LOCK, "dramatiq", "lock_rule.requests:DRAMATIQ.install"),
    (LOCK, "flask.signals", "lock_rule.requests:watch_flask"),
    (LOCK, "huey.consumer", "lock_rule.requests:HUEY.install"),
    (LOCK, "django.db", "lock_rule:warn_of_django"),
    (LOCK, "sqlalchemy", "lock_rule:warn_of_sqlalchemy"),
    *((trigger, "django.db", "starlette.dependencies:cover_views") for trigger in (CREATION, START, LOCK)),
    *((trigger, "sqlalchemy", "starlette.dependencies:cover_views") for trigger in (CREATION, START, LOCK)),
    (SEQUENTIAL_MAP, "coordlib", "starlette.dependencies:cover_views"),
    (DECORATION, "fastapi", "routes:FASTAPI_ROUTES.install"),
    (DECORATION, "flask", "routes:watch_flask"),
    (DECORATION, "starlette.routing", "routes:watch_starlette"),
    (CALLBACK, "django.db", "orms:watch_django_callbacks"),
    (TRANSACTION, "anyio", "thread_jobs:ANYIO.install"),
    (TRANSACTION, "asgiref.sync", "django:check_asgiref"),
    (TRANSACTION, "asgiref.sync", "thread_jobs:ASGIREF.install"),
    (TRANSACTION, "celery.app.task", "celery.replacement:REPLACEMENT.install"),
    (TRANSACTION, "django.core.handlers", "django.views:HANDLERS.install"),
    (TRANSACTION, "django.db", "orms:guard_django"),
    (TRANSACTION, "flask", "flask:VIEWS.install"),
    # This names a submodule of Django Ninja, because a build tool also has a package called "ninja".
    (TRANSACTION, "ninja.errors", "django.views:NINJA.install"),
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
    # This names a submodule of Zope's package, because an application may have its own module called "transaction".
    (SERVING_CALL, "transaction.interfaces", "queues:warn_of_commit_hooks"),
)

ADAPTERS: Final = {
    "celery": "celery.deferral",
    "rq": "rq",
    "dramatiq": "dramatiq",
    "huey": "huey",
    "django-mail": "django.mail",
}
"""For each library, the module in this package whose patches, called `DEFERRAL`, hold back its tasks or mail."""

MODULES: Final = {library: library for library in ADAPTERS} | {"django-mail": "django.core.mail"}
"""For each of those libraries, the module that the application imports."""

# The modules to preload in addition to those of `TABLE`. Each row is (a module of coordlib, the libraries' modules that
# it needs). Ours is imported once the application has imported all of those.
_ADAPTERS: Final = (
    ("databases.django.callbacks", ["django.db"]),
    ("databases.django.resource", ["django.db"]),
    ("databases.mariadb.resource", ["MySQLdb"]),
    ("databases.mariadb.resource", ["pymysql"]),
    ("databases.postgresql.psycopg2", ["psycopg2"]),
    ("databases.postgresql.resource", ["psycopg"]),
    ("databases.sqlalchemy.unregistered", ["sqlalchemy"]),
    ("integrations.callees", ["coordlib.api.cluster.base"]),  # a command without a `Cluster` serves no calls
    ("integrations.starlette.sessions", ["starlette", "sqlalchemy.orm"]),
)


def register() -> None:
    """Connect the table to its triggers, without importing or patching anything. `coordlib` calls this once."""
    task_detectors.append(is_task)
    iterator_attributes.update(ITERATOR_ATTRIBUTES)
    upload_finders.append(find_uploads)
    for trigger, library, function in TABLE:
        trigger.add(library, partial(_call, library, function))
    for library, module in MODULES.items():
        SERVING_CALL.add(module, partial(_call, library, "callees:defer_in_callees", library, ADAPTERS[library]))
        MAY_BE_CALLEE.add(module, partial(_preload, f"integrations.{ADAPTERS[library]}", [module]))
    SERVING_CALL.add("coordlib", partial(_call, "coordlib", "callees:note_first_call"))
    # Preload `_ADAPTERS` before the modules of `TABLE`. An ORM's adapter imports more of that ORM, possibly including a
    # module that a row of `TABLE` is waiting for.
    for our_module, libraries in _ADAPTERS:
        _preload_at_start(our_module, libraries)
    for _, library, function in TABLE:
        our_module = function.partition(":")[0]
        _preload_at_start(f"integrations.{our_module}", [library])


def _preload_at_start(our_module: str, libraries: list[str]) -> None:
    """Arrange for `our_module` to be imported while the application starts, if it has imported all of `libraries`."""
    for trigger in (CREATION, START, MAY_BE_CALLEE):
        for library in libraries:
            trigger.add(library, partial(_preload, our_module, libraries))


def _preload(our_module: str, libraries: list[str]) -> None:
    if all(library in sys.modules for library in libraries):
        # The import fails if the library's version is not supported. That must not stop a program that only takes
        # locks, so the error is left to be raised again by the code that needs the adapter.
        with suppress(Exception):
            import_module(f"coordlib.{our_module}")


def _call(library: str, function: str, *arguments: str) -> object:
    """Import and call our set-up `function` for `library`. Turn a failed import into `ConfigError`."""
    try:
        return resolve_name(f"{__name__}.{function}")(*arguments)
    except ImportError as error:
        if (error.name or "").startswith("coordlib."):  # one of our own files is at fault, not the library
            raise ConfigError(
                f"coordlib cannot load its adapter for {library}: {error}. If coordlib was replaced while this process "
                "was running, restart the process"
            ) from error
        why = f"coordlib does not support the installed {library}: {error}. Upgrade coordlib, or use a tested version"
        logging.getLogger("coordlib").warning("%s", why, extra={"event": "patch.misfit"})
        raise ConfigError(why) from error
