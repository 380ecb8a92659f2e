"""Simulate whole clusters in one thread and in virtual time: production code on a simulated network, disk and clock.

All code above the sockets is the production code: kernels, links, message codec, storage, API operations, and the order of
effects in a driver (`BaseDriver._turn`, `MemberDriver._carry_out`). One seed decides everything that the caller does not.
`faults.py` decides which faults happen, and an observer may check what must hold.

Each process has its own clock, with its own start and rate. Ciphers are replaced by checksums by default (`plain.py`).
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any, Self

from coordlib.errors import CoordError
from coordlib.testing.disk import CrashNow
from coordlib.testing.simulation.network import Network
from coordlib.testing.simulation.processes import ClientProcess, MemberProcess, Process, application_on
from coordlib.testing.simulation.surroundings import ClockProfile, DiskProfile, NetworkProfile

__all__ = ["ClockProfile", "DiskProfile", "NetworkProfile", "World"]


class World(Network):
    """A network with its processes."""

    processes: dict[str, Process]
    etcd: Any = (
        None  # set before the first start: a simulated etcd, which coordlib's own tests have, keeps the log
    )

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self.on_end = None
        for process in self.processes.values():
            process.end()

    # -- processes ---------------------------------------------------------------------------------------------------

    def start_member(
        self, name: str, *, bootstrap: bool = False, is_damaged: bool = False, is_impostor: bool = False
    ) -> MemberProcess:
        """
        Start or restart a member on its disk.

        Args:
            is_damaged: A fault has lost or changed durable data, so observers expect less of the disk.
            is_impostor: The disk belongs to another member or is empty. Observers check that the process has no effect.

        Raises:
            CoordError: The error of the production code. The disk is released.
            CrashNow: A planned crash happened during the start.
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
        """Start a member. Return None if it crashes, or fails with an error, which is recorded in `stopped` or `fatal`."""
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
        process = ClientProcess(self, name, endpoints or list(self.members.values())[:2], self.group)
        self.processes[name] = process
        return process

    def application(self, host: str) -> ClientProcess:
        """The application on the host of a member. If none runs, this starts one."""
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
        """The leader with the highest term, or None."""
        leaders = [p for p in self.up_members if p.is_leader]
        return max(leaders, key=lambda p: p.kernel.log.term, default=None)

    @property
    def up_clients(self) -> list[ClientProcess]:
        """All running clients, also the applications on the hosts of members."""
        return [p for p in self.processes.values() if isinstance(p, ClientProcess) and p.is_up]
