"""Tests of how a lock handles session changes, process pauses and interrupts. A stub plays the cluster."""

from __future__ import annotations

import asyncio
import threading
from contextlib import nullcontext
from typing import Any, cast

import pytest

from coordlib.api.activities import Activities
from coordlib.api.locks.acquisition import Acquisition
from coordlib.api.locks.async_lock import AsyncLock
from coordlib.api.locks.grants import cancel_task
from coordlib.api.locks.holds import Hold
from coordlib.api.locks.lock import LOST_HOLDS_MAX, Lock
from coordlib.api.locks.spec import lock_spec
from coordlib.cbor import encode
from coordlib.errors import CommitTimeout, ForkedError, LockLost, NoQuorum, SessionExpired
from coordlib.machine.locks import Locks
from coordlib.operations.instruments import Instruments
from coordlib.operations.request import FOREVER_MS, OpGen, Pause, Request, SessionState, SessionView
from coordlib.operations.special_requests import Expiry

LEASE_MS = 10_000
GRANTED, QUEUED, REFUSED = (True, 7, 0), (False, 0, 1), (False, 0, 0)


class ScriptedLockNode:
    """
    A stub node that answers each request with the next item of `script`.

    A tuple is sent as the reply, and an exception is raised in the caller. A function is called with the node as its
    argument, and must return a tuple or an exception.
    """

    shard_count = 1
    request_timeout_ms = 5000

    def __init__(self, *script: Any, **options: Any) -> None:
        self.script, self.now = list(script), 0
        self.view = SessionView(LEASE_MS)
        self.view.state, self.view.valid_until_ms = SessionState.CONNECTED, LEASE_MS
        self.activities = Activities(self.clock)
        self.instruments = Instruments()
        self.asked: list[Request] = []
        self.background: list[Request] = []
        self.submit = self.background.append
        self.spec = lock_spec(cast(Any, self), "a", **options)
        self.lock = Lock(self.spec)

    def clock(self) -> int:
        return self.now

    def run(self, operation: OpGen[Any], *names: str) -> Any:
        answer: Any = None
        while True:
            try:
                step = operation.throw(answer) if isinstance(answer, BaseException) else operation.send(answer)
            except StopIteration as end:
                return end.value
            answer = self._answer(step)

    async def arun(self, operation: OpGen[Any], *names: str) -> Any:
        return self.run(operation)

    def _answer(self, step: Any) -> Any:
        if isinstance(step, Pause):
            self.now += round(step.seconds * 1000)
        elif step.is_detached:
            self.submit(step)
        else:
            self.asked.append(step)
            step.view, step.sequence = self.view, step.sequence or len(self.asked)
            answer = self.script.pop(0)
            answer = answer(self) if callable(answer) else answer
            step.reply = None if isinstance(answer, BaseException) else encode((0, *answer))
            return step.reply or answer
        return None

    def acquire(self) -> Acquisition:
        grant = self.lock.acquire()
        assert grant is not None
        return cast(Acquisition, grant._acquisition)

    def set_session_state(self, state: SessionState) -> None:
        self.view.state = state
        for grant in list(self.view.grants.values()):
            grant.session_changed(state)

    def pause(self) -> None:
        """Simulate a process pause in which the lease expires without the node thread noticing."""
        self.now += LEASE_MS


def test_a_grant_is_lost_when_its_lease_expires_during_a_process_pause() -> None:
    node = ScriptedLockNode(GRANTED, ttl=60)
    acquisition = node.acquire()
    node.pause()
    assert (acquisition.state, acquisition.lost, acquisition.remaining()) == ("lost", True, 0)
    for use in (acquisition.ensure_held, acquisition.extend, acquisition.fence):
        with pytest.raises(LockLost, match="could not reach the cluster"):
            use()


@pytest.mark.parametrize(
    ("state", "words"),
    [
        (SessionState.LOST, "could not reach"),
        (SessionState.CLOSED, "was closed"),
        (SessionState.INHERITED, "parent process"),
    ],
)
def test_a_grant_is_lost_with_its_session_and_sends_no_release(state: SessionState, words: str) -> None:
    node = ScriptedLockNode(GRANTED)
    acquisition = node.acquire()
    node.view.state = state
    assert acquisition.remaining() == 0
    with pytest.raises(LockLost, match=words):
        acquisition.ensure_held()
    with pytest.raises(ForkedError if state is SessionState.INHERITED else LockLost):
        node.lock.release(wait=False)
    assert node.background == []


def test_a_forked_child_cannot_release_its_parents_lock() -> None:
    node = ScriptedLockNode(GRANTED)
    node.acquire()
    node.view.state = SessionState.INHERITED
    with pytest.raises(ForkedError):
        node.lock.release()


@pytest.mark.parametrize(
    ("state", "shown", "events"),
    [
        (SessionState.CONNECTED, "held", []),
        (SessionState.SUSPENDED, "suspended", ["lock.suspended"]),
        (SessionState.LOST, "lost", ["lock.lost"]),
        (SessionState.CLOSED, "lost", []),
    ],
)
def test_a_grant_reflects_and_logs_the_state_of_its_session(
    state: SessionState, shown: str, events: list[str], caplog: pytest.LogCaptureFixture
) -> None:
    node = ScriptedLockNode(GRANTED)
    acquisition = node.acquire()
    node.set_session_state(state)
    assert (acquisition.state, [vars(record)["event"] for record in caplog.records]) == (shown, events)


def test_a_released_grant_is_never_lost(caplog: pytest.LogCaptureFixture) -> None:
    """A background thread may report a lost session just after the lock was released. The report must be ignored."""
    node = ScriptedLockNode(GRANTED)
    acquisition = node.acquire()
    node.lock.release(wait=False)
    assert acquisition.remaining() == 0
    acquisition.broken()
    acquisition.session_changed(SessionState.SUSPENDED)
    acquisition.session_changed(SessionState.LOST)
    cancel_task(acquisition.grant)
    assert (acquisition.lost, caplog.records, node.view.grants) == (False, [], {})


def test_a_broken_grant_is_logged_once_and_cannot_fence_or_release(caplog: pytest.LogCaptureFixture) -> None:
    node = ScriptedLockNode(GRANTED, ("held",))
    acquisition = node.acquire()
    for _ in range(2):
        acquisition.broken()
    assert (acquisition.remaining(), caplog.text.count("it was broken")) == (0, 1)
    # The release must raise even though the scripted reply says that the lock was still held.
    for use in (acquisition.fence, node.lock.release):
        with pytest.raises(LockLost):
            use()


@pytest.mark.parametrize(
    ("action", "error"),
    [(ScriptedLockNode.pause, SessionExpired), (lambda node: node.view.notices.update({1: (7, True)}), LockLost)],
    ids=["pause", "break"],
)
def test_a_grant_that_is_lost_before_acquire_returns_is_released(action: Any, error: type[Exception]) -> None:
    node = ScriptedLockNode(lambda node: action(node) or GRANTED)
    with pytest.raises(error, match="lost before this process could use it"):
        node.lock.acquire(timeout=1)
    assert (node.lock.grant, node.view.grants, len(node.background)) == (None, {}, 1)


@pytest.mark.parametrize(
    ("script", "error"),
    [
        ([("none", 0, 0)], LockLost),
        ([lambda node: node.pause() or NoQuorum("late"), NoQuorum("cut off")], CommitTimeout),
        ([NoQuorum("late"), asyncio.CancelledError()], asyncio.CancelledError),
    ],
)
def test_a_wait_can_end_without_a_grant_or_a_confirmed_withdrawal(script: list[Any], error: type[Exception]) -> None:
    node = ScriptedLockNode(QUEUED, *script)
    with pytest.raises(error):
        node.lock.acquire(timeout=1)
    assert bool(node.background) == (error is not LockLost)


@pytest.mark.parametrize(
    ("blocking", "timeout", "within"), [(True, -1, 3), (True, None, None), (True, 1, 1), (False, None, 0)]
)
def test_only_a_timeout_of_minus_one_selects_the_default_of_the_lock(blocking: bool, timeout: Any, within: Any) -> None:
    assert ScriptedLockNode(timeout=3).lock._timeout_of(blocking, timeout) == within


def test_a_cancel_just_before_the_wait_still_aborts_the_acquisition() -> None:
    node = ScriptedLockNode(lambda node: node.lock.cancel() or QUEUED, NoQuorum("late"), ("queued",))
    assert node.lock.acquire() is None
    assert (node.asked[1].deadline_ms, node.background) == (0, [])


def test_a_refused_acquisition_has_no_ttl() -> None:
    node = ScriptedLockNode(REFUSED, ttl=1)
    assert node.lock.acquire(blocking=False) is None
    assert [cast(Expiry, each).hold_until(0) for each in node.background] == [FOREVER_MS]


@pytest.mark.parametrize("is_extended_first", [True, False])
def test_a_grant_is_extended_or_released_but_not_both(is_extended_first: bool) -> None:
    """
    A call to `extend` can race with the automatic release of a lock whose TTL is expiring.

    If `extend` wins, the lock must stay held. If the release wins, `extend` must raise `LockLost`.
    """
    node = ScriptedLockNode(GRANTED, ttl=1)
    acquisition, expiry = node.acquire(), cast(Expiry, node.background[0])
    node.now = 999
    if is_extended_first:
        acquisition.extend()
    is_released = expiry.hold_until(1000) <= 1000
    assert (is_released, acquisition.lost) == (not is_extended_first, not is_extended_first)
    with pytest.raises(LockLost) if is_released else nullcontext():
        acquisition.extend()


@pytest.mark.parametrize("end", ["released", "broken", "timed out"])
def test_a_ttl_counts_only_while_the_lock_is_held(end: str) -> None:
    def wait(node: ScriptedLockNode) -> Any:
        node.asked[1].reply = node.asked[0].reply  # the node thread may check before the wait has begun
        cast(Expiry, node.background[0]).hold_until(0)
        node.now = 5000
        return NoQuorum("late") if end == "timed out" else ("held", 7, 0)

    node = ScriptedLockNode(QUEUED, wait, ("held",), ttl=1)
    if grant := node.lock.acquire(timeout=5):
        assert grant.remaining() == 1
        node.lock.release() if end == "released" else cast(Acquisition, grant._acquisition).broken()
    assert cast(Expiry, node.background[0]).hold_until(node.now) == FOREVER_MS


@pytest.mark.parametrize("state", [SessionState.SUSPENDED, SessionState.LOST])
def test_a_release_without_an_answer_is_retried_unless_the_session_is_lost(state: SessionState) -> None:
    node = ScriptedLockNode(GRANTED, lambda node: node.set_session_state(state) or NoQuorum("cut off"))
    node.acquire()
    with pytest.raises(LockLost) if state is SessionState.LOST else nullcontext():
        node.lock.release()
    assert len(node.background) == (state is SessionState.SUSPENDED)


def test_a_forced_break_does_not_wait_for_the_holder() -> None:
    node = ScriptedLockNode((True, 7))
    assert node.lock.break_(force=True)
    assert node.asked[0].body == Locks.seize.encode(b"a")


@pytest.mark.parametrize(
    ("action", "error"), [("", LockLost), ("cancel", asyncio.CancelledError), ("release", None), ("fail", KeyError)]
)
def test_cancel_task_spares_a_task_that_has_released_and_keeps_another_cancellation(action: str, error: Any) -> None:
    async def hold() -> None:
        lock, task = AsyncLock(ScriptedLockNode(GRANTED).spec), asyncio.current_task()
        async with lock as grant:
            cast(Acquisition, grant._acquisition).broken()
            cancel_task(grant)
            if action == "cancel" and task:
                task.cancel()
            if action == "release":
                cast(Acquisition, grant._acquisition).holds[0].abandon()
            try:
                await asyncio.sleep(0)
            finally:
                if action == "fail":
                    raise KeyError

    with pytest.raises(error) if error else nullcontext():
        asyncio.run(hold())


def test_cancel_task_raises_lock_lost_even_if_the_lock_was_only_suspended() -> None:
    async def hold() -> None:
        async with AsyncLock(ScriptedLockNode(GRANTED).spec) as grant:
            cancel_task(grant)
            await asyncio.sleep(0)

    with pytest.raises(LockLost, match="cancel_task stopped the block"):
        asyncio.run(hold())


def test_cancel_task_raises_lock_lost_if_it_interrupts_the_clean_up_after_a_suspension() -> None:
    async def hold() -> None:
        async with AsyncLock(ScriptedLockNode(GRANTED).spec) as grant:
            cancel_task(grant)
            try:
                await asyncio.sleep(0)
            finally:
                cast(Acquisition, grant._acquisition).broken()
                cancel_task(grant)
                await asyncio.sleep(0)

    with pytest.raises(LockLost):
        asyncio.run(hold())


def test_cancel_task_keeps_the_cancellation_of_a_task_that_takes_a_lock_to_clean_up() -> None:
    """A worker that retries on `LockLost` would otherwise survive its shutdown."""

    async def hold() -> None:
        task = asyncio.current_task()
        assert task is not None
        task.cancel()
        try:
            await asyncio.sleep(0)
        finally:
            async with AsyncLock(ScriptedLockNode(GRANTED).spec) as grant:
                cast(Acquisition, grant._acquisition).broken()
                cancel_task(grant)
                await asyncio.sleep(0)

    with pytest.raises(asyncio.CancelledError):
        asyncio.run(hold())


def test_a_lost_lock_does_not_hide_a_cancellation_that_it_has_not_caused() -> None:
    async def hold() -> None:
        async with AsyncLock(ScriptedLockNode(GRANTED, ("none",)).spec) as grant:
            cast(Acquisition, grant._acquisition).broken()
            raise asyncio.CancelledError

    with pytest.raises(asyncio.CancelledError):
        asyncio.run(hold())


@pytest.mark.parametrize(("step", "is_block"), [("retain", False), ("drop", False), ("drop", True)])
def test_an_interrupt_between_two_steps_leaves_no_lock_behind(
    step: str, is_block: bool, monkeypatch: pytest.MonkeyPatch
) -> None:
    def interrupt(*arguments: Any) -> None:
        monkeypatch.undo()
        raise KeyboardInterrupt

    node = ScriptedLockNode(GRANTED, ("held",))
    monkeypatch.setattr(Acquisition, step, interrupt)
    with pytest.raises(KeyboardInterrupt), node.lock if is_block else nullcontext(node.acquire()):
        if not is_block:
            node.lock.release()
    assert (node.view.grants, node.lock.grant) == ({}, None)
    assert node.background[0].body == Locks.release.encode(b"a", 1)


def test_an_interrupted_block_leaves_the_grant_to_its_other_holds() -> None:
    node = ScriptedLockNode(GRANTED)
    acquisition = node.acquire()
    inner = Hold(node.lock, threading.current_thread(), acquisition, is_block=True)
    inner.begin(acquisition)
    inner.abandon()
    assert (acquisition.state, node.background) == ("held", [])


def test_a_lost_lock_does_not_hide_the_error_of_its_block() -> None:
    with pytest.raises(KeyError), ScriptedLockNode(GRANTED, ("none",)).lock:
        raise KeyError


def test_a_lock_forgets_old_grants_that_were_lost_and_never_released() -> None:
    node = ScriptedLockNode(*[GRANTED] * 2 * LOST_HOLDS_MAX)
    while node.script:
        node.acquire().broken()
    assert len(node.lock._holds) == LOST_HOLDS_MAX + 1
