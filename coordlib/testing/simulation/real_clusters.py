"""
The guard that keeps simulated code away from real clusters, such as an application's module-level cluster object.

Invariant: if simulated code uses a real cluster object, nothing reaches the real cluster, and the simulation fails.
Raising an error would not be enough, because applications catch errors in order to survive faults. Code outside the
simulation, such as another thread of the test, can use the same object as usual.
"""

from __future__ import annotations

import gc
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager
from typing import Any, Final
from unittest.mock import patch

from coordlib.api.cluster.node import ClusterNode, existing_nodes
from coordlib.api.ids.generators import Generators
from coordlib.api.maps.sequential import _SequentialBase
from coordlib.api.routing import root_of
from coordlib.ids.minter import Minter
from coordlib.testing.simulation.driver import SimulatedNode
from coordlib.testing.simulation.threads import NotSimulated, ThreadScheduler, get_ident

__all__ = ["RealClusterGuard"]


class RealClusterGuard:
    """A set of wrappers around the methods through which every use of a cluster object passes."""

    def __init__(self, scheduler: ThreadScheduler) -> None:
        self._scheduler = scheduler
        # The thread on which the garbage collector is running. It may finalise an object that an earlier test has left
        # behind on any thread, and the simulated code that it interrupts is not to blame for what that object does.
        self._collecting_thread: int | None = None

    @contextmanager
    def installed(self) -> Iterator[None]:
        """Guard all real cluster objects during the block, including those that are created in it."""
        with ExitStack() as stack:
            for owner, name, is_real in _ENTRY_POINTS:
                stack.enter_context(patch.object(owner, name, self._guarded(vars(owner)[name], is_real)))
            gc.callbacks.append(self._note_collection)
            stack.callback(gc.callbacks.remove, self._note_collection)
            yield

    def _note_collection(self, phase: str, info: object) -> None:
        self._collecting_thread = get_ident() if phase == "start" else None

    def _guarded(self, method: Any, is_real: Callable[[Any], bool]) -> Any:
        if isinstance(method, property):
            return property(self._guarded(method.fget, is_real))

        def guarded(owner: object, *args: Any, **kwargs: Any) -> Any:
            if is_real(owner):
                self._refuse_simulated_caller()
            return method(owner, *args, **kwargs)

        return guarded

    def _refuse_simulated_caller(self) -> None:
        scheduler = self._scheduler
        host = scheduler.calling_host()
        if host is None or self._collecting_thread == get_ident():
            return
        if scheduler.failure is not None and scheduler.calling_thread() is not None:
            scheduler.wait(None)  # the code is retrying without a pause, so the main thread has had no chance to fail
        error = NotSimulated(
            "a simulated application used a real cluster object, or a map, lock, decorator or the like that belongs to "
            "one. Create these from the cluster object that sim.start() passes to the application, and not at module "
            "level. See docs/guide/testing-your-application.md"
        )
        scheduler.report_error(host, error)
        raise error


def _is_real_node(node: object) -> bool:
    return not isinstance(node, SimulatedNode)


def _is_real_minter(minter: Minter) -> bool:
    registries = [node._persistent_components.get(Generators) for node in existing_nodes()]
    return any(ids._minter is minter for each in registries if each for ids in list(each._generators.values()))


_ENTRY_POINTS: Final[list[tuple[type, str, Callable[[Any], bool]]]] = [
    *((ClusterNode, name, _is_real_node) for name in ("driver", "launch", "reopen", "close", "send", "component")),
    # After their first use, id generators and sequential maps work without their node.
    (Minter, "_run_locked", _is_real_minter),
    (_SequentialBase, "_peek", lambda sequential: _is_real_node(root_of(sequential._node))),
]
"""Each class, its method or property to guard, and the test of whether an instance belongs to a real cluster."""
