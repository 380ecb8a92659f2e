"""
The life cycle of a transaction block: the steps that `Transaction` takes on entering and leaving a `with` statement.

::

    NEW ──▶ IN_BLOCK (`with`) or BEGUN (`begin()`) ──▶ ENDING ──▶ ENDED

These steps are the same for the three kinds of block, and what differs is left to a `Finisher`. The block of an
initiator begins a transaction and commits it. The block of a callee joins another process's transaction, and votes
on whether it can commit. A *nested* block joins an enclosing block, and does neither.

The blocks of one transaction share a `Scope`, which holds its state in this process. Code finds the scope through a
context variable, so a block has to end in the context that it began in. A scope is *inherited* in a forked child, which
must leave the transaction to its parent.

A block normally ends in `Lifecycle.end_gen`. There are two other ways, which leave the clean-up to the background. A
block is *abandoned* if an interrupt such as Ctrl-C keeps it from ending properly. It is *dropped* if its transaction
object is garbage-collected while it is still running.
"""

from __future__ import annotations

import logging
import weakref
from collections.abc import Callable
from enum import Enum, auto
from typing import Protocol

from coordlib import patches
from coordlib.api.activities import ANY_WORK, Activity, ActivityKind
from coordlib.api.context.scope import Scope, ScopeRole, TransactionBlock, reset_request_context
from coordlib.api.locks.holds import hold_references
from coordlib.api.routing import sender
from coordlib.api.transactions.coordinator import Coordinator
from coordlib.api.transactions.patching import install_patches
from coordlib.errors import TransactionRefused, UsageError
from coordlib.operations.aio import asyncio, running_loop
from coordlib.operations.request import OpGen, RequestDriver
from coordlib.operations.tasks import arun
from coordlib.system.threads import check_may_wait, may_wait
from coordlib.txn.commit import GRACE_MS
from coordlib.txn.participants import abandon_branches

__all__ = ["Finisher", "Lifecycle", "NestedBlock", "clear_context"]

log = logging.getLogger("coordlib")


def clear_context() -> None:
    """
    Leave all transactions, lock blocks and `independent_calls()` blocks that the current context is in.

    The integration for uvicorn calls this for each request, whose context may be a copy of an earlier request's.
    Context variables that only apply within one transaction, such as the one for savepoints, need no reset.
    """
    reset_request_context()
    if hold_references.get():  # the locks that this context holds
        hold_references.set(())


class Finisher(Protocol):
    """
    The interface for ending a transaction block. Initiators, callees and nested blocks each implement it.

    Attributes:
        owns_scope: True if the scope closes when the block ends. A nested block only shares the outer block's scope.
    """

    scope: Scope
    owns_scope: bool

    def enter_loop_gen(self, loop: asyncio.AbstractEventLoop) -> OpGen[None]:
        """Note that a coroutine in `loop` is about to run the block. This may wait for database connections."""

    def flush_gen(self) -> OpGen[None]:
        """Run the work that must happen in a successful block just before it ends, such as `before_commit` hooks."""

    def finish_gen(self) -> OpGen[None]:
        """Commit the transaction, or vote on it if this is a callee. This runs after the caller has left the block."""

    def fail_gen(self, error: BaseException) -> OpGen[None]:
        """Roll back or otherwise clean up after an error in the block, in `flush_gen` or in `finish_gen`."""

    def abandon(self) -> None:
        """
        Hand any remaining clean-up to the background agent.

        This may be called at any point, and never blocks or raises.
        """


class NestedBlock:
    """The `Finisher` for a block that has joined an outer transaction, and leaves the commit or abort to it."""

    owns_scope = False

    def __init__(self, scope: Scope) -> None:
        scope.buffer.check_open()
        self.scope = scope
        scope.inner_blocks.add(self)

    def enter_loop_gen(self, loop: asyncio.AbstractEventLoop) -> OpGen[None]:
        yield from ()

    def flush_gen(self) -> OpGen[None]:
        self.scope.buffer.check_open()
        yield from ()

    def finish_gen(self) -> OpGen[None]:
        self.scope.inner_blocks.discard(self)
        yield from ()

    def fail_gen(self, error: BaseException) -> OpGen[None]:
        self._fail(error)
        yield from ()

    def abandon(self) -> None:
        self._fail(UsageError("the block did not reach its end"))

    def _fail(self, error: BaseException) -> None:
        """Tell the outer transaction that this block's work may be half done, unless either has already ended."""
        if self in self.scope.inner_blocks and self.scope.is_open:
            self.scope.fail(error)
        self.scope.inner_blocks.discard(self)


class _Phase(Enum):
    NEW = auto()
    IN_BLOCK = auto()  # a `with` statement will end it
    BEGUN = auto()  # `commit()` or `rollback()` will end it
    ENDING = auto()
    ENDED = auto()


class _BlockActivity(Activity):
    """The work that `Cluster.close` waits for: an outermost block, its commit or rollback, and the hooks afterwards."""

    def __init__(self, scope: Scope) -> None:
        expires_ms = scope.work.expires_ms + GRACE_MS
        super().__init__(
            scope.node.activities, ActivityKind.APPLICATION, "a transaction", expires_ms, may_help=ANY_WORK
        )
        self._scope = scope

    def begin(self) -> None:
        if self._scope.role is ScopeRole.INITIATOR:
            super().begin()  # raises if the cluster object is closing
        else:  # a callee's transaction was accepted when its call arrived
            self.begin_accepted()

    @property
    def gtid(self) -> bytes:
        return self._scope.work.gtid

    def is_overdue(self, now_ms: int) -> bool:
        # A block that has timed out can no longer commit, so it is not worth waiting for. Once the scope has closed,
        # the commit or the hooks are running, and the timeout does not apply to those.
        return self._scope.is_open and super().is_overdue(now_ms)


class Lifecycle:
    """
    The state machine of one transaction block.

    Args:
        open_finisher: Begins or joins a transaction. It is called in the context of the block.
    """

    # `begin` sets these attributes.
    _finisher: Finisher
    _block: TransactionBlock  # this block's entry in the context variable
    _coordinator: Coordinator
    _finalizer: weakref.finalize[[], object]  # calls `_dropped` if the transaction object is garbage-collected
    driver: RequestDriver  # runs `end_gen`, even if the cluster object has been closed in the meantime

    def __init__(self, open_finisher: Callable[[], Finisher]) -> None:
        self._open_finisher = open_finisher
        self._phase = _Phase.NEW
        self._scope: Scope | None = None
        self._activity: Activity | None = None  # a nested block has none
        self._loop: asyncio.AbstractEventLoop | None = None

    @classmethod
    def observing(cls, scope: Scope) -> Lifecycle:
        """Return a `Lifecycle` for accessing the running transaction `scope`. It cannot commit or roll back."""
        lifecycle = cls(lambda: NestedBlock(scope))
        lifecycle._phase = _Phase.IN_BLOCK
        lifecycle._scope = scope
        return lifecycle

    @property
    def has_begun(self) -> bool:
        return self._scope is not None

    @property
    def scope(self) -> Scope:
        if self._scope is None:
            raise UsageError("the transaction has not begun: use it in a `with` block")
        return self._scope

    # -- beginning

    def begin(
        self,
        transaction: object,
        *,
        is_block: bool,
        is_awaited: bool = False,
        loop: asyncio.AbstractEventLoop | None = None,
    ) -> None:
        """
        Begin the transaction, and put the current context inside it.

        Args:
            transaction: The public object. The transaction is rolled back if the application drops it.
            is_block: True for a `with` statement, and False for `Transaction.begin`.
            is_awaited: Whether a coroutine will await its end.
            loop: The event loop that owns the transaction's connections, if they are asynchronous.
        """
        if self._phase is not _Phase.NEW:
            raise UsageError("a transaction can begin only once: make a new one")
        check_may_wait()  # raises if the garbage collector has made this call on one of coordlib's own threads
        install_patches()
        finisher = self._open_finisher()
        scope = finisher.scope
        try:
            buffer = scope.buffer
            self._coordinator = scope.node.component(Coordinator)
            # The shard is passed as a function, because the transaction's first use of a name determines it.
            self.driver = sender(scope.node, lambda: buffer.shard)
            block = TransactionBlock(scope)
            self._finisher = finisher
            self._scope = scope
            self._block = block
            self._loop = loop
            self._finalizer = weakref.finalize(transaction, self._dropped)
            self._finalizer.atexit = False
            if finisher.owns_scope:
                blocks_event_loop = not is_awaited and running_loop() is not None
                scope.bind(transaction, blocks_event_loop=blocks_event_loop)
            self._phase = _Phase.IN_BLOCK if is_block else _Phase.BEGUN
            if finisher.owns_scope:
                self._activity = _BlockActivity(scope)
                self._activity.begin()
            self._block.enter()
        except BaseException:
            finisher.abandon()  # `self.abandon` would skip this while the phase is still NEW
            self.abandon()
            raise

    async def abegin(self, transaction: object, *, is_block: bool, is_async: bool) -> None:
        """
        Like `begin`, for a transaction whose end a coroutine will await.

        `is_async` is True for an `AsyncCluster`, whose connections belong to the running event loop. It is False for
        `async with` on a transaction of a blocking `Cluster`.
        """
        loop = asyncio.get_running_loop()
        connections_loop = loop if is_async else None
        self.begin(transaction, is_block=is_block, is_awaited=True, loop=connections_loop)
        try:
            await arun(self.driver, self._finisher.enter_loop_gen(loop))
        except BaseException:
            self.abandon()
            raise

    # -- ending

    @property
    def is_running(self) -> bool:
        return self._phase in (_Phase.IN_BLOCK, _Phase.BEGUN)

    def check_may_end(self, method: str) -> None:
        """Raise `UsageError` unless the caller may end the transaction by calling `commit()` or `rollback()`."""
        if self.scope.is_inherited or not self.is_running:
            self.scope.check_active()  # raises a more specific error if the transaction is the parent's or has ended
        if self._phase is _Phase.IN_BLOCK:
            raise UsageError(
                f"{method}() is for a transaction that was started with begin(). A `with` block commits at its end; to "
                "prevent that, raise an exception or call doom()"
            )
        if self._phase is not _Phase.BEGUN:
            raise UsageError("commit() or rollback() has already been called")
        if not self._block.encloses_caller:
            raise UsageError(f"{method}() is for the thread or task that began the transaction")

    def end_gen(self, error: BaseException | None) -> OpGen[None]:
        """
        Finish the transaction block: commit or vote if `error` is None, and clean up after the failure otherwise.

        `error` is the exception that the block raised. It is not re-raised here, so any exception comes from finishing.
        """
        scope = self.scope
        if scope.is_inherited:  # the parent process finishes the transaction
            self._block.leave()
            if error is None:
                scope.buffer.check_open()  # raises, so that the block does not seem to have committed
            return
        if not self.is_running:  # for example, the block has been abandoned or dropped
            if error is None:
                scope.buffer.check_open()  # raises if the block's work can no longer be committed
            return
        if not may_wait():  # the garbage collector is ending the block, in a thread of coordlib that must not wait
            self._dropped()
            if error is None:
                raise TransactionRefused(
                    "the garbage collector ended this block, so its transaction was rolled back", reason="wrong-context"
                )
            return
        # A block that ends in another context than it began in is rolled back with `TransactionRefused`. If it was
        # interrupted, it is rolled back all the same, but the caller must still see the cancellation or Ctrl-C.
        is_interrupted = error is not None and not isinstance(error, Exception)
        if not self._block.encloses_caller and not is_interrupted:
            lost = TransactionRefused(_CONTEXT_WAS_LOST, reason="wrong-context")
            yield from self._run_finisher_gen(lost)
            raise lost
        yield from self._run_finisher_gen(error)

    def _run_finisher_gen(self, error: BaseException | None) -> OpGen[None]:
        """Take the finisher through its steps. If the clean-up itself fails or is interrupted, abandon the block."""
        finisher = self._finisher
        try:
            self._phase = _Phase.ENDING
            if error is None:
                try:
                    yield from finisher.flush_gen()
                    # coordlib patches libraries such as ORMs. The block may have revealed that a patch does not fit the
                    # installed version, in which case committing would be unsafe.
                    patches.check()
                    self._leave()
                    yield from finisher.finish_gen()
                except GeneratorExit:  # the task was destroyed, so nothing can be awaited any more
                    raise
                except BaseException as failure:
                    self._leave()
                    self._coordinator.explain_timeout(finisher.scope.work, failure)
                    yield from finisher.fail_gen(failure)
                    raise
            else:
                self._leave()
                self._coordinator.explain_timeout(finisher.scope.work, error)
                yield from finisher.fail_gen(error)
            self._mark_ended()
        except BaseException:
            self.abandon()
            raise

    def _leave(self) -> None:
        """
        Detach the calling code from the transaction.

        Otherwise, later writes by hooks or signal handlers would go to the transaction's buffer and be lost.
        """
        self._block.leave()
        if self._finisher.owns_scope:
            self._finisher.scope.buffer.close()

    def abandon(self) -> None:
        """
        Clean up after an interrupt, without waiting.

        This does nothing if the transaction has not begun or has ended.
        """
        if self._phase not in (_Phase.NEW, _Phase.ENDED) and not self.scope.is_inherited:
            self._leave()
            self._finisher.abandon()
            self._mark_ended()

    def _mark_ended(self) -> None:
        self._finalizer.detach()
        if self._activity is not None:
            self._activity.end()
        self._phase = _Phase.ENDED

    def _dropped(self) -> None:
        """Roll back a transaction that was garbage-collected while still running. This may be called in any thread."""
        scope = self.scope
        if scope.is_inherited or not self.is_running:
            return
        # If the `with` statement is in a generator, the collector may close that generator next, which calls `end_gen`.
        # This phase keeps `end_gen` from rolling back a second time.
        self._phase = _Phase.ENDING
        log.warning(
            "a transaction was dropped without commit() or rollback(), and is rolled back",
            extra={"event": "transaction.forgotten"},
        )
        self._block.drop()  # the next operation in the block's context raises `UsageError`
        if self._finisher.owns_scope:
            self._leave()
            # Detach from the application's connections now, because it may reuse them before the rollback has run.
            abandon_branches(scope.work.participants)
        rollback = self._run_finisher_gen(UsageError("the transaction was dropped"))
        scope.node.component(Coordinator).agent.run_later(rollback, self._loop)


_CONTEXT_WAS_LOST = (
    "this block ended in another context than it began in, so it was rolled back. Its code probably ran outside of the "
    "transaction, in which case its writes to maps have already taken effect. This happens in a plain `def` dependency "
    "of FastAPI: decorate the endpoint with @cluster.transactional, or write the dependency as `async def`, with "
    "`async with cluster.transaction() as tx: yield tx`"
)
