"""
`coordlib serve`: run a member in the foreground, without an application.

The member normally runs directly in this process. A member with several shards, or without a directory, is started by a
cluster object instead, as in an application, and this process only watches it.

All processes on a host share one member through its directory, and whichever holds the directory's lock runs it. Each
process *attaches* to the directory with a *version*, a fingerprint of the code and settings that it wants the member to
have. This command attaches with a *pinned* version, which takes precedence. A member that an application has started
therefore stops, and this process takes over the lock.
"""

from __future__ import annotations

import argparse
import logging
import signal
import time
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager, suppress
from types import FrameType
from typing import Any, Final, cast

from coordlib.api.cluster.cluster import Cluster
from coordlib.cli.options import ENVIRONMENT_HELP, add_setting_options
from coordlib.cli.output import show, show_error
from coordlib.cli.settings import START_SECONDS, member_arguments
from coordlib.config.model import MemberSettings
from coordlib.config.table import MEMBER, SETTINGS
from coordlib.errors import ConfigError, FatalError, StartError
from coordlib.node.client.driver import ClientDriver
from coordlib.node.loop import monotonic_ms
from coordlib.node.member.driver import STOP_SECONDS
from coordlib.node.process.directory import MemberDirectory, Run
from coordlib.node.process.server import Server, driver_maker
from coordlib.node.process.versions import MemberVersion
from coordlib.storage.os_errors import directory_error
from coordlib.storage.posix import PosixLock
from coordlib.system import fork

__all__ = ["add_arguments", "run"]

POLL_SECONDS: Final = 0.05


class _StopRequested(BaseException):
    """Raised in the main thread when the process receives SIGTERM or SIGINT."""


def _request_stop(_signal: int, _frame: FrameType | None) -> None:
    for number in (signal.SIGTERM, signal.SIGINT):
        signal.signal(number, signal.SIG_DFL)  # a second signal kills the process immediately
    raise _StopRequested


def add_arguments(parser: argparse.ArgumentParser) -> None:
    parser.epilog = ENVIRONMENT_HELP
    # Only the settings with a help text can be options. `roles` and `MEMBER` are sets, so `>=` means "includes".
    member_settings = [name for name, setting in SETTINGS.items() if setting.help and setting.roles >= MEMBER]
    add_setting_options(parser, *member_settings)
    parser.add_argument(
        "--http",
        metavar="[HOST]:PORT",
        help="serve /livez and /readyz at this address, plus /metrics and the status page if "
        "COORDLIB_HTTP_TOKEN is set. This is plain HTTP, and beyond 64 connections the oldest is closed",
    )
    parser.add_argument("--http-writable", action="store_true", help="let users of the status page break locks")
    parser.add_argument("--verbose", action="store_true", help="also log informational messages")


def run(arguments: argparse.Namespace) -> int:
    """Run a member until SIGTERM or SIGINT arrives, then return 0. If the member fails, raise its error."""
    level = logging.INFO if arguments.verbose else logging.WARNING
    logging.basicConfig(level=level, format="%(asctime)s %(levelname)s %(message)s")
    values = member_arguments(arguments)
    values.setdefault("start_timeout", START_SECONDS)
    if arguments.http_writable and arguments.http is None:
        raise ConfigError("--http-writable needs --http, for example --http :7480")
    cluster = Cluster(**values)
    settings = cluster._member_settings
    with ExitStack() as stack:
        for number in (signal.SIGTERM, signal.SIGINT):
            previous_handler = signal.signal(number, _request_stop)
            stack.callback(signal.signal, number, previous_handler)
        try:
            # Run the member directly in this process if possible. That rules out a sharded member, which needs a
            # process for each shard, and a member without a directory. The cluster object runs those instead.
            runs_here = values.get("shards", 1) == 1 and settings.directory is not None
            server = stack.enter_context(_running_member(settings)) if runs_here else None
            stack.callback(cluster.close)
            # Start the web server first, so that health probes are answered while the member waits for its peers.
            if arguments.http is not None:
                with fork.importing_extra("http"):
                    from coordlib.cli.http import serving

                application = cluster.asgi(read_only=not arguments.http_writable)
                url = stack.enter_context(serving(application, arguments.http))
                show(f"coordlib: probes, metrics and the status page are at {url}", flush=True)
                cluster.start(wait=False)  # the web server answers from the cluster object
            if server is None:
                _watch_cluster(cluster, settings)
            else:
                _watch_member(server, settings)
        except _StopRequested:
            show_error("coordlib: stopping")
    return 0


@contextmanager
def _running_member(settings: MemberSettings) -> Iterator[Server]:
    """Run the member in this process during the `with` block, taking over from any member started by an application."""
    settings = settings.with_directory()
    directory = MemberDirectory(settings)
    with ExitStack() as stack:
        try:
            directory.make()
            version = directory.version_for(monotonic_ms(), is_pinned=True)
            attachment, _is_first = directory.attach(version)
            stack.callback(attachment.release)
            lock = _wait_for_lock(directory)
        except OSError as error:
            raise directory_error(directory.path, error) from error
        directory.write_run(Run(version, is_running=True))  # tells other processes which version is running
        server = Server(settings, version, lock, driver_maker(settings))
        # The callbacks run in reverse order: stop the member, detach, and only then release the directory's lock, which
        # is needed for removing a temporary directory.
        stack.callback(server.release)
        stack.callback(_detach, directory, version, attachment)
        stack.callback(server.finish)
        server.driver.begin()
        yield server


def _wait_for_lock(directory: MemberDirectory) -> PosixLock:
    """Wait until the member that runs in `directory` has stopped, and return the directory's lock."""
    deadline = time.monotonic() + 2 * STOP_SECONDS  # a member may take `STOP_SECONDS` to stop once it has noticed us
    while (lock := directory.try_lock()) is None:
        current_run = directory.read_run()
        # A pinned member belongs to another `coordlib serve`, which will not stop for this one.
        is_another_serve = current_run.is_running and current_run.version and current_run.version.is_pinned
        if is_another_serve or time.monotonic() > deadline:
            raise StartError(f"{directory.path} is in use: {directory.describe_holder()}")
        time.sleep(POLL_SECONDS)
    return lock


def _detach(directory: MemberDirectory, version: MemberVersion, attachment: PosixLock) -> None:
    """Detach from the directory, and remove it if it is a temporary one that no other process is using."""
    with suppress(OSError):  # the directory may have been removed
        directory.detach(version, attachment)
        directory.remove_if_unused()


def _watch_member(server: Server, settings: MemberSettings) -> None:
    """Announce the member that runs in this process once it has started, and then block until it fails."""
    driver = server.driver
    deadline_ms = monotonic_ms() + settings.timing.start_timeout_ms
    while not driver.wait_for_start(POLL_SECONDS):
        _stop_if_removed(server, settings)
        if monotonic_ms() >= deadline_ms:
            why = "\n  - ".join(driver.stats().get("problems", ()))
            raise StartError(f"the node did not start within {settings.timing.start_timeout_ms / 1000:g} s: {why}")
    if driver.error is None:
        _announce(driver.stats(), settings)
    while driver.error is None:
        driver.wait_for_end(2 * POLL_SECONDS)
        _stop_if_removed(server, settings)
    raise driver.error


def _stop_if_removed(server: Server, settings: MemberSettings) -> None:
    """Stop the member and raise `FatalError` if a restart would not find the files that it is writing to."""
    # With the log in etcd, the member only has a runtime directory, which holds no data.
    if settings.data_dir is not None and server.is_removed():
        server.driver.stop(STOP_SECONDS)  # at once, because closing the web server and the cluster object takes time
        raise FatalError(
            f"the member has stopped, because its data directory {settings.data_dir}, or the lock file in it, was "
            "deleted, moved or replaced. Put the directory back, or run `coordlib members replace` or "
            "`coordlib restore`"
        )


def _watch_cluster(cluster: Cluster, settings: MemberSettings) -> None:
    """Let the cluster object start the member, announce it, and then block until any of its shards fails."""
    cluster.start()
    _announce(cluster.stats(), settings)
    drivers = [cast(ClientDriver, shard.driver) for shard in cluster._node.shards]
    while True:
        time.sleep(10 * POLL_SECONDS)
        for driver in drivers:
            if driver.fatal is not None:
                raise driver.fatal
            if driver.supervisor is not None and driver.supervisor.final_problem:
                # The shard's member has stopped, and will not be restarted.
                raise FatalError(driver.supervisor.final_problem)


def _announce(stats: dict[str, Any], settings: MemberSettings) -> None:
    node = stats.get("node", settings.node)
    # If the settings do not list this member's endpoint, as with the log in etcd, take it from the member's status.
    endpoint = settings.members.get(node) or stats["members"][node]["endpoint"]
    show(
        f"coordlib: {node} serves cluster {settings.cluster!r} at {endpoint}; "
        f"{stats.get('leader') or 'no member'} leads term {stats.get('term', 0)}",
        flush=True,
    )
