"""
Creating the `ClusterNode` of a cluster object from its settings. There are two kinds:

* The result of `client_node` only connects to members elsewhere.
* The result of `member_node` also keeps this host's member running, through a `Supervisor`.

Where the member runs and keeps its data depends on these settings:

* With a `data_dir`, or with its log in etcd, it has a `directory`. Under ZeroMQ, it also has a `local_socket` there,
  through which all processes of the host share it. It then runs in its own process, unless `isolation` is "thread".
* With a `directory` but no `local_socket`, it runs in a thread of this process.
* With neither, it runs in a thread and keeps its data in memory.

Nothing is started here. A node only gets a function `make_driver`, which creates the loop that talks to the cluster.
The node calls it on first use, and again after a fork, a restart or a failed start. Its argument `is_inherited` is True
in a forked child that continues with its parent's cluster object, and matters only to a member.
"""

from __future__ import annotations

import os
from collections.abc import Callable
from functools import partial
from typing import TYPE_CHECKING, Final, Literal

from coordlib import system
from coordlib.api.base import UNKNOWN_SHARD_COUNT, NodeDriver
from coordlib.api.cluster.node import NO_JOURNAL_DIRECTORY, ClusterNode
from coordlib.config.model import ClientSettings, MemberSettings
from coordlib.errors import ConfigError
from coordlib.node.client.driver import ClientDriver, KnownCluster
from coordlib.system import fork

if TYPE_CHECKING:
    from coordlib.node.client.supervisor import Supervisor

__all__ = ["Isolation", "client_node", "member_node"]

Isolation = Literal["process", "thread"]
"""The values of the setting `isolation`."""

_OWN_SHARD_ONLY: Final = 1
"""The `shard_count` of a node that sends all its requests to its own shard, however many shards the cluster has."""


def client_node(settings: ClientSettings, *, closes_at_exit: bool = True) -> ClusterNode:
    """Create the node for a client. It connects to shard 0, unless the settings select a specific shard."""
    known = KnownCluster({})  # each driver records what it learns about the cluster here, for the next driver
    is_for_one_shard = settings.group is not None  # `group` is the number of a shard's Raft group

    def make_driver(is_inherited: bool) -> NodeDriver:
        if is_for_one_shard:
            return ClientDriver(settings, known=known)
        shard_count = node.shard_count  # `node` is assigned below, long before it calls this function
        if shard_count == UNKNOWN_SHARD_COUNT:
            return ClientDriver(settings, known=known)
        # An earlier driver has learned the number of shards, and existing locks and maps have chosen their shards by
        # that number. The new driver must therefore use the same number.
        return ClientDriver(settings.for_shard(0, shard_count), known=known)

    node: ClusterNode = ClusterNode(
        make_driver,
        settings.timing,
        name=f"{settings.cluster!r}, client",
        closes_at_exit=closes_at_exit,
        observer_settings=settings,
        shard_count=_OWN_SHARD_ONLY if is_for_one_shard else UNKNOWN_SHARD_COUNT,
        make_shard=lambda index, count: client_node(settings.for_shard(index, count), closes_at_exit=False),
    )
    return node


def member_node(
    member_settings: MemberSettings,
    *,
    shard_index: int = 0,
    shard_count: int,
    isolation: Isolation | None,
    name: str,
    journal_directory: str | None,
    client_name: str = "",
) -> ClusterNode:
    """
    Create the node for one shard of a cluster object that has a member.

    The node for shard 0, the root, owns the other nodes, and creates them by calling this function again.

    Args:
        member_settings: The settings of the whole member, from which each shard derives its own port and directory.
        name, journal_directory: See `ClusterNode`.
        client_name: The name of this process in the cluster. By default, it is the member's name and the process id.
    """
    if member_settings.has_log_in_etcd and shard_count > 1:
        raise ConfigError("a member with its log in etcd has no shards: remove that setting")
    settings = member_settings.for_shard(shard_index, shard_count)
    # A member can only run in a separate process if it has a Unix socket through which this process can reach it.
    if isolation == "process" and settings.local_socket is None:
        raise ConfigError("isolation='process' needs transport='zmq', and a data_dir or the log in etcd")
    in_thread = isolation == "thread" or not settings.local_socket
    make_supervisor = _supervisor_maker(settings, in_thread=in_thread)
    known = KnownCluster(dict(settings.members))
    last_supervisor: Supervisor | None = None  # that of the latest driver, possibly from the parent process

    def make_driver(is_inherited: bool) -> NodeDriver:
        nonlocal last_supervisor
        current = settings.with_directory()  # creates the temporary directory of a member whose log is in etcd
        # If the member has been seen in a cluster before, the new supervisor must not let it form another cluster.
        has_run = last_supervisor is not None and last_supervisor.has_run
        supervisor = make_supervisor(current, has_run=has_run, is_inherited=is_inherited)
        last_supervisor = supervisor
        client = current.for_client(client_name or f"{settings.node or system.host_name()}.{os.getpid()}")
        return ClientDriver(client, supervisor=supervisor, known=known)

    def make_shard(index: int, count: int) -> ClusterNode:
        return member_node(
            member_settings,
            shard_index=index,
            shard_count=count,
            isolation=isolation,
            name=name,
            journal_directory=NO_JOURNAL_DIRECTORY,
            client_name=client_name,
        )

    is_root = shard_index == 0
    node = ClusterNode(
        make_driver,
        settings.timing,
        name=name,
        journal_directory=journal_directory,
        is_local=settings.local_socket is None and not settings.has_log_in_etcd,  # a forked child cannot share it
        observer_settings=settings.for_client(),
        closes_at_exit=is_root,
        shard_count=shard_count if is_root else _OWN_SHARD_ONLY,
        make_shard=make_shard,
    )
    if is_root:
        for index in range(1, shard_count):
            node.shard(index)  # create its node now, so that a port that is out of range is reported at once
    return node


def _supervisor_maker(settings: MemberSettings, *, in_thread: bool) -> Callable[..., Supervisor]:
    """
    Return a factory for the member's supervisor, and import the modules that the supervisor's thread will need.

    These imports are lazy because clients do not need them.
    """
    with fork.importing:
        if settings.directory is None:  # the member keeps its data in memory, and only this process can use it
            from coordlib.node.process.memory_supervisor import MemoryDisk, MemorySupervisor

            return partial(MemorySupervisor, disk=MemoryDisk(settings))
        from coordlib.node.process.host_supervisor import HostSupervisor

        make_server = None  # None makes the supervisor start the member in a separate process
        if in_thread or settings.has_log_in_etcd:
            from coordlib.node.process.server import Server, driver_maker

            # This raises if the optional dependency for etcd is missing. Call it even for a member in a separate
            # process, so that the application gets that error now.
            make_member_driver = driver_maker(settings)
            if in_thread:
                make_server = partial(Server, make=make_member_driver)
    # If the cluster objects on a host have different settings, `made_ms` lets the member use those of the newest.
    return partial(HostSupervisor, made_ms=system.monotonic_ms(), make_server=make_server)
