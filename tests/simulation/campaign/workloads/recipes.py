"""A workload for the coordination recipes: groups, elections, barriers, latches and `once_per`."""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from itertools import count, pairwise
from threading import BrokenBarrierError
from typing import Any, Final

from coordlib.api.encoding.codec import decode_value
from coordlib.api.locks.holds import context_holds
from coordlib.api.recipes.barriers import _BarrierBase, _parties_of
from coordlib.api.recipes.elections import Campaign, Election
from coordlib.api.recipes.groups import _GroupBase
from coordlib.api.recipes.latches import _LatchBase
from coordlib.api.recipes.once_per import once_per_gen
from coordlib.api.recipes.prefixes import KeyPrefix
from coordlib.machine.commands import Part
from coordlib.operations.request import OpGen, Pause
from coordlib.testing.simulation.choices import RandomStream
from tests.simulation.campaign.workloads.base import Outcome, Service, Task, Worker, WorkloadEnv
from tests.simulation.checks.key_expiry import min_lifetime_ms
from tests.simulation.checks.map_model import MapKey, MapModel

__all__ = ["Recipes"]

NAME: Final = "meeting"
PARTIES: Final = 3
PERIOD_MS: Final = 700
ATTEMPTS_MAX: Final = 60  # the final read polls once a second, at most this many times


class _NodeAdapter:
    """Adapts a simulated process to the node interface that the recipes use."""

    def __init__(self, worker: Worker) -> None:
        self.driver = worker.process
        self._parts: dict[object, Any] = {}

    def __getattr__(self, name: str) -> Any:
        return getattr(self.driver, name)

    def component(self, kind: Callable[[Any], Any]) -> Any:
        return self._parts.setdefault(kind, kind(self))


class _SlowPrefix(KeyPrefix):
    """A `KeyPrefix` that delays every write, like a thread that is paused between reading and writing."""

    def write_gen(self, changes: Mapping[str, bytes | None], conditions: Sequence[Part] = ()) -> OpGen[bool]:
        yield Pause(0.2)
        return (yield from super().write_gen(changes, conditions))


class Recipes(Service):
    """
    Exercises the recipes, and checks that:

    * Each round of the barrier releases three parties with distinct indexes, and none of them sees a broken barrier.
    * An election never announces a leader whose fencing token is lower than the previous leader's.
    * A latch opens only after it has been counted down enough times. Calls with the same `part` count only once.
    * Two successful calls of `once_per` are at least a period apart.
    * A failed join does not leave a member in the group.
    * At the end, the group contains exactly the live members, there is no leader, and no party waits at the barrier.
    """

    name = "recipes"
    weight = 1.0

    def __init__(self, env: WorkloadEnv) -> None:
        super().__init__(env)
        self._numbers = count()
        self._groups: dict[Worker, _GroupBase] = {}
        self._joining: dict[Worker, Task] = {}
        self._failed_joins: dict[MapKey, Task] = {}
        self._parties: dict[str, int | None] = {}  # party -> its index, or None if the barrier broke
        self._parts: list[set[str]] = [set()]  # for each latch, the parts that have started to count down
        self._wins: list[tuple[int, int]] = []  # the start and end times of each successful `once_per`
        self._mismatch = ""

    def worker_started(self, worker: Worker) -> None:
        node: Any = _NodeAdapter(worker)
        self._groups[worker] = _GroupBase(node, NAME)

    def worker_ended(self, worker: Worker) -> None:
        del self._groups[worker]

    def begin(self, worker: Worker) -> None:
        stream = worker.stream(self.env, self.name)
        if stream.random() < 0.3:
            self._change_group(worker, stream)
            return
        barrier = self._barrier_gen
        make = stream.choice((barrier, barrier, self._election_gen, self._latch_gen, self._period_gen))
        for _ in range(stream.randint(1, 4)):  # bugs in the recipes only show with concurrent callers
            self.env.begin(worker, self.name, make.__name__, make(worker, stream), lambda _: None)

    def _change_group(self, worker: Worker, stream: RandomStream) -> None:
        if worker in self._joining and self._joining[worker].outcome is Outcome.OPEN:
            return  # only one thread at a time may use the group object
        self._check_failed_joins()
        group, member = self._groups[worker], f"{worker.name}-{next(self._numbers)}"
        operation = group._leave_gen() if stream.random() < 0.3 else group._join_gen(None, member, member)

        def ended(task: Task) -> None:
            if task.error is not None and group.member != member:
                self._failed_joins[group._prefix.place(f"{member}.0")] = task

        task = self._joining[worker] = self.env.begin(worker, self.name, "group", lambda _: operation, ended)
        if self.env.load.share_cancelled and stream.random() < 0.3:
            self.env.world.after(stream.choice((1, 5)), task.cancel)

    def _check_failed_joins(self) -> None:
        contents = self.env.contents
        for place, task in self._failed_joins.items():
            if contents.value(*place) and all(request.reply for request in task.detached):
                self.env.fail("presence", f"{task} has failed, but its member is in the group")

    def _election_gen(self, worker: Worker, stream: RandomStream) -> OpGen[None]:
        node = self._groups[worker]._node
        election = Election(node, NAME, "elected")
        campaign = Campaign(election._candidate, election._spec, 2.0, None, context_holds)
        yield from campaign.acquire_gen()
        try:
            yield Pause(stream.choice((0.01, 0.3)))
        finally:
            yield from campaign.release_gen()
        yield Pause(stream.choice((0.1, 2.0)))
        yield from campaign.proclaim_gen("late")  # like a leader that was paused

    def _barrier_gen(self, worker: Worker, stream: RandomStream) -> OpGen[None]:
        barrier = _BarrierBase(worker.process, NAME, PARTIES)
        if stream.random() < 0.5:
            barrier._prefix = _SlowPrefix(worker.process, "barrier", NAME)
        party = f"party-{next(self._numbers)}"
        if stream.random() < 0.15:
            yield Pause(stream.choice((0.001, 0.01, 0.1)))
            yield from stream.choice((barrier._abort_gen, barrier._reset_gen))()
        try:
            self._parties[party] = yield from barrier._wait_gen(party, stream.choice((0, 0, 0.1, 3, 3, 3)))
            self.env.marks.hit("barrier_passed")
        except BrokenBarrierError:
            self._parties[party] = None
            self.env.marks.hit("barrier_broken")
            if (yield from barrier._is_broken_gen()):
                yield from barrier._reset_gen()

    def _latch_gen(self, worker: Worker, stream: RandomStream) -> OpGen[None]:
        latch, parts = _LatchBase(worker.process, str(len(self._parts)), PARTIES), self._parts[-1]
        part = stream.choice("abcd")
        parts.add(part)
        if len(parts) == PARTIES:
            self._parts.append(set())
        yield from latch._count_down_gen(part)
        if (yield from latch._wait_gen(1.0)) and len(parts) < PARTIES:
            self.env.fail("latch", f"{latch} is open after the parts {sorted(parts)}")

    def _period_gen(self, worker: Worker, stream: RandomStream) -> OpGen[None]:
        world = self.env.world
        began_ms = world.now
        if (yield from once_per_gen(worker.process, NAME, PERIOD_MS / 1000)):
            now_ms = world.now
            for other in self._wins:
                if now_ms - min(began_ms, other[0]) < min_lifetime_ms(world, PERIOD_MS):
                    self.env.fail("once per", f"two callers have won, within {other} and {began_ms, now_ms}")
            self._wins.append((began_ms, now_ms))

    def read_back(self, worker: Worker, client: str) -> OpGen[None]:
        group, self._election, self._barrier = [
            KeyPrefix(worker.process, kind, NAME) for kind in ("group", "election", "barrier")
        ]
        for _ in range(ATTEMPTS_MAX):
            _, members = yield from group.read_gen()
            _, leaders = yield from self._election.read_gen()
            _, parties = yield from self._barrier.read_gen()
            found = sorted(decode_value(value)[0] for value in members.values())
            joined = sorted(each.member for each in self._groups.values() if each.member)
            if found == joined and not leaders and not _parties_of(parties):
                self._mismatch = ""
                return
            self._mismatch = f"members: {found}, expected {joined}; leaders: {leaders}; parties: {parties}"
            yield Pause(1.0)

    def judge(self) -> None:
        if self._mismatch:
            self.env.fail("presence", self._mismatch)
        contents = self.env.contents
        announced = contents.changes_of(self._election.place("leader"))
        tokens = [decode_value(value)[1] for _, value in announced if value is not None]
        if any(later < earlier for earlier, later in pairwise(tokens)):
            self.env.fail("election", f"leaders were announced with the tokens {tokens}")
        self._judge_barrier(contents)

    def _judge_barrier(self, contents: MapModel) -> None:
        prefix = self._barrier
        marks = contents.changes_of(prefix.place("passed"))
        rounds: dict[int, list[str]] = {revision: [] for revision, value in marks if value is not None}
        for revision, key, value, _ in contents.changes(prefix.map, prefix.span, 0, contents.revision):
            if value is None and revision in rounds:
                rounds[revision].append(prefix.item_of(key))
        results = dict(self._parties)
        for revision, parties in rounds.items():
            known = [results.pop(party) for party in parties if party in results]
            if len(parties) != PARTIES or len(set(known) & set(range(PARTIES))) != len(known):
                self.env.fail("barrier", f"entry {revision} lets {parties} pass, and they got {known}")
        for party, result in results.items():
            if result is not None:
                self.env.fail("barrier", f"{party} has passed, but it was in no round")
