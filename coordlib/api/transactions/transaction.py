"""Transactions over replicated maps, locks, databases and services, with one atomic outcome.

::

    with cluster.transaction(timeout=5) as tx:
        connection = tx.enlist(orders)             # a database, registered with cluster.resource(...)
        connection.execute("insert ...")
        stock["sku-1"] -= 1                        # a replicated map: written by the log entry of the decision

Elsewhere: the commit itself (`coordlib.txn`), new branches (`enlisting`), runs after a conflict (`decorators`), and work in the
background (`coordinator`).
"""

from __future__ import annotations

import asyncio
import functools
import inspect
import logging
import operator
import threading
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from typing import Any, Final, NamedTuple, Self, TypedDict, TypeVar, cast, overload

from coordlib import fork
from coordlib.api.core.base import AsyncBlock, Node, Revision, ask_gen, ensure_running
from coordlib.api.core.blocks import is_context_dropped, watched_exit
from coordlib.api.core.codec import Codec
from coordlib.api.core.guards import Guard, guard_of
from coordlib.api.core.routing import count_gen, once_routable, sender
from coordlib.api.core.turns import Turn
from coordlib.api.core.values import K, V
from coordlib.api.core.write_buffer import Enclosing, WriteBuffer, enclosing, innermost
from coordlib.api.maps.backends import reach_writes_gen
from coordlib.api.maps.counters import AsyncCounter, Counter, _CounterBase
from coordlib.api.maps.map import AsyncMap, Map, _MapBase
from coordlib.api.streams.stream import AsyncStream, Stream, _StreamBase
from coordlib.api.transactions import enlisting
from coordlib.api.transactions.coordinator import Coordinator
from coordlib.api.transactions.locks import TransactionLocks
from coordlib.api.transactions.services import AsyncService, Service, _ServiceBase, service_for
from coordlib.config import milliseconds
from coordlib.errors import (
    CommitTimeout,
    ConditionFailed,
    CoordError,
    FlavourError,
    ForkedError,
    TransactionAborted,
    TransactionOutcomeUnknown,
    UsageError,
)
from coordlib.machine.transactions import NO_DEADLINE, Transactions, TxStatus
from coordlib.ops.request import Do, OpGen, RequestDriver, run
from coordlib.ops.tasks import arun
from coordlib.txn.branches import BranchFailed, Enlistable
from coordlib.txn.commit import abort_gen, commit_gen, leave_to_recovery
from coordlib.txn.gtid import node_tag
from coordlib.txn.outcomes import ALL_OUTCOMES
from coordlib.txn.participants import abandon_branches, next_before_vote
from coordlib.txn.service import RemoteParticipant
from coordlib.txn.transaction import CommitResult, State, TransactionRecord
from coordlib.wire.messages import RequestKind

__all__ = [
    "AsyncTransaction",
    "Options",
    "Outcome",
    "Transaction",
    "TransactionOptions",
    "outcome_gen",
]

T = TypeVar("T")
H = TypeVar("H", bound=_MapBase[Any, Any] | _CounterBase | _ServiceBase | _StreamBase)
C = TypeVar("C")
Hook = Callable[[], Any]
log = logging.getLogger("coordlib")
PROPAGATIONS: Final = ("join", "requires_new")
TIMEOUT_MS_MAX: Final = 600_000


class TransactionOptions(TypedDict, total=False):
    """
    The options of `Cluster.transaction` and `Cluster.transactional`.

    Attributes:
        timeout: Seconds, 5 by default. A transaction that is not decided by then is aborted. For a decorated function it
            covers all runs.
        read_only: If True, writes to maps, counters and streams raise UsageError. It does not restrict databases or services.
        propagation: What to do inside another transaction: "join" it, which is the default, or begin an independent one
            ("requires_new").
    """

    timeout: float
    read_only: bool
    propagation: str


class Options(NamedTuple):
    """`TransactionOptions`, checked."""

    timeout_ms: int
    is_read_only: bool
    propagation: str

    @classmethod
    def of(
        cls, /, timeout: float = 5.0, read_only: bool = False, propagation: str = "join", **unknown: object
    ) -> Options:
        """
        Check the options that the application has given.

        Raises:
            UsageError: An option is unknown, or has an invalid value.
        """
        if unknown:
            raise UsageError(
                f"a transaction has no option {min(unknown)!r}; its options are timeout, read_only and propagation"
            )
        if propagation not in PROPAGATIONS:
            raise UsageError(f"propagation must be 'join' or 'requires_new'; got {propagation!r}")
        return cls(milliseconds(timeout, "timeout", low=1, high=TIMEOUT_MS_MAX), bool(read_only), propagation)


class Outcome:
    """The outcome of a transaction, as `Cluster.outcome` returns it."""

    NONE = "none"  # not decided yet
    COMMITTED = "committed"
    ABORTED = "aborted"
    UNKNOWN = "unknown"  # too long ago


_OUTCOMES: Final = {
    TxStatus.NONE: Outcome.NONE,
    TxStatus.COMMITTED: Outcome.COMMITTED,
    TxStatus.ABORTED: Outcome.ABORTED,
    TxStatus.UNKNOWN: Outcome.UNKNOWN,
}


def outcome_gen(node: Node, gtid: bytes) -> OpGen[str]:
    """The recorded outcome of a transaction. Decides nothing."""
    if type(gtid) is not bytes or len(gtid) != 16:
        raise UsageError(
            f"a gtid is 16 bytes, got {gtid!r}. Log messages show it as 32 digits: use bytes.fromhex(...). Transactions of "
            "replicated state alone have none"
        )
    yield from count_gen(node)
    status, *_ = yield from ask_gen(node, RequestKind.QUERY, Transactions.state.encode(gtid), to=ALL_OUTCOMES)
    return _OUTCOMES[TxStatus(status)]


class _TransactionBase:
    """What `Transaction` and `AsyncTransaction` share. For one thread or task at a time."""

    is_remote = False  # begun by another application, whose call this process serves
    _enclosing: Enclosing | None = None  # its block, from `_begin` on
    _turn: Turn | None = None  # only of a decorated function

    def __init__(self, node: Node, options: Options) -> None:
        self._node = node
        self._options = options
        self._driver: RequestDriver | None = None  # kept, because the cluster may be closed before the end
        self._record: TransactionRecord | None = None
        self._buffer: WriteBuffer | None = None
        self._joined: _TransactionBase | None = None  # the outer transaction that this one has joined
        self._inner_blocks: set[Enclosing] = set()  # that have joined it, and have not ended
        self._is_block = False
        self._naming = threading.RLock()
        self._calling: dict[str, object] = {}  # by service: the call that runs
        self._process = fork.process()
        self._hooks: dict[str, list[Hook]] = {"before_commit": [], "on_commit": [], "on_abort": []}
        self._result: CommitResult | None = None
        self._services: dict[str, RemoteParticipant] = {}
        self._service_numbers: dict[str, int] = {}
        self._notes: dict[Any, Any] = {}
        vars(self)["_finalize"] = tuple  # see `__del__`

    def __repr__(self) -> str:
        return f"<coordlib.{type(self).__name__} {self.state}>"

    @property
    def _coordinator(self) -> Coordinator:
        return self._node.component(Coordinator)

    @property
    def _outermost(self) -> _TransactionBase:
        return self if self._joined is None else self._joined._outermost

    @property
    def gtid(self) -> bytes:
        """Its global id. Empty until a database or a service takes part."""
        if self._joined is not None:
            return self._joined.gtid
        return b"" if self._record is None else self._record.gtid

    @property
    def state(self) -> str:
        """A value of `coordlib.txn.transaction.State`, or "new" before it begins."""
        if self._joined is not None:
            return self._joined.state
        return "new" if self._record is None else self._record.state.value

    @property
    def revision(self) -> Revision:
        """The revision of its changes of replicated state, after the commit. 0 if there are none."""
        result = self._outermost._result
        return Revision(0 if result is None else result.revision)

    @property
    def notes(self) -> dict[Any, Any]:
        """A dict for the application. It lives as long as the transaction. A called service has its own."""
        outermost = self._outermost
        return self._notes if outermost is self else outermost.notes

    def remaining(self) -> float:
        """Seconds until the timeout. A transaction that is not decided by then is aborted."""
        return max(0, self._require_active().expires_ms - self._node.clock()) / 1000

    def _require_active(self) -> TransactionRecord:
        """
        Return its record.

        Raises:
            UsageError: It has not begun, or has ended.
        """
        if self._joined is not None:
            return self._joined._require_active()
        record = self._record
        if self._process is not fork.process():
            raise ForkedError("this transaction belongs to the parent process")
        if record is None:
            raise UsageError("the transaction has not begun: use it in a `with` block")
        if record.state is not State.ACTIVE:
            state = record.state.value
            if record.state is State.ENDED:
                state = "rolled back" if self._outermost._result is None else "committed"
            raise UsageError(f"the transaction has ended ({state}): begin another one")
        return record

    def doom(self, reason: str = "doom() was called") -> None:
        """Make sure that it does not commit: the end of the block raises TransactionAborted."""
        self._require_active().doomed = str(reason) or "doom() was called"

    def _doom_by_inner(self, error: BaseException) -> None:
        """An exception left an inner block. Its work may be half done, so the outer transaction must not commit."""
        self._doom_if_active(f"an inner block raised {type(error).__name__}")

    def _doom_if_active(self, reason: str) -> None:
        with suppress(UsageError):
            record = self._require_active()
            record.doomed = record.doomed or reason

    def guard(self, grant: Guard) -> None:
        """
        Let the decision check this grant, in one step with the commit. (`guard=` of a write does this, too.)

        Every lock in or around the transaction is checked without this, but some only by the clock: see `Cluster.transaction`.
        A guard makes the log decide. So it needs the shard of the maps, and resources that can prepare.
        """
        guard = guard_of(grant, self._node)
        assert guard is not None
        self._open_buffer.use(grant._node)
        self._open_buffer.guard(guard)

    @property
    def _open_buffer(self) -> WriteBuffer:
        if self._joined is not None:
            return self._joined._open_buffer
        buffer = self._buffer
        if buffer is None:
            raise UsageError("the transaction has not begun: use it in a `with` block")
        buffer.check_open()
        return buffer

    @contextmanager
    def savepoint(self) -> Iterator[None]:
        """
        A block that can fail alone. An exception that leaves it undoes its changes of replicated state, drops its hooks,
        and is raised.

        It has no effect on databases: use their own savepoints. If a task outside of it has written meanwhile, the exception
        dooms the transaction, because that work is undone, too.
        """
        buffer = self._open_buffer
        savepoint = buffer.save()
        lists = list(self._outermost._hooks.values())
        counts = [len(items) for items in lists]
        try:
            yield
        except BaseException:
            buffer.restore(savepoint)
            for items, count in zip(lists, counts, strict=True):
                del items[count:]
            if savepoint.has_other_work:
                self._doom_if_active("a savepoint has undone the work of a task that ran beside it")
            raise
        finally:
            buffer.savepoints.discard(savepoint)

    def before_commit(self, hook: Hook) -> None:
        """Called at the end of the outermost block. It may still read and write. If it raises, the transaction aborts."""
        self._add_hook("before_commit", hook)

    def on_commit(self, hook: Hook) -> None:
        """
        Called after the commit, like code behind the block, also if a HeuristicOutcome is raised. What it writes is in no
        transaction, or in an outer one. Its exceptions are only logged.

        After a TransactionOutcomeUnknown neither these hooks nor those of `on_abort` are called.
        """
        self._add_hook("on_commit", hook)

    def on_abort(self, hook: Hook) -> None:
        """Called after a certain abort, for any reason, as `on_commit` is. What it writes is kept."""
        self._add_hook("on_abort", hook)

    def _add_hook(self, when: str, hook: Hook) -> None:
        self._require_active()
        if not callable(hook) or inspect.isgeneratorfunction(hook) or inspect.isasyncgenfunction(hook):
            raise UsageError(f"{when}() takes a function without `yield`, which it calls later; got {hook!r}")
        self._outermost._keep_hook(when, hook)
        cast(WriteBuffer, self._outermost._buffer).note_change()

    def _keep_hook(self, when: str, hook: Hook) -> None:
        self._hooks[when].append(hook)

    def _bind(self, handle: H) -> H:
        """Let a new handle belong to this transaction, in every thread and task."""
        self._require_active()
        handle._within = self._outermost._enclosing
        cast(Enclosing, handle._within).buffer.use(handle._node)
        return handle

    # -- begin

    def _begin(self) -> None:
        """
        Raises:
            UsageError: It has begun before, or no code would be in it.
        """
        if self._record is not None or self._joined is not None:
            raise UsageError("a transaction can begin only once: make a new one")
        found = enclosing(self._node)
        outer: _TransactionBase | None = None if found is None else found.transaction
        if outer is not None and outer._process is not fork.process():
            outer = None  # this is a forked child, and the transaction is the parent's
        propagation = self._options.propagation
        if found is not None and outer is not None and propagation != "requires_new":
            found.buffer.check_open()
            self._joined = outer
            self._enclosing = Enclosing(self._node, found.buffer, outer, innermost())
            outer._inner_blocks.add(self._enclosing)
            self._enclosing.enter()
            del vars(self)["_finalize"]
            return
        other = innermost() if found is None and propagation == "join" else None
        if other is not None and other.transaction is not None:
            other.transaction._check_other_handle()
        if is_context_dropped():
            raise UsageError(
                f"this block begins in a thread of its own, as a plain `def` dependency does. {_OUTSIDE}"
            )
        options = self._options
        buffer = WriteBuffer(self._node, is_read_only=options.is_read_only)
        if self._turn is not None and not options.is_read_only:
            buffer.turn, self._turn.may_wait = self._turn, True
        self._driver = sender(self._node, lambda: buffer.shard)
        buffer.expires_ms = self._node.clock() + options.timeout_ms
        record = TransactionRecord(b"", "", b"\0\0", NO_DEADLINE, buffer.expires_ms)
        buffer.locks = TransactionLocks(self._node, record)
        self._record, self._buffer = record, buffer
        self._enclosing = Enclosing(self._node, buffer, self, innermost())
        self._enclosing.enter()
        del vars(self)["_finalize"]

    def _name_gen(self) -> OpGen[TransactionRecord]:
        """Give it a gtid, by which participants ask for its outcome."""
        record = self._require_active()
        if not record.gtid:
            if self._turn is not None:
                self._turn.may_wait = False  # a participant may lock rows
            gtid, now_ms = yield from self._coordinator.name_gen()
            with self._naming:
                # Another task may have done the same meanwhile. Then use its gtid: participants may know it.
                if not record.gtid:
                    record.node = self._coordinator.process_name
                    record.node_tag = node_tag(record.node)
                    record.deadline_ms = now_ms + max(0, record.expires_ms - self._node.clock())
                    record.gtid = gtid
                    self._coordinator.began(gtid)
        return record

    # -- end

    @property
    def has_ended(self) -> bool:
        return self._record is not None and self._record.state is not State.ACTIVE

    def _has_nothing_to_end(self, error: BaseException | None) -> bool:
        """
        Whether the end of the block has nothing to end.

        Raises:
            ForkedError, UsageError, TransactionAborted: The block would end without an error, but its work cannot commit.
        """
        if self._joined is None and self._process is fork.process() and not self.has_ended:
            return False
        if error is not None and self._joined is not None:
            self._joined._doom_by_inner(error)
        self._leave()
        if error is None and self._enclosing is not None:
            self._enclosing.buffer.check_open()
        return True

    def _watch_block(self) -> Callable[[], None] | None:
        """See `watched_exit`."""
        if self._enclosing is not None:
            return None  # `_begin` refuses the block
        return functools.partial(self._abandon, self._end_soon)

    def _abandon(self, end: Callable[[OpGen[None]], None]) -> None:
        """No code will end the block: an interrupt has hit its beginning or its end, or the application has dropped it."""
        error = UsageError("the block did not reach its end")
        if self._enclosing is not None and not self._has_nothing_to_end(error):
            self._leave()
            end(self._end_gen(error))
            return
        record = self._record
        if record is not None and self.has_ended and self._process is fork.process():
            leave_to_recovery(record, self._coordinator.context)
            self._coordinator.ended(record.gtid)
        self._abandon_locks()

    def _finalize(self) -> None:
        """The application has dropped it without ending it."""
        if self._enclosing is not None and self._process is fork.process():
            log.warning(
                "a transaction was dropped without commit() or rollback(), and is rolled back",
                extra={"event": "transaction.forgotten"},
            )
            self._enclosing.is_forgotten = True
            if self._record is not None:
                abandon_branches(self._record.participants)
            self._abandon(self._end_later)

    # Python ignores the exception of a signal handler in a finalizer. So the usual case must run no Python code there:
    # except between `_begin` and `_leave`, a built-in function that does nothing hides `_finalize`.
    __del__ = property(operator.attrgetter("_finalize"))

    def _end_soon(self, end: OpGen[None]) -> None:
        """Run it for the thread or task of the block, which cannot await it."""
        assert self._record is not None
        abandon_branches(self._record.participants)
        self._end_later(end)

    def _end_later(self, end: OpGen[None]) -> None:
        """Run it in the background. The garbage collector may call this in any thread."""
        self._coordinator.help(end)

    def _check_mine_to_end(self, method: str) -> None:
        """
        Raises:
            UsageError: A `with` block ends it, or another thread or task.
        """
        if self._is_block:
            raise UsageError(
                f"{method}() is for transactions that begin() began: the `with` block commits at its end; raise, or call "
                "doom(), if it must not"
            )
        if not self._is_current():
            raise UsageError(f"{method}() is for the thread or task that began the transaction")

    def _is_current(self) -> bool:
        """Whether the caller is in the context in which it began."""
        found = innermost()
        while found is not None and found.transaction is not self._outermost:
            found = found.outer
        return found is not None

    def _leave(self) -> None:
        """The code after this is no longer inside of the transaction."""
        if self._buffer is not None:
            self._buffer.has_ended = True
        if self._enclosing is not None:
            self._enclosing.leave(self._outermost)
            self._outermost._inner_blocks.discard(self._enclosing)
        vars(self)["_finalize"] = tuple

    def _end_gen(self, error: BaseException | None) -> OpGen[None]:
        """Commit. If the block raised `error`, roll back."""
        try:
            if error is not None:
                yield from self._roll_back_gen()
                return
            try:
                self._check_was_entered()
                ensure_running(self._node)  # it may have been closed meanwhile
                yield from self._before_commit_gen()
                yield from self._commit_gen()
            except GeneratorExit:
                raise
            except BaseException:
                if not self.has_ended:  # it was interrupted before the commit has begun
                    yield from self._roll_back_gen()
                raise
        finally:
            self._leave()
            self._abandon_locks()

    def _abandon_locks(self) -> None:
        if self._buffer is not None and self._process is fork.process():
            self._buffer.locks.abandon()

    def _before_commit_gen(self) -> OpGen[None]:
        """Run the application's last code in the transaction: hooks, and the flushes of an ORM. Each may cause more."""
        record, hooks = self._require_active(), self._hooks["before_commit"]
        while True:
            if hooks:
                yield from self._call_hook_gen(hooks.pop(0))
            elif step := next_before_vote(record.participants, "flush", "seal"):
                self._open_buffer.check_open()  # the database closes the connection at the timeout
                yield step
            else:
                break
            self._open_buffer.check_open()  # the timeout ends a cycle
        if self._inner_blocks:
            self.doom("an inner block has not ended, so its work may be half done")

    def _check_was_entered(self) -> None:
        """
        Raises:
            UsageError: The block did nothing here, and ended in another context: its code was outside.
        """
        assert self._record is not None and self._buffer is not None
        if not (self._record.participants or self._buffer.is_used or self._is_current()):
            raise UsageError(f"this block ended in another thread or task than it began in. {_OUTSIDE}")

    def _commit_gen(self) -> OpGen[None]:
        record, buffer, coordinator = self._record, self._buffer, self._coordinator
        assert record is not None and buffer is not None
        try:
            yield from self._decide_gen(record)
        except BaseException as error:
            if record.state is State.COMMITTED:
                leave_to_recovery(
                    record, coordinator.context
                )  # interrupted before all participants were told
            if not isinstance(error, GeneratorExit):
                yield from self._after_end_gen(record)
            raise
        finally:
            if record.gtid:
                coordinator.ended(record.gtid)
        late: CommitTimeout | None = None
        try:
            names = [write[1] for write in record.change.writes]
            yield from reach_writes_gen(buffer.shard, names, self.revision)
        except CommitTimeout as error:
            late = error
        yield from self._after_end_gen(record)
        if late is not None:
            raise late

    def _decide_gen(self, record: TransactionRecord) -> OpGen[None]:
        buffer, coordinator = self._buffer, self._coordinator
        assert buffer is not None
        try:
            self._leave()  # what a signal handler writes from here on would be lost in it
            record.change = buffer.change(has_branches=bool(record.participants))
            buffer.locks.keep_open_ones()
            record.locks = buffer.locks.held(buffer.shard)
            commit = commit_gen(record, coordinator.context)
            self._result = yield from once_routable(buffer.shard, commit)
        except TransactionOutcomeUnknown:
            coordinator.doubt_time()
            raise
        except TransactionAborted as error:
            if error.reason in ("deadline", ConditionFailed.code) and self._node.clock() < record.expires_ms:
                coordinator.doubt_time()
            if isinstance(error.__cause__, BranchFailed) and (own := error.__cause__.for_caller):
                raise own from own.__cause__
            raise

    def _roll_back_gen(self) -> OpGen[None]:
        record, coordinator = self._record, self._coordinator
        assert record is not None
        try:
            self._leave()  # what a listener or a signal handler writes from here on would be lost in it
            coordinator.count("rolled_back")
            yield from abort_gen(record, coordinator.context)
        except CoordError as failure:
            # It must not hide the exception that left the block.
            log.warning(
                "a transaction's rollback: %s", failure, extra={"event": "transaction.rollback-failed"}
            )
        finally:
            if record.gtid:
                coordinator.ended(record.gtid)
        yield from self._after_end_gen(record)

    def _after_end_gen(self, record: TransactionRecord) -> OpGen[None]:
        """Release the locks, and then call the hooks, which may need them."""
        assert self._buffer is not None
        self._leave()
        try:
            yield from self._buffer.locks.release_gen(is_finished=record.state is State.ENDED)
        except BaseException as error:
            self._abandon_locks()
            if not isinstance(error, GeneratorExit):
                yield from self._call_hooks_gen(record)
            raise
        yield from self._call_hooks_gen(record)

    def _call_hooks_gen(self, record: TransactionRecord) -> OpGen[None]:
        """Call the hooks for the outcome; none if it is not known. They are no longer in the transaction."""
        if record.outcome is not None:
            self._node.count_transaction(is_committed=record.outcome is State.COMMITTED)
            yield from self._run_hooks_gen("on_commit" if record.outcome is State.COMMITTED else "on_abort")
        elif self._hooks["on_commit"] or self._hooks["on_abort"]:
            log.warning(
                "the hooks of a transaction are not called, because its outcome is not known yet",
                extra={"event": "transaction.hook-failed"},
            )

    def _run_hooks_gen(self, when: str) -> OpGen[None]:
        for hook in self._hooks.get(when, ()):
            if self._turn is not None:
                self._turn.end()  # a hook may be slow, or need the turn itself
            try:
                yield from self._call_hook_gen(hook)
            except Exception:
                log.exception(
                    "a %s hook of a transaction failed", when, extra={"event": "transaction.hook-failed"}
                )

    def _call_hook_gen(self, hook: Hook) -> OpGen[None]:
        """Call a hook, and wait for it if it is an `async def`."""
        result = hook()
        if inspect.isawaitable(result):
            yield Do(lambda: None, lambda: result)

    # -- for `async with`

    async def __aenter__(self) -> Self:
        self._begin()
        self._is_block = True
        return self

    @watched_exit
    async def __aexit__(self, kind: object, error: BaseException | None, trace: object) -> None:
        if not self._has_nothing_to_end(error):
            assert self._driver is not None
            await arun(self._driver, self._node.measured(self._end_gen(error)))

    # -- databases

    def _check_other_handle(self) -> None:
        """Raise UsageError if no block of another handle may begin inside of this transaction by default."""

    def _connection_to(self, resource: Any, *, may_enlist: bool) -> Any:
        """For a resource that takes part by itself, as Django does."""
        return enlisting.connection_to(self, resource, may_enlist=may_enlist)

    def _new_branch(self, record: TransactionRecord, resource: Any) -> bytes:
        """Name a new branch in this resource."""
        self._coordinator.check_registered(resource)
        record.check_can_enlist(resource)
        return record.name_branch(resource.tag)


_OUTSIDE: Final = (
    "So its code is not in the transaction, and what it writes to maps would stay after an error. For FastAPI, decorate the "
    "endpoint with @cluster.transactional, or write the dependency as `async def`, with `async with cluster.transaction() as "
    "tx: yield tx`"
)


class Transaction(_TransactionBase):
    """
    A transaction for threads, as a context manager: commits at the end of the block, or rolls back if it raises.

    `async with` does the same without blocking the event loop. It is for an `async def` whose work runs on threads, such as a
    dependency of FastAPI.

    .. versionadded:: 0.1
    """

    def __enter__(self) -> Self:
        self._begin()
        self._is_block = True
        return self

    @watched_exit
    def __exit__(self, kind: object, error: BaseException | None, trace: object) -> None:
        if not self._has_nothing_to_end(error):
            assert self._driver is not None
            run(self._driver, self._node.measured(self._end_gen(error)))

    def map(self, name: str, *, value_type: type[V] | None = None, codec: Codec | None = None) -> Map[K, V]:
        """The replicated map `name`, as this transaction sees it, in every thread and task. Only one may use it at a time."""
        return self._bind(Map(self._node, name, codec, value_type))

    def counter(self, name: str) -> Counter:
        """The replicated counter `name`. See `map`."""
        return self._bind(Counter(self._node, name))

    def stream(self, name: str) -> Stream:
        """The event stream `name`. See `map`."""
        return self._bind(Stream(self._node, name))

    @overload
    def service(self, service: str, /) -> Service: ...

    @overload
    def service(self, service: Callable[..., T], /, *, name: str | None = None) -> T: ...

    def service(self, service: Any, /, *, name: str | None = None) -> Any:
        """A service, called in this transaction. See `Cluster.service` and `map`."""
        return service_for(lambda name: self._bind(Service(self._node, name)), service, name)

    def _end_soon(self, end: OpGen[None]) -> None:
        assert self._driver is not None
        run(self._driver, end)

    def _call_hook_gen(self, hook: Hook) -> OpGen[None]:
        result = yield Do(hook)  # with `async with`, on a thread: it may block
        if inspect.iscoroutine(result):
            result.close()
            raise FlavourError(
                "a hook of a plain transaction returned a coroutine, which has not run: use an AsyncCluster"
            )

    def _keep_hook(self, when: str, hook: Hook) -> None:
        if inspect.iscoroutinefunction(hook):
            raise FlavourError(
                f"a {when} hook of a plain transaction is a plain function; got an `async def`"
            )
        super()._keep_hook(when, hook)

    def begin(self) -> Self:
        """
        Begin it without a `with` block; end it by `commit` or `rollback`, in the same thread.

        Until then the thread is in it. After the timeout, each call of the thread raises TransactionAborted. If the application
        drops this object instead, the transaction is rolled back, and the thread's next call raises UsageError.
        """
        self._begin()
        return self

    def commit(self) -> None:
        """
        As at the end of a block, with the same exceptions. If it had joined another one, that one commits.

        Raises:
            UsageError: It was not begun by `begin`, has ended, or was begun in another thread.
        """
        self._outermost._require_active()
        self._check_mine_to_end("commit")
        self.__exit__(None, None, None)

    def rollback(self) -> None:
        """As at the end of a block that raises; nothing if it has ended. Raises as `commit` does."""
        if self.state == State.ACTIVE.value:
            self._check_mine_to_end("rollback")
            self.__exit__(UsageError, UsageError("rollback() was called"), None)

    @overload
    def enlist(self, resource: object, *, using: C) -> C: ...

    @overload
    def enlist(self, resource: Enlistable[C, Any]) -> C: ...

    @overload
    def enlist(self, resource: object) -> Any: ...

    def enlist(self, resource: Any, *, using: Any = ...) -> Any:
        """
        Let a registered resource take part. Returns the connection to use until the transaction ends. For `SQLAlchemy`
        it is the session. A second call returns the same one.

        Args:
            resource: A resource given to `Cluster.resource`, or your own `coordlib.txn.branches.Branch`.
            using: Your own connection or session, which is in no transaction. By default the resource makes one.

        Raises:
            UsageError: It is not registered.
            ResourceNotTwoPhase: It would combine a resource that cannot prepare, such as SQLite, with something else.
            NoQuorum: The cluster did not answer; nothing was begun.
            Exception: Raised by the database driver: it cannot connect.
        """
        return enlisting.enlist(self, resource, using)


class AsyncTransaction(_TransactionBase, AsyncBlock):
    """
    `Transaction` for tasks. If its task is cancelled before the decision, it is rolled back. Later it keeps its outcome.

    .. versionadded:: 0.1
    """

    def _begin(self) -> None:
        self._loop = asyncio.get_running_loop()
        super()._begin()

    def map(
        self, name: str, *, value_type: type[V] | None = None, codec: Codec | None = None
    ) -> AsyncMap[K, V]:
        """See `Transaction.map`."""
        return self._bind(AsyncMap(self._node, name, codec, value_type))

    def counter(self, name: str) -> AsyncCounter:
        """See `Transaction.counter`."""
        return self._bind(AsyncCounter(self._node, name))

    def stream(self, name: str) -> AsyncStream:
        """See `Transaction.stream`."""
        return self._bind(AsyncStream(self._node, name))

    @overload
    def service(self, service: str, /) -> AsyncService: ...

    @overload
    def service(self, service: Callable[..., T], /, *, name: str | None = None) -> T: ...

    def service(self, service: Any, /, *, name: str | None = None) -> Any:
        """See `Transaction.service`."""
        return service_for(lambda name: self._bind(AsyncService(self._node, name)), service, name)

    async def begin(self) -> Self:
        """See `Transaction.begin`."""
        self._begin()
        return self

    async def commit(self) -> None:
        """See `Transaction.commit`."""
        self._outermost._require_active()
        self._check_mine_to_end("commit")
        await self.__aexit__(None, None, None)

    async def rollback(self) -> None:
        """See `Transaction.rollback`."""
        if self.state == State.ACTIVE.value:
            self._check_mine_to_end("rollback")
            await self.__aexit__(UsageError, UsageError("rollback() was called"), None)

    def _end_later(self, end: OpGen[None]) -> None:
        try:
            self._loop.call_soon_threadsafe(self._end_in_task, end)
        except RuntimeError:  # the loop was closed
            super()._end_later(end)

    def _end_in_task(self, end: OpGen[None]) -> None:
        # In a task: asynchronous connections belong to this event loop.
        assert self._driver is not None
        self._coordinator.keep_task(asyncio.ensure_future(arun(self._driver, end)))

    @overload
    async def enlist(self, resource: object, *, using: C) -> C: ...

    @overload
    async def enlist(self, resource: Enlistable[Any, C]) -> C: ...

    @overload
    async def enlist(self, resource: object) -> Any: ...

    async def enlist(self, resource: Any, *, using: Any = ...) -> Any:
        """See `Transaction.enlist`. For a resource with an asynchronous driver, it returns the asynchronous connection."""
        return await enlisting.aenlist(self, resource, using)
