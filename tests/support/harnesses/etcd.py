"""A simulated cluster for tests of the log in etcd."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

from coordlib.api.maps.base import _MapBase
from coordlib.node.etcd_log.requests import DeleteOp, PutOp, Txn
from coordlib.testing.disk import SimulatedFileSystem
from coordlib.testing.simulation import unencrypted
from coordlib.testing.simulation.member_process import MemberProcess
from coordlib.testing.simulation.world import Process, World
from coordlib.wire.keys import ClusterKeys
from tests.simulation.etcd import SimulatedEtcd
from tests.support.harnesses.node import client_on, run


class EphemeralMembers(World):
    """A simulated etcd-backed cluster in which each member starts with a new name and an empty disk."""

    etcd: SimulatedEtcd

    def __init__(self) -> None:
        super().__init__(1, members=0)
        self.etcd = SimulatedEtcd(self)

    def launch(self, *secrets: str, endpoint: str = "") -> MemberProcess:
        if secrets:
            self.etcd.keys = ClusterKeys.from_secrets(secrets, unencrypted.CLUSTER)
        name = f"n{len(self.members) + 1}"
        self.members[name], self.disks[name] = endpoint or f"memory://{name}", SimulatedFileSystem()
        member = self.start_member(name)
        self.until(lambda: member.kernel.has_usable_leader or not member.is_up)
        return member

    def until(self, condition: Callable[[], bool]) -> None:
        assert self.run(20_000, condition)

    def put(self, process: Process, value: Any, key: str = "key") -> None:
        run(process, _MapBase(client_on(process), "map")._put_gen(key, value))

    def get(self, process: Process) -> Any:
        return run(process, _MapBase(client_on(process), "map")._get_gen("key", None))

    def close(self, member: MemberProcess) -> None:
        member.leave()
        assert self.run(1000, lambda: not member.is_up)

    def stored(self, prefix: bytes) -> list[bytes]:
        return sorted(key for key in self.etcd.values if key.startswith(prefix))

    def restore(self, values: dict[bytes, bytes]) -> None:
        """Replace all keys in etcd without notifying the watches, as restoring a backup does."""
        self.etcd.compact()
        self.etcd.carry_out(Txn((), (DeleteOp(b"a", b"z"),)))
        self.etcd.carry_out(Txn((), tuple(map(PutOp, values, values.values(), strict=True))))
