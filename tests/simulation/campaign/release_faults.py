"""
Faults that are aimed at the moment when the release of a lock returns before its commit.

Only a quiet, fully connected cluster lets a release return early, and the commit follows within milliseconds, so random
faults hardly ever separate the two. In each round of this phase, a process releases a lock while the network keeps that
release from being committed. As soon as the release returns, members fail and another process checks for the old grant.
"""

from __future__ import annotations

from collections.abc import Callable
from itertools import product
from typing import Final

from coordlib.api.base import ask_gen
from coordlib.api.locks.acquisition import Acquisition
from coordlib.api.locks.inspection import info_gen
from coordlib.api.locks.spec import lock_spec
from coordlib.api.maps.base import _MapBase
from coordlib.errors import LockTimeout
from coordlib.machine.lock_replies import LockRow
from coordlib.machine.locks import Locks
from coordlib.operations.request import OpGen
from coordlib.testing.simulation.client_process import ClientProcess, RunningOperation
from coordlib.testing.simulation.faults.injector import FaultInjector
from coordlib.testing.simulation.faults.kinds import Fault
from coordlib.testing.simulation.world import World
from coordlib.wire.messages import RequestKind
from tests.simulation.checks.releases import Release, ReleaseChecker
from tests.simulation.locks import attempt_gen

__all__ = ["ReleaseFaults"]

ROUNDS: Final = 10
WAIT_MS_MAX: Final = 4000  # for each step of a round; no operation has to succeed
PAUSE_MS: Final = 300
DOWNTIME_MS: Final = 100
SILENT_HOLDER_SHARE: Final = 0.7  # of the rounds in which the holder cannot resend its release
EXPIRY_SHARE: Final = 0.5  # of the rounds in which the holder is given time to lose its session
AFTER_RELEASE: Final = ("", "", "kill_leader", "kill_leader", "hand_over_leader", "kill", "kill_all", "kill_all")
"""The kinds of fault that may follow a release, or "" for none."""

_Probe = Callable[[ClientProcess, Acquisition], OpGen[bool]]


class ReleaseFaults:
    """The phase of a run in which faults are aimed at releases. It needs at least two running clients."""

    def __init__(self, world: World, injector: FaultInjector, checker: ReleaseChecker) -> None:
        self._world = world
        self._injector = injector
        self._checker = checker
        self._chance = world.choices.stream("release faults")
        self._round_count = 0

    def run(self, check: Callable[[], None]) -> None:
        """Run all rounds, and call `check` after each. All faults are repaired when this returns."""
        for _ in range(ROUNDS):
            self._round_count += 1
            self._world.run(WAIT_MS_MAX, self._is_connected)
            self._world.run(PAUSE_MS)
            if len(self._world.up_clients) >= 2:
                holder, prober = self._chance.sample(self._world.up_clients, 2)
                self._run_round(f"released {self._round_count}", holder, prober)
            self._injector.heal()
            check()

    def _is_connected(self) -> bool:
        world = self._world
        if world.leader is None:
            return False
        member_count = len(world.leader.kernel.membership.records)
        kernels = [client.kernel for client in world.up_clients]
        return all(kernel.has_usable_leader and len(kernel.connected) >= member_count for kernel in kernels)

    def _run_round(self, lock: str, holder: ClientProcess, prober: ClientProcess) -> None:
        world = self._world
        acquire = holder.start_operation(attempt_gen(holder, lock, 0))
        self._await(acquire)
        grant = acquire.result
        if grant is None:
            acquire.cancel()
            return
        world.run(self._chance.randint(1, 50))
        self._prevent_commit(holder)
        release = self._checker.begin(grant.session.session_id, grant.token)
        operation = holder.start_operation(grant.release_gen())
        request = operation.request
        assert request is not None
        self._await(operation)
        if not operation.result or request.reply is None:  # without a reply, it continues in the background
            return
        self._checker.confirm(release)
        if self._chance.random() < SILENT_HOLDER_SHARE:
            self._cut([holder.name], list(world.members))
        kind = self._chance.choice(AFTER_RELEASE)
        if kind and release.is_early:
            self._injector.apply(Fault(world.now, kind, self._chance.randrange(1 << 30), DOWNTIME_MS, 0.5))
        probes = self._chance.sample(_PROBES, len(_PROBES))
        probing = [prober.start_operation(self._judge_gen(probe, prober, grant, release)) for probe in probes]
        self._await(*probing)
        if self._chance.random() < EXPIRY_SHARE:
            # A leader that has forgotten the release answers only once the silent holder's session has expired.
            world.run(holder.timing.session_ttl_ms, lambda: all(operation.is_done for operation in probing))

    def _prevent_commit(self, holder: ClientProcess) -> None:
        """Block some of the messages that the next release needs in order to be committed or confirmed."""
        world = self._world
        if world.leader is None:
            return
        leader = world.leader.name
        followers = [name for name in world.members if name != leader]
        drawn = self._chance.random()
        if drawn < 0.25:
            pairs = [(follower, leader) for follower in followers]
            world.hold_all(pairs)
            world.after(self._chance.randint(20, 200), world.release_all, pairs)
        elif drawn < 0.75:
            self._cut([leader], followers)
        elif drawn < 0.9:
            self._cut([leader, holder.name], followers)

    def _cut(self, group: list[str], others: list[str]) -> None:
        self._world.cut_all([*product(group, others), *product(others, group)], spares_applications=True)

    def _judge_gen(self, probe: _Probe, prober: ClientProcess, grant: Acquisition, release: Release) -> OpGen[None]:
        world = self._world
        has_seen_grant = yield from probe(prober, grant)
        may_be_stale = probe in (_read_gen, _list_gen) and not world.are_clocks_bounded
        if has_seen_grant:
            self._checker.saw_grant(release, f"{probe.__name__} of {prober.name}", may_be_stale=may_be_stale)

    def _await(self, *operations: RunningOperation) -> None:
        self._world.run(WAIT_MS_MAX, lambda: all(operation.is_done for operation in operations))


# Each of these probes returns True if it has found the grant held.


def _read_gen(process: ClientProcess, grant: Acquisition) -> OpGen[bool]:
    info = yield from info_gen(lock_spec(process, grant.name))
    return info.token == grant.token


def _list_gen(process: ClientProcess, grant: Acquisition) -> OpGen[bool]:
    rows, _is_more = yield from ask_gen(process, RequestKind.QUERY, Locks.listing.encode())
    return any(LockRow(*row).token == grant.token for row in rows)


def _write_gen(process: ClientProcess, grant: Acquisition) -> OpGen[bool]:
    yield from _MapBase(process, "probes")._put_gen("guarded", grant.token, grant)
    return True


def _try_lock_gen(process: ClientProcess, grant: Acquisition) -> OpGen[bool]:
    try:
        own_grant = yield from attempt_gen(process, grant.name, 0)
    except LockTimeout:
        return True  # no other process asks for this lock
    own_grant.abandon()
    return False


_PROBES: Final = (_read_gen, _list_gen, _write_gen, _try_lock_gen)
