"""A harness for testing calls between applications in a simulated cluster."""

from __future__ import annotations

from collections import Counter

from coordlib.errors import CallLost, CallTimeout
from coordlib.node.actions import InboundCall
from coordlib.operations.request import Request
from coordlib.testing.simulation.client_process import ClientProcess
from coordlib.testing.simulation.world import World
from coordlib.wire.messages import CallStatus, RequestKind
from tests.support.harnesses.node import start_all

NEVER = 1 << 62


def new_call(target: int, body: bytes = b"body", deadline_ms: int = NEVER) -> Request:
    call = Request(RequestKind.CALL, body, deadline_ms)
    call.target = target
    return call


class CallingClients:
    """A group of simulated clients that make remote calls to each other. Every call and delivery is recorded."""

    def __init__(self, world: World, *, clients: int = 3) -> None:
        self.world = world
        self.clients: dict[str, ClientProcess] = {}
        self.delivered: Counter[bytes] = Counter()
        self.delivered_to: dict[bytes, int] = {}
        self.made: dict[bytes, Request] = {}
        self.answer_after_ms = 0
        start_all(world)
        for n in range(1, clients + 1):
            self.serve(world.start_client(f"c{n}"))
        assert self.settle()

    def serve(self, process: ClientProcess) -> None:
        """Install a call handler on `process` that records and answers every call."""
        self.clients[process.name] = process

        def handle(inbound: InboundCall) -> None:
            self.delivered[inbound.body] += 1
            self.delivered_to[inbound.body] = process.kernel.session.id
            if self.answer_after_ms:
                self.world.after(self.answer_after_ms, self.answer, process, inbound)
            else:
                self.answer(process, inbound)

        process.set_call_handler(handle)

    def answer(self, process: ClientProcess, inbound: InboundCall) -> None:
        if process.is_up:
            process.answer(inbound, CallStatus.OK, b"to " + inbound.body)

    def session(self, name: str) -> int:
        return self.clients[name].kernel.session.id

    def settle(self) -> bool:
        """Wait until all nodes are connected and calls can reach every client. Return False on timeout."""
        processes = self.world.up_clients
        members = {p.name: p for p in self.world.up_members}

        def is_known(process: ClientProcess) -> bool:
            session, near = process.kernel.session.id, process.kernel.reachable_members()
            return session > 0 and all(session in members[name].kernel.calls._route_to for name in near)

        def is_settled() -> bool:
            return all(p.kernel.reachable_members() and is_known(p) for p in processes) and all(
                len(p.kernel.reachable_members()) == len(members) - 1 for p in members.values()
            )

        return self.world.run(30_000, is_settled)

    def call(self, source: str, target: int, timeout_ms: int = 2000) -> Request:
        process = self.clients[source]
        body = b"call %d" % len(self.made)
        call = self.made[body] = new_call(target, body, process.clock() + timeout_ms)
        process.submit(call)
        return call

    def finish(self, call: Request, within_ms: int = 5000) -> None:
        assert self.world.run(within_ms, lambda: call.reply is not None or call.error is not None)

    def ask(self, source: str, target: int, timeout_ms: int = 2000) -> Request:
        """Make the client named `source` call the client with session id `target`. Return the completed request."""
        call = self.call(source, target, timeout_ms)
        self.finish(call)
        return call

    def check(self) -> Counter[str]:
        """
        Check every call, and return how often each outcome occurred.

        A call must be delivered at most once, and only to its target. A call that failed with a `DefiniteError` must
        not have been delivered at all.
        """
        outcomes: Counter[str] = Counter()
        for body, call in self.made.items():
            count = self.delivered[body]
            assert count <= 1
            if count:
                assert self.delivered_to[body] == call.target
            if call.error is not None:
                outcomes[type(call.error).__name__] += 1
                if not isinstance(call.error, CallLost | CallTimeout):
                    assert count == 0
            elif call.reply is not None:
                outcomes["answered"] += 1
                assert count == 1
                assert call.reply == b"to " + body
            else:
                outcomes["open"] += 1
        return outcomes
