"""Eventual maps with every strategy: all copies become equal, and nothing is lost that was safe."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from typing import Any, Final, NamedTuple, cast

from coordlib.api.base import Node
from coordlib.api.encoding.codec import decode_value, encode_key
from coordlib.api.maps.eventual import EventualMap
from coordlib.config.model import Tuning
from coordlib.eventual.replica import Contents, Replica
from coordlib.eventual.strategies import FOREVER_MS, STRATEGIES, Causal, CounterStrategy, Strategy
from coordlib.node.etcd_log.eventual import rows_of
from coordlib.node.etcd_log.keyring import Keyring
from coordlib.node.etcd_log.layout import CLUSTER, REPLICA, Archive
from coordlib.operations.request import OpGen
from coordlib.testing.disk import SimulatedFileSystem
from coordlib.testing.simulation.choices import RandomStream
from coordlib.testing.simulation.processes import ClientProcess, MemberProcess, Process
from tests.simulation.campaign.workloads.base import Outcome, Service, Site, Task, Worker
from tests.simulation.etcd import SimulatedEtcd

__all__ = ["EventualMaps"]

KEYS: Final = 4  # of each map
FLUSH_SHARE: Final = 0.3
TTL_SECONDS: Final = 2.0
MEMORY_MS_MIN: Final = 3_600_000
"""If deletions are remembered for less, a process that was cut off may lose what it had written."""

Place = tuple[bytes, bytes]  # map and key


class _Node(NamedTuple):
    """A process, as the handles of eventual maps use it."""

    driver: ClientProcess
    shard_count: int = 1

    @property
    def clock(self) -> Callable[[], int]:
        return self.driver.clock

    @property
    def request_timeout_ms(self) -> int:
        return self.driver.request_timeout_ms


class _Facts:
    """What a process knows to have done: each element is new, and only the process that has added it removes it."""

    def __init__(self) -> None:
        self.adds = 0  # to counters
        self.added: dict[int, str] = {}  # element of a set -> its key
        self.removed: dict[int, str] = {}

    def copy(self) -> _Facts:
        other = _Facts()
        other.adds, other.added, other.removed = self.adds, self.added.copy(), self.removed.copy()
        return other


class _Map(EventualMap[Any, Any]):
    """A handle that does not wait for the first answer of a member: the simulated time would stand still."""

    def _open(self) -> tuple[Replica, Contents]:
        replica = self._node.driver.replica
        return replica, replica.open(self.name, self._resolve)


def _strategy(place: Place) -> Strategy:
    return STRATEGIES[place[0][0]]


class EventualMaps(Service):
    """
    The state of a key at the end must contain every state that was safe, whatever the strategy: merging them changes
    nothing.

    A flushed write is safe while a running member or a disk has it.
    """

    name = "eventual_maps"
    weight = 1.5

    def __init__(self, site: Site) -> None:
        super().__init__(site)
        self._written: dict[Worker, dict[Place, bytes]] = {}  # and not flushed
        self._flushed: list[tuple[Place, bytes]] = []  # and perhaps on no disk yet
        self._safe: dict[Place, bytes] = {}
        self._facts: dict[Worker, _Facts] = {}  # of running processes
        self._flushed_facts: dict[Worker, _Facts] = {}  # that were safe, of all
        self._removed: set[int] = set()  # elements, perhaps only in a process that has ended since
        self._adds = 0
        self._has_lost = False  # a write that was safe: with all processes that had it, or with a disk
        self._disks: dict[str, SimulatedFileSystem] = {}
        memory_ms = min(tuning.eventual_memory_ms for tuning in site.world.tunings)
        self._forgets = memory_ms < MEMORY_MS_MIN
        self._is_crowded = any(
            tuning.eventual_size_bytes_max < Tuning().eventual_size_bytes_max for tuning in site.world.tunings
        )
        # While deletions are remembered, clocks may differ by half of that time.
        self._are_clocks_right = 4 * site.world.clock.wall_offset_ms_max < memory_ms

    def begin(self, worker: Worker) -> None:
        stream = worker.stream(self.site, self.name)
        strategy = stream.choice(list(STRATEGIES.values()))
        map = _Map(cast(Node, _Node(worker.process)), strategy.name, strategy.name)
        key = f"k{stream.randrange(KEYS)}"
        is_flushed = stream.random() < FLUSH_SHARE
        written = self._written.setdefault(worker, {})

        def write_gen(_: Task) -> OpGen[dict[Place, bytes]]:
            contents, data = map._open()[1], encode_key(key)
            before = contents.entries.get(data, (b"", 0))[0]
            self._change(map, key, worker, stream)
            after = contents.entries.get(data, (b"", 0))[0]
            if before and contents.strategy.merge(before, after) != after:
                self.site.broken("eventual_maps", f"a write of {key} does not win over what it has seen")
            written[contents.id, data] = after
            if not is_flushed:
                return {}
            flushing, facts = dict(written), self._facts[worker].copy()
            yield from map._flush_gen(-1)
            self._flushed_facts[worker] = facts
            return flushing

        def ended(task: Task) -> None:
            if task.outcome is Outcome.DONE:
                self._flushed += [(place, state) for place, state in task.result.items() if self._lasts(place, state)]

        self.site.begin(worker, self.name, f"write {key} ({strategy.name})", write_gen, ended)

    def _change(self, map: _Map, key: str, worker: Worker, stream: RandomStream) -> None:
        value = self.site.new_value(f"{map.name} {key}", f"a write by {worker.name}")
        chance, strategy = stream.random(), map._open()[1].strategy
        facts = self._facts.setdefault(worker, _Facts())
        if isinstance(strategy, CounterStrategy):
            map.add(key)  # raises QuotaExceeded if there is no room
            self._adds += 1
            facts.adds += 1
        elif strategy.name == "set":
            if chance < 0.4 and facts.added:
                element, key = facts.added.popitem()
                facts.removed[element] = key
                self._removed.add(element)
                map.discard(key, element)
            else:
                map.add(key, value)
                facts.added[value] = key
        elif chance < 0.15:
            map.delete(key)
        elif strategy.name == "keep-all":
            map[key] = [value]
        elif strategy.name == "last-writer-wins":
            map.put(key, value, ttl=TTL_SECONDS if chance < 0.3 else None)
        else:
            map[key] = stream.randrange(1000)

    # -- what is safe ------------------------------------------------------------------------------------------------

    def member_started(self, member: MemberProcess) -> None:
        if self._disks.setdefault(member.name, member.fs) is not member.fs:
            self._has_lost = True  # an operator has replaced it by an old copy

    def _lasts(self, place: Place, state: bytes) -> bool:
        """Whether the replicas must remember a state. With little room they forget expired keys."""
        return bool(state) and not (self._is_crowded and _strategy(place).last_ms(state) < FOREVER_MS)

    def worker_ended(self, worker: Worker) -> None:
        self._written.pop(worker, None)
        self._facts.pop(worker, None)

    def member_ended(self, member: MemberProcess) -> None:
        self._look(member)

    def _look(self, ended: Process | None) -> None:
        """Note which flushed writes are on a disk, and drop those that no process has any more."""
        world = self.site.world
        disks = [{place: state for place, (_, state) in disk.maps.items()} for disk in world.disks.values()]
        if world.etcd is not None:
            disks = [_stored(world.etcd)]
        running = [dict(_contents(member)) for member in world.up_members if member is not ended]
        left = []
        for place, state in self._flushed:
            if any(_has(copy, place, state) for copy in disks):
                self._safe[place] = _strategy(place).merge(self._safe.get(place, b""), state)
            elif any(_has(copy, place, state) for copy in running):
                left.append((place, state))
            else:
                self._has_lost = True
        self._flushed = left

    # -- the end -----------------------------------------------------------------------------------------------------

    def _copies(self) -> dict[str, dict[Place, bytes]]:
        """The keys that each running process shows."""
        processes = [process for process in self.site.world.processes.values() if process.is_up]
        return {
            process.name: {place: state for place, state in _contents(process) if _strategy(place).is_live(state)}
            for process in processes
        }

    @property
    def is_quiet(self) -> bool:
        copies = self._copies()
        members = [copies[name] for name in self.site.world.members if name in copies]
        everything = members[0] if members else {}
        return all(copy == everything for copy in members) and all(
            copy == {place: state for place, state in everything.items() if place[0] in process.replica.maps}
            for name, copy in copies.items()
            if (process := self.site.world.processes[name])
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
        self._look(None)
        if self._has_lost:
            return
        final = dict(_contents(self.site.world.up_members[0]))
        safe = {**self._safe}
        for place, state in self._flushed:
            safe[place] = _strategy(place).merge(safe.get(place, b""), state)
        for place, state in safe.items():
            strategy, found = _strategy(place), final.get(place, b"")
            if strategy.is_live(state):
                if not self._forgets and strategy.merge(found, state) != found:
                    self._broken(place, "has lost a safe write", found, state)
            elif self._are_clocks_right and found and strategy.is_live(found) and strategy.merge(state, found) == state:
                self._broken(place, "has come back after its deletion", found, state)
        self._judge_facts(final)

    def _judge_facts(self, final: dict[Place, bytes]) -> None:
        known = {**self._flushed_facts, **self._facts}
        counters = [(place, state) for place, state in final.items() if isinstance(_strategy(place), CounterStrategy)]
        total = sum(CounterStrategy().value(state) for _, state in counters)
        if not 0 <= total <= self._adds:
            self.site.broken("eventual_maps", f"the counters have the sum {total} after {self._adds} adds")
        if self._forgets:
            return
        safe = sum(facts.adds for facts in known.values())
        if total < safe:
            self.site.broken("eventual_maps", f"the counters have the sum {total}, and {safe} adds were safe")
        elements = {
            decode_value(value)
            for place, state in final.items()
            if isinstance(strategy := _strategy(place), Causal) and strategy.name == "set"
            for value in strategy.values(state)
        }
        for worker, facts in known.items():
            lost = facts.added.keys() - self._removed - elements
            back = facts.removed.keys() & elements
            if lost or back:
                what = f"lost the elements {lost}, and elements {back} are there although it had removed them"
                self.site.broken("eventual_maps", f"{worker.name} has {what}")

    def _broken(self, place: Place, what: str, found: bytes, state: bytes) -> None:
        self.site.broken("eventual_maps", f"{place} {what}: it is {found!r}, and had {state!r}")


def _contents(process: Process) -> Iterator[tuple[Place, bytes]]:
    for id, contents in process.replica.maps.items():
        for key, (state, _) in contents.entries.items():
            yield (id, key), state


def _stored(etcd: SimulatedEtcd) -> dict[Place, bytes]:
    blocks: list[bytes] = []
    if REPLICA in etcd.values:
        keyring = Keyring(etcd.keys, bytes)
        keyring.read(etcd.values[CLUSTER])
        archive = Archive(REPLICA, keyring)
        archive.take(etcd.values[REPLICA])
        etcd.run(archive.read_gen(blocks.append))
    return {(id, key): state for block in blocks for id, key, state in rows_of(block)}


def _has(copy: dict[Place, bytes], place: Place, state: bytes) -> bool:
    found = copy.get(place, b"")
    return bool(found) and _strategy(place).merge(found, state) == found
