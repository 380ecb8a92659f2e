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

# The probabilities that shape a random change.
OFFER_SHARE: Final = 0.8  # that a machine outside the cluster is among those to be added
LEADER_SHARE: Final = 0.3  # that the change is aimed at the leader, instead of a random member
LEARNER_SHARE: Final = 0.2  # that machines are added as learners

# One random number chooses the kind of change: the first whose threshold it is below, or otherwise a promotion.
ADD_BELOW: Final = 0.6  # if there is a machine to add
REMOVE_BELOW: Final = 0.3
REPLACE_BELOW: Final = 0.7

DO_NOT_WAIT: Final = 0
"""The timeout with which an operation returns as soon as the cluster has recorded the change."""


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
        self._stream = world.choices.stream("operator")
        self._is_restoring = False
        self._operations: list[RunningOperation] = []
        self._membership = Membership("", {})  # the newest that any machine has seen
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
            self._install_empty_disk(name)
            world.start_member(name)
        world.after(self._stream.randint(1, STEP_MS_MAX), self._step)

    def restore(self) -> None:
        """Stop making random changes, and start making every machine a voter."""
        self._is_restoring = True

    def resume(self) -> None:
        """Make random changes again, after `is_done` has become True."""
        self.is_done = False
        self._is_restoring = False
        self._world.after(self._stream.randint(1, STEP_MS_MAX), self._step)

    def _step(self) -> None:
        machines = [self._world.member(name) for name in self._world.members]
        known = [self._membership, *(machine.kernel.membership for machine in machines)]
        self._membership = max(known, key=lambda membership: (membership.version, bool(membership.cluster_uuid)))
        for machine in machines:
            self._wipe_if_removed(machine)
        self._start_change()
        if not self.is_done:
            delay_ms = RESTORE_STEP_MS if self._is_restoring else self._stream.randint(1, STEP_MS_MAX)
            self._world.after(delay_ms, self._step)

    # -- disks -------------------------------------------------------------------------------------------------------

    def _wipe_if_removed(self, machine: MemberProcess) -> None:
        """Give a machine an empty disk if its member has been removed or replaced."""
        if machine.fs is not self._world.disks[machine.name]:
            return  # the machine has not restarted with its new disk yet
        identity = machine.kernel.peers.disk.identity
        record = self._membership.records.get(machine.name)
        is_removed = record is None or (record.since > 0 and record.disk_id != identity.disk_id)
        if isinstance(machine.fatal, MemberRemoved):
            if not is_removed and record is not None and record.role == VOTER:
                raise Violation("member stopped", f"{machine.name} is a voter, but says: {machine.fatal}")
            self._marks.hit("removed_member_told")
            self._wipe(machine)
            return
        if machine.is_up and (self._is_restoring or self._stream.random() >= EARLY_WIPE_SHARE):
            return  # let the member learn of its removal first
        has_joined = bool(identity.cluster_uuid)
        if is_removed and has_joined:
            self._wipe(machine)

    def _wipe(self, machine: MemberProcess) -> None:
        self._wiped_disks.add(machine.kernel.peers.disk.identity.disk_id)
        machine.kill()
        self._install_empty_disk(machine.name)
        self._world.tolerated = (MemberRemoved, StartError)

    def _install_empty_disk(self, name: str) -> None:
        self._world.disks[name] = SimulatedFileSystem()
        self._world.observer.new_disk(name)

    # -- changes -----------------------------------------------------------------------------------------------------

    def _start_change(self) -> None:
        """Start a change from a random client. Random changes may overlap, but those that restore voters may not."""
        self._operations = [each for each in self._operations if each.process.is_up and not each.is_done]
        if self._is_restoring and self._operations:
            return
        callers = [
            client for client in self._world.up_clients if not client.is_paused and client.kernel.has_usable_leader
        ]
        if not callers:
            return
        caller = self._stream.choice(callers)
        members = _MembersBase(caller)
        change = self._restore_gen(members) if self._is_restoring else self._random_change(members)
        self._operations.append(caller.start_operation(change))

    def _random_change(self, members: _MembersBase) -> OpGen[None]:
        """Return an operation that adds, removes, replaces or promotes members. The cluster may well refuse it."""
        stream = self._stream
        names = list(self._membership.records)
        outsiders = {name: endpoint for name, endpoint in self._world.members.items() if name not in names}
        to_add = {name: endpoint for name, endpoint in outsiders.items() if stream.random() < OFFER_SHARE}
        drawn = stream.random()
        target = self._choose_target(names)
        if to_add and drawn < ADD_BELOW:
            # The same change may also remove one of the current members, or all of them.
            one_member = [stream.choice(names)]
            to_remove = stream.choice(([], [], one_member, names))
            as_learners = stream.random() < LEARNER_SHARE
            return members._change_gen(add=to_add, remove=to_remove, learner=as_learners, timeout=DO_NOT_WAIT)
        if drawn < REMOVE_BELOW:
            to_remove = sorted({target, stream.choice(names)})
            return members._change_gen(add=None, remove=to_remove, learner=False, timeout=DO_NOT_WAIT)
        if drawn < REPLACE_BELOW:
            return members._replace_gen(target, endpoint=None, timeout=DO_NOT_WAIT)
        return members._promote_gen(target, timeout=DO_NOT_WAIT)

    def _choose_target(self, names: list[str]) -> str:
        leader = self._world.leader
        if leader is not None and self._stream.random() < LEADER_SHARE:
            return leader.name
        return self._stream.choice(names)

    def _restore_gen(self, members: _MembersBase) -> OpGen[None]:
        """Bring each machine one step closer to being a voter, and set `is_done` if all of them already are."""
        listed = yield from members._list_gen()
        states = {member.name: member.state for member in listed}
        for name, endpoint in self._world.members.items():
            if name not in states:
                yield from members._change_gen(add={name: endpoint}, remove=(), learner=False, timeout=DO_NOT_WAIT)
            elif states[name] == "learner":
                yield from members._promote_gen(name, timeout=DO_NOT_WAIT)
            elif states[name] == "joining" and self._membership.disks.get(name) in self._wiped_disks:
                yield from members._replace_gen(name, endpoint=None, timeout=DO_NOT_WAIT)
        if all(states.get(name) == VOTER for name in self._world.members):
            self.is_done = True
