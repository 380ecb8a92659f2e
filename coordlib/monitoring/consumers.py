"""
The records in which the metrics and the status page receive the progress of consumer groups and projections.

Both are *consumers*: they process the events of streams in order, and their *position* says how far they have got. A
consumer group shares that work among its *workers*, and *parks* an event, which sets it aside, once it has failed too
often. Unless the group limits its attempts, it then *holds* the event's stream until the event has been handled.

This module has only the types. `api.consumers.progress` fills them in, because only the API knows how consumers store
their positions. Monitoring cannot import the API, so it is given a `ReadGroups` function instead.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import Any, Final, NamedTuple, TypeAlias

__all__ = ["PARKED_COUNTED_MAX", "Ask", "GroupProgress", "Lag", "ReadGroups"]

PARKED_COUNTED_MAX: Final = 10_000
"""The number at which the count of a group's parked events stops, because each of them has to be read."""


class Lag(NamedTuple):
    """
    How far a consumer is behind, measured by the events after its position, including those of types that it ignores.

    A running consumer also moves past the events that it ignores, but only about once a second. So `events` is rarely 0
    in a busy cluster, and it is `age_ms` that shows whether the consumer keeps up.

    Attributes:
        events: The number of those events.
        age_ms: The age of the oldest one, or 0 if there is none.
    """

    events: int = 0
    age_ms: int = 0


class GroupProgress(NamedTuple):
    """A consumer group, with its number of running workers, of parked events and of held streams."""

    name: str
    workers: int
    parked: int
    held: int
    lag: Lag


Ask: TypeAlias = Callable[[bytes], Any]
"""A function that sends an encoded query to one shard, and returns the fields of the reply."""

ReadGroups: TypeAlias = Callable[[Sequence[Ask]], list[GroupProgress]]
"""A function that returns all consumer groups, given an `Ask` for each shard."""
