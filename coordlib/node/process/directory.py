"""
The files through which the processes on a host share one member.

A host may run many application processes, each with its own cluster objects, but only one member. These files tell
whether the member is running, who needs it, and with which settings it should run. `host_supervisor` uses them to start
the member, and `server` to decide when it stops.

Each cluster object that needs the member attaches to it with a `MemberVersion`.

The files are kept in the member's `data_dir`, or in a private, temporary *runtime directory* if the log is in etcd::

    lock             the *directory lock*, held by the process that is running the member or is about to start it
    socket           where the member listens for clients on this host
    member.json      the `Run` record of the current or most recent member
    turns            the *attachments lock*, held briefly by a process that reads or changes the attachments
    attached-<name>  one per `MemberVersion`; its cluster objects hold shared locks on it until they close or their
                     process exits

The operating system releases the locks of a process that dies. An `attached-*` file is therefore in use exactly if an
attempt to lock it exclusively fails.

Invariant: a member runs only while its process holds the directory lock. The other files only determine when it starts
and stops.
"""

from __future__ import annotations

import contextlib
import json
import os
import shutil
import time
from collections.abc import Iterator
from dataclasses import asdict, dataclass, replace
from pathlib import Path
from typing import Any, Final
from zlib import crc32

from coordlib import system
from coordlib.config.model import MemberSettings, host_of
from coordlib.errors import StartError
from coordlib.node.process.owners import owner_problem
from coordlib.node.process.versions import MemberVersion
from coordlib.sharding import directory_of, place_of
from coordlib.storage.base import check_identity
from coordlib.storage.identity import IDENTITY_NAME, read_identity
from coordlib.storage.posix import PosixFileSystem, PosixLock, describe_holder
from coordlib.storage.segments import LOCK_NAME
from coordlib.storage.shards import check_shards
from coordlib.system import fork, ownership

__all__ = ["MemberDirectory", "Run"]

RUN_NAME: Final = "member.json"
ATTACHMENTS_LOCK_NAME: Final = "turns"  # processes of all versions must agree on this name
ATTACHED_PREFIX: Final = "attached-"
LOCK_WAIT_SECONDS_MAX: Final = 1.0  # see `MemberDirectory._locking_attachments`

# If containers with separate networks share the directory, the one with the highest *claim* runs the member. These are
# two apart, because `MemberDirectory.version_for` subtracts 1 from the claim of a container that arrives later.
_CLAIM_WITH_ADDRESS: Final = 3
_CLAIM_WITHOUT_ADDRESS: Final = 1


@dataclass
class Run:
    """
    The record of one run of a member process, from start to exit. Only the holder of the directory lock writes it.

    Attributes:
        version: The version that the member runs with, or None in the empty record that stands for no known run.
        is_running: True until the member records its own exit. If this is True but the lock is free, the member was
            killed.
        problem: Why the member stopped, or "" if it was asked to stop.
        is_final: True if a restart would not help, or could do harm.
        reported: The last problem that a cluster object logged, so that the other processes do not log it again.
        next_ms: The earliest time, on the host's monotonic clock, at which the next run may start if this one fails.
        failures: The number of consecutive failed runs before this one.
    """

    version: MemberVersion | None = None
    is_running: bool = False
    problem: str = ""
    is_final: bool = False
    reported: str = ""
    next_ms: int = 0
    failures: int = 0


class MemberDirectory:
    """
    The directory through which the processes on a host share a member. The module docstring lists its files.

    All methods may block on the disk, and raise OSError unless documented otherwise.
    """

    def __init__(self, settings: MemberSettings) -> None:
        assert settings.directory is not None
        self.path = settings.directory
        self._settings = settings
        self._is_temporary = settings.data_dir is None  # a runtime directory, because the log is in etcd
        _, self._shard_count = place_of(settings.group)
        # A cluster with shards has a member for each shard. `path` is then the shard's subdirectory of `_root`.
        self._root = os.path.dirname(self.path) if self._shard_count > 1 else self.path

    # -- the directory and its lock ------------------------------------------------------------------------

    def make(self) -> None:
        """
        Create the directory if it does not exist yet.

        Raises:
            StartError: The directory belongs to another member, or to another user.
        """
        settings = self._settings
        files = PosixFileSystem()
        if self._is_temporary:
            os.makedirs(self.path, 0o700, exist_ok=True)
            if not ownership.is_private(self.path):
                raise StartError(f"{self.path} is not a private directory of this user: remove it, or set TMPDIR")
            return
        if problem := self.owner_problem():
            raise StartError(problem)
        check_shards(self._root, self._shard_count)
        # Create the directories of all shards, because a starting member records its shard in another shard's directory
        # (see `mark_shard`).
        for index in range(self._shard_count):
            files.make_directory(directory_of(self._root, index, self._shard_count))
        if self.has_identity():
            check_identity(read_identity(files, self.path), self.path, settings.node, settings.cluster)

    def owner_problem(self) -> str:
        """Return the reason why the current user must not create files in the directory, or "" if there is none."""
        return "" if self._is_temporary else owner_problem(self._root)

    def modified_ns(self) -> int:
        """Return the time at which a file was last added or removed, or 0 if the directory cannot be read."""
        try:
            return os.stat(self.path).st_mtime_ns
        except OSError:
            return 0

    def has_identity(self) -> bool:
        """Return True if the directory has an identity file, which a member writes when it first opens it."""
        return os.path.exists(f"{self.path}/{IDENTITY_NAME}")

    def try_lock(self) -> PosixLock | None:
        """Acquire the directory lock without blocking. Return None if it is already held."""
        lock = self._open(LOCK_NAME)
        if system.try_lock(lock.fileno()):
            return lock
        lock.hand_over()  # only closes the descriptor
        return None

    def is_lock_intact(self, lock: PosixLock) -> bool:
        """Return True if the file of the directory lock has not been deleted or replaced since `try_lock`."""
        return self._is_same_file(lock, LOCK_NAME)

    def _is_same_file(self, lock: PosixLock, name: str) -> bool:
        try:
            return os.path.samestat(os.fstat(lock.fileno()), os.stat(f"{self.path}/{name}"))
        except FileNotFoundError, NotADirectoryError:
            return False

    def describe_holder(self) -> str:
        """Return a description of the process that holds the directory lock, for use in error messages."""
        return describe_holder(Path(self.path, LOCK_NAME).read_bytes())

    def _open(self, name: str, flags: int = os.O_RDWR | os.O_CREAT) -> PosixLock:
        with fork.starting:  # otherwise a forked child could inherit an untracked descriptor
            return PosixLock(os.open(f"{self.path}/{name}", flags | os.O_NOFOLLOW, 0o600))

    def _open_directory(self) -> PosixLock:
        """Open the directory itself, which can be locked like a file."""
        return self._open(".", os.O_RDONLY)

    def remove_if_unused(self) -> None:
        """
        Remove a temporary runtime directory if no cluster object is attached to it.

        The caller must hold the directory lock.
        """
        if self._is_temporary:
            with self._locking_attachments():
                if not self._read_attached():
                    shutil.rmtree(self.path, ignore_errors=True)

    # -- the record of the member's run --------------------------------------------------------------------

    def read_run(self) -> Run:
        """
        Return the record of the member's current or most recent run. Never raises.

        An empty `Run` is returned if the record is missing or damaged. If the caller does not hold the directory lock,
        this can also happen while the record is being written.
        """
        try:
            with open(f"{self.path}/{RUN_NAME}", "rb") as file:
                values = _parse_record(file.read())
            if values["version"]:
                values["version"] = MemberVersion(**values["version"])
            return Run(**values)
        except OSError, ValueError, TypeError, KeyError:
            return Run()

    def write_run(self, run: Run) -> bool:
        """Save `run` in the directory, and return True if the write succeeded. Never raises."""
        try:
            flags = os.O_WRONLY | os.O_CREAT | os.O_NOFOLLOW
            with open(os.open(f"{self.path}/{RUN_NAME}", flags, 0o600), "wb") as file:
                _write_record(file.fileno(), asdict(run))
        except OSError:
            return False
        return True

    # -- attachments ---------------------------------------------------------------------------------------

    def version_for(self, made_ms: int, *, is_pinned: bool = False) -> MemberVersion:
        """
        Return the `MemberVersion` that describes this process's code and settings. This may block on a DNS lookup.

        If several containers share the directory but not a network, the other members can reach only one of them. A
        container that owns the member's address therefore gets a higher `claim` than one that does not. In a tie, as
        happens behind NAT, the container that arrived first gets the higher claim.

        Args:
            made_ms: When the cluster object was created, on the host's monotonic clock.
            is_pinned: True for `coordlib serve`, whose member is never replaced by that of a cluster object.
        """
        version = MemberVersion.of(self._settings, made_ms, is_pinned=is_pinned)
        attached = self.attached()
        # Processes in the same network are equally reachable, so they all have the same claim.
        if neighbours := [other for other in attached if other.shares_network(version)]:
            return replace(version, claim=max(other.claim for other in neighbours))
        host = host_of(self._settings.endpoint)
        owns_address = not host or system.is_own_host(host)
        claim = _CLAIM_WITH_ADDRESS if owns_address else _CLAIM_WITHOUT_ADDRESS
        if not is_pinned and any(other.claim >= claim for other in attached):
            claim -= 1  # another container with at least the same claim arrived first
        return replace(version, claim=claim)

    def attach(self, version: MemberVersion) -> tuple[PosixLock, bool]:
        """
        Register a cluster object as a user of the member, until `detach` is called or this process exits.

        Return a file lock to pass to `detach`, and a flag that is true if this is the only cluster object with this
        version.
        """
        with self._locking_attachments():
            lock = self._open(_file_name(version))
            # The exclusive lock is available only if no other cluster object holds a shared one. The first object
            # describes the version in the file, and then converts its lock to a shared one.
            is_first = system.try_lock(lock.fileno())
            if is_first:
                _write_record(lock.fileno(), asdict(version))
            if not system.try_lock(lock.fileno(), is_shared=True):
                raise OSError(f"{self.path}: a process that is paused keeps others from attaching")
        return lock, is_first

    def detach(self, version: MemberVersion, lock: PosixLock) -> bool:
        """
        Unregister a cluster object by releasing its `lock`. Return True if no other cluster object uses the member.

        The last cluster object with a given version also removes that version's file.
        """
        with self._locking_attachments():
            lock.release()
            attached = self._read_attached()
            if version not in attached:
                Path(self.path, _file_name(version)).unlink(missing_ok=True)
        return not attached

    def is_attachment_intact(self, version: MemberVersion, lock: PosixLock) -> bool:
        """Return True if the file that `attach` locked has not been deleted or replaced since."""
        return self._is_same_file(lock, _file_name(version))

    def mark_failed(self, version: MemberVersion, *, has_failed: bool = True) -> None:
        """Record whether a member could not start with `version`. If so, `choose_version` prefers any other version."""
        with self._locking_attachments(), open(f"{self.path}/{_file_name(version)}", "r+b") as file:
            _write_record(file.fileno(), asdict(replace(version, has_failed=has_failed)))

    def was_closed(self, version: MemberVersion) -> bool:
        """
        Return True if the last cluster object with this version detached normally.

        If its process was killed instead, the result is False, because a replacement process may attach soon.
        """
        return not os.path.exists(f"{self.path}/{_file_name(version)}")

    def attached(self) -> list[MemberVersion]:
        """Return the member versions requested by the cluster objects that are currently using this directory."""
        with self._locking_attachments():
            return self._read_attached()

    def remove_unused_versions(self) -> None:
        """
        Remove the `attached-*` lock files that killed processes have left behind.

        Call this before starting a member, while holding the directory lock.
        """
        with self._locking_attachments():
            names = set(self._attachment_files())
            in_use = {_file_name(version) for version in self._read_attached()}
            for name in names - in_use:
                os.unlink(f"{self.path}/{name}")

    def _attachment_files(self) -> list[str]:
        return [name for name in os.listdir(self.path) if name.startswith(ATTACHED_PREFIX)]

    def _read_attached(self) -> list[MemberVersion]:
        """Return the versions whose files are in use. The caller must hold the attachments lock."""
        versions = []
        for name in self._attachment_files():
            lock = self._open(name, os.O_RDONLY)
            try:
                is_in_use = not system.try_lock(lock.fileno())
                if is_in_use:
                    content = os.pread(lock.fileno(), 1 << 16, 0)  # far more than the size of the file
                    versions.append(MemberVersion(**_parse_record(content)))
            except ValueError, TypeError:
                pass  # the file is damaged, or the first process to attach could not write it
            finally:
                lock.release()
        return versions

    @contextlib.contextmanager
    def _locking_attachments(self) -> Iterator[None]:
        """
        Hold an inter-process lock that serialises access to the `attached-*` lock files.

        Testing whether such a file is locked means locking it briefly, which another process could mistake for a
        cluster object using the member. If the inter-process lock is not free within `LOCK_WAIT_SECONDS_MAX`, the block
        runs without it, so that a suspended process cannot stall the others.
        """
        # Any user who can read a `data_dir` could lock the directory itself and stall us, so we lock a private file in
        # it. A runtime directory is private already, and `remove_if_unused` deletes all its files under this lock.
        lock = self._open_directory() if self._is_temporary else self._open(ATTACHMENTS_LOCK_NAME)
        try:
            deadline = time.monotonic() + LOCK_WAIT_SECONDS_MAX
            while not system.try_lock(lock.fileno()) and time.monotonic() < deadline:
                time.sleep(0.001)
            yield
        finally:
            lock.release()

    # -- the standby mark of `coordlib locks run` ----------------------------------------------------------

    # That command starts the member itself if no application keeps it running. It attaches just as an application does,
    # so it leaves a mark by which a second such command can tell the two apart.

    def mark_standby(self) -> PosixLock:
        """
        Record that `coordlib locks run`, rather than an application, keeps the member running.

        The mark is a shared lock on the directory itself, and lasts until the returned lock is released. Any user who
        can read the directory can lock it too, so no code may wait for this lock.
        """
        with self._locking_attachments():
            mark = self._open_directory()
            system.try_lock(mark.fileno(), is_shared=True)
        return mark

    def is_vacant(self) -> bool:
        """
        Return True if `coordlib locks run` may take charge of the member without disturbing an application.

        That is the case if nothing is attached. It is also the case if the only attached version is our own, and
        another such command has called `mark_standby`.
        """
        with self._locking_attachments():
            attached = self._read_attached()
            can_have_mark = not self._is_temporary  # only a `data_dir` can
            # `made_ms` does not count for equality.
            if can_have_mark and attached == [MemberVersion.of(self._settings, made_ms=0)]:
                return self._has_standby_mark()
            return not attached

    def _has_standby_mark(self) -> bool:
        mark = self._open_directory()
        try:
            return not system.try_lock(mark.fileno())  # locking fails if `mark_standby` holds its shared lock
        finally:
            mark.release()


def _file_name(version: MemberVersion) -> str:
    return ATTACHED_PREFIX + version.name


def _write_record(descriptor: int, values: dict[str, Any]) -> None:
    """
    Replace the file's content with `values`, as checksummed JSON.

    The file is overwritten in place, because a full disk would have no room for a temporary copy.
    """
    data = json.dumps({**values, "checksum": crc32(json.dumps(values).encode())}).encode()
    if os.pwrite(descriptor, data, 0) < len(data):
        raise OSError("the disk is full")
    os.ftruncate(descriptor, len(data))


def _parse_record(data: bytes) -> dict[str, Any]:
    """Parse the checksummed JSON written by `_write_record`. Raise ValueError or TypeError if it is damaged."""
    values = dict(json.loads(data))
    if values.pop("checksum", None) != crc32(json.dumps(values).encode()):
        raise ValueError("the checksum is wrong")
    return values
