"""The errors for bad input from a peer, below the level of messages.

Each class has its own `code`, under which the receiver counts it (see the table in docs/internals/formats.md). The
input is dropped and the connection stays open.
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
    """The frame does not have our layout. It is dropped before any decryption."""

    code = "malformed"


class MalformedMessage(RemoteProtocolError):
    """An *authenticated* peer sent an invalid message: it has a bug or is compromised. Log this as a serious problem."""

    code = "malformed-authenticated"


class UnsupportedVersion(RemoteProtocolError):
    """This node does not speak the frame's wire version. The sender has been told."""

    code = "unsupported-version"


class UnknownSession(RemoteProtocolError):
    """The frame belongs to a session that this node does not have, or no longer has. The sender has been told."""

    code = "unknown-session"


class ReplayedFrame(RemoteProtocolError):
    """The frame is authentic, but was received before, or is older than the replay window."""

    code = "replayed"


class SealBroken(AuthenticationError):
    """The frame fails authentication: it was changed, or sealed for another cluster, receiver or incarnation."""

    code = "auth-failed"


class WrongSecret(AuthenticationError):
    """The two sides have no cluster secret in common."""

    code = "wrong-secret"


class ExpiredKey(AuthenticationError):
    """The peer's client key is authentic, but has expired."""

    code = "expired-key"


class WrongCluster(AuthenticationError):
    """The peer belongs to a cluster with another name."""

    code = "wrong-cluster"


class WrongPeer(AuthenticationError):
    """The peer has the cluster's secret, but it is not the node that was expected, or it expected another node."""

    code = "wrong-peer"
