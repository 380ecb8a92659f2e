"""
The member processes of a simulated cluster.

`MemberProcess` is followed by what it needs from its simulated machine: storage whose writes take simulated time, and a
way to notice that the machine's application has exited. See `processes` for how a process runs in simulated time.

A slow step does not sleep, but adds its duration to the process's `lag_ms`. The *observer*, which only coordlib's own
tests set, is notified of each step and checks invariants.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Sequence
from hashlib import sha256
from operator import itemgetter
from typing import Any

from coordlib.machine.consequences import Applied
from coordlib.node.actions import SaveStates
from coordlib.node.gossip.saving import SavedMaps
from coordlib.node.member.disk import DiskAgent
from coordlib.node.member.disk_kernel import DiskKernel
from coordlib.node.member.driver import MemberDriver
from coordlib.node.timers import Timer
from coordlib.raft.messages import Entry, SnapshotMeta
from coordlib.raft.rawnode import RawNode
from coordlib.storage.base import DiskIdentity, Persist, SnapshotWriter
from coordlib.storage.segments import SegmentStorage
from coordlib.testing.disk import SimulatedFileSystem
from coordlib.testing.simulation.choices import RandomStream
from coordlib.testing.simulation.client_process import ClientProcess, application_on
from coordlib.testing.simulation.network import Network, application_name
from coordlib.testing.simulation.processes import SimulatedProcess
from coordlib.testing.simulation.unencrypted import CLUSTER

__all__ = ["MemberProcess"]


class MemberProcess(SimulatedProcess, MemberDriver):
    """
    A simulated member process, which uses the real driver's code for disk and network I/O.

    Args:
        fs: The member's disk, which survives restarts.
        is_damaged: True if a fault has lost or changed durable data, so that the observer relaxes its disk checks.
        is_impostor: True if a fault has wiped or swapped the disk. The observer checks that the process has no effect.
    """

    def __init__(
        self,
        world: Network,
        name: str,
        fs: SimulatedFileSystem,
        *,
        bootstrap: bool = False,
        is_damaged: bool = False,
        is_impostor: bool = False,
    ) -> None:
        self._init_process(world, name)
        if is_impostor and self.observer is not None:
            self.observer = self.observer.of_impostor()
        self.fs = fs
        fs.on_sync = self._wait_for_sync
        chance = self.chance  # this process's own random numbers
        storage = _SlowStorage(
            fs,
            "/data",
            node_id=name,
            cluster_name=CLUSTER,
            new_disk_id=chance.randbytes(16),
            segment_size_bytes=world.segment_size_bytes,
            fill_size_bytes=4096,
        )
        storage.process = self
        self._storage = storage
        recovered = storage.open()
        self._disk = DiskAgent(storage, world.group)
        self._kernel = DiskKernel(
            node_id=name,
            members=world.members,
            timing=self.timing,
            tuning=self.tuning,
            limits=world.limits,
            identity=recovered.identity,
            recovered=recovered.groups.get(world.group),
            reader=self._disk,
            events=storage.events(world.group),
            replica=self.replica,
            saved_maps=self._load_maps(),
            random_bytes=chance.randbytes,
            random_ticks=self._draw_election_timeout,
            watch_process=self._watch_process,
            wall_offset_ms=self._wall_offset_ms,
            wire_status=dict,  # a simulated member reports only its kernel's status and problems
            why_no_quorum=list,
            clock=self.clock,
            now=self.clock(),
            reads_by_lease=self.reads_by_lease,
            group=world.group,
            wants_bootstrap=bootstrap,
            on_applied=self._applied,
            core_type=RawNode if self.observer is None else self.observer.make_core,
        )
        self.kernel: DiskKernel = self._kernel  # the driver uses `_kernel`; this name is public and typed
        self.transport.bind(world.members[name])
        self._links = self._make_links(self.kernel, CLUSTER, recovered.identity.disk_id)
        self._redirect(self.kernel, self._links)  # open the connections to the other members
        if self.observer is not None:
            self.observer.started(self, recovered.groups.get(world.group), is_damaged=is_damaged)
            if not is_impostor:
                self.observer.identified(self, recovered.identity)
        self.wake()

    def _init_process(self, world: Network, name: str) -> None:
        super()._init_process(world, name)
        self.has_lost_power = False
        # The attributes that the constructor of `MemberDriver` would set.
        self._processes: Any = _ProcessWatcher(world, name)
        self._watch_timer = Timer()
        self._log_lines = deque()

    def _wait_for_sync(self) -> None:
        """Add the time that an fsync takes while a fault slows the disk down."""
        self.lag_ms += self.write_slow_ms

    def _draw_election_timeout(self, low: int, high: int) -> int:
        return self.chance.randint(low, high)

    @property
    def application(self) -> ClientProcess:
        """The application process on this member's host, which is started if it is not already running."""
        return application_on(self.world, self.name)

    # -- for observers and tests -----------------------------------------------------------------------------

    @property
    def raft(self) -> Any:
        """The member's Raft core, or None if the member has not joined a cluster yet."""
        return getattr(self._kernel.log, "raft", None)

    @property
    def is_leader(self) -> bool:
        return bool(self._kernel.log.is_leader)

    @property
    def machine(self) -> Any:
        return self._kernel.group.machine

    @property
    def service(self) -> Any:
        return self._kernel.group.service

    @property
    def transfers(self) -> int:
        """The number of snapshots that are being sent to followers."""
        return len(self._kernel.raft_log._senders.transfers)

    # -- the simulated versions of the driver's methods, and callbacks ---------------------------------------

    def _load_maps(self) -> SavedMaps:
        """Return the eventually consistent maps that `_save` has stored, in the order of their change numbers."""
        states = [(map_id, key, number, state) for (map_id, key), (number, state) in self.fs.maps.items()]
        by_number = itemgetter(2)
        return SavedMaps(sorted(states, key=by_number), self.fs.map_notes)

    def _save(self, batch: SaveStates) -> None:
        """Save a batch of eventual map states after a simulated delay. The batch is lost if the process stops first."""
        fs = self.fs
        world = self.world

        def store() -> None:
            if self.is_up:
                for place in batch.gone:  # the (map, key) pairs to remove
                    fs.maps.pop(place, None)
                for map_id, key, number, state in batch.states:
                    fs.maps[map_id, key] = (number, state)
                fs.map_notes = batch.notes
                # Tell the kernel in its next turn that the batch was stored successfully.
                self._ask_later(lambda kernel, now: kernel.gossip.saved(batch, True, now))

        world.after(1 + world.write_delay() + self.write_slow_ms, store)

    def _applied(self, entry: Entry, applied: Applied) -> None:
        if self.world.on_applied is not None:
            self.world.on_applied(self.name, entry, applied)
        if self.observer is not None:
            self.observer.applied(self, entry, applied)

    # -- crashes ---------------------------------------------------------------------------------------------

    def crash_within(self, operations: int, chance: RandomStream | None = None) -> None:
        """Arrange for the member to crash at a random point within its next `operations` disk operations or sends."""
        chance = chance or self.world.choices.stream("faults")
        self.sends_left = chance.randint(0, operations)
        self.fs.crash_at = self.fs.modifications + chance.randint(0, operations)

    def crash(self) -> None:
        """
        Simulate a power failure, which also stops the host's application.

        Unsynced data may be kept, lost or torn.
        """
        if self.is_up:
            # Crash the disk first, because observers may read it when the process stops.
            self.fs.crash(self.world.choices.stream(f"crash:{self.name}:{self.start_number}"))
            self.has_lost_power = True
            super().crash()
            for process in self.world.on_host(self.name):
                process.crash()

    def kill(self) -> None:
        """Kill the member as `kill -9` would. Written data survives, and the host's application keeps running."""
        if self.is_up:
            self.fs.kill()
            super().kill()


# -- the member's machine ------------------------------------------------------------------------------------


class _SlowStorage(SegmentStorage):
    """The production storage, extended so that writes take simulated time and are reported to the observer."""

    process: MemberProcess

    def write(self, batch: Sequence[Persist]) -> None:
        world = self.process.world
        observer = self.process.observer
        if observer is not None:
            for item in batch:
                observer.writing(self.process, item)
        super().write(batch)
        self.process.lag_ms += world.write_delay()
        if observer is not None:
            for item in batch:
                observer.wrote(self.process, item)

    def set_identity(self, identity: DiskIdentity) -> None:
        super().set_identity(identity)
        if self.process.observer is not None:
            self.process.observer.identified(self.process, identity)

    def create_snapshot(self, group: int, meta: SnapshotMeta) -> _SlowSnapshotWriter:  # type: ignore[override]
        if self.process.observer is not None:
            self.process.observer.snapshotting(self.process, meta.index)
        return _SlowSnapshotWriter(super().create_snapshot(group, meta), self.process, meta.index)


class _SlowSnapshotWriter:
    """A snapshot writer whose writes take simulated time."""

    def __init__(self, writer: SnapshotWriter, process: MemberProcess, index: int) -> None:
        self._writer = writer
        self._process = process
        self._index = index
        self._digest = sha256()
        self.abort = writer.abort

    def write(self, data: bytes) -> None:
        self._writer.write(data)
        self._digest.update(data)
        world = self._process.world
        self._process.lag_ms += world.write_delay() // 2 + world.disk.piece_ms

    def finish(self) -> None:
        self._writer.finish()
        process = self._process
        process.lag_ms += process.world.write_delay()
        if process.observer is not None:
            process.observer.snapshot_written(process, self._index, self._digest.digest())


class _ProcessWatcher:
    """
    A simulated `system.ProcessWatcher`, through which a member notices that the application on its host has exited.

    An `identity` names one start of a process. See `ClientProcess.identity`.
    """

    def __init__(self, world: Network, host: str) -> None:
        self._world = world
        self._name = application_name(host)
        self._watched: dict[str, ClientProcess] = {}

    def __len__(self) -> int:
        return len(self._watched)

    def watch(self, identity: str) -> bool:
        process = self._world.processes.get(self._name)
        if process is not None and process.is_up and process.identity == identity:
            self._watched[identity] = process
        return identity in self._watched

    def ended(self) -> list[str]:
        ended = [identity for identity, process in self._watched.items() if not process.is_up]
        for identity in ended:
            del self._watched[identity]
        return ended
