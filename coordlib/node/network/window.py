"""
The limit on the requests that a client has in flight, which means sent but not answered yet.

The limit keeps a burst of requests from overloading their receiver. A client has one `Window` for its commands, one for
its queries, and one for its queued calls to each service of another process. This module performs no I/O.
"""

from __future__ import annotations

from collections import OrderedDict

from coordlib.operations.request import Request

__all__ = ["Window"]


class Window:
    """
    Limits the number and total size of the requests in flight. Further requests wait in order of arrival.

    A request that exceeds the size limit on its own is admitted when no other request is in flight.

    Attributes:
        waiting: The requests that have not been admitted yet, as an ordered set.
    """

    def __init__(self, count_max: int, size_bytes_max: int) -> None:
        self.waiting: OrderedDict[Request, None] = OrderedDict()
        self._count_max = count_max
        self._free_bytes = size_bytes_max  # negative while an oversized request is in flight
        self._sizes: dict[Request, int] = {}  # the size in bytes of each admitted request

    @property
    def is_empty(self) -> bool:
        return not (self._sizes or self.waiting)

    def enter(self, request: Request) -> bool:
        """Admit a new request and return True, or make it wait and return False."""
        if not self.waiting and self._admit(request):
            return True
        self.waiting[request] = None
        return False

    def admit_next(self) -> Request | None:
        """Admit and return the request that has waited longest, if there is room for it."""
        if not self.waiting:
            return None
        oldest = next(iter(self.waiting))
        if not self._admit(oldest):
            return None
        del self.waiting[oldest]
        return oldest

    def _admit(self, request: Request) -> bool:
        sizes = self._sizes
        size_bytes = len(request.body)
        if sizes and (len(sizes) >= self._count_max or size_bytes > self._free_bytes):
            return False
        sizes[request] = size_bytes
        self._free_bytes -= size_bytes
        return True

    def replace(self, request: Request, successor: Request) -> None:
        """Give the room of an admitted request to another of the same size."""
        self._sizes[successor] = self._sizes.pop(request)

    def leave(self, request: Request) -> None:
        """Remove a request, whether it was admitted or is waiting. Call `admit_next` to use the freed room."""
        self._free_bytes += self._sizes.pop(request, 0)
        self.waiting.pop(request, None)
