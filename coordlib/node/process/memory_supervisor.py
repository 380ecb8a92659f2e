"""
The in-memory member behind `local()`, which runs on a thread of the application.

The base class in `node.client.supervisor` has a thread that calls `_check_member` periodically, and `_release_member`
when the cluster object closes.
"""

from __future__ import annotations

import os

from coordlib.config.model import MemberSettings
from coordlib.node.client.supervisor import Supervisor
from coordlib.node.member.driver import STOP_SECONDS, MemberDriver
from coordlib.node.member.saving import MemoryMaps
from coordlib.storage.memory import MemoryStorage

__all__ = ["MemoryDisk", "MemorySupervisor"]


class MemoryDisk:
    """
    The storage of an in-memory member.

    It lives as long as the cluster object, so data survives `close()` as it would on disk.
    """

    def __init__(self, settings: MemberSettings) -> None:
        self.storage = MemoryStorage(node_id=settings.node, cluster_name=settings.cluster, new_disk_id=os.urandom(16))
        self.maps = MemoryMaps()


class MemorySupervisor(Supervisor):
    """
    The supervisor of an in-memory member.

    It never restarts the member, because without a disk only a bug can make it fail.
    """

    def __init__(self, settings: MemberSettings, disk: MemoryDisk, *, has_run: bool, is_inherited: bool) -> None:
        super().__init__(settings, has_run=has_run, is_inherited=is_inherited)
        self.member = MemberDriver(settings, disk.storage, disk.maps)
        self._has_begun = False
        self._is_announced = False  # the client has been told to connect to the member

    def _check_member(self, now: int) -> bool:
        """Start the member at the first call, and connect the client once it listens. Return False if it has failed."""
        member = self.member
        if not self._has_begun:
            self._has_begun = True
            member.begin()
        if member.has_opened and not self._is_announced:
            self._is_announced = True
            self._client.connect_to_member()
        if member.error is not None and not self.final_problem:  # report the failure only once
            self.problem = str(member.error)
            self.final_problem = self.problem
            self._report(self.problem, is_final=True)
            self._fail_start(member.error)
        return member.error is None

    def _release_member(self) -> None:
        self.member.stop(STOP_SECONDS)
