"""
Measuring how far consumer groups and projections are behind, for the metrics and the status page.

A position says how far a consumer has read. The *lag* is the number of events after the position, and the age of the
oldest of them.

A consumer group stores each partition's position in a `Claim`. It also stores its holds and parked events. All are
keys in replicated maps, so `read_groups` finds a group even if none of its workers runs. The position of a projection
may be in the application's database, so only the processes that run the projection can report its lag.

An `Ask` is a function that sends one query to one shard, and returns the fields of the reply.
"""

from __future__ import annotations

from collections import Counter, defaultdict
from collections.abc import Iterator, Sequence
from contextlib import suppress
from functools import partial
from typing import Any, Final

from coordlib.api.base import Node
from coordlib.api.consumers.group_state import (
    ALL_PARTITIONS,
    HOLDS_SECTION,
    WORKER_PREFIX,
    Claim,
    HeldEvent,
    HoldStatus,
    before_holds,
)
from coordlib.api.consumers.projection_metrics import RunningProjections
from coordlib.api.consumers.views import CHECKPOINTS_MAP
from coordlib.api.encoding.codec import decode_key, decode_value, key_range
from coordlib.api.feeds.positions import earliest, part_of
from coordlib.api.recipes.prefixes import Items
from coordlib.errors import CoordError, RevisionCompacted
from coordlib.key_prefixes import prefix_of, split_key
from coordlib.machine.commands import UINT_MAX, decode_reply
from coordlib.machine.map_replies import ScanPage
from coordlib.machine.maps import Maps
from coordlib.machine.restore_gaps import without_gaps
from coordlib.machine.stream_events import StoredEvent
from coordlib.machine.stream_replies import EventScan, EventSpan
from coordlib.machine.streams import SCAN_EVENTS_MAX, Streams
from coordlib.monitoring.consumers import PARKED_COUNTED_MAX, Ask, GroupProgress, Lag
from coordlib.node.loop import wall_ms
from coordlib.operations.request import OpGen, Request, run
from coordlib.wire.messages import RequestKind

__all__ = ["consumer_stats", "read_groups", "read_projections"]

SCRAPE_MS: Final = 2000
"""The time that all the queries of one scrape of the metrics may take together."""

_SCAN_COUNTS: Final = (1, 32, SCAN_EVENTS_MAX, SCAN_EVENTS_MAX)
"""
The number of events that each successive query of `_age_ms_after` examines.

One event is usually enough. But a scan omits the events of deleted streams, so an empty result leads to a larger query.
"""


def consumer_stats(shards: Sequence[Node]) -> dict[str, Any]:
    """
    Return the progress of all consumer groups, and the lag of each projection that runs in this process.

    Any member may answer, so this needs no quorum. Whatever cannot be read in time is omitted.
    """
    stats: dict[str, Any] = {}
    with suppress(CoordError):
        positions = shards[0].component(RunningProjections).positions()
        deadline_ms = shards[0].clock() + SCRAPE_MS
        asks = [partial(_ask_any_member, shard, deadline_ms) for shard in shards]
        lags = _Lags(asks)
        stats["projections"] = {name: lags.after(position) for name, position in positions.items()}
        stats["consumer_groups"] = read_groups(asks)
    return stats


def _ask_any_member(shard: Node, deadline_ms: int, body: bytes) -> Any:
    def query_gen() -> OpGen[Any]:
        reply = yield Request(RequestKind.LOCAL_QUERY, body, deadline_ms)
        return decode_reply(reply)

    return run(shard.driver, query_gen())


def read_groups(shards: Sequence[Ask]) -> list[GroupProgress]:
    """Return every consumer group that has a position or parked events. See `monitoring.consumers.ReadGroups`."""
    lags = _Lags(shards)
    groups = []
    for ask in shards:
        items_by_group, holds_by_group = _read_group_keys(ask)
        parked = _count_parked(ask)
        for name in sorted({*items_by_group, *parked}):
            items = items_by_group.get(name, {})
            holds = holds_by_group.get(name, [])
            has_claims = any(partition in items for partition in ALL_PARTITIONS)
            if not has_claims and not parked[name]:
                continue
            # The group is as far behind as its slowest partition. One that was never claimed has read nothing.
            position = earliest(Claim.of(items.get(partition)).position for partition in ALL_PARTITIONS)
            group = GroupProgress(
                name,
                workers=sum(item.startswith(WORKER_PREFIX) for item in items),
                parked=min(parked[name] + sum(bool(hold.error) for hold in holds), PARKED_COUNTED_MAX),
                held=sum(hold.holds_stream and hold.status is not HoldStatus.DONE for hold in holds),
                lag=lags.after(before_holds(position, holds)) if has_claims else Lag(),
            )
            groups.append(group)
    return groups


def read_projections(shards: Sequence[Ask]) -> dict[str, Lag]:
    """Return the lag of each projection that keeps its position in the cluster, by its name and "@" and its map."""
    lags = _Lags(shards)
    projections = {}
    for ask in shards:
        for key, value in _scan(ask, CHECKPOINTS_MAP.encode()):
            match decode_value(value):
                case [position, bool()]:  # the map also has other records
                    projections[str(decode_key(key))] = lags.after(int(position))
    return projections


def _read_group_keys(ask: Ask) -> tuple[dict[str, Items], dict[str, list[HeldEvent]]]:
    """
    Return the items under `GroupKeys.claims` and the holds of each group on one shard, by the group's name.

    Projections use the same map, so they are in the result too, but without any claims.
    """
    items: dict[str, Items] = defaultdict(dict)
    holds: dict[str, list[HeldEvent]] = defaultdict(list)
    for key, value in _scan(ask, b"coordlib.consumers"):
        if found := split_key(key):
            name, item = found
            items[name][item] = value
        elif found := split_key(key, HOLDS_SECTION):
            name, item = found
            holds[name].append(HeldEvent.of(item, value))
    return items, holds


def _scan(ask: Ask, map_name: bytes) -> Iterator[tuple[bytes, bytes]]:
    """Yield the encoded keys and values of a map."""
    start = b""
    has_more = True
    while has_more:
        page = ScanPage(*ask(Maps.scan.encode(map_name, start)))
        has_more = page.has_more
        # `flat` alternates between keys and values.
        for key, value in zip(page.flat[::2], page.flat[1::2], strict=True):
            start = key + b"\0"  # the smallest key after this one
            yield key, value


def _count_parked(ask: Ask) -> Counter[str]:
    """Return the number of parked events of each group, counting no further than `PARKED_COUNTED_MAX`."""
    counts: Counter[str] = Counter()
    start = b""
    has_more = True
    while has_more:
        page = ScanPage(*ask(Maps.scan.encode(b"coordlib.parked", start, is_keys_only=True)))
        has_more = page.has_more
        for key in page.flat:
            start = key + b"\0"  # the smallest key after this one
            if found := split_key(key):
                name, _position = found
                counts[name] += 1
                if counts[name] == PARKED_COUNTED_MAX:  # skip this group's other keys
                    _, end_of_group = key_range(prefix_of(name))
                    assert end_of_group is not None  # the range of a prefix always has an end
                    start = end_of_group
                    has_more = True  # the rest of this page is not read, and may have held other groups
                    break
    return counts


class _Lags:
    """A calculator for the lag of any position, measured against the events that existed when it was created."""

    def __init__(self, shards: Sequence[Ask]) -> None:
        self._shards = shards
        # A span has the positions of a shard's oldest and newest events.
        self._spans = [EventSpan.from_fields(ask(Streams.span.encode())) for ask in shards]

    def after(self, position: int) -> Lag:
        """Return the lag of a consumer that has read up to `position`, over all shards."""
        behind = list(self._of_shards(position))
        return Lag(sum(lag.events for lag in behind), max((lag.age_ms for lag in behind), default=0))

    def _of_shards(self, position: int) -> Iterator[Lag]:
        """Yield the lag on each shard that has events after `position`."""
        for index, span in enumerate(self._spans):
            part = part_of(position, index)
            # Restoring a backup leaves gaps in the positions. `without_gaps` turns a position into a count of events.
            total_count = without_gaps(span.gaps, span.newest)
            read_count = without_gaps(span.gaps, part)
            dropped_count = without_gaps(span.gaps, span.oldest) - 1  # the events before the oldest that is kept
            # Dropped events can never be read, so they do not count as lag.
            events = total_count - max(read_count, dropped_count)
            if events > 0:
                yield Lag(events, _age_ms_after(self._shards[index], part))


def _age_ms_after(ask: Ask, position: int) -> int:
    """
    Return the age of a shard's first event after `position`, or 0 if the queries find none.

    If the cluster no longer keeps that event, return the age of the oldest event that it does keep.
    """
    for count in _SCAN_COUNTS:
        body = Streams.scan.encode(position, UINT_MAX, is_backward=False, category=None, types=(), count=count)
        try:
            scan = EventScan(*ask(body))
        except RevisionCompacted:
            position = 0  # a scan after 0 starts at the oldest event that is still kept
            continue
        if scan.events:
            return max(0, wall_ms() - StoredEvent.unpack(scan.events[0]).time_ms)
        position = scan.after
    return 0
