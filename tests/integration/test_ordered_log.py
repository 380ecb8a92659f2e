"""Tests that every `OrderedLog` must pass. They run on Raft, the simulated etcd and real etcd servers."""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Iterator
from concurrent.futures import Future
from contextlib import ExitStack, closing
from typing import Any

import pytest

from coordlib.config.etcd import EtcdAddress
from coordlib.config.model import Tuning
from coordlib.errors import NotLeader
from coordlib.machine.commands import pack_entry
from coordlib.machine.maps import Maps
from coordlib.node.etcd_log.client import EtcdClient
from coordlib.node.etcd_log.requests import EtcdReply, EtcdRequest, GrantLease, LeaseReply, RevokeLease, WatchRange
from coordlib.node.ordered_log import OrderedLog
from coordlib.raft.messages import Entry
from coordlib.testing.simulation.processes import WALL_MS
from coordlib.testing.simulation.world import World
from tests.simulation.etcd import EtcdProcess, SimulatedEtcd


class RealEtcd(SimulatedEtcd):
    """
    An adapter that connects simulated members to real etcd servers.

    Leases expire in simulated time, so the host's speed does not matter.
    """

    def __init__(self, world: World, connect: Callable[[], EtcdClient]) -> None:
        super().__init__(world)
        self._connect = connect
        self._client = connect()
        self._watchers: dict[str, EtcdClient] = {}
        self._changes: deque[tuple[EtcdProcess, int, EtcdReply]] = deque()

    def carry_out(self, request: EtcdRequest) -> Any:
        assert not isinstance(request, WatchRange)
        while self._changes:
            EtcdProcess.replied(*self._changes.popleft())
        future: Future[EtcdReply] = Future()
        self._client.send(GrantLease(600) if isinstance(request, GrantLease) else request, future.set_result)
        reply = future.result()
        if isinstance(reply, LeaseReply) and reply.ttl_seconds:
            self._leases[reply.lease] = (2, self._world.now)
            self._expire(reply.lease)
            return LeaseReply(reply.lease, 2)
        return reply

    def _revoke(self, lease: int) -> None:
        del self._leases[lease]
        self._client.ask(RevokeLease(lease))

    def _watch(self, process: EtcdProcess, number: int, watch: WatchRange) -> None:
        client = self._watchers[process.name] = self._watchers.get(process.name) or self._connect()
        client.send(watch, lambda reply: self._changes.append((process, number, reply)))


class ReadInterceptor:
    """
    A proxy that lets a test submit read requests directly to a member's log.

    The member does not expect the results of those requests, so the proxy diverts them to `reads`.
    """

    def __init__(self, log: OrderedLog, reads: dict[str, int | None]) -> None:
        vars(self).update(log=log, reads=reads)

    def __getattr__(self, name: str) -> Any:
        """Return an attribute of the real log. First, move any results that belong to the test into `self.reads`."""
        log = self.log
        ended = [*log.confirmed, *((read, None) for read in log.failed)]
        self.reads.update((read, index) for read, index in ended if isinstance(read, str))
        log.confirmed = [item for item in log.confirmed if not isinstance(item[0], str)]
        log.failed = [read for read in log.failed if not isinstance(read, str)]
        return getattr(self.log, name)

    def __setattr__(self, name: str, value: Any) -> None:
        setattr(self.log, name, value)


class Members:
    """Three simulated members, and the entries that each has applied."""

    def __init__(self, world: World) -> None:
        self.world = world
        self.entries: dict[str, list[Entry]] = {}
        self.reads: dict[str, int | None] = {}
        world.on_applied = lambda name, entry, _: self.entries[name].append(entry)
        self.start(*world.members)

    def start(self, *names: str) -> None:
        self.entries.update((name, []) for name in names)
        kernels = [self.world.start_member(name).kernel for name in names]
        others = len(self.world.up_members) - 1
        self.until(lambda: all(k.has_usable_leader and len(k.reachable_members()) == others for k in kernels))
        self.until(lambda: self.world.leader is not None and self.world.leader.kernel.group.service.is_ready)
        self.until(lambda: all(k.group.machine.applied_index == self.log.last_index for k in kernels))
        for kernel in kernels:
            kernel.group.log = ReadInterceptor(kernel.log, self.reads)

    @property
    def log(self) -> OrderedLog:
        """The log of the most recently elected leader."""
        assert self.world.leader is not None
        return self.world.leader.kernel.log

    def until(self, condition: Callable[[], bool]) -> None:
        for member in self.world.up_members:
            member.wake()
        assert self.world.run(20_000, condition)

    def depose(self) -> None:
        """
        Pause the leader until a successor has committed an entry. On return, the old leader still believes it leads.
        """
        old = self.world.leader
        assert old is not None
        old.pause()
        self.until(lambda: self.world.leader not in (old, None))
        (entry,) = propose(self.log, 1)
        self.until(lambda: any(entry in entries for entries in self.entries.values()))
        old.resume()


@pytest.fixture(params=["raft", "simulated etcd", pytest.param("etcd", marks=pytest.mark.slow)])
def members(request: pytest.FixtureRequest) -> Iterator[Members]:
    tuning = Tuning(snapshot_entries=40, entries_retained=0, chunk_size_bytes=500)
    with ExitStack() as stack, World(1, tuning=tuning) as world:
        if request.param == "simulated etcd":
            world.etcd = SimulatedEtcd(world)
        elif request.param == "etcd":
            address = EtcdAddress.parse(request.getfixturevalue("etcd_url"), "contract")
            world.etcd = RealEtcd(world, lambda: stack.enter_context(closing(EtcdClient(address, timeout_seconds=30))))
        yield Members(world)
        assert world.fatal == []


def propose(log: OrderedLog, count: int) -> list[Entry]:
    return [log.propose(pack_entry(WALL_MS + number, 0, 0, 0, Maps.tidy.encode())) for number in range(count)]


def commit(members: Members, count: int) -> list[Entry]:
    proposed = propose(members.log, count)
    members.until(lambda: all(proposed[-1] in entries for entries in members.entries.values()))
    return proposed


def test_all_members_read_the_proposed_entries_in_order(members: Members) -> None:
    log, first = members.log, members.log.last_index + 1
    proposed = commit(members, 30)
    assert [entry[:2] for entry in proposed] == [(log.term, index) for index in range(first, first + 30)]
    for entries in members.entries.values():
        assert [entry for entry in entries if entry.index >= first] == proposed


def test_a_confirmed_read_covers_all_that_was_committed(members: Members) -> None:
    (entry,) = commit(members, 1)
    members.log.confirm_read("read")
    members.until(lambda: "read" in members.reads)
    assert members.reads == {"read": entry.index}


def test_a_deposed_leader_fails_its_reads_and_names_its_successor(members: Members) -> None:
    log, term, name = members.log, members.log.term, members.log.leader
    log.confirm_read("read", by_quorum=True)
    members.depose()
    members.until(lambda: log.leader not in ("", name) and "read" in members.reads)
    assert members.reads == {"read": None}
    assert log.term > term
    assert not log.hand_over()
    for refused in (log.propose, log.confirm_read):
        with pytest.raises(NotLeader) as caught:
            refused(b"x")
        assert caught.value.leader_hint == log.leader


def test_a_paused_leader_neither_writes_nor_reads(members: Members) -> None:
    old = members.log
    members.depose()
    (lost,) = propose(old, 1)
    old.confirm_read("read")
    commit(members, 1)
    assert members.reads == {"read": None}
    assert not any(lost in entries for entries in members.entries.values())


def test_a_successor_has_all_entries_of_the_leader_that_handed_over(members: Members) -> None:
    old, name = members.log, members.log.leader
    proposed = propose(old, 20)
    assert old.hand_over()
    assert old.is_handing_over
    members.until(lambda: old.leader not in ("", name) and members.world.leader is not None)
    assert members.log.last_index > proposed[-1].index
    commit(members, 1)
    assert set(proposed) < set(members.entries[old.leader])


def test_committed_entries_survive_a_crash_of_all_members(members: Members) -> None:
    proposed = commit(members, 5)
    for member in members.world.up_members:
        member.crash()
    members.start(*members.world.members)
    assert commit(members, 1)[0].term > proposed[0].term
    assert all(set(proposed) < set(entries) for entries in members.entries.values())


def test_a_snapshot_takes_the_place_of_dropped_entries(members: Members) -> None:
    world, log = members.world, members.log
    behind = next(member for member in world.up_members if not member.is_leader)
    behind.pause()
    world.isolate(behind.name)
    world.run(1000)
    dropped = propose(log, 1)[0]
    for _ in range(3):
        propose(log, 40)
        members.until(lambda: log.snapshot_index > log.last_index - 40)
    world.heal()
    behind.resume()
    members.until(lambda: all(member.machine.applied_index == log.last_index for member in world.up_members))
    assert dropped not in members.entries[behind.name]
    assert len({member.machine.digest() for member in world.up_members}) == 1
