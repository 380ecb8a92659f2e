"""Check that the state machine never changes a transaction's outcome, and applies its writes atomically."""

from __future__ import annotations

import itertools
from collections.abc import Callable
from typing import Any

import pytest

from coordlib.cbor import encode
from coordlib.errors import ConditionFailed, QuotaExceeded, RemoteProtocolError, UsageError
from coordlib.machine import commands
from coordlib.machine.commands import UnknownCommand
from coordlib.machine.consequences import LockGranted
from coordlib.machine.limits import ENTRY_OVERHEAD_BYTES, Limits
from coordlib.machine.locks import Locks
from coordlib.machine.maps import Maps
from coordlib.machine.sessions import Sessions
from coordlib.machine.streams import Streams
from coordlib.machine.transaction_replies import TxStatus
from coordlib.machine.transactions import HEURISTICS_MAX, Transactions
from tests.support.harnesses.machine import MachineDriver, restore, snapshot

NONE, COMMITTED, ABORTED, UNKNOWN = TxStatus
LIFETIME_MS = Limits().tx_lifetime_ms
RETENTION_MS = Limits().tx_retention_ms
START_MS = 10_000_000
X = ("db", "a", b"x")
Y = ("files", "b", b"y")


def ready(limits: Limits | None = None) -> tuple[MachineDriver, int]:
    driver = MachineDriver(limits)
    driver.now_ms = START_MS
    return driver, driver.open("initiator")


def make_gtid(mint_ms: int = START_MS, session: int = 1, counter: int = 0) -> bytes:
    return mint_ms.to_bytes(6) + session.to_bytes(8) + counter.to_bytes(2)


def decide(driver: MachineDriver, session: int, *args: Any, **how: Any) -> list[Any]:
    """Apply a `decide` command, and return its reply: [status, reason, revision, branch, failed condition]."""
    return driver.run(session, Transactions.decide.encode(*args, **how))


def state(driver: MachineDriver, gtid: bytes) -> list[Any]:
    return driver.ask(Transactions.state.encode(gtid))


def content(driver: MachineDriver, name: bytes = b"m") -> dict[bytes, bytes]:
    _, _, flat = driver.ask(Maps.scan.encode(name))
    return dict(zip(flat[::2], flat[1::2], strict=True))


# --- deciding ---------------------------------------------------------------------------------------------


def test_a_transaction_is_committed_with_all_its_writes_at_one_revision() -> None:
    driver, session = ready()
    driver.run(session, Maps.put.encode(b"m", b"old", b"1"))
    gtid = make_gtid()
    writes = [
        Maps.put_key.part(b"m", b"k", b"v"),
        Maps.delete_key.part(b"m", b"old"),
        Maps.put_key.part(b"n", b"k", b"first"),
        Maps.put_key.part(b"n", b"k", b"last"),
        Maps.put_key.part(b"n", b"gone", b""),
        Maps.delete_key.part(b"n", b"gone"),
    ]
    assert decide(driver, session, gtid, participants=[X, Y], writes=writes) == [COMMITTED, "", driver.index, 0, -1]
    assert (content(driver), content(driver, b"n")) == ({b"k": b"v"}, {b"k": b"last"})
    for name in (b"m", b"n"):
        value = driver.ask(Maps.get_versioned.encode(name, b"k"))
        assert value[1:] == [driver.index, driver.index, 1, driver.index]
    assert state(driver, gtid) == [COMMITTED, "", driver.index, True, START_MS, [list(X), list(Y)], []]
    driver.machine.check_invariants()


def test_nothing_is_written_if_a_receipt_names_an_event_that_is_not_appended() -> None:
    driver, session = ready()
    writes = [
        Maps.put_key.part(b"m", b"k", b"v"),
        Streams.append_events.part(b"orders", [(b"e" * 16, "Placed", b"", b"")]),
        Streams.remember.part(b"orders", b"a" * 16, 1, b"x" * 16),
    ]
    with pytest.raises(RemoteProtocolError, match="an event that is not there"):
        decide(driver, session, make_gtid(), writes=writes)
    assert (content(driver), driver.events.next) == ({}, 1)


def test_a_repeated_decide_or_resolve_returns_the_first_decision() -> None:
    driver, session = ready()
    other = driver.open("recoverer")
    gtid, late = make_gtid(counter=1), make_gtid(counter=2)
    first = decide(driver, session, gtid, participants=[X], writes=[Maps.put_key.part(b"m", b"k", b"v")])
    again = decide(driver, other, gtid, 0, conditions=[Maps.range_is_at.part(b"m", 0)])
    assert first == again
    assert driver.run(other, Transactions.resolve.encode(gtid)) == first[:3]
    resolved = driver.run(other, Transactions.resolve.encode(late))
    assert resolved == [ABORTED, "resolved", driver.index]
    assert decide(driver, session, late, writes=[Maps.delete_key.part(b"m", b"k")]) == [*resolved, 0, -1]
    assert content(driver) == {b"k": b"v"}


def test_an_abort_is_remembered_with_its_reason() -> None:
    driver, session = ready()
    gtid = make_gtid()
    conflict = decide(driver, session, gtid, conditions=[Maps.key_is_at.part(b"m", b"k", 7)])
    assert conflict == [ABORTED, "conflict", driver.index, 0, 0]
    assert decide(driver, session, gtid) == conflict
    assert state(driver, gtid)[:3] == conflict[:3]


@pytest.mark.parametrize("deadline_ms", [START_MS - 1, 0])
def test_a_transaction_is_aborted_after_its_deadline(deadline_ms: int) -> None:
    driver, session = ready()
    writes = [Maps.put_key.part(b"m", b"k", b"v")]
    assert decide(driver, session, make_gtid(counter=1), START_MS, writes=writes)[0] == COMMITTED
    assert decide(driver, session, make_gtid(counter=2), deadline_ms, writes=writes)[:2] == [ABORTED, "deadline"]
    assert decide(driver, session, b"", deadline_ms, writes=writes)[:2] == [ABORTED, "deadline"]


def test_no_transaction_commits_after_the_maximum_lifetime() -> None:
    driver, session = ready()
    first, second = make_gtid(counter=1), make_gtid(counter=2)
    driver.now_ms += LIFETIME_MS
    assert decide(driver, session, first)[0] == COMMITTED
    driver.now_ms += 1
    assert decide(driver, session, second) == [ABORTED, "deadline", 0, 0, -1]
    assert driver.run(session, Transactions.resolve.encode(second)) == [ABORTED, "deadline", 0]
    assert state(driver, second)[:3] == [ABORTED, "deadline", 0]
    assert driver.machine.counters["tx_aborted"] == 0


def test_a_gtid_from_the_far_future_cannot_be_decided_yet() -> None:
    driver, session = ready()
    gtid = make_gtid(START_MS + LIFETIME_MS + 1)
    for operation in (Transactions.decide.encode(gtid), Transactions.resolve.encode(gtid)):
        with pytest.raises(ConditionFailed):
            driver.run(session, operation)
    assert state(driver, gtid)[0] == NONE
    assert driver.machine.counters["tx_aborted"] == 0
    driver.now_ms += 1
    assert driver.run(session, Transactions.resolve.encode(gtid))[0] == ABORTED
    assert decide(driver, session, gtid)[0] == ABORTED


def test_a_failed_guard_aborts_the_transaction() -> None:
    driver, session = ready()
    _, token, _ = driver.run(session, Locks.acquire.encode(b"lock"))
    writes = [Maps.put_key.part(b"m", b"k", b"v")]
    assert decide(driver, session, make_gtid(), guards=[(b"lock", token + 1)], writes=writes)[:2] == [
        ABORTED,
        "lock-lost",
    ]
    assert decide(driver, session, b"", guards=[(b"lock", token), (b"none", 1)], writes=writes)[1] == "lock-lost"
    assert content(driver) == {}
    assert decide(driver, session, b"", guards=[(b"lock", token)], writes=writes)[0] == COMMITTED


def test_locks_are_released_by_the_decision_itself() -> None:
    driver, session = ready()
    other = driver.open("waiter")
    _, token, _ = driver.run(session, Locks.acquire.encode(b"mine"))
    mine = driver.last(session)
    driver.run(other, Locks.acquire.encode(b"mine"))
    driver.run(other, Locks.acquire.encode(b"theirs"))
    acquisitions = [(b"mine", mine), (b"theirs", driver.last(other)), (b"none", 1)]
    releases = [Locks.give_back.part(*acquisition) for acquisition in acquisitions]
    applied = driver.apply(session, Transactions.decide.encode(make_gtid(), guards=[(b"mine", token)], writes=releases))
    assert list(applied.consequences) == [LockGranted(other, 1, b"mine", token + 2)]
    assert driver.ask(Locks.info.encode(b"theirs"))[0][0] == other
    again = driver.apply(session, Transactions.decide.encode(make_gtid(), writes=[Locks.give_back.part(b"theirs", 2)]))
    assert again.consequences == ()


BRANCHES = [("orders", "n1", b"one"), ("bills", "n1", b"two")]
ENDS: dict[str, Callable[[MachineDriver, int], object]] = {
    "release": lambda driver, session: driver.run(session, Locks.release.encode(b"lock", 1)),
    "expiry": lambda driver, session: driver.run(0, Sessions.expire.encode([session])),
    "close": lambda driver, session: driver.run(session, Sessions.close.encode()),
}


def pinned(*, is_by_decision: bool = True, delay_ms: int = 0) -> tuple[MachineDriver, int, int]:
    """
    Set up a pinned lock: one that cannot pass to a waiter until a transaction's branches have finished.

    Return the driver, the holder's session and the waiter's session.
    """
    driver, session = ready()
    waiter = driver.open("waiter")
    _, token, _ = driver.run(session, Locks.claim.encode([b"lock"], delay_ms=delay_ms))
    driver.run(waiter, Locks.acquire.encode(b"lock"))
    command = Transactions.decide if is_by_decision else Transactions.pin
    driver.run(session, command.encode(make_gtid(), participants=BRANCHES, guards=[(b"lock", token)]))
    return driver, session, waiter


def states(driver: MachineDriver) -> list[str]:
    driver.machine.check_invariants()
    return [state for _, state, _, _ in driver.ask(Locks.contenders.encode(b"lock"))[0]]


@pytest.mark.parametrize("end", ENDS)
@pytest.mark.parametrize("is_by_decision", [True, False])
def test_a_pinned_lock_passes_to_the_waiter_when_the_last_branch_has_finished(end: str, is_by_decision: bool) -> None:
    driver, session, waiter = pinned(is_by_decision=is_by_decision)
    ENDS[end](driver, session)
    driver.machine = restore(snapshot(driver.machine))
    assert decide(driver, waiter, b"", guards=[(b"lock", 1)])[1] == "lock-lost"
    driver.run(waiter, Transactions.forget.encode([(make_gtid(), b"one")]))
    assert states(driver) == ["finishing", "waiting"]
    assert driver.ask(Locks.pinning.encode(["orders", "bills"])) == [[[make_gtid(), "bills", "n1", b"two"]]]
    driver.run(waiter, Transactions.heuristic.encode(make_gtid(), b"two", "heuristic-rollback", "somebody"))
    assert states(driver) == ["holding"]


def test_finished_branches_end_neither_a_lock_nor_its_delay() -> None:
    driver, session, waiter = pinned(delay_ms=1000)
    driver.run(waiter, Transactions.forget.encode([(make_gtid(), b"one")]))
    assert states(driver) == ["holding", "waiting"]
    ENDS["expiry"](driver, session)
    assert states(driver) == ["delayed", "waiting"]
    driver.now_ms += 1000
    driver.run(0, Locks.tidy.encode())
    assert states(driver) == ["finishing", "waiting"]


def test_only_force_takes_a_pinned_lock_away() -> None:
    driver, session, waiter = pinned()
    ENDS["expiry"](driver, session)
    driver.run(waiter, Locks.revoke.encode(b"lock"))
    assert states(driver) == ["finishing", "waiting"]
    driver.run(waiter, Locks.seize.encode(b"lock"))
    driver.run(waiter, Transactions.forget.encode([(make_gtid(), b"one"), (make_gtid(), b"two")]))
    assert states(driver) == ["holding"]


def test_an_aborted_transaction_releases_nothing() -> None:
    driver, session = ready()
    driver.run(session, Locks.acquire.encode(b"lock"))
    release = [Locks.give_back.part(b"lock", driver.last(session))]
    applied = driver.apply(session, Transactions.decide.encode(make_gtid(), START_MS - 1, writes=release))
    assert applied.consequences == ()
    assert driver.ask(Locks.info.encode(b"lock"))[0][0] == session


def test_an_acquisition_that_comes_after_its_release_is_refused() -> None:
    """The caller has stopped waiting for the lock. If the lock were granted now, it would never be released."""
    driver, session = ready()
    decide(driver, session, b"", writes=[Locks.give_back.part(b"lock", 1)])
    driver.sequences[session] = 5
    decide(driver, session, b"", writes=[Locks.give_back.part(b"lock", 3)])
    late = driver.apply(session, Locks.acquire.encode(b"lock"), sequence=3)
    error = commands.error_reply(late.reply)
    assert error is not None and error.code == "stale-request"
    assert driver.ask(Locks.info.encode(b"lock"))[0] is None


# --- conditions -------------------------------------------------------------------------------------------


def test_every_kind_of_condition_holds_and_fails() -> None:
    driver, session = ready()
    (created,) = driver.run(session, Maps.put.encode(b"m", b"k", b"v"))
    (changed,) = driver.run(session, Maps.put.encode(b"m", b"other", b"w"))
    true = [
        Maps.key_is_at.part(b"m", b"k", created),
        Maps.key_is_at.part(b"m", b"none", 0),
        Maps.key_is_at.part(b"none", b"k", 0),
        Maps.range_is_at.part(b"m", changed),
        Maps.range_is_at.part(b"none", 0),
        Maps.range_is_at.part(b"m", created, b"", b"other"),
        Maps.key_equals.part(b"m", b"k", b"v"),
        Maps.key_equals.part(b"m", b"none", None),
        Maps.key_equals.part(b"none", b"k", None),
    ]
    false = [
        Maps.key_is_at.part(b"m", b"k", 0),
        Maps.key_is_at.part(b"m", b"k", changed),
        Maps.key_is_at.part(b"m", b"none", created),
        Maps.range_is_at.part(b"m", created),
        Maps.range_is_at.part(b"m", 0),
        Maps.range_is_at.part(b"m", created, b"other"),
        Maps.key_equals.part(b"m", b"k", b""),
        Maps.key_equals.part(b"m", b"k", None),
        Maps.key_equals.part(b"m", b"none", b""),
    ]
    assert decide(driver, session, b"", conditions=true)[0] == COMMITTED
    for condition in false:
        expected = [ABORTED, "conflict", driver.index + 1, 0, len(true)]
        assert expected == decide(driver, session, b"", conditions=[*true, condition])


def test_a_map_that_was_emptied_and_filled_again_has_changed() -> None:
    driver, session = ready()
    (revision,) = driver.run(session, Maps.put.encode(b"m", b"k", b"v"))
    driver.run(session, Maps.clear.encode(b"m"))
    driver.run(session, Maps.put.encode(b"m", b"k", b"v"))
    assert decide(driver, session, b"", conditions=[Maps.range_is_at.part(b"m", revision)])[0] == ABORTED
    assert decide(driver, session, b"", conditions=[Maps.key_is_at.part(b"m", b"k", revision)])[0] == ABORTED


def test_a_change_that_is_no_longer_in_the_history_still_fails_a_range_condition() -> None:
    driver, session = ready(Limits(history_changes_max=2))
    (revision,) = driver.run(session, Maps.put.encode(b"m", b"a", b"old"))
    driver.run(session, Maps.put.encode(b"m", b"a", b"new"))
    for value in range(200):
        driver.run(session, Maps.put.encode(b"m", b"z", bytes(value)))
    unchanged = Maps.range_is_at.part(b"m", revision, b"a", b"b")
    assert decide(driver, session, b"", conditions=[unchanged])[:2] == [ABORTED, "conflict"]


def test_the_alternative_writes_are_applied_when_a_condition_fails() -> None:
    driver, session = ready()
    gtid = make_gtid()
    decided = decide(
        driver,
        session,
        gtid,
        participants=[X],
        conditions=[Maps.range_is_at.part(b"m", 0), Maps.key_equals.part(b"m", b"k", b"v")],
        writes=[Maps.put_key.part(b"m", b"then", b"")],
        otherwise=[Maps.put_key.part(b"m", b"else", b"")],
    )
    assert decided == [COMMITTED, "", driver.index, 1, 1]
    assert decide(driver, session, gtid) == decided
    driver.run(session, Transactions.forget.encode([(gtid, b"x")]))
    assert decide(driver, session, gtid) == decided
    assert content(driver) == {b"else": b""}
    assert decide(driver, session, b"", conditions=[Maps.key_is_at.part(b"n", b"", 1)], otherwise=[])[3] == 1


def test_a_batch_without_a_gtid_leaves_no_record() -> None:
    """Writes without a transaction id need no outcome record, because the session already detects duplicates."""
    driver, session = ready()
    operation = Transactions.decide.encode(b"", writes=[Maps.put_key.part(b"m", b"k", b"v")])
    first = driver.apply(session, operation)
    assert first.reply == driver.apply(session, operation, sequence=driver.last(session)).reply
    decide(driver, session, b"", 0)
    assert driver.ask(Transactions.listing.encode()) == [[], False]


# --- what is refused --------------------------------------------------------------------------------------


def fill(driver: MachineDriver, session: int, count: int) -> None:
    for number in range(count):
        assert decide(driver, session, make_gtid(counter=100 + number), participants=[X])[0] == COMMITTED


def test_a_transaction_over_quota_is_refused_before_append_and_aborted_when_applied() -> None:
    """The quota applies to the net effect of all writes, so deletions make room for insertions."""
    size = 24 + 1 + 1 + ENTRY_OVERHEAD_BYTES
    driver, session = ready(Limits(state_size_bytes_max=3 * size, maps_max=2))
    puts = [Maps.put_key.part(b"m", b"%d" % number, b"v") for number in range(4)]
    assert decide(driver, session, b"", writes=puts[:3])[0] == COMMITTED
    too_much = {
        "state_size_bytes_max": [puts[3]],
        "maps_max": [
            *[Maps.delete_key.part(b"m", b"%d" % number) for number in range(2)],
            Maps.put_key.part(b"n", b"k", b""),
            Maps.put_key.part(b"o", b"k", b""),
        ],
    }
    for number, (limit, writes) in enumerate(too_much.items()):
        before = content(driver)
        operation = Transactions.decide.encode(make_gtid(counter=number), writes=writes)
        with pytest.raises(QuotaExceeded) as caught:
            driver.machine.check(session, 99, 0, operation)
        assert caught.value.limit == limit
        assert driver.run(session, operation)[:2] == [ABORTED, "quota"]
        assert before == content(driver)
    moved = [Maps.delete_key.part(b"m", b"0"), puts[3]]
    assert decide(driver, session, b"", writes=moved)[0] == COMMITTED
    exchanged = [Maps.put_key.part(b"n", b"k", b""), Maps.put_key.part(b"o", b"k", b"")]
    exchanged += [Maps.delete_key.part(b"m", b"%d" % number) for number in range(1, 4)]
    assert decide(driver, session, b"", writes=exchanged)[0] == COMMITTED
    assert driver.machine.counters["maps"] == 2
    driver.machine.check_invariants()


def test_the_size_check_before_append_includes_unapplied_entries() -> None:
    driver, session = ready(Limits(state_size_bytes_max=1000))
    operation = Transactions.decide.encode(b"", writes=[Maps.put_key.part(b"m", b"k", b"v")])
    driver.machine.check(session, 1, 0, operation, 0, 800)
    with pytest.raises(QuotaExceeded):
        driver.machine.check(session, 1, 0, operation, 0, 900)


def test_transactions_with_pending_participants_are_limited() -> None:
    driver, session = ready(Limits(tx_outcomes_max=3, tx_finished_max=3))
    fill(driver, session, 3)
    operation = Transactions.decide.encode(make_gtid(counter=1), participants=[X])
    with pytest.raises(QuotaExceeded) as caught:
        driver.machine.check(session, 99, 0, operation)
    assert caught.value.limit == "tx_outcomes_max"
    assert driver.run(session, operation)[:2] == [ABORTED, "quota"]
    assert decide(driver, session, make_gtid(counter=2))[0] == COMMITTED
    driver.run(session, Transactions.forget.encode([(make_gtid(counter=101), b"x")]))
    assert decide(driver, session, make_gtid(counter=3), participants=[X])[0] == COMMITTED
    assert driver.machine.counters["tx_pending"] == 3
    driver.machine.check_invariants()


def test_participant_names_count_towards_the_state_size() -> None:
    driver, session = ready(Limits(state_size_bytes_max=1000))
    long = [("r" * 200, "n" * 200, b"%d" % number) for number in range(2)]
    assert decide(driver, session, make_gtid(counter=1), participants=long)[0] == COMMITTED
    operation = Transactions.decide.encode(make_gtid(counter=2), participants=long)
    with pytest.raises(QuotaExceeded) as caught:
        driver.machine.check(session, 99, 0, operation)
    assert caught.value.limit == "state_size_bytes_max"
    assert driver.run(session, operation)[:2] == [ABORTED, "quota"]


@pytest.mark.parametrize("how", [(b"", [X]), (make_gtid(), [X, ("other", "b", X[2])])])
def test_participants_need_a_gtid_and_distinct_branch_names(how: tuple[bytes, list[Any]]) -> None:
    driver, session = ready()
    operation = Transactions.decide.encode(how[0], participants=how[1])
    with pytest.raises(UsageError):
        driver.machine.check(session, 1, 0, operation)
    with pytest.raises(UsageError):
        driver.run(session, operation)
    assert driver.ask(Transactions.listing.encode()) == [[], False]


def decide_command(**changed: Any) -> bytes:
    """Return an encoded `decide` command. Keyword arguments override the default values of its fields."""
    values: dict[str, Any] = {"gtid": b"", "deadline": 1, "participants": [], "guards": [], "conditions": []}
    values |= {"writes": [], "otherwise": None}
    return encode([Transactions.decide.number, *(values | changed).values()])


@pytest.mark.parametrize(
    "operation",
    [
        decide_command(conditions=[[999, b"m", b"k", 1]]),
        decide_command(writes=[[999, b"m", b"k"]]),
        decide_command(otherwise=[[999]]),
    ],
)
def test_an_unknown_condition_or_write_stops_the_node(operation: bytes) -> None:
    """A member that skipped an unknown condition or write would diverge from the members that support it."""
    driver, session = ready()
    before = driver.machine.digest()
    with pytest.raises(UnknownCommand):
        driver.apply(session, operation)
    assert before == driver.machine.digest()
    with pytest.raises(RemoteProtocolError):
        driver.machine.check(session, 1, 0, operation)


@pytest.mark.parametrize(
    "operation",
    [
        decide_command(gtid=b"short"),
        decide_command(gtid=None),
        decide_command(gtid=""),
        decide_command(deadline=-1),
        decide_command(participants=[["db", "a"]]),
        decide_command(participants=[["db", b"a", b"x"]]),
        decide_command(participants=[["db", "a", b""]]),
        decide_command(participants=[["db", "a", b"x" * 65]]),
        decide_command(guards=[[b"lock"]]),
        decide_command(conditions=[[]]),
        decide_command(conditions=[[0, b"m", b"k", None]]),
        decide_command(conditions=[[1, b"m", b"k", 1]]),
        decide_command(conditions=[[True, b"m", 1]]),
        decide_command(writes=[[0, b"m", b"k", None]]),
        decide_command(writes=[[1, b"m", b"k", b"v"]]),
        decide_command(writes=[None]),
        decide_command(writes=None),
        encode([Transactions.resolve.number, b""]),
        encode([Transactions.forget.number, [[make_gtid()]]]),
        encode([Transactions.heuristic.number, make_gtid(), b"", "committed", "me"]),
    ],
)
def test_malformed_transactions_are_a_protocol_error(operation: bytes) -> None:
    with pytest.raises(RemoteProtocolError):
        commands.decode_command(operation, Limits())


# --- what is remembered, and for how long -----------------------------------------------------------------


def test_participants_are_forgotten_one_by_one() -> None:
    driver, session = ready()
    gtid = make_gtid()
    decide(driver, session, gtid, participants=[X, Y])
    assert driver.run(session, Transactions.forget.encode([(gtid, b"x"), (gtid, b"none"), (make_gtid(5), b"x")])) == [1]
    assert state(driver, gtid)[5] == [list(Y)]
    assert driver.run(session, Transactions.forget.encode([(gtid, b"x"), (gtid, b"y"), (gtid, b"y")])) == [1]
    assert state(driver, gtid)[:2] == [COMMITTED, ""]
    assert driver.machine.counters["tx_pending"] == 0
    assert driver.machine.counters["tx_committed"] == 1


def test_an_abort_is_forgotten_once_the_transaction_is_too_old_to_commit() -> None:
    driver, session = ready()
    gtid = make_gtid()
    driver.run(session, Transactions.resolve.encode(gtid))
    driver.now_ms += LIFETIME_MS
    driver.run(session, Transactions.forget.encode([]))
    assert driver.machine.counters["tx_aborted"] == 1
    driver.now_ms += 1
    driver.run(session, Transactions.forget.encode([]))
    assert driver.machine.counters["tx_aborted"] == 0
    assert decide(driver, session, gtid)[0] == ABORTED
    assert driver.run(session, Transactions.resolve.encode(gtid))[0] == ABORTED
    assert driver.machine.counters["tx_horizon_ms"] == 0


def test_a_commit_becomes_unknown_after_the_retention_period() -> None:
    """
    Once the cluster has forgotten a commit, it must report the outcome as unknown rather than aborted.

    A database that is restored from an old backup may still have the transaction prepared. Recovery must not roll that
    transaction back.
    """
    driver, session = ready()
    gtid, same, later = make_gtid(counter=1), make_gtid(counter=2), make_gtid(START_MS + 1)
    decide(driver, session, gtid, participants=[X])
    driver.run(session, Transactions.forget.encode([(gtid, b"x")]))
    driver.now_ms += LIFETIME_MS + RETENTION_MS
    driver.run(session, Transactions.forget.encode([]))
    assert state(driver, gtid)[0] == COMMITTED
    driver.now_ms += 1
    driver.run(session, Transactions.forget.encode([]))
    assert driver.machine.counters["tx_horizon_ms"] == START_MS + 1
    for unknown in (gtid, same):
        assert state(driver, unknown)[:3] == [UNKNOWN, "horizon", 0]
        assert driver.run(session, Transactions.resolve.encode(unknown)) == [UNKNOWN, "horizon", 0]
        assert decide(driver, session, unknown) == [UNKNOWN, "horizon", 0, 0, -1]
    assert driver.run(session, Transactions.resolve.encode(later))[0] == ABORTED


def test_a_commit_with_a_pending_participant_is_never_forgotten() -> None:
    driver, session = ready(Limits(tx_outcomes_max=3, tx_finished_max=3))
    gtid = make_gtid()
    decide(driver, session, gtid, participants=[X, Y])
    driver.run(session, Transactions.forget.encode([(gtid, b"y")]))
    for number in range(20):
        decide(driver, session, make_gtid(driver.now_ms, counter=number))
        driver.now_ms += RETENTION_MS
    assert driver.machine.counters["tx_committed"] == 3
    assert state(driver, gtid)[:2] == [COMMITTED, ""]
    assert state(driver, gtid)[5] == [list(X)]
    driver.run(session, Transactions.forget.encode([(gtid, b"x")]))
    assert state(driver, gtid)[:2] == [UNKNOWN, "horizon"]


def test_the_horizon_stays_when_an_early_commit_finishes_late() -> None:
    """
    The horizon is the time before which outcomes may have been forgotten. It must never move back.

    If it did, forgotten commits would be presumed to have aborted.
    """
    driver, session = ready(Limits(tx_outcomes_max=3, tx_finished_max=3))
    decide(driver, session, make_gtid(), participants=[X])
    for number in range(1, 6):
        decide(driver, session, make_gtid(START_MS + number))
    forgotten = make_gtid(START_MS + 2)
    assert state(driver, forgotten)[:2] == [UNKNOWN, "horizon"]
    driver.run(session, Transactions.forget.encode([(make_gtid(), b"x")]))
    assert state(driver, forgotten)[:2] == [UNKNOWN, "horizon"]


def test_the_oldest_commits_are_forgotten_first_at_the_limit() -> None:
    driver, session = ready(Limits(tx_outcomes_max=3, tx_finished_max=3))
    for number in range(4):
        decide(driver, session, make_gtid(START_MS + number))
    assert driver.machine.counters["tx_committed"] == 3
    assert [state(driver, make_gtid(START_MS + number))[0] for number in range(4)] == [UNKNOWN, *[COMMITTED] * 3]
    late = make_gtid(START_MS - 50)
    assert decide(driver, session, late, writes=[Maps.put_key.part(b"m", b"k", b"v")])[0] == UNKNOWN
    assert content(driver) == {}


def test_the_oldest_aborts_are_forgotten_first_at_the_limit() -> None:
    """Forgetting an abort is safe, because the machine then refuses to commit any transaction of that age or older."""
    driver, session = ready(Limits(tx_outcomes_max=3, tx_finished_max=3))
    for number in range(4):
        driver.run(session, Transactions.resolve.encode(make_gtid(START_MS + number)))
    assert driver.machine.counters["tx_aborted"] == 3
    assert decide(driver, session, make_gtid(START_MS))[:2] == [ABORTED, "deadline"]
    assert decide(driver, session, make_gtid(START_MS, counter=9))[:2] == [ABORTED, "deadline"]
    assert decide(driver, session, make_gtid(START_MS + 1, counter=9))[0] == COMMITTED
    assert driver.machine.counters["tx_horizon_ms"] == 0


def test_each_command_drops_only_a_few_expired_records() -> None:
    driver, session = ready()
    for number in range(1000):
        driver.run(session, Transactions.resolve.encode(make_gtid(counter=number)), acknowledged=number)
    driver.now_ms += LIFETIME_MS + 1
    left = [driver.machine.counters["tx_aborted"]]
    while left[-1]:
        driver.run(session, Transactions.forget.encode([]), acknowledged=driver.last(session))
        left.append(driver.machine.counters["tx_aborted"])
    assert {1, 8} >= {before - after for before, after in itertools.pairwise(left)}


# --- after a restore from a backup -------------------------------------------------------------------------


def test_after_a_skip_a_transaction_without_a_record_is_unknown() -> None:
    """
    A cluster that is restored from a backup must not assume that an unrecorded transaction was aborted.

    The transaction may have committed after the backup was taken.
    """
    driver, session = ready()
    kept, aborted, lost = make_gtid(counter=1), make_gtid(counter=2), make_gtid(counter=3)
    decide(driver, session, kept, participants=[X])
    driver.run(session, Transactions.resolve.encode(aborted))
    assert driver.run(session, Transactions.skip.encode(START_MS + 1)) == [START_MS + 1, True]
    for machine in (driver.machine, restore(snapshot(driver.machine))):
        driver.machine = machine
        assert state(driver, kept)[0] == COMMITTED
        assert state(driver, aborted)[0] == ABORTED
        assert state(driver, lost)[:3] == [TxStatus.UNKNOWN, "horizon", 0]
        assert driver.ask(Transactions.clock.encode()) == [START_MS, LIFETIME_MS, START_MS + 1]
    assert driver.run(session, Transactions.resolve.encode(lost))[:2] == [TxStatus.UNKNOWN, "horizon"]
    writes = [Maps.put_key.part(b"m", b"k", b"v")]
    assert decide(driver, session, lost, writes=writes)[:2] == [TxStatus.UNKNOWN, "horizon"]
    assert content(driver) == {}
    driver.run(session, Transactions.forget.encode([(kept, b"x")]))
    assert state(driver, kept)[0] == COMMITTED
    assert decide(driver, session, make_gtid(START_MS + 1))[0] == COMMITTED


def test_a_skip_moves_the_horizon_neither_back_nor_far_ahead() -> None:
    """Transactions older than the horizon cannot commit, so a horizon far in the future would block them all."""
    driver, session = ready()
    driver.run(session, Transactions.skip.encode(START_MS))
    assert driver.run(session, Transactions.skip.encode(START_MS - 5)) == [START_MS, False]
    with pytest.raises(UsageError, match="clocks"):
        driver.run(session, Transactions.skip.encode(START_MS + 2 * LIFETIME_MS + 1))
    assert driver.run(session, Transactions.skip.encode(START_MS + 2 * LIFETIME_MS))[1]


# --- heuristics -------------------------------------------------------------------------------------------


def test_a_heuristic_outcome_finishes_the_branch_and_is_listed_until_cleared() -> None:
    driver, session = ready()
    gtid = make_gtid()
    decide(driver, session, gtid, participants=[X, Y])
    assert driver.run(session, Transactions.heuristic.encode(gtid, b"x", "rolled back", "dba")) == [True]
    assert driver.run(session, Transactions.heuristic.encode(gtid, b"x", "hazard", "dba")) == [False]
    assert driver.run(session, Transactions.heuristic.encode(make_gtid(7), b"z", "committed", "dba")) == [False]
    assert state(driver, gtid)[5:] == [[list(Y)], [[b"x", "hazard", "dba", START_MS]]]
    rows = [[make_gtid(7), b"z", "committed", "dba", START_MS], [gtid, b"x", "hazard", "dba", START_MS]]
    assert driver.ask(Transactions.heuristics_listing.encode()) == [rows, False]
    assert driver.ask(Transactions.heuristics_listing.encode(limit=1)) == [rows[:1], True]
    assert driver.ask(Transactions.heuristics_listing.encode((make_gtid(7), b"z"))) == [rows[1:], False]
    driver.run(session, Transactions.heuristic.encode(gtid, b"x", "", "dba"))
    driver.run(session, Transactions.heuristic.encode(gtid, b"none", "", "dba"))
    assert driver.ask(Transactions.heuristics_listing.encode()) == [rows[:1], False]
    assert state(driver, gtid)[5] == [list(Y)]


def test_only_the_newest_heuristics_are_kept() -> None:
    driver, session = ready()
    for number in range(HEURISTICS_MAX):
        gtid = make_gtid(counter=number * 7919 % HEURISTICS_MAX)
        driver.run(session, Transactions.heuristic.encode(gtid, b"x", "hazard", "a"), acknowledged=number)
    machines = [driver.machine, restore(snapshot(driver.machine))]
    for machine in machines:
        driver.machine = machine
        driver.index = machine.applied_index
        driver.sequences[session] = HEURISTICS_MAX
        driver.run(session, Transactions.heuristic.encode(make_gtid(5), b"x", "hazard", "a"))
        assert driver.machine.counters["tx_heuristics"] == HEURISTICS_MAX
        assert state(driver, make_gtid(counter=0))[6] == []
        assert len(state(driver, make_gtid(counter=7919 % HEURISTICS_MAX))[6]) == 1
        machine.check_invariants()
    assert machines[0].digest() == machines[1].digest()


# --- queries ----------------------------------------------------------------------------------------------


def test_the_state_query_reports_whether_the_initiator_is_alive() -> None:
    driver, session = ready()
    gtid = make_gtid(session=session)
    assert state(driver, gtid) == [NONE, "", 0, True, START_MS, [], []]
    driver.now_ms += 5
    driver.run(0, Sessions.expire.encode([session]))
    assert state(driver, gtid) == [NONE, "", 0, False, START_MS + 5, [], []]
    assert driver.ask(Transactions.clock.encode())[0] == START_MS + 5


def test_outcomes_are_listed_page_by_page() -> None:
    driver, session = ready()
    for number in range(30):
        participants = [X] if number % 3 == 0 else []
        decide(driver, session, make_gtid(START_MS - number), participants=participants)
    everything = driver.ask(Transactions.listing.encode())
    assert (len(everything[0]), everything[1]) == (30, False)
    for only_pending, count in ((False, 30), (True, 10)):
        rows: list[Any] = []
        more = True
        while more:
            after = rows[-1][0] if rows else None
            page, more = driver.ask(Transactions.listing.encode(after, 7, only_pending))
            assert len(page) <= 7
            rows += page
        assert len({row[0] for row in rows}) == len(rows) == count
        assert only_pending <= all(row[4] == [list(X)] for row in rows)
    assert [row[0] for row in rows] == sorted(row[0] for row in rows)


def test_a_page_is_bounded_in_bytes() -> None:
    """Participants with long names cannot make a page too large for a message."""
    driver, session = ready()
    names = [("r" * 250, "n" * 250, b"%d" % number) for number in range(60)]
    for number in range(20):
        decide(driver, session, make_gtid(counter=number), participants=names)
    page, more = driver.ask(Transactions.listing.encode(is_only_pending=True))
    assert more and 1 < len(page) < 20
    assert len(encode(page)) < 300_000


def test_a_restored_machine_keeps_and_drops_the_same_outcomes_as_the_original() -> None:
    driver, session = ready(Limits(tx_outcomes_max=4, tx_finished_max=4))
    for number in range(30):
        gtid = make_gtid(START_MS - number % 7, counter=number)
        if number % 3:
            decide(driver, session, gtid, participants=[X] if number % 5 == 0 else [])
        else:
            driver.run(session, Transactions.resolve.encode(gtid))
        driver.run(session, Transactions.heuristic.encode(gtid, b"x", "hazard", "a"))
    copy = MachineDriver(machine=restore(snapshot(driver.machine)))
    copy.now_ms, copy.sequences = driver.now_ms, dict(driver.sequences)
    assert driver.machine.counters["tx_horizon_ms"] > 0
    assert driver.machine.kind(Transactions).close_ms > 0
    for number in range(20):
        for each in (driver, copy):
            each.run(session, Transactions.resolve.encode(make_gtid(START_MS + number)))
            decide(each, session, make_gtid(START_MS + number, counter=9))
            each.now_ms += 60_000
            each.machine.check_invariants()
        assert driver.machine.digest() == copy.machine.digest()
    assert driver.replay(driver.machine.limits).digest() == driver.machine.digest()


def test_a_transactional_read_reports_the_first_failed_condition_with_its_result() -> None:
    driver = MachineDriver()
    session = driver.open()
    (first,) = driver.run(session, Maps.put.encode(b"m", b"a", b"1"))
    (second,) = driver.run(session, Maps.put.encode(b"m", b"b", b"2"))
    read = Maps.key_is_at.part(b"m", b"a", first)
    question = Maps.get_versioned.part(b"m", b"b")
    found = [b"2", second, second, 1, second]
    assert driver.ask(Transactions.read.encode([read], question)) == [-1, second, *found]
    (third,) = driver.run(session, Maps.put.encode(b"m", b"a", b"3"))
    assert driver.ask(Transactions.read.encode([read], question)) == [0, third, *found[:4], third]
    assert driver.ask(Transactions.read.encode([read])) == [0, third]
    assert driver.ask(Transactions.read.encode((), Locks.info.part(b"lock"))) == [-1, third, None, [], 0]
