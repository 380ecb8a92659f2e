"""
Helpers for testing aggregates in the given/when/then style, without a cluster.

An *aggregate* is an application object whose state is derived from its events. Loading it *replays* its stored events,
and calling one of its event methods *records* a new event. A test gives the past events, runs a command, and checks the
events that the command has recorded.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping
from typing import Any, Generic, Self, TypeVar

from coordlib.api.encoding.codec import encode_value
from coordlib.api.encoding.value_types import TypedCodec
from coordlib.api.streams.aggregates import Aggregate, editing, explain_difference, methods_of, replay
from coordlib.api.streams.event_types import type_of
from coordlib.api.streams.events import NewEvent

__all__ = ["given", "stored"]

A = TypeVar("A", bound=Aggregate)


def stored(type: str, fields: Mapping[str, Any], *, schema: int = 1) -> NewEvent:
    """
    Build an event in the form in which an earlier version of your program stored it, for use with `given`.

    Args:
        type: The name of the event type.
        fields: The event's stored fields.
        schema: The version of the schema that the fields follow.
    """
    return NewEvent(type, encode_value(dict(fields)), schema)


class given(Generic[A]):
    """
    A test of an aggregate, which starts from the state that a sequence of past events produces.

    For example, to check that a withdrawal records the right event::

        given(Account, Account.deposited(100)).when(lambda account: account.withdraw(30)).then(Account.withdrawn(30))

    Args:
        kind: The aggregate's class.
        events: The past events, oldest first. Each is an event object or a result of `stored`.

    Attributes:
        aggregate: The aggregate in its current state.
    """

    def __init__(self, kind: type[A], *events: Any) -> None:
        self._events = [
            event if isinstance(event, NewEvent) else type_of(type(event)).encode(event) for event in events
        ]
        self.aggregate = replay(kind(), self._events)

    def when(self, command: Callable[[A], object]) -> Self:
        """Call `command` with the aggregate. Any exception propagates, so you can check for it with `pytest.raises`."""
        with editing(self.aggregate):
            command(self.aggregate)
        return self

    def then(self, *events: Any) -> Self:
        """
        Assert that the aggregate has recorded exactly these new events since `given`.

        Raises:
            AssertionError: Different events were recorded, or replaying the events does not reproduce the aggregate's
                state.
            UsageError: A field of the aggregate does not have its declared type, so a snapshot could not be saved.
        """
        aggregate = self.aggregate
        kind = type(self.aggregate)
        # `_caused` has the new events in their stored form, so decode each with the event type that its name refers to.
        recorded = [methods_of(kind)[event.type].type.decode(event) for event in aggregate._caused]
        assert recorded == list(events), f"the aggregate recorded different events: {recorded}"
        # Encode the state as a snapshot would, only to raise if a field has the wrong type.
        TypedCodec(kind).encode(aggregate)
        # If the command has changed the state other than through an event, a later load would lose that change.
        loaded = replay(kind(), self._events + aggregate._caused)
        explanation = explain_difference(aggregate, loaded)
        assert not explanation, explanation
        return self
