"""
Running hooks once the code that registered them has moved on.

That is the normal case in a callee, whose outcome arrives after the call has returned. In an initiator, it happens if
the commit was interrupted or its outcome was unknown.
"""

from __future__ import annotations

from concurrent.futures import CancelledError
from contextvars import Context

from coordlib.api.activities import Activity, ActivityKind
from coordlib.api.base import Node
from coordlib.api.context.scope import Scope
from coordlib.api.on_commit.hook_runner import HookRunner
from coordlib.api.routing import sender
from coordlib.config.model import TRANSACTION_TIMEOUT_MS_MAX
from coordlib.operations.aio import asyncio
from coordlib.operations.request import run
from coordlib.operations.tasks import arun, wait_in_loop
from coordlib.system.threads import DaemonThread

__all__ = ["WaitingHooks"]


class WaitingHooks:
    """
    The scopes whose hooks are waiting for one outcome. Calling this object runs those hooks in order.

    Args:
        wait_seconds: How long that call waits for the hooks. Slower ones continue after that.

    Attributes:
        scopes: Each scope, with the event loop in which its hooks run if it belongs to an `AsyncCluster`.
    """

    def __init__(self, node: Node, wait_seconds: float) -> None:
        self.scopes: dict[Scope, asyncio.AbstractEventLoop | None] = {}
        self._wait_seconds = wait_seconds
        self._driver = sender(node)
        self._activities = node.activities

    def __call__(self, is_committed: bool | None) -> None:
        """Run the on-commit or on-abort hooks. `is_committed` is None if the outcome is unknown."""
        # `close()` waits for activities. Add this one before the caller's own ends, so that there is no gap.
        activity = Activity(self._activities, ActivityKind.HOOK, "the hooks of a transaction")
        self._activities.add(activity)

        def run_hooks() -> None:
            try:
                for scope, loop in self.scopes.copy().items():
                    activity.loop = loop
                    Context().run(self._run, activity, HookRunner(scope), is_committed)
            finally:
                activity.end()

        # Use a new thread, because a pooled one would pass thread-locals, such as the application's current tenant,
        # from the hooks of one transaction to those of the next.
        thread = DaemonThread(run_hooks, name="coordlib-hooks")
        try:
            thread.start()
        except RuntimeError:  # Python is shutting down
            run_hooks()
        else:
            thread.join(self._wait_seconds)

    def _run(self, activity: Activity, runner: HookRunner, is_committed: bool | None) -> None:
        """Run the hooks of one scope in `activity.loop` and wait for them, or on this thread if there is no loop."""
        activity.enter()
        hooks = runner.after_outcome_gen(is_committed)
        if activity.loop is None or is_committed is None:
            run(self._driver, hooks)
            return
        try:
            wait_in_loop(arun(self._driver, hooks), activity.loop, TRANSACTION_TIMEOUT_MS_MAX / 1000)
        except (RuntimeError, TimeoutError, CancelledError) as error:
            runner.skip(f"its event loop did not run it: {error!r}", is_committed=is_committed)
