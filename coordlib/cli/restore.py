"""
The command `coordlib restore`, which creates a new cluster from a backup.

The backup goes into etcd if the setting `log` names it, and otherwise into the data directory of this host's member,
which becomes the new cluster's only member. Without `--original-is-stopped`, the command only verifies the backup.
"""

from __future__ import annotations

import argparse
import os
from collections.abc import Iterable

from coordlib import cbor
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
from coordlib.cli.output import format_time, show
from coordlib.cli.settings import stored_cluster
from coordlib.errors import UsageError
from coordlib.node.loop import wall_ms
from coordlib.node.process.restore import BackupHeader, restore
from coordlib.storage.backups import read_backup
from coordlib.system import fork, ownership
from coordlib.wire.messages import Piece

__all__ = ["add_arguments", "run"]


def add_arguments(parser: argparse.ArgumentParser) -> None:
    parser.epilog = (
        "Without --original-is-stopped, this only checks and describes the backup, and exits with 2. With it, the "
        "command first looks for the original cluster, which can take --timeout for each shard, and refuses if it "
        "finds a leader. The new member can have any name. A clock that is earlier than the backup is refused, unless "
        "--not-before gives the time from which to continue. A backup from a pipe is verified in a temporary copy, "
        f"on the volume of the data directory or else in TMPDIR. {ENVIRONMENT_HELP}"
    )
    parser.add_argument("file", metavar="FILE", help="a file, a pipe, or - for standard input")
    add_restore_options(parser, NOT_BEFORE_HELP)
    add_member_options(parser)


@reporting_file_errors()
def run(arguments: argparse.Namespace) -> int:
    """Verify the backup, restore it, and return the exit status."""
    settings, not_before_ms = load_settings(arguments)
    is_stdin = names_descriptor(arguments.file, STDIN)
    name = "the backup" if is_stdin else arguments.file
    source = STDIN if is_stdin else arguments.file
    # This verifies the whole backup at once, and returns an iterator that reads its content later.
    pieces = read_backup(source, _spool_directory(settings.get("data_dir")))
    if not arguments.original_is_stopped:
        raise UsageError(
            f"{name} is intact. {_describe(pieces)}. Nothing was restored yet. All writes after this backup will be "
            "lost. If the original cluster still runs, both will grant the same locks. Stop its members and "
            "applications for good, then repeat this with --original-is-stopped"
        )
    if settings.get("log"):  # the URL of etcd
        with stored_cluster(settings["log"], settings["cluster"], settings.get("secret")) as etcd_store:
            with fork.importing_extra("etcd"):  # an optional dependency
                from coordlib.node.process.move_in import restore_into_etcd

            restore_into_etcd(etcd_store, pieces, events_limit(settings), wall_ms(), not_before_ms)
        show(f"restored {name} into {etcd_store.address}. All locks are free. Start the applications")
        return 0
    check_owner(settings["data_dir"])  # raises if the directory belongs to another user
    # Raise if any member reports a leader, because the original cluster is then still running.
    for shard in range(settings["shards"]):
        refuse_leader(query_statuses(settings, shard, extra_members=(), seconds=arguments.timeout))
    restored_state = restore(
        pieces,
        settings["data_dir"],
        settings["cluster"],
        settings["node"],
        wall_ms(),
        not_before_ms,
        settings["shards"],
    )
    show(f"restored {name} into {settings['data_dir']}")
    print_next_steps(settings, restored_state)
    return 0


def _describe(pieces: Iterable[bytes]) -> str:
    """Describe a backup's date and contents. Keys are not counted, because that would load the state into memory."""
    date_ms = 0
    state_bytes = 0
    event_count = 0
    eventual_bytes = 0
    for kind, *fields in map(cbor.decode, pieces):
        if kind == Piece.HEADER:  # each shard has one
            date_ms = max(date_ms, BackupHeader(kind, *fields).date_ms)
        elif kind == Piece.STATE:
            state_bytes += len(fields[0])
        elif kind == Piece.EVENTS:
            _position, events = fields
            event_count += len(events)
        elif kind == Piece.EVENTUAL:
            eventual_bytes += sum(len(key) + len(state) for _id, key, state in fields[0])
    return (
        f"Its last log entry is from {format_time(date_ms)}, and it holds {state_bytes:,} bytes of replicated state, "
        f"{event_count:,} events and {eventual_bytes:,} bytes of eventual maps"
    )


def _spool_directory(data_dir: str | None) -> str | None:
    """Return the directory for a temporary copy of a backup that comes from a pipe, or None for the default."""
    if not data_dir:
        return None
    # In a container, the member's volume may be the only place that is writable and large enough.
    volume = ownership.nearest_directory(data_dir)
    return volume if os.access(volume, os.W_OK) else None
