"""The rows of the benchmark. docs/reference/performance.md shows every section."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Sequence
from functools import partial
from typing import Any, Final

from benchmarks import commands, loads, locks, measurements
from benchmarks.features import Connect, events, ids, maps, recipes, services
from benchmarks.features.orders import Order, OrderModel
from benchmarks.measurements import CONTENDERS, IDLE_CLIENTS, WITH_ETCD, Measurement, Section, calls
from benchmarks.model import SLOW_DISK, STANDARD
from benchmarks.report import CONTROL
from benchmarks.stage import Stage

__all__ = ["SECTIONS"]

FEATURE_SECONDS: Final = 0.2
COMMAND_SECONDS: Final = 0.4
JAVA_WARM_UP_SECONDS: Final = 15
"""The additional warm-up of ZooKeeper, which is slow until Java has compiled its code."""

_SHARING: Final = (f"{CONTENDERS} processes sharing a lock", f"Longest wait of {CONTENDERS} processes sharing a lock")
_FEW_KEYS: Final = 10
_MANY_KEYS: Final = 4000


def _features(
    peer: str, start: Callable[[Stage], Sequence[Connect]], *lines: tuple[str, str, Iterable[int], *tuple[Any, ...]]
) -> list[Measurement]:
    """
    Return a measurement for each line, size and interface.

    A line has a title with a place for the size, the name of an operation, the sizes, and any further arguments.
    """
    return [
        Measurement(
            [f"{title.format(f'{size:,}')}, {interface}"],
            partial(measurements.feature, start, interface == "asyncio", operation, [size, *arguments]),
            FEATURE_SECONDS,
            peer=peer,
        )
        for title, operation, sizes, *arguments in lines
        for size in sizes
        for interface in ("threads", "asyncio")
    ]


def _dataset(keys: int, stage: Stage) -> list[Connect]:
    return stage.shared(commands.Dataset, keys).clients


def _command(title: str, ours: str, theirs: str, *, keys: int = _FEW_KEYS, first: Sequence[str] = ()) -> Measurement:
    """Return a measurement of two commands, on servers that hold `keys` keys and have run the commands in `first`."""
    return Measurement([title], partial(commands.sides, keys, [ours, theirs], first), COMMAND_SECONDS)


def _backups(keys: int) -> list[Measurement]:
    return [
        *_features("etcd", partial(_dataset, keys), ("Back up {} keys", "back_up", [keys])),
        _command(f"Back up {keys:,} keys, command", "coordlib backup {new}", "etcdctl snapshot save {new}", keys=keys),
        _command(
            f"Restore {keys:,} keys, command",
            "coordlib restore {kept}/ours --original-is-stopped --node new --data-dir {new}",
            "etcdutl snapshot restore {kept}/theirs --data-dir {new}",
            keys=keys,
            first=["coordlib backup {kept}/ours", "etcdctl snapshot save {kept}/theirs"],
        ),
    ]


def _listings(keys: int) -> list[Measurement]:
    theirs = "etcdctl get --prefix orders/"
    return [
        _command(f"`maps list`, {keys:,} keys", f"coordlib maps list orders -n {keys}", theirs, keys=keys),
        _command(
            f"`streams read`, {keys:,} events",
            f"coordlib streams read placed -n {keys}",
            theirs,
            keys=keys,
            first=[f"{commands.APPEND_SCRIPT} {keys}"],
        ),
    ]


def _lock_peer(peer: str, start: Callable[[Stage], Callable[[], object]], warm_up_seconds: float = 0) -> Measurement:
    sides = partial(measurements.lock_peer, start, warm_up_seconds)
    return Measurement(["Lock and unlock", *_SHARING], sides, 1, ("s", "/s", "s"), peer)


def _popular(title: str, operation: str, peer: str = "plain commits") -> Measurement:
    return Measurement([title], partial(measurements.popular_rows, operation, peer), 1, "/s", peer)


def _with_p99(title: str) -> list[str]:
    return [title, f"{title} (p99)"]


_FREE_LOCKS: Final = [
    Measurement(["Lock and unlock"], calls(loads.in_loop, "lock"), 0.4),
    Measurement([f"Lock around {loads.WORK_SECONDS * 1000:g} ms of work, with pauses"], calls(loads.lock_around_work)),
]
_LOCKS: Final = [
    *_FREE_LOCKS,
    Measurement(["Handover of a contended lock"], measurements.hand_over, 0.5),
    Measurement(["Failover after the leader is killed"], measurements.failover, 0),
]
_UNREPLICATED_LOCKS: Final = [_lock_peer("Redis", locks.start_redis), _lock_peer("PostgreSQL", locks.start_postgresql)]
_ORDERS: Final = [
    *(
        Measurement(["Order across two web services"], partial(measurements.shop, peer), peer=peer)
        for peer in ("plain commits", WITH_ETCD)
    ),
    _popular("Orders sharing one row", "one_row"),
    _popular("Orders sharing one row", "one_row", WITH_ETCD),
    Measurement(["Two-database commit"], partial(measurements.two_databases, 1), 0.4, peer=WITH_ETCD),
]

SECTIONS: Final = {
    CONTROL: Section(
        [Measurement(["Control (the same put on both sides)"], measurements.control, FEATURE_SECONDS, peer="coordlib")]
    ),
    "locks": Section(
        [
            *_LOCKS,
            Measurement(_SHARING, measurements.contention, unit=("/s", "s")),
            *_UNREPLICATED_LOCKS,
            _lock_peer("replicated Redis", locks.start_replicated_redis),
            _lock_peer("ZooKeeper", locks.start_zookeeper, JAVA_WARM_UP_SECONDS),
        ]
    ),
    "locks-modelled": Section(
        [
            *_LOCKS,
            Measurement(["Lock from the leader's host"], partial(measurements.lock_beside, is_leader=True), 0.4),
            Measurement(["Lock from a follower's host"], partial(measurements.lock_beside, is_leader=False), 0.4),
            *_UNREPLICATED_LOCKS,
        ],
        STANDARD,
    ),
    "locks-slow-disk": Section(_FREE_LOCKS, SLOW_DISK),
    "orders": Section(
        [
            *_ORDERS,
            Measurement(
                ["Two-database commit, 8 threads"], partial(measurements.two_databases, 8), 0.75, "/s", WITH_ETCD
            ),
            Measurement(["A plain query on a registered engine"], measurements.plain_query, 0.3, peer="no coordlib"),
        ]
    ),
    "orders-modelled": Section(
        [
            *_ORDERS,
            _popular("Orders sharing eight rows", "eight_rows"),
            _popular("Orders sharing a row and a lock", "one_row_and_a_lock"),
            _popular("Orders that write before the call", "own_row_first"),
            _popular("Orders that write after the call", "own_row_last"),
        ],
        STANDARD,
    ),
    "ids": Section(
        [
            Measurement(["Generate an id (only etcd needs a request)"], calls(loads.in_loop, "mint"), FEATURE_SECONDS),
            *_features(
                "snowflake-id",
                ids.with_snowflake,
                ("Generate {} ids one by one", "mint", [100]),
                ("Generate {} ids at once", "mint_many", [10_000]),
            ),
        ]
    ),
    "recipes": Section(
        _features(
            "etcd",
            recipes.with_etcd,
            ("Lock", "lock", [1]),
            ("Multilock of {}", "multilock", [2, 100]),
            ("Semaphore", "semaphore", [1]),
            ("Read lock", "read_lock", [1]),
            ("Win an election and resign", "election", [1]),
            ("Join a group and leave", "group", [1]),
            ("Open a latch and wait for it", "latch", [1]),
            ("`once_per`", "once_per", [1]),
        )
    ),
    "maps": Section(
        _features(
            "etcd",
            maps.with_etcd,
            ("Put a dict with {} lines", "put", [2, 300]),
            ("Get a dict with {} lines", "get", [2, 300]),
            ("Overwrite {} dicts", "update", [_MANY_KEYS]),
            ("Scan {} dicts", "scan", [_FEW_KEYS, _MANY_KEYS]),
            ("Add to a counter", "count", [1]),
            ("Read and write {} keys in a transaction", "increment", [2, 100]),
            ("Watch an update of {} keys", "watch", [2, 1000]),
        )
    ),
    "maps-modelled": Section(
        _features(
            "etcd", maps.with_etcd, ("Put a dict with {} lines", "put", [2]), ("Get a dict with {} lines", "get", [2])
        ),
        STANDARD,
    ),
    "classes": Section(
        _features(
            "etcd",
            maps.with_etcd,
            ("Put a dataclass with {} lines", "put", [2, 300], Order),
            ("Get a dataclass with {} lines", "get", [2, 300], Order),
            ("Overwrite {} dataclasses", "update", [300], Order),
            ("Scan {} dataclasses", "scan", [300], Order),
            ("Overwrite {} pydantic models", "update", [300], OrderModel),
        )
    ),
    "copies": Section(
        [
            *_features(
                "etcd",
                maps.with_etcd,
                ("Sequential: {} gets (no request)", "get_often", [20], "sequential"),
                ("Sequential: scan {} dicts (no request)", "scan", [_MANY_KEYS], None, "sequential"),
            ),
            *_features(
                "Redis",
                maps.with_redis,
                ("Eventual: {} gets (no request)", "get_often", [20], "eventual"),
                ("Eventual: scan {} dicts (no request)", "scan", [_MANY_KEYS], None, "eventual"),
                ("Eventual: overwrite and flush {} dicts", "update_and_flush", [2, 1000]),
                ("Eventual: change and flush a set of {}", "change_set", [10, 1000]),
            ),
        ]
    ),
    "events": Section(
        _features(
            "eventsourcing",
            events.with_eventsourcing,
            # A new projection searches the whole log, so it comes before the rows that make the log long.
            ("Project {} events into SQLite", "project", [10, 1000]),
            ("Handle {} events in a consumer group", "consume", [10, 1000]),
            ("Read {} events", "read", [10, 2000]),
            ("Load an aggregate of {} events", "load", [10, 2000]),
            ("Create an aggregate and edit it", "edit", [1]),
            ("Append a batch of {}", "append", [1, 200]),
        )
    ),
    "services": Section(
        _features(
            "FastAPI",
            services.with_fastapi,
            ("Send an order with {} lines", "send", [2, 300]),
            ("Fetch an order with {} lines", "fetch", [300]),
        )
    ),
    "commands": Section(
        [
            _command("A script that takes one lock", commands.COORDLIB_SCRIPT, commands.ETCD_SCRIPT),
            _command("`status`", "coordlib status", "etcdctl endpoint status --cluster"),
            _command("`locks run`", "coordlib locks run job -- true", "etcdctl lock job true"),
            _command("`maps get`", "coordlib maps get orders key-1", "etcdctl get orders/key-1"),
            _command("`maps put`", "coordlib maps put counts key {number}", "etcdctl put counts/key {number}"),
            *_listings(_FEW_KEYS),
            *_listings(_MANY_KEYS),
            _command("`streams append`", "coordlib streams append log Paid {{}}", "etcdctl put log/{number} {{}}"),
            _command("`ids mint`", "coordlib ids mint", "etcdctl put id {number}"),
        ]
    ),
    "backups": Section([*_backups(_FEW_KEYS), *_backups(_MANY_KEYS)]),
    "load": Section(
        [
            Measurement(["64 puts in flight, threads"], calls(loads.in_threads, "put", 64), unit="/s"),
            Measurement(["64 puts in flight, asyncio"], calls(loads.in_tasks, "put", 64), unit="/s"),
            Measurement(_with_p99("Put with busy applications"), partial(measurements.put_beside, loads.busy), 2),
            Measurement(_with_p99("Put with stalling applications"), partial(measurements.put_beside, loads.pauses), 4),
            Measurement(
                [f"CPU of 3 servers with {IDLE_CLIENTS} idle clients"],
                measurements.idle_clients,
                3.4,
                unit="%",
                takes_turns=False,
            ),
        ]
    ),
}
