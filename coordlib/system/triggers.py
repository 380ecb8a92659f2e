"""
The moments at which coordlib adapts itself to the libraries that the application has imported.

The core fires the triggers, and `coordlib.integrations` says what happens then. That keeps the core from depending on
any framework, and keeps coordlib from importing a library that the application does not use.

For example, `coordlib.integrations` adds a set-up function for the module "flask" to `TRANSACTION`. That trigger fires
whenever a transaction begins. The first time that it does so with Flask imported, the function patches Flask.
"""

from __future__ import annotations

import sys
from collections.abc import Callable
from importlib import import_module
from operator import itemgetter
from typing import Final

from coordlib.system import fork

__all__ = [
    "CALLBACK",
    "CREATION",
    "DECORATION",
    "LOCK",
    "MAY_BE_CALLEE",
    "SEQUENTIAL_MAP",
    "SERVING_CALL",
    "START",
    "TRANSACTION",
    "VIEW_BATCH",
    "Trigger",
]


class Trigger:
    """A list of set-up functions, each of which waits for one module to be imported."""

    def __init__(self) -> None:
        self._waiting: list[tuple[str, Callable[[], object]]] = []  # (module name, set-up function)

    def add(self, module: str, set_up: Callable[[], object]) -> None:
        """
        Call `set_up` the first time that this trigger fires after `module` was imported.

        If `set_up` returns False or raises, it is called again the next time. Any other result, even None, means done.
        """
        self._waiting.append((module, set_up))

    def fire(self) -> None:
        """Call the waiting functions whose modules have been imported by now."""
        awaited_modules = map(itemgetter(0), self._waiting)
        if sys.modules.keys().isdisjoint(awaited_modules):
            return  # the usual case, because most of the modules are never imported
        for entry in self._waiting.copy():
            module, set_up = entry
            if sys.modules.get(module) is None or not _finish_import(module):
                continue
            with fork.importing:  # set-up functions import modules; this lock also lets only one thread run them
                if entry not in self._waiting:
                    continue  # it has run since the list was copied
                is_done = set_up() is not False
                if is_done:
                    self._waiting.remove(entry)


def _finish_import(name: str) -> bool:
    """
    Wait for any other thread that is importing the module `name`, and return True if the module is then complete.

    It is incomplete if this thread is itself in the middle of importing it. That happens when a framework's module
    imports application code that fires a trigger, as REST framework does with authentication classes. The rest of the
    module does not exist yet, so a set-up function would wrongly conclude that this version is not supported.
    """
    spec = getattr(import_module(name), "__spec__", None)  # a test's mock of a module has no spec
    return not getattr(spec, "_initializing", False)  # importlib sets this while the module's code runs


CREATION: Final = Trigger()
"""A cluster object is being created."""

START: Final = Trigger()
"""A cluster object is starting."""

DECORATION: Final = Trigger()
"""`@locked`, `@transactional` or `@leader_only` is being applied to a function."""

LOCK: Final = Trigger()
"""A lock is about to be acquired."""

SEQUENTIAL_MAP: Final = Trigger()
"""A sequential map is being opened."""

CALLBACK: Final = Trigger()
"""A function of the application, such as the handler of an event, is about to be called outside a web request."""

TRANSACTION: Final = Trigger()
"""A middleware is being set up, or a transaction is about to be begun or joined."""

VIEW_BATCH: Final = Trigger()
"""A projection (a consumer that builds a view of event streams) is about to apply a batch of events to a database."""

MAY_BE_CALLEE: Final = Trigger()
"""
This process may become a callee.

The signs are that it sets up a middleware, hosts a service, or declares a resource such as a database.
"""

SERVING_CALL: Final = Trigger()
"""This process is serving a call in another process's transaction."""
