"""
Publishing deferred messages again while their broker is down.

`HookRunner` makes the first attempt, and passes a message that meets an outage to the `Republisher`. The later tasks of
the same transaction and library form a *batch* with it and keep their order, because a task may depend on an earlier
step, such as the record of its chord. Batches do not wait for each other.

A message may arrive twice, because an attempt can fail after the broker has accepted it.

Invariant: every message that is added is either published or logged as an error, unless the process is killed.
"""

from __future__ import annotations

import logging
import threading
from collections import deque
from collections.abc import Callable, Iterable
from contextvars import Context, copy_context
from dataclasses import dataclass
from typing import Any, Final, NamedTuple

from coordlib.api.base import Node
from coordlib.api.on_commit.outages import is_outage
from coordlib.operations.backoff import backoff
from coordlib.operations.pool import join
from coordlib.operations.request import OpGen
from coordlib.system.threads import DaemonThread

__all__ = ["CommittedMessage", "Republisher", "log_lost"]

log = logging.getLogger("coordlib")

MESSAGES_MAX: Final = 10_000
"""The maximum number of waiting messages. A batch that does not fit is given up at once."""

RETRY_FOR_MS: Final = 3_600_000
"""How long after it was added a batch is given up."""

PAUSE_MS: Final = 500
PAUSE_MS_MAX: Final = 30_000
"""The pause between the attempts for one batch grows from `PAUSE_MS` to this length."""

_CLOSED: Final = "the cluster object was closed first"


class CommittedMessage(NamedTuple):
    """A message whose transaction has committed."""

    name: str
    publish: Callable[[], object]


@dataclass(eq=False)
class _Batch:
    messages: deque[CommittedMessage]
    due_ms: int
    expires_ms: int
    failures: int = 1


def log_lost(name: str, why: str, error: BaseException | None = None) -> None:
    """Log that a message will not be published, although its transaction has committed."""
    message = "%s could not be published after the commit, and is given up, because %s"
    log.error(message, name, why, exc_info=error, extra={"event": "transaction.publish-failed"})


class Republisher:
    """
    A thread-safe queue of messages that are waiting for their broker, with a thread that runs while there are any.

    This is a component, so a forked child starts with an empty queue and leaves these messages to its parent.
    """

    def __init__(self, node: Node) -> None:
        self._clock = node.clock
        self._changed = threading.Condition()
        self._batches: list[_Batch] = []
        self._thread: threading.Thread | None = None
        self._is_closed = False

    def add(self, messages: list[CommittedMessage]) -> None:
        """Queue a batch. This neither blocks nor raises."""
        now_ms = self._clock()
        with self._changed:
            why = self._try_add(_Batch(deque(messages), now_ms + PAUSE_MS, now_ms + RETRY_FOR_MS))
        if why:
            _log_all_lost(messages, why)

    def _try_add(self, batch: _Batch) -> str:
        """Queue `batch` and return "", or return the reason why that is not possible."""
        if self._is_closed:
            return _CLOSED
        waiting = sum(len(other.messages) for other in self._batches)
        if waiting + len(batch.messages) > MESSAGES_MAX:
            return f"no more than {MESSAGES_MAX} messages can wait for their broker"
        if self._thread is None:
            thread = DaemonThread(Context().run, self._publish_until_empty, name="coordlib-publish")
            try:
                thread.start()
            except RuntimeError as error:
                return f"no thread could be started: {error}"
            self._thread = thread
        self._batches.append(batch)
        self._changed.notify()
        return ""

    def close(self, run: Callable[[OpGen[Any]], Any], timeout_seconds: float) -> None:
        """Make a last attempt for each batch, and give up whatever has not been published within the timeout."""
        with self._changed:
            self._is_closed = True
            thread = self._thread
            self._changed.notify()
        if thread is not None:
            join(thread, timeout_seconds)
        for batch in self._batches.copy():
            self._give_up(batch, _CLOSED)

    def _publish_until_empty(self) -> None:
        while batches := self._wait_for_due_batches():
            for batch in batches:
                self._attempt(batch)

    def _wait_for_due_batches(self) -> list[_Batch]:
        """Return the batches to attempt next, or [] if the queue is empty and the calling thread must exit."""
        with self._changed:
            while True:
                self._batches = [batch for batch in self._batches if batch.messages]
                if not self._batches:
                    self._thread = None
                    return []
                now_ms = self._clock()
                if due := [batch for batch in self._batches if batch.due_ms <= now_ms or self._is_closed]:
                    return due
                self._changed.wait((min(batch.due_ms for batch in self._batches) - now_ms) / 1000)

    def _attempt(self, batch: _Batch) -> None:
        is_last_attempt = self._is_closed
        outage = self._publish(batch)
        if outage is None:
            return
        if is_last_attempt:
            self._give_up(batch, _CLOSED, outage)
        elif self._clock() >= batch.expires_ms:
            self._give_up(batch, f"its broker has been unavailable for {RETRY_FOR_MS // 1000} s", outage)
        else:
            batch.due_ms = self._clock() + backoff(batch.failures, PAUSE_MS, PAUSE_MS_MAX)
            batch.failures += 1

    def _publish(self, batch: _Batch) -> BaseException | None:
        """Publish the messages of `batch` in order. Stop at an outage, and return its error."""
        for message in self._unpublished(batch):
            try:
                copy_context().run(message.publish)  # see `operations.isolation`
            except BaseException as error:  # even SystemExit must not end the thread
                if is_outage(error):
                    return error
                log_lost(message.name, "its error is not one of an outage", error)
            with self._changed:
                if not batch.messages:
                    break  # `close` has stopped waiting for this attempt
                batch.messages.popleft()
        return None

    def _unpublished(self, batch: _Batch) -> list[CommittedMessage]:
        with self._changed:
            return list(batch.messages)

    def _give_up(self, batch: _Batch, why: str, error: BaseException | None = None) -> None:
        with self._changed:
            messages = self._unpublished(batch)
            batch.messages.clear()
        _log_all_lost(messages, why, error)


def _log_all_lost(messages: Iterable[CommittedMessage], why: str, error: BaseException | None = None) -> None:
    for message in messages:
        log_lost(message.name, why, error)
