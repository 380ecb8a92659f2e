"""
The code that adapts coordlib to web frameworks, application servers and task queues without the application's help.

This package is private. It has one folder for each feature, and in it one module for each library:

* `lock_rule` lets a lock protect the rows that an ORM reads and writes.
* `deferral` holds back tasks and mail until their transaction has committed.
* `failures` notices the exceptions that a web framework turns into responses.
* `decorators` recognises the routes, tasks and uploads that coordlib's decorators must treat specially.
* `servers` lets a web server or a worker finish its transactions before it stops.
* `threads` follows a transaction onto the threads of AnyIO and asgiref.

The package differs from its neighbours as follows:

* `coordlib.contrib` has the adapters that an application imports and sets up itself, such as the middlewares. An
  application never imports this package.
* `coordlib.patches` is the mechanism for replacing another library's function. This package uses it, and says which
  functions are replaced, and with what.
* `coordlib.frameworks` is the interface through which the core calls a framework. This package sits above the core.
* `coordlib.databases` makes the ORMs take part in transactions. Here, `orms` only says when that support is set up.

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
`deferral.callees` or by `coordlib.defer_until_commit`. The modules are nevertheless *preloaded*, which means imported
while the application starts. If they were imported at the first transaction, a deployment might have replaced the files
by then, and the process would mix two versions of coordlib.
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
from coordlib.integrations.decorators.arguments import ITERATOR_ATTRIBUTES, find_uploads
from coordlib.integrations.decorators.tasks import is_task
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
    import coordlib.integrations.decorators.routes
    import coordlib.integrations.deferral.callees
    import coordlib.integrations.deferral.celery
    import coordlib.integrations.deferral.celery_replacement
    import coordlib.integrations.deferral.django_mail
    import coordlib.integrations.deferral.dramatiq
    import coordlib.integrations.deferral.huey
    import coordlib.integrations.deferral.rq
    import coordlib.integrations.deferral.starlette
    import coordlib.integrations.failures.django
    import coordlib.integrations.failures.flask
    import coordlib.integrations.failures.starlette
    import coordlib.integrations.lock_rule.fastapi
    import coordlib.integrations.lock_rule.requests
    import coordlib.integrations.orms
    import coordlib.integrations.servers.celery
    import coordlib.integrations.servers.hypercorn
    import coordlib.integrations.servers.uvicorn
    import coordlib.integrations.threads.asgiref
    import coordlib.integrations.threads.jobs
    import coordlib.integrations.threads.starlette  # noqa: F401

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
    *((trigger, "django.db", "lock_rule.fastapi:cover_views") for trigger in (CREATION, START, LOCK)),
    *((trigger, "sqlalchemy", "lock_rule.fastapi:cover_views") for trigger in (CREATION, START, LOCK)),
    (SEQUENTIAL_MAP, "coordlib", "lock_rule.fastapi:cover_views"),
    (DECORATION, "fastapi", "decorators.routes:FASTAPI_ROUTES.install"),
    (DECORATION, "flask", "decorators.routes:watch_flask"),
    (DECORATION, "starlette.routing", "decorators.routes:watch_starlette"),
    (CALLBACK, "django.db", "orms:watch_django_callbacks"),
    (TRANSACTION, "anyio", "threads.jobs:ANYIO.install"),
    (TRANSACTION, "asgiref.sync", "threads.asgiref:check_asgiref"),
    (TRANSACTION, "asgiref.sync", "threads.jobs:ASGIREF.install"),
    (TRANSACTION, "celery.app.task", "deferral.celery_replacement:REPLACEMENT.install"),
    (TRANSACTION, "django.core.handlers", "failures.django:HANDLERS.install"),
    (TRANSACTION, "django.db", "orms:guard_django"),
    (TRANSACTION, "flask", "failures.flask:VIEWS.install"),
    # This names a submodule of Django Ninja, because a build tool also has a package called "ninja".
    (TRANSACTION, "ninja.errors", "failures.django:NINJA.install"),
    (TRANSACTION, "rest_framework.views", "failures.django:REST_FRAMEWORK.install"),
    (TRANSACTION, "sqlalchemy", "orms:guard_sqlalchemy"),
    (TRANSACTION, "starlette.background", "deferral.starlette:TASKS.install"),
    (TRANSACTION, "starlette.middleware", "failures.starlette:install"),
    (TRANSACTION, "uvicorn.protocols.http.h11_impl", "servers.uvicorn:H11.install"),
    (TRANSACTION, "uvicorn.protocols.http.httptools_impl", "servers.uvicorn:HTTPTOOLS.install"),
    (TRANSACTION, "uvicorn.protocols.http.zttp_h2_impl", "servers.uvicorn:ZTTP_H2.install"),
    (TRANSACTION, "uvicorn.protocols.http.zttp_impl", "servers.uvicorn:ZTTP.install"),
    (VIEW_BATCH, "django.db", "orms:guard_configured_django"),
    (START, "celery.signals", "servers.celery:watch_worker"),
    (MAY_BE_CALLEE, "hypercorn", "servers.hypercorn:delay_termination"),
    (MAY_BE_CALLEE, "starlette", "threads.starlette:THREADS.install"),
    (MAY_BE_CALLEE, "uvicorn", "servers.uvicorn:SHUTDOWN.install"),
    # This names a submodule of Zope's package, because an application may have its own module called "transaction".
    (SERVING_CALL, "transaction.interfaces", "deferral.queues:warn_of_commit_hooks"),
)

ADAPTERS: Final = {
    "celery": "deferral.celery",
    "rq": "deferral.rq",
    "dramatiq": "deferral.dramatiq",
    "huey": "deferral.huey",
    "django-mail": "deferral.django_mail",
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
    ("integrations.deferral.callees", ["coordlib.api.cluster.base"]),  # only a `Cluster` can serve calls
    ("integrations.deferral.starlette_sessions", ["starlette", "sqlalchemy.orm"]),
)


def register() -> None:
    """Connect the table to its triggers, without importing or patching anything. `coordlib` calls this once."""
    task_detectors.append(is_task)
    iterator_attributes.update(ITERATOR_ATTRIBUTES)
    upload_finders.append(find_uploads)
    for trigger, library, function in TABLE:
        trigger.add(library, partial(_call, library, function))
    for library, module in MODULES.items():
        adapter = ADAPTERS[library]
        SERVING_CALL.add(module, partial(_call, library, "deferral.callees:defer_in_callees", library, adapter))
        MAY_BE_CALLEE.add(module, partial(_preload, f"integrations.{adapter}", [module]))
    SERVING_CALL.add("coordlib", partial(_call, "coordlib", "deferral.callees:note_first_call"))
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
