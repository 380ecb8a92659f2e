"""
`coordlib doctor`: check that this machine and its settings suit a member, and that the cluster is healthy.

Each check returns a list of `Finding`s, which `run` prints at the end. Which checks run depends on whether this host
is a client (`_check_client`), a member with a disk (`_check_member`), or a member whose log is in etcd
(`_check_member_with_etcd`). After those three, the file has one section for each subject: this machine, databases,
etcd, the running cluster, the network and the data directory.

These names recur:

* `values` holds the member's settings, as keyword arguments for `Cluster`. In it, "node" is the name of this host's
  member, and "log" is the URL of etcd, if the member keeps its Raft log there instead of on its disk.
* `observer` is a client that asks each member directly for its status, so it works without a leader.
* A `Survey` has the statuses of the members that answered, by name. `surveys` has one for each shard. The shards are
  separate Raft groups on the same hosts, so checks that do not depend on the shard use `surveys[0]`.
* `stored` gives access to a cluster's data in etcd.
"""

from __future__ import annotations

import argparse
import errno
import os
import shutil
import socket
import stat
import tempfile
import time
from contextlib import closing, suppress
from dataclasses import replace
from typing import TYPE_CHECKING, Any, Final, NamedTuple
from urllib.parse import parse_qsl, unquote, urlsplit

from coordlib import databases, system
from coordlib.api.cluster.cluster import Cluster
from coordlib.cli.options import ENVIRONMENT_HELP, add_setting_options
from coordlib.cli.output import show
from coordlib.cli.settings import client_settings, member_arguments, stored_cluster
from coordlib.config.model import Timing, check_secrets, host_of, is_loopback
from coordlib.config.sources import SETTINGS, is_client_mode, variable_of
from coordlib.errors import ConfigError, CoordError
from coordlib.monitoring.comparison import StateComparison
from coordlib.monitoring.health import (
    Survey,
    by_shard,
    disk_problem,
    etcd_problems,
    format_size,
    headline_of,
    problems_of,
)
from coordlib.monitoring.observer import MonitoringClient
from coordlib.node.etcd_log.releases import release_warning
from coordlib.node.etcd_log.requests import Compare, PutOp, Txn
from coordlib.node.member.driver import loopback_problem
from coordlib.sharding import directory_of, endpoint_of
from coordlib.storage.base import check_identity
from coordlib.storage.files import PosixFileSystem, check_mode
from coordlib.storage.identity import IDENTITY_NAME, read_identity
from coordlib.storage.shards import check_shards
from coordlib.system import ownership
from coordlib.txn.gtid import TAG_SIZE
from coordlib.wire.keys import CLIENT_KEY_PREFIX

if TYPE_CHECKING:
    from coordlib.node.process.move import StoredCluster

__all__ = ["add_arguments", "run"]

SYNCS: Final = 50  # the number of writes with which the disk is measured
SYNCS_MS_MAX: Final = 3000  # the measurement stops early once the writes have taken this long in total
SYNC_SIZE_BYTES: Final = 256
SLOW_SYNC_MS: Final = 50.0  # a slower write to the disk or to etcd causes a warning
CONNECT_SECONDS: Final = 1.0
REPLY_SECONDS: Final = 3.0  # the wait for a status is long, because a member answers only between its disk writes
LOCAL_HOSTS: Final = ("localhost", "127.0.0.1", "::1", "0.0.0.0", "::", "*")  # other machines cannot connect to these
OPEN_FILES_MIN: Final = 4096
# The file systems that do not suit a data directory, each with the reason.
UNFIT_FILE_SYSTEMS: Final = {
    **dict.fromkeys(("tmpfs", "ramfs"), "a restart of the machine erases it. Use a disk"),
    "overlay": "it is deleted with its container. Mount a volume",
    **dict.fromkeys(("nfs", "nfs4", "cifs", "smb3"), "its locks and its fsync depend on the network. Use a local disk"),
}
DATABASES_NOTE: Final = (
    "databases: not checked. PostgreSQL needs max_prepared_transactions above 0, unless each transaction uses only "
    "one database and locks. To check MySQL or MariaDB, pass --database"
)

# The levels of a finding.
OK: Final = "ok"
NOTE: Final = "note"  # something was not checked
WARN: Final = "warn"  # advice
FAIL: Final = "FAIL"  # something needs attention now


class Finding(NamedTuple):
    """One line of the report."""

    level: str
    text: str


class _Address(NamedTuple):
    host: str
    port: int


STATES_NOT_COMPARED: Final = Finding(FAIL, "state: not compared, because no member was reached")


def add_arguments(parser: argparse.ArgumentParser) -> None:
    parser.epilog = f"The exit code is 1 if anything needs attention. Warnings do not change it. {ENVIRONMENT_HELP}"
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
    findings = [*_check_encryption(), *_check_open_files(), *_check_databases(arguments.database)]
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
        show(f"{finding.level:<5}{finding.text}")
    return 1 if any(finding.level == FAIL for finding in findings) else 0


def _asks_about_cluster(arguments: argparse.Namespace) -> bool:
    """Return True if any option or environment variable concerns a cluster."""
    names = ("config", "events", "state", *SETTINGS)
    return any(getattr(arguments, name, None) or os.environ.get(variable_of(name)) for name in names)


def _looks_like_client(arguments: argparse.Namespace) -> bool:
    """Return True if the environment specifies a cluster, but no setting configures a member on this host."""
    with suppress(ConfigError):  # the check that `run` chooses reports invalid settings
        values = member_arguments(arguments)
        if "node" not in values:
            # Only a member whose log is in etcd needs no name. A client of such a cluster has the same settings, except
            # that it may have a client key in place of the cluster's secret.
            newest_secret = check_secrets(values.get("secret"))[0]
            if newest_secret.startswith(CLIENT_KEY_PREFIX):
                return True
    member_options = ("config", "cluster", "node", "members", "data_dir", "secret_file")
    if any(getattr(arguments, name, None) for name in member_options):
        return False
    if any(name in os.environ for name in ("COORDLIB_NODE", "COORDLIB_DATA_DIR", "COORDLIB_LOG")):
        return False
    return "COORDLIB_ENDPOINTS" in os.environ or "COORDLIB_MEMBERS" in os.environ


# --- the three kinds of host --------------------------------------------------------------------------------


def _check_client(arguments: argparse.Namespace, reason: str) -> list[Finding]:
    """Check the cluster from a host that has no member. `reason` says why this host is taken for a client."""
    arguments = argparse.Namespace(**vars(arguments))
    arguments.timeout = REPLY_SECONDS  # `client_settings` reads this option, which `doctor` does not have
    settings = client_settings(arguments, f"doctor-{os.getpid()}")
    with closing(MonitoringClient(settings)) as observer:
        observer.check_hosts()  # must come first; it detects endpoints that belong to another cluster
        event_findings = _check_events(observer) if arguments.events else []
        state_findings = _check_states(observer) if arguments.state else []
        surveys = observer.surveys()
    findings = [Finding(OK, f"settings: a client of cluster {settings.cluster!r}, because {reason}")]
    if surveys[0].statuses:
        findings += _check_cluster(surveys)
        findings += event_findings
    else:
        problems = [surveys[0].headline, *surveys[0].problems()]
        findings += [Finding(FAIL, f"cluster: {text}") for text in problems]
    return findings + state_findings


def _check_member(values: dict[str, Any], arguments: argparse.Namespace) -> list[Finding]:
    """Check a member's settings, network and disk, and its cluster. The member need not be running."""
    cluster = Cluster(**values)  # validates all settings without starting anything
    if values.get("log"):
        return _check_member_with_etcd(cluster, values, compares_states=arguments.state)
    node = values["node"]
    members = values["members"]
    with closing(_observer(cluster, list(members.values()))) as observer:
        observer.check_hosts(node)
        event_findings = _check_events(observer) if arguments.events else []
        state_findings = _check_states(observer) if arguments.state else []
        surveys = observer.surveys()

    findings = [Finding(OK, f"settings: member {node!r} of {len(members)} in cluster {values['cluster']!r}")]
    findings += _check_member_list(members, surveys[0])
    findings += _check_loopback(values, surveys[0])
    findings += _check_cores(shard_count=len(surveys))
    for shard, survey in enumerate(surveys):
        if node not in survey.statuses:  # a running member is already using its port
            findings += _check_port(endpoint_of(_listening_endpoint(values), shard))
        findings += _check_peers(values, survey, shard)
    findings += _check_disk(values, surveys)
    findings += _check_cluster(surveys, node)
    return findings + event_findings + state_findings


def _check_member_with_etcd(cluster: Cluster, values: dict[str, Any], *, compares_states: bool) -> list[Finding]:
    """Check etcd first, then the address that this member would announce, and then the members that etcd lists."""
    from coordlib.node.etcd_log.driver import own_host  # needs the optional dependencies for etcd

    state_findings = [STATES_NOT_COMPARED] if compares_states else []  # replaced below if any member runs
    with stored_cluster(values["log"], values["cluster"], values["secret"]) as stored:
        findings = [Finding(OK, f"settings: a member of cluster {values['cluster']!r}, with the log {stored.address}")]
        try:
            stored.client.refresh()
            endpoints = stored.endpoints()
            has_cluster = stored.exists()
            write_ms = _time_etcd_write(stored)
        except CoordError as error:
            findings.append(Finding(FAIL, f"log: {error.message}"))
            return findings + state_findings
        level = WARN if write_ms > SLOW_SYNC_MS else OK
        findings.append(Finding(level, f"log: a write to etcd takes {write_ms:.1f} ms"))
        findings += _check_etcd_servers(stored)

    if not _has_own_address(values):
        # The member will then announce the address from which it reaches etcd.
        host = own_host(stored.address)
        if host.strip("[]") in LOCAL_HOSTS:
            advice = "If members run on other machines, give the address of this machine in `bind`"
            findings.append(Finding(WARN, f"members: etcd is reached from {host}. {advice}"))
    if not endpoints:
        level = FAIL if has_cluster else WARN  # it is normal before the cluster's first start
        findings.append(Finding(level, "cluster: no member runs"))
        return findings + state_findings

    with closing(_observer(cluster, endpoints)) as observer:
        observer.check_hosts()
        if compares_states:
            state_findings = _check_states(observer)
        surveys = observer.surveys()
    if not surveys[0].statuses:
        findings.append(Finding(FAIL, f"cluster: etcd lists members that do not answer, at {', '.join(endpoints)}"))
    findings += _check_cluster(surveys)
    return findings + state_findings


def _observer(cluster: Cluster, member_endpoints: list[str]) -> MonitoringClient:
    """Return a monitoring client for all shards of `cluster`, given the members' endpoints for shard 0."""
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


# --- this machine -------------------------------------------------------------------------------------------


def _check_encryption() -> list[Finding]:
    import zmq

    if zmq.has("curve"):
        return [Finding(OK, f"encryption: libzmq {zmq.zmq_version()} has CURVE")]
    return [Finding(FAIL, "encryption: this libzmq was built without CURVE: install pyzmq from its wheel")]


def _check_open_files() -> list[Finding]:
    limit = system.open_files_max()
    if limit >= OPEN_FILES_MIN:
        return []
    return [Finding(WARN, f"open files: at most {limit}, and each client needs one. Raise the limit (ulimit -Hn)")]


def _check_cores(shard_count: int) -> list[Finding]:
    cores = os.cpu_count() or 1
    if shard_count <= cores:
        return []
    text = f"shards: {shard_count} processes share {cores} cores. Shards need a core each to add speed"
    return [Finding(WARN, text)]


# --- databases ----------------------------------------------------------------------------------------------


def _check_databases(urls: list[str]) -> list[Finding]:
    if not urls:
        return [Finding(NOTE, DATABASES_NOTE)]
    return [_try_database(url) for url in urls]


def _try_database(url: str) -> Finding:
    try:
        parameters = _connection_parameters(url)
        with closing(databases.MySQL(parameters["database"], **parameters)) as resource:
            # `open` takes the tag that marks a cluster's transactions in the database. No transaction is begun here, so
            # zeros will do.
            resource.open(bytes(TAG_SIZE))
            resource.prepared()  # checks that prepared transactions can be listed, which recovery needs
    except CoordError as error:
        return Finding(FAIL, f"database: {error.message}")
    except Exception as error:  # the driver is missing, or has raised one of its own errors
        return Finding(FAIL, f"database: {error}")
    text = f"database: {resource.name!r} can take part in transactions (the table coordlib_tx is created if missing)"
    return Finding(OK, text)


def _connection_parameters(url: str) -> dict[str, Any]:
    parts = urlsplit(url)
    dialect, _, _driver = parts.scheme.partition("+")  # as in mysql+pymysql://
    database = parts.path[1:]  # without the slash
    if dialect not in ("mysql", "mariadb") or not database:
        raise ConfigError("--database takes a URL like mysql://user@host/name or mariadb://user@/name?unix_socket=PATH")
    return {
        "host": parts.hostname or "localhost",
        "port": parts.port or 3306,
        "user": unquote(parts.username or ""),
        "password": unquote(parts.password or "") or os.environ.get("MYSQL_PWD", ""),
        "database": unquote(database),
        **dict(parse_qsl(parts.query)),
    }


# --- etcd ---------------------------------------------------------------------------------------------------


def _time_etcd_write(stored: StoredCluster) -> float:
    """Return the duration of one write to etcd, in milliseconds."""
    begin = time.perf_counter()
    # This is a conditional write whose condition is false, so it changes nothing. Like a real write, it still needs
    # write permission, a quorum and free space.
    stored.client.ask(Txn((Compare(b"probe", b"never"),), (PutOp(b"probe", b"never"),)))
    return (time.perf_counter() - begin) * 1000


def _check_etcd_servers(stored: StoredCluster) -> list[Finding]:
    client = stored.client
    findings = []
    for name, server in client.status()["servers"].items():
        if "version" in server:  # the server has reported its status
            size = format_size(server["size_bytes"])
            findings.append(Finding(OK, f"log: etcd {server['version']} at {name} has {size}"))
            if warning := release_warning(server["version"]):
                findings.append(Finding(WARN, f"log: {name}: {warning}"))
    findings += [Finding(FAIL, f"log: {text}") for text in etcd_problems(client.status())]
    if client.has_all_history():
        text = "log: etcd has never been compacted. Without --auto-compaction-retention, it fills up"
        findings.append(Finding(WARN, text))
    return findings


def _has_own_address(values: dict[str, Any]) -> bool:
    """Return True if the settings of a member with its log in etcd say where other machines can reach it."""
    bound = _tcp_address(values.get("bind") or "")
    if values.get("members"):
        return True
    return bound is not None and bound.host not in LOCAL_HOSTS


# --- the running cluster ------------------------------------------------------------------------------------


def _check_cluster(surveys: list[Survey], node: str = "") -> list[Finding]:
    """Report the health of the cluster. `node` is the name of this host's member, if that is known."""
    fullest = max(surveys, key=lambda survey: len(survey.statuses))  # the shard in which most members answered
    if not fullest.statuses:
        findings = [Finding(WARN, "cluster: no member answers")]
        # Give details only if something answered and then rejected the connection. `_check_peers` reports the endpoints
        # that nothing is listening on.
        if fullest.has_contact:
            findings += [Finding(FAIL, f"cluster: {text}") for text in fullest.problems()]
        return findings

    problems = problems_of(surveys)
    if node and fullest.leader and node not in fullest.endpoints:
        problems.append(f"{node!r} is not a member yet: see `coordlib members add`")
    warnings = by_shard([survey.incidents() for survey in surveys])
    if older := _older_members(fullest):
        warnings.append(f"new features are refused until you upgrade coordlib on {', '.join(older)}")
    level = OK if all(survey.leader for survey in surveys) else FAIL
    findings = [Finding(level, f"cluster: {headline_of(surveys)}")]
    findings += [Finding(FAIL, f"cluster: {text}") for text in problems]
    findings += [Finding(WARN, f"cluster: {text}") for text in warnings]
    return findings


def _older_members(survey: Survey) -> list[str]:
    """Return the names of the members that run an older version of coordlib than some other member."""
    names = set()
    for status in survey.statuses.values():
        for name, entry in status.get("members", {}).items():
            if entry.get("is_older"):
                names.add(name)
    return sorted(names)


def _check_events(observer: MonitoringClient) -> list[Finding]:
    """Make the members verify their stored events, one shard at a time."""
    # The members of all shards, in order and without duplicates.
    names = dict.fromkeys(name for survey in observer.surveys() for name in survey.endpoints)
    if not names:
        return [Finding(FAIL, "events: not checked, because no member answers")]
    statuses_by_shard = [shard.check_events().statuses for shard in observer.shards]
    findings = []
    for name in names:
        problems = []
        for statuses in statuses_by_shard:
            if name in statuses:
                problems += statuses[name]["events"]["damage"]
        if not all(name in statuses for statuses in statuses_by_shard):
            problems.append("not checked, because it does not answer or has restarted")
        if problems:
            findings += [Finding(FAIL, f"events of {name}: {text}") for text in problems]
        else:
            findings.append(Finding(OK, f"events of {name}: all are intact"))
    return findings


def _check_states(observer: MonitoringClient) -> list[Finding]:
    """Compare the members' states, one shard at a time."""
    if not any(survey.statuses for survey in observer.surveys()):
        return [STATES_NOT_COMPARED]
    findings = []
    for index, shard in enumerate(observer.shards):
        label = f"state of shard {index}" if len(observer.shards) > 1 else "state"
        for level, text in _describe_comparison(shard.compare_states()):
            findings.append(Finding(level, f"{label}: {text}"))
    return findings


def _describe_comparison(comparison: StateComparison) -> list[Finding]:
    """
    Describe whether the members of one shard have the same state.

    Each member has reported a digest of its state at the same log index. A *group* is the members with the same digest.
    """
    findings = []
    for name, reason in comparison.failures.items():
        findings.append(Finding(FAIL, f"{name} was not compared, because {reason}"))
    for name in comparison.older:
        findings.append(Finding(WARN, f"{name} was not compared, because it needs a newer coordlib"))
    groups = [", ".join(group) for group in comparison.groups]
    position = f"at log index {comparison.index}"
    advice = 'Keep all data directories, and see "Members disagree" on the page about incidents'
    if len(comparison.digests) < 2:
        findings.append(Finding(WARN, "not compared, because that takes the states of at least two members"))
    elif len(groups) == 1:
        findings.append(Finding(OK, f"{groups[0]} agree {position}"))
    elif comparison.majority:
        majority = ", ".join(comparison.majority)
        for name in sorted(comparison.digests.keys() - comparison.majority):
            findings.append(Finding(FAIL, f"{name} differs from the majority ({majority}) {position}. {advice}"))
    else:
        sides = " versus ".join(groups)
        text = f"the members differ {position}, and no state has a majority: {sides}. {advice}"
        findings.append(Finding(FAIL, text))
    return findings


# --- the network --------------------------------------------------------------------------------------------


def _check_member_list(members: dict[str, str], survey: Survey) -> list[Finding]:
    """Warn of an even number of voters, and of a list that mixes local addresses with those of other machines."""
    findings = []
    voters = [entry for entry in survey.newest.get("members", {}).values() if entry["role"] != "learner"]
    # If no member has answered, count the members in the settings instead.
    count = len(voters) if voters else len(members)
    if count % 2 == 0:
        findings.append(Finding(WARN, f"members: {count} members tolerate no more failures than {count - 1}"))

    hosts = {}
    for name, endpoint in members.items():
        if address := _tcp_address(endpoint):
            hosts[name] = address.host
    local_names = [name for name, host in hosts.items() if host in LOCAL_HOSTS]
    if 0 < len(local_names) < len(hosts):
        name = local_names[0]
        text = f"other machines cannot reach {name!r} at {hosts[name]}. Give the address of its machine"
        findings.append(Finding(WARN, f"members: {text}; `bind` says where it listens"))
    return findings


def _check_loopback(values: dict[str, Any], survey: Survey) -> list[Finding]:
    """Warn if the member listens only on a loopback address, although the configuration suggests several hosts."""
    node = values["node"]
    members = values["members"]
    endpoint = _listening_endpoint(values)
    address = _loopback_address(endpoint)
    if not address:
        return []
    peer_endpoints = [peer_endpoint for name, peer_endpoint in members.items() if name != node]
    has_remote_peers = any(host_of(peer) and not _loopback_address(peer) for peer in peer_endpoints)
    if not has_remote_peers and is_loopback(host_of(members[node])):
        return []  # the whole cluster is meant to run on this machine
    # If the member knows a leader, it is in contact with its peers after all, for example through a proxy.
    has_leader = survey.statuses.get(node, {}).get("leader")
    level = FAIL if has_remote_peers and not has_leader else WARN
    return [Finding(level, f"members: {loopback_problem(endpoint, address)}")]


def _check_port(endpoint: str) -> list[Finding]:
    """Check that a member could listen at `endpoint`, by binding it briefly."""
    address = _tcp_address(endpoint)
    if address is None:
        return []
    host = "0.0.0.0" if address.host == "*" else address.host
    try:
        candidates = socket.getaddrinfo(host, address.port, type=socket.SOCK_STREAM, flags=socket.AI_PASSIVE)
        family, socket_type, _protocol, _name, socket_address = candidates[0]
        with socket.socket(family, socket_type) as listener:
            listener.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
            listener.bind(socket_address)
    except OSError as exc:
        is_taken = exc.errno == errno.EADDRINUSE
        advice = "Does another process use the port?" if is_taken else "In a container, set bind to tcp://0.0.0.0:PORT"
        return [Finding(FAIL, f"listening at {endpoint}: {exc.strerror or exc}. {advice}")]
    return [Finding(OK, f"listening at {endpoint}: the address is free")]


def _check_peers(values: dict[str, Any], survey: Survey, shard: int) -> list[Finding]:
    """Try a plain TCP connection to each other member that did not answer the survey."""
    findings = []
    for name in sorted(values["members"]):
        endpoint = endpoint_of(values["members"][name], shard)
        address = _tcp_address(endpoint)
        if name == values["node"] or address is None:
            continue
        if name in survey.statuses or endpoint in survey.strangers:
            # A member of this cluster, or a "stranger" from another one, has answered there. It would count a plain TCP
            # connection as bad input.
            continue
        subject = f"member {name!r} at {endpoint}"
        try:
            socket.create_connection(address, CONNECT_SECONDS).close()
        except OSError as exc:
            findings.append(Finding(WARN, f"{subject}: {exc.strerror or exc} (no problem if it is not started yet)"))
        else:
            findings.append(Finding(OK, f"{subject}: accepts connections"))
    return findings


def _listening_endpoint(values: dict[str, Any]) -> str:
    endpoint: str = values.get("bind") or values["members"][values["node"]]
    return endpoint


def _tcp_address(endpoint: str) -> _Address | None:
    """Return the host and port of `endpoint`, or None if it is not a TCP endpoint."""
    host = host_of(endpoint)
    if not host:
        return None
    _, _, port = endpoint.rpartition(":")
    return _Address(host, int(port))


def _loopback_address(endpoint: str) -> str:
    """Return the first address of the host in `endpoint` if it resolves only to loopback addresses, or else ""."""
    try:
        candidates = socket.getaddrinfo(host_of(endpoint), None)
    except (OSError, UnicodeError):
        return ""
    addresses = [str(socket_address[0]) for *_, socket_address in candidates]
    return addresses[0] if all(map(is_loopback, addresses)) else ""


# --- the data directory -------------------------------------------------------------------------------------


def _check_disk(values: dict[str, Any], surveys: list[Survey]) -> list[Finding]:
    """Check that the data directory is usable, fast and durable, and that its content fits the running cluster."""
    directory = values.get("data_dir")
    if directory is None:
        return [Finding(WARN, "data_dir: missing, so this member loses its data when it stops")]
    subject = f"data_dir {directory}"
    # Test the nearest existing directory. The member creates the rest of the path.
    existing = ownership.nearest_directory(directory)
    has_joined = False  # whether the directory shows that this member has been part of a formed cluster
    try:
        if existing == os.path.abspath(directory):  # the data directory itself exists
            check_mode(existing)
            if problem := _foreign_file_problem(existing):
                return [Finding(FAIL, f"{subject}: {problem}")]
            count = len(surveys)
            check_shards(existing, count)
            has_joined = all(_has_joined(values, directory_of(existing, shard, count)) for shard in range(count))
        sync_times_ms = _measure_syncs(existing)
    except OSError as exc:
        reason = f"{exc.strerror or exc}{ownership.chown_advice(exc, directory)}"
        return [Finding(FAIL, f"{subject}: {existing} cannot be used: {reason}")]
    except CoordError as error:
        return [Finding(FAIL, f"data_dir: {error.message}")]

    space_problem = disk_problem(shutil.disk_usage(existing).free)
    findings = [_describe_syncs(sync_times_ms)]
    if problem := _file_system_problem(existing):
        findings.append(Finding(WARN, problem))
    if space_problem:
        findings.append(Finding(FAIL, space_problem))
    if problem := _membership_problem(values["node"], surveys, has_joined=has_joined):
        findings.append(Finding(FAIL, problem))
    if not os.path.isabs(directory):
        text = "a process with another working directory would not find it. Give an absolute path"
        findings.append(Finding(WARN, text))
    return [Finding(level, f"{subject}: {text}") for level, text in findings]


def _measure_syncs(directory: str) -> list[float]:
    """Make small durable writes to a temporary file in `directory`, and return their durations in milliseconds."""
    times_ms: list[float] = []
    with tempfile.TemporaryFile(dir=directory) as file:
        while len(times_ms) < SYNCS and sum(times_ms) < SYNCS_MS_MAX:
            start = time.perf_counter()
            os.write(file.fileno(), b"\0" * SYNC_SIZE_BYTES)
            system.sync_data(file.fileno())
            times_ms.append((time.perf_counter() - start) * 1000)
    return times_ms


def _describe_syncs(times_ms: list[float]) -> Finding:
    median_ms = sorted(times_ms)[len(times_ms) // 2]
    worst_ms = max(times_ms)
    text = f"fdatasync takes {median_ms:.2f} ms (median), {worst_ms:.2f} ms (worst of {len(times_ms)})"
    if worst_ms > SLOW_SYNC_MS:
        return Finding(WARN, f"{text}: a slow disk delays writes, and can cost this member the leadership")
    return Finding(OK, text)


def _membership_problem(node: str, surveys: list[Survey], *, has_joined: bool) -> str:
    """Explain how the data directory and the running cluster disagree about this member, or return "" if they agree."""
    if has_joined:
        if any(survey.statuses for survey in surveys):
            return ""
        return "it belongs to a cluster of which no member answers. Start the members"
    record = surveys[0].newest.get("members", {}).get(node)
    if not record or record.get("state") in ("joining", "replaced"):
        return ""  # the cluster does not list this member or is waiting for it, so an empty directory is expected
    return (
        "it has no data of the cluster. If this member has run before, the others refuse it. Give it its own "
        f"directory back, or run `coordlib members replace {node}`"
    )


def _foreign_file_problem(directory: str) -> str:
    """
    Describe the first file in `directory` that the service cannot open because another user owns it.

    Return an empty string if there is none. When run as root, assume that the service runs as the directory's owner.
    """
    user = os.stat(directory).st_uid if ownership.is_root() else os.geteuid()
    if user == ownership.ROOT:
        return ""
    for folder, _, names in os.walk(directory):
        for name in names:
            path = os.path.join(folder, name)
            with suppress(FileNotFoundError):
                status = os.lstat(path)
                others_can_read = status.st_mode & (stat.S_IRGRP | stat.S_IROTH)
                if status.st_uid != user and not others_can_read:
                    owner = system.describe_user(status.st_uid)
                    return f"{path} belongs to the user {owner}: run {ownership.chown_command(directory, user)}"
    return ""


def _has_joined(values: dict[str, Any], directory: str) -> bool:
    """Return True if a shard's `directory` belongs to a formed cluster. Raise an error if it is another member's."""
    if not os.path.isdir(directory) or IDENTITY_NAME not in os.listdir(directory):
        return False
    identity = read_identity(PosixFileSystem(), directory)
    check_identity(identity, directory, values["node"], values["cluster"])
    return bool(identity.cluster_uuid)


def _file_system_problem(directory: str) -> str:
    kind = system.file_system_of(directory)
    return f"it is on {kind}, so {UNFIT_FILE_SYSTEMS[kind]}" if kind in UNFIT_FILE_SYSTEMS else ""
