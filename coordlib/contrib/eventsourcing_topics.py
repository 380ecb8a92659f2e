"""
The checks that keep the `eventsourcing` library from importing a module because stored data names it.

A *topic* such as "shop.orders:Order.Placed" names a class. The library's `resolve_topic` first looks for the topic, or
for its longest prefix, among those that have been registered. It then imports the module if necessary, and follows the
attributes. `checked_topic` takes the same steps without running any code, and raises where the library would run some.
A topic that names nothing passes, because an application's own mapper may give it another meaning.

The library resolves three kinds of stored topic: that of each record, the `originator_topic` in the state of a creation
event, and the `topic` in the state of a snapshot. Transcodings are only looked up among the registered ones.
"""

from __future__ import annotations

import sys
from collections.abc import Callable
from contextlib import suppress
from functools import partial
from importlib.util import find_spec
from inspect import getattr_static
from itertools import accumulate
from types import ModuleType
from typing import Any

from eventsourcing.domain import CanInitAggregate, CanSnapshotAggregate
from eventsourcing.persistence import DataError, Mapper, StoredEvent
from eventsourcing.utils import _topic_cache as registered  # the library has no lookup that does not import

__all__ = ["check_topics_in", "checked_topic"]


def checked_topic(topic: str) -> str:
    """Return `topic`, or raise DataError if resolving it could import a module."""
    if topic in registered:
        return topic
    module_name, _, path = topic.partition(":")
    found: object
    for prefix in reversed(_prefixes(path)):
        if f"{module_name}:{prefix}" in registered:
            found = registered[f"{module_name}:{prefix}"]
            path = path.removeprefix(prefix).removeprefix(".")
            break
    else:
        found = registered.get(module_name) or _loaded_module(module_name, topic)
    for name in path.split(".") if path else ():
        if found is None:
            break
        # The `__getattr__` of a module often imports its submodules on demand, and so may any other object.
        has_getattr = getattr_static(found, "__getattr__", None) is not None
        found = getattr_static(found, name, None)
        is_dynamic = has_getattr if found is None else not isinstance(found, type | ModuleType)
        if is_dynamic:
            raise DataError(
                f"the stored topic {topic!r} does not name a class that has been imported. If it is yours, pass it to "
                "`eventsourcing.utils.register_topic` at start-up"
            )
    return topic


def _prefixes(dotted_name: str) -> list[str]:
    """Return "a", "a.b" and "a.b.c" for "a.b.c"."""
    return list(accumulate(dotted_name.split("."), "{}.{}".format))


def _loaded_module(name: str, topic: str) -> ModuleType | None:
    """Return the module `name`, or None if there is none. Raise DataError if it has not been imported yet."""
    for package in reversed(_prefixes(name)[:-1]):
        if package in registered:  # it may have been renamed
            name = registered[package].__name__ + name.removeprefix(package)
            break
    if name in sys.modules:
        return sys.modules[name]
    # `find_spec` imports the parents of a module, so ask it about the first one that is missing.
    missing = next(prefix for prefix in _prefixes(name) if prefix not in sys.modules)
    with suppress(ImportError, ValueError):  # it is not the name of a module
        if find_spec(missing):
            raise DataError(
                f"the stored topic {topic!r} names the module {name!r}, which this process has not imported. If it is "
                "yours, import it at start-up"
            )
    return None


def check_topics_in(mapper: Mapper[Any]) -> Mapper[Any]:
    """Make `mapper` check the topics in the state of each event, which only it can decode, and return it."""
    # The instance is changed, because the application chooses the class, and a follower makes further mappers from it.
    if getattr(mapper.to_domain_event, "func", None) is not _to_checked_event:
        vars(mapper)["to_domain_event"] = partial(_to_checked_event, mapper.to_domain_event)
    return mapper


def _to_checked_event(convert: Callable[[StoredEvent], Any], stored_event: StoredEvent) -> Any:
    event = convert(stored_event)
    if isinstance(event, CanInitAggregate):
        checked_topic(str(getattr(event, "originator_topic", "")))
    if isinstance(event, CanSnapshotAggregate):
        checked_topic(str(getattr(event, "topic", "")))
    return event
