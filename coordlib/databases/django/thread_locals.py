"""
Giving a hook the thread-local variables of its request.

Django's middleware traditionally keeps the current tenant or user in a module's `threading.local`, as
django-multitenant and django-crum do. Without that value, a hook's queries would silently cover every tenant.
"""

from __future__ import annotations

import sys
import threading
from collections.abc import Iterator
from contextlib import contextmanager
from copy import copy
from functools import lru_cache, partial
from types import ModuleType
from typing import Any

from django.conf import settings
from django.db.models import Model
from django.http import HttpRequest

from coordlib.txn.frameworks import HookContext

__all__ = ["capture_thread_locals"]

_Values = list[tuple[threading.local, dict[str, Any]]]


def capture_thread_locals() -> HookContext:
    """Return a function for a `with` block in which the application's thread-locals have their present values."""
    paths = [*settings.INSTALLED_APPS, *settings.MIDDLEWARE, *settings.DATABASE_ROUTERS, "django_multitenant"]
    packages = frozenset(path.partition(".")[0] for path in paths if isinstance(path, str)) - {"coordlib", "django"}
    return partial(_restored, [(each, _values_of(each)) for each in _thread_locals(packages, len(sys.modules))])


@lru_cache(maxsize=1)
def _thread_locals(packages: frozenset[str], module_count: int) -> set[threading.local]:
    """Return the thread-locals among the globals of `packages`. `module_count` repeats the search after an import."""
    modules = [module for name, module in sys.modules.copy().items() if name.partition(".")[0] in packages]
    values = [value for module in modules if type(module) is ModuleType for value in vars(module).copy().values()]
    return {value for value in values if issubclass(type(value), threading.local)}  # isinstance() resolves lazy objects


def _values_of(local: threading.local) -> dict[str, Any]:
    """Return the current thread's values, except for connections and clients, which two threads must not share."""
    return {
        name: copy(value) if type(value) in (dict, list, set) else value
        for name, value in vars(local).items()
        if issubclass(type(value), HttpRequest | Model) or not hasattr(type(value), "close")
    }


@contextmanager
def _restored(captured: _Values) -> Iterator[None]:
    previous = [(local, vars(local).copy()) for local, _ in captured]
    for local, values in captured:
        vars(local).update(values)
    try:
        yield
    finally:
        for local, values in previous:
            vars(local).clear()
            vars(local).update(values)
