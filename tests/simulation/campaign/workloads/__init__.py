"""Applications in a simulated cluster, and the checks of the promises that they rely on.

A `Workload` runs a mix of all services. Each process begins operations at its own rate and does not wait for earlier
ones (an open loop). All operations go through the production code of `coordlib.api`, and are recorded in a history.
Some promises are checked immediately, others at the end.

A new service needs a file with a `Service`, and a line in `SERVICES`. Faults, and invariants that hold for all
applications, do not belong here (see `tests.simulation.checks.invariants`).
"""

from __future__ import annotations

from bisect import bisect_right
from itertools import accumulate
from typing import Final

from coordlib.errors import DefiniteError, IndeterminateError
from coordlib.operations.request import OpGen
from coordlib.testing.simulation.choices import RandomStream
from coordlib.testing.simulation.processes import ClientProcess, MemberProcess, Process
from coordlib.testing.simulation.violation import Violation
from coordlib.testing.simulation.world import World
from tests.simulation.campaign.workloads.administration import Operators
from tests.simulation.campaign.workloads.atomic_counters import Sums
from tests.simulation.campaign.workloads.bank import Bank
from tests.simulation.campaign.workloads.base import Service, Site, Worker
from tests.simulation.campaign.workloads.batch_writes import BatchWrites
from tests.simulation.campaign.workloads.bursts import Bursts
from tests.simulation.campaign.workloads.cas_counters import Counters
from tests.simulation.campaign.workloads.event_streams import EventStreams
from tests.simulation.campaign.workloads.eventual_maps import EventualMaps
from tests.simulation.campaign.workloads.expiring_keys import ExpiringKeys
from tests.simulation.campaign.workloads.ids import Ids
from tests.simulation.campaign.workloads.inserts import Inserts
from tests.simulation.campaign.workloads.load import Load
from tests.simulation.campaign.workloads.load import draw_load as _draw_load
from tests.simulation.campaign.workloads.lock_kinds import LockKinds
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
    Registers, Locks, Counters, Inserts, BatchWrites, Tickets, Ids, Bank, MapTransactions, Sums, SequentialMaps, Watches,
    MapHistory, ExpiringKeys, EventualMaps, EventStreams,
    Operators, Recipes, LockKinds, Bursts,
)  # fmt: skip

SOMETIMES: Final[dict[str, str]] = {
    "acquire_cancelled": "another thread ended the wait for a lock",
    "acquire_granted_after_waiting": "a waiter got its lock",
    "acquire_refused_at_once": "an acquisition without a timeout was refused because the lock was held",
    "acquire_timed_out": "a waiter timed out, and its request was withdrawn",
    "archive_compacted": "an old revision of a map could not be read any more",
    "backup_restored": "a backup was taken under faults, and restored",
    "barrier_broken": "a party was told that its barrier broke",
    "barrier_passed": "a party passed a barrier",
    "burst_refused": "a read of a burst raised Overloaded",
    "burst_waited": "the leader had to queue work during a burst",
    "cancelled_operation": "a task was cancelled during its operation",
    "cas_failed": "a compare-and-set found another value",
    "consumer_gave_up_partition": "a worker of a consumer group gave a partition to a new one",
    "consumer_repeated": "a consumer group handled an event again, because it was not acknowledged",
    "consumer_replayed": "a parked event was handled later",
    "error_commit-timeout": "a request timed out after it was sent",
    "error_no-quorum": "there was no leader for a request",
    "grant_lost": "a holder noticed that its session had expired",
    "guard_refused": "a write with the token of a released grant was refused",
    "holder_crashed": "a process ended while it held a lock",
    "id_clock_stepped_back": "ids were minted after their clock had stepped back",
    "id_lease_expired": "a window ended before a new one was granted, and no id was minted",
    "id_lease_lapsed": "a renewal was refused because the lease had expired",
    "id_renewal_late": "a window was extended after more than half of it had passed",
    "id_time_borrowed": "ids were minted faster than their layout allows, and borrowed later time",
    "id_time_skipped": "an operator skipped to a later time for ids",
    "id_window_ended_while_paused": "a process was paused when its window ended",
    "id_window_given_back": "the rest of a window was returned",
    "id_worker_passed_on": "a worker number passed from one process to another",
    "id_workers_exhausted": "all workers of a layout were leased, and a process got none",
    "ids_minted_without_quorum": "ids were minted while most members were down",
    "increment_refused": "two processes incremented the same number, and one was refused",
    "leadership_transferred": "an operator had the leadership transferred",
    "lease_over": "a key with a time to live had ended when it was looked for",
    "journal_append_repeated": "an append with an unknown outcome was repeated with the same id",
    "journal_conflict": "a stream had another version than an append expected",
    "journal_reader_too_slow": "the next events of a subscription were dropped before it came to them",
    "lock_broken": "a holder confirmed that its lock was broken",
    "lock_shared": "several readers, or holders of a semaphore, relied on one lock",
    "popitem_of_nothing": "popitem found an empty map",
    "scan_of_several_pages": "a scan needed more than one page",
    "sequential_copy_loaded_anew": "a client had missed changes of its maps, and loaded all anew",
    "sequential_read_of_old_state": "a process read a map that may have been five seconds old",
    "session_expired_with_retry": "a session expired after one of its commands was sent",
    "session_lost": "a process noticed the end of its session",
    "session_suspended": "a process heard nothing from the cluster for half of its session TTL",
    "shards_step_refused": "an atomic step was refused, because its names may be on different shards",
    "shards_tx_recovered_by_another": "recovery asked all shards for an outcome, and ended a branch",
    "map_move_conflict": "a transaction that moves keys between maps failed because of a conflict",
    "stale_write_refused": "a write with the token of a lost grant was refused",
    "tx_aborted_conflict": "a decision aborted because a value that was read had changed",
    "tx_aborted_deadline": "a decision aborted because it came after the deadline",
    "tx_call_repeated": "the reply of a service was lost, and the call was repeated",
    "tx_conflict_at_a_read": "a transaction read a value that had changed after its first read",
    "tx_error_swallowed": "an operation of a service failed, but its caller committed",
    "tx_expired": "a service rolled back a branch that was not prepared in time",
    "tx_heuristic_recorded": "a prepared branch was ended by hand",
    "tx_initiator_died_undecided": "an initiator ended before the decision, with prepared branches",
    "tx_one_phase": "a single branch committed in one phase",
    "tx_participant_died_promised": "a service ended with a prepared branch",
    "tx_promise_restored": "a service restored prepared branches at its start",
    "tx_recovered_by_another": "a process ended a branch of a transaction in which it took no part",
    "tx_resolve_found_a_decision": "RESOLVE found an earlier DECIDE",
    "tx_resolve_won": "DECIDE found an earlier RESOLVE",
    "tx_swept": "a sweep found a branch that had ended without a report",
    "tx_told_resolved": "an initiator learned that recovery had aborted its transaction",
    "unknown_outcome_later_seen": "a write with an unknown outcome was read later",
    "watch_moved": "a watch went on at another member",
    "watch_too_late": "a watch began at a revision whose next changes were no longer known",
    "withdrawn_acquire_granted_later_released": "a caller that had given up got the lock, and it was released",
}
"""Marks of the workload that many seeds reach, with descriptions; see `tests.simulation.checks.marks`."""

ATTEMPTS_MAX: Final = 3

STEPS_MAX: Final = 2_000_000
"""Limit of the history checker, in steps: a simulation must not depend on the speed of the machine."""


def draw_load(stream: RandomStream) -> Load:
    """Draw the load of one run; see `Load`."""
    services = [(service.name, service.weight) for service in SERVICES]
    return _draw_load(stream, services)


class Workload:
    """
    Applications in the clients of a world.

    Call `start` for each new process, `process_ended` for each ended one, and `check` after events. At the end call
    `stop`, wait until `is_quiet`, then call `finish` and `judge`.

    If the clocks of the world are not bounded, only writes guarded by tokens are safe: holders may be wrong about
    their locks, and lease reads may be stale.

    Args:
        load: Services without a weight are not used.
        history: Receives every operation that its format supports.
        marks: Counts the situations that occur.
    """

    def __init__(self, world: World, load: Load, *, history: HistoryWriter, marks: Marks) -> None:
        self._site = Site(world, load, history=history, marks=marks)
        self._world = world
        self._load = load
        self._services = [service(self._site) for service in SERVICES]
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
        worker = Worker(self._site, process, self._starts)
        self._site.workers[process] = worker
        for service in self._services:
            service.worker_started(worker)
        self._schedule(worker)

    def process_ended(self, process: Process) -> None:
        """
        Handle the end of a process. Its unfinished operations have an unknown outcome.
        """
        if isinstance(process, MemberProcess):
            for service in self._services:
                service.member_ended(process)
            return
        worker = self._site.workers.pop(process, None)
        if worker is not None:
            self._site.worker_ended(worker)
            for service in self._services:
                service.worker_ended(worker)

    def stop(self) -> None:
        """Begin no new operations. Held locks are released soon."""
        self._site.is_stopped = True

    def _schedule(self, worker: Worker) -> None:
        gap_ms = 1000 * len(self._site.workers) / self._load.operations_per_second
        worker.next_ms = max(worker.next_ms, self._world.now - gap_ms) + gap_ms
        self._world.at(int(worker.next_ms), lambda: self._arrive(worker))

    def _arrive(self, worker: Worker) -> None:
        if worker.is_ended or self._site.is_stopped:
            return
        process = worker.process
        if not process.is_up:
            return  # `process_ended` follows
        if process.is_paused:
            self._schedule(worker)
            return
        # Operations that follow from others have already used this credit.
        worker.credit = min(worker.credit + 1, 1.0)
        if worker.credit >= 1:
            if worker.outstanding < self._load.outstanding_max:
                self._service(worker).begin(worker)
            else:
                self._site.marks.hit("arrival_while_all_wait")
        self._schedule(worker)

    def _service(self, worker: Worker) -> Service:
        chance = worker.arrivals.random() * self._weight_sums[-1]
        return self._used_services[min(bisect_right(self._weight_sums, chance), len(self._used_services) - 1)]

    # -- state -------------------------------------------------------------------------------------------------------

    @property
    def operations(self) -> int:
        """The number of operations whose outcome is known."""
        return self._site.known

    def describe(self) -> str:
        """Return the unfinished work as text."""
        tasks = [str(task) for worker in self._site.workers.values() for task in worker.tasks]
        restless = [service.describe() for service in self._services if not service.is_quiet]
        return "; ".join(tasks + restless) or "no unfinished operations"

    @property
    def is_quiet(self) -> bool:
        """Whether no operation is unfinished and no living process holds a lock."""
        return not self._site.open_tasks and all(service.is_quiet for service in self._services)

    def check(self) -> None:
        """
        Check promises that an event may have affected. Fast if there is nothing to check.

        Raises:
            Violation: A promise does not hold.
        """
        for service in self._checked:
            service.check()

    # -- the end -----------------------------------------------------------------------------------------------------

    def finish(self, process: ClientProcess) -> OpGen[None]:
        """
        An operation that reads all final data in this process. `judge` comes next.

        Call it after `stop`, when the workload is quiet.

        Raises:
            CoordError: The data could not be read in several attempts.
            Violation: Impossible data was read, or a lock does not become free.
        """
        assert self._site.is_stopped, "call stop() before finish()"
        self._starts += 1
        worker = Worker(self._site, process, self._starts)
        for service in self._services:
            for attempt in range(ATTEMPTS_MAX):
                try:
                    yield from service.read_back(worker, worker.take_client())
                    break
                except (DefiniteError, IndeterminateError):
                    if attempt == ATTEMPTS_MAX - 1:
                        raise
        self._is_finished = True

    def judge(self) -> Verdict:
        """
        Compare the final data and the history with the promises. Return the verdict of the history checker.

        Raises:
            Violation: They differ, or the checker reached its limit.
        """
        assert self._is_finished, "call finish() before judge()"
        for service in self._services:
            service.judge()
        verdict = check(self._site.history.operations, steps_max=STEPS_MAX)
        if verdict.result != "legal":
            raise Violation("history", f"the history is {verdict.result}: {verdict.explanation}")
        return verdict
