"""
The state of a cluster that is old and full, for the `aged` backend of the contract suite.

Each process builds the state once, through the public API. Each test then starts a member from a copy of the disk, so
the sizes here are a compromise: every old key and stream adds to the start of every test.
"""

from __future__ import annotations

from contextlib import AbstractContextManager
from copy import deepcopy
from functools import cache, partial
from typing import NamedTuple
from unittest.mock import patch

import coordlib
from coordlib.config.model import MemberSettings
from coordlib.node.member.driver import MemberDriver
from coordlib.node.member.log_clock import LogClock
from coordlib.node.process.memory_supervisor import MemoryDisk
from tests.support.clusters import member_of
from tests.support.programs import until

AGE_MS = 3_600_000
MAPS = 1200
CHANGES_PER_MAP = 5  # a few large changes fill the history, and load much faster than many small ones
EVENTUAL_KEYS = {"old-visits": 10_000, "old-preferences": 1000}
STREAMS = 2000
EVENTS = 2 * STREAMS
BATCH = 100  # maps or streams per transaction


def _fill(cluster: coordlib.Cluster) -> None:
    """Store the old state, under names that begin with "old"."""
    for name, count in EVENTUAL_KEYS.items():
        eventual = cluster.map(name, consistency="eventual")
        eventual.update(dict.fromkeys(range(count), 0))
        eventual.flush(timeout=60)
    for first in range(0, STREAMS, BATCH):
        with cluster.transaction(timeout=60):
            for number in range(first, first + BATCH):
                cluster.stream(f"old-{number}").append([("OldOpened", {}), ("OldClosed", {})])
    for first in range(0, MAPS, BATCH):
        for remaining in reversed(range(CHANGES_PER_MAP)):
            with cluster.transaction(timeout=60):
                for number in range(first, first + BATCH):
                    cluster.map(f"old-{number}")["report"] = bytes(3500) if remaining else number


class OldState(NamedTuple):
    disk: MemoryDisk
    usage: dict[str, int]  # how much of each quota the old state takes


@cache
def old_state() -> OldState:
    """Fill a cluster whose clock is `AGE_MS` behind, let that time pass, and take a snapshot."""
    wall_offset_ms = MemberDriver._wall_offset_ms
    start_clock = LogClock.start
    cluster = coordlib.local()
    with patch.object(MemberDriver, "_wall_offset_ms", lambda member: wall_offset_ms(member) - AGE_MS), cluster:
        _fill(cluster)
    with patch.object(LogClock, "start", lambda clock, logged, now: start_clock(clock, logged + AGE_MS, now)), cluster:
        member = member_of(cluster)
        filled = cluster.stats()["applied_index"]

        def save_snapshot() -> bool:
            member.ask(member._kernel.group._save_snapshot, 30)  # does nothing while an earlier one is being saved
            return bool(cluster.stats()["snapshot_index"] >= filled)

        until(save_snapshot)
        usage = {limit: used for limit, (used, _) in cluster.stats()["quotas"].items()}
    disk = MemoryDisk(member._settings)
    disk.storage = member._storage
    disk.maps = member._saver._file
    disk.storage.open()  # drops the entries that the snapshot covers, so that they need not be copied
    disk.storage.close()
    return OldState(disk, usage)


def _copy_of(old: MemoryDisk, settings: MemberSettings) -> MemoryDisk:
    disk = MemoryDisk(settings)
    disk.storage = deepcopy(old.storage)
    states, notes = old.maps.load()
    disk.maps.write(states, [], notes)
    return disk


def old_disk() -> AbstractContextManager[object]:
    """Return a context manager in which `local()` creates clusters whose disks already have the old state."""
    return patch("coordlib.node.process.memory_supervisor.MemoryDisk", partial(_copy_of, old_state().disk))
