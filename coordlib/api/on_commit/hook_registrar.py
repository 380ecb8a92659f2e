"""
Registering a hook with a transaction.

A hook runs later than the code that registers it, and possibly on another thread. So it is stored together with its
`Origin`, which restores that code's context variables and settings. A hook that could not run correctly is refused
here, while the caller can still see the error.
"""

from __future__ import annotations

import threading
from collections.abc import Iterator
from contextlib import contextmanager
from functools import partial

from coordlib.api.context.hooks import Hook, Moment, PendingHook, check_hook
from coordlib.api.context.scope import Scope, ScopeRole
from coordlib.api.on_commit.variables import capture_variables
from coordlib.frameworks import frameworks
from coordlib.operations.aio import running_loop
from coordlib.txn.orms import InThread, Origin, process_hook_states

__all__ = ["HookRegistrar"]


class HookRegistrar:
    """An object that adds hooks to `scope.hooks`. It has no state of its own, so create one wherever it is needed."""

    def __init__(self, scope: Scope) -> None:
        self._scope = scope

    def add(
        self,
        moment: Moment,
        hook: Hook,
        in_thread: InThread | None = None,
        origin: Origin | None = None,
        *,
        library: str = "",
        is_robust: bool = True,
    ) -> None:
        """Register `hook` to run before the commit, after the commit or after an abort. See `PendingHook`."""
        scope = self._scope
        scope.check_active()
        if scope.role is ScopeRole.SERVICE and moment == "before_commit":
            raise scope.refuse(
                "initiator-only",
                "before_commit() is for the application that began the transaction. A service can do that work before "
                "its method returns, or in the prepare() method that Cluster.participant() documents",
            )
        check_hook(moment, hook, is_async=scope.is_async)
        if origin is None:
            origin = self._capture_before_commit_origin() if moment == "before_commit" else self.capture_origin()
        if not scope.hooks.add(moment, PendingHook(hook, origin, in_thread, library=library, is_robust=is_robust)):
            scope.check_active()  # raises, because another thread has just ended the transaction

    def defer(self, hook: Hook, *, message: str = "", library: str = "", is_self_contained: bool = False) -> bool:
        """
        Register an on-commit hook, even if the scope has closed. Return False if the transaction has already committed.

        Args:
            message: The name of the message that the hook publishes, or "" for a hook of the application.

        Raises:
            UsageError: The transaction has ended without a commit, or `capture_origin` has refused the hook.
        """
        scope = self._scope
        origin = self.capture_origin(is_message=bool(message), is_self_contained=is_self_contained)
        pending = PendingHook(hook, origin, message=message, library=library, is_self_contained=is_self_contained)
        if scope.hooks.add("on_commit", pending):
            return True
        if scope.work.has_committed:
            return False
        raise scope.refuse(
            "wrong-context",
            f"{message or 'this hook'} comes from a transaction that has already ended here without committing "
            "anything, so it is dropped. Do this earlier, or in `with coordlib.independent():`",
        )

    def capture_origin(self, *, is_message: bool = False, is_self_contained: bool = False) -> Origin:
        """
        Record the caller's context variables and settings, for a hook that runs after the outcome.

        Frameworks also keep per-request values outside context variables, for example in Flask's `g`. Each such place
        is a `HookState`, from which only the values that the application has declared are copied. A hook on another
        thread would run without an undeclared value, such as the customer whose data the request works on.

        Args:
            is_message: Whether the hook publishes a message that has been deferred.
            is_self_contained: Whether the hook runs none of the application's code, and so needs no such values.

        Raises:
            TransactionRefused: The hook could miss a value that the application has not declared.
        """
        scope = self._scope
        states = [*process_hook_states]
        if scope.hooks.request_state:
            states.append(scope.hooks.request_state)
        if not is_self_contained and not self._runs_hooks_on_this_thread():
            for state in states:
                if why := state.explain_undeclared():
                    raise scope.refuse("configuration", why)
        declared = [state.capture() for state in states]
        variables = capture_variables()
        settings = [
            framework.capture_settings(is_message=is_message, is_self_contained=is_self_contained)
            for framework in frameworks
        ]
        return Origin(variables, *declared, *settings)

    def _runs_hooks_on_this_thread(self) -> bool:
        scope = self._scope
        is_own_thread = scope.role is ScopeRole.INITIATOR and threading.current_thread() is scope.thread
        return is_own_thread and running_loop() is None  # an event loop passes blocking hooks to another thread

    def _capture_before_commit_origin(self) -> Origin:
        """Capture what a before-commit hook needs, which is little because it still runs inside the transaction."""
        return Origin(capture_variables(), partial(self._reopening, self._scope.inner_blocks.copy()))

    @contextmanager
    def _reopening(self, blocks: set[object]) -> Iterator[None]:
        """Count `blocks` as running again, so that a Django callee gives a hook their local settings."""
        running = self._scope.inner_blocks
        ended = blocks - running
        running.update(ended)
        try:
            yield
        finally:
            running.difference_update(ended)
