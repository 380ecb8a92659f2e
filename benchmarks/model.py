"""
A modelled network and disk, which delay every system equally. Linux only, and it needs root and a C compiler.

::

    result, measured = Model(round_trip_ms=1, sync_ms=4).call(function)

The function runs in a new process, under the helper in model.c. For that process and all its descendants, every
connection to `HOST` has the given round-trip time, so a client is as far from a server as the servers are from each
other. Every fsync and fdatasync takes the given time and touches no disk, as if each process had its own. There is no
jitter, packet loss or limit on bandwidth. Unix sockets and connections to `SAME_HOST` are not delayed.
"""

from __future__ import annotations

import os
import pickle
import shutil
import signal
import socket
import subprocess
import sys
import tempfile
from collections.abc import Callable
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from statistics import median
from time import monotonic
from typing import Any, Final, TypeVar

__all__ = ["HOST", "SAME_HOST", "SLOW_DISK", "STANDARD", "Model", "ModelError"]

HOST: Final = "127.0.0.1"
SAME_HOST: Final = "127.0.0.2"
"""The address at which a client reaches a server on its own host, if that server listens on all addresses."""
TOLERANCE: Final = 0.2
"""The largest relative difference between a measured delay and the requested one."""
SAMPLES: Final = 101

_SOURCE: Final = Path(__file__).resolve().with_suffix(".c")
_Result = TypeVar("_Result")


class ModelError(RuntimeError):
    """The model cannot run on this machine, or its delays were not the requested ones."""


@dataclass(frozen=True)
class Model:
    """The time of a round trip and of a sync, either as requested or as measured."""

    round_trip_ms: float
    sync_ms: float

    def __str__(self) -> str:
        return f"{self.round_trip_ms:.3g} ms round trip, {self.sync_ms:.3g} ms sync"

    def check(self, measured: Model, tolerance: float = TOLERANCE) -> None:
        """Raise ModelError if a measured delay is further than `tolerance` from this model's."""
        ratios = measured.round_trip_ms / self.round_trip_ms, measured.sync_ms / self.sync_ms
        if any(abs(ratio - 1) > tolerance for ratio in ratios):
            raise ModelError(
                f"the measured delays ({measured}) are more than {tolerance:.0%} from the requested ones ({self}), so "
                "there are no figures: stop other work on this machine, or choose longer delays"
            )

    def call(self, function: Callable[[], _Result], tolerance: float = TOLERANCE) -> tuple[_Result, list[Model]]:
        """
        Call a picklable function under this model. Return its result, and the delays measured before and after it.

        Raises:
            ModelError: The model lacks a privilege or a program, or a measured delay is wrong.
            RuntimeError: The function raised an exception. The message has its traceback.
        """
        with tempfile.TemporaryDirectory(prefix="coordlib-model-") as directory:
            helper = _compile(Path(directory))
            # Waking the helper and then the recipient takes time too, so measure that time and deduct it.
            raw = _call_under(helper, self, _measure)
            setting = Model(2 * self.round_trip_ms - raw.round_trip_ms, 2 * self.sync_ms - raw.sync_ms)
            return _call_under(helper, setting, partial(_call_between_checks, self, tolerance, function))


STANDARD: Final = Model(round_trip_ms=1, sync_ms=1)
SLOW_DISK: Final = Model(round_trip_ms=1, sync_ms=4)


def _compile(directory: Path) -> Path:
    if shutil.which("cc") is None:
        raise ModelError("the model needs a C compiler named cc: apt-get install gcc libc6-dev")
    helper = directory / "model"
    result = subprocess.run(["cc", "-O2", "-o", helper, _SOURCE], capture_output=True, text=True, check=False)
    if result.returncode:
        raise ModelError(f"cc could not compile the model, which needs the headers of Linux 5.19:\n{result.stderr}")
    return helper


def _call_under(helper: Path, setting: Model, function: Callable[[], _Result]) -> _Result:
    """Call `function` in a new process. A file beside the helper carries the function there, and its result back."""
    message = helper.with_name("message")
    message.write_bytes(pickle.dumps(function))
    log = helper.with_name("log")
    delays_ns = [str(round(1e6 * delay_ms)) for delay_ms in (setting.round_trip_ms, setting.sync_ms)]
    command = [str(helper), *delays_ns, sys.executable, "-c", f"import {__name__}; {__name__}._serve({str(message)!r})"]
    environment = {**os.environ, "TMPDIR": tempfile.gettempdir()}
    # With its own process group, the process is interrupted only once, by `terminate`, and can stop its servers.
    with (
        log.open("wb") as errors,
        subprocess.Popen(command, cwd=_SOURCE.parents[1], env=environment, stderr=errors, process_group=0) as process,
    ):
        try:
            process.wait()
        finally:
            process.terminate()
            process.wait()
    if process.returncode:
        problem = log.read_text(errors="replace").strip() or f"the process has exited with code {process.returncode}"
        raise (ModelError if problem.startswith("the model needs") else RuntimeError)(problem)
    result: _Result | ModelError = pickle.loads(message.read_bytes())
    if isinstance(result, ModelError):
        raise result
    return result


def _serve(path: str) -> None:
    signal.signal(signal.SIGTERM, signal.default_int_handler)
    message = Path(path)
    function: Callable[[], Any] = pickle.loads(message.read_bytes())
    try:
        result = function()
    except ModelError as error:
        result = error
    message.write_bytes(pickle.dumps(result))


def _call_between_checks(
    model: Model, tolerance: float, function: Callable[[], _Result]
) -> tuple[_Result, list[Model]]:
    before = _measure()
    model.check(before, tolerance)
    result = function()
    after = _measure()
    model.check(after, tolerance)
    return result, [before, after]


def _median_ms(call: Callable[[], object]) -> float:
    times = []
    for _ in range(SAMPLES):
        began = monotonic()
        call()
        times.append(monotonic() - began)
    return round(1000 * median(times), 4)


def _measure() -> Model:
    """Return the times that a TCP round trip and an fdatasync take in this process."""

    def round_trip() -> None:
        for sender, receiver in ((client, server), (server, client)):
            sender.sendall(b"?")
            receiver.recv(1)

    with (
        socket.create_server((HOST, 0)) as listener,
        socket.create_connection(listener.getsockname(), timeout=60) as client,
        listener.accept()[0] as server,
        tempfile.TemporaryFile() as file,
    ):
        return Model(_median_ms(round_trip), _median_ms(partial(os.fdatasync, file)))
