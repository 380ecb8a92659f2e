"""
A simulated operator who adds, removes and replaces members while faults are being injected.

Every machine always runs a node. When a member is removed or replaced, its machine gets an empty disk and waits to be
added again, so member names are constantly reused with new disks. The operator does not wait for one change to finish
before starting the next.
"""

from __future__ import annotations

from typing import Final

from coordlib.api.admin.members import _MembersBase
from coordlib.errors import MemberRemoved, StartError
from coordlib.machine.members import VOTER
from coordlib.node.membership import Membership
from coordlib.operations.request import OpGen
from coordlib.testing.disk import SimulatedFileSystem
from coordlib.testing.simulation.client_process import RunningOperation
from coordlib.testing.simulation.member_process import MemberProcess
from coordlib.testing.simulation.violation import Violation
from coordlib.testing.simulation.world import World
from tests.simulation.checks.marks import Marks

__all__ = ["Operator"]

MACHINES_MIN: Final = 5
SPARES_MAX: Final = 2
STEP_MS_MAX: Final = 1500
RESTORE_STEP_MS: Final = 200
EARLY_WIPE_SHARE: Final = 0.3
"""The probability, per step, that a removed member's disk is wiped before the member learns of its removal."""


class Operator:
    """
    A simulated operator who adds, removes and replaces members at random.

    The changes start when `begin` is called. After `restore` is called, the operator makes every machine a voter and
    then stops.

    A node may be told that it has been removed while an offer of its disk is still in the network. If its name has been
    added again, the cluster then records a disk that the operator wipes. The node refuses to start and asks for
    `members replace`, so the operator does that, but only for a disk that it has wiped itself.
    """

    def __init__(self, world: World, marks: Marks) -> None:
        self.is_done = False
        self._world = world
        self._marks = marks
        self._chance = world.choices.stream("operator")
        self._is_restoring = False
        self._operations: list[RunningOperation] = []
        self._newest = Membership("", {})
        self._wiped_disks: set[bytes] = set()

    @property
    def has_wiped(self) -> bool:
        """True if any member's disk has been wiped. Members that still expect its old id may then log an error."""
        return bool(self._wiped_disks)

    def begin(self) -> None:
        """Start spare machines that are not members yet, and schedule the first change."""
        world = self._world
        world.tolerated = (MemberRemoved,)
        for _ in range(min(SPARES_MAX, MACHINES_MIN - len(world.members))):
            name = f"n{len(world.members) + 1}"
            world.members[name] = f"memory://{name}"
            self._new_disk(name)
            world.start_member(name)
        world.after(self._chance.randint(1, STEP_MS_MAX), self._step)

    def restore(self) -> None:
        self._is_restoring = True

    def _step(self) -> None:
        world, chance = self._world, self._chance
        machines = [world.member(name) for name in world.members]
        self._newest = max(
            (self._newest, *(machine.kernel.membership for machine in machines)),
            key=lambda known: (known.version, bool(known.cluster_uuid)),
        )
        for machine in machines:
            self._recycle(machine)
        self._operations = [one for one in self._operations if one.process.is_up and not one.is_done]
        callers = [p for p in world.up_clients if not p.is_paused and p.kernel.has_usable_leader]
        if callers and not (self._is_restoring and self._operations):
            caller = chance.choice(callers)
            change = self._restore_gen if self._is_restoring else self._random_change
            self._operations.append(caller.start_operation(change(_MembersBase(caller))))
        if not self.is_done:
            world.after(RESTORE_STEP_MS if self._is_restoring else chance.randint(1, STEP_MS_MAX), self._step)

    def _recycle(self, machine: MemberProcess) -> None:
        """Give a machine an empty disk if its member has been removed or replaced."""
        world, name = self._world, machine.name
        if machine.fs is not world.disks[name]:
            return  # the machine has not restarted with its new disk yet
        identity, record = machine.kernel.peers.disk.identity, self._newest.records.get(name)
        is_removed = record is None or (record.since > 0 and record.disk_id != identity.disk_id)
        if isinstance(machine.fatal, MemberRemoved):
            if not is_removed and record is not None and record.role == VOTER:
                raise Violation("member stopped", f"{name} is a voter, but says: {machine.fatal}")
            self._marks.hit("removed_member_told")
        else:
            is_left_alone = machine.is_up and (self._is_restoring or self._chance.random() >= EARLY_WIPE_SHARE)
            if is_left_alone or not (is_removed and identity.cluster_uuid):
                return
        machine.kill()
        self._new_disk(name)
        self._wiped_disks.add(identity.disk_id)
        world.tolerated = (MemberRemoved, StartError)

    def _new_disk(self, name: str) -> None:
        world = self._world
        world.disks[name] = SimulatedFileSystem()
        world.observer.new_disk(name)

    def _random_change(self, members: _MembersBase) -> OpGen[None]:
        world, chance, names = self._world, self._chance, list(self._newest.records)
        outside = {name: at for name, at in world.members.items() if name not in names and chance.random() < 0.8}
        leader, drawn = world.leader, chance.random()
        one = leader.name if leader is not None and chance.random() < 0.3 else chance.choice(names)
        if outside and drawn < 0.6:
            removed = chance.choice(([], [], [chance.choice(names)], names))
            return members._change_gen(outside, removed, chance.random() < 0.2, 0)
        if drawn < 0.3:
            return members._change_gen(None, sorted({one, chance.choice(names)}), False, 0)
        return members._replace_gen(one, None, 0) if drawn < 0.7 else members._promote_gen(one, 0)

    def _restore_gen(self, members: _MembersBase) -> OpGen[None]:
        world = self._world
        states = {member.name: member.state for member in (yield from members._list_gen())}
        for name, endpoint in world.members.items():
            if name not in states:
                yield from members._change_gen({name: endpoint}, (), False, 0)
            elif states[name] == "learner":
                yield from members._promote_gen(name, 0)
            elif states[name] == "joining" and self._newest.disks.get(name) in self._wiped_disks:
                yield from members._replace_gen(name, None, 0)
        self.is_done |= all(states.get(name) == VOTER for name in world.members)
