"""
The settings of members and clients, which are validated individually and against each other on creation.

The cluster classes and the command line build a `MemberSettings` or a `ClientSettings`, and pass it to the node. Both
contain a `Timing` and a `Tuning`.

Times in this module are whole milliseconds, whereas the public constructors take seconds, as the standard library does.
"""

from __future__ import annotations

import math
import os
import re
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field, replace
from hashlib import sha256
from typing import TypeVar, cast

from coordlib.config.etcd import EtcdAddress
from coordlib.errors import ConfigError
from coordlib.sharding import directory_of, endpoint_of, group_of
from coordlib.system.ownership import private_directory

__all__ = ["ClientSettings", "MemberSettings", "Timing", "Tuning"]

T = TypeVar("T")
_NAME = re.compile(r"[A-Za-z0-9][A-Za-z0-9._-]{0,62}\Z")
# tcp://HOST:PORT, ipc://PATH or memory://NAME
_ENDPOINT = re.compile(r"(tcp://(\[[0-9A-Fa-f:.]+\]|[^:/\s\[\]]+):(?P<port>\d{1,5})|ipc://.+|memory://.+)\Z")
_TCP_ADDRESS = re.compile(r"(tcp://)?(?P<address>(\[[0-9a-f:.]+\]|[\w.-]+|\*):\d+)", re.IGNORECASE)
MEMBERS_MAX = 15
TRANSACTION_TIMEOUT_MS_MAX = 600_000
CLIENT_MODE_ADVICE = "If this host should not run a member, set COORDLIB_MODE=client"


# --- checking and converting single values ------------------------------------------------------------------


def plain_name(name: T) -> T:
    """
    Convert an instance of a `str` subclass to a plain `str`, and return any other value unchanged.

    This is needed for enums, because formatting an enum member may produce something other than its value.
    """
    return cast(T, str.__str__(name)) if isinstance(name, str) else name


def check_name(value: object, setting: str) -> str:
    if not isinstance(value, str) or not _NAME.match(value):
        raise ConfigError(
            f"{setting} must be 1 to 63 letters, digits, '.', '_' or '-', starting with a letter or digit; "
            f"got {value!r}"
        )
    return plain_name(value)


def plain_choice(value: T) -> T:
    """Return a text that selects a mode in lower case and without surrounding spaces, and any other value unchanged."""
    return cast(T, value.strip().lower()) if isinstance(value, str) else value


def with_scheme(endpoint: T) -> T:
    """
    Turn HOST:PORT into tcp://HOST:PORT, and return any other value unchanged.

    Every endpoint from a user passes through this, so that only the full form is ever stored, sent or compared.
    """
    match = _TCP_ADDRESS.fullmatch(endpoint.strip()) if isinstance(endpoint, str) else None
    return endpoint if match is None else cast(T, f"tcp://{match['address']}")


def check_endpoint(value: object, setting: str) -> str:
    match = _ENDPOINT.match(value) if isinstance(value, str) else None
    if match is None or (match["port"] and int(match["port"]) > 65535):
        raise ConfigError(
            f"{setting} must look like tcp://10.0.0.1:7400, 10.0.0.1:7400 or [fd00::1]:7400; got {value!r}"
        )
    return str(value)


def host_of(endpoint: str) -> str:
    """Return the host name or IP address in a TCP endpoint, or "" for any other endpoint."""
    scheme, _, address = endpoint.partition("://")
    return address.rpartition(":")[0].strip("[]") if scheme == "tcp" else ""


def is_loopback(host: str) -> bool:
    """Return True if `host` is "localhost" or a loopback address. Other host names are not resolved."""
    return re.fullmatch(r"localhost|::1|127(\.\d+){3}", host) is not None


def check_secrets(value: object) -> tuple[str, ...]:
    """
    Convert a secret, or a list of secrets with the newest first, to a tuple of strings.

    The content of the secrets is validated later, by `ClusterKeys`.
    """
    secrets = (value,) if isinstance(value, str | bytes) else value
    if not isinstance(secrets, Sequence) or not secrets:
        raise ConfigError(
            "secret is missing: create one with `coordlib keys new` and use the same one on every member "
            "(for example in COORDLIB_SECRET)"
        )
    texts = tuple(
        secret.decode("utf-8", "surrogateescape") if isinstance(secret, bytes) else secret for secret in secrets
    )
    if not all(isinstance(text, str) and text for text in texts):
        raise ConfigError("secret must be a non-empty string, or a list of them with the newest first")
    if len(texts) > 4:
        raise ConfigError("secret takes at most 4 entries: the new one and those still in use")
    return texts


def milliseconds(seconds: object, setting: str, *, low: int = 1, high: int = 86_400_000) -> int:
    """
    Validate a setting that is given in seconds, and return it in milliseconds.

    `low` and `high` are the inclusive limits in milliseconds. By default, they allow 1 ms to one day.
    """
    if isinstance(seconds, bool) or not isinstance(seconds, int | float):
        raise ConfigError(f"{setting} must be a number of seconds; got {seconds!r}")
    # `round` raises for NaN and infinity. They and any huge values become -1, which fails the check of the range.
    can_be_rounded = abs(seconds) < 1e9
    value = round(seconds * 1000) if can_be_rounded else -1
    if not low <= value <= high:
        raise ConfigError(f"{setting} must be between {low / 1000:g} and {high / 1000:g} seconds; got {seconds!r}")
    return value


def drift_percent(bound: object) -> int:
    """Validate the `drift_bound` setting, and convert it to a whole percentage, rounding up."""
    if isinstance(bound, bool) or not isinstance(bound, int | float) or not 0 <= bound <= 0.2:
        raise ConfigError(f"drift_bound must be between 0 and 0.2; got {bound!r}")
    return math.ceil(round(bound * 100, 6))  # without `round`, 0.07 * 100 is slightly above 7


# --- the parts that members and clients have in common ------------------------------------------------------


@dataclass(frozen=True, slots=True, kw_only=True)
class Timing:
    """
    The timeouts and intervals of a cluster. All members should use the same values.

    The defaults suit a single data centre, where a failed leader is replaced in less than a second.

    Attributes:
        heartbeat_ms: The interval between the leader's heartbeats.
        election_ms_min: The shortest time that a member waits without a leader before it starts an election.
        election_ms_max: The longest such time. Each wait is chosen at random between the two.
        session_ttl_ms: How long a process can be out of contact before its session expires and it loses its locks.
        drift_percent: The maximum difference between the rates of the hosts' clocks.
        request_timeout_ms: How long a call waits for the cluster.
        start_timeout_ms: How long `start()` waits.
        transaction_timeout_ms: The default time after which a transaction is aborted.
    """

    heartbeat_ms: int = 50
    election_ms_min: int = 300
    election_ms_max: int = 600
    session_ttl_ms: int = 10_000
    drift_percent: int = 1
    request_timeout_ms: int = 10_000
    start_timeout_ms: int = 30_000
    transaction_timeout_ms: int = 5000

    def __post_init__(self) -> None:
        if self.heartbeat_ms < 5:
            raise ConfigError(f"heartbeat of {self.heartbeat_ms} ms: use at least 0.005 seconds")
        if self.election_ms_min < 4 * self.heartbeat_ms:
            raise ConfigError(
                f"election_timeout starts at {self.election_ms_min} ms, but a heartbeat every {self.heartbeat_ms} ms "
                f"needs at least {4 * self.heartbeat_ms} ms, or one late heartbeat costs the leadership: "
                "raise election_timeout or lower heartbeat"
            )
        if self.election_ms_max < self.election_ms_min * 3 // 2:
            raise ConfigError(
                f"election_timeout ({self.election_ms_min}, {self.election_ms_max}) ms leaves too little "
                "room for randomisation: the upper bound must be at least 1.5 times the lower, or "
                "elections will repeatedly end in a split vote"
            )
        if self.session_ttl_ms < 2 * self.election_ms_max:
            raise ConfigError(
                f"session_ttl of {self.session_ttl_ms} ms would expire during one election ({self.election_ms_max} "
                f"ms): use at least {2 * self.election_ms_max / 1000:g} seconds"
            )
        if not 0 <= self.drift_percent <= 20:
            raise ConfigError(f"drift_bound must be between 0 and 0.2; got {self.drift_percent / 100}")

    @property
    def keep_alive_ms(self) -> int:
        """The interval at which a session is renewed. Several renewals fit in one TTL, so a lost one does no harm."""
        return self.session_ttl_ms // 4

    @classmethod
    def from_seconds(
        cls,
        *,
        heartbeat: float,
        election_timeout: tuple[float, float],
        session_ttl: float,
        drift_bound: float,
        request_timeout: float,
        start_timeout: float,
        transaction_timeout: float,
    ) -> Timing:
        """Build a `Timing` from the public settings, whose times are in seconds."""
        try:
            low, high = election_timeout
        except TypeError, ValueError:
            raise ConfigError(
                f"election_timeout must be a pair (lowest, highest) in seconds; got {election_timeout!r}"
            ) from None
        return cls(
            heartbeat_ms=milliseconds(heartbeat, "heartbeat"),
            election_ms_min=milliseconds(low, "election_timeout"),
            election_ms_max=milliseconds(high, "election_timeout"),
            session_ttl_ms=milliseconds(session_ttl, "session_ttl"),
            drift_percent=drift_percent(drift_bound),
            request_timeout_ms=milliseconds(request_timeout, "request_timeout"),
            start_timeout_ms=milliseconds(start_timeout, "start_timeout"),
            transaction_timeout_ms=milliseconds(
                transaction_timeout, "transaction_timeout", high=TRANSACTION_TIMEOUT_MS_MAX
            ),
        )


@dataclass(frozen=True, slots=True, kw_only=True)
class Tuning:
    """
    Settings that may differ between nodes: the leadership priority, and the sizes of queues, batches and snapshots.

    The default sizes suit all applications. Tests use small values in order to reach each limit.
    """

    priority: int = 1
    """The member with the highest priority leads. A member with priority 0 leads only while no other member can."""

    # -- requests, and the work that they cause

    requests_pending_max: int = 8192
    """
    The maximum number of unanswered requests from this process's application.

    Further requests raise `Overloaded`.
    """
    requests_unanswered_max: int = 1000
    """
    The maximum number of commands in flight from this process.

    Further ones wait. This must be below `Limits.replies_max`, the number of replies that the cluster remembers for a
    session.
    """
    queries_unanswered_max: int = 128
    """The maximum number of queries in flight from this process to the leader. Further ones wait."""
    slice_size_bytes: int = 2 << 20
    """How many bytes of frames, commands and replies a member handles before it returns to its sockets and timers."""
    queued_size_bytes_max: int = 32 << 20
    """The limit on each kind of waiting work on a member, of which one client may use half. Further work is refused."""
    unconfirmed_size_bytes_max: int = 64 << 20
    """The maximum total size of a member's replies whose receipt is not confirmed yet. Further queries wait."""
    unapplied_size_bytes_max: int = 2 << 20
    """
    Once the leader's unapplied commands reach this total size, all but the smallest commands have to wait.

    It also limits the committed entries that a member holds in memory until it applies them.
    """
    calls_pending_max: int = 8192
    """
    The maximum number of unanswered service calls.

    It applies separately to the calls that a node has sent, forwarded and received. Further calls raise `Overloaded`.
    """
    clients_max: int = 20_000
    """
    The maximum number of clients attached to a member.

    Beyond it, the oldest client is detached and has to reattach.
    """
    requests_held_max: int = 20_000
    """
    The maximum length of each of two queues on the leader. Further requests are refused.

    One queue has the requests that wait until a newly elected leader is ready. The other has the reads that wait for
    confirmation that this member still leads.
    """
    lock_waits_max: int = 100_000
    """The maximum number of lock requests waiting on the leader. Further requests raise `Overloaded`."""
    local_waits_max: int = 100_000
    """The maximum number of client watches waiting on a member for changes. Further watches raise `Overloaded`."""

    # -- batches

    expire_batch_max: int = 256
    """The maximum number of sessions that one log entry expires. The rest are expired by the next entry."""
    replies_max: int = 1000
    """The maximum number of replies in one message. The rest go into the next message."""
    apply_max: int = 1000
    """The maximum number of entries that the node applies before it checks for input again."""
    apply_batch: int = 64
    """The number of entries that a follower without watches collects before applying them. It waits at most 100 ms."""

    # -- maps and events

    scan_items_max: int = 4096
    """The maximum number of items in one page of a map scan."""
    scans_max: int = 64
    """The maximum number of past views of maps that the leader keeps for callers that read them page by page."""

    eventual_size_bytes_max: int = 256 << 20
    """
    The size limit for all eventual maps in this process, including remembered deletions.

    Beyond it, writes are refused. An eventual map is replicated by gossip between the nodes, instead of by the log.
    """
    eventual_memory_ms: int = 3 * 24 * 3600 * 1000
    """
    How long eventual maps remember deletions.

    A member that was disconnected for longer reloads them from the others.
    """

    etcd_events_limit: int = 64 << 20
    """The maximum total size in bytes of the retained events, if the log is in etcd. Further appends are refused."""

    # -- snapshots

    snapshot_entries: int = 20_000
    """The number of log entries between snapshots. It grows in proportion to the state once that exceeds 8 MiB."""
    snapshot_log_size_bytes: int = 8 * 1024 * 1024
    """The log size that also triggers a snapshot. It grows with the state in the same way."""
    entries_retained: int = 2_000
    """
    The number of log entries kept after a snapshot, for followers that are slightly behind.

    Their total size is limited to 16 MiB, or half the size of the snapshot. That limit is four times as high while a
    follower is receiving a snapshot.
    """
    chunk_size_bytes: int = 256 * 1024
    """The size of the chunks in which snapshots are written and sent."""

    # -- replication of the log

    tail_size_bytes: int = 1 << 20
    """The size of the newest entries that always stay in memory. Older ones are read from the disk again."""
    append_entries_max: int = 1024
    """The maximum number of entries in one AppendEntries message. The rest go into the next message."""
    spare_batch_ms: int = 50
    """
    How long entries are batched for a *spare* follower, which is one that the leader does not need for its quorum.

    With 0, they are sent immediately.
    """
    probe_size_bytes_max: int = 1 << 16
    """The maximum size of the entries in an AppendEntries message to a follower whose log position is not known yet."""
    inflight_messages_max: int = 64
    """
    The maximum number of unanswered AppendEntries messages per follower.

    At the limit, the leader waits for a reply.
    """
    uncommitted_size_bytes_max: int = 32 << 20
    """The maximum total size of uncommitted entries. Further commands raise `Overloaded`."""
    committed_entries_max: int = 4096
    """The maximum number of committed entries that the log passes on at a time, to be applied."""

    def __post_init__(self) -> None:
        if type(self.priority) is not int or not 0 <= self.priority <= 100:
            raise ConfigError(f"priority must be a whole number from 0 to 100; got {self.priority!r}")
        if type(self.etcd_events_limit) is not int or not 0 < self.etcd_events_limit <= 1 << 30:
            raise ConfigError(
                f"etcd_events_limit must be a number of bytes from 1 to {1 << 30}; got {self.etcd_events_limit!r}"
            )


# --- the complete settings of a member or a client ----------------------------------------------------------


@dataclass(frozen=True, slots=True, kw_only=True)
class MemberSettings:
    """
    The configuration of one member, including its name, its data directory and the endpoints of all members.

    Attributes:
        cluster: The name of the cluster.
        node: The name of this member.
        members: The endpoint of each member, by name.
        secrets: The cluster's secrets, newest first. There are several only while one replaces another.
        data_dir: The directory for the member's files. It is None if the log is in etcd, and may be None for the only
            member of a cluster.
        bind: The address to listen on, or None to listen on the member's own endpoint.
        bootstrap: Whether to form a new cluster without waiting for more than a quorum of its members.
        reads: How the leader makes sure that it still leads before it answers a read: by its "lease", or by asking a
            "quorum".
        segment_size_bytes: The size of the files into which the log is divided on disk.
        group: The number of the shard's Raft group, on the wire and on disk. See `sharding.group_of`.
        log: The URL of an `EtcdAddress`, or "" if the members keep the log of commands themselves, using Raft.
        is_restart: True if the member has run before, so that it must rejoin its cluster instead of forming a new one.
        is_lent: True if `coordlib locks run` starts the member, and needs it only while its command runs.
        runtime_dir: If the log is in etcd, the temporary directory that replaces `data_dir` as the member's
            `directory`. It is "" until `with_directory` fills it in.
    """

    cluster: str
    node: str
    members: Mapping[str, str]
    secrets: tuple[str, ...] = field(repr=False)
    data_dir: str | None
    bind: str | None = None
    transport: str = "zmq"
    bootstrap: bool = False
    reads: str = "lease"
    timing: Timing = field(default_factory=Timing)
    tuning: Tuning = field(default_factory=Tuning)
    segment_size_bytes: int = 16 * 1024 * 1024
    group: int = 0
    log: str = field(default="", repr=False)
    is_restart: bool = False
    is_lent: bool = False
    runtime_dir: str = ""

    def __post_init__(self) -> None:
        check_name(self.cluster, "cluster")
        if self.bind is not None:
            check_endpoint(self.bind, "bind")
        if self.reads not in ("quorum", "lease"):
            raise ConfigError(f"reads must be 'quorum' or 'lease'; got {self.reads!r}")
        if self.has_log_in_etcd:
            self._check_with_log_in_etcd()
        else:
            self._check_with_own_log()

    def _check_with_own_log(self) -> None:
        try:
            check_name(self.node, "node")
        except ConfigError as error:
            error.extend_message(CLIENT_MODE_ADVICE)
            raise
        if not isinstance(self.members, Mapping) or not self.members:
            raise ConfigError("members must be a mapping of every member's name to its endpoint, including this node")
        if len(self.members) > MEMBERS_MAX:
            raise ConfigError(
                f"{len(self.members)} members: a cluster has at most {MEMBERS_MAX}; attach the others with connect()"
            )
        by_endpoint: dict[str, str] = {}
        for name, endpoint in self.members.items():
            check_name(name, "a member's name")
            check_endpoint(endpoint, f"the endpoint of member {name!r}")
            other = by_endpoint.setdefault(endpoint, name)
            if other != name:
                raise ConfigError(
                    f"members {other!r} and {name!r} have the same endpoint {endpoint}: each needs its own"
                )
        if self.node not in self.members:
            raise ConfigError(
                f"node {self.node!r} is not among the members ({', '.join(sorted(self.members))}): correct the "
                f"name, or add it to them. {CLIENT_MODE_ADVICE}"
            )
        if self.data_dir is None and len(self.members) > 1:
            raise ConfigError(
                "data_dir is missing: a member keeps its vote and its log there, and would lose "
                "acknowledged writes without it. Give it a directory of its own on a local disk"
            )
        if self.data_dir is not None and (not isinstance(self.data_dir, str) or not self.data_dir):
            raise ConfigError(f"data_dir must be a path; got {self.data_dir!r}")

    def _check_with_log_in_etcd(self) -> None:
        """
        Validate the settings of a member whose log is in etcd.

        `node` and `members` may be empty, in which case they are filled in when the member starts.
        """
        EtcdAddress.parse(self.log, self.cluster)  # raises if the URL is malformed
        if self.data_dir is not None or self.bootstrap:
            raise ConfigError(
                "a member with its log in etcd has neither data_dir nor bootstrap: remove them. If the "
                "directory contains a cluster, transfer it to etcd with `coordlib move` first"
            )
        if self.node != "":
            check_name(self.node, "node")
        if not isinstance(self.members, Mapping) or (self.members and self.node not in self.members):
            raise ConfigError(
                "with the log in etcd, members only sets the endpoint of this member: give {node: "
                "endpoint}, or leave it out"
            )
        if self.members:
            check_endpoint(self.endpoint, f"the endpoint of member {self.node!r}")

    @property
    def has_log_in_etcd(self) -> bool:
        return self.log != ""

    @property
    def endpoint(self) -> str:
        """
        This member's endpoint.

        If the log is in etcd and no endpoint was configured, the port is 0 until start-up.
        """
        return self.members.get(self.node, "tcp://0.0.0.0:0")

    @property
    def directory(self) -> str | None:
        """
        The directory through which the processes on this host share the member, or None if only one process can use it.

        If the log is in etcd, this is a private temporary directory whose name is derived from the member's identity.
        """
        if not self.has_log_in_etcd:
            return self.data_dir
        return self.runtime_dir or self._find_runtime_dir(create=False)

    def with_directory(self) -> MemberSettings:
        """
        Return these settings with the member's runtime directory filled in, creating the directory if necessary.

        Only a member whose log is in etcd needs this temporary directory. Other settings are returned unchanged.
        """
        if not self.has_log_in_etcd:
            return self
        return replace(self, runtime_dir=self._find_runtime_dir(create=True))

    def _find_runtime_dir(self, *, create: bool) -> str:
        """Return the runtime directory. This user's processes find the same one if they describe the same member."""
        address = EtcdAddress.parse(self.log, self.cluster)
        identity = repr((sorted(address.servers), address.prefix, self.node or self.bind)).encode()
        name = f"coordlib-{os.geteuid()}-{sha256(identity).hexdigest()[:16]}"
        stem = os.path.join(os.path.abspath(os.environ.get("TMPDIR") or "/tmp"), name)
        return private_directory(stem, create=create)

    @property
    def local_socket(self) -> str | None:
        """The endpoint of the Unix socket in the member's directory, or None if it has none."""
        return f"ipc://{self.directory}/socket" if self.directory and self.transport == "zmq" else None

    @property
    def local_endpoint(self) -> str:
        """The endpoint at which processes on this host reach the member."""
        return self.local_socket or self.endpoint

    def for_shard(self, index: int, count: int) -> MemberSettings:
        """
        Return the settings for this member's replica of shard `index` out of `count`.

        Each shard has its own port and directory on every member.

        Raises:
            ConfigError: The shard's port is out of range, or is used by another member.
        """
        members = {name: endpoint_of(endpoint, index) for name, endpoint in self.members.items()}
        for name, endpoint in members.items():
            check_endpoint(endpoint, f"the endpoint of shard {index} of member {name!r}")
            if index > 0 and endpoint in self.members.values():
                raise ConfigError(
                    f"with shards={count} each member listens on {count} ports in a row, so member "
                    f"{name!r} also needs {endpoint}, which another member uses. Choose ports that are at "
                    f"least {count} apart"
                )
        bind = None if self.bind is None else endpoint_of(self.bind, index)
        data_dir = None if self.data_dir is None else directory_of(self.data_dir, index, count)
        return replace(self, members=members, bind=bind, data_dir=data_dir, group=group_of(index, count))

    def for_client(self, name: str = "") -> ClientSettings:
        """Return the settings for a client that runs on the same host as this member."""
        others = [endpoint for member, endpoint in self.members.items() if member != self.node]
        if not others and self.members:
            others = [self.endpoint]  # this is the only member, so fall back on its own network port
        return ClientSettings(
            cluster=self.cluster,
            # The local socket alone is not enough, because during a rotation of the secret it accepts only the newest
            # one. The network ports accept the older ones too. `dict.fromkeys` removes duplicates.
            endpoints=tuple(dict.fromkeys((self.local_endpoint, *others))),
            secrets=self.secrets,
            transport=self.transport,
            name=name,
            timing=self.timing,
            tuning=self.tuning,
            group=self.group,
        )


@dataclass(frozen=True, slots=True, kw_only=True)
class ClientSettings:
    """
    The configuration of a client.

    A client needs the endpoint of at least one member, and discovers the other members from there.
    """

    cluster: str
    endpoints: tuple[str, ...]
    secrets: tuple[str, ...] = field(repr=False)
    transport: str = "zmq"
    name: str = ""  # identifies the client to the members
    timing: Timing = field(default_factory=Timing)
    tuning: Tuning = field(default_factory=Tuning)
    # The number of the Raft group to talk to. None means the group of shard 0, whose number the members report.
    group: int | None = None

    def __post_init__(self) -> None:
        check_name(self.cluster, "cluster")
        if not self.endpoints:
            raise ConfigError(
                "no endpoint to connect to: give the endpoint of at least one member, such as tcp://10.0.0.1:7400"
            )
        for endpoint in self.endpoints:
            check_endpoint(endpoint, "the endpoint to connect to")

    def for_shard(self, index: int, count: int) -> ClientSettings:
        """
        Return the settings for a client of shard `index` out of `count`.

        `self.endpoints` must be the members' configured endpoints, from which those of the other shards are derived.
        It must not contain local sockets.
        """
        endpoints = tuple(endpoint_of(endpoint, index) for endpoint in self.endpoints)
        return replace(self, endpoints=endpoints, group=group_of(index, count))
