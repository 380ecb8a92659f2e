"""The names of the transport's counters."""

from __future__ import annotations

from typing import Final

__all__ = ["COUNTERS"]

COUNTERS: Final = (
    "accept_failed",  # no free descriptor for an incoming connection
    "connection_lost",  # connections that we had opened
    "dial_failed",  # no socket could be opened to connect; retried
    "disconnected",  # connections that peers had opened
    "dropped_full",  # send: the queue is full because the peer is slow
    "flood_cut",  # connections closed because of an endless message, or an oversized handshake
    "handshake_failed",  # all failed handshakes, of both sides
    "hung_up",  # connections that peers closed before the end of the handshake
    "malformed_empty",  # empty frames
    "malformed_multipart",  # messages of more than one frame
    "no_address",  # lookups of host names that found nothing, when no earlier answer was known
    "no_handshake",  # handshake_failed: the peer was silent
    "oversize",  # frames above the limit
    "protocol",  # handshake_failed: the peer speaks another protocol
    "refused_full",  # connections closed because there are too many
    "refused_key",  # handshake_failed: an unknown client key
    "reply_dropped_full",  # reply: the queue is full because the peer is slow
    "reply_dropped_gone",  # reply: the route has ended
    "route_dropped",  # drop_route
    "stale_frame",  # frames of a connection that had ended
    "wrong_key",  # handshake_failed: an unknown server key
)
