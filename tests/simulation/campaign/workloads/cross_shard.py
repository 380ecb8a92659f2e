"""
A workload for sharded clusters, written as ordinary threaded code.

It checks the guarantees that involve several shards:

* All processes agree on which shard holds a given object, even if they have only just started.
* Objects can be used together if their names contain the same tag, such as `{order-1}`. For example, a lock can guard a
  map, and a transaction can write to both a map and a stream.
* An atomic operation is refused if its objects have different tags.
* A subscription returns every event from every shard exactly once, and keeps each stream's events in order. It can be
  resumed after any event.
* Each acknowledged update to an aggregate is applied exactly once.
* A projection computes the same totals as the aggregates, even though all processes run the projection at once.
* A key with a TTL expires on time.
* A transaction that writes to a shard and to a database commits in both or in neither. This must hold after a crash,
  when the recovery agent does not know which shard was used. It must also hold if the caller has a lock on another
  shard.
* The same goes for a service that the transaction calls. Shard 0 relays its calls, whichever shard makes the decision.
"""

from __future__ import annotations

import itertools
import threading
import time
from collections import Counter
from collections.abc import Callable
from contextlib import nullcontext, suppress
from typing import Any, Final, NoReturn
from uuid import UUID

from coordlib.api.cluster.cluster import Cluster
from coordlib.api.consumers.projections import Projection
from coordlib.api.maps.map import Map
from coordlib.api.streams.aggregates import Aggregate
from coordlib.api.streams.event_decorator import event as declare
from coordlib.api.streams.events import Event
from coordlib.errors import DefiniteError, IndeterminateError, LockLost, NoQuorum, UsageError
from coordlib.sharding import shard_of, tag_of
from coordlib.testing.simulation.client_process import ClientProcess
from coordlib.testing.simulation.world import World
from coordlib.txn.branches import Resource, Vote
from tests.simulation.campaign.workloads import STEPS_MAX
from tests.simulation.campaign.workloads.bank_stores import Book, BookBranch, Connection, Part
from tests.simulation.campaign.workloads.base import WorkloadEnv
from tests.simulation.campaign.workloads.expiring_keys import TTLS_MS
from tests.simulation.campaign.workloads.load import Load
from tests.simulation.checks.key_expiry import KeyExpiryChecker
from tests.simulation.checks.marks import Marks
from tests.support.linearizability import Verdict, check
from tests.support.linearizability.history import HistoryWriter

__all__ = ["CrossShardWorkload"]

TAGS: Final = tuple(f"{{order-{number}}}" for number in range(6))
THREADS: Final = 3
PAUSE_SECONDS_MAX: Final = 2.0
FLAKY_SHARE: Final = 0.1  # share of database requests that fail
CRASH_SHARE: Final = 0.2  # share of transactions whose process crashes


class _Database(Connection, Resource[Part]):
    def __init__(self, book: Book, process: ClientProcess) -> None:
        super().__init__(book, process.chance, FLAKY_SHARE)
        self.process = process

    def begin(self, gtid: bytes, bqual: bytes, remaining_s: object) -> _Branch:
        return _Branch(self, self.book.begin(gtid, bqual))


class _Branch(BookBranch):
    resource: _Database

    def prepare(self) -> Vote:
        """Prepare the branch. Sometimes schedule a process crash for around the time of the commit decision."""
        process = self.resource.process
        if process.chance.random() < CRASH_SHARE:
            process.world.after(process.chance.choice((0, 1, 2, 5, 10)), process.crash)
        return super().prepare()


class Till(Aggregate):
    total: int = 0

    @declare
    def paid(self, amount: int) -> None:
        self.total += amount


def _add_up(event: Event, totals: Map) -> None:
    totals[event.stream] = totals.get(event.stream, 0) + event.data.amount


def _totals(cluster: Cluster) -> Projection:
    return cluster.projection("totals", {Till.paid: _add_up}, into=cluster.map("totals"))


class CrossShardWorkload:
    """
    The applications of a sharded run, and their checks.

    Run `work` in each application. At the end, call `stop`, run `read_back` in a new application, and call `judge`.
    """

    def __init__(
        self,
        world: World,
        load: Load,
        history: HistoryWriter,
        marks: Marks,
        ttls: list[KeyExpiryChecker],
        is_committed: Callable[[bytes], bool],
    ) -> None:
        self._is_committed = is_committed
        self._ttls = ttls  # one per shard
        self.operations = 0
        self.is_read = False
        self._env = WorkloadEnv(world, load, history=history, marks=marks)
        self._chance = world.choices.stream("shop")
        self._book = Book(self, "database", accounts=0)  # each order adds its own account
        self._stock = Book(self, "stock", accounts=0)  # likewise, if the order calls the service
        self._working: list[ClientProcess] = []  # one entry per running thread
        self._counts: Counter[str] = Counter()  # tag -> the highest acknowledged count
        self._reported: dict[str, bool] = {}  # order -> whether its caller was told that it committed
        self._numbers = itertools.count()
        self._in_maps: list[Any] = []
        self._in_streams: list[str] = []
        self._begun: Counter[str] = Counter()  # payments that were not refused, by tag
        self._paid: Counter[str] = Counter()  # acknowledged payments, by tag

    # -- the `StoreObserver` protocol

    def fail(self, check: str, message: str) -> NoReturn:
        self._env.fail(check, message)

    def hit(self, mark: str) -> None:
        self._env.marks.hit(f"shards_{mark}")

    def check_finish(self, part: Part, commit: bool) -> None:
        if commit and not self._is_committed(part.gtid):
            # Raise outside the application, where the commit protocol would treat the error as a database's.
            self._env.world.after(0, self.fail, "early commit", f"told to commit before the decision: {part}")

    # -- applications

    def work(self, cluster: Cluster, process: ClientProcess) -> None:
        database = cluster.resource(_Database(self._book, process))
        stock = cluster.resource(_Database(self._stock, process))

        @cluster.participant("stock")
        class StockService:
            def take(self, order: str) -> None:
                cluster.current_transaction().enlist(stock).add(order, 1)

        def order(cluster: Cluster, tag: str) -> None:
            number = next(self._numbers)
            with cluster.lock(f"clerk-{number}", timeout=1) if number % 2 else nullcontext():
                self._order(cluster, tag, database)

        def repeat() -> None:
            actions = (
                self._put,
                self._put,
                self._get,
                self._get,
                self._increment,
                self._mix_tags,
                self._put_with_ttl,
                self._pay,
                order,
                order,
            )
            while not self._env.is_stopped:
                with suppress(IndeterminateError, LockLost):
                    with suppress(DefiniteError):
                        self._chance.choice(actions)(cluster, self._chance.choice(TAGS))
                    self.operations += 1
                time.sleep(self._chance.uniform(0, PAUSE_SECONDS_MAX))
            self._working.remove(process)

        for _ in range(THREADS):
            self._working.append(process)
            threading.Thread(target=repeat).start()

        threading.Thread(target=self._follow, args=(cluster,), daemon=True).start()
        _totals(cluster).start()
        with suppress(DefiniteError, IndeterminateError):
            cluster.host_services()

    def _follow(self, cluster: Cluster, count: int = -1) -> None:
        """
        Check that a subscription delivers events in order, even if it is frequently closed and resumed.

        Stop after `count` events. By default, run forever.
        """
        versions: Counter[str] = Counter()
        events = cluster.subscribe(after=0)
        while versions.total() != count:
            try:
                event = next(events)
            except NoQuorum:
                continue
            versions[event.stream] += 1
            if event.version != versions[event.stream]:
                self.fail("subscription", f"{event} came instead of version {versions[event.stream]}")
            if event.version % 2:
                events.close()
                events = cluster.subscribe(after=event.position)

    def _put(self, cluster: Cluster, tag: str) -> None:
        env = self._env
        value = env.new_value(tag, "a put")
        token = env.history.invoke(f"put {value}", "put", tag, value, env.time_ns())
        try:
            cluster.map(tag).put("value", value)
        except DefiniteError:
            env.history.fail(token, env.time_ns())
            raise
        env.history.ok(token, None, env.time_ns())

    def _put_with_ttl(self, cluster: Cluster, tag: str) -> None:
        name, key = f"{tag}-leases", f"lease-{next(self._numbers)}"
        ttl_ms = self._chance.choice(TTLS_MS)
        self._ttls[shard_of(tag_of(name), len(self._ttls))].writing(name, key, ttl_ms)
        cluster.map(name).add(key, ttl=ttl_ms / 1000)

    def _get(self, cluster: Cluster, tag: str) -> None:
        env, begin_ns = self._env, self._env.time_ns()
        value = cluster.map(tag).get("value")
        env.history.ok(env.history.invoke(f"get {begin_ns}", "get", tag, None, begin_ns), value, env.time_ns())

    def _increment(self, cluster: Cluster, tag: str) -> None:
        name = f"counts-{tag}"
        with cluster.lock(f"lock-{tag}", timeout=1) as grant:
            before = self._counts[tag]
            count = cluster.map(name).get("count", 0) + 1
            cluster.map(name, consistency="sequential").put("count", count, guard=grant)
            self._counts[tag] = max(count, self._counts[tag])
            seen = cluster.map(name, consistency="sequential").get("count", 0)
            if not before < count <= seen:
                self.fail("counters", f"{name} was {before}, then a holder wrote {count}, and read {seen}")

    def _pay(self, cluster: Cluster, tag: str) -> None:
        self._begun[tag] += 1
        try:
            cluster.aggregates(Till, snapshot_every=3).update(tag, lambda till: till.paid(1))
        except DefiniteError:
            self._begun[tag] -= 1
            raise
        self._paid[tag] += 1

    def _mix_tags(self, cluster: Cluster, tag: str) -> None:
        other = self._chance.choice([each for each in TAGS if each != tag])
        with suppress(UsageError):
            if self._chance.random() < 0.5:
                with cluster.transaction():
                    cluster.map(tag)["mixed"] = cluster.map(other)["mixed"] = True
            else:
                with cluster.multilock([tag, other], timeout=1):
                    pass
            self.fail("one tag", f"one atomic step has used {tag} and {other}")
        self.hit("step_refused")

    def _order(self, cluster: Cluster, tag: str, database: _Database) -> None:
        number = len(self._book.accounts)
        order = f"{tag}-{number}"
        self._book.accounts[order] = 0
        try:
            with cluster.transaction(timeout=3) as transaction:
                transaction.enlist(database).add(order, 1)
                if number % 4:
                    self._stock.accounts[order] = 0
                    cluster.service("stock").take(order)
                cluster.map(f"{tag}-orders")[order] = True
                cluster.stream(f"{tag}-events").append(("Placed", {"order": order}), id=UUID(int=number))
        except DefiniteError:
            self._reported[order] = False
            raise
        self._reported[order] = True

    # -- the end of the run

    def stop(self) -> None:
        self._env.is_stopped = True

    def describe(self) -> str:
        """Describe the unfinished work, or return "" if there is none."""
        texts = [f"{process.name} is still working" for process in self._working if process.is_up]
        return "; ".join([*texts, *map(str, self._book.prepared.values()), *map(str, self._stock.prepared.values())])

    def read_back(self, cluster: Cluster, _: ClientProcess) -> None:
        while self.describe():
            time.sleep(0.1)
        while not self.is_read:
            with suppress(DefiniteError, IndeterminateError):
                for tag in TAGS:
                    self._get(cluster, tag)
                self._in_maps = [order for tag in TAGS for order in cluster.map(f"{tag}-orders")]
                self._in_streams = [
                    event.data["order"] for tag in TAGS for event in cluster.stream(f"{tag}-events").read()
                ]
                count = len(self._in_streams) + self._check_tills(cluster)
                self._follow(cluster, count)
                self.is_read = True

    def _check_tills(self, cluster: Cluster) -> int:
        """
        Check that no payment to a `Till` aggregate was lost or counted twice.

        Also check that the projection has computed the correct total for each till. Return the total number of events
        across all tills.
        """
        tills = [cluster.aggregates(Till).get(tag) for tag in TAGS]
        with _totals(cluster) as projection:  # run it here, because the other processes may be backing off
            for till in tills:
                projection.wait(till.position, timeout=None)
        for till in tills:
            total = cluster.map("totals").get(f"Till-{till.id}", 0)
            if not self._paid[till.id] <= till.total == total <= self._begun[till.id]:
                self.fail(
                    "projections",
                    f"{till.id} has {till.total}, and {total} in the view. {self._paid[till.id]} payments were "
                    f"acknowledged, and {self._begun[till.id]} were not refused",
                )
        return sum(till.version for till in tills)

    def judge(self) -> Verdict:
        for order, count in self._book.accounts.items():
            found = (count, self._in_maps.count(order), self._in_streams.count(order), self._reported.get(order, count))
            if len(set(found)) > 1:
                self.fail("one outcome", f"database, map, stream and caller disagree about {order}: {found}")
            if self._stock.accounts.get(order, count) != count:
                self.fail("one outcome", f"the service and its caller disagree about {order}")
        verdict = check(self._env.history.operations, steps_max=STEPS_MAX)
        if verdict.result != "legal":
            self.fail("history", f"the history is {verdict.result}: {verdict.explanation}")
        return verdict
