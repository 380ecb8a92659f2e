"""Tests of the client's side of a session: sequence numbers, retries, timeouts and the meaning of each error."""

from __future__ import annotations

from itertools import pairwise

import pytest

from coordlib.config.model import Tuning
from coordlib.errors import (
    ClusterClosed,
    CommitTimeout,
    ConditionFailed,
    LeadershipLost,
    NoQuorum,
    Overloaded,
    QuotaExceeded,
    SessionExpired,
    UsageError,
)
from coordlib.machine import commands
from coordlib.machine.locks import Locks
from coordlib.machine.sessions import Sessions
from coordlib.node.client import session as module
from coordlib.operations.request import FOREVER_MS, Request, SessionState, SessionView
from coordlib.operations.special_requests import Expiry, OptionalQuery, OrderedQuery, Withdrawal
from coordlib.wire.messages import BODY_SIZE_BYTES_MAX, NOTICE_ID, Reply, ReplyStatus, RequestKind, WireRequest
from tests.support.harnesses.session import DEFAULTS, TIMING, Client, ok, put_command, ready_client


@pytest.fixture
def client() -> Client:
    return ready_client()


def test_commands_wait_for_the_session_and_queries_do_not() -> None:
    client = Client()
    command, query = client.call(), client.call(kind=RequestKind.QUERY)
    sent = client.lead()
    assert [request.kind for request in sent] == [RequestKind.COMMAND, RequestKind.QUERY]
    assert sent[0].session == 0
    client.answer(sent[1], body=ok())
    assert query.reply is not None
    client.answer(sent[0], body=ok(77))
    (request,) = client.flush()
    assert (request.session, request.sequence) == (77, 1)
    client.answer(request, body=ok())
    assert command.reply == ok()


def test_later_commands_wait_for_the_answer_to_an_ordered_query(client: Client) -> None:
    client.call()
    client.session.submit(OrderedQuery(RequestKind.QUERY, b""), client.now)
    later = client.call()
    _, query = sent = client.flush()
    assert (query.kind, client.lead("n2")) == (RequestKind.QUERY, sent)
    client.answer(query)
    assert [request.request_id for request in client.flush()] == [later.request_id]


def test_a_retry_keeps_its_session_and_sequence_number(client: Client) -> None:
    """The state machine recognises a duplicate by its session and sequence number."""
    client.call()
    client.call()
    sent = client.flush()
    assert client.lead("n2") == sent
    for request in sent:
        client.answer(request, ReplyStatus.UNKNOWN)
    assert client.tick(module.BACK_OFF_MS) == sent


def test_requests_carry_the_lowest_unanswered_sequence(client: Client) -> None:
    """The state machine uses this sequence number to discard older replies. A cancelled request counts as answered."""
    calls = [client.call() for _ in range(3)]
    first, second, third = client.flush()
    client.answer(second, body=ok())
    client.call()
    assert client.flush()[0].acknowledged == first.sequence
    client.answer(first, body=ok())
    client.call()
    assert client.flush()[0].acknowledged == third.sequence
    client.session.cancel(calls[2])
    client.call()
    assert client.flush()[0].acknowledged == third.sequence + 1


def test_unanswered_commands_are_limited(client: Client) -> None:
    """The state machine stores only a limited number of replies for each session."""
    for _ in range(DEFAULTS.requests_unanswered_max + 100):
        client.call()
    sent: list[WireRequest] = []
    for _ in range(10):
        sent += client.flush()
    assert len(sent) == DEFAULTS.requests_unanswered_max
    client.answer(sent[0], body=ok())
    assert len(client.flush()) == 1


def test_too_many_requests_are_refused() -> None:
    client = ready_client(Tuning(requests_pending_max=3))
    calls = [client.call() for _ in range(4)]
    assert isinstance(calls[3].error, Overloaded)
    assert client.session.completed == [calls[3]]


def test_a_query_that_times_out_fails_with_a_definite_error(client: Client) -> None:
    call = client.call(kind=RequestKind.QUERY, timeout_ms=100)
    client.flush()
    client.tick(100)
    assert isinstance(call.error, NoQuorum)


def test_a_state_machine_error_is_definite_even_after_a_retry(client: Client) -> None:
    """The state machine stores one outcome per sequence number, so an earlier attempt cannot have succeeded."""
    call = client.call()
    client.flush()
    (again,) = client.lead("n2")
    client.answer(again, body=commands.encode_error(ConditionFailed("no")))
    assert isinstance(call.error, ConditionFailed)


def test_a_late_reply_to_a_request_that_timed_out_is_ignored(client: Client) -> None:
    call = client.call(timeout_ms=100)
    (request,) = client.flush()
    client.tick(100)
    client.answer(request, body=ok())
    assert call.reply is None


def test_session_expiry_is_definite_only_for_the_first_attempt(client: Client) -> None:
    """If a retry finds that the session has expired, an earlier attempt may still have been applied."""
    once = client.call()
    (request,) = client.flush()
    client.refuse(request, SessionExpired("gone"))
    assert isinstance(once.error, SessionExpired)
    assert client.session.view.state is SessionState.OPENING
    again = Client()
    again.connect()
    twice = again.call()
    again.flush()
    (request,) = again.lead("n2")
    again.refuse(request, SessionExpired("gone"))
    assert isinstance(twice.error, LeadershipLost)


def test_losing_a_session_fails_sent_requests_and_moves_unsent_commands_to_the_next_session(client: Client) -> None:
    sent = client.call(timeout_ms=100_000)
    waiting = client.call(kind=RequestKind.WAIT, timeout_ms=100_000)
    client.flush()
    unsent = client.call(timeout_ms=100_000)
    lost = client.session.view
    client.tick(TIMING.session_ttl_ms)
    assert isinstance(sent.error, LeadershipLost)
    assert isinstance(waiting.error, SessionExpired)
    assert unsent.error is None
    assert lost.state is SessionState.LOST
    assert client.session.view is not lost
    opening = client.lead("n1")[0]
    client.answer(opening, body=ok(78))
    assert [(r.session, r.sequence) for r in client.flush()] == [(78, 1)]


@pytest.mark.parametrize("kind", [RequestKind.COMMAND, RequestKind.QUERY, RequestKind.WAIT])
@pytest.mark.parametrize("sign", ["none", "disconnected", "leaderless", "suspended", "lost"])
def test_an_unanswered_request_reports_an_outage_only_if_there_is_a_sign_of_one(
    client: Client, kind: int, sign: str
) -> None:
    client.session.why_no_quorum = lambda: ["n2 is down"]
    timeout_ms = {"suspended": TIMING.session_ttl_ms // 2, "lost": TIMING.session_ttl_ms}.get(sign, 100)
    call = client.call(kind=kind, timeout_ms=timeout_ms)
    (request,) = client.flush()
    if sign == "disconnected":
        client.lead("")
    elif sign == "leaderless":
        client.answer(request, ReplyStatus.NOT_LEADER)
    client.tick(timeout_ms)
    assert "`coordlib status`" in str(call.error)
    assert ("n2 is down" in str(call.error)) == (sign != "none")


def test_a_request_for_a_lost_session_is_refused(client: Client) -> None:
    view = client.session.view
    client.tick(TIMING.session_ttl_ms)
    call = Request(RequestKind.COMMAND, put_command(), client.now + 1000, view=view)
    client.session.submit(call, client.now)
    assert isinstance(call.error, SessionExpired)


def keep_alive(client: Client) -> WireRequest:
    (request,) = [r for r in client.tick(TIMING.keep_alive_ms) if r.kind == RequestKind.KEEP_ALIVE]
    return request


def test_a_keep_alive_extends_the_session_from_the_time_it_was_sent(client: Client) -> None:
    request = keep_alive(client)
    sent = client.now
    client.now += 500
    client.answer(request)
    # The session is valid for its TTL (8000 ms), minus an allowance for clock drift (80 ms).
    assert client.session.view.valid_until_ms == sent + 8000 - 80


def test_a_late_keep_alive_reply_still_counts_after_a_leader_change(client: Client) -> None:
    """
    The client can trust a keep-alive reply from the old leader.

    That leader confirmed its leadership with a majority before replying. The new leader starts counting the TTL only
    after its election, so the session cannot expire sooner than promised.
    """
    request, sent = keep_alive(client), client.now
    client.now += 1000
    assert [r.kind for r in client.lead("n2")] == [RequestKind.KEEP_ALIVE]
    client.answer(request)
    assert client.session.view.valid_until_ms == sent + 8000 - 80


def test_refused_keep_alives_back_off_until_there_is_a_leader(client: Client) -> None:
    request, pauses = keep_alive(client), []
    for _ in range(7):
        client.answer(request, ReplyStatus.NOT_LEADER)
        pauses.append(client.session.deadline - client.now)
        (request,) = client.tick(pauses[-1])
    assert pauses == [20, 40, 80, 160, 320, 500, 500]
    client.answer(request, ReplyStatus.NOT_LEADER)
    assert [r.kind for r in client.lead("n2")] == [RequestKind.KEEP_ALIVE]


def test_a_session_is_suspended_after_half_its_ttl_without_replies_and_resumes_on_the_next_one(client: Client) -> None:
    client.session.changes.clear()
    request = keep_alive(client)
    client.tick(TIMING.session_ttl_ms // 2)
    assert [state for _, state in client.session.changes] == [SessionState.SUSPENDED]
    client.answer(request)
    assert [state for _, state in client.session.changes][-1] is SessionState.CONNECTED


def test_sleeping_until_the_next_deadline_times_out_each_request_on_time(client: Client) -> None:
    calls = [client.call(timeout_ms=timeout) for timeout in (50, 700, 3000)]
    ends = [call.deadline_ms for call in calls]
    found: dict[int, int] = {}
    while len(found) < 3:
        assert client.session.deadline > client.now
        client.tick(client.session.deadline - client.now)
        for number, call in enumerate(calls):
            if call.error is not None:
                found.setdefault(number, client.now)
    assert [found[number] for number in range(3)] == ends


def test_a_withdrawal_undoes_only_commands_that_were_sent(client: Client) -> None:
    for is_sent in (False, True):
        ask = client.call()
        sent = client.flush() if is_sent else []
        undo = Withdrawal(ask, lambda sequence: Locks.release.encode(b"a", sequence))
        client.session.submit(undo, client.now)
        requests = client.flush()
        assert [r.body for r in requests] == [Locks.release.encode(b"a", r.sequence) for r in sent]


def test_closing_sends_a_close_command_only_if_there_is_a_session(client: Client) -> None:
    call = client.session.close(client.now, client.now + 1000)
    assert call is not None
    (request,) = client.flush()
    assert request.body == Sessions.close.encode()
    client.answer(request, body=ok())
    assert call.reply is not None
    client.session.mark_closed()
    assert client.session.view.state is SessionState.CLOSED
    assert Client().session.close(0, 0) is None


def test_stopping_the_node_fails_every_request(client: Client) -> None:
    sent, unsent = client.call(), None
    client.flush()
    unsent = client.call()
    error = NoQuorum("stopping")
    client.session.fail_all(error)
    assert isinstance(sent.error, LeadershipLost)
    assert unsent.error is error
    assert client.session.pending_count == 0
    assert client.session.deadline > client.now + 10_000_000


def test_duplicate_and_unknown_replies_are_ignored(client: Client) -> None:
    call = client.call()
    (request,) = client.flush()
    for _ in range(2):
        client.answer(request, body=ok())
    client.session.receive([Reply(5, ReplyStatus.OK, b"nonsense")], client.now)
    assert client.session.completed == [call]


@pytest.mark.parametrize("is_detached", [False, True])
def test_a_queued_release_is_dropped_with_its_session(client: Client, is_detached: bool) -> None:
    """
    If the release were sent in the next session, it could release a lock that the new session holds.

    A release identifies the acquisition by its sequence number, and each session reuses the same numbers.
    """
    release = Request(
        RequestKind.COMMAND,
        Locks.release.encode(b"a", 1),
        client.now + 100_000,
        view=client.session.view,
        is_detached=is_detached,
    )
    client.session.submit(release, client.now)
    client.tick(TIMING.session_ttl_ms)
    assert isinstance(release.error, SessionExpired)
    assert client.session.completed == [release]
    (opening,) = client.lead()
    client.answer(opening, body=ok(78))
    assert client.flush() == []


def test_a_queued_withdrawal_is_dropped_with_its_session(client: Client) -> None:
    """
    If the withdrawal were sent in the next session, it could cancel the wrong command.

    A withdrawal identifies the command by its sequence number, and each session reuses the same numbers.
    """
    ask = client.call()
    client.flush()
    undo = Withdrawal(ask, lambda sequence: Locks.release.encode(b"a", sequence))
    client.session.submit(undo, client.now)
    client.tick(TIMING.session_ttl_ms)
    assert isinstance(undo.error, SessionExpired)
    (opening,) = client.lead()
    client.answer(opening, body=ok(78))
    assert client.flush() == []


def test_closing_invalidates_the_session_before_the_close_command_is_sent(client: Client) -> None:
    """Other clients may acquire the session's locks as soon as the command has been sent."""
    view = client.session.view
    client.session.changes.clear()
    assert client.session.close(client.now, client.now + 1000) is not None
    assert client.session.changes == [(view, SessionState.CLOSED)]
    assert not view.is_valid(client.now)
    (request,) = client.flush()
    assert (request.session, request.body) == (77, Sessions.close.encode())
    assert client.lead("n2") == [request]
    assert client.tick(TIMING.keep_alive_ms // 2) == []


def test_a_keep_alive_that_is_refused_after_closing_is_not_rescheduled(client: Client) -> None:
    """Rescheduling the keep-alive of a closed session would put the node's thread in a busy loop."""
    (keep_alive,) = client.tick(TIMING.keep_alive_ms)
    assert keep_alive.kind == RequestKind.KEEP_ALIVE
    client.session.close(client.now, client.now + 100_000)
    client.flush()
    client.answer(keep_alive, ReplyStatus.NOT_LEADER)
    client.tick(500)
    assert client.session.deadline > client.now


@pytest.mark.parametrize("is_detached", [False, True])
def test_no_request_is_accepted_after_closing(client: Client, is_detached: bool) -> None:
    """A request after `close` would open another session, which would never be closed."""
    client.session.close(client.now, client.now + 100_000)
    late = Request(RequestKind.COMMAND, put_command(), client.now + 1000, is_detached=is_detached)
    client.session.submit(late, client.now)
    assert isinstance(late.error, ClusterClosed)
    assert [request.body for request in client.flush()] == [Sessions.close.encode()]
    assert client.session.view.state is SessionState.CLOSED


def test_an_oversized_request_is_refused_before_it_is_sent(client: Client) -> None:
    fits = Request(RequestKind.COMMAND, b"x" * BODY_SIZE_BYTES_MAX, client.now + 1000)
    large = Request(RequestKind.COMMAND, b"x" * (BODY_SIZE_BYTES_MAX + 1), client.now + 1000)
    for call in (fits, large):
        client.session.submit(call, client.now)
    assert isinstance(large.error, UsageError)
    assert "entry_size_bytes_max" in str(large.error)
    assert client.session.completed == [large]
    assert [len(request.body) for request in client.flush()] == [BODY_SIZE_BYTES_MAX]


def test_a_large_request_is_sent_only_when_nothing_else_is_in_flight(client: Client) -> None:
    sizes = [1000, BODY_SIZE_BYTES_MAX, 2000]
    for size in sizes:
        client.session.submit(Request(RequestKind.COMMAND, b"x" * size, client.now + 1000), client.now)
    for size in sizes:
        (sent,) = client.flush()
        assert len(sent.body) == size and not client.flush()
        client.answer(sent)


def test_a_detached_request_is_retried_after_an_overload(client: Client) -> None:
    """
    A detached request runs in the background, so there is no caller to retry it.

    An ordinary request does have a caller, and fails immediately with `Overloaded`.
    """
    detached = Request(RequestKind.COMMAND, put_command(), is_detached=True)
    client.session.submit(detached, client.now)
    awaited = client.call()
    first, second = client.flush()
    client.refuse(first, Overloaded("later"))
    client.refuse(second, Overloaded("later"))
    assert isinstance(awaited.error, Overloaded)
    assert client.flush() == []
    again = client.tick(module.BACK_OFF_MS)
    assert [(r.request_id, r.sequence, r.body) for r in again] == [(first.request_id, first.sequence, first.body)]
    client.answer(again[0], body=ok())
    assert detached.reply == ok()
    assert client.session.pending_count == 0


def test_a_detached_request_refused_in_the_log_gets_a_new_sequence(client: Client) -> None:
    """The state machine caches replies by sequence number, so a retry with the old number would be refused again."""
    detached = Request(RequestKind.COMMAND, put_command(), is_detached=True)
    client.session.submit(detached, client.now)
    (first,) = client.flush()
    client.answer(first, body=commands.encode_error(Overloaded("take in replies")))
    (again,) = client.tick(module.BACK_OFF_MS)
    assert again.body == first.body
    assert again.sequence == again.acknowledged == first.sequence + 1
    client.answer(first, body=ok())  # a late reply to the first attempt
    assert detached.reply is None
    client.answer(again, body=ok())
    assert detached.reply == ok()
    assert client.session.pending_count == 0


@pytest.mark.parametrize("kind", [RequestKind.COMMAND, RequestKind.QUERY])
def test_a_resent_request_is_retried_after_an_overload(client: Client, kind: int) -> None:
    """The client cannot report the request as failed, because a previous leader may have appended the first attempt."""
    call = client.call(kind=kind)
    client.flush()
    (again,) = client.lead("n2")
    client.refuse(again, Overloaded("later"))
    assert call.error is None
    (third,) = client.tick(module.BACK_OFF_MS)
    assert third == again


def test_earlier_refusals_do_not_delay_resending_a_lost_request(client: Client) -> None:
    """
    A lost request must be resent promptly, however often it has been refused with `Overloaded`.

    The cluster cannot discard a session's stored replies until the session's oldest request has been answered. A slow
    resend would therefore prolong the overload.
    """
    client.session.submit(Request(RequestKind.COMMAND, put_command(), is_detached=True), client.now)
    (sent,) = client.flush()
    for _ in range(4):
        client.refuse(sent, Overloaded("later"))
        (sent,) = client.tick(module.BACK_OFF_MS)
    assert sent in client.tick(module.RESEND_MS)


def test_a_detached_request_is_accepted_beyond_the_pending_limit() -> None:
    """Detached (background) requests do clean-up work such as releasing locks, so they must not be dropped."""
    client = ready_client(Tuning(requests_pending_max=1))
    client.call()
    detached = Request(RequestKind.COMMAND, put_command(), is_detached=True)
    client.session.submit(detached, client.now)
    assert detached.error is None
    assert len(client.flush()) == 2


def test_a_request_is_never_queued_twice(client: Client) -> None:
    client.call(timeout_ms=100_000)
    (first,) = client.flush()
    for _ in range(3):
        client.now += module.RESEND_MS
        client.session.tick(client.now)
    client.answer(first, ReplyStatus.UNKNOWN)
    client.now += module.BACK_OFF_MS
    assert [r for r in client.flush() if r.kind == RequestKind.COMMAND] == [first]
    client.lead("n2")
    client.answer(first, ReplyStatus.UNKNOWN)
    client.answer(first, ReplyStatus.UNKNOWN)
    client.now += module.BACK_OFF_MS
    assert [r for r in client.flush() if r.kind == RequestKind.COMMAND] == [first]


def test_an_unanswered_request_is_resent_at_growing_intervals(client: Client) -> None:
    """The reply may have been lost, but frequent duplicates would only add to the load of a slow leader."""
    client.call(timeout_ms=100_000)
    (first,) = client.flush()
    sent_at = [client.now]
    while len(sent_at) < 8:
        for request in client.tick(100):
            if request == first:
                sent_at.append(client.now)
            elif request.kind == RequestKind.KEEP_ALIVE:
                client.answer(request)
    gaps = [after - before for before, after in pairwise(sent_at)]
    assert gaps == sorted(gaps)
    assert module.RESEND_MS <= gaps[0] < 2 * module.RESEND_MS
    assert module.RESEND_MS_MAX <= gaps[-1] <= module.RESEND_MS_MAX + module.RESEND_MS


@pytest.mark.parametrize(("kind", "error"), [(RequestKind.COMMAND, LeadershipLost), (RequestKind.QUERY, UsageError)])
def test_the_refusal_of_a_resent_request_is_definite_only_for_a_read(
    client: Client, kind: int, error: type[Exception]
) -> None:
    """A command may take effect even if its retry is refused, because the old leader may have accepted the original."""
    call = client.call(kind=kind)
    client.flush()
    (resent,) = client.lead("n2")
    client.refuse(resent, UsageError("unknown operation"))
    assert isinstance(call.error, error)
    assert "unknown operation" in str(call.error)
    assert (client.session.id, client.session.pending_count) == (77, 0)


def test_a_write_that_exceeds_the_limit_on_stored_replies_fails_if_there_is_no_time_to_retry(client: Client) -> None:
    call = client.call(timeout_ms=module.RESEND_MS)
    (request,) = client.flush()
    client.answer(request, body=commands.encode_error(QuotaExceeded("too many replies", limit="replies_max")))
    assert isinstance(call.error, QuotaExceeded)
    assert "Run fewer of them at once" in call.error.__notes__[0]
    assert client.session.pending_count == 0


def test_the_session_is_lost_when_the_reply_to_a_keep_alive_says_that_it_has_expired(client: Client) -> None:
    view = client.session.view
    (keep_alive,) = client.tick(TIMING.keep_alive_ms)
    client.refuse(keep_alive, SessionExpired("expired"))
    assert view.state is SessionState.LOST
    (opening,) = client.flush()
    client.answer(opening, body=ok(78))
    assert client.session.id == 78


@pytest.mark.parametrize(("kind", "error"), [(RequestKind.COMMAND, CommitTimeout), (RequestKind.QUERY, Overloaded)])
def test_a_timeout_at_a_busy_leader_is_reported_as_overload_unless_a_command_was_sent(
    kind: int, error: type[Exception]
) -> None:
    client = ready_client(Tuning(requests_unanswered_max=1, queries_unanswered_max=1))
    sent, unsent = client.call(kind=kind, timeout_ms=200), client.call(kind=kind, timeout_ms=100)
    assert len(client.flush()) == 1
    client.session.leader_is_busy(client.now)
    assert client.tick(100) == []
    assert isinstance(unsent.error, Overloaded)
    assert "Nothing was changed" in str(unsent.error)
    client.tick(100)
    assert isinstance(sent.error, error)


@pytest.mark.parametrize("body", [b"\xff", ok(77), ok(77, 1, None, 0), ok(77, 1, float("inf"), 0)])
def test_a_malformed_lock_notice_is_ignored(client: Client, body: bytes) -> None:
    notices = [Reply(NOTICE_ID, ReplyStatus.OK, body), Reply(NOTICE_ID, ReplyStatus.OK, ok(77, 2, 90, 0))]
    client.session.receive(notices, client.now)
    assert client.session.view.notices == {2: (90, False)}


# -- the next session ----------------------------------------------------------------------------------------


def lose_session(client: Client, session_id: int) -> SessionView:
    """Let the current session expire, and open a new one with the id `session_id`. Return the new `SessionView`."""
    (opening,) = client.tick(TIMING.session_ttl_ms)
    client.answer(opening, body=ok(session_id))
    return client.session.view


@pytest.mark.parametrize("status", [ReplyStatus.OK, ReplyStatus.ERROR])
def test_replies_to_an_old_session_do_not_affect_the_new_one(client: Client, status: int) -> None:
    late = keep_alive(client)
    view = lose_session(client, 78)
    valid_until_ms = view.valid_until_ms
    client.now += 1000
    client.answer(late, status, commands.encode_error(SessionExpired("gone")) if status else b"")
    assert (client.session.view, view.state) == (view, SessionState.CONNECTED)
    assert view.valid_until_ms == valid_until_ms


def test_no_keep_alive_is_sent_between_two_sessions(client: Client) -> None:
    """The keep-alive timer must be off while there is no session, or it would fire in a busy loop."""
    client.session.switch_member("", client.now)
    client.tick(TIMING.keep_alive_ms)
    client.now += TIMING.session_ttl_ms
    client.session.tick(client.now)
    assert client.session.view.state is SessionState.OPENING
    assert client.session.deadline > client.now
    assert [request.kind for request in client.lead()] == [RequestKind.COMMAND]


def test_each_session_has_its_own_sequence_numbers(client: Client) -> None:
    for session_id, answered, acknowledged in ((78, (1, 2, 3), 1), (79, (0,), 2), (80, (3,), 1)):
        for _ in range(4):
            client.call(timeout_ms=100_000)
        requests = client.flush()
        assert [request.sequence for request in requests] == [1, 2, 3, 4]
        for number in answered:
            client.answer(requests[number], body=ok())
        client.call()
        assert [request.acknowledged for request in client.flush()] == [acknowledged]
        assert lose_session(client, session_id).session_id == session_id


def test_opening_a_session_is_retried_after_a_refusal(client: Client) -> None:
    client.tick(TIMING.session_ttl_ms)
    (opening,) = client.lead()
    for _ in range(2):
        client.refuse(opening, QuotaExceeded("too many sessions"))
        waiting = client.call(timeout_ms=10)
        assert client.tick(10) == []
        # A request that times out while waiting for the session reports why the session was refused.
        assert isinstance(waiting.error, QuotaExceeded)
        (opening,) = client.tick(TIMING.keep_alive_ms)
    client.answer(opening, body=ok(78))
    client.session.switch_member("", client.now)
    late = client.call(timeout_ms=10)
    client.tick(10)
    assert isinstance(late.error, NoQuorum)


def test_backing_off_from_the_old_leader_does_not_delay_requests_to_the_new_one(client: Client) -> None:
    client.call()
    (request,) = client.flush()
    client.answer(request, ReplyStatus.NOT_LEADER)
    assert client.flush() == []
    assert client.lead("n2") == [request]


def test_a_flush_sends_a_limited_number_of_requests(client: Client) -> None:
    for _ in range(module.FLUSH_MAX + 1):
        client.call()
    assert [len(client.flush()) for _ in range(3)] == [module.FLUSH_MAX, 1, 0]


def test_an_expiry_undoes_its_command_when_its_deadline_is_reached(client: Client) -> None:
    until = client.now + 10_000
    ask = client.call(timeout_ms=60_000)
    expiry = Expiry(ask, lambda sequence: Locks.release.encode(b"a", sequence), lambda now: until)
    client.session.submit(expiry, client.now)
    (sent,) = client.flush()
    client.answer(sent, body=ok(True, 1, 0))
    client.session.completed.clear()
    released = []
    while client.now < until + 1000:
        for request in client.tick(client.session.deadline - client.now):
            if request.kind == RequestKind.KEEP_ALIVE:
                client.answer(request)
            else:
                released.append((client.now, request.body))
                client.answer(request, body=ok("held"))
        until = max(until, client.now + 5000) if client.now < 9000 else until  # extend the deadline
    assert released == [(until, Locks.release.encode(b"a", 1))]


def test_an_expiry_is_dropped_when_it_has_nothing_to_undo_or_its_session_closes(client: Client) -> None:
    ask = client.call()
    for hold_until in (lambda now: FOREVER_MS, lambda now: now + 1000):
        client.session.submit(Expiry(ask, lambda sequence: b"", hold_until), client.now)
    client.tick(20)
    client.session._check_timeouts(client.now)
    assert len(client.session._expiries) == 1
    client.session.close(client.now, client.now + 100)
    assert not client.session._expiries


def doubt(client: Client, request: WireRequest, holder_ttl_ms: int = 2000) -> None:
    client.answer(request, ReplyStatus.IN_DOUBT, holder_ttl_ms.to_bytes(8))


@pytest.mark.parametrize(("kind", "waited_ms"), [(Request, 1500), (OptionalQuery, 500)])
def test_a_doubt_extends_a_deadline_once_by_the_holders_ttl(
    client: Client, kind: type[Request], waited_ms: int
) -> None:
    began_ms = client.now
    query = kind(RequestKind.QUERY, b"", began_ms + 500)
    client.session.submit(query, client.now)
    sent = client.flush()
    while query.error is None:
        (attempt,) = sent
        doubt(client, attempt, holder_ttl_ms=1000)
        sent = client.tick(module.IN_DOUBT_RESEND_MS)
    assert client.now - began_ms == waited_ms


def test_a_command_in_doubt_frees_its_sequence_for_the_commands_behind_it(client: Client) -> None:
    command = client.call()
    (first,) = client.flush()
    doubt(client, first)
    (second,) = client.tick(module.IN_DOUBT_RESEND_MS)
    assert second.sequence == second.acknowledged == first.sequence + 1
    client.answer(second, body=ok())
    assert command.reply == ok()


def test_a_command_in_doubt_keeps_its_sequence_if_an_attempt_may_still_arrive(client: Client) -> None:
    client.call()
    (first,) = client.flush()
    (second,) = client.lead("n2")
    doubt(client, second)
    assert client.tick(module.IN_DOUBT_RESEND_MS) == [first]


def test_a_command_in_doubt_times_out_once_it_holds_up_the_commands_behind_it(client: Client) -> None:
    doubted = client.call()
    client.flush()
    (resent,) = client.lead("n2")
    doubt(client, resent)
    client.call()
    (later,) = client.flush()
    client.refuse(later, Overloaded("take in replies"))
    client.tick(1)
    assert isinstance(doubted.error, CommitTimeout)
    client.call()
    (unblocked,) = client.flush()
    assert unblocked.acknowledged == unblocked.sequence


def test_a_command_in_doubt_also_times_out_if_the_client_itself_holds_commands_back() -> None:
    client = ready_client(Tuning(requests_unanswered_max=1))
    doubted = client.call()
    client.flush()
    (resent,) = client.lead("n2")
    doubt(client, resent)
    held = client.call()
    (resent,) = client.tick(module.IN_DOUBT_RESEND_MS)
    assert doubted.error is None
    doubt(client, resent)
    (unblocked,) = client.tick(1)
    assert isinstance(doubted.error, CommitTimeout)
    assert unblocked.request_id == held.request_id
