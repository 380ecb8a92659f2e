"""
Crash and freeze real databases while transactions are running. Run this with `make database-crashes`.

Every supported driver runs transactions that insert a numbered row into PostgreSQL, MariaDB or MySQL. Some use only
that database, and so commit in one phase. The rest also write to a coordlib map or to another database.

The test kills a server with SIGKILL as soon as it sees a chosen statement running, such as PREPARE or COMMIT. Sometimes
it freezes the server with SIGSTOP instead. After a crash, PostgreSQL may reuse the ids of transactions that never
reached its disk. Unrelated clients keep writing throughout the test, to make such reuse likely.

The test checks the following:

* A transaction that was reported as committed took effect in every database and map that it wrote to.
* An aborted transaction took effect nowhere. One with an unknown outcome took effect everywhere or nowhere.
* coordlib reports no heuristic outcome, because the test never resolves a prepared transaction manually.
* At the end of the run, no transaction is still prepared or pending.
* Every transaction finishes within `FROZEN_SECONDS_MAX`, even while a server is frozen.
* After each fault, every driver can commit again, and can acquire the lock that its earlier transactions held.

The test does not cover a crash of the whole machine. SIGKILL loses only the data that the server has not yet handed to
the operating system.
"""

from __future__ import annotations

import argparse
import asyncio
import itertools
import logging
import os
import random
import signal
import sys
import threading
import time
from collections import Counter
from collections.abc import Awaitable, Callable, Iterator
from contextlib import ExitStack, closing, contextmanager, nullcontext, suppress
from dataclasses import dataclass, field
from functools import partial
from importlib import import_module
from typing import Any, Final

import django
import psutil
import psycopg
import pymysql
from django.conf import settings
from django.db import close_old_connections, connections
from sqlalchemy import create_engine, text
from sqlalchemy.ext.asyncio import create_async_engine

import coordlib
from coordlib import databases
from coordlib.testing.databases import DatabaseServer, MariaDBServer, MySQLServer, PostgreSQLServer

TIMEOUT_SECONDS: Final = 3
FROZEN_SECONDS_MAX: Final = TIMEOUT_SECONDS + 2 + 5 + 5
"""The time limit for a transaction: its timeout, the watchdog's grace period, one rollback attempt, and some slack."""

RECOVERY_SECONDS_MAX: Final = 60
MOMENT_WAIT_SECONDS_MAX: Final = 5
DRIVER_ERRORS: Final = (psycopg.Error, pymysql.MySQLError, OSError)

HELD: Final = "a held PREPARE or COMMIT"
"""The moment when commits are blocked in a deferred trigger, so their transaction numbers may not be on disk yet."""

_GATE: Final = """
    CREATE FUNCTION gate() RETURNS trigger LANGUAGE plpgsql AS
        'BEGIN PERFORM pg_advisory_lock_shared(1), pg_advisory_unlock_shared(1); RETURN NULL; END';
    CREATE CONSTRAINT TRIGGER gate AFTER INSERT ON entries INITIALLY DEFERRED FOR EACH ROW EXECUTE FUNCTION gate()
"""

XaServers = dict[str, MariaDBServer | MySQLServer]


class Violation(Exception):
    pass


def query(connection: Any, sql: str) -> list[Any]:
    with connection.cursor() as cursor:
        cursor.execute(sql)
        return list(cursor.fetchall()) if cursor.description else []


def wait_until(condition: Callable[[], object], seconds: float, problem: Callable[[], str]) -> None:
    deadline = time.monotonic() + seconds
    while not condition():
        if time.monotonic() > deadline:
            raise Violation(problem())
        time.sleep(0.05)


@dataclass
class Database:
    """
    A database server that the test crashes or freezes.

    Faults are timed to hit a particular step of a transaction, such as PREPARE. `moments` maps each step's name to an
    SQL query, which returns rows while the server is executing that step.
    """

    name: str
    server: DatabaseServer
    connect: Callable[[], Any]
    list_prepared: str
    moments: dict[str, str]
    others_may_write: threading.Event = field(default_factory=threading.Event)

    def ask(self, sql: str) -> list[Any]:
        with closing(self.connect()) as connection:
            return query(connection, sql)

    def write_as_another_client(self, stopping: threading.Event) -> None:
        while not stopping.wait(0.005):
            with suppress(*DRIVER_ERRORS), closing(self.connect()) as connection:
                while not stopping.wait(0.005):
                    if self.others_may_write.wait(0.1):
                        query(connection, "INSERT INTO visits VALUES (1)")

    @contextmanager
    def at(self, moment: str) -> Iterator[bool]:
        """
        Freeze the server in the middle of a transaction. `moment` names the step to wait for, such as PREPARE.

        Yield True if the server was seen executing that step. On timeout, freeze the server anyway and yield False.
        """
        with closing(self.connect()) as connection:
            if moment == HELD:
                self.others_may_write.clear()  # commits by other clients would flush the server's log
                query(connection, "SELECT pg_advisory_lock(1)")
            deadline, processes = time.monotonic() + MOMENT_WAIT_SECONDS_MAX, self._processes()
            while not (found := query(connection, self.moments[moment])) and time.monotonic() < deadline:
                pass
            _signal(processes, signal.SIGSTOP)
            _signal(self._processes(), signal.SIGSTOP)
            self.others_may_write.set()
            yield bool(found)

    def thaw(self) -> None:
        _signal(self._processes(), signal.SIGCONT)

    def _processes(self) -> list[int]:
        pid = self.server.pid
        return [pid, *(process.pid for process in psutil.process_iter(["ppid"]) if process.info["ppid"] == pid)]


def _signal(processes: list[int], number: signal.Signals) -> None:
    for pid in processes:
        with suppress(ProcessLookupError):
            os.kill(pid, number)


def open_postgresql(server: PostgreSQLServer) -> Database:
    active = "SELECT 1 FROM pg_stat_activity WHERE state = 'active' AND pid <> pg_backend_pid() AND "
    moments = {
        "PREPARE": active + "query LIKE '%PREPARE TRANSACTION%'",
        "COMMIT": active + "query IN ('COMMIT', 'COMMIT;')",
        "COMMIT PREPARED": active + "query LIKE 'COMMIT PREPARED%'",
        HELD: active + "wait_event = 'advisory' HAVING count(*) >= 4",
    }
    connect = partial(psycopg.connect, server.dsn(), autocommit=True)
    return Database("PostgreSQL", server, connect, "SELECT gid FROM pg_prepared_xacts", moments)


def open_xa_database(name: str, server: MariaDBServer | MySQLServer) -> Database:
    with pymysql.connect(**server.options()) as connection:
        query(connection, "CREATE DATABASE shop")
    active = "SELECT 1 FROM information_schema.processlist WHERE "
    moments = {
        "XA PREPARE": active + "info LIKE 'XA PREPARE%'",
        "XA COMMIT ONE PHASE": active + "info LIKE 'XA COMMIT%ONE PHASE'",
        "XA COMMIT": active + "info LIKE 'XA COMMIT%' AND info NOT LIKE '%ONE PHASE'",
    }
    connect = partial(pymysql.connect, **server.options("shop"), autocommit=True)
    return Database(name, server, connect, "XA RECOVER", moments)


@dataclass
class Entry:
    """A transaction and the outcome that was reported to its caller."""

    number: int
    driver: str
    stores: list[str]
    outcome: str = "confirmed"
    error: str = ""
    seconds: float = 0.0


@dataclass
class Writer:
    """
    Records the transactions that are run with one database driver.

    `insert(tx, sql)` executes a statement with that driver.
    """

    driver: str
    database: Database
    insert: Callable[[Any, str], Any]
    entries: list[Entry] = field(default_factory=list)

    @contextmanager
    def recording(self, number: int, others: list[str]) -> Iterator[Entry]:
        entry, began = Entry(number, self.driver, [self.database.name, *others]), time.monotonic()
        try:
            yield entry
        except coordlib.HeuristicOutcome as error:
            entry.outcome, entry.error = "heuristic", repr(error)
        except coordlib.IndeterminateError as error:
            entry.outcome, entry.error = "unknown", repr(error)
        except Exception as error:
            entry.outcome, entry.error = "aborted", repr(error)
        entry.seconds = time.monotonic() - began
        self.entries.append(entry)


class Rig:
    """The test harness, which runs transactions with every driver, injects faults, and checks the outcomes."""

    def __init__(self, stack: ExitStack, seed: int, only: str | None) -> None:
        self._rng = random.Random(seed)
        self._numbers = itertools.count()
        self._stopping = threading.Event()
        self._writers: list[Writer] = []
        self._threads: list[threading.Thread] = []
        self._in_maps: set[int] = set()
        self.faults = Counter[str]()
        postgresql = stack.enter_context(PostgreSQLServer(max_prepared_transactions=100))
        durable = ("--sync-binlog=1", "--innodb-doublewrite=ON")
        xa_servers: XaServers = {
            "MariaDB": stack.enter_context(MariaDBServer(*durable)),
            "MySQL": stack.enter_context(MySQLServer(*durable)),
        }
        self._databases = [open_postgresql(postgresql), *itertools.starmap(open_xa_database, xa_servers.items())]
        self._targets = [database for database in self._databases if only in (None, database.name)]
        for database in self._databases:
            database.ask("CREATE TABLE entries (number int PRIMARY KEY)")
            database.ask("CREATE TABLE visits (number int)")
            database.others_may_write.set()
            for _ in range(2):
                self._spawn(database.write_as_another_client, self._stopping)
        self._databases[0].ask(_GATE)
        self._cluster = stack.enter_context(coordlib.local())
        stack.callback(self._stopping.set)
        self._start_threads(postgresql, xa_servers)
        self._is_settled, tasks_exist = threading.Event(), threading.Event()
        stack.callback(self._is_settled.set)
        self._task_stats: Callable[[], dict[str, Any]]
        self._loop = threading.Thread(target=asyncio.run, args=[self._run_tasks(postgresql, tasks_exist)], daemon=True)
        self._loop.start()
        tasks_exist.wait()

    def _spawn(self, function: Callable[..., object], *arguments: object) -> None:
        self._threads.append(threading.Thread(target=function, args=arguments, daemon=True))
        self._threads[-1].start()

    # -- the writers

    def _start_threads(self, postgresql: PostgreSQLServer, xa_servers: XaServers) -> None:
        register = self._cluster.resource
        settings.configure(
            TIME_ZONE="UTC",
            DATABASES={
                "default": {
                    "ENGINE": "django.db.backends.postgresql",
                    "NAME": "postgres",
                    "USER": "coordlib",
                    "HOST": str(postgresql.directory),
                    "CONN_MAX_AGE": None,
                },
                **{
                    name: {
                        "ENGINE": "django.db.backends.mysql",
                        "NAME": "shop",
                        "USER": "root",
                        "HOST": str(server.socket),
                    }
                    for name, server in xa_servers.items()
                },
            },
        )
        django.setup()

        def with_driver(resource: Any) -> Callable[[Any, str], object]:
            register(resource)
            return lambda tx, sql: query(tx.enlist(resource), sql)

        def with_sqlalchemy(url: str, **arguments: Any) -> Callable[[Any, str], object]:
            resource = register(databases.SQLAlchemy(url, create_engine(url, **arguments)))
            return lambda tx, sql: tx.enlist(resource).execute(text(sql))

        def with_django(alias: str) -> Callable[[Any, str], object]:
            register(databases.Django(alias, alias=alias))
            return lambda tx, sql: query(connections[alias], sql)

        first = self._databases[0]
        plain = [Writer("psycopg", first, with_driver(databases.PostgreSQL("psycopg", postgresql.dsn())))]
        self._writers = [
            Writer("SQLAlchemy on psycopg", first, with_sqlalchemy(_url(postgresql, "psycopg"))),
            Writer("SQLAlchemy on psycopg2", first, with_sqlalchemy(_url(postgresql, "psycopg2"))),
            Writer(f"Django on {connections['default'].Database.__name__}", first, with_django("default")),
        ]
        for database in self._databases[1:]:
            name, server = database.name, xa_servers[database.name]
            kind = databases.MySQL if name == "MySQL" else databases.MariaDB
            options = {pymysql: server.options("shop")}
            options.setdefault(
                import_module("MySQLdb"), server.options("shop", driver="mysqlclient")
            )  # unless replaced
            for driver, arguments in options.items():
                dialect = f"{name}+{driver.__name__}".lower()
                resource = kind(dialect, connect=partial(driver.connect, **arguments))
                plain.append(Writer(dialect, database, with_driver(resource)))
                insert = with_sqlalchemy(f"{dialect}://", connect_args=arguments, isolation_level="READ COMMITTED")
                self._writers.append(Writer(f"SQLAlchemy on {dialect}", database, insert))
            self._writers.append(Writer(f"Django on {name}", database, with_django(name)))
        self._writers += plain
        for writer in self._writers:
            self._spawn(self._write, writer, [each for each in plain if each.database is not writer.database])

    def _write(self, writer: Writer, partners: list[Writer]) -> None:
        cluster = self._cluster
        while not self._stopping.wait(random.random() / 25):
            other = random.choice(partners)
            others = random.choice([[], [], ["map"], [other.database.name]])
            with (
                writer.recording(next(self._numbers), others) as entry,
                cluster.transaction(timeout=TIMEOUT_SECONDS) as tx,
                cluster.lock(writer.driver) if entry.number % 2 else nullcontext(),
            ):
                sql = f"INSERT INTO entries VALUES ({entry.number})"
                writer.insert(tx, sql)
                if others == ["map"]:
                    cluster.map("entries")[str(entry.number)] = 1
                elif others:
                    other.insert(tx, sql)
            close_old_connections()  # as Django does at the end of a request

    async def _run_tasks(self, postgresql: PostgreSQLServer, tasks_exist: threading.Event) -> None:
        async with coordlib.AsyncCluster.local() as cluster:

            async def writer(name: str, resource: Any, statement: Callable[[str], Any]) -> Awaitable[None]:
                async def insert(tx: Any, sql: str) -> None:
                    await (await tx.enlist(resource)).execute(statement(sql))

                cluster.resource(resource)
                self._writers.append(Writer(name, self._databases[0], insert))
                return self._awrite(cluster, self._writers[-1])

            tasks = [await writer("async psycopg", databases.PostgreSQL("async", postgresql.dsn()), str)]
            for driver in ("psycopg", "asyncpg"):
                resource = databases.AsyncSQLAlchemy(driver, create_async_engine(_url(postgresql, driver)))
                tasks.append(await writer(f"AsyncSQLAlchemy on {driver}", resource, text))
            loop = asyncio.get_running_loop()
            self._task_stats = lambda: asyncio.run_coroutine_threadsafe(cluster.stats(), loop).result()
            tasks_exist.set()
            await asyncio.gather(*tasks)
            await asyncio.to_thread(self._is_settled.wait)
            self._in_maps.update(map(int, await cluster.map("entries").snapshot()))

    async def _awrite(self, cluster: coordlib.AsyncCluster, writer: Writer) -> None:
        while not self._stopping.is_set():
            await asyncio.sleep(random.random() / 25)
            with writer.recording(next(self._numbers), random.choice([[], ["map"]])) as entry:
                async with (
                    cluster.transaction(timeout=TIMEOUT_SECONDS) as tx,
                    cluster.lock(writer.driver) if entry.number % 2 else nullcontext(),
                ):
                    await writer.insert(tx, f"INSERT INTO entries VALUES ({entry.number})")
                    if "map" in entry.stores:
                        await cluster.map("entries").put(str(entry.number), 1)

    # -- the faults

    def crash(self) -> None:
        database, moment = self._choose()
        with database.at(moment) as was_seen:
            database.server.kill()
        database.server.start()
        self.faults[f"{database.name} killed during {moment if was_seen else 'something else'}"] += 1
        self.await_commits()

    def freeze(self, number: int) -> None:
        database = self._targets[number % len(self._targets)]
        with database.at(self._rng.choice(list(database.moments))):
            # Wait for several transactions: the first use existing connections, and later ones must open new ones.
            writers = [writer for writer in self._writers if writer.database is database]
            self._await_each(writers, lambda entries: len(entries) >= 4, 4 * FROZEN_SECONDS_MAX, "hang")
            database.thaw()
        self.faults[f"{database.name} frozen"] += 1
        self.await_commits()

    def _choose(self) -> tuple[Database, str]:
        return self._rng.choice([(each, moment) for each in self._targets for moment in each.moments])

    def await_commits(self) -> None:
        def has_committed_under_its_lock(entries: list[Entry]) -> bool:
            return any(entry.outcome == "confirmed" and entry.number % 2 for entry in entries[1:])

        self._await_each(self._writers, has_committed_under_its_lock, RECOVERY_SECONDS_MAX, "do not recover")

    def _await_each(
        self, writers: list[Writer], condition: Callable[[list[Entry]], bool], seconds: float, problem: str
    ) -> None:
        """
        Wait until every writer satisfies `condition`.

        `condition` receives the transactions that the writer has finished since the wait began.
        """
        counts = [(writer, len(writer.entries)) for writer in writers]

        def waiting() -> list[str]:
            return [f"{each.entries[-1:]}" for each, count in counts if not condition(each.entries[count:])]

        wait_until(lambda: not waiting(), seconds, lambda: f"these drivers {problem}: {waiting()}")

    # -- the verdict

    @property
    def entries(self) -> list[Entry]:
        return [entry for writer in self._writers for entry in writer.entries]

    def violations(self) -> list[str]:
        """
        Stop the writers, wait for recovery, and return a description of each violation.

        The main check is that the data in the databases and maps matches each transaction's reported outcome.
        """
        self._stopping.set()
        for thread in self._threads:
            thread.join()

        def counts(key: str) -> int:
            return sum(stats()["transactions"][key] for stats in (self._cluster.stats, self._task_stats))

        def unfinished() -> str:
            prepared = [row for database in self._databases for row in database.ask(database.list_prepared)]
            return f"prepared: {prepared}, pending: {counts('pending')}" if prepared or counts("pending") else ""

        wait_until(lambda: not unfinished(), RECOVERY_SECONDS_MAX, unfinished)
        found = [f"{counts('heuristics')} heuristic outcomes were recorded"] if counts("heuristics") else []
        self._is_settled.set()
        self._loop.join()
        stores = {
            database.name: {number for (number,) in database.ask("SELECT number FROM entries")}
            for database in self._databases
        }
        stores["map"] = self._in_maps | set(map(int, self._cluster.map("entries")))
        for entry in self.entries:
            present = [name for name in entry.stores if entry.number in stores[name]]
            allowed: dict[str, list[list[str]]] = {
                "confirmed": [entry.stores],
                "aborted": [[]],
                "unknown": [entry.stores, []],
            }
            if present not in allowed.get(entry.outcome, []):
                found.append(f"wrong outcome reported: {entry} was found in {present}")
            if entry.seconds > FROZEN_SECONDS_MAX:
                found.append(f"too slow: {entry}")
        return found


def _url(server: PostgreSQLServer, driver: str) -> str:
    return f"postgresql+{driver}://coordlib@/postgres?host={server.directory}"


def main() -> int:
    parser = argparse.ArgumentParser(description="Crash and freeze real databases under transactions.")
    parser.add_argument("--crashes", type=int, default=200, help="the number of times to kill a server")
    parser.add_argument("--freezes", type=int, default=8, help="the number of times to freeze a server")
    parser.add_argument("--seed", type=int, default=random.randrange(10**6), help="seed for choosing faults")
    parser.add_argument("--django-on-psycopg2", action="store_true", help="run Django on psycopg2 instead of psycopg 3")
    parser.add_argument("--django-on-pymysql", action="store_true", help="replace mysqlclient with PyMySQL")
    parser.add_argument("--only", choices=["PostgreSQL", "MariaDB", "MySQL"], help="the server to kill and freeze")
    options = parser.parse_args()
    if options.django_on_psycopg2:
        import_module("tests.support.django_on_psycopg2")
    if options.django_on_pymysql:
        pymysql.install_as_MySQLdb()
    logging.disable()
    found = []
    with ExitStack() as stack:
        rig = Rig(stack, options.seed, options.only)
        faults = [rig.crash] * options.crashes + [partial(rig.freeze, n) for n in range(options.freezes)]
        random.Random(options.seed).shuffle(faults)
        try:
            rig.await_commits()
            for fault in faults:
                fault()
            found += rig.violations()
        except Violation as violation:
            found.append(str(violation))
    outcomes = Counter(entry.outcome for entry in rig.entries)
    for name, count in [*sorted(rig.faults.items()), *sorted(outcomes.items())]:
        print(f"{count:8} {name}")
    print(f"The slowest transaction took {max(entry.seconds for entry in rig.entries):.1f} s.")
    print(*found, f"seed {options.seed}: {len(found)} violations", sep="\n")
    return bool(found)


if __name__ == "__main__":
    sys.exit(main())
