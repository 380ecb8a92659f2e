"""
The errors that are raised for invalid frames from a peer.

Each class has its own `code`, under which the receiver counts the error. The input is dropped, and the connection stays
open.
"""

from __future__ import annotations

from coordlib.errors import AuthenticationError, RemoteProtocolError

__all__ = [
    "ExpiredKey",
    "MalformedFrame",
    "MalformedMessage",
    "ReplayedFrame",
    "SealBroken",
    "UnknownSession",
    "UnsupportedVersion",
    "WrongCluster",
    "WrongPeer",
    "WrongSecret",
]


class MalformedFrame(RemoteProtocolError):
    """A frame does not have the expected layout, and is dropped without being decrypted."""

    code = "malformed"


class MalformedMessage(RemoteProtocolError):
    """
    An *authenticated* peer sent an invalid message.

    This is serious, because the peer has a bug or is compromised.
    """

    code = "malformed-authenticated"


class UnsupportedVersion(RemoteProtocolError):
    """A frame uses a wire version that this node does not support."""

    code = "unsupported-version"


class UnknownSession(RemoteProtocolError):
    """A frame belongs to a session that this node never had or has since discarded."""

    code = "unknown-session"


class ReplayedFrame(RemoteProtocolError):
    """A frame has been received before, or is so old that the receiver can no longer tell whether it has."""

    code = "replayed"


class SealBroken(AuthenticationError):
    """A frame failed authentication, because it was modified or sealed for another cluster, receiver or incarnation."""

    code = "auth-failed"


class WrongSecret(AuthenticationError):
    """The two sides have no cluster secret in common."""

    code = "wrong-secret"


class ExpiredKey(AuthenticationError):
    """The peer's client key is authentic, but has expired."""

    code = "expired-key"


class WrongCluster(AuthenticationError):
    """The peer belongs to a cluster with a different name."""

    code = "wrong-cluster"


class WrongPeer(AuthenticationError):
    """The peer has the cluster's secret, but it is not the node that was expected, or it expected another node."""

    code = "wrong-peer"
