"""Test the limits in `Tuning` at and just beyond their boundaries."""

from __future__ import annotations

import pytest

from coordlib.config.model import Tuning
from coordlib.errors import Overloaded
from coordlib.machine import commands
from coordlib.machine.locks import Locks
from coordlib.machine.maps import Maps
from coordlib.machine.snapshots import SnapshotSource
from coordlib.node.member import group
from coordlib.node.member.group import APPLY_DELAY_MS
from coordlib.node.member.requests import ENTRY_OVERHEAD_BYTES
from coordlib.raft.messages import EntryKind
from coordlib.testing.simulation.world import World
from coordlib.wire.messages import Replies, RequestKind, Requests, WireRequest
from tests.support.harnesses.calls import CallingClients
from tests.support.harnesses.leader import TTL_MS, Leader, error_of, put, ready_leader
from tests.support.harnesses.loop import ROUTE
from tests.support.harnesses.node import NOW, make_kernel, running, write


def test_a_client_beyond_the_limit_detaches_another_only_temporarily() -> None:
    with World(7, tuning=Tuning(clients_max=2)) as world:
        apps = CallingClients(world, clients=2)
        assert world.run(1000, lambda: all(len(member.kernel._clients) == 2 for member in world.up_members))
        apps.serve(world.start_client("c3"))
        attached: dict[str, set[str]] = {member.name: set() for member in world.up_members}
        for _ in range(100):
            world.run(100)
            for member in world.up_members:
                clients = member.kernel._clients.values()
                assert len(clients) == 2
                attached[member.name] |= set(clients)
        assert all(names == {"c1", "c2", "c3"} for names in attached.values())


def test_requests_held_max_limits_the_reads_that_wait_for_confirmation() -> None:
    leader = ready_leader(Tuning(requests_held_max=3))
    *taken, refused = [leader.ask(RequestKind.QUERY, Maps.size.encode(b"m")) for _ in range(4)]
    assert isinstance(error_of(leader.replies()[refused]), Overloaded)
    leader.apply()
    assert sorted(leader.replies()) == taken


def test_lock_waits_max_limits_the_requests_that_wait_for_a_lock() -> None:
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


def test_expire_batch_max_limits_the_sessions_that_one_entry_expires() -> None:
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


def test_replies_max_limits_the_replies_in_one_message() -> None:
    kernel = make_kernel(2, tuning=Tuning(replies_max=2))
    for count, sizes in ((2, [2]), (3, [2, 1])):
        requests = [WireRequest(number, RequestKind.QUERY, 0, 0, 0, b"") for number in range(count)]
        kernel.client_messages(ROUTE, [(0, Requests(tuple(requests)))], NOW)
        actions = kernel.collect(NOW)
        assert actions is not None
        messages = [message for _, message in actions.client_sends.pop(ROUTE)]
        assert [len(message.replies) for message in messages if isinstance(message, Replies)] == sizes


def test_apply_max_limits_the_entries_that_are_applied_at_a_time() -> None:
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


def test_a_follower_delays_applying_fewer_than_apply_batch_entries() -> None:
    leader = ready_leader(Tuning(apply_batch=3))
    leader.elect("n2")
    for count, delay_ms in ((2, APPLY_DELAY_MS), (3, 0)):
        for _ in range(count):
            leader.log.append(EntryKind.NOOP, b"")
        leader.commit()
        assert leader.group.apply(leader.now) == (not delay_ms)
        leader.now += delay_ms
        leader.timers.run(leader.now)
        assert leader.group.apply(leader.now) == bool(delay_ms)
        assert leader.machine.applied_index == leader.log.last_index


@pytest.mark.parametrize("is_by_size", [False, True])
def test_a_snapshot_is_taken_when_the_log_reaches_its_limit_in_entries_or_bytes(is_by_size: bool) -> None:
    entry_size_bytes = len(commands.pack_entry(0, 0, 0, 0, put())) + ENTRY_OVERHEAD_BYTES
    tuning = Tuning(snapshot_log_size_bytes=3 * entry_size_bytes) if is_by_size else Tuning(snapshot_entries=3)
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
        leader.timers.run(leader.now)
        leader.apply()
        leader.timers.run(leader.now)
    first = taken[0]
    assert taken == [first, first + 3]


def test_entries_retained_sets_how_much_of_the_log_is_kept_after_a_snapshot() -> None:
    with running(1, members=1, tuning=Tuning(snapshot_entries=20, entries_retained=5)) as world:
        write(world.up_members[0], 30)
        status = world.up_members[0].kernel.status(world.now)
        assert status["snapshot_index"] - status["first_index"] + 1 == 5


def test_the_interval_between_snapshots_grows_with_the_state(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(group, "SMALL_STATE_BYTES", 1000)
    with running(1, members=1, tuning=Tuning(snapshot_entries=2)) as world:
        (member,) = world.up_members
        write(member, 100)
        taken = [event.fields["index"] for event in member.events if event.name == "snapshot.taken"]
        assert 3 <= len(taken) <= 6
        assert taken[-1] > 2 * taken[-2]
