"""Check that no id is minted twice, wherever a thread switch, a signal or a fork interrupts the minter."""

from __future__ import annotations

import os
import sys
import threading
from collections.abc import Callable, Sequence
from itertools import count, pairwise
from types import FrameType
from typing import Any

import pytest

from coordlib.errors import ClusterClosed, ForkedError, UsageError
from coordlib.ids import DEFAULT, TWITTER, Layout
from coordlib.ids.minter import Minter
from tests.support.forking import in_child
from tests.support.harnesses.ids import MS, Clock, needs_fork, run_in_threads
from tests.support.interruption import InterruptAt, _is_minting

both_modes = pytest.mark.parametrize("locked", [False, True], ids=["unlocked", "locked"])
THREADS = 8
CHUNK = 4
WINDOW = 100_000


@pytest.fixture
def small_chunks(monkeypatch: pytest.MonkeyPatch) -> None:
    """Make the minter reserve only a few ids at a time, so that it has to reserve more often."""
    monkeypatch.setattr("coordlib.ids.minter._CHUNK_SIZE", CHUNK)


class RacingClock:
    """
    A clock that makes the timestamp change often while threads are minting ids.

    It advances by 0.5 ms each time it is read, and occasionally jumps back.
    """

    def __init__(self) -> None:
        self._readings = count()

    def __call__(self) -> int:
        reading = next(self._readings)
        return (reading - 6 * (reading % 11 == 0)) * MS // 2


@pytest.mark.slow
@both_modes
@pytest.mark.parametrize("layout", [DEFAULT, TWITTER], ids=["default", "twitter"])
def test_eight_threads_mint_no_id_twice(locked: bool, layout: Layout) -> None:
    minter = Minter(layout, clock_ns=RacingClock(), max_ahead_ms=60_000, lock_every_call=locked)
    minter.install(9, 1000, 10_000_000, 1000)

    def work() -> list[int]:
        ids: list[int] = []
        for turn in range(100):
            ids += [minter.mint() for _ in range(4)]
            if turn % 5 == 0:
                ids += minter.mint_many(7)
        return ids

    lists = run_in_threads(work, threads=THREADS)
    assert all(a < b for ids in lists for a, b in pairwise(ids))
    all_ids = [number for ids in lists for number in ids]
    assert len(set(all_ids)) == len(all_ids) == THREADS * (100 * 4 + 20 * 7)


@both_modes
def test_windows_may_change_while_threads_mint(locked: bool) -> None:
    minter = Minter(DEFAULT, clock_ns=RacingClock(), max_ahead_ms=60_000, lock_every_call=locked)
    minter.install(0, 0, WINDOW // 2, 0)
    mine = iter(range(THREADS))

    def work() -> list[int]:
        ids: list[int] = []
        if next(mine) == 0:
            for worker in range(1, 60):
                minter.install(worker, worker * WINDOW, worker * WINDOW + WINDOW // 2, 1000)
                ids.append(minter.mint())
                minter.extend((worker + 1) * WINDOW, minter.info().now_unit)
        ids += [minter.mint() for _ in range(150)]
        return ids

    lists = run_in_threads(work, threads=THREADS)
    assert all(a < b for ids in lists for a, b in pairwise(ids))
    all_ids = [number for ids in lists for number in ids]
    assert len(set(all_ids)) == len(all_ids) == THREADS * 150 + 59
    for number in all_ids:
        unit, _, worker = DEFAULT.decompose(number)
        assert worker * WINDOW <= unit < (worker + 1) * WINDOW


def test_no_thread_mints_after_revoke() -> None:
    minter = Minter(DEFAULT, clock_ns=RacingClock(), max_ahead_ms=60_000)
    minter.install(1, 1000, 10_000_000, 1000)
    used: list[int] = []
    mine = iter(range(THREADS))

    def work() -> list[int]:
        ids: list[int] = []
        if next(mine) == 0:
            for _ in range(300):
                ids.append(minter.mint())
            used.append(minter.revoke())
        with pytest.raises(ClusterClosed):
            while True:
                ids.append(minter.mint())
        return ids

    lists = run_in_threads(work, threads=THREADS)
    assert max(number for ids in lists for number in ids) < DEFAULT.compose(used[0], 0, 0)


class SwitchAt:
    """A trace function that simulates a thread switch by calling `action` at the minter's `nth` bytecode."""

    def __init__(self, nth: int, action: Callable[[], None]) -> None:
        self._left = nth
        self._action = action
        self.reached = False

    def __call__(self, frame: FrameType, event: str, argument: Any) -> Any:
        if not _is_minting(frame):
            return None
        frame.f_trace_opcodes = True
        if event == "opcode":
            self._left -= 1
            if self._left == 0:
                self.reached = True
                self._action()
        return self


def _switched_at(nth: int, first: str, then: str, *, locked: bool) -> tuple[bool, bool]:
    """
    Simulate a thread switch at the `nth` bytecode of a call to the minter, and check that no id is repeated.

    Return two flags: whether the call reached that bytecode, and whether the second thread was able to mint.
    """
    clock = Clock()
    minter = Minter(DEFAULT, clock_ns=clock, lock_every_call=locked)
    minter.install(1, 1000, 9000, 1000)
    ids = [minter.mint() for _ in range(CHUNK if first == "refill" else 1)]
    others: list[int] = []

    def other() -> None:
        # If the lock is taken, a real thread would wait and not run at this point.
        if not minter._lock._is_owned():  # type: ignore[attr-defined]
            if then == "later":
                clock.advance_ms(1)
            others.extend(minter.mint_many(6) if then == "many" else [minter.mint() for _ in range(6)])

    trace = SwitchAt(nth, other)
    before = sys.gettrace()
    sys.settrace(trace)
    try:
        mine: Sequence[int] = minter.mint_many(3) if first == "many" else [minter.mint()]
    finally:
        sys.settrace(before)
    everything = [*ids, *mine, *others]
    assert len(set(everything)) == len(everything)
    assert minter.mint() > max(everything)
    assert all(a < b for a, b in pairwise(others))
    assert all(a > max(ids) for a in (*mine, *others))
    return trace.reached, bool(others)


@pytest.mark.slow
@both_modes
@pytest.mark.parametrize("first", ["mint", "refill", "many"])
@pytest.mark.parametrize("then", ["mint", "many", "later"])
def test_a_thread_switch_at_any_bytecode_repeats_no_id(locked: bool, first: str, then: str, small_chunks: None) -> None:
    switched = 0
    for nth in count(1):
        reached, minted = _switched_at(nth, first, then, locked=locked)
        switched += minted
        if not reached:
            break
    assert switched > 3


@both_modes
def test_the_lock_is_taken_for_each_id_only_if_needed(locked: bool) -> None:
    was_free: list[bool] = []

    def try_lock() -> None:
        was_free.append(minter._lock.acquire(blocking=False))
        if was_free[-1]:
            minter._lock.release()

    def fast_clock() -> int:
        other = threading.Thread(target=try_lock)
        other.start()
        other.join()
        return 0

    minter = Minter(DEFAULT, clock_ns=Clock(), fast_clock_ns=fast_clock, lock_every_call=locked)
    minter.install(1, 1000, 2000, 1000)
    minter.mint()
    was_free.clear()
    minter.mint()
    assert was_free == [not locked]


@both_modes
def test_a_mint_that_interrupts_another_one_is_refused(locked: bool) -> None:
    """
    A signal handler or finalizer may call `mint` while the same thread is already inside `mint`.

    The inner call must raise an error, because waiting for the outer call to finish would deadlock.
    """
    caught: list[UsageError] = []

    def clock() -> int:
        if armed and not caught:
            with pytest.raises(UsageError) as error:
                minter.mint()
            caught.append(error.value)
        return 0

    armed = False
    minter = Minter(DEFAULT, clock_ns=clock, fast_clock_ns=Clock(), lock_every_call=locked)
    minter.install(1, 1000, 9000, 1000)
    armed = True
    assert DEFAULT.decompose(minter.mint()) == (1000, 0, 1)
    assert "outside the handler" in str(caught[0])
    assert minter.mint() > 0


@pytest.mark.parametrize("call", ["mint", "many"])
def test_a_mint_interrupted_by_revoke_raises_and_uses_no_id(call: str) -> None:
    """A SIGTERM handler that closes the cluster can revoke the window in the middle of a mint."""
    used: list[int] = []

    def clock() -> int:
        if armed:
            used.append(minter.revoke())
        return 0

    armed = False
    minter = Minter(DEFAULT, clock_ns=clock, fast_clock_ns=Clock())
    minter.install(1, 1000, 9000, 1000)
    last = minter.mint()
    for _ in range(255):
        last = minter.mint()
    armed = True
    with pytest.raises(ClusterClosed):
        minter.mint() if call == "mint" else minter.mint_many(10)
    assert used[0] == DEFAULT.decompose(last)[0] + 1


@pytest.mark.parametrize("call", ["mint", "many"])
def test_ids_keep_increasing_wherever_ctrl_c_interrupts_a_mint(call: str, small_chunks: None) -> None:
    interrupted = 0
    for nth in count(1):
        minter = Minter(DEFAULT, clock_ns=Clock())
        minter.install(1, 1000, 9000, 1000)
        ids = [minter.mint() for _ in range(CHUNK if call == "mint" else 2)]
        trace = InterruptAt(nth)
        before = sys.gettrace()
        sys.settrace(trace)
        try:
            ids += [minter.mint()] if call == "mint" else minter.mint_many(3)
        except KeyboardInterrupt:
            interrupted += 1
        finally:
            sys.settrace(before)
        ids += [minter.mint() for _ in range(3)]
        ids += minter.mint_many(3)
        ids.append(minter.mint())
        assert all(a < b for a, b in pairwise(ids))
        if not trace.reached:
            break
    assert interrupted > 10


# -- fork ----------------------------------------------------------------------------------------------------


def minter_with_window(locked: bool) -> Minter:
    minter = Minter(DEFAULT, clock_ns=Clock(), lock_every_call=locked)
    minter.install(1, 1000, 9000, 1000)
    return minter


@needs_fork
@both_modes
def test_a_forked_child_mints_nothing(locked: bool) -> None:
    """
    A forked child would mint the same ids as its parent, so `mint` must raise `ForkedError` in the child.

    This applies even if the application has kept only the bound `mint` method, not the minter itself.
    """
    minter = minter_with_window(locked)
    begun = minter.mint()
    bare = minter_with_window(locked).mint

    def check() -> None:
        for attempt in (minter.mint, lambda: minter.mint_many(1), bare):
            with pytest.raises(ForkedError, match="parent process"):
                attempt()
        minter.install(2, 1000, 9000, 1000)
        minter.extend(9999, 1000)
        with pytest.raises(ForkedError):
            minter.mint()

    in_child(check)
    assert minter.mint() == begun + 1024
    bare()


@needs_fork
@both_modes
def test_a_forked_child_is_refused_even_if_a_thread_held_the_lock(locked: bool) -> None:
    """The thread that holds the lock does not exist in the child, so the child needs a new lock."""
    minter = minter_with_window(locked)
    minter.mint()
    held, leave = threading.Event(), threading.Event()

    def hold() -> None:
        with minter._lock:
            held.set()
            leave.wait()

    holder = threading.Thread(target=hold)
    holder.start()
    held.wait()

    def check() -> None:
        for attempt in (minter.mint, lambda: minter.mint_many(1)):
            with pytest.raises(ForkedError):
                attempt()
        minter.revoke()
        minter.info()

    try:
        in_child(check)
    finally:
        leave.set()
        holder.join()
    minter.mint()


@needs_fork
@pytest.mark.parametrize("call", ["mint", "many"])
def test_after_a_fork_during_a_mint_only_the_parent_gets_the_id(call: str) -> None:
    """A signal handler may fork in the middle of `mint`. The test imitates this by forking from the clock function."""
    children: list[int] = []

    def clock() -> int:
        if armed and not children:
            children.append(os.fork())
        return 0

    armed = False
    minter = Minter(DEFAULT, clock_ns=clock, fast_clock_ns=Clock())
    minter.install(1, 1000, 9000, 1000)
    armed = True
    try:
        minter.mint() if call == "mint" else minter.mint_many(10)
    except ForkedError:
        if not children[0]:
            os._exit(7)
        raise
    finally:
        if children and not children[0]:
            os._exit(1)
    _, status = os.waitpid(children[0], 0)
    assert os.waitstatus_to_exitcode(status) == 7
    minter.mint()
