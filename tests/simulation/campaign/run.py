"""
Run one seed through its phases.

1. Safety: the cluster forms, applications start, and the planned faults are injected. All guarantees must hold, but
   operations may fail. Some runs also change the membership, and those changes must complete once the faults stop.
2. Liveness: just enough members are repaired to form a majority, and the others stay down. Every application that can
   reach the majority must soon work again. Random faults alone cannot test this, because a stuck cluster may be
   rescued when one of the faults ends. The idea comes from TigerBeetle's simulator, the VOPR.
3. A faulty minority: everything is repaired, and then new faults are injected into a minority of the members.
   Applications must keep working (see `minority.py`). In some runs, members first move to other addresses.
4. Healing: everything is repaired again and all data is read back. All members must have the same state, and the
   history must be linearizable.
5. Releases: if the release of a lock can return before its commit, faults are aimed at that moment, in a cluster that
   is otherwise idle (see `release_faults.py`).
"""

from __future__ import annotations

import traceback
import zlib
from collections import Counter
from collections.abc import Generator
from contextlib import suppress
from dataclasses import replace
from functools import partial
from itertools import count
from typing import Any
from unittest.mock import patch
from uuid import UUID

from coordlib.api.maps.base import _MapBase
from coordlib.errors import CoordError, InvariantViolation, Overloaded, QuotaExceeded, StorageCorrupt
from coordlib.machine.members import MemberRegistry
from coordlib.operations.request import Pause, Request
from coordlib.testing.simulation.choices import Choices
from coordlib.testing.simulation.client_process import ClientProcess
from coordlib.testing.simulation.faults.injector import FaultInjector
from coordlib.testing.simulation.faults.kinds import SPOILING_KINDS, Fault
from coordlib.testing.simulation.member_process import MemberProcess
from coordlib.testing.simulation.violation import Violation
from coordlib.testing.simulation.world import Process, World
from coordlib.wire.messages import RequestKind
from tests.simulation.campaign import workloads
from tests.simulation.campaign.etcd_faults import EtcdFaultInjector
from tests.simulation.campaign.etcd_invariants import EtcdInvariants
from tests.simulation.campaign.membership_changes import Operator
from tests.simulation.campaign.minority import PIECE_MS_MAX, FaultyMinority
from tests.simulation.campaign.plan import FORMING_MS, Plan, draw_plan
from tests.simulation.campaign.release_faults import ReleaseFaults
from tests.simulation.campaign.report import FAULTS_MIN, LEADER_CHANGES_MIN, Report
from tests.simulation.campaign.sharded_run import ShardedRun
from tests.simulation.campaign.workloads import Workload
from tests.simulation.checks import marks
from tests.simulation.checks.invariants import Invariants
from tests.simulation.checks.marks import Marks
from tests.simulation.etcd import SimulatedEtcd
from tests.simulation.locks import acquire_gen
from tests.support.linearizability.history import HistoryWriter

__all__ = ["MARKS", "Report", "simulate"]

MARKS = {**marks.SOMETIMES, **workloads.SOMETIMES}
"""Every situation that a campaign must reach, with a description."""

FORM_MS_MAX = 20_000
CHECK_EVERY_MS = 50
RECOVERY_MS_MAX = 15_000
"""The time within which applications must succeed after a repair. It allows for several elections and a session TTL."""
QUIET_MS_MAX = 20_000
RESTORE_MS_MAX = 40_000
"""The time limit for making every machine a voter again. Each may have to leave, restart and catch up in turn."""
PROBE_SECONDS_MAX = 5.0

EXTRA_FAULTS_MAX = 8
EXTRA_FAULT_MS = 2500


def simulate(seed: int, plan: Plan | None = None, *, history: HistoryWriter | None = None) -> Report:
    """
    Run `plan`, which defaults to the plan for `seed`, and return its report.

    Args:
        history: Records all operations of the applications, even if the run fails.

    Raises:
        Violation: A guarantee was violated. Its `check` names the guarantee, and `at_ms` is the simulated time.
    """
    plan, history = plan or draw_plan(seed), history or HistoryWriter()
    run = ShardedRun(plan, history) if plan.shards > 1 else _Run(plan, history)
    try:
        ids = (UUID(int=number << 96) for number in count(1))  # real event ids would differ between runs
        with patch("coordlib.api.streams.packing.uuid4", ids.__next__):
            return run.execute()
    except Violation as violation:
        violation.at_ms = run.world.now
        raise
    except InvariantViolation as fail:
        raise _violation(run, "invariant()", str(fail)) from fail
    except Exception as error:
        # In production, any other exception would have killed a member or an application's thread.
        trace = "".join(traceback.format_exception(error)[-3:])
        raise _violation(run, "crash", f"{error!r}\n{trace}") from error


def _violation(run: _Run | ShardedRun, check: str, message: str) -> Violation:
    violation = Violation(check, message)
    violation.at_ms = run.world.now
    return violation


class _Run:
    def __init__(self, plan: Plan, history: HistoryWriter) -> None:
        self.plan = plan
        self.marks = Marks(MARKS)
        self.world = World(plan.seed, **plan.world_settings())
        self.are_clocks_bounded = self.world.are_clocks_bounded
        etcd = self.world.etcd = SimulatedEtcd(self.world) if plan.has_etcd else None
        self.invariants = (Invariants if etcd is None else partial(EtcdInvariants, etcd))(
            list(self.world.members), self.marks, are_clocks_bounded=self.are_clocks_bounded, limits=plan.limits
        )
        self.world.observer = self.invariants
        self.history = history
        self.workload = Workload(self.world, plan.load, history=self.history, marks=self.marks)
        self.injector = (FaultInjector if etcd is None else EtcdFaultInjector)(
            self.world, plan.faults, on_restart=self.workload.start, on_end=self._process_ended, marks=self.marks
        )
        self.operator = Operator(self.world, self.marks)
        self._probes = 0

    def execute(self) -> Report:
        plan = self.plan
        with self.world:
            self._form()
            self.injector.schedule()
            self._run_until(plan.safety_ms)
            self._add_faults()
            if plan.has_operator:
                self._restore_members()
            self._check_liveness()
            self._repair()
            for number in range(plan.moves):
                self._move_member(number)
            if len(self.world.members) >= 3:
                self._check_minority()
            self._finish()
            if plan.has_early_releases and plan.faults:
                self._check_releases()
            return self._report()

    def _process_ended(self, process: Process) -> None:
        self.workload.process_ended(process)
        self._check_events(process)

    def _check_events(self, process: Process) -> None:
        spoiling = self.injector.applied.keys() & SPOILING_KINDS
        process.observer.events(process, is_any_disk_spoiled=bool(spoiling) or self.operator.has_wiped)

    # -- phases ------------------------------------------------------------------------------------------------------

    def _form(self) -> None:
        world = self.world
        for name in world.members:
            world.start_member(name, bootstrap=name in self.plan.bootstrap)
        if self.plan.forming_faults:
            early = FaultInjector(world, self.plan.forming_faults, marks=self.marks, hits_unformed=True)
            early.schedule()
            world.run(FORMING_MS)
            early.heal()
            self.marks.hit("formed_under_faults")
            world.on_end = self.injector.ended
        self._await(FORM_MS_MAX, "the cluster does not form", self._has_formed)
        if self.plan.has_operator:
            self.operator.begin()
        for name in world.members:
            world.application(name)
        for number in range(self.plan.clients):
            world.start_client(f"c{number + 1}")
        for process in list(world.processes.values()):
            self.workload.start(process)

    def _has_formed(self) -> bool:
        return all(process.kernel.has_usable_leader for process in self.world.up_members)

    def _add_faults(self) -> bool:
        """
        Kill the leader repeatedly if the run has had too few faults or leader changes to be a useful test.

        The targets are `FAULTS_MIN` and `LEADER_CHANGES_MIN`. Return False if both had already been met, and True
        otherwise. If the plan has no faults at all, do nothing and return True.
        """
        chance = Choices(self.plan.seed).stream("stir")
        injector = self.injector
        for number in range(EXTRA_FAULTS_MAX if self.plan.faults else 0):
            if injector.applied.total() >= FAULTS_MIN and self._leader_changes >= LEADER_CHANGES_MIN:
                return number > 0
            fault = Fault(self.world.now, "kill_leader", chance.randrange(1 << 30), 300, 0.5)
            if injector.apply(fault):
                injector.applied["kill_leader"] += 1
            self._run_until(self.world.now + EXTRA_FAULT_MS)
        return True

    @property
    def _leader_changes(self) -> int:
        return max(0, len(self.invariants.leaders) - 1)

    def _restore_members(self) -> None:
        self.injector.heal()
        world = self.world
        disk = world.disk
        # A disk that keeps snapshots open writes 5 kB/s, so that each new member would need 20 s to install one.
        world.set_surroundings(world.network, replace(disk, piece_ms=min(disk.piece_ms, PIECE_MS_MAX)))
        self.operator.restore()
        self._await(RESTORE_MS_MAX, "the membership changes do not finish", lambda: self.operator.is_done)
        world.set_surroundings(world.network, disk)

    def _check_liveness(self) -> None:
        """Repair a bare majority, keep the other members down, and check that applications succeed again."""
        world, names = self.world, list(self.world.members)
        chance = Choices(self.plan.seed).stream("core")
        majority = self._choose_majority(chance.sample(names, len(names) // 2 + 1))
        self.injector.heal(keep_dead=frozenset(name for name in names if name not in majority))
        end = world.now + self.plan.liveness_ms
        self._probe_all()
        self._run_until(end)

    def _choose_majority(self, drawn: list[str]) -> set[str]:
        """
        Choose a majority of the members that can elect a leader without the others.

        Start from the random selection in `drawn`, and replace any member that has lost acknowledged data. Such a
        member cannot vote until it has recovered the data, and the only copy may be outside the majority.
        """
        behind = {name for name in self.world.members if self._is_behind(name)}
        others = [name for name in self.world.members if name not in drawn]
        majority = [name for name in (*drawn, *others) if name not in behind][: len(drawn)]
        if len(majority) == len(drawn):
            return set(majority)
        self.injector.heal()
        self._await(
            QUIET_MS_MAX, "members with lost data do not catch up", lambda: not any(map(self._is_behind, behind))
        )
        return set(drawn)

    def _is_behind(self, name: str) -> bool:
        raft = self.world.member(name).raft
        is_barred = raft is not None and raft.is_barred
        return is_barred or self.injector.is_changed(name) or self.invariants.is_behind(name)

    def _repair(self) -> None:
        self.injector.heal()
        self._probe_all()
        if self._add_faults():
            self.injector.heal()
            self._probe_all()

    def _move_member(self, number: int) -> None:
        """Restart a member at a new address, which the running processes must discover and the log must record."""
        self._await_health()
        world = self.world
        name = world.choices.stream(f"move {number}").choice(list(world.members))
        endpoint = f"memory://{name}-moved-{number}"
        world.members = {**world.members, name: endpoint}  # a copy, so that running members keep their old settings
        for process in world.on_host(name):
            process.kill()
        self.injector.heal()

        def recorded_endpoint(member: MemberProcess) -> str | None:
            # A member that replays its log can pass through a time when `name` was removed, and not yet added again.
            record = member.machine.kind(MemberRegistry).records().get(name)
            return None if record is None else record.endpoint

        def is_recorded() -> bool:
            return all(recorded_endpoint(member) == endpoint for member in world.up_members)

        def is_unaware_leader() -> bool:
            # The log has no address for a founder, so only another leader can tell that its address is new.
            member = world.member(name)
            return member.is_leader and recorded_endpoint(member) == ""

        self._await(QUIET_MS_MAX, f"the move of {name} is not recorded", lambda: is_recorded() or is_unaware_leader())
        if is_recorded():
            self.marks.hit("member_moved")

    def _await_health(self) -> None:
        world, committed = self.world, self.invariants.committed_max

        def is_healthy() -> bool:
            members = [world.member(name) for name in world.members]
            return (
                world.leader is not None
                and all(p.is_up and p.machine.applied_index >= committed for p in members)
                and not any(map(self._is_behind, world.members))
                and self._has_formed()
                and all(p.kernel.has_usable_leader for p in world.up_clients)
                and all(len(p.kernel.connected) == len(members) for p in world.up_clients)
            )

        self._await(QUIET_MS_MAX, "the cluster does not become healthy", is_healthy)

    def _check_minority(self) -> None:
        self._await_health()
        FaultyMinority(self.world, self.injector, self.marks).run(self._run_until)
        self.injector.heal()
        self._probe_all()

    def _finish(self) -> None:
        world, workload = self.world, self.workload
        workload.stop()
        self._await(QUIET_MS_MAX, "the applications do not finish their work", lambda: workload.is_quiet)
        self._check_final_state()
        reader = Choices(self.plan.seed).stream("reader").choice(world.up_clients)
        self._run_to_end(reader, workload.finish(reader))
        self._check()
        if world.now < self.plan.total_ms:
            self._run_until(self.plan.total_ms)
        self.verdict = workload.judge()

    def _check_final_state(self) -> None:
        world = self.world
        is_settled = partial(self.invariants.is_settled, world)
        self._await(QUIET_MS_MAX, "the states of the members do not become equal", is_settled)
        self._check()
        self.invariants.finish(world.up_members)
        for process in world.processes.values():
            self._check_events(process)

    def _check_releases(self) -> None:
        world = self.world
        faults = ReleaseFaults(world, self.injector, self.invariants.releases)
        faults.run(self._check)
        if self.plan.has_operator:
            self.operator.resume()
            faults.run(self._check)
            self._restore_members()
        self._await(
            QUIET_MS_MAX,
            "the members do not drop their copies of releases",
            lambda: not any(member.service.witness.copies for member in world.up_members),
        )
        self._check_final_state()

    # -- steps -------------------------------------------------------------------------------------------------------

    def _run_until(self, end_ms: int) -> None:
        world = self.world
        while world.now < end_ms:
            world.run(min(CHECK_EVERY_MS, end_ms - world.now))
            self._check()

    def _await(self, limit_ms: int, failure: str, condition: Any) -> None:
        world = self.world
        end = world.now + limit_ms
        while not condition():
            if world.now >= end:
                raise Violation("liveness", f"{failure} within {limit_ms} ms: {self._describe()}")
            world.run(CHECK_EVERY_MS, condition)
            self._check()

    def _check(self) -> None:
        for name, error in self.world.fatal:
            if isinstance(error, InvariantViolation):
                raise Violation("invariant()", f"{name}: {error}") from error
            if isinstance(error, StorageCorrupt):
                raise Violation(
                    "recovered log", f"{name} cannot read its disk, although no fault has damaged it: {error}"
                )
            raise Violation("member stopped", f"{name}: {error!r}") from error
        self.workload.check()

    def _probe_all(self) -> None:
        """Check that every running application can write, read and acquire a lock within the time limit."""
        gone = self.injector.gone  # these members are either down or isolated
        waiting = {process.name: process for process in self.world.up_clients if process.host not in gone}
        done: set[str] = set()
        for process in waiting.values():
            self._probe(process, done)
        self._await(
            RECOVERY_MS_MAX,
            "after the repair, some applications get no reply",
            lambda: all(name in done or not self._is_still_running(process) for name, process in waiting.items()),
        )

    def _is_still_running(self, process: Process) -> bool:
        return process.is_up and self.world.processes.get(process.name) is process

    def _probe(self, process: ClientProcess, done: set[str]) -> None:
        """Retry `_probe_gen` on `process` until the probe succeeds, and then add `process.name` to `done`."""
        if not self._is_still_running(process):
            return
        operation: Any = None

        def ended() -> None:
            # The generator may end before `start_operation` returns.
            self.world.after(0, judge)

        def judge() -> None:
            if operation.error is None:
                done.add(process.name)
            else:
                self.world.after(100, lambda: self._probe(process, done))

        self._probes += 1
        operation = process.start_operation(self._probe_gen(process, self._probes), ended)

    def _probe_gen(self, process: ClientProcess, number: int) -> Generator[Any, bytes]:
        """Write a value, read it back, and acquire and release an uncontended lock."""
        probes = _MapBase(process, "probes")
        yield from probes._put_gen(process.name, number)
        seen = yield from probes._get_gen(process.name, None)
        if seen != number and self.are_clocks_bounded:
            raise Violation("current read", f"{process.name} wrote {number}, but then read {seen}")
        try:
            grant = yield from acquire_gen(process, f"probe {number}", PROBE_SECONDS_MAX)
        except QuotaExceeded:
            return  # the cluster has replied, but the workload has used up the quota of locks
        yield from grant.release_gen()

    def _run_to_end(self, process: ClientProcess, generator: Generator[Any, bytes, Any]) -> None:
        operation = process.start_operation(_backing_off_gen(process, generator))
        while not operation.is_done:  # the time limit is per request, because a map may have many small pages

            def has_reply(request: Request | None = operation.request) -> bool:
                return operation.is_done or operation.request is not request

            self._await(QUIET_MS_MAX, "the final state cannot be read", has_reply)
        if operation.error is not None:
            raise Violation("liveness", f"the final state cannot be read: {operation.error!r}")

    def _describe(self) -> str:
        lines = []
        for process in self.world.processes.values():
            line = f"{process.name}: {'up' if process.is_up else 'down'}"
            if isinstance(process, MemberProcess) and process.kernel.is_formed:
                log, applied = process.kernel.log, process.machine.applied_index
                line += f", {log.status()['role']} of term {log.term}, applied {applied}/{log.last_index}"
            elif isinstance(process, ClientProcess):
                session = process.kernel.session
                line += f", session {session.view.session_id}, {session.pending_count} pending requests"
            lines.append(line)
        return "; ".join(lines) + f"; {self.workload.describe()}"

    def _report(self) -> Report:
        world = self.world
        trace = zlib.crc32(world.choices.digest(), world.trace)
        for index in sorted(self.invariants.committed):
            trace = zlib.crc32(self.invariants.committed[index].data, trace)
        for operation in self.history.operations:
            trace = zlib.crc32(repr(operation).encode(), trace)
        digest = world.up_members[0].machine.digest()
        return Report(
            seed=self.plan.seed,
            operations=self.workload.operations,
            faults=Counter(self.injector.applied),
            leader_changes=self._leader_changes,
            simulated_ms=world.now,
            marks=self.marks.counts,
            unknown_keys=len(self.verdict.unknown_keys),
            checked_keys=self.verdict.keys,
            trace=f"{trace:08x}{digest.hex()[:24]}",
        )


def _backing_off_gen(process: ClientProcess, operation: Generator[Any, bytes, Any]) -> Generator[Any, bytes]:
    """
    Run `operation`. If one of its queries fails with `Overloaded`, retry just that query until its deadline.

    Some plans limit the leader to three pending reads, so every burst of keep-alives overloads it. Restarting a long
    operation from the beginning would not help, because it would run into the next burst.
    """
    with suppress(StopIteration):
        step = next(operation)
        while True:
            try:
                reply = yield step
            except CoordError as error:
                is_query = type(step) is Request and step.kind == RequestKind.QUERY
                if is_query and isinstance(error, Overloaded) and process.clock() < step.deadline_ms:
                    yield Pause(CHECK_EVERY_MS / 1000)
                    step = Request(step.kind, step.body, step.deadline_ms)
                else:
                    step = operation.throw(error)
            else:
                step = operation.send(reply)
