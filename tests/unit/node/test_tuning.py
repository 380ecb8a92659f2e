"""Each size in `Tuning` has a test that reaches it exactly and exceeds it by one."""

from __future__ import annotations

from dataclasses import fields

import pytest

from coordlib.config import Tuning
from coordlib.errors import Overloaded
from coordlib.machine import commands
from coordlib.machine.locks import Locks
from coordlib.machine.maps import Maps
from coordlib.machine.snapshots import SnapshotSource
from coordlib.node.member.group import APPLY_DELAY_MS
from coordlib.node.member.requests import ENTRY_OVERHEAD_BYTES
from coordlib.raft.messages import EntryKind
from coordlib.testing.simulation.world import World
from coordlib.wire.messages import Replies, RequestKind, Requests, WireRequest
from tests.unit.eventual import test_replica
from tests.unit.machine import test_limits, test_maps
from tests.unit.node import test_calls, test_gossip, test_leadership, test_local, test_session, test_transfer
from tests.unit.node.test_calls import Village
from tests.unit.node.test_driver import NOW, ROUTE, make_kernel
from tests.unit.node.test_requests import TTL_MS, Leader, error_of, put, ready_leader
from tests.unit.raft import test_rawnode, test_spare_followers


def test_one_client_too_many_detaches_another_only_for_a_while() -> None:
    """A client beyond `clients_max` detaches the oldest, which is attached again when it sends something."""
    with World(7, tuning=Tuning(clients_max=2)) as world:
        village = Village(world, clients=2)
        assert world.run(1000, lambda: all(len(member.kernel._clients) == 2 for member in world.up_members))
        village.serve(world.start_client("c3"))
        attached: dict[str, set[str]] = {member.name: set() for member in world.up_members}
        for _ in range(100):
            world.run(100)
            for member in world.up_members:
                clients = member.kernel._clients.values()
                assert len(clients) == 2
                attached[member.name] |= set(clients)
        assert all(names == {"c1", "c2", "c3"} for names in attached.values())


def test_only_so_many_reads_wait_for_confirmation() -> None:
    """A read beyond `requests_held_max` is refused with `Overloaded`."""
    leader = ready_leader(Tuning(requests_held_max=3))
    *taken, refused = [leader.ask(RequestKind.QUERY, Maps.size.encode(b"m")) for _ in range(4)]
    assert isinstance(error_of(leader.replies()[refused]), Overloaded)
    leader.apply()
    assert sorted(leader.replies()) == taken


def test_only_so_many_wait_for_a_lock() -> None:
    """A wait beyond `lock_waits_max` is refused, and a wait that ends makes room."""
    leader = ready_leader(Tuning(lock_waits_max=2))
    session = leader.open()
    for sequence in (1, 2):
        leader.ask(RequestKind.COMMAND, Locks.acquire.encode(b"x"), session=session, sequence=sequence)
    leader.apply()
    leader.replies()

    def wait(source: bytes) -> int:
        body = Locks.acquisition.encode(b"x", session, 2)
        asked = leader.ask(RequestKind.WAIT, body, session=session, sequence=2, source=source)
        leader.apply()
        return asked

    wait(b"one")
    wait(b"two")
    assert leader.replies() == {}
    refused = wait(b"three")
    assert isinstance(error_of(leader.replies()[refused]), Overloaded)
    leader.service.source_gone(b"one")
    wait(b"three")
    assert leader.replies() == {}


def test_one_entry_ends_so_many_sessions() -> None:
    """An expiry of more sessions than `expire_batch_max` takes a second entry."""
    for count, entries in ((2, 1), (3, 2)):
        leader = ready_leader(Tuning(expire_batch_max=2))
        for _ in range(count):
            leader.open()
        leader.pass_time(TTL_MS - 100)
        leader.apply()
        before = leader.log.last_index
        leader.pass_time(200)
        assert leader.log.last_index == before + entries
        leader.apply()
        assert not list(leader.machine.sessions.live())


def test_one_message_has_so_many_replies() -> None:
    """Replies beyond `replies_max` go in a second message."""
    kernel = make_kernel({"n1": "tcp://a:1", "n2": "tcp://b:1"}, Tuning(replies_max=2))
    for count, sizes in ((2, [2]), (3, [2, 1])):
        requests = [WireRequest(number, RequestKind.QUERY, 0, 0, 0, b"") for number in range(count)]
        kernel.client_messages(ROUTE, [(0, Requests(tuple(requests)))], NOW)
        effects = kernel.collect(NOW)
        assert effects is not None
        messages = [message for _, message in effects.client_sends.pop(ROUTE)]
        assert [len(message.replies) for message in messages if isinstance(message, Replies)] == sizes


def test_so_many_entries_are_applied_at_a_time() -> None:
    """At most `apply_max` entries are applied in a turn, and none is lost or applied twice."""
    leader = ready_leader(Tuning(apply_max=3))
    session = leader.open()
    for first, count in ((1, 3), (4, 7)):
        for sequence in range(first, first + count):
            leader.ask(RequestKind.COMMAND, put(), session=session, sequence=sequence)
        leader.commit()
        left = []
        while leader.log.committed:
            leader.group.apply(leader.now)
            left.append(len(leader.log.committed))
        assert left == [max(0, count - 3 * turn) for turn in range(1, -(-count // 3) + 1)]
        assert len(leader.replies()) == count


def test_a_follower_applies_so_many_entries_at_once() -> None:
    """Fewer entries than `apply_batch` wait for `APPLY_DELAY_MS`."""
    leader = ready_leader(Tuning(apply_batch=3))
    leader.elect("n2")
    for count, delay_ms in ((2, APPLY_DELAY_MS), (3, 0)):
        for _ in range(count):
            leader.log.append(EntryKind.NOOP, b"")
        leader.commit()
        assert leader.group.apply(leader.now) == (not delay_ms)
        leader.now += delay_ms
        assert leader.group.apply(leader.now) == bool(delay_ms)
        assert leader.machine.applied_index == leader.log.last_index


@pytest.mark.parametrize("is_by_size", [False, True])
def test_a_snapshot_is_taken_after_so_much_log(is_by_size: bool) -> None:
    """A snapshot is taken exactly when the log has reached its limit in entries or bytes."""
    entry_size_bytes = len(commands.pack_entry(0, 0, 0, 0, put())) + ENTRY_OVERHEAD_BYTES
    tuning = (
        Tuning(snapshot_log_size_bytes=3 * entry_size_bytes) if is_by_size else Tuning(snapshot_entries=3)
    )
    leader = Leader(tuning)
    taken: list[int] = []

    def save(index: int, state: SnapshotSource) -> None:
        taken.append(index)
        state.close()
        leader.log.snapshot_index = index

    leader.log.save_snapshot = save  # type: ignore[method-assign]  # the log of this test does not save snapshots
    leader.elect("n2")
    for _ in range(7):
        leader.log.append(EntryKind.COMMAND, commands.pack_entry(0, 0, 0, 0, put()))
        leader.apply()
        leader.now += APPLY_DELAY_MS
        leader.apply()
        leader.group.tick(leader.now)
    first = taken[0]
    assert taken == [first, first + 3]


def test_so_many_entries_stay_behind_a_snapshot() -> None:
    """The retained entries serve followers that are a little behind."""
    with World(1, members=1, tuning=Tuning(snapshot_entries=20, entries_retained=5)) as world:
        world.start_all()
        assert world.run(15_000, lambda: all(p.kernel.has_usable_leader for p in world.up_members))
        test_transfer.write(world, world.up_members[0], 30)
        status = world.up_members[0].kernel.status(world.now)
        assert status["snapshot_index"] - status["first_index"] + 1 == 5


REACHED: dict[str, object] = {
    "priority": test_leadership.test_the_preferred_member_leads_whenever_it_is_there,
    "requests_pending_max": test_session.test_too_many_requests_are_refused,
    "requests_unanswered_max": test_session.test_unanswered_commands_are_limited,
    "calls_pending_max": test_calls.test_every_queue_is_limited,
    "clients_max": test_one_client_too_many_detaches_another_only_for_a_while,
    "requests_held_max": test_only_so_many_reads_wait_for_confirmation,
    "lock_waits_max": test_only_so_many_wait_for_a_lock,
    "local_waits_max": test_local.test_only_so_many_wait,
    "expire_batch_max": test_one_entry_ends_so_many_sessions,
    "replies_max": test_one_message_has_so_many_replies,
    "apply_max": test_so_many_entries_are_applied_at_a_time,
    "apply_batch": test_a_follower_applies_so_many_entries_at_once,
    "scan_items_max": test_limits.test_a_page_has_so_many_items_and_no_more,
    "scans_max": test_maps.test_cursors_are_bounded_and_the_longest_unused_goes_first,
    "eventual_size_bytes_max": test_replica.test_a_full_replica_refuses_writes_and_accepts_deletions,
    "eventual_memory_ms": test_gossip.test_deletions_are_forgotten_everywhere,
    "snapshot_entries": test_a_snapshot_is_taken_after_so_much_log,
    "snapshot_log_size_bytes": test_a_snapshot_is_taken_after_so_much_log,
    "entries_retained": test_so_many_entries_stay_behind_a_snapshot,
    "chunk_size_bytes": test_transfer.test_a_snapshot_of_its_own_is_written_one_piece_a_turn,
    "append_entries_max": test_rawnode.test_messages_are_bounded_in_entries_and_bytes,
    "spare_batch_ms": test_spare_followers.test_a_spare_follower_replaces_one_that_stalls,
    "probe_size_bytes_max": test_rawnode.test_a_probe_is_small_and_alone,
    "inflight_messages_max": test_rawnode.test_the_window_is_bounded_in_messages_and_bytes,
    "uncommitted_size_bytes_max": test_rawnode.test_uncommitted_bytes_are_bounded,
    "committed_entries_max": test_rawnode.test_committed_entries_come_in_bounded_portions,
}
"""The test that reaches each size. Some tune the part that the size is for."""


def test_every_size_is_reached() -> None:
    """A new size needs a test."""
    assert [field.name for field in fields(Tuning)] == list(REACHED)
