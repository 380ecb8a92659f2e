"""
The settings of a Raft node: ticks, sizes and counts.

The caller defines the length of a tick.
"""

from __future__ import annotations

from dataclasses import dataclass

from coordlib.errors import ConfigError

__all__ = ["RaftConfig"]


@dataclass(frozen=True, slots=True, kw_only=True)
class RaftConfig:
    """
    The settings of one node in a Raft group. All members of a group should use the same election timeouts.

    Raises:
        ConfigError: A value is out of range or conflicts with another value. The message names the settings involved.
    """

    node_id: str

    # Heartbeats and elections. A follower that has no contact with a leader campaigns after a random time between
    # `election_ticks_min` and `election_ticks_max`.
    heartbeat_ticks: int = 50
    idle_heartbeat_ticks: int = 0  # a longer interval for when the leader is idle; 0 disables it
    election_ticks_min: int = 300
    election_ticks_max: int = 600

    # Slow disks. After a stall, timeouts are lengthened, so that a slow member is not mistaken for a dead one (see
    # `patience`).
    patience_ticks_max: int = 5000  # the longest that a timeout can become because of stalls
    stall_memory_ticks: int = 10_000  # how long after a stall the timeouts stay lengthened

    # Limits on what the leader sends to one follower.
    append_size_bytes_max: int = 1 << 20  # per AppendEntries; a larger entry is sent on its own
    append_entries_max: int = 1024  # per AppendEntries
    probe_size_bytes_max: int = 1 << 16  # per AppendEntries to a follower whose log is not known yet
    inflight_messages_max: int = 64  # the number of AppendEntries that may be unanswered
    inflight_size_bytes_max: int = 4 << 20  # the total size of the entries in those messages

    # Limits on pending work.
    uncommitted_size_bytes_max: int = 32 << 20  # proposals beyond this raise Overloaded
    committed_entries_max: int = 4096  # per call of `RawNode.ready`, so that applying them does not block the caller
    committed_size_bytes_max: int = 2 << 20  # likewise; a larger entry is returned on its own
    tail_size_bytes: int = 1 << 20  # of the durable entries that stay in memory (see `log`)
    reads_pending_max: int = 100_000  # reads beyond this raise Overloaded

    # Batching. A follower is spare while the other members form a quorum without it. The leader saves messages by
    # sending it entries in batches. If commits stop, the spare follower may be needed after all, so the leader
    # hedges: it sends the batch early (see `leader`).
    spare_batch_ticks: int = 0  # how long to collect entries for one batch; 0 disables batching
    spare_batch_entries: int = 512  # a batch is sent early when it reaches this size
    hedge_ticks: int = 4  # how long the commit index may stand still before the leader hedges

    # Reads. While it holds a lease, the leader can answer reads without asking a quorum (see `reads`).
    reads_by_lease: bool = False
    drift_percent: int = 1  # how much the clock rates of two members may differ; only used for leases

    def __post_init__(self) -> None:
        if not self.node_id:
            raise ConfigError("node_id must not be empty")
        for name in (
            "heartbeat_ticks",
            "append_size_bytes_max",
            "append_entries_max",
            "probe_size_bytes_max",
            "inflight_messages_max",
            "inflight_size_bytes_max",
            "uncommitted_size_bytes_max",
            "committed_entries_max",
            "committed_size_bytes_max",
            "tail_size_bytes",
            "reads_pending_max",
            "spare_batch_entries",
            "hedge_ticks",
        ):
            if getattr(self, name) < 1:
                raise ConfigError(f"{name} must be at least 1, not {getattr(self, name)}")
        if not 0 <= self.drift_percent <= 50:
            raise ConfigError(f"drift_percent must be in 0..50, not {self.drift_percent}")
        # If one heartbeat is lost, a follower receives nothing for two intervals. The third is a safety margin.
        if self.election_ticks_min < 3 * self.heartbeat_ticks:
            raise ConfigError(
                f"election_ticks_min ({self.election_ticks_min}) must be at least three times "
                f"heartbeat_ticks ({self.heartbeat_ticks})"
            )
        if self.election_ticks_max <= self.election_ticks_min:
            raise ConfigError(
                f"election_ticks_max ({self.election_ticks_max}) must be above election_ticks_min "
                f"({self.election_ticks_min}), or elections are split for ever"
            )

    @property
    def lease_ticks(self) -> int:
        """
        The duration of the leader's read lease, in ticks of its own clock.

        The lease relies on a quorum's promise not to vote for another candidate for `election_ticks_min`. The lease
        lasts half of the time that clock drift alone would allow. The other half covers pauses that no clock reveals,
        such as a virtual machine that is briefly suspended by its host. Two ticks are subtracted because each side may
        read its clock up to one tick late. Heartbeats are frequent enough to keep renewing the lease.
        """
        promise_ticks = self.election_ticks_min * (100 - self.drift_percent) // 100  # after allowing for drift
        return max(0, promise_ticks // 2 - 2)
