"""
The messages that an event's handler still owes, because its transaction has committed but their broker has failed.

The event must not count as handled until they are published. Calling the handler again would repeat a transaction that
has committed. Worse, a handler that recognises the repeat would skip its messages. So `HookRunner` records each failed
message here, and the next attempt at the event publishes only those. The same goes for an on-commit hook that meets an
outage, since `on_commit(task.delay)` is the other way to defer a message.

The record is in memory. If it is lost, the event has not been acknowledged, so its handler is called again.

This covers consumer groups, and projections without `into=`. It does not cover the messages of a service that the
handler calls, of a task that outlives the handler, or of a transaction on a thread without the handler's context.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable
from contextvars import ContextVar
from typing import Final

from coordlib.errors import CoordError
from coordlib.operations.aio import asyncio, running_loop
from coordlib.operations.request import Do, OpGen, Pause
from coordlib.txn.aborts import text_of_error

__all__ = ["OwedMessages", "current_owed_messages"]

POLL_SECONDS: Final = 0.05
OUTCOME_POLLS_MAX: Final = 100
"""How many times an attempt checks for the outcome of an unfinished transaction before it fails."""

current_owed_messages: Final[ContextVar[OwedMessages | None]] = ContextVar("coordlib_owed_messages", default=None)
"""The record of the handler that the caller runs in. A transaction keeps the one under which it has begun."""


class OwedMessages:
    """
    What the transactions of one event's handler have not published yet. Any thread may add to it.

    Attributes:
        loop: The event loop in which the latest attempt ran, if any.
        unfinished: The transactions whose hooks are waiting for an outcome in the background.
        is_open: False once the record is no longer used, although a task that the handler started may still have it.
    """

    def __init__(self) -> None:
        self.loop: asyncio.AbstractEventLoop | None = None
        self.unfinished: set[object] = set()
        self.is_open = True
        self._messages: deque[tuple[str, Callable[[], OpGen[None]]]] = deque()
        self._has_handler_returned = False
        self._loss = ""  # describes a message that only another call of the handler can make up for

    def add(self, name: str, publish_gen: Callable[[], OpGen[None]]) -> None:
        """Record a message, with the function that tries again to publish it."""
        self._messages.append((name, publish_gen))

    def note_loss(self, name: str, why: str) -> None:
        """Record a message that cannot be tried again, so that the next attempt calls the handler."""
        self._loss = f"{name} was dropped, because {why}"

    @property
    def is_blank(self) -> bool:
        """True if a new record would serve the next attempt just as well."""
        return not (self._has_handler_returned or self._messages or self.unfinished)

    def attempt_gen(self, call_handler: Do, isolate: Callable[[OpGen[None]], Do]) -> OpGen[None]:
        """
        Make one attempt at the event: publish what is owed, and call the handler unless it has done its part.

        Args:
            isolate: A function that makes an operation run in its own context. Publishing may call hooks.
        """
        self.loop = running_loop()
        token = current_owed_messages.set(self)
        try:
            if not self.is_blank:
                yield isolate(self._publish_gen())
            if self._loss or not self._has_handler_returned:
                self._loss = ""
                self._has_handler_returned = False
                yield call_handler
                self._has_handler_returned = True
                if self._messages or self.unfinished:
                    yield isolate(self._publish_gen())
            if self._loss:
                raise CoordError(self._loss)
        finally:
            # If an unfinished task is garbage-collected, this runs in another context, where `reset` raises ValueError.
            try:
                current_owed_messages.reset(token)
            except ValueError:
                pass

    def _publish_gen(self) -> OpGen[None]:
        """Publish the recorded messages in order. Raise `CoordError` at the first that fails, and keep the rest."""
        for _ in range(OUTCOME_POLLS_MAX):
            if not self.unfinished:
                break
            yield Pause(POLL_SECONDS)
        else:
            raise CoordError("the handler's messages are waiting for a transaction whose outcome is not known yet")
        while self._messages:
            name, publish_gen = self._messages[0]
            try:
                yield from publish_gen()
            except Exception as error:
                why = f"{type(error).__name__}: {text_of_error(error)}"
                raise CoordError(f"the handler's transaction has committed, but {name} failed: {why}") from error
            self._messages.popleft()
