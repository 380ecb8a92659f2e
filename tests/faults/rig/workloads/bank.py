"""
A workload that tests distributed transactions by transferring money between stores.

There are four stores: two PostgreSQL databases, the `Vault` service, and coordlib's replicated maps. Each application
hosts a vault and runs "teller" threads, which make the transfers.

Each transfer has a unique number, which its transaction writes to both of the stores involved. This lets the rig check
transfers individually. Checking only the totals could miss two errors that cancel out.

A teller writes the note {"begin", "stores", "amount"} before a transfer and {"end", "outcome"} after it. The outcome is
"done", "aborted" or "unknown".
"""

from __future__ import annotations

import asyncio
import itertools
import math
import os
import random
import threading
from collections import Counter
from collections.abc import Callable, Iterable, Mapping
from contextlib import suppress
from functools import partial
from time import monotonic
from typing import Any, Final

import psycopg

import coordlib
from coordlib.databases import PostgreSQL
from coordlib.errors import CoordError, DefiniteError, TransactionAborted
from coordlib.testing.databases import PostgreSQLServer
from tests.faults.rig.fleet import Fleet
from tests.faults.rig.workloads import base
from tests.faults.rig.workloads.base import UnderFaults, Verdict, read_notes

__all__ = ["Vault", "Work", "judge_transfers", "query", "run_until_settled", "verify"]

ACCOUNTS: Final = 20
TELLERS: Final = 3
TIMEOUT_SECONDS: Final = 4.0
RETRY_SECONDS: Final = 0.5
SETTLE_SECONDS_MAX: Final = 60.0
HELD_SECONDS_MAX: Final = 30.0
"""How long a branch may stay prepared in a running database. See docs/internals/transaction-protocol.md."""

_LIST_PREPARED: Final = (
    "SELECT gid, database, extract(epoch FROM clock_timestamp() - greatest(prepared, pg_postmaster_start_time())) "
    "FROM pg_prepared_xacts"
)


class Vault:
    """
    A transactional service that stores transfers in a file.

    Each commit appends a line with the transfer's number and the change in balance, and then syncs the file.
    """

    def __init__(self, cluster: coordlib.Cluster, path: str) -> None:
        self._cluster = cluster
        self._lock = threading.Lock()
        self._fd = os.open(path, os.O_RDWR | os.O_CREAT | os.O_APPEND, 0o600)
        with open(path, encoding="utf-8") as file:
            text = file.read()
        if text and not text.endswith("\n"):
            # Remove the incomplete last line of a process that died. Its commit will be repeated.
            os.ftruncate(self._fd, text.rfind("\n") + 1)
        self._known = {line.split()[0] for line in text.splitlines(keepends=True) if line.endswith("\n")}

    def book(self, number: str, change: int) -> None:
        with self._cluster.transaction() as tx:
            tx.notes["line"] = f"{number} {change}"

    def prepare(self, tx: Any) -> bytes | None:
        line: str | None = tx.notes.get("line")
        return None if line is None else line.encode()

    def restore(self, redo: bytes) -> None:
        """Do nothing. There are no reserved funds to restore, because this service allows overdrafts."""

    def commit(self, redo: bytes) -> None:
        number = redo.decode().split()[0]
        with self._lock:
            if number not in self._known:
                os.write(self._fd, redo + b"\n")
                os.fdatasync(self._fd)
                self._known.add(number)

    def abort(self, redo: bytes) -> None:
        pass


class Work(base.Work):
    """Runs the teller threads and hosts the vault service of one application."""

    pause_seconds = 0.02
    expected = (CoordError, psycopg.Error)

    def start(self) -> None:
        cluster, directory = self._cluster, self._settings["home"]
        self._databases: dict[str, PostgreSQL] = {}
        self._numbers = itertools.count(1)
        self._vaults = cluster.service("vault")
        os.makedirs(directory, exist_ok=True)
        cluster.participant("vault", directory=directory)(Vault(cluster, os.path.join(directory, "vault")))
        cluster.host_services(wait=False)
        for name, dsn in self._settings["dsns"].items():
            self._databases[name] = cluster.resource(PostgreSQL(name, dsn, is_durable=False, connect_timeout=3))
        for rng in map(self._rng, range(TELLERS)):
            self._repeat(partial(self._transfer, rng), rng)

    def _transfer(self, rng: random.Random) -> None:
        number, amount = f"{self._name}.{next(self._numbers)}", rng.randrange(1, 100)
        stores = rng.sample(["map", "vault", *self._databases], 2)
        self._notes.note(begin=number, stores=stores, amount=amount)
        outcome = "unknown"
        try:
            with self._cluster.transaction(timeout=TIMEOUT_SECONDS) as tx:
                for store, change in zip(stores, (-amount, amount), strict=True):
                    self._book(tx, store, rng.randrange(ACCOUNTS), change, number)
            outcome = "done"
        except TransactionAborted, DefiniteError, psycopg.Error:  # driver errors can only occur before the commit
            outcome = "aborted"
            raise
        finally:
            self._notes.note(end=number, outcome=outcome)

    def _book(self, tx: Any, store: str, account: int, change: int, number: str) -> None:
        if store == "map":
            balances, key = self._cluster.map("balances"), str(account)
            balances[key] = balances.get(key, 0) + change
            self._cluster.map("transfers")[number] = change
            return
        if store == "vault":
            self._vaults.book(number, change)
            return
        connection = tx.enlist(self._databases[store])
        connection.execute("UPDATE accounts SET balance = balance + %s WHERE id = %s", (change, account))
        connection.execute("INSERT INTO transfers VALUES (%s, %s)", (number, change))


# -- the check ---------------------------------------------------------------------------------------------


def judge_transfers(notes: Iterable[Mapping[str, Any]], stores: Mapping[str, Mapping[str, int]]) -> Verdict:
    """
    Check that every transfer was atomic and matches the outcome reported to its teller.

    Args:
        stores: For each store, a mapping from transfer number to the amount recorded there.
    """
    violations: list[str] = []
    counts: Counter[str] = Counter()
    begun: dict[str, tuple[str, str, int]] = {}
    outcomes: dict[str, str] = {}
    for one in notes:
        if "begin" in one:
            begun[one["begin"]] = (*one["stores"], one["amount"])
        else:
            outcomes[one["end"]] = one["outcome"]
    for number, (source, target, amount) in begun.items():
        found = {store: rows[number] for store, rows in stores.items() if number in rows}
        outcome = outcomes.get(number, "interrupted by a kill")
        counts["transfers"] += 1
        counts[outcome] += 1
        is_done = found == {source: -amount, target: amount}
        if found and not is_done:
            violations.append(f"{number} from {source} to {target} is half done: {found} ({outcome})")
        elif outcome == "done" and not is_done:
            violations.append(f"{number} was acknowledged, but is missing")
        elif outcome == "aborted" and found:
            violations.append(f"{number} was reported as aborted, but is there: {found}")
        counts["done without an acknowledgement"] += outcome != "done" and is_done
    for store, rows in stores.items():
        violations += [f"{store} has {number}, which no teller began" for number in rows if number not in begun]
    total = sum(sum(rows.values()) for rows in stores.values())
    if total:
        violations.append(f"the total is {total}, not 0")
    return Verdict(violations, dict(counts))


async def verify(fleet: Fleet, under_faults: UnderFaults) -> Verdict:
    """Run the workload, wait until no branch is in doubt, and check each store against the recorded transfers."""
    for server in fleet.databases.values():
        await query(server, "CREATE TABLE transfers (number text PRIMARY KEY, amount bigint NOT NULL)")
        await query(server, "CREATE TABLE accounts (id int PRIMARY KEY, balance bigint NOT NULL)")
        await query(server, f"INSERT INTO accounts SELECT i, 0 FROM generate_series(0, {ACCOUNTS - 1}) i")
    settled = await run_until_settled(fleet, under_faults, HELD_SECONDS_MAX)
    stores, balances = await _read_stores(fleet)
    verdict = judge_transfers(read_notes(fleet.histories), stores)
    for name, balance in balances.items():
        if balance != (moved := sum(stores[name].values())):
            verdict.violations.append(f"{name}: accounts sum to {balance}, transfers to {moved}")
    return Verdict(verdict.violations + settled.violations, verdict.counts | settled.counts)


async def run_until_settled(
    fleet: Fleet,
    under_faults: UnderFaults,
    held_seconds_max: float,
    seconds_up: Callable[[str], float] = lambda database: math.inf,
) -> Verdict:
    """
    Run the workload under faults, and wait until every prepared transaction is committed or rolled back.

    Report a violation for each transaction branch that stays prepared for longer than `held_seconds_max`.

    Args:
        seconds_up: Returns the uptime of the service that owns a database. Time that a branch spent prepared before
            that service started is not counted.
    """
    held: dict[str, float] = {}
    watch = asyncio.create_task(_watch_branches(fleet, held, seconds_up))
    try:
        await under_faults()
        deadline = monotonic() + SETTLE_SECONDS_MAX
        while (in_doubt := await _in_doubt(fleet)) and monotonic() < deadline:
            await asyncio.sleep(RETRY_SECONDS)
    finally:
        watch.cancel()
    with suppress(asyncio.CancelledError):
        await watch
    violations = [f"in doubt at the end: {one}" for one in in_doubt]
    for branch, seconds in held.items():
        if seconds > held_seconds_max:
            violations.append(f"{branch} was prepared for {seconds:.1f} s")
    longest_ms = round(1000 * max(held.values(), default=0))
    return Verdict(violations, {"ms for the longest prepared branch": longest_ms})


async def query(server: PostgreSQLServer, statement: str, database: str = "postgres") -> list[Any]:
    async with await psycopg.AsyncConnection.connect(server.dsn(database), connect_timeout=5) as connection:
        cursor = await connection.execute(statement)
        return await cursor.fetchall() if cursor.description else []


async def _watch_branches(fleet: Fleet, held: dict[str, float], seconds_up: Callable[[str], float]) -> None:
    """Poll the databases until cancelled, and record in `held` how long each transaction branch stays prepared."""
    down_at = dict.fromkeys(fleet.databases, 0.0)
    while True:
        for name, server in fleet.databases.items():
            try:
                for gid, database, age in await query(server, _LIST_PREPARED):
                    branch = f"{gid} in {name}/{database}"
                    seconds = min(float(age), monotonic() - down_at[name], seconds_up(database))
                    held[branch] = max(seconds, held.get(branch, 0))
            except psycopg.OperationalError:  # the server was killed, or is still replaying its log
                down_at[name] = monotonic()
        await asyncio.sleep(RETRY_SECONDS)


async def _in_doubt(fleet: Fleet) -> list[str]:
    left: list[str] = []
    for name, server in fleet.databases.items():
        left += [f"{name}: {gid} is prepared" for gid, _, _ in await query(server, _LIST_PREPARED)]
    for name in fleet.members:
        if pending := (await fleet.processes[name].do("stats"))["transactions"]["pending"]:
            left.append(f"{name} has {pending} transactions pending")
    return left


async def _read_stores(fleet: Fleet) -> tuple[dict[str, dict[str, int]], dict[str, int]]:
    """Return the transfers recorded in each store, and the total balance of each store that has accounts."""
    member = fleet.processes[fleet.members[0]]
    stores = {"map": await member.do("items", name="transfers", timeout_seconds=120), "vault": {}}
    balances = {"map": sum((await member.do("items", name="balances")).values())}
    for name, server in fleet.databases.items():
        stores[name] = dict(await query(server, "SELECT number, amount FROM transfers"))
        ((balances[name],),) = await query(server, "SELECT sum(balance) FROM accounts")
    for path in fleet.directory.glob("home-*/vault"):
        for number, change in map(str.split, path.read_text().splitlines()):
            # Add the amounts up, so that a duplicate shows as a wrong amount.
            stores["vault"][number] = stores["vault"].get(number, 0) + int(change)
    return stores, balances
