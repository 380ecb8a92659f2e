"""Local queries: a member answers them from its own state, at once or when there is something to tell."""

from __future__ import annotations

import pytest

from coordlib.config.model import Tuning
from coordlib.errors import ClusterClosed, CoordError, NoQuorum, Overloaded, RevisionCompacted, UsageError
from coordlib.machine import Limits, commands
from coordlib.machine.locks import Locks
from coordlib.machine.maps import Maps
from coordlib.machine.streams import ANY, Streams
from coordlib.node.client.local_queries import SILENCE_MS, LocalClient
from coordlib.node.effects import Effects
from coordlib.node.member.local_queries import LocalService
from coordlib.node.network.scheduler import WorkScheduler
from coordlib.operations.request import Interruption, Request
from coordlib.wire.messages import BODY_SIZE_BYTES_MAX, WAIT_MS, LocalQuery, LocalReply, RequestKind
from tests.support.harnesses.leader import ready_leader
from tests.support.harnesses.scripted_log import Log
from tests.support.harnesses.streams import Shop

SIZE = Maps.size.encode(b"m")


class Lock:
    """A lock with a holder, and one who queues for it. The query for its state waits until it is granted."""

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


def test_a_follower_answers_from_its_own_state() -> None:
    """A query that waits for nothing is answered at once, without a leader."""
    member = ready_leader()
    member.elect("")
    member.group.local.ask(b"c1", LocalQuery(1, 0, SIZE), member.now)
    (reply,) = member.group.local.replies[b"c1"]
    assert commands.decode_reply(reply.body) == [0]


def test_equal_queries_wait_together_and_are_answered_when_there_is_news() -> None:
    lock = Lock()
    for source in (b"c1", b"c2", b"c3"):
        lock.ask(source, 7)
    lock.ask(b"c1", 7)  # sent again
    assert lock.replies() == {}
    lock.release()
    replies = lock.replies()
    assert list(replies) == [(b"c1", 7), (b"c2", 7), (b"c3", 7)]
    assert {state(reply) for reply in replies.values()} == {"held"}


def test_without_news_the_answer_comes_after_a_while() -> None:
    """Then the caller knows that nothing has happened. A member without a leader cannot know it, and says so."""
    lock = Lock()
    for leader in ("n2", ""):
        lock.member.elect(leader)
        lock.ask(b"c1", 1)
        lock.member.pass_time(WAIT_MS - 100)
        assert lock.replies() == {}
        lock.member.pass_time(100)
        (reply,) = lock.replies().values()
        assert (state(reply) if reply else "cannot tell") == ("queued" if leader else "cannot tell")


def test_a_query_waits_until_its_index_is_applied() -> None:
    member = ready_leader()
    local, index = member.group.local, member.log.last_index + 1
    local.ask(b"c1", LocalQuery(1, index, SIZE), member.now)
    local.ask(b"c2", LocalQuery(1, index + 1, SIZE), member.now)
    assert local.replies == {}
    member.open()
    assert list(local.replies) == [b"c1"]
    member.pass_time(WAIT_MS)
    assert local.replies[b"c2"] == [LocalReply(1, b"")]


def test_news_wake_only_those_who_wait_for_them(monkeypatch: pytest.MonkeyPatch) -> None:
    """A query that names its topics is not looked at when something else changes."""
    lock = Lock()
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
    assert lock.member.machine.news is None  # nobody waits: nothing is noted


def test_the_cursor_of_a_waiting_query_moves_on_with_the_log() -> None:
    """So a history that other keys or other events have used up does not end it. A large clear does."""
    driver = Shop(Limits(history_changes_max=2, update_pairs_max=3))
    log = Log()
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
    run(Maps.clear.encode(b"large"))
    append("Wanted")
    changes, cleared, events = [reply.body for reply in local.replies[b"c1"]]
    assert len(commands.decode_reply(changes)[1]) == len(commands.decode_reply(events)[1]) == 1
    assert isinstance(commands.error_reply(cleared), RevisionCompacted)


def test_only_so_many_wait() -> None:
    """A query beyond `local_waits_max` is refused with `Overloaded`, and an answer makes room."""
    lock = Lock(Tuning(local_waits_max=2))
    lock.ask(b"c1", 1)
    lock.ask(b"c1", 2, index=1)
    lock.ask(b"c1", 3, index=1000)
    ((number, reply),) = lock.replies().items()
    assert number == (b"c1", 3)
    assert isinstance(commands.error_reply(reply), Overloaded)
    lock.release()
    assert len(lock.replies()) == 2


def test_committed_entries_are_wanted_at_once_while_somebody_asks() -> None:
    """And for a moment after the last answer: most callers ask again."""
    lock = Lock()
    log = lock.member.log
    assert not log.wants_commits
    lock.ask(b"c1", 1)
    assert log.wants_commits
    lock.release()
    lock.member.pass_time(WAIT_MS - 100)
    assert log.wants_commits
    lock.member.pass_time(200)
    assert not log.wants_commits


class Client:
    """A `LocalClient` with members that answer as the test says."""

    def __init__(self, *members: str, leader: str = "", nearest: str = "", choice: int = 0) -> None:
        self.out = Effects(0)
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


def test_equal_requests_of_a_process_travel_once() -> None:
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


def test_followers_are_preferred_and_shared_among_clients() -> None:
    members = ("n1", "n2", "n3")
    assert {Client(*members, leader="n1", choice=n).local.member for n in range(4)} == {"n2", "n3"}
    client = Client("n1", leader="n1")
    assert client.local.member == "n1"
    client.local.choose(("n1", "n3"), "n1", "", 0)
    assert client.local.member == "n3"
    client.local.choose(("n1", "n3"), "n3", "", 0)  # it was elected: no reason to leave it
    assert client.local.member == "n3"


@pytest.mark.parametrize("choice", range(3))
def test_the_nearest_member_is_preferred_even_if_it_leads(choice: int) -> None:
    client = Client("n1", "n2", leader="n1", nearest="n1", choice=choice)
    assert client.local.member == "n1"
    client.local.choose(("n1", "n2", "n3"), "n1", "n1", 0)
    assert client.local.member == "n1"


def test_a_silent_nearest_member_is_left_until_it_connects_again() -> None:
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
def test_all_open_queries_go_to_another_member(reason: str) -> None:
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


def test_the_only_member_is_asked_again() -> None:
    client = Client("n1")
    client.ask()
    client.sent()
    client.answer(1, b"")
    assert client.sent() == [1]
    client.pass_time(SILENCE_MS)
    assert client.sent() == [1]


def test_every_request_ends() -> None:
    """At its deadline, by an interruption, when there are too many, or with the node."""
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
    client.local.submit(Interruption(late), 0)  # it has ended already
    error: CoordError = ClusterClosed("closed")
    client.local.fail_all(error)
    assert client.ended() == [closed]
    assert client.local.pending_count == 0


def test_a_query_that_no_member_would_accept_is_refused_at_once() -> None:
    client = LocalClient(Effects(0), Tuning(), 0)
    request = Request(RequestKind.LOCAL_QUERY, bytes(BODY_SIZE_BYTES_MAX + 1))
    client.submit(request, 0)
    assert isinstance(request.error, UsageError)
    assert client.outgoing == []
