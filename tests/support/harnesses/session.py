"""A harness for testing how a client manages its session. The test plays the role of the cluster."""

from __future__ import annotations

from coordlib.cbor import encode
from coordlib.config.model import Timing, Tuning
from coordlib.errors import CoordError
from coordlib.machine import commands
from coordlib.machine.maps import Maps
from coordlib.node.client.session import SessionClient
from coordlib.operations.request import Request
from coordlib.wire.messages import Reply, ReplyStatus, RequestKind, WireRequest

TIMING = Timing(session_ttl_ms=8000)
DEFAULTS = Tuning()


def put_command() -> bytes:
    return Maps.put.encode(b"m", b"k", b"v")


def ok(*values: object) -> bytes:
    """Encode a successful reply from the state machine."""
    return encode([0, *values])


class Client:
    """A wrapper around `SessionClient` that lets the test advance the clock and reply on behalf of the leader."""

    def __init__(self, tuning: Tuning = DEFAULTS) -> None:
        self.session = SessionClient(TIMING, tuning, "me", lambda size: b"\1" * size)
        self.now = 1000
        self.session.open(self.now)

    def lead(self, leader: str = "n1") -> list[WireRequest]:
        """Announce a new leader to the client, and return the requests that the client then sends."""
        self.session.switch_member(leader, self.now)
        return self.session.flush(self.now)

    def answer(self, request: WireRequest, status: int = ReplyStatus.OK, body: bytes | None = None) -> None:
        """Deliver a reply to `request`. The default status and body report a successful keep-alive."""
        if body is None:
            body = ok(77) if status == ReplyStatus.OK else b""
        self.session.receive([Reply(request.request_id, status, body)], self.now)

    def refuse(self, request: WireRequest, error: CoordError) -> None:
        self.answer(request, ReplyStatus.ERROR, commands.encode_error(error))

    def connect(self) -> None:
        (opening,) = self.lead()
        self.answer(opening, body=ok(77))

    def call(self, *, kind: int = RequestKind.COMMAND, timeout_ms: int = 5000) -> Request:
        call = Request(kind, put_command(), self.now + timeout_ms)
        self.session.submit(call, self.now)
        return call

    def flush(self) -> list[WireRequest]:
        return self.session.flush(self.now)

    def tick(self, elapsed_ms: int) -> list[WireRequest]:
        """Advance the clock, and return the requests that the client then sends."""
        self.now += elapsed_ms
        self.session.tick(self.now)
        return self.flush() if self.session.has_outgoing else []


def ready_client(tuning: Tuning = DEFAULTS) -> Client:
    """Return a client that knows the leader and has an open session, whose id is 77."""
    client = Client(tuning)
    client.connect()
    return client
