"""
The progress of consumer groups and projections, as the metrics and the status page show it.

`api.consumers.progress` reads it, because the formats of positions and claims belong to the API.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import Any, Final, NamedTuple, TypeAlias

__all__ = ["PARKED_COUNTED_MAX", "Ask", "GroupProgress", "Lag", "ReadGroups"]

PARKED_COUNTED_MAX: Final = 10_000
"""The number at which the count of a group's parked events stops, because each of them has to be read."""


class Lag(NamedTuple):
    """
    The events of any type after a consumer's position.

    A running consumer also moves past the events that it ignores, but only about once a second. So `events` is rarely 0
    in a busy cluster, and it is `age_ms` that shows whether the consumer keeps up.

    Attributes:
        events: Their number.
        age_ms: The age of the oldest one, or 0 if there is none.
    """

    events: int = 0
    age_ms: int = 0


class GroupProgress(NamedTuple):
    """A consumer group, with its number of running workers and of parked events."""

    name: str
    workers: int
    parked: int
    lag: Lag


Ask: TypeAlias = Callable[[bytes], Any]
"""A function that sends a query to one shard, and returns the fields of the reply."""

ReadGroups: TypeAlias = Callable[[Sequence[Ask]], list[GroupProgress]]
"""A function that returns all consumer groups, given an `Ask` for each shard."""
