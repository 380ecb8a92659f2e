"""`coordlib doctor`: check that this machine and its settings suit a member, and that the cluster is healthy."""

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
from typing import Any, Final
from urllib.parse import parse_qsl, unquote, urlsplit

from coordlib import databases, system
from coordlib.api.cluster.cluster import Cluster
from coordlib.cli.options import ENVIRONMENT_HELP, add_setting_options
from coordlib.cli.output import show
from coordlib.cli.settings import client_settings, member_arguments, stored_cluster
from coordlib.config.model import Timing, check_secrets, host_of, is_loopback
from coordlib.config.sources import SETTINGS, is_client_mode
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

__all__ = ["add_arguments", "run"]

SYNCS: Final = 50
SYNCS_MS_MAX: Final = 3000  # a slow disk is measured fewer times
SYNC_SIZE_BYTES: Final = 256
SLOW_SYNC_MS: Final = 50.0
CONNECT_SECONDS: Final = 1.0
REPLY_SECONDS: Final = 3.0  # a member with a slow disk answers only between its writes
LOCAL_HOSTS: Final = ("localhost", "127.0.0.1", "::1", "0.0.0.0", "::", "*")
OPEN_FILES_MIN: Final = 4096
UNFIT_FILE_SYSTEMS: Final = {
    **dict.fromkeys(("tmpfs", "ramfs"), "a restart of the machine erases it. Use a disk"),
    "overlay": "it is deleted with its container. Mount a volume",
    **dict.fromkeys(("nfs", "nfs4", "cifs", "smb3"), "its locks and its fsync depend on the network. Use a local disk"),
}
DATABASES_NOTE: Final = (
    "databases: not checked. PostgreSQL needs max_prepared_transactions above 0, unless each transaction uses only "
    "one database and locks. To check MySQL or MariaDB, pass --database"
)
OK = "ok"
NOTE = "note"
WARN = "warn"
FAIL = "FAIL"
NO_STATES: Final = (FAIL, "state: not compared, because no member was reached")

Finding = tuple[str, str]
"""The level and message of a check's result. FAIL means that something needs attention now, and WARN is advice."""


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
    findings: list[Finding] = [_curve(), *_open_files()]
    findings += [_database(url) for url in arguments.database] or [(NOTE, DATABASES_NOTE)]
    try:
        if arguments.database and not _asks_about_cluster(arguments):
            findings.append((NOTE, "cluster: not checked, because there are no settings for one"))
        elif is_client_mode(arguments.config):
            findings += _client(arguments, "the mode is 'client'")
        elif _is_client(arguments):
            findings += _client(arguments, "COORDLIB_NODE is not set")
        else:
            findings += _member(member_arguments(arguments), arguments)
    except CoordError as error:
        findings.append((FAIL, f"settings: {error}"))
    for level, text in findings:
        show(f"{level:<5}{text}")
    return 1 if any(level == FAIL for level, _ in findings) else 0


def _asks_about_cluster(arguments: argparse.Namespace) -> bool:
    names = ("config", "events", "state", *SETTINGS)
    return any(getattr(arguments, name, None) or os.environ.get(f"COORDLIB_{name.upper()}") for name in names)


def _is_client(arguments: argparse.Namespace) -> bool:
    """Return True if the environment specifies a cluster, but no setting configures a member on this host."""
    with suppress(ConfigError):  # the checks report it
        member = member_arguments(arguments)
        if "node" not in member and check_secrets(member.get("secret"))[0].startswith(CLIENT_KEY_PREFIX):
            return True  # with the log in etcd, only the key distinguishes a client from a member
    options = ("config", "cluster", "node", "members", "data_dir", "secret_file")
    return (
        not any(getattr(arguments, name, None) for name in options)
        and not os.environ.keys() & {"COORDLIB_NODE", "COORDLIB_DATA_DIR", "COORDLIB_LOG"}
        and bool(os.environ.keys() & {"COORDLIB_ENDPOINTS", "COORDLIB_MEMBERS"})
    )


def _client(arguments: argparse.Namespace, reason: str) -> list[Finding]:
    arguments = argparse.Namespace(**{**vars(arguments), "timeout": REPLY_SECONDS})
    settings = client_settings(arguments, f"doctor-{os.getpid()}")
    with closing(MonitoringClient(settings)) as observer:
        observer.check_hosts()
        events = _events(observer) if arguments.events else []
        states = _states(observer) if arguments.state else []
        survey, *others = observer.surveys()
    head = (OK, f"settings: a client of cluster {settings.cluster!r}, because {reason}")
    if not survey.statuses:
        return [head, *((FAIL, f"cluster: {text}") for text in (survey.headline, *survey.problems())), *states]
    return [head, *_cluster([survey, *others]), *events, *states]


def _member(values: dict[str, Any], arguments: argparse.Namespace) -> list[Finding]:
    cluster = Cluster(**values)  # validates all settings without starting anything
    if values.get("log"):
        return _member_with_etcd(cluster, values, arguments.state)
    with closing(_observer(cluster, values)) as observer:
        observer.check_hosts(values["node"])
        events = _events(observer) if arguments.events else []
        states = _states(observer) if arguments.state else []
        node = values["node"]
        surveys = observer.surveys()
    findings = [(OK, f"settings: member {node!r} of {len(values['members'])} in cluster {values['cluster']!r}")]
    findings += [*_members(values, surveys[0]), *_loopback(values, surveys[0])]
    if len(surveys) > (cores := os.cpu_count() or 1):
        findings.append(
            (WARN, f"shards: {len(surveys)} processes share {cores} cores. Shards need a core each to add speed")
        )
    for index, survey in enumerate(surveys):
        if node not in survey.statuses:  # a running member is already using its port
            findings += _listening(endpoint_of(values.get("bind") or values["members"][node], index))
        findings += _peers(values, survey, index)
    return [*findings, *_disk(values, surveys), *_cluster(surveys, node), *events, *states]


def _member_with_etcd(cluster: Cluster, values: dict[str, Any], compares_states: bool) -> list[Finding]:
    from coordlib.node.etcd_log.driver import own_host  # needs an extra

    states = [NO_STATES] if compares_states else []
    with stored_cluster(values["log"], values["cluster"], values["secret"]) as stored:
        client = stored.client
        findings = [(OK, f"settings: a member of cluster {values['cluster']!r}, with the log {stored.address}")]
        try:
            client.refresh()
            endpoints, has_cluster, begin = stored.endpoints(), stored.exists(), time.perf_counter()
            # This changes nothing, but it needs write permission, a quorum and free space.
            client.ask(Txn((Compare(b"probe", b"never"),), (PutOp(b"probe", b"never"),)))
        except CoordError as error:
            return [*findings, (FAIL, f"log: {error.message}"), *states]
        write_ms = (time.perf_counter() - begin) * 1000
        findings.append((WARN if write_ms > SLOW_SYNC_MS else OK, f"log: a write to etcd takes {write_ms:.1f} ms"))
        for name, server in client.status()["servers"].items():
            if "version" in server:
                findings.append(
                    (OK, f"log: etcd {server['version']} at {name} has {format_size(server['size_bytes'])}")
                )
                if warning := release_warning(server["version"]):
                    findings.append((WARN, f"log: {name}: {warning}"))
        findings += [(FAIL, f"log: {text}") for text in etcd_problems(client.status())]
        if client.has_all_history():
            findings.append(
                (WARN, "log: etcd has never been compacted. Without --auto-compaction-retention, it fills up")
            )
    bound = _address(values.get("bind") or "")
    has_address = values.get("members") or (bound and bound[0] not in LOCAL_HOSTS)
    if not has_address and (host := own_host(stored.address)).strip("[]") in LOCAL_HOSTS:
        findings.append(
            (
                WARN,
                f"members: etcd is reached from {host}. If members run on other machines, give the address of "
                "this machine in `bind`",
            )
        )
    if not endpoints:
        return [*findings, (FAIL if has_cluster else WARN, "cluster: no member runs"), *states]
    with closing(_observer(cluster, {"members": dict(enumerate(endpoints))})) as observer:
        observer.check_hosts()
        states = _states(observer) if compares_states else []
        surveys = observer.surveys()
    if not surveys[0].statuses:
        findings.append((FAIL, f"cluster: etcd lists members that do not answer, at {', '.join(endpoints)}"))
    return [*findings, *_cluster(surveys), *states]


def _database(url: str) -> Finding:
    try:
        parameters = _connection_parameters(url)
        with closing(databases.MySQL(parameters["database"], **parameters)) as resource:
            resource.open(bytes(TAG_SIZE))
            resource.prepared()
    except CoordError as error:
        return FAIL, f"database: {error.message}"
    except Exception as error:  # the driver is missing, or has raised one of its own errors
        return FAIL, f"database: {error}"
    return (
        OK,
        f"database: {resource.name!r} can take part in transactions (the table coordlib_tx is created if missing)",
    )


def _connection_parameters(url: str) -> dict[str, Any]:
    parts = urlsplit(url)
    if parts.scheme.partition("+")[0] not in ("mysql", "mariadb") or not parts.path[1:]:
        raise ConfigError("--database takes a URL like mysql://user@host/name or mariadb://user@/name?unix_socket=PATH")
    return {
        "host": parts.hostname or "localhost",
        "port": parts.port or 3306,
        "user": unquote(parts.username or ""),
        "password": unquote(parts.password or "") or os.environ.get("MYSQL_PWD", ""),
        "database": unquote(parts.path[1:]),
        **dict(parse_qsl(parts.query)),
    }


def _curve() -> Finding:
    import zmq

    if zmq.has("curve"):
        return OK, f"encryption: libzmq {zmq.zmq_version()} has CURVE"
    return FAIL, "encryption: this libzmq was built without CURVE: install pyzmq from its wheel"


def _open_files() -> list[Finding]:
    limit = system.open_files_max()
    if limit < OPEN_FILES_MIN:
        return [(WARN, f"open files: at most {limit}, and each client needs one. Raise the limit (ulimit -Hn)")]
    return []


def _observer(cluster: Cluster, values: dict[str, Any]) -> MonitoringClient:
    timing = Timing(request_timeout_ms=round(REPLY_SECONDS * 1000))
    shards = []
    for index, shard in enumerate(cluster._node.shards):
        settings = shard.observer_settings
        assert settings is not None
        endpoints = [endpoint_of(endpoint, index) for endpoint in values["members"].values()]
        # A container may be unable to reach its own published port.
        if os.path.exists(settings.endpoints[0].removeprefix("ipc://")):
            endpoints.append(settings.endpoints[0])
        shards.append(replace(settings, endpoints=tuple(endpoints), timing=timing))
    return MonitoringClient(*shards)


def _events(observer: MonitoringClient) -> list[Finding]:
    """Make the members verify their stored events, one shard at a time, and return the findings."""
    names = dict.fromkeys(name for survey in observer.surveys() for name in survey.endpoints)
    if not names:
        return [(FAIL, "events: not checked, because no member answers")]
    shards = [shard.check_events().statuses for shard in observer.shards]
    findings: list[Finding] = []
    for name in names:
        checks = [statuses[name]["events"] for statuses in shards if name in statuses]
        problems = [text for check in checks for text in check["damage"]]
        if len(checks) < len(shards):
            problems.append("not checked, because it does not answer or has restarted")
        findings += [(FAIL, f"events of {name}: {text}") for text in problems]
        if not problems:
            findings.append((OK, f"events of {name}: all are intact"))
    return findings


def _states(observer: MonitoringClient) -> list[Finding]:
    """Compare the members' states, one shard at a time, and return the findings."""
    if not any(survey.statuses for survey in observer.surveys()):
        return [NO_STATES]
    findings = []
    for index, shard in enumerate(observer.shards):
        label = f"state of shard {index}" if len(observer.shards) > 1 else "state"
        findings += [(level, f"{label}: {text}") for level, text in _comparison(shard.compare_states())]
    return findings


def _comparison(comparison: StateComparison) -> list[Finding]:
    findings = [(FAIL, f"{name} was not compared, because {why}") for name, why in comparison.failures.items()]
    findings += [(WARN, f"{name} was not compared, because it needs a newer coordlib") for name in comparison.older]
    groups = [", ".join(group) for group in comparison.groups]
    position = f"at log index {comparison.index}"
    advice = 'Keep all data directories, and see "Members disagree" on the page about incidents'
    if len(comparison.digests) < 2:
        findings.append((WARN, "not compared, because that takes the states of at least two members"))
    elif len(groups) == 1:
        findings.append((OK, f"{groups[0]} agree {position}"))
    elif comparison.majority:
        majority = ", ".join(comparison.majority)
        for name in sorted(comparison.digests.keys() - comparison.majority):
            findings.append((FAIL, f"{name} differs from the majority ({majority}) {position}. {advice}"))
    else:
        sides = " versus ".join(groups)
        findings.append((FAIL, f"the members differ {position}, and no state has a majority: {sides}. {advice}"))
    return findings


def _cluster(surveys: list[Survey], node: str = "") -> list[Finding]:
    survey = max(surveys, key=lambda survey: len(survey.statuses))
    if not survey.statuses:
        # `_peers` has already reported the endpoints that nothing is listening on.
        refusals = survey.problems() if survey.has_contact else []
        return [(WARN, "cluster: no member answers"), *((FAIL, f"cluster: {text}") for text in refusals)]
    problems = problems_of(surveys)
    texts = by_shard([each.incidents() for each in surveys])
    if node and survey.leader and node not in survey.endpoints:
        problems.append(f"{node!r} is not a member yet: see `coordlib members add`")
    lists = [status.get("members", {}) for status in survey.statuses.values()]
    if older := {name for members in lists for name, entry in members.items() if entry.get("is_older")}:
        texts.append(f"new features are refused until you upgrade coordlib on {', '.join(sorted(older))}")
    return [
        (OK if all(each.leader for each in surveys) else FAIL, f"cluster: {headline_of(surveys)}"),
        *((FAIL, f"cluster: {text}") for text in problems),
        *((WARN, f"cluster: {text}") for text in texts),
    ]


def _members(values: dict[str, Any], survey: Survey) -> list[Finding]:
    voters = [entry for entry in survey.newest.get("members", {}).values() if entry["role"] != "learner"]
    count = len(voters or values["members"])
    findings = []
    if count % 2 == 0:
        findings.append((WARN, f"members: {count} members tolerate no more failures than {count - 1}"))
    hosts = {name: address[0] for name, where in values["members"].items() if (address := _address(where))}
    local = [name for name, host in hosts.items() if host in LOCAL_HOSTS]
    if local and len(local) < len(hosts):
        text = f"other machines cannot reach {local[0]!r} at {hosts[local[0]]}. Give the address of its machine"
        findings.append((WARN, f"members: {text}; `bind` says where it listens"))
    return findings


def _loopback(values: dict[str, Any], survey: Survey) -> list[Finding]:
    """Warn if the member listens only on a loopback address, although the configuration suggests several hosts."""
    node = values["node"]
    members = values["members"]
    endpoint = values.get("bind") or members[node]
    address = _loopback_address(endpoint)
    if not address:
        return []
    has_remote_peers = any(
        host_of(other) and not _loopback_address(other) for name, other in members.items() if name != node
    )
    if not has_remote_peers and is_loopback(host_of(members[node])):
        return []
    has_leader = survey.statuses.get(node, {}).get("leader")  # a proxy may forward the connections
    level = FAIL if has_remote_peers and not has_leader else WARN
    return [(level, f"members: {loopback_problem(endpoint, address)}")]


def _loopback_address(endpoint: str) -> str:
    """Return the first address of the host in `endpoint` if it resolves only to loopback addresses, or else ""."""
    try:
        addresses = [str(found[4][0]) for found in socket.getaddrinfo(host_of(endpoint), None)]
    except (OSError, UnicodeError):
        return ""
    return addresses[0] if all(map(is_loopback, addresses)) else ""


def _address(endpoint: str) -> tuple[str, int] | None:
    host = host_of(endpoint)
    return (host, int(endpoint.rpartition(":")[2])) if host else None


def _listening(endpoint: str) -> list[Finding]:
    address = _address(endpoint)
    if address is None:
        return []
    host, port = address
    try:
        family, kind, _, _, target = socket.getaddrinfo(
            "0.0.0.0" if host == "*" else host, port, type=socket.SOCK_STREAM, flags=socket.AI_PASSIVE
        )[0]
        with socket.socket(family, kind) as listener:
            listener.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
            listener.bind(target)
    except OSError as exc:
        is_taken = exc.errno == errno.EADDRINUSE
        advice = "Does another process use the port?" if is_taken else "In a container, set bind to tcp://0.0.0.0:PORT"
        return [(FAIL, f"listening at {endpoint}: {exc.strerror or exc}. {advice}")]
    return [(OK, f"listening at {endpoint}: the address is free")]


def _peers(values: dict[str, Any], survey: Survey, shard: int) -> list[Finding]:
    findings: list[Finding] = []
    for name in sorted(values["members"]):
        endpoint = endpoint_of(values["members"][name], shard)
        address = _address(endpoint)
        # A member would count this connection as bad input, so only probe members that did not respond.
        if name == values["node"] or name in survey.statuses or endpoint in survey.strangers or address is None:
            continue
        try:
            socket.create_connection(address, CONNECT_SECONDS).close()
        except OSError as exc:
            findings.append(
                (WARN, f"member {name!r} at {endpoint}: {exc.strerror or exc} (no problem if it is not started yet)")
            )
        else:
            findings.append((OK, f"member {name!r} at {endpoint}: accepts connections"))
    return findings


def _disk(values: dict[str, Any], surveys: list[Survey]) -> list[Finding]:
    directory = values.get("data_dir")
    if directory is None:
        return [(WARN, "data_dir: missing, so this member loses its data when it stops")]
    # Test the nearest existing directory. The member creates the rest of the path.
    existing = ownership.nearest_directory(directory)
    times_ms: list[float] = []
    has_joined = False
    try:
        if existing == os.path.abspath(directory):
            check_mode(existing)
            if problem := _foreign_file_problem(existing):
                return [(FAIL, f"data_dir {directory}: {problem}")]
            count = len(surveys)
            check_shards(existing, count)
            has_joined = all(_has_joined(values, directory_of(existing, index, count)) for index in range(count))
        with tempfile.TemporaryFile(dir=existing) as file:
            while len(times_ms) < SYNCS and sum(times_ms) < SYNCS_MS_MAX:
                start = time.perf_counter()
                os.write(file.fileno(), b"\0" * SYNC_SIZE_BYTES)
                system.sync_data(file.fileno())
                times_ms.append((time.perf_counter() - start) * 1000)
    except OSError as exc:
        reason = f"{exc.strerror or exc}{ownership.chown_advice(exc, directory)}"
        return [(FAIL, f"data_dir {directory}: {existing} cannot be used: {reason}")]
    except CoordError as error:
        return [(FAIL, f"data_dir: {error.message}")]
    times_ms.sort()
    median = times_ms[len(times_ms) // 2]
    worst = times_ms[-1]
    text = f"data_dir {directory}: fdatasync takes {median:.2f} ms (median), {worst:.2f} ms (worst of {len(times_ms)})"
    speed = (OK, text)
    if worst > SLOW_SYNC_MS:
        speed = (WARN, f"{text}: a slow disk delays writes, and can cost this member the leadership")
    problems = [disk_problem(shutil.disk_usage(existing).free)]
    if has_joined and not any(survey.statuses for survey in surveys):
        problems.append("it belongs to a cluster of which no member answers. Start the members")
    record = surveys[0].newest.get("members", {}).get(values["node"])
    if record and record.get("state") not in ("joining", "replaced") and not has_joined:
        problems.append(
            "it has no data of the cluster. If this member has run before, the others refuse it. Give it its own "
            f"directory back, or run `coordlib members replace {values['node']}`"
        )
    findings = [(WARN, _file_system_problem(existing)), *((FAIL, problem) for problem in problems)]
    if not os.path.isabs(directory):
        findings.append((WARN, "a process with another working directory would not find it. Give an absolute path"))
    return [speed, *((level, f"data_dir {directory}: {text}") for level, text in findings if text)]


def _foreign_file_problem(directory: str) -> str:
    """
    Describe the first file in `directory` that the service cannot open because another user owns it.

    Return an empty string if there is none. When run as root, assume that the service runs as the directory's owner.
    """
    user = os.stat(directory).st_uid if ownership.is_root() else os.geteuid()
    for folder, _, names in os.walk(directory) if user != ownership.ROOT else ():
        for name in names:
            with suppress(FileNotFoundError):
                status = os.lstat(path := os.path.join(folder, name))
                if status.st_uid != user and not status.st_mode & (stat.S_IRGRP | stat.S_IROTH):
                    owner = system.describe_user(status.st_uid)
                    return f"{path} belongs to the user {owner}: run {ownership.chown_command(directory, user)}"
    return ""


def _has_joined(values: dict[str, Any], directory: str) -> bool:
    if not os.path.isdir(directory) or IDENTITY_NAME not in os.listdir(directory):
        return False
    identity = read_identity(PosixFileSystem(), directory)
    check_identity(identity, directory, values["node"], values["cluster"])
    return bool(identity.cluster_uuid)


def _file_system_problem(directory: str) -> str:
    kind = system.file_system_of(directory)
    return f"it is on {kind}, so {UNFIT_FILE_SYSTEMS[kind]}" if kind in UNFIT_FILE_SYSTEMS else ""
