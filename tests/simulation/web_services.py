"""
Transactions over HTTP in the simulator: `python -m tests.simulation.web_services --seeds 200`.

Callers and servers are ordinary applications, so everything from `export_transaction` to the recovery agent is
production code. The database and the HTTP network are simulated. Requests can be lost, delayed or duplicated, and
responses can be lost. A handler may do any combination of the following: write a row, append events, hold a lock,
register hooks, call another server, and fail.

In half of the runs, one more server has an unrelated database under the same resource name. It is the only process
that can reach that database, and it often crashes or pauses after a vote, so that the others try to recover its
branches. In half of those runs, the databases hide their identity, and report each other's branches as vanished.

Each run checks the following:

* A handler's row is committed if and only if the transaction commits and the original caller has received that
  handler's vote.
* The same holds for its events, which are stored once each, in the order of the appends. An append with an expected
  version gets the version that it has assumed.
* A subscriber receives an event only after all the rows of its transaction have committed.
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
* Two databases under one name are reported if recovery has evidence of them, and never otherwise.

Once a database that hides its identity has reported a branch as vanished, the log stops waiting for that branch. Its
row must still commit, but its lock may pass on and its events may arrive before that, and the log may keep a note.
"""

from __future__ import annotations

import argparse
import logging
import random
import threading
import time
from collections import Counter
from contextlib import ExitStack, suppress
from dataclasses import dataclass, field
from operator import attrgetter
from typing import Final, NamedTuple
from uuid import UUID

import coordlib
from coordlib.api.transactions.recovery.shared_names import SHARED_NAMES_MAP
from coordlib.contrib.web import expecting, independent_calls
from coordlib.errors import CoordError, DefiniteError, IndeterminateError, ServiceError, TransactionAborted
from coordlib.testing import Simulation
from coordlib.txn.branches import Finish
from tests.simulation.web_databases import RESOURCE_NAME, Database, DatabaseServer

__all__ = ["simulate"]

CALLERS: Final = ("caller-1", "caller-2")
SERVERS: Final = ("server-1", "server-2")
STRANGER: Final = "stranger"  # the server that has a database of its own
LOCKS: Final = ("a", "b", "c", "d")
STRANGERS_LOCK: Final = "e"  # every handler of the stranger takes it, and `Shop.rival` takes it as soon as it is free
STREAMS: Final = ("jobs-1", "jobs-2")
LOAD_SECONDS: Final = 45
SETTLE_SECONDS: Final = 60
HEAD_START_SECONDS: Final = 15  # at the end of a run, one database is recovered this long before the other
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


class Append(NamedTuple):
    """An event that a part has appended. Its data is its index in `Shop.appends`."""

    part: Part
    stream: str
    version: int  # 0 if the append expected no version


@dataclass(eq=False)
class Request:
    header: str
    sender: Part
    arrives_at: float
    responses: list[tuple[str, Part | None]]


class Shop:
    """The applications of one run, and the simulated databases and HTTP network that they share."""

    def __init__(self, simulation: Simulation, databases: list[DatabaseServer]) -> None:
        self.simulation = simulation
        self.databases = databases  # the second, if there is one, belongs to `STRANGER`
        self.is_open = self.has_faults = True
        self.parts: list[Part] = []
        self.appends: list[Append] = []
        self.stored: list[coordlib.Event] = []  # all events, as the auditor has found them
        self.early_deliveries: list[str] = []
        self.requests: list[Request] = []
        self.running: dict[str, coordlib.Cluster] = {}
        self.seen = Counter[str]()

    # -- the applications

    def caller(self, cluster: coordlib.Cluster) -> None:
        database = cluster.resource(Database(self.databases[0]))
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
                is_stranger_waiting = any(each.lock == STRANGERS_LOCK for each in self._parts_of(order))
                time.sleep(random.choice((0.5, 1.5, 1.5) if is_stranger_waiting else (0, 0, 0, 0.5, 12)))
                order.has_left_block = True
        except DefiniteError, ConnectionError, coordlib.LockLost:  # a paused caller may lose its session
            order.was_confirmed = False
        except IndeterminateError as error:
            assert not isinstance(error, coordlib.HeuristicOutcome), error
        else:
            order.was_confirmed = True
            self.seen["unfinished"] += bool(tx.unfinished)
            waiting = [each for each in self._parts_of(order) if self._is_awaited(each)]
            assert tx.unfinished or not waiting, f"the block ended silently before {waiting} had committed"

    def server(self, cluster: coordlib.Cluster, name: str) -> None:
        database = cluster.resource(Database(self.databases[1 if name == STRANGER else 0]))
        self.running[name] = cluster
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
        except CoordError, ConnectionError, HandlerFailed:
            request.responses.append((tx.vote, None))
        else:
            request.responses.append((tx.vote, part))

    def _work(self, cluster: coordlib.Cluster, database: Database, part: Part, calls: int) -> None:
        is_stranger = database.server is not self.databases[0]
        with ExitStack() as stack:
            if is_stranger or random.random() < 0.4:
                name = STRANGERS_LOCK if is_stranger else random.choice(LOCKS)
                grant = stack.enter_context(cluster.lock(name, timeout=0.5))
                self._took_lock(name)
                grant.ensure_held()
                part.lock = name
            if is_stranger or random.random() < 0.5:
                cluster.current_transaction().enlist(database).write(part)
            if part.order.has_independent_calls:
                stack.enter_context(independent_calls())
            if part.order.expects_failures:
                stack.enter_context(expecting(ServiceError))
            self._maybe_append(cluster, part)
            for _ in range(calls):
                self._call(cluster, part)
                self._maybe_append(cluster, part)

    def _maybe_append(self, cluster: coordlib.Cluster, part: Part) -> None:
        if random.random() >= (0.15 if part.parent is None else 0.5):
            return
        stream = cluster.stream(random.choice(STREAMS))
        expected = stream.version() if random.random() < 0.1 else coordlib.ANY
        number = len(self.appends)
        self.appends.append(Append(part, stream.name, 0 if expected == coordlib.ANY else expected + 1))
        id = UUID(int=number + 1) if random.random() < 0.1 else None
        stream.append(("Done", {"number": number}), expected=expected, id=id)

    def subscriber(self, cluster: coordlib.Cluster) -> None:
        position = 0
        while True:
            with suppress(CoordError), cluster.subscribe(after=position) as events:
                for event in events:
                    position = event.position
                    order = self.appends[event.data["number"]].part.order
                    waiting = [part for part in self._parts_of(order) if self._is_awaited(part)]
                    if waiting:
                        self.early_deliveries.append(f"{event} was delivered before {waiting} had committed")
                    self.seen["event delivered"] += 1
            time.sleep(1)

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

    def rival(self, cluster: coordlib.Cluster) -> None:
        while self.is_open:
            with suppress(CoordError), cluster.lock(STRANGERS_LOCK, timeout=5) as grant:
                grant.ensure_held()
                self._took_lock(STRANGERS_LOCK)
            time.sleep(1)

    def inject_fault(self, chance: random.Random) -> None:
        """Interrupt a random application for a few seconds."""
        self._interrupt(chance.choice(SERVERS * 2 + CALLERS), chance.choice((1, 4, 14)), chance)

    def interrupt_stranger(self, chance: random.Random) -> None:
        """From now on, sometimes interrupt the stranger while it has a prepared row, above all one that may commit."""
        if not self.is_open:
            return
        seconds = 0
        prepared = [part for part in self.parts if part.lock == STRANGERS_LOCK and part.row == "prepared"]
        may_commit = any(part.is_in_transaction and part.order.has_independent_calls for part in prepared)
        if prepared and chance.random() < (0.5 if may_commit else 0.01):
            seconds = chance.choice((4, 14, 14, 20))
            self._interrupt(STRANGER, seconds, chance)
            seconds += 3  # so that it can recover
        self.simulation.after(seconds + POLL_SECONDS, lambda: self.interrupt_stranger(chance))

    def _interrupt(self, name: str, seconds: int, chance: random.Random) -> None:
        """Kill or pause an application, and schedule it to restart or resume."""
        simulation = self.simulation

        def restart() -> None:
            if self.is_open and not simulation.is_up(name):
                simulation.restart(name)

        if simulation.is_up(name) and chance.random() < 0.4:
            simulation.kill(name)
            simulation.after(seconds, restart)
        elif simulation.is_up(name):
            simulation.pause(name)
            simulation.after(seconds, lambda: simulation.resume(name))

    def stop_faults(self) -> None:
        self.is_open = self.has_faults = False
        for database in self.databases:
            database.has_faults = False

    def recoverer(self, cluster: coordlib.Cluster, database: DatabaseServer) -> None:
        cluster.resource(Database(database))
        time.sleep(10 * SETTLE_SECONDS)

    def auditor(self, cluster: coordlib.Cluster, database: DatabaseServer) -> set[str]:
        """
        Wait for recovery, then check that all locks are free and all transactions have finished.

        Return the keys of the committed orders. This method runs in a new process at the end of the simulation.
        """
        cluster.resource(Database(database))
        time.sleep(SETTLE_SECONDS)
        for name in (*LOCKS, STRANGERS_LOCK):
            with cluster.lock(name, timeout=10):
                pass
        assert cluster.stats()["transactions"]["pending"] == 0, "the log still waits for a branch"
        notes = cluster.stats()["transactions"]["heuristics"]
        assert notes <= sum(len(each.missed) for each in self.databases), "the log has a note without a reason"
        self.seen["note left about a committed row"] += notes
        self._check_shared_names(set(cluster.map(SHARED_NAMES_MAP.decode())))
        self.stored = list(cluster.events())
        return set(cluster.map("orders"))

    # -- the checks

    def _new_part(self, order: Order, parent: Part | None, cluster: coordlib.Cluster) -> Part:
        self.parts.append(Part(order, parent, cluster, _session_of(cluster)))
        return self.parts[-1]

    def _parts_of(self, order: Order) -> list[Part]:
        return [part for part in self.parts if part.order is order and part.is_in_transaction]

    def _was_missed(self, part: Part) -> bool:
        """Return True if a database has taken the part's row for one of its own that has vanished."""
        missed = {name for database in self.databases for name in database.missed}
        return any(database.rows.get(name) is part for database in self.databases for name in missed)

    def _is_awaited(self, part: Part) -> bool:
        return part.row == "prepared" and not self._was_missed(part)

    def _check_shared_names(self, reported: set[str]) -> None:
        has_evidence = len({database.identity for database in self.databases}) > 1
        assert reported <= ({RESOURCE_NAME} if has_evidence else set()), f"falsely reported as shared: {reported}"
        assert reported or not any(database.refusals for database in self.databases), "a shared name is not reported"
        self.seen["shared name reported"] += len(reported)

    def _took_lock(self, name: str) -> None:
        for part in self.parts:
            if part.lock == name:
                part.has_lost_lock |= not part.order.has_left_block or self._is_awaited(part)

    def _check_events(self, committed: set[str]) -> None:
        assert not self.early_deliveries, self.early_deliveries[0]
        stored: dict[Order, list[int]] = {part.order: [] for part in self.parts}
        for event in sorted(self.stored, key=attrgetter("stream")):
            append = self.appends[event.data["number"]]
            assert append.version in (0, event.version), f"{append} was stored as version {event.version}"
            stored[append.part.order].append(event.data["number"])
        wanted: dict[Order, list[int]] = {order: [] for order in stored}
        for number, (part, _stream, _version) in sorted(enumerate(self.appends), key=lambda item: item[1].stream):
            if part.order.key in committed and part.is_in_transaction:
                wanted[part.order].append(number)
                if part.parent is not None:
                    self.seen[f"committed event of a {'nested ' if part.parent.parent else ''}callee"] += 1
            elif part.order.key in committed:
                self.seen["unlisted callee with an event"] += 1
        for order, numbers in wanted.items():
            assert stored[order] == numbers, f"{order} has the events {stored[order]}, instead of {numbers}"

    def check(self, committed: set[str]) -> None:
        self._check_events(committed)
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
            self.seen["row committed after it was reported as vanished"] += self._was_missed(part)
            if part.parent is not None and order.key in committed:
                kind = "row" if part.row else "only a lock" if part.lock else "only hooks" * part.has_hooks
                self.seen[f"{'committed' if is_committed else 'unlisted'} callee with {kind or 'nothing'}"] += 1


def _session_of(cluster: coordlib.Cluster) -> int:
    with suppress(CoordError):
        return cluster._node.driver.view.session_id
    return 0


def _databases_for(seed: int) -> list[DatabaseServer]:
    guess = (Finish.HAZARD, Finish.HEURISTIC_ROLLBACK, Finish.UNVERIFIED, Finish.ALREADY)[seed // 4 % 4]
    identities = ([b"main"], [b""], [b"main", b"other"], [b"", b""])[seed % 4]
    return [DatabaseServer(identity, guess) for identity in identities]


def simulate(seed: int) -> Counter[str]:
    """Run one seed, and return the number of times that each interesting situation has occurred."""
    chance = random.Random(seed)
    faults, session_ttl = chance.choice(("none", "all")), chance.choice((4, 10, 30))
    databases = _databases_for(seed)
    has_stranger = len(databases) > 1
    servers = (*SERVERS, STRANGER) if has_stranger else SERVERS
    with Simulation(
        seed,
        members=1 if faults == "none" else 3,
        faults="none" if faults == "none" else "all",
        fault_seconds=LOAD_SECONDS,
        session_ttl=session_ttl,
        heartbeat=0.2,
        election_timeout=(1, 2),
    ) as simulation:
        shop = Shop(simulation, databases)
        for name in CALLERS:
            simulation.start(name, shop.caller)
        for name in servers:
            simulation.start(name, shop.server, name)
        simulation.start("subscriber", shop.subscriber)
        if has_stranger:
            simulation.start("rival", shop.rival)
            shop.interrupt_stranger(chance)
        while simulation.now < LOAD_SECONDS:
            simulation.run(chance.uniform(1, 7))
            shop.inject_fault(chance)
        shop.stop_faults()
        are_killed = chance.random() < 0.5
        simulation.run(0 if are_killed else 15)
        simulation.heal()
        if are_killed:
            for name in CALLERS + servers:
                simulation.kill(name)
            shop.running.clear()
        for database in databases:
            database.refusals = 0  # a fault may have kept an earlier refusal from being reported
        last, *others = chance.sample(databases, len(databases))
        for database in others:
            simulation.start("recoverer", shop.recoverer, database)
            simulation.run(HEAD_START_SECONDS)
        auditor = simulation.start("n1", shop.auditor, last)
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
