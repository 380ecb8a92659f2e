"""
A workload for eventual maps with every merge strategy.

All replicas must converge without losing a flushed write, and without reviving anything whose removal was flushed.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator
from typing import Any, Final, NamedTuple, cast

from coordlib.api.base import Node
from coordlib.api.encoding.codec import decode_key, decode_value, encode_key
from coordlib.api.map_levels import MapLevels
from coordlib.api.maps.eventual import EventualMap
from coordlib.api.maps.eventual_contents import ContentsLoader
from coordlib.config.model import Tuning
from coordlib.eventual.clock import milliseconds_of, time_of
from coordlib.eventual.contents import Contents
from coordlib.eventual.replica import Replica
from coordlib.eventual.strategies import STRATEGIES
from coordlib.eventual.strategies.base import FOREVER_MS, Stamp, Strategy
from coordlib.eventual.strategies.causal import Causal
from coordlib.eventual.strategies.counter import CounterStrategy
from coordlib.eventual.strategies.last_writer_wins import LastWriterWins
from coordlib.node.etcd_log.eventual import rows_of
from coordlib.node.etcd_log.keyring import Keyring
from coordlib.node.etcd_log.layout import CLUSTER, REPLICA, Archive
from coordlib.operations.request import OpGen
from coordlib.testing.disk import SimulatedFileSystem
from coordlib.testing.simulation.choices import RandomStream
from coordlib.testing.simulation.client_process import ClientProcess
from coordlib.testing.simulation.member_process import MemberProcess
from coordlib.testing.simulation.world import Process
from tests.simulation.campaign.workloads.base import Outcome, Service, Task, Worker, WorkloadEnv
from tests.simulation.etcd import SimulatedEtcd

__all__ = ["EventualMaps"]

KEYS: Final = 4  # the number of keys in each map
FLUSH_SHARE: Final = 0.3
SEASON_MS: Final = 2000
"""
Each season has a few *seasonal* keys. One may be written in that season, and deleted in it or in the next two.

Much later, when its deletion may have been forgotten, it is written again. Nothing deletes it after that, so a lost
deletion or a revived value is still there at the end of the run.
"""
SEASONAL_SHARE: Final = 0.5
REUSE_AFTER_SEASONS: Final = (7, 12)  # for deletions that are remembered for 5 and for 15 seconds
TTL_SECONDS: Final = 2.0
MEMORY_MS_MIN: Final = 3_600_000
"""If deletions are remembered for less time than this, a process that was partitioned may lose its writes."""

MapKey = tuple[bytes, bytes]  # map and key


class _Node(NamedTuple):
    """A minimal stand-in for `Node`, which lets an eventual map run in a simulated process."""

    driver: ClientProcess
    shard_count: int = 1

    @property
    def map_levels(self) -> MapLevels:
        return MapLevels()

    @property
    def clock(self) -> Callable[[], int]:
        return self.driver.clock

    @property
    def request_timeout_ms(self) -> int:
        return self.driver.request_timeout_ms


class _Changes:
    """
    The changes that one process has made to counters and sets.

    Each set element is unique, and is only removed by the process that added it.
    """

    def __init__(self) -> None:
        self.adds = 0  # the number of counter increments
        self.added: dict[int, str] = {}  # element of a set -> its key
        self.removed: dict[int, str] = {}

    def copy(self) -> _Changes:
        other = _Changes()
        other.adds, other.added, other.removed = self.adds, self.added.copy(), self.removed.copy()
        return other


class _ImmediateLoader(ContentsLoader):
    def open(self, *, wait: bool = True) -> tuple[Replica, Contents]:
        replica = self.node.driver.replica
        contents = replica.open(self.name, self.resolve)
        contents.was_awaited = True
        return replica, contents


class _Map(EventualMap[Any, Any]):
    """An `EventualMap` that opens without waiting for a member's reply, because blocking would stall the simulation."""

    def __init__(self, node: Node, name: str, resolve: str | None) -> None:
        super().__init__(node, name, resolve)
        self._loader = _ImmediateLoader(node, self.name, self._resolve)


def _strategy(place: MapKey) -> Strategy:
    return STRATEGIES[place[0][0]]


class EventualMaps(Service):
    """
    Writes to eventual maps, and checks that no flushed write is missing from the final state.

    To check a write, the service merges it into the final state. If the state changes, the write was missing.

    Losing a flushed write is only acceptable if faults have destroyed every copy, both on disk and in the members'
    memory.
    """

    name = "eventual_maps"
    weight = 1.5

    def __init__(self, env: WorkloadEnv) -> None:
        super().__init__(env)
        self._written: dict[Worker, dict[MapKey, bytes]] = {}  # the states that each worker has written
        self._flushed: list[tuple[MapKey, bytes]] = []  # flushed writes that may not be on a disk yet
        self._safe: dict[MapKey, bytes] = {}
        self._changes: dict[Worker, _Changes] = {}  # for running workers only
        self._flushed_changes: dict[Worker, _Changes] = {}  # as of each worker's last flush, even if it has exited
        self._removed: set[int] = set()  # set elements that any process has removed, even without a flush
        self._adds = 0
        self._deleted_ms: dict[Worker, dict[MapKey, int]] = {}  # when each worker last deleted a last-writer-wins key
        self._flushed_deletions: set[tuple[MapKey, int]] = set()
        self._has_lost_writes = False  # whether faults may have destroyed every copy of a flushed write
        self._has_lost_disks = False
        self._disks: dict[str, SimulatedFileSystem] = {}
        memory_ms = min(tuning.eventual_memory_ms for tuning in env.world.tunings)
        self._forgets_deletions = memory_ms < MEMORY_MS_MIN
        self._is_short_of_space = any(
            tuning.eventual_size_bytes_max < Tuning().eventual_size_bytes_max for tuning in env.world.tunings
        )
        # Clocks may differ by up to half of the time for which deletions are remembered.
        self._are_clocks_right = 4 * env.world.clock.wall_offset_ms_max < memory_ms

    def begin(self, worker: Worker) -> None:
        stream = worker.stream(self.env, self.name)
        strategy = stream.choice(list(STRATEGIES.values()))
        map = _Map(cast(Node, _Node(worker.process)), strategy.name, strategy.name)
        is_seasonal = stream.random() < SEASONAL_SHARE and not self._is_short_of_space
        is_deletion = stream.random() < (0.5 if is_seasonal else 0.15)
        if is_seasonal:
            age = stream.choice((0, 1, 2) if is_deletion else (0, 0, *REUSE_AFTER_SEASONS))
            key = f"s{self.env.world.now // SEASON_MS - age}.{stream.randrange(KEYS)}"
        else:
            key = f"k{stream.randrange(KEYS)}"
            is_deletion &= strategy.name not in ("counter", "set")  # their totals are checked
        is_flushed = stream.random() < FLUSH_SHARE
        written = self._written.setdefault(worker, {})
        deleted_ms = self._deleted_ms.setdefault(worker, {})
        changes = self._changes.setdefault(worker, _Changes())

        def write_gen(_: Task) -> OpGen[dict[MapKey, bytes]]:
            replica, contents = map._loader.open()
            data = encode_key(key)
            before = contents.entries.get(data, (b"", 0))[0]
            if is_deletion:
                now_ms = replica.clock.now_ms()
                map.delete(key)
                if isinstance(strategy, LastWriterWins):
                    deleted_ms[contents.id, data] = now_ms
                    unseen = strategy.put(b"", Stamp(time_of(now_ms) - 1, run=0))
                    if strategy.is_live(strategy.merge(contents.entries.get(data, (b"", 0))[0], unseen)):
                        self.env.fail("eventual_maps", f"the deletion of {key} would lose to an earlier write")
            elif is_seasonal and strategy.name in ("counter", "set"):
                map.add(key, 1 + stream.randrange(1000))
            else:
                self._change(map, key, worker, stream)
            after = contents.entries.get(data, (b"", 0))[0]
            if before and contents.strategy.merge(before, after) != after:
                self.env.fail("eventual_maps", f"a write of {key} does not supersede the previous state")
            written[contents.id, data] = after
            if not is_flushed:
                return {}
            flushing, flushing_changes, flushing_deletions = dict(written), changes.copy(), dict(deleted_ms)
            yield from map._flush_gen(-1)
            self._flushed_changes[worker] = flushing_changes
            self._flushed_deletions.update(flushing_deletions.items())
            return flushing

        def ended(task: Task) -> None:
            if task.outcome is Outcome.DONE:
                for place, state in task.result.items():
                    if self._must_retain(place, state):
                        self._flushed.append((place, state))
                    if written.get(place) == state:
                        del written[place]  # once its tombstone is forgotten, it would look like a lost write
                if self._forgets_deletions and task.result:
                    self._update_safe_writes(None)  # while the disks still have the tombstones

        what = "delete" if is_deletion else "write"
        self.env.begin(worker, self.name, f"{what} {key} ({strategy.name})", write_gen, ended)

    def _change(self, map: _Map, key: str, worker: Worker, stream: RandomStream) -> None:
        value = self.env.new_value(f"{map.name} {key}", f"a write by {worker.name}")
        chance, strategy = stream.random(), map._loader.open()[1].strategy
        changes = self._changes[worker]
        if isinstance(strategy, CounterStrategy):
            map.add(key)  # raises QuotaExceeded if there is no room
            self._adds += 1
            changes.adds += 1
        elif strategy.name == "set":
            if chance < 0.4 and changes.added:
                element, key = changes.added.popitem()
                changes.removed[element] = key
                self._removed.add(element)
                map.discard(key, element)
            else:
                map.add(key, value)
                changes.added[value] = key
        elif strategy.name == "keep-all":
            map[key] = [value]
        elif strategy.name == "last-writer-wins":
            map.put(key, value, ttl=TTL_SECONDS if chance < 0.3 else None)
        else:
            map[key] = stream.randrange(1000)

    # -- what is safe ------------------------------------------------------------------------------------------------

    def member_started(self, member: MemberProcess) -> None:
        if self._disks.setdefault(member.name, member.fs) is not member.fs:
            self._has_lost_disks = True

    def _must_retain(self, place: MapKey, state: bytes) -> bool:
        """Return whether the replicas must keep this entry. They may discard expiring keys when short of space."""
        return bool(state) and not (self._is_short_of_space and _strategy(place).live_until_ms(state) < FOREVER_MS)

    def worker_ended(self, worker: Worker) -> None:
        self._written.pop(worker, None)
        self._deleted_ms.pop(worker, None)
        self._changes.pop(worker, None)

    def member_ended(self, member: MemberProcess) -> None:
        self._update_safe_writes(member)

    def _update_safe_writes(self, ended: Process | None) -> None:
        """
        Work out which flushed writes must survive until the end of the run.

        A write that has reached a disk must survive. If a write is neither on disk nor in the memory of a running
        member, the loss is attributed to an injected fault and is not reported.
        """
        world = self.env.world
        disks = [{place: state for place, (_, state) in disk.maps.items()} for disk in world.disks.values()]
        if world.etcd is not None:
            disks = [_stored_in_etcd(world.etcd)]
        running = [dict(_contents(member)) for member in world.up_members if member is not ended]
        left = []
        for place, state in self._flushed:
            if any(_includes(copy, place, state) for copy in disks):
                self._safe[place] = _strategy(place).merge(self._safe.get(place, b""), state)
            elif any(_includes(copy, place, state) for copy in running):
                left.append((place, state))
            else:
                self._has_lost_writes = True
        self._flushed = left

    # -- the end of the run --------------------------------------------------------------------------------------------

    def _copies(self) -> dict[str, dict[MapKey, bytes]]:
        """Return the contents of each running process's replica, by process name. Deleted keys are omitted."""
        processes = [process for process in self.env.world.processes.values() if process.is_up]
        return {
            process.name: {place: state for place, state in _contents(process) if _strategy(place).is_live(state)}
            for process in processes
        }

    @property
    def is_quiet(self) -> bool:
        copies = self._copies()
        members = [copies[name] for name in self.env.world.members if name in copies]
        everything = members[0] if members else {}
        return all(copy == everything for copy in members) and all(
            copy == {place: state for place, state in everything.items() if place[0] in process.replica.maps}
            for name, copy in copies.items()
            if (process := self.env.world.processes[name])
        )

    def describe(self) -> str:
        copies = self._copies()
        places = {place for copy in copies.values() for place in copy}
        different = {
            place: {name: copy.get(place, b"")[:20].hex() for name, copy in copies.items()}
            for place in places
            if len({copy.get(place) for copy in copies.values()}) > 1
        }
        return f"the copies of eventual maps do not become equal: {different}"

    def judge(self) -> None:
        self._update_safe_writes(None)
        if self._has_lost_disks:
            return
        final = dict(_contents(self.env.world.up_members[0]))
        safe = {**self._safe}
        for place, state in self._flushed:
            safe[place] = _strategy(place).merge(safe.get(place, b""), state)
        for place, state in safe.items():
            found = final.get(place, b"")
            if self._are_clocks_right and _has_revived(_strategy(place), found, state):
                self._fail(place, "has come back after its deletion", found, state)
        if self._has_lost_writes:
            return
        for place, state in safe.items():
            strategy, found = _strategy(place), final.get(place, b"")
            if strategy.is_live(state) and not self._forgets_deletions and strategy.merge(found, state) != found:
                self._fail(place, "has lost a safe write", found, state)
        if self._are_clocks_right and not self._is_short_of_space:
            self._judge_deletions(final)
        self._judge_counters_and_sets({place: state for place, state in final.items() if not _is_seasonal(place)})

    def _judge_deletions(self, final: dict[MapKey, bytes]) -> None:
        """Check that each flushed deletion has beaten the earlier writes, whether or not its process had seen them."""
        for place, deleted_ms in sorted(self._flushed_deletions):
            strategy, found = _strategy(place), final.get(place, b"")
            if strategy.is_live(found) and milliseconds_of(strategy.time(found)) < deleted_ms:
                self.env.fail("eventual_maps", f"{place} is {found!r}, which is before its deletion at {deleted_ms}")

    def _judge_counters_and_sets(self, final: dict[MapKey, bytes]) -> None:
        known = {**self._flushed_changes, **self._changes}
        counters = [(place, state) for place, state in final.items() if isinstance(_strategy(place), CounterStrategy)]
        total = sum(CounterStrategy().value(state) for _, state in counters)
        if not 0 <= total <= self._adds:
            self.env.fail("eventual_maps", f"the counters have the sum {total} after {self._adds} adds")
        if self._forgets_deletions:
            return
        safe = sum(changes.adds for changes in known.values())
        if total < safe:
            self.env.fail("eventual_maps", f"the counters have the sum {total}, but {safe} adds were safe")
        elements = {
            decode_value(value)
            for place, state in final.items()
            if isinstance(strategy := _strategy(place), Causal) and strategy.name == "set"
            for value in strategy.values(state)
        }
        for worker, changes in known.items():
            lost = changes.added.keys() - self._removed - elements
            back = changes.removed.keys() & elements
            if lost or back:
                what = f"lost the elements {lost}, and elements {back} are there although it had removed them"
                self.env.fail("eventual_maps", f"{worker.name} has {what}")

    def _fail(self, place: MapKey, what: str, found: bytes, state: bytes) -> None:
        self.env.fail("eventual_maps", f"{place} {what}: it is {found!r}, and had {state!r}")


def _is_seasonal(place: MapKey) -> bool:
    _, key = place
    return decode_key(key).startswith("s")


def _has_revived(strategy: Strategy, found: bytes, safe: bytes) -> bool:
    """Return True if `found` has a value, an element or a tally that the state `safe` has removed."""
    if not strategy.is_live(found):
        return False
    merged = strategy.merge(found, safe)
    if isinstance(strategy, Causal):
        # "max" and "min" show only their winner, so read all the values as a set would.
        return bool(set(Causal("set").values(found)) - set(Causal("set").values(merged)))
    if isinstance(strategy, CounterStrategy):
        return strategy.value(merged) < strategy.value(found)  # all amounts are positive
    return not strategy.is_live(safe) and merged == safe


def _contents(process: Process) -> Iterator[tuple[MapKey, bytes]]:
    for id, contents in process.replica.maps.items():
        for key, (state, _) in contents.entries.items():
            yield (id, key), state


def _stored_in_etcd(etcd: SimulatedEtcd) -> dict[MapKey, bytes]:
    blocks: list[bytes] = []
    if REPLICA in etcd.values:
        keyring = Keyring(etcd.keys, bytes)
        keyring.read(etcd.values[CLUSTER])
        archive = Archive(REPLICA, keyring)
        archive.load_label(etcd.values[REPLICA])
        etcd.run(archive.read_gen(blocks.append))
    return {(id, key): state for block in blocks for id, key, state in rows_of(block)}


def _includes(copy: dict[MapKey, bytes], place: MapKey, state: bytes) -> bool:
    found = copy.get(place, b"")
    return bool(found) and _strategy(place).merge(found, state) == found
