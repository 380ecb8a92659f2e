"""
Calling a transaction's hooks.

A hook either comes from the application, or publishes a message, such as a task or mail, that was held back until the
commit. `HookRunner` decides which hooks run and in what order, and `_HookCall` decides how each one is called. The
methods that end in `_gen` are generators. They yield a `Do(run, arun)` to have a thread call `run()`, or an asyncio
task await `arun()`. A message that meets an outage of its broker is left to `republishing`.
If an event's handler has begun the transaction, whatever fails is also recorded in `api.context.owed_messages`.

A hook does not always run on the thread that began the transaction. Django opens a database connection for each thread,
and only closes it at the end of a web request. So on any other thread, `_HookCall` treats the hook like a request, and
has the `frameworks` clean up its connections afterwards.
"""

from __future__ import annotations

import inspect
import logging
import threading
from collections import deque
from contextlib import ExitStack
from functools import partial
from typing import Any, Final

from coordlib.api.context.hooks import Moment, PendingHook, warn_dropped
from coordlib.api.context.owed_messages import OwedMessages
from coordlib.api.context.scope import Scope
from coordlib.api.on_commit.outages import is_outage
from coordlib.api.on_commit.republishing import CommittedMessage, Republisher, log_lost
from coordlib.api.owners import Owner, current_owner, deputising_for
from coordlib.errors import CoordError, FlavourError
from coordlib.frameworks import frameworks, like_a_request
from coordlib.operations.request import Do, OpGen, RequestDriver
from coordlib.operations.tasks import in_task
from coordlib.txn.orms import process_hook_states
from coordlib.txn.participants import next_flush
from coordlib.txn.refusals import as_refusal

__all__ = ["HookRunner"]

log = logging.getLogger("coordlib")

CANCELLATION_GRACE_SECONDS: Final = 10.0
"""How long a cancellation waits for a commit or for hooks, in addition to the time that the transaction has left."""


class HookRunner:
    """An object that calls the hooks in `scope.hooks`. Like `HookRegistrar`, it has no state of its own."""

    def __init__(self, scope: Scope) -> None:
        self._scope = scope

    @property
    def _owed(self) -> OwedMessages | None:
        owed = self._scope.owed
        return owed if owed is not None and owed.is_open else None

    def before_commit_gen(self) -> OpGen[None]:
        """
        Run the before-commit hooks and flush the ORM sessions.

        This repeats until nothing is left to do, because a hook or a flush may add more hooks or changes.
        """
        scope = self._scope
        hooks_to_call: list[PendingHook] = []
        while True:  # each pass calls one hook or, if there is none left, flushes once
            hooks_to_call = hooks_to_call or scope.hooks.take("before_commit")
            if hooks_to_call:
                yield from _HookCall(scope, hooks_to_call.pop(0)).run_gen()
            elif step := next_flush(scope.work.participants):
                # After the timeout, the database has closed the connection. Report the timeout, not the flush's error.
                scope.buffer.check_open()
                yield step
            else:
                break
            scope.buffer.check_open()  # if hooks keep adding hooks, the timeout ends the loop

    def after_outcome_gen(self, is_committed: bool | None, *, may_raise: bool = False) -> OpGen[Exception | None]:
        """
        Call the on-commit or on-abort hooks, and log any exceptions that they raise.

        Args:
            is_committed: None if this process will never learn the outcome. No hooks are called then.
            may_raise: Whether the caller can pass on the exception of a hook that is not robust. The first one is then
                returned instead of being logged, and the remaining hooks of that library are skipped, as in Django.
        """
        scope = self._scope
        if is_committed is None:
            self.give_up("the outcome of its transaction cannot be determined")
            return None
        moment: Moment = "on_commit" if is_committed else "on_abort"
        error_for_caller = None
        # Leave the request, or the messages that a hook sends would depend on this transaction's outcome too.
        with scope.leaving_request():
            remaining = deque(scope.hooks.take(moment))
            try:
                while remaining:
                    hook = remaining.popleft()
                    if hook.message:  # the name of the message to publish, or "" for a hook of the application
                        yield from self._publish_gen(hook, remaining)
                        continue
                    try:
                        yield from _HookCall(scope, hook).run_gen()
                    except Exception as error:
                        if may_raise and not hook.is_robust:
                            error_for_caller = error
                            for _ in _take_followers(hook, remaining):
                                warn_dropped(f"an {moment} hook of {hook.library}", "an earlier one has raised")
                        else:
                            extra = {"event": "transaction.hook-failed"}
                            log.exception("an %s hook of a transaction failed", moment, extra=extra)
                            if is_committed and is_outage(error):
                                self._owe_hook(hook)
            finally:
                self._drop_hooks(moment, remaining, "an earlier hook was interrupted")
                self._finish(is_committed=is_committed)
        return error_for_caller

    def skip(self, why: str, *, is_committed: bool) -> None:
        """Drop the hooks for a known outcome, because they cannot be called. Messages are still published."""
        moment: Moment = "on_commit" if is_committed else "on_abort"
        self._drop_hooks(moment, deque(self._scope.hooks.take(moment)), why)
        self._finish(is_committed=is_committed)

    def give_up(self, why: str) -> None:
        """Drop all hooks, messages and waiters without knowing the outcome, and log that as an error."""
        hooks = self._scope.hooks
        names = [hook.message or "an on_commit hook" for hook in hooks.take("on_commit")]
        if names:
            self._note_loss(names[0], why)
        names += ["an on_abort hook" for _ in hooks.take("on_abort")]
        for name in dict.fromkeys(filter(None, names + hooks.waiter_names)):
            _log_dropped(name, why)
        self._finish(is_committed=False)

    def _finish(self, *, is_committed: bool) -> None:
        self._scope.hooks.wake_waiters(is_committed=is_committed)
        if self._owed is not None:
            self._owed.unfinished.discard(self._scope)

    def prepare_for_background(self) -> None:
        """Note that the hooks will run later. Drop those that might not work on another thread, and log an error."""
        if self._owed is not None and self._scope.hooks.need_commit:
            self._owed.unfinished.add(self._scope)
        why = self._explain_thread_bound()
        if not why:
            return
        hooks = self._scope.hooks
        moment: Moment
        for moment in ("on_commit", "on_abort"):
            for hook in hooks.take(moment):
                if hook.is_self_contained:
                    hooks.add(moment, hook)
                else:
                    name = hook.message or f"an {moment} hook"
                    _log_dropped(name, why)
                    if moment == "on_commit":
                        self._note_loss(name, why)

    def _explain_thread_bound(self) -> str:
        """Return an error message if hooks may need undeclared values of the current thread, or "" otherwise."""
        # `HookRegistrar` has checked this already, unless it expected the hooks to run on the transaction's own thread.
        if threading.current_thread() is not self._scope.thread:
            return ""
        return next(filter(None, (state.explain_undeclared() for state in process_hook_states)), "")

    # -- cancellation

    def patience_seconds(self) -> float:
        """Return how long a cancellation that arrives now waits for the commit or the hooks."""
        left_ms = max(0, self._scope.work.expires_ms - self._scope.node.clock())
        return left_ms / 1000 + CANCELLATION_GRACE_SECONDS

    def despite_cancellation_gen(self, driver: RequestDriver, operation: OpGen[object]) -> OpGen[None]:
        """Run an operation that calls the hooks. If there are any, a cancellation of the caller waits for it."""
        if self._scope.loop is None or not self._scope.hooks.need_outcome:
            yield from operation
        else:
            yield in_task(driver, _as_deputy_gen(current_owner(), operation), self.patience_seconds)

    # -- messages

    def _publish_gen(self, hook: PendingHook, remaining: deque[PendingHook]) -> OpGen[None]:
        """Publish a message. After an outage, queue it for a retry, with the `remaining` ones that must follow it."""
        try:
            attempt = _HookCall(self._scope, hook).publish_gen()
            yield from self._scope.node.instruments.measure(attempt, "transactions.publish")
        except CoordError as error:
            why = "" if hook.is_self_contained else self._explain_thread_bound()
            if why:
                log_lost(hook.message, why, error)
                self._note_loss(hook.message, why)
            elif is_outage(error):
                extra = {"event": "transaction.publish-delayed"}
                log.warning("%s, and will be tried again", error, exc_info=error, extra=extra)
                self._publish_later([hook, *_take_followers(hook, remaining)])
            elif self._owed is not None:
                self._owed.add(hook.message, _CommittedCall(self._scope, hook).publish_gen)
            else:
                log_lost(hook.message, "its error is not one of an outage", error)

    def _publish_later(self, hooks: list[PendingHook]) -> None:
        """Leave messages to the background, where they are published even if their event moves to another worker."""
        messages = []
        for hook in hooks:
            call = _CommittedCall(self._scope, hook)
            messages.append(CommittedMessage(hook.message, call.publish))
            if self._owed is not None:
                self._owed.add(hook.message, call.publish_gen)
        self._scope.node.component(Republisher).add(messages)

    def _drop_hooks(self, moment: Moment, hooks: deque[PendingHook], why: str) -> None:
        """Log that `hooks` are not called, and leave the messages among them to the background."""
        while hooks:
            hook = hooks.popleft()
            if hook.message and (hook.is_self_contained or not self._explain_thread_bound()):
                self._publish_later([hook, *_take_followers(hook, hooks)])
                continue
            name = hook.message or f"an {moment} hook"
            if hook.message:
                log_lost(name, why)
            else:
                warn_dropped(name, why)
            if moment == "on_commit":
                self._note_loss(name, why)

    def _owe_hook(self, hook: PendingHook) -> None:
        """Leave an on-commit hook that has met an outage to the next attempt at the event, if there is one."""
        if self._owed is None:
            return
        why = self._explain_thread_bound()
        if self._scope.is_async and self._scope.loop is not self._owed.loop:
            why = "it has failed in an event loop other than that of the worker"
        if why:
            self._note_loss("an on_commit hook", why)
        else:
            self._owed.add("an on_commit hook", _HookCall(self._scope, hook).run_gen)

    def _note_loss(self, name: str, why: str) -> None:
        if self._owed is not None:
            self._owed.note_loss(name, why)


def _log_dropped(name: str, why: str) -> None:
    log.error("%s is dropped, because %s", name, why, extra={"event": "transaction.dropped"})


def _take_followers(hook: PendingHook, remaining: deque[PendingHook]) -> list[PendingHook]:
    """Remove and return the `remaining` hooks of the same library as `hook`, if it has one."""
    if not hook.library:
        return []
    followers = [other for other in remaining if other.library == hook.library]
    others = [other for other in remaining if other.library != hook.library]
    remaining.clear()
    remaining.extend(others)
    return followers


def _as_deputy_gen(owner: Owner, operation: OpGen[object]) -> OpGen[None]:
    with deputising_for(owner):  # a hook may use the locks that the transaction's caller holds
        yield from operation


class _HookCall:
    """One call of a hook."""

    def __init__(self, scope: Scope, hook: PendingHook) -> None:
        self._scope = scope
        self._hook = hook
        # A hook that starts before the commit is part of the transaction, even if the scope closes while it runs.
        self._is_in_transaction = scope.is_open

    def publish_gen(self) -> OpGen[None]:
        """Publish the hook's message. Raise `CoordError` from any exception, because the metrics only count those."""
        try:
            yield Do(self.call_blocking)
        except Exception as error:
            raise CoordError(f"{self._hook.message} could not be published after the commit") from error

    def run_gen(self) -> OpGen[None]:
        """Call the hook, and let its exception propagate."""
        return self._call_for_async_cluster_gen() if self._scope.is_async else self._call_for_blocking_cluster_gen()

    def _call_for_async_cluster_gen(self) -> OpGen[None]:
        hook = self._hook
        with like_a_request():
            if hook.in_thread is None:
                # The origin holds the context variables of the code that registered the hook. Restore them around the
                # `await` too, because a coroutine only runs then.
                with hook.origin.restored():
                    yield from _await_if_needed_gen(hook.function())
            else:
                # `in_thread` is a function such as `asyncio.to_thread`. There, the hook restores its own origin.
                yield from _await_if_needed_gen(hook.in_thread(hook))

    def _call_for_blocking_cluster_gen(self) -> OpGen[None]:
        hook = self._hook
        # The hook may block. If a coroutine has entered the transaction with `async with`, this step runs on a thread,
        # through `hook.in_thread` if there is one.
        call_in_thread = None if hook.in_thread is None else partial(hook.in_thread, hook)
        result = yield Do(run=self.call_blocking, arun=call_in_thread)
        if inspect.iscoroutine(result):
            result.close()  # avoids Python's warning that the coroutine was never awaited
            error = FlavourError("a hook returned a coroutine, which was not run: use an AsyncCluster")
            if self._is_in_transaction:
                raise as_refusal("unsupported", error)
            raise error

    def call_blocking(self) -> object:
        """Call the hook on the current thread, and clean up after the ORMs if that is not the transaction's thread."""
        try:
            with ExitStack() as stack:
                if threading.current_thread() is not self._scope.thread:
                    stack.enter_context(like_a_request())
                if not self._is_in_transaction:
                    # After the outcome, the hook must not write in the web request's own database transaction.
                    for framework in frameworks:
                        stack.enter_context(framework.outside_request())
                return self._hook()
        finally:
            if threading.current_thread() is not self._scope.thread:
                for framework in frameworks:
                    framework.release_thread()


class _CommittedCall:
    """The publishing of a message that both the `Republisher` and its event's worker may try again."""

    def __init__(self, scope: Scope, hook: PendingHook) -> None:
        self._call = _HookCall(scope, hook)
        self._lock = threading.Lock()
        self._is_published = False

    def publish(self) -> None:
        """Publish the message, unless that has been done."""
        with self._lock:
            if not self._is_published:
                self._call.call_blocking()
                self._is_published = True

    def publish_gen(self) -> OpGen[None]:
        yield Do(self.publish)


def _await_if_needed_gen(result: Any) -> OpGen[None]:
    if inspect.isawaitable(result):
        yield Do(run=lambda: None, arun=lambda: result)  # in effect, `await result`
