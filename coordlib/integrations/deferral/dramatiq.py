"""
Holding back Dramatiq's messages until the transaction that sends them has committed.

Otherwise, a worker could run a task before the transaction's rows are visible, or even if it aborts.
Such a message is deferred: it is published to the broker after the commit, and dropped after an abort. `queues` says
in which transactions that happens.

The broker's middleware still runs when the application sends the message, because it may reject the message, or add
values of the current request to it, such as the tenant. It is skipped when we publish the message, so that it does not
run twice.

Waiting for the result of a deferred message inside its transaction is refused, because the task cannot start until that
transaction has committed.
"""

from __future__ import annotations

from collections.abc import Iterator
from contextvars import ContextVar
from typing import Any, Final

from dramatiq import Broker, Message, Middleware

from coordlib.api.on_commit.deferral import check_not_deferred, defer
from coordlib.integrations.deferral.queues import check_poll, setting, should_defer, warn_of_early_step
from coordlib.patches import Function, Library, PatchSet, When

__all__ = ["DEFERRAL"]

_NAME: Final = "dramatiq"
DEFERRAL: Final = PatchSet(Library("Dramatiq", "1.17 to 2.2"), When.DEFERRAL)

_publishing_id: Final[ContextVar[str | None]] = ContextVar("coordlib_dramatiq_message", default=None)
"""The id of the deferred message that is being published, whose middleware has already run."""


@DEFERRAL.wrapper("dramatiq", "Broker.enqueue", reason="Defers a message, in every subclass.", in_subclasses=True)
def _wrap_enqueue(enqueue: Function) -> Function:
    def enqueue_or_defer(broker: Broker, /, message: Message[Any], *arguments: Any, **options: Any) -> Any:
        if not should_defer(_NAME, broker):
            return enqueue(broker, message, *arguments, **options)
        _warn_of_custom_middleware(broker, message)
        message = message.copy()
        broker.emit_before("enqueue", message, options.get("delay"))
        # Encode the message now, so that later changes to its arguments do not affect what is published.
        data = message.encode()

        def publish() -> None:
            with setting(_publishing_id, message.message_id):
                enqueue(broker, Message.decode(data), *arguments, **options)

        # The ids are those of the tasks whose results cannot arrive before the commit. See `_wrap_get_result`.
        defer(message.actor_name, publish, [message.message_id, *_following_ids(message.options)], library=_NAME)
        broker.emit_after("enqueue", message, options.get("delay"))
        return message

    return enqueue_or_defer


def _warn_of_custom_middleware(broker: Broker, message: Message[Any]) -> None:
    """Warn of each `before_enqueue` method that is not Dramatiq's own, because an abort cannot undo what it does."""
    for middleware in broker.middleware:
        kind = type(middleware)
        overrides_method = kind.before_enqueue is not Middleware.before_enqueue
        if overrides_method and not kind.__module__.startswith("dramatiq."):
            warn_of_early_step(kind, "before_enqueue", message.actor_name)


def _following_ids(options: dict[str, Any]) -> Iterator[str]:
    """Yield the ids of the messages that a pipeline or a group will send after the message with these options."""
    for message in (options.get("pipe_target"), *options.get("group_completion_callbacks", ())):
        if message is not None:
            yield message["message_id"]
            yield from _following_ids(message["options"])


@DEFERRAL.wrapper(
    "dramatiq",
    "Broker.emit_before",
    "Broker.emit_after",
    reason="Keeps the middleware from seeing a deferred message twice.",
)
def _wrap_emit(emit: Function) -> Function:
    def emit_once(broker: Broker, /, signal: str, *arguments: Any, **options: Any) -> None:
        message_id = _publishing_id.get()
        # For the signal "enqueue", the first argument is the message.
        is_repeat = message_id is not None and signal == "enqueue" and arguments[0].message_id == message_id
        if not is_repeat:
            emit(broker, signal, *arguments, **options)

    return emit_once


@DEFERRAL.wrapper(
    "dramatiq.results",
    "ResultBackend.get_result",
    reason="Refuses to wait for a deferred message, in every subclass.",
    in_subclasses=True,
)
def _wrap_get_result(get: Function) -> Function:
    def get_result(backend: object, /, message: Message[Any], *arguments: Any, **options: Any) -> Any:
        if options.get("block"):
            check_not_deferred(message.message_id)
        else:
            # A single query is allowed. This only ends a polling loop, by raising once the transaction has timed out.
            check_poll(message.message_id)
        return get(backend, message, *arguments, **options)

    return get_result
