"""Tests of how operations run on threads, in tasks and in the background."""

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


class ScriptedNode:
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
def node() -> ScriptedNode:
    return ScriptedNode()


def ask(body: bytes) -> Request:
    return Request(RequestKind.COMMAND, body, FOREVER_MS)


def test_a_background_operation_gets_replies_and_errors(node: ScriptedNode) -> None:
    seen: list[Any] = []

    def operation() -> OpGen[None]:
        seen.append((yield ask(b"1")))
        try:
            yield ask(b"2")
        except CommitTimeout as error:
            seen.append(error)
        seen.append("end")

    start(node, operation())
    assert seen == []
    assert node.requests[0].is_detached
    node.answer(b"one")
    assert seen == [b"one"]
    error = CommitTimeout("too late")
    node.answer(error)
    assert seen == [b"one", error, "end"]
    assert node.requests == []


def test_a_background_operation_gets_the_error_of_a_stopped_node() -> None:
    errors: list[BaseException] = []

    def operation() -> OpGen[None]:
        try:
            yield ask(b"")
        except ClusterClosed as error:
            errors.append(error)

    cluster = coordlib.local()
    cluster.start()
    node = cluster._node.driver
    cluster.close()
    start(node, operation())
    assert len(errors) == 1


def join(waiting: SimpleQueue[Request], deadline_ms: int) -> OpGen[str]:
    step = Join(waiting.put, deadline_ms)
    try:
        yield step
    except NoQuorum:
        return "no answer"
    return "answered"


def test_a_thread_keeps_waiting_when_the_node_extends_its_deadline(node: ScriptedNode) -> None:
    request = Request(RequestKind.QUERY, b"", deadline_ms=0)

    def extend_and_then_answer() -> int:
        if request.deadline_ms:
            node.answer(b"late")
        request.deadline_ms = 1
        return 0

    def operation() -> OpGen[bytes]:
        return (yield request)

    node.clock = extend_and_then_answer
    assert run(node, operation()) == b"late"


def test_a_thread_can_wait_for_the_request_of_another_caller(node: ScriptedNode) -> None:
    waiting: SimpleQueue[Request] = SimpleQueue()
    results: list[str] = []
    thread = threading.Thread(target=lambda: results.append(run(node, join(waiting, monotonic_ms() + 60_000))))
    thread.start()
    request = waiting.get(timeout=30)
    request.reply = b""
    wake_all([request])
    thread.join()
    assert results == ["answered"]
    assert run(node, join(waiting, monotonic_ms())) == "no answer"
    assert node.requests == []


def test_a_task_can_wait_for_the_request_of_another_caller(node: ScriptedNode) -> None:
    async def check() -> None:
        waiting: SimpleQueue[Request] = SimpleQueue()
        task = asyncio.create_task(arun(node, join(waiting, monotonic_ms() + 60_000)))
        while waiting.empty():
            await asyncio.sleep(0)
        request = waiting.get()
        request.reply = b""
        wake_all([request])
        assert await task == "answered"
        assert await arun(node, join(waiting, monotonic_ms())) == "no answer"

    asyncio.run(check())
    assert node.requests == []


def pausing(seen: list[str]) -> OpGen[str]:
    try:
        yield Pause(0.001)
    except BaseException as error:
        seen.append(type(error).__name__)
        yield Request(RequestKind.COMMAND, b"", FOREVER_MS, is_detached=True)
        raise
    return "resumed"


def test_a_pause_resumes_without_sending_a_request(node: ScriptedNode) -> None:
    assert run(node, pausing([])) == "resumed"
    assert asyncio.run(arun(node, pausing([]))) == "resumed"
    assert node.requests == []


def test_an_interrupted_pause_lets_the_operation_clean_up(node: ScriptedNode, monkeypatch: pytest.MonkeyPatch) -> None:
    seen: list[str] = []

    def interrupted(seconds: float) -> None:
        raise KeyboardInterrupt

    monkeypatch.setattr("coordlib.operations.request.time.sleep", interrupted)
    with pytest.raises(KeyboardInterrupt):
        run(node, pausing(seen))

    async def cancelled() -> None:
        task = asyncio.create_task(arun(node, pausing(seen)))
        await asyncio.sleep(0)
        task.cancel()
        with pytest.raises(asyncio.CancelledError):
            await task

    asyncio.run(cancelled())
    assert seen == ["KeyboardInterrupt", "CancelledError"]
    assert [request.is_detached for request in node.requests] == [True, True]


class EchoNode(ScriptedNode):
    """A node that immediately replies with the request body in upper case, or with an error if the body is "bad"."""

    def submit(self, request: Request) -> None:
        super().submit(request)
        if not request.is_detached:
            self.answer(NoQuorum("no") if request.body == b"bad" else request.body.upper())


def together(operations: list[Any]) -> OpGen[list[Any]]:
    outcomes: list[Any] = yield Together(operations)
    return outcomes


def boom() -> None:
    raise ValueError("boom")


def run_in(node: ScriptedNode, how: str, operation: OpGen[Any]) -> Any:
    if how == "thread":
        return run(node, operation)
    return asyncio.run(arun(node, operation))


in_thread_and_task = pytest.mark.parametrize("how", ["thread", "task"])


@in_thread_and_task
def test_together_returns_all_outcomes_in_order(how: str) -> None:
    outcomes = run_in(
        EchoNode(), how, together([ask(b"a"), Do(lambda: 7), ask(b"bad"), Do(boom), Do(threading.get_ident)])
    )
    assert [outcomes[0], outcomes[1]] == [Success(b"A"), Success(7)]
    assert isinstance(outcomes[2], Failure)
    assert isinstance(outcomes[2].error, NoQuorum)
    assert isinstance(outcomes[3], Failure)
    assert isinstance(outcomes[3].error, ValueError)
    assert outcomes[4].value != threading.get_ident()
    assert run_in(EchoNode(), how, together([])) == []


@in_thread_and_task
def test_together_runs_its_steps_concurrently(how: str) -> None:
    # The steps meet at a barrier, so they cannot succeed if they run one after another.
    barrier = threading.Barrier(3)
    outcomes = run_in(EchoNode(), how, together([Do(lambda: barrier.wait(30)) for _ in range(3)]))
    assert sorted(outcome.value for outcome in outcomes) == [0, 1, 2]


@in_thread_and_task
def test_a_do_step_passes_its_result_or_error_to_the_operation(how: str) -> None:
    def operation() -> OpGen[list[Any]]:
        seen: list[Any] = [(yield Do(lambda: 5))]
        try:
            yield Do(boom)
        except ValueError as error:
            seen.append(str(error))
        return seen

    assert run_in(EchoNode(), how, operation()) == [5, "boom"]


def test_a_task_prefers_the_coroutine_of_a_do_step() -> None:
    async def here() -> str:
        return "coroutine"

    do = Do(lambda: "thread", here)
    assert run_in(EchoNode(), "task", together([do])) == [Success("coroutine")]
    assert run_in(EchoNode(), "thread", together([do])) == [Success("thread")]


def test_an_interrupt_waits_for_running_steps(node: ScriptedNode) -> None:
    """Clean-up must not begin while another step may still be using a connection."""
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
        run(node, operation())
    assert seen == ["ended", "cleaned"]


def test_an_interrupt_while_starting_steps_waits_for_those_already_running(
    node: ScriptedNode, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Clean-up must wait for running steps. Otherwise a transaction could be rolled back while it is being prepared."""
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
        run(node, operation())
    assert ended == [1]


def test_a_cancelled_task_waits_for_threads_and_cancels_coroutines(node: ScriptedNode) -> None:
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
        task = asyncio.create_task(arun(node, operation()))
        while not has_begun.is_set():
            await asyncio.sleep(0)
        task.cancel()
        with pytest.raises(asyncio.CancelledError):
            await task

    asyncio.run(check())
    assert seen == ["coroutine", "thread", "cleaned"]


def test_together_times_out_requests_to_a_stalled_node(node: ScriptedNode) -> None:
    """A command raises `CommitTimeout` because it may have taken effect, while a query raises `NoQuorum`."""
    late = Request(RequestKind.COMMAND, b"", monotonic_ms())
    (outcome,) = run(node, together([late]))
    assert isinstance(outcome.error, CommitTimeout)
    (outcome,) = asyncio.run(arun(node, together([Request(RequestKind.QUERY, b"", monotonic_ms())])))
    assert isinstance(outcome.error, NoQuorum)
