"""The command `coordlib move`, which moves a stopped cluster from its members' directories to etcd, or back."""

from __future__ import annotations

import argparse
import os
from contextlib import closing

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
from coordlib.storage.files import PosixFileSystem
from coordlib.storage.identity import IDENTITY_NAME, read_identity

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
    cluster = values["cluster"]
    node = values["node"]
    if values["shards"] > 1:
        raise UsageError("a log in etcd has no shards. Nothing was changed")
    check_owner(directory)
    with stored_cluster(arguments.to or arguments.source, cluster, values.get("secret")) as stored:
        if arguments.source:
            machine = stored.move_out(directory, node, wall_ms(), not_before_ms)
            show(f"moved into {directory}. No member starts with {stored.address} any more")
            print_next_steps(values, machine)
            return 0
        if not os.path.exists(os.path.join(directory, IDENTITY_NAME)):
            raise UsageError(f"{directory} is not the directory of a member: correct data_dir")
        is_closed = read_identity(PosixFileSystem(), directory).cluster_name == stored.moved_name
        with closing(open_directory(directory, stored.moved_name if is_closed else cluster, node)) as storage:
            member = Survivor(storage, values, 0, arguments.timeout)
            awaited = stored.move_in(
                directory,
                member.found,
                member.machine,
                storage.events(0),
                events_limit(values),
                wall_ms(),
                not_before_ms,
            )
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
