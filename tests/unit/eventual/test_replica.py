"""Tests of replicas of eventual maps: exchanging changes, expiry, deletions and size limits."""

from __future__ import annotations

import random
import sys
from functools import partial
from typing import Any

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from coordlib import cbor
from coordlib.errors import QuotaExceeded, UsageError
from coordlib.eventual.clock import HybridClock, milliseconds_of
from coordlib.eventual.log import SEGMENT_ROWS, ChangeLog, KeyChange, Place
from coordlib.eventual.replica import OPEN_MAPS_MAX, UNSEEN_WRITES_MS, Replica
from coordlib.eventual.strategies import STRATEGIES
from coordlib.eventual.strategies.base import Stamp
from coordlib.eventual.strategies.causal import Causal
from coordlib.eventual.strategies.counter import CounterStrategy
from coordlib.eventual.strategies.last_writer_wins import LastWriterWins
from coordlib.eventual.watcher import Watcher
from coordlib.wire.messages import GossipQuery
from coordlib.wire.schema import decode_messages, encode_messages
from tests.support.interruption import Signal, interrupted
from tests.support.replicas import WALL_MS, new_replica

LWW = LastWriterWins()


def put(replica: Replica, key: bytes, value: bytes, ttl_ms: int = 0, name: str = "presence") -> None:
    map = replica.open(name, "last-writer-wins")
    replica.write(map, key, lambda old, stamp: LWW.merge(old, LWW.put(value, stamp, ttl_ms)))


def delete(replica: Replica, key: bytes, name: str = "presence") -> None:
    replica.write(replica.open(name, "last-writer-wins"), key, LWW.remove)


def contents(replica: Replica) -> dict[tuple[bytes, bytes], bytes]:
    return {(id, key): state for id, map in replica.maps.items() for key, (state, _) in map.entries.items()}


def values(replica: Replica, name: str = "presence") -> dict[bytes, bytes]:
    map = replica.open(name, "last-writer-wins")
    return {key: LWW.value(state) for key in map.entries if (state := map.live(key)) is not None}


def pull(asker: Replica, other: Replica, since: int = 0, *, size: int = 1 << 20) -> int:
    """
    Copy changes from `other` to `asker`, starting after position `since` in `other`'s log.

    Return the position to pass as `since` in the next call.
    """
    while True:
        changes = other.changes(since, size, seen={asker.run: asker.log.last})
        asker.merge(changes.rows, Place(other.run, changes.up_to))
        since = changes.up_to
        if changes.is_complete:
            return since


# -- change numbers ------------------------------------------------------------------------------------------


@given(keys=st.lists(st.integers(0, 30), max_size=200), since=st.integers(0, 250))
def test_the_log_has_each_key_once_with_its_latest_change(keys: list[int], since: int) -> None:
    log, numbers = ChangeLog(), dict[int, int]()
    for key in keys:
        if key in numbers:
            log.drop(numbers[key])
        numbers[key] = log.append(b"map", bytes([key]))
    expected = sorted((number, bytes([key])) for key, number in numbers.items() if number > since)
    assert [(number, key) for number, _, key, *_ in log.after(since)] == expected


def test_the_log_does_not_grow_with_the_number_of_changes() -> None:
    """The log must discard overwritten changes even if a few older keys are never written again."""
    log = ChangeLog()
    stays = {log.append(b"map", b"stays %d" % number): number for number in range(10)}
    last = 0
    for _ in range(20 * SEGMENT_ROWS):
        if last:
            log.drop(last)
        last = log.append(b"map", b"changes")
    assert [number for number, *_ in log.after(0)] == [*stays, last]
    assert sum(len(segment.keys) for segment in log._segments) <= 2 * SEGMENT_ROWS


def test_dropping_rows_from_full_segments_keeps_all_other_rows() -> None:
    log = ChangeLog()
    rows = {log.append(b"map", b"%d" % key): b"%d" % key for key in range(3 * SEGMENT_ROWS)}
    for number in range(10, 2 * SEGMENT_ROWS + 10):
        log.drop(number)
        del rows[number]
    assert [(number, key) for number, _, key, *_ in log.after(0)] == list(rows.items())


def test_only_new_changes_are_sent_and_none_is_echoed_to_its_source() -> None:
    one, two, three = (new_replica(run) for run in (1, 2, 3))
    put(one, b"a", b"1")
    put(one, b"b", b"1")
    since = pull(two, one)
    put(one, b"b", b"2")
    changes = one.changes(since, 1 << 20)
    assert [row.key for row in changes.rows] == [b"b"]
    assert two.changes(0, 1 << 20, seen={1: one.log.last}).rows == []
    assert len(two.changes(0, 1 << 20, seen={1: 1}).rows) == 2
    pull(three, two)
    put(two, b"c", b"3")
    assert two.changes(0, 1 << 20, coming={1: 0}) == ([], 0, False)
    assert values(three) == {b"a": b"1", b"b": b"1"}


def test_changes_are_split_over_replies_of_limited_size() -> None:
    one, two = new_replica(1), new_replica(2)
    for number in range(5000):
        put(one, b"%d" % number, bytes(100))
    assert len(one.changes(0, 1000).rows) < 10
    assert len(one.changes(0, 1 << 30).rows) < 5000
    pull(two, one, size=10_000)
    assert contents(two) == contents(one)


# -- random exchanges ----------------------------------------------------------------------------------------

WRITES = {
    "last-writer-wins": lambda state, value, stamp: LWW.put(value, stamp),
    "counter": lambda state, value, stamp: CounterStrategy().add(state, 1, stamp),
}


def change_something(replica: Replica, rng: random.Random) -> None:
    strategy = rng.choice(list(STRATEGIES.values()))
    map = replica.open(f"a {strategy.name}", strategy.name)
    key, value = b"%d" % rng.randrange(4), cbor.encode(rng.randrange(9))
    if rng.random() < 0.2:
        if map.live(key) is not None:
            replica.write(map, key, strategy.remove)
    elif isinstance(strategy, Causal):
        replica.write(map, key, lambda state, stamp: strategy.put(state, [value], stamp))
    else:
        replica.write(map, key, lambda state, stamp: WRITES[strategy.name](state, value, stamp))


@pytest.mark.slow
@settings(max_examples=60)
@given(seed=st.integers(0, 1 << 32))
def test_replicas_converge_after_random_writes_and_exchanges_with_skewed_clocks(seed: int) -> None:
    rng = random.Random(seed)
    replicas = [new_replica(run, wall_ms=WALL_MS + rng.randrange(7_200_000)) for run in range(1, 5)]
    places: dict[tuple[int, int], int] = {}

    def exchange(one: int, other: int) -> None:
        if one != other:
            places[one, other] = pull(replicas[one], replicas[other], places.get((one, other), 0))

    for _ in range(100):
        if rng.random() < 0.5:
            change_something(rng.choice(replicas), rng)
        else:
            exchange(rng.randrange(4), rng.randrange(4))
    for _ in range(2):
        for one in range(4):
            for other in range(4):
                exchange(one, other)
    first = contents(replicas[0])
    assert first
    for replica in replicas:
        assert contents(replica) == first
        assert all(map.count == sum(map.live(key) is not None for key in map.entries) for map in replica.maps.values())
        assert all(map.listed_keys == set(filter(map.live, map.entries)) for map in replica.maps.values())


# -- clocks --------------------------------------------------------------------------------------------------


def test_a_write_is_later_than_what_it_replaces_whatever_the_clocks_show() -> None:
    ahead, behind = new_replica(1, wall_ms=WALL_MS + 10**9), new_replica(2)
    put(ahead, b"key", b"old")
    pull(behind, ahead)
    put(behind, b"key", b"new")
    pull(ahead, behind)
    assert values(ahead) == values(behind) == {b"key": b"new"}


def test_a_timestamp_from_the_far_future_affects_only_its_own_key() -> None:
    now = 5000
    clock = HybridClock(lambda: now, WALL_MS)
    future = (WALL_MS + 10**9) << 16
    assert clock.time(future) == future + 1
    assert milliseconds_of(clock.time(0)) == WALL_MS
    assert clock.time(0) < clock.time(0)
    now += 1
    clock.shift(-1000)
    assert clock.now_ms() == milliseconds_of(clock.time(0)) == WALL_MS - 999


# -- expiry -------------------------------------------------------------------------------------------------


class Clock:
    def __init__(self) -> None:
        self.now = 0

    def __call__(self) -> int:
        return self.now


def test_a_value_with_a_ttl_expires_everywhere_without_a_message() -> None:
    clock = Clock()
    one, two = new_replica(1, clock), new_replica(2, clock)
    put(one, b"worker", b"here", 1000)
    since = pull(two, one)
    clock.now = 900
    put(one, b"worker", b"still here", 1000)
    since = pull(two, one, since)
    clock.now = 1899
    for replica in (one, two):
        replica.expire()
        assert values(replica) == {b"worker": b"still here"}
    clock.now = 1900
    for replica in (one, two):
        replica.expire()
        assert values(replica) == {}
    assert one.changes(since, 1 << 20).rows == []
    assert contents(one) == contents(two)
    assert one.next_ms is None


def test_a_value_that_expired_in_transit_does_not_appear() -> None:
    clock = Clock()
    one, two = new_replica(1, clock), new_replica(2, clock)
    put(one, b"worker", b"here", 1000)
    clock.now = 2000  # the process did not run in the meantime
    pull(two, one)
    assert values(two) == {}


def test_a_shorter_time_to_live_replaces_a_longer_one() -> None:
    clock = Clock()
    replica = new_replica(1, clock)
    put(replica, b"worker", b"here", 60_000)
    put(replica, b"worker", b"leaving", 1000)
    clock.now = 1000
    replica.expire()
    assert values(replica) == {}
    put(replica, b"worker", b"back", 60_000)
    clock.now = 60_000  # when the first value would have expired
    replica.expire()
    assert values(replica) == {b"worker": b"back"}


def test_a_writer_whose_clock_is_ahead_does_not_delay_expiry() -> None:
    clock = Clock()
    one, two = new_replica(1, clock, wall_ms=WALL_MS + 10**9), new_replica(2, clock)
    put(one, b"worker", b"here", 1000)
    pull(two, one)
    clock.now = 1000
    two.expire()
    assert values(two) == {}


# -- limits and errors ---------------------------------------------------------------------------------------


def forget(replica: Replica, up_to: int) -> list[tuple[bytes, bytes]]:
    replica.horizon_ms = replica.clock.now_ms() + 1000
    return replica.forget(up_to)


@pytest.mark.parametrize(("deleter_ms", "writer_ms"), [(3_600_000, 0), (0, -3_600_000)])
def test_a_write_wins_over_an_old_deletion_whatever_the_clocks_show(deleter_ms: int, writer_ms: int) -> None:
    """Writing a deleted key again must take effect on all replicas, even if only some still remember the deletion."""
    deleter, writer = new_replica(1), new_replica(2)
    deleter.clock.shift(deleter_ms)
    delete(deleter, b"a")
    pull(writer, deleter)
    forget(writer, 99)
    writer.clock.shift(writer_ms)
    put(writer, b"a", b"new")
    pull(deleter, writer)
    assert values(deleter) == values(writer) == {b"a": b"new"}


def test_deletions_are_forgotten_only_up_to_the_given_change_number() -> None:
    replica = new_replica()
    put(replica, b"a", b"1")
    put(replica, b"b", b"1")
    delete(replica, b"a")
    delete(replica, b"b")
    put(replica, b"b", b"2")
    assert forget(replica, 2) == []
    assert forget(replica, 99) == [(b"\1presence", b"a")]
    assert list(replica.open("presence", "last-writer-wins").entries) == [b"b"]
    size_bytes = replica.live_bytes
    delete(replica, b"b")
    forget(replica, 99)
    assert replica.live_bytes == replica.deleted_bytes == 0 < size_bytes


def test_a_watcher_that_is_removed_twice_is_woken_once() -> None:
    """Waking a watcher releases a thread lock, and releasing that lock twice would raise an error."""
    replica = new_replica(1)
    contents, watcher = replica.open("m", "last-writer-wins"), Watcher()
    wakes: list[None] = []
    replica.watch(contents, watcher)
    replica.collect_changes(watcher, lambda: wakes.append(None))
    replica.unwatch(contents, watcher)
    replica.unwatch(contents, watcher)
    assert len(wakes) == 1


@pytest.mark.parametrize("raises", [True, False])
def test_a_signal_handler_does_no_harm_wherever_it_interrupts_a_write(raises: bool) -> None:
    line, was_interrupted = 0, True
    while was_interrupted:
        line += 1
        replica = new_replica()
        for key in (b"a", b"b", b"c"):
            put(replica, key, b"old", 1000 * (key == b"b"))
        delete(replica, b"c")

        # The handler either raises an exception, as Ctrl-C does, or writes to another key.
        def handler(replica: Replica = replica) -> None:
            if raises:
                raise Signal
            put(replica, b"c", b"new")

        was_interrupted = interrupted(lambda replica=replica: put(replica, b"a", b"new"), line, handler)  # type: ignore[misc]
        assert values(replica)[b"a"] in ((b"old", b"new") if raises and was_interrupted else (b"new",))
        assert (b"c" in values(replica)) == (was_interrupted and not raises)
        assert replica.open("presence", "last-writer-wins").count == len(values(replica))
        assert replica.open("presence", "last-writer-wins").listed_keys == values(replica).keys()
        other = new_replica(2)
        pull(other, replica)
        assert contents(other) == contents(replica)
        for key in (b"a", b"b", b"c"):
            delete(replica, key)
        assert len(forget(replica, 99)) == 3
        assert replica.live_bytes == replica.deleted_bytes == 0
    assert line > 20


def test_an_overdue_key_still_expires_after_a_signal_handler_repairs_an_interrupted_write() -> None:
    line, was_interrupted = 0, True
    while was_interrupted:
        line += 1
        clock = Clock()
        replica = new_replica(1, clock)
        put(replica, b"overdue", b"old", 10)
        clock.now += 10

        def handler(replica: Replica = replica) -> None:
            replica.repair_interrupted_write()
            other = new_replica(2)
            pull(other, replica)
            assert contents(other).keys() == contents(replica).keys()
            raise Signal

        put(replica, b"a", b"old")
        was_interrupted = interrupted(partial(put, replica, b"a", b"new"), line, handler)
        replica.expire()
        assert values(replica).keys() == {b"a"}
    assert line > 20


@pytest.mark.parametrize("is_deleted", [False, True])
def test_a_reader_can_list_every_live_key_at_any_point_of_a_write(is_deleted: bool) -> None:
    line, was_interrupted = 0, True
    while was_interrupted:
        line += 1
        replica = new_replica()
        for key in range(8):
            put(replica, b"%d" % key, b"old")
        for key in range(6):  # the next deletion compacts the listed keys
            delete(replica, b"%d" % key)

        def read(replica: Replica = replica) -> None:
            assert replica.open("presence", "last-writer-wins").listed_keys >= values(replica).keys()

        write = partial(delete, replica, b"6") if is_deleted else partial(put, replica, b"new", b"new")
        was_interrupted = interrupted(write, line, read)
    assert line > 20


@pytest.mark.parametrize("expires", [False, True])
def test_the_listed_keys_shrink_when_most_keys_are_deleted_or_expire(expires: bool) -> None:
    clock = Clock()
    replica = new_replica(1, clock)
    put(replica, b"stays", b"1")
    keys = [b"%d" % number for number in range(2000)]
    for key in keys:
        put(replica, key, b"1", ttl_ms=10)
    clock.now += 10 * expires
    for key in keys:
        if expires:
            replica.expire()
        else:
            delete(replica, key)
    listed_keys = replica.open("presence", "last-writer-wins").listed_keys
    assert listed_keys == {b"stays"}
    assert sys.getsizeof(listed_keys) < 1000


def test_repeatedly_adding_and_removing_a_key_does_not_leak_memory() -> None:
    clock = Clock()
    replica = new_replica(1, clock)
    for _ in range(10):
        put(replica, b"a", b"1")
        delete(replica, b"a")
        put(replica, b"b", b"1", 10)
        clock.now += 10
        replica.expire()
    assert len(replica._tombstones) == 2
    put(replica, b"a", b"1")
    assert len(replica._tombstones) == 1
    assert forget(replica, 99) == [(b"\1presence", b"b")]


def test_a_value_expires_on_time_after_the_wall_clock_is_set_back() -> None:
    now = 0
    one = new_replica(clock=lambda: now, wall_ms=WALL_MS + 3_600_000)
    put(one, b"a", b"here", ttl_ms=2000)
    one.clock.shift(-3_600_000)
    now = 1999
    one.expire()
    assert one.open("presence", "last-writer-wins").live(b"a") is not None
    assert one.next_ms == 2000
    now = 2000
    one.expire()
    assert one.open("presence", "last-writer-wins").live(b"a") is None


def test_a_full_replica_refuses_writes_and_accepts_deletions() -> None:
    replica = new_replica(size_bytes_max=2000)
    put(replica, b"a", bytes(1000))
    with pytest.raises(QuotaExceeded, match="eventual_size_bytes_max is 2000"):
        put(replica, b"b", bytes(1000))
    assert values(replica) == {b"a": bytes(1000)}
    delete(replica, b"a")
    put(replica, b"b", bytes(1500))


def test_deletions_have_a_limit_too() -> None:
    replica = new_replica(size_bytes_max=2000)
    with pytest.raises(QuotaExceeded, match=r"eventual_total_bytes_max is 4000.*three days"):
        for number in range(20):
            put(replica, b"%d" % number, b"")
            delete(replica, b"%d" % number)
    forget(replica, 99)
    put(replica, b"new", bytes(1500))


def test_the_quota_of_a_client_includes_the_other_maps_of_its_member() -> None:
    """
    A client must count all of its member's maps towards the quota, including maps that the client does not use.

    Otherwise, each client could add a full quota of data to the member.
    """
    member, client = (new_replica(run, size_bytes_max=2000) for run in (1, 2))
    put(member, b"a", bytes(1000), name="other")
    put(member, b"a", b"")
    client.elsewhere = member.usage_without([b"\1presence"])
    put(client, b"b", bytes(300))
    with pytest.raises(QuotaExceeded, match="eventual_size_bytes_max"):
        put(client, b"c", b"")


class SmallReplicas:
    """Two replicas with a very small size limit, which forces them to forget expired keys as early as possible."""

    def __init__(self) -> None:
        self.now = 0
        self.replicas = [new_replica(run, lambda: self.now, size_bytes_max=2000) for run in (1, 2)]

    def pass_time(self, duration_ms: int, *replicas: Replica) -> None:
        self.now += duration_ms
        for replica in replicas:
            replica.expire()
            replica.forget_expired()


def test_expired_keys_free_their_space_even_if_they_were_deleted_first() -> None:
    pair = SmallReplicas()
    replica = pair.replicas[0]
    for number in range(50):
        put(replica, b"%d" % number, bytes(1000), ttl_ms=100)
        if number % 2:
            delete(replica, b"%d" % number)
        pair.pass_time(101, replica)
    assert (replica.live_bytes, replica.deleted_bytes, contents(replica)) == (0, 0, {})


@pytest.mark.parametrize("old_ttl_ms", [0, 60_000])
@pytest.mark.parametrize("is_seen", [True, False])
def test_an_expired_key_is_remembered_while_a_value_that_it_replaced_may_be_alive(
    old_ttl_ms: int, is_seen: bool
) -> None:
    """
    An overwritten value must not reappear after its replacement expires.

    The risk comes from a replica that was disconnected during the write and therefore still has the old value.
    """
    pair = SmallReplicas()
    here, away = pair.replicas
    put(away, b"a", b"old", old_ttl_ms)
    if is_seen:
        pull(here, away)
    pair.pass_time(10)
    put(here, b"a", b"new", ttl_ms=100)
    pull(here, away)
    pair.pass_time(1000, here, away)
    pull(here, away)
    pull(away, here)
    assert values(here) == values(away) == {}


def test_a_map_has_one_strategy() -> None:
    replica = new_replica()
    put(replica, b"a", b"1")
    with pytest.raises(UsageError, match="has resolve='last-writer-wins', not 'counter': use the same"):
        replica.check_strategy(replica.open("presence", "counter"))
    with pytest.raises(UsageError, match="resolve='newest' is not known; use one of 'last-writer-wins', 'keep-all'"):
        replica.open("other", "newest")


@pytest.mark.parametrize(
    "bad",
    [
        *(KeyChange(id, b"key", LWW.put(b"", Stamp(1, 1))) for id in (b"", b"\1", b"\xffname")),
        KeyChange(b"\1presence", b"key", b"no state"),
        KeyChange(b"\2presence", b"key", b"\xff"),
        KeyChange(b"\1presence", b"key", LWW.put(b"", Stamp((1 << 64) - 1, 1))),  # no write could be later
        KeyChange(b"\1presence", b"key", LWW.put(bytes(5 << 20), Stamp(1, 1))),
    ],
)
def test_a_malformed_change_is_skipped_and_the_rest_are_merged(bad: KeyChange) -> None:
    replica = new_replica()
    good = KeyChange(b"\1presence", b"good", LWW.put(b"1", Stamp(1, 1)))
    assert replica.merge([bad, good], Place(2, 1)) == 1
    assert values(replica) == {b"good": b"1"}


def test_writes_wake_the_node_only_once_until_it_checks_for_changes() -> None:
    woken: list[Any] = []
    replica = new_replica()
    replica.wake = lambda: woken.append(replica.log.last)
    for number in range(3):
        put(replica, b"%d" % number, b"")
    assert len(woken) == 1
    replica.has_news = False
    put(replica, b"a", b"")
    assert len(woken) == 2


def test_one_map_too_many_is_refused_and_the_others_still_fit_into_a_query() -> None:
    replica = new_replica(1)
    for number in range(OPEN_MAPS_MAX):
        replica.open(f"{number:0255}", "last-writer-wins")
    with pytest.raises(QuotaExceeded, match="eventual_maps_max"):
        replica.open("another", "last-writer-wins")
    replica.open(f"{0:0255}", "last-writer-wins")
    # Other processes may use each name with every other strategy, which adds those maps to this replica.
    maps = tuple(bytes([number]) + id[1:] for id in replica.maps for number in STRATEGIES)
    batch = [(0, GossipQuery(1, 0, 1, Place(0, 0), maps, ()))]
    assert decode_messages(encode_messages(batch)) == batch


@pytest.mark.parametrize("seed", range(5))
def test_reading_one_map_in_bounded_steps_returns_each_key_once(seed: int, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("coordlib.eventual.log.SEGMENT_ROWS", 8)
    monkeypatch.setattr("coordlib.eventual.replica.ROWS_MAX", 2)
    monkeypatch.setattr("coordlib.eventual.replica.SKIPPED_ROWS_MAX", 1 + 50 * seed)
    rng = random.Random(seed)
    replica = new_replica()
    for _ in range(500):
        put(replica, bytes([rng.randrange(60)]), b"", name="wanted" if rng.random() < 0.1 else "other")
    wanted = replica.open("wanted", LWW.name)
    batches = [replica.changes(0, 1000, maps=[wanted.id])]
    while not batches[-1].is_complete:
        batches.append(replica.changes(batches[-1].up_to, 1000, maps=[wanted.id]))
        assert batches[-1].up_to > batches[-2].up_to
    assert sorted(row.key for batch in batches for row in batch.rows) == sorted(wanted.entries)


def test_deletions_of_missing_keys_are_kept_under_pressure_but_leave_room_for_writes() -> None:
    now_ms = 0
    replica = new_replica(clock=lambda: now_ms, size_bytes_max=10_000)
    contents = replica.open("m", LWW.name)
    for number in range(200):
        replica.write(contents, b"%d" % number, lambda state, stamp: LWW.remove(state, stamp, replica.unseen_writes_ms))
        now_ms += 1
        replica.forget_expired()
    assert b"0" in contents.entries and replica.deleted_bytes < 6000
    now_ms += UNSEEN_WRITES_MS
    replica.forget_expired()
    assert replica.deleted_bytes < 1000
