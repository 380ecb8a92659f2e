"""
The components of a cluster object: helpers that exist once per process, such as the transaction coordinator.

Code that needs one calls `node.component(SomeClass)`, which looks the class up in a `Components`. That dictionary
belongs to the `Runtime`, which holds the cluster object's state in one process, and closes the components at shutdown.
"""

from __future__ import annotations

from collections.abc import Callable
from contextlib import AbstractContextManager
from typing import Any

from coordlib.api.base import Node
from coordlib.api.managed import Component
from coordlib.operations.request import OpGen

__all__ = ["Components"]


def _discard(operation: OpGen[Any]) -> None:
    """Drop an operation instead of running it."""
    operation.close()


class Components(dict[Callable[..., Component], Any]):
    """
    Maps each component class to its instance. Looking up a missing class creates the instance.

    Args:
        lock: The runtime's own reentrant lock. A component's constructor may start the cluster object, which takes that
            lock, so a separate lock for the components could deadlock with it.
        is_open: Returns False once the runtime has begun to shut down. A component that is created after that is closed
            immediately, because the runtime would miss it.
    """

    def __init__(self, node: Node, lock: AbstractContextManager[object], is_open: Callable[[], bool]) -> None:
        self._node = node
        self._lock = lock
        self._is_open = is_open

    def __missing__(self, kind: Callable[..., Component]) -> Any:
        with self._lock:
            if kind not in self:
                # The lock is reentrant, so a signal handler may create the same component while this constructor runs.
                # `setdefault` then keeps the handler's instance.
                self.setdefault(kind, kind(self._node))
                if not self._is_open():
                    # No request can be sent any more, so the component gets no time to clean up.
                    self[kind].close(_discard, 0.0)
            return self[kind]
