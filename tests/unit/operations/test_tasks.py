"""Check that asyncio tasks wait for their requests without blocking or leaking the event loop."""

from __future__ import annotations

import asyncio
import gc
import inspect
import weakref
from collections.abc import Callable

import pytest

from coordlib.errors import CommitTimeout, NoQuorum
from coordlib.node.loop import monotonic_ms
from coordlib.operations import tasks
from coordlib.operations.request import OpGen, Request, Together, wake_all
from coordlib.operations.tasks import arun
from coordlib.wire.messages import RequestKind


class Node:
    """A stub node that passes each request to the given function."""

    def __init__(self, submit: Callable[[Request], None]) -> None:
        self.clock = monotonic_ms
        self.submit = submit


def ask() -> OpGen[bytes]:
    reply: bytes = yield Request(RequestKind.QUERY, b"", 0)
    return reply


def answer(request: Request) -> None:
    request.reply = b"answer"
    wake_all([request])


def stall(request: Request) -> None:
    pass


@pytest.mark.parametrize("submit", [answer, stall])
def test_a_closed_event_loop_is_freed(submit: Callable[[Request], None], monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(tasks, "WATCH_SECONDS", 0.0)
    node = Node(submit)

    async def use() -> weakref.ref[asyncio.AbstractEventLoop]:
        if submit is stall:
            with pytest.raises(NoQuorum, match="did not answer"):
                await arun(node, ask())
        else:
            assert await arun(node, ask()) == b"answer"
        return weakref.ref(asyncio.get_running_loop())

    loop = asyncio.run(use())
    gc.collect()
    assert loop() is None


def test_an_event_loop_is_woken_once_for_all_its_tasks(monkeypatch: pytest.MonkeyPatch) -> None:
    """Each wake-up is a system call, which costs more than the rest of a request."""
    submitted: list[Request] = []
    wakes = 0

    async def use() -> None:
        nonlocal wakes
        loop = asyncio.get_running_loop()
        waiting = [asyncio.create_task(arun(Node(submitted.append), ask())) for _ in range(3)]
        while len(submitted) < 3:
            await asyncio.sleep(0)
        call_soon = loop.call_soon_threadsafe

        def counted(*arguments: object) -> object:
            nonlocal wakes
            wakes += 1
            return call_soon(*arguments)  # type: ignore[arg-type]

        monkeypatch.setattr(loop, "call_soon_threadsafe", counted)
        for request in submitted:
            request.reply = b"answer"
        wake_all(submitted)
        assert await asyncio.gather(*waiting) == [b"answer"] * 3

    asyncio.run(use())
    assert wakes == 1


def test_a_flush_that_the_node_does_not_answer_is_indeterminate(monkeypatch: pytest.MonkeyPatch) -> None:
    """The writes may still reach a disk after the flush has timed out."""
    monkeypatch.setattr(tasks, "WATCH_SECONDS", 0.0)

    def flush() -> OpGen[None]:
        yield Request(RequestKind.FLUSH, b"", 0)

    with pytest.raises(CommitTimeout):
        asyncio.run(arun(Node(stall), flush()))


def test_a_coroutine_for_a_closed_loop_is_refused_and_closed() -> None:
    loop, coroutine = asyncio.new_event_loop(), asyncio.sleep(0)
    loop.close()
    with pytest.raises(RuntimeError, match="closed"):
        tasks.wait_in_loop(coroutine, loop)
    assert inspect.getcoroutinestate(coroutine) == inspect.CORO_CLOSED


def test_a_destroyed_operation_cleans_up_only_with_requests_that_need_no_reply() -> None:
    sent: list[Request] = []

    def acquire() -> OpGen[None]:
        try:
            yield Request(RequestKind.COMMAND, b"acquire", monotonic_ms() + 60_000)
        except asyncio.CancelledError:
            yield Request(RequestKind.COMMAND, b"release", 0, is_detached=True)
            yield Request(RequestKind.QUERY, b"confirm", 0)

    async def destroy() -> None:
        coroutine = arun(Node(sent.append), acquire())
        coroutine.send(None)
        coroutine.close()

    asyncio.run(destroy())
    assert [request.body for request in sent] == [b"acquire", b"release"]


def test_a_pending_cancellation_is_delivered_at_a_phase_without_steps() -> None:
    """A transaction whose callees have all voted would otherwise commit although its task had been cancelled."""
    sent: list[Request] = []

    def commit_gen() -> OpGen[bytes]:
        yield Together([])
        return (yield from ask())

    async def use() -> None:
        task = asyncio.current_task()
        assert task is not None
        task.cancel()
        await arun(Node(sent.append), commit_gen())

    with pytest.raises(asyncio.CancelledError):
        asyncio.run(use())
    assert sent == []
