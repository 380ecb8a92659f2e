"""
Addresses of host names, looked up in threads of their own.

A name server that is down takes many seconds to fail. libzmq would look names up in its only I/O thread, so no connection
would move a frame for so long. Therefore it gets numeric addresses only.
"""

from __future__ import annotations

import socket
import threading

from coordlib.system import Waker

__all__ = ["Names", "find_addresses"]


def find_addresses(host: str) -> tuple[str, ...]:
    """
    Return the IPv4 and IPv6 addresses of a host, the preferred one first. Waits for the name server.

    Raises:
        socket.gaierror: There is none, or the name server does not answer.
    """
    # As bytes: for a str, Python imports a codec in this thread. After a fork meanwhile, the child would wait for it for ever.
    name = host.encode() if host.isascii() else host
    try:
        found = socket.getaddrinfo(name, None, type=socket.SOCK_STREAM)
    except UnicodeError as exc:
        raise socket.gaierror(socket.EAI_NONAME, str(exc)) from exc
    return tuple(dict.fromkeys(str(address[0]) for *_, address in found))


class Names:
    """
    The last good answer for each host. Only the polling thread calls its methods.

    Attributes:
        known: Host -> its addresses.
        fileno: Becomes readable when a lookup has ended, until `clear`.
    """

    def __init__(self) -> None:
        self.known: dict[str, tuple[str, ...]] = {}
        self._asked: set[str] = set()
        self._waker = Waker()
        self.fileno = self._waker.fileno
        self.clear = self._waker.clear

    def look_up(self, host: str) -> None:
        """Begin a lookup, unless one is under way."""
        if host in self._asked:
            return
        self._asked.add(host)
        try:
            threading.Thread(target=self._ask, args=(host,), name="coordlib-names", daemon=True).start()
        except RuntimeError:  # no thread can be started now; this counts as a lookup without an answer
            self._end(host)

    def is_asked(self, host: str) -> bool:
        """Whether a lookup is under way."""
        return host in self._asked

    def _ask(self, host: str) -> None:
        try:
            self.known[host] = find_addresses(host)
        except OSError:
            pass  # the last good answer stays
        finally:
            self._end(host)

    def _end(self, host: str) -> None:
        self._asked.discard(host)
        self._waker.wake()
