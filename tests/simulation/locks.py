"""Locks for simulated processes, which run an acquisition's generators directly instead of using threads."""

from __future__ import annotations

from typing import Any

from coordlib.api.base import Node
from coordlib.api.locks.acquisition import Acquisition
from coordlib.api.locks.spec import lock_spec
from coordlib.operations.request import OpGen


def acquire_gen(node: Node, name: str, timeout: float | None, **options: Any) -> OpGen[Acquisition]:
    """Acquire a lock as an application does, retrying through outages."""
    acquisition = Acquisition(lock_spec(node, name, **options), timeout)
    yield from acquisition.acquire_gen()
    return acquisition


def attempt_gen(node: Node, name: str, timeout: float | None, **options: Any) -> OpGen[Acquisition]:
    """Acquire a lock with a single request."""
    acquisition = Acquisition(lock_spec(node, name, **options), timeout)
    yield from acquisition.attempt_gen()
    return acquisition
