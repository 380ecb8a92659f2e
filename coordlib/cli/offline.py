"""
The steps that `restore`, `repair` and `move` share. These commands work on the data of a stopped cluster.

Each of them creates a new cluster from the data of the *original* one. If both ran, they would grant the same locks, so
the commands look for a running leader first. The new cluster must not repeat the original's ids either. An id contains
a time. If the newest id may be ahead of this machine's clock, the operator passes its time as `--not-before`.

Throughout, `values` holds the member's settings as keyword arguments for `Cluster`. In it, "node" is the name of this
host's member, and "log" is the URL of etcd, if the Raft log is kept there instead of in "data_dir".
"""

from __future__ import annotations

import argparse
import os
import time
from collections.abc import Iterable
from typing import Any, Final

from coordlib.cli.options import add_setting_options, duration, time_ms
from coordlib.cli.output import format_time, show
from coordlib.cli.settings import member_arguments
from coordlib.config.model import ClientSettings, Tuning, check_name, check_secrets, milliseconds
from coordlib.errors import ConfigError, UsageError
from coordlib.machine.locks import Locks
from coordlib.machine.machine import Machine
from coordlib.node.client.driver import ClientDriver
from coordlib.node.process.owners import owner_problem
from coordlib.node.process.restore import known_endpoints, load_directory
from coordlib.sharding import check_count, endpoint_of, group_of
from coordlib.storage.base import LogStorage

__all__ = [
    "NOT_BEFORE_HELP",
    "Survivor",
    "add_member_options",
    "check_owner",
    "events_limit",
    "load_settings",
    "print_next_steps",
    "query_statuses",
    "refuse_leader",
]

POLL_SECONDS: Final = 0.05
NOT_BEFORE_HELP: Final = "time of the original cluster's newest id, if that may be ahead of this machine's clock"


def add_member_options(parser: argparse.ArgumentParser) -> None:
    add_setting_options(parser, "node", "data_dir")
    parser.add_argument(
        "--timeout",
        metavar="SECONDS",
        type=duration,
        default=3.0,
        help="how long to wait for other members; default: 3",
    )


def events_limit(values: dict[str, Any]) -> int:
    """Return the number of bytes of stream events that a cluster may keep in etcd."""
    return int(values.get("etcd_events_limit", Tuning().etcd_events_limit))


class Survivor:
    """
    One shard of a stopped member. Creating it reads the shard's data, and checks that the cluster has no leader.

    Attributes:
        disk: The content of the shard's directory.
        machine: The state that results from replaying its whole log.
        alive: The status of each member of the same cluster that answered within `seconds`, by name.
    """

    def __init__(self, storage: LogStorage, values: dict[str, Any], shard: int, seconds: float) -> None:
        self.storage = storage
        self.node = values["node"]
        self.disk = storage.open()
        self.machine = load_directory(storage, self.disk)
        statuses = query_statuses(values, shard, known_endpoints(self.disk.identity, self.machine), seconds)
        refuse_leader(statuses)
        cluster_id = self.disk.identity.cluster_uuid.hex()
        self.alive = {name: status for name, status in statuses.items() if status["cluster_uuid"] == cluster_id}

    def describe_loss(self) -> str:
        """
        Describe what a repair would lose.

        Raise `UsageError` if a running member has a newer log and would lose less.
        """
        node = self.node
        (group,) = self.disk.groups.values()  # a shard's directory holds exactly one Raft group
        # The log ends with its last entry, or with the snapshot if no entry follows it. Both have a term and an index.
        end = group.entries[-1] if group.entries else group.snapshot
        assert end is not None
        for name, status in self.alive.items():
            # As in a Raft election, compare the terms first. If a member reports no term, only the indexes count.
            their_end = (status.get("last_term", end.term), status["last_index"])
            if their_end > (end.term, end.index):
                raise UsageError(
                    f"{name} has a newer log than {node}. Nothing was changed. Stop {name}, and repair there"
                )
        names = {name for name, _endpoint, _disk_id in self.machine.members()}
        lost = sorted(names - self.alive.keys() - {node})
        return (
            f"{len(lost)} of {len(names)} members are missing: {', '.join(lost)}. The log of {node} ends with "
            f"entry {end.index} of term {end.term}, at {format_time(self.machine.date_ms)}."
        )


def load_settings(arguments: argparse.Namespace) -> tuple[dict[str, Any], int]:
    """Return the member's validated settings, and `--not-before` in milliseconds since 1970, or 0 without it."""
    values = member_arguments(arguments)
    check_name(values["cluster"], "cluster")
    not_before_ms = time_ms(arguments.not_before or "0")
    if values.get("log"):
        # The log is in etcd. Only `restore` supports that, and only without a directory.
        is_restore_to_etcd = arguments.command == "restore" and not values.get("data_dir")
        if not is_restore_to_etcd:
            raise ConfigError(
                "this needs the settings of a member with a disk: give node, members and data_dir, but no log"
            )
        return values, not_before_ms
    check_name(values["node"], "node")
    if not values.get("data_dir"):
        raise ConfigError("data_dir is missing: give --data-dir, or set COORDLIB_DATA_DIR")
    values["data_dir"] = os.path.abspath(values["data_dir"])
    values["shards"] = check_count(values.get("shards", 1))
    return values, not_before_ms


def check_owner(directory: str) -> None:
    """Raise `UsageError` if the current user must not create files in `directory`, as when another user owns it."""
    if problem := owner_problem(directory):
        raise UsageError(f"nothing was changed: {problem}")


def query_statuses(
    values: dict[str, Any], shard: int, extra_members: Iterable[tuple[str, str]], seconds: float
) -> dict[str, dict[str, Any]]:
    """
    Query the members of `shard`, and return the status of each member that responds within `seconds`.

    `extra_members` lists the names and endpoints of further members that are not in the settings.
    """
    members = [(name, endpoint_of(endpoint, shard)) for name, endpoint in values["members"].items()]
    members += extra_members
    timeout_ms = milliseconds(seconds, "--timeout", low=100, high=600_000)
    settings = ClientSettings(
        cluster=values["cluster"],
        endpoints=tuple(sorted({endpoint for _, endpoint in members})),
        secrets=check_secrets(values.get("secret")),
        transport=values.get("transport", "zmq"),
        group=group_of(shard, values["shards"]) if shard else None,  # a client reaches shard 0 by default
    )
    driver = ClientDriver(settings, wants_session=False)
    # This host's own member should be stopped, so it is awaited only if there is no other.
    awaited = {name for name, _ in members if name != values["node"]}
    if not awaited:
        awaited = {values["node"]}
    deadline = time.monotonic() + timeout_ms / 1000
    try:
        while time.monotonic() < deadline and not awaited.issubset(driver.stats()["connected"]):
            time.sleep(POLL_SECONDS)
        for problem in driver.stats()["wire_problems"].values():
            show(f"WARNING: a member may be running: {problem}")
        return driver.ask_status(seconds)
    finally:
        driver.stop(0)


def refuse_leader(statuses: dict[str, dict[str, Any]]) -> None:
    """Raise `UsageError` if any member reports a leader, which shows that the cluster is still running."""
    for status in statuses.values():
        if status.get("leader"):
            raise UsageError(
                f"the cluster is running, and {status['leader']} leads it. Nothing was changed. For a member that has "
                "lost its disk, use `coordlib members replace`"
            )


def print_next_steps(values: dict[str, Any], machine: Machine) -> None:
    """Tell the operator how to start the new cluster, whose state is `machine`, and how to add the other members."""
    node = values["node"]
    show(
        f"{node} is now the only member of a new cluster, with restore epoch {machine.kind(Locks).epoch}. "
        "All locks are free.",
        f"1. Start {node}.",
        "2. Start the other members with empty directories, and add them:",
    )
    others = [f"{name}={endpoint}" for name, endpoint in values["members"].items() if name != node]
    show(f"     coordlib members add {' '.join(others) or 'NAME=ENDPOINT ...'}")
    show("3. Restart all applications. If they use transactions, check their logs for branches that are in doubt.")
