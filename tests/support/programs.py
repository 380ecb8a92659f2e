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
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import Self

import psutil

from tests.support.settings import clean_environment

ROOT = Path(__file__).resolve().parents[2]
PRELUDE = "import os, sys, time, coordlib; cluster = coordlib.Cluster.from_env()\n"


def service_of(**functions: Callable[..., object]) -> object:
    """Return a service object that has one method for each keyword argument."""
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
        self.process = subprocess.Popen(
            [sys.executable, "-W", "ignore", "-c", PRELUDE + code],
            stdout=subprocess.PIPE,
            text=True,
            env={**clean_environment(), "PYTHONPATH": f"{ROOT}{os.pathsep}{ROOT / 'transports'}", **environment},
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


def status_of(pid: int) -> str:
    """Return the status of a process as a psutil constant, which is `STATUS_DEAD` if there is no such process."""
    try:
        return psutil.Process(pid).status()
    except psutil.NoSuchProcess:
        return psutil.STATUS_DEAD


def has_ended(pid: int) -> bool:
    return status_of(pid) in (psutil.STATUS_ZOMBIE, psutil.STATUS_DEAD)


def pause(pid: int) -> None:
    """Send SIGSTOP to a process, and wait until all of its threads have actually stopped."""
    os.kill(pid, signal.SIGSTOP)

    def threads() -> list[int]:
        # Only Linux reports a status for each thread.
        return [thread.id for thread in psutil.Process(pid).threads()] if sys.platform == "linux" else [pid]

    until(lambda: all(status_of(thread) == psutil.STATUS_STOPPED or has_ended(thread) for thread in threads()))


def open_descriptors() -> set[tuple[int, int]]:
    """
    Return a `(descriptor, inode)` pair for each file descriptor that this process has open.

    This does not use psutil, which omits pipes and eventfds.
    """
    found = set()
    for descriptor in map(int, os.listdir("/dev/fd")):
        with suppress(OSError):  # it has been closed in the meantime
            found.add((descriptor, os.fstat(descriptor).st_ino))
    return found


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
