"""`@cluster.transactional`: run a function in a transaction, and again after a conflict, until its timeout is over."""

from __future__ import annotations

import functools
from collections.abc import Awaitable, Callable
from typing import Any, Final, NamedTuple, ParamSpec, TypeVar, cast

from coordlib.api.core.base import Node
from coordlib.api.core.decorators import check_function, check_result
from coordlib.api.core.turns import Turn
from coordlib.api.core.write_buffer import innermost
from coordlib.api.transactions.coordinator import Coordinator
from coordlib.api.transactions.locks import Wanted
from coordlib.api.transactions.transaction import AsyncTransaction, Options, Transaction, _TransactionBase
from coordlib.backoff import backoff
from coordlib.errors import (
    DefiniteError,
    FlavourError,
    TransactionAborted,
    UsageError,
    VoteMissing,
)
from coordlib.machine.commands import Part
from coordlib.ops.request import OpGen, Pause, RequestDriver, run
from coordlib.ops.tasks import arun

__all__ = ["Retries", "atransactional", "transactional"]

P = ParamSpec("P")
T = TypeVar("T")
X = TypeVar("X", bound=_TransactionBase)
BACK_OFF_MS: Final = 1
BACK_OFF_MS_MAX: Final = 100
UNWRITTEN_MAX: Final = 1024
_EXAMPLE: Final = "@cluster.transactional or @cluster.transactional(timeout=5)"


class Retries(NamedTuple):
    """How often a decorated function runs again after conflicts. None: until its timeout."""

    node: Node
    limit: int | None

    @classmethod
    def of(cls, node: Node, limit: int | None) -> Retries:
        if limit is not None and (type(limit) is not int or limit < 0):
            raise UsageError(f"retries is None or a whole number from 0 on; got {limit!r}")
        return cls(node, limit)


class _Function:
    """
    What all calls of a decorated function share.

    Attributes:
        subject: Of conflicts whose cause is not known, such as those of a database. See `turns`.
        unwritten: Subjects that it did not change in its last turn: it only read them, or it raised. Its calls do not queue
            up when they read these. They do not conflict with each other, and their queue might never end.
    """

    def __init__(self, function: Callable[..., Any], retries: Retries, options: Options) -> None:
        self.node, self.limit = retries
        self.options = options
        self.subject: Part = tuple(getattr(function, name, "") for name in ("__module__", "__qualname__"))
        self.unwritten: set[Part] = set()


class _Call:
    """One call of a decorated function, with all its runs."""

    def __init__(self, function: _Function) -> None:
        self._function = function
        self._node = node = function.node
        self._transaction: _TransactionBase | None = None  # of the last run
        self._expires_ms = 0
        self._conflict: Exception | None = None  # of the last run that had one
        self._retries = self._pauses = 0
        self._wanted: Wanted = {}
        self._turn: Turn | None = None
        if innermost() is None:  # an outer transaction may have the turn, or what its holder needs
            self._turn = Turn(node, function.options.timeout_ms, function.unwritten)
            self._turn.may_restart = function.limit is None

    def next_run(self, kind: Callable[[Node, Options], X]) -> X:
        """The transaction for the next run. It has the time that is left."""
        options = self._function.options
        if self._transaction is not None:
            options = options._replace(timeout_ms=self._expires_ms - self._node.clock())
        self._transaction = transaction = kind(self._node, options)
        transaction._turn = self._turn
        return transaction

    def first_steps(self) -> list[tuple[Node, OpGen[None]]]:
        """For a run that has begun: the operations that take the locks of earlier runs, in order, and their nodes."""
        assert self._transaction is not None
        buffer = self._transaction._buffer
        if buffer is None:
            return []  # it has joined an outer one
        locks = buffer.locks
        locks.wanted, locks.may_run_again = self._wanted, self._retries != self._function.limit
        wanted = [self._wanted[key] for key in sorted(self._wanted)]
        return [(lock._node, locks.take_first_gen(lock, timeout, buffer)) for lock, timeout in wanted]

    def may_run_again(self, error: Exception) -> bool:
        """
        Whether another run can help after this error.

        Raises:
            Exception: The conflict of an earlier run, which is why this one had too little time.
        """
        record = None if self._transaction is None else self._transaction._record
        if record is None:
            return False  # it has not begun; or it has joined an outer one, which must run again as a whole
        if record.missing_vote:  # a second run could do the callee's work twice
            if isinstance(error, DefiniteError):
                raise VoteMissing.of(record.missing_vote, record.gtid) from error
            return False
        if (
            self._conflict is not None
            and isinstance(error, TransactionAborted)
            and error.reason == "deadline"
        ):
            raise self._conflict
        if self._retries == self._function.limit or not self._node.component(Coordinator).is_conflict(error):
            return False
        self._conflict, self._expires_ms = error, self._expires_ms or record.expires_ms
        self._retries += 1
        return self._node.clock() < self._expires_ms

    @property
    def driver(self) -> RequestDriver:
        """For `wait_gen`: it reaches the shard of the last run."""
        assert self._transaction is not None and self._transaction._driver is not None
        return self._transaction._driver

    def wait_gen(self) -> OpGen[None]:
        """
        Wait until the next run has its turn.

        Raises:
            Exception: The last conflict, if the timeout is over.
        """
        assert self._transaction is not None and self._conflict is not None
        buffer, record = self._transaction._buffer, self._transaction._record
        assert buffer is not None and record is not None
        if buffer.locks.has_conflict:
            return  # it waits for its locks instead
        subject = buffer.subject_of_conflict(record.failed_condition) or self._function.subject
        if self._turn is None or not (yield from self._turn.take_gen(buffer.shard, subject)):
            # The other writer takes no turns. Do not load the cluster with runs in vain.
            pause_ms = backoff(self._pauses, BACK_OFF_MS, BACK_OFF_MS_MAX)
            self._pauses += 1
            yield Pause(max(1, min(pause_ms, self._expires_ms - self._node.clock())) / 1000)
        if self._node.clock() >= self._expires_ms:
            raise self._conflict

    def end(self) -> None:
        """Pass the turn on. Idempotent."""
        turn, unwritten = self._turn, self._function.unwritten
        self._conflict = None  # its traceback refers to this object
        if turn is None or not turn.subjects:
            return
        turn.end()
        assert self._transaction is not None
        buffer, is_committed = self._transaction._buffer, self._transaction._result is not None
        if len(unwritten) >= UNWRITTEN_MAX:
            unwritten.clear()
        for subject in turn.subjects:
            if is_committed and buffer is not None and buffer.has_written(subject):
                unwritten.discard(subject)
            else:
                unwritten.add(subject)


def transactional(function: Callable[P, T], retries: Retries, options: Options) -> Callable[P, T]:
    """Wrap a function to run in a transaction, and again after a conflict."""
    if check_function(function, _EXAMPLE):
        raise FlavourError(f"{function!r} is an `async def`: use an AsyncCluster to decorate coroutines")
    shared = _Function(function, retries, options)

    @functools.wraps(function)
    def wrapper(*args: P.args, **kwargs: P.kwargs) -> T:
        call = _Call(shared)
        try:
            while True:
                try:
                    with call.next_run(Transaction):
                        for node, step in call.first_steps():
                            node.run(step)
                        result = check_result(function, function(*args, **kwargs))
                    call.end()  # an interrupt may hit this one or the one below, but not both
                    return result
                except Exception as error:
                    if not call.may_run_again(error):
                        raise
                run(call.driver, call.wait_gen())
        finally:
            call.end()

    return wrapper


def atransactional(function: Callable[P, T], retries: Retries, options: Options) -> Callable[P, T]:
    """`transactional`, for tasks."""
    check_function(function, _EXAMPLE, needs_async=True)
    shared = _Function(function, retries, options)

    @functools.wraps(function)
    async def wrapper(*args: P.args, **kwargs: P.kwargs) -> Any:
        call = _Call(shared)
        try:
            while True:
                try:
                    async with call.next_run(AsyncTransaction):
                        for node, step in call.first_steps():
                            await node.arun(step)
                        return check_result(function, await cast(Awaitable[Any], function(*args, **kwargs)))
                except Exception as error:
                    if not call.may_run_again(error):
                        raise
                await arun(call.driver, call.wait_gen())
        finally:
            call.end()

    return cast(Callable[P, T], wrapper)
