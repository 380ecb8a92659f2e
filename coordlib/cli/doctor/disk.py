"""
The check of a member's data directory.

`settings` holds the member's keyword arguments for `Cluster`. `surveys` has one `Survey` for each shard, with the
statuses of the members that answered.
"""

from __future__ import annotations

import os
import shutil
import stat
import tempfile
import time
from contextlib import suppress
from typing import Any, Final

from coordlib import system
from coordlib.cli.doctor.findings import FAIL, OK, SLOW_SYNC_MS, WARN, Finding
from coordlib.errors import CoordError
from coordlib.monitoring.health import Survey, disk_problem
from coordlib.sharding import directory_of
from coordlib.storage.base import check_identity
from coordlib.storage.identity import IDENTITY_NAME, read_identity
from coordlib.storage.posix import PosixFileSystem, check_mode
from coordlib.storage.shards import check_shards
from coordlib.system import ownership

SYNCS: Final = 50  # the number of writes with which the disk is measured
SYNCS_MS_MAX: Final = 3000  # the measurement stops early once the writes have taken this long in total
SYNC_SIZE_BYTES: Final = 256
# The file systems that do not suit a data directory, each with the reason.
UNFIT_FILE_SYSTEMS: Final = {
    **dict.fromkeys(("tmpfs", "ramfs"), "a restart of the machine erases it. Use a disk"),
    "overlay": "it is deleted with its container. Mount a volume",
    **dict.fromkeys(("nfs", "nfs4", "cifs", "smb3"), "its locks and its fsync depend on the network. Use a local disk"),
}


def check_disk(settings: dict[str, Any], surveys: list[Survey]) -> list[Finding]:
    """Check that the data directory is usable, fast and durable, and that its content fits the running cluster."""
    directory = settings.get("data_dir")
    if directory is None:
        return [Finding(WARN, "data_dir: missing, so this member loses its data when it stops")]
    subject = f"data_dir {directory}"
    # Test the nearest existing directory. The member creates the rest of the path.
    nearest_directory = ownership.nearest_directory(directory)
    has_joined = False  # whether the directory shows that this member has been part of a formed cluster
    try:
        if nearest_directory == os.path.abspath(directory):  # the data directory itself exists
            check_mode(nearest_directory)
            if problem := _foreign_file_problem(nearest_directory):
                return [Finding(FAIL, f"{subject}: {problem}")]
            shard_count = len(surveys)
            check_shards(nearest_directory, shard_count)
            has_joined = all(
                _has_joined(settings, directory_of(nearest_directory, shard, shard_count))
                for shard in range(shard_count)
            )
        sync_times_ms = _measure_syncs(nearest_directory)
    except OSError as exc:
        reason = f"{exc.strerror or exc}{ownership.chown_advice(exc, directory)}"
        return [Finding(FAIL, f"{subject}: {nearest_directory} cannot be used: {reason}")]
    except CoordError as error:
        return [Finding(FAIL, f"data_dir: {error.message}")]

    space_problem = disk_problem(shutil.disk_usage(nearest_directory).free)
    findings = [_describe_syncs(sync_times_ms)]
    if problem := _file_system_problem(nearest_directory):
        findings.append(Finding(WARN, problem))
    if space_problem:
        findings.append(Finding(FAIL, space_problem))
    if problem := _membership_problem(settings["node"], surveys, has_joined=has_joined):
        findings.append(Finding(FAIL, problem))
    if not os.path.isabs(directory):
        text = "a process with another working directory would not find it. Give an absolute path"
        findings.append(Finding(WARN, text))
    return [Finding(level, f"{subject}: {text}") for level, text in findings]


def _foreign_file_problem(directory: str) -> str:
    """
    Describe the first file in `directory` that the service cannot open because another user owns it.

    Return an empty string if there is none. When run as root, assume that the service runs as the directory's owner.
    """
    user = os.stat(directory).st_uid if ownership.is_root() else os.geteuid()
    if user == ownership.ROOT:
        return ""
    for folder, _, names in os.walk(directory):
        for name in names:
            path = os.path.join(folder, name)
            with suppress(FileNotFoundError):
                status = os.lstat(path)
                others_can_read = status.st_mode & (stat.S_IRGRP | stat.S_IROTH)
                if status.st_uid != user and not others_can_read:
                    owner = system.describe_user(status.st_uid)
                    return f"{path} belongs to the user {owner}: run {ownership.chown_command(directory, user)}"
    return ""


def _has_joined(settings: dict[str, Any], directory: str) -> bool:
    """Return True if a shard's `directory` belongs to a formed cluster. Raise an error if it is another member's."""
    if not os.path.isdir(directory) or IDENTITY_NAME not in os.listdir(directory):
        return False
    identity = read_identity(PosixFileSystem(), directory)
    check_identity(identity, directory, settings["node"], settings["cluster"])
    return bool(identity.cluster_uuid)


def _measure_syncs(directory: str) -> list[float]:
    """Make small durable writes to a temporary file in `directory`, and return their durations in milliseconds."""
    times_ms: list[float] = []
    with tempfile.TemporaryFile(dir=directory) as file:
        while len(times_ms) < SYNCS and sum(times_ms) < SYNCS_MS_MAX:
            start = time.perf_counter()
            os.write(file.fileno(), b"\0" * SYNC_SIZE_BYTES)
            system.sync_data(file.fileno())
            times_ms.append((time.perf_counter() - start) * 1000)
    return times_ms


def _describe_syncs(times_ms: list[float]) -> Finding:
    median_ms = sorted(times_ms)[len(times_ms) // 2]
    worst_ms = max(times_ms)
    text = f"fdatasync takes {median_ms:.2f} ms (median), {worst_ms:.2f} ms (worst of {len(times_ms)})"
    if worst_ms > SLOW_SYNC_MS:
        return Finding(WARN, f"{text}: a slow disk delays writes, and can cost this member the leadership")
    return Finding(OK, text)


def _file_system_problem(directory: str) -> str:
    kind = system.file_system_of(directory)
    return f"it is on {kind}, so {UNFIT_FILE_SYSTEMS[kind]}" if kind in UNFIT_FILE_SYSTEMS else ""


def _membership_problem(node: str, surveys: list[Survey], *, has_joined: bool) -> str:
    """Explain how the data directory and the running cluster disagree about this member, or return "" if they agree."""
    if has_joined:
        if any(survey.statuses for survey in surveys):
            return ""
        return "it belongs to a cluster of which no member answers. Start the members"
    record = surveys[0].newest.get("members", {}).get(node)
    if not record or record.get("state") in ("joining", "replaced"):
        return ""  # the cluster does not list this member or is waiting for it, so an empty directory is expected
    return (
        "it has no data of the cluster. If this member has run before, the others refuse it. Give it its own "
        f"directory back, or run `coordlib members replace {node}`"
    )
