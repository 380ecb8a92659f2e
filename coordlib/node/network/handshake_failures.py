"""Explanations for an operator of why a transport's own handshake has failed."""

from __future__ import annotations

from typing import Final

from coordlib.wire.transport import HandshakeFailed

__all__ = ["explain_incoming_failure", "explain_outgoing_failure"]

# The explanation of each `HandshakeFailed.reason` on an outgoing connection.
_HANDSHAKE_TEXTS: Final = {
    "wrong-key": "it ends the connection during the handshake. Either COORDLIB_SECRET or the name of the cluster "
    "differs, a change of secret has revoked our client key, or a proxy answers for a member that is down",
    "refused-key": "it refuses our key: COORDLIB_SECRET differs, or the old one was retired too early",
    "no-handshake": "a process listens there, but does not finish the handshake: is it a member of this cluster, "
    "with the same secret?",
    "protocol": "the process there speaks another protocol: check the address",
    "no-address": "its host name has no address: is it spelled correctly, and does the name server answer?",
}


def explain_outgoing_failure(name: str, endpoint: str, reason: str) -> str:
    """Return why this node could not connect to the member at `endpoint`. Its `name` is "" if it is unknown."""
    member = f"member {name!r}" if name else "the member"
    return f"cannot talk to {member} at {endpoint}: {_HANDSHAKE_TEXTS.get(reason, reason)}"


def explain_incoming_failure(event: HandshakeFailed) -> str:
    """Return why this member's transport refused a connection."""
    if event.reason in ("wrong-key", "refused-key"):
        why = "a wrong secret, or another cluster"
    elif event.reason == "flood":
        why = "it sent more than a handshake needs, or too much that this member had not read yet"
    else:
        why = "not a member or client, perhaps a port probe"
    return f"refused a connection from {event.address or 'an unknown address'} ({event.reason}): {why}"
