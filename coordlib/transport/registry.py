"""
Lookup of transports by name.

An installed package provides a transport through the entry-point group `coordlib.transports`. A transport is not
imported until it is used.
"""

from __future__ import annotations

from collections.abc import Callable
from importlib import import_module
from operator import attrgetter
from typing import TYPE_CHECKING, TypeAlias, cast

from coordlib.errors import TransportNotFound
from coordlib.transport.base import FrameTransport, TransportSettings

if TYPE_CHECKING:
    from importlib.metadata import EntryPoint

__all__ = ["TransportFactory", "find_transport", "installed"]

TransportFactory: TypeAlias = Callable[[TransportSettings], FrameTransport]

# The transports that ship with coordlib are found without package metadata, because reading the metadata imports 50
# modules, and because a checkout that was never installed has none.
_BUILT_IN = {"memory": ("coordlib_memory", "MemoryTransport"), "zmq": ("coordlib_zmq", "ZmqTransport")}


def installed() -> tuple[str, ...]:
    """Return the names of all installed transports, sorted, without importing them."""
    return tuple(sorted({*_BUILT_IN, *_entry_points()}))


def find_transport(name: str) -> TransportFactory:
    """
    Import the transport called `name` and return its factory.

    Raises:
        TransportNotFound: No installed package provides the transport, or its package cannot be imported.
    """
    if name in _BUILT_IN:
        module, attribute = _BUILT_IN[name]
    else:
        point = _entry_points().get(name)
        if point is None:
            names = installed()
            raise TransportNotFound(
                f"no transport is called {name!r}; the installed transports are: {', '.join(names)}",
                name=name,
                installed=names,
            )
        module, attribute = point.module, point.attr
    try:
        return cast(TransportFactory, attrgetter(attribute)(import_module(module)))
    except (ImportError, AttributeError) as exc:
        raise TransportNotFound(
            f"transport {name!r} ({module}:{attribute}) cannot be imported: {exc}",
            name=name,
            installed=installed(),
        ) from exc


def _entry_points() -> dict[str, EntryPoint]:
    from importlib.metadata import entry_points

    return {point.name: point for point in entry_points(group="coordlib.transports")}
