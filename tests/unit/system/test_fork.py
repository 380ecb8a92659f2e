"""Tests of how `coordlib.system.fork` resets state in a forked child, whether or not Python's at-fork hooks run."""

from __future__ import annotations

import gc
import itertools
import os
import signal
import sys
import threading
import weakref
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest

from coordlib.errors import ForkedError
from coordlib.ids.layout import DEFAULT
from coordlib.ids.minter import Minter, NeedsWindow
from coordlib.storage.files import DirectoryLocked
from coordlib.storage.posix import PosixFileSystem
from coordlib.system import fork
from tests.support.forking import fork_without_hooks, in_child

Fork = Callable[[], int]


class Owner:
    calls = 0

    def after_fork_in_child(self) -> None:
        self.calls += 1


def raises(error: type[Exception], call: Callable[[], object]) -> None:
    with pytest.raises(error):
        call()


@pytest.mark.parametrize("how", [os.fork, fork_without_hooks])
def test_a_child_runs_each_hook_once_and_has_its_own_values(how: Fork) -> None:
    def parent() -> None:
        owner, values = Owner(), fork.PerProcess(object)
        fork.register(owner)
        process, value = fork.process(), values.get()

        def child() -> None:
            assert fork.process() is fork.process() is not process
            assert values.get() is values.get() is not value
            assert owner.calls == 1

        in_child(child, how)
        assert (owner.calls, values.get()) == (0, value)

    in_child(parent)  # a fork without hooks needs a process without other threads


@pytest.mark.parametrize("is_kept", [True, False])
def test_a_child_never_finalises_an_object_registered_with_is_kept(is_kept: bool) -> None:
    owners = [Owner()]
    fork.register(owners[0], is_kept=is_kept)
    reference = weakref.ref(owners[0])

    def drop(*, stays: bool) -> None:
        owners.clear()
        gc.collect()
        assert (reference() is not None) == stays

    in_child(lambda: drop(stays=is_kept))
    drop(stays=False)


def test_a_grandchild_does_not_mint_from_the_window_of_the_child() -> None:
    minter = Minter(DEFAULT, on_forked=lambda: None)

    def child() -> None:
        minter.install(1, 1000, 100_000, 1000)
        minter.mint()
        in_child(lambda: raises(NeedsWindow, minter.mint))

    in_child(child)


def test_a_child_without_hooks_gets_no_new_chunk_of_ids() -> None:
    def parent() -> None:
        ids = Minter(DEFAULT, clock_ns=itertools.count(step=10**9).__next__)
        ids.install(1, 1000, 100_000, 1000)
        ids.mint()
        in_child(lambda: raises(ForkedError, ids.mint), fork_without_hooks)

    in_child(parent)


def test_a_child_without_hooks_does_not_unlock_its_parents_directory(tmp_path: Path) -> None:
    def parent() -> None:
        lock = PosixFileSystem().lock(f"{tmp_path}/lock")
        in_child(lock.release, fork_without_hooks)
        with pytest.raises(DirectoryLocked):
            PosixFileSystem().lock(f"{tmp_path}/lock")

    in_child(parent)


def test_only_a_child_that_starts_a_program_keeps_the_lock_of_a_directory(tmp_path: Path) -> None:
    """
    A forked child normally closes the lock file, but a program that coordlib launches must inherit it.

    This needs special handling under gevent, where `subprocess` calls `os.fork` and so runs the fork hooks.
    """
    lock = PosixFileSystem().lock(f"{tmp_path}/lock")
    descriptor = lock.fileno()
    in_child(lambda: raises(OSError, lambda: os.fstat(descriptor)))
    with fork.starting:
        in_child(lambda: os.fstat(descriptor))
    lock.release()


def test_a_fork_waits_for_a_thread_that_is_connecting(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(fork, "CONNECTING_SECONDS_MAX", 60)
    library_lock, has_lock, is_forking = threading.Lock(), threading.Event(), threading.Event()
    os.register_at_fork(before=is_forking.set)  # the most recently registered hook runs first

    def connect() -> None:
        with fork.connecting(), library_lock:
            has_lock.set()
            is_forking.wait()

    def check() -> None:
        assert not library_lock.locked()

    thread = threading.Thread(target=connect)
    thread.start()
    has_lock.wait()
    in_child(check)
    thread.join()


def test_a_fork_keeps_waiting_for_an_import_if_a_signal_handler_raises_an_exception() -> None:
    is_importing, is_forking, is_interrupted, is_imported = (threading.Event() for _ in range(4))

    def interrupt(*_: object) -> None:
        if not is_interrupted.is_set():
            is_interrupted.set()
            raise SystemExit

    def import_slowly(forking_thread: int) -> None:
        with fork.importing:
            is_importing.set()
            is_forking.wait()
            while not is_interrupted.wait(0.01):  # a signal has no effect just before the wait begins
                signal.pthread_kill(forking_thread, signal.SIGUSR1)
            is_imported.set()

    def check_import() -> None:
        assert is_imported.is_set()

    def parent() -> None:
        sys.setswitchinterval(60)  # the other thread runs only once the fork is waiting
        signal.signal(signal.SIGUSR1, interrupt)
        os.register_at_fork(before=is_forking.set)
        with ThreadPoolExecutor(1) as pool:
            pool.submit(import_slowly, threading.get_ident())
            is_importing.wait()
            in_child(check_import)
            assert pool.submit(fork.starting.acquire, blocking=False).result()

    in_child(parent)
