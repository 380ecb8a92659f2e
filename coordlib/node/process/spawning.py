"""
Starts a member in a process of its own, and watches that process until it exits.

`host_supervisor` decides when to do so. The code that runs in the new process is `server.main`.
"""

from __future__ import annotations

import contextlib
import json
import os
import re
import subprocess
import sys
from dataclasses import asdict
from typing import Final

from coordlib.config.model import MemberSettings
from coordlib.credentials import hides_credentials
from coordlib.errors import CoordError, StartError
from coordlib.machine import commands
from coordlib.node.log_thread import log
from coordlib.node.process.versions import MemberVersion
from coordlib.storage.posix import PosixLock
from coordlib.system import fork

__all__ = ["KILLED", "SpawnedMember"]

KILLED: Final = "the member's process was killed, or has crashed"
"""The problem that is reported for a member that has stopped without giving a reason."""


class SpawnedMember:
    """
    A member process started by a supervisor, which is monitored through its stderr pipe. See `server.main`.

    Attributes:
        error: The reason why the process failed, set once it has exited.
        is_recorded: False if the process has said that it could not record `error` in the member's directory. The
            supervisor then reports the error itself.
    """

    @hides_credentials
    def __init__(self, settings: MemberSettings, version: MemberVersion, lock: PosixLock) -> None:
        """Start the member process and transfer ownership of `lock` to it."""
        self.error: CoordError | None = None
        self.is_recorded = True
        self._name = settings.node or settings.cluster
        self._unread = b""  # the output after the last newline
        arguments = {"settings": asdict(settings), "version": asdict(version), "lock": lock.fileno()}
        # The title only labels the process in the output of `ps`.
        title = f"member {settings.node or '(log in etcd)'} of cluster {settings.cluster} in {settings.directory}"
        paths = _module_search_path()
        with fork.starting:  # makes forks wait, so that no unrelated child inherits the pipes
            # -P and PYTHONPATH make it import exactly the same modules as the application.
            process = subprocess.Popen(
                [_interpreter(), "-P", "-m", "coordlib.node", title],
                env={**os.environ, "PYTHONPATH": os.pathsep.join(paths)},
                stdin=subprocess.PIPE,
                stdout=subprocess.DEVNULL,
                stderr=subprocess.PIPE,
                bufsize=0,
                pass_fds=(lock.fileno(),),
                start_new_session=True,  # isolate it from signals sent to the application's group
            )
            assert process.stdin is not None and process.stderr is not None
            lock.hand_over()  # closes our descriptor without unlocking, so the new process alone holds the lock
            with contextlib.suppress(BrokenPipeError), process.stdin:
                process.stdin.write(json.dumps(arguments).encode() + b"\n")
        process.wait()  # the process that we started forks and exits immediately; the member is its child
        self._pipe = process.stderr
        os.set_blocking(self._pipe.fileno(), False)

    def has_ended(self) -> bool:
        """Log any new output from the member process, and return True if the process has exited. Does not block."""
        has_exited = self._read_output()
        *lines, self._unread = self._unread.split(b"\n")
        for line in lines:
            text = line.decode(errors="replace")
            log.warning("%s: the member's process wrote: %s", self._name, text, extra={"event": "member.output"})
        if not has_exited:
            return False
        self.close()
        # The last output of `server.main` is its outcome, as JSON without a newline. A killed process writes none.
        try:
            code, message, self.is_recorded = json.loads(self._unread)
        except ValueError:
            code = StartError.code
            message = KILLED
        if code:
            # Encoding the error as a reply and decoding it again yields an exception of the class that has this code.
            self.error = commands.error_reply(commands.encode_coded_error(code, message))
        return True

    def _read_output(self) -> bool:
        """Append the available output to `_unread`. Return True if the pipe has ended, as it does at the exit."""
        try:
            while data := os.read(self._pipe.fileno(), 1 << 16):  # under gevent, the pipe's own `read` blocks
                self._unread += data
        except BlockingIOError:
            return False
        return True

    def close(self) -> None:
        self._pipe.close()


def _resolved_paths() -> dict[str, str]:
    """Return the real, absolute path of each entry of `sys.path`."""
    resolved = {}
    for path in sys.path:
        with contextlib.suppress(OSError):  # a relative path whose working directory was removed
            resolved[path] = os.path.realpath(path)
    return resolved


_PATHS_AT_IMPORT: Final = _resolved_paths()


def _module_search_path() -> list[str]:
    """
    Return `sys.path` for the member. Each entry is resolved as it was at import time, unless it was added later.

    By the time a member starts, a deployment may have pointed a symbolic link at a different release. The member must
    still import the code that this process runs.
    """
    return [_PATHS_AT_IMPORT.get(entry, resolved_now) for entry, resolved_now in _resolved_paths().items()]


def _interpreter() -> str:
    """
    Return the path of the Python interpreter.

    `sys.executable` is not enough, because in a server that embeds Python it is the path of the server.

    Raises:
        StartError: No interpreter was found.
    """
    name = f"python{sys.version_info.major}.{sys.version_info.minor}"
    candidates = (
        sys.executable,
        getattr(sys, "_base_executable", ""),
        f"{sys.exec_prefix}/bin/{name}",
        f"{sys.base_exec_prefix}/bin/{name}",
    )
    for path in candidates:
        is_python = path and re.match("python|pypy", os.path.basename(path), re.IGNORECASE)
        if is_python and os.access(path, os.X_OK):
            return path
    raise StartError(
        f"no Python interpreter was found to run the member's process: install {name}, or give isolation='thread'"
    )
