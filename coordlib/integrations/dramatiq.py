"""
Holding back Dramatiq's messages until the commit. See `coordlib.defer_until_commit`.

The broker's middleware runs when the application sends a message, because it may reject the message or add the tenant
to it. It is then skipped when we publish the message after the commit, so that it does not run twice.
"""

from __future__ import annotations

from collections.abc import Iterator
from contextvars import ContextVar
from typing import Any, Final

from dramatiq import Broker, Message, Middleware

from coordlib.api.context.deferral import check_not_deferred, defer
from coordlib.integrations.queues import check_poll, setting, should_defer, warn_of_early_step
from coordlib.patches import Function, Library, PatchSet, When

__all__ = ["DEFERRAL"]

DEFERRAL: Final = PatchSet(Library("Dramatiq", "1.17 to 2.2"), When.DEFERRAL)

_publishing_id: Final[ContextVar[str | None]] = ContextVar("coordlib_dramatiq_message", default=None)
"""The id of the deferred message that is being published, whose middleware has already run."""


@DEFERRAL.wrapper("dramatiq", "Broker.enqueue", reason="Defers a message, in every subclass.", in_subclasses=True)
def _wrap_enqueue(enqueue: Function) -> Function:
    def enqueue_or_defer(broker: Broker, /, message: Message[Any], *arguments: Any, **options: Any) -> Any:
        if not should_defer(broker):
            return enqueue(broker, message, *arguments, **options)
        _warn_of_custom_middleware(broker, message)
        message = message.copy()
        broker.emit_before("enqueue", message, options.get("delay"))
        data = message.encode()

        def publish() -> None:
            with setting(_publishing_id, message.message_id):
                enqueue(broker, Message.decode(data), *arguments, **options)

        defer(message.actor_name, publish, [message.message_id, *_following_ids(message.options)])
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
            check_poll(message.message_id)
        return get(backend, message, *arguments, **options)

    return get_result
