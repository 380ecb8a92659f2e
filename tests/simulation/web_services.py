"""
Transactions over HTTP in the simulator: `python -m tests.simulation.web_services --seeds 200`.

Callers and servers are ordinary applications, so everything from `export_transaction` to the recovery agent is
production code. The database and the HTTP network are simulated. Requests can be lost, delayed or duplicated, and
responses can be lost. A handler may do any combination of the following: write a row, hold a lock, register hooks, call
another server, and fail.

Each run checks the following:

* A handler's row is committed if and only if the transaction commits and the original caller has received that
  handler's vote.
* The caller is told the correct outcome. If a transaction commits and `tx.unfinished` is empty, all rows have been
  committed by the time the caller leaves its `with` block.
* Commit hooks run only after a commit, and rollback hooks only after a rollback. No hook runs twice. A hook that is due
  may be skipped only if its process has exited or lost its session.
* A transaction that commits does not lose its locks early. Each participant keeps its lock until the caller has asked
  to commit. A participant that wrote a row keeps its lock until that row is committed.
* A transaction can commit writes from two of its parts only if the calls were made inside `independent_calls()`.
* A transaction commits after a handler has failed only if that call was made inside `expecting(ServiceError)`.
* Recovery does not depend on the original participants. At the end of the run, a new process must be able to finish
  every transaction that was interrupted by a crash.
"""

from __future__ import annotations

import argparse
import logging
import random
import threading
import time
from collections import Counter
from collections.abc import Callable
from contextlib import ExitStack, suppress
from dataclasses import dataclass, field
from typing import Final, TypeVar

import coordlib
from coordlib.contrib.web import expecting, independent_calls
from coordlib.errors import CoordError, DefiniteError, IndeterminateError, ServiceError, TransactionAborted
from coordlib.testing import Simulation
from coordlib.txn.branches import Branch, BranchHeuristic, Finish, PreparedBranch, Resource, Vote

__all__ = ["simulate"]

T = TypeVar("T")

CALLERS: Final = ("caller-1", "caller-2")
SERVERS: Final = ("server-1", "server-2")
LOCKS: Final = ("a", "b", "c", "d")
LOAD_SECONDS: Final = 45
SETTLE_SECONDS: Final = 60
POLL_SECONDS: Final = 0.1


class HandlerFailed(Exception):
    pass


@dataclass(eq=False)
class Order:
    """One transaction, and what its caller knows about the outcome."""

    key: str  # exists in the map "orders" if and only if the transaction has committed
    has_independent_calls: bool
    expects_failures: bool
    has_left_block: bool = False  # the transaction cannot commit until its `with` block is left
    was_confirmed: bool | None = None  # what the caller was told; None if it was told nothing definite


@dataclass(eq=False)
class Part:
    """
    A record of what one participant did in a transaction.

    The original caller is a participant. Each invocation of a request handler counts as another participant.
    """

    order: Order
    parent: Part | None
    cluster: coordlib.Cluster = field(repr=False)
    session: int
    is_accepted: bool = False  # its parent has received its vote, and the handler has not failed
    row: str = ""  # "active", "prepared", "committed" or "rolled back", if it has written
    lock: str = ""
    has_lost_lock: bool = False
    has_hooks: bool = False
    has_failed_call: bool = False
    hooks_called: list[bool] = field(default_factory=list)

    @property
    def is_in_transaction(self) -> bool:
        return self.parent is None or (self.is_accepted and self.parent.is_in_transaction)


@dataclass(eq=False)
class Request:
    header: str
    sender: Part
    arrives_at: float
    responses: list[tuple[str, Part | None]]


class Database(Resource["Row"]):
    """One process's connection to the simulated shared database. It sometimes loses a request or a reply."""

    def __init__(self, shop: Shop) -> None:
        super().__init__("database")
        self.shop = shop

    def ask(self, request: Callable[[], T]) -> T:
        time.sleep(random.random() / 50)
        if self.shop.has_faults and random.random() < 0.03:
            if random.random() < 0.5:
                request()
            raise ConnectionError("the connection to the database was lost")
        return request()

    def begin(self, gtid: bytes, bqual: bytes, remaining_s: Callable[[], float]) -> Row:
        return Row(self, PreparedBranch(gtid, bqual, ""))

    def prepared(self) -> list[PreparedBranch]:
        return self.ask(lambda: [name for name, part in self.shop.rows.items() if part.row == "prepared"])

    def finish(self, branch: PreparedBranch, commit: bool) -> Finish:
        def finish() -> Finish:
            part = self.shop.rows[branch._replace(detail="")]
            if part.row not in ("active", "prepared"):
                return Finish.found(part.row == "committed", commit)
            part.row = "committed" if commit else "rolled back"
            return Finish.DONE

        return self.ask(finish)


class Row(Branch["Row"]):
    """A transaction branch that writes one row. It also serves as the connection that the application writes to."""

    resource: Database

    def __init__(self, resource: Database, name: PreparedBranch) -> None:
        super().__init__(resource, name.bqual, self)
        self._name = name

    def write(self, part: Part) -> None:
        part.row, self.resource.shop.rows[self._name] = "active", part

    def prepare(self) -> Vote:
        self.resource.ask(lambda: setattr(self.resource.shop.rows[self._name], "row", "prepared"))
        return Vote.YES

    def commit_one_phase(self) -> None:
        raise AssertionError("a transaction that writes a map was committed directly")

    def commit(self) -> None:
        self._finish(True)

    def rollback(self) -> None:
        self._finish(False)

    def _finish(self, commit: bool) -> None:
        if (finish := self.resource.finish(self._name, commit)) not in (Finish.DONE, Finish.ALREADY):
            raise BranchHeuristic(finish, "the branch had already finished with the opposite outcome")


class Shop:
    """The applications of one run, and the simulated database and HTTP network that they share."""

    def __init__(self, simulation: Simulation) -> None:
        self.simulation = simulation
        self.is_open = self.has_faults = True
        self.rows: dict[PreparedBranch, Part] = {}
        self.parts: list[Part] = []
        self.requests: list[Request] = []
        self.running: dict[str, coordlib.Cluster] = {}
        self.seen = Counter[str]()

    # -- the applications

    def caller(self, cluster: coordlib.Cluster) -> None:
        database = cluster.resource(Database(self))
        while self.is_open:
            time.sleep(random.random())
            self._place_order(cluster, database)
        time.sleep(10 * SETTLE_SECONDS)

    def _place_order(self, cluster: coordlib.Cluster, database: Database) -> None:
        number = len(self.parts)
        order = Order(str(number), has_independent_calls=number % 3 > 0, expects_failures=number % 2 > 0)
        part = self._new_part(order, None, cluster)
        try:
            with cluster.transaction(timeout=random.choice((2, 5, 20))) as tx:
                cluster.map("orders")[order.key] = 1
                self._work(cluster, database, part, calls=random.choice((1, 1, 2)))
                time.sleep(random.choice((0, 0, 0, 0.5, 12)))
                order.has_left_block = True
        except (DefiniteError, ConnectionError, coordlib.LockLost):  # a paused caller may lose its session
            order.was_confirmed = False
        except IndeterminateError as error:
            assert not isinstance(error, coordlib.HeuristicOutcome), error
        else:
            order.was_confirmed = True
            self.seen["unfinished"] += bool(tx.unfinished)
            waiting = [each for each in self._parts_of(order) if each.row == "prepared"]
            assert tx.unfinished or not waiting, f"the block ended silently before {waiting} had committed"

    def server(self, cluster: coordlib.Cluster, name: str) -> None:
        database, self.running[name] = cluster.resource(Database(self)), cluster
        while True:
            time.sleep(POLL_SECONDS if self.requests or self.is_open else 5)
            for request in [each for each in self.requests if each.arrives_at <= self.simulation.now][:1]:
                self.requests.remove(request)
                threading.Thread(target=self._serve, args=(cluster, database, request)).start()

    def _serve(self, cluster: coordlib.Cluster, database: Database, request: Request) -> None:
        part = self._new_part(request.sender.order, request.sender, cluster)
        try:
            tx = cluster.join_transaction(request.header, "call")
        except TransactionAborted as error:
            request.responses.append((error.details["vote"], None))
            return
        try:
            with tx:
                if random.random() < 0.6:
                    part.has_hooks = True
                    tx.on_commit(lambda: part.hooks_called.append(True))
                    tx.on_abort(lambda: part.hooks_called.append(False))
                self._work(cluster, database, part, calls=random.random() < 0.15)
                if random.random() < 0.05:
                    raise HandlerFailed
        except (CoordError, ConnectionError, HandlerFailed):
            request.responses.append((tx.vote, None))
        else:
            request.responses.append((tx.vote, part))

    def _work(self, cluster: coordlib.Cluster, database: Database, part: Part, calls: int) -> None:
        with ExitStack() as stack:
            if random.random() < 0.4:
                name = random.choice(LOCKS)
                grant = stack.enter_context(cluster.lock(name, timeout=0.5))
                self._took_lock(name)
                grant.ensure_held()
                part.lock = name
            if random.random() < 0.5:
                cluster.current_transaction().enlist(database).write(part)
            if part.order.has_independent_calls:
                stack.enter_context(independent_calls())
            if part.order.expects_failures:
                stack.enter_context(expecting(ServiceError))
            for _ in range(calls):
                self._call(cluster, part)

    def _call(self, cluster: coordlib.Cluster, sender: Part) -> None:
        with cluster.export_transaction("call") as call:
            responses: list[tuple[str, Part | None]] = []
            copies = [responses]
            if self.has_faults:
                # Discard the response if the request was a duplicate, or to simulate its loss.
                copies = random.choice([[responses]] * 12 + [[responses, []]] * 4 + [[], [[]]])
            for copy in copies:
                delay = random.choice((0, 0, 0, 0.3) if copy is responses else (0, 0.3, 3))
                self.requests.append(Request(call.header, sender, self.simulation.now + delay, copy))
            deadline = time.monotonic() + min(call.timeout, 3)
            while not responses:
                if time.monotonic() > deadline:
                    raise ConnectionError("there was no response")
                time.sleep(POLL_SECONDS)
            vote, callee = responses[0]
            call.receive(vote)
            if callee is None:
                sender.has_failed_call = True
            else:
                callee.is_accepted = True

    def inject_fault(self, chance: random.Random) -> None:
        """Kill or pause a random application, and schedule it to restart or resume a few seconds later."""
        simulation = self.simulation
        name, seconds = chance.choice(SERVERS * 2 + CALLERS), chance.choice((1, 4, 14))

        def restart() -> None:
            if self.is_open and not simulation.is_up(name):
                simulation.restart(name)

        if simulation.is_up(name) and chance.random() < 0.4:
            simulation.kill(name)
            simulation.after(seconds, restart)
        elif simulation.is_up(name):
            simulation.pause(name)
            simulation.after(seconds, lambda: simulation.resume(name))

    def auditor(self, cluster: coordlib.Cluster) -> set[str]:
        """
        Wait for recovery, then check that all locks are free and all transactions have finished.

        Return the keys of the committed orders. This method runs in a new process at the end of the simulation.
        """
        cluster.resource(Database(self))
        time.sleep(SETTLE_SECONDS)
        for name in LOCKS:
            with cluster.lock(name, timeout=10):
                pass
        assert cluster.stats()["transactions"]["pending"] == 0, "the log still waits for a branch"
        assert cluster.stats()["transactions"]["heuristics"] == 0
        return set(cluster.map("orders"))

    # -- the checks

    def _new_part(self, order: Order, parent: Part | None, cluster: coordlib.Cluster) -> Part:
        self.parts.append(Part(order, parent, cluster, _session_of(cluster)))
        return self.parts[-1]

    def _parts_of(self, order: Order) -> list[Part]:
        return [part for part in self.parts if part.order is order and part.is_in_transaction]

    def _took_lock(self, name: str) -> None:
        for part in self.parts:
            if part.lock == name:
                part.has_lost_lock |= not part.order.has_left_block or part.row == "prepared"

    def check(self, committed: set[str]) -> None:
        for part in self.parts:
            order = part.order
            is_committed = order.key in committed and part.is_in_transaction
            assert order.was_confirmed in (None, order.key in committed), f"the caller was misinformed: {order}"
            assert part.row != "prepared", f"a row is still prepared: {part}"
            assert not part.row or (part.row == "committed") == is_committed, f"not atomic: {part}"
            assert not (is_committed and part.has_lost_lock), f"a lock passed on too early: {part}"
            if is_committed and part.has_failed_call:
                assert order.expects_failures, f"a transaction has committed without the work of a call: {part}"
                self.seen["committed after an expected failure"] += 1
            if is_committed and not order.has_independent_calls:
                writers = [each for each in self._parts_of(order) if each.row]
                assert len(writers) <= 1, f"calls have missed each other's rows: {writers}"
            assert part.hooks_called in ([], [is_committed]), f"the wrong hooks ran: {part}"
            if part.has_hooks and part.cluster in self.running.values():
                has_session = part.session and part.session == _session_of(part.cluster)
                assert part.hooks_called or not has_session, f"a running callee has lost its hooks: {part}"
            if part.parent is not None and order.key in committed:
                kind = "row" if part.row else "only a lock" if part.lock else "only hooks" * part.has_hooks
                self.seen[f"{'committed' if is_committed else 'unlisted'} callee with {kind or 'nothing'}"] += 1


def _session_of(cluster: coordlib.Cluster) -> int:
    with suppress(CoordError):
        return cluster._node.driver.view.session_id
    return 0


def simulate(seed: int) -> Counter[str]:
    """Run one seed, and return the number of times that each interesting situation has occurred."""
    chance = random.Random(seed)
    faults, session_ttl = chance.choice(("none", "all")), chance.choice((4, 10, 30))
    with Simulation(
        seed,
        members=1 if faults == "none" else 3,
        faults="none" if faults == "none" else "all",
        fault_seconds=LOAD_SECONDS,
        session_ttl=session_ttl,
        heartbeat=0.2,
        election_timeout=(1, 2),
    ) as simulation:
        shop = Shop(simulation)
        for name in CALLERS:
            simulation.start(name, shop.caller)
        for name in SERVERS:
            simulation.start(name, shop.server, name)
        while simulation.now < LOAD_SECONDS:
            simulation.run(chance.uniform(1, 7))
            shop.inject_fault(chance)
        shop.is_open = shop.has_faults = False
        are_killed = chance.random() < 0.5
        simulation.run(0 if are_killed else 15)
        simulation.heal()
        if are_killed:
            for name in CALLERS + SERVERS:
                simulation.kill(name)
            shop.running.clear()
        auditor = simulation.start("n1", shop.auditor)
        simulation.run_until(lambda: auditor.is_done, seconds=3 * SETTLE_SECONDS)
        shop.check(auditor.result)
    return shop.seen


def main() -> None:
    parser = argparse.ArgumentParser(description="Simulate transactions over HTTP.")
    parser.add_argument("--seeds", type=int, default=200, help="the number of seeds to run")
    parser.add_argument("--first", type=int, default=0, help="the first seed")
    options = parser.parse_args()
    logging.disable()
    seen = sum(map(simulate, range(options.first, options.first + options.seeds)), Counter())
    print(f"{options.seeds} seeds of transactions over HTTP, without a violation")
    for situation, count in sorted(seen.items()):
        print(f"{count:8} {situation}")


if __name__ == "__main__":
    main()
