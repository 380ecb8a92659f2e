"""The node thread of a member whose log is in etcd. It passes requests and replies between the kernel and the `client`."""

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

from coordlib.config import EtcdAddress, MemberSettings
from coordlib.errors import ConfigError, StartError
from coordlib.eventual.replica import Replica
from coordlib.node.driver import Driver, MemberDriver
from coordlib.node.effects import LogEvent
from coordlib.node.etcd.client import EtcdClient
from coordlib.node.etcd.kernel import EtcdKernel
from coordlib.node.etcd.requests import EtcdReply
from coordlib.node.links import Links
from coordlib.transport.base import Transport
from coordlib.wire.channel import ChannelIdentity

__all__ = ["EtcdDriver", "own_host"]

_ANY_HOST: Final = re.compile(r"(?<=^tcp://)(0\.0\.0\.0|\[::\]|\*)(?=:)")


class EtcdDriver(Driver):
    """Runs one member. It chooses the name and the endpoint that the settings leave open."""

    _reconnect_ms_max = MemberDriver._reconnect_ms_max

    def __init__(self, settings: MemberSettings) -> None:
        gevent = sys.modules.get("gevent.monkey")
        if gevent is not None and gevent.is_module_patched("threading"):
            # All greenlets would see the event loop of the client. Django's ORM, for one, then refuses to work.
            raise ConfigError(
                "a member with its log in etcd cannot run under gevent. Run `coordlib serve`, and use coordlib.connect() here"
            )
        super().__init__(settings.node or _new_name(socket.gethostname()), settings)
        self._settings = settings
        self._address = EtcdAddress.parse(settings.log, settings.cluster)
        self._client: EtcdClient | None = None
        self._replies: deque[tuple[int, EtcdReply]] = deque()

    @property
    def replica(self) -> Replica:
        """The first use waits for the maps from etcd. If etcd does not answer, they begin empty, as those of a client do."""
        if not self._has_replica:
            self._wake_or_begin()
            self._started.wait(self._settings.timing.request_timeout_ms / 1000)
        return super().replica

    def _open(self) -> None:
        transport = self._open_transport()
        endpoint = self._listen(transport)
        settings = replace(self._settings, node=self._name, members={self._name: endpoint})
        self._client = EtcdClient(self._address)
        now = self.clock()
        kernel = EtcdKernel(
            settings, keys=self._keys, replica=self._replica, random_bytes=os.urandom, now=now
        )
        incarnation = int.from_bytes(os.urandom(8), "big") >> 1
        identity = ChannelIdentity(settings.cluster, settings.node, incarnation, True, kernel.run_id)
        self._links = Links(transport, self._keys, identity, kernel, random_bytes=os.urandom)
        kernel.wire_status = self._wire_status
        kernel.open_session(now)
        self._kernel = kernel
        self._log(
            [
                LogEvent(
                    logging.INFO,
                    "node.started",
                    f"node started at {endpoint}, with the log {self._address}",
                    {},
                )
            ]
        )

    def _listen(self, transport: Transport) -> str:
        """Returns the endpoint for the other members."""
        told = self._settings.members.get(self._name)
        where = self._settings.bind or told or f"tcp://{own_host(self._address)}:0"
        try:
            bound = transport.bind(where)
        except StartError as error:
            if not where.startswith("tcp://") or getattr(error.__cause__, "errno", 0) != errno.EADDRINUSE:
                raise
            # All workers of a server have the same settings.
            told, bound = None, transport.bind(f"{where.rpartition(':')[0]}:0")
            if self._settings.node:
                self._name = _new_name(self._settings.node)
            text = f"another process listens at {where}, so this one is a further member, at {bound}"
            self._log([LogEvent(logging.WARNING, "node.port-taken", text, {})])
        return told or _ANY_HOST.sub(lambda _: own_host(self._address), bound)

    def _replied(self, number: int, reply: EtcdReply) -> None:
        """Runs in the client's thread."""
        self._replies.append((number, reply))
        self._wake()

    def _carry_out(self, kernel: EtcdKernel, now: int) -> None:
        links, client = self._links, self._client
        assert links is not None and client is not None
        while self._replies:
            kernel.log.replied(*self._replies.popleft())
        while (out := kernel.collect(now)) is not None:
            redirects, out.links = out.links, {}
            for name, redirect in redirects.items():
                try:
                    links.redirect(name, redirect)
                except ConfigError as error:
                    links.problems[name] = f"cannot connect to member {name!r}: {error}"
            self._send(out, links)
            self._deliver(out)
            replies, out.client_sends = out.client_sends, {}
            for route, messages in replies.items():
                links.reply(route, messages)
        for number, request in kernel.log.take_requests():
            client.send(request, partial(self._replied, number))

    def _wire_status(self) -> dict[str, Any]:
        assert self._client is not None
        return {**super()._wire_status(), "etcd": self._client.status()}

    def _why_no_quorum(self) -> list[str]:
        assert isinstance(self._kernel, EtcdKernel) and self._links is not None
        return [
            f"no leader for the log {self._address}",
            *self._kernel.log.problems(),
            *self._links.problems.values(),
        ]

    def _resources(self) -> list[Any]:
        return [*super()._resources(), self._client]


def _new_name(stem: str) -> str:
    letters = re.sub("[^A-Za-z0-9-]", "", stem.partition(".")[0])[-50:].strip("-")
    return f"{letters or 'member'}-{os.urandom(4).hex()}"


def own_host(address: EtcdAddress) -> str:
    """
    The IP address with which this machine reaches etcd. Sends nothing.

    Raises:
        StartError: There is no route to any server.
    """
    for host, port in address.servers:
        with suppress(OSError, UnicodeError):
            for family, kind, _, _, target in sorted(socket.getaddrinfo(host, port, type=socket.SOCK_DGRAM)):
                with suppress(OSError), socket.socket(family, kind) as probe:
                    probe.connect(target)
                    own: str = probe.getsockname()[0]
                    return f"[{own}]" if ":" in own else own
    raise StartError(
        f"the servers of {address} are unknown, or there is no route to them: check `log` and the name server"
    )
