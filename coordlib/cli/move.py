"""
The command `coordlib move`, which moves a stopped cluster from its members' directories to etcd, or back.

A cluster keeps its Raft log either on each member's disk or in etcd. With `--to`, the operator runs the command on one
member after another. Each run *closes* that member's directory, so that no member can ever start there again. Once a
quorum has done so, a member with the newest log among them copies its state to etcd. With `--from`, a single run closes
the cluster in etcd, and copies its state into the directory of a new cluster's first member.

This module only checks the arguments and reports the result. `move_in` and `move_out` in `node.process` do the work.
`values` holds the member's settings.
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
    parser.epilog = ENVIRONMENT_HELP
    way = parser.add_mutually_exclusive_group(required=True)
    way.add_argument("--to", metavar="etcd://...", help="run this on each member; it retires the directory permanently")
    way.add_argument(
        "--from", dest="source", metavar="etcd://...", help="run this on one member, with an empty directory"
    )
    parser.add_argument("--not-before", metavar="TIME", help=NOT_BEFORE_HELP)
    add_member_options(parser)


@reporting_file_errors()
def run(arguments: argparse.Namespace) -> int:
    values, not_before_ms = load_settings(arguments)
    directory = values["data_dir"]
    if values["shards"] > 1:
        raise UsageError("a log in etcd has no shards. Nothing was changed")
    check_owner(directory)
    with stored_cluster(arguments.to or arguments.source, values["cluster"], values.get("secret")) as stored:
        if arguments.source:
            with fork.importing_extra("etcd"):
                from coordlib.node.process.move_out import move_out

            machine = move_out(stored, directory, values["node"], wall_ms(), not_before_ms)
            show(f"moved into {directory}. No member starts with {stored.address} any more")
            print_next_steps(values, machine)
            return 0
        awaited = _move_to_etcd(stored, values, not_before_ms, arguments.timeout)
    show(f"{directory} is closed: no member starts there any more")
    if awaited:
        show(
            f"The move is NOT complete yet. Now run the same command at {' or '.join(awaited)}, "
            "even if it ran there before"
        )
    else:
        show(
            f"The move is complete. All locks are free. Start the applications with the log {stored.address}, "
            "without data_dir"
        )
    return 0


def _move_to_etcd(stored: StoredCluster, values: dict[str, Any], not_before_ms: int, timeout: float) -> list[str]:
    """Do this member's part of the move, and return the members at which the command still has to be run."""
    with fork.importing_extra("etcd"):
        from coordlib.node.process.move_in import move_in

    directory = values["data_dir"]
    if not os.path.exists(os.path.join(directory, IDENTITY_NAME)):
        raise UsageError(f"{directory} is not the directory of a member: correct data_dir")
    # An earlier run may have closed the directory, which it does by changing the cluster name that is stored there.
    is_closed = read_identity(PosixFileSystem(), directory).cluster_name == stored.moved_name
    cluster_name = stored.moved_name if is_closed else values["cluster"]
    with closing(open_directory(directory, cluster_name, values["node"])) as storage:
        member = Survivor(storage, values, shard=0, seconds=timeout)
        events = storage.events(0)  # the stream events of Raft group 0, the only group of a cluster without shards
        return move_in(
            stored, directory, member.disk, member.machine, events, events_limit(values), wall_ms(), not_before_ms
        )
