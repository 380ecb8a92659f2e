"""The command `coordlib backup`, which writes the data of a running cluster to a file or a pipe."""

from __future__ import annotations

import argparse
import os
import stat
import sys
from typing import BinaryIO

from coordlib.api.admin.admin import Admin, stream_gen
from coordlib.cli.client import Client
from coordlib.cli.files import STDERR, STDOUT, names_descriptor, reporting_file_errors
from coordlib.cli.options import ENVIRONMENT_HELP, add_connection_options
from coordlib.cli.output import show, show_error
from coordlib.errors import UsageError
from coordlib.storage.backups import BackupStream
from coordlib.system import ownership

__all__ = ["add_arguments", "run"]


def add_arguments(parser: argparse.ArgumentParser) -> None:
    parser.epilog = (
        "An existing FILE is replaced once the new backup is complete. If it is a backup of another cluster, cannot be "
        "read or has a newer format, it is kept, the backup is saved as FILE.<cluster id>, and the command fails. A "
        "file that the shell opens has no such protection. A backup to a pipe fails if the leader changes or the "
        f"reader stalls for 30 seconds, and a pipeline in sh hides that failure. {ENVIRONMENT_HELP}"
    )
    parser.add_argument("file", metavar="FILE", help="a file, a pipe, or - for standard output")
    add_connection_options(parser)


@reporting_file_errors()
def run(arguments: argparse.Namespace) -> int:
    """Write the backup, to a stream if the argument names standard output or a pipe, and otherwise to a file."""
    file = _open_stream(arguments.file)
    if file is None:
        with Client(arguments) as client:
            try:
                revision = Admin(client.node).backup(arguments.file)
            except FileExistsError as error:  # the backup was written, but under another name
                raise UsageError(str(error)) from error
            summary = _summarize(client, revision, os.path.getsize(arguments.file))
        show(f"{arguments.file} has {summary}")
    else:
        with file, Client(arguments) as client:
            stream = BackupStream(file)
            revision = client.node.run(stream_gen(client.node, stream))
            summary = _summarize(client, revision, stream.size_bytes)
        show_error(f"the backup has {summary}")  # standard output may carry the backup
    return 0


def _summarize(client: Client, revision: int, size_bytes: int) -> str:
    content = f"{len(client.shards)} shards" if len(client.shards) > 1 else f"revision {revision}"
    return f"{content}: {size_bytes:,} bytes"


def _open_stream(path: str) -> BinaryIO | None:
    """Open `path` for writing a backup if it is standard output or a named pipe. Otherwise return None."""
    if names_descriptor(path, STDOUT):
        if os.isatty(STDOUT):
            raise UsageError(
                "standard output is a terminal, which would damage the backup. Redirect it to a file, and run "
                "`kubectl exec` or `docker exec` without -t"
            )
        is_shared_with_stderr = sys.stderr is not None and os.path.sameopenfile(STDOUT, STDERR)
        # If both go to /dev/null, the backup is discarded anyway.
        if is_shared_with_stderr and not names_descriptor(os.devnull, STDOUT):
            raise UsageError(
                "standard error goes to the same place as standard output, so messages would damage the backup. "
                "Remove 2>&1"
            )
        return open(STDOUT, "wb", closefd=False)
    if os.path.exists(path) and stat.S_ISFIFO(os.stat(path).st_mode):
        # Refuse a pipe that another user could have put there in order to receive the backup.
        ownership.check_links(path)
        ownership.check_not_planted(path)
        return open(path, "wb")
    return None
