"""
Calling a transaction's hooks, before the commit or after the outcome.

A hook does not always run on the thread that began the transaction. On any other thread, `HookRunner` treats it like a
web request, so that the database connections which an ORM opens for it are cleaned up afterwards.
"""

from __future__ import annotations

import inspect
import logging
import threading
from contextlib import ExitStack, nullcontext
from functools import partial

from coordlib.api.base import Node
from coordlib.api.context.hooks import Hook, Moment, PendingHook
from coordlib.errors import CoordError, FlavourError
from coordlib.frameworks import frameworks, like_a_request
from coordlib.operations.request import Do, OpGen
from coordlib.txn.refusals import as_refusal

__all__ = ["HookRunner"]

log = logging.getLogger("coordlib")


class HookRunner:
    """
    An object that calls the hooks of one transaction.

    Args:
        thread: The thread that began the transaction.
        is_async: Whether the transaction belongs to an `AsyncCluster`, whose hooks may be coroutines.
        is_in_transaction: True for hooks that run before the commit, and are therefore part of it.
    """

    def __init__(self, node: Node, thread: threading.Thread, *, is_async: bool, is_in_transaction: bool) -> None:
        self._node = node
        self._thread = thread
        self._is_async = is_async
        self._is_in_transaction = is_in_transaction

    def call_and_log_gen(self, moment: Moment, hook: PendingHook) -> OpGen[None]:
        """Call a hook or publish a message after the outcome, when a failure can only be logged."""
        try:
            if hook.message:
                yield from self._node.instruments.measure(self._publish_gen(hook), "transactions.publish")
            else:
                yield from self.call_gen(hook)
        except Exception as error:
            if hook.message:
                log.exception("%s", error, extra={"event": "transaction.publish-failed"})
            else:
                log.exception("an %s hook of a transaction failed", moment, extra={"event": "transaction.hook-failed"})

    def _publish_gen(self, hook: PendingHook) -> OpGen[None]:
        try:
            yield Do(partial(self._call_blocking, hook))
        except Exception as error:
            # The metrics only count coordlib's own errors.
            raise CoordError(f"{hook.message} could not be published after the commit, and may be lost") from error

    def call_gen(self, hook: PendingHook) -> OpGen[None]:
        """Call `hook`, and let its exception propagate."""
        in_thread = None if hook.in_thread is None else partial(hook.in_thread, hook)
        if self._is_async:
            with like_a_request():
                # A hook that is passed to a thread restores its origin there.
                origin = nullcontext() if in_thread else hook.origin.restored()
                call = in_thread or hook.function
                with origin:
                    result = call()
                    if inspect.isawaitable(result):
                        yield Do(run=lambda: None, arun=lambda: result)  # awaits the result
            return
        # Under `async with` this runs on a thread, because the hook may block.
        result = yield Do(partial(self._call_blocking, hook), in_thread)
        if inspect.iscoroutine(result):
            result.close()
            error = FlavourError("a hook returned a coroutine, which was not run: use an AsyncCluster")
            if self._is_in_transaction:
                raise as_refusal("unsupported", error)
            raise error

    def _call_blocking(self, hook: Hook) -> object:
        """Call `hook` on the current thread, and clean up after the ORMs if that is not the transaction's thread."""
        try:
            with ExitStack() as stack:
                if threading.current_thread() is not self._thread:
                    stack.enter_context(like_a_request())
                if not self._is_in_transaction:
                    for framework in frameworks:
                        stack.enter_context(framework.outside_request())
                return hook()
        finally:
            if threading.current_thread() is not self._thread:
                for framework in frameworks:
                    framework.release_thread()
