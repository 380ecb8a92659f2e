"""
Check that `@locked` and `@transactional` functions clean up when a signal handler raises an exception.

The interrupted function must not leave a lock held, and writes made after the interruption must not be lost.

`python -m tests.faults.signals [COUNT]` sends COUNT real signals (100,000 by default) at random moments. The test suite
runs the same checks with a few interrupts at fixed points.
"""

from __future__ import annotations

import contextvars
import random
import signal
import sys
import time
from collections import Counter
from collections.abc import Callable

import coordlib
from coordlib.api.transactions.coordinator import Coordinator
from tests.support.interruption import Signal
from tests.support.programs import until
from tests.support.resources import Store

WAIT_SECONDS = 30


class Workloads:
    """
    The operations to interrupt, and the check that must pass afterwards.

    Each workload takes the lock "a", or writes to the map "m".
    """

    def __init__(self, cluster: coordlib.Cluster) -> None:
        self.cluster = cluster
        self._values = cluster.map("m")
        self._stores = cluster.resource(Store("orders")), cluster.resource(Store("billing"))
        self._checks = 0
        self.locked = cluster.locked("a")
        self.transactional = cluster.transactional(timeout=WAIT_SECONDS)

    def run(self, name: str) -> None:
        WORKLOADS[name](self)

    def write(self) -> None:
        self._values["count"] = self._values.get("count", 0) + 1

    def write_everywhere(self) -> None:
        for store in self._stores:
            self.cluster.current_transaction().enlist(store).append("row")
        self.write()

    def fail(self) -> None:
        self.write_everywhere()
        raise Signal

    def check(self) -> None:
        """
        Assert that the cluster is still usable and that no transaction was partly committed.

        Call this while handling the exception, when its traceback still keeps the interrupted frames alive.
        """
        self._checks += 1
        self.transactional(self._values.put)("later", self._checks)
        assert contextvars.Context().run(self._values.get, "later") == self._checks, "a later write is lost"
        with self.cluster.lock("a", timeout=WAIT_SECONDS):
            pass
        orders, billing = self._stores
        until(
            lambda: (
                not (orders.held or billing.held or self.cluster._node.component(Coordinator).agent.stats()["live"])
            ),
            WAIT_SECONDS,
        )
        assert orders.rows == billing.rows, "a transaction is half done"
        for store in self._stores:
            store.rows.clear()
            store.log.clear()


WORKLOADS: dict[str, Callable[[Workloads], object]] = {
    "locked": lambda w: w.locked(w.write)(),
    "locked with a ttl": lambda w: w.cluster.locked("a", ttl=600)(w.write)(),
    "nested": lambda w: w.transactional(w.transactional(w.write))(),
    "transactional": lambda w: w.transactional(w.write)(),
    "two-phase commit": lambda w: w.transactional(w.write_everywhere)(),
    "lock in a transaction": lambda w: w.transactional(w.locked(w.write_everywhere))(),
    "transaction in a lock": lambda w: w.locked(w.transactional(w.write_everywhere))(),
    "rollback": lambda w: w.transactional(w.fail)(),
}


def _raise(*_: object) -> None:
    raise Signal("time limit")


def main(count: int) -> None:
    signal.signal(signal.SIGALRM, _raise)
    hits = Counter[str]()
    with coordlib.local() as cluster:
        workloads = Workloads(cluster)
        seconds = dict.fromkeys(WORKLOADS, 0.01)  # the estimated duration of each workload
        while hits.total() < count:
            name = random.choice(list(WORKLOADS))
            began = time.perf_counter()
            try:
                try:
                    signal.setitimer(signal.ITIMER_REAL, random.uniform(1e-6, seconds[name] * 1.2))
                    workloads.run(name)
                finally:
                    signal.setitimer(signal.ITIMER_REAL, 0)
            except (Signal, coordlib.TransactionAborted) as error:
                cause = error.__cause__ or error  # an exception in a branch's method counts as a NO vote
                assert isinstance(cause, Signal)
                if cause.args:
                    hits[name] += 1
                    workloads.check()
                    continue
            seconds[name] = min(time.perf_counter() - began, seconds[name] * 1.2)
    sys.stdout.write(f"no fault after {count} signals: {dict(hits)}\n")


if __name__ == "__main__":
    main(int(sys.argv[1]) if sys.argv[1:] else 100_000)
