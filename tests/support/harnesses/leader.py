"""A harness for testing how a leader handles requests. The test sends the requests and decides when entries commit."""

from __future__ import annotations

from coordlib.config.model import Timing, Tuning
from coordlib.errors import CoordError
from coordlib.machine import commands
from coordlib.machine.limits import Limits
from coordlib.machine.machine import Machine
from coordlib.machine.maps import Maps
from coordlib.machine.sessions import Sessions
from coordlib.node.actions import Asker
from coordlib.node.member.group import ConsensusGroup
from coordlib.node.member.requests import RequestCallbacks
from coordlib.node.member.witness import EarlyReleases
from coordlib.node.membership import Membership
from coordlib.node.network.scheduler import WorkScheduler
from coordlib.node.timers import TimerScheduler
from coordlib.storage.memory import MemoryEvents
from coordlib.wire.messages import Reply, ReplyStatus, RequestKind, WireRequest
from tests.support.harnesses.scripted_log import ScriptedLog

TTL_MS = 4000
TIMING = Timing(session_ttl_ms=TTL_MS)
DEFAULTS = Tuning()


def error_of(reply: Reply) -> CoordError:
    assert reply.status == ReplyStatus.ERROR
    error = commands.error_reply(reply.body)
    assert error is not None
    return error


def put(value: bytes = b"v") -> bytes:
    return Maps.put.encode(b"m", b"k", value)


class Leader:
    """A single-member consensus group that commits and applies its log only when the test tells it to."""

    def __init__(self, tuning: Tuning = DEFAULTS, limits: Limits | None = None, *, has_restarted: bool = False) -> None:
        self.now = 1000
        self.log = ScriptedLog()
        self.machine = Machine(limits)
        self.worked_ms = 0
        self.scheduler = WorkScheduler("n1", tuning, lambda: self.worked_ms)
        membership = Membership("n1", {"n1": ""})
        self.witnesses: tuple[str, ...] = ()  # the members that a ticket names; without any, no tickets are issued
        self.callbacks = RequestCallbacks(
            check_known=lambda command: None,
            admit_growth=lambda growth_bytes: None,
            answer_operator=lambda request, now: b"",
            early_releases=EarlyReleases(lambda: self.witnesses, lambda index, now: None, not has_restarted),
        )
        self.group = ConsensusGroup(
            self.log, self.machine, MemoryEvents(), membership, TIMING, tuning, self.scheduler, self.callbacks, self.now
        )
        self.service = self.group.service
        self.timers = TimerScheduler()
        self.timers.add(self.group.timers)
        self.request_id = 0
        self.elect()

    def elect(self, leader: str = "n1", *, knows_time: bool = True) -> None:
        self.log.elect(leader)
        self.group.take_news(self.now)
        if knows_time:
            self.service.observe_clock("n1", self.now, self.now)

    def commit(self) -> None:
        """Commit all proposed entries, but do not apply them. Also complete the leadership check for pending reads."""
        self.log.commit()
        if self.log.has_news:
            self.group.take_news(self.now)

    def apply(self) -> None:
        """Commit and apply all entries, which answers the requests that were waiting for them."""
        for _ in range(3):
            self.commit()
            self.group.apply(self.now)

    def ask(
        self,
        kind: int,
        body: bytes = b"",
        *,
        source: Asker = b"client",
        session: int = 0,
        sequence: int = 0,
        acknowledged: int = 0,
    ) -> int:
        """Submit a request and return its id."""
        self.request_id += 1
        request = WireRequest(self.request_id, kind, session, sequence, acknowledged, body)
        self.service.handle(source, [request], self.now)
        return self.request_id

    def replies(self) -> dict[int, Reply]:
        """Return the replies produced since the last call, keyed by request id."""
        replies, self.service.replies = self.service.replies, {}
        return {reply.request_id: reply for batch in replies.values() for reply in batch}

    def open(self) -> int:
        """Open a client session and return its id."""
        nonce = b"%016d" % self.request_id
        asked = self.ask(RequestKind.COMMAND, Sessions.open.encode(nonce, TTL_MS, "worker"))
        self.apply()
        session = commands.decode_reply(self.replies()[asked].body)[0]
        assert isinstance(session, int)
        return session

    def keep_alive(self, session: int) -> int:
        return self.ask(RequestKind.KEEP_ALIVE, session=session)

    def pass_time(self, elapsed_ms: int) -> None:
        """Advance the clock in steps of at most 100 ms, and run the timers that are due after each step."""
        end = self.now + elapsed_ms
        while self.now < end:
            self.now = min(end, self.now + 100)
            self.timers.run(self.now)


def ready_leader(tuning: Tuning = DEFAULTS) -> Leader:
    leader = Leader(tuning)
    leader.apply()
    assert leader.service.is_ready
    return leader
