"""
Requests, the operations that yield them, and the runner that executes operations in a thread.

Requests are carried out by the node thread. The same request object travels from the caller to that thread and back::

    operation ──yields──▶ runner ──sets `wake`, submits──▶ node ──sets `reply` or `error`, wakes──▶ runner ──▶ operation

`run` is the runner for a thread, and `start` runs an operation in the background. `tasks.arun` is the runner for
asyncio, and the simulator has its own. Further kinds of request are in `special_requests`.
"""

from __future__ import annotations

import threading
import time
from collections.abc import Awaitable, Callable, Generator, Iterable, Sequence
from enum import IntEnum
from typing import TYPE_CHECKING, Any, Final, NamedTuple, Protocol, TypeAlias, TypeVar, cast

from coordlib.errors import CallTimeout, CommitTimeout, CoordError, NoQuorum
from coordlib.operations.parallel import Stages, do_all
from coordlib.system.threads import check_may_wait
from coordlib.wire.messages import RequestKind

if TYPE_CHECKING:
    from asyncio import AbstractEventLoop
    from types import GeneratorType


__all__ = [
    "FOREVER_MS",
    "GRACE_SECONDS",
    "SESSION_ENDED",
    "AllShards",
    "Destination",
    "Do",
    "Failure",
    "GrantListener",
    "Interruption",
    "Join",
    "OpGen",
    "Pause",
    "Request",
    "RequestDriver",
    "SessionListener",
    "SessionState",
    "SessionView",
    "Step",
    "StepResult",
    "Success",
    "Together",
    "run",
    "start",
    "wake_all",
]

T = TypeVar("T")

FOREVER_MS: Final = 1 << 62
"""The deadline of a request that never times out."""

GRACE_SECONDS: Final = 0.25
"""How long a caller waits beyond its deadline for the node to complete a request, before it gives up."""


# --- sessions -------------------------------------------------------------------------------------------


class SessionState(IntEnum):
    """
    The stages in the life cycle of a session. It can be valid only while it is CONNECTED or SUSPENDED.

    The order matters: `state >= LOST` means that the session has ended for this process.
    """

    OPENING = 0
    CONNECTED = 1
    SUSPENDED = 2  # the client is out of contact with the leader, but the session may still be alive
    LOST = 3  # the session has expired, or may have
    CLOSED = 4
    INHERITED = 5  # this is a forked child, and the session belongs to its parent


# Cached because looking up enum members is slow.
_ALIVE: Final = (SessionState.CONNECTED, SessionState.SUSPENDED)

SESSION_ENDED: Final = (SessionState.LOST, SessionState.CLOSED, SessionState.INHERITED)
"""The states in which this process can no longer use a session, and so has lost the locks that it held in it."""


class GrantListener(Protocol):
    """
    The callbacks through which a lock's holder learns that the lock may be lost.

    They run in the node thread, and must not block or raise.
    """

    def session_changed(self, state: SessionState) -> None:
        """React to a state change of the session that holds the lock."""

    def broken(self) -> None:
        """
        Handle the lock being forcibly broken, by marking it as lost and releasing it.

        May be called more than once.
        """


class SessionView:
    """
    The state of a session, which the node thread writes and other threads read.

    Attributes:
        owner: The name of the client, which the cluster reports as the owner of this session's locks.
        valid_until_ms: The time, on the node's clock, until which the session is guaranteed to be alive. It never
            decreases.
        grants: The locks held in this session, by the sequence of the command that acquired them. Any thread may add or
            remove one, so iterate over a copy.
        notices: What the leader has last announced about each lock request, as sequence -> (fencing token, whether the
            lock was broken). Notices are stored because one can arrive before the caller has added itself to `grants`.
        commits, aborts: The number of transactions since the last keep-alive, which reports them to the leader.
    """

    __slots__ = (
        "aborts",
        "commits",
        "grants",
        "notices",
        "owner",
        "session_id",
        "state",
        "ttl_ms",
        "valid_until_ms",
    )

    def __init__(self, ttl_ms: int, owner: str = "") -> None:
        self.session_id = 0
        self.owner = owner
        self.ttl_ms = ttl_ms
        self.valid_until_ms = 0
        self.state = SessionState.OPENING
        self.grants: dict[int, GrantListener] = {}
        self.notices: dict[int, tuple[int, bool]] = {}
        self.commits = 0
        self.aborts = 0

    def is_valid(self, now_ms: int) -> bool:
        return self.state in _ALIVE and now_ms < self.valid_until_ms


SessionListener: TypeAlias = Callable[[SessionView, SessionState], None]
"""A callback that runs in the node thread when the session's state changes. It must not block or raise."""


# --- requests -------------------------------------------------------------------------------------------


class AllShards(NamedTuple):
    """
    A request destination that sends the request to every shard and merges the replies into one.

    Attributes:
        merge: A function that combines the replies of the shards, given in shard order, into the fields of one reply.
        is_final: A function that returns True if one shard's reply makes the other replies unnecessary.
    """

    merge: Callable[[list[Any]], list[Any]]
    is_final: Callable[[list[Any]], bool] | None = None


Destination: TypeAlias = int | AllShards | None
"""A request's target in a sharded cluster: a shard index, all shards, or None for the requesting object's own shard."""


class Request:
    """
    A command, query or service call that the application sends through its node. An operation may only yield it once.

    A command is identified by its session and its sequence. A call goes to a service in another application.

    Args:
        kind: A `RequestKind`.
        body: The encoded command, query or call.
        deadline_ms: The time at which the request times out, on the node's clock.
        sequence: What the request waits for, which depends on `kind`:

            * WAIT: the sequence of the command to wait for.
            * LOCAL_QUERY: the log index that the member must have applied before it answers.
            * FLUSH: the number of the write to an eventual map that must be durable, or 0 for none.
        view: The only session in which the request may be sent. By default, a command uses the current session.
        is_detached: If True, no caller waits for the request and it has no deadline. It is retransmitted until it is
            answered or its session expires.
        target: For a CALL, the session of the callee.
        to: The destination shard, used by `api.routing.Router`. It is ignored in a cluster without shards.

    Attributes:
        reply, error: The outcome. The node sets exactly one of them, once.
        sequence, view: For a command, the node sets these when it sends the command, and they then identify it.
        wake: Called when the request completes, in `loop` if that is set and in the node thread otherwise. It is None
            if no caller is waiting.
        is_cancelled: Set by the caller of a CALL when it stops waiting. The node no longer sends such a call.
    """

    __slots__ = (
        "attempts",
        "body",
        "deadline_ms",
        "error",
        "is_cancelled",
        "is_detached",
        "is_queued",
        "kind",
        "loop",
        "refusals",
        "reply",
        "request_id",
        "resend_ms",
        "sent_ms",
        "sequence",
        "target",
        "to",
        "view",
        "wake",
        "was_in_doubt",
    )

    def __init__(
        self,
        kind: int,
        body: bytes,
        deadline_ms: int = FOREVER_MS,
        *,
        sequence: int = 0,
        view: SessionView | None = None,
        is_detached: bool = False,
        target: int = 0,
        to: Destination = None,
    ) -> None:
        self.kind = kind
        self.body = body
        self.deadline_ms = deadline_ms
        self.sequence = sequence
        self.view = view
        self.is_detached = is_detached
        self.target = target
        self.to = to
        self.reply: bytes | None = None
        self.error: CoordError | None = None
        self.wake: Callable[[], object] | None = None
        self.loop: AbstractEventLoop | None = None
        self.is_cancelled = False
        # Bookkeeping that only the node uses.
        self.request_id = 0  # matches the reply to the request
        self.attempts = 0  # how often it has been sent
        self.is_queued = False  # it is waiting to be sent, or sent again
        self.sent_ms = 0  # when it was first sent
        self.refusals = 0  # attempts that were answered with `Overloaded` or IN_DOUBT
        self.was_in_doubt = False  # it has been answered with IN_DOUBT, which extends its deadline once
        self.resend_ms = 0  # when to send it again if there is no reply

    def give_up(self) -> CoordError:
        """
        Return the error to raise when the node thread has not completed this request by its deadline.

        The node thread is stalled and may still send the request, so the outcome of a command or a call is unknown.
        """
        if self.kind in (RequestKind.COMMAND, RequestKind.FLUSH):
            return CommitTimeout(
                "the node did not answer in time: the request may have taken effect", request_id=self.request_id
            )
        if self.kind == RequestKind.CALL:
            return CallTimeout(
                "the node did not answer in time: the call may have been delivered", request_id=self.request_id
            )
        return NoQuorum("the node did not answer in time; nothing was changed")


class Interruption(Request):
    """
    A background request that makes another request, `query`, return early. The effect depends on the kind of `query`:

    * A local query receives an empty reply.
    * A QUERY or a WAIT completes as if its deadline had passed, even if it is submitted after the interruption.
    * A cancelled CALL gives up its place in the queue.
    """

    __slots__ = ("query",)

    def __init__(self, query: Request) -> None:
        # The kind determines which part of the node receives the interruption. It must be the part that has `query`.
        is_remote = query.kind in (RequestKind.QUERY, RequestKind.WAIT, RequestKind.CALL)
        kind = query.kind if is_remote else RequestKind.LOCAL_QUERY
        super().__init__(kind, b"", is_detached=True, to=query.to)
        self.query = query


class Join(Request):
    """
    A step that waits for another operation's request, and is never sent to the cluster itself.

    The runner calls `add` with this step. That callback must arrange for the step's `reply` or `error` to be set, and
    for its caller to be woken. If the deadline passes first, NoQuorum is raised in the operation.
    """

    __slots__ = ("add",)

    def __init__(self, add: Callable[[Request], None], deadline_ms: int) -> None:
        super().__init__(RequestKind.QUERY, b"", deadline_ms)
        self.add = add


def wake_all(requests: Iterable[Request]) -> None:
    """
    Wake the callers of completed requests.

    Each event loop is woken only once, however many of its tasks are waiting.
    """
    by_loop: dict[AbstractEventLoop, list[Callable[[], object]]] = {}
    for request in requests:
        wake = request.wake
        if wake is None:
            continue
        if request.loop is None:  # the caller is a thread, not an asyncio task
            wake()
        else:
            by_loop.setdefault(request.loop, []).append(wake)
    for loop, wakes in by_loop.items():
        try:
            loop.call_soon_threadsafe(_call_all, wakes)
        except RuntimeError:
            pass  # the loop was closed, with all its tasks


def _call_all(wakes: list[Callable[[], object]]) -> None:
    for wake in wakes:
        wake()


# --- other steps ----------------------------------------------------------------------------------------


class Pause(NamedTuple):
    """A step that suspends the operation for a positive number of seconds."""

    seconds: float


class Do:
    """
    A step that performs application I/O, such as a database call, and sends the result back to the operation.

    Args:
        run: The blocking implementation. It must finish eventually, because even an interrupted caller waits for it.
        arun: An optional coroutine implementation, which is cancelled together with the calling task.
        stages: Returns a generator implementation (see `Stages`) if there is one, which can run concurrently with other
            steps without a thread of its own.
    """

    __slots__ = ("arun", "run", "stages")

    def __init__(
        self,
        run: Callable[[], Any],
        arun: Callable[[], Awaitable[Any]] | None = None,
        stages: Callable[[], Stages | None] | None = None,
    ) -> None:
        self.run = run
        self.arun = arun
        self.stages = stages


class Together:
    """
    A step that runs several steps concurrently.

    When all of them have finished, the operation receives a list with a `Success` or `Failure` for each, in the given
    order. The steps must not include detached requests, pauses or another Together.
    """

    __slots__ = ("steps",)

    def __init__(self, steps: Sequence[Request | Do]) -> None:
        self.steps = steps


class Success(NamedTuple):
    """The return value of a step that succeeded, as reported by `Together`."""

    value: Any


class Failure(NamedTuple):
    """The exception raised by a step that failed, as reported by `Together`."""

    error: Exception


StepResult: TypeAlias = Success | Failure
Step: TypeAlias = Request | Pause | Do | Together
OpGen: TypeAlias = Generator[Step, Any, T]
"""
An operation: a generator of steps that can be run by either a thread or an asyncio task.

An operation is responsible for its own clean-up. If the caller is interrupted or cancelled, the exception is thrown
into the generator. After that, it may only yield detached requests, or a `Do` or `Together` that is certain to finish.
"""


# --- runners ----------------------------------------------------------------------------------------------


class RequestDriver(Protocol):
    """The part of a running node's interface that is needed to submit requests."""

    def clock(self) -> int: ...

    def submit(self, request: Request) -> None: ...


def run(driver: RequestDriver, operation: OpGen[T]) -> T:
    """Run an operation to completion in the calling thread, and return its result."""
    # `resume(result)` continues the operation: with `send` after a step has succeeded, or `throw` after it has failed.
    resume: Callable[[Any], Step] = operation.send
    result: Any = None
    while True:
        try:
            while True:  # inside the `try`, so that an interrupt between two steps also reaches the operation
                step = resume(result)
                result = None  # an exception kept here would form a reference cycle with this frame, via its traceback
                if isinstance(step, Request) and not step.is_detached:
                    result = _wait_for_reply(driver, step, _submit(driver, step))
                else:
                    result = _perform_step(driver, step)
                resume = operation.send
        except BaseException as error:
            if cast("GeneratorType[Step, Any, T]", operation).gi_suspended:
                # The operation is still at its `yield`, so the step failed or was interrupted. The operation cleans
                # up, and usually raises the error again.
                resume = operation.throw
                result = error
                continue
            # Otherwise the operation itself has returned or raised.
            result = None
            if isinstance(error, StopIteration):
                returned: T = error.value
                return returned
            raise


def _perform_step(driver: RequestDriver, step: Step) -> Any:
    """Execute any step other than a request that waits for a reply, and return the step's result."""
    if isinstance(step, Request):  # it is detached, so there is no reply to wait for
        driver.submit(step)
        return b""
    if isinstance(step, Do):
        return step.run()
    if isinstance(step, Pause):
        check_may_wait()
        time.sleep(step.seconds)
        return None
    return _perform_together(driver, step.steps)


def _submit(driver: RequestDriver, request: Request) -> threading.Lock:
    """Submit a request, and return a held lock that is released when the request completes."""
    check_may_wait()
    # An Event costs five times as much as a bare lock, and this is on the path of every operation.
    completion = threading.Lock()
    completion.acquire()
    request.wake = completion.release
    if isinstance(request, Join):
        request.add(request)
    else:
        driver.submit(request)
    return completion


def _wait_for_reply(driver: RequestDriver, request: Request, completion: threading.Lock) -> bytes:
    """
    Block until `request` completes, and return its reply.

    Raises:
        CoordError: The request failed, or its deadline passed while the node thread was stalled.
    """
    # Most requests complete during this first, short wait, which does not need to read the clock.
    timeout_seconds = GRACE_SECONDS
    while not completion.acquire(timeout=timeout_seconds):
        # The node thread may have extended the deadline in the meantime.
        left_seconds = (request.deadline_ms - driver.clock()) / 1000 + GRACE_SECONDS
        if left_seconds <= 0:
            raise request.give_up()
        timeout_seconds = min(left_seconds, threading.TIMEOUT_MAX)
    if request.error is not None:
        raise request.error
    return request.reply or b""


def _perform_together(driver: RequestDriver, steps: Sequence[Request | Do]) -> list[StepResult]:
    """Submit the requests among `steps`, run the `Do` steps in the meantime, and return all outcomes in order."""
    # These dictionaries are keyed by the position in `steps`.
    outcomes: dict[int, StepResult] = {}
    requests: dict[int, tuple[Request, threading.Lock]] = {}
    io_steps: dict[int, Do] = {}
    for position, step in enumerate(steps):
        if isinstance(step, Do):
            io_steps[position] = step
        else:
            requests[position] = step, _submit(driver, step)

    if len(io_steps) == 1:  # there is nothing to interleave it with
        position, step = io_steps.popitem()
        try:
            outcomes[position] = Success(step.run())
        except Exception as error:
            outcomes[position] = Failure(error)
    elif io_steps:
        calls: dict[int, Callable[[], Any] | Stages] = {}
        for position, step in io_steps.items():
            stages = None if step.stages is None else step.stages()
            calls[position] = stages or step.run
        for position, (value, failure) in do_all(calls).items():
            outcomes[position] = Success(value) if failure is None else Failure(failure)

    for position, (request, completion) in requests.items():
        try:
            outcomes[position] = Success(_wait_for_reply(driver, request, completion))
        except CoordError as error:
            outcomes[position] = Failure(error)
    return [outcomes[position] for position in range(len(steps))]


def start(driver: RequestDriver, operation: OpGen[None]) -> None:
    """
    Run an operation in the background, returning as soon as its first request has been submitted.

    The operation is resumed wherever its requests complete, which is usually in the node thread. It must therefore
    neither block nor raise, because that would stop the node. It may only yield requests, which are retransmitted
    until they are answered, their deadline passes or their session expires.
    """
    request: Request | None = None

    def resume() -> None:
        nonlocal request
        try:
            if request is None:  # the first call
                step = next(operation)
            elif request.error is not None:
                step = operation.throw(request.error)
            else:
                step = operation.send(request.reply or b"")
        except StopIteration:
            return
        assert isinstance(step, Request)
        request = step
        request.is_detached = True
        request.wake = resume
        driver.submit(request)

    resume()
