"""
Host name resolution in background threads.

A lookup takes many seconds to fail when the name server is down. libzmq would resolve names in its only I/O thread,
which would stall every connection for that time, so it is only ever given numeric addresses. `ZmqTransport` gets
them from `Names`: it calls `look_up`, waits for `fileno` together with its sockets, and then reads `known`.
"""

from __future__ import annotations

import socket
import threading

from coordlib.system import Waker

__all__ = ["Names", "find_addresses"]


def find_addresses(host: str) -> tuple[str, ...]:
    """
    Resolve a host name, and return its IPv4 and IPv6 addresses in order of preference. This blocks.

    Raises:
        socket.gaierror: The host has no address, or the name server does not answer.
    """
    # Pass bytes, because a str makes Python import the IDNA codec in this thread. If the process forked during that
    # import, the child would wait forever for an import that none of its threads is running.
    name = host.encode() if host.isascii() else host
    try:
        found = socket.getaddrinfo(name, None, type=socket.SOCK_STREAM)
    except UnicodeError as exc:
        raise socket.gaierror(socket.EAI_NONAME, str(exc)) from exc
    # Each result ends with a socket address, whose first item is the IP address. The dict removes duplicates.
    return tuple(dict.fromkeys(str(address[0]) for *_, address in found))


class Names:
    """
    A background resolver that caches the last successful lookup of each host.

    Only the thread that polls the transport may call its methods.

    Attributes:
        known: The addresses of each host that has been resolved.
        fileno: A descriptor that becomes readable when a lookup finishes, and stays readable until `clear` is called.
    """

    def __init__(self) -> None:
        self.known: dict[str, tuple[str, ...]] = {}
        self._resolving: set[str] = set()
        self._waker = Waker()
        self.fileno = self._waker.fileno
        self.clear = self._waker.clear

    def look_up(self, host: str) -> None:
        """Start resolving `host` in a background thread, unless a lookup of that host is already in progress."""
        if host in self._resolving:
            return
        self._resolving.add(host)
        try:
            threading.Thread(target=self._resolve, args=(host,), name="coordlib-names", daemon=True).start()
        except RuntimeError:  # no thread can be started now; this counts as a lookup without an answer
            self._finish_lookup(host)

    def is_resolving(self, host: str) -> bool:
        """Return True if a lookup of `host` is in progress."""
        return host in self._resolving

    def _resolve(self, host: str) -> None:
        try:
            self.known[host] = find_addresses(host)
        except OSError:
            pass  # keep the result of the last successful lookup
        finally:
            self._finish_lookup(host)

    def _finish_lookup(self, host: str) -> None:
        self._resolving.discard(host)
        self._waker.wake()
