"""
`coordlib doctor`: check that this machine and its settings suit a member, and that the cluster is healthy.

Each check returns a list of `Finding`s, which `run` prints at the end. This module chooses the checks, depending on
whether the host is a client, a member with a disk, or a member whose log is in etcd. The checks themselves are in one
module for each subject: `machine`, `mysql`, `network`, `disk`, `etcd` and `cluster`.
"""

from __future__ import annotations

import argparse
import os
from contextlib import closing, suppress
from dataclasses import replace
from typing import Any, Final

from coordlib.api.cluster.cluster import Cluster
from coordlib.cli.doctor.cluster import (
    STATES_NOT_COMPARED,
    check_cluster,
    check_events,
    check_resource_names,
    check_states,
)
from coordlib.cli.doctor.disk import check_disk
from coordlib.cli.doctor.etcd import check_etcd_servers, time_etcd_write
from coordlib.cli.doctor.findings import FAIL, NOTE, OK, SLOW_SYNC_MS, WARN, Finding
from coordlib.cli.doctor.machine import check_cores, check_encryption, check_open_files
from coordlib.cli.doctor.mysql import check_databases
from coordlib.cli.doctor.network import (
    LOCAL_HOSTS,
    check_loopback,
    check_member_list,
    check_peers,
    check_port,
    has_reachable_address,
    listening_endpoint,
)
from coordlib.cli.options import ENVIRONMENT_HELP, add_setting_options
from coordlib.cli.output import show
from coordlib.cli.settings import client_settings, member_arguments, stored_cluster
from coordlib.config.model import Timing, check_secrets
from coordlib.config.sources import is_client_mode
from coordlib.config.table import SETTINGS, variable_of
from coordlib.credentials import redact
from coordlib.errors import ConfigError, CoordError
from coordlib.monitoring.observer import MonitoringClient
from coordlib.sharding import endpoint_of
from coordlib.wire.keys import CLIENT_KEY_PREFIX

__all__ = ["add_arguments", "run"]

REPLY_SECONDS: Final = 3.0  # the wait for a status is long, because a member answers only between its disk writes


def add_arguments(parser: argparse.ArgumentParser) -> None:
    parser.epilog = (
        "On any host, this checks the connection, and reports everything that `coordlib status` does. On a member's "
        "host, it also checks the port and the addresses, and looks for a data directory that is slow, nearly full, "
        "in memory, on a network file system, outside a volume, emptied, or owned by another member or user. If "
        "this member has never been started, a cluster that does not answer is only a warning. Use --events before "
        "you replace a member. With --state, which needs only a read-only key, a member whose state cannot be compared "
        "counts as a failure, unless its version is too old for that check. "
        f"The exit code is 1 if anything needs attention. Warnings do not change it. {ENVIRONMENT_HELP}"
    )
    add_setting_options(parser)
    parser.add_argument(
        "--events",
        action="store_true",
        help="make all members verify their stored events and repair damaged files, and wait until they finish",
    )
    parser.add_argument(
        "--state",
        action="store_true",
        help="compare the members' states at one position of the log, and name any that differs; changes nothing",
    )
    parser.add_argument(
        "--database",
        metavar="URL",
        action="append",
        default=[],
        help="check a MySQL or MariaDB database as its first transaction would, which creates the table coordlib_tx; "
        "like mysql://user@host/name, with the password in MYSQL_PWD; may be repeated",
    )


def run(arguments: argparse.Namespace) -> int:
    """Run all checks and print the findings. Return exit code 1 if any check failed, and 0 otherwise."""
    findings = [*check_encryption(), *check_open_files(), *check_databases(arguments.database)]
    try:
        if arguments.database and not _asks_about_cluster(arguments):
            findings.append(Finding(NOTE, "cluster: not checked, because there are no settings for one"))
        elif is_client_mode(arguments.config):
            findings += _check_client(arguments, reason="the mode is 'client'")
        elif _looks_like_client(arguments):
            findings += _check_client(arguments, reason="COORDLIB_NODE is not set")
        else:
            findings += _check_member(member_arguments(arguments), arguments)
    except CoordError as error:
        findings.append(Finding(FAIL, f"settings: {error}"))
    for finding in findings:
        show(f"{finding.level:<5}{redact(finding.text)}")
    return 1 if any(finding.level == FAIL for finding in findings) else 0


def _asks_about_cluster(arguments: argparse.Namespace) -> bool:
    """Return True if any option or environment variable concerns a cluster."""
    names = ("config", "events", "state", *SETTINGS)
    return any(getattr(arguments, name, None) or os.environ.get(variable_of(name)) for name in names)


def _looks_like_client(arguments: argparse.Namespace) -> bool:
    """Return True if the settings are those of a client, although `mode` does not say so."""
    if _is_client_of_log_in_etcd(arguments):
        return True
    has_addresses = "COORDLIB_ENDPOINTS" in os.environ or "COORDLIB_MEMBERS" in os.environ
    return has_addresses and not _has_member_settings(arguments)


def _is_client_of_log_in_etcd(arguments: argparse.Namespace) -> bool:
    """Return True if the log is in etcd, `node` is not set, and the secret is only a client key."""
    with suppress(ConfigError):  # the check that `run` chooses reports invalid settings
        settings = member_arguments(arguments)
        if "node" not in settings:  # `member_arguments` allows that only if the log is in etcd
            newest_secret = check_secrets(settings.get("secret"))[0]
            return newest_secret.startswith(CLIENT_KEY_PREFIX)
    return False


def _has_member_settings(arguments: argparse.Namespace) -> bool:
    options = ("config", "cluster", "node", "members", "data_dir", "secret_file")
    variables = ("COORDLIB_NODE", "COORDLIB_DATA_DIR", "COORDLIB_LOG")
    return any(getattr(arguments, name, None) for name in options) or any(name in os.environ for name in variables)


# --- the three kinds of host --------------------------------------------------------------------------------


def _check_client(arguments: argparse.Namespace, reason: str) -> list[Finding]:
    """Check the cluster from a host that has no member. `reason` says why this host is taken for a client."""
    arguments = argparse.Namespace(**vars(arguments))
    arguments.timeout = REPLY_SECONDS  # `client_settings` reads this option, which `doctor` does not have
    settings = client_settings(arguments, f"doctor-{os.getpid()}")
    with closing(MonitoringClient(settings)) as observer:
        observer.check_hosts()  # must come first; it detects endpoints that belong to another cluster
        event_findings = check_events(observer) if arguments.events else []
        state_findings = check_states(observer) if arguments.state else []
        surveys = observer.surveys()
        name_findings = check_resource_names(observer, surveys)
    findings = [Finding(OK, f"settings: a client of cluster {settings.cluster!r}, because {reason}")]
    if surveys[0].statuses:
        findings += check_cluster(surveys) + name_findings
        findings += event_findings
    else:
        problems = [surveys[0].headline, *surveys[0].problems()]
        findings += [Finding(FAIL, f"cluster: {text}") for text in problems]
    return findings + state_findings


def _check_member(settings: dict[str, Any], arguments: argparse.Namespace) -> list[Finding]:
    """
    Check a member's settings, network and disk, and its cluster. The member need not be running.

    `settings` holds the member's keyword arguments for `Cluster`.
    """
    cluster = Cluster(**settings)  # validates all settings without starting anything
    if settings.get("log"):  # the URL of etcd
        return _check_member_with_log_in_etcd(cluster, settings, compares_states=arguments.state)
    node = settings["node"]
    members = settings["members"]
    with closing(_observer_of(cluster, list(members.values()))) as observer:
        observer.check_hosts(node)
        event_findings = check_events(observer) if arguments.events else []
        state_findings = check_states(observer) if arguments.state else []
        # There is one survey for each shard. All shards run on the same hosts, so some checks need only the first.
        surveys = observer.surveys()
        name_findings = check_resource_names(observer, surveys)

    findings = [Finding(OK, f"settings: member {node!r} of {len(members)} in cluster {settings['cluster']!r}")]
    findings += check_member_list(members, surveys[0])
    findings += check_loopback(settings, surveys[0])
    findings += check_cores(shard_count=len(surveys))
    for shard, survey in enumerate(surveys):
        if node not in survey.statuses:  # a running member is already using its port
            findings += check_port(endpoint_of(listening_endpoint(settings), shard))
        findings += check_peers(settings, survey, shard)
    findings += check_disk(settings, surveys)
    findings += check_cluster(surveys, node) + name_findings
    return findings + event_findings + state_findings


def _check_member_with_log_in_etcd(
    cluster: Cluster, settings: dict[str, Any], *, compares_states: bool
) -> list[Finding]:
    """Check etcd first, then the address that this member would announce, and then the members that etcd lists."""
    from coordlib.node.etcd_log.driver import own_host  # needs the optional dependencies for etcd

    state_findings = [STATES_NOT_COMPARED] if compares_states else []  # replaced below if any member runs
    with stored_cluster(settings["log"], settings["cluster"], settings["secret"]) as in_etcd:
        findings = [
            Finding(OK, f"settings: a member of cluster {settings['cluster']!r}, with the log {in_etcd.address}")
        ]
        try:
            in_etcd.client.refresh()
            endpoints = in_etcd.endpoints()
            has_cluster = in_etcd.exists()
            write_ms = time_etcd_write(in_etcd)
        except CoordError as error:
            findings.append(Finding(FAIL, f"log: {error.message}"))
            return findings + state_findings
        level = WARN if write_ms > SLOW_SYNC_MS else OK
        findings.append(Finding(level, f"log: a write to etcd takes {write_ms:.1f} ms"))
        findings += check_etcd_servers(in_etcd)

    if not has_reachable_address(settings):
        # The member will then announce the address from which it reaches etcd.
        host = own_host(in_etcd.address)
        if host.strip("[]") in LOCAL_HOSTS:
            advice = "If members run on other machines, give the address of this machine in `bind`"
            findings.append(Finding(WARN, f"members: etcd is reached from {host}. {advice}"))
    if not endpoints:
        level = FAIL if has_cluster else WARN  # it is normal before the cluster's first start
        findings.append(Finding(level, "cluster: no member runs"))
        return findings + state_findings

    with closing(_observer_of(cluster, endpoints)) as observer:
        observer.check_hosts()
        if compares_states:
            state_findings = check_states(observer)
        surveys = observer.surveys()
        name_findings = check_resource_names(observer, surveys)
    if not surveys[0].statuses:
        findings.append(Finding(FAIL, f"cluster: etcd lists members that do not answer, at {', '.join(endpoints)}"))
    findings += check_cluster(surveys) + name_findings
    return findings + state_findings


def _observer_of(cluster: Cluster, member_endpoints: list[str]) -> MonitoringClient:
    """
    Return a client that asks each member of `cluster` directly for its status, so that it works without a leader.

    `member_endpoints` are those of shard 0, from which the endpoints of the other shards are derived.
    """
    timing = Timing(request_timeout_ms=round(REPLY_SECONDS * 1000))
    shards = []
    for index, shard in enumerate(cluster._node.shards):
        settings = shard.observer_settings
        assert settings is not None
        endpoints = [endpoint_of(endpoint, index) for endpoint in member_endpoints]
        # Also use the member's Unix socket, because a container may be unable to reach its own published port.
        local_endpoint = settings.endpoints[0]
        if os.path.exists(local_endpoint.removeprefix("ipc://")):
            endpoints.append(local_endpoint)
        shards.append(replace(settings, endpoints=tuple(endpoints), timing=timing))
    return MonitoringClient(*shards)
