"""
The plan for a simulation run: the cluster's size and settings, the load, and the faults. The seed determines the plan.

Each seed uses a different subset of the faults and services (swarm testing: Groce et al., ISSTA 2012). Some bugs appear
only after many faults of the same kind, so mixing all kinds in every run would hide those bugs.

The plan is complete before the run starts, so it can be printed, simplified and replayed.
"""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass, replace
from typing import Any, Final

from coordlib.config.model import Timing, Tuning
from coordlib.machine.limits import Limits
from coordlib.testing.simulation.choices import Choices, RandomStream
from coordlib.testing.simulation.faults.kinds import (
    ETCD_KINDS,
    FAULT_KINDS,
    FORMING_KINDS,
    RAFT_KINDS,
    SPOILING_KINDS,
    Fault,
    FaultKind,
    draw_fault,
    draw_faults,
)
from coordlib.testing.simulation.surroundings import ClockProfile, DiskProfile, NetworkProfile
from tests.simulation.campaign.workloads import Load, draw_load

__all__ = ["Plan", "Reduction", "draw_plan"]

FAULTS_FROM_MS = 2_000
SAFETY_MS = 42_000
LIVENESS_MS = 8_000
TOTAL_MS = 60_000
FORMING_MS = 4_000
SHARDED_EVERY = 20  # seeds 10, 30, 50 and so on have shards
SEPARATE_FOUNDERS_SHARE = 0.1
OPEN_SNAPSHOTS_SHARE = 0.15
OPEN_SNAPSHOTS_TUNING: Final = Tuning(snapshot_entries=1, chunk_size_bytes=200)
MOVES_SHARE: Final = 0.1
OPERATOR_SHARE = 0.2
ETCD_SEEDS: Final = range(17, 1 << 64, 20)  # the seeds that keep their log in etcd
ETCD_FAULTS = 8
RARE_FAULTS: Final[dict[FaultKind, tuple[float, int]]] = {
    "mute_leaders": (0.2, 1),
    "return_leader": (0.2, 4),
    "slow_all_disks": (0.15, 1),
}
"""
Extra faults for some plans: kind -> (share of the plans, number of faults).

Without `mute_leaders`, only one seed in a hundred truncates a log across two terms. `return_leader` rarely hits the
right moment, so it is added several times.
"""

COMMON_KINDS: Final = FAULT_KINDS.keys() - {"mute_leaders", "slow_all_disks"}
"""The kinds of fault that any plan may have. The other two leave little room for further faults."""

TAIL_SIZES_BYTES: Final = (1, 1, 2_000)
"""The sizes of the log's tail, which are so small that members read their entries from the disk all the time."""

SMALL_SHARE = 0.2
"""The probability that a setting in `SMALL_SIZES` or `SMALL_LIMITS` gets a value small enough for the run to reach."""
SMALL_SIZES: Final = {
    "requests_pending_max": (6, 12),
    "requests_unanswered_max": (1, 3),
    "calls_pending_max": (2, 4),
    "clients_max": (10,),
    "requests_held_max": (3, 20),
    "lock_waits_max": (1, 3),
    "local_waits_max": (1, 3),
    "expire_batch_max": (1,),
    "replies_max": (1, 3),
    "apply_max": (1, 5),
    "apply_batch": (1, 1000),
    "scan_items_max": (1, 2),
    "scans_max": (1,),
    "snapshot_log_size_bytes": (5000,),
    "spare_batch_ms": (0, 3),
    "probe_size_bytes_max": (300, 1),
    "uncommitted_size_bytes_max": (1000,),
    "committed_entries_max": (1, 5),
    "eventual_memory_ms": (5_000, 15_000),
    "eventual_size_bytes_max": (2_000,),
    "queries_unanswered_max": (4, 16),
    "slice_size_bytes": (1, 2_000),
    "queued_size_bytes_max": (20_000,),
    "unconfirmed_size_bytes_max": (20_000, 60_000),
    "unapplied_size_bytes_max": (1, 2_000),
}
SMALL_LIMITS: Final = {
    "sessions_max": (16,),
    "replies_max": (4, 8),
    "replies_size_bytes_max": (100, 400),
    "acquisitions_max": (6,),
    "session_acquisitions_max": (2,),
    "lock_waiters_max": (1,),
    "services_max": (2,),
    "id_workers_max": (4,),
    # These make the cluster forget outcomes while a participant may still ask for them.
    "tx_lifetime_ms": (15_000,),
    "tx_retention_ms": (10_000,),
    "tx_outcomes_max": (20,),
    "tx_finished_max": (20,),
    # These make local copies and watches miss changes, which they must detect.
    "history_changes_max": (2, 10),
    "history_size_bytes_max": (20_000,),  # the workload may raise this with `limit_history`
}

FOCUS_SHARES: Final = {
    "bank": 0.2,
    "map_transactions": 0.15,
    "sequential_maps": 0.1,
    "eventual_maps": 0.1,
    "recipes": 0.05,
    "event_streams": 0.05,
}
"""For each service, the share of the plans in which it performs most of the operations."""
FOCUS_WEIGHT = 4.0  # relative to all other services together


@dataclass(frozen=True)
class Plan:
    """All parameters of a run that are chosen before it starts."""

    seed: int
    members: int
    clients: int  # clients on separate hosts, in addition to the application on each member's host
    timings: tuple[Timing, ...]  # each process picks one when it starts
    tunings: tuple[Tuning, ...]  # each process picks one when it starts
    limits: Limits
    network: NetworkProfile
    disk: DiskProfile
    clock: ClockProfile
    load: Load
    faults: tuple[Fault, ...]
    forming_faults: tuple[Fault, ...] = ()  # injected while the cluster is forming
    bootstrap: tuple[str, ...] = ()  # members that start with `bootstrap=True`
    has_operator: bool = False  # whether the membership changes during the run
    moves: int = 0  # the number of times that a member restarts at another address
    has_etcd: bool = False  # whether the log is kept in etcd
    is_sealed: bool = False
    reads_by_lease: bool = False
    segment_size_bytes: int = 64 * 1024
    safety_ms: int = SAFETY_MS
    liveness_ms: int = LIVENESS_MS
    total_ms: int = TOTAL_MS
    shards: int = 1

    @property
    def has_early_releases(self) -> bool:
        """Whether the release of a lock can return before its commit."""
        return self.reads_by_lease and self.members > 1 and not self.has_etcd

    def world_settings(self) -> dict[str, Any]:
        """Return the keyword arguments for `World`."""
        names = "members timings tunings limits network disk clock is_sealed reads_by_lease segment_size_bytes"
        return {name: getattr(self, name) for name in names.split()}


@dataclass(frozen=True)
class Reduction:
    """
    The parts to remove from a failing plan in order to get a simpler reproduction.

    Removing one part does not change the random numbers that the other parts draw.
    """

    faults: tuple[int, ...] | None = None  # the indexes of the faults to keep, or None to keep all
    calm: tuple[str, ...] = ()  # what to reset to its defaults: "network", "disk", "clock", "forming", "settings"
    without: tuple[str, ...] = ()  # services to leave out
    clients: int | None = None

    def apply(self, plan: Plan) -> Plan:
        if self.faults is not None:
            plan = replace(plan, faults=tuple(plan.faults[place] for place in self.faults))
        if "network" in self.calm:
            plan = replace(plan, network=NetworkProfile())
        if "disk" in self.calm:
            plan = replace(plan, disk=DiskProfile())
        if "clock" in self.calm:
            plan = replace(plan, clock=ClockProfile())
        if "settings" in self.calm:
            plan = replace(plan, timings=plan.timings[:1], tunings=(Tuning(),), limits=Limits())
        if "forming" in self.calm:
            plan = replace(plan, forming_faults=())
        if self.without:
            weights = {name: share for name, share in plan.load.weights.items() if name not in self.without}
            plan = replace(plan, load=replace(plan.load, weights=weights))
        if self.clients is not None:
            plan = replace(plan, clients=self.clients)
        return plan

    def arguments(self) -> str:
        """Return the command-line arguments for this reduction."""
        parts = []
        if self.faults is not None:
            parts.append(f"--faults {','.join(map(str, self.faults)) or 'none'}")
        if self.calm:
            parts.append(f"--calm {','.join(self.calm)}")
        if self.without:
            parts.append(f"--without {','.join(self.without)}")
        if self.clients is not None:
            parts.append(f"--clients {self.clients}")
        return " ".join(parts)


def draw_plan(seed: int) -> Plan:
    """Return the plan for a seed. The same seed always gives the same plan."""
    chance = Choices(seed).stream("plan")
    load = _draw_focus(Choices(seed).stream("focus"), draw_load(chance))
    members = chance.choice((1, 2, 2, 3, 3, 3, 3, 3, 4, 4, 5, 5, 5, 6, 7))
    clients = chance.randint(0, 3) if members > 1 else chance.randint(1, 2)
    tunings = _draw_tunings(Choices(seed).stream("tunings"), is_padded=bool(load.padding_size_bytes))
    if tunings[0].append_entries_max < Tuning().append_entries_max:  # small batches limit the throughput
        load = replace(load, operations_per_second=min(load.operations_per_second, 12))
    plan = Plan(
        seed=seed,
        members=members,
        clients=clients,
        timings=_draw_timings(chance),
        tunings=tunings,
        limits=Limits(**_draw_small(Choices(seed).stream("limits"), SMALL_LIMITS)),
        network=NetworkProfile.draw(chance),
        disk=DiskProfile.draw(chance),
        clock=ClockProfile.unbounded() if chance.random() < 0.05 else ClockProfile.draw(chance),
        load=load,
        faults=draw_faults(
            chance,
            members=members,
            clients=members + clients,
            from_ms=FAULTS_FROM_MS,
            to_ms=SAFETY_MS,
            kinds=COMMON_KINDS,
        ),
        forming_faults=_draw_forming_faults(chance, members),
        bootstrap=tuple(
            f"n{number}" for number in range(1, members + 1) if chance.random() < chance.choice((0.0, 0.0, 0.4))
        ),
        is_sealed=chance.random() < 0.04,
        reads_by_lease=chance.random() < 0.5,
        segment_size_bytes=chance.choice((8, 16, 64)) * 1024,
    )
    if seed % SHARDED_EVERY == SHARDED_EVERY // 2:
        plan = _add_shards(Choices(seed).stream("shards"), plan)
    plan = _keep_snapshots_open(Choices(seed).stream("open snapshots"), plan)
    plan = _add_rare_faults(Choices(seed).stream("rare faults"), plan)
    if seed in ETCD_SEEDS:
        return _move_to_etcd(Choices(seed).stream("etcd plan"), plan)
    plan = _add_operator(Choices(seed).stream("has operator"), plan)
    plan = _add_moves(Choices(seed).stream("has moves"), plan)
    return _separate_founders(Choices(seed).stream("founders"), plan)


def _add_shards(chance: RandomStream, plan: Plan) -> Plan:
    """
    Return a sharded version of the plan.

    Simulating one shard is as expensive as simulating a whole unsharded cluster. To compensate, the new plan has only
    three members and uses a long heartbeat interval.
    """
    timing = Timing(
        heartbeat_ms=250, election_ms_min=1000, election_ms_max=1500, session_ttl_ms=5000, request_timeout_ms=3000
    )
    return replace(
        plan,
        shards=chance.choice((2, 2, 3, 4)),
        members=3,
        clients=2,
        timings=(timing,),
        tunings=(Tuning(snapshot_entries=100, entries_retained=5, tail_size_bytes=1),),
        faults=draw_faults(chance, members=3, clients=2, from_ms=FAULTS_FROM_MS, to_ms=SAFETY_MS, kinds=COMMON_KINDS),
        forming_faults=_draw_forming_faults(chance, 3),
    )


def _keep_snapshots_open(chance: RandomStream, plan: Plan) -> Plan:
    """
    Randomly decide whether to make the plan's snapshots frequent and slow, and return the resulting plan.

    Slow snapshots test that commands can be applied while a snapshot is being written.
    """
    # Some commands occur only in sharded seeds, which are rare, so their share is doubled.
    share = OPEN_SNAPSHOTS_SHARE * (2 if plan.shards > 1 else 1)
    if plan.load.padding_size_bytes or chance.random() >= share:
        return plan
    # Leave out the reduced settings in `SMALL_SIZES`. With those and the extra 40 ms for each piece of a snapshot, the
    # members could not keep up with the load.
    return replace(plan, tunings=(OPEN_SNAPSHOTS_TUNING,), disk=replace(plan.disk, piece_ms=40))


def _add_rare_faults(chance: RandomStream, plan: Plan) -> Plan:
    """Randomly add faults from `RARE_FAULTS` to the plan, if its cluster has enough members for them."""
    faults = list(plan.faults)
    for kind, (share, count) in RARE_FAULTS.items():
        if plan.members >= FAULT_KINDS[kind].members_min and chance.random() < share:
            faults += [draw_fault(chance, kind, chance.randint(FAULTS_FROM_MS, SAFETY_MS)) for _ in range(count)]
    return replace(plan, faults=tuple(sorted(faults)))


def _move_to_etcd(chance: RandomStream, plan: Plan) -> Plan:
    """Return a version of the plan that keeps the log in etcd, with etcd faults in place of the Raft faults."""
    faults = [fault for fault in plan.faults if fault.kind not in RAFT_KINDS]
    faults += [
        draw_fault(chance, chance.choice(list(ETCD_KINDS)), chance.randint(FAULTS_FROM_MS, SAFETY_MS))
        for _ in range(ETCD_FAULTS)
    ]
    return replace(plan, has_etcd=True, faults=tuple(sorted(faults)))


def _add_operator(chance: RandomStream, plan: Plan) -> Plan:
    """Randomly decide whether the run will add and remove members, and return the resulting plan."""
    if chance.random() >= OPERATOR_SHARE:
        return plan
    # The cluster may shrink to two voters, so replace the faults that destroy data with plain crashes.
    faults = (fault._replace(kind="crash") if fault.kind in SPOILING_KINDS else fault for fault in plan.faults)
    return replace(plan, has_operator=True, faults=tuple(sorted(faults)))


def _add_moves(chance: RandomStream, plan: Plan) -> Plan:
    """Randomly decide whether members will change their addresses, and return the resulting plan."""
    # Moves are too few to coincide with a snapshot by chance, so they are in every plan that keeps snapshots open.
    is_wanted = plan.tunings == (OPEN_SNAPSHOTS_TUNING,) or chance.random() < MOVES_SHARE
    return replace(plan, moves=2) if is_wanted and plan.members >= 3 and plan.shards == 1 else plan


def _separate_founders(chance: RandomStream, plan: Plan) -> Plan:
    """In some plans, partition the members at startup, to test that they cannot form two separate clusters."""
    if plan.members < 3 or chance.random() >= SEPARATE_FOUNDERS_SHARE:
        return plan
    cut = Fault(
        0,
        chance.choice(("bridge", "ring", "random_graph")),
        chance.randrange(1 << 30),
        chance.randint(1500, FORMING_MS),
        0.3 * chance.random(),
    )
    names = [f"n{number}" for number in range(1, plan.members + 1)]
    return replace(
        plan,
        forming_faults=(cut, *plan.forming_faults),
        bootstrap=tuple(name for name in names if chance.random() < 0.7),
    )


def _draw_focus(chance: RandomStream, load: Load) -> Load:
    """
    Return `load`, sometimes reweighted so that most operations exercise a single feature.

    This helps to find bugs that appear only when operations on that feature overlap.
    """
    drawn = chance.random()
    for name, share in FOCUS_SHARES.items():
        if drawn < share:
            return replace(load, weights={**load.weights, name: FOCUS_WEIGHT * sum(load.weights.values())})
        drawn -= share
    return load


def _draw_small(chance: RandomStream, values: Mapping[str, tuple[int, ...]]) -> dict[str, int]:
    """Pick a random subset of the settings in `values`, and one of the listed values for each."""
    return {name: chance.choice(small) for name, small in values.items() if chance.random() < SMALL_SHARE}


def _draw_tunings(chance: RandomStream, *, is_padded: bool) -> tuple[Tuning, ...]:
    """Draw up to three sets of tuning settings. Each process picks one of them when it starts."""
    # With few entries in a message, the first entry of a new leader is sent separately from the earlier ones.
    append_entries_max, inflight_messages_max = chance.choice(
        ((1024, 64), (1024, 64), (1024, 1), (1, 8), (2, 4), (5, 2), (1, 64))
    )
    snapshot_entries = chance.choice((20, 50, 100, 400, 20_000))
    return tuple(
        Tuning(
            **_draw_small(chance, SMALL_SIZES),
            priority=chance.choice((0, 1, 1, 1, 2)),
            snapshot_entries=snapshot_entries,
            entries_retained=chance.choice((0, 5, 50, 2_000)),
            # Transferring a large state in tiny chunks would take too long.
            chunk_size_bytes=chance.choice(
                (16 * 1024, 20_000, 256 * 1024) if is_padded else (1000, 1000, 20_000, 256 * 1024)
            ),
            append_entries_max=append_entries_max,
            inflight_messages_max=inflight_messages_max,
            tail_size_bytes=tail_size_bytes,
        )
        for tail_size_bytes in TAIL_SIZES_BYTES[: chance.choice((1, 2, 3))]
    )


def _draw_forming_faults(chance: RandomStream, members: int) -> tuple[Fault, ...]:
    if chance.random() < 0.7:
        return ()
    return draw_faults(chance, members=members, clients=0, from_ms=0, to_ms=FORMING_MS, kinds=FORMING_KINDS)


def _draw_timings(chance: RandomStream) -> tuple[Timing, ...]:
    """
    Return random sets of timeouts for the simulated processes to choose from.

    Processes may thus have different timeouts, as they do during a rolling reconfiguration.
    """
    heartbeat_ms = chance.choice((50, 50, 80, 100))
    timings = []
    for _ in range(chance.choice((1, 3, 3, 3))):
        # These timeouts must differ by less than a factor of two. A leader's lease lasts half of its own minimum
        # election timeout, and must expire before any other member's timeout does.
        election_ms = heartbeat_ms * chance.choice((6, 6, 8, 10))
        timings.append(
            Timing(
                heartbeat_ms=heartbeat_ms * chance.choice((2, 2, 3)) // 2,
                election_ms_min=election_ms,
                election_ms_max=2 * election_ms,
                session_ttl_ms=max(chance.choice((3000, 3000, 5000, 10_000)), 4 * election_ms),
                drift_percent=chance.choice((1, 1, 5)),
                request_timeout_ms=chance.choice((2000, 3000, 5000)),
            )
        )
    return tuple(timings)
