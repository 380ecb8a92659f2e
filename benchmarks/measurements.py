"""
How the rows of the benchmark are measured.

A measurement has two sides, coordlib and a peer. Both sides warm up, and then take turns for several rounds. The
measurements of a section run one after the other, and share their servers unless they would disturb them.
"""

from __future__ import annotations

import re
from collections.abc import Callable, Sequence
from dataclasses import dataclass, replace
from functools import cache, partial
from itertools import count
from time import monotonic, sleep
from typing import Final

from benchmarks import loads, popular, queries, transfers
from benchmarks.features import Caller, Connect
from benchmarks.loads import Figures, Side
from benchmarks.model import Model
from benchmarks.report import Row, Table
from benchmarks.shop import open_shop
from benchmarks.stage import CoordlibServers, EtcdServers, Servers, Stage, Worker, cpu_seconds

IDLE_CLIENTS: Final = 500
CLIENTS_PER_WORKER: Final = 25
CONTENDERS: Final = 4
WARM_UP_SECONDS: Final = 0.5
QUICK_SECONDS: Final = 0.05
WITH_ETCD: Final = "manual 2PC with etcd"

_row_numbers: Final = count()


@dataclass(frozen=True)
class Measurement:
    """
    A comparison between coordlib and a peer, which produces one or more rows of a table.

    Attributes:
        titles: The title of each row. If coordlib does less work than the peer, the title says so.
        sides: A picklable function that starts the processes, and returns coordlib's side followed by the peer's.
        seconds: How long each side runs in one round. If 0, rounds have no fixed length and there is no warm-up.
        unit: "s" for a time, "/s" for a rate, or "%" for a share of one core. If the rows differ, one for each row.
        takes_turns: If False, one side runs all its rounds before the other, because together they would overload two
            cores. Each side then starts its processes in its first round.
    """

    titles: Sequence[str]
    sides: Callable[[Stage], Sequence[Side]]
    seconds: float = 0.75
    unit: str | tuple[str, ...] = "s"
    peer: str = "etcd"
    takes_turns: bool = True

    def run(self, parent: Stage, rounds: int) -> list[Row]:
        """Measure the rows. Afterwards, only the shared servers of `parent` are still running."""
        seconds = min(self.seconds, QUICK_SECONDS) if parent.is_quick else self.seconds
        units = [self.unit] * len(self.titles) if isinstance(self.unit, str) else self.unit
        rows = [
            Row(title, unit, self.peer, [[0.0, 0.0] for _ in range(rounds)])
            for title, unit in zip(self.titles, units, strict=True)
        ]
        for places in [(0, 1)] if self.takes_turns else [(0,), (1,)]:
            with parent.child() as stage:
                sides = self.sides(stage)
                for place in places if seconds else ():
                    sides[place](min(seconds, WARM_UP_SECONDS))
                for number in range(rounds):
                    # Alternate the order, so that a drift in the machine's speed favours neither side.
                    for place in reversed(places) if number % 2 else places:
                        for row, figure in zip(rows, sides[place](seconds), strict=False):
                            row.rounds[number][place] = float(f"{figure:.4g}")
        return rows


@dataclass(frozen=True)
class Section:
    """
    The measurements of one table.

    Attributes:
        model: The modelled network and disk of both sides, or None for the loopback interface and the real disk.
    """

    measurements: Sequence[Measurement]
    model: Model | None = None

    def matching(self, pattern: re.Pattern[str]) -> Section:
        """Return this section with only those measurements that have a title that matches `pattern`."""
        return replace(self, measurements=[each for each in self.measurements if any(map(pattern.search, each.titles))])

    def run(self, rounds: int, *, is_quick: bool) -> Table:
        """Measure all rows. Raise ModelError if there is a model that is unavailable or inaccurate."""
        if self.model is None:
            return Table(self._rows(rounds, is_quick))
        rows, delays = self.model.call(partial(self._rows, rounds, is_quick))
        return Table(rows, self.model, delays)

    def _rows(self, rounds: int, is_quick: bool) -> list[Row]:
        with Stage(is_quick=is_quick, is_modelled=self.model is not None) as stage:
            return [row for measurement in self.measurements for row in measurement.run(stage, rounds)]


def _callers(stage: Stage, start: Callable[[Stage], Sequence[Connect]], is_async: bool) -> list[Worker]:
    return stage.workers(*[partial(Caller, connect, is_async) for connect in stage.shared(start)])


def feature(
    start: Callable[[Stage], Sequence[Connect]],
    is_async: bool,
    operation: str,
    arguments: Sequence[object],
    stage: Stage,
) -> list[Side]:
    """
    Return sides that run an operation of the clients that `start` returns. See `benchmarks.features`.

    Raise RuntimeError if the first step of the operation has different results on the two sides.
    """
    workers = stage.shared(_callers, start, is_async)
    name = f"row{next(_row_numbers)}"
    ours, theirs = (worker.call(Caller.begin, operation, name, *arguments) for worker in workers)
    if ours != theirs:
        raise RuntimeError(f"the two sides of {operation} have different results: {ours!r:.200} and {theirs!r:.200}")

    def end(error: object, *_: object) -> None:
        for worker in workers if error is None else ():  # after an error, a worker may have exited
            worker.call(Caller.end)

    stage.push(end)
    return [partial(worker.call, Caller.time) for worker in workers]


def _both(stage: Stage) -> tuple[CoordlibServers, EtcdServers]:
    return stage.shared(CoordlibServers), stage.shared(EtcdServers)


def calls(load: Callable[..., object], *arguments: object) -> Callable[[Stage], list[Side]]:
    """Return a `sides` function that runs `load` on one client of each system."""
    return partial(_calling_sides, load, arguments)


def _calling_sides(load: Callable[..., object], arguments: Sequence[object], stage: Stage) -> list[Side]:
    makers = [each.connect_async if load is loads.in_tasks else each.connect for each in _both(stage)]
    return [partial(worker.call, load, *arguments) for worker in stage.workers(*makers)]


def lock_beside(stage: Stage, *, is_leader: bool) -> list[Side]:
    workers = stage.workers(*[each.beside(is_leader=is_leader) for each in _both(stage)])
    return [partial(worker.call, loads.in_loop, "lock") for worker in workers]


def control(stage: Stage) -> list[Side]:
    workers = stage.workers(stage.shared(CoordlibServers).connect, CoordlibServers(stage).connect)
    return [partial(worker.call, loads.in_loop, "put") for worker in workers]


def put_beside(scene: Callable[[], None], stage: Stage) -> list[Side]:
    """
    Return sides that put at a fixed rate while three applications run `scene`.

    The applications that started coordlib's members also keep running while etcd is measured.
    """
    ours = CoordlibServers(stage)
    workers = stage.workers(ours.connect_async, EtcdServers(stage).connect_async)
    for application in ours.applications.values():
        application.call(loads.begin_scene, scene)
    return [partial(worker.call, loads.paced, "put") for worker in workers]


def hand_over(stage: Stage) -> list[Side]:
    def one_round(holders: list[Worker], seconds: float) -> Figures:
        for holder in holders:
            holder.begin(loads.hold_in_turns, round(seconds / loads.HOLD_SECONDS / len(holders)))
        return loads.hand_over_times(span for holder in holders for span in holder.answer())

    return [partial(one_round, stage.workers(each.connect, each.connect)) for each in _both(stage)]


def _contend(workers: Sequence[Worker], seconds: float) -> Figures:
    for worker in workers:
        worker.begin(loads.contend, seconds)
    return loads.rate_and_longest_wait([worker.answer() for worker in workers])


def contention(stage: Stage) -> list[Side]:
    return [partial(_contend, stage.workers(*[each.connect] * CONTENDERS)) for each in _both(stage)]


def lock_peer(start: Callable[[Stage], Callable[[], object]], warm_up_seconds: float, stage: Stage) -> list[Side]:
    """Return sides that spend a quarter of each round on free locks, and the rest on a contended one."""

    def one_round(workers: Sequence[Worker], seconds: float) -> Figures:
        median, _ = workers[0].call(loads.in_loop, "lock", seconds / 4)
        return [median, *_contend(workers, seconds * 3 / 4)]

    makers = stage.shared(CoordlibServers).connect, start(stage)
    ours, theirs = (partial(one_round, stage.workers(*[connect] * CONTENDERS)) for connect in makers)
    if warm_up_seconds and not stage.is_quick:
        theirs(warm_up_seconds)
    return [ours, theirs]


def idle_clients(stage: Stage) -> list[Side]:
    workers, clients = (1, 2) if stage.is_quick else (IDLE_CLIENTS // CLIENTS_PER_WORKER, CLIENTS_PER_WORKER)

    @cache
    def fleet(start: Callable[[Stage], Servers]) -> tuple[list[int], list[Worker]]:
        servers = start(stage)
        # Start the workers one at a time, to leave enough CPU time for the servers.
        holders = [stage.workers(partial(loads.Holders, servers.connect, clients))[0] for _ in range(workers)]
        return servers.pids(), holders

    def one_round(start: Callable[[Stage], Servers], seconds: float) -> Figures:
        pids, holders = fleet(start)
        began = monotonic()
        used = sum(map(cpu_seconds, pids))
        sleep(seconds)
        share = (sum(map(cpu_seconds, pids)) - used) / (monotonic() - began)
        for worker in holders:
            worker.call(loads.Holders.check)
        return [100 * share]

    return [partial(one_round, CoordlibServers), partial(one_round, EtcdServers)]


def failover(_: Stage) -> list[Side]:
    def one_round(start: Callable[[Stage], Servers], _: float) -> Figures:
        with Stage() as stage:
            servers = start(stage)
            (client,) = stage.workers(servers.connect_to_follower)
            client.call(loads.in_loop, "put", WARM_UP_SECONDS)
            killed = servers.kill_leader()
            client.call(loads.put_in_outage)
            return [monotonic() - killed]

    return [partial(one_round, CoordlibServers), partial(one_round, EtcdServers)]


def _database(stage: Stage) -> str:
    """
    Start a PostgreSQL server with accounts.

    Rows with databases also start their own cluster, which would otherwise keep the resources of earlier rows.
    """
    dsn = stage.start_postgresql()
    transfers.create_accounts(dsn)
    return dsn


def two_databases(threads: int, stage: Stage) -> list[Side]:
    dsns = [_database(stage), _database(stage)]
    ours = CoordlibServers(stage)
    theirs = stage.shared(EtcdServers)
    workers = stage.workers(
        partial(transfers.InTransaction, ours.address, dsns), partial(transfers.ByHand, dsns, threads, theirs.address)
    )
    load = (loads.in_loop, "transfer") if threads == 1 else (loads.in_threads, "transfer", threads)
    return [partial(worker.call, *load) for worker in workers]


def plain_query(stage: Stage) -> list[Side]:
    dsn = _database(stage)
    address = CoordlibServers(stage).address
    workers = stage.workers(partial(queries.Reader, dsn, address), partial(queries.Reader, dsn, None))
    return [partial(worker.call, loads.in_loop, "query") for worker in workers]


def shop(peer: str, stage: Stage) -> list[Side]:
    order = stage.enter_context(open_shop(stage))
    other_way = f"by-hand?etcd={stage.shared(EtcdServers).address}" if peer == WITH_ETCD else "plain"
    return [partial(loads.time_calls, partial(order, way)) for way in ("orders", other_way)]


def popular_rows(operation: str, peer: str, stage: Stage) -> list[Side]:
    def side(way: str) -> Side:
        is_atomic = way == "coordlib"
        (callee,) = stage.workers(partial(popular.Callee, address, stock, is_atomic))
        port = callee.call(popular.Callee.port)
        if way == WITH_ETCD:
            make = partial(popular.CallerByHand, address, orders, stage.shared(EtcdServers).address, port)
            (caller,) = stage.workers(make)
        else:
            (caller,) = stage.workers(partial(popular.Caller, address, orders, is_atomic, port))
        return partial(caller.call, loads.in_threads, operation, popular.THREADS)

    orders = _database(stage)
    stock = _database(stage)
    address = CoordlibServers(stage).address
    return [side("coordlib"), side(peer)]
