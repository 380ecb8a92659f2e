"""Helpers for running and controlling threads and child processes."""

from __future__ import annotations

import os
import resource
import signal
import subprocess
import sys
import threading
import time
from collections.abc import Callable, Iterator, Mapping
from concurrent.futures import Future
from contextlib import contextmanager
from pathlib import Path
from typing import Self

ROOT = Path(__file__).resolve().parents[2]
PRELUDE = "import os, sys, time, coordlib; cluster = coordlib.Cluster.from_env()\n"
NO_CPYTHON_TESTS = (
    f"CPython's test suite is not installed: apt-get install libpython3.{sys.version_info.minor}-testsuite"
)


def service_of(**functions: Callable[..., object]) -> object:
    """Return a service whose methods are these functions."""
    return type("Service", (), {name: _as_method(function) for name, function in functions.items()})()


def _as_method(function: Callable[..., object]) -> Callable[..., object]:
    def method(self: object, /, *args: object, **kwargs: object) -> object:
        return function(*args, **kwargs)

    return method


class Program:
    """
    A child process that runs `code` with `cluster` set to `coordlib.Cluster.from_env()`.

    `line()` reads its output. If the process is still running at the end of the `with` block, it is killed.
    """

    def __init__(self, code: str, environment: Mapping[str, str]) -> None:
        inherited = {name: value for name, value in os.environ.items() if not name.startswith("COORDLIB_")}
        self.process = subprocess.Popen(
            [sys.executable, "-W", "ignore", "-c", PRELUDE + code],
            stdout=subprocess.PIPE,
            text=True,
            env={**inherited, "PYTHONPATH": f"{ROOT}{os.pathsep}{ROOT / 'transports'}", **environment},
        )

    def line(self) -> str:
        assert self.process.stdout is not None
        return self.process.stdout.readline().strip()

    def kill(self, number: int = signal.SIGKILL) -> None:
        self.process.send_signal(number)
        self.process.wait(10)

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        if self.process.poll() is None:
            self.kill()
        assert self.process.stdout is not None
        self.process.stdout.close()


class Background:
    """Runs a function on a thread. `result()` returns its result, or raises its error."""

    def __init__(self, function: Callable[..., object]) -> None:
        self._future = Future[object]()
        self._thread = threading.Thread(target=self._run, args=[function], daemon=True)
        self._thread.start()

    def _run(self, function: Callable[[], object]) -> None:
        try:
            self._future.set_result(function())
        except BaseException as error:
            self._future.set_exception(error)

    def result(self) -> object:
        self._thread.join()
        return self._future.result()


def in_another_thread(function: Callable[[], object]) -> None:
    """Call `function` on a new thread, and wait for it to return."""
    thread = threading.Thread(target=function)
    thread.start()
    thread.join()


def in_threads(count: int, function: Callable[[], object]) -> None:
    """Call `function` on `count` concurrent threads, and wait for all of them to finish."""
    for thread in [Background(function) for _ in range(count)]:
        thread.result()


def until(condition: Callable[[], object], seconds: float = 30.0) -> None:
    """Poll until `condition()` is true, and fail after `seconds`. Use this when there is no event to wait on."""
    end = time.monotonic() + seconds
    while not condition():
        assert time.monotonic() < end, "timed out waiting for the condition"
        time.sleep(0.02)


def host_of(directory: Path) -> int:
    """Return the id of the process that runs the member whose data is in `directory`."""
    return int((directory / "lock").read_text().split()[1])


def _state(stat: Path) -> str:
    """The letter for the state of a process or thread. One that is gone counts as ended: "Z"."""
    try:
        return stat.read_text().rpartition(")")[2].split()[0]
    except (FileNotFoundError, ProcessLookupError):
        return "Z"


def has_ended(pid: int) -> bool:
    return _state(Path(f"/proc/{pid}/stat")) == "Z"


def pause(pid: int) -> None:
    """Send SIGSTOP, and wait for its effect: the other threads of the process run until one has taken the signal."""
    os.kill(pid, signal.SIGSTOP)
    threads = Path(f"/proc/{pid}/task")
    until(lambda: all(_state(thread / "stat") in "TZX" for thread in threads.iterdir()))


@contextmanager
def no_free_descriptors() -> Iterator[None]:
    """Lower the soft limit on file descriptors, so that this process cannot open any file within the block."""
    soft, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
    lowest_free = os.open("/", os.O_RDONLY)
    os.close(lowest_free)
    resource.setrlimit(resource.RLIMIT_NOFILE, (lowest_free, hard))
    try:
        yield
    finally:
        resource.setrlimit(resource.RLIMIT_NOFILE, (soft, hard))
