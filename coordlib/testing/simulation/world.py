"""
The simulated world, which runs whole clusters in one thread on a virtual network, disk and clock.

A test creates a `World`, starts members and clients in it, and lets simulated time pass with `run`. The base class,
`Network`, provides the time, the connections and the disks. This module adds starting and finding the processes. Each
member has a host of its own, on which one client may also run as the host's application.

Everything above the sockets is production code: the logic of members and clients, the message codec, storage, API
operations, and the order of I/O in a node's main loop (`BaseDriver._turn`, `MemberDriver._carry_out`). A single seed
determines everything that the caller does not control. The package `faults` injects faults. A test may also set
`World.observer` to an object that is notified of each step of the processes, and checks invariants.

Each process has its own clock, with its own starting value and rate. By default, ciphers are replaced by checksums
(`unencrypted.py`).
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any, Self

from coordlib.errors import CoordError
from coordlib.testing.disk import CrashNow
from coordlib.testing.simulation.client_process import ClientProcess, application_on
from coordlib.testing.simulation.member_process import MemberProcess
from coordlib.testing.simulation.network import Network
from coordlib.testing.simulation.surroundings import ClockProfile, DiskProfile, NetworkProfile

__all__ = ["ClockProfile", "DiskProfile", "NetworkProfile", "Process", "World"]

Process = MemberProcess | ClientProcess


class World(Network):
    """A simulated network together with the member and client processes that run on it."""

    processes: dict[str, Process]
    # An optional simulated etcd that stores the log; coordlib's own tests set it before the first start.
    etcd: Any = None

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self.on_end = None  # otherwise a fault injector would schedule a restart for each process that ends below
        for process in self.processes.values():
            process.end()

    # -- processes ---------------------------------------------------------------------------------------------------

    def start_member(
        self, name: str, *, bootstrap: bool = False, is_damaged: bool = False, is_impostor: bool = False
    ) -> MemberProcess:
        """
        Start or restart a member, using its existing disk.

        Args:
            bootstrap: Whether the member is asked to bootstrap a new cluster.
            is_damaged: True if a fault has lost or changed durable data, so that the observer should relax its disk
                checks.
            is_impostor: True if a fault has wiped the disk, or swapped it with another member's. The observer then
                checks that the process has no effect.

        Raises:
            CoordError: The production code failed to start. The disk's locks and open files have been released.
            CrashNow: A fault cut the power during startup. The disk may have lost its unsynced data.
        """
        if self.etcd is not None:
            self.processes[name] = self.etcd.start_member(self, name)
            return self.member(name)
        disk = self.disks[name]
        try:
            process = MemberProcess(
                self, name, disk, bootstrap=bootstrap, is_damaged=is_damaged, is_impostor=is_impostor
            )
        except CrashNow:
            disk.crash(self.choices.stream(f"crash:{name}:{self._starts[name]}"))
            raise
        except CoordError:
            disk.kill()
            raise
        self.processes[name] = process
        return process

    def try_start_member(
        self, name: str, *, is_damaged: bool = False, is_impostor: bool = False
    ) -> MemberProcess | None:
        """
        Start a member, or return None if it crashes or fails during startup.

        The error of a failure is recorded in `stopped` if a fault was expected to cause it, and otherwise in `fatal`.
        """
        try:
            return self.start_member(name, is_damaged=is_damaged, is_impostor=is_impostor)
        except CrashNow:
            pass  # `start_member` has crashed the disk
        except CoordError as error:
            self.note_error(name, error)
        return None

    def start_all(self) -> None:
        for name in self.members:
            self.start_member(name)

    def start_client(self, name: str, endpoints: Sequence[str] = ()) -> ClientProcess:
        """Start a client on a host of its own. By default, it is given the endpoints of only the first two members."""
        process = ClientProcess(self, name, endpoints or list(self.members.values())[:2], self.group)
        self.processes[name] = process
        return process

    def application(self, host: str) -> ClientProcess:
        """Return the application process on a member's host, starting it if it is not already running."""
        return application_on(self, host)

    def member(self, name: str) -> MemberProcess:
        process = self.processes[name]
        assert isinstance(process, MemberProcess)
        return process

    @property
    def up_members(self) -> list[MemberProcess]:
        return [p for p in self.processes.values() if isinstance(p, MemberProcess) and p.is_up]

    @property
    def leader(self) -> MemberProcess | None:
        """The running leader with the highest term, or None if there is no leader."""
        leaders = [p for p in self.up_members if p.is_leader]
        return max(leaders, key=lambda p: p.kernel.log.term, default=None)

    @property
    def up_clients(self) -> list[ClientProcess]:
        """All running client processes, including the applications on members' hosts."""
        return [p for p in self.processes.values() if isinstance(p, ClientProcess) and p.is_up]
