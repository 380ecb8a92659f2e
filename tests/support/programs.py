"""Threads and processes: programs of their own that use a cluster, and the limits of this one."""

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
BEGIN = "import os, sys, time, coordlib; cluster = coordlib.Cluster.from_env()\n"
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
    Python code in a process of its own. It begins with `cluster = coordlib.Cluster.from_env()`.

    The test reads its lines. At the end of the block it is killed, unless it has ended.
    """

    def __init__(self, code: str, environment: Mapping[str, str]) -> None:
        inherited = {name: value for name, value in os.environ.items() if not name.startswith("COORDLIB_")}
        self.process = subprocess.Popen(
            [sys.executable, "-W", "ignore", "-c", BEGIN + code],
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
    """Run a function on so many threads at once, and wait for them all."""
    for thread in [Background(function) for _ in range(count)]:
        thread.result()


def until(condition: Callable[[], object], seconds: float = 30.0) -> None:
    """Wait until a condition holds. For what only other processes can report."""
    end = time.monotonic() + seconds
    while not condition():
        assert time.monotonic() < end, "it did not happen in time"
        time.sleep(0.02)


def host_of(directory: Path) -> int:
    """The process that runs the member of this directory."""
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
    """In the block, this process can open no file. The hard limit stays as it is."""
    soft, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
    lowest_free = os.open("/", os.O_RDONLY)
    os.close(lowest_free)
    resource.setrlimit(resource.RLIMIT_NOFILE, (lowest_free, hard))
    try:
        yield
    finally:
        resource.setrlimit(resource.RLIMIT_NOFILE, (soft, hard))
