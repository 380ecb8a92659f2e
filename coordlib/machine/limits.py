"""The replicated limits of the state. A command that would exceed one is refused, and the error names the limit.

Limits decide the outcome of commands, so they are part of the state: set when the cluster forms, and in every snapshot.
Only the size of the history can be changed later, by `Maps.limit_history`.
"""

from __future__ import annotations

from typing import NamedTuple

from coordlib.quotas import exceeded, too_large

__all__ = ["ENTRY_OVERHEAD_BYTES", "RESERVED_MAPS", "Limits", "exceeded", "too_large"]

ENTRY_OVERHEAD_BYTES = 128
"""
What a key costs beside its bytes and those of its value: two object headers and a slot in a dict (measured).
"""

RESERVED_MAPS = frozenset(
    b"coordlib." + name
    for name in b"barrier consumers election group latch lease once_per projections".split()
)
"""The maps that coordinate processes. Each has `reserve_size_bytes` that no other data can take, and is not in `maps_max`."""


class Limits(NamedTuple):
    """
    Sizes in bytes, times in milliseconds, the rest are counts. All are inclusive.

    The replies of all sessions together have no limit: an idle session acknowledges its last reply only with its next
    request, so a few idle sessions could block all others.

    Disk: the order of fields is part of the snapshot format. New ones go to the end. Their defaults never change: a
    snapshot that is older than a limit gets its default.
    """

    name_size_bytes_max: int = 256  # of maps, locks, owners, ...
    key_size_bytes_max: int = 4 * 1024
    value_size_bytes_max: int = 1024 * 1024
    entry_size_bytes_max: int = 4 * 1024 * 1024  # one command as encoded
    state_size_bytes_max: int = 1024 * 1024 * 1024  # keys, values and ENTRY_OVERHEAD_BYTES for each key
    maps_max: int = 4096
    update_pairs_max: int = 4096  # in one update
    sessions_max: int = 10_000
    session_ttl_ms_min: int = 100
    session_ttl_ms_max: int = 24 * 60 * 60 * 1000
    replies_max: int = 1024  # kept for one session
    replies_size_bytes_max: int = 1024 * 1024  # kept for one session; the last one may exceed it
    acquisitions_max: int = 200_000  # held and queued, of all sessions. So there are no more locks either
    session_acquisitions_max: int = 4096
    lock_waiters_max: int = 10_000
    ids_window_ms_max: int = 600_000  # a restore from a backup skips so much id time
    id_generators_max: int = 1024
    id_workers_max: int = 100_000  # ever used, of all generators. Beyond it only those are leased again
    tx_lifetime_ms: int = 600_000  # since the gtid was minted: no transaction is committed later
    tx_retention_ms: int = 86_400_000  # how much longer a commit is remembered
    tx_outcomes_max: int = 200_000  # commits with a pending participant; and as many aborts
    tx_participants_max: int = 64
    tx_conditions_max: int = 4096  # and as many guards
    tx_writes_max: int = 4096  # and branches in one `forget`
    services_max: int = 10_000  # registered, of all sessions
    session_services_max: int = 256
    tx_finished_max: int = 4_000_000  # commits without a pending participant: 11 hours at 100/s
    counters_max: int = 100_000  # that are not 0
    # Of all maps, and not part of `state_size_bytes_max`. The largest history gives way.
    history_size_bytes_max: int = 16 * 1024 * 1024
    history_changes_max: int = 100_000  # kept for one map, unless it has settings of its own
    history_age_ms_max: int = 24 * 60 * 60 * 1000  # the same
    session_keys_max: int = 4096  # that end with a session; with those in `RESERVED_MAPS`, twice as many
    append_events_max: int = 4096  # in one append to a stream
    # Each of `RESERVED_MAPS` may take so much also of a full state. And the largest map leaves so much for the others.
    reserve_size_bytes: int = 64 * 1024 * 1024
