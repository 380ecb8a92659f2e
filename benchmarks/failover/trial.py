"""
One trial: a process holds a lock, another tries to acquire it, and the servers fail.

The holder stays in its block until the trial ends, and checks its lock ten times a second. It *believes* that it holds
the lock while its latest check has succeeded, its lease has not run out, and no check is overdue. An *overlap* is the
time for which it believes that after the contender has acquired the lock. The rule is the same for every system, and
all times come from the monotonic clock that the processes of one machine share.
"""

from __future__ import annotations

import random
from collections.abc import Callable, Iterable, Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from dataclasses import dataclass
from enum import Enum
from itertools import pairwise
from signal import SIGCONT, SIGKILL, SIGSTOP
from threading import Event
from time import monotonic, sleep
from typing import Final, NamedTuple

import psutil

from benchmarks.clients import SESSION_SECONDS
from benchmarks.failover.locks import ANSWER_SECONDS_MAX, ERRORS, CheckedLock
from benchmarks.stage import Worker

__all__ = ["FAILOVER_SECONDS", "Check", "Deployment", "LockUser", "Outcome", "ServerFault", "judge", "run_trial"]

CHECK_SECONDS: Final = 0.1
"""The pause between the holder's checks, and the average one between the contender's attempts."""
FAILOVER_SECONDS: Final = 5
"""The time for which a Redis or PostgreSQL primary must be down before it is replaced."""
FREEZE_SECONDS: Final = 1.5 * SESSION_SECONDS
BLOCK_SECONDS: Final = 2 * SESSION_SECONDS
"""The time from the fault to the end of the holder's block."""
PATIENCE_SECONDS: Final = 60
"""The time after which a client stops trying to acquire the lock."""


class ServerFault(Enum):
    """What happens to the servers. The value is the fault's title in the table."""

    KILL_LEADER = "the leader is killed"
    KILL_ALL = "all are killed and restarted"
    FREEZE_LEADER = "the leader is frozen"


@dataclass(frozen=True)
class Deployment:
    """
    The servers of one system, all of which are working.

    Attributes:
        connect: Creates a client for the lock with the given name, inside a worker.
        pids: The main processes of all the servers.
        leader_pids: Returns those of the current leader.
        restart: Starts all the servers again after they have been killed.
        promote: Replaces the leader, if the system does not do that automatically.
    """

    connect: Callable[[str], CheckedLock]
    pids: Sequence[int]
    leader_pids: Callable[[], Sequence[int]]
    restart: Callable[[], None]
    promote: Callable[[], None] | None = None


class Check(NamedTuple):
    """One check of the lock by its holder. `lease_seconds` counts from `began`, and is 0 if the check failed."""

    began: float
    answered: float
    lease_seconds: float


class Outcome(NamedTuple):
    """
    The result of a trial.

    Attributes:
        is_kept: The holder had the lock to itself, and believed so at the end of its block.
        is_taken: The contender acquired the lock before the end of that block.
    """

    is_kept: bool
    is_taken: bool
    overlap_seconds: float


def _beliefs(checks: Sequence[Check]) -> Iterator[tuple[float, float]]:
    """Yield the start and the end of the belief that each successful check gave the holder."""
    for check, following in pairwise(checks):
        end = min(check.began + check.lease_seconds, following.answered, following.began + ANSWER_SECONDS_MAX)
        if check.answered - check.began <= ANSWER_SECONDS_MAX and end > check.answered:
            yield check.answered, end


def judge(checks: Sequence[Check], left: float, taken: float) -> Outcome:
    """Judge a trial by the holder's checks, the end of its block, and the time when the contender acquired the lock."""
    beliefs = list(_beliefs([*checks, Check(left, left, 0)]))
    is_taken = taken < left
    return Outcome(
        is_kept=not is_taken and any(end == left for _, end in beliefs),
        is_taken=is_taken,
        overlap_seconds=sum(max(0, end - max(start, taken)) for start, end in beliefs),
    )


class LockUser:
    """The holder or the contender, which lives in a worker and serves one trial after another."""

    def connect(self, connect: Callable[[str], CheckedLock], name: str) -> None:
        self._lock = connect(name)

    def acquire(self) -> float | None:
        """Try to acquire the lock, whatever errors occur. Return the time of success, or None after giving up."""
        deadline = monotonic() + PATIENCE_SECONDS
        while (timeout := deadline - monotonic()) > 0:
            with suppress(*ERRORS):
                if self._lock.acquire(timeout):
                    return monotonic()
            # With a fixed pause, every attempt would come just after a check, and never find the holder unaware.
            sleep(random.uniform(0, 2 * CHECK_SECONDS))
        return None

    def enter(self) -> None:
        """Acquire the lock, and keep checking it on another thread until `leave` is called."""
        if (acquired := self.acquire()) is None:
            raise RuntimeError("the holder could not acquire a free lock")
        self._leaving = Event()
        self._checks = ThreadPoolExecutor(1).submit(self._keep_checking, acquired)

    def _keep_checking(self, acquired: float) -> list[Check]:
        checks = [Check(acquired, acquired, SESSION_SECONDS)]
        is_last = False
        while not is_last:
            is_last = self._leaving.wait(CHECK_SECONDS)
            began = monotonic()
            lease_seconds = 0.0
            with suppress(*ERRORS):
                lease_seconds = self._lock.check()
            checks.append(Check(began, monotonic(), lease_seconds))
        return checks

    def leave(self) -> tuple[list[Check], float]:
        """End the block with a last check, and release the lock. Return the checks and the time when it ended."""
        self._leaving.set()
        checks = self._checks.result()
        left = monotonic()
        self.close()
        return checks, left

    def close(self) -> None:
        with suppress(*ERRORS):  # the lock may have been lost
            self._lock.close()


def _with_children(pids: Iterable[int]) -> list[psutil.Process]:
    return [each for parent in map(psutil.Process, pids) for each in (parent, *parent.children(recursive=True))]


def _send(signal: int, processes: Iterable[psutil.Process]) -> None:
    for process in processes:
        with suppress(psutil.NoSuchProcess):
            process.send_signal(signal)


def _wait_for_exit(processes: Iterable[psutil.Process]) -> None:
    """Wait until killed processes have exited. Unlike psutil's `wait`, leave it to their parents to reap them."""
    deadline = monotonic() + PATIENCE_SECONDS
    for process in processes:
        with suppress(psutil.NoSuchProcess):
            while process.status() != psutil.STATUS_ZOMBIE:
                if monotonic() > deadline:
                    raise RuntimeError(f"{process} was killed, but has not exited")
                sleep(0.002)


def _sleep_until(time: float) -> None:
    sleep(max(0, time - monotonic()))


def _inject(fault: ServerFault, victims: Sequence[psutil.Process], deployment: Deployment) -> None:
    began = monotonic()
    _send(SIGSTOP, victims)  # also before a kill, so that no process can react to the death of another
    if fault is not ServerFault.FREEZE_LEADER:
        _send(SIGKILL, victims)
        _wait_for_exit(victims)
    if fault is ServerFault.KILL_ALL:
        deployment.restart()
    elif deployment.promote:
        _sleep_until(began + FAILOVER_SECONDS)
        deployment.promote()
    if fault is ServerFault.FREEZE_LEADER:
        _sleep_until(began + FREEZE_SECONDS)
        _send(SIGCONT, victims)


def run_trial(
    deployment: Deployment,
    fault: ServerFault,
    clients: Sequence[Worker],
    name: str,
    *,
    delay_seconds: float,
    block_seconds: float = BLOCK_SECONDS,
) -> Outcome | None:
    """
    Inject `fault` while the first of two `clients` holds the lock `name`, `delay_seconds` after it has acquired it.

    Return None if the contender never acquired the lock, not even after its release. Such a trial proves nothing.
    """
    holder, contender = clients
    for client in clients:
        client.call(LockUser.connect, deployment.connect, name)
    victims = _with_children(deployment.pids if fault is ServerFault.KILL_ALL else deployment.leader_pids())
    holder.call(LockUser.enter)
    contender.begin(LockUser.acquire)
    sleep(delay_seconds)
    end = monotonic() + block_seconds
    _inject(fault, victims, deployment)
    _sleep_until(end)
    checks, left = holder.call(LockUser.leave)
    taken = contender.answer()
    contender.call(LockUser.close)
    return None if taken is None else judge(checks, left, taken)
