"""
The names under which `ZmqTransport.counters` reports lost connections, and input or output that it has dropped.

An *outgoing* connection is one that this node has opened, and an *incoming* connection is one that a peer has opened.
"""

from __future__ import annotations

from typing import Final

__all__ = ["COUNTERS", "count_failed_handshake"]

COUNTERS: Final = (
    "accept_failed",  # incoming connections for which there was no free descriptor
    "connection_lost",  # outgoing connections that were lost
    "dial_failed",  # attempts to connect for which no socket could be opened; they are retried
    "disconnected",  # incoming connections that have ended
    "dropped_full",  # frames that `send` dropped because the peer is slow and its queue is full
    "flood_cut",  # connections closed because of too much unread input, or an oversized handshake
    "handshake_failed",  # the sum of no_handshake, protocol, refused_key and wrong_key, for both kinds of connection
    "hung_up",  # incoming connections that the peer closed before the end of the handshake
    "malformed_empty",  # empty frames
    "malformed_multipart",  # messages of more than one frame
    "no_address",  # lookups of host names that found nothing, when no earlier answer was known
    "no_handshake",  # handshakes that failed because the peer was silent
    "oversize",  # frames above the size limit
    "protocol",  # handshakes that failed because the peer speaks another protocol
    "refused_full",  # incoming connections that were closed because there were too many
    "refused_key",  # handshakes that failed because the listener does not accept the client key
    "reply_dropped_full",  # frames that `reply` dropped because the peer is slow and its queue is full
    "reply_dropped_gone",  # frames that `reply` dropped because the incoming connection had ended
    "route_dropped",  # incoming connections that the node closed with `drop_route`
    "stale_frame",  # frames that were read after their connection had ended, or had been closed as a flood
    "wrong_key",  # handshakes that failed because the listener does not have the expected server key
)


def count_failed_handshake(counters: dict[str, int], reason: str) -> None:
    """Count a failed handshake, both in the sum and under its `reason`, such as "wrong-key"."""
    counters["handshake_failed"] += 1
    counters[reason.replace("-", "_")] += 1
