"""
The limits that keep the replicated state, which every member holds in memory, from growing without bound.

A command that would exceed a limit is rejected with an error that names it. `too_large` builds the error for an
argument that is too large in itself, and `exceeded` the error for a request that does not fit beside the existing data.

Because limits affect the outcome of commands, they are themselves part of the state: they are set when the cluster
forms and stored in every snapshot. Only the size of the history can be changed later, with `Maps.limit_history`.
"""

from __future__ import annotations

from typing import NamedTuple

from coordlib.quotas import exceeded, too_large

__all__ = ["ENTRY_OVERHEAD_BYTES", "RESERVED_MAPS", "Limits", "exceeded", "too_large"]

ENTRY_OVERHEAD_BYTES = 128
"""The measured memory cost of an entry beyond the bytes of its key and value: two object headers and a dict slot."""

RESERVED_MAPS = frozenset(
    b"coordlib." + name for name in b"barrier consumers election group latch lease once_per projections".split()
)
"""
The maps that coordlib's own coordination primitives use.

Each is guaranteed `reserve_size_bytes` of space, and does not count towards `maps_max`. With one shared reserve, many
`once_per` names could block elections, and a hard limit for each map would refuse work while the state has room.
"""


class Limits(NamedTuple):
    """
    The inclusive limits on a cluster's state. Sizes are in bytes, times are in milliseconds, and the rest are counts.

    There is no limit on the total size of all sessions' replies. A client acknowledges a reply only with its next
    request, so an idle session keeps its last reply. A few idle sessions could then use up such a limit, and block all
    the others.

    The order of the fields is part of the snapshot format, so new fields go at the end. Defaults must never change,
    because a snapshot that predates a limit is given its default.
    """

    name_size_bytes_max: int = 256  # of maps, locks, owners, ...
    key_size_bytes_max: int = 4 * 1024
    value_size_bytes_max: int = 1024 * 1024
    entry_size_bytes_max: int = 4 * 1024 * 1024  # of one encoded command
    state_size_bytes_max: int = 1024 * 1024 * 1024  # keys, values and ENTRY_OVERHEAD_BYTES for each key
    maps_max: int = 4096
    update_pairs_max: int = 4096  # in one update
    sessions_max: int = 10_000
    session_ttl_ms_min: int = 100
    session_ttl_ms_max: int = 24 * 60 * 60 * 1000
    replies_max: int = 1024  # kept for one session
    replies_size_bytes_max: int = 1024 * 1024  # kept for one session; the newest reply may exceed it
    # Across all sessions. This also bounds the number of locks, because a lock exists only while it has an acquisition.
    acquisitions_max: int = 200_000
    session_acquisitions_max: int = 4096
    lock_waiters_max: int = 10_000  # for one lock
    ids_window_ms_max: int = 600_000  # a restore skips this much time, to get past any window that was leased
    id_generators_max: int = 1024
    id_workers_max: int = 100_000  # ever used, across all generators; beyond this, workers are only reused
    tx_lifetime_ms: int = 600_000  # the deadline for committing, from when the transaction's id was created
    tx_retention_ms: int = 86_400_000  # how long a commit is remembered after that deadline
    tx_outcomes_max: int = 200_000  # commits with a pending participant; the same limit applies to aborts
    tx_participants_max: int = 64
    tx_conditions_max: int = 4096  # also limits guards
    tx_writes_max: int = 4096  # also limits the branches in one `Transactions.forget`
    services_max: int = 10_000  # registrations across all sessions
    session_services_max: int = 256
    tx_finished_max: int = 4_000_000  # remembered commits without a pending participant: 11 hours at 100/s
    counters_max: int = 100_000  # non-zero counters
    # The histories of all maps together, which do not count towards `state_size_bytes_max`. At this limit, the largest
    # history loses its oldest changes.
    history_size_bytes_max: int = 16 * 1024 * 1024
    history_changes_max: int = 100_000  # per map, unless the map has its own settings
    history_age_ms_max: int = 24 * 60 * 60 * 1000  # per map, unless the map has its own settings
    session_keys_max: int = 4096  # ephemeral keys per session; doubled for writes to `RESERVED_MAPS`
    append_events_max: int = 4096  # in one append to a stream
    # Each of `RESERVED_MAPS` may use this much space even when the state is full. The largest map must also leave this
    # much space free for the other maps.
    reserve_size_bytes: int = 64 * 1024 * 1024
