"""
The processes of a scenario: production nodes that run only when the script tells them to.

Each member has its own disk, and each process has its own clock, which only the script advances. Election timeouts are
fixed, so nothing depends on chance. The simulator's invariants are checked after every turn of a member.

Each member has a local client, which runs operations such as `put n1`. The client has the same name and clock as the
member, and pauses or crashes with it. The client is connected only to its own member. Messages between the two arrive
immediately, so the script does not have to deliver them.
"""

from __future__ import annotations

import logging
from collections.abc import Callable, Sequence
from functools import lru_cache, partial
from hashlib import sha256
from typing import Any, Final

from coordlib.config.model import Timing, Tuning
from coordlib.errors import CoordError
from coordlib.node.client.kernel import ClientKernel
from coordlib.node.network.links import Links
from coordlib.storage.base import DiskIdentity
from coordlib.testing.disk import CrashNow, SimulatedFileSystem
from coordlib.testing.pending_changes import PendingChange
from coordlib.testing.simulation.client_process import ClientProcess
from coordlib.testing.simulation.member_process import MemberProcess
from coordlib.testing.simulation.network import Network
from coordlib.testing.simulation.processes import SimulatedProcess
from coordlib.testing.simulation.unencrypted import CLUSTER
from coordlib.testing.simulation.violation import Violation
from coordlib.wire.channel import ChannelIdentity
from coordlib.wire.keys import ClusterKeys, generate_secret
from tests.simulation.checks.invariants import Invariants
from tests.simulation.checks.log_model import Observed
from tests.simulation.checks.marks import Marks
from tests.simulation.scenarios.network import (
    AUTOMATIC,
    Envelope,
    PlainLinks,
    ScriptedLinks,
    ScriptedNetwork,
    ScriptedTransport,
)

__all__ = ["ScriptedClient", "ScriptedCluster", "ScriptedDisk", "ScriptedMember", "ScriptedNode"]

TURNS_MAX: Final = 60
ROUNDS_MAX: Final = 400
STEP_MS_MAX: Final = 10
ELECTION_TIMEOUTS_MS: Final = (320, 360, 400, 440, 480, 520, 560)
_WALL_MS: Final = 1_800_000_000_000
_OPERATIONS: Final = {"write": "pwrite", "fsync": "datasync", "directory-sync": "sync_directory"}
"""Maps the names of disk operations in scenarios to their names in `SimulatedFileSystem`, where the two differ."""
FORBIDDEN_COUNTERS: Final = ("conflicts_with_committed", "two_leaders", "malformed", "acknowledged_entries_lost")
"""Raft counters that stay at zero unless there is a bug or a disk has lost data."""


@lru_cache(maxsize=8)
def _keys(name: str) -> ClusterKeys:
    """Return cluster keys that are derived deterministically from `name`."""
    secret = generate_secret(lambda size: sha256(name.encode()).digest())
    return ClusterKeys.from_secrets((secret,), CLUSTER)


class ScriptedDisk(SimulatedFileSystem):
    """A disk that can crash its machine just before or after the next operation of a chosen kind."""

    _stop_before = ""
    _stop_after = ""
    is_stopping = False

    def stop_at(self, when: str, operation: str) -> None:
        operation = _OPERATIONS.get(operation, operation)
        self._stop_before = operation if when == "before" else ""
        self._stop_after = operation if when == "after" else ""
        self.is_stopping = False

    def before_operation(self, operation: str) -> None:
        """Raise CrashNow if the machine is due to crash before `operation`."""
        if self.is_stopping or operation == self._stop_before:
            self.stop_at("", "")
            raise CrashNow(f"before {operation}")
        if operation == self._stop_after:
            self.is_stopping = True

    def _start_operation(self, operation: str, path: str) -> None:
        if operation != "pread":
            self.before_operation(operation)
        super()._start_operation(operation, path)


class _Invariants(Invariants):
    def identified(self, process: Observed, identity: DiskIdentity) -> None:
        """Skip the check that only one cluster is formed, because a scenario may form two on purpose."""


class _ScriptedProcess(SimulatedProcess):
    """The base class of a scenario's members and clients."""

    cluster: ScriptedCluster
    transport: ScriptedTransport

    def _init_process(self, world: Network, name: str) -> None:
        assert isinstance(world, ScriptedCluster)
        self.cluster = world
        super()._init_process(world, name)
        self._transport = self.transport = ScriptedTransport(world, self)

    def _make_links(self, kernel: Any, cluster: str, disk_id: bytes = b"") -> Links:
        identity = ChannelIdentity(cluster, self.name, self.incarnation, bool(disk_id), disk_id)
        make = ScriptedLinks if self.cluster.is_sealed else PlainLinks
        keys = _keys(self.cluster.secrets.get(self.name, "same"))
        links = make(self.transport, keys, identity, kernel, random_bytes=self.chance.randbytes)
        if disk_id:
            links.on_send = partial(self.observer.sending, self)
        return links

    def clock(self) -> int:
        return self.cluster.clocks[self.name]

    def wall_clock(self) -> int:
        return _WALL_MS + self.clock()

    def wake(self) -> None:
        """Do nothing: the scenario decides when the process runs."""

    def count_send(self) -> None:
        """Do nothing. Members override this hook so that a script can crash them when they send a message."""

    def turn(self) -> None:
        """Run the process's event loop until it is idle, without advancing its clock."""
        if not self.is_up or self.is_paused:
            return
        for _ in range(TURNS_MAX):
            self._turn_once()
            if not self.is_up or not self._has_work:
                return

    @property
    def deadline(self) -> int:
        """The time at which the next timer is due."""
        deadline: int = self._kernel.deadline
        return deadline

    @property
    def _has_work(self) -> bool:
        return bool(self.transport.inbox) or self.deadline <= self.clock()

    def _turn_once(self) -> None:
        kernel, links, cluster = self._kernel, self._links, self.cluster
        now = self.clock()
        try:
            self._turn(kernel, links, self.transport.poll(0), now, 0)
        except CrashNow:
            self._observe()
            self.crash()
            return
        except CoordError as error:
            self.fatal = error
            cluster.unexpected_errors[self.name] = error
            self.end()
            return
        self._observe()
        self._check_after_turn()

    def _observe(self) -> None:
        """
        Do nothing. Members override this hook to check the invariants after each turn of the event loop.

        Clients are not checked, because their invariants assume that time passes equally for all processes.
        """

    def _check_after_turn(self) -> None:
        """Check the process's state after a turn of its event loop."""


class ScriptedMember(_ScriptedProcess, MemberProcess):
    """A cluster member that runs the production code, but only when the script tells it to."""

    fs: ScriptedDisk

    def __init__(self, cluster: ScriptedCluster, name: str, disk: ScriptedDisk, *, bootstrap: bool = False) -> None:
        super().__init__(cluster, name, disk, bootstrap=bootstrap, is_damaged=name in cluster.damaged)
        cluster.damaged.discard(name)
        self.client = ScriptedClient(cluster, name, [cluster.members[name]], has_session=cluster.has_sessions)

    def _draw_election_timeout(self, low: int, high: int) -> int:
        timeouts = self.cluster.election_timeouts.get(self.name)
        if not timeouts:
            return ELECTION_TIMEOUTS_MS[list(self.cluster.members).index(self.name)]
        return timeouts.pop(0) if len(timeouts) > 1 else timeouts[0]

    @property
    def deadline(self) -> int:
        return min(super().deadline, self.client.deadline)

    @property
    def _has_work(self) -> bool:
        return super()._has_work or self.client._has_work

    def _discard_unfinished_work(self) -> None:
        self.client.end()

    def count_send(self) -> None:
        self.fs.before_operation("send")

    def _turn_once(self) -> None:
        super()._turn_once()
        if self.fs.is_stopping and self.is_up:
            self.crash()  # the crash was due after the last operation of this turn
        if self.is_up:
            self.client.transport.dial()
            self.client.turn()

    def _observe(self) -> None:
        self.cluster.invariants.turned(self, self.cluster.now)

    def _check_after_turn(self) -> None:
        raft = self.raft
        if raft is None:
            return
        raft.check_invariants()
        for name in FORBIDDEN_COUNTERS:
            if raft.counters.get(name) and name not in self.cluster.allowed_counters:
                raise Violation(name, f"{self.name} has counted {raft.counters[name]}")

    def crash(self) -> None:
        """Cut the power. `ScriptedCluster.unsynced_data` decides what happens to unsynced writes."""
        self.end()
        self.cluster.lose_power(self)

    def kill(self) -> None:
        self.end()
        self.fs.kill()


class ScriptedClient(_ScriptedProcess, ClientProcess):
    """A client that runs the production code, but only when the script tells it to."""

    def __init__(
        self, cluster: ScriptedCluster, name: str, endpoints: Sequence[str], *, has_session: bool = True
    ) -> None:
        self._init_process(cluster, name)
        self._kernel = ClientKernel(
            name=name,
            timing=cluster.timing,
            tuning=cluster.tuning,
            replica=self.replica,
            random_bytes=self.chance.randbytes,
            now=self.clock(),
        )
        self.kernel = self._kernel
        self._links = self._make_links(self.kernel, CLUSTER)
        for endpoint in endpoints:
            self._links.connect(endpoint)
        if has_session:
            self._kernel.open_session(self.clock())

    @property
    def client(self) -> ScriptedClient:
        """This client itself, so that `process.client` works for both members and clients."""
        return self

    @property
    def _has_work(self) -> bool:
        return super()._has_work or bool(self._submitted)

    def _update_connections(self, kernel: ClientKernel, links: Links) -> None:
        if self.name not in self.cluster.members:
            super()._update_connections(kernel, links)


ScriptedNode = ScriptedMember | ScriptedClient


class ScriptedCluster(ScriptedNetwork):
    """The processes of a scenario, their clocks, and the messages in transit."""

    def __init__(
        self,
        names: Sequence[str],
        *,
        timing: Timing,
        is_sealed: bool = False,
        reads_by_lease: bool = False,
        segment_size_bytes: int = 64 * 1024,
        chunk_size_bytes: int = 256 * 1024,
        has_sessions: bool = False,
    ) -> None:
        super().__init__(
            len(names),
            timing=timing,
            # Only the command `snapshot` takes snapshots and compacts the log.
            tuning=Tuning(
                snapshot_entries=1 << 40,
                entries_retained=0,
                spare_batch_ms=0,
                apply_batch=1,
                chunk_size_bytes=chunk_size_bytes,
            ),
            is_sealed=is_sealed,
            reads_by_lease=reads_by_lease,
            segment_size_bytes=segment_size_bytes,
        )
        self.members = {name: f"memory://{name}" for name in names}
        self.disks = {name: ScriptedDisk() for name in names}
        self.clocks: dict[str, int] = dict.fromkeys(names, 1000)
        self.invariants = self.observer = _Invariants(list(names), Marks())
        self.automatic = set(AUTOMATIC)
        self.election_timeouts: dict[str, list[int]] = {}
        self.secrets: dict[str, str] = {}
        # Errors that stopped a process, until the scenario asserts them.
        self.unexpected_errors: dict[str, CoordError] = {}
        self.damaged: set[str] = set()  # members whose disks may have lost data since they last ran
        self.allowed_counters: set[str] = set()  # exceptions to FORBIDDEN_COUNTERS
        self.unsynced_data = "lose"  # in a power cut: lose, keep or tear
        self.has_sessions = has_sessions

    def __enter__(self) -> ScriptedCluster:
        logger = logging.getLogger("coordlib")
        self._was_logger_disabled, logger.disabled = logger.disabled, True
        return self

    def __exit__(self, *details: object) -> None:
        super().__exit__(*details)
        logging.getLogger("coordlib").disabled = self._was_logger_disabled

    # -- processes

    def start_member(
        self, name: str, *, bootstrap: bool = False, is_damaged: bool = False, is_impostor: bool = False
    ) -> ScriptedMember:
        assert not is_damaged and not is_impostor, "scenarios use `damaged`, and have no impostors"
        disk = self.disks[name]
        assert isinstance(disk, ScriptedDisk)
        if name in self.processes:
            disk.kill()  # release locks and handles of the previous process
        process = ScriptedMember(self, name, disk, bootstrap=bootstrap)
        self.processes[name] = process
        process.turn()
        return process

    def start_client(self, name: str, endpoints: Sequence[str] = ()) -> ScriptedClient:
        self.clocks.setdefault(name, max(self.clocks.values()))
        process = ScriptedClient(self, name, list(endpoints) or list(self.members.values()))
        self.processes[name] = process
        process.turn()
        return process

    @property
    def running_nodes(self) -> list[ScriptedNode]:
        return [p for p in self.processes.values() if isinstance(p, ScriptedMember | ScriptedClient) and p.is_up]

    @property
    def running_members(self) -> list[ScriptedMember]:
        return [p for p in self.processes.values() if isinstance(p, ScriptedMember) and p.is_up]

    def lose_power(self, member: ScriptedMember) -> None:
        """
        Simulate the effect of a power cut on a member's disk.

        `unsynced_data` determines whether each unsynced write is lost, kept, or truncated to half its length.
        """

        def keep(change: PendingChange) -> list[PendingChange]:
            if self.unsynced_data == "lose":
                return []
            if self.unsynced_data == "keep" or change.data is None:
                return [change]
            return [PendingChange(change.offset, change.data[: len(change.data) // 2])]

        member.fs.crash_with(keep, lambda: self.unsynced_data != "lose")

    # -- the network

    def deliver(self, envelopes: Sequence[Envelope], *, is_together: bool = False) -> None:
        """
        Deliver the given messages in order.

        By default, each message is handled before the next one is delivered. If `is_together` is true, each receiver
        handles all of its messages as one batch.
        """
        receivers: dict[str, ScriptedNode] = {}
        for envelope in envelopes:
            if envelope in self.in_transit:
                self.in_transit.remove(envelope)
            process = envelope.to.process
            assert isinstance(process, ScriptedMember | ScriptedClient)
            envelope.to.inbox.append(envelope.event)
            if is_together:
                receivers[process.name] = process
            else:
                process.turn()
        for process in receivers.values():
            process.turn()
        self.run_automatic()

    def run_automatic(self) -> None:
        """Open connections and deliver the messages that the script does not control, until none are left."""
        for _ in range(ROUNDS_MAX):
            is_busy = False
            for node in self.running_nodes:
                transport = node.transport
                is_dialling = "handshake" in self.automatic and not node.is_paused and transport.dial()
                if (is_dialling or transport.inbox) and not node.is_paused:
                    is_busy = True
                    node.turn()
            envelopes = [x for x in self.in_transit if x.kind in self.automatic and self.can_pass(x)]
            if envelopes:
                is_busy = True
                self.in_transit = [envelope for envelope in self.in_transit if envelope not in envelopes]
                for envelope in envelopes:
                    envelope.to.inbox.append(envelope.event)
            if not is_busy:
                return
        raise AssertionError("the processes never stop connecting or sending automatic messages")

    def deliver_all(self) -> None:
        """Deliver messages until no deliverable message is left in transit."""
        for _ in range(ROUNDS_MAX):
            envelopes = [envelope for envelope in self.in_transit if self.can_pass(envelope)]
            if not envelopes:
                return
            self.deliver(envelopes, is_together=True)
        raise AssertionError(f"the processes never stop sending messages: {self.in_transit[0]}")

    # -- time

    def advance(self, name: str, duration_ms: int, *, is_asleep: bool = False) -> None:
        """Advance one process's clock, and fire its timers as they fall due. If `is_asleep`, only move the clock."""
        process = self.processes.get(name)
        end = self.clocks[name] + duration_ms
        if is_asleep or not isinstance(process, ScriptedMember | ScriptedClient):
            self.clocks[name] = end
            return
        while self.clocks[name] < end:
            due = process.deadline if process.is_up and not process.is_paused else end
            self.clocks[name] = min(end, max(due, self.clocks[name] + 1))
            process.turn()
        self.run_automatic()

    def run_until(self, duration_ms: int, until: Callable[[], bool] | None = None) -> bool:
        """
        Run the whole cluster for `duration_ms`, delivering messages as they are sent.

        If `until` is given, stop as soon as `until()` is true, and return False if the time runs out first. Return True
        in every other case.
        """
        left = duration_ms
        while True:
            self.deliver_all()
            if until is not None and until():
                return True
            if left <= 0:
                return until is None
            step = min(STEP_MS_MAX, left)
            for node in self.running_nodes:
                if not node.is_paused:
                    step = min(step, max(1, node.deadline - node.clock()))
            left -= step
            self.now += step
            for name in self.clocks:
                self.clocks[name] += step
            for node in self.running_nodes:
                node.turn()
            self.run_automatic()

    # -- faults

    def fail_disk(self, name: str, operation: str, *, is_sticky: bool) -> None:
        self.disks[name].fail(_OPERATIONS.get(operation, operation), is_sticky=is_sticky)

    def heal(self) -> None:
        self.cut_pairs.clear()
        self.automatic = set(AUTOMATIC)
        self.unsynced_data = "lose"
        for disk in self.disks.values():
            disk.heal()
            disk.capacity = None
