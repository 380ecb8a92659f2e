"""
Coverage marks: named situations that a large campaign must reach at least once.

Each mark stands for a situation in which a known bug occurred. The simulator calls `hit` when it happens. At the end of
a campaign, `missing` returns the situations that never happened.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterable

from coordlib.machine.commands import COMMANDS
from coordlib.testing.simulation.faults.kinds import MINORITY_KINDS

__all__ = ["SOMETIMES", "Marks", "during_snapshot"]


def during_snapshot(number: int) -> str:
    """Return the name of the coverage mark for applying a command with opcode `number` during a snapshot."""
    return f"snapshot_during_{COMMANDS[number].name}"


SOMETIMES: dict[str, str] = {
    "committed_earlier_term": "a new leader committed entries of an earlier term along with its own (Raft §5.4.2)",
    "truncated_conflict": "entries of a follower were replaced because a later leader lacked them",
    "truncated_two_terms": "entries of at least two terms were replaced (Raft figure 7)",
    "snapshot_installed": "a member installed a leader's snapshot",
    "snapshot_loading": "a follower took more than one turn to load a snapshot",
    "follower_behind_tail": "a follower needed entries that its leader had only on disk",
    "snapshot_recovered": "a member started from its own snapshot and the log after it",
    "leader_deposed": "a leader learned of its successor, or lost its quorum",
    "restart_lost_unsynced": "a power cut erased unsynced data",
    "restart_kept_unsynced": "a power cut left unsynced data on the disk",
    "crash_within_round": "a process crashed between two effects of one turn",
    "all_members_down": "no member was running",
    "storage_failed": "a disk failed, and its member stopped",
    "hold_burst": "messages that a connection had held back arrived together",
    "hold_leader_burst": "messages that a leader's connections had held back arrived together",
    "return_leader_burst": "replies of a leader's earlier term arrived when it led again after another leader",
    "leader_returned": "a member led, then another one, and then the first again without a restart",
    "flapping_mended": "a connection that kept breaking delivered the messages that had waited",
    "step_wall_told": "a member reported to the leader a wall clock that had jumped",
    "drift_felt": "a process measured more or less time than had passed",
    "latent_rot_found": "a file that had changed unnoticed was detected when it was read",
    "formed_under_faults": "a cluster had to form under faults",
    "voters_all_exchanged": "a membership change replaced all voters",
    "joint_ended_by_another_leader": "one leader began joint consensus, and another one ended it",
    "removed_member_told": "a removed or replaced member learned of its removal and stopped",
    "member_moved": "a member restarted at another address, and the log recorded it",
    "etcd_snapshot_loaded": "a new member began with a snapshot from etcd",
    "etcd_fell_behind": "a running member needed records that were dropped from etcd",
    "map_emptied": "the last key of a map was removed",
    "map_recreated": "a map that had been empty got a key again",
    "tx_decided_out_of_order": "a transaction was decided after one that had begun later",
    "session_expired": "a session expired",
    "session_ended_with_process": "a session expired before its TTL, because a member saw its process end",
    "lock_handed_over": "a lock passed from a dead or released holder to a waiter",
    "lock_delay_ended": "a lock's delay elapsed after its holder had died",
    "lock_holder_died": "a session ended while it held a lock",
    "release_returned_early": "the release of a lock returned before its commit",
    "query_waited_for_release": "a leader held a query back until a release that had returned was applied",
    "release_recovered_by_new_leader": "a new leader appended a release of which it had only a copy",
    "forgotten_release_resent": "a holder resent its release to a new leader that doubted the grant",
    "forgotten_release_ended_with_session": "a release had returned, but the grant ended only with its session",
    **{f"minority_{kind}": f"applications kept working despite {kind} in a minority" for kind in MINORITY_KINDS},
    **{
        during_snapshot(number): f"{command.name} was applied while a snapshot was being taken"
        for number, command in COMMANDS.items()
    },
}
"""The situations that the invariants and faults must reach. `run.MARKS` adds those of the workloads."""


class Marks:
    """Counts how often each situation occurred."""

    def __init__(self, required: Iterable[str] = SOMETIMES) -> None:
        self.counts: Counter[str] = Counter()
        self.required = set(required)

    def hit(self, name: str) -> None:
        """Count an occurrence of the situation."""
        self.counts[name] += 1

    def missing(self) -> list[str]:
        """Return the required situations that never occurred, sorted."""
        return sorted(name for name in self.required if not self.counts[name])
