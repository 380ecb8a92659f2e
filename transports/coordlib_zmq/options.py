"""
Translation of the transport's settings to socket options, and checks for settings that libzmq would misinterpret.

The *router* is the one socket that accepts connections, and a *dealer* is the socket of one outgoing connection. Both
use CURVE, which is ZeroMQ's encryption.
"""

from __future__ import annotations

from typing import Final

import zmq

from coordlib.errors import ConfigError
from coordlib.wire.transport import TransportKeys, TransportSettings
from coordlib_zmq.zap import DOMAIN

__all__ = ["BACKLOG", "check", "set_context_options", "set_dealer_options", "set_router_options"]

BACKLOG: Final = 512  # the most connections that the system queues for a listener until they are accepted

# If a frame and its overhead exceed MAXMSGSIZE, libzmq closes the connection without giving a reason. MAXMSGSIZE is
# therefore set this far above our own limit, so that slightly oversized frames are delivered and we can count them.
_OVERSIZE_SLACK: Final = 64 * 1024

_KEY_SIZE: Final = 32
_SOCKETS_MAX: Final = 4096  # an outgoing connection takes one, and its monitor two; libzmq's default is 1023
_ZERO_COPY_RECV: Final = 10  # an option of the context for which pyzmq has no name

# A router may have thousands of connections, so its interval between pings is longer than a dealer's by this factor.
_ROUTER_HEARTBEAT_FACTOR: Final = 5


def set_context_options(context: zmq.Context[zmq.Socket[bytes]]) -> None:
    """Set the options of a context. Call this before creating a socket."""
    context.set(zmq.MAX_SOCKETS, _SOCKETS_MAX)
    # Otherwise each small frame that arrives on its own would occupy a buffer of 8 KiB until it is read.
    context.set(_ZERO_COPY_RECV, 0)


def set_router_options(socket: zmq.Socket[bytes], settings: TransportSettings) -> None:
    """
    Set all options of an accepting socket except its key.

    Call this before binding, which is when libzmq reads them.
    """
    heartbeat_ms = _ROUTER_HEARTBEAT_FACTOR * settings.heartbeat_interval_ms
    _set_options(socket, settings, settings.control_queue_frames_max, heartbeat_ms)
    for option, value in (
        (zmq.ROUTER_MANDATORY, 1),  # an error for a reply to an unknown route, instead of silence
        (zmq.ROUTER_HANDOVER, 0),  # a new connection cannot take over the route of an existing one
        (zmq.BACKLOG, BACKLOG),
        (zmq.CURVE_SERVER, 1),
        (zmq.ZAP_ENFORCE_DOMAIN, 1),  # admit no client unless `zap.KeyAdmission` has approved its key
    ):
        socket.setsockopt(option, value)
    socket.setsockopt(zmq.ZAP_DOMAIN, DOMAIN)


def set_dealer_options(
    socket: zmq.Socket[bytes], settings: TransportSettings, keys: TransportKeys, *, queue_frames_max: int, is_ipv6: bool
) -> None:
    """Set all options of a connecting socket. Call this before connecting, which is when libzmq reads them."""
    _set_options(socket, settings, queue_frames_max, settings.heartbeat_interval_ms)
    for option, value in (
        (zmq.IMMEDIATE, 1),  # queue nothing before the connection is up
        (zmq.RECONNECT_IVL, settings.reconnect_interval_ms),
        (zmq.RECONNECT_IVL_MAX, settings.reconnect_interval_ms_max),
        # If packets are lost, the system would let an attempt to connect run for minutes, long after the network has
        # recovered.
        (zmq.CONNECT_TIMEOUT, max(settings.reconnect_interval_ms_max, 1000)),
        (zmq.IPV6, int(is_ipv6)),
    ):
        socket.setsockopt(option, value)
    socket.setsockopt(zmq.CURVE_SERVERKEY, keys.server_public)
    socket.setsockopt(zmq.CURVE_PUBLICKEY, keys.client_public)
    socket.setsockopt(zmq.CURVE_SECRETKEY, keys.client_secret)


def _set_options(
    socket: zmq.Socket[bytes], settings: TransportSettings, queue_frames_max: int, heartbeat_ms: int
) -> None:
    for option, value in (
        (zmq.LINGER, 0),
        (zmq.SNDHWM, queue_frames_max),
        (zmq.RCVHWM, 0),  # a full receive queue can make libzmq abort the process; see `backlog`
        (zmq.MAXMSGSIZE, settings.frame_size_bytes_max + _OVERSIZE_SLACK),
        (zmq.HANDSHAKE_IVL, settings.handshake_timeout_ms),
        # HEARTBEAT_TTL is deliberately not set. The receiver would start and cancel a timer for each ping, and libzmq
        # finds a timer by searching those of all connections, which is slow on a router with thousands of them.
        (zmq.HEARTBEAT_IVL, heartbeat_ms),
        (zmq.HEARTBEAT_TIMEOUT, settings.heartbeat_timeout_ms),
        # TCP probes a connection that has been idle for 10 s, and gives up after 3 unanswered probes, 5 s apart.
        (zmq.TCP_KEEPALIVE, 1),
        (zmq.TCP_KEEPALIVE_IDLE, 10),
        (zmq.TCP_KEEPALIVE_INTVL, 5),
        (zmq.TCP_KEEPALIVE_CNT, 3),
    ):
        socket.setsockopt(option, value)


def check(settings: TransportSettings) -> None:
    """
    Reject invalid settings that libzmq would silently accept, and settings that would admit clients without keys.

    Raises:
        ConfigError: A setting is invalid. The message names the setting.
    """
    if not settings.keys:
        raise ConfigError("the zmq transport needs keys: give the cluster a secret (`coordlib keys new` prints one)")
    for keys in settings.keys:
        optional = (keys.server_secret,) if keys.server_secret else ()  # only a process that listens has one
        for key in (keys.server_public, *optional, keys.client_public, keys.client_secret):
            if len(key) != _KEY_SIZE:
                raise ConfigError(f"a key must have {_KEY_SIZE} bytes, not {len(key)}")
    for name in (
        "frame_size_bytes_max",
        "handshake_timeout_ms",
        "heartbeat_interval_ms",
        "heartbeat_timeout_ms",
        "reconnect_interval_ms",
        "reconnect_interval_ms_max",
        "control_queue_frames_max",
        "bulk_queue_frames_max",
    ):
        if getattr(settings, name) < 1:
            raise ConfigError(f"{name} is {getattr(settings, name)}; it must be at least 1")
    if not zmq.has("curve"):
        raise ConfigError(
            "this build of libzmq does not support CURVE; install pyzmq from its wheel (`pip install pyzmq`)"
        )
