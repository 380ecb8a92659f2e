"""The driver of a client: a node that has no vote and no disk. See `driver`."""

from __future__ import annotations

import os
from typing import Any

from coordlib.config import ClientSettings
from coordlib.errors import ConfigError
from coordlib.node.client import ClientKernel
from coordlib.node.driver import Driver, Flag, log, monotonic_ms
from coordlib.node.links import Links
from coordlib.wire.channel import ChannelIdentity

__all__ = ["ClientDriver"]


class ClientDriver(Driver):
    """
    Runs a client: no vote, no disk.

    Without a session it only observes. Then it has started as soon as one member answers, even without a leader.
    """

    def __init__(self, settings: ClientSettings, *, wants_session: bool = True) -> None:
        super().__init__(settings.name or f"client-{os.getpid()}-{os.urandom(3).hex()}", settings)
        self._settings = settings
        self._wants_session = wants_session

    def _open(self) -> None:
        settings = self._settings
        now = monotonic_ms()
        kernel = ClientKernel(
            name=self._name,
            timing=settings.timing,
            tuning=settings.tuning,
            replica=self._replica,
            random_bytes=os.urandom,
            now=now,
            group=settings.group,
            wants_session=self._wants_session,
        )
        transport = self._open_transport()
        incarnation = int.from_bytes(os.urandom(8), "big") >> 1
        identity = ChannelIdentity(settings.cluster, self._name, incarnation, False, b"")
        links = Links(transport, self._keys, identity, kernel, random_bytes=os.urandom)
        for endpoint in settings.endpoints:
            links.connect(endpoint)
        kernel.open_session(now)
        self._links = links
        self._kernel = kernel

    @property
    def shard_count(self) -> int:
        """0 until it is known."""
        return self._kernel.shard_count if isinstance(self._kernel, ClientKernel) else 0

    def _carry_out(self, kernel: ClientKernel, now: int) -> None:
        links = self._links
        assert links is not None
        if kernel.wanted_endpoints:
            endpoints, kernel.wanted_endpoints = kernel.wanted_endpoints, {}
            if kernel.are_endpoints_current:
                kernel.are_endpoints_current = False
                links.disconnect_former(endpoints)
            try:
                links.connect_missing(endpoints)
            except ConfigError as error:
                # Members may know each other by addresses that are no use here.
                log.warning("%s: %s", self._name, error, extra={"event": "client.unknown-endpoint"})
        while (out := kernel.collect(now)) is not None:
            if out.sends:
                self._send(out, links)
            if out.completed or out.changes or out.events or out.calls:
                self._deliver(out)

    def ask_status(self, timeout_seconds: float, *, only: str = "") -> dict[str, dict[str, Any]]:
        """The status of each connected member that answers in time, by name. `only`: ask just this one."""
        answers: dict[str, dict[str, Any]] = {}
        done = Flag()

        def question() -> None:
            kernel = self._kernel
            assert isinstance(kernel, ClientKernel)
            names = [name for name in kernel.connected if only in ("", name)]

            def answer(name: str, status: dict[str, Any]) -> None:
                answers[name] = status
                if len(answers) >= len(names):
                    done.set()

            for name in names:
                kernel.ask_status(name, answer)
            if not names:
                done.set()

        self.ask(question, timeout_seconds)
        done.wait(timeout_seconds)
        return dict(answers)

    def ask_names(self) -> dict[str, str]:
        """Endpoint -> name, of the members that this client is connected to."""
        links = self._links
        assert links is not None
        names: dict[str, str] = self.ask(lambda: links.names, self._start_timeout_ms / 1000)
        return names

    def _why_no_quorum(self) -> list[str]:
        links, kernel = self._links, self._kernel
        assert links is not None and isinstance(kernel, ClientKernel)
        if links.problems:
            reasons = list(links.problems.values())
        elif kernel.connected:
            reasons = [
                f"connected to {', '.join(kernel.connected)}, but they have no leader: see `coordlib status`"
            ]
        elif kernel.mismatches:
            reasons = []
        else:
            reasons = [f"nobody answers at {endpoint}" for endpoint in self._settings.endpoints]
        return ["no contact to a leader", *kernel.mismatches.values(), *reasons]
