"""A member checks what its disk holds before it sends any message."""

from __future__ import annotations

import pytest

from coordlib.config import Timing, Tuning
from coordlib.errors import StorageCorrupt
from coordlib.machine.limits import Limits
from coordlib.node.member.kernel import MemberKernel
from coordlib.raft.messages import Configuration, HardState, SnapshotMeta
from coordlib.storage.base import FORMAT_VERSION, DiskIdentity, RecoveredGroup
from coordlib.storage.memory import MemoryEvents
from tests.replicas import new_replica

MEMBERS = {"n1": "memory://n1", "n2": "memory://n2", "n3": "memory://n3"}
IDENTITY = DiskIdentity(
    FORMAT_VERSION,
    "n1",
    b"1" * 16,
    "shop",
    b"c" * 16,
    (("n1", b"1" * 16), ("n2", b"2" * 16), ("n3", b"3" * 16)),
)


def test_a_log_that_ends_before_its_snapshot_is_damage_and_not_a_bug() -> None:
    """
    Damage at the end of a log looks like a torn write, but a later snapshot shows that entries are missing.

    The member stops with `StorageCorrupt`, not with the message of a bug. Found by seed 149 with `bit_rot`.
    """
    snapshot = SnapshotMeta(40, 6, Configuration(tuple(MEMBERS)))
    with pytest.raises(StorageCorrupt, match="log ends in term 4, before the snapshot at 40 of term 6"):
        MemberKernel(
            node_id="n1",
            members=MEMBERS,
            timing=Timing(),
            tuning=Tuning(),
            limits=Limits(),
            identity=IDENTITY,
            recovered=RecoveredGroup(HardState(4, "n2"), snapshot, []),
            snapshot=(),
            events=MemoryEvents(),
            replica=new_replica(),
            random_bytes=bytes,
            random_ticks=lambda low, high: low,
            watch_process=lambda process: False,
            now=0,
        )
