"""Tests that a cluster with default settings keeps its leader and its locks while its disks are slow."""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from contextlib import contextmanager
from typing import Any

import pytest

from coordlib.api.admin.admin import transfer_gen
from coordlib.api.maps.base import _MapBase
from coordlib.config.model import Timing, Tuning
from coordlib.machine.machine import Machine
from coordlib.operations.request import OpGen, Pause
from coordlib.storage.segments import SEGMENT_SIZE
from coordlib.testing.simulation.client_process import ClientProcess
from coordlib.testing.simulation.member_process import MemberProcess
from coordlib.testing.simulation.world import DiskProfile, NetworkProfile, World
from tests.simulation.locks import acquire_gen
from tests.support.harnesses.node import follower_of, leader_of, run, running

TIMING = Timing()
HOLDERS = 4
SLOW_MS = 35_000  # longer than a member remembers that it is unfit to lead
FAILOVER_MS = TIMING.election_ms_max + 100


class Application:
    """Clients that hold a lock throughout, and clients that keep taking other locks."""

    def __init__(self, world: World, pause_seconds: float) -> None:
        self.world = world
        self._held = []
        for number in range(HOLDERS):
            holder = world.start_client(f"holder{number}")
            self._held.append(run(holder, acquire_gen(holder, holder.name, 10)))
            world.run(TIMING.keep_alive_ms // HOLDERS)  # spreads their keep-alives
        self._grants = 0
        workers = [world.start_client(f"worker{number}") for number in range(2)]
        self._loops = [worker.start_operation(self._work_gen(worker, pause_seconds)) for worker in workers]

    def _work_gen(self, worker: ClientProcess, pause_seconds: float) -> OpGen[None]:
        while True:
            grant = yield from acquire_gen(worker, worker.name, 10)
            self._grants += 1
            yield from grant.release_gen()
            yield Pause(pause_seconds * worker.chance.uniform(0.5, 1))

    def check_progress(self, duration_ms: int = SLOW_MS) -> int:
        """Check that no lock is lost or times out during `duration_ms`, and return the number of elections."""
        term = self._term()
        grants = self._grants
        self.world.run(duration_ms)
        assert not any(grant.should_stop() for grant in self._held)
        assert [loop.error for loop in self._loops if loop.is_done] == []
        assert self._grants > grants
        return self._term() - term

    def _term(self) -> int:
        return max(member.kernel.log.term for member in self.world.up_members)


@contextmanager
def application(seed: int = 1, pause_seconds: float = 0.3, **settings: Any) -> Iterator[Application]:
    calm = {"disk": DiskProfile(slow_chance=0), "network": NetworkProfile(slow_chance=0)}
    with running(seed, timing=TIMING, **calm, **{"tuning": Tuning(), **settings}) as world:
        started = Application(world, pause_seconds)
        world.run(1000)
        yield started
        assert world.fatal == []


def slow_down(members: Iterable[MemberProcess], sync_ms: int) -> None:
    for member in members:
        member.write_slow_ms = sync_ms


@pytest.mark.slow
@pytest.mark.parametrize(
    ("members", "sync_ms", "pause_seconds"),
    [(1, 1000, 0.3), (3, 300, 0.3), (3, 1000, 0.3), (3, 1000, 25), (5, 1000, 0.3)],
)
def test_there_is_no_election_if_all_disks_are_slow(members: int, sync_ms: int, pause_seconds: float) -> None:
    with application(members=members, pause_seconds=pause_seconds) as app:
        slow_down(app.world.up_members, sync_ms)
        assert app.check_progress() == 0


@pytest.mark.slow
def test_snapshots_and_new_log_files_on_slow_disks_cause_no_election() -> None:
    with application(tuning=Tuning(snapshot_entries=40), segment_size_bytes=4096) as app:
        leader = leader_of(app.world)
        before = {*leader.fs.paths()}
        slow_down(app.world.up_members, 1000)
        assert app.check_progress(2 * SLOW_MS) == 0
        assert {path.rpartition(".")[2] for path in {*leader.fs.paths()} - before} >= {"log", "snap"}


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(2))
def test_large_writes_and_their_snapshots_cost_no_lock(seed: int) -> None:
    """A large snapshot needs a sync for each mebibyte, on top of those of the log."""

    def write_gen(writer: ClientProcess) -> OpGen[None]:
        while True:
            yield from _MapBase(writer, "large")._put_gen(writer.name, bytes(900_000))

    with application(seed, segment_size_bytes=SEGMENT_SIZE) as app:
        writers = [app.world.start_client(f"writer{number}") for number in range(3)]
        slow_down(app.world.up_members, 1000)
        loops = [writer.start_operation(write_gen(writer)) for writer in writers]
        assert app.check_progress(60_000) == 0
        assert not any(loop.is_done for loop in loops)
        assert leader_of(app.world).kernel.log.snapshot_index


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(4))
@pytest.mark.parametrize("is_leader_slow", [False, True])
def test_the_only_member_with_a_healthy_disk_ends_up_leading(seed: int, is_leader_slow: bool) -> None:
    with application(seed) as app:
        healthy = follower_of(app.world) if is_leader_slow else leader_of(app.world)
        slow_down([member for member in app.world.up_members if member is not healthy], 1000)
        assert app.check_progress(20_000) == int(is_leader_slow)
        assert healthy.is_leader


@pytest.mark.slow
@pytest.mark.parametrize("pause_seconds", [0.3, 25])
@pytest.mark.parametrize("slow", ["leader", "follower", "both"])
def test_two_members_of_three_settle_on_a_leader(slow: str, pause_seconds: float) -> None:
    with application(pause_seconds=pause_seconds) as app:
        world = app.world
        follower_of(world).crash()
        slow_down({"leader": [leader_of(world)], "follower": [follower_of(world)], "both": world.up_members}[slow], 700)
        assert app.check_progress() <= int(slow == "leader")


@pytest.mark.slow
@pytest.mark.parametrize(("end", "sync_ms"), [("kill", 1000), ("leave", 1000), ("pause", 700)])
def test_members_with_slow_disks_replace_their_leader_before_a_lock_is_lost(end: str, sync_ms: int) -> None:
    with application() as app:
        slow_down(app.world.up_members, sync_ms)
        app.check_progress(5000)
        getattr(leader_of(app.world), end)()
        assert app.check_progress(15_000) >= 1  # the vote may be split


@pytest.mark.slow
def test_a_snapshot_does_not_delay_an_election_on_slow_disks() -> None:
    """An election needs three syncs: the candidate's vote, the other vote, and the new leader's first entry."""

    def fill_gen(large: _MapBase[int, bytes]) -> OpGen[None]:
        for key in range(10):
            yield from large._put_gen(key, bytes(1_000_000))

    with application(segment_size_bytes=SEGMENT_SIZE) as app:
        world = app.world
        client = world.start_client("writer")
        slow_down(world.up_members, 1000)
        client.start_operation(fill_gen(_MapBase(client, "large")))
        assert world.run(60_000, lambda: all(each.kernel.log.is_saving_snapshot for each in world.up_members))
        world.run(3000)
        term = leader_of(world).kernel.log.term
        leader_of(world).kill()
        assert world.run(5000, lambda: any(each.kernel.log.term > term for each in world.up_members))
        assert all(each.kernel.log.is_saving_snapshot for each in world.up_members)
        read = client.start_operation(_MapBase(client, "large")._len_gen())
        assert world.run(3 * 1000 + FAILOVER_MS, lambda: read.is_done)
        assert read.error is None
        assert app.check_progress() == 0
        assert all(each.kernel.log.snapshot_index for each in world.up_members)


def test_a_transfer_succeeds_on_slow_disks() -> None:
    with application() as app:
        operator = app.world.start_client("operator")
        slow_down(app.world.up_members, 700)
        app.check_progress(8000)
        target = follower_of(app.world).name
        assert run(operator, transfer_gen(operator, target)) == target
        assert app.check_progress(15_000) == 0


def test_members_with_healthy_disks_replace_a_slow_leader_within_the_election_timeout() -> None:
    with application(pause_seconds=0.02) as app:
        leader = leader_of(app.world)
        slow_down([leader], 250)
        assert app.check_progress(2000) == 0
        slow_down([leader], 5000)
        assert app.world.run(250 + FAILOVER_MS, lambda: app.world.leader not in (None, leader))


def test_the_usual_election_timeout_returns_once_the_disks_have_recovered() -> None:
    with application() as app:
        slow_down(app.world.up_members, 1000)
        app.check_progress(8000)
        slow_down(app.world.up_members, 0)
        app.check_progress(4000)
        leader = leader_of(app.world)
        leader.pause()
        assert app.world.run(FAILOVER_MS, lambda: app.world.leader not in (None, leader))


@pytest.mark.slow
@pytest.mark.parametrize("busy_ms", [700, 1500])
def test_a_request_that_blocks_every_leader_deposes_only_the_first(
    monkeypatch: pytest.MonkeyPatch, busy_ms: int
) -> None:
    with application() as app:
        members = {member.machine: member for member in app.world.up_members}
        check = Machine.check

        def check_slowly(machine: Machine, session: int, sequence: int, lowest: int, body: bytes, *more: int) -> int:
            if b"costly" in body:
                members[machine].lag_ms += busy_ms
            return check(machine, session, sequence, lowest, body, *more)

        monkeypatch.setattr(Machine, "check", check_slowly)
        sender = app.world.start_client("sender")
        put = sender.start_operation(_MapBase(sender, "m")._put_gen("costly", 1))
        assert app.check_progress(8000) <= 1
        assert (put.is_done, put.error) == (True, None)
