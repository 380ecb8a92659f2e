"""Tests of aggregates, without a cluster: given some events, when this is done, then these events follow."""

from __future__ import annotations

from collections.abc import Callable, Mapping
from typing import Any, Generic, Self, TypeVar

from coordlib.api.core.codec import encode_value
from coordlib.api.core.value_types import codec_for
from coordlib.api.streams.aggregates import Aggregate, methods_of, replay
from coordlib.api.streams.events import NewEvent, type_of

__all__ = ["given", "stored"]

A = TypeVar("A", bound=Aggregate)


def stored(type: str, fields: Mapping[str, Any], *, schema: int = 1) -> NewEvent:
    """
    An event as an earlier version of the program has stored it. For `given`.

    .. versionadded:: 0.1
    """
    return NewEvent(type, encode_value(dict(fields)), schema)


class given(Generic[A]):
    """
    An aggregate after some events::

        given(Account, Account.deposited(100)).when(lambda account: account.withdraw(30)).then(Account.withdrawn(30))

    Args:
        kind: The class of the aggregate.
        events: The oldest first, as objects or from `stored`.

    Attributes:
        aggregate: In its present state.

    .. versionadded:: 0.1
    """

    def __init__(self, kind: type[A], *events: Any) -> None:
        self._events = [
            event if isinstance(event, NewEvent) else type_of(type(event)).encode(event) for event in events
        ]
        self.aggregate = replay(kind(), self._events)

    def when(self, command: Callable[[A], object]) -> Self:
        """Call `command` with the aggregate. Its exceptions are raised: expect them with `pytest.raises`."""
        command(self.aggregate)
        return self

    def then(self, *events: Any) -> Self:
        """
        Expect that just these events have followed since `given`.

        Raises:
            AssertionError: There were others; or the same events would lead to another state when they are loaded.
            UsageError: A field of the aggregate has another type than it declares, so there can be no snapshot.
        """
        aggregate, kind = self.aggregate, type(self.aggregate)
        followed = [methods_of(kind)[event.type].type.decode(event) for event in aggregate._caused]
        assert followed == list(events), f"these events have followed: {followed}"
        codec_for(kind).encode(aggregate)
        loaded = replay(kind(), self._events + aggregate._caused)
        assert loaded == aggregate, (
            f"it is {aggregate} now, and would be loaded as {loaded}: only events may change it"
        )
        return self
