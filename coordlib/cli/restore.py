"""
The command `coordlib restore`, which creates a new cluster from a backup.

The backup goes into etcd if the setting `log` names it, and otherwise into the data directory of this host's member,
which becomes the new cluster's only member. Without `--original-is-stopped`, the command only verifies the backup.
"""

from __future__ import annotations

import argparse
import os

from coordlib.cli.files import STDIN, names_descriptor, reporting_file_errors
from coordlib.cli.offline import (
    NOT_BEFORE_HELP,
    add_member_options,
    check_owner,
    events_limit,
    load_settings,
    print_next_steps,
    query_statuses,
    refuse_leader,
)
from coordlib.cli.options import ENVIRONMENT_HELP, add_restore_options
from coordlib.cli.output import show
from coordlib.cli.settings import stored_cluster
from coordlib.errors import UsageError
from coordlib.node.loop import wall_ms
from coordlib.node.process.restore import restore
from coordlib.storage.backups import read_backup
from coordlib.system import fork, ownership

__all__ = ["add_arguments", "run"]


def add_arguments(parser: argparse.ArgumentParser) -> None:
    parser.epilog = ENVIRONMENT_HELP
    parser.add_argument("file", metavar="FILE", help="a file, a pipe, or - for standard input")
    add_restore_options(parser, NOT_BEFORE_HELP)
    add_member_options(parser)


@reporting_file_errors()
def run(arguments: argparse.Namespace) -> int:
    values, not_before_ms = load_settings(arguments)
    is_stdin = names_descriptor(arguments.file, STDIN)
    name = "the backup" if is_stdin else arguments.file
    source = STDIN if is_stdin else arguments.file
    # This verifies the whole backup at once, and returns an iterator that reads its content later.
    pieces = read_backup(source, _spool_directory(values.get("data_dir")))
    if not arguments.original_is_stopped:
        raise UsageError(
            f"{name} is intact; nothing was restored yet. All writes after this backup will be lost. If the "
            "original cluster still runs, both will grant the same locks. Stop its members and applications for good, "
            "then repeat this with --original-is-stopped"
        )
    if values.get("log"):
        with stored_cluster(values["log"], values["cluster"], values.get("secret")) as stored:
            with fork.importing_extra("etcd"):
                from coordlib.node.process.move_in import restore_into_etcd

            restore_into_etcd(stored, pieces, events_limit(values), wall_ms(), not_before_ms)
        show(f"restored {name} into {stored.address}. All locks are free. Start the applications")
        return 0
    check_owner(values["data_dir"])
    for shard in range(values["shards"]):
        refuse_leader(query_statuses(values, shard, extra_members=(), seconds=arguments.timeout))
    machine = restore(
        pieces, values["data_dir"], values["cluster"], values["node"], wall_ms(), not_before_ms, values["shards"]
    )
    show(f"restored {name} into {values['data_dir']}")
    print_next_steps(values, machine)
    return 0


def _spool_directory(data_dir: str | None) -> str | None:
    """Return the directory for a temporary copy of a backup that comes from a pipe, or None for the default."""
    if not data_dir:
        return None
    # In a container, the member's volume may be the only place that is writable and large enough.
    volume = ownership.nearest_directory(data_dir)
    return volume if os.access(volume, os.W_OK) else None
