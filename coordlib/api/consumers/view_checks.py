"""
The checks that a projection makes before it applies events.

A projection's *checkpoint* stores the position of the last event that was applied. The checks cover three rare cases:

* `check_not_ahead`: The view was built from another cluster.
* `resume_position`: The view has events that were lost when the cluster was restored from a backup.
* `check_has_first_events`: The cluster's retention limit has *dropped* the first events before the view read them.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Final

from coordlib.api.consumers.tables import Checkpoint
from coordlib.api.consumers.views import CHECKPOINTS_MAP, ProjectionSpec
from coordlib.api.consumers.worker import Warn
from coordlib.api.feeds.positions import reaches
from coordlib.api.locks.grants import Grant
from coordlib.api.maps.map import Map
from coordlib.api.streams.backends import ReplicatedStreams
from coordlib.errors import RevisionCompacted, UsageError

__all__ = ["check_has_first_events", "check_not_ahead", "resume_position"]

_REBUILD_ADVICE: Final = (
    "The view stays as it is. Build a new one under another name, or empty its tables and delete its row in "
    "coordlib_projections."
)


def check_not_ahead(projection: ProjectionSpec, checkpoint: Checkpoint, store: Callable[[Checkpoint], None]) -> None:
    """
    Raise `UsageError` if the view is, or has ever been, ahead of the cluster's newest event.

    Suppose that the checkpoint is at 500, but the cluster has only 20 events. The view must have been built from
    another cluster. Once this cluster has 500 events, the checkpoint would look valid, and the view would skip them
    all. The position is therefore stored as -500, which keeps the projection stopped until an operator intervenes.

    Args:
        store: A function that replaces the stored checkpoint.
    """
    # Compare numbers of events instead of positions, because restoring a backup leaves gaps in the positions.
    streams = ReplicatedStreams(projection.node)
    applied_count, appended_count = projection.node.run(streams.counts_gen(checkpoint.valid_position))
    is_ahead = not reaches(appended_count, applied_count)  # `reaches` is like >=, but compares shard by shard
    if is_ahead:
        checkpoint = Checkpoint(-checkpoint.position, checkpoint.is_live)
        store(checkpoint)
    if checkpoint.is_from_another_cluster:  # its position was negated, just now or by an earlier check
        raise _ahead_error(projection.name, -checkpoint.position)


def resume_position(projection: ProjectionSpec, position: int, warn: Warn) -> int:
    """
    Return the position from which to resume reading, given the stored checkpoint `position`.

    Raise `RevisionCompacted` if the view includes events that were lost when the cluster was restored from a
    backup.
    """
    try:
        projection.node.run(ReplicatedStreams(projection.node).check_position_gen(position))
    except RevisionCompacted as error:
        has_view = projection.into is not None  # otherwise the handlers only have side effects
        if has_view:
            error.add_note(_REBUILD_ADVICE)
            raise
        # Without a view, the checkpoint is in the cluster and was restored too. It can still cover lost events, if
        # the backup copied the checkpoint's shard later than the shard with the events. There is no view that could
        # be wrong, so the projection continues with the first event after the restore.
        warn("has handled events that were lost in a restore, and continues with the new ones", error)
        before_first_new_event = error.oldest - 1
        # Check again, because another shard may have lost events too.
        return resume_position(projection, before_first_new_event, warn)
    return position


def check_has_first_events(
    projection: ProjectionSpec, checkpoint: Checkpoint, grant: Grant, *, needs_all_events: bool
) -> None:
    """
    Raise `RevisionCompacted` if the view needs all events, but may lack some that the cluster has dropped.

    The checkpoint alone cannot tell. If it is at 900 and the events up to 100 are gone, the view may have read them
    in time, or it may have begun at 101. A separate key, the *marker*, therefore records that no event has been
    skipped. It is written while the cluster still has all events, and deleted by any worker that may skip some.
    """
    markers: Map[str, bool] = Map(projection.shard, CHECKPOINTS_MAP)
    key = f"whole:{projection.name}@{projection.map_name}"  # stored on disk, so its format must not change
    has_marker = key in markers
    if not needs_all_events:
        if has_marker:
            markers.delete(key, guard=grant)
        return
    dropped_up_to = projection.node.run(ReplicatedStreams(projection.node).dropped_gen())  # 0 if none was dropped
    # A view at position 0 is new or has been reset. It has read nothing, even if the marker exists.
    has_first_events = has_marker and checkpoint.position != 0
    if dropped_up_to and not has_first_events:
        raise _incomplete_error(projection.name, dropped_up_to)
    if not has_marker:
        markers.put(key, True, guard=grant)


def _ahead_error(name: str, position: int) -> UsageError:
    return UsageError(
        f"the projection {name!r} was at position {position}, ahead of its cluster. The view has the events of another "
        "cluster. The view would skip events, so it stays as it is. To rebuild it, empty its tables and delete its row "
        f"in coordlib_projections. If it only ran with a wrong cluster, set the row's position to {position}"
    )


def _incomplete_error(name: str, dropped: int) -> RevisionCompacted:
    return RevisionCompacted(
        f"the projection {name!r} does not go live, because the events up to position {dropped} are no longer kept and "
        "its view may lack them. If the view does not need them, pass accept_dropped=True",
        revision=0,
        oldest=dropped + 1,
    )
