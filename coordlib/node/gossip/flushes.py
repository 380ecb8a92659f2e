"""
The flush requests that are waiting in a client.

A flush waits for two things. The client's changes up to number `request.sequence` must be safe on a member's disk or in
etcd, and the map whose id is `request.body`, if any, must have been loaded. `ClientGossip` reports both.
"""

from __future__ import annotations

import heapq

from coordlib.errors import CommitTimeout, CoordError
from coordlib.node.actions import Actions
from coordlib.node.timers import NEVER
from coordlib.operations.request import Request

__all__ = ["PendingFlushes"]


class PendingFlushes:
    """
    Holds flush requests until they succeed or fail, and then adds them to `Actions.completed`.

    Attributes:
        deadline: The time at which `expire` must be called next.
    """

    def __init__(self, out: Actions) -> None:
        self.deadline = NEVER
        self._out = out
        self._requests: list[Request] = []
        self._deadlines: list[int] = []  # a heap, in which the deadline of a completed request stays until it passes

    def add(self, request: Request) -> None:
        self._requests.append(request)
        heapq.heappush(self._deadlines, request.deadline_ms)
        self.deadline = self._deadlines[0]

    def awaited_maps(self) -> set[bytes]:
        """Return the ids of the maps that the requests wait for, including b"" if one waits for no map."""
        return {request.body for request in self._requests}

    def complete(self, safe_up_to: int, loaded_maps: set[bytes]) -> None:
        """Complete the requests that need no more than the changes up to `safe_up_to`, and the `loaded_maps`."""
        waiting, self._requests = self._requests, []
        for request in waiting:
            is_loaded = not request.body or request.body in loaded_maps
            if is_loaded and request.sequence <= safe_up_to:
                request.reply = b""
                self._out.completed.append(request)
            else:
                self._requests.append(request)

    def expire(self, now: int) -> None:
        """Fail the requests whose deadline has passed."""
        while self._deadlines and self._deadlines[0] <= now:
            heapq.heappop(self._deadlines)
        self.deadline = self._deadlines[0] if self._deadlines else NEVER
        waiting, self._requests = self._requests, []
        for request in waiting:
            if request.deadline_ms > now:
                self._requests.append(request)
                continue
            request.error = CommitTimeout(
                "the latest writes to eventual maps are not on a disk yet. They are kept in this "
                "process, and will be saved as soon as a member with a working disk or etcd can be "
                "reached. Check `coordlib status`"
            )
            self._out.completed.append(request)

    def fail_all(self, error: CoordError) -> None:
        for request in self._requests:
            request.error = error
            self._out.completed.append(request)
        self._requests.clear()
        self._deadlines.clear()
        self.deadline = NEVER
