"""
The command `coordlib repair`, which creates a new cluster from a survivor after the loss of a majority.

Without a majority, the remaining members can neither elect a leader nor change the membership. The command rewrites the
directory of one stopped member, the *survivor*, so that it is the only member of a new cluster with the same data.
Without `--majority-is-lost`, it only shows what would be lost.
"""

from __future__ import annotations

import argparse
import os
from contextlib import ExitStack, closing

from coordlib.cli.files import reporting_file_errors
from coordlib.cli.offline import (
    NOT_BEFORE_HELP,
    Survivor,
    add_member_options,
    check_owner,
    load_settings,
    print_next_steps,
)
from coordlib.cli.options import ENVIRONMENT_HELP
from coordlib.cli.output import show
from coordlib.errors import UsageError
from coordlib.monitoring.health import by_shard
from coordlib.node.loop import wall_ms
from coordlib.node.process.restore import needs_repair, open_directory, repair
from coordlib.sharding import directory_of
from coordlib.storage.identity import IDENTITY_NAME
from coordlib.storage.shards import check_shards

__all__ = ["add_arguments", "run"]


def add_arguments(parser: argparse.ArgumentParser) -> None:
    parser.epilog = (
        "The repair is refused if the cluster has a leader, if enough members answer for a quorum, or if a running "
        f"survivor has a newer log. If it is interrupted, run it again. {ENVIRONMENT_HELP}"
    )
    parser.add_argument(
        "--majority-is-lost", action="store_true", help="perform the repair instead of only showing its consequences"
    )
    parser.add_argument("--not-before", metavar="TIME", help=NOT_BEFORE_HELP)
    add_member_options(parser)


@reporting_file_errors()
def run(arguments: argparse.Namespace) -> int:
    """Run `coordlib repair`. If any shard needs repair, repair all of them, because they must have the same members."""
    values, not_before_ms = load_settings(arguments)
    directory = values["data_dir"]
    node = values["node"]
    count = values["shards"]
    check_owner(directory)
    check_shards(directory, count)
    with ExitStack() as stack:
        shards = []
        for index in range(count):
            path = directory_of(directory, index, count)
            if not os.path.exists(os.path.join(path, IDENTITY_NAME)):
                raise UsageError(f"{path} is not the directory of a member: correct data_dir")
            storage = stack.enter_context(closing(open_directory(path, values["cluster"], node)))
            shards.append(Survivor(storage, values, index, arguments.timeout))
        if not any(needs_repair(shard.disk, [node, *shard.alive]) for shard in shards):
            raise UsageError(
                f"no repair is needed: {', '.join([node, *shards[0].alive])} can elect a leader. Nothing was changed. "
                f"Start {node}, and use `coordlib members replace` for lost members"
            )
        for text in by_shard([[shard.describe_loss()] for shard in shards]):
            show(f"WARNING: {text}")
        show(
            "A repair LOSES all acknowledged writes that only the missing members have. It cannot be undone.",
            "If these members still run behind a broken network, there will be two clusters that grant the same locks.",
            flush=True,
        )
        if not arguments.majority_is_lost:
            raise UsageError("nothing was changed. If they are lost for good, repeat this with --majority-is-lost")
        for shard in shards:
            repair(shard.storage, shard.disk, shard.machine, wall_ms(), not_before_ms)
    show(f"repaired {directory}")
    print_next_steps(values, shards[0].machine)
    return 0
