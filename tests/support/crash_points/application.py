"""An initiator or a service that dies or waits at a named point of a transaction. Driven by `tests.support.crash_points.deployment`.

    python -m tests.support.crash_points.application initiator|host

The first line of the input has the settings, as a JSON object. The process prints "open" when it is ready. Each further
line is a JSON object: for an initiator a transfer, whose outcome it prints; for a host the point at which it will die.

The points are in `CRASHES`. Library functions are wrapped so that the process kills itself there, as kill -9 does. At a
point in `PAUSES` an initiator prints "waiting", and goes on after the next line.
"""

from __future__ import annotations

import json
import os
import signal
import sys
from collections.abc import Callable
from pathlib import Path
from typing import Any, Final

import psycopg

import coordlib
from coordlib.api.transactions import agent
from coordlib.databases import PostgreSQL
from coordlib.databases.postgresql.resource import PostgreSQLBranch
from coordlib.node.network.links import Links
from coordlib.txn import commit, journal
from tests.faults.rig.workloads.bank import Vault

__all__ = ["CRASHES", "PAUSES", "shares"]


def shares(places: list[str]) -> dict[str, int]:
    """Return the amount of a transfer in each place. The first place pays the others, so the sum is 0."""
    return {place: 1 if number else 1 - len(places) for number, place in enumerate(places)}


def say(text: str) -> None:
    sys.stdout.write(f"{text}\n")
    sys.stdout.flush()


def die(*_: Any, **__: Any) -> Any:
    os.kill(os.getpid(), signal.SIGKILL)


def _dies_after(owner: Any, name: str) -> None:
    original = getattr(owner, name)

    def wrapped(*args: Any, **kwargs: Any) -> Any:
        original(*args, **kwargs)
        die()

    setattr(owner, name, wrapped)


def _dies_before(owner: Any, name: str) -> None:
    setattr(owner, name, die)


def _dies_after_one_promise() -> None:
    original = PostgreSQLBranch._prepare_gen

    def prepare(self: PostgreSQLBranch) -> Any:
        yield from original(self)
        die()

    PostgreSQLBranch._prepare_gen = prepare  # type: ignore[method-assign, assignment]


def _waits_before(owner: Any, name: str) -> None:
    """Wait once before a call. The next transfer does not wait."""
    original = getattr(owner, name)

    def wrapped(*args: Any, **kwargs: Any) -> Any:
        setattr(owner, name, original)
        say("waiting")
        sys.stdin.readline()
        return original(*args, **kwargs)

    setattr(owner, name, wrapped)


class _Vault(Vault):
    def begins(self) -> None:
        pass

    def book(self, number: str, change: int) -> None:
        self.begins()
        super().book(number, change)


CRASHES: Final[dict[str, Callable[[], None]]] = {
    "": lambda: None,
    "before-prepare": lambda: None,  # in the transaction's block
    "after-one-promise": _dies_after_one_promise,
    "after-prepare": lambda: _dies_before(commit, "_commit_prepared_gen"),
    "after-decide": lambda: _dies_before(commit, "_finish_gen"),
    "host-called": lambda: _dies_before(_Vault, "begins"),
    "host-promised": lambda: _dies_after(journal.JournalBranch, "prepare"),
    "host-told": lambda: _dies_before(Vault, "commit"),
    "host-finished": lambda: _dies_after(journal.JournalResource, "deliver_outcome"),
}


def _second_waits_before_prepare() -> None:
    """Wait once in the second database, between the branch's last query and its PREPARE."""
    original = PostgreSQLBranch._check_gen

    def check(branch: PostgreSQLBranch) -> Any:
        evidence = yield from original(branch)
        if branch.resource.name == "second":
            PostgreSQLBranch._check_gen = original  # type: ignore[method-assign]
            say("waiting")
            sys.stdin.readline()
        return evidence

    PostgreSQLBranch._check_gen = check  # type: ignore[method-assign, assignment]


PAUSES: Final[dict[str, Callable[[], None]]] = {
    "": lambda: None,
    "before-prepare": _second_waits_before_prepare,
    "before-decide": lambda: _waits_before(commit, "_decide_body"),  # all have prepared
    "after-decide": lambda: _waits_before(commit, "_finish_gen"),
    "before-one-phase": lambda: _waits_before(PostgreSQLBranch, "_commit_unprepared_gen"),
}


def _open(cluster: coordlib.Cluster, name: str, where: Any) -> Any:
    if isinstance(where, str):
        return cluster.resource(PostgreSQL(name, where, is_durable=False))
    from coordlib.databases.mariadb.resource import MariaDB

    return cluster.resource(MariaDB(name, is_durable=False, **where))


class Initiator:
    def __init__(self, cluster: coordlib.Cluster, given: dict[str, Any]) -> None:
        self._cluster = cluster
        self._databases = {name: _open(cluster, name, where) for name, where in given["databases"].items()}

    def transfer(self, given: dict[str, Any]) -> str:
        CRASHES[given["crash"]]()
        PAUSES[given["pause"]]()
        gtid = b""
        try:
            with self._cluster.transaction(timeout=given["timeout"]) as tx:
                self._book(tx, given)
                gtid = tx.gtid
                if given["crash"] == "before-prepare":
                    die()
        except coordlib.TransactionAborted as error:
            return f"aborted {error.reason}"
        except coordlib.CoordError as error:
            return f"{type(error).__name__} {gtid.hex()}".strip()
        return "committed"

    def _book(self, tx: coordlib.Transaction, given: dict[str, Any]) -> None:
        number = given["number"]
        for place, change in shares(given["places"]).items():
            if place == "map":
                self._cluster.map("transfers")[number] = change
            elif place == "vault":
                self._cluster.service("vault").book(number, change)
            else:
                connection = tx.enlist(self._databases[place])
                cursor = connection.cursor()
                cursor.execute("INSERT INTO transfers VALUES (%s, %s)", (number, change))
                if given["does"] == "ignore-error":
                    try:
                        cursor.execute("SELECT no_such_column")
                    except psycopg.Error:
                        pass
        if given["does"] == "fork":
            self._fork(tx, given["places"])

    def _fork(self, tx: coordlib.Transaction, places: list[str]) -> None:
        """Let a forked child try to use the transaction. All its calls must be refused. It may begin another one."""
        child = os.fork()
        if not child:
            code = 1
            try:
                cluster, database = self._cluster, self._databases[places[0]]
                tries: list[Callable[[], Any]] = [
                    tx.remaining,
                    tx.commit,
                    lambda: tx.enlist(database),
                    lambda: cluster.map("transfers").get("x"),
                    lambda: cluster.service("vault").book("x", 1),
                ]
                refused = 0
                for one in tries:
                    try:
                        one()
                    except coordlib.errors.ForkedError:
                        refused += 1
                with cluster.transaction():
                    cluster.map("children")["k"] = 1
                code = 0 if refused == len(tries) else 1
            finally:
                os._exit(code)
        _, status = os.waitpid(child, 0)
        if status:
            raise RuntimeError("a forked child could use the transaction")


def main() -> None:
    given = json.loads(sys.stdin.readline())
    agent.SEARCH_EVERY_MS = agent.SEARCH_AGAIN_MS = given["search_every_ms"]  # type: ignore[misc]
    # Use only the given endpoints. Those that members have for each other would bypass the proxies.
    Links.connect_missing = lambda self, endpoints: None  # type: ignore[method-assign]
    with coordlib.connect(
        given["endpoints"], cluster="bench", secret=given["secret"], session_ttl=given["session_ttl"]
    ) as cluster:
        if sys.argv[1] == "initiator":
            initiator = Initiator(cluster, given)
            say("open")
            for line in sys.stdin:
                say(initiator.transfer(json.loads(line)))
            return
        directory = Path(given["directory"])
        directory.mkdir(exist_ok=True)
        cluster.participant("vault", directory=directory)(_Vault(cluster, str(directory / "vault")))
        cluster.host_services()
        say("open")
        for line in sys.stdin:
            CRASHES[json.loads(line)["crash"]]()
            say("armed")


if __name__ == "__main__":
    main()
