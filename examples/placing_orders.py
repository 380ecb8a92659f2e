"""An order over two services in one transaction. `make demo` starts these programs, each in its own process:

    placing_orders.py service NAME                       hosts a service that keeps its orders in a file
    placing_orders.py service NAME postgres CONNINFO     the same in a PostgreSQL database, in its table "taken"
    placing_orders.py service NAME mariadb OPTIONS       the same in MariaDB; OPTIONS for pymysql.connect, as JSON
    placing_orders.py desk                               places orders over the services "inventory" and "billing"

Read `Desk.place` first: it is the transaction. `Depot` and `Shelf` are the two ways to take part in it. The
rest of the program stops the transaction in the middle, for the demo.

All programs attach as clients, with COORDLIB_ENDPOINTS, COORDLIB_CLUSTER and COORDLIB_SECRET. They keep their
files in $ORDERS_RECORDS, and end when their standard input ends. A service without a database prints the
state of each order: "prepared ID", then "committed ID" or "aborted ID". After the command "hold", a service
stops when it must commit, and prints "committing".

The desk takes these commands:

    order ID     begin an order; it stops when all services are prepared, and prints "preparing"
    go           continue; it prints "decided", or "aborted" and the reason
    notes ID     like "order", with a row in an SQLite database. SQLite cannot prepare, so it decides
"""

from __future__ import annotations

import json
import os
import queue
import sys
import threading
from pathlib import Path
from typing import Any

import coordlib
from coordlib.txn.branches import PreparedBranch, Vote
from coordlib.txn.resources import SQLite

PIECES = 100
SABOTAGE = (
    os.environ.get("ORDERS_SABOTAGE") == "order"
)  # commit orders that must be aborted, so that the proof fails
TIMEOUT_SECONDS = 60  # long, to show that recovery does not wait for it


def report(*words: object) -> None:
    print(*words, flush=True)


class Hold:
    """Stops a service when it must commit, so that the demo can kill it there."""

    is_set = False

    def stop_if_set(self) -> None:
        if self.is_set:
            report("committing")
            threading.Event().wait()  # until the process is killed


class Depot:
    """A service with a database. It enlists the database in the caller's transaction; coordlib does the rest."""

    def __init__(self, cluster: coordlib.Cluster, database: Any) -> None:
        self.cluster = cluster
        self.database = database

    def take(self, order: str, count: int) -> None:
        # Joins the caller's transaction.
        with self.cluster.transaction() as tx, tx.enlist(self.database).cursor() as cursor:
            cursor.execute("INSERT INTO taken VALUES (%s, %s)", (order, count))


class Shelf:
    """A service without a database. Its orders are in a file, its prepared orders in coordlib's journal."""

    def __init__(self, cluster: coordlib.Cluster, path: Path, hold: Hold) -> None:
        self.cluster = cluster
        self.path = path
        self.hold = hold
        self.lock = threading.Lock()
        self.taken: dict[str, int] = json.loads(path.read_text()) if path.exists() else {}
        self.reserved: dict[str, int] = {}

    # The operation for callers. It joins their transaction, and notes the request.

    def take(self, order: str, count: int) -> None:
        with self.cluster.transaction() as tx:
            tx.notes["wanted"] = {"order": order, "count": count}

    # coordlib calls these methods to end the transaction: prepare, then commit or abort, each once.

    def prepare(self, tx: Any) -> bytes | None:
        wanted = tx.notes.get("wanted")
        if wanted is None:
            return None
        with self.lock:
            if sum(self.taken.values()) + sum(self.reserved.values()) + wanted["count"] > PIECES:
                raise ValueError("not enough left")
            self.reserved[wanted["order"]] = wanted["count"]
        report("prepared", wanted["order"])
        return json.dumps(wanted).encode()

    def restore(self, redo: bytes) -> None:
        """Called after a restart, for each prepared order."""
        wanted = json.loads(redo)
        self.reserved[wanted["order"]] = wanted["count"]

    def commit(self, redo: bytes) -> None:
        self.hold.stop_if_set()
        self.keep(redo)
        report("committed", json.loads(redo)["order"])

    def keep(self, redo: bytes) -> None:
        wanted = json.loads(redo)
        with self.lock:
            self.reserved.pop(wanted["order"], None)
            self.taken[wanted["order"]] = wanted["count"]
            new = self.path.with_suffix(".new")
            new.write_text(json.dumps(self.taken))
            os.replace(new, self.path)

    def abort(self, redo: bytes) -> None:
        order = json.loads(redo)["order"]
        if SABOTAGE:
            self.keep(redo)
        with self.lock:
            self.reserved.pop(order, None)
        report("aborted", order)


class Pause:
    """A participant that only stops the transaction before its decision: it waits in `prepare`."""

    name = "pause"
    tag = b"pause"
    bqual = b"pause"
    is_last_resource = False

    def __init__(self, commands: queue.SimpleQueue[str]) -> None:
        self.resource = self
        self.commands = commands

    def prepare(self) -> Vote:
        report("preparing")
        self.commands.get()
        return Vote.READ_ONLY

    def commit(self) -> None: ...

    def commit_one_phase(self) -> None: ...

    def rollback(self) -> None: ...

    def prepared(self) -> list[PreparedBranch]:
        return []

    def finish(self, branch: PreparedBranch, commit: bool) -> Any: ...


class Stoppable:
    """A database whose branches stop when they must commit, if the service is on hold."""

    def __init__(self, database: Any, hold: Hold) -> None:
        self.database = database
        self.hold = hold

    def __getattr__(self, name: str) -> Any:
        return getattr(self.database, name)

    def begin(self, *arguments: Any) -> Any:
        return StoppableBranch(self.database.begin(*arguments), self.hold)


class StoppableBranch:
    def __init__(self, branch: Any, hold: Hold) -> None:
        self.branch = branch
        self.hold = hold

    def __getattr__(self, name: str) -> Any:
        return getattr(self.branch, name)

    def commit(self) -> None:
        self.hold.stop_if_set()
        self.branch.commit()

    def rollback(self) -> None:
        if SABOTAGE:
            self.branch.commit()
        self.branch.rollback()


def open_database(name: str, kind: str, where: str) -> Any:
    if kind == "postgres":
        from coordlib.txn.resources import PostgreSQL

        return PostgreSQL(name, where)
    from coordlib.txn.resources import MariaDB

    return MariaDB(name, **json.loads(where))


class Desk:
    def __init__(self, cluster: coordlib.Cluster, directory: Path) -> None:
        self.cluster = cluster
        self.commands: queue.SimpleQueue[str] = queue.SimpleQueue()
        self.notes = cluster.resource(SQLite("notes", str(directory / "notes.db")))

    def place(self, order: str, *, with_notes: bool) -> None:
        """Place an order completely or not at all, whichever process dies in the middle."""
        try:
            with self.cluster.transaction(timeout=TIMEOUT_SECONDS, ack="decided") as tx:
                if with_notes:
                    notes = tx.enlist(self.notes)  # first, because it decides for all
                    notes.execute("CREATE TABLE IF NOT EXISTS notes (number TEXT PRIMARY KEY)")
                    notes.execute("INSERT INTO notes VALUES (?)", (order,))
                else:
                    self.cluster.map("orders")[order] = "placed"
                self.cluster.service("inventory").take(order, 1)
                self.cluster.service("billing").take(order, 10)
                tx.enlist(Pause(self.commands))
        except coordlib.TransactionAborted as error:
            report("aborted", error.reason)
        except coordlib.CoordError as error:
            report("failed", error)
        else:
            report("decided")


def main() -> int:
    role, *rest = sys.argv[1:]
    who = rest[0] if rest else role
    directory = Path(os.environ.get("ORDERS_RECORDS", "records"), who)
    directory.mkdir(parents=True, exist_ok=True)
    hold = Hold()
    cluster = coordlib.connect(name=who)
    with cluster:
        if len(rest) == 3:
            database = cluster.resource(Stoppable(open_database(*rest), hold))
            cluster.participant(who)(Depot(cluster, database))
        elif role == "service":
            cluster.participant(who, directory=directory)(Shelf(cluster, directory / "taken.json", hold))
        else:
            desk = Desk(cluster, directory)
        report("open")
        for line in sys.stdin:
            command, *words = line.split()
            if command == "hold":
                hold.is_set = True
                report("holding")
            elif command == "go":
                desk.commands.put("go")
            else:
                is_noted = command == "notes"
                threading.Thread(
                    target=desk.place, args=words, kwargs={"with_notes": is_noted}, daemon=True
                ).start()
    return 0


if __name__ == "__main__":
    sys.exit(main())
