"""
The command `coordlib move`, which moves a stopped cluster from its members' directories to etcd, or back.

A cluster keeps its Raft log either on each member's disk or in etcd. With `--to`, the operator runs the command on one
member after another. Each run *closes* that member's directory, so that no member can ever start there again. Once a
quorum has done so, a member with the newest log among them copies its state to etcd. With `--from`, a single run closes
the cluster in etcd, and copies its state into the directory of a new cluster's first member.

This module only checks the arguments and reports the result. `move_in` and `move_out` in `node.process` do the work.
"""

from __future__ import annotations

import argparse
import os
from contextlib import closing
from typing import TYPE_CHECKING, Any

from coordlib.cli.files import reporting_file_errors
from coordlib.cli.offline import (
    NOT_BEFORE_HELP,
    Survivor,
    add_member_options,
    check_owner,
    events_limit,
    load_settings,
    print_next_steps,
)
from coordlib.cli.options import ENVIRONMENT_HELP
from coordlib.cli.output import show
from coordlib.cli.settings import stored_cluster
from coordlib.errors import UsageError
from coordlib.node.loop import wall_ms
from coordlib.node.process.restore import open_directory
from coordlib.storage.identity import IDENTITY_NAME, read_identity
from coordlib.storage.posix import PosixFileSystem
from coordlib.system import fork

if TYPE_CHECKING:
    from coordlib.node.process.stored_cluster import StoredCluster

__all__ = ["add_arguments", "run"]


def add_arguments(parser: argparse.ArgumentParser) -> None:
    parser.epilog = (
        "With --to, a member with the newest log copies the data once a majority of the directories are closed, so "
        "the source and the target can never both run. A cluster cannot move to etcd if it has shards, or if its "
        f"events exceed etcd_events_limit. {ENVIRONMENT_HELP}"
    )
    way = parser.add_mutually_exclusive_group(required=True)
    way.add_argument("--to", metavar="etcd://...", help="run this on each member; it retires the directory permanently")
    way.add_argument(
        "--from", dest="source", metavar="etcd://...", help="run this on one member, with an empty directory"
    )
    parser.add_argument("--not-before", metavar="TIME", help=NOT_BEFORE_HELP)
    add_member_options(parser)


@reporting_file_errors()
def run(arguments: argparse.Namespace) -> int:
    settings, not_before_ms = load_settings(arguments)
    directory = settings["data_dir"]
    if settings["shards"] > 1:
        raise UsageError("a log in etcd has no shards. Nothing was changed")
    check_owner(directory)
    with stored_cluster(arguments.to or arguments.source, settings["cluster"], settings.get("secret")) as etcd:
        if arguments.source:
            _move_from_etcd(etcd, settings, not_before_ms)
            return 0
        remaining_members = _move_to_etcd(etcd, settings, not_before_ms, arguments.timeout)
    show(f"{directory} is closed: no member starts there any more")
    if remaining_members:
        show(
            f"The move is NOT complete yet. Now run the same command at {' or '.join(remaining_members)}, "
            "even if it ran there before"
        )
    else:
        show(
            f"The move is complete. All locks are free. Start the applications with the log {etcd.address}, "
            "without data_dir"
        )
    return 0


def _move_from_etcd(etcd: StoredCluster, settings: dict[str, Any], not_before_ms: int) -> None:
    """Copy the cluster into this member's empty directory, and print what the operator has to do next."""
    with fork.importing_extra("etcd"):
        from coordlib.node.process.move_out import move_out

    directory = settings["data_dir"]
    new_state = move_out(etcd, directory, settings["node"], wall_ms(), not_before_ms)
    show(f"moved into {directory}. No member starts with {etcd.address} any more")
    print_next_steps(settings, new_state)


def _move_to_etcd(etcd: StoredCluster, settings: dict[str, Any], not_before_ms: int, timeout: float) -> list[str]:
    """Do this member's part of the move, and return the members at which the command still has to be run."""
    with fork.importing_extra("etcd"):
        from coordlib.node.process.move_in import move_in

    directory = settings["data_dir"]
    if not os.path.exists(os.path.join(directory, IDENTITY_NAME)):
        raise UsageError(f"{directory} is not the directory of a member: correct data_dir")
    # If an earlier run has closed the directory, it has changed the cluster name in there to `moved_name`.
    is_closed = read_identity(PosixFileSystem(), directory).cluster_name == etcd.moved_name
    cluster_name = etcd.moved_name if is_closed else settings["cluster"]
    with closing(open_directory(directory, cluster_name, settings["node"])) as storage:
        # `Survivor` loads the stopped member's log and state, and raises if the cluster still has a leader.
        member = Survivor(storage, settings, shard=0, seconds=timeout)
        events = storage.events(0)  # the stream events of Raft group 0, the only group of a cluster without shards
        return move_in(
            etcd, directory, member.disk, member.machine, events, events_limit(settings), wall_ms(), not_before_ms
        )
