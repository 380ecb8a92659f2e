"""Faults for clusters that keep their log in etcd. These replace the disk faults."""

from __future__ import annotations

from collections.abc import Callable, Collection

from coordlib.node.etcd_log.layout import LEADER
from coordlib.testing.simulation.choices import RandomStream
from coordlib.testing.simulation.faults.injector import FaultInjector
from coordlib.testing.simulation.faults.kinds import ETCD_KINDS, Fault
from tests.simulation.etcd import SimulatedEtcd

__all__ = ["EtcdFaultInjector"]


class EtcdFaultInjector(FaultInjector):
    """A fault injector that also supports the faults in `ETCD_KINDS`."""

    @property
    def _etcd(self) -> SimulatedEtcd:
        assert isinstance(self.world.etcd, SimulatedEtcd)
        return self.world.etcd

    def heal(self, keep_dead: Collection[str] = frozenset()) -> None:
        self._etcd.heal()
        super().heal(keep_dead)

    def _method_for(self, kind: str) -> Callable[..., list[str]]:
        return getattr(self, f"_{kind}") if kind in ETCD_KINDS else super()._method_for(kind)

    def _etcd_down(self, fault: Fault, chance: RandomStream) -> list[str]:
        self._etcd.down_until_ms = self.world.now + fault.duration_ms
        return ["etcd"]

    def _etcd_full(self, fault: Fault, chance: RandomStream) -> list[str]:
        self._etcd.full_until_ms = self.world.now + fault.duration_ms
        return ["etcd"]

    def _etcd_lossy(self, fault: Fault, chance: RandomStream) -> list[str]:
        loss = (self.world.now + fault.duration_ms, 0.05 + fault.strength / 3)
        self._etcd.loss.update(dict.fromkeys(self.world.members, loss))
        return ["etcd"]

    def _etcd_cut(self, fault: Fault, chance: RandomStream) -> list[str]:
        member = self.world.leader if fault.strength < 0.5 else self._restarter.some_member(chance)
        if member is not None:
            self._etcd.loss[member.name] = (self.world.now + fault.duration_ms, 1.0)
        return [] if member is None else [member.name]

    def _etcd_compacts(self, fault: Fault, chance: RandomStream) -> list[str]:
        self._etcd.compact()
        return ["etcd"]

    def _etcd_ends_lease(self, fault: Fault, chance: RandomStream) -> list[str]:
        has_leader = LEADER in self._etcd.values
        if fault.strength < 0.7:
            self._etcd.compact()  # cancel the watches, so that the leader is not notified
        self._etcd.end_lease_of(LEADER)
        return ["etcd"] if has_leader else []
