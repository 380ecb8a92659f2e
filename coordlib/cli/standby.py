"""
The member that `coordlib locks run` starts on a host whose application is not running.

An entrypoint script may take a lock before it starts the application, for example to migrate a database. Members
normally run inside the application, so if all hosts do that at once, nothing could grant the lock. The command
therefore connects as a client, but also starts this host's member if no application keeps it running. There are two
cases:

* A *cold start*: the cluster has not answered within `PROBE_SECONDS`. The command starts the member, and waits until
  the other hosts have started enough members for a quorum.
* A *spare*: the cluster has answered. The command starts the member in the background, and does not depend on it.

A member runs for as long as some started `Cluster` object on its host uses it. The *keeper* is the object that this
module holds for that purpose. It is separate from the object that takes the lock, so that the member can outlive that
one.

The member stops when the command exits, and the application may be slow to start it again. The command therefore does
not exit while other users of its lock depend on the member for a quorum. It waits for one *turn* of each, which lasts
until that process has acquired the lock once and released it.

The command also exits once the others have a quorum without it, because a service's turn never ends. Neither an exit
status nor a time limit could tell a service from a migration. Leaving the member behind for the server to adopt would
avoid the wait, but every process of an init container dies with it. Waiting for the users of all locks would block a
boot behind a lock that is never released. The lock is released before the member stops, because the release needs the
quorum.
"""

from __future__ import annotations

import argparse
import threading
import time
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager, suppress
from typing import TYPE_CHECKING, Any, Final

from coordlib.api.cluster.node import ClusterNode
from coordlib.cli.client import Client
from coordlib.cli.output import show_error
from coordlib.cli.settings import START_SECONDS, has_local_dir, member_arguments
from coordlib.config.sources import is_client_mode
from coordlib.errors import ConfigError, CoordError, StartError
from coordlib.system import fork
from coordlib.system.threads import DaemonThread

if TYPE_CHECKING:
    from coordlib.api.cluster.cluster import Cluster
    from coordlib.api.locks.inspection import Contender
    from coordlib.node.process.directory import MemberDirectory

__all__ = ["StandbyMember"]

PROBE_SECONDS: Final = 2.0
"""How long the cluster has to answer before this host's member is presumed to be needed for a quorum."""

QUIET_SECONDS: Final = 3.0
"""
How long the lock must stay free before the command stops a member that other hosts may need.

A client on another host can take 2 s to notice a new member, and can only ask for the lock after that.
"""

BOOT_SECONDS: Final = 10.0
"""How long to wait for absent members after a cold start, and the shortest wait for a quorum under `--timeout`."""

LEAVE_SECONDS: Final = 12.0
"""The interval between members that leave while a lock is in use. It exceeds the 11 s allowed for stopping."""

REQUEST_SECONDS: Final = 1.0
"""The timeout of requests after the command has finished, when the other members may be gone at any moment."""

CLOSE_SECONDS: Final = 2.0
"""How long closing the lock's session may take. It is short, because all members may be stopping at the same time."""

CHECK_SECONDS: Final = 0.25
"""The interval at which the command polls the member or the lock while it waits."""

REPORT_SECONDS: Final = 30.0
"""The interval between the messages that explain a long wait."""


class StandbyMember:
    """
    This host's member, if the settings describe one, for as long as a command needs it.

    Take the lock inside `connect`, then call `wait_for_others`, and finally call `close` to stop the member.
    """

    def __init__(self, arguments: argparse.Namespace) -> None:
        self._arguments = arguments
        self._settings: dict[str, Any] = {}  # the member's settings, as keyword arguments for `Cluster`
        self._keeper: Cluster | None = None  # None if this command does not manage a member
        self._problem = ""  # why the member cannot be started, or "" if no reason is known
        self._is_cold_start = False  # True once a cold start has found its quorum
        self._boot_deadline = 0.0  # after a cold start, the time at which we stop waiting for absent members
        self._marks = ExitStack()  # removes the marks of `_mark_directory`
        self._is_kept_by_another_command = False  # if so, that `locks run` waits for the other hosts
        if arguments.endpoints or is_client_mode(arguments.config):
            return  # this host is only a client
        if has_local_dir(arguments):
            return  # with `local_dir`, every client keeps the member running anyway
        try:
            self._settings = member_arguments(arguments)
            keeper_settings: dict[str, Any] = self._settings | {"request_timeout": REQUEST_SECONDS}
            # If cluster objects on one host disagree on the member's settings, the newer one wins. Create the keeper
            # now, so that an application that starts later takes precedence over it.
            self._keeper = _lending_cluster(keeper_settings)
        except ConfigError as error:
            self._problem = error.message  # not fatal, because a client needs none of these settings

    @contextmanager
    def connect(self) -> Iterator[ClusterNode]:
        """
        Provide a started node for the `with` block, and start the member if nothing else runs it.

        Raises:
            CoordError: The settings are invalid, the cluster did not answer in time, or a needed member cannot start.
        """
        with ExitStack() as stack:
            node = self._connect_or_cold_start(stack) if self._is_vacant() else self._new_client(stack)
            try:
                node.start()
            except StartError as error:
                if self._problem:
                    error.extend_message(f"This host's member was not started: {self._problem}")
                raise
            yield node

    def close(self) -> None:
        self._marks.close()
        if self._keeper is not None:
            self._keeper.close(timeout=REQUEST_SECONDS)

    # -- starting

    def _directory(self) -> MemberDirectory:
        """Return the member's directory. With several shards, it is that of shard 0."""
        with fork.importing:  # only a member's host needs the storage modules
            from coordlib.node.process.directory import MemberDirectory

        assert self._keeper is not None
        shard_count = self._settings.get("shards", 1)
        return MemberDirectory(self._keeper._member_settings.for_shard(0, shard_count))

    def _is_vacant(self) -> bool:
        """Return True if this user may run the member, and no application keeps it running. Record any `_problem`."""
        if self._keeper is None or self._keeper._member_settings.directory is None:
            return False
        try:
            directory = self._directory()
            self._problem = directory.owner_problem()
            return not self._problem and directory.is_vacant()
        except FileNotFoundError:  # the directory does not exist yet, so nothing is using it
            return True
        except OSError as error:
            self._problem = str(error)
            return False

    def _new_client(self, stack: ExitStack) -> ClusterNode:
        client = Client(self._arguments).node
        stack.callback(client.close, timeout=CLOSE_SECONDS)
        return client

    def _connect_or_cold_start(self, stack: ExitStack) -> ClusterNode:
        """Return a client if the cluster answers, and start the member as a spare. Otherwise, wait for a quorum."""
        try:
            client = self._new_client(stack)
        except StartError:  # the log is in etcd, and no member is running
            return self._cold_start(stack)
        if _becomes_ready(client, PROBE_SECONDS):
            self._start_spare()
            return client
        try:
            node = self._cold_start(stack)
        except CoordError:
            if client.is_ready():  # the cluster was only slow
                return client
            raise
        client.close(timeout=CLOSE_SECONDS)
        return node

    def _start_spare(self) -> None:
        """Start the member in the background, provided that it has run in its directory before."""
        assert self._keeper is not None
        directory = self._directory()
        if not directory.has_identity():
            return  # an empty directory may belong to a one-off container, which must not join the cluster
        with suppress(StartError, OSError):  # the command does not depend on a spare
            self._is_kept_by_another_command = bool(directory.attached())  # `_is_vacant` has ruled out applications
            self._mark_directory()
            self._keeper.start(wait=False)

    def _cold_start(self, stack: ExitStack) -> ClusterNode:
        """Start the member, wait for a quorum, and return a node that uses this member."""
        assert self._keeper is not None
        timeout = START_SECONDS
        lock_timeout = self._arguments.wait  # the option --timeout
        if lock_timeout is not None:
            # It also limits the wait for a quorum, but the other hosts always get time to boot.
            timeout = min(max(BOOT_SECONDS, lock_timeout), START_SECONDS)
        self._settings.setdefault("start_timeout", timeout)
        node = _lending_cluster(self._settings)._node
        stack.callback(node.close, timeout=CLOSE_SECONDS)
        progress = _Progress()

        def report() -> None:
            driver = node.current_driver  # if the start has just failed, `node.driver` would begin another
            if not driver:
                return
            if problems := driver.stats().get("problems"):
                progress.report("\n  - ".join(["started this host's member, and waiting for a quorum:", *problems]))

        self._mark_directory()
        with _repeating(report):
            node.start()
        self._keeper.start(wait=False)  # so that the member keeps running after `node` is closed
        self._boot_deadline = time.monotonic() + BOOT_SECONDS
        self._is_cold_start = True
        return node

    def _mark_directory(self) -> None:
        """
        Mark the data directory as being used by a command rather than by an application.

        Other commands on this host then still find it vacant and share the member, so it does not stop when this
        command exits.
        """
        if "data_dir" in self._settings:
            directory = self._directory()
            with suppress(OSError):  # starting the member will report the same problem
                directory.make()
                self._marks.callback(directory.mark_standby().release)

    # -- leaving

    @property
    def _has_log_in_etcd(self) -> bool:
        """True if etcd keeps the log, in which case one running member is enough for the cluster to work."""
        return "log" in self._settings

    def wait_for_others(self, name: str) -> None:
        """
        Wait until the other users of the lock `name` have had one turn each, or can do without this member.

        The wait also ends if the cluster has not answered for `session_ttl`, because the holder has then lost the lock.
        """
        keeper = self._keeper
        if keeper is None or not keeper._node.is_launched() or self._is_kept_by_another_command:
            return
        voters_up = _voters_up(keeper)
        is_spare = not self._is_cold_start
        if is_spare and not voters_up:
            return  # the spare does not answer, so there is no sign that another host relies on it
        # With the log in etcd, there is no fixed list of members, so more may still arrive.
        if len(voters_up) == 1 and not self._has_log_in_etcd:
            quiet_seconds = 0.0  # there is no other member that could be about to ask for the lock
        elif is_spare and self._others_have_quorum(voters_up):
            quiet_seconds = 0.0  # the others can do without this member
        else:
            quiet_seconds = QUIET_SECONDS
        self._wait_while_needed(keeper, name, quiet_seconds)

    def _wait_while_needed(self, keeper: Cluster, name: str, quiet_seconds: float) -> None:
        """
        Poll the lock `name` until it has been free for `quiet_seconds`, or the cluster has stopped answering.

        After a cold start, also wait up to `BOOT_SECONDS` for the members that have not arrived yet. Return earlier if
        the lock is in use, but its users can do without this member.
        """
        earliest_departure = time.monotonic() + quiet_seconds
        ttl_seconds = max(keeper._member_settings.timing.session_ttl_ms / 1000, QUIET_SECONDS)
        progress = _Progress()
        first_tokens: dict[str, int] = {}  # see `_in_first_turn`
        # Every poll that finds the lock in use extends this deadline, so it then expires only if the cluster goes
        # silent. The first poll that finds the lock free sets it to the end of the quiet period.
        deadline = time.monotonic() + ttl_seconds
        was_free = False
        expects_more_members = self._is_cold_start
        while True:
            now = time.monotonic()
            is_waiting = now < deadline or (expects_more_members and now < self._boot_deadline)
            if not is_waiting:
                return
            if expects_more_members and _are_all_voters_up(keeper):
                expects_more_members = False
            with suppress(CoordError):
                others = _in_first_turn(keeper.lock(name).contenders(), first_tokens)
                if others:
                    if time.monotonic() >= earliest_departure and self._claim_departure(keeper):
                        return
                    deadline = time.monotonic() + ttl_seconds
                    was_free = False
                    owners = ", ".join(other.owner for other in others)
                    progress.report(f"keeping this host's member running for other users of lock {name!r}: {owners}")
                elif not was_free:
                    deadline = time.monotonic() + quiet_seconds
                    was_free = True
            time.sleep(CHECK_SECONDS)

    def _claim_departure(self, keeper: Cluster) -> bool:
        """
        Return True if this member may stop now, although the lock is in use.

        Members leave one at a time, because otherwise two of them could each rely on the other for the quorum.
        `once_per` ensures that, by returning True to only one command in the cluster every `LEAVE_SECONDS`.
        """
        return self._others_have_quorum(_voters_up(keeper)) and keeper.once_per("coordlib.standby", LEAVE_SECONDS)

    def _others_have_quorum(self, voters_up: list[bool]) -> bool:
        quorum = 1 if self._has_log_in_etcd else len(voters_up) // 2 + 1
        others_up = voters_up.count(True) - 1  # without this member
        return others_up >= quorum


def _lending_cluster(settings: dict[str, Any]) -> Cluster:
    with fork.importing:  # only a member's host needs it
        from coordlib.cli.lending import LendingCluster

    return LendingCluster(**settings)


def _becomes_ready(client: ClusterNode, seconds: float) -> bool:
    """Return True as soon as `client` is ready, or False if it is not ready after `seconds`."""
    deadline = time.monotonic() + seconds
    while not client.is_ready():
        if time.monotonic() >= deadline:
            return False
        time.sleep(0.005)
    return True


def _voters_up(cluster: Cluster) -> list[bool]:
    """Return whether each voter is up according to this host's member, or an empty list if that does not answer."""
    with suppress(CoordError):
        members = cluster.stats().get("members", {}).values()
        voters = [member for member in members if member["role"] != "learner"]
        # A peer that has lost its disk is connected, but is not trusted to vote.
        return [voter["is_up"] and voter.get("is_trusted", True) for voter in voters]
    return []


def _are_all_voters_up(cluster: Cluster) -> bool:
    """Return True if this host's member answers, and reports that every voter is up."""
    voters_up = _voters_up(cluster)
    return bool(voters_up) and all(voters_up)


def _in_first_turn(contenders: list[Contender], first_tokens: dict[str, int]) -> list[Contender]:
    """
    Return the live holders and waiters of a lock that have not finished their first turn.

    The command waits only for these, because a process that takes the lock in a loop would keep it waiting for ever.

    Args:
        first_tokens: For each process, the fencing token with which it was first seen holding the lock. This function
            adds the new holders.
    """
    for contender in contenders:
        if contender.token:  # a waiter has the token 0
            first_tokens.setdefault(contender.owner, contender.token)
    unfinished: list[Contender] = []
    for contender in contenders:
        if not contender.owner:
            continue  # its process is dead
        has_never_held = contender.owner not in first_tokens
        if has_never_held or contender.token == first_tokens[contender.owner]:
            unfinished.append(contender)
    return unfinished


class _Progress:
    """Explains a long wait on standard error, first after `QUIET_SECONDS` and then every `REPORT_SECONDS`."""

    def __init__(self) -> None:
        self._due = time.monotonic() + QUIET_SECONDS

    def report(self, text: str) -> None:
        if time.monotonic() >= self._due:
            self._due = time.monotonic() + REPORT_SECONDS
            show_error(f"coordlib locks run: {text}")


@contextmanager
def _repeating(check: Callable[[], None]) -> Iterator[None]:
    """Call `check` on a thread every `CHECK_SECONDS` during the `with` block. A `CoordError` only skips one check."""
    stopping = threading.Event()

    def repeat() -> None:
        while not stopping.wait(CHECK_SECONDS):
            with suppress(CoordError):
                check()

    thread = DaemonThread(repeat, name="coordlib-standby")
    thread.start()
    try:
        yield
    finally:
        stopping.set()
        thread.join()
