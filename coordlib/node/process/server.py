"""
Runs a host's member, and stops it when it is no longer needed.

The same `Server` class is used in a separate process (`main`), on a thread of an application, and in the foreground
(`coordlib serve`). It learns who needs the member from the member's directory (see `MemberDirectory`). Each cluster
object attaches there with its version. The member stops in these cases:

* It has failed, or its directory has been removed.
* Cluster objects with a preferred version, usually a newer one, have attached. They then start their own member.
* The last cluster object with its version has closed. If that object's process was killed instead, the member first
  *lingers* for `LINGER_MS`.
* Its process has received SIGTERM, and the applications of its own service have exited (see `main`).
"""

from __future__ import annotations

import contextlib
import json
import logging
import os
import signal
import sys
from collections.abc import Callable
from dataclasses import replace
from typing import Any, Final, NamedTuple

from coordlib import cbor
from coordlib.config.model import MemberSettings, Timing, Tuning
from coordlib.errors import ConfigError, CoordError, FatalError, StartError, StorageFailed
from coordlib.node.log_thread import log
from coordlib.node.loop import monotonic_ms
from coordlib.node.member.driver import STOP_SECONDS, MemberDriver, ServerDriver
from coordlib.node.process.directory import MemberDirectory
from coordlib.node.process.versions import MemberVersion, choose_version
from coordlib.storage.eventual import EventualFile
from coordlib.storage.posix import PosixFileSystem, PosixLock
from coordlib.storage.segments import SegmentStorage
from coordlib.system import cgroups, fork
from coordlib.wire.messages import LogLine

__all__ = ["Server", "driver_maker", "main"]

LINGER_MS: Final = 5000
"""
How long a member keeps running after its last application process is killed.

A web server soon replaces a killed worker, and the new worker can then use the member without a restart.
"""

POLL_SECONDS: Final = 0.1
"""How often `main` checks whether the member should stop."""

READ_DIRECTORY_MS: Final = 1000
"""How often a member that is in use rereads its directory, as long as no file is added or removed."""

LOG_TEXT_MAX: Final = 16_000  # characters
LOG_FIELD_MAX: Final = 1000  # characters, so that all fields of a record fit into its message

DriverMaker = Callable[[MemberSettings, PosixLock], ServerDriver[Any]]
"""A function that creates a member's driver, which does its I/O, from the settings and the held directory lock."""


def driver_maker(settings: MemberSettings) -> DriverMaker:
    """
    Import the member driver that `settings` requires (disk or etcd), and return a factory for it.

    Raises:
        ConfigError: A required extra is not installed.
    """
    if not settings.log:  # `log` is the address of etcd, if the log is kept there
        return _driver_with_disk
    with fork.importing_extra("etcd"):
        from coordlib.node.etcd_log.driver import EtcdDriver

    def make(settings: MemberSettings, lock: PosixLock) -> ServerDriver[Any]:
        # The pid in the lock file is only for error messages, and this member can run without a working disk.
        with contextlib.suppress(OSError):
            lock.record_holder()
        return EtcdDriver(settings, settings.local_socket)

    return make


def _driver_with_disk(settings: MemberSettings, lock: PosixLock) -> ServerDriver[Any]:
    assert settings.data_dir is not None
    storage = SegmentStorage(
        PosixFileSystem(lock),
        settings.data_dir,
        node_id=settings.node,
        cluster_name=settings.cluster,
        new_disk_id=os.urandom(16),
        segment_size_bytes=settings.segment_size_bytes,
    )
    return MemberDriver(settings, storage, EventualFile(settings.data_dir), settings.local_socket)


class _Sighting(NamedTuple):
    """A check of the member's directory that found a cluster object attached with the member's version."""

    at_ms: int
    modified_ns: int  # the directory's mtime at that read


class Server:
    """
    Runs a member once, from start to stop, and decides when it should stop. Not thread-safe.

    The caller starts `driver`, polls `should_stop`, and then calls `finish` and `release`. `coordlib serve` always
    needs its member, so it polls only `is_removed` and the driver.

    Args:
        version: The version that the member runs with.
        lock: The directory lock, which is held until `release` is called.

    Attributes:
        linger_ms: How long to keep running after the last application process is killed. `main` sets it to 0 after
            SIGTERM.
    """

    def __init__(self, settings: MemberSettings, version: MemberVersion, lock: PosixLock, make: DriverMaker) -> None:
        self.driver = make(settings, lock)
        self._lock = lock
        # A pinned lock ignores attempts to release it. The storage makes one when it closes, but `finish` still needs
        # the lock after that.
        lock.is_pinned = True
        self.linger_ms = LINGER_MS
        with contextlib.suppress(OSError):  # the storage will hit the same error and report it
            lock.record_holder()
        self._version = version
        self._directory = MemberDirectory(settings)
        self._last_needed_ms = monotonic_ms()
        self._last_sighting: _Sighting | None = None

    def should_stop(self) -> bool:
        """Return True if the member has stopped or is no longer needed. Call this a few times a second."""
        if not self.driver.is_running:
            return True
        now = monotonic_ms()
        modified_ns = self._directory.modified_ns()
        if self._can_assume_attached(now, modified_ns):
            self._last_needed_ms = now
            return False

        if self.is_removed():
            return True
        try:
            attached = self._directory.attached()
        except OSError:
            return False  # for example, there is no free descriptor
        own_version = next((version for version in attached if version == self._version), None)
        if own_version is not None:
            self._version = own_version  # refresh `made_ms` and `claim`, which do not count for equality
            self._last_needed_ms = now
            self._last_sighting = _Sighting(now, modified_ns)
            if own_version.has_failed and self.driver.has_opened:  # the cause has passed
                with contextlib.suppress(OSError):
                    self._directory.mark_failed(own_version, has_failed=False)
        if self._has_successor(attached):
            return True
        # Without cluster objects, stop at once if the last one was closed, and after lingering if it was killed.
        has_lingered = monotonic_ms() - self._last_needed_ms >= self.linger_ms
        return own_version is None and (has_lingered or self._directory.was_closed(self._version))

    def _can_assume_attached(self, now: int, modified_ns: int) -> bool:
        """
        Return True if the last read of the directory found this version attached, and need not be repeated yet.

        Each read takes the GIL from the member's thread for a millisecond.
        """
        if self.linger_ms == 0:
            return False  # after SIGTERM, the member must notice at once that its last application has gone
        last = self._last_sighting
        return last is not None and modified_ns == last.modified_ns and now - last.at_ms < READ_DIRECTORY_MS

    def _has_successor(self, attached: list[MemberVersion]) -> bool:
        """Return True if the member should make way for one with another of the `attached` versions."""
        successor = choose_version(attached)
        if successor is None or successor == self._version:
            return False
        if successor.is_pinned:  # it is the version of `coordlib serve`
            return True
        # If containers with separate networks share the directory, the other members are most likely to reach the one
        # with the highest `claim`.
        if successor.claim != self._version.claim:
            return successor.claim > self._version.claim
        # Do not make way for an older version, which may be the only one attached while our killed workers restart.
        return successor.made_ms >= self._version.made_ms

    def is_removed(self) -> bool:
        """Return True if the directory, or at least its lock file, has been deleted or replaced."""
        with contextlib.suppress(OSError):  # if the disk is failing, the member's next write will show it
            return not self._directory.is_lock_intact(self._lock)
        return False

    def finish(self) -> tuple[CoordError | None, bool]:
        """
        Stop the member gracefully, and record the end of the run in its directory.

        Return the error that stopped the member, if any, and whether that record (a `Run`) could be written.
        """
        driver = self.driver
        driver.stop(STOP_SECONDS)
        error = driver.error
        if self.is_removed():
            return error, False
        run = replace(self._directory.read_run(), is_running=False, problem=str(error or ""))
        if error is not None:
            run.is_final = _is_permanent(error, has_opened=driver.has_opened)  # if so, no application restarts it
            if isinstance(error, StartError | ConfigError):
                # The version may be to blame, so let the applications prefer another one.
                with contextlib.suppress(OSError):  # the version's file is gone if its cluster objects have detached
                    self._directory.mark_failed(self._version)
        return error, self._directory.write_run(run)

    def release(self) -> None:
        """
        Release the directory lock so that another member can run. Call this after `finish`.

        The lock is kept if the member's thread is still running, for example because it is stuck in a write.
        """
        self._lock.is_pinned = self.driver.is_running  # releasing a pinned lock does nothing
        self._lock.release()


def _is_permanent(error: CoordError, *, has_opened: bool) -> bool:
    """Return True if a member that has stopped with `error` should not be restarted."""
    if isinstance(error, StorageFailed):
        return False  # a failed write may succeed later
    if has_opened:
        return True  # for example corruption, removal from the cluster, or a bug
    return isinstance(error, FatalError)  # other failures to start, such as a port in use, may soon go away


class _LogForwarder(logging.Handler):
    """A logging handler that forwards the member process's log records to an application."""

    def __init__(self, driver: ServerDriver[Any]) -> None:
        super().__init__()
        self._driver = driver
        self._standard_fields = vars(logging.makeLogRecord({})).keys() | {"message"}

    def emit(self, record: logging.LogRecord) -> None:
        text = _sendable(self.format(record), LOG_TEXT_MAX)
        fields = {}  # the record's attributes that were given as `extra`
        for name, value in vars(record).items():
            if name not in self._standard_fields:
                fields[name] = value if isinstance(value, int) else _sendable(str(value), LOG_FIELD_MAX)
        self._driver.forward_log(LogLine(record.levelno, text, cbor.encode(fields)))


def _sendable(text: str, length_max: int) -> str:
    """Truncate `text`, and replace any characters that cannot be encoded as UTF-8."""
    return text[:length_max].encode(errors="replace").decode()


def main() -> None:
    """
    Run a member in this process until it fails or is no longer needed.

    Standard input provides one line of JSON with the settings, the version, and the file descriptor that holds the
    lock. The last thing written to standard error is also JSON: the error's code and message (both empty if there was
    no error), and whether the error is recorded in the `Run`.

    SIGTERM does not stop the member while applications use it, because a service manager may signal all processes at
    once while the applications still have work to finish. But it does not wait for the applications of other services,
    or its own service could not stop. Those start the next member.
    """
    sigterms_received: list[int] = []
    signal.signal(signal.SIGINT, signal.SIG_IGN)
    signal.signal(signal.SIGTERM, lambda number, _: sigterms_received.append(number))
    signal.pthread_sigmask(signal.SIG_SETMASK, ())  # the starting thread may have blocked signals, which we inherit
    given = json.loads(sys.stdin.buffer.readline())
    settings = _decode_settings(given["settings"])
    version = MemberVersion(**given["version"])
    server = Server(settings, version, PosixLock(given["lock"]), driver_maker(settings))
    logging.basicConfig(handlers=[_LogForwarder(server.driver)], format="%(message)s")
    log.setLevel(logging.INFO)
    server.driver.begin()
    while not server.should_stop():
        server.driver.wait_for_end(POLL_SECONDS)
        if sigterms_received:
            server.linger_ms = 0  # stop as soon as no cluster object is attached
            if cgroups.is_alone_in_service("coordlib.node"):  # only members are left, such as those of other shards
                break
    error, is_recorded = server.finish()
    with contextlib.suppress(OSError):  # the process that started this one may have exited
        MemberDirectory(settings).remove_if_unused()
    with contextlib.suppress(OSError):
        _report_exit(server.driver, error, is_recorded)
    exit_status = 0 if error is None else 1
    os._exit(exit_status)  # exiting releases the lock, even if a thread is stuck in a write


def _report_exit(driver: ServerDriver[Any], error: CoordError | None, is_recorded: bool) -> None:
    """Write the warnings that no application has received to standard error, followed by the outcome of the run."""
    for line in driver.unsent_log_lines():
        if line.level >= logging.WARNING:
            sys.stderr.write(f"{line.text}\n")
    code, message = ("", "") if error is None else (error.code, error.message)
    sys.stderr.write(json.dumps([code, message, is_recorded]))
    sys.stderr.flush()


def _decode_settings(values: dict[str, Any]) -> MemberSettings:
    values["timing"] = Timing(**values["timing"])
    values["tuning"] = Tuning(**values["tuning"])
    values["secrets"] = tuple(values["secrets"])
    return MemberSettings(**values)
