"""The queries with which a client asks one member for its status, or for a hash of its state. There is no I/O here."""

from __future__ import annotations

import logging
from collections.abc import Callable
from typing import Any, Final, TypeAlias

from coordlib import cbor
from coordlib.node.actions import Actions
from coordlib.wire.messages import DigestQuery, StatusQuery, StatusReply

__all__ = ["StatusListener", "StatusQueries"]

StatusListener: TypeAlias = Callable[[str, dict[str, Any]], None]
"""A function that the node thread calls with the name of a member and its decoded reply."""

STATUS_QUERIES_MAX: Final = 1000
"""The maximum number of outstanding queries. Older ones are forgotten."""


class StatusQueries:
    """A client's unanswered status queries. They are never resent, so a listener may never be called."""

    def __init__(self, out: Actions) -> None:
        self._out = out
        self._listeners: dict[int, StatusListener] = {}  # by the id of their query
        self._last_id = 0

    def ask_status(self, name: str, listener: StatusListener, checks_events: bool = False) -> None:
        """Request the status of the connected member `name` (see `StatusQuery`)."""
        self._out.send(name, StatusQuery(self._register(listener), checks_events))

    def ask_digest(self, name: str, listener: StatusListener, index: int) -> None:
        """Ask the connected member `name` for a hash of its state at log `index`."""
        self._out.send(name, DigestQuery(self._register(listener), index))

    def _register(self, listener: StatusListener) -> int:
        """Return the id for a new query, whose reply will be passed to `listener`."""
        self._last_id += 1
        self._listeners[self._last_id] = listener
        self._listeners.pop(self._last_id - STATUS_QUERIES_MAX, None)
        return self._last_id

    def receive(self, name: str, reply: StatusReply) -> None:
        """Pass a reply from the member `name` to the listener that is waiting for it, if any."""
        listener = self._listeners.pop(reply.request_id, None)
        if listener is None:
            return
        try:
            listener(name, cbor.decode(reply.body))
        except cbor.CBORError as error:
            self._out.log(logging.WARNING, "status.unreadable", f"the status of {name!r} cannot be read: {error}")
