"""
The record of the event types that a projection's view includes, which keeps it from lacking events unnoticed.

A worker moves the checkpoint past the events for which it has no handler. So before it applies anything, it compares
its types with the record. If it has gained one, it searches the events behind the checkpoint, and stops if the view has
skipped any of that type. It then updates the record.

The record has an entry for each *label* (see `Selection.labels`): None while the workers handle it, and otherwise the
position at which they stopped doing so. A view that has a position but no record is trusted.

Invariant: whenever the checkpoint moves, the labels with None are those of the worker that moves it. The record only
changes under the projection's lock, when no earlier holder can still commit (see `ProjectionWorker._advance`).

If `keep_events` has dropped some of the events that need to be searched, the worker logs a warning and continues,
because a rebuilt view would lack them too. The exception is a handler that was removed and is now back: the worker
stops if the events from the time without that handler are gone.
"""

from __future__ import annotations

import logging
from collections.abc import Iterator, Mapping, Set

from coordlib.api.consumers.views import CHECKPOINTS_MAP, ProjectionSpec
from coordlib.api.feeds.positions import earliest, part_of, parts_of, reaches, storable, with_part
from coordlib.api.locks.grants import Grant
from coordlib.api.maps.map import Map
from coordlib.api.streams.backends import ReplicatedStreams
from coordlib.api.streams.events import Event
from coordlib.api.streams.reading import ReadingAll
from coordlib.api.streams.selection import label_of, split_label
from coordlib.errors import RevisionCompacted, UsageError

__all__ = ["record_types"]

log = logging.getLogger("coordlib")


def record_types(projection: ProjectionSpec, labels: Set[str], position: int, grant: Grant) -> None:
    """
    Record that the view, which is at `position`, continues with handlers for `labels`.

    Raises:
        UsageError: The view has skipped events of those types, and the projection does not accept that.
    """
    records: Map[str, dict[str, int | str | None]] = Map(projection.shard, CHECKPOINTS_MAP)
    key = f"types:{projection.name}@{projection.map_name}"  # stored on disk, so its format must not change
    stored = records.get(key)
    included_up_to: dict[str, int] = {}
    if stored is not None and position:  # a view at position 0 is new or has been reset
        # A database that was restored from a backup may be behind a recorded position.
        included_up_to = {
            label: position if end is None else earliest([int(end), position]) for label, end in stored.items()
        }
        _check_gained_types(projection, labels, included_up_to, position)
    record = {label: storable(end) for label, end in included_up_to.items()} | dict.fromkeys(labels)
    if record != stored:
        records.put(key, record, guard=grant)


def _check_gained_types(
    projection: ProjectionSpec, labels: Set[str], included_up_to: Mapping[str, int], position: int
) -> None:
    gained = {label for label in labels if included_up_to.get(label, 0) != position}
    if not gained:
        return
    lack = _describe_lack(projection, gained, included_up_to, position)
    if lack and not projection.accept_dropped:
        raise UsageError(
            f"the projection {projection.name!r} has stopped, because {lack}. Rebuild the view, for example under a "
            "new name. If it does not need such events, start it once with accept_dropped=True"
        )
    if not lack and projection.node.run(ReplicatedStreams(projection.node).dropped_gen()):
        # A rebuilt view would lack them too, so stopping would gain nothing.
        lack = f"it cannot tell whether the events that are no longer kept included any of {sorted(gained)}"
    if lack:
        extra = {"event": "consumer.events-skipped"}
        log.warning("projection %r continues, although %s", projection.name, lack, extra=extra)


def _describe_lack(
    projection: ProjectionSpec, gained: Set[str], included_up_to: Mapping[str, int], position: int
) -> str:
    """Return a clause that says which events of the `gained` labels the view has skipped, or "" if there are none."""
    for after in sorted({included_up_to.get(label, 0) for label in gained}):
        labels = {label for label in gained if included_up_to.get(label, 0) == after}
        try:
            for event in _events_between(projection, labels, after, position):
                category, _, _ = event.stream.partition("-")
                matching = (event.type, label_of(event.type, category))
                is_included = any(reaches(included_up_to.get(label, 0), event.position) for label in matching)
                if not is_included and not labels.isdisjoint(matching):
                    return f"a worker without a handler for {event.type!r} has skipped {event!r}"
        except RevisionCompacted:
            return f"it has run without a handler for {sorted(labels)}, and the events of that time are no longer kept"
    return ""


def _events_between(projection: ProjectionSpec, labels: Set[str], after: int, up_to: int) -> Iterator[Event]:
    """Yield the events between two positions whose names occur in `labels`, each with the position in its own shard."""
    names = sorted({*labels, *(split_label(label)[0] for label in labels)} - {""})
    for index, end in enumerate(parts_of(up_to)):
        start = part_of(after, index)
        if start == end:
            continue
        reading = ReadingAll(projection.node, None, with_part(0, index, start), False, limit=None, types=names)
        reading.shards = [index]
        for event in reading.iterate(projection.node):
            if part_of(event.position, index) > end:
                break
            yield event
