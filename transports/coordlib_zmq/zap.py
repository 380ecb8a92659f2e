"""
Admission of connecting peers by their public key.

CURVE, ZeroMQ's encryption, proves that a peer owns some key, but leaves it to the application to decide whether that
key is allowed. During each handshake, libzmq therefore sends a request to a *ZAP handler* (ZeroMQ Authentication
Protocol, RFC 27), which is a socket at a fixed in-process address. `KeyAdmission` is that handler. It needs no thread,
because `ZmqTransport` calls it from its own loop whenever `fileno` is readable.
"""

from __future__ import annotations

from collections.abc import Collection, Iterator
from typing import Final

import zmq

__all__ = ["DOMAIN", "KeyAdmission"]

# The accepting socket needs both a ZAP domain and the option ZAP_ENFORCE_DOMAIN. Without a domain, libzmq would not ask
# the handler. Without the option, it would admit every client when no handler answers.
DOMAIN: Final = b"coordlib"

_ENDPOINT: Final = "inproc://zeromq.zap.01"
_NOBLOCK: Final = int(zmq.NOBLOCK)
_REQUEST_FRAMES_MIN: Final = 8  # the frames of a request that precede its credentials


class KeyAdmission:
    """
    The ZAP handler, which admits or refuses each connecting peer according to its CURVE key.

    Each ZeroMQ context needs exactly one, which must be created before any listener is bound.

    Args:
        admitted: The public keys of the peers that may connect.
    """

    __slots__ = ("_admitted", "_socket", "fileno")

    def __init__(self, context: zmq.Context[zmq.Socket[bytes]], admitted: Collection[bytes]) -> None:
        self._admitted = frozenset(admitted)
        self._socket = context.socket(zmq.ROUTER)
        self._socket.setsockopt(zmq.LINGER, 0)
        self._socket.bind(_ENDPOINT)
        self.fileno: int = self._socket.getsockopt(zmq.FD)  # type: ignore[assignment]

    def refused_addresses(self) -> Iterator[str]:
        """Answer all pending authentication requests, and yield the address of each peer that was refused."""
        while True:
            try:
                request = self._socket.recv_multipart(_NOBLOCK)
            except zmq.Again:
                return
            if len(request) < _REQUEST_FRAMES_MIN:
                continue
            route, _delimiter, version, request_id, domain, address, _identity, mechanism, *credentials = request
            is_admitted = (
                version == b"1.0"
                and mechanism == b"CURVE"
                and domain == DOMAIN
                and len(credentials) == 1
                and credentials[0] in self._admitted  # for CURVE, the only credential is the peer's public key
            )
            status = b"200" if is_admitted else b"400"
            user_id = b"member" if is_admitted else b""
            # The empty frames are the delimiter, the status text and the metadata.
            self._socket.send_multipart([route, b"", b"1.0", request_id, status, b"", user_id, b""], _NOBLOCK)
            if not is_admitted:
                yield address.decode("ascii", "replace")

    def close(self) -> None:
        self._socket.close(0)
