"""
The waits that let a process read its own writes through a sequential map.

Sequential maps read from `Node.maps`, a copy that this process updates in the background, so it can lag behind the
reply to a write. The copy has *reached* a revision once it includes all changes up to that one.

The write waits, and not the next read, so that reads stay cheap and work without a quorum.
"""

from __future__ import annotations

from collections.abc import Iterable

from coordlib.api.base import Node, ask_gen
from coordlib.errors import ClusterClosed, CommitTimeout, CoordError
from coordlib.machine.maps import Maps
from coordlib.operations.request import OpGen
from coordlib.wire.messages import RequestKind

__all__ = ["wait_for_copy_gen", "wait_for_own_write_gen"]


def wait_for_copy_gen(node: Node, name: bytes, revision: int) -> OpGen[None]:
    """
    Wait until this process's copy of the map has reached `revision`. Return immediately if it already has.

    Raises:
        CommitTimeout: The copy did not catch up within the request timeout.
    """
    try:
        context = node.maps.context
        if context.index >= revision and context.is_readable:  # it is not readable in the middle of an update
            return
        # Any query will do, because the node thread answers it only once the copy has reached `revision`.
        yield from ask_gen(node, RequestKind.COPY_QUERY, Maps.size.encode(name), revision)
    except CoordError as error:
        raise CommitTimeout(
            f"the cluster has answered, at revision {revision}, but this process could not read that revision in time "
            f"({error}): until it can, its sequential maps show older values",
            revision=revision,
        ) from error


def wait_for_own_write_gen(node: Node, names: Iterable[bytes], revision: int) -> OpGen[None]:
    """
    Ensure that this process's sequential maps reflect its own write at `revision`.

    If the process has a local copy of any of the maps in `names`, wait for that copy to catch up.

    Raises:
        CommitTimeout: The copy did not catch up within the request timeout.
    """
    try:
        maps = node.maps
    except ClusterClosed:
        return  # if the cluster object is started again, its first read catches up anyway
    # Another thread may begin to copy one of the maps just after the check below. Note the revision first, so that the
    # map is then loaded at this revision or later.
    maps.note_write(revision)
    copied_names = maps.wanted.intersection(names)
    if copied_names:
        # The copy shows all of its maps at the same revision, so it is enough to wait for any one of them.
        yield from wait_for_copy_gen(node, min(copied_names), revision)
