"""
Helpers for acquiring locks in simulated processes.

The helpers are generators, so a process can wait for a lock without needing a thread.
"""

from __future__ import annotations

from typing import Any

from coordlib.api.base import Node
from coordlib.api.locks.acquisition import Acquisition
from coordlib.api.locks.holds import context_holds
from coordlib.api.locks.spec import lock_spec
from coordlib.operations.request import OpGen


def acquire_gen(node: Node, name: str, timeout: float | None, **options: Any) -> OpGen[Acquisition]:
    """Acquire a lock as an application does, retrying through outages."""
    acquisition = Acquisition(lock_spec(node, name, **options), timeout, None, context_holds)
    yield from acquisition.acquire_gen()
    return acquisition


def attempt_gen(node: Node, name: str, timeout: float | None, **options: Any) -> OpGen[Acquisition]:
    """Acquire a lock with a single request."""
    acquisition = Acquisition(lock_spec(node, name, **options), timeout, None, context_holds)
    yield from acquisition.attempt_gen()
    return acquisition
