"""
The node thread of a member whose log is in etcd.

This driver exchanges messages with the other nodes, as every member's driver does. It also passes the kernel's requests
for etcd to an `EtcdClient`, which has its own thread, and brings the replies back to the node thread.
"""

from __future__ import annotations

import errno
import logging
import os
import re
import socket
import sys
from collections import deque
from contextlib import suppress
from dataclasses import replace
from functools import partial
from typing import Any, Final

from coordlib import system
from coordlib.config.etcd import EtcdAddress
from coordlib.config.model import MemberSettings
from coordlib.errors import ConfigError, StartError
from coordlib.node.actions import LogEvent
from coordlib.node.etcd_log.client import EtcdClient
from coordlib.node.etcd_log.kernel import EtcdKernel
from coordlib.node.etcd_log.releases import release_warning
from coordlib.node.etcd_log.requests import EtcdReply
from coordlib.node.member.driver import ServerDriver
from coordlib.wire.transport import FrameTransport

__all__ = ["EtcdDriver", "own_host"]

# The host in an endpoint that listens on all interfaces, which other members cannot connect to.
_ANY_HOST: Final = re.compile(r"(?<=^tcp://)(0\.0\.0\.0|\[::\]|\*)(?=:)")


class EtcdDriver(ServerDriver[EtcdKernel]):
    """
    Runs a member whose log is in etcd, choosing a name and an endpoint for it if the settings omit them.

    Args:
        also_bind: The address of an additional local socket, for the applications on this host.
    """

    def __init__(self, settings: MemberSettings, also_bind: str | None = None) -> None:
        gevent = sys.modules.get("gevent.monkey")
        if gevent is not None and gevent.is_module_patched("threading"):
            # Every greenlet would see the etcd client's event loop, and Django's ORM, for example, then refuses to run.
            raise ConfigError(
                "a member with its log in etcd cannot run on a thread under gevent: remove isolation='thread'"
            )
        super().__init__(settings.node or _new_name(system.host_name()), settings, also_bind)
        self._address = EtcdAddress.parse(settings.log, settings.cluster)
        self._client: EtcdClient | None = None
        self._warned_versions: set[str] = set()  # the versions of etcd that were warned about
        self._replies: deque[tuple[int, EtcdReply]] = deque()  # (request number, reply), added by the client's thread

    def _open(self) -> None:
        """Bind the member's port, create its etcd client and its kernel, and start accepting connections."""
        transport = self._open_transport()
        endpoint = self._listen(transport)
        settings = replace(self._settings, node=self.name, members={self.name: endpoint})
        self._client = EtcdClient(self._address, on_version=self._check_version)
        kernel = EtcdKernel(
            settings,
            keys=self._keys,
            replica=self.replica,
            random_bytes=os.urandom,
            watch_process=self._watch_process,
            wall_offset_ms=self._wall_offset_ms,
            wire_status=self._wire_status,
            why_no_quorum=self._why_no_quorum,
            clock=self.clock,
            now=self.clock(),
            memory_limit=self._memory_limit,
        )
        self._serve(kernel)
        text = f"node started at {endpoint}, with the log {self._address}"
        self._log([LogEvent(logging.INFO, "node.started", text, {})])

    def _listen(self, transport: FrameTransport) -> str:
        """
        Bind the member's listening socket, and return the endpoint that other members should connect to.

        If the configured port is taken, use any free port instead. A configured name then gets a random suffix, because
        the process that has the port probably has the name too.
        """
        advertised = self._settings.members.get(self.name)
        # Without a configured endpoint, listen on the interface that reaches etcd. Port 0 means any free port.
        bind_endpoint = self._settings.bind or advertised or f"tcp://{own_host(self._address)}:0"
        try:
            bound = transport.bind(bind_endpoint)
        except StartError as error:
            is_port_taken = (
                bind_endpoint.startswith("tcp://") and getattr(error.__cause__, "errno", 0) == errno.EADDRINUSE
            )
            if not is_port_taken:
                raise
            # For example, two containers with the same settings share the network of their host.
            without_port = bind_endpoint.rpartition(":")[0]
            bound = transport.bind(f"{without_port}:0")
            advertised = None  # it leads to the other process
            if self._settings.node:
                self.name = _new_name(self._settings.node)
            text = f"another process listens at {bind_endpoint}, so this one is a further member, at {bound}"
            self._log([LogEvent(logging.WARNING, "node.port-taken", text, {})])
        if advertised:
            return advertised
        # If the socket listens on all interfaces, replace the wildcard, such as "0.0.0.0", with a real address.
        return _ANY_HOST.sub(lambda _: own_host(self._address), bound)

    def _check_version(self, version: str) -> None:
        """Warn once about each version of etcd that has known bugs. This is called on the etcd client's thread."""
        if version in self._warned_versions:
            return
        text = release_warning(version)
        if text:
            self._warned_versions.add(version)
            # Only the node thread may use the kernel, so queue the call for that thread.
            self._ask_later(lambda kernel, now: kernel.out.log(logging.WARNING, "etcd.known-bugs", text))

    def _replied(self, number: int, reply: EtcdReply) -> None:
        """Queue a reply from etcd and wake the node thread. This is called on the etcd client's thread."""
        self._replies.append((number, reply))
        self._wake()

    def _carry_out(self, kernel: EtcdKernel, now: int) -> None:
        """Pass etcd's replies to the kernel, and then perform all the I/O that the kernel asks for."""
        links = self._links
        client = self._client
        assert links is not None and client is not None
        while self._replies:
            kernel.log.replied(*self._replies.popleft())
        while (out := kernel.collect(now)) is not None:
            self._redirect(kernel, links)  # connect to new members, and disconnect from former ones
            self._send(out, links)  # to members
            self._reply(kernel, links)  # to clients
            events, out.events = out.events, []
            self._log(events)
        for number, request in kernel.log.take_requests():
            client.send(request, partial(self._replied, number))

    def _wire_status(self) -> dict[str, Any]:
        """Return the part of the member's status that only the driver knows: its connections, including to etcd."""
        assert self._client is not None
        return {**super()._wire_status(), "etcd": self._client.status()}

    def _why_no_quorum(self) -> list[str]:
        """Return the reasons why this member has no leader, for an error message."""
        assert self._kernel is not None and self._links is not None
        return [f"no leader for the log {self._address}", *self._kernel.log.problems(), *self._links.problems.values()]

    def _resources(self) -> list[Any]:
        """Return the objects to close when the node stops."""
        return [*super()._resources(), self._client]


def _new_name(stem: str) -> str:
    """Return a unique member name, which consists of `stem`, shortened if necessary, and a random suffix."""
    return f"{stem[:50]}-{os.urandom(4).hex()}"


def own_host(address: EtcdAddress) -> str:
    """
    Return the local IP address from which this machine reaches etcd. No packets are sent to the servers.

    Raises:
        StartError: There is no route to any of the servers.
    """
    for host, port in address.servers:
        with suppress(OSError, UnicodeError):
            candidates = sorted(socket.getaddrinfo(host, port, type=socket.SOCK_DGRAM))  # IPv4 first
            for family, kind, _protocol, _name, target in candidates:
                with suppress(OSError), socket.socket(family, kind) as probe:
                    # Connecting a UDP socket only makes the system choose a route and a local address.
                    probe.connect(target)
                    own: str = probe.getsockname()[0]
                    return f"[{own}]" if ":" in own else own  # an IPv6 address needs brackets in an endpoint
    raise StartError(
        f"the servers of {address} are unknown, or there is no route to them: check `log` and the name server"
    )
