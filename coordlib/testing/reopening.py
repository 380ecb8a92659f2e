"""
The part of `pytest --coordlib-local` that reopens the application's cluster objects after a test has closed them.

An ASGI lifespan closes the cluster object, so one `with TestClient(app)` would otherwise break all the later tests.

Invariant: every *shared* cluster object is open when a test begins, and no other object is ever reopened. An object is
shared if it is open when pytest has collected the tests, or is a global variable of a module that is imported later.
An object that a fixture with a wider scope than "function" has opened is shared until that fixture is torn down.
The exception is an object that a fixture closes during its set-up, usually to replace it. That one stays closed.
"""

from __future__ import annotations

import sys
from collections.abc import Generator
from itertools import chain
from types import ModuleType
from typing import Any
from weakref import WeakSet

import pytest

from coordlib.api.cluster.base import ClusterBase
from coordlib.api.cluster.node import ClusterNode, existing_nodes

__all__ = ["Reopener"]


class Reopener:
    """A pytest plugin that reopens the shared cluster objects before each test."""

    def __init__(self) -> None:
        # The nodes of the shared objects, by the pytest session, module or fixture that they belong to.
        self._shared: dict[object, set[ClusterNode]] = {}
        self._seen_modules: set[str] = set()
        self._left_closed = WeakSet[ClusterNode]()  # closed by a fixture's set-up, and not opened by one since

    def pytest_collection_finish(self, session: pytest.Session) -> None:
        self._shared[session] = _open_nodes()
        self._seen_modules = set(sys.modules)

    @pytest.hookimpl(wrapper=True)
    def pytest_fixture_setup(self, fixturedef: pytest.FixtureDef[Any]) -> Generator[None, object, object]:
        before = _open_nodes()
        value = yield
        after = _open_nodes()
        self._left_closed.update(before)
        self._left_closed.difference_update(after)
        if fixturedef.scope != "function":
            self._shared[fixturedef] = after - before
        return value

    def pytest_fixture_post_finalizer(self, fixturedef: pytest.FixtureDef[Any]) -> None:
        self._shared.pop(fixturedef, None)

    def pytest_runtest_setup(self) -> None:
        # pytest calls this before its own implementation of the hook, which sets up the fixtures.
        for name in set(sys.modules) - self._seen_modules:
            self._seen_modules.add(name)
            self._shared[name] = _nodes_in(sys.modules.get(name))
        for node in chain.from_iterable(self._shared.values()):
            if node.activities.is_closing and node not in self._left_closed:  # `is_closing` stays true afterwards
                _reopen(node)


def _open_nodes() -> set[ClusterNode]:
    return {node for node in existing_nodes() if node.is_open}


def _nodes_in(module: ModuleType | None) -> set[ClusterNode]:
    """Return the nodes of a module's cluster objects. Avoid `isinstance`, which evaluates lazy modules and proxies."""
    if type(module) is not ModuleType:
        return set()
    return {value._node for value in list(vars(module).values()) if issubclass(type(value), ClusterBase)}


def _reopen(node: ClusterNode) -> None:
    node.close()  # waits for a `close(wait=False)` to finish
    node.reopen()
    # The node starts on first use, but its watches must already be running when the clean slate removes their keys.
    if node.background:
        node.wait_for_start(node.launch())
