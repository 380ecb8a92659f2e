"""The components of a runtime: helper objects that exist once per process, such as the transaction coordinator."""

from __future__ import annotations

from collections.abc import Callable
from contextlib import AbstractContextManager
from typing import Any

from coordlib.api.base import Component, Node

__all__ = ["Components"]


class Components(dict[Callable[..., Component], Any]):
    """
    Maps each component class to its instance. Looking up a missing class creates the instance.

    Args:
        lock: The reentrant lock of the runtime. A constructor may use other components and start the driver, so a
            second lock could deadlock with that one.
        is_open: Whether the runtime is still open. A component that is created later is closed immediately.
    """

    def __init__(self, node: Node, lock: AbstractContextManager[object], is_open: Callable[[], bool]) -> None:
        self._node = node
        self._lock = lock
        self._is_open = is_open

    def __missing__(self, kind: Callable[..., Component]) -> Any:
        with self._lock:
            if kind not in self:
                # A signal handler may have created one in the meantime.
                self.setdefault(kind, kind(self._node))
                if not self._is_open():
                    # Nothing can be sent any more, so the operations of its clean-up are discarded.
                    self[kind].close(lambda operation: operation.close(), 0.0)
            return self[kind]
