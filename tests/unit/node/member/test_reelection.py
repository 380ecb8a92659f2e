"""Check that a re-elected leader behaves like a new one, even if it had requests in flight when it was deposed."""

from __future__ import annotations

from coordlib.config.model import Tuning
from coordlib.machine import commands
from coordlib.machine.limits import Limits
from coordlib.machine.locks import Locks
from coordlib.machine.maps import Maps
from coordlib.machine.sessions import Sessions
from coordlib.node.member.group import ConsensusGroup
from coordlib.node.membership import Membership
from coordlib.raft.messages import EntryKind
from coordlib.storage.memory import MemoryEvents
from coordlib.wire.messages import NOTICE_ID, Reply, ReplyStatus, RequestKind
from tests.support.harnesses.leader import TIMING, TTL_MS, Leader, put

TUNING = Tuning(requests_held_max=4, lock_waits_max=2, expire_batch_max=1)
LIMITS = Limits(replies_max=4, state_size_bytes_max=1000)


class Reelection:
    """
    A scenario in which a leader is deposed and later re-elected.

    When the leader is deposed, it has requests pending at every stage of processing. Its uncommitted entries are
    discarded, and new entries take their place in the log.
    """

    def __init__(self) -> None:
        self.leader = Leader(TUNING, LIMITS)
        self.leader.apply()
        self.asked: list[int] = []
        self.answers: list[tuple[int, Reply]] = []

    def ask(self, kind: int, body: bytes = b"", *, session: int = 0, sequence: int = 0) -> None:
        self.asked.append(self.leader.ask(kind, body, session=session, sequence=sequence))
        self.note_answers()

    def note_answers(self) -> None:
        replies, self.leader.service.replies = self.leader.service.replies, {}
        self.answers += [(reply.request_id, reply) for batch in replies.values() for reply in batch]

    def wait(self, session: int) -> None:
        self.ask(RequestKind.WAIT, Locks.acquisition.encode(b"x", session, 1), session=session, sequence=1)

    def lead(self) -> None:
        """Run the leader's first term, and leave a request pending at each stage of processing."""
        leader = self.leader
        self.busy, self.waiting, self.silent, self.late = [leader.open() for _ in range(4)]
        for session in (self.busy, self.waiting):
            self.ask(RequestKind.COMMAND, Locks.acquire.encode(b"x"), session=session, sequence=1)
        leader.apply()
        self.wait(self.waiting)
        leader.apply()
        leader.pass_time(TTL_MS // 2 + 100)  # logs the remaining TTL of each session
        leader.apply()
        self.ask(RequestKind.COMMAND, put(), session=self.busy, sequence=2)
        self.ask(RequestKind.QUERY, Maps.size.encode(b"m"))
        leader.commit()  # the command and the query stay unanswered until the entry is applied
        unapplied = leader.log.committed.popleft()  # an unapplied entry would hold up further commands
        for session in (self.busy, self.waiting, self.late):
            self.ask(RequestKind.KEEP_ALIVE, session=session)  # each waits until its logged TTL is cleared
        leader.pass_time(TTL_MS // 2)  # the expiry of the silent session is appended, not applied
        self.ask(RequestKind.KEEP_ALIVE, session=self.silent)
        for sequence in (3, 4):
            self.ask(RequestKind.COMMAND, put(b"v" * 300), session=self.busy, sequence=sequence)
        leader.log.committed.appendleft(unapplied)
        self.ask(RequestKind.COMMAND, put(), session=self.busy, sequence=5)  # waits in the scheduler
        self.ask(RequestKind.QUERY, Maps.size.encode(b"m"))

    def follow(self) -> None:
        """Lose the leadership to n2, discarding all uncommitted entries. Then regain it briefly, and lose it again."""
        leader, log = self.leader, self.leader.log
        log.last_index -= len(log.proposed)
        log.proposed.clear()
        leader.elect("n2")
        leader.scheduler.serve(leader.now)
        for command in (Sessions.expire.encode([self.silent]), Sessions.checkpoint.encode([(self.late, -1)])):
            log.append(EntryKind.COMMAND, commands.pack_entry(leader.now, 0, 0, 0, command))
        leader.apply()
        leader.elect("n1")
        self.ask(RequestKind.QUERY, Maps.size.encode(b"m"))
        leader.elect("n2")
        leader.apply()
        self.ask(RequestKind.QUERY, Maps.size.encode(b"m"))
        assert self.answers[-1][1][1:] == (ReplyStatus.NOT_LEADER, b"n2")
        leader.pass_time(200)
        leader.apply()

    def lead_again(self) -> None:
        leader = self.leader
        leader.elect()
        self.ask(RequestKind.COMMAND, put(), session=self.busy, sequence=3)
        leader.apply()
        for sequence in (3, 4, 5):
            self.ask(RequestKind.COMMAND, put(b"w" * 300), session=self.busy, sequence=sequence)
        for session in (self.busy, self.waiting, self.late):
            self.ask(RequestKind.KEEP_ALIVE, session=session)
        leader.apply()
        for _ in range(TUNING.requests_held_max + 1):
            self.ask(RequestKind.QUERY, Maps.size.encode(b"m"))
        leader.apply()
        for _ in range(TUNING.lock_waits_max + 1):
            self.wait(self.waiting)
            leader.apply()
        leader.pass_time(TTL_MS + 200)
        leader.apply()
        leader.pass_time(200)
        leader.apply()
        self.note_answers()


def test_a_reelected_leader_answers_and_logs_the_same_as_a_new_leader() -> None:
    second, first = Reelection(), Reelection()
    for run in (second, first):
        run.lead()
        run.follow()
        assert sorted(run.asked) == sorted(request_id for request_id, _ in run.answers if request_id != NOTICE_ID)
        run.asked.clear()
        run.answers.clear()
    leader = first.leader
    leader.timers.remove(leader.group.timers)
    leader.group = ConsensusGroup(
        leader.log,
        leader.machine,
        MemoryEvents(),
        Membership("n1", {"n1": ""}),
        TIMING,
        TUNING,
        leader.scheduler,
        leader.callbacks,
        leader.now,
    )
    leader.service = leader.group.service
    leader.timers.add(leader.group.timers)
    for run in (second, first):
        run.lead_again()
        assert sorted(run.asked) == sorted(request_id for request_id, _ in run.answers if request_id != NOTICE_ID)
    assert second.answers == first.answers
    assert second.leader.log.last_index == first.leader.log.last_index
    assert second.leader.machine.digest() == first.leader.machine.digest()
    assert {reply.status for _, reply in second.answers} == {ReplyStatus.OK, ReplyStatus.ERROR}
    assert not list(second.leader.machine.sessions.live())
