"""The record in which a leader keeps a request that it cannot answer yet."""

from __future__ import annotations

from typing import NamedTuple

from coordlib.node.actions import Asker
from coordlib.wire.messages import WireRequest

__all__ = ["WaitingRequest"]


class WaitingRequest(NamedTuple):
    """A request that is waiting for the leader to answer it, together with its sender."""

    asker: Asker
    request: WireRequest
