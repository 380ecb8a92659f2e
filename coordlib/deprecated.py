"""
The deprecated Python names, and their warnings. All of them were deprecated in 0.2, and may be removed in 0.3.

To remove them, delete this module and each use of it, `txn/resources.py`, `ids/legacy.py`, and the option
`coordlib ids mint --worker`. See docs/reference/stability.md for the policy.
"""

from __future__ import annotations

import functools
import warnings
from collections.abc import Callable, Generator
from importlib import import_module
from typing import Any, Final, TypeVar, cast

F = TypeVar("F", bound=Callable[..., Any])
T = TypeVar("T")

# For each module: its deprecated names, the module that defines them now, and the advice for the caller.
_MODULE_NAMES: Final[dict[str, list[tuple[tuple[str, ...], str, str]]]] = {
    "coordlib.txn.resources": [
        (
            ("AsyncSQLAlchemy", "Django", "MariaDB", "PostgreSQL", "SQLAlchemy", "SQLite"),
            "coordlib.databases",
            "import it from coordlib.databases",
        )
    ],
    "coordlib.ids": [
        (
            ("IdBlock", "Minter", "MinterInfo", "NeedsWait", "NeedsWindow", "local_clock_ns"),
            "coordlib.ids.minter",
            "it is internal, so use cluster.ids()",
        ),
        (("StandaloneIds", "standalone"), "coordlib.ids.legacy", "use cluster.ids(), which guarantees unique ids"),
        (("uuid7", "uuid7_time"), "coordlib.ids.legacy", "use the uuid module of Python 3.14, or uuid-utils"),
    ],
    "coordlib.contrib.starlette": [(("watch_exception_handlers",), __name__, "remove the call")],
}


def _warn(what: str, advice: str) -> None:
    warnings.warn(f"{what} is deprecated: {advice}", DeprecationWarning, stacklevel=3)


def module_getattr(module: str) -> Callable[[str], Any]:
    """Return a `__getattr__` function (PEP 562) that provides the deprecated names of `module`."""

    def find(name: str) -> Any:
        for names, source, advice in _MODULE_NAMES[module]:
            if name in names:
                _warn(f"{module}.{name}", advice)
                return getattr(import_module(source), name)
        raise AttributeError(f"module {module!r} has no attribute {name!r}")

    return find


def _admin_method(name: str) -> Callable[..., Any]:
    def forward(cluster: Any, *args: Any, **kwargs: Any) -> Any:
        _warn(f"cluster.{name}", f"use cluster.admin.{name}")
        return getattr(cluster.admin, name)(*args, **kwargs)

    forward.__doc__ = f"Deprecated: use `cluster.admin.{name}`."
    return forward


class AdminAliases:
    """The attributes of a cluster object that have moved to `cluster.admin`."""

    backup = _admin_method("backup")
    keep_events = _admin_method("keep_events")
    limit_history = _admin_method("limit_history")
    transfer_leadership = _admin_method("transfer_leadership")

    @property
    def members(self: Any) -> Any:
        """Deprecated: use `cluster.admin.members`."""
        _warn("cluster.members", "use cluster.admin.members")
        return self.admin.members


def accepts_name_keyword(constructor: F) -> F:
    """Let the constructor of a cluster object accept `name=` in place of `cluster=`."""

    @functools.wraps(constructor)
    def wrapper(*args: Any, **kwargs: Any) -> None:
        if "name" in kwargs and "cluster" not in kwargs:
            _warn("Cluster(name=...)", "use Cluster(cluster=...)")
            kwargs["cluster"] = kwargs.pop("name")
        constructor(*args, **kwargs)

    return cast(F, wrapper)


def await_resource(resource: T) -> Generator[Any, None, T]:
    """Implement `__await__` for resources, because `AsyncCluster.resource` used to be a coroutine."""
    _warn("awaiting AsyncCluster.resource()", "remove `await`")
    yield from ()
    return resource


def watch_exception_handlers(app: object) -> None:
    """Do nothing, because every transaction now sees the exceptions that Starlette handles."""
