"""The applications of a seed with shards: ordinary code for threads. They check the promises that involve several shards.

* A name is on one shard, whoever asks, and also if that process has only just started.
* Names with one tag work together: a lock guards a map, and a transaction writes a map and a stream.
* A subscription returns the events of all shards once and in order, and another one goes on after any of them.
* Aggregates on all shards have each acknowledged update once. A projection, which every process runs, has their totals.
* A key with a ttl ends on time.
* An atomic step with two tags is refused.
* A transaction has one outcome in its shard and in a database, although recovery does not know the shard. It may
  hold a lock of another shard.
"""

from __future__ import annotations

import itertools
import threading
import time
from collections import Counter
from contextlib import nullcontext, suppress
from typing import Any, Final, NoReturn
from uuid import UUID

from coordlib.api.cluster.cluster import Cluster
from coordlib.api.consumers.projections import Projection
from coordlib.api.maps.map import Map
from coordlib.api.streams.aggregates import Aggregate
from coordlib.api.streams.events import event as declare
from coordlib.api.streams.stream import Event
from coordlib.errors import DefiniteError, IndeterminateError, LockLost, NoQuorum, UsageError
from coordlib.sharding import shard_of, tag_of
from coordlib.testing.simulation.processes import ClientProcess
from coordlib.testing.simulation.world import World
from coordlib.txn.branches import Vote
from tests.simulation.campaign.workloads import STEPS_MAX
from tests.simulation.campaign.workloads.bank_stores import Book, BookBranch, Connection, Part
from tests.simulation.campaign.workloads.base import Site
from tests.simulation.campaign.workloads.expiring_keys import TTLS_MS
from tests.simulation.campaign.workloads.load import Load
from tests.simulation.checks.key_expiry import Ttls
from tests.simulation.checks.marks import Marks
from tests.support.linearizability import Verdict, check
from tests.support.linearizability.history import HistoryWriter

__all__ = ["Shop"]

TAGS: Final = tuple(f"{{order-{number}}}" for number in range(6))
THREADS: Final = 3
PAUSE_SECONDS_MAX: Final = 2.0
FLAKY_SHARE: Final = 0.1  # of the requests to the database
CRASH_SHARE: Final = 0.2  # of the transactions


class _Database(Connection):
    def __init__(self, book: Book, process: ClientProcess) -> None:
        super().__init__(book, process.chance, FLAKY_SHARE)
        self.process = process

    def begin(self, gtid: bytes, bqual: bytes, _: object) -> _Branch:
        return _Branch(self, self.book.begin(gtid, bqual))


class _Branch(BookBranch):
    resource: _Database

    @property
    def connection(self) -> Part:
        return self.part

    def prepare(self) -> Vote:
        """Often the process dies about when the transaction is decided."""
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


class Shop:
    """Run `work` in each application. At the end call `stop`, run `read_back` in one more, and call `judge`."""

    def __init__(self, world: World, load: Load, history: HistoryWriter, marks: Marks, ttls: list[Ttls]) -> None:
        self._ttls = ttls  # of each shard
        self.operations = 0
        self.is_read = False
        self._site = Site(world, load, history=history, marks=marks)
        self._chance = world.choices.stream("shop")
        self._book = Book(self, "database", accounts=0)  # an account for each order
        self._working: list[ClientProcess] = []  # once for each thread
        self._counts: Counter[str] = Counter()  # the highest acknowledged one, by tag
        self._told: dict[str, bool] = {}  # whether an order is committed, as its caller has heard
        self._numbers = itertools.count()
        self._in_maps: list[Any] = []
        self._in_streams: list[str] = []
        self._begun: Counter[str] = Counter()  # payments that were not refused, by tag
        self._paid: Counter[str] = Counter()  # acknowledged ones

    # -- for the database, see `Judge`

    def broken(self, check: str, message: str) -> NoReturn:
        self._site.broken(check, message)

    def hit(self, mark: str) -> None:
        self._site.marks.hit(f"shards_{mark}")

    def ending(self, part: Part, commit: bool) -> None:
        """`judge` compares all outcomes at the end."""

    # -- applications

    def work(self, cluster: Cluster, process: ClientProcess) -> None:
        database = cluster.resource(_Database(self._book, process))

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
                self._count,
                self._mix,
                self._expire,
                self._pay,
                order,
                order,
            )
            while not self._site.is_stopped:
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

    def _follow(self, cluster: Cluster, count: int = -1) -> None:
        """Read so many events, or for ever."""
        versions: Counter[str] = Counter()
        events = cluster.subscribe(after=0)
        while versions.total() != count:
            try:
                event = next(events)
            except NoQuorum:
                continue
            versions[event.stream] += 1
            if event.version != versions[event.stream]:
                self.broken("subscription", f"{event} came instead of version {versions[event.stream]}")
            if event.version % 2:
                events.close()
                events = cluster.subscribe(after=event.position)

    def _put(self, cluster: Cluster, tag: str) -> None:
        site = self._site
        value = site.new_value(tag, "a put")
        token = site.history.invoke(f"put {value}", "put", tag, value, site.time_ns())
        try:
            cluster.map(tag).put("value", value)
        except DefiniteError:
            site.history.fail(token, site.time_ns())
            raise
        site.history.ok(token, None, site.time_ns())

    def _expire(self, cluster: Cluster, tag: str) -> None:
        name, key = f"{tag}-leases", f"lease-{next(self._numbers)}"
        ttl_ms = self._chance.choice(TTLS_MS)
        self._ttls[shard_of(tag_of(name), len(self._ttls))].writing(name, key, ttl_ms)
        cluster.map(name).add(key, ttl=ttl_ms / 1000)

    def _get(self, cluster: Cluster, tag: str) -> None:
        site, begin_ns = self._site, self._site.time_ns()
        value = cluster.map(tag).get("value")
        site.history.ok(site.history.invoke(f"get {begin_ns}", "get", tag, None, begin_ns), value, site.time_ns())

    def _count(self, cluster: Cluster, tag: str) -> None:
        name = f"counts-{tag}"
        with cluster.lock(f"lock-{tag}", timeout=1) as grant:
            before = self._counts[tag]
            count = cluster.map(name).get("count", 0) + 1
            cluster.map(name, consistency="sequential").put("count", count, guard=grant)
            self._counts[tag] = max(count, self._counts[tag])
            seen = cluster.map(name, consistency="sequential").get("count", 0)
            if not before < count <= seen:
                self.broken("counters", f"{name} was {before}, then a holder wrote {count}, and read {seen}")

    def _pay(self, cluster: Cluster, tag: str) -> None:
        self._begun[tag] += 1
        try:
            cluster.aggregates(Till, snapshot_every=3).update(tag, lambda till: till.paid(1))
        except DefiniteError:
            self._begun[tag] -= 1
            raise
        self._paid[tag] += 1

    def _mix(self, cluster: Cluster, tag: str) -> None:
        other = self._chance.choice([each for each in TAGS if each != tag])
        with suppress(UsageError):
            if self._chance.random() < 0.5:
                with cluster.transaction():
                    cluster.map(tag)["mixed"] = cluster.map(other)["mixed"] = True
            else:
                with cluster.multilock([tag, other], timeout=1):
                    pass
            self.broken("one tag", f"one atomic step has used {tag} and {other}")
        self.hit("step_refused")

    def _order(self, cluster: Cluster, tag: str, database: _Database) -> None:
        number = len(self._book.accounts)
        order = f"{tag}-{number}"
        self._book.accounts[order] = 0
        try:
            with cluster.transaction(timeout=3) as transaction:
                transaction.enlist(database).add(order, 1)
                cluster.map(f"{tag}-orders")[order] = True
                cluster.stream(f"{tag}-events").append(("Placed", {"order": order}), id=UUID(int=number))
        except DefiniteError:
            self._told[order] = False
            raise
        self._told[order] = True

    # -- the end

    def stop(self) -> None:
        self._site.is_stopped = True

    def describe(self) -> str:
        """The unfinished work."""
        texts = [f"{process.name} still works" for process in self._working if process.is_up]
        return "; ".join([*texts, *map(str, self._book.prepared.values())])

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
        """Returns the number of their events."""
        tills = [cluster.aggregates(Till).get(tag) for tag in TAGS]
        with _totals(cluster) as projection:  # the others may be backing off
            for till in tills:
                projection.wait(till.position, timeout=None)
        for till in tills:
            total = cluster.map("totals").get(f"Till-{till.id}", 0)
            if not self._paid[till.id] <= till.total == total <= self._begun[till.id]:
                self.broken(
                    "projections",
                    f"{till.id} has {till.total}, and {total} in the view. {self._paid[till.id]} payments were "
                    f"acknowledged, and {self._begun[till.id]} were not refused",
                )
        return sum(till.version for till in tills)

    def judge(self) -> Verdict:
        for order, count in self._book.accounts.items():
            found = (count, self._in_maps.count(order), self._in_streams.count(order), self._told.get(order, count))
            if len(set(found)) > 1:
                self.broken("one outcome", f"database, map, stream and caller have {order} so often: {found}")
        verdict = check(self._site.history.operations, steps_max=STEPS_MAX)
        if verdict.result != "legal":
            self.broken("history", f"the history is {verdict.result}: {verdict.explanation}")
        return verdict
