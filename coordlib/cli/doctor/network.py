"""
The checks of a member's addresses: whether it can listen at its own, and reach those of the other members.

`settings` holds the member's keyword arguments for `Cluster`. A `Survey` has the statuses of the members that answered,
and its `newest` is the most up-to-date status.
"""

from __future__ import annotations

import errno
import socket
from typing import Any, Final, NamedTuple

from coordlib.cli.doctor.findings import FAIL, OK, WARN, Finding
from coordlib.config.model import host_of, is_loopback
from coordlib.monitoring.health import Survey
from coordlib.node.member.driver import loopback_problem
from coordlib.sharding import endpoint_of

CONNECT_SECONDS: Final = 1.0
LOCAL_HOSTS: Final = ("localhost", "127.0.0.1", "::1", "0.0.0.0", "::", "*")  # other machines cannot connect to these


class _Address(NamedTuple):
    host: str
    port: int


def check_member_list(members: dict[str, str], survey: Survey) -> list[Finding]:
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


def check_loopback(settings: dict[str, Any], survey: Survey) -> list[Finding]:
    """Warn if the member listens only on a loopback address, although the configuration suggests several hosts."""
    node = settings["node"]
    members = settings["members"]
    endpoint = listening_endpoint(settings)
    loopback_address = _loopback_address(endpoint)
    if not loopback_address:
        return []
    has_remote_peers = any(_is_remote(peer_endpoint) for name, peer_endpoint in members.items() if name != node)
    is_single_machine_cluster = not has_remote_peers and is_loopback(host_of(members[node]))
    if is_single_machine_cluster:
        return []
    # If the member knows a leader, it is in contact with its peers after all, for example through a proxy.
    has_leader = survey.statuses.get(node, {}).get("leader")
    level = FAIL if has_remote_peers and not has_leader else WARN
    return [Finding(level, f"members: {loopback_problem(endpoint, loopback_address)}")]


def check_port(endpoint: str) -> list[Finding]:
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


def check_peers(settings: dict[str, Any], survey: Survey, shard: int) -> list[Finding]:
    """Try a plain TCP connection to each other member that did not answer the survey."""
    findings = []
    for name in sorted(settings["members"]):
        endpoint = endpoint_of(settings["members"][name], shard)
        address = _tcp_address(endpoint)
        if name == settings["node"] or address is None:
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


def has_reachable_address(settings: dict[str, Any]) -> bool:
    """Return True if the settings of a member with its log in etcd say where other machines can reach it."""
    bound = _tcp_address(settings.get("bind") or "")
    if settings.get("members"):
        return True
    return bound is not None and bound.host not in LOCAL_HOSTS


def listening_endpoint(settings: dict[str, Any]) -> str:
    endpoint: str = settings.get("bind") or settings["members"][settings["node"]]
    return endpoint


def _tcp_address(endpoint: str) -> _Address | None:
    """Return the host and port of `endpoint`, or None if it is not a TCP endpoint."""
    host = host_of(endpoint)
    if not host:
        return None
    _, _, port = endpoint.rpartition(":")
    return _Address(host, int(port))


def _is_remote(endpoint: str) -> bool:
    """Return True if `endpoint` is a TCP endpoint that does not resolve to a loopback address."""
    return bool(host_of(endpoint)) and not _loopback_address(endpoint)


def _loopback_address(endpoint: str) -> str:
    """Return the first address of the host in `endpoint` if it resolves only to loopback addresses, or else ""."""
    try:
        candidates = socket.getaddrinfo(host_of(endpoint), None)
    except OSError, UnicodeError:
        return ""
    addresses = [str(socket_address[0]) for *_, socket_address in candidates]
    return addresses[0] if all(map(is_loopback, addresses)) else ""
