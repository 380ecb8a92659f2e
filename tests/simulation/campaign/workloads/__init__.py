"""
The applications that run in a simulated cluster, and checks of the guarantees that they rely on.

A `Workload` runs a mix of services, each of which exercises one feature. Every process starts operations at its own
rate, without waiting for earlier ones (an open loop). The operations use the production code in `coordlib.api` and are
recorded in a history. Some guarantees are checked immediately, and others at the end of the run.

To add a service, subclass `Service` in a new file and list it in `SERVICES`. Invariants that hold regardless of the
workload belong in `tests.simulation.checks.invariants`.
"""

from __future__ import annotations

from bisect import bisect_right
from itertools import accumulate
from typing import Final

from coordlib.errors import DefiniteError, IndeterminateError
from coordlib.operations.request import OpGen
from coordlib.testing.simulation.choices import RandomStream
from coordlib.testing.simulation.client_process import ClientProcess
from coordlib.testing.simulation.member_process import MemberProcess
from coordlib.testing.simulation.violation import Violation
from coordlib.testing.simulation.world import Process, World
from tests.simulation.campaign.workloads.administration import Administration
from tests.simulation.campaign.workloads.atomic_counters import AtomicCounters
from tests.simulation.campaign.workloads.bank import Bank
from tests.simulation.campaign.workloads.base import Service, Worker, WorkloadEnv
from tests.simulation.campaign.workloads.batch_writes import BatchWrites
from tests.simulation.campaign.workloads.bursts import Bursts
from tests.simulation.campaign.workloads.cas_counters import CasCounters
from tests.simulation.campaign.workloads.event_streams import EventStreams
from tests.simulation.campaign.workloads.eventual_maps import EventualMaps
from tests.simulation.campaign.workloads.expiring_keys import ExpiringKeys
from tests.simulation.campaign.workloads.ids import Ids
from tests.simulation.campaign.workloads.inserts import Inserts
from tests.simulation.campaign.workloads.load import Load
from tests.simulation.campaign.workloads.load import draw_load as _draw_load
from tests.simulation.campaign.workloads.lock_kinds import LockKinds
from tests.simulation.campaign.workloads.locked_increments import LockedIncrements
from tests.simulation.campaign.workloads.locks import Locks
from tests.simulation.campaign.workloads.map_history import MapHistory
from tests.simulation.campaign.workloads.map_transactions import MapTransactions
from tests.simulation.campaign.workloads.recipes import Recipes
from tests.simulation.campaign.workloads.registers import Registers
from tests.simulation.campaign.workloads.sequential_maps import SequentialMaps
from tests.simulation.campaign.workloads.tickets import Tickets
from tests.simulation.campaign.workloads.watches import Watches
from tests.simulation.checks.marks import Marks
from tests.support.linearizability import Verdict, check
from tests.support.linearizability.history import HistoryWriter

__all__ = ["SERVICES", "SOMETIMES", "Load", "Service", "Workload", "draw_load"]

SERVICES: Final[tuple[type[Service], ...]] = (
    Registers,
    Locks,
    CasCounters,
    Inserts,
    BatchWrites,
    Tickets,
    Ids,
    Bank,
    MapTransactions,
    AtomicCounters,
    SequentialMaps,
    Watches,
    MapHistory,
    ExpiringKeys,
    EventualMaps,
    EventStreams,
    Administration,
    Recipes,
    LockKinds,
    Bursts,
    LockedIncrements,
)

SOMETIMES: Final[dict[str, str]] = {
    "acquire_cancelled": "another thread cancelled the wait for a lock",
    "acquire_granted_after_waiting": "a waiter got its lock",
    "acquire_refused_at_once": "a non-blocking acquisition was refused because the lock was held",
    "acquire_timed_out": "a waiter timed out, and its request was withdrawn",
    "backup_restored": "a backup was taken under faults, and restored",
    "barrier_broken": "a party was told that its barrier broke",
    "barrier_passed": "a party passed a barrier",
    "burst_refused": "a read of a burst raised Overloaded",
    "burst_waited": "the leader had to queue work during a burst",
    "cancelled_operation": "a task was cancelled during its operation",
    "cas_failed": "a compare-and-set found another value",
    "consumer_gave_up_partition": "a worker of a consumer group gave a partition to a new one",
    "consumer_resumed_stream": "a consumer group handled an event of a stream that it had held",
    "consumer_repeated": "a consumer group handled an event again, because it was not acknowledged",
    "consumer_replayed": "a parked event was handled later",
    "error_commit-timeout": "a request timed out after it was sent",
    "error_no-quorum": "there was no leader for a request",
    "grant_lost": "a holder noticed that its session had expired",
    "guard_refused": "a write with the token of a released grant was refused",
    "holder_crashed": "a process died while it held a lock",
    "id_clock_stepped_back": "ids were minted after their clock had stepped back",
    "id_excluded_worker_returned": "a process returned its lease after the worker had been excluded",
    "id_lease_expired": "a window ended before a new one was granted, and no id was minted",
    "id_lease_lapsed": "a renewal was refused because the lease had expired",
    "id_renewal_late": "a window was extended after more than half of it had passed",
    "id_time_borrowed": "ids were minted faster than their layout allows, and borrowed later time",
    "id_time_skipped": "an operator skipped to a later time for ids",
    "id_window_ended_while_paused": "a process was paused when its window ended",
    "id_window_given_back": "the rest of a window was returned",
    "id_lease_joined": "a name joined the lease that its process held under another name",
    "id_worker_passed_on": "a worker number passed from one process to another",
    "id_workers_exhausted": "all workers of a layout were leased, and a process got none",
    "ids_minted_without_quorum": "ids were minted while most members were down",
    "increment_refused": "two processes incremented the same number, and one was refused",
    "change_of_expiring_key_refused": "a change of a value was refused because its key was ephemeral",
    "key_expired": "the history of a key showed that it had expired",
    "leadership_transferred": "an operator had the leadership transferred",
    "lock_broken": "a holder confirmed that its lock was broken",
    "lock_shared": "several readers, or holders of a semaphore, relied on one lock",
    "map_move_conflict": "a transaction that moves keys between maps failed because of a conflict",
    "map_revision_compacted": "an old revision of a map could not be read any more",
    "popitem_on_empty_map": "popitem found an empty map",
    "scan_of_several_pages": "a scan needed more than one page",
    "sequential_copy_reloaded": "a client had missed changes to its maps, and reloaded them",
    "sequential_read_of_old_state": "a process read a map that may have been five seconds old",
    "session_expired_with_retry": "a session expired after one of its commands was sent",
    "session_lost": "a process noticed the end of its session",
    "session_suspended": "a process received nothing from the cluster for half of its session TTL",
    "shards_step_refused": "an atomic step was refused, because its names may be on different shards",
    "shards_tx_recovered_by_another": "recovery asked all shards for an outcome, and finished a branch",
    "stale_write_refused": "a write with the token of a lost grant was refused",
    "stream_append_retried": "an append with an unknown outcome was repeated with the same id",
    "stream_version_conflict": "an append expected a different version of its stream",
    "subscription_too_slow": "the next events of a subscription were dropped before it reached them",
    "tx_aborted_conflict": "a decision aborted because a value that was read had changed",
    "tx_aborted_deadline": "a decision aborted because it came after the deadline",
    "tx_call_repeated": "the reply of a service was lost, and the call was repeated",
    "tx_conflict_at_a_read": "a transaction read a value that had changed after its first read",
    "tx_error_swallowed": "an operation of a service failed, but its caller committed",
    "tx_event_of_callee": "a subscriber received an event that a service had appended in its caller's transaction",
    "tx_event_of_nested_callee": "a subscriber received an event of a service that another service had called",
    "tx_expired": "a service rolled back a branch that was not prepared in time",
    "tx_heuristic_recorded": "a prepared branch was finished manually",
    "tx_initiator_died_undecided": "an initiator died before the decision, with prepared branches",
    "tx_old_branch_forgotten": "a service forgot an ended branch because of its age",
    "tx_one_phase": "a single branch committed in one phase",
    "tx_participant_died_promised": "a service died with a prepared branch",
    "tx_promise_restored": "a service restored prepared branches at its start",
    "tx_recovered_by_another": "a process finished a branch of a transaction in which it took no part",
    "tx_resolve_found_a_decision": "RESOLVE found an earlier DECIDE",
    "tx_resolve_won": "DECIDE found an earlier RESOLVE",
    "tx_swept": "a sweep found a branch that had ended without a report",
    "tx_told_resolved": "an initiator learned that recovery had aborted its transaction",
    "unknown_outcome_later_seen": "a write with an unknown outcome was read later",
    "watch_moved": "a watch continued on another member",
    "watch_too_late": "a watch began at a revision that had been compacted",
    "withdrawn_acquire_granted_later_released": "a caller that had given up got the lock, and it was released",
}
"""The situations that the workload must reach in a large campaign. See `tests.simulation.checks.marks`."""

ATTEMPTS_MAX: Final = 3

STEPS_MAX: Final = 2_000_000
"""The history checker's budget. It counts steps, so that the result does not depend on the speed of the machine."""


def draw_load(stream: RandomStream) -> Load:
    """Choose a random rate and mix of operations for one run."""
    services = [(service.name, service.weight) for service in SERVICES]
    return _draw_load(stream, services)


class Workload:
    """
    Runs an application in every client process of a world.

    Call `start` when a process starts and `process_ended` when it exits. Call `check` regularly as the simulation
    advances. At the end of the run, call `stop`, wait for `is_quiet`, and then call `finish` and `judge`.

    Some checks are relaxed if the world's clock drift is unbounded. Lease reads may then be stale, and a process may
    wrongly believe that it holds a lock. Fencing tokens must still protect writes.

    Args:
        load: The rate and the mix of operations.
        history: Records the operations that the linearizability checker supports.
        marks: The coverage counters, which record how often the run reaches each interesting situation.
    """

    def __init__(self, world: World, load: Load, *, history: HistoryWriter, marks: Marks) -> None:
        self._env = WorkloadEnv(world, load, history=history, marks=marks)
        self._world = world
        self._load = load
        self._services = [service(self._env) for service in SERVICES]
        self._checked = [s for s in self._services if type(s).check is not Service.check]
        self._used_services = [s for s in self._services if load.weights.get(s.name, 0) > 0]
        self._weight_sums = list(accumulate(load.weights[s.name] for s in self._used_services))
        self._starts = 0
        self._is_finished = False

    # -- events ------------------------------------------------------------------------------------------------------

    def start(self, process: Process) -> None:
        """Start an application in this process, if it is a client."""
        if isinstance(process, MemberProcess):
            for service in self._services:
                service.member_started(process)
            return
        self._starts += 1
        worker = Worker(self._env, process, self._starts)
        self._env.workers[process] = worker
        for service in self._services:
            service.worker_started(worker)
        self._schedule(worker)

    def process_ended(self, process: Process) -> None:
        """Notify the services that a process has exited. Its unfinished operations get an unknown outcome."""
        if isinstance(process, MemberProcess):
            for service in self._services:
                service.member_ended(process)
            return
        worker = self._env.workers.pop(process, None)
        if worker is not None:
            self._env.worker_ended(worker)
            for service in self._services:
                service.worker_ended(worker)

    def stop(self) -> None:
        """Stop starting new operations. Locks that are still held will be released shortly."""
        self._env.is_stopped = True

    def _schedule(self, worker: Worker) -> None:
        gap_ms = 1000 * len(self._env.workers) / self._load.operations_per_second
        worker.next_ms = max(worker.next_ms, self._world.now - gap_ms) + gap_ms
        self._world.at(int(worker.next_ms), lambda: self._arrive(worker))

    def _arrive(self, worker: Worker) -> None:
        if worker.is_ended or self._env.is_stopped:
            return
        process = worker.process
        if not process.is_up:
            return  # `process_ended` is about to be called
        if process.is_paused:
            self._schedule(worker)
            return
        # Follow-up operations, such as releases, count towards the rate, so a new one is sometimes skipped.
        worker.credit = min(worker.credit + 1, 1.0)
        if worker.credit >= 1:
            if worker.outstanding < self._load.outstanding_max:
                self._service(worker).begin(worker)
            else:
                self._env.marks.hit("arrival_while_all_wait")
        self._schedule(worker)

    def _service(self, worker: Worker) -> Service:
        chance = worker.arrivals.random() * self._weight_sums[-1]
        return self._used_services[min(bisect_right(self._weight_sums, chance), len(self._used_services) - 1)]

    # -- state -------------------------------------------------------------------------------------------------------

    @property
    def operations(self) -> int:
        """The number of operations whose outcome is known."""
        return self._env.completed_operations

    def describe(self) -> str:
        """Describe the unfinished work, for use in a failure message."""
        tasks = [str(task) for worker in self._env.workers.values() for task in worker.tasks]
        busy = [service.describe() for service in self._services if not service.is_quiet]
        return "; ".join(tasks + busy) or "no unfinished operations"

    @property
    def is_quiet(self) -> bool:
        """Whether all operations have finished and every service is idle."""
        return not self._env.open_tasks and all(service.is_quiet for service in self._services)

    def check(self) -> None:
        """
        Run the `check` method of every service.

        Raises:
            Violation: A guarantee was violated.
        """
        for service in self._checked:
            service.check()

    # -- the end of the run --------------------------------------------------------------------------------------------

    def finish(self, process: ClientProcess) -> OpGen[None]:
        """
        Read back the final data of every service through `process`.

        Call this after `stop`, once the workload is quiet, and before `judge`.

        Raises:
            CoordError: The data could not be read in `ATTEMPTS_MAX` attempts.
            Violation: The data violates a guarantee, or a lock was never released.
        """
        assert self._env.is_stopped, "call stop() before finish()"
        self._starts += 1
        worker = Worker(self._env, process, self._starts)
        for service in self._services:
            for attempt in range(ATTEMPTS_MAX):
                try:
                    yield from service.read_back(worker, worker.take_client())
                    break
                except DefiniteError, IndeterminateError:
                    if attempt == ATTEMPTS_MAX - 1:
                        raise
        self._is_finished = True

    def judge(self) -> Verdict:
        """
        Check the final data and the history, and return the verdict of the linearizability checker.

        Raises:
            Violation: A guarantee was violated, or the checker ran out of steps.
        """
        assert self._is_finished, "call finish() before judge()"
        for service in self._services:
            service.judge()
        verdict = check(self._env.history.operations, steps_max=STEPS_MAX)
        if verdict.result != "legal":
            raise Violation("history", f"the history is {verdict.result}: {verdict.explanation}")
        return verdict
