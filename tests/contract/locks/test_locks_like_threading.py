"""
Run CPython's own tests of locks, semaphores and conditions against coordlib's locks.

The docstring of `Lock` lists the differences in behaviour.
"""

from __future__ import annotations

import itertools
import threading
import unittest
from collections.abc import Callable, Iterator
from typing import Any

import pytest

import coordlib
import coordlib.types
from tests.support.cpython import load_cpython_tests
from tests.support.programs import Background

lock_tests = load_cpython_tests("lock_tests")

NOT_APPLICABLE = {
    "test_repr": "our repr() omits the state, which would need a request",
    "test_locked_repr": "see test_repr",
    "test_at_fork_reinit": "a forked child must not free the lock of its parent",
    "test_multirelease": "a thread that has acquired permits releases only its own",
}


@pytest.fixture
def cluster() -> Iterator[coordlib.Cluster]:
    """Yield a local sync cluster, because CPython's tests use threads and some have very short timeouts."""
    with coordlib.local() as cluster:
        yield cluster


def semaphore(cluster: coordlib.Cluster, name: str, value: int = 1) -> object:
    """Return a semaphore whose `acquire()` returns True or False, as CPython's tests expect."""
    made: Any = cluster.semaphore(name, value)
    made.acquire = lambda *args, **kwargs: bool(coordlib.types.Semaphore.acquire(made, *args, **kwargs))
    return made


def condition(cluster: coordlib.Cluster, name: str, lock: Any = None) -> object:
    lock = lock or cluster.rlock(name)
    return threading.Condition(lock)


# For each kind of lock: CPython's test class, the name of its factory attribute, and the factory to put there.
KINDS: dict[str, tuple[str, str, Callable[..., object]]] = {
    "lock": ("LockTests", "locktype", lambda cluster, name: cluster.lock(name)),
    "multilock": ("LockTests", "locktype", lambda cluster, name: cluster.multilock([name, name + "+"])),
    "rlock": ("RLockTests", "locktype", lambda cluster, name: cluster.rlock(name)),
    "semaphore": ("BoundedSemaphoreTests", "semtype", semaphore),
    "condition": ("ConditionTests", "condtype", condition),
}
CASES = [
    (kind, name)
    for kind, (suite, _, _) in KINDS.items()
    for name in unittest.defaultTestLoader.getTestCaseNames(getattr(lock_tests, suite))
    if name not in NOT_APPLICABLE and (kind, name) != ("semaphore", "test_acquire_contended")  # see test_multirelease
]


@pytest.mark.slow
@pytest.mark.parametrize(("kind", "name"), CASES)
def test_locks_pass_the_cpython_test(
    cluster: coordlib.Cluster, monkeypatch: pytest.MonkeyPatch, kind: str, name: str
) -> None:
    def start(function: Callable[..., object], args: tuple[Any, ...]) -> None:
        threads.append(thread := threading.Thread(target=function, args=args))
        thread.start()

    threads: list[threading.Thread] = []
    # A bare thread would stay in threading.enumerate() for the tests that follow.
    monkeypatch.setattr(lock_tests, "start_new_thread", start)
    suite, factory, make = KINDS[kind]
    case, names = getattr(lock_tests, suite)(name), map(str, itertools.count())
    setattr(case, factory, lambda *args, **kwargs: make(cluster, next(names), *args, **kwargs))
    getattr(case, name)()  # skip tearDown(), which waits a second if a grant still refers to a thread
    for thread in threads:
        thread.join(10)


def test_a_reentrant_lock_reports_its_depth_only_to_its_holder(cluster: coordlib.Cluster) -> None:
    """The release of CPython's suite that we run has no such test."""
    lock = cluster.rlock("depth")
    assert lock._recursion_count() == 0
    with lock:
        with lock, lock:
            assert lock._recursion_count() == 3
            assert Background(lock._recursion_count).result() == 0
        assert lock._recursion_count() == 1
    assert lock._recursion_count() == 0
