"""
A test application that can crash or pause at a chosen point during a commit.

It runs either as an *initiator*, which starts transactions, or as a *host*, which provides the "vault" service.
`deployment.py` starts it with:

    python -m tests.support.crash_points.application initiator|host

The first input line holds the settings as a JSON object, and the process prints "open" once it is ready. Every later
line is also a JSON object. For an initiator, each line describes a money transfer. The initiator performs the transfer
and prints the outcome. For a host, each line names the point at which to crash.

`CRASHES` lists the points at which the process can kill itself with SIGKILL. `PAUSES` lists the points at which an
initiator can pause. A paused initiator prints "waiting", and continues when it receives another line.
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
from coordlib.api.transactions.recovery import agent
from coordlib.databases import PostgreSQL
from coordlib.databases.postgresql.resource import PostgreSQLBranch
from coordlib.node.network.links import Links
from coordlib.txn import commit, journal_resource
from tests.faults.rig.workloads.bank import Vault

__all__ = ["CRASHES", "PAUSES", "shares"]


def shares(places: list[str]) -> dict[str, int]:
    """
    Return the amount that a money transfer adds to each data store in `places`.

    The first store pays 1 to each of the others, so the amounts sum to 0.
    """
    return {place: 1 if number else 1 - len(places) for number, place in enumerate(places)}


def print_line(text: str) -> None:
    sys.stdout.write(f"{text}\n")
    sys.stdout.flush()


def die(*_: Any, **__: Any) -> Any:
    os.kill(os.getpid(), signal.SIGKILL)


def _crash_after(owner: Any, name: str) -> None:
    original = getattr(owner, name)

    def wrapped(*args: Any, **kwargs: Any) -> Any:
        original(*args, **kwargs)
        die()

    setattr(owner, name, wrapped)


def _crash_before(owner: Any, name: str) -> None:
    setattr(owner, name, die)


def _crash_after_first_prepare() -> None:
    original = PostgreSQLBranch._prepare_gen

    def prepare(self: PostgreSQLBranch) -> Any:
        yield from original(self)
        die()

    PostgreSQLBranch._prepare_gen = prepare  # type: ignore[method-assign, assignment]


def _pause_before(owner: Any, name: str) -> None:
    """Patch a function so that its next call, and only that one, first waits for a line on stdin."""
    original = getattr(owner, name)

    def wrapped(*args: Any, **kwargs: Any) -> Any:
        setattr(owner, name, original)
        print_line("waiting")
        sys.stdin.readline()
        return original(*args, **kwargs)

    setattr(owner, name, wrapped)


class _Vault(Vault):
    def before_booking(self) -> None:
        pass

    def book(self, number: str, change: int) -> None:
        self.before_booking()
        super().book(number, change)


CRASHES: Final[dict[str, Callable[[], None]]] = {
    "": lambda: None,
    "before-prepare": lambda: None,  # `Initiator.transfer` crashes inside the transaction block
    "after-first-prepare": _crash_after_first_prepare,
    "after-decide": lambda: _crash_before(commit, "_send_commit_gen"),
    "host-called": lambda: _crash_before(_Vault, "before_booking"),
    "host-prepared": lambda: _crash_after(journal_resource.JournalBranch, "prepare"),
    "host-before-commit": lambda: _crash_before(Vault, "commit"),
    "host-finished": lambda: _crash_after(journal_resource.JournalResource, "deliver_outcome"),
}


def _pause_before_second_prepare() -> None:
    """Make the next transaction pause just before it sends PREPARE to the database named "second"."""
    original = PostgreSQLBranch._check_and_read_evidence_gen

    def check(branch: PostgreSQLBranch) -> Any:
        evidence = yield from original(branch)
        if branch.resource.name == "second":
            PostgreSQLBranch._check_and_read_evidence_gen = original  # type: ignore[method-assign]
            print_line("waiting")
            sys.stdin.readline()
        return evidence

    PostgreSQLBranch._check_and_read_evidence_gen = check  # type: ignore[method-assign, assignment]


PAUSES: Final[dict[str, Callable[[], None]]] = {
    "": lambda: None,
    "before-prepare": _pause_before_second_prepare,
    "before-decide": lambda: _pause_before(commit, "_decide_body"),  # all participants have prepared
    "after-decide": lambda: _pause_before(commit, "_send_commit_gen"),
    "before-one-phase": lambda: _pause_before(PostgreSQLBranch, "_commit_unprepared_gen"),
}


def _open(cluster: coordlib.Cluster, name: str, address: Any) -> Any:
    if isinstance(address, str):
        return cluster.resource(PostgreSQL(name, address, is_durable=False))
    from coordlib.databases.mariadb.resource import MariaDB

    return cluster.resource(MariaDB(name, is_durable=False, **address))


class Initiator:
    def __init__(self, cluster: coordlib.Cluster, options: dict[str, Any]) -> None:
        self._cluster = cluster
        self._databases = {name: _open(cluster, name, address) for name, address in options["databases"].items()}

    def transfer(self, options: dict[str, Any]) -> str:
        CRASHES[options["crash"]]()
        PAUSES[options["pause"]]()
        gtid = b""
        try:
            with self._cluster.transaction(timeout=options["timeout"]) as tx:
                self._book(tx, options)
                gtid = tx.gtid
                if options["crash"] == "before-prepare":
                    die()
        except coordlib.TransactionAborted as error:
            return f"aborted {error.reason}"
        except coordlib.CoordError as error:
            return f"{type(error).__name__} {gtid.hex()}".strip()
        return "committed"

    def _book(self, tx: coordlib.Transaction, options: dict[str, Any]) -> None:
        number = options["number"]
        for place, change in shares(options["places"]).items():
            if place == "map":
                self._cluster.map("transfers")[number] = change
            elif place == "vault":
                self._cluster.service("vault").book(number, change)
            else:
                connection = tx.enlist(self._databases[place])
                cursor = connection.cursor()
                cursor.execute("INSERT INTO transfers VALUES (%s, %s)", (number, change))
                if options["action"] == "ignore-error":
                    try:
                        cursor.execute("SELECT no_such_column")
                    except psycopg.Error:
                        pass
        if options["action"] == "fork":
            self._fork(tx, options["places"])

    def _fork(self, tx: coordlib.Transaction, places: list[str]) -> None:
        """Fork, and check that the child cannot use the inherited transaction but can begin its own."""
        child = os.fork()
        if not child:
            code = 1
            try:
                cluster, database = self._cluster, self._databases[places[0]]
                attempts: list[Callable[[], Any]] = [
                    tx.remaining,
                    tx.commit,
                    lambda: tx.enlist(database),
                    lambda: cluster.map("transfers").get("x"),
                    lambda: cluster.service("vault").book("x", 1),
                ]
                refused = 0
                for attempt in attempts:
                    try:
                        attempt()
                    except coordlib.errors.ForkedError:
                        refused += 1
                with cluster.transaction():
                    cluster.map("children")["k"] = 1
                code = 0 if refused == len(attempts) else 1
            finally:
                os._exit(code)
        _, status = os.waitpid(child, 0)
        if status:
            raise RuntimeError("a forked child could use the transaction")


def main() -> None:
    options = json.loads(sys.stdin.readline())
    agent.SEARCH_EVERY_MS = agent.SEARCH_AGAIN_MS = options["search_every_ms"]  # type: ignore[misc]
    # Use only the given endpoints, because the ones that the members advertise would bypass the proxies.
    Links.connect_missing = lambda self, endpoints: None  # type: ignore[method-assign]
    with coordlib.connect(
        options["endpoints"], cluster="bench", secret=options["secret"], session_ttl=options["session_ttl"]
    ) as cluster:
        if sys.argv[1] == "initiator":
            initiator = Initiator(cluster, options)
            print_line("open")
            for line in sys.stdin:
                print_line(initiator.transfer(json.loads(line)))
            return
        directory = Path(options["directory"])
        directory.mkdir(exist_ok=True)
        cluster.participant("vault", directory=directory)(_Vault(cluster, str(directory / "vault")))
        cluster.host_services()
        print_line("open")
        for line in sys.stdin:
            CRASHES[json.loads(line)["crash"]]()
            print_line("armed")


if __name__ == "__main__":
    main()
