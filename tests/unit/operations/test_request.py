"""How operations run on threads, in tasks and in the background."""

from __future__ import annotations

import asyncio
import threading
from collections.abc import Callable
from queue import SimpleQueue
from typing import Any

import pytest

import coordlib
from coordlib.errors import ClusterClosed, CommitTimeout, NoQuorum
from coordlib.node.loop import monotonic_ms
from coordlib.operations import parallel
from coordlib.operations.request import (
    FOREVER_MS,
    Do,
    Failure,
    Join,
    OpGen,
    Pause,
    Request,
    Success,
    Together,
    run,
    start,
    wake_all,
)
from coordlib.operations.tasks import arun
from coordlib.wire.messages import RequestKind


class Scripted:
    """A node that keeps requests until the test answers them."""

    def __init__(self) -> None:
        self.requests: list[Request] = []
        self.clock = monotonic_ms

    def submit(self, request: Request) -> None:
        self.requests.append(request)

    def answer(self, reply: bytes | coordlib.CoordError) -> None:
        request = self.requests.pop(0)
        if isinstance(reply, bytes):
            request.reply = reply
        else:
            request.error = reply
        wake_all([request])


@pytest.fixture
def engine() -> Scripted:
    return Scripted()


def ask(body: bytes) -> Request:
    return Request(RequestKind.COMMAND, body, FOREVER_MS)


def test_a_background_operation_gets_replies_and_errors(engine: Scripted) -> None:
    """`start` returns before the operation has ended."""
    seen: list[Any] = []

    def operation() -> OpGen[None]:
        seen.append((yield ask(b"1")))
        try:
            yield ask(b"2")
        except CommitTimeout as error:
            seen.append(error)
        seen.append("end")

    start(engine, operation())
    assert seen == []
    assert engine.requests[0].is_detached
    engine.answer(b"one")
    assert seen == [b"one"]
    error = CommitTimeout("too late")
    engine.answer(error)
    assert seen == [b"one", error, "end"]
    assert engine.requests == []


def test_a_background_operation_gets_the_error_of_a_stopped_node() -> None:
    """The operation gets `ClusterClosed` even if the node stopped before the first request."""
    heard: list[BaseException] = []

    def operation() -> OpGen[None]:
        try:
            yield ask(b"")
        except ClusterClosed as error:
            heard.append(error)

    cluster = coordlib.local()
    cluster.start()
    engine = cluster._node.driver
    cluster.close()
    start(engine, operation())
    assert len(heard) == 1


def join(waiting: SimpleQueue[Request], deadline_ms: int) -> OpGen[str]:
    step = Join(waiting.put, deadline_ms)
    try:
        yield step
    except NoQuorum:
        return "no answer"
    return "answered"


def test_a_thread_joins_the_request_of_another(engine: Scripted) -> None:
    """A joined request is not sent again. The wait ends with the request, or at the deadline."""
    waiting: SimpleQueue[Request] = SimpleQueue()
    results: list[str] = []
    thread = threading.Thread(target=lambda: results.append(run(engine, join(waiting, monotonic_ms() + 60_000))))
    thread.start()
    request = waiting.get(timeout=30)
    request.reply = b""
    wake_all([request])
    thread.join()
    assert results == ["answered"]
    assert run(engine, join(waiting, monotonic_ms())) == "no answer"
    assert engine.requests == []


def test_a_task_joins_the_request_of_another(engine: Scripted) -> None:
    """A task that joins a request does not block the event loop."""

    async def check() -> None:
        waiting: SimpleQueue[Request] = SimpleQueue()
        task = asyncio.create_task(arun(engine, join(waiting, monotonic_ms() + 60_000)))
        while waiting.empty():
            await asyncio.sleep(0)
        request = waiting.get()
        request.reply = b""
        wake_all([request])
        assert await task == "answered"
        assert await arun(engine, join(waiting, monotonic_ms())) == "no answer"

    asyncio.run(check())
    assert engine.requests == []


def pausing(seen: list[str]) -> OpGen[str]:
    try:
        yield Pause(0.001)
    except BaseException as error:
        seen.append(type(error).__name__)
        yield Request(RequestKind.COMMAND, b"", FOREVER_MS, is_detached=True)
        raise
    return "went on"


def test_a_pause_ends_by_itself(engine: Scripted) -> None:
    """A pause ends on a thread and in a task, and sends nothing."""
    assert run(engine, pausing([])) == "went on"
    assert asyncio.run(arun(engine, pausing([]))) == "went on"
    assert engine.requests == []


def test_an_interrupted_pause_lets_the_operation_clean_up(engine: Scripted, monkeypatch: pytest.MonkeyPatch) -> None:
    """Ctrl-C or a cancellation reaches the operation first and is raised when its clean-up has ended."""
    seen: list[str] = []

    def interrupted(seconds: float) -> None:
        raise KeyboardInterrupt

    monkeypatch.setattr("coordlib.operations.request.time.sleep", interrupted)
    with pytest.raises(KeyboardInterrupt):
        run(engine, pausing(seen))

    async def cancelled() -> None:
        task = asyncio.create_task(arun(engine, pausing(seen)))
        await asyncio.sleep(0)
        task.cancel()
        with pytest.raises(asyncio.CancelledError):
            await task

    asyncio.run(cancelled())
    assert seen == ["KeyboardInterrupt", "CancelledError"]
    assert [request.is_detached for request in engine.requests] == [True, True]


class Answering(Scripted):
    """A node that answers at once with the body in capitals, and refuses "bad"."""

    def submit(self, request: Request) -> None:
        super().submit(request)
        if not request.is_detached:
            self.answer(NoQuorum("no") if request.body == b"bad" else request.body.upper())


def several(operations: list[Any]) -> OpGen[list[Any]]:
    outcomes: list[Any] = yield Together(operations)
    return outcomes


def boom() -> None:
    raise ValueError("boom")


def on(engine: Scripted, how: str, operation: OpGen[Any]) -> Any:
    if how == "thread":
        return run(engine, operation)
    return asyncio.run(arun(engine, operation))


HOWS = pytest.mark.parametrize("how", ["thread", "task"])


@HOWS
def test_together_returns_all_outcomes_in_order(how: str) -> None:
    """`Together` returns the outcomes of requests and of I/O in order, failures included."""
    outcomes = on(Answering(), how, several([ask(b"a"), Do(lambda: 7), ask(b"bad"), Do(boom), Do(threading.get_ident)]))
    assert [outcomes[0], outcomes[1]] == [Success(b"A"), Success(7)]
    assert isinstance(outcomes[2], Failure)
    assert isinstance(outcomes[2].error, NoQuorum)
    assert isinstance(outcomes[3], Failure)
    assert isinstance(outcomes[3].error, ValueError)
    assert outcomes[4].value != threading.get_ident()
    assert on(Answering(), how, several([])) == []


@HOWS
def test_several_run_at_the_same_time(how: str) -> None:
    """The steps wait for each other, so they would never end one after the other."""
    barrier = threading.Barrier(3)
    outcomes = on(Answering(), how, several([Do(lambda: barrier.wait(30)) for _ in range(3)]))
    assert sorted(outcome.value for outcome in outcomes) == [0, 1, 2]


@HOWS
def test_a_single_do_returns_or_raises(how: str) -> None:
    """`Do` returns its result or raises its exception inside of the operation."""

    def operation() -> OpGen[list[Any]]:
        seen: list[Any] = [(yield Do(lambda: 5))]
        try:
            yield Do(boom)
        except ValueError as error:
            seen.append(str(error))
        return seen

    assert on(Answering(), how, operation()) == [5, "boom"]


def test_a_task_prefers_the_coroutine() -> None:
    """A task runs the coroutine of a `Do` if it has one, and otherwise a thread."""

    async def here() -> str:
        return "coroutine"

    do = Do(lambda: "thread", here)
    assert on(Answering(), "task", several([do])) == [Success("coroutine")]
    assert on(Answering(), "thread", several([do])) == [Success("thread")]


def test_an_interrupt_waits_for_running_steps(engine: Scripted) -> None:
    """The clean-up begins when all steps have ended, so no connection is in use."""
    seen: list[str] = []
    has_begun, may_end = threading.Event(), threading.Event()

    def other() -> None:
        has_begun.set()
        may_end.wait(30)
        seen.append("ended")

    def interrupted() -> None:
        has_begun.wait(30)
        may_end.set()
        raise KeyboardInterrupt

    def operation() -> OpGen[None]:
        try:
            yield Together([Do(interrupted), Do(other)])
        except KeyboardInterrupt:
            seen.append((yield Do(lambda: "cleaned")))
            raise

    with pytest.raises(KeyboardInterrupt):
        run(engine, operation())
    assert seen == ["ended", "cleaned"]


def test_an_interrupt_at_the_beginning_waits_for_steps_that_have_begun(
    engine: Scripted, monkeypatch: pytest.MonkeyPatch
) -> None:
    """A rollback must not overtake the vote that was begun before it."""
    pool, has_begun, interrupted, ended = parallel._pool.get(), threading.Event(), threading.Event(), []
    begin = pool.submit

    def work() -> None:
        has_begun.set()
        interrupted.wait(30)
        ended.append(1)

    def submit(work: Callable[[], None]) -> None:
        if has_begun.is_set():
            interrupted.set()
            raise KeyboardInterrupt
        begin(work)
        has_begun.wait(30)

    monkeypatch.setattr(pool, "submit", submit)

    def operation() -> OpGen[Any]:
        return (yield Together([Do(lambda: None), Do(work), Do(work)]))

    with pytest.raises(KeyboardInterrupt):
        run(engine, operation())
    assert ended == [1]


def test_a_cancelled_task_waits_for_threads_and_cancels_coroutines(engine: Scripted) -> None:
    """Threads and coroutines have ended when the operation gets the cancellation."""
    seen: list[str] = []
    has_begun, may_end = threading.Event(), threading.Event()

    def thread() -> None:
        has_begun.set()
        may_end.wait(30)
        seen.append("thread")

    async def coroutine() -> None:
        try:
            await asyncio.Event().wait()
        finally:
            seen.append("coroutine")
            may_end.set()

    def operation() -> OpGen[None]:
        try:
            yield Together([Do(thread), Do(boom, coroutine), ask(b"")])
        except asyncio.CancelledError:
            seen.append((yield Do(lambda: "cleaned")))
            raise

    async def check() -> None:
        task = asyncio.create_task(arun(engine, operation()))
        while not has_begun.is_set():
            await asyncio.sleep(0)
        task.cancel()
        with pytest.raises(asyncio.CancelledError):
            await task

    asyncio.run(check())
    assert seen == ["coroutine", "thread", "cleaned"]


def test_together_gives_up_requests_to_a_stalled_node(engine: Scripted) -> None:
    """A request past its deadline ends without the node: a command may have taken effect, a query has not."""
    late = Request(RequestKind.COMMAND, b"", monotonic_ms())
    (outcome,) = run(engine, several([late]))
    assert isinstance(outcome.error, CommitTimeout)
    (outcome,) = asyncio.run(arun(engine, several([Request(RequestKind.QUERY, b"", monotonic_ms())])))
    assert isinstance(outcome.error, NoQuorum)
