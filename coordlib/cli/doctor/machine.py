"""The checks of this machine: its ZeroMQ library, its limit on open files, and its cores."""

from __future__ import annotations

import os
from typing import Final

from coordlib import system
from coordlib.cli.doctor.findings import FAIL, OK, WARN, Finding

OPEN_FILES_MIN: Final = 4096


def check_encryption() -> list[Finding]:
    import zmq

    if zmq.has("curve"):
        return [Finding(OK, f"encryption: libzmq {zmq.zmq_version()} has CURVE")]
    return [Finding(FAIL, "encryption: this libzmq was built without CURVE: install pyzmq from its wheel")]


def check_open_files() -> list[Finding]:
    limit = system.open_files_max()
    if limit >= OPEN_FILES_MIN:
        return []
    return [Finding(WARN, f"open files: at most {limit}, and each client needs one. Raise the limit (ulimit -Hn)")]


def check_cores(shard_count: int) -> list[Finding]:
    cores = os.cpu_count() or 1
    if shard_count <= cores:
        return []
    text = f"shards: {shard_count} processes share {cores} cores. Give each shard a core, or expect slower calls"
    return [Finding(WARN, text)]
