"""The commands `coordlib transfer`, `backup`, `restore`, `repair` and `move`."""

from __future__ import annotations

import argparse
import os
import stat
import sys
import time
from collections.abc import Iterable
from contextlib import ExitStack, closing, suppress
from datetime import UTC, datetime
from typing import Any, BinaryIO, Final

from coordlib.cli.client import Client
from coordlib.cli.ids import time_ms
from coordlib.cli.output import show, show_error
from coordlib.cli.settings import member_arguments, stored_cluster
from coordlib.config.model import ClientSettings, Tuning, check_name, check_secrets, milliseconds
from coordlib.errors import ConfigError, UsageError
from coordlib.machine import Machine
from coordlib.machine.locks import Locks
from coordlib.monitoring.health import by_shard
from coordlib.node.client.driver import ClientDriver
from coordlib.node.loop import wall_ms
from coordlib.node.process.directory import owner_problem
from coordlib.node.process.restore import known_endpoints, load_directory, needs_repair, open_directory, repair, restore
from coordlib.sharding import check_count, directory_of, endpoint_of, group_of
from coordlib.storage.backups import BackupStream, read_backup
from coordlib.storage.base import LogStorage
from coordlib.storage.files import PosixFileSystem
from coordlib.storage.identity import IDENTITY_NAME, read_identity
from coordlib.storage.shards import check_shards
from coordlib.system import ownership

__all__ = ["run"]

POLL_SECONDS: Final = 0.05
STDIN, STDOUT, STDERR = 0, 1, 2


def run(arguments: argparse.Namespace) -> int:
    commands = {"transfer": _transfer, "backup": _backup, "restore": _restore, "repair": _repair, "move": _move}
    try:
        commands[arguments.command](arguments)
    except OSError as error:
        raise UsageError(f"a file cannot be written: {error}") from error
    return 0


def _transfer(arguments: argparse.Namespace) -> None:
    with Client(arguments) as client:
        show(f"{client.cluster.admin.transfer_leadership(arguments.member)} leads")


def _backup(arguments: argparse.Namespace) -> None:
    name = arguments.file
    with ExitStack() as stack:
        if (file := _open_stream(name)) is not None:
            stack.enter_context(file)
        client = stack.enter_context(Client(arguments))
        if file is None:
            revision, size_bytes = client.cluster.admin.backup(name), os.path.getsize(name)
        else:
            stream = BackupStream(file)
            name, revision, size_bytes = "the backup", client.stream_backup(stream), stream.size_bytes
        content = f"{len(client.shards)} shards" if len(client.shards) > 1 else f"revision {revision}"
    report = show if file is None else show_error  # standard output may carry the backup
    report(f"{name} has {content}: {size_bytes:,} bytes")


def _open_stream(path: str) -> BinaryIO | None:
    """Open `path` for writing a backup if it is standard output or a named pipe. Otherwise return None."""
    if _names_descriptor(path, STDOUT):
        if os.isatty(STDOUT):
            raise UsageError(
                "standard output is a terminal, which would damage the backup. Redirect it to a file, and run "
                "`kubectl exec` or `docker exec` without -t"
            )
        if (
            sys.stderr is not None
            and os.path.sameopenfile(STDOUT, STDERR)
            and not _names_descriptor(os.devnull, STDOUT)
        ):
            raise UsageError(
                "standard error goes to the same place as standard output, so messages would damage the backup. "
                "Remove 2>&1"
            )
        return open(STDOUT, "wb", closefd=False)
    if os.path.exists(path) and stat.S_ISFIFO(os.stat(path).st_mode):
        ownership.check_links(path)
        ownership.check_not_planted(path)
        return open(path, "wb")
    return None


def _names_descriptor(path: str, descriptor: int) -> bool:
    """Return True if `path` is "-", or refers to the same file as `descriptor`, as /dev/stdout does."""
    with suppress(OSError):
        return path == "-" or os.path.samestat(os.stat(path), os.fstat(descriptor))
    return False


def _events_limit(values: dict[str, Any]) -> int:
    return int(values.get("etcd_events_limit", Tuning().etcd_events_limit))


def _restore(arguments: argparse.Namespace) -> None:
    values, not_before_ms = _settings(arguments)
    is_stdin = _names_descriptor(arguments.file, STDIN)
    name = "the backup" if is_stdin else arguments.file
    # In a container, the member's volume may be the only place that is writable and large enough.
    volume = values.get("data_dir") and ownership.nearest_directory(values["data_dir"])
    spool_directory = volume if volume and os.access(volume, os.W_OK) else None
    pieces = read_backup(STDIN if is_stdin else arguments.file, spool_directory)
    if not arguments.original_is_stopped:
        raise UsageError(
            f"{name} is intact; nothing was restored yet. All writes after this backup will be lost. If the "
            "original cluster still runs, both will grant the same locks. Stop its members and applications for good, "
            "then repeat this with --original-is-stopped"
        )
    if values.get("log"):
        with stored_cluster(values["log"], values["cluster"], values.get("secret")) as stored:
            stored.restore(pieces, _events_limit(values), wall_ms(), not_before_ms)
        show(f"restored {name} into {stored.address}. All locks are free. Start the applications")
        return
    _check_owner(values["data_dir"])
    for shard in range(values["shards"]):
        _refuse_leader(_query_statuses(values, shard, (), arguments.timeout))
    machine = restore(
        pieces, values["data_dir"], values["cluster"], values["node"], wall_ms(), not_before_ms, values["shards"]
    )
    show(f"restored {name} into {values['data_dir']}")
    _print_next_steps(values, machine)


class _Survivor:
    """
    One shard of a stopped member, with its stored data and the statuses that the other members report for the shard.
    """

    def __init__(self, storage: LogStorage, values: dict[str, Any], shard: int, seconds: float) -> None:
        self.storage = storage
        self.node = values["node"]
        self.found = storage.open()
        self.machine = load_directory(storage, self.found)
        statuses = _query_statuses(values, shard, known_endpoints(self.found.identity, self.machine), seconds)
        _refuse_leader(statuses)
        cluster_id = self.found.identity.cluster_uuid.hex()
        self.alive = {name: status for name, status in statuses.items() if status["cluster_uuid"] == cluster_id}

    def loss(self) -> str:
        """
        Describe what a repair would lose.

        Raise `UsageError` if a running member has a newer log and would lose less.
        """
        node, (group,) = self.node, self.found.groups.values()
        end = group.entries[-1] if group.entries else group.snapshot
        assert end is not None
        for name, status in self.alive.items():
            if (status.get("last_term", end.term), status["last_index"]) > (end.term, end.index):
                raise UsageError(
                    f"{name} has a newer log than {node}. Nothing was changed. Stop {name}, and repair there"
                )
        names = {name for name, _, _ in self.machine.members()}
        lost = sorted(names - self.alive.keys() - {node})
        return (
            f"{len(lost)} of {len(names)} members are missing: {', '.join(lost)}. The log of {node} ends with "
            f"entry {end.index} of term {end.term}, at {_time(self.machine.date_ms)}."
        )


def _repair(arguments: argparse.Namespace) -> None:
    """Run `coordlib repair`. If any shard needs repair, repair all of them, because they must have the same members."""
    values, not_before_ms = _settings(arguments)
    directory, node, count = values["data_dir"], values["node"], values["shards"]
    _check_owner(directory)
    check_shards(directory, count)
    with ExitStack() as stack:
        shards = []
        for index in range(count):
            path = directory_of(directory, index, count)
            if not os.path.exists(os.path.join(path, IDENTITY_NAME)):
                raise UsageError(f"{path} is not the directory of a member: correct data_dir")
            storage = stack.enter_context(closing(open_directory(path, values["cluster"], node)))
            shards.append(_Survivor(storage, values, index, arguments.timeout))
        if not any(needs_repair(shard.found, [node, *shard.alive]) for shard in shards):
            raise UsageError(
                f"no repair is needed: {', '.join([node, *shards[0].alive])} can elect a leader. Nothing was changed. "
                f"Start {node}, and use `coordlib members replace` for lost members"
            )
        for text in by_shard([[shard.loss()] for shard in shards]):
            show(f"WARNING: {text}")
        show(
            "A repair LOSES all acknowledged writes that only the missing members have. It cannot be undone.",
            "If these members still run behind a broken network, there will be two clusters that grant the same locks.",
            flush=True,
        )
        if not arguments.majority_is_lost:
            raise UsageError("nothing was changed. If they are lost for good, repeat this with --majority-is-lost")
        for shard in shards:
            repair(shard.storage, shard.found, shard.machine, wall_ms(), not_before_ms)
    show(f"repaired {directory}")
    _print_next_steps(values, shards[0].machine)


def _move(arguments: argparse.Namespace) -> None:
    values, not_before_ms = _settings(arguments)
    directory, cluster, node = values["data_dir"], values["cluster"], values["node"]
    if values["shards"] > 1:
        raise UsageError("a log in etcd has no shards. Nothing was changed")
    _check_owner(directory)
    with stored_cluster(arguments.to or arguments.source, cluster, values.get("secret")) as stored:
        if arguments.source:
            machine = stored.move_out(directory, node, wall_ms(), not_before_ms)
            show(f"moved into {directory}. No member starts with {stored.address} any more")
            _print_next_steps(values, machine)
            return
        if not os.path.exists(os.path.join(directory, IDENTITY_NAME)):
            raise UsageError(f"{directory} is not the directory of a member: correct data_dir")
        is_closed = read_identity(PosixFileSystem(), directory).cluster_name == stored.moved_name
        with closing(open_directory(directory, stored.moved_name if is_closed else cluster, node)) as storage:
            member = _Survivor(storage, values, 0, arguments.timeout)
            awaited = stored.move_in(
                directory,
                member.found,
                member.machine,
                storage.events(0),
                _events_limit(values),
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


def _settings(arguments: argparse.Namespace) -> tuple[dict[str, Any], int]:
    """Return the member's validated settings, and the value of `--not-before` in milliseconds."""
    values = member_arguments(arguments)
    check_name(values["cluster"], "cluster")
    not_before_ms = time_ms(arguments.not_before or "0")
    if values.get("log"):
        if arguments.command != "restore" or values.get("data_dir"):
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


def _check_owner(directory: str) -> None:
    if problem := owner_problem(directory):
        raise UsageError(f"nothing was changed: {problem}")


def _query_statuses(
    values: dict[str, Any], shard: int, more: Iterable[tuple[str, str]], seconds: float
) -> dict[str, dict[str, Any]]:
    """
    Query the members of `shard`, and return the status of each member that responds within `seconds`.

    `more` lists the names and endpoints of further members that are not in the settings.
    """
    places = [*((name, endpoint_of(at, shard)) for name, at in values["members"].items()), *more]
    timeout_ms = milliseconds(seconds, "--timeout", low=100, high=600_000)
    settings = ClientSettings(
        cluster=values["cluster"],
        endpoints=tuple(sorted({endpoint for _, endpoint in places})),
        secrets=check_secrets(values.get("secret")),
        transport=values.get("transport", "zmq"),
        group=group_of(shard, values["shards"]) if shard else None,
    )
    driver = ClientDriver(settings, wants_session=False)
    awaited = ({name for name, _ in places} - {values["node"]}) or {values["node"]}
    deadline = time.monotonic() + timeout_ms / 1000
    try:
        while time.monotonic() < deadline and not awaited <= set(driver.stats()["connected"]):
            time.sleep(POLL_SECONDS)
        for problem in driver.stats()["wire_problems"].values():
            show(f"WARNING: a member may be running: {problem}")
        return driver.ask_status(seconds)
    finally:
        driver.stop(0)


def _refuse_leader(statuses: dict[str, dict[str, Any]]) -> None:
    for status in statuses.values():
        if status.get("leader"):
            raise UsageError(
                f"the cluster is running, and {status['leader']} leads it. Nothing was changed. For a member that has "
                "lost its disk, use `coordlib members replace`"
            )


def _print_next_steps(values: dict[str, Any], machine: Machine) -> None:
    node = values["node"]
    show(
        f"{node} is now the only member of a new cluster, with restore epoch {machine.kind(Locks).epoch}. "
        "All locks are free.",
        f"1. Start {node}.",
        "2. Start the other members with empty directories, and add them:",
    )
    others = [f"{name}={endpoint}" for name, endpoint in values["members"].items() if name != node]
    show(f"     coordlib members add {' '.join(others) or 'NAME=ENDPOINT ...'}")
    show("3. Restart all applications. If they use transactions, look at `coordlib tx in-doubt`.")


def _time(time_ms: int) -> str:
    return datetime.fromtimestamp(time_ms / 1000, UTC).isoformat(timespec="seconds")
