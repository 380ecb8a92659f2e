"""
The kinds of fault that a simulation can inject, and the random selection of the faults for one run.

`FAULT_KINDS` describes every kind. The other `..._KINDS` constants group them for particular uses. `draw_faults`
returns a run's schedule of faults, which `injector` then applies.

A host runs a member, an application (a client process), or one of each.
"""

from __future__ import annotations

import math
from collections.abc import Collection
from typing import Final, Literal, NamedTuple, Protocol

from coordlib.testing.simulation.choices import RandomStream

__all__ = [
    "ETCD_KINDS",
    "FAULT_KINDS",
    "FORMING_KINDS",
    "LEADER_KINDS",
    "MINORITY_KINDS",
    "RAFT_KINDS",
    "SPOILING_KINDS",
    "Fault",
    "FaultKind",
    "Marks",
    "draw_fault",
    "draw_faults",
]

FAULT_INTERVAL_MS_MAX: Final = 4000  # the longest average interval between the faults of a schedule
LEADER_FAULT_INTERVAL_MS: Final = 12_000  # the usual interval between the extra faults that hit the leader


class Fault(NamedTuple):
    """
    A planned fault.

    Attributes:
        at_ms: The simulated time at which it begins.
        kind: A key of `FAULT_KINDS` or `ETCD_KINDS`.
        pick: The seed for the random choice of its target and details.
        duration_ms: How long it lasts, or how long the process that it stops stays down. 0 if it is instantaneous.
        strength: A number from 0 to 1, from which some kinds derive their severity or choose a variant.
    """

    at_ms: int
    kind: str
    pick: int
    duration_ms: int
    strength: float


class Marks(Protocol):
    """A counter of the noteworthy situations that a simulation has reached. `hit` counts one of them by its name."""

    def hit(self, name: str) -> None: ...


class _Kind(NamedTuple):
    """The description of a kind of fault, the range of its duration, and the smallest cluster that it applies to."""

    does: str  # a description of the effect
    duration_ms_min: int
    duration_ms_max: int  # durations are log-uniform, so short faults are as common as long ones
    members_min: int = 1
    clients_min: int = 0


FaultKind = Literal[
    "isolate_leader", "isolate_member", "mute_leader", "deafen_leader", "mute_leaders", "cut_pair", "cut_link",
    "silent_link", "cut_one_way", "halves", "ring", "bridge", "random_graph", "cut_client", "flapping", "hold",
    "hold_leader", "reset", "reset_all", "crash_leader", "kill_leader", "crash", "kill", "crash_within",
    "crash_at_start", "crash_all", "kill_all", "leave", "hand_over_leader", "return_leader", "restart_storm",
    "pause_leader", "pause", "suspend", "slow", "step_wall", "drift_wall", "drift", "fsync_fails", "write_fails",
    "read_fails", "disk_full", "slow_disk", "slow_all_disks", "bit_rot", "latent_rot", "wipe", "swap", "old_copy",
    "crash_client", "kill_client", "pause_client", "etcd_down", "etcd_full", "etcd_lossy", "etcd_cut", "etcd_compacts",
    "etcd_ends_lease",
]  # fmt: skip
"""The keys of `FAULT_KINDS` and `ETCD_KINDS`."""

FAULT_KINDS: Final[dict[FaultKind, _Kind]] = {
    # the network
    "isolate_leader": _Kind("the leader's host is cut off from all others", 700, 8000, members_min=2),
    "isolate_member": _Kind("a member's host is cut off from all others", 200, 15_000, members_min=2),
    "mute_leader": _Kind(
        "the leader receives messages from the other members, but cannot send any", 700, 8000, members_min=2
    ),
    "deafen_leader": _Kind(
        "the leader sends messages to the other members, but receives none", 700, 8000, members_min=2
    ),
    "mute_leaders": _Kind(
        "each new leader cannot send messages to the other members, until the next one is elected",
        3000,
        12_000,
        members_min=3,
    ),
    "cut_pair": _Kind("the hosts of two members are cut off from each other", 200, 15_000, members_min=2),
    "cut_link": _Kind(
        "two members are cut off from each other, but their applications are not", 200, 15_000, members_min=2
    ),
    "silent_link": _Kind(
        "nothing arrives between the hosts of two members, and the connections stay open", 200, 15_000, members_min=2
    ),
    "cut_one_way": _Kind("a member receives no messages from another one", 200, 15_000, members_min=2),
    "halves": _Kind("the hosts are split into two groups", 500, 8000, members_min=2),
    "ring": _Kind("every member reaches a majority, but each a different one", 500, 8000, members_min=3),
    "bridge": _Kind("one member reaches both of two groups, which do not reach each other", 500, 8000, members_min=3),
    "random_graph": _Kind("many connections between members are cut, each in one direction", 500, 8000, members_min=2),
    "cut_client": _Kind(
        "an application is cut off from some members, perhaps from that of its host", 200, 15_000, clients_min=1
    ),
    "flapping": _Kind(
        "a connection between two members is cut and restored again and again", 1000, 10_000, members_min=2
    ),
    "hold": _Kind(
        "the messages from one member to another are held back, then all arrive at once", 100, 60_000, members_min=2
    ),
    "hold_leader": _Kind(
        "all messages of the leader are held back, then all arrive at once", 400, 10_000, members_min=2
    ),
    "reset": _Kind("one connection is lost", 0, 0),
    "reset_all": _Kind("a process loses all its connections", 0, 0),
    # processes; if the process stops, the duration is its downtime
    "crash_leader": _Kind("the leader's machine loses power", 50, 6000),
    "kill_leader": _Kind("the leader is killed, but not its application", 50, 6000),
    "crash": _Kind("a member's machine loses power", 50, 8000),
    "kill": _Kind("a member is killed, but not its application", 50, 8000),
    "crash_within": _Kind("a member's machine loses power between two effects", 50, 4000),
    "crash_at_start": _Kind("a member's machine loses power again during recovery", 50, 2000),
    "crash_all": _Kind("all machines lose power", 50, 4000),
    "kill_all": _Kind("all members are killed", 50, 4000),
    "leave": _Kind("a member is closed cleanly, mostly with its application; a leader hands over first", 50, 4000),
    "hand_over_leader": _Kind("the leader transfers the leadership to another member", 0, 0, members_min=2),
    "return_leader": _Kind(
        "another member leads for a while, then the first one again, which gets late replies of its first term",
        1000,
        8000,
        members_min=3,
    ),
    "restart_storm": _Kind("a member is killed after each start", 500, 6000),
    "pause_leader": _Kind("the leader hangs, as in a write to its disk", 300, 10_000),
    "pause": _Kind("a member or an application is paused", 20, 120_000),
    "suspend": _Kind("a machine is suspended", 500, 60_000),
    "slow": _Kind("a process is slow", 500, 10_000),
    # clocks
    "step_wall": _Kind("a wall clock jumps", 0, 0),
    "drift_wall": _Kind("the rate of a wall clock is wrong by up to a tenth", 1000, 20_000),
    "drift": _Kind("the rate of a monotonic clock changes, within the bound of this run", 0, 0),
    # disks
    "fsync_fails": _Kind("a sync fails, and its data is lost", 100, 4000),
    "write_fails": _Kind("a write fails halfway", 100, 4000),
    "read_fails": _Kind("a read fails at a restart", 100, 2000),
    "disk_full": _Kind("a disk is full", 2000, 20_000),
    "slow_disk": _Kind("each fsync of a member takes up to a second", 500, 10_000),
    "slow_all_disks": _Kind("each fsync of every member takes up to a second", 8000, 25_000),
    "bit_rot": _Kind("a file of a stopped member is damaged", 100, 4000, members_min=3),
    "latent_rot": _Kind("a file that is not being written is damaged, unnoticed", 100, 4000, members_min=3),
    "wipe": _Kind("a member restarts with an empty directory", 1000, 6000, members_min=3),
    "swap": _Kind("two members restart with each other's directory", 500, 3000, members_min=2),
    "old_copy": _Kind("a member restarts with an older copy of its directory", 200, 3000, members_min=3),
    # applications, also those on the hosts of members; the duration is the time until a new client starts
    "crash_client": _Kind("an application ends, and its connections stay silent", 50, 4000, clients_min=1),
    "kill_client": _Kind("an application is killed", 50, 4000, clients_min=1),
    "pause_client": _Kind("an application is paused", 50, 20_000, clients_min=1),
}
"""Every kind of fault, with a description of its effect."""

SPOILING_KINDS: Final = frozenset({"bit_rot", "latent_rot", "wipe", "swap", "old_copy"})
"""The faults after which a member is right to report a damaged, wiped or outdated disk."""

RAFT_KINDS: Final = SPOILING_KINDS | (
    {"fsync_fails", "write_fails", "read_fails", "disk_full", "slow_disk", "slow_all_disks"}
    | {"crash_at_start", "mute_leaders", "return_leader"}
)
"""The faults that apply only when the members store the log themselves."""

ETCD_KINDS: Final[dict[str, _Kind]] = {
    "etcd_down": _Kind("etcd has no quorum", 200, 6000),
    "etcd_full": _Kind("etcd refuses to store anything", 200, 4000),
    "etcd_lossy": _Kind("requests to etcd fail, and many are carried out later", 1000, 10_000),
    "etcd_cut": _Kind("a member gets no answers from etcd", 200, 8000),
    "etcd_compacts": _Kind("etcd compacts its history, and ends all watches", 0, 0),
    "etcd_ends_lease": _Kind("etcd ends the lease of the leader too early", 0, 0),
}
"""The faults that replace `RAFT_KINDS` when the log is stored in etcd."""

FORMING_KINDS: Final = frozenset({
    "isolate_member", "cut_pair", "cut_one_way", "halves", "ring", "bridge", "random_graph", "flapping", "hold",
    "reset", "reset_all", "crash", "kill", "crash_within", "crash_at_start", "crash_all", "kill_all", "restart_storm",
    "pause", "suspend", "slow", "slow_disk",
})  # fmt: skip
"""Faults that may hit members before they have formed a cluster."""

MINORITY_KINDS: Final = (
    "pause",
    "disk_full",
    "fsync_fails",
    "kill",
    "crash",
    "isolate_member",
    "cut_link",
    "silent_link",
)
"""
Faults that affect a single member, host or link, and can be aimed at a given member.

Applications must keep working through them, which tests/simulation/campaign/minority.py checks.
"""

LEADER_KINDS: Final = tuple(kind for kind in FAULT_KINDS if kind.endswith("_leader"))
"""Faults that hit whichever member is the leader when they begin."""


def draw_faults(
    stream: RandomStream, *, members: int, clients: int, from_ms: int, to_ms: int, kinds: Collection[str] | None = None
) -> tuple[Fault, ...]:
    """
    Generate a random schedule of faults between `from_ms` and `to_ms`.

    It uses a random subset of the fault kinds, plus enough leader faults to force several elections. The plan contains
    at least 12 faults per minute.

    Args:
        kinds: The kinds to choose from, or None for all of them.
    """
    allowed = [
        kind for kind, spec in FAULT_KINDS.items() if members >= spec.members_min and clients >= spec.clients_min
    ]
    if kinds is not None:
        allowed = [kind for kind in allowed if kind in kinds]
    if not allowed or to_ms <= from_ms:
        return ()
    # Choose the kinds for this schedule, and give each a random weight.
    share = stream.uniform(0.15, 0.6)
    chosen = [kind for kind in allowed if stream.random() < share]
    if not chosen:
        chosen = [stream.choice(allowed)]
    lottery: list[str] = []  # each kind appears as many times as its weight
    for kind in chosen:
        weight = stream.choice((1, 1, 2, 4))
        lottery += [kind] * weight

    # Draw faults of those kinds at random times.
    span = to_ms - from_ms
    count_min = math.ceil(span / FAULT_INTERVAL_MS_MAX)
    count = round(count_min * stream.uniform(1, 3))
    drawn = [draw_fault(stream, stream.choice(lottery), stream.randint(from_ms, to_ms)) for _ in range(count)]

    # Add at least three faults that hit the leader.
    leader_kinds = [kind for kind in LEADER_KINDS if kind in allowed]
    if leader_kinds:
        # Spread them evenly, because two simultaneous faults of one leader cause only one election.
        parts = max(3, span // LEADER_FAULT_INTERVAL_MS)
        for part in range(parts):
            low = from_ms + span * part // parts
            high = from_ms + span * (part + 1) // parts
            drawn.append(draw_fault(stream, stream.choice(leader_kinds), stream.randint(low, high)))
    return tuple(sorted(drawn))


def draw_fault(stream: RandomStream, kind: str, at_ms: int) -> Fault:
    """Create a fault of the given kind with a random target, duration and strength."""
    spec = (FAULT_KINDS | ETCD_KINDS)[kind]
    low = spec.duration_ms_min
    high = spec.duration_ms_max
    pick = stream.randrange(1 << 30)
    draw = stream.random()
    strength = stream.random()
    duration = round(low * (high / low) ** draw) if low else 0  # log-uniform between `low` and `high`
    return Fault(at_ms, kind, pick, duration, round(strength, 4))
