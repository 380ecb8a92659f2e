"""
The state that a consumer group stores in the cluster.

The workers of a group share the work of handling events. Each stream belongs to one of 32 partitions, and each
partition is processed by one worker at a time.

A group has three kinds of keys in replicated maps:

* "<partition>", under `GroupSpec.claims`, is a `Claim`: the partition's owner, and how far it has been processed.
* "worker/<name>", also under `GroupSpec.claims`, is a worker's ephemeral key. It is deleted when the session of the
  worker's process expires.
* "<position>", under `GroupSpec.parked`, is an event that was set aside because all its attempts have failed.

These names are stored on disk, so they must not change.

One read shows the workers and the owners at the same revision, so each round can decide from scratch. With
`cluster.group` and a lock for each partition, they would be read at different times. The number of partitions is fixed
because workers that disagreed about it would skip events. Every worker reads all wanted events from any member, and
skips those of other partitions. Having the leader hand them out would put all reads on it, and cost a log entry for
each acknowledgement.
"""

from __future__ import annotations

from typing import Final, NamedTuple, Self
from zlib import crc32

from coordlib.api.base import Node
from coordlib.api.consumers.handlers import Handlers
from coordlib.api.encoding.codec import decode_value, encode_value
from coordlib.api.feeds.positions import storable
from coordlib.api.recipes.prefixes import KeyPrefix

__all__ = ["ALL_PARTITIONS", "NOTHING_ATTEMPTED", "NO_OWNER", "WORKER_PREFIX", "Claim", "GroupSpec", "partition_of"]

PARTITIONS: Final = 32

ALL_PARTITIONS: Final = tuple(map(str, range(PARTITIONS)))
"""The names of all partitions."""

NO_OWNER: Final = ""
"""The owner in the claim of a partition that has been released, or has never been claimed."""

NOTHING_ATTEMPTED: Final = 0
"""The `attempted_up_to` of a claim that records no unacknowledged page of events."""

WORKER_PREFIX: Final = "worker/"  # the prefix of the workers' ephemeral keys


class GroupSpec(NamedTuple):
    """The validated arguments of a consumer group, and the keys under which the group stores its state."""

    node: Node
    name: str
    claims: KeyPrefix  # also holds the ephemeral keys of the workers
    parked: KeyPrefix
    handlers: Handlers
    category: str | None
    after: int  # the group skips the events up to this position
    attempts_max: int  # the number of failed attempts after which an event is parked
    retry_delay_ms: int


class Claim(NamedTuple):
    """
    The stored state of one partition of a consumer group.

    Attributes:
        owner: The name of the worker that has claimed the partition, or `NO_OWNER`.
        position: The position up to which the partition's events have been acknowledged.
        attempted_up_to: The position up to which a handler may have been called, or `NOTHING_ATTEMPTED`. If the owner
            dies, any event after `position` and up to here may have killed it, and is called a *suspect*.
        attempts: A (position, number of attempts) pair for each event that has failed or was attempted as a suspect.
    """

    owner: str = NO_OWNER
    position: int = 0
    attempted_up_to: int = NOTHING_ATTEMPTED
    attempts: tuple[tuple[int, int], ...] = ()

    @classmethod
    def of(cls, stored: bytes | None) -> Self:
        """Decode a stored claim. None stands for a partition that has never been claimed."""
        if stored is None:
            return cls()
        owner, position, attempted_up_to, attempts = decode_value(stored)
        attempt_counts = tuple((int(event_position), count) for event_position, count in attempts)
        return cls(owner, int(position), int(attempted_up_to), attempt_counts)

    def encode(self) -> bytes:
        # `storable` turns a position that exceeds 64 bits into a string, which `of` converts back with `int`.
        attempts = [[storable(event_position), count] for event_position, count in self.attempts]
        return encode_value([self.owner, storable(self.position), storable(self.attempted_up_to), attempts])


def partition_of(stream: str) -> str:
    # The positions that are stored on disk depend on this mapping, so it must not change.
    return str(crc32(stream.encode()) % PARTITIONS)
