"""An order service that starts a coordlib member. `make demo` starts it three times.

Its sellers count sold goods, with one lock for each kind of goods. Its order takers write orders under their
own keys. Both also keep records in $ORDERS_RECORDS, without coordlib, so that anybody can check coordlib's
guarantees afterwards:

    locks.log        all processes append: enter TIME LOCK TOKEN PID WORKER, leave ... OUTCOME
    acks-*.log       one for each order taker: TIME KEY VALUE, written after the put has returned

COORDLIB_* configure the member. It reads commands from its standard input until that ends:

    stop             end all work, and print "stopped"
    read FROM TO     read the keys in file FROM (a line is "map key") as this host's member has applied them, write
                     "map key value" to file TO, and print "read"
"""

from __future__ import annotations

import itertools
import logging
import os
import sys
import threading
import time

import coordlib

GOODS = ("apples", "pears", "plums")
SELLERS = 3
ORDER_TAKERS = 2
PAUSE_SECONDS = 0.004
JOIN_SECONDS = 12.0

SABOTAGE = os.environ.get(
    "ORDERS_SABOTAGE", ""
)  # "lock" or "ack": break this guarantee, so that the checks fail


class Journal:
    """A file of lines. Each is appended with one write, so the kernel keeps their order across processes."""

    def __init__(self, path: str) -> None:
        self._file = os.open(path, os.O_WRONLY | os.O_APPEND | os.O_CREAT, 0o600)

    def note(self, *words: object) -> None:
        os.write(self._file, (" ".join(map(str, words)) + "\n").encode())


class Service:
    def __init__(self, cluster: coordlib.Cluster, records: str) -> None:
        self.cluster = cluster
        self.records = records
        self.stopping = threading.Event()
        self.locks_journal = Journal(os.path.join(records, "locks.log"))
        # With shards, the braces keep each map together with the lock that guards it.
        self.stock = {item: cluster.map(f"sold-{{{item}}}") for item in GOODS}
        self.orders = cluster.map("orders")
        work = [(self.sell, number) for number in range(SELLERS)]
        work += [(self.take_orders, number) for number in range(ORDER_TAKERS)]
        self.threads = [threading.Thread(target=run, args=(number,), daemon=True) for run, number in work]

    def start(self) -> None:
        for thread in self.threads:
            thread.start()

    def stop(self) -> None:
        self.stopping.set()
        for thread in self.threads:
            thread.join(JOIN_SECONDS)

    def sell(self, number: int) -> None:
        """Count sold goods, under the lock of their kind."""
        old_grant: coordlib.Grant | None = None
        for item in itertools.islice(itertools.cycle(GOODS), number, None):
            if self.stopping.wait(PAUSE_SECONDS):
                return
            try:
                if old_grant is not None:
                    self.sell_without_lock(old_grant, number)
                    continue
                with self.cluster.lock(item, timeout=5) as grant:
                    self.sell_one(item, grant, number)
                if SABOTAGE == "lock" and number == 0:
                    old_grant = grant
            except coordlib.ClusterClosed:
                return
            except coordlib.CoordError as error:
                # The record has the outcome "unknown" or "refused". Continue with the next sale.
                logging.info("seller %d: %s", number, error)

    def sell_one(self, item: str, grant: coordlib.Grant, number: int) -> None:
        who = (item, grant.token, os.getpid(), number)
        self.locks_journal.note("enter", time.monotonic_ns(), *who)
        outcome = "unknown"
        try:
            sold = self.stock[item].get(item, 0)
            self.stock[item].put(item, sold + 1, guard=grant)
            outcome = "done"
        except coordlib.DefiniteError:
            outcome = "refused"
            raise
        finally:
            self.locks_journal.note("leave", time.monotonic_ns(), *who, outcome)

    def sell_without_lock(self, grant: coordlib.Grant, number: int) -> None:
        """A mistake on purpose: use a grant after its release, without a guard."""
        who = (grant.name, grant.token, os.getpid(), number)
        self.locks_journal.note("enter", time.monotonic_ns(), *who)
        sold = self.stock[grant.name].get(grant.name, 0)
        time.sleep(0.05)
        self.stock[grant.name].put(grant.name, sold + 1)
        self.locks_journal.note("leave", time.monotonic_ns(), *who, "done")

    def take_orders(self, number: int) -> None:
        """Write orders under this thread's own keys, and record each one after its put has returned."""
        prefix = f"{os.getpid()}-{number}"
        acknowledged = Journal(os.path.join(self.records, f"acks-{prefix}.log"))
        for count in itertools.count():
            if self.stopping.wait(PAUSE_SECONDS):
                return
            key = f"{prefix}-{count}"
            try:
                if not (SABOTAGE == "ack" and count % 50 == 7):
                    self.orders.put(key, count)
            except coordlib.ClusterClosed:
                return
            except coordlib.CoordError as error:
                logging.info("order taker %d: %s", number, error)
                continue
            acknowledged.note(time.monotonic_ns(), key, count)

    def read(self, source: str, target: str) -> None:
        """Write the values that the member of this host has applied, without asking the leader."""
        with open(source, encoding="utf-8") as names, open(target, "w", encoding="utf-8") as found:
            for line in names:
                map_name, key = line.split()
                value = self.cluster.map(map_name, consistency="sequential").get(key)
                found.write(f"{map_name} {key} {value}\n")


def report(text: str) -> None:
    print(text, flush=True)


def main() -> int:
    logging.basicConfig(level=logging.INFO, format="%(asctime)s %(levelname)s %(message)s")
    records = os.environ.get("ORDERS_RECORDS", "records")
    os.makedirs(records, exist_ok=True)
    try:
        with coordlib.Cluster.from_env() as cluster:
            service = Service(cluster, records)
            service.start()
            report("open")
            try:
                for line in sys.stdin:
                    command, *words = line.split()
                    if command == "stop":
                        service.stop()
                        report("stopped")
                    elif command == "read":
                        service.read(*words)
                        report("read")
            except KeyboardInterrupt:
                pass
            service.stop()
    except coordlib.CoordError as error:
        print(f"orders service: {error}", file=sys.stderr)
        return 2
    return 0


if __name__ == "__main__":
    sys.exit(main())
