"""
The rows of the benchmark, and how each of them is measured.

A measurement starts its own servers and has two sides, coordlib and a peer. Both sides warm up, and then take turns for
several rounds.
"""

from __future__ import annotations

import subprocess
import sys
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, replace
from functools import cache, partial
from importlib import import_module
from time import monotonic, sleep
from typing import Final, NamedTuple

from benchmarks import loads, locks
from benchmarks.loads import Figures
from benchmarks.model import SLOW_DISK, STANDARD, Model
from benchmarks.stage import CoordlibServers, EtcdServers, Servers, Stage, Worker, cpu_seconds

__all__ = ["CONTENDERS", "LOCK_PEERS", "MEASUREMENTS", "Measurement", "Results", "Rounds"]

Side = Callable[[float], Figures]
"""A function that runs one round for the given number of seconds, and returns a figure for each row."""
Rounds = list[list[float]]
"""The results of one row: a pair of coordlib's figure and the peer's figure for each round."""

IDLE_CLIENTS: Final = 500
CLIENTS_PER_WORKER: Final = 25
CONTENDERS: Final = 4
WARM_UP_SECONDS: Final = 0.5
JAVA_WARM_UP_SECONDS: Final = 15
"""The additional warm-up of ZooKeeper, which is slow until Java has compiled its code."""
OPERATION_SECONDS: Final = 0.75
LOCK_SECONDS: Final = 0.75
ORDER_SECONDS: Final = 1
QUICK_SECONDS: Final = 0.1

_WITH_ETCD: Final = "manual 2PC with etcd"
_CONTENTION_TITLES: Final = (
    f"{CONTENDERS} processes sharing a lock",
    f"Longest wait of {CONTENDERS} processes sharing a lock",
)
_COORDLIB_SCRIPT: Final = """
import coordlib
with coordlib.connect(**{address!r}) as cluster, cluster.lock("script"):
    pass
"""
_ETCD_SCRIPT: Final = """
import asyncio, aetcd
async def main():
    async with aetcd.Client(*{address!r}.split(":")) as etcd, etcd.lock(b"script"):
        pass
asyncio.run(main())
"""


class Results(NamedTuple):
    """The rounds of each row by its key, and the delays that were measured before and after them under a model."""

    rounds: dict[str, Rounds]
    delays: list[Model]


@dataclass(frozen=True)
class Measurement:
    """
    A comparison between coordlib and a peer, which produces one or more rows of the table.

    Attributes:
        titles: The title of each row. If coordlib does less work than the peer, the title says so. A title that would
            not be unique ends in ", against PEER", which the tables omit.
        sides: A picklable function that starts the processes, and returns coordlib's side followed by the peer's.
        seconds: How long each side runs in one round. If 0, rounds have no fixed length and there is no warm-up.
        unit: "s" for a time, "/s" for a rate, or "%" for a share of one core. If the rows differ, one for each row.
        takes_turns: If False, one side runs all its rounds before the other, because together they would overload two
            cores. Each side then starts its processes in its first round.
        model: The modelled network and disk of both sides, or None for the loopback interface and the real disk.
    """

    titles: Sequence[str]
    sides: Callable[[Stage], Sequence[Side]]
    seconds: float = 1.5
    unit: str | tuple[str, ...] = "s"
    peer: str = "etcd"
    takes_turns: bool = True
    model: Model | None = None

    @property
    def units(self) -> Sequence[str]:
        """The unit of each row."""
        return [self.unit] * len(self.titles) if isinstance(self.unit, str) else self.unit

    @property
    def keys(self) -> tuple[str, ...]:
        """The key of each row's results."""
        return tuple(f"{title} (modelled: {self.model})" if self.model else title for title in self.titles)

    def under(self, model: Model) -> Measurement:
        """Return this measurement with a modelled network and disk."""
        return replace(self, model=model)

    def with_peer_in_titles(self) -> Measurement:
        """Return this measurement with titles that differ from those of the same rows against another peer."""
        return replace(self, titles=[f"{title}, against {self.peer}" for title in self.titles])

    def run(self, rounds: int, *, is_quick: bool) -> Results:
        """Run the measurement. Raise ModelError if it has a model that is unavailable or inaccurate."""
        if self.model is None:
            return Results(self._take_turns(rounds, is_quick), [])
        return Results(*self.model.call(partial(self._take_turns, rounds, is_quick)))

    def _take_turns(self, rounds: int, is_quick: bool) -> dict[str, Rounds]:
        seconds = min(self.seconds, QUICK_SECONDS) if is_quick else self.seconds
        results = {key: [[0.0, 0.0] for _ in range(rounds)] for key in self.keys}
        for places in [(0, 1)] if self.takes_turns else [(0,), (1,)]:
            with Stage(is_quick=is_quick, is_modelled=self.model is not None) as stage:
                sides = self.sides(stage)
                for place in places if seconds else ():
                    sides[place](min(seconds, WARM_UP_SECONDS))
                for number in range(rounds):
                    # Alternate the order, so that a drift in the machine's speed favours neither side.
                    for place in reversed(places) if number % 2 else places:
                        for key, figure in zip(self.keys, sides[place](seconds), strict=False):
                            results[key][number][place] = float(f"{figure:.4g}")
        return results


def _both(stage: Stage) -> tuple[CoordlibServers, EtcdServers]:
    return CoordlibServers(stage), EtcdServers(stage)


def _calls(load: Callable[..., object], *arguments: object) -> Callable[[Stage], list[Side]]:
    """Return a `sides` function that runs `load` on one client of each system."""
    return partial(_calling_sides, load, arguments)


def _calling_sides(load: Callable[..., object], arguments: Sequence[object], stage: Stage) -> list[Side]:
    makers = [each.connect_async if load is loads.in_tasks else each.connect for each in _both(stage)]
    return [partial(worker.call, load, *arguments) for worker in stage.workers(*makers)]


def _beside_sides(stage: Stage, *, is_leader: bool) -> list[Side]:
    workers = stage.workers(*[each.beside(is_leader=is_leader) for each in _both(stage)])
    return [partial(worker.call, loads.in_loop, "lock") for worker in workers]


def _lock_beside(title: str, *, is_leader: bool) -> Measurement:
    return Measurement([title], partial(_beside_sides, is_leader=is_leader), LOCK_SECONDS, model=STANDARD)


def _control(stage: Stage) -> list[Side]:
    workers = stage.workers(CoordlibServers(stage).connect, CoordlibServers(stage).connect)
    return [partial(worker.call, loads.in_loop, "put") for worker in workers]


def _scene(scene: Callable[[], None], operation: str, stage: Stage) -> list[Side]:
    """
    Return sides that call `operation` at a fixed rate while three applications run `scene`.

    The applications that started coordlib's members also keep running while etcd is measured.
    """
    ours, theirs = _both(stage)
    workers = stage.workers(ours.connect_async, theirs.connect_async)
    for application in ours.applications.values():
        application.call(loads.begin_scene, scene)
    return [partial(worker.call, loads.paced, operation) for worker in workers]


def _watch(stage: Stage) -> list[Side]:
    def side(servers: Servers) -> Side:
        writer, watcher = stage.workers(servers.connect, partial(loads.Watcher, servers.connect))

        def one_round(seconds: float) -> Figures:
            puts = round(seconds * loads.CALLS_PER_SECOND)
            writer.call(loads.put_times, puts)
            return list(watcher.call(loads.Watcher.delays, puts))

        return one_round

    return [side(servers) for servers in _both(stage)]


def _hand_over(stage: Stage) -> list[Side]:
    def one_round(holders: list[Worker], seconds: float) -> Figures:
        for holder in holders:
            holder.begin(loads.hold_in_turns, round(seconds / loads.HOLD_SECONDS / len(holders)))
        return loads.hand_over_times(span for holder in holders for span in holder.answer())

    return [partial(one_round, stage.workers(each.connect, each.connect)) for each in _both(stage)]


def _contend(workers: Sequence[Worker], seconds: float) -> Figures:
    for worker in workers:
        worker.begin(loads.contend, seconds)
    return loads.rate_and_longest_wait([worker.answer() for worker in workers])


def _contention(stage: Stage) -> list[Side]:
    return [partial(_contend, stage.workers(*[each.connect] * CONTENDERS)) for each in _both(stage)]


def _lock_peer_sides(
    start: Callable[[Stage], Callable[[], object]], warm_up_seconds: float, stage: Stage
) -> list[Side]:
    def one_round(workers: Sequence[Worker], seconds: float) -> Figures:
        median, _ = workers[0].call(loads.in_loop, "lock", seconds / 4)
        return [median, *_contend(workers, seconds * 3 / 4)]

    makers = CoordlibServers(stage).connect, start(stage)
    ours, theirs = (partial(one_round, stage.workers(*[connect] * CONTENDERS)) for connect in makers)
    if warm_up_seconds and not stage.is_quick:
        theirs(warm_up_seconds)
    return [ours, theirs]


def _lock_peer(peer: str, start: Callable[[Stage], Callable[[], object]], warm_up_seconds: float = 0) -> Measurement:
    """Return a measurement that spends a quarter of each round on free locks, and the rest on a contended one."""
    sides = partial(_lock_peer_sides, start, warm_up_seconds)
    return Measurement(["Lock and unlock", *_CONTENTION_TITLES], sides, 1, ("s", "/s", "s"), peer).with_peer_in_titles()


def _idle_clients(stage: Stage) -> list[Side]:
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


def _failover(_: Stage) -> list[Side]:
    def one_round(start: Callable[[Stage], Servers], _: float) -> Figures:
        with Stage() as stage:
            servers = start(stage)
            (client,) = stage.workers(servers.connect_to_follower)
            client.call(loads.in_loop, "put", WARM_UP_SECONDS)
            killed = servers.kill_leader()
            client.call(loads.put_in_outage)
            return [monotonic() - killed]

    return [partial(one_round, CoordlibServers), partial(one_round, EtcdServers)]


def _script(source: str) -> Side:
    command = [sys.executable, "-c", source]
    # Pass no timeout, because `subprocess` would then poll for the exit in steps of up to 50 ms. The clients have their
    # own timeouts.
    return partial(loads.time_calls, lambda _: subprocess.run(command, check=True))


def _scripts(stage: Stage) -> list[Side]:
    ours, theirs = _both(stage)
    sources = _COORDLIB_SCRIPT.format(address=ours.address), _ETCD_SCRIPT.format(address=theirs.address)
    return [_script(source) for source in sources]


def _imports(stage: Stage) -> list[Side]:
    source = _COORDLIB_SCRIPT.format(address=CoordlibServers(stage).address)
    return [_script(source), _script("import zmq, cbor2")]


def _transfers(threads: int, stage: Stage, *, has_etcd: bool = False) -> list[Side]:
    # Imported here, because only these workers should load psycopg.
    from benchmarks.transfers import ByHand, InTransaction, create_accounts

    dsns = [stage.start_postgresql() for _ in "ab"]
    for dsn in dsns:
        create_accounts(dsn)
    address = CoordlibServers(stage).address
    etcd = EtcdServers(stage).address if has_etcd else None
    workers = stage.workers(partial(InTransaction, address, dsns), partial(ByHand, dsns, threads, etcd))
    load = (loads.in_loop, "transfer") if threads == 1 else (loads.in_threads, "transfer", threads)
    return [partial(worker.call, *load) for worker in workers]


def _queries(stage: Stage) -> list[Side]:
    # Imported here, because only these workers should load SQLAlchemy.
    from benchmarks.queries import Reader
    from benchmarks.transfers import create_accounts

    create_accounts(dsn := stage.start_postgresql())
    workers = stage.workers(partial(Reader, dsn, CoordlibServers(stage).address), partial(Reader, dsn, None))
    return [partial(worker.call, loads.in_loop, "query") for worker in workers]


def _orders(other_way: str, stage: Stage) -> list[Side]:
    # Imported here, because it needs the web frameworks of the shop.
    from benchmarks.shop import open_shop

    order = stage.enter_context(open_shop(stage))
    return [partial(loads.time_calls, partial(order, way)) for way in ("orders", other_way)]


def _orders_with_etcd(stage: Stage) -> list[Side]:
    return _orders(f"by-hand?etcd={EtcdServers(stage).address}", stage)


def _popular_sides(operation: str, peers: Sequence[str], stage: Stage) -> list[Side]:
    # Imported here, because only these workers should load SQLAlchemy.
    from benchmarks.popular import THREADS, Callee, Caller, CallerByHand
    from benchmarks.transfers import create_accounts

    def side(way: str) -> Side:
        is_atomic = way == "coordlib"
        (callee,) = stage.workers(partial(Callee, address, stock, is_atomic))
        port = callee.call(Callee.port)
        if way == _WITH_ETCD:
            (caller,) = stage.workers(partial(CallerByHand, address, orders, EtcdServers(stage).address, port))
        else:
            (caller,) = stage.workers(partial(Caller, address, orders, is_atomic, port))
        return partial(caller.call, loads.in_threads, operation, THREADS)

    create_accounts(orders := stage.start_postgresql())
    create_accounts(stock := stage.start_postgresql())
    address = CoordlibServers(stage).address
    return [side(way) for way in ("coordlib", *peers)]


def _popular(title: str, operation: str, peer: str = "plain commits") -> Measurement:
    return Measurement([title], partial(_popular_sides, operation, [peer]), unit="/s", peer=peer)


def _operation_sides(module: str, operations: Sequence[str], stage: Stage) -> list[Side]:
    def one_round(worker: Worker, seconds: float) -> Figures:
        return [worker.call(loads.in_loop, operation, seconds / len(operations))[0] for operation in operations]

    # Imported here, because only these workers should load the peer's libraries.
    return [partial(one_round, worker) for worker in import_module(module).start(stage)]


def _operations(module: str, peer: str, titles: Mapping[str, str]) -> Measurement:
    """Return a measurement with a row for each operation in `titles`, using the clients that `module` starts."""
    sides = partial(_operation_sides, module, list(titles))
    return Measurement(list(titles.values()), sides, OPERATION_SECONDS * len(titles), peer=peer)


def _with_p99(title: str) -> list[str]:
    return [title, f"{title} (p99)"]


_ON_LOOPBACK: Final = {
    "put": Measurement(_with_p99("Put"), _calls(loads.in_loop, "put")),
    **{
        f"put-{scene.__name__}": Measurement(_with_p99(title), partial(_scene, scene, "put"), seconds)
        for scene, title, seconds in (
            (loads.idle, "Put with idle applications", 3),
            (loads.busy, "Put with busy applications", 3),
            (loads.pauses, "Put with stalling applications", 4),
        )
    },
    "locked-put": Measurement(
        _with_p99("Locked put with busy applications"), partial(_scene, loads.busy, "locked_put"), 3
    ),
    "get": Measurement(["Read the latest value"], _calls(loads.in_loop, "get"), 0.7),
    "lock": Measurement(["Lock and unlock"], _calls(loads.in_loop, "lock"), LOCK_SECONDS),
    "paced-lock": Measurement(
        [f"Lock around {loads.WORK_SECONDS * 1000:g} ms of work, with pauses"],
        _calls(loads.lock_around_work),
        LOCK_SECONDS,
    ),
    "lock-no-wait": Measurement(
        ["Lock and background unlock (etcd waits)"], _calls(loads.in_loop, "lock_without_wait"), 1
    ),
    "hand-over": Measurement(["Handover of a contended lock"], _hand_over, 0.8),
    "lock-contended": Measurement(_CONTENTION_TITLES, _contention, 0.75, ("/s", "s")),
    "tasks": Measurement(["64 puts in flight, asyncio"], _calls(loads.in_tasks, "put", 64), unit="/s"),
    "threads": Measurement(["64 puts in flight, threads"], _calls(loads.in_threads, "put", 64), unit="/s"),
    "watch": Measurement(["Watch notification latency"], _watch),
    "ids": Measurement(["Generate an id (only etcd needs a request)"], _calls(loads.in_loop, "mint"), 0.3),
    "idle": Measurement(
        [f"CPU of 3 servers with {IDLE_CLIENTS} idle clients"], _idle_clients, 3.4, unit="%", takes_turns=False
    ),
    "failover": Measurement(["Failover after the leader is killed"], _failover, 0),
    "script": Measurement(["A script that takes one lock"], _scripts, 0.7),
    "imports": Measurement(["Same script versus importing zmq and cbor2"], _imports, 0.7, peer="imports"),
    "transfer-etcd": Measurement(["Logged two-database commit"], partial(_transfers, 1, has_etcd=True)),
    "transfers-etcd": Measurement(
        ["Logged two-database commit, 8 threads"], partial(_transfers, 8, has_etcd=True), unit="/s"
    ),
    "transfer": Measurement(["Two-database commit"], partial(_transfers, 1), peer="manual 2PC"),
    "transfers": Measurement(["Two-database commit, 8 threads"], partial(_transfers, 8), unit="/s", peer="manual 2PC"),
    "shop-by-hand": Measurement(
        ["Order across two web services"], partial(_orders, "by-hand"), ORDER_SECONDS, peer="manual 2PC"
    ).with_peer_in_titles(),
    "shop": Measurement(
        ["Order across two web services"], partial(_orders, "plain"), ORDER_SECONDS, peer="plain commits"
    ),
    "shop-etcd": Measurement(
        ["Order across two web services"], _orders_with_etcd, ORDER_SECONDS, peer=_WITH_ETCD
    ).with_peer_in_titles(),
    "one-row": _popular("Orders sharing one row", "one_row"),
    "one-row-etcd": _popular("Orders sharing one row", "one_row", _WITH_ETCD).with_peer_in_titles(),
    "plain-query": Measurement(["A plain query on a registered engine"], _queries, peer="no coordlib"),
    "bulk": _operations(
        "benchmarks.bulk",
        "etcd",
        {
            "put_many": "Put 1,000 keys (etcd needs 8 requests)",
            "get_many": "Get 100 keys",
            "put_orders": "Overwrite 500 dataclasses",
            "scan_orders": "Scan 500 dataclasses",
        },
    ),
    "events": _operations(
        "benchmarks.events", "eventsourcing", {"append": "Append an event", "load": "Load an aggregate of 1,000 events"}
    ),
    "eventual": _operations(
        "benchmarks.eventual",
        "Redis",
        {
            "put_many": "Put and flush 1,000 keys in an eventual map",
            "get": "Eventual read (only Redis needs a request)",
        },
    ),
    "services": _operations(
        "benchmarks.services",
        "FastAPI",
        {"small": "Service call with 2 order lines", "large": "Service call with 100 order lines"},
    ),
}

LOCK_PEERS: Final = {
    "lock-redis": _lock_peer("Redis", locks.start_redis),
    "lock-redis-replicated": _lock_peer("replicated Redis", locks.start_replicated_redis),
    "lock-postgresql": _lock_peer("PostgreSQL", locks.start_postgresql),
    "lock-zookeeper": _lock_peer("ZooKeeper", locks.start_zookeeper, JAVA_WARM_UP_SECONDS),
}

_POPULAR_ROWS: Final = {
    "one-row-modelled": _ON_LOOPBACK["one-row"].under(STANDARD),
    "one-row-etcd-modelled": _ON_LOOPBACK["one-row-etcd"].under(STANDARD),
    "eight-rows": _popular("Orders sharing eight rows", "eight_rows").under(STANDARD),
    "locked-row": _popular("Orders sharing a row and a lock", "one_row_and_a_lock").under(STANDARD),
    "row-first": _popular("Orders that write before the call", "own_row_first").under(STANDARD),
    "row-last": _popular("Orders that write after the call", "own_row_last").under(STANDARD),
}

MEASUREMENTS: Final = {
    **_ON_LOOPBACK,
    **LOCK_PEERS,
    **{
        f"{name}-modelled": _ON_LOOPBACK[name].under(STANDARD)
        for name in ("put", "get", "lock", "paced-lock", "hand-over", "failover", "transfer-etcd", "shop", "shop-etcd")
    },
    "lock-beside-leader": _lock_beside("Lock from the leader's host", is_leader=True),
    "lock-beside-follower": _lock_beside("Lock from a follower's host", is_leader=False),
    **{f"{name}-modelled": LOCK_PEERS[name].under(STANDARD) for name in ("lock-redis", "lock-postgresql")},
    **_POPULAR_ROWS,
    **{f"{name}-slow-disk": _ON_LOOPBACK[name].under(SLOW_DISK) for name in ("lock", "paced-lock")},
    "control": Measurement(["Control (the same put on both sides)"], _control, peer="coordlib"),
}
