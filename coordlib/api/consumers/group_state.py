"""
The state that a consumer group stores in the cluster.

The workers of a group share the work of handling events. Each stream belongs to one of 32 partitions, and each
partition is processed by one worker at a time.

A group has these keys in replicated maps (see `GroupKeys`):

* "<partition>", under `claims`, is a `Claim`: the partition's owner, and how far it has been processed.
* "worker/<name>", under `claims`, is a worker's ephemeral key. It lists the types of events that the worker handles,
  and is deleted when the session of the worker's process expires.
* "types", under `claims`, lists the types that any worker has handled, until they are retired (see `group_types`).
* "<position>", under `holds`, is a `HeldEvent`: an event that the group has passed, and still has to handle.
* "holds", under `claims`, changes whenever a process other than a worker changes a hold.
* "replay/<name>", under `claims`, is the ephemeral key of a process that is replaying a held event.
* "<position>", under `parked`, is an event that the group has given up, because it has used up `attempts`.

The claims and the holds are in a map that has space reserved for it, so they can be written when the state is full.

These names are stored on disk, so they must not change.

One read shows the workers and the owners at the same revision, so each round can decide from scratch. With
`cluster.group` and a lock for each partition, they would be read at different times. The number of partitions is fixed
because workers that disagreed about it would skip events. Every worker reads all wanted events from any member, and
skips those of other partitions. Having the leader hand them out would put all reads on it, and cost a log entry for
each acknowledgement.
"""

from __future__ import annotations

from collections.abc import Iterable
from enum import IntEnum
from functools import lru_cache
from typing import Final, NamedTuple, Self
from zlib import crc32

from coordlib.api.base import Node
from coordlib.api.consumers.handlers import Handlers
from coordlib.api.encoding.codec import decode_value, encode_value
from coordlib.api.feeds.positions import index_of, just_before, part_of, storable, with_part
from coordlib.api.recipes.prefixes import KeyPrefix
from coordlib.api.routing import shard_for
from coordlib.api.streams.events import Event
from coordlib.machine.commands import Part
from coordlib.operations.backoff import backoff
from coordlib.operations.request import OpGen

__all__ = [
    "ALL_PARTITIONS",
    "HOLDS_CHANGED",
    "HOLDS_SECTION",
    "NOTHING_ATTEMPTED",
    "NO_OWNER",
    "REPLAY_PREFIX",
    "TYPES",
    "WORKER_PREFIX",
    "Claim",
    "GroupKeys",
    "GroupSpec",
    "HeldEvent",
    "HoldStatus",
    "before_holds",
    "error_text",
    "partition_of",
]

PARTITIONS: Final = 32

ALL_PARTITIONS: Final = tuple(map(str, range(PARTITIONS)))
"""The names of all partitions."""

NO_OWNER: Final = ""
"""The owner in the claim of a partition that has been released, or has never been claimed."""

NOTHING_ATTEMPTED: Final = 0
"""The `attempted_up_to` of a claim that records no unacknowledged page of events."""

WORKER_PREFIX: Final = "worker/"  # the prefix of the workers' ephemeral keys
REPLAY_PREFIX: Final = "replay/"
TYPES: Final = "types"
HOLDS_CHANGED: Final = "holds"
HOLDS_SECTION: Final = "held/"  # precedes the keys of all groups' holds

DELAY_MS_MAX: Final = 30_000  # between two attempts at an event, unless `retry_delay` is longer


class GroupKeys:
    """The keys under which the consumer group `name` stores its state."""

    def __init__(self, node: Node, name: str) -> None:
        self.node = shard_for(node, name)
        self.name = name
        self.claims = KeyPrefix(self.node, "consumers", name)
        self.holds = KeyPrefix(self.node, "consumers", name, HOLDS_SECTION)
        self.parked = KeyPrefix(self.node, "parked", name)

    def holds_gen(self) -> OpGen[list[HeldEvent]]:
        """Read the group's holds."""
        _revision, items = yield from self.holds.read_gen()
        return [HeldEvent.of(item, stored) for item, stored in items.items()]

    def is_current(self, hold: HeldEvent) -> Part:
        """Return the condition that `hold` is stored, and has not changed."""
        return self.holds.has(str(hold.position), hold.encode())

    def replace(self, old: HeldEvent | None, new: HeldEvent | None) -> list[Part]:
        """Return the writes that replace the hold `old` with `new`. None stands for no hold."""
        changes: dict[int, bytes | None] = {}
        if old is not None:
            changes[old.position] = None
        if new is not None:
            changes[new.position] = new.encode()
        return [self.holds.set(str(position), value) for position, value in changes.items()]

    def park(self, hold: HeldEvent) -> Part:
        """Return the write that lists the event of `hold` among those that the group has given up."""
        return self.parked.set(str(hold.position), encode_value([hold.stream, hold.type, hold.error]))


class GroupSpec(NamedTuple):
    """The validated arguments of a consumer group."""

    keys: GroupKeys
    handlers: Handlers
    category: str | None
    after: int  # the group skips the events up to this position
    attempts_max: int | None  # the number of failed attempts after which an event is given up, or None for no limit
    retry_delay_ms: int

    def delay_ms(self, attempts: int) -> int:
        """Return the pause before the next attempt at an event that has failed `attempts` times."""
        return backoff(attempts - 1, self.retry_delay_ms, max(self.retry_delay_ms, DELAY_MS_MAX))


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

    @lru_cache(maxsize=16)  # noqa: B019 - a claim is a small value, and most of a worker's claims are equal
    def encode(self) -> bytes:
        # `storable` turns a position that exceeds 64 bits into a string, which `of` converts back with `int`.
        attempts = [[storable(event_position), count] for event_position, count in self.attempts]
        return encode_value([self.owner, storable(self.position), storable(self.attempted_up_to), attempts])


class HoldStatus(IntEnum):
    """What has become of the event of a `HeldEvent`. The numbers are stored on disk."""

    PARKED = 0  # the group has given it up
    PENDING = 1  # the workers will attempt it
    DONE = 2  # it has been handled or discarded, but later events of its stream may remain
    LOST = 3  # it or a later event has been dropped, and the stream is stopped until that loss is discarded


class HeldEvent(NamedTuple):
    """
    An event that the position of its partition has passed, although the group has not handled it.

    Attributes:
        error: The text of the last failure, or "" if the event has not failed.
        version: The event's version if it *holds its stream*, which means that the later events of the stream wait for
            it. If events are lost, this is the version of the last of them. It is 0 if the stream has continued.
        attempts: The number of attempts that have failed, or that were recorded for this event alone.
        deaths: The number of consecutive attempts whose process has died.
        runner: The ephemeral key, under `claims`, of the process that is calling the handler, or "".
        attempted_up_to: The version up to which a handler may have been called, as in `Claim`.
    """

    position: int
    stream: str
    type: str
    error: str = ""
    status: HoldStatus = HoldStatus.PARKED
    version: int = 0
    attempts: int = 0
    deaths: int = 0
    runner: str = ""
    attempted_up_to: int = 0

    @classmethod
    def at(cls, event: Event) -> Self:
        """Return a hold that makes the stream of `event` wait for it."""
        return cls(event.position, event.stream, event.type, status=HoldStatus.PENDING, version=event.version)

    @classmethod
    def of(cls, item: str, stored: bytes) -> Self:
        """Decode a key under `holds` or `parked`. The latter has only the fields up to `error`."""
        hold = cls(int(item), *decode_value(stored))
        return hold._replace(status=HoldStatus(hold.status))

    def encode(self) -> bytes:
        progress = [self.status.value, self.version, self.attempts, self.deaths, self.runner, self.attempted_up_to]
        return encode_value([self.stream, self.type, self.error, *progress])

    @property
    def holds_stream(self) -> bool:
        return self.version > 0

    def parked(self) -> HeldEvent:
        """Return the record of this event once the group has given it up."""
        return HeldEvent(self.position, self.stream, self.type, self.error)

    def done(self) -> HeldEvent | None:
        """Return what remains of this hold once its event has been handled, discarded or given up."""
        if not self.holds_stream:
            return None
        return HeldEvent(self.position, self.stream, self.type, status=HoldStatus.DONE, version=self.version)


def before_holds(position: int, holds: Iterable[HeldEvent]) -> int:
    """Return `position`, moved back until it covers no event that waits in a held stream."""
    for hold in holds:
        if hold.holds_stream:
            shard = index_of(hold.position)
            handled_up_to = hold.position if hold.status is HoldStatus.DONE else just_before(hold.position)
            position = with_part(position, shard, min(part_of(position, shard), part_of(handled_up_to, shard)))
    return position


def error_text(error: Exception) -> str:
    """Return the text to store with a failed event: the error's `repr` in ASCII, cut to 500 characters."""
    try:
        return f"{error!a:.500}"
    except Exception:  # raised by the application's `__repr__`
        return type(error).__name__


def partition_of(stream: str) -> str:
    # The positions that are stored on disk depend on this mapping, so it must not change.
    return ALL_PARTITIONS[crc32(stream.encode()) % PARTITIONS]
