"""Tests of local queries, which a member answers from its own state, either immediately or when that state changes."""

from __future__ import annotations

import pytest

from coordlib.config.model import Tuning
from coordlib.errors import ClusterClosed, CoordError, NoQuorum, Overloaded, RevisionCompacted, UsageError
from coordlib.machine import commands
from coordlib.machine.limits import Limits
from coordlib.machine.locks import Locks
from coordlib.machine.maps import Maps
from coordlib.machine.streams import ANY, Streams
from coordlib.node.actions import Actions
from coordlib.node.client.local_queries import SILENCE_MS, LocalClient
from coordlib.node.member.local_queries import LocalService
from coordlib.node.network.scheduler import WorkScheduler
from coordlib.operations.request import Interruption, Request
from coordlib.wire.messages import BODY_SIZE_BYTES_MAX, LONG_POLL_MS, LocalQuery, LocalReply, RequestKind
from tests.support.harnesses.leader import ready_leader
from tests.support.harnesses.scripted_log import ScriptedLog
from tests.support.harnesses.streams import StreamDriver

SIZE = Maps.size.encode(b"m")


class ContendedLock:
    """A lock with a holder and a waiter, and a local query that blocks until the waiter is granted the lock."""

    def __init__(self, tuning: Tuning | None = None) -> None:
        self.member = ready_leader(tuning or Tuning())
        self.session = self.member.open()
        for sequence in (1, 2):
            self.member.ask(RequestKind.COMMAND, Locks.acquire.encode(b"x"), session=self.session, sequence=sequence)
        self.member.apply()
        self.query = Locks.acquisition.encode(b"x", self.session, 2)
        self.local = self.member.group.local

    def ask(self, source: bytes, number: int, index: int = 0) -> None:
        self.local.ask(source, LocalQuery(number, index, self.query), self.member.now)

    def release(self) -> None:
        release = Locks.release.encode(b"x", 1)
        self.member.ask(RequestKind.COMMAND, release, session=self.session, sequence=3)
        self.member.apply()

    def replies(self) -> dict[tuple[bytes, int], bytes]:
        replies, self.local.replies = self.local.replies, {}
        return {(source, reply.number): reply.body for source, batch in replies.items() for reply in batch}


def state(reply: bytes) -> object:
    return commands.decode_reply(reply)[0]


def test_a_member_without_a_leader_answers_from_its_own_state() -> None:
    member = ready_leader()
    member.elect("")
    member.group.local.ask(b"c1", LocalQuery(1, 0, SIZE), member.now)
    (reply,) = member.group.local.replies[b"c1"]
    assert commands.decode_reply(reply.body) == [0]


def test_identical_queries_wait_together_and_are_all_answered_when_the_state_changes() -> None:
    lock = ContendedLock()
    for source in (b"c1", b"c2", b"c3"):
        lock.ask(source, 7)
    lock.ask(b"c1", 7)  # a duplicate
    assert lock.replies() == {}
    lock.release()
    replies = lock.replies()
    assert list(replies) == [(b"c1", 7), (b"c2", 7), (b"c3", 7)]
    assert {state(reply) for reply in replies.values()} == {"held"}


def test_a_waiting_query_is_answered_after_a_timeout_if_nothing_changes() -> None:
    lock = ContendedLock()
    for leader in ("n2", ""):
        lock.member.elect(leader)
        lock.ask(b"c1", 1)
        lock.member.pass_time(LONG_POLL_MS - 100)
        assert lock.replies() == {}
        lock.member.pass_time(100)
        (reply,) = lock.replies().values()
        # The reply normally contains the unchanged state. A member that has no leader sends an empty reply instead,
        # because its state may be out of date.
        assert (state(reply) if reply else "cannot tell") == ("queued" if leader else "cannot tell")


def test_a_query_waits_until_its_index_is_applied() -> None:
    member = ready_leader()
    local, index = member.group.local, member.log.last_index + 1
    local.ask(b"c1", LocalQuery(1, index, SIZE), member.now)
    local.ask(b"c2", LocalQuery(1, index + 1, SIZE), member.now)
    assert local.replies == {}
    member.open()
    assert list(local.replies) == [b"c1"]
    member.pass_time(LONG_POLL_MS)
    assert local.replies[b"c2"] == [LocalReply(1, b"")]


def test_a_change_wakes_only_the_queries_that_wait_for_its_topic(monkeypatch: pytest.MonkeyPatch) -> None:
    lock = ContendedLock()
    topics: commands.Topics = {b"x": (b"c", b"e")}
    monkeypatch.setattr(Locks.acquisition, "topics", lambda *args: topics)
    lock.ask(b"c1", 1)
    lock.release()
    assert lock.replies() == {}
    assert lock.member.machine.news == {}
    lock.member.machine.news = {b"y": [b"d"], b"x": [b"e", b"b"]}
    lock.local.settle()
    assert lock.replies() == {}
    lock.member.machine.news = {b"y": [], b"x": [b"e", b"d", b"b"]}
    lock.local.settle()
    assert list(lock.replies()) == [(b"c1", 1)]
    lock.local.settle()
    assert lock.member.machine.news is None  # changes are not recorded while no query is waiting


def test_the_cursor_of_a_waiting_query_advances_with_the_log() -> None:
    """A query that waits for one key must not fail when writes to other keys push older changes out of the history."""
    driver = StreamDriver(Limits(history_changes_max=2, update_pairs_max=3))
    log = ScriptedLog()
    log.elect("n1")
    local = LocalService(Tuning(), log, driver.machine, WorkScheduler("n1", Tuning(), lambda: 0))

    def run(command: bytes) -> None:
        driver.run(driver.session, command)
        local.settle()

    def append(type: str) -> None:
        run(Streams.append.encode(b"s", ANY, driver.make(type=type)))

    run(Streams.retain.encode(1, 0))
    append("Other")
    queries = [Maps.changes.encode(name, 0, b"k", b"k\0") for name in (b"m", b"large")]
    for number, query in enumerate([*queries, Streams.feed.encode(1, None, ["Wanted"])]):
        local.ask(b"c1", LocalQuery(number, 0, query), 0)
    for number in range(20):
        run(Maps.put.encode(b"m", b"other", b""))
        run(Maps.put.encode(b"large", b"%d" % number, b""))
        append("Other")
    assert not local.replies
    run(Maps.put.encode(b"m", b"k", b""))
    # Clearing a large map discards its history, so the query on that map does fail.
    run(Maps.clear.encode(b"large"))
    append("Wanted")
    changes, cleared, events = [reply.body for reply in local.replies[b"c1"]]
    assert len(commands.decode_reply(changes)[1]) == len(commands.decode_reply(events)[1]) == 1
    assert isinstance(commands.error_reply(cleared), RevisionCompacted)


def test_the_number_of_waiting_queries_is_limited() -> None:
    lock = ContendedLock(Tuning(local_waits_max=2))
    lock.ask(b"c1", 1)
    lock.ask(b"c1", 2, index=1)
    lock.ask(b"c1", 3, index=1000)
    ((number, reply),) = lock.replies().items()
    assert number == (b"c1", 3)
    assert isinstance(commands.error_reply(reply), Overloaded)
    lock.release()
    assert len(lock.replies()) == 2


def test_a_member_wants_commits_immediately_while_a_query_waits_and_shortly_afterwards() -> None:
    """
    To answer a waiting query promptly, a member asks to be notified of each commit without delay.

    The notifications stay on for a short time after the query is answered, because most callers soon query again.
    """
    lock = ContendedLock()
    log = lock.member.log
    assert not log.wants_commits
    lock.ask(b"c1", 1)
    assert log.wants_commits
    lock.release()
    lock.member.pass_time(LONG_POLL_MS - 100)
    assert log.wants_commits
    lock.member.pass_time(200)
    assert not log.wants_commits


class Client:
    """A client that sends local queries. The test plays the members and supplies the answers."""

    def __init__(self, *members: str, leader: str = "", nearest: str = "", choice: int = 0) -> None:
        self.out = Actions(0)
        self.now = 0
        self.local = LocalClient(self.out, Tuning(requests_pending_max=3), choice=choice)
        self.local.choose(members, leader, nearest, self.now)

    def ask(self, body: bytes = SIZE, deadline_ms: int = 100_000) -> Request:
        request = Request(RequestKind.LOCAL_QUERY, body, deadline_ms)
        self.local.submit(request, self.now)
        return request

    def sent(self) -> list[int]:
        queries, self.local.outgoing = self.local.outgoing, []
        return [query.number for query in queries]

    def answer(self, number: int, body: bytes = b"\x82\x00\x01") -> None:
        assert self.local.member is not None
        self.local.receive(self.local.member, LocalReply(number, body), self.now)

    def ended(self) -> list[Request]:
        ended, self.out.completed = self.out.completed, []
        return ended

    def pass_time(self, elapsed_ms: int) -> None:
        self.now += elapsed_ms
        if self.now >= self.local.timer.at:
            self.local.tick(self.now)


def test_identical_requests_from_one_process_are_sent_only_once() -> None:
    client = Client("n1")
    requests = [client.ask(), client.ask()]
    other = client.ask(b"other")
    assert client.sent() == [1, 2]
    client.answer(1)
    assert client.ended() == requests
    assert requests[0].reply == requests[1].reply == b"\x82\x00\x01"
    client.answer(2, commands.encode_error(Overloaded("later")))
    assert client.ended() == [other]
    assert isinstance(other.error, Overloaded)
    assert client.local.pending_count == 0
    client.ask()
    assert client.sent() == [3]


def test_clients_spread_their_queries_over_the_followers() -> None:
    members = ("n1", "n2", "n3")
    assert {Client(*members, leader="n1", choice=n).local.member for n in range(4)} == {"n2", "n3"}
    client = Client("n1", leader="n1")
    assert client.local.member == "n1"
    client.local.choose(("n1", "n3"), "n1", "", 0)
    assert client.local.member == "n3"
    client.local.choose(("n1", "n3"), "n3", "", 0)  # the client stays with n3 when n3 becomes the leader
    assert client.local.member == "n3"


@pytest.mark.parametrize("choice", range(3))
def test_the_nearest_member_is_preferred_even_if_it_leads(choice: int) -> None:
    client = Client("n1", "n2", leader="n1", nearest="n1", choice=choice)
    assert client.local.member == "n1"
    client.local.choose(("n1", "n2", "n3"), "n1", "n1", 0)
    assert client.local.member == "n1"


def test_an_unresponsive_nearest_member_is_avoided_until_it_reconnects() -> None:
    client = Client("n1", "n2", nearest="n1")
    client.ask()
    client.sent()
    client.pass_time(SILENCE_MS)
    assert (client.local.member, client.sent()) == ("n2", [1])
    client.local.choose(("n1", "n2"), "n2", "n1", client.now)
    client.local.choose(("n2",), "n2", "n1", client.now)
    assert (client.local.member, client.sent()) == ("n2", [])
    client.local.choose(("n2", "n1"), "n2", "n1", client.now)
    assert (client.local.member, client.sent()) == ("n1", [1])


@pytest.mark.parametrize("reason", ["gone", "cannot tell", "silent"])
def test_all_pending_queries_move_to_another_member_if_theirs_cannot_answer(reason: str) -> None:
    client = Client("n1", "n2")
    first = client.local.member
    client.ask()
    client.ask(b"other")
    client.sent()
    if reason == "gone":
        client.local.choose([name for name in ("n1", "n2") if name != first], "", "", 0)
    elif reason == "cannot tell":
        client.answer(1, b"")
    else:
        client.pass_time(SILENCE_MS)
    assert client.local.member not in (first, None)
    assert client.sent() == [1, 2]


def test_a_query_is_resent_to_the_same_member_if_there_is_no_other() -> None:
    client = Client("n1")
    client.ask()
    client.sent()
    client.answer(1, b"")
    assert client.sent() == [1]
    client.pass_time(SILENCE_MS)
    assert client.sent() == [1]


def test_a_request_completes_on_timeout_interruption_overload_or_shutdown() -> None:
    client = Client()
    late, closed = client.ask(deadline_ms=50), client.ask(deadline_ms=200)
    interrupted = client.ask(deadline_ms=200)
    refused = client.ask()
    assert isinstance(refused.error, Overloaded)
    client.local.submit(Interruption(interrupted), 0)
    assert interrupted.reply == b""
    client.pass_time(50)
    assert isinstance(late.error, NoQuorum)
    assert client.ended() == [refused, interrupted, late]
    client.local.submit(Interruption(late), 0)  # no effect: the request has already timed out
    error: CoordError = ClusterClosed("closed")
    client.local.fail_all(error)
    assert client.ended() == [closed]
    assert client.local.pending_count == 0


def test_an_oversized_query_is_refused_before_it_is_sent() -> None:
    client = LocalClient(Actions(0), Tuning(), 0)
    request = Request(RequestKind.LOCAL_QUERY, bytes(BODY_SIZE_BYTES_MAX + 1))
    client.submit(request, 0)
    assert isinstance(request.error, UsageError)
    assert client.outgoing == []
